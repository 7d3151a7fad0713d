//! Answers clients where this node has heard them (protocol.md §7.16).
//!
//! An entry states the client's address as the leader has seen it. A symmetric NAT shows each node
//! another port, and passes only that node's answers to it. So a replier prefers the source of its
//! own copy of the request. This never touches replicated state.
//!
//! A copy from a gateway states the port that the gateway has seen. To show the right port, the
//! client also sends each node a probe that names the same operation. The node pairs probe and
//! copy, and answers at the port of the probe.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::wire::Extensions;
use r2p2::{Address, Digest, Instant};

use crate::entry::RequestHead;
use crate::id::LogIndex;
use crate::redirects::Redirect;

/// Number of the latest requests for a session that are remembered. An earlier one costs a client
/// behind a symmetric NAT one retransmission.
const OPENINGS_MAX: usize = 256;
/// Number of slots in which probes and forwarded requests wait for each other. A client sends both
/// at once.
const SIGHTINGS: u64 = 1021;

/// A probe, or a request from a gateway.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    /// Client key, session and seq.
    operation: (u32, u64, u64),
    from: Address,
    is_probe: bool,
}

/// The addresses that differ from those in the log.
#[derive(Debug, Default)]
pub(super) struct ReturnPaths {
    /// At most one for each entry that this node has yet to answer.
    seen: BTreeMap<LogIndex, (Digest, Address)>,
    openings: VecDeque<RequestHead>,
    /// Recent sightings, indexed by a hash of the operation. Empty without a gateway.
    sightings: Vec<Option<Sighting>>,
    /// Time of the last request from a gateway.
    forwarded_at: Option<Instant>,
    /// Whether a follower has passed on a request since then.
    has_missed: bool,
}

impl ReturnPaths {
    /// Notes a request or probe, on a node behind a gateway. Returns a redirect if it reveals the
    /// port at which this node reaches the client.
    pub(super) fn sight(&mut self, now: Instant, from: Address, extensions: &Extensions) -> Option<Redirect> {
        let key = extensions.key.map_or(0, |key| key.number);
        let is_direct = extensions.forwarded.is_none();
        if !is_direct {
            (self.forwarded_at, self.has_missed) = (Some(now), false);
        }
        let pair = extensions.session.filter(|_| extensions.admin == is_direct).and_then(|session| {
            let new = Sighting { operation: (key, session.client, session.seq), from, is_probe: is_direct };
            self.sightings.resize(SIGHTINGS as usize, None);
            let slot = (session.client.rotate_left(32) ^ session.seq) % SIGHTINGS;
            let old = self.sightings[slot as usize].replace(new)?;
            // The client has proved only the IP address that the gateway names.
            let is_pair = old.operation == new.operation && old.is_probe != new.is_probe && old.from.ip() == from.ip();
            is_pair.then_some(if is_direct { (old.from, from) } else { (from, old.from) })
        });
        // An address from which this node hears the client needs no redirect.
        let (named, heard) = pair.or(is_direct.then_some((from, from)))?;
        Some(Redirect { key, named, port: heard.port() })
    }

    /// Notes a request that a follower has passed on. If this node has heard no gateway for
    /// `silence`, it cannot notice that the client's port has changed. It then returns a redirect
    /// back to the port that the gateway names.
    pub(super) fn doubt(&mut self, now: Instant, silence: Duration, head: &RequestHead) -> Option<Redirect> {
        // An idle leader that misses one datagram is not deaf.
        let is_again = std::mem::replace(&mut self.has_missed, true);
        let is_deaf = is_again && now.since(self.forwarded_at?) >= silence && !mutated!(DeafLeaderKeepsPorts);
        is_deaf.then_some(Redirect { key: head.key, named: head.client, port: head.client.port() })
    }

    /// Notes a request for a session. Its identity covers the port, so it may differ from the
    /// leader's.
    pub(super) fn note_opening(&mut self, head: RequestHead) {
        if self.openings.len() == OPENINGS_MAX {
            self.openings.pop_front();
        }
        self.openings.push_back(head);
    }

    /// Returns the identity under which this node has received an ordered request for a session.
    pub(super) fn own_copy(&self, ordered: &RequestHead) -> Option<Digest> {
        let name = |head: &RequestHead| (head.session, head.rid, head.key, head.client.ip());
        self.openings.iter().rfind(|head| name(head) == name(ordered)).map(|head| head.identity)
    }

    /// Notes where this node has heard the request of an entry.
    pub(super) fn insert(&mut self, index: LogIndex, request: &RequestHead, seen: Address) {
        self.seen.insert(index, (request.identity, seen));
    }

    /// Returns where this node has heard the request of a committed entry, and forgets all
    /// addresses up to `index`. Returns `None` if another leader has replaced the entry meanwhile.
    pub(super) fn take(&mut self, index: LogIndex, request: &RequestHead) -> Option<Address> {
        loop {
            let (at, (identity, seen)) = self.seen.first_entry().filter(|first| *first.key() <= index)?.remove_entry();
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
        let session = Some(Session { client: 0, seq: nonce, first_unacked: 0 });
        RequestHead {
            session,
            client: Address::new([10, 0, 0, 1], port),
            identity: Digest(port.into()),
            ..RequestHead::NONE
        }
    }

    #[test]
    fn the_answer_of_a_replaced_entry_does_not_go_to_the_former_client() {
        let (mut paths, seen) = (ReturnPaths::default(), opening(1, 9).client);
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
