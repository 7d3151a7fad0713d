//! Decides which requests get a congestion *mark*, which tells the client to slow down. See
//! docs/internals/protocol/flow-control.md.
//!
//! A request waits in three places: in the socket, in the leader's queue, and in front of the
//! applier, which executes it. The mark has to be chosen before the wait for the applier begins, so
//! that wait is estimated from the oldest unanswered request.
//!
//! Work can't be dropped once it has been handed to the applier. The backlog therefore also
//! measures the applier's *pace*, or time per request, so that the node can limit how much it hands
//! over.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::{StandingQueue, TARGET_DELAY};
use r2p2::wire::Mark;

use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::log::entry::RequestHead;

/// Queue depth needed just to keep the applier busy, plus two per worker. Anything less isn't
/// congestion, however slow the requests.
const BUSY_DEPTH: u64 = 8;
/// Extra depth allowed while key lookups wait for the disk. Reading ahead needs many queued
/// requests, and without this allowance throughput would halve.
const COLD_EXTRA_DEPTH: u64 = 256;

/// Total at which the per-key counts are halved, so that old traffic weighs less.
const SHARES_DECAY_TOTAL: u32 = 512;

/// Requests that may always be in flight, however slow the service, plus two per worker.
const CAPACITY_MIN: u64 = 4;

const PACE_WINDOW: u64 = 32;

/// One round can raise the pace by at most this factor plus [`PACE_STEP_NANOS`] nanoseconds, so
/// that a single pause doesn't look like a slow service.
const PACE_GROWTH_MAX: u64 = 4;
const PACE_STEP_NANOS: u64 = 50_000;

#[derive(Debug)]
pub(crate) struct Backlog {
    /// Unfinished rounds with a request that we must answer, oldest first.
    rounds: VecDeque<Round>,
    total_requests: u64,
    round_start: u64,
    total_reads: u64,
    reads_done: u64,
    busy_depth: u64,
    is_cold: bool,
    capacity_min: u64,
    executed_at: Instant,
    /// Number of requests up to the end of the last completed round.
    executed: u64,
    /// Estimated nanoseconds per request. Too low if the applier is often idle.
    pace_nanos: u64,
    queue: StandingQueue,
    has_caught_up: bool,
    /// Recent operations that met a standing queue, by client key.
    shares: BTreeMap<u64, u32>,
    shares_total: u32,
}

/// One batch of dispatched work, covering the request numbers `before..until`.
#[derive(Clone, Copy, Debug)]
struct Round {
    dispatched_at: Instant,
    end: RoundEnd,
    before: u64,
    until: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundEnd {
    Entry(LogIndex),
    Read(u64),
}

impl Backlog {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let busy = BUSY_DEPTH + 2 * config.workers as u64;
        Self {
            rounds: VecDeque::new(),
            total_requests: 0,
            round_start: 0,
            total_reads: 0,
            reads_done: 0,
            busy_depth: busy,
            is_cold: false,
            capacity_min: CAPACITY_MIN + 2 * config.workers as u64,
            executed_at: Instant::ZERO,
            executed: 0,
            pace_nanos: 0,
            queue: StandingQueue::default(),
            has_caught_up: false,
            shares: BTreeMap::new(),
            shares_total: 0,
        }
    }

    pub(crate) fn set_cold(&mut self, is_cold: bool) {
        self.is_cold = is_cold;
    }

    #[inline]
    pub(super) fn add(&mut self, requests: u64) {
        self.total_requests += requests;
    }

    /// Ends a round of entries followed by `reads` direct reads.
    ///
    /// `last_owed` is the last unapplied entry that we must answer. A round without a new reply or
    /// read isn't measured, because the applier may defer its execution.
    #[inline]
    pub(super) fn end_round(&mut self, now: Instant, last_owed: Option<LogIndex>, reads: u64) {
        self.total_requests += reads;
        self.total_reads += reads;
        let before = std::mem::replace(&mut self.round_start, self.total_requests);

        let end = match last_owed {
            _ if reads > 0 => RoundEnd::Read(self.total_reads),
            Some(index) if self.last_entry() < Some(index) => RoundEnd::Entry(index),
            _ => return,
        };
        self.rounds.push_back(Round {
            dispatched_at: now,
            end,
            before,
            until: self.total_requests,
        });
    }

