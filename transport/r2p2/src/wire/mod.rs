//! The wire format (docs/internals/protocol/wire.md): views and values of headers, extensions and
//! control packets.
//!
//! [`Packet`] is a view of received bytes. [`Header`] is the value of everything in front of the
//! body. Parsing accepts any bytes and returns a named reason for a refusal ([`ParseError`]).
//! Packets without extensions are byte-identical to those of the published C implementation.

mod answered;
mod bundle;
mod control;
mod error;
mod extension;
mod header;
mod inquiry;
mod nodes;
mod packet;
mod pull;
mod sack;
mod timing;

#[cfg(test)]
pub(crate) mod tests;

pub use crate::digest::{Digest, DigestKey, digest};
pub use answered::{Answered, write_answered};
pub use bundle::{BUNDLE_MAX, BundleWriter, ITEM_LEN, Item, Items};
pub use control::{Feedback, write_ack, write_ack_for, write_drop, write_drop_for, write_feedback};
pub use error::{ParseError, ParseErrors};
pub(crate) use extension::SEAL_GROWTH;
pub use extension::{
    ClientKey, Extensions, Forwarded, KEY, KEY_LEN, RawExtension, RawExtensions, ReplyStatus,
    SEAL_LEN, SEAL_TAG_LEN, SEALED_KEY_LEN, Session, SessionTerms,
};
pub use header::{Header, MessageType, Policy};
pub(crate) use inquiry::{Lacking, inquired_packets, write_inquiry, write_lacking};
pub use nodes::{NODES_MAX, NodeAddresses, Nodes, write_nodes};
pub use packet::Packet;
pub use pull::{Pull, UNASKED_PACKETS};
pub use sack::{INBOX_BYTES, MESSAGE_COST, Sack};
pub use timing::{Mark, Pressure, Timing, stamp};

/// First byte of every packet.
pub const MAGIC: u8 = 0xCC;

/// Length of a header without extensions, in bytes.
pub const HEADER_LEN: usize = 8;

/// Maximum number of body bytes in a packet exchanged with the C implementation of R2P2, which
/// cannot read longer packets. It is Ethernet's MTU of 1500 bytes minus the IP, UDP and R2P2
/// headers.
pub const PAYLOAD_MAX: usize = 1500 - 20 - 8 - HEADER_LEN;

/// Longest UDP payload that is safe without path MTU probing, in bytes. It fits into the 1280 bytes
/// that IPv6 guarantees, and that tunnels such as VXLAN or WireGuard leave.
pub const BASE_PACKET_MAX: usize = 1232;

/// Body bytes in the first packet of a multi-packet request that waits for an ACK. The packet then
/// fills the smallest Ethernet frame: every member of a group receives it, although only one will
/// receive the rest.
pub const FIRST_BODY_LEN: usize = 64 - 14 - 20 - 8 - HEADER_LEN;

/// Length limit of a header in bytes: the field for it has one byte.
pub const HEADER_LEN_MAX: usize = u8::MAX as usize;

const _: () = assert!(PAYLOAD_MAX == 1464);
const _: () = assert!(FIRST_BODY_LEN == 14);
