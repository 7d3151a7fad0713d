use std::io;
use std::net::{IpAddr, SocketAddr};

use r2p2::Address;

use crate::fan_out::interface::InterfaceError;

/// Why a group is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GroupError {
    /// The address isn't a multicast address.
    #[error(
        "{address} is not a multicast address (224.0.0.0 to 239.255.255.255); choose one from \
         239.0.0.0/8, which is for private use (for example 239.77.0.1:7000)"
    )]
    NotMulticast {
        /// The group's address.
        address: Address,
    },
    /// The address is reserved for network equipment.
    #[error(
        "{address} is a link-local multicast address, which is reserved for network equipment; \
         choose one from 239.0.0.0/8 (for example 239.77.0.1:7000), or from ff15::/16 for IPv6"
    )]
    Reserved {
        /// The group's address.
        address: Address,
    },
    /// The port is 0.
    #[error("{address} has no port; set the port that senders and members use (for example 7000)")]
    NoPort {
        /// The group's or member's address.
        address: Address,
    },
    /// The unicast group has no members.
    #[error("the group has no members; list the address of each member in `members`")]
    NoMembers,
    /// A member's address doesn't identify a single host.
    #[error(
        "{member} is not the address of one host; set the address at which the member receives"
    )]
    NotAHost {
        /// The member's address.
        member: Address,
    },
    /// A member is listed twice, and would get duplicates.
    #[error("{member} is listed twice as a member of the group; list each member once")]
    DuplicateMember {
        /// The member's address.
        member: Address,
    },
}

/// Why joining a group failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The group is invalid.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The interface is unusable.
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    /// Another process has exclusive use of the port.
    #[error(
        "UDP port {} is in use by another process, so this process cannot receive at {address}; \
         stop that process (`ss -ulnp 'sport = :{}'` shows it) or choose another port",
        address.port(),
        address.port()
    )]
    PortInUse {
        /// The group's or member's address.
        address: Address,
    },
    /// Binding failed for some other reason.
    #[error(
        "cannot receive at {address}: {source}; check that this host has the address (`ip addr`), \
         and use a port of at least 1024 unless the process is privileged"
    )]
    Bind {
        /// The group's or member's address.
        address: Address,
        /// The OS error.
        source: io::Error,
    },
    /// The OS refused to join the multicast group.
    #[error(
        "cannot join {address} on interface {interface}: {source}; choose another interface, or \
         disable IP multicast with fan_out = \"unicast\""
    )]
    Refused {
        /// The group's address.
        address: Address,
        /// The interface's name.
        interface: String,
        /// The OS error.
        source: io::Error,
    },
    /// This process isn't in the unicast group.
    #[error(
        "{own} is not a member of the group; the members are {members}; add this address or use \
         one of them"
    )]
    NotAMember {
        /// This process's address.
        own: Address,
        /// The members' addresses.
        members: String,
    },
}

impl JoinError {
    pub(super) fn from_bind_error(address: Address, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::PortInUse { address },
            _ => Self::Bind { address, source },
        }
    }
}

/// Why a socket can't send to a group.
#[derive(Debug, thiserror::Error)]
pub enum SenderError {
    /// The group is invalid.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The interface is unusable.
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
        /// The local address.
        ip: IpAddr,
        /// The OS error.
        source: io::Error,
    },
    /// The OS rejected the multicast options.
    #[error(
        "cannot prepare a socket for sending to {address} on interface {interface}: {source}; \
         choose another interface, or disable IP multicast with fan_out = \"unicast\""
    )]
    Refused {
        /// The group's address.
        address: Address,
        /// The interface's name.
        interface: String,
        /// The OS error.
        source: io::Error,
    },
    /// The socket is bound to loopback, so other hosts can't reply.
    #[error(
        "the sending socket is bound to {bound}, an address that hosts on interface {interface} \
         cannot answer; bind it to {ip}, or use the loopback interface for the group"
    )]
    LoopbackOnly {
        /// The socket's address.
        bound: SocketAddr,
        /// The interface's name.
        interface: String,
        /// The interface's address.
        ip: IpAddr,
    },
}
