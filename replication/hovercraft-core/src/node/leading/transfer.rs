//! Leader transfer: a leader that does not hear its clients, does not make progress or is about to
//! stop hands leadership to a follower (protocol.md §7.1, §7.6, §7.7). Its heartbeats go on, so no
//! follower would start an election by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::wire::ClientKey;
use r2p2::{Instant, Recurring};

use crate::id::{LogIndex, MemberId};
use crate::message::Message;
use crate::node::Node;

/// Signs that a leader should hand over leadership.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Start of the window in which the requests below are counted.
    since: Option<Instant>,
    /// Requests ordered.
    ordered: u64,
    /// Of these, requests that the leader knew only because a follower had sent a Hint, by client
    /// key.
    by_hint: BTreeMap<u32, u64>,
    /// Windows in which only one client made this leader seem deaf.
    doubted: Recurring,
    /// Windows in which this leader was deaf, but had to wait for the pause between transfers.
    postponed: Recurring,
    /// The last follower that has hinted at a request or retransmission that this leader missed.
    hinter: Option<MemberId>,
    /// The applied index, and since when committed entries have waited behind it.
    executed: Option<(LogIndex, Instant)>,
    /// An entry that is committed and not persisted here, and since when.
    unpersisted: Option<(LogIndex, Instant)>,
    /// Total time that committed entries have waited for this disk. One short wait resets it.
    lagged: Duration,
    /// The commit index at the last tick, if it was persisted here.
    in_time: Option<LogIndex>,
    /// The last commit index, and the time that its entry needed to commit.
    committed: (LogIndex, Duration),
}

/// Minimum number of requests ordered by hint that makes a leader deaf. A few lost datagrams must
/// not.
const DEAF_MIN: u64 = 16;

impl Health {
    /// Counts an ordered request. `hinted` is the key of its client, if it came by hint.
    pub(super) fn ordered(&mut self, hinted: Option<u32>) {
        self.ordered += 1;
        if let Some(key) = hinted {
            *self.by_hint.entry(key).or_default() += 1;
        }
    }

    /// Notes that a follower has received a request that this leader has not.
    pub(super) fn hinted_by(&mut self, follower: MemberId) {
        self.hinter = Some(follower);
    }

    /// Decides at the end of each window whether this leader is deaf. Returns the follower that
    /// shall lead instead.
    fn deaf(&mut self, now: Instant, window: Duration, has_keys: bool) -> Option<MemberId> {
        let since = *self.since.get_or_insert(now);
        if now.since(since) < window {
            return None;
        }
        let by_hint: u64 = self.by_hint.values().sum();
        let is_deaf_without = |some| by_hint - some >= DEAF_MIN && (by_hint - some) * 2 > self.ordered - some;
        let is_deaf = is_deaf_without(if has_keys { self.of_one_client() } else { 0 });
        if !is_deaf && is_deaf_without(0) && self.doubted.occurs(now) {
            tracing::warn!(
                keys = ?self.by_hint.keys(),
                "the requests of one client reach only followers; if multicast does not reach this leader, run \
                 `hovercraft cluster transfer`"
            );
        }
        let hinter = self.hinter.take();
        (self.since, self.ordered, self.by_hint) = (Some(now), 0, BTreeMap::new());
        hinter.filter(|_| is_deaf)
    }

    /// Number of requests by hint that prove nothing, because one client may have withheld them
    /// from the leader. That is all without a key, and those of the key with the most. The owner of
    /// the cluster could transfer leadership anyway.
    fn of_one_client(&self) -> u64 {
        let limited = self.by_hint.range(1..).filter(|(key, _)| !ClientKey::is_of_owner(**key));
        self.by_hint.get(&0).unwrap_or(&0) + limited.map(|(_, count)| count).max().unwrap_or(&0)
    }

    /// Returns the total time for which committed entries have waited for this node's disk. Only
    /// consecutive waits of at least `long` count.
    fn lag(&mut self, now: Instant, persisted: LogIndex, commit: LogIndex, long: Duration) -> Duration {
        if let Some((_, since)) = self.unpersisted.take_if(|(index, _)| *index <= persisted) {
            let waited = now.since(since);
            self.lagged = if waited >= long { self.lagged + waited } else { Duration::ZERO };
        }
        if commit > persisted {
            self.unpersisted.get_or_insert((commit, now));
        } else if self.in_time.is_some_and(|before| before < commit) {
            self.lagged = Duration::ZERO;
        }
        self.in_time = (commit <= persisted).then_some(commit);
        self.lagged
    }

