//! Measures how long work waits on this node, and detects overload and stalls.
//!
//! The measured waiting times influence which nodes serve direct reads and reply to requests.
//! Overload and stalls are only reported to operators, because clients already react to the
//! congestion marks on individual requests.
//!
//! Time is divided into periods, and each period gets a congestion score. Overload begins when the
//! last eight scores add up to three fully congested periods, so a single burst can't trigger it.
//! It ends only when the sum falls below half of that threshold, because even an overloaded node's
//! queues drain now and then. Periods in which the node is stalled don't count towards the eight,
//! since a slow disk can stall for seconds.
//!
//! See docs/internals/protocol/flow-control.md.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::Mark;

use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::message::AppendAck;
use crate::node::output::Counters;
use crate::node::output::status::Waits;

const PERIOD: Duration = Duration::from_millis(250);
const SCORED_PERIODS: u32 = 8;
/// Score of a period with marked, rejected or held-back requests. A short burst spans at most two
/// periods.
const BACKPRESSURE_SCORE: u32 = 2;
/// Score of a period with reports of a full link. Clients repeat these for a second, so a short
/// burst scores in at most five periods.
const FULL_LINK_SCORE: u32 = 1;
const OVERLOAD_SCORE: u32 = 6;
/// Fewer marks or link reports than this in a period may be chance.
const REQUESTS_MIN: u64 = 4;
/// Minimum share of marked or rejected requests. Clients back off after the first marks, so even
/// under overload most requests are unmarked.
const SLOWED_PERCENT: u64 = 1;
/// Minimum share of requests with a client's congestion report, so that one client on a slow link
/// doesn't make a busy group look overloaded.
const REPORTS_PERCENT: u64 = 10;
/// Minimum wait that counts as a stall. Typical CPU limits pause a process for under 100 ms.
const STALL_THRESHOLD: Duration = Duration::from_millis(125);
/// Limit on periods kept, including stalled ones. A longer stall is a failure, not overload.
const PERIODS_MAX: usize = 32;
const MARK_WINDOW: u32 = 32;

#[derive(Debug)]
pub(crate) struct Load {
    period: Period,
    /// From append until persisted.
    disk: Stage,
    /// From dispatch until executed.
    service: Stage,
    service_wait: Duration,
    /// Moving average of the socket delay as a six-bit [`Mark`], scaled by [`MARK_WINDOW`].
    scaled_mark_average: u32,
    last_read_at: Instant,
    stalled_since: Option<Instant>,
    waits: Waits,
    history: VecDeque<PeriodSummary>,
    is_overloaded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ExecutionCursors {
    /// Highest index to execute, committed or not.
    pub(crate) last: LogIndex,
    pub(crate) dispatched: LogIndex,
    pub(crate) applied: LogIndex,
    /// Requests waiting to be ordered. `None` unless the node leads or is unreplicated.
    pub(crate) pending: Option<usize>,
}

#[derive(Debug, Default)]
struct Period {
    end: Instant,
    applied_at_start: LogIndex,
    counts_at_start: Counts,
    socket_waits: WaitStats,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    received: u64,
    slowed: u64,
    over_full_link: u64,
    held: u64,
}

impl Counts {
    fn from_counters(counters: &Counters) -> Self {
        let refused = counters.requests_refused_full
            + counters.requests_refused_waited_too_long
            + counters.requests_refused_abandoned;
        Self {
            received: counters.requests_received + counters.direct_reads_received,
            slowed: counters.requests_marked + refused,
            over_full_link: counters.requests_over_full_link,
            held: counters.requests_held_by_client,
        }
    }

