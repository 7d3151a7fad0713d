//! Decides whether the group is overloaded, and which resource limits it (protocol.md §9).
//!
//! The part also measures the load that each reply states, by which clients spread their reads
//! (§5.8).
//!
//! The verdict only informs operators. Clients react to the marks of single requests, and an
//! overloaded node is as ready as any other.
//!
//! Time is cut into periods of 250 ms. A period counts if the leader has executed entries, and has
//! marked or refused requests, or if clients have reported that they hold operations back. It
//! counts half if clients have only reported a full link. The group is overloaded when three of the
//! last eight periods count, so one burst or pause is no overload. Half as many keep that verdict,
//! because clients drain the queues from time to time. Slow disks stall for seconds, and the
//! periods of such a stall are not among the eight.
//!
//! | evidence in the periods that count, and in stalls | bottleneck |
//! |---|---|
//! | No thread and no disk is late, and requests have no mark or report a queue in the network. | link |
//! | The leader orders requests at once. They wait in its socket or for its service. | processor |
//! | The wait of entries for one resource stands out. | that resource |
//! | anything else | unknown |
//!
//! The leader cannot see why an acknowledgement is late. So each follower states its own waits when
//! it answers a heartbeat, and only the rest of the time until the commit counts for the link. No
//! node measures a link itself. A thread that waits for a processor also sends late, which looks
//! like time in the network. So the link is named only if the waits for processors are much
//! shorter.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::TARGET_DELAY;
use r2p2::wire::Mark;

use super::output::Counters;
use super::status::Bottleneck;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::message::AppendAck;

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
/// Percentage of the received requests that counts as "most" when the leader looks for the
/// bottleneck. If no node is slow, it blames the network when most requests report a congested
/// link, unless most were also marked or refused.
const MOST_PERCENT: u64 = 50;
/// Minimum mean time that requests must wait for a resource, such as the disk, for that resource to
/// count as a cause of overload.
const NOTICEABLE: Duration = TARGET_DELAY.checked_div(2).expect("the divisor is not zero");
/// Minimum wait for a disk that counts as a stall of that disk. Usual CPU limits pause a process
/// for under 100 ms.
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
pub(super) struct Load {
    me: MemberId,
    period: Period,
    /// Measures how long entries take from being appended to the log until they are persisted.
    disk: Stage,
    /// Measures how long entries take from being appended to the log until they are committed.
    commit: Stage,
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
    /// Whether client requests were still waiting for a log entry after the leader had processed
    /// its last batch of inputs.
    is_stalled: bool,
    /// Total number of requests that got a congestion mark or were refused, as of the last batch of
    /// inputs.
    slowed: u64,
    /// This node's socket wait and disk wait in the last period.
    own: Waits,
    /// For each follower, how long requests have waited in its socket and for its disk, as it has
    /// reported in the current measurement period.
    followers: Vec<(MemberId, Waits)>,
    /// The signs of overload from each of the recent measurement periods, oldest first.
    past: VecDeque<Evidence>,
    /// The bottleneck at the end of the last period, if the group was overloaded.
    verdict: Option<Bottleneck>,
}

/// Input to the overload detection: how far a node has come in executing log entries, and how many
/// requests still wait for an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// Highest index that the applier was given.
    pub(super) dispatched: LogIndex,
    /// Highest index that the applier has executed.
    pub(super) applied: LogIndex,
    /// Number of requests that wait for this node to give them a log entry. `Some` only on a
    /// leader, or on a node that runs without replication.
    pub(super) pending: Option<usize>,
}

