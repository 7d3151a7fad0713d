//! Starts a node's storage on a [damaged](super::damage) copy of its disk, and judges the result.
//!
//! The store may refuse to load, if it names the right cause. Otherwise it must have the same term,
//! vote and log as before, and return no record or snapshot that differs from what was written.

use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_core::checkpoint::{Store, load_newest};
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::snapshot::SnapshotStore as _;
use hovercraft_core::storage::{Identity, Persist, Storage as _, StorageError, Stored};
use hovercraft_core::{GroupId, NodeId};
use hovercraft_simulated_disk::{Loss, SimulatedDisk};
use hovercraft_storage::group_commit::commit;
use hovercraft_storage::snapshot_store::FileSnapshotStore;
use hovercraft_storage::{DiskStorage, DiskWal, Safety, StoreConfig, space};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::damage::{Damage, Damager, Effect};
use super::data_dir::{DATA_DIR, inspect, scrub, snapshot_dir, snapshot_path};
use super::small_disk::SMALL_DISK;
use crate::checkers::durable::ExpectedStore;
use crate::engine::{ReadFault, table_files};

/// The end of a WAL as its store has recorded it. The store must not drop it as a torn write.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownEnd {
    /// The last batch that the manifest vouches for.
    pub(super) in_manifest: u64,
    /// Whether the safety marker is certain to be on the disk.
    pub(super) has_marker: bool,
    /// Whether an earlier fault may have left damage there, which only the manifest makes up for.
    pub(super) may_be_damaged: bool,
}

/// The cost of some damage to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cost {
    /// The store doesn't load.
    Store,
    /// Only entries, which the node knows that it must fetch.
    Entries,
    /// Snapshots or entries, or nothing that the node needs.
    Files,
    /// A running node would be outside the fault model or the simulator's: the store looks like an
    /// old copy, has forgotten its peers, or sits on a sector that never heals.
    Unsupported,
}

/// An intact disk, and what a start must find on it.
pub(super) struct Trial {
    intact: SimulatedDisk,
    owner: (GroupId, NodeId),
    identity: Identity,
    stored: Stored,
    wal: DiskWal,
    expected: ExpectedStore,
    known_end: KnownEnd,
    segment_bytes: u64,
}

impl Trial {
    pub(super) fn new(
        intact: SimulatedDisk,
        owner: (GroupId, NodeId),
        mut expected: ExpectedStore,
        known_end: KnownEnd,
        segment_bytes: u64,
    ) -> Result<Self, String> {
        let (identity, stored, wal) = inspect(&intact, owner).map_err(|error| error.detail())?;
        expected.crashed_after(&stored);
        Ok(Self {
            intact,
            owner,
            identity,
            stored,
            wal,
            expected,
            known_end,
            segment_bytes,
        })
    }

    /// Returns a randomly damaged copy of the disk with a description of the damage, or else how a
    /// start mishandles it. `earlier` is an earlier state of the same disk.
    pub(super) fn run(
        &self,
        earlier: Option<&SimulatedDisk>,
        rng: &mut SmallRng,
    ) -> Result<(SimulatedDisk, String, Cost), String> {
        let damaged = self.intact.copy(rng.random());
        let damager = Damager::new(&self.identity, &self.stored, &self.wal, earlier);
        let damage = damager.damage(&damaged, rng);

        let description: Vec<String> = damage.iter().map(Damage::to_string).collect();
        let description = description.join(" and ");
        let cost = self
            .start(&damaged, &damage, rng)
            .map_err(|what| format!("if it starts with {description}, {what}"))?;
        Ok((damaged, description, cost))
    }

