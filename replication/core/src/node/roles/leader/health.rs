//! Detects when a leader should hand over because it is deaf, or its disk or service hangs.
//!
//! Such a leader still sends heartbeats, so no follower would start an election. See
//! docs/internals/protocol/loss.md#missing-body and
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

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

/// Minimum number of missed requests per window for a leader to count as deaf, so that a few lost
/// datagrams don't cause a transfer.
const DEAF_MISSES_MIN: u64 = 16;
const DISK_WAIT_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Health {
    window_started_at: Option<Instant>,
    ordered: u64,
    /// Ordered requests that were known only from ForwardIds, by client key.
    misses_by_key: BTreeMap<u64, u64>,
    losses: Losses,
    single_client_warning: Recurring,
    postponed_warning: Recurring,
    /// The follower that most recently reported a request that this leader missed.
    last_reporter: Option<MemberId>,
    /// The applied index, and since when committed entries have been waiting behind it.
    last_applied: Option<IndexSince>,
    /// An entry that is committed but not yet persisted here.
    unpersisted: Option<IndexSince>,
    /// Total length of the current run of long waits for the local disk.
    disk_lag: Duration,
    /// The commit index at the last tick, if it was persisted locally by then.
    commit_persisted_in_time: Option<LogIndex>,
    last_commit: LogIndex,
    /// How long the entry at `last_commit` took to commit.
    commit_latency: Duration,
    /// Each follower's longest reported disk wait, in the current and the previous period.
    disk_waits: [BTreeMap<MemberId, Duration>; 2],
    disk_wait_period_end: Instant,
    has_begun_transfer: bool,
}

#[derive(Clone, Copy, Debug)]
struct IndexSince {
    index: LogIndex,
    since: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standstill {
    /// Committed entries are waiting for the disk or the service, and none is being executed.
    Hang,
    /// The disk makes progress, but much more slowly than a quorum's.
    SlowDisk,
}

/// Tells an overloaded leader from a deaf one. Both miss requests, but an overloaded leader keeps
/// receiving packets.
///
/// Packets are compared rather than requests because one lost packet spoils a large request: a link
/// that drops a third of them may deliver no complete request at all.
#[derive(Debug, Default)]
struct Losses {
    missed_requests: u64,
    /// Total packets of the missed requests that were ordered in this window.
    packets_by_forward_ids: u64,
    /// The running total of client packets at this window's first miss.
    packets_before: u64,
    /// Until then, misses are attributed to overload.
    exempt_until: Instant,
}

impl Losses {
    /// Closes the window, and returns whether overload explains the missed requests.
    ///
    /// It does if `packets_total`, the running total of client packets, has grown enough. That
    /// result holds for `kept_for`, during which followers may still report those requests.
    fn end_window(&mut self, now: Instant, packets_total: u64, kept_for: Duration) -> bool {
        let packets_arrived = packets_total - self.packets_before;
        let has_enough_samples = self.missed_requests.min(packets_arrived) >= DEAF_MISSES_MIN;
        if has_enough_samples && packets_arrived * 2 > self.packets_by_forward_ids {
            self.exempt_until = now + kept_for;
        }

        self.missed_requests = 0;
        self.packets_by_forward_ids = 0;
        now < self.exempt_until
    }
}

impl Health {
    /// Counts an ordered request.
    ///
    /// `forwarded` is the request's head if it was known only from ForwardIds.
    pub(super) fn ordered(&mut self, forwarded: Option<&RequestHead>) {
        self.ordered += 1;
        if let Some(head) = forwarded {
            *self.misses_by_key.entry(head.key).or_default() += 1;
            let packets = (head.body_len as usize).div_ceil(BASE_PACKET_MAX).max(1);
            self.losses.packets_by_forward_ids += packets as u64;
        }
    }

    pub(super) fn record_miss(&mut self, follower: MemberId, packets_total: u64) {
        self.last_reporter = Some(follower);
        if self.losses.missed_requests == 0 {
            self.losses.packets_before = packets_total;
        }
        self.losses.missed_requests += 1;
    }

