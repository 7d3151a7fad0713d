//! Test whether IP multicast works on this host.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use r2p2::Address;
use r2p2_udp::Clock;

use crate::fan_out::group::{Group, JoinError, SenderError, TTL_DEFAULT, join_multicast};

/// Default time limit of a probe. Where multicast works, a probe takes microseconds.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(600);

/// Number of datagrams that a probe sends, because one may be lost.
const ATTEMPTS: u32 = 3;

/// Tests whether datagrams to the group arrive on this host. The probe joins the group on a
/// separate port, sends a datagram and waits until it arrives, for at most `timeout` in total.
/// Members receive nothing. For a unicast group it only checks the addresses.
///
/// The result does not cover *other* hosts: a switch between them may drop multicast.
///
/// # Errors
/// [`ProbeError`] with the cause and a remedy. The caller can continue with a unicast group.
pub fn probe(group: &Group, timeout: Duration) -> Result<(), ProbeError> {
    group.validate().map_err(JoinError::from)?;
    let Group::Multicast { address, interface } = group else {
        return Ok(());
    };
    let resolved = interface.resolve().map_err(JoinError::from)?;
    let receiving = join_multicast(Address::new(address.ip(), 0), &resolved)?;
    let sending = group.sender_socket(TTL_DEFAULT)?;
    let failed = |source| ProbeError::Failed {
        address: *address,
        interface: resolved.name.clone(),
        source,
    };
    if echoes(&sending, &receiving, timeout).map_err(failed)? {
        tracing::debug!(%group, "multicast works");
        Ok(())
    } else {
        Err(ProbeError::Lost {
            address: *address,
            interface: resolved.name.clone(),
            timeout,
        })
    }
}

/// Returns whether a datagram from `sending` arrives at `receiving`.
fn echoes(sending: &UdpSocket, receiving: &UdpSocket, timeout: Duration) -> io::Result<bool> {
    // Other programs may send to the group, so source and content are compared.
    let from = sending.local_addr()?;
    let to = receiving.local_addr()?;
    let content = format!("multicast probe {} {from}", std::process::id());
    let mut buffer = [0; 128];
    let clock = Clock::new();
    let start = clock.now();
    for attempt in 1..=ATTEMPTS {
        sending.send_to(content.as_bytes(), to)?;
        let deadline = start + timeout * attempt / ATTEMPTS;
        loop {
            let left = deadline.since(clock.now());
            if left.is_zero() {
                break;
            }
            receiving.set_read_timeout(Some(left))?;
            match receiving.recv_from(&mut buffer) {
                Ok((len, source)) if is_ours(&buffer[..len], source, content.as_bytes(), from) => {
                    return Ok(true);
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(false)
}

fn is_ours(bytes: &[u8], source: SocketAddr, content: &[u8], from: SocketAddr) -> bool {
    source == from && bytes == content
}

/// Reason why multicast does not work on this host.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The group cannot be joined.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// No socket can send to the group.
    #[error(transparent)]
    Sender(#[from] SenderError),
    /// Sending or receiving failed.
    #[error(
        "IP multicast does not work: sending to {address} on interface {interface} failed: \
         {source}; check routes and firewall, choose another interface, or disable it with \
         fan_out = \"unicast\""
    )]
    Failed {
        /// Address of the group.
        address: Address,
        /// Name of the interface.
        interface: String,
        /// Error of the system.
        source: io::Error,
    },
    /// The datagram did not arrive.
    #[error(
        "IP multicast does not work: a datagram to {address} on interface {interface} did not \
         arrive within {timeout:?}; check firewall and sandbox, choose another interface, or \
         disable it with fan_out = \"unicast\""
    )]
    Lost {
        /// Address of the group.
        address: Address,
        /// Name of the interface.
        interface: String,
        /// Time limit of the probe.
        timeout: Duration,
    },
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::fan_out::interface::Interface;

    #[test]
    fn a_probe_succeeds_or_returns_a_remedy() {
        let address = Address::v4(Ipv4Addr::new(239, 77, 9, 1), 7000);
        match probe(
            &Group::Multicast {
                address,
                interface: Interface::Loopback,
            },
            PROBE_TIMEOUT,
        ) {
            Ok(()) => println!("multicast works on the loopback interface"),
            Err(error) => {
                println!("no multicast on the loopback interface: {error}");
                assert!(
                    error.to_string().contains("fan_out = \"unicast\""),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn unicast_groups_are_only_validated() {
        let members = vec![Address::v4(Ipv4Addr::LOCALHOST, 7000)];
        probe(&Group::Unicast { members }, Duration::ZERO).expect("the group is valid");
        let error = probe(
            &Group::Unicast {
                members: Vec::new(),
            },
            Duration::ZERO,
        )
        .expect_err("the group has no members");
        assert!(matches!(error, ProbeError::Join(JoinError::Group(_))));
    }

    #[test]
    fn echoes_recognises_its_own_datagram_and_silence() {
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        let sending = bind();
        let receiving = bind();
        let stranger = bind();
        let to = receiving.local_addr().expect("the socket is bound");
        for noise in [&b""[..], b"hello", &[b'x'; 1000]] {
            stranger
                .send_to(noise, to)
                .expect("loopback accepts datagrams");
        }
        assert!(echoes(&sending, &receiving, Duration::from_secs(60)).expect("loopback is usable"));

        // This socket receives only from `stranger`.
        let deaf = bind();
        deaf.connect(stranger.local_addr().expect("the socket is bound"))
            .expect("the address is valid");
        assert!(!echoes(&sending, &deaf, Duration::from_millis(3)).expect("loopback is usable"));
    }
}
