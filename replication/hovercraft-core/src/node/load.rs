//! Decides whether the group is overloaded, and which resource limits it (protocol.md §9).
//!
//! The verdict only informs operators. Clients react to the marks of single requests, and an
//! overloaded node is as ready as any other.
//!
//! Time is cut into periods of 250 ms. A period counts if the leader has executed entries, and has
//! marked or refused requests. It counts half if only clients have reported a full link. The group
//! is overloaded when three periods of the last two seconds count, so one burst or pause is no
//! overload. Half as many keep that verdict, because clients drain the queues from time to time.
//!
//! | evidence in a period | bottleneck |
//! |---|---|
//! | Most requests report a queue in the network, and most have no mark. | link |
//! | The leader orders requests at once. They wait in its socket or for its service. | processor |
//! | Requests wait for room among the entries in flight. | the resource for which those entries wait longest |
//! | The nodes have no queue, and clients see one in the network. | link |
//!
//! The leader cannot see why an acknowledgement is late. So each follower states its own waits when
//! it answers a heartbeat, and only the rest of the time until the commit counts for the link.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::TARGET_DELAY;

use super::output::Counters;
use super::status::Bottleneck;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::message::AppendAck;

/// Length of the periods that are judged one by one.
const PERIOD: Duration = Duration::from_millis(250);
/// Number of periods for which a judgement counts.
const PERIODS_KEPT: u32 = 8;
/// Weight of a period with marks or refusals. A short burst touches two periods at most.
const WEIGHT_OF_MARKS: u32 = 2;
/// Weight of a period with reports of a full link. A client repeats its report for a second, so a
/// short burst touches five periods at most.
const WEIGHT_OF_REPORTS: u32 = 1;
/// Total weight of the kept periods that begins an overload. Half of it keeps one.
const WEIGHT_MIN: u32 = 6;
/// Number of requests in a period below which marks or reports may be chance.
const REQUESTS_MIN: u64 = 4;
/// Minimum share of marked or refused requests, in percent. Clients drain the queue after the first
/// marks, so most requests of an overload have none.
const SLOWED_PERCENT: u64 = 1;
/// Minimum share of the requests that report a full link, in percent. One client behind a narrow
/// link of its own does not overload a busy group.
const FULL_LINK_PERCENT: u64 = 10;
/// Share of the requests whose reports of a full link outweigh a lower share of marks, in percent.
const MOST_PERCENT: u64 = 50;

/// The waits of requests and entries on this node, and the bottlenecks of the last periods.
#[derive(Debug)]
pub(super) struct Load {
    me: MemberId,
    period: Period,
    /// Times entries from their arrival in the log until they are persisted.
    disk: Stage,
    /// Times entries from their arrival in the log until they are committed.
    commit: Stage,
    /// Times entries from the moment when the applier gets them until they are executed.
    service: Stage,
    /// Whether the last batch has left requests in the leader's queue.
    is_stalled: bool,
    /// Number of requests that were marked or refused up to the last batch.
    slowed: u64,
    /// The waits of this node in the last period.
    own: Waits,
    /// The waits that the followers have stated in this period.
    followers: Vec<(MemberId, Waits)>,
    /// The end, the bottleneck and the weight of the last periods that count, the oldest first.
    bottlenecks: VecDeque<(Instant, Bottleneck, u32)>,
    /// Whether the last period has ended with an overload.
    was_overloaded: bool,
}

/// How far a node has come with its entries and requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// Highest index that the applier was given.
    pub(super) dispatched: LogIndex,
    /// Highest index that the applier has executed.
    pub(super) applied: LogIndex,
    /// Number of requests in the leader's queue. `None` if the node neither leads nor is
    /// unreplicated.
    pub(super) pending: Option<usize>,
}

/// The mean waits of one node in a period.
#[derive(Clone, Copy, Debug, Default)]
struct Waits {
    socket: Duration,
    disk: Duration,
}

/// The evidence of the present period.
#[derive(Debug, Default)]
struct Period {
    end: Instant,
    /// The applied index and the counters at the start of the period.
    applied: LogIndex,
    counts: Counts,
    socket: Mean,
    /// Number of marked or refused requests that had waited for room among the entries in flight.
    slowed_by_stalls: u64,
}

/// Numbers of requests since the start of the node.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    received: u64,
    slowed: u64,
    over_full_link: u64,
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
        }
    }
}

