//! Checks that all replies to the same operation agree.
//!
//! Each reply carries the index of a log entry. All replies to a write must be equal, including
//! that index. Two replies to a read may differ only if their indexes differ. See
//! docs/internals/protocol/invariants.md#consistent-replies.
//!
//! The exception is a read in the middle of a bundle, which may get two different replies at one
//! index. As part of the bundle, the read runs before the bundle's remaining operations. If another
//! copy is served as a direct read, without a log entry, that copy runs after them.
//!
//! Only successes, service errors and refusals are compared, and only if they fit in one packet,
//! because nodes may split larger replies differently.

use bytes::Bytes;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::{LogIndex, NodeId};
use r2p2::wire::{Header, MessageType, ReplyStatus};

use super::bundled::SessionSeq;
use super::recent::{HISTORY_MAX, Recent};
use super::violation::{Result, Violation};
use crate::bundles;

/// An operation and its entry index, which is `None` for a write because it has only one reply.
type ReplyKey = (SessionSeq, Option<LogIndex>);

/// The first reply to each write, and to each read at each index.
#[derive(Debug, Default)]
pub struct SameReply {
    replies: Recent<ReplyKey, Reply, HISTORY_MAX>,
    reads: Recent<SessionSeq, (), HISTORY_MAX>,
    /// Reads in the middle of a bundle, with their second reply once it has been seen.
    mid_bundle_reads: Recent<ReplyKey, Option<Vec<u8>>, HISTORY_MAX>,
}

#[derive(Debug)]
struct Reply {
    sender: NodeId,
    index: Option<LogIndex>,
    body: Vec<u8>,
    is_refusal: bool,
}

impl SameReply {
    /// Records an executed entry if it's a read, so that its replies are compared per index.
    pub fn record_ordered(&mut self, entry: &Entry) {
        if entry.read_only
            && let Some(session) = entry.request.session
        {
            self.reads.get_or_insert_with(session.into(), || ());
        }
    }

    /// Records that an operation isn't the last in the bundle at `index`, so a read may have two
    /// replies.
    pub fn record_mid_bundle(&mut self, index: LogIndex, entry: &Entry) {
        if entry.read_only
            && let Some(session) = entry.request.session
        {
            self.mid_bundle_reads
                .get_or_insert_with((session.into(), Some(index)), || None);
        }
    }

    /// Checks the replies in a packet to a client.
    pub fn check_packet(&mut self, node: NodeId, packet: &Bytes) -> Result {
        for (header, payload) in bundles::operations(packet) {
            self.check_reply(node, &header, payload)?;
        }
        Ok(())
    }