/// Mean times for which requests have waited in one node's socket and for its disk, during one
/// measurement period. After a stall of the disk, `disk` is the length of that stall.
#[derive(Clone, Copy, Debug, Default)]
struct Waits {
    socket: Duration,
    disk: Duration,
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
    /// Number of datagrams that have waited in the socket for more than the target delay.
    late: u64,
    /// Number of requests that were refused or marked as congested while the leader had no room to
    /// add requests to the log.
    slowed_by_stalls: u64,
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

/// Evidence of overload: the request counts and mean queueing delays of one measurement period, or
/// their sums over several periods.
#[derive(Clone, Copy, Debug, Default)]
struct Evidence {
    weight: u32,
    /// Number of load measurement periods that these sums cover.
    periods: u32,
    /// Number of load measurement periods in which no entry was executed, because entries waited
    /// for disks.
    stalls: u32,
    received: u64,
    /// Number of requests that were refused, or marked to signal congestion to their clients. It is
    /// 0 if they are so few that they may be due to chance.
    slowed: u64,
    /// Number of requests that were refused or flagged as congested while the leader had no room to
    /// append further requests to its log; see [`Period::slowed_by_stalls`].
    slowed_by_stalls: u64,
    /// Number of datagrams that waited too long in the socket; see [`Period::late`].
    late: u64,
    over_full_link: u64,
    /// Mean time that requests wait on this node: the wait in its socket's receive queue plus the
    /// wait for execution by its service.
    here: Duration,
    /// Time that datagrams wait in the receive queue of the follower whose acknowledgement
    /// completes a quorum.
    quorum_socket: Duration,
    /// Time that requests wait in a follower's socket receive queue, for the follower with the
    /// longest such wait. Every follower matters, because each one sends replies to clients.
    any_socket: Duration,
    /// Time spent waiting for the disk, on this node or on the follower whose acknowledgement
    /// completes a quorum, whichever is longer.
    disk: Duration,
    /// Time from the arrival of an entry in the log until it is committed.
    commit: Duration,
    /// The part of the commit latency (`commit`) that the nodes' measured socket waits and disk
    /// waits account for.
    explained: Duration,
}

impl Evidence {
    fn plus(self, other: &Self) -> Self {
        Self {
            weight: self.weight + other.weight,
            periods: self.periods + other.periods,
            stalls: self.stalls + other.stalls,
            received: self.received + other.received,
            slowed: self.slowed + other.slowed,
            slowed_by_stalls: self.slowed_by_stalls + other.slowed_by_stalls,
            late: self.late + other.late,
            over_full_link: self.over_full_link + other.over_full_link,
            here: self.here + other.here,
            quorum_socket: self.quorum_socket + other.quorum_socket,
            any_socket: self.any_socket + other.any_socket,
            disk: self.disk + other.disk,
            commit: self.commit + other.commit,
            explained: self.explained + other.explained,
        }
    }

    /// Returns the resource that limits the group's throughput, judging by these request counts and
    /// waiting times, or `Unknown`.
    fn bottleneck(&self) -> Bottleneck {
        let noticeable = NOTICEABLE * self.periods;
        let (processor, disk) = (self.here + self.quorum_socket, self.disk);
        let link = self.commit.saturating_sub(self.explained);
        let is_most = |count: u64| count * 100 >= self.received * MOST_PERCENT;
        let are_prompt = self.here.max(self.any_socket) < noticeable && self.stalls == 0;
        // A full link releases requests in bursts, so a few of them wait in the node too.
        let is_outside = is_most(self.over_full_link) && !is_most(self.slowed)
            || self.slowed == 0 && (self.over_full_link > 0 || disk < noticeable);
        // A disk may be the longest stage although it keeps up, because it takes whole batches.
        let has_room = self.slowed_by_stalls * 2 < self.slowed;
        let waits_here = self.here >= noticeable || self.late * 2 >= self.slowed;
        // Long requests take a while in a node although they wait for a full link.
        let is_link_reported = self.over_full_link * 100 >= self.received * REPORTS_PERCENT;
        let may_be_processor = self.slowed > 0 && (!is_link_reported || processor >= TARGET_DELAY * 2 * self.periods);
        if are_prompt && is_outside {
            Bottleneck::Link
        } else if may_be_processor && has_room && waits_here && self.here * 8 >= disk.max(link) {
            Bottleneck::Processor
        } else if link >= noticeable.max(processor * 4).max(disk * 2) {
            Bottleneck::Link
        } else if disk >= noticeable.max(processor * 2).max(link) {
            Bottleneck::Disk
        } else if may_be_processor && processor >= noticeable.max(disk).max(link / 2) {
            Bottleneck::Processor
        } else {
            Bottleneck::Unknown
        }
    }
}

impl Load {
    /// Creates the load measurement for the node `me`, which has seen no request yet.
    pub(super) fn new(now: Instant, me: MemberId) -> Self {
        Self {
            me,
            period: Period { end: now + PERIOD, ..Period::default() },
            disk: Stage::default(),
            commit: Stage::default(),
            service: Stage::default(),
            service_wait: Duration::ZERO,
            marks: 0,
            read_at: Instant::FAR_FUTURE,
            is_stalled: false,
            slowed: 0,
            own: Waits::default(),
            followers: Vec::new(),
            past: VecDeque::new(),
            verdict: None,
        }
    }

