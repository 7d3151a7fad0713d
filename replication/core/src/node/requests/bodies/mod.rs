//! The bodies of requests on their way into the log
//! (docs/internals/protocol/normal-case.md#unordered-set,
//! docs/internals/protocol/loss.md#missing-body).
//!
//! The log orders only metadata. A body arrives by multicast, waits in the unordered set, and moves
//! into the log with its entry. If multicast has lost it, this part fetches it from another member.
//! It also recognises copies of requests, so that no request is ordered twice.

mod return_paths;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Digest, Instant};

use self::return_paths::ReturnPaths;
use crate::collections::fair_queue::Size;
use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::entry::{RequestHead, identity};
use crate::log::{Log, LogRecord};
use crate::message::{self, AppendEntry, Fetch, FetchItem, Message, Piece};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::requests::fetcher::{Fetched, Fetcher, Missing};
use crate::requests::sessionless_dedup::SessionlessDedup;
use crate::requests::unordered::{Arrival, UnorderedSet, Waiting};

/// The request bodies that a node holds outside its log, and the missing bodies that it must fetch.
pub(crate) struct Bodies {
    config: Arc<NodeConfig>,
    /// Requests that this node has received, and that have no log entry yet.
    unordered: UnorderedSet,
    /// Fetches the request bodies that this node lacks from other members.
    fetcher: Fetcher,
    /// Writes of clients without a session that recently got a log entry. They are remembered to
    /// detect duplicates.
    sessionless: SessionlessDedup,
    return_paths: ReturnPaths,
    /// For each member, the pieces of request bodies that it has asked this node for, and that must
    /// first be read from the on-disk log.
    deferred: BTreeMap<MemberId, Vec<FetchItem>>,
}

/// Whether a node has seen a request before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Known {
    /// The request is new, and must be ordered.
    No,
    /// The request is a duplicate. Either an earlier copy is already waiting for a log entry, or
    /// the request has no session and was recently appended to the log.
    Copy,
    /// The request has a session, and the log has its entry at this index.
    Logged(LogIndex),
}

/// A request that was just added to the unordered set (requests without a log entry), and that a
/// leader has to order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Queued {
    /// Id of the key with which the client has authenticated itself. The leader uses it to share
    /// its capacity among clients.
    pub(crate) key: u32,
    pub(crate) identity: Digest,
    /// Serial number of this insertion into the set of requests without a log entry. The same
    /// request gets a new number if it is removed and inserted again.
    pub(crate) stay: u64,
    pub(crate) size: Size,
}

/// Operations on the unordered set: the requests that no log entry names yet.
impl Bodies {
    /// Creates the state with no bodies. `sessionless` has the sessionless requests of the restored
    /// log, for deduplication.
    pub(crate) fn new(config: &Arc<NodeConfig>, sessionless: SessionlessDedup) -> Self {
        Self {
            config: Arc::clone(config),
            unordered: UnorderedSet::new(config.limits.unordered),
            fetcher: Fetcher::new(config.limits.fetch, config.seed ^ 0xf37c),
            sessionless,
            return_paths: ReturnPaths::default(),
            deferred: BTreeMap::new(),
        }
    }

    /// The requests that no log entry names yet.
    pub(crate) fn unordered(&self) -> &UnorderedSet {
        &self.unordered
    }

    /// The record of recently ordered requests from clients without a session, which serves to
    /// detect their duplicates.
    pub(crate) fn sessionless(&self) -> &SessionlessDedup {
        &self.sessionless
    }

    /// Whether `head` is a sessionless write that got a log entry so recently that it counts as a
    /// duplicate.
    pub(crate) fn was_ordered(&mut self, now: Instant, head: &RequestHead) -> bool {
        head.session.is_none() && self.sessionless.knows(now, head.client, &head.identity)
    }

    /// Whether a request that arrived at the time `at` is too old for a leader to order it.
    #[inline]
    pub(crate) fn is_old(&self, now: Instant, at: Instant) -> bool {
        now.since(at) >= self.config.timing.order_age_max
    }

    /// Whether the newest entry of the request `head` in `log` is [old](Self::is_old), and the
    /// request does not wait for another one. False if it has no session, or opens one.
    pub(crate) fn is_old_operation(&self, now: Instant, head: &RequestHead, log: &Log) -> bool {
        let record = log.find(&head.identity).and_then(|index| log.get(index));
        let is_old = record.is_some_and(|record| self.is_old(now, record.at));
        is_old
            && head.session.is_some()
            && !head.opens_session()
            && !self.unordered.contains(&head.identity)
    }

