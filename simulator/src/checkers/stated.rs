//! Checks that an entry has what its client has sent: where the reply goes, and which operations
//! the client has abandoned (docs/internals/protocol/sessions.md). None of that may get lost or
//! change on the way to the leader, which may be a detour over other nodes.
//!
//! A direct read has no entry. Its node must have executed every entry that any node had executed
//! when the client sent the read (docs/internals/protocol/normal-case.md#direct-reads). The history
//! shows a mistake here only if a write to the same data comes between.

use bytes::Bytes;
use hovercraft_core::log::entry::{Entry, RequestHead};
use hovercraft_core::{ClusterId, LogIndex, NodeId, Term};
use r2p2::Address;
use r2p2::wire::{Header, MessageType, Packet};

use super::recent::{HISTORY_MAX, Recent};
use super::violation::{Result, Violation};
use crate::bundles;

/// What clients have sent for each operation of a session, for comparison with the entries that
/// nodes execute.
#[derive(Debug, Default)]
pub struct Stated {
    operations: Recent<(u64, u64), Statement, HISTORY_MAX>,
    /// Further source addresses of a request's copies, as behind NAT: (session id, rid, address).
    /// The key has the rid and not the seq, because encryption hides all operations of a bundle but
    /// the first.
    translated: Recent<(u64, u16, Address), (), HISTORY_MAX>,
    /// Highest index that any node has executed.
    applied: LogIndex,
    /// Term and index of the newest entry in any log.
    newest: (Term, LogIndex),
    /// Ids of the clusters that this one has replaced. The ids of their sessions recur here.
    replaced: Vec<u64>,
}

/// What a client has sent for one operation, over all copies of its request.
#[derive(Clone, Debug)]
struct Statement {
    from: Address,
    rid: u16,
    /// Lowest and highest first unacknowledged seq in any copy.
    first_unacked: (u64, u64),
    /// Highest index that any node had executed before the first copy.
    after: LogIndex,
    /// Term and index of the newest entry in any log before the first copy.
    newest: (Term, LogIndex),
}

impl Stated {
    /// Returns the checker for the next cluster. `cluster` is the id of the current cluster, which
    /// is being replaced.
    #[must_use]
    pub fn successor(&self, cluster: ClusterId) -> Self {
        Self {
            replaced: self.replaced.iter().copied().chain([cluster.0]).collect(),
            ..Self::default()
        }
    }

    /// Returns the highest index that any node has executed.
    pub fn executed(&self) -> LogIndex {
        self.applied
    }

    /// Records a packet that a client sends.
    pub fn sends(&mut self, from: Address, packet: &Bytes) {
        bundles::operations(packet).for_each(|(header, _)| self.states(from, &header));
    }

    fn states(&mut self, from: Address, header: &Header) {
        let Some(session) = header
            .extensions
            .session
            .filter(|session| session.client != 0)
        else {
            return;
        };
        let is_replaced = header
            .extensions
            .cluster
            .is_some_and(|cluster| self.replaced.contains(&cluster));
        if header.kind == MessageType::Request && !is_replaced {
            let said = session.first_unacked;
            let after = self.applied;
            let newest = self.newest;
            let new = || Statement {
                from,
                rid: header.rid,
                first_unacked: (said, said),
                after,
                newest,
            };
            let stated = self
                .operations
                .get_or_insert_with((session.client, session.seq), new);
            if from != stated.from {
                self.translated
                    .get_or_insert_with((session.client, header.rid, from), || ());
            }
            let (least, most) = &mut stated.first_unacked;
            (*least, *most) = ((*least).min(said), (*most).max(said));
        }
    }

    /// Records that an attacker replays a recorded packet from the address `from`. If the attacker
    /// has passed that address's token to the client, no node can tell it from a NAT. Module
    /// `sealed` checks that.
    pub fn replayed(&mut self, from: Address, packet: &Bytes) {
        let Ok(header) = Packet::new_checked(&packet[..]).and_then(|packet| Header::parse(&packet))
        else {
            return;
        };
        let session = header
            .extensions
            .session
            .filter(|_| header.kind == MessageType::Request);
        if session.is_some_and(|session| {
            self.operations
                .get(&(session.client, session.seq))
                .is_some()
        }) {
            self.sends(from, packet);
        }
    }

    /// Records an entry in the log of any node.
    pub fn holds(&mut self, term: Term, index: LogIndex) {
        self.newest = self.newest.max((term, index));
    }

    /// Checks a direct read (one without a log entry) that a node executes after the entry at
    /// `index`. `term` is the term of that entry, if known.
    ///
    /// # Errors
    /// A later entry existed before the read. The reply is stale only if a write was acknowledged
    /// in between, so the history of the clients hardly ever shows this.
    pub fn reads(
        &self,
        node: NodeId,
        (term, index): (Option<Term>, LogIndex),
        request: &RequestHead,
    ) -> Result {
        let stated = request
            .session
            .and_then(|session| self.operations.get(&(session.client, session.seq)));
        let Some(&Statement { after, newest, .. }) = stated else {
            return Ok(());
        };
        let after = if term == Some(newest.0) {
            after.max(newest.1)
        } else {
            after
        };
        if index >= after {
            Ok(())
        } else {
            Err(Violation::ReadTooEarly { node, index, after })
        }
    }

    /// Checks an entry that a node has executed.
    ///
    /// # Errors
    /// The entry states something that its client has not stated. Requests that were sent from
    /// outside the world are not checked.
    pub fn applied(&mut self, index: LogIndex, entry: &Entry) -> Result {
        self.applied = self.applied.max(index);
        let request = &entry.request;
        let Some(session) = request.session.filter(|_| entry.is_request()) else {
            return Ok(());
        };
        let Some(stated) = self.operations.get(&(session.client, session.seq)) else {
            return Ok(());
        };
        let (least, most) = stated.first_unacked;
        let is_same = (request.client == stated.from
            || self
                .translated
                .contains(&(session.client, request.rid, request.client)))
            && request.rid == stated.rid
            && (least..=most).contains(&session.first_unacked);
        if is_same {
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
        (entry.request.client, entry.request.rid) = (CLIENT, 7);
        entry
    }

    #[test]
    fn an_entry_may_repeat_any_copy_of_its_request() {
        let mut checker = Stated::default();
        checker.sends(CLIENT, &request(9, 4));
        checker.sends(CLIENT, &request(9, 6));
        for first_unacked in [4, 5, 6] {
            assert_eq!(checker.applied(1, &entry(9, first_unacked)), Ok(()));
        }
        assert_eq!(
            checker.applied(1, &entry(8, 0)),
            Ok(()),
            "this request came from elsewhere"
        );
        assert_eq!(checker.applied(1, &Entry::term_start()), Ok(()));
    }

    #[test]
    fn anything_else_is_found() {
        let mut checker = Stated::default();
        checker.sends(CLIENT, &request(9, 4));
        let mut moved = entry(9, 4);
        moved.request.rid = 8;
        for wrong in [entry(9, 3), entry(9, 0), entry(9, 5), moved] {
            assert!(matches!(
                checker.applied(1, &wrong),
                Err(Violation::RequestAltered { .. })
            ));
        }
    }
}
