//! Measures how long work waits on this node, and detects overload and stalls
//! (docs/internals/protocol/flow-control.md).
//!
//! The waits steer direct reads (docs/internals/protocol/normal-case.md#direct-reads) and the
//! choice of repliers. Overload and stalls only inform operators: clients react to the marks of
//! single requests.
//!
//! Time is cut into periods of 250 ms. A period counts if the leader has executed entries, and has
//! marked or refused requests, or if clients have reported that they hold operations back. It
//! counts half if clients have only reported a full link. The group is overloaded when three of the
//! last eight periods count, so one burst or pause is no overload. Half as many keep that verdict,
//! because clients drain the queues from time to time. Slow disks stall for seconds, and the
//! periods of such a stall are not among the eight.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::Mark;

use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::message::AppendAck;
use crate::node::output::Counters;
use crate::node::output::status::Waits;

/// Length of the periods in which evidence of overload is collected.
const PERIOD: Duration = Duration::from_millis(250);
/// Number of recent periods whose evidence counts for the overload verdict. Periods in which a disk
/// stalled are kept in addition.
const PERIODS_KEPT: u32 = 8;
/// Points that one measurement period adds to the overload score if it showed congestion.
/// Congestion means that requests met a standing queue, were refused, or were held back by clients.
/// A short burst of load spans at most two periods, so it adds these points at most twice.
const WEIGHT_OF_MARKS: u32 = 2;
/// Points that a measurement period adds to the overload score if clients reported a congested link
/// during it. A client repeats its report for a second, so a short burst of congestion scores in at
/// most five periods.
const WEIGHT_OF_REPORTS: u32 = 1;
/// Score at which the cluster counts as overloaded. Each recent measurement period with signs of
/// overload adds its weight to the score. The cluster stays overloaded while the score is at least
/// half of this.
const WEIGHT_MIN: u32 = 6;
/// Minimum number of congestion signals in one measurement period that can indicate overload; fewer
/// may be chance. The minimum applies separately to requests that were marked or refused, and to
/// clients' reports of a congested link.
const REQUESTS_MIN: u64 = 4;
/// Minimum percentage of requests that must be refused or marked as congested for a measurement
/// period to indicate overload. Clients slow down after the first congestion marks and the queue
/// drains, so even under overload most requests are not marked.
const SLOWED_PERCENT: u64 = 1;
/// Minimum percentage of requests that must carry a client's congestion report before such reports
/// indicate overload. A client reports that its link is congested, or that it had to wait before
/// sending. The threshold exists because one client behind its own slow link does not mean that a
/// busy group is overloaded.
const REPORTS_PERCENT: u64 = 10;
/// Minimum wait that counts as a stall. Usual CPU limits pause a process for under 100 ms.
const STALL: Duration = Duration::from_millis(125);
/// Maximum number of past measurement periods that overload detection keeps, including those in
/// which a disk stalled. A longer stall is a failure, not overload.
const PERIODS_MAX: usize = 32;
/// Number of received datagrams over which this node averages the queueing delay at its socket. It
/// reports that moving average to clients as its load.
const MARKS_OVER: u32 = 32;

/// Measures how long requests and entries wait on this node, and decides from the last periods
/// whether the group is overloaded.
#[derive(Debug)]
pub(crate) struct Load {
    period: Period,
    /// Measures how long entries take from being appended to the log until they are persisted.
    disk: Stage,
    /// Times entries from the moment when the applier gets them until they are executed.
    service: Stage,
    /// Mean time for which entries wait for the applier; see [`Self::service_wait`].
    service_wait: Duration,
    /// Moving average of the time that datagrams wait in this node's sockets. Each sample is a
    /// six-bit code for the delay, not a duration. The field holds the average code multiplied by
    /// [`MARKS_OVER`].
    marks: u32,
    /// When this node last read a datagram and added its waiting time in the socket to the moving
    /// average `marks`.
    read_at: Instant,
    /// Since when work has been waiting without any being executed.
    stalled_since: Option<Instant>,
    /// The waits of the last period.
    waits: Waits,
    /// The signs of overload from each of the recent measurement periods, oldest first.
    past: VecDeque<Evidence>,
    is_overloaded: bool,
}

/// Input to the overload detection: how far a node has come in executing log entries, and how many
/// requests still wait for an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// Highest index that this node has to execute, whether it is committed yet or not.
    pub(crate) last: LogIndex,
    /// Highest index that the applier was given.
    pub(crate) dispatched: LogIndex,
    /// Highest index that the applier has executed.
    pub(crate) applied: LogIndex,
    /// Number of requests that wait for this node to give them a log entry. `Some` only on a
    /// leader, or on a node that runs without replication.
    pub(crate) pending: Option<usize>,
}

/// The measurements of the current period, from which overload is judged.
#[derive(Debug, Default)]
struct Period {
    end: Instant,
    /// Index of the last applied log entry at the start of this measurement period. The field
    /// `counts` holds the request counters from the same moment.
    applied: LogIndex,
    counts: Counts,
    socket: Mean,
}

