use std::io;
use std::net::UdpSocket;
use std::time::Duration;

use r2p2::Address;
use r2p2_udp::Clock;

use crate::fan_out::group::{Group, JoinError, SenderError, TTL_DEFAULT, join_multicast};

/// The default probe timeout. A successful probe takes only microseconds.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(600);

const ATTEMPTS: u32 = 3;

/// Checks that multicast works on this host, waiting at most `timeout`.
///
/// The probe sends a datagram to itself on a separate port, so members receive nothing. Unicast
/// groups are only validated.
///
/// Success says nothing about *other* hosts, since a switch in between may drop multicast.
pub fn probe(group: &Group, timeout: Duration) -> Result<(), ProbeError> {
    group.validate().map_err(JoinError::from)?;
    let Group::Multicast { address, interface } = group else {
        return Ok(());
    };

    let resolved = interface.resolve().map_err(JoinError::from)?;
    let receiver = join_multicast(Address::new(address.ip(), 0), &resolved)?;
    let sender = group.sender_socket(TTL_DEFAULT)?;
    let failed = |source| ProbeError::Failed {
        address: *address,
        interface: resolved.name.clone(),
        source,
    };

    if !send_and_await_probe(&sender, &receiver, timeout).map_err(failed)? {
        return Err(ProbeError::Lost {
            address: *address,
            interface: resolved.name.clone(),
            timeout,
        });
    }

    tracing::debug!(%group, "multicast works");
    Ok(())
}

/// Sends a probe datagram up to [`ATTEMPTS`] times, and returns whether one arrived in time.
fn send_and_await_probe(
    sender: &UdpSocket,
    receiver: &UdpSocket,
    timeout: Duration,
) -> io::Result<bool> {
    let from = sender.local_addr()?;
    let to = receiver.local_addr()?;
    let content = format!("multicast probe {} {from}", std::process::id());

    let mut buffer = [0; 128];
    let clock = Clock::new();
    let start = clock.now();
    for attempt in 1..=ATTEMPTS {
        sender.send_to(content.as_bytes(), to)?;
        let deadline = start + timeout * attempt / ATTEMPTS;

        loop {
            let remaining = deadline.since(clock.now());
            if remaining.is_zero() {
                break;
            }

            receiver.set_read_timeout(Some(remaining))?;
            match receiver.recv_from(&mut buffer) {
                // Other processes may be sending to the group too.
                Ok((len, source)) if source == from && &buffer[..len] == content.as_bytes() => {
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

/// Why multicast doesn't work on this host.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// Joining the group failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Setting up the sending socket failed.
    #[error(transparent)]
    Sender(#[from] SenderError),
    /// Sending or receiving failed.
    #[error(
        "IP multicast does not work: sending to {address} on interface {interface} failed: \
         {source}; check routes and firewall, choose another interface, or disable it with \
         fan_out = \"unicast\""
    )]
    Failed {
        /// The group's address.
        address: Address,
        /// The interface's name.
        interface: String,
        /// The OS error.
        source: io::Error,
    },
    /// The datagram did not arrive.
    #[error(
        "IP multicast does not work: a datagram to {address} on interface {interface} did not \
         arrive within {timeout:?}; check firewall and sandbox, choose another interface, or \
         disable it with fan_out = \"unicast\""
    )]
    Lost {
        /// The group's address.
        address: Address,
        /// The interface's name.
        interface: String,
        /// How long the probe waited.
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
        let other = bind();
        let to = receiving.local_addr().expect("the socket is bound");
        for noise in [&b""[..], b"hello", &[b'x'; 1000]] {
            other
                .send_to(noise, to)
                .expect("loopback accepts datagrams");
        }
        assert!(
            send_and_await_probe(&sending, &receiving, Duration::from_secs(60))
                .expect("loopback is usable")
        );

        // This socket receives only from `other`.
        let deaf = bind();
        deaf.connect(other.local_addr().expect("the socket is bound"))
            .expect("the address is valid");
        assert!(
            !send_and_await_probe(&sending, &deaf, Duration::from_millis(3))
                .expect("loopback is usable")
        );
    }
}
