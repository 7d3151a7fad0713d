//! Opening UDP sockets at configured addresses.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use r2p2::Address;
use socket2::{Domain, Socket, Type};

/// Number of further attempts to bind a port that is in use, and the pause before each. A killed
/// process keeps its ports until the system has freed its memory and completed its writes.
const RETRIES: (u32, Duration) = (100, Duration::from_millis(10));

/// Reason why no socket can be opened at a configured address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another socket uses the port.
    #[error(
        "UDP port {} at {} is already in use; find the process that has it with `ss -ulnp 'sport = \
         :{}'` and stop it, or change {} in the configuration",
        address.port(),
        address.ip(),
        address.port(),
        keys_behind(field)
    )]
    PortInUse {
        /// Key of the address in the configuration.
        field: &'static str,
        /// The address whose port is in use.
        address: Address,
    },
    /// The operating system refuses to bind a socket to the address, for a reason that no other
    /// variant covers.
    #[error(
        "cannot open a UDP socket at {address}: {source}; check that this machine has that \
         address (`ip addr`) and that the port is at least 1024, or change {} in the configuration",
        keys_behind(field)
    )]
    Rejected {
        /// Key of the address in the configuration.
        field: &'static str,
        /// The address that the system rejects.
        address: Address,
        /// Error from the operating system.
        source: io::Error,
    },
}

/// Names the keys that can set `field`. Most files have only the shorthand `advertise`.
fn keys_behind(field: &str) -> String {
    match field {
        "requests" => "the node's `advertise` (or its `requests`)".to_owned(),
        "peers" => {
            "the node's `advertise`, which also takes the next port (or its `peers`)".to_owned()
        }
        _ => format!("`{field}`"),
    }
}

/// Opens a socket at `address`, the value of the configuration key `field`. Waits for up to a
/// second if the port is in use.
pub fn bind(field: &'static str, address: Address) -> Result<UdpSocket, BindError> {
    let mut opened = open(address);
    for _ in 0..RETRIES.0 {
        if !opened
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        {
            break;
        }
        #[expect(clippy::disallowed_methods, reason = "no event announces a free port")]
        std::thread::sleep(RETRIES.1);
        opened = open(address);
    }
    opened.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::PortInUse { field, address },
        _ => BindError::Rejected {
            field,
            address,
            source,
        },
    })
}

/// Opens a socket. At `::` it serves both families, whatever the default of the system is.
pub(crate) fn open(address: Address) -> io::Result<UdpSocket> {
    let address = SocketAddr::from(address);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}
