//! Binds UDP sockets to configured addresses, and traces socket errors to configuration keys.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use hovercraft_multicast::fan_out::{JoinError, SenderError};
use r2p2::Address;
use socket2::{Domain, Socket, Type};

/// How many times to retry a port that is in use. A killed process holds on to its ports until the
/// kernel has freed its memory and finished its writes.
const RETRIES: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A socket could not be bound to a configured address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port is in use.
    #[error(
        "UDP port {} at {} is already in use; find its owner with `ss -ulnp 'sport = :{}'` and \
         stop it, or change {} in the configuration",
        address.port(),
        address.ip(),
        address.port(),
        describe_config_keys(field)
    )]
    PortInUse {
        /// The configuration key.
        field: &'static str,
        /// The configured address.
        address: Address,
    },
    /// Any other failure.
    #[error(
        "cannot open a UDP socket at {address}: {source}; check that this machine has that \
         address (`ip addr`) and that the port is at least 1024, or change {} in the configuration",
        describe_config_keys(field)
    )]
    Rejected {
        /// The configuration key.
        field: &'static str,
        /// The configured address.
        address: Address,
        /// The underlying error.
        source: io::Error,
    },
}

/// Describes the keys that can set `field`.
///
/// Most files only use the `advertise` shorthand, so errors mention it too.
fn describe_config_keys(field: &str) -> String {
    match field {
        "requests" => "the node's `advertise` (or its `requests`)".to_owned(),
        "peers" => {
            "the node's `advertise`, which also uses the next port (or its `peers`)".to_owned()
        }
        _ => format!("`{field}`"),
    }
}

/// Binds a socket to `address`, waiting up to a second for the port to become free. `field` is the
/// configuration key to mention in errors.
pub fn bind(field: &'static str, address: Address) -> Result<UdpSocket, BindError> {
    let mut result = open_socket(address);
    for _ in 0..RETRIES {
        if !matches!(&result, Err(error) if error.kind() == io::ErrorKind::AddrInUse) {
            break;
        }
        #[expect(clippy::disallowed_methods, reason = "no event announces a free port")]
        std::thread::sleep(RETRY_DELAY);
        result = open_socket(address);
    }

    result.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::PortInUse { field, address },
        _ => BindError::Rejected {
            field,
            address,
            source,
        },
    })
}

pub(crate) fn open_socket(address: Address) -> io::Result<UdpSocket> {
    let address = SocketAddr::from(address);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Returns the key to correct after failing to join the group configured by `group_key`.
pub fn join_error_key(error: &JoinError, group_key: &'static str) -> &'static str {
    match error {
        JoinError::Interface(_) => "interface",
        _ => group_key,
    }
}

/// Returns the key to correct after failing to set up a sender to the group configured by
/// `group_key`.
pub fn sender_error_key(error: &SenderError, group_key: &'static str) -> &'static str {
    match error {
        SenderError::Interface(_) => "interface",
        _ => group_key,
    }
}
