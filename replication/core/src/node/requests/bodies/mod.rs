//! Request bodies on their way into the log.
//!
//! A body arrives by multicast, waits in the unordered set, and moves into the log with its entry.
//! See docs/internals/protocol/normal-case.md#unordered-set and
//! docs/internals/protocol/loss.md#missing-body.

mod return_paths;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Digest, Instant};

use self::return_paths::ReturnPaths;
use crate::collections::fair_queue::Size;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::in_flight::fetcher::{Fetched, Fetcher, Missing};
use crate::in_flight::sessionless_dedup::SessionlessDedup;
use crate::in_flight::unordered::{Arrival, UnorderedSet, Waiting};
use crate::log::entry::{RequestHead, identity};
use crate::log::{Log, LogRecord};
use crate::message::{self, AppendEntry, Fetch, FetchItem, Message, Piece};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

const REPLY_HEADROOM: usize = 128;

pub(crate) struct Bodies {
    config: Arc<NodeConfig>,
    unordered: UnorderedSet,
    fetcher: Fetcher,
    sessionless: SessionlessDedup,
    return_paths: ReturnPaths,
    deferred_fetches: BTreeMap<MemberId, Vec<FetchItem>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Duplicate {
    No,
    /// A copy is already in the unordered set, or the request is sessionless and was ordered
    /// recently.
    Received,
    /// The request has a session and is in the log at this index.
    Logged(LogIndex),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Queued {
    /// The client key, by which the leader shares its capacity among clients.
    pub(crate) key: u64,
    pub(crate) identity: Digest,
    pub(crate) serial: u64,
    pub(crate) size: Size,
}

impl Bodies {
    pub(crate) fn new(config: &Arc<NodeConfig>, sessionless: SessionlessDedup) -> Self {
        Self {
            config: Arc::clone(config),
            unordered: UnorderedSet::new(config.limits.unordered),
            fetcher: Fetcher::new(config.limits.fetch, config.seed ^ 0xf37c),
            sessionless,
            return_paths: ReturnPaths::default(),
            deferred_fetches: BTreeMap::new(),
        }
    }

    pub(crate) fn unordered(&self) -> &UnorderedSet {
        &self.unordered
    }

    pub(crate) fn sessionless(&self) -> &SessionlessDedup {
        &self.sessionless
    }

    pub(crate) fn was_ordered(&mut self, now: Instant, head: &RequestHead) -> bool {
        head.session.is_none()
            && self
                .sessionless
                .is_duplicate(now, head.client, &head.identity)
    }

    #[inline]
    pub(crate) fn is_too_old(&self, now: Instant, arrived_at: Instant) -> bool {
        now.since(arrived_at) >= self.config.timing.order_age_max
    }

    /// Whether `head` repeats a session operation that was logged [long ago](Self::is_too_old) and
    /// has no copy waiting to be ordered.
    pub(crate) fn is_old_operation(&self, now: Instant, head: &RequestHead, log: &Log) -> bool {
        let record = log.find(&head.identity).and_then(|index| log.get(index));
        let is_old = record.is_some_and(|record| self.is_too_old(now, record.arrived_at));
        is_old
            && head.session.is_some()
            && !head.opens_session()
            && !self.unordered.contains(&head.identity)
    }

    /// Checks whether an arriving request is a duplicate, and counts it if so.
    pub(crate) fn check_duplicate(
        &mut self,
        head: &RequestHead,
        cx: &mut Context<'_>,
    ) -> Duplicate {
        let now = cx.now;
        if let Some(waiting) = self.unordered.get(&head.identity) {
            if !self.is_too_old(now, waiting.inserted_at) {
                cx.counters().requests_duplicate += 1;
                self.unordered.record_retransmission(head);
                return Duplicate::Received;
            }
            // The earlier copy is too old to order, but the client is still waiting, so replace it.
            self.unordered.take(&head.identity);
        }

        // Once we've forgotten a sessionless write, the same bytes are a new request, even if the
        // old one is still in the log.
        let known = if head.session.is_some() {
            let index = cx.raft.log().find(&head.identity);
            index.map_or(Duplicate::No, Duplicate::Logged)
        } else if guard!("sessionless-copy-was-ordered", self.was_ordered(now, head)) {
            Duplicate::Received
        } else if cx.raft.is_leader() {
            Duplicate::No
        } else {
            // A read's entry can overtake the client's multicast.
            let is_late_copy = self.sessionless.take_expected(now, &head.identity);
            if guard!("late-copy-of-read", is_late_copy) {
                Duplicate::Received
            } else {
                Duplicate::No
            }
        };

        if known != Duplicate::No {
            cx.counters().requests_duplicate += 1;
        }
        known
    }

    pub(crate) fn record_session_open(&mut self, head: RequestHead) {
        self.return_paths.record_session_open(head);
    }

    /// Returns `None` if the set is full.
    pub(crate) fn insert(
        &mut self,
        now: Instant,
        arrival: Arrival,
        head: &RequestHead,
        body: Bytes,
    ) -> Option<Queued> {
        let size = Size {
            len: body.len(),
            operations: head.operations(),
        };
        let stay = self.unordered.insert(now, arrival, head, body).ok()?;
        Some(Queued {
            key: head.key,
            identity: head.identity,
            serial: stay,
            size,
        })
    }

    /// Inserts a body that an entry is waiting for, even if the set is full.
    pub(crate) fn insert_needed(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        self.unordered.insert_needed(now, head, body);
    }

    pub(crate) fn discard(&mut self, identity: &Digest) {
        self.unordered.take(identity);
    }

    pub(crate) fn discard_all(&mut self, now: Instant, out: &mut Outbox) {
        out.counters_mut().unordered_requests_expired +=
            self.unordered.expire_older(now, Duration::ZERO) as u64;
    }

    /// Drops requests that have waited too long for an entry.
    ///
    /// A leader drops unordered requests sooner than its followers, because it can no longer order
    /// them and they would crowd out new ones.
    pub(crate) fn expire(&mut self, now: Instant, is_leader: bool, out: &mut Outbox) {
        let age_max = self.config.timing.order_age_max;
        let expired = if is_leader {
            self.unordered.expire_older(now, age_max)
        } else if self.fetcher.is_empty() {
            self.unordered.expire(now)
        } else {
            // Fetched bodies may be waiting for an earlier one. On a slow link, fetching them again
            // would take long enough for the next ones to expire too.
            self.unordered.expire_unneeded(now)
        };
        out.counters_mut().unordered_requests_expired += expired as u64;
    }

    /// Keeps a body past its client's deadline, because a pending Append refers to it.
    pub(crate) fn mark_referenced(&mut self, identity: &Digest) {
        self.unordered.mark_referenced(identity);
    }

    pub(crate) fn contains(&self, identity: &Digest, log: &Log) -> bool {
        self.unordered.contains(identity) || log.body_of(identity).is_some()
    }

    pub(crate) fn len_of(&self, identity: &Digest, log: &Log) -> Option<usize> {
        match self.unordered.get(identity) {
            Some(waiting) => Some(waiting.body.len()),
            None => log.body_of(identity).map(Bytes::len),
        }
    }

    pub(crate) fn identity_of(&self, head: &RequestHead, body: &[u8]) -> Digest {
        let key = &self.config.digest_key;
        let session = head.session.as_ref();
        let digest = identity(
            key,
            head.client,
            head.nonce_or_rid(),
            session,
            head.key,
            body,
        );
        Digest(digest.0 ^ head.shape())
    }
}

impl Bodies {
    /// Builds the next record of `log`, moving the entry's body out of the unordered set.
    ///
    /// Panics if the entry needs a body that we don't have.
    pub(crate) fn build_record(
        &mut self,
        now: Instant,
        term: Term,
        AppendEntry { entry, body }: AppendEntry,
        log: &Log,
    ) -> LogRecord {
        if !entry.is_request() {
            return LogRecord {
                term,
                entry,
                body: body.unwrap_or_default(),
                arrived_at: now,
            };
        }

        let identity = entry.request.identity;
        if entry.request.session.is_none() {
            self.sessionless.record_ordered(now, &entry);
            let has_unordered_copy = || {
                let waiting = self.unordered.get(&identity);
                waiting.is_some_and(|waiting| !waiting.is_ordered)
            };
            // The client's multicast may still be on its way. It would look like a new read, and
            // we'd report it in ForwardIds.
            if entry.read_only && !has_unordered_copy() {
                self.sessionless.expect_copy(now, identity);
            }
        }

        self.fetcher.remove(&identity);
        let waiting = self.unordered.take(&identity);

        // Behind NAT, our copy of a request to open a session has a different identity. In that
        // case we've also fetched the leader's copy, unless the body is empty.
        let own_copy = if entry.request.opens_session()
            && waiting.as_ref().is_none_or(|waiting| waiting.is_ordered)
        {
            self.return_paths
                .find_own_copy(&entry.request)
                .and_then(|copy| self.unordered.mark_ordered(&copy))
        } else {
            None
        };

        // If we reply, use the address that our own copy came from.
        if entry.replier == self.config.me.node()
            && let Some(copy) = own_copy.as_ref().or(waiting.as_ref())
            && copy.head.client != entry.request.client
        {
            self.return_paths
                .insert(log.last() + 1, &entry.request, copy.head.client);
        }

        let body_and_time = |waiting: Waiting| (waiting.body, waiting.arrival.began_at);
        let received = match waiting {
            Some(waiting) => Some(body_and_time(waiting)),
            None if entry.needs_body() => None,
            None => own_copy.map(body_and_time),
        };
        // The log already has the body if a read is ordered again, or two leaders ordered the same
        // write.
        let body = received.or_else(|| log.body_of(&identity).map(|body| (body.clone(), now)));
        let (body, at) = match body {
            Some(found) if entry.needs_body() => found,
            Some((_, at)) => (Bytes::new(), at),
            None => {
                assert!(
                    !entry.needs_body(),
                    "Raft gets an entry only when this node has its body"
                );
                (Bytes::new(), now)
            }
        };

        LogRecord {
            term,
            entry,
            body,
            arrived_at: at,
        }
    }

    pub(crate) fn put_back(&mut self, record: LogRecord) {
        if !record.entry.is_request() {
            return;
        }

        // The entry is gone, so another copy of the request is no longer a duplicate.
        self.sessionless.withdraw(&record.entry.request.identity);
        if !mutated!(ReplacedBodyLost) {
            self.unordered
                .put_back(record.arrived_at, record.entry.request, record.body);
        }
    }

    /// Starts over from a received snapshot, whose deduplication state is `sessionless`.
    ///
    /// `replaced` holds the uncommitted records that this process had appended to the old log.
    /// Their requests return to the unordered set, unless the snapshot is known to include them.
    pub(crate) fn restore(
        &mut self,
        now: Instant,
        sessionless: SessionlessDedup,
        replaced: impl Iterator<Item = LogRecord>,
        out: &mut Outbox,
    ) {
        self.fetcher.clear();
        // The snapshot may already include the unordered requests. If we kept them, they would
        // crowd out new ones, and we'd order them again as leader.
        self.discard_all(now, out);
        self.sessionless = sessionless;

        for record in replaced {
            if !record.entry.is_request() {
                continue;
            }

            let request = record.entry.request;
            if !guard!("put-back-in-snapshot", self.was_ordered(now, &request)) {
                self.unordered
                    .put_back(record.arrived_at, request, record.body);
            }
        }
    }

    pub(crate) fn take_return_path(
        &mut self,
        index: LogIndex,
        request: &RequestHead,
    ) -> Option<Address> {
        self.return_paths.take(index, request)
    }
}

impl Bodies {
    pub(crate) fn schedule_fetch(&mut self, now: Instant, missing: Missing, out: &mut Outbox) {
        if !self.is_fetching(&missing.identity()) {
            out.counters_mut().bodies_missing += 1;
        }
        if !self.fetcher.schedule(now, missing) {
            out.counters_mut().fetches_skipped += 1;
        }
    }

    pub(crate) fn is_fetching(&self, identity: &Digest) -> bool {
        self.fetcher.is_fetching(identity)
    }

    /// Returns the body if `piece` completes it.
    pub(crate) fn handle_piece(
        &mut self,
        now: Instant,
        from: MemberId,
        piece: Piece,
        out: &mut Outbox,
    ) -> Option<Bytes> {
        let head = piece.head;
        let is_whole = piece.is_whole();
        // Verify a single-piece body up front, so that a corrupt reply doesn't cancel the fetch.
        let is_damaged = is_whole
            && guard!(
                "short-body-not-genuine",
                !self.is_genuine(&head, &piece.bytes)
            );
        let fetched = if is_damaged {
            Fetched::Unwanted
        } else {
            self.fetcher.handle_piece(now, from, piece)
        };

        match fetched {
            Fetched::Part => {}
            Fetched::Whole(body)
                if is_whole || !guard!("long-body-not-genuine", !self.is_genuine(&head, &body)) =>
            {
                out.counters_mut().bodies_fetched += 1;
                return Some(body);
            }
            Fetched::Whole(_) | Fetched::Unwanted => out.counters_mut().bodies_unexpected += 1,
        }
        None
    }

    /// Returns whether the body was being fetched.
    pub(crate) fn stop_fetching(&mut self, identity: &Digest) -> bool {
        self.fetcher.remove(identity)
    }

    /// Cancels all fetches after a change of term or leader, since the old leader's bodies may no
    /// longer exist anywhere. The next leader's entries show which are still needed.
    pub(crate) fn cancel_fetches(&mut self) {
        self.fetcher.clear();
    }

    pub(crate) fn missing_count(&self) -> usize {
        self.fetcher.len()
    }

    pub(crate) fn next_fetch_at(&self, raft: &Consensus) -> Option<Instant> {
        self.fetcher.next_due().filter(|_| raft.leader().is_some())
    }

    pub(crate) fn send_due_fetches(&mut self, sources: &[MemberId], cx: &mut Context<'_>) {
        // Entries can't be appended without a leader, and the next one may not need their bodies.
        if cx.raft.leader().is_none() {
            return;
        }
        for (peer, fetch) in self.fetcher.poll_fetches(cx.now, sources) {
            cx.counters().fetches_sent += 1;
            cx.send(peer.node(), &Message::Fetch(fetch));
        }
    }

    /// Replies with the requested pieces that we hold and the identities of those we don't, in
    /// datagram-sized messages where possible.
    pub(crate) fn handle_fetch(&mut self, to: MemberId, fetch: &Fetch, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let budget = cx.out.packet_max().saturating_sub(REPLY_HEADROOM);
        let empty_reply = || message::Bodies {
            found: Vec::new(),
            missing: Vec::new(),
        };
        let mut reply = empty_reply();
        let mut reply_len = 0;

        for item in &fetch.items {
            let Some(piece) = self.find_piece(item, raft.log()) else {
                // A cache miss makes `read` request the entry from the WAL.
                if raft.log().is_only_in_wal(item.index) && raft.log().read(item.index).is_none() {
                    self.defer(to, *item);
                    continue;
                }
                if reply.missing.last() != Some(&item.identity) {
                    cx.counters().bodies_unavailable += 1;
                    reply.missing.push(item.identity);
                    reply_len += size_of::<Digest>();
                }
                continue;
            };

            if piece.number == 0 {
                cx.counters().bodies_sent += 1;
            }
            let is_last_piece = || {
                let next = piece.number.saturating_add(1);
                Piece::range(piece.head.body_len as usize, next).is_empty()
            };
            // If the leader keeps fetching a body without ordering it, we stop forwarding its id.
            if raft.leader() == Some(to) && is_last_piece() {
                self.unordered.record_sent(&item.identity, raft.term());
            }

            if reply_len > 0 && reply_len + piece.encoded_len() > budget {
                let full = std::mem::replace(&mut reply, empty_reply());
                cx.send(to.node(), &Message::Bodies(full));
                reply_len = 0;
            }
            reply_len += piece.encoded_len();
            reply.found.push(piece);
        }

        if reply_len > 0 {
            cx.send(to.node(), &Message::Bodies(reply));
        }
    }

    fn defer(&mut self, to: MemberId, item: FetchItem) {
        if self.deferred_len() >= self.config.limits.deferred_pieces_max {
            return;
        }

        let items = self.deferred_fetches.entry(to).or_default();
        if !items.contains(&item) {
            items.push(item);
        }
    }

    fn deferred_len(&self) -> usize {
        self.deferred_fetches.values().map(Vec::len).sum()
    }

    pub(crate) fn answer_deferred(&mut self, cx: &mut Context<'_>) {
        for (to, items) in std::mem::take(&mut self.deferred_fetches) {
            self.handle_fetch(to, &Fetch { items }, cx);
        }
    }

    pub(crate) fn handle_unavailable(
        &mut self,
        now: Instant,
        from: MemberId,
        identities: &[Digest],
        out: &mut Outbox,
    ) {
        for identity in identities {
            if self.fetcher.handle_not_found(now, from, identity) {
                out.counters_mut().forwarded_bodies_abandoned += 1;
            }
        }
    }

    pub(crate) fn is_genuine(&self, head: &RequestHead, body: &[u8]) -> bool {
        head.body_len as usize == body.len() && self.identity_of(head, body) == head.identity
            || mutated!(FetchedBodyUnchecked)
    }

    fn find_piece(&self, item: &FetchItem, log: &Log) -> Option<Piece> {
        // The index is only a hint, because our log may have another leader's entry there.
        let in_log = |index| {
            log.read(index)
                .filter(|record| record.entry.request.identity == item.identity)
        };
        if let Some(record) = in_log(item.index).or_else(|| in_log(log.find(&item.identity)?)) {
            return Some(Piece::from_body(
                record.entry.request,
                &record.body,
                item.piece,
            ));
        }

        let waiting = self.unordered.get(&item.identity)?;
        Some(Piece::from_body(waiting.head, &waiting.body, item.piece))
    }

    pub(crate) fn queues(&self) -> [Queue; 4] {
        let limits = &self.config.limits;
        [
            Queue::new(
                "missing bodies",
                self.fetcher.len(),
                limits.fetch.wanted_max,
            ),
            Queue::new(
                "pieces of bodies asked for",
                self.fetcher.in_flight(),
                limits.fetch.in_flight_max,
            ),
            Queue::new(
                "pieces that wait for the WAL",
                self.deferred_len(),
                limits.deferred_pieces_max,
            ),
            Queue::new(
                "remembered sessionless requests",
                self.sessionless.len(),
                limits.sessionless.count_max,
            ),
        ]
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let waiting = || self.unordered.in_arrival_order();
        let found = (
            waiting().count(),
            waiting().map(|waiting| waiting.body.len()).sum::<usize>(),
        );
        let counted = (self.unordered.len(), self.unordered.bytes());
        invariant!(
            found == counted,
            "the unordered set has {found:?} requests and bytes, but counts {counted:?}"
        );
        self.fetcher.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterId;
    use crate::log::entry::Entry;
    use crate::log::settings::Settings;
    use crate::node::context::context;
    use crate::node::fixture::*;

    #[test]
    fn a_copy_is_recognised_while_it_can_be_ordered_and_when_it_is_in_the_log() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.insert_request(2);
        let recognise = |(seq, millis)| {
            parts
                .bodies
                .check_duplicate(&request(seq).0, context!(parts, at(millis)))
        };
        assert_eq!(
            [(1, 0), (3, 0), (2, 999), (2, 1000)].map(recognise),
            [
                Duplicate::Logged(1),
                Duplicate::No,
                Duplicate::Received,
                Duplicate::No
            ]
        );
    }

    #[test]
    fn a_request_is_no_copy_of_an_entry_of_an_earlier_cluster() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.extend(vec![settings_entry(&Settings {
            cluster: ClusterId(2 << 32 | 1),
            ..settings()
        })]);

        assert_eq!(
            parts
                .bodies
                .check_duplicate(&request(1).0, context!(parts, START)),
            Duplicate::No
        );

        parts.log_request(1, 2);
        assert_eq!(
            parts
                .bodies
                .check_duplicate(&request(1).0, context!(parts, START)),
            Duplicate::Logged(3)
        );
    }

    #[test]
    fn a_replaced_sessionless_write_waits_for_a_new_entry_unless_the_snapshot_contains_it() {
        let mut parts = Parts::following(|_| {});
        let heads = [1, 2].map(|seq| RequestHead {
            session: None,
            ..request(seq).0
        });

        let replaced = heads.map(|head| LogRecord {
            term: 1,
            entry: Entry {
                request: head,
                ..entry(1, 2).entry
            },
            body: request(1).1,
            arrived_at: START,
        });
        let mut in_snapshot = SessionlessDedup::new(parts.config.limits.sessionless);
        in_snapshot.remember(START, CLIENT, heads[0].identity);

        parts
            .bodies
            .restore(START, in_snapshot, replaced.into_iter(), &mut parts.out);
        assert_eq!(
            heads.map(|head| parts.bodies.unordered().contains(&head.identity)),
            [false, true]
        );
    }

    #[test]
    fn a_full_set_still_takes_a_body_that_an_entry_needs() {
        let mut parts = Parts::following(|config| config.limits.unordered.count_max = 1);
        parts.insert_request(1);
        let (head, body) = request(2);
        assert_eq!(
            parts
                .bodies
                .insert(START, Arrival::at(START), &head, body.clone()),
            None
        );
        parts.bodies.insert_needed(START, head, body);
        assert_eq!(
            (parts.bodies.unordered().len(), parts.bodies.check()),
            (2, Ok(()))
        );
    }

    #[test]
    fn a_leader_drops_old_requests_before_its_followers_do() {
        for (is_leader, left) in [(true, 0), (false, 1)] {
            let mut parts = Parts::new(|_| {});
            parts.insert_request(1);
            parts.bodies.expire(at(1001), is_leader, &mut parts.out);
            assert_eq!(parts.bodies.unordered().len(), left);
        }
    }

    #[test]
    fn a_fetch_is_answered_from_the_log_and_the_unordered_set() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.insert_request(2);
        let items = [1, 2, 3].map(|seq| FetchItem {
            index: 0,
            identity: request(seq).0.identity,
            piece: 0,
        });

        parts.bodies.handle_fetch(
            member(3),
            &Fetch {
                items: items.into(),
            },
            context!(parts, START),
        );

        let found = [1, 2]
            .map(request)
            .map(|(head, body)| Piece::from_body(head, &body, 0))
            .into();
        let reply = message::Bodies {
            found,
            missing: vec![items[2].identity],
        };
        assert_eq!(parts.sent(), [(To::Member(3), Message::Bodies(reply))]);
    }

