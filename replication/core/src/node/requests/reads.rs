//! Direct reads, which are linearizable without a log entry.
//!
//! A read must see every write that was acknowledged before it. The node therefore asks the leader
//! for a *read index*, a log index that covers all those writes, and executes the read after the
//! entry at that index. A follower keeps one such query in flight, and the reads that arrive
//! meanwhile share the next one. Each query also covers the earlier ones, in case a message was
//! lost.
//!
//! A service's clock is the time recorded in the log, so it advances only with new entries. If a
//! read turns out to depend on the time, the applier returns it unanswered, and the next query asks
//! the leader to append a new entry.
//!
//! See docs/internals/protocol/normal-case.md#direct-reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use r2p2::wire::Mark;
use r2p2::{Instant, Shares};

use super::intake::ClientRequest;
use crate::applier::{DirectRead, ReadName, Work};
use crate::config::{NodeConfig, StaleStore};
use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::message::{Message, ReadAck, ReadIndex, ReadQuery};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

/// How long an unanswered query delays the next one.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2);

/// When to repeat a query even without new reads. Otherwise a lost query's reads could fill every
/// slot, locking out the new reads that would trigger the next one.
const QUERY_REPEAT_INTERVAL: Duration = Duration::from_millis(25);

/// How long a read that waits for a commit counts as in progress. After that, the likelier cause is
/// that this node has been cut off.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(50);

/// Limits the total execution time of queued direct reads. No entries are applied meanwhile, so any
/// more would make the service appear to hang.
pub(crate) const WORK_MAX: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Reads {
    config: Arc<NodeConfig>,
    awaiting_query: Vec<DirectRead>,
    needs_entry: bool,
    pending_queries: VecDeque<PendingQuery>,
    is_repeat_due: bool,
    awaiting_entry: Vec<IndexedReads>,
    shared_query: Option<SharedQuery>,
    dispatched: VecDeque<DispatchedRead>,
    /// Reads in all stages, by client key.
    counts: Shares,
    bytes: Shares,
    last_query: u64,
    last_dispatched: u64,
    /// The leader's latest round, until we've confirmed it.
    unconfirmed_round: Option<u64>,
}

/// The request for one read index for many [waiting reads](super::waiting_reads).
#[derive(Debug)]
struct SharedQuery {
    /// The reply to this query or any later one will do.
    first_number: u64,
    needs_entry: bool,
    /// The read index, and the leader's time.
    answer: Option<(LogIndex, Option<Instant>)>,
    asked_at: Instant,
}

#[derive(Debug)]
struct PendingQuery {
    query: ReadQuery,
    /// Whether one of these reads needs a new entry. `query` may also ask for one on behalf of
    /// earlier reads.
    needs_entry: bool,
    sent_at: Instant,
    reads: Vec<DirectRead>,
}

#[derive(Debug)]
struct IndexedReads {
    index: LogIndex,
    leader_time: Option<Instant>,
    reads: Vec<DirectRead>,
}

#[derive(Debug)]
struct DispatchedRead {
    name: ReadName,
    bytes: usize,
    is_waiting: bool,
}

