//! The messages for which the aggregator's key counts (protocol.md §8). All others are under the
//! key of the members, which the aggregator does not have.

use r2p2::wire::{Extensions, Header, MessageType, Packet};

use super::{ENVELOPE_LEN, kind};

/// Returns whether the aggregator has to read this packet, which the calling node has written.
///
/// Every packet between nodes passes here before it is sealed. So this parses nothing, and looks only
/// at the kind and the arm id.
pub fn is_for_aggregator(packet: &[u8]) -> bool {
    let Ok(view) = Packet::new_checked(packet) else { return false };
    let body = view.payload();
    let has_arm =
        |at: usize| body.get(ENVELOPE_LEN + at..).and_then(<[u8]>::first_chunk).is_some_and(|arm| *arm != [0; 8]);
    let is_read = match body.get(1) {
        Some(&kind::APPEND) => has_arm(4 * 8),
        Some(&kind::APPEND_ACK) => has_arm(2 + 3 * 8),
        other => other == Some(&kind::ARM),
    };
    is_read && view.kind() == MessageType::RaftMessage && view.is_first() && view.is_last()
}

/// Returns whether a node accepts this packet although an aggregator may have written it.
///
/// An Append needs the extension *digest*, which the node checks with a key of the nodes. It must
/// have no other extension: with a session, the identity of a request would pass as its digest.
pub fn may_come_from_aggregator(packet: &[u8]) -> bool {
    whole_message(packet).is_some_and(|(extensions, body)| match body.get(1) {
        Some(&kind::APPEND) => {
            extensions.digest.is_some() && Extensions { digest: None, ..extensions } == Extensions::default()
        }
        other => matches!(other, Some(&(kind::ARMED | kind::AGG_COMMIT))),
    })
}

/// Returns the internal message in a datagram, or `None` if the message has several packets or the
/// datagram is malformed.
pub(crate) fn whole_message(packet: &[u8]) -> Option<(Extensions, &[u8])> {
    let view = Packet::new_checked(packet).ok()?;
    let header = Header::parse(&view).ok()?;
    let is_whole = header.kind == MessageType::RaftMessage && header.first && header.last;
    is_whole.then(|| (header.extensions, &packet[packet.len() - view.payload().len()..]))
}
