//! Announces the commit index when no Append carries it.
//!
//! See docs/internals/protocol/normal-case.md#commit.

use super::followers::Followers;
use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::message::{CommitNotice, Message};
use crate::node::context::Context;

#[derive(Debug, Default)]
pub(super) struct CommitNotices {
    announced_commit: LogIndex,
    announced_persisted: LogIndex,
}

impl CommitNotices {
    pub(super) fn record_append(&mut self, commit: LogIndex, persisted: LogIndex) {
        self.announced_commit = commit;
        self.announced_persisted = persisted;
    }

    /// Sends a commit notice if a node is waiting for an index that the followers don't know yet.
    pub(super) fn send_if_awaited(
        &mut self,
        aggregator_commit: LogIndex,
        is_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        followers: &Followers,
        cx: &mut Context<'_>,
    ) {
        let commit = cx.raft.commit();
        // Every follower has already seen the aggregator's commit index.
        self.announced_commit = self.announced_commit.max(aggregator_commit.min(commit));
        if commit <= self.announced_commit || followers.in_step_count() == 0 {
            return;
        }

        // Followers that know the leader's persisted index can commit without a notice.
        if commit <= self.announced_persisted && can_all_followers_commit_early(cx.raft) {
            self.announced_commit = commit;
        } else if is_awaited(self.announced_commit, commit) {
            self.announced_commit = commit;
            cx.counters().commit_notices_sent += 1;
            followers.send_to_group(&Message::CommitNotice(CommitNotice { commit }), cx);
        }
    }

    pub(super) fn check(&self, raft: &Consensus) -> Result<(), String> {
        invariant!(
            self.announced_commit <= raft.commit(),
            "the followers were told that {} is committed",
            self.announced_commit
        );
        Ok(())
    }
}

fn can_all_followers_commit_early(raft: &Consensus) -> bool {
    let membership = raft.membership();
    // A fourth member would be a learner, which can't commit early.
    membership.members.len() == 3 && membership.has_three_voters()
}
