//! Queries over a leader's followers as a group: quorums, repliers and successors.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::progress::FollowerProgress;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::message::Message;
use crate::node::context::Context;
use crate::node::output::Destination;
use crate::node::roles::leader::upgrade::Offer;

#[derive(Debug)]
pub(crate) struct Followers {
    config: Arc<NodeConfig>,
    elected: Instant,
    /// When a follower was last added, or else the election time.
    last_added_at: Instant,
    all: Vec<FollowerProgress>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Successor {
    pub(crate) member: MemberId,
    pub(crate) applied: LogIndex,
}

impl Followers {
    pub(super) fn new(now: Instant, config: &Arc<NodeConfig>, members: &[MemberId]) -> Self {
        let all = members
            .iter()
            .map(|member| FollowerProgress::new(*member, &config.timing))
            .collect();
        Self {
            config: Arc::clone(config),
            elected: now,
            last_added_at: now,
            all,
        }
    }

    pub(super) fn set_members(&mut self, now: Instant, members: &[MemberId]) {
        self.all
            .retain(|follower| members.contains(&follower.member()));
        for member in members {
            if self.get(*member).is_none() {
                self.all
                    .push(FollowerProgress::new(*member, &self.config.timing));
                self.last_added_at = now;
            }
        }
    }

    pub(super) fn elected(&self) -> Instant {
        self.elected
    }

    pub(crate) fn get(&self, member: MemberId) -> Option<&FollowerProgress> {
        self.iter().find(|follower| follower.member() == member)
    }