    /// Whether committed entries have waited here for `patience` while none was executed.
    fn is_stuck(&mut self, now: Instant, applied: LogIndex, commit: LogIndex, patience: Duration) -> bool {
        match self.executed {
            Some((before, since)) if before == applied && commit > applied => now.since(since) >= patience,
            _ => {
                self.executed = Some((applied, now));
                false
            }
        }
    }
}

impl Node {
    /// Hands leadership to a follower that hears the clients, if this leader learns of most
    /// requests from followers, and the pause after the last such transfer has ended.
    pub(in crate::node) fn watch_for_deafness(&mut self, now: Instant) {
        let window = self.config.timing.deaf_window;
        let has_keys = self.config.has_keys() && !mutated!(OneClientBelieved);
        let hinter = self.leading.as_mut().and_then(|leading| leading.health.deaf(now, window, has_keys));
        let Some(hinter) = hinter.filter(|_| !mutated!(DeafLeaderStays)) else {
            return;
        };
        let pause = self.transfer_pause.remaining(now, window);
        if !pause.is_zero() && !mutated!(DeafTransfersNeverPause) {
            self.counters.leadership_transfers_postponed += 1;
            if self.leading.as_mut().is_some_and(|leading| leading.health.postponed.occurs(now)) {
                tracing::warn!(
                    node = %self.config.me.node(),
                    ?pause,
                    "most requests reach this leader only through followers, which delays them; an earlier leader has \
                     handed over for the same reason, so this one waits; to hand over now, run `hovercraft cluster \
                     transfer`"
                );
            }
            return;
        }
        tracing::warn!(
            node = %self.config.me.node(),
            to = %hinter.node(),
            "client multicast does not reach this leader; transferring leadership"
        );
        self.counters.leadership_transferred_multicast_lost += 1;
        // Any member may be a later leader, and multicast may be what has failed.
        let deaf = Message::Deaf(self.transfer_pause.begin(now, window));
        for peer in self.roster.peers().to_vec().into_iter().filter(|_| !mutated!(DeafTransfersUntold)) {
            self.send(peer.node(), self.consensus.term(), &deaf);
        }
        self.start_transfer(now, hinter);
    }

    /// Hands leadership to a follower that has executed more, if the disk or the service of this
    /// leader hangs. Otherwise the whole group would stop: the heartbeats of this leader go on
    /// while its window fills. A disk that hangs briefly at each sync limits the group in the same
    /// way.
    pub(in crate::node) fn watch_for_standstill(&mut self, now: Instant) {
        let (applied, commit) = (self.execution.applied, self.consensus.commit());
        let (patience, fresh) = (self.config.timing.stuck_after, self.config.timing.fresh);
        let membership = self.consensus.membership();
        let may_lead = |id| membership.may_lead(id);
        let Some(leading) = &mut self.leading else { return };
        if leading.health.committed.0 != commit {
            leading.health.committed = (commit, leading.time(now).since(self.consensus.log().time_at(commit)));
        }
        // Among equally slow disks, this one may be late only because its syncs begin at other
        // times.
        let long = self.config.timing.election_min().max(leading.health.committed.1 * 2);
        let lag = leading.health.lag(now, self.consensus.persisted(), commit, long);
        let is_slow = lag >= patience && !self.consensus.is_transferring() && !mutated!(SlowLeaderStays);
        if !leading.health.is_stuck(now, applied, commit, patience) && !is_slow || mutated!(StuckLeaderStays) {
            return;
        }
        let Some((to, _)) = leading.most_applied(now, fresh, may_lead).filter(|(_, theirs)| *theirs > applied) else {
            return;
        };
        tracing::warn!(
            node = %self.config.me.node(),
            to = %to.node(),
            applied,
            commit,
            "the disk or the service of this leader hangs; transferring leadership"
        );
        leading.health.lagged = Duration::ZERO;
        self.counters.leadership_transferred_hang += 1;
        self.start_transfer(now, to);
    }

