//! Recovery of bodies that multicast has lost: asking for them, giving them to other nodes, and
//! taking them in (protocol.md §7.1).

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Digest, Instant};

use super::Node;
use crate::entry::{RequestHead, identity};
use crate::id::{LogIndex, MemberId};
use crate::message::{Bodies, Body, Fetch, FetchItem, Message};

impl Node {
    /// Asks other members for the missing bodies that are due.
    pub(super) fn fetch_missing_bodies(&mut self, now: Instant) {
        for (peer, fetch) in self.fetcher.ask(now, self.roster.sources()) {
            self.counters.fetches_sent += 1;
            self.send(peer.node(), self.consensus.term(), &Message::Fetch(fetch));
        }
    }

    /// Answers a Fetch with the bodies that are here, in messages of one datagram if possible, and
    /// with the identities of the others.
    pub(super) fn handle_fetch(&mut self, to: MemberId, fetch: &Fetch) {
        let budget = self.config.limits.packet_max.saturating_sub(128);
        let mut answer = Bodies { found: Vec::new(), missing: Vec::new() };
        let mut len = 0;
        for item in &fetch.items {
            let Some(body) = self.find_body(item) else {
                self.counters.bodies_unavailable += 1;
                answer.missing.push(item.identity);
                len += 16;
                continue;
            };
            self.counters.bodies_sent += 1;
            if self.consensus.leader() == Some(to) {
                self.unordered.note_sent(&item.identity, self.consensus.term());
            }
            if len > 0 && len + body.encoded_len() > budget {
                let full = std::mem::replace(&mut answer, Bodies { found: Vec::new(), missing: Vec::new() });
                self.send(to.node(), self.consensus.term(), &Message::Bodies(full));
                len = 0;
            }
            len += body.encoded_len();
            answer.found.push(body);
        }
        if len > 0 {
            self.send(to.node(), self.consensus.term(), &Message::Bodies(answer));
        }
    }

    /// Takes the bodies in the answer to a Fetch, or a session update that a follower passes on.
    pub(super) fn handle_bodies(&mut self, now: Instant, from: MemberId, bodies: Bodies) {
        for missing in &bodies.missing {
            self.fetcher.withdraw(from, missing);
            self.fetcher.not_there(now, missing);
        }
        let mut is_any_new = false;
        for Body { head, body } in bodies.found {
            #[cfg(feature = "mutations")]
            let head = forget_fence(head);
            let is_genuine = mutated!(FetchedBodyUnchecked)
                || head.body_len as usize == body.len() && self.identity_of(&head, &body) == head.identity;
            if is_genuine && head.session.is_some_and(|session| session.client != 0 && session.seq == 0) {
                // A node that no longer leads must not pass the update on again.
                match self.leading {
                    Some(_) => self.take_session_update(now, Via::Group, head, body),
                    None => self.counters.session_updates_ignored_not_leader += 1,
                }
                continue;
            }
            if !is_genuine || !self.fetcher.done(&head.identity) {
                self.counters.bodies_unexpected += 1;
                continue;
            }
            self.counters.bodies_fetched += 1;
            is_any_new = true;
            self.take_fetched(now, head, body);
        }
        if is_any_new {
            self.retry_pending_appends(now);
        }
        self.fetch_missing_bodies(now);
    }

    /// Notes that a body is missing. `index` is that of its entry, 0 if there is none; `ask_first`
    /// is a member known to have it.
    pub(super) fn note_missing_body(
        &mut self,
        now: Instant,
        identity: Digest,
        index: LogIndex,
        ask_first: Option<MemberId>,
    ) {
        if !self.fetcher.wants(&identity) {
            self.counters.bodies_missing += 1;
        }
        if !self.fetcher.want(now, identity, index, ask_first) {
            self.counters.fetches_skipped += 1;
        }
    }

    /// Whether this node has the body of a request.
    pub(super) fn has_body(&self, identity: &Digest) -> bool {
        self.unordered.contains(identity) || self.consensus.log().find(identity).is_some()
    }

    /// Length of the body of a request, if this node has it. An entry that names another length is
    /// about another request.
    pub(super) fn body_len(&self, identity: &Digest) -> Option<usize> {
        let waiting = self.unordered.get(identity).map(|waiting| waiting.body.len());
        waiting.or_else(|| self.body_in_log(identity).map(|body| body.len()))
    }

    pub(super) fn identity_of(&self, head: &RequestHead, body: &[u8]) -> Digest {
        identity(&self.config.digest_key, head.client, head.number(), head.session.as_ref(), head.key, body)
    }

    pub(super) fn body_in_log(&self, identity: &Digest) -> Option<Bytes> {
        let log = self.consensus.log();
        log.find(identity).and_then(|index| log.get(index)).map(|record| record.body.clone())
    }

    fn find_body(&self, item: &FetchItem) -> Option<Body> {
        let log = self.consensus.log();
        let in_log = |index| {
            log.get(index).filter(|record| record.entry.request.identity == item.identity && !mutated!(LogNotSearched))
        };
        if let Some(record) = in_log(item.index).or_else(|| in_log(log.find(&item.identity)?)) {
            return Some(Body { head: record.entry.request, body: record.body.clone() });
        }
        let waiting = self.unordered.get(&item.identity)?;
        Some(Body { head: waiting.head, body: Bytes::clone(&waiting.body) })
    }
}

/// A deliberate mistake: a fetched request does not say which operations its client has given up.
#[cfg(feature = "mutations")]
fn forget_fence(mut head: RequestHead) -> RequestHead {
    if let Some(session) = head.session.as_mut().filter(|_| mutated!(FetchedFenceLost)) {
        session.first_unacked = 0;
    }
    head
}
