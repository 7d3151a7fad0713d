//! Errors of groups, each with the cause and a remedy.

use std::io;
use std::net::{IpAddr, SocketAddr};

use r2p2::Address;

use crate::fan_out::interface::InterfaceError;

/// Reason why a group is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GroupError {
    /// The group's address is not a multicast address.
    #[error(
        "{address} is not a multicast address, which a group needs; multicast addresses go from \
         224.0.0.0 to 239.255.255.255; choose one from 239.0.0.0/8, which is for private use (for \
         example 239.77.0.1:7000)"
    )]
    NotMulticast {
        /// The group's address.
        address: Address,
    },
    /// The address is reserved for network equipment.
    #[error(
        "{address} is in 224.0.0.0/24, which is reserved for network equipment; choose an address \
         from 239.0.0.0/8, which is for private use (for example 239.77.0.1:7000)"
    )]
    Reserved {
        /// The group's address.
        address: Address,
    },
    /// The address has port 0.
    #[error("{address} has no port; set the port that senders and members use (for example 7000)")]
    NoPort {
        /// Address of the group or of a member.
        address: Address,
    },
    /// The unicast group has no members.
    #[error("the group has no members; list the address of each member in `members`")]
    NoMembers,
    /// The address of a member does not belong to a single host.
    #[error(
        "{member} is not the address of one host; set the address at which the member receives"
    )]
    NotAHost {
        /// Address of the member.
        member: Address,
    },
    /// The group lists a member twice, which would get every datagram twice.
    #[error("{member} is listed twice as a member of the group; list each member once")]
    Twice {
        /// Address of the member.
        member: Address,
    },
}

/// Reason why joining a group failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The group is invalid.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The group's interface cannot be used.
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    /// Another program uses the port exclusively.
    #[error(
        "UDP port {} is in use by another program, so this process cannot receive at {address}; \
         stop that program (`ss -ulnp 'sport = :{}'` shows it) or choose another port",
        address.port(),
        address.port()
    )]
    PortInUse {
        /// Address of the group or of the member.
        address: Address,
    },
    /// The socket could not be bound, for a reason that no other variant covers.
    #[error(
        "cannot receive at {address}: {source}; check that this host has the address (`ip addr`), \
         and use a port of at least 1024 unless the program is privileged"
    )]
    Bind {
        /// Address of the group or of the member.
        address: Address,
        /// Error of the system.
        source: io::Error,
    },
    /// The system refused to join the multicast group.
    #[error(
        "cannot join {address} on interface {interface}: {source}; choose another interface, or \
         disable IP multicast with fan_out = \"unicast\""
    )]
    Refused {
        /// The group's address.
        address: Address,
        /// Name of the interface.
        interface: String,
        /// Error of the system.
        source: io::Error,
    },
    /// This process is not a member of the group.
    #[error(
        "{own} is not a member of the group; the members are {members}; add this address or use \
         one of them"
    )]
    NotAMember {
        /// Address of this process.
        own: Address,
        /// Addresses of all members.
        members: String,
    },
}

impl JoinError {
    pub(super) fn bind(address: Address, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::PortInUse { address },
            _ => Self::Bind { address, source },
        }
    }
}

/// Reason why a socket cannot send to a group.
#[derive(Debug, thiserror::Error)]
pub enum SenderError {
    /// The group is invalid.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The group's interface cannot be used.
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    /// The TTL is greater than 255.
    #[error(
        "the TTL is {0}, but must be from 0 (this host) to 255; the usual value is 1 (this \
         network)"
    )]
    Ttl(u32),
    /// The socket could not be created.
    #[error(
        "cannot open a UDP socket at {ip}: {source}; check the limit on open files (`ulimit -n`)"
    )]
    Bind {
        /// Address to which the socket should have been bound.
        ip: IpAddr,
        /// Error of the system.
        source: io::Error,
    },
    /// The system refused the options for multicast.
    #[error(
        "cannot prepare a socket for sending to {address} on interface {interface}: {source}; \
         choose another interface, or disable IP multicast with fan_out = \"unicast\""
    )]
    Refused {
        /// The group's address.
        address: Address,
        /// Name of the interface.
        interface: String,
        /// Error of the system.
        source: io::Error,
    },
    /// The socket has a loopback address, to which members on other hosts cannot answer.
    #[error(
        "the sending socket is bound to {bound}, an address that hosts on interface {interface} \
         cannot answer; bind it to {ip}, or use the loopback interface for the group"
    )]
    LoopbackOnly {
        /// Address of the socket.
        bound: SocketAddr,
        /// Name of the interface.
        interface: String,
        /// Address of the interface.
        ip: IpAddr,
    },
}
