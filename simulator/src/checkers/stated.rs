//! Checks entries and direct reads against what clients sent.
//!
//! An entry must carry its client's reply address and first unacknowledged seq, even if other nodes
//! forwarded the request (see docs/internals/protocol/sessions.md).
//!
//! A direct read, which has no log entry, must see every entry that any node had executed when the
//! client sent the read (see docs/internals/protocol/normal-case.md#direct-reads). This is checked
//! here because the clients' history reveals a stale read only if the read missed a write to the
//! same data.

use bytes::Bytes;
use hovercraft_core::log::entry::{Entry, RequestHead};
use hovercraft_core::{ClusterId, LogIndex, NodeId, Term};
use r2p2::Address;
use r2p2::wire::{Header, MessageType, Packet};

use super::bundled::SessionSeq;
use super::recent::{HISTORY_MAX, Recent};
use super::violation::{Result, Violation};
use crate::bundles;

/// What clients have sent for each operation in a session.
#[derive(Debug, Default)]
pub struct Stated {
    operations: Recent<SessionSeq, SentRequest, HISTORY_MAX>,
    /// Additional source addresses of a request, as behind NAT. Keyed by session and rid rather
    /// than seq, because encryption hides all but the first operation of a bundle.
    translated: Recent<(u64, u16, Address), (), HISTORY_MAX>,
    applied: LogIndex,
    /// Term and index of the newest entry in any log.
    newest: (Term, LogIndex),
    /// Ids of this cluster's predecessors, whose session ids may recur.
    replaced: Vec<u64>,
}

#[derive(Clone, Debug)]
struct SentRequest {
    from: Address,
    rid: u16,
    first_unacked_min: u64,
    first_unacked_max: u64,
    /// Highest index that any node had executed before the first copy.
    executed_before: LogIndex,
    /// Term and index of the newest entry in any log before the first copy.
    newest: (Term, LogIndex),
}

impl Stated {
    /// Returns a checker for the cluster that replaces `cluster`.
    #[must_use]
    pub fn successor(&self, cluster: ClusterId) -> Self {
        Self {
            replaced: self.replaced.iter().copied().chain([cluster.0]).collect(),
            ..Self::default()
        }
    }

    /// Returns the highest index that any node has executed.
    pub fn highest_executed(&self) -> LogIndex {
        self.applied
    }

    /// Records a packet that a client sends.
    pub fn record_sent(&mut self, from: Address, packet: &Bytes) {
        for (header, _) in bundles::operations(packet) {
            self.record(from, &header);
        }
    }

    /// Adds one copy of a request to what is known about its operation.
    fn record(&mut self, from: Address, header: &Header) {
        let Some(session) = header.extensions.session else {
            return;
        };
        let is_replaced = header
            .extensions
            .cluster
            .is_some_and(|cluster| self.replaced.contains(&cluster));
        if session.client == 0 || header.kind != MessageType::Request || is_replaced {
            return;
        }

        let key = SessionSeq::from(session);
        let stated = self.operations.get_or_insert_with(key, || SentRequest {
            from,
            rid: header.rid,
            first_unacked_min: session.first_unacked,
            first_unacked_max: session.first_unacked,
            executed_before: self.applied,
            newest: self.newest,
        });
        stated.first_unacked_min = stated.first_unacked_min.min(session.first_unacked);
        stated.first_unacked_max = stated.first_unacked_max.max(session.first_unacked);

        if from != stated.from {
            self.translated
                .get_or_insert_with((session.client, header.rid, from), || ());
        }
    }

    /// Records that an attacker replays a packet with the source address `from`.
    ///
    /// Nodes can't distinguish this from NAT if the attacker has relayed that address's token to
    /// the client, which [`super::sealed`] checks.
    pub fn record_replayed(&mut self, from: Address, packet: &Bytes) {
        let Ok(header) = Packet::new_checked(&packet[..]).and_then(|packet| Header::parse(&packet))
        else {
            return;
        };

        if header.kind == MessageType::Request
            && let Some(session) = header.extensions.session
            && self.operations.contains(&session.into())
        {
            self.record_sent(from, packet);
        }
    }

