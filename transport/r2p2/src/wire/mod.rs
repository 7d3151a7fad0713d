//! The wire format. See docs/internals/protocol/wire.md.
//!
//! [`Packet`] is a view of received bytes, and [`Header`] the parsed form of everything before the
//! body. Packets without extensions are byte-identical to those of the C implementation.

mod answered;
mod bundle;
mod control;
mod error;
mod extension;
mod header;
mod inquiry;
mod key;
mod nodes;
mod packet;
mod progress;
mod pull;
mod sack;
mod timing;
mod wait;

#[cfg(test)]
pub(crate) mod tests;

pub use crate::digest::{Digest, DigestKey, digest};
pub use answered::{Answered, write_answered};
pub use bundle::{BUNDLE_MAX, BundleWriter, ITEM_LEN, Item, Items};
pub use control::{
    Feedback, write_ack, write_ack_for, write_drop, write_drop_for, write_early_drop,
    write_feedback,
};
pub use error::{ParseError, ParseErrors};
pub(crate) use extension::SEAL_GROWTH;
pub use extension::{
    Extensions, Forwarded, KEY, KEY_LEN, RawExtension, RawExtensions, ReplyStatus, SEAL_LEN,
    SEAL_TAG_LEN, SEALED_KEY_LEN, Session, SessionTerms,
};
pub use header::{Header, MessageType, Policy};
pub(crate) use inquiry::{MissingPackets, parse_inquiry, write_inquiry, write_missing_packets_ack};
pub use key::{ClientKey, KeyEpochs};
pub use nodes::{NODES_MAX, NodeAddresses, Nodes, write_nodes};
pub use packet::Packet;
pub(crate) use progress::write_poll;
pub use progress::{Notice, Retry, write_in_progress};
pub use pull::{Pull, UNASKED_PACKETS};
pub use sack::{INBOX_BYTES, MESSAGE_COST, Sack};
pub use timing::{Mark, Pressure, Timing, stamp};
pub use wait::{Seen, Wait};

/// First byte of every packet.
pub const MAGIC: u8 = 0xCC;

/// Length of a header without extensions, in bytes.
pub const HEADER_LEN: usize = 8;

/// Largest packet body that the C implementation can read: the Ethernet MTU minus the IP, UDP and
/// R2P2 headers.
pub const PAYLOAD_MAX: usize = 1500 - 20 - 8 - HEADER_LEN;

/// Largest UDP payload that's safe without path MTU discovery. It fits the 1,280 bytes that IPv6
/// guarantees and that tunnels such as VXLAN or WireGuard leave.
pub const BASE_PACKET_MAX: usize = 1232;

/// Body bytes in a first packet that waits for an ACK. Sized for a minimal Ethernet frame, since
/// the whole group receives it but only one member gets the rest.
pub const FIRST_BODY_LEN: usize = 64 - 14 - 20 - 8 - HEADER_LEN;

/// Maximum header length in bytes.
pub const HEADER_LEN_MAX: usize = u8::MAX as usize;

const _: () = assert!(PAYLOAD_MAX == 1464);
const _: () = assert!(FIRST_BODY_LEN == 14);