    /// Records that a client's datagram spent `wait` in the socket's receive queue. If `is_load` is
    /// true, the wait also counts towards the load that this node reports to clients.
    #[inline]
    pub(super) fn note_socket_wait(&mut self, now: Instant, wait: Duration, is_load: bool) {
        self.period.socket.add(wait);
        self.period.late += u64::from(wait > TARGET_DELAY);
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
    pub(super) fn stated(&self) -> Mark {
        Mark::from_bits((self.marks / MARKS_OVER) as u8)
    }

    /// Records that the applier finished the entries up to `index` at the time `at`.
    pub(super) fn note_applied(&mut self, at: Instant, index: LogIndex) {
        self.service.leave(at, index);
    }

    /// Mean time for which entries have waited for the applier, in the last period that had any.
    pub(super) fn service_wait(&self) -> Duration {
        self.service_wait
    }

    /// Writes this node's queueing delays at its socket, its disk and its service into `ack`, its
    /// reply to a heartbeat.
    pub(super) fn state_waits(&self, ack: &mut AppendAck) {
        let micros = |wait: Duration| u32::try_from(wait.as_micros()).unwrap_or(u32::MAX);
        (ack.socket_wait_us, ack.disk_wait_us) = (micros(self.own.socket), micros(self.own.disk));
        ack.service_wait_us = micros(self.service_wait);
    }

    /// Records the queueing delays at its socket and its disk that `follower` has reported in its
    /// reply to a heartbeat.
    pub(super) fn note_waits(&mut self, follower: MemberId, ack: &AppendAck) {
        let [socket, disk] = [ack.socket_wait_us, ack.disk_wait_us].map(|micros| Duration::from_micros(micros.into()));
        self.followers.retain(|(member, _)| *member != follower);
        self.followers.push((follower, Waits { socket, disk }));
    }

    /// Measures how long entries take to be persisted, committed and executed, and checks for
    /// overload when a period has ended. The node calls this after each batch of inputs.
    #[inline]
    pub(super) fn observe(&mut self, now: Instant, at: Progress, raft: &Consensus, counters: &Counters) {
        let (last, counts) = (raft.log().last(), Counts::of(counters));
        self.disk.observe(now, last, raft.persisted());
        self.commit.observe(now, last, raft.commit());
        self.service.observe(now, at.dispatched, at.applied);
        if self.is_stalled {
            self.period.slowed_by_stalls += counts.slowed - self.slowed;
        }
        (self.slowed, self.is_stalled) = (counts.slowed, at.pending > Some(0));
        if now >= self.period.end {
            self.end_period(now, at, counts, raft);
        }
    }

    /// Returns the resource that has limited the group in the recent measurement periods, or `None`
    /// if the group is not overloaded.
    pub(super) fn overload(&self, now: Instant) -> Option<Bottleneck> {
        self.verdict.filter(|_| now.since(self.period.end) < PERIOD * PERIODS_KEPT)
    }

    #[cold]
    fn end_period(&mut self, now: Instant, at: Progress, counts: Counts, raft: &Consensus) {
        if at.pending.is_none() || now.since(self.period.end) >= PERIOD * PERIODS_KEPT {
            self.past.clear();
        }
        let next = Period { end: now + PERIOD, applied: at.applied, counts, ..Period::default() };
        let period = std::mem::replace(&mut self.period, next);
        // The many short waits after a stall of the disk would hide it in the mean. A stall of the
        // whole process shows in the socket too.
        let (longest, mean) = (self.disk.longest(now), self.disk.take(now));
        let has_stalled = longest >= STALL.max(period.socket.longest * 2);
        self.own = Waits { socket: period.socket.get(), disk: if has_stalled { longest } else { mean } };
        let (commit, service) = (self.commit.take(now), self.service.take(now));
        self.service_wait = if service.is_zero() && at.applied == period.applied { self.service_wait } else { service };
        let waits = self.waits(commit, service, raft);
        self.followers.clear();
        let received = counts.received - period.counts.received;
        let frequent = |count: u64, least, percent| {
            if count >= least && count * 100 >= received * percent { count } else { 0 }
        };
        let slowed = frequent(counts.slowed - period.counts.slowed, REQUESTS_MIN, SLOWED_PERCENT);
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
            WEIGHT_OF_REPORTS * u32::from(frequent(over_full_link, REQUESTS_MIN, REPORTS_PERCENT) > 0)
        };
        let stalls = u32::from(!executes && waits.disk >= STALL);
        let Period { slowed_by_stalls, late, .. } = period;
        self.keep(Evidence { weight, stalls, received, slowed, slowed_by_stalls, late, over_full_link, ..waits });
    }