    fn score_since(self, start: Self) -> u32 {
        let received = self.received - start.received;
        let slowed = self.slowed - start.slowed;
        let held = self.held - start.held;
        let over_full_link = self.over_full_link - start.over_full_link;
        let is_frequent =
            |count: u64, min: u64, percent: u64| count >= min && count * 100 >= received * percent;

        // A single held request counts, because a long wait in a client is never chance, and a
        // narrow link carries only a few large requests.
        if is_frequent(slowed, REQUESTS_MIN, SLOWED_PERCENT)
            || is_frequent(held, 1, REPORTS_PERCENT)
        {
            BACKPRESSURE_SCORE
        } else if is_frequent(over_full_link, REQUESTS_MIN, REPORTS_PERCENT) {
            FULL_LINK_SCORE
        } else {
            0
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct PeriodSummary {
    score: u32,
    /// Whether work was waiting but none was executed.
    is_stall: bool,
}

impl Load {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            period: Period {
                end: now + PERIOD,
                ..Period::default()
            },
            disk: Stage::default(),
            service: Stage::default(),
            service_wait: Duration::ZERO,
            scaled_mark_average: 0,
            last_read_at: Instant::FAR_FUTURE,
            stalled_since: None,
            waits: Waits::default(),
            history: VecDeque::new(),
            is_overloaded: false,
        }
    }

    /// If `is_load`, the wait also affects [`Self::reported_load`].
    #[inline]
    pub(crate) fn record_socket_wait(&mut self, now: Instant, wait: Duration, is_load: bool) {
        self.period.socket_waits.add(wait);
        if is_load {
            // The first datagram of a batch only waited for this thread to wake up.
            let is_queued = self.last_read_at == now;
            self.last_read_at = now;

            let mark = if is_queued {
                Mark::of(Some(wait))
            } else {
                Mark::NONE
            };
            self.scaled_mark_average = self.scaled_mark_average
                - self.scaled_mark_average / MARK_WINDOW
                + u32::from(mark.to_bits());
        }
    }

    /// Returns the load to report to clients: the geometric mean of recent socket waits, which one
    /// long pause hardly changes.
    pub(crate) fn reported_load(&self) -> Mark {
        Mark::from_bits((self.scaled_mark_average / MARK_WINDOW) as u8)
    }

    pub(crate) fn record_applied(&mut self, applied_at: Instant, index: LogIndex) {
        self.service.finish_sample(applied_at, index);
        self.stalled_since = None;
    }

    /// Mean wait for the applier, in the last period that had any entries.
    pub(crate) fn service_wait(&self) -> Duration {
        self.service_wait
    }

    pub(crate) fn report_waits(&self, ack: &mut AppendAck) {
        ack.disk_wait_us = self.waits.disk_us;
        ack.service_wait_us = micros(self.service_wait);
    }

    /// Samples the waits after a batch of inputs, and ends the period when due. Returns whether it
    /// did.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        progress: ExecutionCursors,
        raft: &Consensus,
        counters: &Counters,
    ) -> bool {
        self.disk.observe(now, raft.log().last(), raft.persisted());
        self.service
            .observe(now, progress.dispatched, progress.applied);

        let has_work = progress.last > progress.applied || progress.pending > Some(0);
        if !has_work {
            self.stalled_since = None;
        } else if self.stalled_since.is_none() {
            self.stalled_since = Some(now);
        }

        let is_due = now >= self.period.end;
        if is_due {
            self.end_period(now, progress, Counts::from_counters(counters));
        }
        is_due
    }

    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled_since
            .map_or(Duration::ZERO, |since| now.since(since))
    }

    pub(crate) fn is_overloaded(&self, now: Instant) -> bool {
        self.is_overloaded && self.is_recent(now)
    }

    pub(crate) fn waits(&self, now: Instant) -> Waits {
        if self.is_recent(now) {
            self.waits
        } else {
            Waits::default()
        }
    }

    /// Whether the recorded periods are still relevant. They go stale on an idle unreplicated node,
    /// which never ends a period.
    fn is_recent(&self, now: Instant) -> bool {
        now.since(self.period.end) < PERIOD * SCORED_PERIODS
    }

