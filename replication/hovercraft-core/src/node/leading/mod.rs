//! The leader's side of replication (protocol.md §5.3 to §5.6).
//!
//! A follower is *in step* while it has been sent every entry of the log. All followers in step
//! receive new entries by one shared Append. Any other follower is brought into step by unicast:
//! Raft first finds the last entry that both logs share, then bursts of entries follow its
//! acknowledgements.

mod acknowledgements;
mod appends;
mod follower;
mod ordering;
mod reach;
mod replication;
mod transfer;

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::{Address, Digest, Instant};

use self::follower::Follower;
use self::ordering::ByteWindow;
use self::transfer::Health;
use super::Node;
use super::aggregation::Aggregation;
use crate::config::{Limits, Timing};
use crate::fair_queue::FairQueue;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::membership::Membership;
use crate::repliers::Repliers;

/// State of a leader in its term.
#[derive(Debug)]
pub(super) struct Leading {
    /// Time of the election.
    elected: Instant,
    /// Log time at the election: that of the last heartbeat and the time since then, and at least
    /// the time of the last entry.
    log_time: Instant,
    /// Requests to order, in order of arrival. Each has the number of its stay in the unordered
    /// set. A request that has left the set and returned is queued again under its new number, so
    /// no request is ordered twice.
    pub(super) pending: FairQueue<(Digest, u64)>,
    pub(super) repliers: Repliers,
    /// Requests that this node knows only because a follower has sent a Hint.
    pub(super) by_hint: BTreeSet<Digest>,
    followers: Vec<Follower>,
    /// First index that has not been sent to the followers in step.
    next: LogIndex,
    /// Highest commit index that the followers in step were told.
    commit_told: LogIndex,
    /// Highest persisted index of this node that the followers in step were told.
    persisted_told: LogIndex,
    pub(super) heartbeat_due: bool,
    pub(super) window: ByteWindow,
    health: Health,
    /// When this leader last noted that it had heard a quorum.
    quorum_at: Instant,
    /// Whether it has not heard a quorum for too long, so that it must not keep followers from
    /// electing another leader.
    pub(super) is_cut_off: bool,
    pub(super) aggregation: Aggregation,
}

impl Leading {
    /// The followers that answer, and that multicast does not reach.
    pub(super) fn unreached(&self) -> Vec<NodeId> {
        let followers = self.followers.iter().filter(|follower| follower.reach.needs_copies());
        followers.map(|follower| follower.member.node()).collect()
    }

    /// Whether multicast has persistently failed to reach a follower.
    pub(super) fn has_deaf_follower(&self) -> bool {
        self.followers.iter().any(|follower| follower.reach.is_deaf())
    }

    /// Whether it has failed to reach this one.
    pub(super) fn is_deaf(&self, member: MemberId) -> bool {
        self.follower(member).is_some_and(|follower| follower.reach.is_deaf())
    }

    /// Members heard within the time `within`. Followers that have not acknowledged anything yet
    /// count as heard at the election, because a majority has voted then.
    fn heard(&self, now: Instant, within: Duration) -> impl Iterator<Item = MemberId> {
        let is_heard = move |follower: &&Follower| now.since(follower.heard.unwrap_or(self.elected)) <= within;
        self.followers.iter().filter(is_heard).map(|follower| follower.member)
    }

    /// Members that have acknowledged anything in this term within the time `within`.
    pub(super) fn acknowledging(&self, now: Instant, within: Duration) -> impl Iterator<Item = MemberId> {
        self.followers.iter().filter(move |follower| follower.is_fresh(now, within)).map(|follower| follower.member)
    }

    /// Whether a quorum, `me` included, was heard within the time `within`.
    fn heard_quorum(&self, me: MemberId, membership: &Membership, now: Instant, within: Duration) -> bool {
        membership.is_quorum(|id| id == me || self.heard(now, within).any(|heard| heard == id))
    }