    #[test]
    fn a_long_body_with_a_damaged_piece_is_dropped_when_it_is_complete() {
        for (last, is_taken) in [(7, true), (8, false)] {
            let mut parts = Parts::following(|_| {});
            let mut body = vec![7; message::PIECE_LEN + 1];
            let mut head = RequestHead {
                body_len: body.len() as u32,
                ..request(1).0
            };
            head.identity = parts.bodies.identity_of(&head, &body);
            body[message::PIECE_LEN] = last;

            parts
                .bodies
                .schedule_fetch(START, Missing::from_entry(&head, 1), &mut parts.out);
            parts
                .bodies
                .send_due_fetches(&[member(2)], context!(parts, at(9)));
            let pieces = [0, 1].map(|number| Piece::from_body(head, &body.clone().into(), number));
            let taken = pieces.map(|piece| {
                parts
                    .bodies
                    .handle_piece(at(9), member(2), piece, &mut parts.out)
                    .is_some()
            });
            assert_eq!(
                (taken, parts.bodies.missing_count()),
                ([false, is_taken], 0)
            );
        }
    }

    #[test]
    fn a_fetched_body_must_match_its_identity_and_its_length() {
        let bodies = Parts::new(|_| {}).bodies;
        let (head, _) = request(1);
        let is_taken = |(body_len, body): (u32, &'static str)| {
            bodies.is_genuine(&RequestHead { body_len, ..head }, body.as_bytes())
        };
        assert_eq!(
            [(5, "write"), (5, "wrong"), (6, "write")].map(is_taken),
            [true, false, false]
        );
    }
}
