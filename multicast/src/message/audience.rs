//! Decides which messages use the aggregator's key. The rest use the members' key, which the
//! aggregator doesn't have. See docs/internals/protocol/aggregator.md.

use r2p2::wire::{Extensions, Header, MessageType, Packet};

use super::{ENVELOPE_LEN, kind};

const KIND_OFFSET: usize = 1;

// Where the arm id is, in bytes after the envelope.
const APPEND_ARM_OFFSET: usize = 4 * 8;
const ACK_ARM_OFFSET: usize = 2 + 3 * 8;

/// Returns whether the aggregator must be able to read a node's outgoing `packet`.
///
/// This runs for every packet before encryption, so it only peeks at the kind and arm id.
pub fn is_for_aggregator(packet: &[u8]) -> bool {
    let Ok(view) = Packet::new_checked(packet) else {
        return false;
    };

    let body = view.payload();
    let is_armed = |offset: usize| {
        body.get(ENVELOPE_LEN + offset..)
            .and_then(<[u8]>::first_chunk)
            .is_some_and(|arm| *arm != [0; 8])
    };
    let is_needed = match body.get(KIND_OFFSET) {
        Some(&kind::APPEND) => is_armed(APPEND_ARM_OFFSET),
        Some(&kind::APPEND_ACK) => is_armed(ACK_ARM_OFFSET),
        Some(&kind::ARM) => true,
        _ => false,
    };

    is_needed && view.kind() == MessageType::RaftMessage && view.is_first() && view.is_last()
}

/// Returns whether a node may accept `packet` from the aggregator: an Armed, an AggCommit or a
/// relayed Append.
///
/// An Append must carry the *digest* extension, which only nodes can compute, and no other
/// extension. Request identities are keyed hashes too, so with a session extension an attacker
/// could pass one off as an Append's digest.
pub fn may_come_from_aggregator(packet: &[u8]) -> bool {
    let Some((extensions, body)) = parse_single_packet_message(packet) else {
        return false;
    };

    match body.get(KIND_OFFSET) {
        Some(&kind::APPEND) => {
            let other_extensions = Extensions {
                digest: None,
                ..extensions
            };
            extensions.digest.is_some() && other_extensions == Extensions::default()
        }
        Some(&(kind::ARMED | kind::AGG_COMMIT)) => true,
        _ => false,
    }
}

pub(crate) fn parse_single_packet_message(packet: &[u8]) -> Option<(Extensions, &[u8])> {
    let view = Packet::new_checked(packet).ok()?;
    let header = Header::parse(&view).ok()?;
    if header.kind != MessageType::RaftMessage || !header.first || !header.last {
        return None;
    }

    let body = &packet[packet.len() - view.payload().len()..];
    Some((header.extensions, body))
}