    /// Starts with either durability, and sometimes with little disk space. Then stores a batch,
    /// crashes, and loads the store again.
    fn start(
        &self,
        damaged: &SimulatedDisk,
        damage: &[Damage],
        rng: &mut SmallRng,
    ) -> Result<Cost, String> {
        let disk = damaged.copy(rng.random());
        let safety = if rng.random() {
            Safety::Synced
        } else {
            Safety::Written
        };
        let config = StoreConfig::new(disk.files(), safety, rng.random())
            .with_segment_bytes(self.segment_bytes);
        let (group, node) = self.owner;
        let (mut store, mut stored) =
            match DiskStorage::find(Path::new(DATA_DIR), group, node, &config).1 {
                Ok(Some(found)) => found,
                Ok(None) => return Err("it takes its directory for an empty one".to_owned()),
                Err(error) => return check_refusal(&error, damage).map(|()| Cost::Store),
            };

        if self.looks_like_old_copy(damaged, damage, &stored) {
            return Ok(Cost::Unsupported);
        }
        let mut expected = self.expected.clone();
        expected.check_loaded(&stored, &mut store.wal(), true)?;
        let lost = expected.lost().clone();

        let (mut snapshots, tables) = self.open_states(&disk).map_err(|error| error.detail())?;
        load_newest(&mut snapshots, &tables, &mut stored).map_err(|error| error.detail())?;
        self.check_snapshots(&disk, &mut snapshots, &stored)?;
        // A real disk would remap the sector on the next write, but ours doesn't.
        if damage.iter().any(|one| one.effect() == Effect::BadSector) {
            return Ok(Cost::Unsupported);
        }

        if rng.random_ratio(1, 3) {
            let used: u64 = disk.sizes(|_| true).iter().sum();
            disk.set_size(SMALL_DISK.size, used + SMALL_DISK.reserve() - 1);
            let last = (stored.log.last(), stored.log.last_term());
            let batch = space::free_at_start(&mut store, &mut snapshots, &tables, &mut stored)
                .map_err(|error| error.detail())?;
            if (stored.log.last(), stored.log.last_term()) != last {
                return Err("freeing disk space changes the end of its log".to_owned());
            }
            expected.record_written(Vec::from_iter(batch));
        }

        if stored.hard_state.term > 0 {
            let batches = vec![batch_after(&stored, 1, rng)];
            commit(&mut store, &batches)
                .and_then(|()| store.mark_safe())
                .map_err(|error| error.detail())?;
            expected.record_written(batches);
        }
        expected.mark_synced();
        disk.end_process();
        let after_restart = |what: String| format!("and then once more, {what}");
        let (_, reloaded, mut wal) =
            inspect(&disk, self.owner).map_err(|error| after_restart(error.detail()))?;
        expected
            .check_loaded(&reloaded, &mut wal, true)
            .map_err(after_restart)?;
        if let Some(index) = expected.lost().difference(&lost).next() {
            return Err(after_restart(format!("it has also lost entry {index}")));
        }

        // A manifest from a time with the other durability is wrong about what a power loss takes.
        let is_misled = damage.iter().any(Damage::is_in_manifest)
            && self.reports_power_loss(damaged) != self.reports_power_loss(&self.intact);
        Ok(if stored.peers.is_empty() || is_misled {
            Cost::Unsupported
        } else if !lost.is_empty() && damage.iter().all(Damage::is_in_segment) {
            Cost::Entries
        } else {
            Cost::Files
        })
    }

    /// Whether the store on `disk` would be stale after a power loss.
    fn reports_power_loss(&self, disk: &SimulatedDisk) -> bool {
        let copy = disk.copy(0);
        copy.write_back();
        copy.lose_power(Loss::Everything);
        inspect(&copy, self.owner).is_ok_and(|(_, stored, _)| stored.may_have_lost_writes)
    }

    /// Whether the store has gone back in time because the damage took its last batches along with
    /// all evidence of them. Only the other members can detect that
    /// (docs/internals/protocol/restart.md#stale-stores).
    fn looks_like_old_copy(
        &self,
        damaged: &SimulatedDisk,
        damage: &[Damage],
        loaded: &Stored,
    ) -> bool {
        let has_old_manifest = damage
            .iter()
            .any(|one| one.is_in_manifest() && one.effect() == Effect::OlderFile);
        // The old manifest may name a kernel that has since stopped.
        if has_old_manifest && loaded.may_have_lost_writes != self.stored.may_have_lost_writes {
            return true;
        }

        // A compaction at startup has no batch number of its own.
        let is_shorter =
            loaded.number < self.stored.number || loaded.log.base() < self.stored.log.base();
        if !is_shorter {
            return false;
        }
        if has_old_manifest {
            // On its own, it can't hide the later batches. That takes other damage, such as to the
            // last batch or to the header of a segment that it doesn't list.
            return damage.len() > 1 || self.known_end.may_be_damaged;
        }
        loaded.number >= self.known_end.in_manifest && self.has_lost_end(damaged, damage)
    }