    /// Determines whether an arriving request is a duplicate, and counts it if so.
    pub(crate) fn recognise(&mut self, head: &RequestHead, cx: &mut Context<'_>) -> Known {
        let now = cx.now;
        if let Some(waiting) = self.unordered.get(&head.identity) {
            if !self.is_old(now, waiting.at) {
                cx.counters().requests_duplicate += 1;
                self.unordered.note_copy(head);
                return Known::Copy;
            }
            // The earlier copy can no longer be ordered, but the client still wants the operation.
            // The new copy replaces it.
            self.unordered.take(&head.identity);
        }
        // While a sessionless write is remembered, the same bytes are a copy of it. After that they
        // are a new request, even if the log still has the old one.
        let known = if head.session.is_some() {
            cx.raft
                .log()
                .find(&head.identity)
                .map_or(Known::No, Known::Logged)
        } else if guard!("sessionless-copy-was-ordered", self.was_ordered(now, head))
            || !cx.raft.is_leader()
                && guard!(
                    "late-copy-of-read",
                    self.sessionless.take_expected(now, &head.identity)
                )
        {
            Known::Copy
        } else {
            Known::No
        };
        cx.counters().requests_duplicate += u64::from(known != Known::No);
        known
    }

    /// Remembers the client address in `head`, a request to open a session, so that the reply
    /// reaches the client even behind NAT (docs/internals/protocol/networks.md#clients-behind-nat).
    pub(crate) fn note_opening(&mut self, head: RequestHead) {
        self.return_paths.note_opening(head);
    }

    /// Adds a request to the set of received requests that have no log entry yet. Returns `None` if
    /// the set is full.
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
            stay,
            size,
        })
    }

    /// Stores a request body that a log entry is waiting for. It goes into the buffer of requests
    /// that are not in the log yet, even if that buffer is full.
    pub(crate) fn insert_needed(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        self.unordered.insert_needed(now, head, body);
    }

    /// Removes a request from the set of received requests that have no log entry yet.
    pub(crate) fn discard(&mut self, identity: &Digest) {
        self.unordered.take(identity);
    }

    /// Removes all received requests that have no log entry yet.
    pub(crate) fn discard_all(&mut self, now: Instant, out: &mut Outbox) {
        out.counters_mut().unordered_requests_expired +=
            self.unordered.expire_older(now, Duration::ZERO) as u64;
    }

    /// Removes the client requests that have waited too long for a log entry.
    ///
    /// A leader drops them earlier than its followers do. It may no longer append requests of that
    /// age, and they would take up room that new requests need.
    pub(crate) fn expire(&mut self, now: Instant, is_leader: bool, out: &mut Outbox) {
        let age_max = self.config.timing.order_age_max;
        let expired = if is_leader {
            self.unordered.expire_older(now, age_max)
        } else {
            self.unordered.expire(now)
        };
        out.counters_mut().unordered_requests_expired += expired as u64;
    }

    /// Keeps the body of a request beyond its client's deadline, because an Append that this
    /// follower has yet to add to its log refers to it.
    pub(crate) fn note_named(&mut self, identity: &Digest) {
        self.unordered.note_named(identity);
    }

    /// Whether this node has the body of a request.
    pub(crate) fn has(&self, identity: &Digest, log: &Log) -> bool {
        self.unordered.contains(identity) || log.body_of(identity).is_some()
    }

    /// Length of the body of a request, if this node has it. An entry that states a different
    /// length refers to a different request.
    pub(crate) fn len_of(&self, identity: &Digest, log: &Log) -> Option<usize> {
        let waiting = self
            .unordered
            .get(identity)
            .map(|waiting| waiting.body.len());
        waiting.or_else(|| log.body_of(identity).map(Bytes::len))
    }

    /// Computes the identity of a request: the keyed hash by which log entries refer to it.
    pub(crate) fn identity_of(&self, head: &RequestHead, body: &[u8]) -> Digest {
        let key = &self.config.digest_key;
        let session = head.session.as_ref();
        // A bundle and a single operation with the same bytes are different requests.
        Digest(
            identity(key, head.client, head.number(), session, head.key, body).0
                ^ u128::from(head.operations() - 1),
        )
    }
}

