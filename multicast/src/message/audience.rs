//! Decides which messages use the aggregator's key (docs/internals/protocol/aggregator.md). All
//! other messages use the key of the members, which the aggregator does not have.

use r2p2::wire::{Extensions, Header, MessageType, Packet};

use super::{ENVELOPE_LEN, kind};

/// Returns whether a node's outgoing `packet` must be readable by the aggregator, the process that
/// merges the followers' acknowledgements.
///
/// This function is called for every packet between nodes before encryption, so it avoids a full
/// parse. It looks only at the message kind, and at the field that says whether the aggregator is
/// in use (the arm id).
pub fn is_for_aggregator(packet: &[u8]) -> bool {
    let Ok(view) = Packet::new_checked(packet) else {
        return false;
    };
    let body = view.payload();
    let has_arm = |at: usize| {
        body.get(ENVELOPE_LEN + at..)
            .and_then(<[u8]>::first_chunk)
            .is_some_and(|arm| *arm != [0; 8])
    };
    let is_read = match body.get(1) {
        Some(&kind::APPEND) => has_arm(4 * 8),
        Some(&kind::APPEND_ACK) => has_arm(2 + 3 * 8),
        other => other == Some(&kind::ARM),
    };
    is_read && view.kind() == MessageType::RaftMessage && view.is_first() && view.is_last()
}

/// Returns whether `packet` is a kind of message that a node may receive from the aggregator, which
/// merges the followers' acknowledgements. The permitted kinds are its setup reply (Armed), its
/// commit announcement (AggCommit), and an Append relayed from the leader.
///
/// An Append must carry the header extension *digest*, a keyed hash that only nodes can compute,
/// and no other extension. Client requests are identified by keyed hashes too. If a session
/// extension were allowed, such a hash could be passed off as the digest of an Append.
pub fn may_come_from_aggregator(packet: &[u8]) -> bool {
    whole_message(packet).is_some_and(|(extensions, body)| match body.get(1) {
        Some(&kind::APPEND) => {
            extensions.digest.is_some()
                && Extensions {
                    digest: None,
                    ..extensions
                } == Extensions::default()
        }
        other => matches!(other, Some(&(kind::ARMED | kind::AGG_COMMIT))),
    })
}

/// Returns the header extensions and the body of the internal message in a datagram. `None` if the
/// message has several packets or the datagram is malformed.
pub(crate) fn whole_message(packet: &[u8]) -> Option<(Extensions, &[u8])> {
    let view = Packet::new_checked(packet).ok()?;
    let header = Header::parse(&view).ok()?;
    let is_whole = header.kind == MessageType::RaftMessage && header.first && header.last;
    is_whole.then(|| {
        (
            header.extensions,
            &packet[packet.len() - view.payload().len()..],
        )
    })
}
