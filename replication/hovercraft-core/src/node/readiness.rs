//! The definition of "ready" (protocol.md §7.6): this very process has its vote and the committed
//! data. Every command, probe and notification that says "ready" takes it from here.
//!
//! A node is ready if it has no [`Obstacle`], and if it has executed everything that was committed
//! at most [`LAG_MAX`] ago.

use std::time::Duration;

use r2p2::Instant;

use super::Node;
use crate::config::Mode;
use crate::id::{LogIndex, MemberId};
use crate::membership::{MemberRole, Membership};

/// Longest time by which the execution of a ready node is behind. Heartbeats come every few
/// milliseconds, but a busy machine may delay them.
pub const LAG_MAX: Duration = Duration::from_secs(1);

/// A reason why a node is not ready, however much of the log it has executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("its data is an old copy")]
    OldCopy,
    #[error("its state differs from that of the majority")]
    Diverged,
    #[error("its service has panicked on entry {0}")]
    Halted(LogIndex),
    #[error("it knows no leader")]
    NoLeader,
    #[error("it has no vote yet")]
    NoVote,
    #[error("it is leaving the cluster")]
    Leaving,
}

impl Obstacle {
    /// The obstacle that a membership puts before the member `me`. A permanent learner needs no
    /// vote. Another incarnation of the same node does not count.
    fn in_membership(membership: &Membership, me: MemberId) -> Option<Self> {
        match membership.get(me).map(|member| member.role) {
            Some(MemberRole::Voter | MemberRole::Learner { promote: false }) => None,
            Some(MemberRole::Leaving) => Some(Self::Leaving),
            _ if mutated!(ReadyWithoutVote) => None,
            None | Some(MemberRole::Joining | MemberRole::Learner { promote: true }) => Some(Self::NoVote),
        }
    }
}

impl Node {
    /// The time until which this node is ready, unless something changes. `None` if it is not ready
    /// at any time. An unreplicated node is always ready.
    pub fn ready_until(&self) -> Option<Instant> {
        if self.config.mode == Mode::Unreplicated {
            return Some(Instant::FAR_FUTURE);
        }
        let reached = self.lag.reached(self.execution.applied)?;
        self.obstacle().is_none().then(|| reached + LAG_MAX)
    }

    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        let in_membership = |membership| Obstacle::in_membership(membership, self.config.me);
        if self.config.mode == Mode::Unreplicated {
            None
        } else if self.old_copy().is_some() {
            Some(Obstacle::OldCopy)
        } else if self.divergence.diverged_at.is_some() {
            Some(Obstacle::Diverged)
        } else if let Some(index) = self.execution.halted {
            Some(Obstacle::Halted(index))
        } else if self.consensus.leader().is_none() {
            Some(Obstacle::NoLeader)
        } else {
            in_membership(self.committed_membership()).or_else(|| in_membership(self.membership()))
        }
    }

    /// Notes the leader's commit index, which this node has to execute to be up to date.
    ///
    /// Only an entry of the current term proves that a leader knows all that is committed. After a
    /// restart of all nodes, for example, its commit index begins far below the stored entries.
    pub(super) fn note_commit_of_leader(&mut self, now: Instant, commit: LogIndex) {
        if self.consensus.commit_is_current() {
            self.lag.note(now, commit.max(self.consensus.commit()), self.execution.applied);
        }
    }
}
