//! Remembers where this node received each request from, so that replies reach clients behind a
//! NAT.
//!
//! A log entry holds the client address that the leader saw. A symmetric NAT, however, gives the
//! client a different port for each node, and lets only that node's replies through. The replying
//! node therefore prefers the source address of its own copy of the request.
//!
//! The choice of address never affects replicated state. It doesn't help behind a gateway, because
//! every copy that a gateway forwards carries the port that the gateway saw.
//!
//! See docs/internals/protocol/networks.md#clients-behind-nat.

use std::collections::{BTreeMap, VecDeque};

use r2p2::{Address, Digest};

use crate::id::LogIndex;
use crate::log::entry::RequestHead;

/// How many requests to open a session are remembered. If one is evicted, a client behind a
/// symmetric NAT has to retransmit once.
const OPENINGS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ReturnPaths {
    /// Source addresses that differ from the log's, for the entries we have yet to answer.
    sources: BTreeMap<LogIndex, Source>,
    openings: VecDeque<RequestHead>,
}

#[derive(Debug)]
struct Source {
    identity: Digest,
    address: Address,
}

impl ReturnPaths {
    /// Remembers a request to open a session. Its identity includes the source port, so behind NAT
    /// it may differ from the one in the log.
    pub(super) fn record_session_open(&mut self, head: RequestHead) {
        if self.openings.len() == OPENINGS_MAX {
            self.openings.pop_front();
        }
        self.openings.push_back(head);
    }

    pub(super) fn find_own_copy(&self, ordered: &RequestHead) -> Option<Digest> {
        let key_of = |head: &RequestHead| (head.session, head.rid, head.key, head.client.ip());
        self.openings
            .iter()
            .rfind(|head| key_of(head) == key_of(ordered))
            .map(|head| head.identity)
    }

    pub(super) fn insert(&mut self, index: LogIndex, request: &RequestHead, address: Address) {
        let source = Source {
            identity: request.identity,
            address,
        };
        self.sources.insert(index, source);
    }

    /// Also forgets all addresses up to `index`.
    pub(super) fn take(&mut self, index: LogIndex, request: &RequestHead) -> Option<Address> {
        while let Some(first) = self.sources.first_entry()
            && *first.key() <= index
        {
            let (source_index, source) = first.remove_entry();
            // Another leader may have replaced the entry.
            if source_index == index && source.identity == request.identity {
                return Some(source.address);
            }
        }
        None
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
        for index in 4..7 {
            paths.insert(index, &opening(1, 1), seen);
        }
        assert_eq!(paths.take(5, &opening(2, 2)), None);
        assert_eq!(paths.take(6, &opening(1, 1)), Some(seen));
        assert!(paths.sources.is_empty());
    }

    #[test]
    fn openings_at_the_limit_and_one_past_it() {
        let mut paths = ReturnPaths::default();
        for nonce in 0..OPENINGS_MAX as u64 {
            paths.record_session_open(opening(nonce, 1));
        }
        assert_eq!(paths.find_own_copy(&opening(0, 2)), Some(Digest(1)));
        paths.record_session_open(opening(999, 1));
        assert_eq!(paths.find_own_copy(&opening(0, 2)), None);
    }
}