    /// Compares a reply with the first one to the same operation.
    fn check_reply(&mut self, node: NodeId, header: &Header, payload: &[u8]) -> Result {
        // Refusals are compared too, because a refused operation must not be executed later.
        let has_final_status = matches!(
            header.extensions.status,
            None | Some(ReplyStatus::ServiceError | ReplyStatus::Refused)
        );
        let is_whole = header.first && header.last;
        let Some(session) = header.extensions.session else {
            return Ok(());
        };
        // Replies to session updates say nothing about a write.
        let is_update = session.client != 0 && session.seq == 0;
        if header.kind != MessageType::Response || !has_final_status || !is_whole || is_update {
            return Ok(());
        }

        let operation = SessionSeq::from(session);
        let index = header.extensions.entry_index;
        let is_read = self.reads.contains(&operation);
        // Ignore the body of the reply that opens a session, because only its first copy says
        // what's wrong with the client.
        let body = if index == Some(session.client) {
            &[]
        } else {
            payload
        };
        let key = (operation, if is_read { index } else { None });
        let is_refusal = header.extensions.status == Some(ReplyStatus::Refused);
        let first = self.replies.get_or_insert_with(key, || Reply {
            sender: node,
            index,
            body: body.to_vec(),
            is_refusal,
        });

        // A refusal evicted from the cache has lost both its entry index and its reason.
        let is_evicted =
            is_refusal && first.is_refusal && (index.is_none() || first.index.is_none());
        if is_evicted || (first.index, &first.body[..]) == (index, body) {
            return Ok(());
        }

        // A read in the middle of a bundle may have one other reply.
        if self.mid_bundle_reads.contains(&key) {
            let second = self.mid_bundle_reads.get_or_insert_with(key, || None);
            if second.get_or_insert_with(|| body.to_vec()) == body {
                return Ok(());
            }
        }

        Err(Violation::RepliesDiffer {
            client: session.client,
            seq: session.seq,
            first: first.sender,
            first_index: first.index.unwrap_or(0),
            known: first.body.clone(),
            second: node,
            second_index: index.unwrap_or(0),
            found: body.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use r2p2::wire::{Extensions, Policy, Session};

    use super::super::samples::{N1, N2, write};
    use super::*;

    fn answer(seq: u64, status: Option<ReplyStatus>, body: &[u8]) -> Bytes {
        answer_at(seq + 10, seq, status, body)
    }

    fn answer_at(index: LogIndex, seq: u64, status: Option<ReplyStatus>, body: &[u8]) -> Bytes {
        let session = Some(Session {
            client: 5,
            seq,
            first_unacked: 0,
        });
        let entry_index = (status != Some(ReplyStatus::ReplyGone)).then_some(index);
        let extensions = Extensions {
            session,
            entry_index,
            status,
            ..Extensions::default()
        };
        let kind = MessageType::Response;
        let header = Header {
            kind,
            policy: Policy::Fixed,
            first: true,
            last: true,
            rid: 1,
            order: 1,
            extensions,
        };
        let mut packet = vec![0; header.header_len()];
        header.emit(&mut packet);
        packet.extend_from_slice(body);
        packet.into()
    }

    #[test]
    fn equal_replies_are_accepted() {
        let mut checker = SameReply::default();
        for node in [N1, N2] {
            assert_eq!(checker.check_packet(node, &answer(1, None, b"x")), Ok(()));
            assert_eq!(checker.check_packet(node, &answer(2, None, b"y")), Ok(()));
            assert_eq!(
                checker.check_packet(node, &answer(1, Some(ReplyStatus::ReplyGone), b"")),
                Ok(())
            );
            assert_eq!(
                checker.check_packet(node, &Bytes::from_static(b"garbage")),
                Ok(())
            );
        }
    }

    #[test]
    fn answers_to_a_read_may_differ_at_different_entries() {
        let mut checker = SameReply::default();
        checker.record_ordered(&Entry {
            read_only: true,
            ..write(1)
        });
        assert_eq!(
            checker.check_packet(N1, &answer_at(11, 1, None, b"x")),
            Ok(())
        );
        assert_eq!(
            checker.check_packet(N2, &answer_at(12, 1, None, b"y")),
            Ok(())
        );
        assert_eq!(
            checker.check_packet(N2, &answer_at(11, 1, None, b"x")),
            Ok(())
        );
    }

    #[test]
    fn different_answers_to_a_read_at_one_entry_are_found() {
        let mut checker = SameReply::default();
        checker.record_ordered(&Entry {
            read_only: true,
            ..write(1)
        });
        assert_eq!(
            checker.check_packet(N1, &answer_at(11, 1, None, b"x")),
            Ok(())
        );
        let differ = checker.check_packet(N2, &answer_at(11, 1, None, b"y"));
        assert!(matches!(
            differ,
            Err(Violation::RepliesDiffer {
                first: N1,
                second: N2,
                second_index: 11,
                ..
            })
        ));
    }

    #[test]
    fn a_read_in_the_middle_of_a_bundle_has_two_replies_at_most() {
        let mut checker = SameReply::default();
        let read = Entry {
            read_only: true,
            ..write(1)
        };
        checker.record_ordered(&read);
        checker.record_mid_bundle(11, &read);
        let accepted = [b"x", b"y", b"x", b"y", b"z"].map(|body| {
            checker
                .check_packet(N1, &answer_at(11, 1, None, body))
                .is_ok()
        });
        assert_eq!(accepted, [true, true, true, true, false]);
    }

    #[test]
    fn a_reply_to_a_write_that_names_another_entry_is_found() {
        let mut checker = SameReply::default();
        checker.record_ordered(&write(1));
        assert_eq!(
            checker.check_packet(N1, &answer_at(11, 1, None, b"x")),
            Ok(())
        );
        let differ = checker.check_packet(N2, &answer_at(12, 1, None, b"x"));
        assert!(matches!(
            differ,
            Err(Violation::RepliesDiffer {
                first_index: 11,
                second_index: 12,
                ..
            })
        ));
    }

    #[test]
    fn a_different_answer_to_a_write_is_found() {
        let mut checker = SameReply::default();
        checker.record_ordered(&write(1));
        assert_eq!(checker.check_packet(N1, &answer(1, None, b"x")), Ok(()));
        let differ = checker.check_packet(N2, &answer(1, None, b"y"));
        assert!(matches!(
            differ,
            Err(Violation::RepliesDiffer {
                client: 5,
                seq: 1,
                first: N1,
                second: N2,
                ..
            })
        ));
    }
}
