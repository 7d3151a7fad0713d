//! The followers of a leader as a group: whether they make a quorum, and which of them can answer a
//! client or take over.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::progress::Progress;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::message::Message;
use crate::node::context::Context;
use crate::node::output::Destination;
use crate::node::roles::leader::upgrade::Offer;

/// One [`Progress`] for each member other than the leader.
#[derive(Debug)]
pub(crate) struct Followers {
    config: Arc<NodeConfig>,
    /// Time of the election.
    elected: Instant,
    /// When the last follower was added, or the time of the election if none was added since.
    changed_at: Instant,
    all: Vec<Progress>,
}

/// The set of followers.
impl Followers {
    /// Creates the followers of a leader that has just been elected.
    pub(super) fn new(now: Instant, config: &Arc<NodeConfig>, members: &[MemberId]) -> Self {
        let all = members
            .iter()
            .map(|member| Progress::new(*member, &config.timing))
            .collect();
        Self {
            config: Arc::clone(config),
            elected: now,
            changed_at: now,
            all,
        }
    }

    /// Adopts a changed membership: `members` are the followers from now on.
    pub(super) fn set_members(&mut self, now: Instant, members: &[MemberId]) {
        self.all
            .retain(|follower| members.contains(&follower.member()));
        for member in members {
            if self.get(*member).is_none() {
                self.all.push(Progress::new(*member, &self.config.timing));
                self.changed_at = now;
            }
        }
    }

    pub(super) fn elected(&self) -> Instant {
        self.elected
    }

    /// The progress of a follower; `None` if it is no member.
    pub(crate) fn get(&self, member: MemberId) -> Option<&Progress> {
        self.iter().find(|follower| follower.member() == member)
    }