impl Reads {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            awaiting_query: Vec::new(),
            needs_entry: false,
            pending_queries: VecDeque::new(),
            is_repeat_due: false,
            awaiting_entry: Vec::new(),
            shared_query: None,
            dispatched: VecDeque::new(),
            counts: Shares::default(),
            bytes: Shares::default(),
            last_query: 0,
            last_dispatched: 0,
            unconfirmed_round: None,
        }
    }

    /// Queues the reads in `request`, dropping any beyond the limits.
    ///
    /// `capacity` is how many reads can be executed within [`WORK_MAX`].
    pub(crate) fn admit(
        &mut self,
        request: &mut ClientRequest,
        mark: Mark,
        capacity: usize,
        out: &mut Outbox,
    ) {
        let received = request.arrival.began_at;
        let body = request.take_body();
        request.head.for_each_operation(body, |request, body| {
            let read = DirectRead {
                request,
                body,
                received,
                mark,
                number: 0,
                leader_time: None,
                wait: None,
            };
            if self.try_enqueue(read, capacity, out) {
                out.counters_mut().direct_reads_received += 1;
            }
        });
    }

    /// Queues one read for the next query.
    #[inline]
    fn try_enqueue(&mut self, read: DirectRead, capacity: usize, out: &mut Outbox) -> bool {
        let limits = &self.config.limits;
        let key = read.request.key;
        let bytes = read.body.len();

        let count_max = capacity.min(limits.direct_reads_max);
        let fits = self.counts.admits(key, 1, count_max)
            && self.bytes.admits(key, bytes, limits.window_bytes_max);
        // A single read may exceed the total limit.
        if !fits && self.counts.total() > 0 {
            out.counters_mut().direct_reads_dropped_full += 1;
            return false;
        }

        self.counts.add(key, 1);
        self.bytes.add(key, bytes);
        self.awaiting_query.push(read);
        true
    }

    /// Whether the read is waiting to be dispatched.
    pub(crate) fn is_waiting(&self, name: ReadName) -> bool {
        let asked = self.pending_queries.iter().flat_map(|asked| &asked.reads);
        let indexed = self
            .awaiting_entry
            .iter()
            .flat_map(|indexed| &indexed.reads);
        let mut waiting = self.awaiting_query.iter().chain(asked).chain(indexed);
        waiting.any(|read| ReadName::of(&read.request) == name)
    }

    /// Drops the read if it is waiting to be dispatched.
    pub(crate) fn discard(&mut self, name: ReadName) {
        self.discard_if(|read| ReadName::of(&read.request) == name);
    }

    /// The number of the last read that has left the applier's queue.
    pub(crate) fn last_executed(&self) -> u64 {
        self.last_dispatched - self.dispatched.len() as u64
    }

    /// Returns the reads in the applier's queue, with their numbers.
    pub(crate) fn dispatched(&self) -> impl Iterator<Item = (ReadName, u64)> {
        let names = self.dispatched.iter().map(|read| read.name);
        names.zip(self.last_executed() + 1..)
    }

    /// Whether the read is waiting for an entry to commit, as it would on any other node.
    pub(crate) fn awaits_commit(&self, now: Instant, name: ReadName, commit: LogIndex) -> bool {
        self.awaiting_entry
            .iter()
            .filter(|indexed| indexed.index > commit)
            .flat_map(|indexed| &indexed.reads)
            .any(|read| {
                ReadName::of(&read.request) == name && now.since(read.received) < COMMIT_WAIT_MAX
            })
    }

    /// Returns how many reads were dispatched.
    #[inline]
    pub(crate) fn dispatch(&mut self, last_entry: LogIndex, out: &mut Outbox) -> u64 {
        // Only the applier's report frees a slot, so a withheld read would leak one.
        if self.awaiting_entry.is_empty() || guard!("read-of-withheld-state", out.is_withholding())
        {
            return 0;
        }

        let previous_last = self.last_dispatched;
        let is_ready = |indexed: &mut IndexedReads| {
            !guard!("read-before-its-index", indexed.index > last_entry)
        };
        let mut awaiting_entry = std::mem::take(&mut self.awaiting_entry);
        for indexed in awaiting_entry.extract_if(.., is_ready) {
            for mut read in indexed.reads {
                read.leader_time = indexed.leader_time;
                self.dispatch_one(read, out);
            }
        }
        self.awaiting_entry = awaiting_entry;
        self.last_dispatched - previous_last
    }

    /// Dispatches a waiting read whose read index has been reached, and returns its number.
    pub(crate) fn dispatch_waiting(&mut self, read: DirectRead, out: &mut Outbox) -> u64 {
        self.counts.add(read.request.key, 1);
        self.bytes.add(read.request.key, read.body.len());
        self.dispatch_one(read, out);
        self.last_dispatched
    }

    #[inline(always)]
    fn dispatch_one(&mut self, mut read: DirectRead, out: &mut Outbox) {
        self.last_dispatched += 1;
        self.dispatched.push_back(DispatchedRead {
            name: ReadName::of(&read.request),
            bytes: read.body.len(),
            is_waiting: read.wait.is_some(),
        });
        read.number = self.last_dispatched;
        out.apply(Work::Query(read));
    }

    /// Asks for a read index for the waiting reads that have arrived so far.
    pub(crate) fn share_query(&mut self, now: Instant, needs_entry: bool) {
        self.shared_query = Some(SharedQuery {
            first_number: self.last_query + 1,
            needs_entry,
            answer: None,
            asked_at: now,
        });
    }

    /// Turns `false` if the query is discarded, for example with its term.
    pub(crate) fn has_shared_query(&self) -> bool {
        self.shared_query.is_some()
    }

    /// Takes the shared query's read index and time, once the index is at most `last_entry`.
    pub(crate) fn take_shared_index(
        &mut self,
        last_entry: LogIndex,
    ) -> Option<(LogIndex, Option<Instant>)> {
        let is_ready =
            |shared: &mut SharedQuery| shared.answer.is_some_and(|(index, _)| index <= last_entry);
        self.shared_query.take_if(is_ready)?.answer
    }

    fn unanswered_shared_query(&self) -> Option<&SharedQuery> {
        (self.shared_query.as_ref()).filter(|shared| shared.answer.is_none())
    }

    /// `last` is the number of the last executed read.
    pub(crate) fn handle_executed(&mut self, last: u64) {
        let unfinished = self.last_dispatched.saturating_sub(last) as usize;
        let finished = self.dispatched.len().saturating_sub(unfinished);
        for DispatchedRead { name, bytes, .. } in self.dispatched.drain(..finished) {
            self.counts.remove(name.key(), 1);
            self.bytes.remove(name.key(), bytes);
        }
    }

    pub(crate) fn handle_postponed(&mut self, read: DirectRead, out: &mut Outbox) {
        out.counters_mut().direct_reads_postponed += 1;
        // The read was admitted once, so the service's current pace is no reason to drop it.
        self.needs_entry |= self.try_enqueue(read, usize::MAX, out);
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        // Without a leader, or if their entry never commits, reads would keep their slots forever.
        if self.counts.total() > 0 || self.shared_query.is_some() {
            let cutoff = now - self.config.timing.order_age_max;
            self.shared_query.take_if(|shared| shared.asked_at < cutoff);
            self.discard_if(|read| read.received < cutoff);
        }
        self.is_repeat_due = self
            .pending_queries
            .back()
            .is_some_and(|last| now.since(last.sent_at) >= QUERY_REPEAT_INTERVAL);
    }

    pub(crate) fn discard_waiting(&mut self) {
        self.shared_query = None;
        self.discard_if(|_| true);
        self.is_repeat_due = false;
    }

    /// Only affects undispatched reads.
    fn discard_if(&mut self, predicate: impl Fn(&DirectRead) -> bool) {
        let first_shared = self.unanswered_shared_query().map(|it| it.first_number);
        let mut keep_or_release = |read: &DirectRead| {
            let is_discarded = predicate(read);
            if is_discarded {
                self.counts.remove(read.request.key, 1);
                self.bytes.remove(read.request.key, read.body.len());
            }
            !is_discarded
        };

        self.awaiting_query.retain(&mut keep_or_release);
        self.needs_entry &= !self.awaiting_query.is_empty();
        for asked in &mut self.pending_queries {
            asked.reads.retain(&mut keep_or_release);
        }

        // Only drop queries from the front, because a later one's reply also answers earlier reads.
        while let Some(asked) = self.pending_queries.front()
            && asked.reads.is_empty()
            && first_shared.is_none_or(|first| asked.query.number < first)
        {
            self.pending_queries.pop_front();
        }

        self.awaiting_entry.retain_mut(|indexed| {
            indexed.reads.retain(&mut keep_or_release);
            !indexed.reads.is_empty()
        });
    }

    pub(crate) fn queue(&self) -> Queue {
        // A round of waiting reads is small, and has its own limit.
        let waiting = self.dispatched.iter().filter(|it| it.is_waiting).count();
        Queue::new(
            "direct reads",
            self.counts.total() - waiting,
            self.config.limits.direct_reads_max,
        )
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let asked = self.pending_queries.iter().flat_map(|asked| &asked.reads);
        let indexed = self
            .awaiting_entry
            .iter()
            .flat_map(|indexed| &indexed.reads);
        let waiting = self
            .awaiting_query
            .iter()
            .chain(asked)
            .chain(indexed)
            .map(|read| read.body.len());
        let lengths = waiting.chain(self.dispatched.iter().map(|read| read.bytes));

        let found = (lengths.clone().count(), lengths.sum());
        let counted = (self.counts.total(), self.bytes.total());
        invariant!(
            found == counted,
            "there are {found:?} direct reads and bytes, but {counted:?} are counted"
        );
        Ok(())
    }
}