impl Load {
    /// Creates the part for the node `me`, which has seen no request yet.
    pub(super) fn new(now: Instant, me: MemberId) -> Self {
        Self {
            me,
            period: Period { end: now + PERIOD, ..Period::default() },
            disk: Stage::default(),
            commit: Stage::default(),
            service: Stage::default(),
            is_stalled: false,
            slowed: 0,
            own: Waits::default(),
            followers: Vec::new(),
            bottlenecks: VecDeque::new(),
            was_overloaded: false,
        }
    }

    /// Notes that a datagram of a client has waited in its socket for this time.
    #[inline]
    pub(super) fn note_socket_wait(&mut self, wait: Duration) {
        self.period.socket.add(wait);
    }

    /// Adds the waits of this node to its answer to a heartbeat.
    pub(super) fn state_waits(&self, ack: &mut AppendAck) {
        let micros = |wait: Duration| u32::try_from(wait.as_micros()).unwrap_or(u32::MAX);
        (ack.socket_wait_us, ack.disk_wait_us) = (micros(self.own.socket), micros(self.own.disk));
    }

    /// Notes the waits in a follower's answer to a heartbeat.
    pub(super) fn note_waits(&mut self, follower: MemberId, ack: &AppendAck) {
        let [socket, disk] = [ack.socket_wait_us, ack.disk_wait_us].map(|micros| Duration::from_micros(micros.into()));
        self.followers.retain(|(member, _)| *member != follower);
        self.followers.extend((!mutated!(FollowersWaitsIgnored)).then_some((follower, Waits { socket, disk })));
    }

    /// Follows the entries through their stages, and judges a period that has ended. The node calls
    /// this after each batch of inputs.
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

    /// Returns the main bottleneck of the last two seconds, or `None` without an overload.
    pub(super) fn overload(&self, now: Instant) -> Option<Bottleneck> {
        let recent = self.bottlenecks.iter().filter(|(end, ..)| now.since(*end) < PERIOD * PERIODS_KEPT);
        let weight = |of| recent.clone().filter(|(_, found, _)| *found == of).map(|(.., weight)| weight).sum::<u32>();
        let needed = if self.was_overloaded { WEIGHT_MIN / 2 } else { WEIGHT_MIN };
        let is_overloaded = Bottleneck::ALL.into_iter().map(weight).sum::<u32>() >= needed;
        Bottleneck::ALL.into_iter().max_by_key(|of| weight(*of)).filter(|_| is_overloaded)
    }

    #[cold]
    fn end_period(&mut self, now: Instant, at: Progress, counts: Counts, raft: &Consensus) {
        let next = Period { end: now + PERIOD, applied: at.applied, counts, ..Period::default() };
        let period = std::mem::replace(&mut self.period, next);
        self.own = Waits { socket: period.socket.get(), disk: self.disk.take(now) };
        let (commit, service) = (self.commit.take(now), self.service.take(now));
        let is_frequent = |count: u64, percent| {
            count >= REQUESTS_MIN && count * 100 >= (counts.received - period.counts.received) * percent
        };
        let slowed = counts.slowed - period.counts.slowed;
        let reports = counts.over_full_link - period.counts.over_full_link;
        // A group that executes nothing has failed, however many requests it refuses.
        let found = if at.pending.is_none() || at.applied == period.applied {
            None
        } else if is_frequent(slowed, SLOWED_PERCENT) {
            // A disk may be the longest stage although it keeps up, because it takes whole batches.
            let has_room = period.slowed_by_stalls * 2 < slowed;
            let waits_here = self.own.socket + service >= TARGET_DELAY / 4;
            // A full link releases requests in bursts, so a few of them wait in the node too.
            let bottleneck = if is_frequent(reports, MOST_PERCENT) && !is_frequent(slowed, MOST_PERCENT) {
                Bottleneck::Link
            } else if has_room && waits_here {
                Bottleneck::Processor
            } else {
                self.longest_wait(commit, service, raft)
            };
            Some((bottleneck, WEIGHT_OF_MARKS))
        } else {
            is_frequent(reports, FULL_LINK_PERCENT).then_some((Bottleneck::Link, WEIGHT_OF_REPORTS))
        };
        self.followers.clear();
        self.bottlenecks.extend(found.map(|(bottleneck, weight)| (period.end, bottleneck, weight)));
        if self.bottlenecks.len() > PERIODS_KEPT as usize {
            self.bottlenecks.pop_front();
        }
        self.was_overloaded = self.overload(now).is_some();
    }

