//! The leader's heartbeats.
//!
//! See docs/internals/protocol/elections.md#partition-pause-asymmetric-loss and
//! docs/internals/protocol/networks.md#networks-without-multicast.

use r2p2::Instant;

use super::followers::Followers;
use super::progress::FollowerProgress;
use crate::config::{NodeConfig, Timing};
use crate::id::{LogIndex, MemberId};
use crate::message::{Heartbeat, Message};
use crate::node::context::Context;
use crate::node::output::Destination;
use crate::node::replica::Replica;
use crate::node::roles::election::Election;

#[derive(Debug)]
pub(super) struct Heartbeats {
    is_due: bool,
    /// The commit index in the last heartbeat, unless replies to it were optional.
    last_mandatory_commit: Option<LogIndex>,
    /// The last tick at which a quorum had been heard.
    quorum_heard_at: Instant,
    is_cut_off: bool,
}

impl Heartbeats {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            is_due: true,
            last_mandatory_commit: None,
            quorum_heard_at: now,
            is_cut_off: false,
        }
    }

    pub(super) fn schedule(&mut self) {
        self.is_due = true;
    }

    /// Updates whether the leader is cut off from its quorum.
    pub(super) fn tick_quorum_silence(
        &mut self,
        now: Instant,
        me: MemberId,
        followers: &Followers,
        election: &mut Election,
        replica: &mut Replica,
    ) {
        let is_heard = |id| {
            followers
                .get(id)
                .and_then(FollowerProgress::heard)
                .is_some_and(|at| at > self.quorum_heard_at)
        };
        let has_acknowledged = |id| id == me || is_heard(id);

        let has_heard_quorum = replica.raft().membership().is_quorum(has_acknowledged);
        let is_cut_off = election.tick_quorum_silence(has_acknowledged, replica);
        let node = me.node();
        match (self.is_cut_off, is_cut_off) {
            (false, true) => tracing::debug!(%node, "no quorum answers; stopping the heartbeats"),
            (true, false) => tracing::debug!(%node, "a quorum answers again"),
            (false, false) | (true, true) => {}
        }
        self.is_cut_off = is_cut_off;
        if has_heard_quorum {
            self.quorum_heard_at = now;
        }
    }

    /// Sends a heartbeat if one is due.
    pub(super) fn send_if_due(
        &mut self,
        log_time: Instant,
        followers: &mut Followers,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) {
        let is_due = std::mem::take(&mut self.is_due);
        // A cut-off leader goes quiet, so that the followers it still reaches can elect one that
        // has a quorum.
        if !is_due || followers.is_empty() || self.is_cut_off {
            return;
        }
        cx.counters().heartbeats_sent += 1;

        let commit = cx.raft.commit();
        let is_optional = self.can_skip_replies(commit, followers, &config.timing);
        self.last_mandatory_commit = if is_optional { None } else { Some(commit) };

        let heartbeat = Heartbeat {
            is_copy: false,
            is_optional,
            last: cx.raft.log().last(),
            commit,
            time: log_time,
        };
        cx.out.send_to(
            Destination::Group,
            cx.raft.term(),
            &Message::Heartbeat(heartbeat),
        );
        // Without multicast, the heartbeat above already goes to each member separately.
        if config.unicast {
            return;
        }

        let copy = Message::Heartbeat(Heartbeat {
            is_copy: true,
            is_optional: false,
            ..heartbeat
        });
        for follower in followers.iter_mut() {
            // The follower may skip its reply, which must not look like a failure of multicast.
            if is_optional && follower.is_in_step() {
                continue;
            }
            if follower.reach_mut().record_heartbeat() {
                cx.counters().multicast_copies_sent += 1;
                cx.send(follower.member().node(), &copy);
            }
        }
    }

    /// Whether followers that are acknowledging entries may leave the next heartbeat unanswered,
    /// which is allowed for every second one.
    fn can_skip_replies(&self, commit: LogIndex, followers: &Followers, timing: &Timing) -> bool {
        let has_committed_since = self
            .last_mandatory_commit
            .is_some_and(|previous| previous < commit);
        if !has_committed_since {
            return false;
        }

        // After a lost Append, only unanswered heartbeats reveal a multicast failure.
        let is_prompt = |follower: &FollowerProgress| {
            follower.reach().has_answered_last_heartbeat() && !follower.timer().has_retransmitted()
        };
        let are_all_prompt = followers
            .iter()
            .all(|follower| !follower.is_in_step() || is_prompt(follower));

        // Losing the next reply must not make a follower look silent.
        are_all_prompt && timing.fresh > timing.tick * 4 * Timing::HEARTBEAT_TICKS as u32
    }
}
