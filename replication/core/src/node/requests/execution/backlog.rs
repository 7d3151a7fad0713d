//! Decides which requests get congestion marks. See docs/internals/protocol/flow-control.md.
//!
//! A request waits in its socket, in the leader's queue, and behind the applier's work. That last
//! wait is still ahead when it's marked, so the wait of the oldest unanswered request stands in for
//! it.
//!
//! The backlog also measures the applier's *pace*, its time per request. Dispatched work can't be
//! dropped, so the node bounds it by duration.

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
const BUSY: u64 = 8;
/// Extra depth allowed while key lookups wait for the disk. The keys of many requests are then read
/// ahead at once, so `BUSY` alone would halve throughput.
const BUSY_WHILE_COLD: u64 = 256;

/// Total at which the per-key counts are halved, so that old traffic weighs less.
const SHARES_OVER: u32 = 512;

/// Requests that may always be in flight, however slow the service, plus two per worker.
const CAPACITY_MIN: u64 = 4;

/// Number of requests over which the pace is averaged.
const PACE_OVER: u64 = 32;

/// One round can raise the pace to at most `4 * pace + PACE_STEP` nanoseconds, so that a single
/// pause doesn't look like a slow service.
const PACE_STEP: u64 = 50_000;

/// Tracks dispatched requests and detects when they form a standing queue.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// Unfinished rounds with a request that we must answer, oldest first.
    rounds: VecDeque<Round>,
    /// Total requests dispatched.
    requests: u64,
    /// Value of `requests` at the start of the current round.
    before: u64,
    /// Direct reads among `requests`.
    reads: u64,
    reads_done: u64,
    busy: u64,
    /// See [`ApplyReport::is_cold`](crate::applier::ApplyReport::is_cold).
    is_cold: bool,
    capacity_min: u64,
    /// When the last completed round finished.
    executed_at: Instant,
    /// Value of `requests` at the end of that round.
    executed: u64,
    /// Estimated nanoseconds per request. Too low if the applier is often idle.
    pace: u64,
    queue: StandingQueue,
    /// Whether the applier has drained since the last call to `mark`.
    has_caught_up: bool,
    /// Recent operations that met a standing queue, by client key.
    shares: BTreeMap<u32, u32>,
    shares_total: u32,
}

/// One batch of dispatched work, covering the request numbers `before..until`.
#[derive(Clone, Copy, Debug)]
struct Round {
    at: Instant,
    end: End,
    before: u64,
    until: u64,
}

/// The last item of work in a round.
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
            executed_at: Instant::ZERO,
            executed: 0,
            pace: 0,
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
        self.requests += requests;
    }

    /// Ends a round of entries followed by `reads` direct reads.
    ///
    /// `answered` is the last unapplied entry that we must answer. A round with no new such entry
    /// and no reads isn't measured, because its execution may be deferred.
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
        self.rounds.iter().rev().find_map(|round| match round.end {
            End::Entry(index) => Some(index),
            End::Read(_) => None,
        })
    }

    #[inline]
    pub(super) fn applied(&mut self, now: Instant, index: LogIndex) {
        self.remove_complete(now, End::Entry(index));
    }

    pub(super) fn reads_executed(&mut self, now: Instant, last: u64) {
        self.reads_done = self.reads_done.max(last);
        self.remove_complete(now, End::Read(last));
    }

    pub(super) fn reads_left(&self) -> u64 {
        self.reads.saturating_sub(self.reads_done)
    }

    /// Removes the rounds that are complete now that the applier has `reached` this work, and
    /// updates the pace.
    #[inline]
    fn remove_complete(&mut self, now: Instant, reached: End) {
        let mut complete = 0;
        for (position, round) in self.rounds.iter().enumerate() {
            let is_complete = match (round.end, reached) {
                (End::Entry(end), End::Entry(done)) | (End::Read(end), End::Read(done)) => {
                    end <= done
                }
                _ => continue,
            };
            if !is_complete {
                break;
            }
            complete = position + 1;
        }
        if complete == 0 {
            return;
        }

        let started = self.executed_at.max(self.rounds[0].at);
        let before = self.executed;
        self.executed_at = now;
        self.executed = self.rounds[complete - 1].until;
        for _ in 0..complete {
            self.rounds.pop_front();
        }
        self.has_caught_up |= self.rounds.is_empty();

        let count = self.executed - before;
        let elapsed = now.as_nanos().saturating_sub(started.as_nanos());
        let mean = (self.pace * PACE_OVER.saturating_sub(count) + elapsed) / count.max(PACE_OVER);
        if count > 0 {
            self.pace = mean.min(4 * self.pace + PACE_STEP);
        }
    }

    /// Estimates how many requests the applier can execute within `time`.
    #[inline]
    pub(crate) fn capacity(&self, time: Duration) -> usize {
        let time = time.as_nanos() as u64;
        usize::try_from((time / self.pace.max(1)).max(self.capacity_min)).unwrap_or(usize::MAX)
    }

    /// Returns the time to allow for `requests` queued requests: twice the estimate, since
    /// execution times vary.
    #[inline]
    pub(crate) fn time_needed(&self, requests: u64) -> Duration {
        if requests < self.capacity_min {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.pace.saturating_mul(2 * requests))
    }

    /// Returns how long the oldest unanswered request has waited, or zero if the queue is too
    /// shallow to be congestion.
    #[inline]
    pub(crate) fn wait(&self, now: Instant) -> Duration {
        let Some(oldest) = self.rounds.front() else {
            return Duration::ZERO;
        };
        let busy = self.busy + if self.is_cold { BUSY_WHILE_COLD } else { 0 };
        if self.requests - oldest.before < busy {
            return Duration::ZERO;
        }

        now.since(oldest.at)
    }

    /// Returns the congestion mark for `request`, which has waited here since `queued`.
    ///
    /// If it may have overtaken older requests, a short wait doesn't prove that the queue has
    /// drained.
    #[inline]
    pub(crate) fn mark(
        &mut self,
        now: Instant,
        request: &RequestHead,
        queued: Instant,
        may_have_overtaken: bool,
    ) -> Mark {
        // As in CoDel, a queue that has drained isn't standing, even if no request saw it empty.
        if std::mem::take(&mut self.has_caught_up)
            && now.since(queued) <= TARGET_DELAY
            && !may_have_overtaken
        {
            self.queue = StandingQueue::default();
        }
        let wait = now.since(queued) + self.wait(now);
        if may_have_overtaken && wait <= TARGET_DELAY {
            return Mark::NONE;
        }

        match self.queue.observe(now, wait) {
            Some(delay) if self.count_against_share(request.key, request.operations().into()) => {
                Mark::of(Some(delay))
            }
            _ => Mark::of(None),
        }
    }

    /// Adds `operations` to the count for `key`, and returns whether that is at least half the
    /// mean.
    ///
    /// Only such keys are marked. Otherwise one client could ignore its marks while the others back
    /// off to nothing.
    fn count_against_share(&mut self, key: u32, operations: u32) -> bool {
        if self.shares_total >= SHARES_OVER {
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