/// Moving request bodies into and out of the log.
impl Bodies {
    /// Builds the next record of `log` by joining an entry, which holds only metadata, with the
    /// body of its request. Removes that body from the set of requests that wait for a log entry.
    ///
    /// # Panics
    /// If the entry needs a body that this node does not have.
    pub(crate) fn join(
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
                at: now,
            };
        }
        let identity = entry.request.identity;
        if entry.request.session.is_none() {
            self.sessionless.ordered(now, &entry);
            if entry.read_only
                && self
                    .unordered
                    .get(&identity)
                    .is_none_or(|waiting| waiting.is_ordered)
            {
                self.sessionless.expect_copy(now, identity);
            }
        }
        self.fetcher.done(&identity);
        let waiting = self.unordered.take(&identity);
        // Behind a NAT this node's copy of a request for a session has another identity. The node
        // has then fetched the leader's copy too, unless the body is empty.
        let own = if entry.request.opens_session()
            && waiting.as_ref().is_none_or(|waiting| waiting.is_ordered)
        {
            self.return_paths
                .own_copy(&entry.request)
                .and_then(|copy| self.unordered.settle(&copy))
        } else {
            None
        };
        let client = |waiting: &Waiting| waiting.head.client;
        if entry.replier == self.config.me.node()
            && let Some(seen) = own.as_ref().map(client).or(waiting.as_ref().map(client))
            && seen != entry.request.client
        {
            self.return_paths
                .insert(log.last() + 1, &entry.request, seen);
        }
        let kept = |waiting: Waiting| (waiting.body, waiting.arrival.began);
        let waiting = waiting
            .map(kept)
            .or(own.map(kept).filter(|_| !entry.needs_body()));
        // If a read is ordered again, or two leaders have ordered the same write, the log already
        // has the body.
        let body = waiting.or_else(|| log.body_of(&identity).map(|body| (body.clone(), now)));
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
            at,
        }
    }

    /// Puts the request of `record` back among the requests without a log entry, because another
    /// leader has overwritten its entry. The request can then get a new entry.
    pub(crate) fn put_back(&mut self, record: LogRecord) {
        if record.entry.is_request() {
            self.sessionless.withdraw(&record.entry.request.identity);
            if !mutated!(ReplacedBodyLost) {
                self.unordered
                    .put_back(record.at, record.entry.request, record.body);
            }
        }
    }

    /// Resets the tracking of request bodies after this node has installed a snapshot from another
    /// node. Stops all fetches, and drops the requests that wait for a log entry. `sessionless` is
    /// the snapshot's deduplication state for requests without a session.
    ///
    /// `replaced` are the uncommitted records that this process had appended to the log that the
    /// snapshot replaces. Their requests wait for a log entry again, unless `sessionless` shows
    /// that the snapshot includes them.
    pub(crate) fn restore(
        &mut self,
        now: Instant,
        sessionless: SessionlessDedup,
        replaced: impl Iterator<Item = LogRecord>,
        out: &mut Outbox,
    ) {
        self.fetcher.clear();
        // The snapshot does not say which of these requests it contains. As the next leader this
        // node would order them again, and until then they would take the room of new ones.
        out.counters_mut().unordered_requests_expired +=
            self.unordered.expire_older(now, Duration::ZERO) as u64;
        self.sessionless = sessionless;
        for record in replaced {
            if record.entry.is_request()
                && !guard!(
                    "put-back-in-snapshot",
                    self.was_ordered(now, &record.entry.request)
                )
            {
                self.unordered
                    .put_back(record.at, record.entry.request, record.body);
            }
        }
    }

    /// Returns the source address from which this node received the request of the committed entry
    /// at `index`. `None` unless it differs from the address in the entry, as it can behind NAT
    /// (docs/internals/protocol/networks.md#clients-behind-nat).
    pub(crate) fn take_return_path(
        &mut self,
        index: LogIndex,
        request: &RequestHead,
    ) -> Option<Address> {
        self.return_paths.take(index, request)
    }
}

/// Recovery of bodies that multicast has lost.
impl Bodies {
    /// Notes that this node lacks a request body, so that it is fetched from another node.
    pub(crate) fn note_missing(&mut self, now: Instant, missing: Missing, out: &mut Outbox) {
        if !self.is_fetching(&missing.identity()) {
            out.counters_mut().bodies_missing += 1;
        }
        if !self.fetcher.want(now, missing) {
            out.counters_mut().fetches_skipped += 1;
        }
    }

