//! How recent a snapshot must be for a follower to catch up from it.

use crate::consensus::Consensus;
use crate::id::LogIndex;

/// What the leader's own execution demands of the snapshot from which a follower continues.
#[derive(Debug)]
pub(super) struct SnapshotFloor {
    /// Highest index that this node has executed.
    applied: LogIndex,
    /// Whether the replicated service has panicked on this node. After a panic the node takes no
    /// snapshots.
    is_halted: bool,
}

impl SnapshotFloor {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            applied,
            is_halted: false,
        }
    }

    pub(super) fn set_applied(&mut self, index: LogIndex) {
        self.applied = index;
    }

    pub(super) fn set_halted(&mut self, is_halted: bool) {
        self.is_halted = is_halted;
    }

    /// Returns the lowest log index that a snapshot must cover for a follower to catch up from it.
    /// 0 means that even a follower with an empty log needs no snapshot. The leader retains the
    /// entries after `held` for this follower.
    ///
    /// The snapshot must also include the last upgrade of the service, because the follower's
    /// program may no longer support the previous version. This applies only if this node has
    /// executed the upgrade and the service has not panicked. After a failed upgrade or a panic, no
    /// node could take such a snapshot.
    pub(super) fn index(&self, raft: &Consensus, held: Option<LogIndex>) -> LogIndex {
        let log = raft.log();
        let changed = if self.is_halted {
            0
        } else {
            log.settings_at(self.applied).version_since
        };
        changed.max(held.unwrap_or(LogIndex::MAX).min(log.first() - 1))
    }
}