    pub(super) fn get_mut(&mut self, member: MemberId) -> Option<&mut FollowerProgress> {
        self.iter_mut().find(|follower| follower.member() == member)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &FollowerProgress> + Clone {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut FollowerProgress> {
        self.all.iter_mut()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn send_to_group(&self, message: &Message, cx: &mut Context<'_>) {
        cx.out.send_to(Destination::Group, cx.raft.term(), message);

        for follower in self.iter() {
            if follower.reach().needs_copies() {
                cx.counters().multicast_copies_sent += 1;
                cx.send(follower.member().node(), message);
            }
        }
    }

    pub(super) fn check(&self, members: &[MemberId], last: LogIndex) -> Result<(), String> {
        let are_members =
            self.all.len() == members.len() && members.iter().all(|id| self.get(*id).is_some());
        invariant!(are_members, "the followers are not the members {members:?}");
        self.iter().try_for_each(|follower| follower.check(last))
    }
}

impl Followers {
    pub(crate) fn recently_heard(
        &self,
        now: Instant,
        timeout: Duration,
    ) -> impl Iterator<Item = MemberId> {
        self.iter()
            .filter(move |follower| follower.was_heard_within(now, timeout))
            .map(|follower| follower.member())
    }

    /// Whether a quorum, including the leader, was heard within `timeout`. Followers that haven't
    /// acknowledged yet count as heard at the election.
    pub(crate) fn has_heard_quorum(
        &self,
        now: Instant,
        timeout: Duration,
        raft: &Consensus,
    ) -> bool {
        let is_heard = |follower: &FollowerProgress| {
            now.since(follower.heard().unwrap_or(self.elected)) <= timeout
        };
        raft.membership()
            .is_quorum(|id| id == self.config.me || self.get(id).is_some_and(is_heard))
    }

    /// Whether a follower may still be running: it was heard within an election timeout, or is too
    /// new to tell.
    pub(crate) fn may_be_running(&self, now: Instant, member: MemberId) -> bool {
        let last_heard_at = self
            .get(member)
            .and_then(FollowerProgress::heard)
            .unwrap_or(self.last_added_at);
        now.since(last_heard_at) <= self.config.timing.election_min()
    }

    /// The offers that followers have made, however long ago.
    pub(crate) fn last_offers(&self) -> impl Iterator<Item = Offer> {
        self.iter()
            .filter_map(|follower| follower.reported().offer())
    }

    /// Each follower's offer, or `None` if it has been silent for an election timeout and so may
    /// restart with a different build.
    pub(crate) fn offers(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (NodeId, Option<Offer>)> + Clone {
        let timeout = self.config.timing.election_min();
        self.iter().map(move |follower| {
            let node = follower.member().node();
            let is_fresh = follower.was_heard_within(now, timeout);
            match follower.reported().offer() {
                Some(offer) if !guard!("offer-of-silent-member", !is_fresh) => (node, Some(offer)),
                _ => (node, None),
            }
        })
    }

    /// Whether `member` is keeping up and is within one batch of `last`.
    pub(crate) fn has_caught_up(&self, now: Instant, member: MemberId, last: LogIndex) -> bool {
        let follower = self
            .keeping_up(now)
            .find(|follower| follower.member() == member);
        follower.is_some_and(|follower| {
            follower.matched() + self.config.limits.batch_entries_max as u64 >= last
        })
    }

    pub(crate) fn successor(&self, now: Instant, raft: &Consensus) -> Option<MemberId> {
        self.eligible_successors(now, raft)
            .max_by_key(|follower| follower.matched())
            .map(|follower| follower.member())
    }

    pub(crate) fn most_applied_successor(
        &self,
        now: Instant,
        raft: &Consensus,
    ) -> Option<Successor> {
        self.eligible_successors(now, raft)
            .map(|follower| Successor {
                member: follower.member(),
                applied: follower.reported().applied(),
            })
            .max_by_key(|successor| successor.applied)
    }

    /// Whether `node` can be the replier for the entry after `last`.
    pub(crate) fn can_reply(&self, now: Instant, node: NodeId, last: LogIndex) -> bool {
        self.iter().any(|follower| {
            if follower.member().node() != node {
                return false;
            }

            let unapplied = last.saturating_sub(follower.reported().applied());
            (follower.is_keeping_up(now, self.config.timing.fresh) || mutated!(SilentReplierChosen))
                && unapplied < self.config.limits.window_entries_max as u64
        })
    }

    /// Returns the node whose reply would reach the client first in an idle group. `service_wait`
    /// is how long entries wait for execution on the leader.
    ///
    /// With three voters, a follower commits half a round trip before the leader, unless it must
    /// first learn that a durable leader has persisted the entry. See
    /// docs/internals/protocol/normal-case.md#order-and-replier.
    pub(crate) fn fastest_replier(
        &self,
        now: Instant,
        previous: NodeId,
        service_wait: Duration,
        raft: &Consensus,
    ) -> NodeId {
        let me = self.config.me.node();
        if !self.config.mode.is_spread()
            || self.config.durable
            || !raft.membership().has_three_voters()
        {
            return me;
        }

        let voters = self
            .keeping_up(now)
            .filter(|follower| raft.membership().can_lead(follower.member()));
        let round_trips = voters
            .filter_map(|follower| Some((follower, follower.timer().round_trip().smoothed()?)));
        let leader_delay = round_trips
            .clone()
            .map(|(_, round_trip)| round_trip + service_wait)
            .min();
        let follower_delays = round_trips.map(|(follower, round_trip)| {
            let delay = round_trip / 2 + follower.reported().service_wait();
            (follower.member().node(), delay)
        });

        // Favor the previous choice, since every switch wakes a node whose reply path is cold.
        let biased_delay = |(node, delay): &(NodeId, Duration)| {
            if *node == previous {
                *delay * 7 / 8
            } else {
                *delay
            }
        };
        leader_delay
            .map(|delay| (me, delay))
            .into_iter()
            .chain(follower_delays)
            .min_by_key(biased_delay)
            .map_or(me, |(node, _)| node)
    }

    /// The index after which the log must be retained for followers that are receiving a snapshot.
    /// Those silent for an election timeout don't count.
    pub(crate) fn retained_after(&self, now: Instant) -> Option<LogIndex> {
        self.iter()
            .filter(|follower| follower.was_heard_within(now, self.config.timing.election_min()))
            .filter_map(FollowerProgress::retained_after)
            .min()
    }

    pub(crate) fn in_step_count(&self) -> usize {
        self.iter().filter(|follower| follower.is_in_step()).count()
    }

    pub(crate) fn has_deaf_follower(&self) -> bool {
        self.iter().any(|follower| follower.reach().is_deaf())
    }

    pub(crate) fn next_retransmission(&self) -> Option<Instant> {
        self.iter()
            .filter_map(|follower| follower.timer().due())
            .min()
    }

    fn keeping_up(&self, now: Instant) -> impl Iterator<Item = &FollowerProgress> + Clone {
        self.iter()
            .filter(move |follower| follower.is_keeping_up(now, self.config.timing.fresh))
    }

    fn eligible_successors(
        &self,
        now: Instant,
        raft: &Consensus,
    ) -> impl Iterator<Item = &FollowerProgress> {
        self.keeping_up(now)
            .filter(|follower| raft.membership().can_lead(follower.member()))
    }
}
