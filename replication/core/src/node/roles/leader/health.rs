//! Signs that a leader should transfer leadership: it does not receive the clients' requests, or
//! its disk or service hangs (docs/internals/protocol/loss.md#missing-body,
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss). It still sends
//! heartbeats, so no follower would start an election by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::wire::{BASE_PACKET_MAX, ClientKey};
use r2p2::{Instant, Recurring};

use crate::config::{NodeConfig, Timing};
use crate::id::{LogIndex, MemberId};
use crate::log::entry::RequestHead;
use crate::message::Message;
use crate::node::context::Context;
use crate::node::roles::election::Election;

/// Minimum number of requests per measurement period that the leader learns of only from followers,
/// before it counts as cut off from the clients' multicast. A few lost datagrams must not cause a
/// leader transfer.
const DEAF_MIN: u64 = 16;
/// Minimum time for which the leader remembers a follower's longest wait for its disk. The maximum
/// is twice as long.
const DISK_WAITS_KEPT: Duration = Duration::from_secs(10);

/// Signs that a leader should hand over leadership.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Start of the time window in which ordered requests are counted, to detect that the leader
    /// misses the clients' multicast.
    since: Option<Instant>,
    /// Number of requests ordered in the current time window.
    ordered: u64,
    /// Number of requests appended to the log that the leader did not receive itself, but learned
    /// of from a follower's ForwardIds message. They are counted by the number of the client's
    /// authentication key.
    by_forward_ids: BTreeMap<u32, u64>,
    losses: Losses,
    /// Rate limiter for the warning that one client's requests reach the followers, but not this
    /// leader.
    doubted: Recurring,
    /// Rate limit for the warning that a leader transfer is postponed. This leader does not receive
    /// the clients' multicast, but the required pause between transfers has not ended.
    postponed: Recurring,
    /// The follower that most recently told this leader about a client request or retransmission
    /// that the leader had not received.
    id_sender: Option<MemberId>,
    /// The applied index, and the time since which committed entries after it have waited for
    /// execution.
    executed: Option<(LogIndex, Instant)>,
    /// The index of an entry that is committed but not persisted on this leader, and since when
    /// that holds.
    unpersisted: Option<(LogIndex, Instant)>,
    /// Total time that committed entries have waited to be persisted on this leader's own disk,
    /// summed over consecutive long waits. One short wait resets the total to zero.
    lagged: Duration,
    /// The commit index at the last Raft tick. `None` if the leader's own disk had not persisted
    /// all committed entries at that tick.
    in_time: Option<LogIndex>,
    /// The last commit index, and the time that its entry needed to commit.
    committed: (LogIndex, Duration),
    /// The longest disk wait that each follower has reported, in the current interval and in the
    /// previous one.
    disk_waits: [BTreeMap<MemberId, Duration>; 2],
    /// Time at which the current interval ends, over which `disk_waits` collects each follower's
    /// longest reported disk latency.
    disk_waits_end: Instant,
    /// Rate limiter for the warning that this leader transfers leadership because its disk or
    /// service hangs or is slow.
    stood_still: Recurring,
}

/// The reason why a leader has fallen behind its followers in executing the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standstill {
    /// Execution is stuck: committed entries are waiting for the leader's disk or service, and none
    /// of them gets executed.
    Hang,
    /// The disk makes progress, but much more slowly than those of a quorum.
    SlowDisk,
}

/// Distinguishes an overloaded leader from a deaf one, which the clients' multicast does not reach.
/// Both miss requests, but the overloaded leader keeps receiving request packets meanwhile.
///
/// The comparison is in packets, because one dropped packet spoils a long request. A link that
/// drops a third of the packets may spoil all requests, and still delivers most packets.
#[derive(Debug, Default)]
struct Losses {
    /// Number of client requests that this leader did not receive itself, but that followers have
    /// reported to it in the current measurement interval.
    missed: u64,
    /// Total packet count of the client requests that the leader missed, and added to the log only
    /// because followers reported them. It covers the current measuring interval.
    packets_by_forward_ids: u64,
    /// Total number of multicast client packets that this node had received at the start of the
    /// current measurement period. A period starts when the leader misses a request.
    packets_before: u64,
    /// Until this time, the leader attributes missed client requests to overload rather than to
    /// broken multicast. It learns of such requests from the followers that did receive them.
    exempt_until: Instant,
}