    /// Publishes the waits of the current period, scores it for overload, and starts the next one.
    #[cold]
    fn end_period(&mut self, now: Instant, progress: ExecutionCursors, counts: Counts) {
        if progress.pending.is_none() || !self.is_recent(now) {
            self.history.clear();
        }

        let next = Period {
            end: now + PERIOD,
            applied_at_start: progress.applied,
            counts_at_start: counts,
            ..Period::default()
        };
        let period = std::mem::replace(&mut self.period, next);
        let has_executed = progress.applied != period.applied_at_start;

        // After a disk stall, report the longest wait, since the many short ones would hide it in
        // the mean. If the socket waited similarly long, the whole process stalled instead.
        let longest = self.disk.longest_wait(now);
        let mean = self.disk.take_mean_wait(now);
        let has_disk_stalled = longest >= STALL_THRESHOLD.max(period.socket_waits.longest * 2);
        let disk = if has_disk_stalled { longest } else { mean };

        let service = self.service.take_mean_wait(now);
        self.waits = Waits {
            socket_us: micros(period.socket_waits.mean()),
            disk_us: micros(disk),
            service_us: micros(service),
        };
        if has_executed || !service.is_zero() {
            self.service_wait = service;
        }

        // A group that executes nothing has failed, however many requests it rejects.
        let score = if progress.pending.is_some() && has_executed {
            counts.score_since(period.counts_at_start)
        } else {
            0
        };
        self.record_period(PeriodSummary {
            score,
            is_stall: !has_executed && self.stalled_for(now) >= STALL_THRESHOLD,
        });
    }

    /// Adds a finished period to the history, and updates the overload flag with hysteresis.
    fn record_period(&mut self, period: PeriodSummary) {
        self.history.push_back(period);
        while self.history.len() > PERIODS_MAX
            || self
                .history
                .iter()
                .filter(|period| !period.is_stall)
                .count()
                > SCORED_PERIODS as usize
        {
            self.history.pop_front();
        }

        let score: u32 = self.history.iter().map(|period| period.score).sum();
        let threshold = if self.is_overloaded {
            OVERLOAD_SCORE / 2
        } else {
            OVERLOAD_SCORE
        };
        self.is_overloaded = score >= threshold;
    }
}

fn micros(wait: Duration) -> u32 {
    u32::try_from(wait.as_micros()).unwrap_or(u32::MAX)
}

/// Times the persisting or executing of entries, sampling one at a time to keep the cost constant.
#[derive(Debug, Default)]
struct Stage {
    sample: Option<Sample>,
    waits: WaitStats,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    index: LogIndex,
    since: Instant,
}

impl Stage {
    #[inline]
    fn observe(&mut self, now: Instant, entered: LogIndex, left: LogIndex) {
        // An empty stage ends any sample, since another leader may have removed its entry.
        let is_empty = entered <= left;
        self.finish_sample(now, if is_empty { LogIndex::MAX } else { left });

        if !is_empty && self.sample.is_none() {
            self.sample = Some(Sample {
                index: entered,
                since: now,
            });
        }
    }

    #[inline]
    fn finish_sample(&mut self, now: Instant, left: LogIndex) {
        if let Some(sample) = self.sample.take_if(|sample| sample.index <= left) {
            self.waits.add(now.since(sample.since));
        }
    }

    /// Includes a wait that is still in progress.
    fn longest_wait(&self, now: Instant) -> Duration {
        self.sample
            .map_or(Duration::ZERO, |sample| now.since(sample.since))
            .max(self.waits.longest)
    }