    /// Adds the load measurements of a finished period to the recent ones. Then decides again
    /// whether the group is overloaded, and which resource limits it.
    fn keep(&mut self, period: Evidence) {
        self.past.push_back(period);
        while self.past.len() > PERIODS_MAX
            || self.past.iter().filter(|period| period.stalls == 0).count() > PERIODS_KEPT as usize
        {
            self.past.pop_front();
        }
        let telling = self.past.iter().filter(|period| period.weight + period.stalls > 0);
        let sum = telling.fold(Evidence::default(), Evidence::plus);
        let needed = if self.verdict.is_some() { WEIGHT_MIN / 2 } else { WEIGHT_MIN };
        self.verdict = (sum.weight >= needed).then(|| sum.bottleneck());
    }

    /// Returns the delays of one measurement period by cause (sockets, disk, execution), to find
    /// the group's bottleneck. The period's entries took the time `commit` to reach a quorum, and
    /// the time `service` in the applier.
    fn waits(&self, commit: Duration, service: Duration, raft: &Consensus) -> Evidence {
        // The leader's socket delays the acknowledgements. It does not delay the leader's own vote.
        let all = || self.followers.iter().copied().chain([(self.me, Waits { socket: Duration::ZERO, ..self.own })]);
        let sum = |waits: &Waits| waits.socket + waits.disk;
        let completes_quorum = |waits: &Waits| {
            raft.membership().is_quorum(|id| all().any(|(member, other)| member == id && sum(&other) <= sum(waits)))
        };
        let quorum = all().map(|(_, waits)| waits).filter(completes_quorum).min_by_key(sum).unwrap_or_default();
        Evidence {
            periods: 1,
            here: self.own.socket + service,
            quorum_socket: quorum.socket,
            any_socket: all().map(|(_, waits)| waits.socket).max().unwrap_or_default(),
            // The leader executes only entries that its own disk has.
            disk: quorum.disk.max(self.own.disk),
            commit,
            explained: sum(&quorum) + self.own.socket,
            ..Evidence::default()
        }
    }
}

/// Measures how long entries take for one stage: persisting, committing or executing. It times only
/// one entry at a time, so its cost does not grow with their number.
#[derive(Debug, Default)]
struct Stage {
    /// Index of the one log entry whose wait is being measured, and the time at which it began to
    /// wait to be persisted, committed or executed.
    timed: Option<(LogIndex, Instant)>,
    waits: Mean,
}

impl Stage {
    /// Notes the highest log indexes that have entered and left the timed stage: persisting,
    /// committing or executing.
    #[inline]
    fn observe(&mut self, now: Instant, entered: LogIndex, left: LogIndex) {
        // Another leader may have removed the entry.
        self.leave(now, if entered <= left { LogIndex::MAX } else { left });
        if entered > left && self.timed.is_none() {
            self.timed = Some((entered, now));
        }
    }