/// Numbers of client requests since the node's start: those received, and those affected by each
/// kind of backpressure. They serve to detect overload.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    received: u64,
    slowed: u64,
    over_full_link: u64,
    held: u64,
}

impl Counts {
    fn of(counters: &Counters) -> Self {
        let refused = counters.requests_refused_full
            + counters.requests_refused_waited_too_long
            + counters.requests_refused_given_up;
        Self {
            received: counters.requests_received + counters.direct_reads_received,
            slowed: counters.requests_marked + refused,
            over_full_link: counters.requests_over_full_link,
            held: counters.requests_held_by_client,
        }
    }
}

/// The contribution of one period to the detection of overload.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    weight: u32,
    /// Whether work was waiting, and none was executed in the period.
    is_stall: bool,
}

impl Load {
    /// Creates the load measurement for a node that has seen no request yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            period: Period {
                end: now + PERIOD,
                ..Period::default()
            },
            disk: Stage::default(),
            service: Stage::default(),
            service_wait: Duration::ZERO,
            marks: 0,
            read_at: Instant::FAR_FUTURE,
            stalled_since: None,
            waits: Waits::default(),
            past: VecDeque::new(),
            is_overloaded: false,
        }
    }

    /// Records that a client's datagram spent `wait` in the socket's receive queue. If `is_load` is
    /// true, the wait also counts towards the load that this node reports to clients.
    #[inline]
    pub(crate) fn note_socket_wait(&mut self, now: Instant, wait: Duration, is_load: bool) {
        self.period.socket.add(wait);
        if is_load {
            // The first datagram of a batch has only waited for this thread to wake up.
            let is_queued = std::mem::replace(&mut self.read_at, now) == now;
            let mark = Mark::of(is_queued.then_some(wait)).to_bits();
            self.marks = self.marks - self.marks / MARKS_OVER + u32::from(mark);
        }
    }

    /// Returns the load that this node reports to clients: the geometric mean of the times for
    /// which datagrams have recently waited in its sockets. One long pause of the process hardly
    /// changes this mean.
    pub(crate) fn stated(&self) -> Mark {
        Mark::from_bits((self.marks / MARKS_OVER) as u8)
    }

    /// Records that the applier finished the entries up to `index` at the time `at`.
    pub(crate) fn note_applied(&mut self, at: Instant, index: LogIndex) {
        self.service.leave(at, index);
        self.stalled_since = None;
    }

    /// Mean time for which entries have waited for the applier, in the last period that had any.
    pub(crate) fn service_wait(&self) -> Duration {
        self.service_wait
    }

    /// Writes the waits for this node's disk and service into its reply to a heartbeat.
    pub(crate) fn state_waits(&self, ack: &mut AppendAck) {
        ack.disk_wait_us = self.waits.disk_us;
        ack.service_wait_us = micros(self.service_wait);
    }

    /// Measures how long entries take to be persisted and executed, and checks for overload when a
    /// period has ended. The node calls this after each batch of inputs.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        at: Progress,
        raft: &Consensus,
        counters: &Counters,
    ) {
        self.disk.observe(now, raft.log().last(), raft.persisted());
        self.service.observe(now, at.dispatched, at.applied);

        let has_work = at.last > at.applied || at.pending > Some(0);
        if !has_work {
            self.stalled_since = None;
        } else if self.stalled_since.is_none() {
            self.stalled_since = Some(now);
        }

        if now >= self.period.end {
            self.end_period(now, at, Counts::of(counters));
        }
    }

    /// Returns how long work has been waiting without any being executed. Zero on an idle node.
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

    /// Whether the past periods still count. An unreplicated node ends none while it is idle.
    fn is_recent(&self, now: Instant) -> bool {
        now.since(self.period.end) < PERIOD * PERIODS_KEPT
    }

    #[cold]
    fn end_period(&mut self, now: Instant, at: Progress, counts: Counts) {
        if at.pending.is_none() || !self.is_recent(now) {
            self.past.clear();
        }
        let next = Period {
            end: now + PERIOD,
            applied: at.applied,
            counts,
            ..Period::default()
        };
        let period = std::mem::replace(&mut self.period, next);
        // The many short waits after a stall of the disk would hide it in the mean. A stall of the
        // whole process shows in the socket too.
        let longest = self.disk.longest(now);
        let mean = self.disk.take(now);
        let has_stalled = longest >= STALL.max(period.socket.longest * 2);
        let disk = if has_stalled { longest } else { mean };
        let service = self.service.take(now);
        self.waits = Waits {
            socket_us: micros(period.socket.get()),
            disk_us: micros(disk),
            service_us: micros(service),
        };
        self.service_wait = if service.is_zero() && at.applied == period.applied {
            self.service_wait
        } else {
            service
        };

        let received = counts.received - period.counts.received;
        let frequent = |count: u64, least, percent| {
            if count >= least && count * 100 >= received * percent {
                count
            } else {
                0
            }
        };
        let slowed = frequent(
            counts.slowed - period.counts.slowed,
            REQUESTS_MIN,
            SLOWED_PERCENT,
        );
        let over_full_link = counts.over_full_link - period.counts.over_full_link;
        // A long wait in a client is no chance, and a narrow link passes few long requests.
        let held = frequent(counts.held - period.counts.held, 1, REPORTS_PERCENT);
        // A group that executes nothing has failed, however many requests it refuses.
        let executes = at.applied != period.applied;
        let weight = if at.pending.is_none() || !executes {
            0
        } else if slowed + held > 0 {
            WEIGHT_OF_MARKS
        } else {
            WEIGHT_OF_REPORTS
                * u32::from(frequent(over_full_link, REQUESTS_MIN, REPORTS_PERCENT) > 0)
        };
        self.keep(Evidence {
            weight,
            is_stall: !executes && self.stalled_for(now) >= STALL,
        });
    }

    /// Adds a finished period to the recent ones, and decides again whether the group is
    /// overloaded.
    fn keep(&mut self, period: Evidence) {
        self.past.push_back(period);
        while self.past.len() > PERIODS_MAX
            || self.past.iter().filter(|period| !period.is_stall).count() > PERIODS_KEPT as usize
        {
            self.past.pop_front();
        }

        let weight: u32 = self.past.iter().map(|period| period.weight).sum();
        let needed = if self.is_overloaded {
            WEIGHT_MIN / 2
        } else {
            WEIGHT_MIN
        };
        self.is_overloaded = weight >= needed;
    }
}