    /// Whether this node lacks the request body with this digest, and is still trying to fetch it
    /// from other nodes.
    pub(crate) fn is_fetching(&self, identity: &Digest) -> bool {
        self.fetcher.wants(identity)
    }

    /// Handles a fragment of a request body that this node has fetched from the member `from`.
    /// Returns the whole body if the node was missing it and now has all fragments.
    pub(crate) fn take_piece(
        &mut self,
        now: Instant,
        from: MemberId,
        piece: Piece,
        out: &mut Outbox,
    ) -> Option<Bytes> {
        let head = piece.head;
        let is_whole = piece.is_whole();
        // A short body is checked first, so that a damaged reply does not end the questions for it.
        let is_damaged = is_whole
            && guard!(
                "short-body-not-genuine",
                !self.is_genuine(&head, &piece.bytes)
            );
        match if is_damaged {
            Fetched::Unwanted
        } else {
            self.fetcher.received(now, from, piece)
        } {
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

    /// Stops asking other nodes for the request body with the digest `identity`. Returns whether
    /// that body was being fetched.
    pub(crate) fn stop_fetching(&mut self, identity: &Digest) -> bool {
        self.fetcher.done(identity)
    }

    /// Stops fetching all bodies, because the term or this node's role has changed. The next
    /// leader's entries show which bodies are still needed. Bodies that the old leader named may no
    /// longer exist anywhere.
    pub(crate) fn forget_missing(&mut self) {
        self.fetcher.clear();
    }

    /// Number of missing bodies.
    pub(crate) fn missing(&self) -> usize {
        self.fetcher.len()
    }

    /// Time at which [`Self::fetch`] has to ask for the next missing body.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.fetcher.next_due()
    }

    /// Asks the members `sources` for the request bodies that this node lacks, if it is time to
    /// request them or to retry.
    pub(crate) fn fetch(&mut self, sources: &[MemberId], cx: &mut Context<'_>) {
        for (peer, fetch) in self.fetcher.ask(cx.now, sources) {
            cx.counters().fetches_sent += 1;
            cx.send(peer.node(), &Message::Fetch(fetch));
        }
    }

    /// Answers a Fetch with the requested body pieces that this node has, and with the identities
    /// of the bodies that it lacks. Each reply message fits one datagram if possible.
    pub(crate) fn handle_fetch(&mut self, to: MemberId, fetch: &Fetch, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let budget = cx.out.packet_max().saturating_sub(128);
        let mut reply = message::Bodies {
            found: Vec::new(),
            missing: Vec::new(),
        };
        let mut len = 0;
        for item in &fetch.items {
            let Some(piece) = self.find(item, raft.log()) else {
                if raft.log().is_only_in_journal(item.index)
                    && raft.log().read(item.index).is_none()
                {
                    self.defer(to, *item);
                    continue;
                }
                if reply.missing.last() != Some(&item.identity) {
                    cx.counters().bodies_unavailable += 1;
                    reply.missing.push(item.identity);
                    len += 16;
                }
                continue;
            };
            cx.counters().bodies_sent += u64::from(piece.number == 0);
            if raft.leader() == Some(to)
                && Piece::range(piece.head.body_len as usize, piece.number.saturating_add(1))
                    .is_empty()
            {
                self.unordered.note_sent(&item.identity, raft.term());
            }
            if len > 0 && len + piece.encoded_len() > budget {
                let full = std::mem::replace(
                    &mut reply,
                    message::Bodies {
                        found: Vec::new(),
                        missing: Vec::new(),
                    },
                );
                cx.send(to.node(), &Message::Bodies(full));
                len = 0;
            }
            len += piece.encoded_len();
            reply.found.push(piece);
        }
        if len > 0 {
            cx.send(to.node(), &Message::Bodies(reply));
        }
    }

    fn defer(&mut self, to: MemberId, item: FetchItem) {
        if self.deferred_len() < self.config.limits.deferred_pieces_max
            && !self
                .deferred
                .get(&to)
                .is_some_and(|items| items.contains(&item))
        {
            self.deferred.entry(to).or_default().push(item);
        }
    }

    fn deferred_len(&self) -> usize {
        self.deferred.values().map(Vec::len).sum()
    }

    /// Answers other nodes' requests for request bodies that first had to be read from the on-disk
    /// journal. Those whose read has not completed keep waiting.
    pub(crate) fn answer_deferred(&mut self, cx: &mut Context<'_>) {
        for (to, items) in std::mem::take(&mut self.deferred) {
            self.handle_fetch(to, &Fetch { items }, cx);
        }
    }

    /// Records that the member `from` lacks these bodies, so that this node asks another member.
    pub(crate) fn note_unavailable(
        &mut self,
        now: Instant,
        from: MemberId,
        identities: &[Digest],
        out: &mut Outbox,
    ) {
        for identity in identities {
            out.counters_mut().bodies_of_forward_ids_given_up +=
                u64::from(self.fetcher.not_there(now, from, identity));
        }
    }

    /// Whether a request body received from another member matches the digest and the length in
    /// `head`, the request's metadata.
    pub(crate) fn is_genuine(&self, head: &RequestHead, body: &[u8]) -> bool {
        head.body_len as usize == body.len() && self.identity_of(head, body) == head.identity
            || mutated!(FetchedBodyUnchecked)
    }

    /// Looks for the piece of a request body that another member asks for: first in the log, then
    /// among the requests without a log entry.
    fn find(&self, item: &FetchItem, log: &Log) -> Option<Piece> {
        let in_log = |index| {
            log.read(index)
                .filter(|record| record.entry.request.identity == item.identity)
        };
        if let Some(record) = in_log(item.index).or_else(|| in_log(log.find(&item.identity)?)) {
            return Some(Piece::of(record.entry.request, &record.body, item.piece));
        }
        let waiting = self.unordered.get(&item.identity)?;
        Some(Piece::of(waiting.head, &waiting.body, item.piece))
    }

    /// Returns the length and the limit of each queue: missing bodies, pieces in flight, pieces
    /// that wait for the journal, and remembered sessionless requests.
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
                "pieces that wait for the journal",
                self.deferred_len(),
                limits.deferred_pieces_max,
            ),
            Queue::new(
                "remembered sessionless requests",
                self.sessionless.len(),
                limits.plain.count_max,
            ),
        ]
    }

    /// Checks two invariants. The recorded number and total size of the requests that wait for a
    /// log entry must match the stored requests. Every fetch in flight must be for a request body
    /// that this node still lacks.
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
                .recognise(&request(seq).0, context!(parts, at(millis)))
        };
        assert_eq!(
            [(1, 0), (3, 0), (2, 999), (2, 1000)].map(recognise),
            [Known::Logged(1), Known::No, Known::Copy, Known::No]
        );
    }

    #[test]
    fn a_request_is_no_copy_of_an_entry_of_an_earlier_cluster() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        let body = Settings {
            cluster: ClusterId(2 << 32 | 1),
            ..settings()
        }
        .emit();
        parts.extend(vec![AppendEntry {
            entry: Entry::settings(body.len(), START),
            body: Some(body),
        }]);
        assert_eq!(
            parts
                .bodies
                .recognise(&request(1).0, context!(parts, START)),
            Known::No
        );
        parts.log_request(1, 2);
        assert_eq!(
            parts
                .bodies
                .recognise(&request(1).0, context!(parts, START)),
            Known::Logged(3)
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
            at: START,
        });
        let mut in_snapshot = SessionlessDedup::new(parts.config.limits.plain);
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
            .map(|(head, body)| Piece::of(head, &body, 0))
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
            let mut parts = Parts::new(|_| {});
            let mut body = vec![7; message::PIECE_LEN + 1];
            let mut head = RequestHead {
                body_len: body.len() as u32,
                ..request(1).0
            };
            head.identity = parts.bodies.identity_of(&head, &body);
            body[message::PIECE_LEN] = last;
            parts
                .bodies
                .note_missing(START, Missing::of_entry(&head, 1), &mut parts.out);
            parts.bodies.fetch(&[member(2)], context!(parts, at(9)));
            let pieces = [0, 1].map(|number| Piece::of(head, &body.clone().into(), number));
            let taken = pieces.map(|piece| {
                parts
                    .bodies
                    .take_piece(at(9), member(2), piece, &mut parts.out)
                    .is_some()
            });
            assert_eq!((taken, parts.bodies.missing()), ([false, is_taken], 0));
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
