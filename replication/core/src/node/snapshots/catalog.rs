use r2p2::Instant;

use crate::id::LogIndex;
use crate::node::output::Outbox;
use crate::snapshot::{SnapshotInfo, SnapshotStoreWork};

/// Maximum number of snapshots, including one that is being written.
pub(super) const SNAPSHOTS_MAX: usize = 4;

/// The states in the snapshot store.
///
/// A state is kept only if it's the latest durable one or is *pinned*. Pins by peers and backups
/// expire, because their owners may vanish.
#[derive(Debug)]
pub(super) struct Catalog {
    is_durable: bool,
    /// The latest checkpoint, which replaces its predecessor in place.
    checkpoint: Option<SnapshotInfo>,
    /// Snapshot files and checkpoint views that others can fetch, sorted by index.
    snapshots: Vec<Snapshot>,
    /// Unreadable snapshots, kept until their successor is durable because the error may be
    /// transient.
    damaged: Vec<SnapshotInfo>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PinOwner {
    Peer,
    Backup,
}

#[derive(Clone, Copy, Debug)]
struct Snapshot {
    info: SnapshotInfo,
    pin_expiries: [Instant; 2],
}

impl Snapshot {
    fn pinned_until(&self) -> Instant {
        self.pin_expiries
            .into_iter()
            .fold(Instant::ZERO, Instant::max)
    }
}

impl Catalog {
    pub(super) fn new(is_durable: bool) -> Self {
        Self {
            is_durable,
            checkpoint: None,
            snapshots: Vec::new(),
            damaged: Vec::new(),
        }
    }

    pub(super) fn checkpoint(&self) -> Option<SnapshotInfo> {
        self.checkpoint
    }

    pub(super) fn snapshots(
        &self,
    ) -> impl DoubleEndedIterator<Item = SnapshotInfo> + ExactSizeIterator {
        self.snapshots.iter().map(|snapshot| snapshot.info)
    }

    pub(super) fn damaged(&self) -> &[SnapshotInfo] {
        &self.damaged
    }

    /// The states that the applier can load, sorted by index. It can't go back past the checkpoint.
    pub(super) fn restorable(&self) -> impl Iterator<Item = SnapshotInfo> {
        let later = self
            .snapshots()
            .filter(|info| self.is_after_checkpoint(info));
        self.checkpoint.into_iter().chain(later)
    }

    pub(super) fn checkpoint_index(&self) -> LogIndex {
        self.checkpoint.map_or(0, |info| info.index)
    }

    pub(super) fn snapshot_index(&self) -> LogIndex {
        self.snapshots
            .last()
            .map_or(0, |snapshot| snapshot.info.index)
    }

    pub(super) fn newest_index(&self) -> LogIndex {
        self.checkpoint_index().max(self.snapshot_index())
    }

    pub(super) fn is_full(&self) -> bool {
        self.snapshots.len() >= SNAPSHOTS_MAX
    }

    pub(super) fn insert(&mut self, info: SnapshotInfo) {
        // An identical snapshot overwrites the damaged file.
        self.damaged.retain(|damaged| *damaged != info);
        if info.is_checkpoint() {
            self.checkpoint = Some(info);
        } else if self.snapshots().all(|other| other != info) {
            self.snapshots.push(Snapshot {
                info,
                pin_expiries: [Instant::ZERO; 2],
            });
            self.snapshots.sort_by_key(|snapshot| snapshot.info.index);
        }
    }

    pub(super) fn mark_damaged(&mut self, info: SnapshotInfo) {
        self.snapshots.retain(|snapshot| snapshot.info != info);
        self.damaged.push(info);
    }

    pub(super) fn pin(&mut self, id: u64, owner: PinOwner, until: Instant) {
        let snapshot = self
            .snapshots
            .iter_mut()
            .find(|snapshot| snapshot.info.id == id);
        if let Some(snapshot) = snapshot {
            snapshot.pin_expiries[owner as usize] = until;
        }
    }

    /// Releases the expiring pins before `index`. Returns whether any was keeping its snapshot
    /// alive.
    pub(super) fn unpin_before(&mut self, now: Instant, index: LogIndex) -> bool {
        let count = self
            .snapshots
            .partition_point(|snapshot| snapshot.info.index < index);
        let was_keeping = self
            .superseded()
            .iter()
            .take(count)
            .any(|snapshot| now < snapshot.pinned_until());

        for snapshot in &mut self.snapshots[..count] {
            snapshot.pin_expiries = [Instant::ZERO; 2];
        }
        was_keeping
    }