impl Losses {
    /// Ends a period of counting the requests that reached followers but not this leader. Returns
    /// true if the leader missed them because it is overloaded, and not because multicast is
    /// broken.
    ///
    /// `packets` is the running total of multicast client packets that this node has received. If
    /// it has grown enough meanwhile, multicast works, and the cause is overload. The result then
    /// stays true for `kept_for`, the time for which followers keep the missed requests and may
    /// report them.
    fn end_window(&mut self, now: Instant, packets: u64, kept_for: Duration) -> bool {
        let arrived = packets - self.packets_before;
        if self.missed.min(arrived) >= DEAF_MIN && arrived * 2 > self.packets_by_forward_ids {
            self.exempt_until = now + kept_for;
        }
        (self.missed, self.packets_by_forward_ids) = (0, 0);
        now < self.exempt_until
    }
}

impl Health {
    /// Counts a client request that the leader has appended to the log. If the leader learned of
    /// the request only from a follower (in a ForwardIds message), `forwarded` is the request's
    /// header.
    pub(super) fn ordered(&mut self, forwarded: Option<&RequestHead>) {
        self.ordered += 1;
        if let Some(head) = forwarded {
            *self.by_forward_ids.entry(head.key).or_default() += 1;
            self.losses.packets_by_forward_ids +=
                (head.body_len as usize).div_ceil(BASE_PACKET_MAX).max(1) as u64;
        }
    }

    /// Records that `follower` has reported a client request that this leader did not receive.
    /// `packets` is the total number of multicast packets that the leader has received from clients
    /// so far.
    pub(super) fn note_forward_ids(&mut self, follower: MemberId, packets: u64) {
        self.id_sender = Some(follower);
        if self.losses.missed == 0 {
            self.losses.packets_before = packets;
        }
        self.losses.missed += 1;
    }

    /// Detects that this leader misses most client requests and learns of them only from followers.
    /// If so, returns a follower to which it should transfer leadership. Returns `None` otherwise,
    /// and during the cooldown after the previous transfer.
    pub(super) fn watch_for_deafness(
        &mut self,
        config: &NodeConfig,
        election: &mut Election,
        cx: &mut Context<'_>,
    ) -> Option<MemberId> {
        let now = cx.now;
        let window = config.timing.deaf_window;
        let has_keys = config.has_keys();
        if now.since(*self.since.get_or_insert(now)) < window {
            return None;
        }
        let packets = cx.out.counters().client_packets_for_all;
        let is_overloaded = self
            .losses
            .end_window(now, packets, config.limits.unordered.age_max);
        let id_sender = self.deaf(now, has_keys, is_overloaded)?;
        let pause = election.transfer_pause().remaining(now, window);
        if !pause.is_zero() {
            cx.counters().leadership_transfers_postponed += 1;
            if self.postponed.occurs(now) {
                tracing::warn!(
                    node = %config.me.node(),
                    ?pause,
                    "most requests reach this leader only through followers, which delays them; an \
                     earlier leader has handed over for the same reason, so this one waits; to \
                     hand over now, run `hovercraft cluster transfer`"
                );
            }
            return None;
        }
        tracing::warn!(
            node = %config.me.node(),
            to = %id_sender.node(),
            "client multicast does not reach this leader; transferring leadership"
        );
        cx.counters().leadership_transferred_multicast_lost += 1;
        // Any member may be a later leader, and multicast may be what has failed.
        let deaf = Message::Deaf(election.transfer_pause().begin(now, window));
        for peer in cx
            .raft
            .membership()
            .members
            .keys()
            .filter(|id| **id != config.me)
        {
            cx.send(peer.node(), &deaf);
        }
        Some(id_sender)
    }

    /// Records the disk latency `wait` that a follower has reported.
    pub(super) fn note_disk_wait(&mut self, now: Instant, follower: MemberId, wait: Duration) {
        if now >= self.disk_waits_end {
            self.disk_waits = [BTreeMap::new(), std::mem::take(&mut self.disk_waits[0])];
            self.disk_waits_end = now + DISK_WAITS_KEPT;
        }
        let longest = self.disk_waits[0].entry(follower).or_default();
        *longest = wait.max(*longest);
    }

