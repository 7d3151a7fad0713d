//! The minimum snapshot from which a follower can catch up.

use crate::consensus::Consensus;
use crate::id::LogIndex;

#[derive(Debug)]
pub(super) struct SnapshotFloor {
    applied: LogIndex,
    /// While this node can't save its state, the index of the last one that it did save.
    last_saved: Option<LogIndex>,
}

impl SnapshotFloor {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            applied,
            last_saved: None,
        }
    }

    pub(super) fn set_applied(&mut self, index: LogIndex) {
        self.applied = index;
    }

    pub(super) fn set_last_saved(&mut self, index: Option<LogIndex>) {
        self.last_saved = index;
    }

    /// The lowest index that a follower's snapshot must cover, or 0 if it needs none. The entries
    /// after `held` are retained for this follower.
    ///
    /// The snapshot must include the last service upgrade, because the follower's build may no
    /// longer support the previous version. That is waived if this node neither has such a snapshot
    /// nor can take one.
    pub(super) fn min_snapshot_index(&self, raft: &Consensus, held: Option<LogIndex>) -> LogIndex {
        let log = raft.log();
        let last_upgrade = log.settings_at(self.applied).version_since;
        // Our next snapshot may have to wait for a commit that needs this follower.
        let (last_upgrade, first) = match self.last_saved {
            None => (last_upgrade, log.first()),
            Some(saved) if saved >= last_upgrade => (last_upgrade, log.oldest()),
            Some(_) => (0, log.oldest()),
        };
        let base = first - 1;
        let retained_after = held.map_or(base, |held| held.min(base));
        last_upgrade.max(retained_after)
    }
}