    /// Removes unneeded states. `is_in_use` reports the indexes that this node itself has pinned.
    pub(super) fn remove_unused(
        &mut self,
        now: Instant,
        is_in_use: impl Fn(LogIndex) -> bool,
        out: &mut Outbox,
    ) {
        let newest = self.newest_index();
        let is_superseded =
            |info: &mut SnapshotInfo| info.index <= newest && !is_in_use(info.index);
        for info in self.damaged.extract_if(.., is_superseded) {
            out.snapshot_store(SnapshotStoreWork::Remove(info.id));
        }

        loop {
            // If the catalog is full, evict even a pinned snapshot, because a peer may need a newer
            // one.
            let is_crowded_out =
                |snapshot: &Snapshot| self.is_full() && snapshot.info.index < self.snapshot_index();
            let unused = self
                .superseded()
                .iter()
                .filter(|snapshot| !is_in_use(snapshot.info.index))
                .filter(|snapshot| now >= snapshot.pinned_until() || is_crowded_out(snapshot))
                .min_by_key(|snapshot| snapshot.pinned_until());
            let Some(&Snapshot { info, .. }) = unused else {
                return;
            };

            self.snapshots.retain(|snapshot| snapshot.info != info);
            out.snapshot_store(SnapshotStoreWork::Remove(info.id));
        }
    }

    /// Removes all snapshots before `index`, including unlisted ones left by earlier processes.
    pub(super) fn remove_before(&mut self, index: LogIndex, out: &mut Outbox) {
        self.snapshots
            .retain(|snapshot| snapshot.info.index >= index);
        out.snapshot_store(SnapshotStoreWork::RemoveBefore(index));
    }

    /// The snapshots that a restart would not need.
    fn superseded(&self) -> &[Snapshot] {
        match self.snapshots.split_last() {
            Some((newest, older)) if self.is_durable && self.is_after_checkpoint(&newest.info) => {
                older
            }
            _ => &self.snapshots,
        }
    }

    fn is_after_checkpoint(&self, info: &SnapshotInfo) -> bool {
        self.checkpoint
            .is_none_or(|checkpoint| info.index > checkpoint.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::{Parts, at};
    use crate::node::output::Output;

    fn info(index: LogIndex) -> SnapshotInfo {
        SnapshotInfo {
            id: index,
            index,
            term: 1,
            len: 9,
        }
    }

    fn catalog(count: u64) -> Catalog {
        let mut catalog = Catalog::new(true);
        for index in 1..=count {
            catalog.insert(info(index));
        }
        catalog
    }

    /// Returns the snapshots removed at this time, while the applier is loading `in_use`.
    fn removed(catalog: &mut Catalog, millis: u64, in_use: Option<LogIndex>) -> Vec<u64> {
        let mut parts = Parts::new(|_| ());
        catalog.remove_unused(at(millis), |index| Some(index) == in_use, &mut parts.out);
        let id = |output| match output {
            Output::SnapshotStore(SnapshotStoreWork::Remove(id)) => Some(id),
            _ => None,
        };
        parts.outputs().into_iter().filter_map(id).collect()
    }

    #[test]
    fn a_snapshot_stays_while_it_is_pinned_or_the_newest_durable_state() {
        let mut catalog = catalog(3);
        catalog.pin(1, PinOwner::Backup, at(20));
        catalog.pin(1, PinOwner::Peer, at(10));
        assert_eq!(removed(&mut catalog, 19, None), [2]);
        assert_eq!(removed(&mut catalog, 20, None), [1]);

        catalog.insert(SnapshotInfo { id: 0, ..info(3) });
        assert!(removed(&mut catalog, 1 << 30, Some(3)).is_empty());
        assert_eq!(removed(&mut catalog, 1 << 30, None), [3]);
    }

    #[test]
    fn a_full_catalog_breaks_the_pin_that_expires_first_but_not_that_of_the_applier() {
        let mut catalog = catalog(SNAPSHOTS_MAX as u64);
        catalog.pin(2, PinOwner::Peer, at(20));
        catalog.pin(3, PinOwner::Peer, at(10));
        assert_eq!(removed(&mut catalog, 0, Some(1)), [3]);
    }

    #[test]
    fn a_damaged_snapshot_is_removed_after_its_successor_unless_that_has_overwritten_it() {
        for (successor, expected) in [(1, vec![]), (2, vec![1])] {
            let mut catalog = catalog(1);
            catalog.mark_damaged(info(1));
            assert!(removed(&mut catalog, 0, None).is_empty());
            catalog.insert(info(successor));
            assert_eq!(removed(&mut catalog, 0, None), expected);
        }
    }
}
