//! The minimum snapshot from which a follower can catch up.

use crate::consensus::Consensus;
use crate::id::LogIndex;

#[derive(Debug)]
pub(super) struct SnapshotFloor {
    build: u64,
    applied: LogIndex,
    /// Whether the local service has panicked, after which the node takes no snapshots.
    is_halted: bool,
}

impl SnapshotFloor {
    pub(super) fn new(build: u64, applied: LogIndex) -> Self {
        Self {
            build,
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

    /// The lowest index that a follower's snapshot must cover, or 0 if it needs none. The entries
    /// after `held` are retained for this follower.
    ///
    /// The snapshot must include the last service upgrade, because the follower's build may no
    /// longer support the previous version. That is waived if the upgrade hasn't been executed here
    /// or the service has panicked, since no node could then take such a snapshot.
    pub(super) fn min_snapshot_index(&self, raft: &Consensus, held: Option<LogIndex>) -> LogIndex {
        let log = raft.log();
        let last_upgrade = if self.is_halted {
            0
        } else {
            log.settings_at(self.applied).version_since
        };

        // Halted nodes only have their old snapshots, from which the WAL has to continue. So do
        // new builds until they are listed, and that commit may need this follower.
        let first = if self.is_halted || !log.settings().names_build(self.build) {
            log.oldest()
        } else {
            log.first()
        };
        let base = first - 1;
        let retained_after = held.map_or(base, |held| held.min(base));
        last_upgrade.max(retained_after)
    }
}