    /// Hands leadership to the follower that has executed most, because the state of this leader
    /// has diverged. Other diverged nodes execute nothing, so they are chosen last.
    pub(in crate::node) fn abdicate(&mut self, now: Instant) {
        let (fresh, membership) = (self.config.timing.fresh, self.consensus.membership());
        let leading = self.leading.as_ref().filter(|_| !self.consensus.is_transferring());
        let best = leading.and_then(|leading| leading.most_applied(now, fresh, |id| membership.may_lead(id)));
        if let Some((to, _)) = best.filter(|_| !mutated!(DivergedLeads)) {
            self.start_transfer(now, to);
        }
    }

    /// Hands leadership to a voter as soon as that has the whole log. Does nothing on other nodes
    /// than the leader.
    pub fn transfer_leadership(&mut self, now: Instant, to: MemberId) {
        self.start_transfer(now, to);
        self.is_unsettled = true;
    }

    /// Prepares this node for being stopped. A leader hands leadership to the follower with the
    /// longest log, so that clients wait for a round trip and not for an election timeout.
    ///
    /// Returns whether a transfer has begun. The driver should then go on until this node no longer
    /// leads, but at most for an election timeout, after which the transfer has failed. In any case
    /// it must drain the outputs: the node may have to tell routers that it leaves.
    pub fn resign(&mut self, now: Instant) -> bool {
        self.leave_routers();
        let fresh = self.config.timing.fresh;
        let membership = self.consensus.membership();
        let may_lead = |id| membership.may_lead(id);
        let Some(to) = self.leading.as_ref().and_then(|leading| leading.successor(now, fresh, may_lead)) else {
            return false;
        };
        tracing::info!(node = %self.config.me.node(), to = %to.node(), "stopping; transferring leadership");
        self.transfer_leadership(now, to);
        true
    }

    fn start_transfer(&mut self, now: Instant, to: MemberId) {
        self.consensus.transfer(to);
        self.advance(now);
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
    fn a_leader_is_deaf_if_at_least_16_requests_and_the_majority_came_by_hint() {
        let window = Duration::from_millis(100);
        for (own, by_hint, is_deaf) in [(15, 16, true), (16, 16, false), (0, 15, false), (0, 16, true)] {
            let mut health = Health::default();
            health.hinted_by(PEER);
            assert_eq!(health.deaf(at(0), window, false), None, "the window begins");
            (0..own).for_each(|_| health.ordered(None));
            (0..by_hint).for_each(|_| health.ordered(Some(0)));
            assert_eq!(health.deaf(at(99), window, false), None);
            assert_eq!(health.deaf(at(100), window, false).is_some(), is_deaf, "{own} {by_hint}");
            assert_eq!(health.deaf(at(200), window, false), None, "each window counts anew");
        }
    }

    #[test]
    fn only_long_waits_in_a_row_make_a_disk_slow() {
        let mut health = Health::default();
        let mut lag = |now, persisted, commit| health.lag(at(now), persisted, commit, Duration::from_millis(100));
        let long = [lag(0, 1, 2), lag(100, 2, 2), lag(400, 2, 2), lag(500, 2, 3), lag(700, 3, 4)];
        assert_eq!(long.map(|lag| lag.as_millis()), [0, 100, 100, 100, 300]);
        assert!(lag(799, 4, 5).is_zero(), "a short wait");
        assert!(!lag(900, 5, 5).is_zero() && lag(905, 6, 6).is_zero(), "no wait at all");
    }

    #[test]
    fn a_leader_is_stuck_if_committed_entries_wait_and_none_is_executed() {
        let patience = Duration::from_millis(100);
        let mut health = Health::default();
        assert!(!health.is_stuck(at(0), 5, 9, patience));
        assert!(!health.is_stuck(at(99), 5, 9, patience));
        assert!(health.is_stuck(at(100), 5, 9, patience));
        assert!(!health.is_stuck(at(101), 6, 9, patience), "an entry was executed");
        assert!(!health.is_stuck(at(150), 9, 9, patience));
        assert!(!health.is_stuck(at(500), 9, 9, patience), "no entry waits");
        assert!(!health.is_stuck(at(501), 9, 10, patience), "the entry has only just been committed");
        assert!(!health.is_stuck(at(599), 9, 11, patience));
        assert!(health.is_stuck(at(600), 9, 11, patience));
    }
}
