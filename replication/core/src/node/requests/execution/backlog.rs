//! Decides which requests are marked, so that their clients slow down
//! (docs/internals/protocol/flow-control.md).
//!
//! A request waits in three places: in its socket, in the leader's queue, and behind the work that
//! the applier has. The last wait lies in the future when the request is marked, so the wait of the
//! oldest unanswered request stands in for it.
//!
//! The backlog also measures the *pace* of the applier: its time for one request. Work that the
//! applier has can no longer be dropped, so the node limits that work by its duration.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::{StandingQueue, TARGET_DELAY};
use r2p2::wire::Mark;

use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::log::entry::RequestHead;

/// Number of waiting requests that are needed just to keep the execution of the log busy. Two more
/// are added for each worker thread. A smaller backlog does not count as congestion, however long
/// each request takes.
const BUSY: u64 = 8;
/// Number of additional queued requests that do not count as congestion while the service's key
/// lookups are waiting for the disk. The node then looks up the keys of many requests at once, so
/// the usual allowance of 8 would halve its throughput.
const BUSY_WHILE_COLD: u64 = 256;

/// Threshold for ageing the node's counts of operations that had to wait in a persistent queue.
/// There is one count for each client credential. When their sum reaches this number, all counts
/// are halved, so that old traffic weighs less.
const SHARES_OVER: u32 = 512;

/// Number of requests that may always be handed over for execution at a time, however slow the
/// service is. Each worker thread adds two to this minimum.
const CAPACITY_MIN: u64 = 4;

/// Number of requests over which the applier's execution time per request is averaged.
const PACE_OVER: u64 = 32;

/// Limits how fast the estimated execution time per request can rise, in nanoseconds. After one
/// batch, the new estimate is at most `4 * old estimate + PACE_STEP`. The limit keeps a single
/// pause of the process from looking like a slow service.
const PACE_STEP: u64 = 50_000;

/// Tracks the requests that were handed over for execution and have not finished. Detects whether
/// they form a persistent queue, in which case clients should slow down.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// Batches of requests that were handed over for execution and are not finished yet, oldest
    /// first. A batch is listed only if this node must reply to one of its requests.
    rounds: VecDeque<Round>,
    /// Number of all requests that the applier was given to execute.
    requests: u64,
    /// Total number of requests that had been handed over for execution before the current batch:
    /// an earlier value of `requests`.
    before: u64,
    /// Number of direct reads among `requests`.
    reads: u64,
    /// Number of those that the applier has reported.
    reads_done: u64,
    busy: u64,
    /// Whether recent reads of the service's tables have waited for the disk; see
    /// [`ApplyReport::is_cold`](crate::applier::ApplyReport::is_cold).
    is_cold: bool,
    capacity_min: u64,
    /// When the applier last finished a batch of requests, and the total number of requests up to
    /// the end of that batch.
    executed: (Instant, u64),
    /// Estimated time to execute one request, in nanoseconds. It is an underestimate when execution
    /// is often idle.
    pace: u64,
    queue: StandingQueue,
    /// Whether the applier has at some point finished all its work since this node last checked a
    /// request for congestion.
    has_caught_up: bool,
    /// Number of recent operations that have met a persistent queue on this node: for each client
    /// credential (key number), and in total.
    shares: (BTreeMap<u32, u32>, u32),
}

#[derive(Clone, Copy, Debug)]
struct Round {
    at: Instant,
    end: End,
    /// Total number of requests that were handed over for execution before this batch of requests.
    before: u64,
    /// Total number of requests up to the end of this batch.
    until: u64,
}

/// The last piece of work in a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Entry(LogIndex),
    /// The direct read with this number.
    Read(u64),
}