    /// Whether the last segment is damaged, and nothing after its last batch vouches for that.
    fn has_lost_end(&self, damaged: &SimulatedDisk, damage: &[Damage]) -> bool {
        let Some((path, marker)) = self.wal.locate_vote(self.stored.hard_state).pop() else {
            return false;
        };
        let end = marker.start as usize;
        let before = self.intact.read(&path).unwrap_or_default();
        let after = damaged.read(&path).unwrap_or_default();
        // The store must refuse unreadable last batches. It can't tell that they are the last,
        // though, if a misplaced copy of earlier batches lies beyond them.
        let is_unreadable = damage.iter().any(|one| one.hides_up_to(&path, end));
        let has_copy = damage
            .iter()
            .any(|one| one.effect() == Effect::RepeatedWrite);
        if is_unreadable && has_copy && before.get(end..) != after.get(end..) {
            return true;
        }
        before.get(..end) != after.get(..end)
            && (!self.known_end.has_marker || before.get(end..) != after.get(end..))
    }

    fn open_states(
        &self,
        disk: &SimulatedDisk,
    ) -> Result<(FileSnapshotStore, Arc<Store>), StorageError> {
        let files = disk.files();
        let snapshots = FileSnapshotStore::open(&files, &snapshot_dir())?;
        let engine_files = table_files(&files, &snapshot_dir(), &ReadFault::default());
        Ok((snapshots, Store::open(engine_files, self.identity.boot_id)?))
    }

    /// Checks that no way of reading a snapshot misses the damage to its file.
    fn check_snapshots(
        &self,
        disk: &SimulatedDisk,
        snapshots: &mut FileSnapshotStore,
        loaded: &Stored,
    ) -> Result<(), String> {
        for info in snapshots.list() {
            let path = snapshot_path(&info);
            if disk.read(&path) == self.intact.read(&path) || scrub(&self.intact, &info).is_err() {
                continue;
            }

            let what = if loaded.snapshot.as_ref().is_some_and(|(it, _)| *it == info) {
                "it starts from"
            } else if let Ok(Some(mut opened)) = snapshots.open(info.id)
                && opened.state.read_to_end(&mut Vec::new()).is_ok()
            {
                "it reads all of"
            } else if scrub(disk, &info).is_ok() {
                "a scrub accepts"
            } else {
                continue;
            };
            return Err(format!(
                "{what} the damaged snapshot of entry {}",
                info.index
            ));
        }
        Ok(())
    }
}

/// Checks that a refusal names the real cause, because the advice to the operator depends on it.
fn check_refusal(error: &StorageError, damage: &[Damage]) -> Result<(), String> {
    let manifest = damage.iter().find(|one| one.is_in_manifest());
    let manifest_effect = manifest.map(Damage::effect);
    let is_right = match error {
        StorageError::Foreign { .. } => manifest_effect == Some(Effect::ForeignFile),
        // The node would set "damaged" data aside, although it's another node's.
        _ if manifest_effect == Some(Effect::ForeignFile) => false,
        StorageError::Damaged(_) => true,
        StorageError::Io(_) => damage.iter().any(|one| one.effect() == Effect::BadSector),
        StorageError::NotAStore(_) => {
            matches!(manifest_effect, Some(Effect::Missing | Effect::Truncated))
        }
        _ => false,
    };
    if is_right {
        Ok(())
    } else {
        Err(format!("it refuses with the wrong advice: {error}"))
    }
}

/// A batch with one entry of up to a page, `ahead` positions past the end of `stored`.
pub(super) fn batch_after(stored: &Stored, ahead: u64, rng: &mut SmallRng) -> Persist {
    let body = Bytes::from(vec![0xff; rng.random_range(0..4096)]);
    let entry = Entry::tick(NodeId(1), body.len(), Instant::ZERO);
    let record = LogRecord {
        term: stored.hard_state.term,
        entry,
        body,
        arrived_at: Instant::ZERO,
    };
    Persist {
        number: stored.number + ahead,
        first: stored.log.last() + ahead,
        records: vec![(&record).into()],
        ..Persist::default()
    }
}