    /// Detects that this leader's disk or service hangs, or that its disk stalls briefly at each
    /// sync. Returns `None` if neither is the case. Such a leader holds up the whole group, because
    /// its heartbeats continue while its window of unapplied entries fills. `time` is the current
    /// time on the clock that timestamps log entries.
    ///
    /// This node has executed the log up to `applied`, and the fastest follower up to `ahead`. Only
    /// entries up to `ahead` count as waiting, because a service that is merely busy takes equally
    /// long on every node.
    ///
    /// Equally slow disks stall at different times. So a wait counts only if it is twice as long as
    /// any recent disk wait of `successor`, the follower that would take over.
    pub(super) fn standstill(
        &mut self,
        time: Instant,
        timing: &Timing,
        applied: LogIndex,
        ahead: LogIndex,
        successor: Option<MemberId>,
        cx: &Context<'_>,
    ) -> Option<Standstill> {
        let now = cx.now;
        let raft = cx.raft;
        let stated = self
            .disk_waits
            .iter()
            .filter_map(|waits| waits.get(&successor?))
            .max();
        let usual = stated.map_or(Duration::ZERO, |wait| *wait * 2);
        let commit = raft.commit();
        let timeout = timing.stuck_after;
        if self.committed.0 != commit {
            self.committed = (commit, time.since(raft.log().time_at(commit)));
        }
        // Among equally slow disks, this one may be late only because its syncs begin at other
        // times.
        let long = timing.election_min().max(self.committed.1 * 2).max(usual);
        let lag = self.lag(now, raft.persisted(), commit, long);
        let is_slow = lag >= timeout;
        let due = commit.min(ahead);
        let is_stuck = self.is_stuck(now, applied, due, timeout.max(usual));
        let found = if is_stuck {
            Some(Standstill::Hang)
        } else {
            is_slow.then_some(Standstill::SlowDisk)
        };
        found.filter(|_| !raft.is_transferring())
    }

    /// Resets the accumulated disk lag, because a leader transfer has begun. Returns whether to log
    /// this transfer: a leader retries a failed one after each election timeout.
    pub(super) fn begin_transfer(&mut self, now: Instant) -> bool {
        self.lagged = Duration::ZERO;
        self.stood_still.occurs(now)
    }

    /// Checks whether this leader is missing client requests that its followers receive, and starts
    /// a new counting period. If it missed most requests of the past period, returns the follower
    /// that should lead instead.
    ///
    /// `is_exempt` says that overload explains the missed requests; the result is then `None`.
    /// `has_keys` says that clients are authenticated. In that case, the check ignores misses that
    /// a single client could have caused on purpose.
    fn deaf(&mut self, now: Instant, has_keys: bool, is_exempt: bool) -> Option<MemberId> {
        let by_forward_ids: u64 = self.by_forward_ids.values().sum();
        let is_deaf_without = |some| {
            !is_exempt
                && by_forward_ids - some >= DEAF_MIN
                && (by_forward_ids - some) * 2 > self.ordered - some
        };
        let is_deaf = is_deaf_without(if has_keys { self.of_one_client() } else { 0 });
        if !is_deaf && is_deaf_without(0) && self.doubted.occurs(now) {
            tracing::warn!(
                keys = ?self.by_forward_ids.keys(),
                "the requests of one client reach only followers; if multicast does not reach this \
                 leader, run `hovercraft cluster transfer`"
            );
        }
        let id_sender = self.id_sender.take();
        (self.since, self.ordered, self.by_forward_ids) = (Some(now), 0, BTreeMap::new());
        id_sender.filter(|_| is_deaf)
    }

    /// Returns how many of the requests that reached followers but not this leader could be the
    /// work of one malicious client. Such a client could send requests only to the followers, so
    /// these misses do not prove a multicast failure.
    ///
    /// The count covers all unauthenticated requests, plus those of the client credential with the
    /// most misses. The cluster owner's credential is left out, because the owner could transfer
    /// leadership anyway.
    fn of_one_client(&self) -> u64 {
        let limited = self
            .by_forward_ids
            .range(1..)
            .filter(|(key, _)| !ClientKey::is_of_owner(**key));
        self.by_forward_ids.get(&0).unwrap_or(&0)
            + limited.map(|(_, count)| count).max().unwrap_or(&0)
    }