    /// Returns the mean wait since the last call, or the current sample's wait if none has
    /// finished.
    fn take_mean_wait(&mut self, now: Instant) -> Duration {
        let waits = std::mem::take(&mut self.waits);
        match self.sample {
            Some(sample) if waits.count == 0 => now.since(sample.since),
            _ => waits.mean(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct WaitStats {
    sum_ns: u64,
    count: u64,
    longest: Duration,
}

impl WaitStats {
    #[inline]
    fn add(&mut self, time: Duration) {
        self.sum_ns = self.sum_ns.saturating_add(time.as_nanos() as u64);
        self.count += 1;
        self.longest = self.longest.max(time);
    }

    fn mean(self) -> Duration {
        Duration::from_nanos(self.sum_ns / self.count.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Runs a leader with 1,000 requests per period, letting `count` adjust the counters, and
    /// returns each period's verdict.
    fn verdicts(periods: u64, executes: bool, count: impl Fn(u64, &mut Counters)) -> Vec<bool> {
        let (parts, _) = Parts::leading(|_| {});
        let mut counters = Counters::default();
        let mut load = Load::new(START);
        let verdict = |period| {
            let now = at(250 * period);
            let applied = if executes { period } else { 0 };
            counters.requests_received += 1000;
            count(period, &mut counters);
            let progress = ExecutionCursors {
                last: applied,
                dispatched: applied,
                applied,
                pending: Some(0),
            };
            load.observe(now, progress, parts.replica.raft(), &counters);
            load.is_overloaded(now)
        };
        (1..=periods).map(verdict).collect()
    }

    #[test]
    fn three_periods_with_marks_in_two_seconds_are_an_overload() {
        let overloaded_after = |marked: &[u64]| {
            let all = verdicts(14, true, |period, counters| {
                counters.requests_marked += 10 * marked.contains(&period) as u64
            });
            (1..)
                .zip(all)
                .filter_map(|(period, verdict)| verdict.then_some(period))
                .collect::<Vec<u64>>()
        };
        assert_eq!(overloaded_after(&[1, 2, 9]), [0; 0]);
        assert_eq!(overloaded_after(&[2, 4, 7]), [7, 8, 9, 10, 11]);
    }

    #[test]
    fn rare_marks_and_a_few_full_links_are_no_overload() {
        let marked = |count| verdicts(3, true, |_, counters| counters.requests_marked += count)[2];
        assert_eq!([9, 10].map(marked), [false, true]);
        let reported = |count| {
            verdicts(6, true, |_, counters| {
                counters.requests_over_full_link += count
            })
        };
        assert_eq!(reported(99), [false; 6]);
        assert_eq!(reported(100)[4..], [false, true]);
    }

    #[test]
    fn clients_that_hold_operations_back_show_an_overload_without_any_queue() {
        let held = |count| verdicts(3, true, |_, all| all.requests_held_by_client += count)[2];
        assert_eq!([99, 100].map(held), [false, true]);
    }

    #[test]
    fn short_waits_do_not_hide_a_stall_of_the_disk_unless_the_whole_process_has_stalled() {
        let stated = |socket| {
            let mut load = Load::new(START);
            for millis in [200, 1, 1, 2] {
                load.disk.waits.add(Duration::from_millis(millis));
            }
            load.record_socket_wait(Instant::ZERO, Duration::from_millis(socket), false);
            let progress = ExecutionCursors {
                last: 0,
                dispatched: 0,
                applied: 0,
                pending: None,
            };
            load.end_period(at(250), progress, Counts::default());
            load.waits.disk_us / 1000
        };
        assert_eq!([100, 101].map(stated), [200, 51]);
    }

    #[test]
    fn a_leader_that_executes_nothing_is_not_overloaded() {
        let refusing = |executes| {
            verdicts(3, executes, |_, counters| {
                counters.requests_refused_full += 500
            })[2]
        };
        assert_eq!([false, true].map(refusing), [false, true]);
    }

    #[test]
    fn a_stall_lasts_from_the_arrival_of_work_until_any_progress() {
        let (parts, _) = Parts::leading(|_| {});
        let mut load = Load::new(START);
        let stalled_ms = |load: &mut Load, millis, last, applied, pending| {
            let progress = ExecutionCursors {
                last,
                dispatched: applied,
                applied,
                pending: Some(pending),
            };
            load.observe(
                at(millis),
                progress,
                parts.replica.raft(),
                &Counters::default(),
            );
            load.stalled_for(at(millis)).as_millis()
        };

        assert_eq!(stalled_ms(&mut load, 1000, 5, 5, 0), 0);
        assert_eq!(
            stalled_ms(&mut load, 9000, 5, 5, 1),
            0,
            "idle time is no stall"
        );
        assert_eq!(stalled_ms(&mut load, 9400, 9, 5, 0), 400);
        load.record_applied(at(9500), 6);
        assert_eq!(stalled_ms(&mut load, 9500, 9, 6, 0), 0);
        assert_eq!(stalled_ms(&mut load, 9700, 9, 6, 0), 200);
    }
}
