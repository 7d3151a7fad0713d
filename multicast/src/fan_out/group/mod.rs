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

/// The default multicast TTL, which keeps datagrams on the local network.
pub const TTL_DEFAULT: u32 = 1;

/// A set of receivers that all get the same datagrams.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Group {
    /// IP multicast: the network makes the copies.
    Multicast {
        /// The group's address, preferably in 239.0.0.0/8, and port.
        address: Address,
        /// The interface to join and send on.
        interface: Interface,
    },
    /// The sender makes the copies (`fan_out = "unicast"`), which works on any network but costs
    /// one datagram per member.
    Unicast {
        /// Where each member receives its copy.
        members: Vec<Address>,
    },
}

impl Group {
    /// Validates the addresses, without any system calls.
    pub fn validate(&self) -> Result<(), GroupError> {
        match self {
            Self::Multicast { address, .. } => validate_multicast(*address),
            Self::Unicast { members } => validate_members(members),
        }
    }

    /// Returns the addresses that each datagram must be sent to.
    pub fn receivers(&self) -> &[Address] {
        match self {
            Self::Multicast { address, .. } => std::slice::from_ref(address),
            Self::Unicast { members } => members,
        }
    }

    /// Returns a socket that receives only the group's datagrams. Closing it leaves the group.
    ///
    /// `local_address` is this process's address in a unicast group, and is ignored for multicast.
    /// Several processes on one host can join a multicast group, and each gets every datagram.
    pub fn join(&self, local_address: Address) -> Result<UdpSocket, JoinError> {
        self.validate()?;

        match self {
            Self::Multicast { address, interface } => {
                join_multicast(*address, &interface.resolve()?)
            }
            Self::Unicast { members } => {
                if !members.contains(&local_address) {
                    return Err(JoinError::NotAMember {
                        own: local_address,
                        members: format_addresses(members),
                    });
                }

                // No `SO_REUSEADDR`, or a second process could bind this address and silently steal
                // datagrams.
                UdpSocket::bind(local_address)
                    .map_err(|error| JoinError::from_bind_error(local_address, error))
            }
        }
    }

    /// Returns a socket for sending to the group, bound to an ephemeral port that members can reply
    /// to.
    pub fn sender_socket(&self, ttl: u32) -> Result<UdpSocket, SenderError> {
        self.validate()?;

        let local_ip = match self {
            Self::Multicast { address, interface } => {
                interface.resolve()?.address_in_family_of(address.ip())
            }
            Self::Unicast { members } if members.iter().any(|member| member.ip().is_ipv6()) => {
                Ipv6Addr::UNSPECIFIED.into()
            }
            Self::Unicast { members } if members.iter().all(|member| member.ip().is_loopback()) => {
                Ipv4Addr::LOCALHOST.into()
            }
            Self::Unicast { .. } => Ipv4Addr::UNSPECIFIED.into(),
        };

        let socket = UdpSocket::bind((local_ip, 0)).map_err(|source| SenderError::Bind {
            ip: local_ip,
            source,
        })?;
        self.configure_sender(&socket, ttl)?;
        Ok(socket)
    }

    /// Prepares an existing socket for sending to the group. This is a no-op for unicast.
    ///
    /// Sets the interface and TTL, and enables delivery to this host. Datagrams can cross `ttl - 1`
    /// routers.
    pub fn configure_sender(&self, socket: &UdpSocket, ttl: u32) -> Result<(), SenderError> {
        self.validate()?;
        let Self::Multicast { address, interface } = self else {
            return Ok(());
        };
        if ttl > u32::from(u8::MAX) {
            return Err(SenderError::Ttl(ttl));
        }
        let interface = interface.resolve()?;

        let configure = || {
            let bound = socket.local_addr()?;
            let socket = SockRef::from(socket);
            if let IpAddr::V4(ip) = interface.address_in_family_of(address.ip()) {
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

        // Hosts on another interface couldn't reply to a loopback address.
        if bound.ip().is_loopback() && !interface.loopback {
            return Err(SenderError::LoopbackOnly {
                bound,
                interface: interface.name.clone(),
                ip: interface.address_in_family_of(address.ip()),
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
            Self::Unicast { members } => write!(f, "unicast to {}", format_addresses(members)),
        }
    }
}

fn validate_multicast(address: Address) -> Result<(), GroupError> {
    if !address.ip().is_multicast() {
        return Err(GroupError::NotMulticast { address });
    }
    if is_reserved(address.ip()) {
        return Err(GroupError::Reserved { address });
    }
    if address.port() == 0 {
        return Err(GroupError::NoPort { address });
    }
    Ok(())
}

fn validate_members(members: &[Address]) -> Result<(), GroupError> {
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
            return Err(GroupError::DuplicateMember { member });
        }
    }
    Ok(())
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

    // A wildcard bind would receive all traffic to this port, so bind to the group's address.
    socket
        .bind(&SocketAddr::from(address).into())
        .map_err(|error| JoinError::from_bind_error(address, error))?;
    receive_only_joined_groups(&socket, address.ip().is_ipv4()).map_err(refused)?;

    match address.ip() {
        IpAddr::V4(ip) => {
            socket
                .join_multicast_v4_n(&ip, &interface.ipv4_multicast_interface())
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

fn is_reserved(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => {
            const LINK_LOCAL_SCOPE: u8 = 2;
            let scope = ip.octets()[1] & 0x0f;
            scope <= LINK_LOCAL_SCOPE
        }
    }
}

fn format_addresses(addresses: &[Address]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