    /// Returns a successor if this leader is deaf, unless an earlier transfer was too recent.
    pub(super) fn successor_if_deaf(
        &mut self,
        config: &NodeConfig,
        packets_total: u64,
        election: &mut Election,
        cx: &mut Context<'_>,
    ) -> Option<MemberId> {
        let now = cx.now;
        let window = config.timing.deaf_window;
        let window_started_at = *self.window_started_at.get_or_insert(now);
        if now.since(window_started_at) < window {
            return None;
        }

        let is_overloaded =
            self.losses
                .end_window(now, packets_total, config.limits.unordered.age_max);
        let successor = self.end_deafness_window(now, config.has_keys(), is_overloaded)?;

        let pause = election.transfer_pause().remaining(now, window);
        if !pause.is_zero() {
            cx.counters().leadership_transfers_postponed += 1;
            if self.postponed_warning.occurs(now) {
                tracing::warn!(
                    node = %config.me.node(),
                    ?pause,
                    "most requests reach this leader only through followers, which delays them; \
                     postponing the leadership transfer because an earlier leader handed over for \
                     the same reason; to transfer now, run `hovercraft cluster transfer`"
                );
            }
            return None;
        }

        tracing::warn!(
            node = %config.me.node(),
            to = %successor.node(),
            "client multicast does not reach this leader; transferring leadership"
        );
        cx.counters().leadership_transferred_multicast_lost += 1;

        // Unicast to every member, since any may lead later and multicast may be broken.
        let notice = Message::Deaf(election.transfer_pause().begin_transfer(now, window));
        for peer in cx.raft.membership().members.keys() {
            if *peer != config.me {
                cx.send(peer.node(), &notice);
            }
        }

        Some(successor)
    }

    pub(super) fn record_disk_wait(&mut self, now: Instant, follower: MemberId, wait: Duration) {
        if now >= self.disk_wait_period_end {
            self.disk_waits = [BTreeMap::new(), std::mem::take(&mut self.disk_waits[0])];
            self.disk_wait_period_end = now + DISK_WAIT_PERIOD;
        }

        let longest = self.disk_waits[0].entry(follower).or_default();
        *longest = wait.max(*longest);
    }

    /// Detects a hung disk or service, or a disk that stalls on every sync.
    ///
    /// Only entries that the fastest follower has applied count as waiting, because a busy service
    /// is equally slow on every node. Equally slow disks stall at different times, so a wait must
    /// also be twice as long as any that `successor` recently reported.
    pub(super) fn detect_standstill(
        &mut self,
        log_time: Instant,
        timing: &Timing,
        applied: LogIndex,
        follower_applied: LogIndex,
        successor: Option<MemberId>,
        cx: &Context<'_>,
    ) -> Option<Standstill> {
        let now = cx.now;
        let raft = cx.raft;
        let commit = raft.commit();
        if self.last_commit != commit {
            self.last_commit = commit;
            self.commit_latency = log_time.since(raft.log().time_at(commit));
        }

        let successor_wait = self
            .disk_waits
            .iter()
            .filter_map(|waits| waits.get(&successor?))
            .max();
        let tolerated_wait = successor_wait.map_or(Duration::ZERO, |wait| *wait * 2);

        // Among equally slow disks, ours may be late only because its syncs are out of phase.
        let long_wait = timing
            .election_min()
            .max(self.commit_latency * 2)
            .max(tolerated_wait);
        let lag = self.update_disk_lag(now, raft.persisted(), commit, long_wait);

        let timeout = timing.stuck_after.max(tolerated_wait);
        let is_stuck = self.is_stuck(now, applied, commit.min(follower_applied), timeout);

        // Checked last, so that the measurements are current if the transfer fails.
        if raft.is_transferring() {
            None
        } else if is_stuck {
            Some(Standstill::Hang)
        } else if lag >= timing.stuck_after {
            Some(Standstill::SlowDisk)
        } else {
            None
        }
    }

    /// Resets the disk lag when a transfer starts. Returns whether to log it. Only the first of a
    /// term is logged, since a failed transfer is retried after every election timeout.
    pub(super) fn begin_transfer(&mut self) -> bool {
        self.disk_lag = Duration::ZERO;
        !std::mem::replace(&mut self.has_begun_transfer, true)
    }