impl Backlog {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let busy = BUSY + 2 * config.workers as u64;
        Self {
            rounds: VecDeque::new(),
            requests: 0,
            before: 0,
            reads: 0,
            reads_done: 0,
            busy,
            is_cold: false,
            capacity_min: CAPACITY_MIN + 2 * config.workers as u64,
            executed: (Instant::ZERO, 0),
            pace: 0,
            queue: StandingQueue::default(),
            has_caught_up: false,
            shares: Default::default(),
        }
    }

    /// Records whether recent reads of the service's key-value tables had to wait for the disk.
    pub(crate) fn set_cold(&mut self, is_cold: bool) {
        self.is_cold = is_cold;
    }

    /// Counts requests that the applier was given, and has to execute.
    #[inline]
    pub(super) fn add(&mut self, requests: u64) {
        self.requests += requests;
    }

    /// Records that the applier was given a batch of entries, followed by `reads` direct reads.
    ///
    /// `answered` is the last unapplied entry that this node must answer. A batch without a new
    /// such entry and without reads is not measured, because its execution may be deferred.
    #[inline]
    pub(super) fn end_round(&mut self, now: Instant, answered: Option<LogIndex>, reads: u64) {
        self.requests += reads;
        self.reads += reads;
        let before = std::mem::replace(&mut self.before, self.requests);
        let end = match answered {
            _ if reads > 0 => End::Read(self.reads),
            Some(index) if self.last_entry() < Some(index) => End::Entry(index),
            _ => return,
        };
        self.rounds.push_back(Round {
            at: now,
            end,
            before,
            until: self.requests,
        });
    }

    fn last_entry(&self) -> Option<LogIndex> {
        self.rounds.iter().rev().find_map(|round| {
            if let End::Entry(index) = round.end {
                Some(index)
            } else {
                None
            }
        })
    }

    /// Records that the applier has executed the entries up to `index`.
    #[inline]
    pub(super) fn applied(&mut self, now: Instant, index: LogIndex) {
        self.remove_complete(now, End::Entry(index));
    }

    /// Records that the applier has executed the direct reads up to the number `last`.
    pub(super) fn reads_executed(&mut self, now: Instant, last: u64) {
        self.reads_done = self.reads_done.max(last);
        self.remove_complete(now, End::Read(last));
    }

    /// Number of direct reads that the applier has not reported yet.
    pub(super) fn reads_left(&self) -> u64 {
        self.reads.saturating_sub(self.reads_done)
    }

    /// Removes the batches up to the last one that is complete once the applier has `reached` this
    /// work, and updates the pace.
    #[inline]
    fn remove_complete(&mut self, now: Instant, reached: End) {
        let mut complete = 0;
        for (position, round) in self.rounds.iter().enumerate() {
            match (round.end, reached) {
                (End::Entry(end), End::Entry(done)) | (End::Read(end), End::Read(done))
                    if end > done =>
                {
                    break;
                }
                (End::Entry(_), End::Entry(_)) | (End::Read(_), End::Read(_)) => {
                    complete = position + 1
                }
                _ => {}
            }
        }
        if complete == 0 {
            return;
        }

        let began = self.executed.0.max(self.rounds[0].at);
        let before = self.executed.1;
        self.executed = (now, self.rounds[complete - 1].until);
        for _ in 0..complete {
            self.rounds.pop_front();
        }
        self.has_caught_up |= self.rounds.is_empty();
        let count = self.executed.1 - before;
        let took = now.as_nanos().saturating_sub(began.as_nanos());
        let mean = (self.pace * PACE_OVER.saturating_sub(count) + took) / count.max(PACE_OVER);
        if count > 0 {
            self.pace = mean.min(4 * self.pace + PACE_STEP);
        }
    }

    /// Estimated number of requests that the applier executes within `time`; at least
    /// `capacity_min`.
    #[inline]
    pub(crate) fn capacity(&self, time: Duration) -> usize {
        let time = time.as_nanos() as u64;
        usize::try_from((time / self.pace.max(1)).max(self.capacity_min)).unwrap_or(usize::MAX)
    }

    /// Time that must remain until a client's deadline if its request is queued after `requests`
    /// others. It is twice their estimated duration, because execution times vary. Zero if there
    /// are only a few requests.
    #[inline]
    pub(crate) fn time_needed(&self, requests: u64) -> Duration {
        if requests < self.capacity_min {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.pace.saturating_mul(2 * requests))
    }

    /// Time for which the oldest unanswered request has waited for the applier. Zero if too few
    /// requests are waiting to count as congestion.
    #[inline]
    pub(crate) fn wait(&self, now: Instant) -> Duration {
        let busy = || self.busy + if self.is_cold { BUSY_WHILE_COLD } else { 0 };
        let is_queue = |round: &&Round| self.requests - round.before >= busy();
        self.rounds
            .front()
            .filter(is_queue)
            .map_or(Duration::ZERO, |round| now.since(round.at))
    }

    /// Returns the congestion signal for the reply to `request`, which has waited in this node
    /// since `queued`. Like an ECN mark, it makes the client slow down if the node's queue does not
    /// drain.
    ///
    /// `has_passed` says that the request may have overtaken others that have waited longer. A
    /// short wait then does not show that the queue has drained.
    #[inline]
    pub(crate) fn mark(
        &mut self,
        now: Instant,
        request: &RequestHead,
        queued: Instant,
        has_passed: bool,
    ) -> Mark {
        // As in CoDel, a queue that has been empty does not stand, even if no request has met it
        // so.
        if std::mem::take(&mut self.has_caught_up)
            && now.since(queued) <= TARGET_DELAY
            && !has_passed
        {
            self.queue = StandingQueue::default();
        }
        let wait = now.since(queued) + self.wait(now);
        if has_passed && wait <= TARGET_DELAY {
            return Mark::NONE;
        }
        Mark::of(
            self.queue
                .observe(now, wait)
                .filter(|_| self.has_its_share(request.key, request.operations().into())),
        )
    }

    /// Returns whether the requests of the client credential `key` should get congestion marks,
    /// which tell a client to slow down. First adds `operations`, which met a standing queue, to
    /// that credential's count. The result is true if this count is at least half the mean over all
    /// credentials.
    ///
    /// Without this rule, one client could ignore its marks while the others slow down until they
    /// send nothing.
    fn has_its_share(&mut self, key: u32, operations: u32) -> bool {
        let (counts, total) = &mut self.shares;
        if *total >= SHARES_OVER {
            counts.values_mut().for_each(|count| *count /= 2);
            counts.retain(|_, count| *count > 0);
            *total = counts.values().sum();
        }
        *total += operations;
        let count = *counts
            .entry(key)
            .and_modify(|count| *count += operations)
            .or_insert(operations);
        2 * count * counts.len() as u32 >= *total
    }

    /// Number of unfinished batches with a request that this node must answer.
    pub(super) fn len(&self) -> usize {
        self.rounds.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    #[test]
    fn a_few_long_requests_are_no_queue() {
        let mut backlog = Backlog::new(&Parts::new(|config| config.workers = 2).config);
        for (index, requests) in [(5, 5), (11, 6)] {
            backlog.add(requests);
            backlog.end_round(at(index), Some(index), 0);
        }
        assert_eq!(backlog.wait(at(50)), Duration::ZERO);
        backlog.add(1);
        assert_eq!(backlog.wait(at(50)), Duration::from_millis(45));
        backlog.applied(at(50), 5);
        assert_eq!(backlog.wait(at(50)), Duration::ZERO);
    }

    #[test]
    fn direct_reads_form_a_queue_without_any_entry() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.end_round(at(5), None, BUSY);
        backlog.reads_executed(at(10), BUSY - 1);
        assert_eq!(backlog.wait(at(50)), Duration::from_millis(45));
        backlog.reads_executed(at(50), BUSY);
        assert_eq!(backlog.wait(at(50)), Duration::ZERO);
    }

    /// A halted applier reports reads, but no entries.
    #[test]
    fn a_finished_read_ends_the_batches_before_it() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.end_round(at(1), Some(1), 0);
        backlog.end_round(at(2), Some(1), 1);
        backlog.end_round(at(3), Some(2), 0);
        backlog.reads_executed(at(4), 1);
        assert_eq!(backlog.len(), 1);
    }

    #[test]
    fn the_requests_whose_keys_are_read_ahead_are_no_queue() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.set_cold(true);
        backlog.add(BUSY + BUSY_WHILE_COLD - 1);
        backlog.end_round(at(5), Some(5), 0);
        assert_eq!(backlog.wait(at(50)), Duration::ZERO);
        backlog.add(1);
        assert_eq!(backlog.wait(at(50)), Duration::from_millis(45));
    }

    #[test]
    fn the_capacity_follows_a_slow_service_and_not_one_pause() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        let mut now = 0;
        let mut capacity_after = |(index, millis)| {
            backlog.add(50);
            backlog.end_round(at(now), Some(index), 0);
            now += millis;
            backlog.applied(at(now), index);
            backlog.capacity(Duration::from_millis(50))
        };
        let capacities: Vec<_> = (1..)
            .zip([1000, 1, 100, 100, 100, 100, 1000, 1000])
            .map(&mut capacity_after)
            .collect();
        assert_eq!(
            capacities,
            [1000, 2500, 384, 87, 25, 25, 6, CAPACITY_MIN as usize]
        );
    }

    #[test]
    fn a_key_with_less_than_half_of_its_share_is_not_marked() {
        for (period, marked) in [(10, 0), (3, 1000)] {
            let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
            backlog.queue.observe(START, Duration::MAX);
            let mut is_marked = |key| {
                backlog.mark(
                    at(100),
                    &RequestHead {
                        key,
                        ..RequestHead::NONE
                    },
                    START,
                    false,
                ) != Mark::NONE
            };
            let rounds = (0..1000).filter(|_| (1..period).all(|_| is_marked(1)) && is_marked(2));
            assert_eq!(rounds.count(), marked);
        }
    }

    #[test]
    fn a_service_that_catches_up_between_two_requests_has_no_standing_queue() {
        for (applied, is_marked) in [(1, true), (2, false)] {
            let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
            let order = |backlog: &mut Backlog, index, now| {
                backlog.add(BUSY);
                backlog.end_round(at(now), Some(index), 0);
                backlog.mark(at(now + 5), &RequestHead::NONE, at(now + 5), false) != Mark::NONE
            };
            assert!(!order(&mut backlog, 1, 0) && !order(&mut backlog, 2, 5));
            backlog.applied(at(50), applied);
            assert_eq!(order(&mut backlog, 3, 60), is_marked);
        }
    }

    #[test]
    fn a_request_that_has_passed_the_queue_is_not_marked_and_does_not_end_the_marks() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        let mut is_marked = |now, wait, has_passed| {
            backlog.mark(at(now), &RequestHead::NONE, at(now - wait), has_passed) != Mark::NONE
        };
        assert!(!is_marked(10, 5, false) && is_marked(30, 5, false));
        assert!(!is_marked(31, 0, true) && is_marked(32, 5, true));
        assert!(!is_marked(33, 0, false) && !is_marked(34, 5, false));
    }
}
