//! Tells the followers the commit index when no Append does
//! (docs/internals/protocol/normal-case.md#commit).

use super::followers::Followers;
use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::message::{CommitNotice, Message};
use crate::node::context::Context;

/// What the followers in step know about the commit index.
#[derive(Debug, Default)]
pub(super) struct CommitNotices {
    /// Highest commit index announced to the followers that are in step (caught up).
    commit_told: LogIndex,
    /// Highest persisted index of this leader announced to the followers that are in step (caught
    /// up).
    persisted_told: LogIndex,
}

impl CommitNotices {
    /// Notes that a shared Append has stated the leader's `commit` and `persisted` indexes.
    pub(super) fn note_append(&mut self, commit: LogIndex, persisted: LogIndex) {
        self.commit_told = commit;
        self.persisted_told = persisted;
    }

    /// Sends the commit index in a separate message, if the followers do not know it and
    /// `is_awaited(told, commit)` says that a node is waiting for it. `announced` is the highest
    /// index that the aggregator has announced.
    pub(super) fn send(
        &mut self,
        announced: LogIndex,
        is_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        followers: &Followers,
        cx: &mut Context<'_>,
    ) {
        let commit = cx.raft.commit();
        // Every follower has received what the aggregator has announced.
        self.commit_told = self.commit_told.max(announced.min(commit));
        if commit <= self.commit_told || followers.in_step() == 0 {
            return;
        }

        if commit <= self.persisted_told && all_commit_early(cx.raft) {
            self.commit_told = commit;
        } else if is_awaited(self.commit_told, commit) {
            self.commit_told = commit;
            cx.counters().commit_notices_sent += 1;
            followers.send_to_group(&Message::CommitNotice(CommitNotice { commit }), cx);
        }
    }

    pub(super) fn check(&self, raft: &Consensus) -> Result<(), String> {
        invariant!(
            self.commit_told <= raft.commit(),
            "the followers were told that {} is committed",
            self.commit_told
        );
        Ok(())
    }
}

/// Whether the group is exactly three voters. Each follower then commits the entries that it and
/// the leader have persisted, without a commit notice
/// (docs/internals/protocol/normal-case.md#commit).
fn all_commit_early(raft: &Consensus) -> bool {
    let membership = raft.membership();
    membership.members.len() == 3 && membership.has_three_voters()
}