    /// Returns whether a quorum, `me` included, was heard since this was last so.
    pub(super) fn hears_quorum_again(&mut self, now: Instant, me: MemberId, membership: &Membership) -> bool {
        let since = self.quorum_at;
        let is_heard = |id| self.follower(id).and_then(|follower| follower.heard).is_some_and(|at| at > since);
        let hears = membership.is_quorum(|id| id == me || is_heard(id));
        if hears {
            self.quorum_at = now;
        }
        hears
    }

    /// Adopts a changed membership: `members` are the followers from now on, and `voters` may be
    /// repliers.
    pub(super) fn set_members(&mut self, members: &[MemberId], voters: &[NodeId], timing: &Timing) {
        self.followers.retain(|follower| members.contains(&follower.member));
        for member in members {
            if self.followers.iter().all(|follower| follower.member != *member) {
                self.followers.push(Follower::new(*member, timing));
            }
        }
        self.repliers.set_nodes(voters);
    }

    /// The lowest service version of all followers; `None` until all have reported theirs.
    pub(super) fn lowest_version(&self) -> Option<u32> {
        let versions = self.followers.iter().map(|follower| follower.version.ok_or(()));
        versions.collect::<Result<Vec<u32>, ()>>().ok().map(|all| all.into_iter().min().unwrap_or(u32::MAX))
    }

    /// Whether a follower is in step and at most `lag_max` entries behind `last`.
    pub(super) fn has_caught_up(
        &self,
        member: MemberId,
        now: Instant,
        fresh: Duration,
        last: LogIndex,
        lag_max: u64,
    ) -> bool {
        let follower = self.keeping_up(now, fresh).find(|follower| follower.member == member);
        follower.is_some_and(|follower| follower.matched + lag_max >= last)
    }

    /// When to call [`Node::repeat_unacknowledged`].
    pub(super) fn next_repeat(&self) -> Option<Instant> {
        self.followers.iter().filter_map(|follower| follower.repeat_at).min()
    }

    /// Log time now. It never follows the wall clock and never goes back (§3.3).
    pub(super) fn time(&self, now: Instant) -> Instant {
        let start = if mutated!(LogTimeRestarts) { Instant::ZERO } else { self.log_time };
        start + now.since(self.elected)
    }

    /// The follower with the highest applied index, and that index, of those that keep up and that
    /// `may_lead` accepts.
    fn most_applied(
        &self,
        now: Instant,
        fresh: Duration,
        may_lead: impl Fn(MemberId) -> bool,
    ) -> Option<(MemberId, LogIndex)> {
        let able = self.keeping_up(now, fresh).filter(|follower| may_lead(follower.member));
        able.max_by_key(|follower| follower.applied).map(|follower| (follower.member, follower.applied))
    }

    /// The follower with the longest log, of those that keep up and that `may_lead` accepts.
    pub(super) fn successor(
        &self,
        now: Instant,
        fresh: Duration,
        may_lead: impl Fn(MemberId) -> bool,
    ) -> Option<MemberId> {
        let able = self.keeping_up(now, fresh).filter(|follower| may_lead(follower.member));
        able.max_by_key(|follower| follower.matched).map(|follower| follower.member)
    }

    fn keeping_up(&self, now: Instant, fresh: Duration) -> impl Iterator<Item = &Follower> {
        self.followers.iter().filter(move |follower| follower.in_step && follower.is_fresh(now, fresh))
    }

    /// Keeps the log behind `index` for a follower that receives the snapshot of that index.
    pub(super) fn hold(&mut self, member: MemberId, index: LogIndex) {
        if let Some(follower) = self.follower_mut(member) {
            follower.hold = Some(index);
        }
    }

    /// The lowest index behind which the log is kept for a follower that was heard within the time
    /// `within`.
    pub(super) fn held(&self, now: Instant, within: Duration) -> Option<LogIndex> {
        let heard = self.followers.iter().filter(|follower| follower.is_fresh(now, within));
        heard.filter_map(|follower| follower.hold).min()
    }

    /// Whether the log is kept for this follower.
    fn is_held_for(&self, node: NodeId) -> bool {
        self.followers.iter().any(|follower| follower.member.node() == node && follower.hold.is_some())
    }

    pub(super) fn follower(&self, member: MemberId) -> Option<&Follower> {
        self.followers.iter().find(|follower| follower.member == member)
    }

