//! The heartbeats of a leader
//! (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss,
//! docs/internals/protocol/networks.md#networks-without-multicast).

use r2p2::Instant;

use super::followers::Followers;
use super::progress::Progress;
use crate::config::{NodeConfig, Timing};
use crate::id::{LogIndex, MemberId};
use crate::message::{Heartbeat, Message};
use crate::node::context::Context;
use crate::node::output::Destination;
use crate::node::replica::Replica;
use crate::node::roles::election::Election;

/// Decides whether the leader sends a heartbeat, and who must answer it.
#[derive(Debug)]
pub(super) struct Heartbeats {
    /// Whether the leader sends a heartbeat after the current batch of inputs.
    is_due: bool,
    /// The commit index in the last heartbeat, if all followers had to answer that heartbeat;
    /// `None` if replies were optional.
    answered_at_commit: Option<LogIndex>,
    /// When this leader last noted that it had heard a quorum.
    quorum_at: Instant,
    /// Whether this leader has not heard a quorum for too long, so that it must not keep followers
    /// from electing another leader.
    is_cut_off: bool,
}

impl Heartbeats {
    /// Creates the state of a leader that has just been elected, whose first heartbeat is due.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            is_due: true,
            answered_at_commit: None,
            quorum_at: now,
            is_cut_off: false,
        }
    }

    /// Makes a heartbeat due.
    pub(super) fn owe(&mut self) {
        self.is_due = true;
    }

    /// Counts a tick of Raft's clock towards the time for which the leader `me` has heard no
    /// quorum.
    pub(super) fn count_silence(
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
                .and_then(Progress::heard)
                .is_some_and(|at| at > self.quorum_at)
        };
        let has_acknowledged = |id| id == me || is_heard(id);
        let has_heard_quorum = replica.raft().membership().is_quorum(has_acknowledged);
        self.is_cut_off = election.is_quorum_silent(has_acknowledged, replica);
        if has_heard_quorum {
            self.quorum_at = now;
        }
    }

    /// Sends a heartbeat to the followers, if one is due. It carries `time`, the current time on
    /// the clock with which the leader timestamps log entries.
    pub(super) fn send(
        &mut self,
        time: Instant,
        followers: &mut Followers,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) {
        // Heartbeats that reach some followers, but bring back no acknowledgements, would keep
        // these followers from electing a leader that does have a quorum
        // (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss).
        if !std::mem::take(&mut self.is_due) || followers.is_empty() || self.is_cut_off {
            return;
        }
        cx.counters().heartbeats_sent += 1;

        // Under load, every second heartbeat needs no reply of a follower that acknowledges
        // entries. A lost reply must not make that follower look silent. After a lost Append,
        // multicast may have failed, and only unanswered heartbeats show that.
        let is_prompt =
            |of: &Progress| of.reach().has_answered() && !of.timer().has_retransmitted();
        let commit = cx.raft.commit();
        let timing = &config.timing;
        let is_optional = self
            .answered_at_commit
            .is_some_and(|before| before < commit)
            && followers
                .iter()
                .all(|follower| !follower.is_in_step() || is_prompt(follower))
            && timing.fresh > timing.tick * 4 * Timing::HEARTBEAT_TICKS as u32;
        self.answered_at_commit = (!is_optional).then_some(commit);

        let heartbeat = Heartbeat {
            is_copy: false,
            is_optional,
            last: cx.raft.log().last(),
            commit,
            time,
        };
        cx.out.send_to(
            Destination::Group,
            cx.raft.term(),
            &Message::Heartbeat(heartbeat),
        );
        if config.unicast {
            return;
        }

        // Each follower that may not receive the heartbeats to the group gets a copy.
        let copy = Message::Heartbeat(Heartbeat {
            is_copy: true,
            is_optional: false,
            ..heartbeat
        });
        for follower in followers
            .iter_mut()
            .filter(|follower| !(is_optional && follower.is_in_step()))
        {
            if follower.reach_mut().heartbeat() {
                cx.counters().multicast_copies_sent += 1;
                cx.send(follower.member().node(), &copy);
            }
        }
    }
}