impl Reads {
    #[inline]
    fn needs_query(&self) -> bool {
        let is_unasked = |shared: &SharedQuery| shared.first_number > self.last_query;
        !self.awaiting_query.is_empty()
            || self.is_repeat_due
            || self.shared_query.as_ref().is_some_and(is_unasked)
    }

    /// Returns a query for the caller to pass to the leader, if any read needs one.
    #[inline]
    pub(crate) fn start_query(&mut self, cx: &mut Context<'_>) -> Option<ReadQuery> {
        if !self.needs_query() {
            return None;
        }
        self.is_repeat_due = false;

        // The reply will answer the earlier queries too.
        let shared = self.unanswered_shared_query();
        let awaits_commits = shared.is_some() && cx.raft.settings().has_format_2();
        let needs_entry =
            shared.is_some_and(|it| it.needs_entry) | std::mem::take(&mut self.needs_entry);
        let any_needs_entry =
            needs_entry || self.pending_queries.iter().any(|asked| asked.needs_entry);
        self.last_query += 1;
        let query = ReadQuery {
            number: self.last_query,
            needs_entry: any_needs_entry,
            awaits_commits,
        };
        self.pending_queries.push_back(PendingQuery {
            query,
            needs_entry,
            sent_at: cx.now,
            reads: std::mem::take(&mut self.awaiting_query),
        });
        cx.counters().read_indexes_requested += 1;
        Some(query)
    }

