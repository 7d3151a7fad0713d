//! Groups of receivers that all get the same datagrams.

mod error;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use hovercraft_platform::network::receive_only_joined_groups;
use r2p2::Address;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::fan_out::interface::{Interface, LocalInterface};

pub use error::{GroupError, JoinError, SenderError};

/// Default TTL of datagrams to a group. They do not leave the local network.
pub const TTL_DEFAULT: u32 = 1;

/// A set of receivers that all get the same datagrams, and the way in which the datagrams are
/// copied to them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Group {
    /// IP multicast: the network makes the copies.
    Multicast {
        /// Multicast address, preferably from 239.0.0.0/8, and the UDP port of all members.
        address: Address,
        /// Interface on which the group is joined and sent to.
        interface: Interface,
    },
    /// The sender makes the copies (`fan_out = "unicast"`). This works in every network, and costs
    /// one datagram per member.
    Unicast {
        /// For each member, the address at which it receives its copy of datagrams meant for the
        /// whole group.
        members: Vec<Address>,
    },
}

impl Group {
    /// Checks the addresses of the group, without asking the system.
    ///
    /// # Errors
    /// [`GroupError`] for the first invalid address.
    pub fn validate(&self) -> Result<(), GroupError> {
        match self {
            Self::Multicast { address, .. } => {
                if !address.ip().is_multicast() {
                    Err(GroupError::NotMulticast { address: *address })
                } else if is_reserved(address.ip()) {
                    Err(GroupError::Reserved { address: *address })
                } else if address.port() == 0 {
                    Err(GroupError::NoPort { address: *address })
                } else {
                    Ok(())
                }
            }
            Self::Unicast { members } => {
                if members.is_empty() {
                    return Err(GroupError::NoMembers);
                }
                for (i, &member) in members.iter().enumerate() {
                    if member.port() == 0 {
                        return Err(GroupError::NoPort { address: member });
                    }
                    if !member.is_host() {
                        return Err(GroupError::NotAHost { member });
                    }
                    if members[..i].contains(&member) {
                        return Err(GroupError::Twice { member });
                    }
                }
                Ok(())
            }
        }
    }

    /// Returns the addresses to which a sender must send each datagram: the multicast address, or
    /// all members of a unicast group.
    pub fn receivers(&self) -> &[Address] {
        match self {
            Self::Multicast { address, .. } => std::slice::from_ref(address),
            Self::Unicast { members } => members,
        }
    }

    /// Returns a socket that receives only datagrams to the group.
    ///
    /// `own` is this process's address among the `members`. Multicast groups ignore it. Several
    /// processes on one host can join a multicast group, and each gets every datagram. Closing the
    /// socket leaves the group.
    ///
    /// # Errors
    /// [`JoinError`] with the cause and a remedy.
    pub fn join(&self, own: Address) -> Result<UdpSocket, JoinError> {
        self.validate()?;
        match self {
            Self::Multicast { address, interface } => {
                join_multicast(*address, &interface.resolve()?)
            }
            Self::Unicast { members } => {
                if !members.contains(&own) {
                    return Err(JoinError::NotAMember {
                        own,
                        members: list(members),
                    });
                }
                // Without SO_REUSEADDR: with it, a second process could bind this address and
                // silently take datagrams from the first.
                UdpSocket::bind(own).map_err(|error| JoinError::bind(own, error))
            }
        }
    }

    /// Returns a socket for sending to the group. The system chooses its port, and members can
    /// answer to its address.
    ///
    /// # Errors
    /// [`SenderError`] with the cause and a remedy.
    pub fn sender_socket(&self, ttl: u32) -> Result<UdpSocket, SenderError> {
        self.validate()?;
        let ip = match self {
            Self::Multicast { address, interface } => {
                interface.resolve()?.address_like(address.ip())
            }
            Self::Unicast { members } if members.iter().any(|member| member.ip().is_ipv6()) => {
                Ipv6Addr::UNSPECIFIED.into()
            }
            Self::Unicast { members } if members.iter().all(|member| member.ip().is_loopback()) => {
                Ipv4Addr::LOCALHOST.into()
            }
            Self::Unicast { .. } => Ipv4Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((ip, 0)).map_err(|source| SenderError::Bind { ip, source })?;
        self.configure_sender(&socket, ttl)?;
        Ok(socket)
    }

    /// Prepares an existing socket for sending to the group. For multicast it sets the group's
    /// interface and the TTL, and enables delivery to processes on this host. A datagram can cross
    /// `ttl` - 1 routers. For unicast it does nothing.
    ///
    /// # Errors
    /// [`SenderError`] with the cause and a remedy.
    pub fn configure_sender(&self, socket: &UdpSocket, ttl: u32) -> Result<(), SenderError> {
        self.validate()?;
        let Self::Multicast { address, interface } = self else {
            return Ok(());
        };
        if ttl > 255 {
            return Err(SenderError::Ttl(ttl));
        }
        let interface = interface.resolve()?;
        let configure = || {
            let bound = socket.local_addr()?;
            let socket = SockRef::from(socket);
            if let IpAddr::V4(ip) = interface.address_like(address.ip()) {
                socket.set_multicast_if_v4(&ip)?;
                socket.set_multicast_loop_v4(true)?;
                socket.set_multicast_ttl_v4(ttl)?;
            } else {
                socket.set_multicast_if_v6(interface.index)?;
                socket.set_multicast_loop_v6(true)?;
                socket.set_multicast_hops_v6(ttl)?;
            }
            Ok(bound)
        };
        let bound = configure().map_err(|source| SenderError::Refused {
            address: *address,
            interface: interface.name.clone(),
            source,
        })?;
        if bound.ip().is_loopback() && !interface.loopback {
            return Err(SenderError::LoopbackOnly {
                bound,
                interface: interface.name.clone(),
                ip: interface.address_like(address.ip()),
            });
        }
        Ok(())
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Multicast { address, interface } => {
                write!(f, "multicast {address} on {interface}")
            }
            Self::Unicast { members } => write!(f, "unicast to {}", list(members)),
        }
    }
}

pub(crate) fn join_multicast(
    address: Address,
    interface: &LocalInterface,
) -> Result<UdpSocket, JoinError> {
    let refused = |source| JoinError::Refused {
        address,
        interface: interface.name.clone(),
        source,
    };
    let socket = Socket::new(
        Domain::for_address(address.into()),
        Type::DGRAM,
        Some(Protocol::UDP),
    )
    .map_err(refused)?;
    socket.set_reuse_address(true).map_err(refused)?;
    // The socket is bound to the group's address. Bound to any address it would receive all
    // datagrams to this port.
    socket
        .bind(&SocketAddr::from(address).into())
        .map_err(|error| JoinError::bind(address, error))?;
    receive_only_joined_groups(&socket, address.ip().is_ipv4()).map_err(refused)?;
    match address.ip() {
        IpAddr::V4(ip) => {
            socket
                .join_multicast_v4_n(&ip, &interface.for_ipv4_groups())
                .map_err(refused)?;
        }
        IpAddr::V6(ip) => {
            socket
                .join_multicast_v6(&ip, interface.index)
                .map_err(refused)?;
        }
    }
    tracing::debug!(%address, interface = interface.name, "joined a multicast group");
    Ok(socket.into())
}

/// Whether a multicast address belongs to the control traffic of a link.
fn is_reserved(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.octets()[1] & 0x0f <= 2,
    }
}

fn list(addresses: &[Address]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