fn micros(wait: Duration) -> u32 {
    u32::try_from(wait.as_micros()).unwrap_or(u32::MAX)
}

/// Measures how long entries take for one stage: persisting or executing. It times only one entry
/// at a time, so its cost does not grow with their number.
#[derive(Debug, Default)]
struct Stage {
    /// Index of the one log entry whose wait is being measured, and the time at which it began to
    /// wait to be persisted, committed or executed.
    timed: Option<(LogIndex, Instant)>,
    waits: Mean,
}

impl Stage {
    /// Notes the highest log indexes that have entered and left the timed stage: persisting or
    /// executing.
    #[inline]
    fn observe(&mut self, now: Instant, entered: LogIndex, left: LogIndex) {
        // Another leader may have removed the entry.
        self.leave(now, if entered <= left { LogIndex::MAX } else { left });
        if entered > left && self.timed.is_none() {
            self.timed = Some((entered, now));
        }
    }

    /// Notes that the log entries up to index `left` have passed this stage, which is persisting or
    /// executing. If the entry that is being timed is among them, records how long it took.
    #[inline]
    fn leave(&mut self, now: Instant, left: LogIndex) {
        if let Some((_, since)) = self.timed.take_if(|(index, _)| *index <= left) {
            self.waits.add(now.since(since));
        }
    }

    /// Returns the longest time that a sampled log entry has spent in this stage (persisting or
    /// executing) since the last [`take`](Self::take). An entry that is still in the stage counts
    /// too.
    fn longest(&self, now: Instant) -> Duration {
        self.timed
            .map_or(Duration::ZERO, |(_, since)| now.since(since))
            .max(self.waits.longest)
    }

    /// Returns the mean time that log entries have spent in this stage (persisting or executing)
    /// since the last call. If none has left the stage, returns how long the entry that is being
    /// timed has waited so far.
    fn take(&mut self, now: Instant) -> Duration {
        match (std::mem::take(&mut self.waits), self.timed) {
            (Mean { count: 0, .. }, Some((_, since))) => now.since(since),
            (waits, _) => waits.get(),
        }
    }
}

/// The mean and the maximum of a series of durations.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    sum_ns: u64,
    count: u64,
    longest: Duration,
}

impl Mean {
    #[inline]
    fn add(&mut self, time: Duration) {
        self.sum_ns = self.sum_ns.saturating_add(time.as_nanos() as u64);
        self.count += 1;
        self.longest = self.longest.max(time);
    }

    /// Returns the mean of the recorded durations, or zero if none was recorded.
    fn get(self) -> Duration {
        Duration::from_nanos(self.sum_ns / self.count.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Lets a leader receive 1000 requests in each of some periods, of which `count` counts some.
    /// Returns the verdict after each period.
    fn verdicts(periods: u64, executes: bool, count: impl Fn(u64, &mut Counters)) -> Vec<bool> {
        let (parts, _) = Parts::leading(|_| {});
        let mut counters = Counters::default();
        let mut load = Load::new(START);
        let verdict = |period| {
            let now = at(250 * period);
            let applied = if executes { period } else { 0 };
            counters.requests_received += 1000;
            count(period, &mut counters);
            let progress = Progress {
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
            [200, 1, 1, 2]
                .into_iter()
                .for_each(|millis| load.disk.waits.add(Duration::from_millis(millis)));
            load.note_socket_wait(Instant::ZERO, Duration::from_millis(socket), false);
            let progress = Progress {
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
            let progress = Progress {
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
        load.note_applied(at(9500), 6);
        assert_eq!(stalled_ms(&mut load, 9500, 9, 6, 0), 0);
        assert_eq!(stalled_ms(&mut load, 9700, 9, 6, 0), 200);
    }
}