    /// Returns for how long, in total, committed entries have waited to be persisted on this node's
    /// disk. The total covers an unbroken series of waits that each lasted at least `long`; a
    /// shorter wait resets it to zero. `persisted` and `commit` are this node's current indexes.
    fn lag(
        &mut self,
        now: Instant,
        persisted: LogIndex,
        commit: LogIndex,
        long: Duration,
    ) -> Duration {
        if let Some((_, since)) = self.unpersisted.take_if(|(index, _)| *index <= persisted) {
            let waited = now.since(since);
            self.lagged = if waited >= long {
                self.lagged + waited
            } else {
                Duration::ZERO
            };
        }
        if commit > persisted {
            self.unpersisted.get_or_insert((commit, now));
        } else if self.in_time.is_some_and(|before| before < commit) {
            self.lagged = Duration::ZERO;
        }
        self.in_time = (commit <= persisted).then_some(commit);
        self.lagged
    }

    /// Whether this node has applied no entry for `timeout`, although committed entries were
    /// waiting.
    fn is_stuck(
        &mut self,
        now: Instant,
        applied: LogIndex,
        commit: LogIndex,
        timeout: Duration,
    ) -> bool {
        match self.executed {
            Some((before, since)) if before == applied && commit > applied => {
                now.since(since) >= timeout
            }
            _ => {
                self.executed = Some((applied, now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    const PEER: MemberId = MemberId::new(NodeId(2), Incarnation(1));

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_leader_is_deaf_if_at_least_16_requests_and_the_majority_came_by_forward_ids() {
        for (own, by_forward_ids, is_deaf) in [
            (15, 16, true),
            (16, 16, false),
            (0, 15, false),
            (0, 16, true),
        ] {
            let mut health = Health::default();
            health.note_forward_ids(PEER, 0);
            (0..own).for_each(|_| health.ordered(None));
            (0..by_forward_ids).for_each(|_| health.ordered(Some(&RequestHead::NONE)));
            assert_eq!(
                health.deaf(at(100), false, false).is_some(),
                is_deaf,
                "{own} {by_forward_ids}"
            );
            assert_eq!(
                health.deaf(at(200), false, false),
                None,
                "each window counts anew"
            );
        }
    }

    #[test]
    fn overload_explains_forward_ids_while_followers_keep_the_dropped_requests() {
        let kept_for = Duration::from_secs(3);
        for (packets, is_overloaded) in [(16, false), (17, true)] {
            let mut health = Health::default();
            for _ in 0..DEAF_MIN {
                health.note_forward_ids(PEER, 1000);
                health.ordered(Some(&RequestHead {
                    body_len: 2000,
                    ..RequestHead::NONE
                }));
            }
            let exempt = [0, 2999, 3000].map(|millis| {
                health
                    .losses
                    .end_window(at(millis), 1000 + packets, kept_for)
            });
            assert_eq!(exempt, [is_overloaded, is_overloaded, false]);
        }
    }

    #[test]
    fn only_long_waits_in_a_row_make_a_disk_slow() {
        let mut health = Health::default();
        let mut lag = |now, persisted, commit| {
            health.lag(at(now), persisted, commit, Duration::from_millis(100))
        };
        let long = [
            lag(0, 1, 2),
            lag(100, 2, 2),
            lag(400, 2, 2),
            lag(500, 2, 3),
            lag(700, 3, 4),
        ];
        assert_eq!(long.map(|lag| lag.as_millis()), [0, 100, 100, 100, 300]);
        assert!(lag(799, 4, 5).is_zero(), "a short wait");
        assert!(
            !lag(900, 5, 5).is_zero() && lag(905, 6, 6).is_zero(),
            "no wait at all"
        );
    }

    #[test]
    fn a_leader_is_stuck_if_committed_entries_wait_and_none_is_executed() {
        let timeout = Duration::from_millis(100);
        let mut health = Health::default();
        assert!(!health.is_stuck(at(0), 5, 9, timeout));
        assert!(!health.is_stuck(at(99), 5, 9, timeout));
        assert!(health.is_stuck(at(100), 5, 9, timeout));
        assert!(
            !health.is_stuck(at(101), 6, 9, timeout),
            "an entry was executed"
        );
        assert!(!health.is_stuck(at(150), 9, 9, timeout));
        assert!(!health.is_stuck(at(500), 9, 9, timeout), "no entry waits");
        assert!(
            !health.is_stuck(at(501), 9, 10, timeout),
            "the entry has only just been committed"
        );
        assert!(!health.is_stuck(at(599), 9, 11, timeout));
        assert!(health.is_stuck(at(600), 9, 11, timeout));
    }
}