    /// Notes that the log entries up to index `left` have passed this stage, which is persisting,
    /// committing or executing. If the entry that is being timed is among them, records how long it
    /// took.
    #[inline]
    fn leave(&mut self, now: Instant, left: LogIndex) {
        if let Some((_, since)) = self.timed.take_if(|(index, _)| *index <= left) {
            self.waits.add(now.since(since));
        }
    }

    /// Returns the longest time that a sampled log entry has spent in this stage (persisting,
    /// committing or executing) since the last [`take`](Self::take). An entry that is still in the
    /// stage counts too.
    fn longest(&self, now: Instant) -> Duration {
        self.timed.map_or(Duration::ZERO, |(_, since)| now.since(since)).max(self.waits.longest)
    }

    /// Returns the mean time that log entries have spent in this stage (persisting, committing or
    /// executing) since the last call. If none has left the stage, returns how long the entry that
    /// is being timed has waited so far.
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
    fn verdicts(periods: u64, executes: bool, count: impl Fn(u64, &mut Counters)) -> Vec<Option<Bottleneck>> {
        verdicts_with(TARGET_DELAY, periods, executes, count)
    }

    /// Like [`verdicts`], with this wait in the leader's socket.
    fn verdicts_with(
        socket: Duration,
        periods: u64,
        executes: bool,
        count: impl Fn(u64, &mut Counters),
    ) -> Vec<Option<Bottleneck>> {
        let ((parts, _), mut counters) = (Parts::leading(|_| {}), Counters::default());
        let mut load = Load::new(START, member(1));
        let verdict = |period| {
            let (now, applied) = (at(250 * period), if executes { period } else { 0 });
            counters.requests_received += 1000;
            count(period, &mut counters);
            load.note_socket_wait(Instant::ZERO, socket, false);
            let progress = Progress { dispatched: applied, applied, pending: Some(0) };
            load.observe(now, progress, parts.replica.raft(), &counters);
            load.overload(now)
        };
        (1..=periods).map(verdict).collect()
    }

    #[test]
    fn three_periods_with_marks_in_two_seconds_are_an_overload() {
        let overloaded_after = |marked: &[u64]| {
            let all =
                verdicts(14, true, |period, counters| counters.requests_marked += 10 * marked.contains(&period) as u64);
            (1..).zip(all).filter_map(|(period, verdict)| verdict.and(Some(period))).collect::<Vec<u64>>()
        };
        assert_eq!(overloaded_after(&[1, 2, 9]), [0; 0]);
        assert_eq!(overloaded_after(&[2, 4, 7]), [7, 8, 9, 10, 11]);
    }

    #[test]
    fn rare_marks_and_a_few_full_links_are_no_overload() {
        let marked = |count| verdicts(3, true, |_, counters| counters.requests_marked += count)[2];
        assert_eq!([9, 10].map(marked), [None, Some(Bottleneck::Processor)]);
        let reported =
            |count| verdicts_with(Duration::ZERO, 6, true, |_, counters| counters.requests_over_full_link += count);
        assert_eq!(reported(99), [None; 6]);
        assert_eq!(reported(100)[4..], [None, Some(Bottleneck::Link)]);
    }

    #[test]
    fn reports_of_most_requests_outweigh_a_few_marks() {
        let verdict = |(reports, marks)| {
            verdicts_with(NOTICEABLE / 2, 3, true, |_, counters| {
                counters.requests_over_full_link += reports;
                counters.requests_marked += marks;
            })[2]
        };
        let expected = [Bottleneck::Link, Bottleneck::Unknown, Bottleneck::Unknown].map(Some);
        assert_eq!([(500, 499), (499, 10), (1000, 500)].map(verdict), expected);
    }