    #[inline]
    pub(crate) fn next_query_at(&self, now: Instant, raft: &Consensus) -> Option<Instant> {
        if !self.needs_query() || raft.other_leader().is_none() {
            return None;
        }

        match self.pending_queries.back() {
            Some(last) => Some(last.sent_at + QUERY_TIMEOUT),
            None => Some(now),
        }
    }

    pub(crate) fn handle_round(&mut self, round: u64) {
        self.unconfirmed_round = self.unconfirmed_round.max(Some(round));
    }

    #[inline]
    pub(crate) fn has_work_for_leader(&self) -> bool {
        self.unconfirmed_round.is_some() || self.needs_query()
    }

    /// Sends the leader this follower's confirmation of its latest round and our next query, if
    /// either is due.
    pub(crate) fn send_to_leader(&mut self, stale_store: Option<StaleStore>, cx: &mut Context<'_>) {
        let round = self.unconfirmed_round.take();
        // A rolled-back store may have forgotten a vote, so its term proves nothing.
        if guard!("confirmation-by-stale-store", stale_store.is_some()) {
            self.discard_waiting();
            return;
        }

        let is_query_due = self
            .next_query_at(cx.now, cx.raft)
            .is_some_and(|due| due <= cx.now);
        if round.is_none() && !is_query_due {
            return;
        }
        let Some(leader) = cx.raft.other_leader() else {
            return;
        };

        let query = if is_query_due {
            self.start_query(cx)
        } else {
            None
        };
        cx.send(leader.node(), &Message::ReadAck(ReadAck { round, query }));
    }

    /// Assigns the leader's read index to the reads of the answered query and of all earlier ones.
    pub(crate) fn handle_read_index(&mut self, reply: &ReadIndex, out: &mut Outbox) {
        // A reply meant for our previous process predates our reads.
        if guard!(
            "read-index-of-earlier-process",
            reply.process != self.config.process()
        ) {
            out.counters_mut().read_indexes_outdated += 1;
            return;
        }

        // If the query asked for a new entry, the reads take their time from that entry.
        let has_new_entry = self
            .pending_queries
            .iter()
            .any(|asked| asked.query.number == reply.query && asked.query.needs_entry);
        let leader_time = if has_new_entry {
            None
        } else {
            Some(reply.time)
        };

        if let Some(shared) = &mut self.shared_query
            && reply.query >= shared.first_number
        {
            shared.answer.get_or_insert((reply.index, leader_time));
        }

        // The reads of a later query may have arrived after the leader chose this index, and may
        // have to see newer writes.
        let is_answered = |asked: &&PendingQuery| {
            let is_later = asked.query.number > reply.query;
            !guard!("read-index-of-earlier-query", is_later)
        };
        let answered_count = self.pending_queries.iter().take_while(is_answered).count();
        for PendingQuery { reads, .. } in self.pending_queries.drain(..answered_count) {
            self.awaiting_entry.push(IndexedReads {
                index: reply.index,
                leader_time,
                reads,
            });
        }
    }