    /// Records an entry in any node's log.
    pub fn record_appended(&mut self, term: Term, index: LogIndex) {
        self.newest = self.newest.max((term, index));
    }

    /// Checks that a direct read executed after entry `index` didn't miss one that existed when it
    /// was sent.
    pub fn check_direct_read(
        &self,
        node: NodeId,
        (term, index): (Option<Term>, LogIndex),
        request: &RequestHead,
    ) -> Result {
        // An intruder's read may name a session that is opened only later, by someone else.
        let stated = request.session.and_then(|session| {
            let stated = self.operations.get(&session.into())?;
            self.is_sender(stated, session.client, request)
                .then_some(stated)
        });
        let Some(&SentRequest {
            executed_before: after,
            newest,
            ..
        }) = stated
        else {
            return Ok(());
        };

        // Within the newest entry's term, the read must also cover entries not yet executed back
        // then.
        let (newest_term, newest_index) = newest;
        let required_index = if term == Some(newest_term) {
            after.max(newest_index)
        } else {
            after
        };
        if index >= required_index {
            Ok(())
        } else {
            Err(Violation::ReadTooEarly {
                node,
                index,
                after: required_index,
            })
        }
    }

    /// Whether `request` came from the client that sent `stated` in `session`.
    fn is_sender(&self, stated: &SentRequest, session: u64, request: &RequestHead) -> bool {
        request.client == stated.from
            || self
                .translated
                .contains(&(session, request.rid, request.client))
    }

    /// Checks that an executed entry matches what its client sent. Requests from outside the
    /// simulated world are ignored.
    pub fn check_applied(&mut self, index: LogIndex, entry: &Entry) -> Result {
        self.applied = self.applied.max(index);
        let request = &entry.request;

        if !entry.is_request() {
            return Ok(());
        }
        let Some(session) = request.session else {
            return Ok(());
        };
        let Some(stated) = self.operations.get(&session.into()) else {
            return Ok(());
        };

        let least = stated.first_unacked_min;
        let most = stated.first_unacked_max;
        if self.is_sender(stated, session.client, request)
            && request.rid == stated.rid
            && (least..=most).contains(&session.first_unacked)
        {
            return Ok(());
        }
        Err(Violation::RequestAltered {
            index,
            entry: Box::new(*entry),
            from: stated.from,
            rid: stated.rid,
            least,
            most,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use r2p2::message::MessageHead;
    use r2p2::wire::{Extensions, Policy, Session};

    use super::super::samples::write;
    use super::*;

    const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 1, 0, 1), 5000);

    fn request(seq: u64, first_unacked: u64) -> Bytes {
        let session = Some(Session {
            client: 5,
            seq,
            first_unacked,
        });
        let extensions = Extensions {
            session,
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid: 7,
            extensions,
        };
        head.packets(b"body", 1472).unwrap().remove(0)
    }

    fn entry(seq: u64, first_unacked: u64) -> Entry {
        let mut entry = write(seq);
        entry.request.session = Some(Session {
            client: 5,
            seq,
            first_unacked,
        });
        entry.request.client = CLIENT;
        entry.request.rid = 7;
        entry
    }

    #[test]
    fn an_entry_may_repeat_any_copy_of_its_request() {
        let mut checker = Stated::default();
        checker.record_sent(CLIENT, &request(9, 4));
        checker.record_sent(CLIENT, &request(9, 6));
        for first_unacked in [4, 5, 6] {
            assert_eq!(checker.check_applied(1, &entry(9, first_unacked)), Ok(()));
        }
        assert_eq!(
            checker.check_applied(1, &entry(8, 0)),
            Ok(()),
            "this request came from elsewhere"
        );
        assert_eq!(checker.check_applied(1, &Entry::term_start()), Ok(()));
    }

    #[test]
    fn anything_else_is_found() {
        let mut checker = Stated::default();
        checker.record_sent(CLIENT, &request(9, 4));
        let mut moved = entry(9, 4);
        moved.request.rid = 8;
        for wrong in [entry(9, 3), entry(9, 0), entry(9, 5), moved] {
            assert!(matches!(
                checker.check_applied(1, &wrong),
                Err(Violation::RequestAltered { .. })
            ));
        }
    }
}
