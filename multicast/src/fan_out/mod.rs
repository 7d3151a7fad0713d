//! Sockets for sending one datagram to all nodes of a group.
//!
//! A [`Group`] is either an IP multicast address or a list of addresses. Both are used the same
//! way:
//!
//! ```
//! use std::net::Ipv4Addr;
//! use r2p2::Address;
//! use hovercraft_multicast::fan_out::{Group, Interface, TTL_DEFAULT};
//!
//! let address = Address::v4(Ipv4Addr::new(239, 77, 0, 1), 7000);
//! let group = Group::Multicast { address, interface: Interface::Loopback };
//!
//! // A node receives the group's datagrams on its own socket ...
//! # fn joined(group: &Group) -> Result<(), Box<dyn std::error::Error>> {
//! let local_address = "127.0.0.1:7001".parse()?;
//! let _receiving = group.join(local_address)?;
//! // ... and a sender sends every datagram to each of the receivers.
//! let sending = group.sender_socket(TTL_DEFAULT)?;
//! for receiver in group.receivers() {
//!     sending.send_to(b"to all", receiver)?;
//! }
//! # Ok(()) }
//! assert_eq!(group.receivers(), [address]);
//! ```

mod attachment;
mod group;
mod interface;
mod probe;
mod route;

pub use attachment::Attachment;
pub use group::{Group, GroupError, JoinError, SenderError, TTL_DEFAULT};
pub use interface::{Interface, InterfaceError, LocalInterface, interfaces};
pub use probe::{PROBE_TIMEOUT, ProbeError, probe};
pub use route::Route;