    fn last_entry(&self) -> Option<LogIndex> {
        self.rounds.iter().rev().find_map(|round| match round.end {
            RoundEnd::Entry(index) => Some(index),
            RoundEnd::Read(_) => None,
        })
    }

    #[inline]
    pub(super) fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        self.remove_complete(now, RoundEnd::Entry(index));
    }

    pub(super) fn handle_reads_executed(&mut self, now: Instant, last: u64) {
        self.reads_done = self.reads_done.max(last);
        self.remove_complete(now, RoundEnd::Read(last));
    }

    pub(super) fn reads_left(&self) -> u64 {
        self.total_reads.saturating_sub(self.reads_done)
    }

    /// Removes the rounds that end at or before `progress`, and updates the pace.
    #[inline]
    fn remove_complete(&mut self, now: Instant, progress: RoundEnd) {
        let mut completed = 0;
        for (position, round) in self.rounds.iter().enumerate() {
            let is_complete = match (round.end, progress) {
                (RoundEnd::Entry(end), RoundEnd::Entry(done))
                | (RoundEnd::Read(end), RoundEnd::Read(done)) => end <= done,
                _ => continue,
            };
            if !is_complete {
                break;
            }
            completed = position + 1;
        }
        if completed == 0 {
            return;
        }

        let started_at = self.executed_at.max(self.rounds[0].dispatched_at);
        let executed_before = self.executed;
        self.executed_at = now;
        self.executed = self.rounds[completed - 1].until;
        for _ in 0..completed {
            self.rounds.pop_front();
        }
        self.has_caught_up |= self.rounds.is_empty();

        let count = self.executed - executed_before;
        if count == 0 {
            return;
        }

        // In this moving average, the old pace fills the part of the window that `count` leaves.
        let elapsed = now.as_nanos().saturating_sub(started_at.as_nanos());
        let old_weight = PACE_WINDOW.saturating_sub(count);
        let mean = (self.pace_nanos * old_weight + elapsed) / count.max(PACE_WINDOW);
        self.pace_nanos = mean.min(PACE_GROWTH_MAX * self.pace_nanos + PACE_STEP_NANOS);
    }

    #[inline]
    pub(crate) fn capacity(&self, time: Duration) -> usize {
        let requests = time.as_nanos() as u64 / self.pace_nanos.max(1);
        usize::try_from(requests.max(self.capacity_min)).unwrap_or(usize::MAX)
    }

    /// Returns the time to allow for `requests` queued requests: twice the estimate, since
    /// execution times vary.
    #[inline]
    pub(crate) fn time_needed(&self, requests: u64) -> Duration {
        if requests < self.capacity_min {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.pace_nanos.saturating_mul(2 * requests))
    }

    /// Returns how long the oldest unanswered request has waited, or zero if the queue is too
    /// shallow to be congestion.
    #[inline]
    pub(crate) fn oldest_wait(&self, now: Instant) -> Duration {
        let Some(oldest) = self.rounds.front() else {
            return Duration::ZERO;
        };
        let cold_allowance = if self.is_cold { COLD_EXTRA_DEPTH } else { 0 };
        let depth = self.total_requests - oldest.before;
        if depth < self.busy_depth + cold_allowance {
            return Duration::ZERO;
        }

        now.since(oldest.dispatched_at)
    }

    /// Returns the congestion mark for `request`.
    ///
    /// If `request` may have overtaken older ones, a short wait doesn't prove that the queue has
    /// drained.
    #[inline]
    pub(crate) fn mark(
        &mut self,
        now: Instant,
        request: &RequestHead,
        queued_at: Instant,
        may_have_overtaken: bool,
    ) -> Mark {
        let has_caught_up = std::mem::take(&mut self.has_caught_up);
        let waited = now.since(queued_at);
        // As in CoDel, a queue that has drained isn't standing, even if no request saw it empty.
        if has_caught_up && waited <= TARGET_DELAY && !may_have_overtaken {
            self.queue = StandingQueue::default();
        }

        let wait = waited + self.oldest_wait(now);
        if may_have_overtaken && wait <= TARGET_DELAY {
            return Mark::NONE;
        }

        match self.queue.observe(now, wait) {
            Some(delay) if self.charge_share(request.key, request.operations().into()) => {
                Mark::of(Some(delay))
            }
            _ => Mark::of(None),
        }
    }

    /// Charges `operations` to a client key, and returns whether it has used at least half the mean
    /// share.
    ///
    /// Only such keys are marked, or one client could ignore its marks while the others back off to
    /// nothing.
    fn charge_share(&mut self, key: u64, operations: u32) -> bool {
        if self.shares_total >= SHARES_DECAY_TOTAL {
            self.shares.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
            self.shares_total = self.shares.values().sum();
        }

        self.shares_total += operations;
        let count = self.shares.entry(key).or_default();
        *count += operations;
        2 * *count * self.shares.len() as u32 >= self.shares_total
    }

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
        assert_eq!(backlog.oldest_wait(at(50)), Duration::ZERO);
        backlog.add(1);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::from_millis(45));
        backlog.handle_applied(at(50), 5);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::ZERO);
    }

    #[test]
    fn direct_reads_form_a_queue_without_any_entry() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.end_round(at(5), None, BUSY_DEPTH);
        backlog.handle_reads_executed(at(10), BUSY_DEPTH - 1);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::from_millis(45));
        backlog.handle_reads_executed(at(50), BUSY_DEPTH);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::ZERO);
    }

    /// A halted applier reports reads, but no entries.
    #[test]
    fn a_finished_read_ends_the_batches_before_it() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.end_round(at(1), Some(1), 0);
        backlog.end_round(at(2), Some(1), 1);
        backlog.end_round(at(3), Some(2), 0);
        backlog.handle_reads_executed(at(4), 1);
        assert_eq!(backlog.len(), 1);
    }

    #[test]
    fn the_requests_whose_keys_are_read_ahead_are_no_queue() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        backlog.set_cold(true);
        backlog.add(BUSY_DEPTH + COLD_EXTRA_DEPTH - 1);
        backlog.end_round(at(5), Some(5), 0);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::ZERO);
        backlog.add(1);
        assert_eq!(backlog.oldest_wait(at(50)), Duration::from_millis(45));
    }

    #[test]
    fn the_capacity_follows_a_slow_service_and_not_one_pause() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        let mut now = 0;
        let mut capacity_after = |(index, millis)| {
            backlog.add(50);
            backlog.end_round(at(now), Some(index), 0);
            now += millis;
            backlog.handle_applied(at(now), index);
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
                backlog.add(BUSY_DEPTH);
                backlog.end_round(at(now), Some(index), 0);
                backlog.mark(at(now + 5), &RequestHead::NONE, at(now + 5), false) != Mark::NONE
            };
            assert!(!order(&mut backlog, 1, 0) && !order(&mut backlog, 2, 5));
            backlog.handle_applied(at(50), applied);
            assert_eq!(order(&mut backlog, 3, 60), is_marked);
        }
    }

    #[test]
    fn a_request_that_has_passed_the_queue_is_not_marked_and_does_not_end_the_marks() {
        let mut backlog = Backlog::new(&Parts::new(|_| {}).config);
        let mut is_marked = |now, wait, may_have_overtaken| {
            backlog.mark(
                at(now),
                &RequestHead::NONE,
                at(now - wait),
                may_have_overtaken,
            ) != Mark::NONE
        };
        assert!(!is_marked(10, 5, false) && is_marked(30, 5, false));
        assert!(!is_marked(31, 0, true) && is_marked(32, 5, true));
        assert!(!is_marked(33, 0, false) && !is_marked(34, 5, false));
    }
}