    #[test]
    fn clients_that_hold_operations_back_show_an_overload_without_any_queue() {
        let held = |count| verdicts_with(Duration::ZERO, 3, true, |_, all| all.requests_held_by_client += count)[2];
        assert_eq!([99, 100].map(held), [None, Some(Bottleneck::Link)]);
    }

    #[test]
    fn reports_of_a_full_link_prove_nothing_while_the_leader_waits_for_a_processor() {
        let all = verdicts(6, true, |_, counters| counters.requests_over_full_link += 1000);
        assert_eq!(all[5], Some(Bottleneck::Unknown));
        let with_marks = |socket| {
            verdicts_with(socket, 3, true, |_, counters| {
                counters.requests_over_full_link += 100;
                counters.requests_marked += 100;
            })[2]
        };
        let expected = [Bottleneck::Unknown, Bottleneck::Processor].map(Some);
        assert_eq!([TARGET_DELAY, TARGET_DELAY * 2].map(with_marks), expected);
    }

    #[test]
    fn a_resource_is_named_only_if_its_wait_stands_out() {
        let named = |micros: [u64; 3]| {
            let [here, disk, commit] = micros.map(Duration::from_micros);
            let stalled = Evidence { periods: 1, received: 1, slowed: 1, slowed_by_stalls: 1, ..Evidence::default() };
            Evidence { here, disk, commit, ..stalled }.bottleneck().name()
        };
        assert_eq!(
            [[5000, 0, 10_000], [5000, 0, 15_000], [5000, 0, 20_000]].map(named),
            ["processor", "unknown", "link"]
        );
        assert_eq!([[5000, 7000, 0], [5000, 10_000, 0], [900, 100, 100]].map(named), ["unknown", "disk", "unknown"]);
    }

    #[test]
    fn short_waits_do_not_hide_a_stall_of_the_disk_unless_the_whole_process_has_stalled() {
        let stated = |socket| {
            let ((parts, _), mut load) = (Parts::leading(|_| {}), Load::new(START, member(1)));
            [200, 1, 1, 2].into_iter().for_each(|millis| load.disk.waits.add(Duration::from_millis(millis)));
            load.note_socket_wait(Instant::ZERO, Duration::from_millis(socket), false);
            let progress = Progress { dispatched: 0, applied: 0, pending: None };
            load.end_period(at(250), progress, Counts::default(), parts.replica.raft());
            load.own.disk.as_millis()
        };
        assert_eq!([100, 101].map(stated), [200, 51]);
    }

    #[test]
    fn a_leader_that_executes_nothing_is_not_overloaded() {
        let refusing = |executes| verdicts(3, executes, |_, counters| counters.requests_refused_full += 500)[2];
        assert_eq!([false, true].map(refusing), [None, Some(Bottleneck::Processor)]);
    }

    #[test]
    fn the_follower_that_completes_the_quorum_explains_a_late_commit() {
        let (parts, _) = Parts::leading(|_| {});
        let longest = |waits: [(u32, u32); 2]| {
            let mut load = Load::new(START, member(1));
            for (id, (socket_wait_us, disk_wait_us)) in [2, 3].into_iter().zip(waits) {
                load.note_waits(member(id), &AppendAck { socket_wait_us, disk_wait_us, ..AppendAck::default() });
            }
            let waits = load.waits(Duration::from_millis(10), Duration::ZERO, parts.replica.raft());
            Evidence { received: 1, slowed: 1, slowed_by_stalls: 1, ..waits }.bottleneck()
        };
        assert_eq!(longest([(0, 9000), (50_000, 0)]), Bottleneck::Disk);
        assert_eq!(longest([(9000, 0), (0, 50_000)]), Bottleneck::Processor);
        assert_eq!(longest([(1000, 1000), (0, 50_000)]), Bottleneck::Link);
    }
}