    /// Returns the resource for which entries wait longest. They need the time `commit` until a
    /// quorum has them, and the time `service` with the applier.
    fn longest_wait(&self, commit: Duration, service: Duration, raft: &Consensus) -> Bottleneck {
        // The leader's socket delays the acknowledgements. It does not delay the leader's own vote.
        let all = || self.followers.iter().copied().chain([(self.me, Waits { socket: Duration::ZERO, ..self.own })]);
        let sum = |waits: &Waits| waits.socket + waits.disk;
        let completes_quorum = |waits: &Waits| {
            raft.membership().is_quorum(|id| all().any(|(member, other)| member == id && sum(&other) <= sum(waits)))
        };
        let quorum = all().map(|(_, waits)| waits).filter(completes_quorum).min_by_key(sum).unwrap_or_default();
        let link = commit.saturating_sub(sum(&quorum) + self.own.socket);
        // The leader executes only entries that its own disk has.
        let disk = quorum.disk.max(self.own.disk);
        let processor = self.own.socket + quorum.socket + service;
        let waits = [(link, Bottleneck::Link), (disk, Bottleneck::Disk), (processor, Bottleneck::Processor)];
        waits.into_iter().max_by_key(|(wait, _)| *wait).map_or(Bottleneck::Processor, |(_, bottleneck)| bottleneck)
    }
}

/// Measures how long entries need for one stage. It times one entry after the other, so its cost
/// does not grow with their number.
#[derive(Debug, Default)]
struct Stage {
    /// The entry that is being timed, and when it has entered the stage.
    timed: Option<(LogIndex, Instant)>,
    waits: Mean,
}

impl Stage {
    /// Notes the highest indexes that have entered and left the stage.
    #[inline]
    fn observe(&mut self, now: Instant, entered: LogIndex, left: LogIndex) {
        // Another leader may have removed the entry.
        if let Some((_, since)) = self.timed.take_if(|(index, _)| entered.min(*index) <= left) {
            self.waits.add(now.since(since));
        }
        if entered > left && self.timed.is_none() {
            self.timed = Some((entered, now));
        }
    }

    /// Returns the mean wait since the last call. If no entry has left the stage, that is the time
    /// for which the timed one has waited so far.
    fn take(&mut self, now: Instant) -> Duration {
        match (std::mem::take(&mut self.waits), self.timed) {
            (Mean { count: 0, .. }, Some((_, since))) => now.since(since),
            (waits, _) => waits.get(),
        }
    }
}

/// The mean of some times.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    sum_ns: u64,
    count: u64,
}

impl Mean {
    #[inline]
    fn add(&mut self, time: Duration) {
        self.sum_ns = self.sum_ns.saturating_add(time.as_nanos() as u64);
        self.count += 1;
    }

    /// Returns the mean, or zero if there are no times.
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
        let ((parts, _), mut counters) = (Parts::leading(|_| {}), Counters::default());
        let mut load = Load::new(START, member(1));
        let verdict = |period| {
            let (now, applied) = (at(250 * period), if executes { period } else { 0 });
            counters.requests_received += 1000;
            count(period, &mut counters);
            load.note_socket_wait(TARGET_DELAY);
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
        let reported = |count| verdicts(6, true, |_, counters| counters.requests_over_full_link += count);
        assert_eq!(reported(99), [None; 6]);
        assert_eq!(reported(100)[4..], [None, Some(Bottleneck::Link)]);
    }

    #[test]
    fn reports_of_most_requests_outweigh_a_few_marks() {
        let verdict = |(reports, marks)| {
            verdicts(3, true, |_, counters| {
                counters.requests_over_full_link += reports;
                counters.requests_marked += marks;
            })[2]
        };
        let expected = [Bottleneck::Link, Bottleneck::Processor, Bottleneck::Processor].map(Some);
        assert_eq!([(500, 499), (499, 10), (1000, 500)].map(verdict), expected);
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
            load.longest_wait(Duration::from_millis(10), Duration::ZERO, parts.replica.raft())
        };
        assert_eq!(longest([(0, 9000), (50_000, 0)]), Bottleneck::Disk);
        assert_eq!(longest([(9000, 0), (0, 50_000)]), Bottleneck::Processor);
        assert_eq!(longest([(1000, 1000), (0, 50_000)]), Bottleneck::Link);
    }
}