    /// Returns a successor if the leader missed most requests in the window. Misses don't count if
    /// overload explains them or, with authenticated clients, if a single client could have caused
    /// them on purpose.
    fn end_deafness_window(
        &mut self,
        now: Instant,
        has_keys: bool,
        is_overloaded: bool,
    ) -> Option<MemberId> {
        let total_misses: u64 = self.misses_by_key.values().sum();
        let is_deaf_ignoring = |ignored| {
            let misses = total_misses - ignored;
            !is_overloaded && misses >= DEAF_MISSES_MIN && misses * 2 > self.ordered - ignored
        };

        let untrusted = if has_keys { self.untrusted_misses() } else { 0 };
        let is_deaf = is_deaf_ignoring(untrusted);
        if !is_deaf && is_deaf_ignoring(0) && self.single_client_warning.occurs(now) {
            tracing::warn!(
                keys = ?self.misses_by_key.keys(),
                "the requests of one client reach only followers; if multicast does not reach this \
                 leader, run `hovercraft cluster transfer`"
            );
        }

        self.window_started_at = Some(now);
        self.ordered = 0;
        self.misses_by_key.clear();

        let successor = self.last_reporter.take();
        if is_deaf { successor } else { None }
    }

    /// Number of misses that one malicious client could have caused by sending only to followers.
    ///
    /// That is all unauthenticated requests, plus those of the key with the most misses. The
    /// owner's key is exempt because the owner can transfer leadership anyway.
    fn untrusted_misses(&self) -> u64 {
        let unauthenticated = self.misses_by_key.get(&0).copied().unwrap_or(0);
        let worst_key_misses = self
            .misses_by_key
            .range(1..)
            .filter(|(key, _)| **key != ClientKey::OWNER)
            .map(|(_, count)| *count)
            .max();
        unauthenticated + worst_key_misses.unwrap_or(0)
    }

    /// Updates and returns the total time that committed entries have waited for the local disk.
    /// Any wait shorter than `long_wait` resets it.
    fn update_disk_lag(
        &mut self,
        now: Instant,
        persisted: LogIndex,
        commit: LogIndex,
        long_wait: Duration,
    ) -> Duration {
        if let Some(entry) = self.unpersisted.take_if(|entry| entry.index <= persisted) {
            let waited = now.since(entry.since);
            self.disk_lag = if waited >= long_wait {
                self.disk_lag + waited
            } else {
                Duration::ZERO
            };
        }

        if commit > persisted {
            self.unpersisted.get_or_insert(IndexSince {
                index: commit,
                since: now,
            });
            self.commit_persisted_in_time = None;
        } else {
            // An entry that was persisted by the time it committed also resets the lag.
            if self
                .commit_persisted_in_time
                .is_some_and(|before| before < commit)
            {
                self.disk_lag = Duration::ZERO;
            }
            self.commit_persisted_in_time = Some(commit);
        }

        self.disk_lag
    }

    /// Whether committed entries have been waiting for `timeout` without any being applied.
    fn is_stuck(
        &mut self,
        now: Instant,
        applied: LogIndex,
        commit: LogIndex,
        timeout: Duration,
    ) -> bool {
        match self.last_applied {
            Some(IndexSince { index, since }) if index == applied && commit > applied => {
                now.since(since) >= timeout
            }
            _ => {
                self.last_applied = Some(IndexSince {
                    index: applied,
                    since: now,
                });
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
    fn the_first_transfer_is_logged_and_its_retries_are_not() {
        let mut health = Health::default();
        let are_logged = [(); 5].map(|()| health.begin_transfer());
        assert_eq!(are_logged, [true, false, false, false, false]);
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
            health.record_miss(PEER, 0);
            for _ in 0..own {
                health.ordered(None);
            }
            for _ in 0..by_forward_ids {
                health.ordered(Some(&RequestHead::NONE));
            }

            assert_eq!(
                health.end_deafness_window(at(100), false, false).is_some(),
                is_deaf,
                "{own} {by_forward_ids}"
            );
            assert_eq!(
                health.end_deafness_window(at(200), false, false),
                None,
                "each window starts from zero"
            );
        }
    }

    #[test]
    fn overload_explains_forward_ids_while_followers_keep_the_dropped_requests() {
        let kept_for = Duration::from_secs(3);
        for (packets, is_overloaded) in [(16, false), (17, true)] {
            let mut health = Health::default();
            for _ in 0..DEAF_MISSES_MIN {
                health.record_miss(PEER, 1000);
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
            health.update_disk_lag(at(now), persisted, commit, Duration::from_millis(100))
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
        assert!(
            !health.is_stuck(at(500), 9, 9, timeout),
            "no entry is waiting"
        );
        assert!(
            !health.is_stuck(at(501), 9, 10, timeout),
            "the entry has only just been committed"
        );
        assert!(!health.is_stuck(at(599), 9, 11, timeout));
        assert!(health.is_stuck(at(600), 9, 11, timeout));
    }
}