    pub(super) fn follower_mut(&mut self, member: MemberId) -> Option<&mut Follower> {
        self.followers.iter_mut().find(|follower| follower.member == member)
    }

    fn in_step(&self) -> impl Iterator<Item = NodeId> {
        self.followers.iter().filter(|follower| follower.in_step).map(|follower| follower.member.node())
    }

    #[cfg(feature = "mutations")]
    pub(super) fn is_in_step(&self, node: NodeId) -> bool {
        self.followers.iter().all(|follower| follower.member.node() != node || follower.in_step)
    }

    /// Chooses the replier of the next entry among the nodes that are in step, were heard lately,
    /// and have less than a window of entries to apply (§5.3).
    pub(super) fn choose_replier(
        &mut self,
        now: Instant,
        me: NodeId,
        writer: Option<Address>,
        (last, applied): (LogIndex, LogIndex),
        timing: &Timing,
        limits: &Limits,
    ) -> Option<NodeId> {
        let window = limits.window_entries_max as u64;
        let followers = &self.followers;
        self.repliers.choose(me, writer, |node| {
            if node == me {
                return last - applied < window;
            }
            followers.iter().any(|follower| {
                follower.member.node() == node
                    && (follower.in_step && follower.is_fresh(now, timing.fresh) || mutated!(SilentReplierChosen))
                    && last.saturating_sub(follower.applied) < window
            })
        })
    }
}

impl Node {
    /// Whether this node leads and has heard a quorum within the time `within`.
    pub(super) fn heard_quorum(&self, now: Instant, within: Duration) -> bool {
        let me = self.config.me;
        let membership = self.consensus.membership();
        self.leading.as_ref().is_some_and(|leading| leading.heard_quorum(me, membership, now, within))
    }

    /// Begins to lead. The first entry of the new term is already in the log.
    pub(super) fn start_leading(&mut self, now: Instant) {
        let expired = self.unordered.expire_older(now, self.config.timing.order_age_max);
        self.counters.unordered_requests_expired += expired as u64;
        let config = &self.config;
        let log = self.consensus.log();
        let last = log.last();
        let mut repliers = Repliers::new(
            self.consensus.membership().incoming().map(MemberId::node),
            config.replier_choice,
            config.limits.replier_queue_max,
            config.seed ^ self.consensus.term(),
        );
        // Entries that are already applied here are left out: the whole group waits for this loop,
        // and the log may be long.
        for index in log.first().max(self.execution.applied + 1)..=last {
            if let Some(record) = log.get(index) {
                repliers.announce(record.entry.replier, index);
            }
        }
        let waiting = self.unordered.in_arrival_order().filter(|_| !mutated!(WaitingForgotten));
        let mut pending = FairQueue::default();
        waiting.for_each(|waiting| pending.push(waiting.head.key, (waiting.head.identity, waiting.stay)));
        // Raft's own first Appends were dropped, because they came before this state existed. So
        // each follower is probed just before the new entry.
        let probed =
            |member: &MemberId| Follower { probe_due: Some(last - 1), ..Follower::new(*member, &config.timing) };
        let log_time = self.timekeeper.begin_to_lead(now, self.consensus.log(), self.execution.applied);
        self.leading = Some(Leading {
            elected: now,
            log_time,
            pending,
            repliers,
            by_hint: BTreeSet::new(),
            followers: self.roster.peers().iter().map(probed).collect(),
            next: last + 1,
            commit_told: 0,
            persisted_told: 0,
            heartbeat_due: true,
            window: ByteWindow::default(),
            health: Health::default(),
            quorum_at: now,
            is_cut_off: false,
            aggregation: Aggregation::new(now, last, &config.timing),
        });
    }

    /// Notes that the process of a follower has ended. Until that member is heard again, nothing is
    /// repeated for it and it is not chosen as a replier.
    pub(super) fn note_follower_exit(&mut self, member: MemberId) {
        if let Some(follower) = self.leading.as_mut().and_then(|leading| leading.follower_mut(member)) {
            follower.heard = None;
            follower.fall_out_of_step();
            follower.sent = follower.matched;
        }
    }
}
