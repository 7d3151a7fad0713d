//! Sends replies to the address from which this node received the request
//! (docs/internals/protocol/networks.md#clients-behind-nat).
//!
//! An entry states the client's address as the leader has seen it. A symmetric NAT shows each node
//! a different port, and passes only that node's replies to it. So the replying node prefers the
//! source of its own copy of the request. This never touches replicated state.
//!
//! A copy from a gateway states the port that the gateway has seen, so this does not help there.

use std::collections::{BTreeMap, VecDeque};

use r2p2::{Address, Digest};

use crate::id::LogIndex;
use crate::log::entry::RequestHead;

/// Maximum number of recent session-opening requests whose source address this node remembers. If
/// one is forgotten and its client is behind a symmetric NAT, that client must retransmit once.
const OPENINGS_MAX: usize = 256;

/// The source addresses from which this node received requests, where NAT makes them differ from
/// the client addresses in the log.
#[derive(Debug, Default)]
pub(super) struct ReturnPaths {
    /// Maps the index of a log entry to the hash of its request and the source address from which
    /// this node received that request. Holds only entries that this node has yet to answer.
    seen: BTreeMap<LogIndex, (Digest, Address)>,
    /// The latest requests to open a session, the oldest first.
    openings: VecDeque<RequestHead>,
}

impl ReturnPaths {
    /// Remembers a client's request to open a session, so that this node can reply to the source
    /// address that it saw. Behind NAT, the leader may see a different source port. The hash that
    /// identifies such a request includes that port, so the hash in the log may differ from this
    /// node's.
    pub(super) fn note_opening(&mut self, head: RequestHead) {
        if self.openings.len() == OPENINGS_MAX {
            self.openings.pop_front();
        }
        self.openings.push_back(head);
    }

    /// Looks up this node's own copy of `ordered`, a logged request that opens a session, and
    /// returns the hash that identifies that copy. The copies can differ, because a NAT may show
    /// the leader and this node different client addresses.
    pub(super) fn own_copy(&self, ordered: &RequestHead) -> Option<Digest> {
        let name = |head: &RequestHead| (head.session, head.rid, head.key, head.client.ip());
        self.openings
            .iter()
            .rfind(|head| name(head) == name(ordered))
            .map(|head| head.identity)
    }

    /// Records `seen`, the source address from which this node received the request of the entry at
    /// `index`.
    pub(super) fn insert(&mut self, index: LogIndex, request: &RequestHead, seen: Address) {
        self.seen.insert(index, (request.identity, seen));
    }

    /// Returns the source address recorded for the request of the committed entry at `index`, and
    /// forgets all addresses up to `index`. `None` if there is no record, or if another leader has
    /// replaced the entry meanwhile.
    pub(super) fn take(&mut self, index: LogIndex, request: &RequestHead) -> Option<Address> {
        loop {
            let (at, (identity, seen)) = self
                .seen
                .first_entry()
                .filter(|first| *first.key() <= index)?
                .remove_entry();
            if (at, identity) == (index, request.identity) {
                return Some(seen);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use r2p2::wire::Session;

    use super::*;

    fn opening(nonce: u64, port: u16) -> RequestHead {
        let session = Some(Session {
            client: 0,
            seq: nonce,
            first_unacked: 0,
        });
        RequestHead {
            session,
            client: Address::new([10, 0, 0, 1], port),
            identity: Digest(port.into()),
            ..RequestHead::NONE
        }
    }

    #[test]
    fn the_reply_of_a_replaced_entry_does_not_go_to_the_former_client() {
        let mut paths = ReturnPaths::default();
        let seen = opening(1, 9).client;
        (4..7).for_each(|index| paths.insert(index, &opening(1, 1), seen));
        assert_eq!(paths.take(5, &opening(2, 2)), None);
        assert_eq!(paths.take(6, &opening(1, 1)), Some(seen));
        assert!(paths.seen.is_empty());
    }

    #[test]
    fn openings_at_the_limit_and_one_past_it() {
        let mut paths = ReturnPaths::default();
        (0..OPENINGS_MAX as u64).for_each(|nonce| paths.note_opening(opening(nonce, 1)));
        assert_eq!(paths.own_copy(&opening(0, 2)), Some(Digest(1)));
        paths.note_opening(opening(999, 1));
        assert_eq!(paths.own_copy(&opening(0, 2)), None);
    }
}