    /// Requeues all waiting reads after a change of term or role.
    ///
    /// Their read indexes are still valid, but if the next leader has a shorter log, an idle
    /// cluster would never reach them.
    pub(crate) fn restart_queries(&mut self) {
        guard!(
            "query-outlives-term",
            !self.pending_queries.is_empty() || !self.awaiting_entry.is_empty()
        );
        self.unconfirmed_round = None;
        self.shared_query = None;

        for indexed in self.awaiting_entry.drain(..) {
            self.needs_entry |= indexed.leader_time.is_none();
            self.awaiting_query.extend(indexed.reads);
        }
        for asked in self.pending_queries.drain(..) {
            self.needs_entry |= asked.needs_entry;
            self.awaiting_query.extend(asked.reads);
        }
    }

    pub(crate) fn depends_on_leader(&self) -> bool {
        !self.pending_queries.is_empty()
            || !self.awaiting_entry.is_empty()
            || self.unconfirmed_round.is_some()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::log::entry::RequestHead;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// The reads of a follower.
    struct Fixture {
        parts: Parts,
        reads: Reads,
    }

    impl Fixture {
        fn new() -> Self {
            let mut parts = Parts::following(|config| config.limits.direct_reads_max = 4);
            parts.sent();
            Self {
                reads: Reads::new(&parts.config),
                parts,
            }
        }

        fn admit(&mut self, now: Instant) {
            let mut request = ClientRequest::without_deadline(
                now,
                RequestHead::NONE,
                Bytes::from_static(b"12345678"),
            );
            self.reads
                .admit(&mut request, Mark::NONE, usize::MAX, &mut self.parts.out);
        }

        /// Returns the query that the follower sends at `now`.
        fn ask(&mut self, now: Instant) -> Option<ReadQuery> {
            self.reads.send_to_leader(None, context!(self.parts, now));
            self.parts
                .sent()
                .pop()
                .and_then(|(_, message)| match message {
                    Message::ReadAck(ack) => ack.query,
                    other => panic!("unexpected {other:?}"),
                })
        }

        fn reply(&self, query: u64, index: LogIndex) -> ReadIndex {
            let config = &self.parts.config;
            ReadIndex {
                node: config.me.node(),
                process: config.process(),
                query,
                index,
                time: at(9),
            }
        }

        fn answer(&mut self, query: u64, index: LogIndex) {
            self.reads
                .handle_read_index(&self.reply(query, index), &mut self.parts.out);
        }

        fn dispatch(&mut self, last_entry: LogIndex) -> Vec<DirectRead> {
            self.reads.dispatch(last_entry, &mut self.parts.out);
            let read = |work| {
                if let Work::Query(read) = work {
                    Some(read)
                } else {
                    None
                }
            };
            self.parts.work().into_iter().filter_map(read).collect()
        }
    }

    #[test]
    fn reads_count_towards_the_limit_until_they_are_executed_or_expired() {
        let mut f = Fixture::new();
        for millis in 0..5 {
            f.admit(at(millis));
        }
        assert_eq!(f.parts.out.counters().direct_reads_dropped_full, 1);
        f.reads.discard_if(|read| read.received < at(1));
        assert_eq!(f.reads.queue().len, 3);

        f.ask(at(5));
        f.answer(1, 7);
        assert_eq!(f.dispatch(7).len(), 3);
        for (last, left) in [(0, 3), (2, 1), (2, 1), (3, 0)] {
            f.reads.handle_executed(last);
            assert_eq!((f.reads.queue().len, f.reads.check()), (left, Ok(())));
        }
    }

    #[test]
    fn a_second_query_waits_until_the_first_times_out() {
        let mut f = Fixture::new();
        f.admit(START);
        f.ask(START);
        f.admit(START);

        assert_eq!(
            f.reads.next_query_at(START, f.parts.replica.raft()),
            Some(at(2))
        );
        assert_eq!(
            [1, 2].map(|millis| f.ask(at(millis)).map(|query| query.number)),
            [None, Some(2)]
        );
        f.answer(1, 1);
        assert_eq!(
            f.dispatch(1).len(),
            1,
            "the second read arrived after the first query"
        );
    }

    #[test]
    fn a_read_is_executed_only_after_the_read_index_that_this_process_was_given() {
        let mut f = Fixture::new();
        f.admit(START);
        f.ask(START);

        let reply = f.reply(1, 1);
        f.reads.handle_read_index(
            &ReadIndex {
                process: !reply.process,
                ..reply
            },
            &mut f.parts.out,
        );
        f.answer(1, 2);
        assert_eq!(
            [1, 2].map(|last_entry| f.dispatch(last_entry).len()),
            [0, 1]
        );
    }

    #[test]
    fn reads_ask_the_next_leader_again() {
        let mut f = Fixture::new();
        f.admit(START);
        f.ask(START);
        f.answer(1, 9);

        f.reads.restart_queries();
        assert_eq!(f.ask(START).map(|query| query.number), Some(2));
        f.answer(2, 5);
        assert_eq!(f.dispatch(5).len(), 1);
    }

    #[test]
    fn a_postponed_read_gets_a_new_entry_even_if_its_query_is_lost() {
        let mut f = Fixture::new();
        f.admit(START);
        f.ask(START);
        f.answer(1, 1);
        let read = f.dispatch(1).remove(0);
        assert_eq!(read.leader_time, Some(at(9)));

        f.reads.handle_executed(read.number);
        f.reads.handle_postponed(read, &mut f.parts.out);
        assert_eq!(
            f.ask(START),
            Some(ReadQuery {
                number: 2,
                needs_entry: true,
                awaits_commits: false
            })
        );

        f.admit(at(2));
        assert_eq!(
            f.ask(at(2)),
            Some(ReadQuery {
                number: 3,
                needs_entry: true,
                awaits_commits: false
            })
        );

        f.answer(3, 2);
        assert_eq!(
            f.dispatch(2)
                .iter()
                .map(|read| read.leader_time)
                .collect::<Vec<_>>(),
            [None, None]
        );
    }

    #[test]
    fn overlapping_queries_stop_asking_for_entries_once_the_postponed_read_is_answered() {
        let mut f = Fixture::new();
        f.admit(START);
        f.reads.needs_entry = true;
        f.ask(START);
        f.admit(at(2));
        f.ask(at(2));

        f.answer(1, 2);
        f.admit(at(4));
        assert_eq!(
            f.ask(at(4)),
            Some(ReadQuery {
                number: 3,
                needs_entry: false,
                awaits_commits: false
            })
        );
    }

    #[test]
    fn reads_wait_while_the_applier_would_not_get_them() {
        let mut f = Fixture::new();
        f.admit(START);
        f.ask(START);
        f.answer(1, 1);

        f.parts.out.withhold_work(true);
        assert_eq!(f.dispatch(1), []);
        f.parts.out.withhold_work(false);
        assert_eq!(f.dispatch(1).len(), 1);
    }

    #[test]
    fn a_stale_store_neither_confirms_nor_asks() {
        let mut f = Fixture::new();
        f.admit(START);
        f.reads.handle_round(1);

        f.reads.send_to_leader(
            Some(StaleStore::Superseded {
                by: member(1).node(),
            }),
            context!(f.parts, START),
        );
        assert!(f.parts.sent().is_empty() && !f.reads.has_work_for_leader());
    }

    #[test]
    fn a_lost_query_is_repeated_although_its_reads_leave_no_slot_for_a_new_one() {
        let mut f = Fixture::new();
        for _ in 0..4 {
            f.admit(START);
        }
        f.ask(START);

        let repeated = [24, 25, 49, 50].map(|millis| {
            f.reads.tick(at(millis));
            f.ask(at(millis)).map(|query| query.number)
        });
        assert_eq!(repeated, [None, Some(2), None, Some(3)]);
        f.answer(3, 1);
        assert_eq!(f.dispatch(1).len(), 4);
    }

    #[test]
    fn check_finds_a_read_that_is_counted_but_lost() {
        let mut f = Fixture::new();
        f.admit(START);
        f.reads.awaiting_query.clear();
        assert_broken(f.reads.check(), "are counted");
    }
}