    pub(super) fn get_mut(&mut self, member: MemberId) -> Option<&mut Progress> {
        self.iter_mut().find(|follower| follower.member() == member)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Progress> + Clone {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Progress> {
        self.all.iter_mut()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Sends a message to the group, and a copy to each follower that multicast does not reach.
    pub(crate) fn send_to_group(&self, message: &Message, cx: &mut Context<'_>) {
        cx.out.send_to(Destination::Group, cx.raft.term(), message);
        for follower in self
            .iter()
            .filter(|follower| follower.reach().needs_copies())
        {
            cx.counters().multicast_copies_sent += 1;
            cx.send(follower.member().node(), message);
        }
    }

    /// Checks that the followers are exactly `members`, and the invariants of each. The leader's
    /// log ends at `last`.
    pub(super) fn check(&self, members: &[MemberId], last: LogIndex) -> Result<(), String> {
        let are_members =
            self.all.len() == members.len() && members.iter().all(|id| self.get(*id).is_some());
        invariant!(are_members, "the followers are not the members {members:?}");
        self.iter().try_for_each(|follower| follower.check(last))
    }
}

/// Queries about the followers.
impl Followers {
    /// Members that have acknowledged anything in this term within the time `within`.
    pub(crate) fn acknowledging(
        &self,
        now: Instant,
        within: Duration,
    ) -> impl Iterator<Item = MemberId> {
        self.iter()
            .filter(move |follower| follower.is_fresh(now, within))
            .map(|follower| follower.member())
    }

    /// Whether a quorum, this leader included, was heard within the time `within`. Followers that
    /// have not acknowledged anything yet count as heard at the election, because a majority has
    /// voted then.
    pub(crate) fn heard_quorum(&self, now: Instant, within: Duration, raft: &Consensus) -> bool {
        let is_heard =
            |follower: &Progress| now.since(follower.heard().unwrap_or(self.elected)) <= within;
        raft.membership()
            .is_quorum(|id| id == self.config.me || self.get(id).is_some_and(is_heard))
    }

    /// Whether the process of a follower may still be running: it was heard within an election
    /// timeout, or this leader has not known it for long enough to tell.
    pub(crate) fn may_run(&self, now: Instant, member: MemberId) -> bool {
        let heard = self
            .get(member)
            .and_then(Progress::heard)
            .unwrap_or(self.changed_at);
        now.since(heard) <= self.config.timing.election_min()
    }

    /// Iterates over the followers, each with the service version and data format that its binary
    /// supports. The value is `None` for a follower that has reported none within an election
    /// timeout, because it may restart with another binary.
    pub(crate) fn programs(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (NodeId, Option<Offer>)> + Clone {
        let within = self.config.timing.election_min();
        self.iter().map(move |follower| {
            let is_fresh = follower.is_fresh(now, within);
            (
                follower.member().node(),
                follower
                    .reported()
                    .program()
                    .filter(|_| !guard!("offer-of-silent-member", !is_fresh)),
            )
        })
    }

    /// Returns whether the follower `member` has caught up with the log index `last`. It must have
    /// been heard from recently, and be at most one batch of entries behind. It must also be
    /// receiving the Appends shared by all followers, rather than separate ones for catching up.
    pub(crate) fn has_caught_up(&self, now: Instant, member: MemberId, last: LogIndex) -> bool {
        let follower = self
            .keeping_up(now)
            .find(|follower| follower.member() == member);
        follower.is_some_and(|follower| {
            follower.matched() + self.config.limits.batch_entries_max as u64 >= last
        })
    }

    /// Returns the best target for a leader transfer: the follower with the longest log among those
    /// that keep up and may lead.
    pub(crate) fn successor(&self, now: Instant, raft: &Consensus) -> Option<MemberId> {
        self.able_to_lead(now, raft)
            .max_by_key(|follower| follower.matched())
            .map(|follower| follower.member())
    }

    /// Among the followers that keep up and may lead, returns the one with the highest applied
    /// index, and that index.
    pub(crate) fn most_applied(
        &self,
        now: Instant,
        raft: &Consensus,
    ) -> Option<(MemberId, LogIndex)> {
        let best = self
            .able_to_lead(now, raft)
            .max_by_key(|follower| follower.reported().applied());
        best.map(|follower| (follower.member(), follower.reported().applied()))
    }

    /// Whether the follower `node` can be chosen to answer the client of the log entry after
    /// `last`. It must keep up, and have fewer than `window_entries_max` entries to apply
    /// (docs/internals/protocol/normal-case.md#order-and-replier).
    pub(crate) fn can_reply(&self, now: Instant, node: NodeId, last: LogIndex) -> bool {
        self.iter().any(|follower| {
            follower.member().node() == node
                && (follower.keeps_up(now, self.config.timing.fresh)
                    || mutated!(SilentReplierChosen))
                && last.saturating_sub(follower.reported().applied())
                    < self.config.limits.window_entries_max as u64
        })
    }

    /// Returns the node whose reply would reach the client first in an idle group
    /// (docs/internals/protocol/normal-case.md#order-and-replier). `before` is the previous choice,
    /// which is slightly favoured. `service_wait` is how long entries wait for execution on this
    /// leader, which would delay its own reply.
    ///
    /// With three voters, a follower can commit an entry as soon as the Append arrives, half a
    /// round trip before the leader. With durable nodes the leader is always chosen, because a
    /// follower would first have to learn that the leader has persisted the entry.
    pub(crate) fn first_to_answer(
        &self,
        now: Instant,
        before: NodeId,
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
            .filter(|follower| raft.membership().may_lead(follower.member()));
        let measured = voters
            .filter_map(|follower| Some((follower, follower.timer().round_trip().smoothed()?)));
        let own = measured
            .clone()
            .map(|(_, round_trip)| round_trip + service_wait)
            .min();
        let others = measured.map(|(follower, round_trip)| {
            (
                follower.member().node(),
                round_trip / 2 + follower.reported().service_wait(),
            )
        });
        // Each change would wake a node whose path for replies is cold.
        let favoured = |(node, delay): &(NodeId, Duration)| {
            if *node == before {
                *delay * 7 / 8
            } else {
                *delay
            }
        };
        own.map(|delay| (me, delay))
            .into_iter()
            .chain(others)
            .min_by_key(favoured)
            .map_or(me, |(node, _)| node)
    }

    /// Returns the index after which the leader must keep its log, so that followers that are
    /// receiving a snapshot can catch up afterwards. `None` if no follower needs that. Only
    /// followers that were heard within an election timeout count.
    pub(crate) fn held(&self, now: Instant) -> Option<LogIndex> {
        let heard = self
            .iter()
            .filter(|follower| follower.is_fresh(now, self.config.timing.election_min()));
        heard.filter_map(|follower| follower.held()).min()
    }

    /// Number of followers that are in step: the leader has sent them its whole log, and sends new
    /// entries to all of them in one Append.
    pub(crate) fn in_step(&self) -> usize {
        self.iter().filter(|follower| follower.is_in_step()).count()
    }

    /// Whether multicast has persistently failed to reach a follower.
    pub(crate) fn has_deaf_follower(&self) -> bool {
        self.iter().any(|follower| follower.reach().is_deaf())
    }

    /// Earliest time at which unacknowledged entries are retransmitted.
    pub(crate) fn next_retransmission(&self) -> Option<Instant> {
        self.iter()
            .filter_map(|follower| follower.timer().due())
            .min()
    }

    /// The followers that have answered recently and are up to date, so that they receive the one
    /// Append that the leader sends to all.
    fn keeping_up(&self, now: Instant) -> impl Iterator<Item = &Progress> + Clone {
        self.iter()
            .filter(move |follower| follower.keeps_up(now, self.config.timing.fresh))
    }

    /// The possible targets of a leader transfer: the followers that keep up and may lead.
    fn able_to_lead(&self, now: Instant, raft: &Consensus) -> impl Iterator<Item = &Progress> {
        self.keeping_up(now)
            .filter(|follower| raft.membership().may_lead(follower.member()))
    }
}
