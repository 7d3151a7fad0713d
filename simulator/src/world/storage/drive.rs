//! Keeps a durable node's real files on a simulated file system, and tracks what they must contain.
//!
//! A bug in the order of writes and syncs loses data only if the power fails at just the wrong
//! moment. Rather than wait for that to happen, a drive periodically *audits* its files. It copies
//! them, simulates a power failure on the copy, and checks what can still be loaded.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::checkpoint::Store;
use hovercraft_core::file_system::{Access, Kind};
use hovercraft_core::snapshot::{Opened, SnapshotInfo};
use hovercraft_core::storage::{Data, DiskSpace, Identity, Persist, Storage, StorageError, Stored};
use hovercraft_core::{GroupId, LogIndex, Membership, Node, NodeId};
use hovercraft_simulated_disk::{Fault, Loss, SimulatedDisk, Trap};
use hovercraft_storage::directory::{MANIFEST, SNAPSHOTS};
use hovercraft_storage::group_commit::commit;
use hovercraft_storage::restore::{RestoreError, restore};
use hovercraft_storage::snapshot_store::{FileSnapshotStore, RECEIVING, SNAPSHOT_SUFFIX};
use hovercraft_storage::{DiskStorage, DiskWal, Safety, StoreConfig, space, tables};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::command_fault::CommandFault;
use super::damage::damage_received;
use super::data_dir::{self, DATA_DIR, TRAILER_LEN, scrub};
use super::small_disk::{SMALL_DISK, SmallDisk, Squeeze};
use super::trial::{Cost, KnownEnd, Trial, batch_after};
use crate::checkers::durable::ExpectedStore;
use crate::engine::{ReadFault, table_files};
use crate::event::DiskFault;
use crate::streams::stream;

/// Roughly how many file changes a first start makes, which bounds when a crash is injected.
const START_CHANGES_MAX: u32 = 24;
/// Exclusive bound on the file changes in a group commit that opens a new WAL segment.
const GROUP_CHANGES_MAX: u32 = 12;
/// Injected faults of a restore come before this many file changes.
const RESTORE_CHANGES_MAX: u32 = 30;
/// Audit budget in bytes per sync. An audit reads every file, so large drives are audited less
/// often.
const AUDITED_PER_SYNC: u64 = 1 << 10;

/// Average number of group commits between the OS's write-backs, with durability `os`.
const WRITE_BACK_INTERVAL: u32 = 128;

/// How often to retry a random fault until it has the intended effect.
const ATTEMPTS: u32 = 4;
/// Likewise for damage of any kind, which more often has another effect.
const DAMAGE_ATTEMPTS: u32 = 12;

/// Storage settings for durable nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StorageConfig {
    /// WAL segment size.
    pub segment_bytes: u64,
    /// Durability `sync` rather than `os`. With `os`, a process exit loses nothing, but see
    /// [`DiskMut::cut_power`](crate::world::DiskMut::cut_power).
    pub syncs: bool,
    /// Whether a full disk still allows overwriting existing pages.
    pub overwrites_in_place: bool,
    /// Whether a start may crash between file operations, to be retried immediately.
    pub start_crashes: bool,
    /// Whether disks have just the documented minimum size. Otherwise they report no size.
    pub is_small: bool,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 32 << 10,
            syncs: true,
            overwrites_in_place: false,
            start_crashes: true,
            is_small: false,
        }
    }
}

/// A copy of a node's data, from [`Volume::copy`](crate::world::Volume::copy).
#[derive(Clone, Debug)]
pub struct DataCopy {
    disk: SimulatedDisk,
    acknowledged: ExpectedStore,
    /// Whether the WAL may have lost records before its end.
    is_damaged: bool,
    /// Whether snapshot files may have damage that can't be undone.
    has_damaged_snapshots: bool,
    /// Whether the store fails to load.
    is_broken: bool,
}

pub(super) struct OpenFiles {
    pub(super) store: DiskStorage,
    pub(super) snapshot_store: FileSnapshotStore,
    pub(super) tables: Arc<Store>,
    /// Loaded from the WAL only, without a snapshot.
    pub(super) stored: Stored,
}

/// The outcome of `cluster restore` on one machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Restoration {
    /// A node would start from the directory with this identity.
    Complete(Identity),
    /// A fault ended the command, and the operator must start over.
    Incomplete,
    /// The directory already had data.
    Refused,
    /// The command failed or left unsafe data, which is a bug.
    Broken(String),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextStart {
    Unchanged,
    Damaged,
    DamagedVote,
    /// Undo all damage and rewrite the lost records.
    Repaired,
}

/// Damage that costs a store its term and vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreDamage {
    /// All WAL segments are gone.
    Wal,
    /// The manifest's registers are gone, and the node's identity with them.
    Registers,
    /// Only empty directories are left.
    Files,
}

/// The most that [damage](crate::world::DiskMut::damage) may cost a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamageLimit {
    /// Log entries, which the simulator can restore if no member has them.
    Entries,
    /// Its whole store, so the other members must be a quorum without it.
    Store,
}

#[derive(Debug)]
pub(super) struct Drive {
    disk: SimulatedDisk,
    config: StorageConfig,
    owner: (GroupId, NodeId),
    acknowledged: ExpectedStore,
    fault: Option<DiskFault>,
    read_fault: ReadFault,
    /// Files with bit flips since the process started.
    damaged_files: Vec<PathBuf>,
    /// Whether there has ever been a bit flip, a read failure, or a rollback to a damaged copy.
    was_damaged: bool,
    /// Whether the store has ever built on a damaged WAL or manifest, so that the damage stays.
    has_lasting_damage: bool,
    has_damaged_snapshots: bool,
    is_broken: bool,
    /// The last batch that the manifest is known to vouch for.
    end_in_manifest: u64,
    /// An earlier state of the disk, as the source of lost writes and older files.
    earlier: Option<SimulatedDisk>,
    next_start: NextStart,
    rng: SmallRng,
    audit_rng: SmallRng,
    loss_rng: SmallRng,
    damage_rng: SmallRng,
    syncs_until_audit: u64,
    small_disk: SmallDisk,
}

impl Drive {
    pub(super) fn new(config: StorageConfig, owner: (GroupId, NodeId), seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        Self {
            disk: SimulatedDisk::new(rng.random()),
            config,
            owner,
            acknowledged: ExpectedStore::default(),
            fault: None,
            read_fault: ReadFault::default(),
            damaged_files: Vec::new(),
            was_damaged: false,
            has_lasting_damage: false,
            has_damaged_snapshots: false,
            is_broken: false,
            end_in_manifest: 0,
            earlier: None,
            next_start: NextStart::Unchanged,
            audit_rng: SmallRng::from_rng(&mut rng),
            loss_rng: SmallRng::seed_from_u64(!seed),
            damage_rng: stream(seed, "damage", 0),
            rng,
            syncs_until_audit: 0,
            small_disk: SmallDisk::default(),
        }
    }

    pub(super) fn disk(&self) -> &SimulatedDisk {
        &self.disk
    }

    pub(super) fn stored(&self) -> &Stored {
        self.acknowledged.stored()
    }

    pub(super) fn lost_records(&self) -> &BTreeSet<LogIndex> {
        self.acknowledged.lost()
    }

    pub(super) fn set_next_start(&mut self, next: NextStart) {
        self.next_start = next;
    }

    pub(super) fn acknowledged(&mut self) -> &mut ExpectedStore {
        &mut self.acknowledged
    }

    pub(super) fn copy(&self) -> DataCopy {
        DataCopy {
            disk: self.undamaged_copy(0),
            acknowledged: self.acknowledged.clone(),
            is_damaged: false,
            has_damaged_snapshots: self.has_damaged_snapshots,
            is_broken: false,
        }
    }

    pub(super) fn write_back(&mut self) {
        self.disk.write_back();
        self.acknowledged.mark_written_back();
    }

    pub(super) fn write_back_sometimes(&mut self) {
        if !self.config.syncs && self.loss_rng.random_ratio(1, WRITE_BACK_INTERVAL) {
            self.write_back();
        }
    }

    /// Cuts the power with any durability, and returns whether the store reports a possible loss.
    /// If it doesn't, the next start must find every durable batch.
    pub(super) fn cut_power(&mut self, loss: Loss) -> bool {
        // A flipped bit would end the WAL like a lost write, but possibly before the write-back.
        self.disk.undo_flips(None);
        self.change_files(|drive| drive.disk.lose_power(loss));
        let is_stale = self
            .inspect(&self.disk)
            .is_ok_and(|(stored, _)| stored.may_have_lost_writes);
        if is_stale {
            self.acknowledged.lose_unsynced();
            self.forget_past();
        }
        is_stale
    }

    /// Tries to produce a copy in which bit flips have destroyed the term and vote.
    pub(super) fn copy_with_lost_vote(&mut self, wal: &DiskWal) -> Option<DataCopy> {
        let vote_ranges = wal.locate_vote(self.stored().hard_state);
        for _ in 0..ATTEMPTS {
            let copy = DataCopy {
                is_damaged: true,
                is_broken: true,
                ..self.copy()
            };
            flip_vote(&copy.disk, &vote_ranges, &mut self.loss_rng);
            for (path, _) in &vote_ranges {
                copy.disk.keep_flips(path);
            }
            if self.inspect(&copy.disk).is_err() {
                return Some(copy);
            }
        }
        None
    }

    /// Tries to do random damage within `limit` to a stopped node's files, and describes it. Fails
    /// if a start would mishandle any of the attempts.
    pub(super) fn damage(&mut self, limit: DamageLimit) -> Result<Option<String>, String> {
        let intact = self.undamaged_copy(0);
        // Otherwise a power loss during the next start could add to the damage.
        intact.write_back();
        let has_marker = false;
        let trial = self.new_trial(intact, has_marker)?;

        for _ in 0..DAMAGE_ATTEMPTS {
            let (disk, description, cost) =
                trial.run(self.earlier.as_ref(), &mut self.damage_rng)?;
            let is_within_limit = match cost {
                Cost::Entries => true,
                Cost::Files | Cost::Store => limit == DamageLimit::Store,
                Cost::Unsupported => false,
            };
            if is_within_limit {
                disk.write_back();
                self.roll_back(DataCopy {
                    disk,
                    acknowledged: self.acknowledged.clone(),
                    is_damaged: true,
                    has_damaged_snapshots: self.has_damaged_snapshots || cost == Cost::Files,
                    is_broken: cost == Cost::Store,
                });
                return Ok(Some(description));
            }
        }
        Ok(None)
    }

    fn new_trial(&self, intact: SimulatedDisk, has_marker: bool) -> Result<Trial, String> {
        let known_end = KnownEnd {
            in_manifest: self.end_in_manifest,
            has_marker,
            may_be_damaged: self.has_lasting_damage,
        };
        let expected = self.acknowledged.clone();
        let segment_bytes = self.config.segment_bytes;
        Trial::new(intact, self.owner, expected, known_end, segment_bytes)
    }

    /// Call this when the store goes back in time. It then reuses batch numbers, so mixing in files
    /// from before would be like mixing two copies of it, which nothing can detect.
    fn forget_past(&mut self) {
        self.earlier = None;
        self.end_in_manifest = 0;
    }

    /// Records that the store was idle, which with syncs puts the WAL's end in the manifest.
    pub(super) fn note_idle(&mut self) {
        if self.config.syncs {
            self.end_in_manifest = self.stored().number;
        }
    }

    /// Changes the durability and segment size for the next process.
    pub(super) fn reconfigure(&mut self, syncs: bool, segment_bytes: u64) {
        self.config.syncs = syncs;
        self.config.segment_bytes = segment_bytes;
    }

    pub(super) fn roll_back(&mut self, copy: DataCopy) {
        self.forget_past();
        self.has_damaged_snapshots = copy.has_damaged_snapshots;
        self.acknowledged = copy.acknowledged;
        self.change_files(|drive| drive.disk = copy.disk.copy(drive.rng.random()));
        self.was_damaged |= copy.is_damaged || !self.lost_records().is_empty();
        self.has_lasting_damage |= copy.is_damaged;
        self.is_broken = copy.is_broken;
        self.set_fault(self.fault);
    }

    /// Runs `change`, which may bring back deleted files.
    ///
    /// A real file system reuses a file's blocks only once its removal is durable, so such a file
    /// always has space. On a small disk, that space is taken from the competing process.
    fn change_files(&mut self, change: impl FnOnce(&mut Self)) {
        if !self.config.is_small {
            change(self);
            return;
        }

        let used_before = self.used_bytes();
        change(self);
        let used = self.used_bytes();
        self.small_disk.reclaim(used.saturating_sub(used_before));
        self.update_capacity(None, used);
    }

    fn undamaged_copy(&self, seed: u64) -> SimulatedDisk {
        let copy = self.disk.copy(seed);
        copy.undo_flips(None);
        copy
    }

    fn used_bytes(&self) -> u64 {
        self.disk.sizes(|_| true).iter().sum()
    }

    /// Returns the previous fault.
    pub(super) fn set_fault(&mut self, fault: Option<DiskFault>) -> Option<DiskFault> {
        self.disk.set_fault(fault.map(|fault| match fault {
            DiskFault::Full if self.config.overwrites_in_place => Fault::Full,
            DiskFault::Full => Fault::FullForAllWrites,
            DiskFault::Broken if self.config.syncs => Fault::Broken,
            // Otherwise the disk would drop acknowledged writes, and the record of that too.
            DiskFault::Broken => Fault::Unavailable,
        }));
        std::mem::replace(&mut self.fault, fault)
    }

    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant) {
        let used = self.used_bytes();
        self.small_disk.squeeze(squeeze, until, used);
        self.update_capacity(None, used);
    }

    pub(super) fn is_squeezed(&self) -> bool {
        self.small_disk.is_squeezed()
    }

    pub(super) fn free_space(&mut self) {
        self.small_disk.end_squeeze();
        self.update_capacity(None, self.used_bytes());
    }

    /// Applies a small disk's current capacity to its file system. Call this after every change,
    /// because the store also queries the file system between measurements.
    fn update_capacity(&mut self, node: Option<&Node>, used: u64) -> DiskSpace {
        let usable = self.small_disk.usable(node, used);
        if self.config.is_small {
            self.disk.set_size(SMALL_DISK.size, usable);
        }
        DiskSpace {
            available: usable.saturating_sub(used),
            ..SMALL_DISK
        }
    }

    /// Measures a small disk if that is due, and raises `largest_state` to the size of its largest
    /// snapshot or table file.
    ///
    /// Fails if the node's own files have pushed the disk below its floor.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        node: Option<&Node>,
        largest_state: &mut u64,
    ) -> Result<Option<DiskSpace>, String> {
        if !self.config.is_small || !self.small_disk.begin_measurement(now) {
            return Ok(None);
        }

        // The last suffix matches partial files such as `receiving.part`.
        let is_state_file = |name: &str| {
            [SNAPSHOT_SUFFIX, tables::SUFFIX, "ing.part"]
                .iter()
                .any(|suffix| name.ends_with(suffix))
        };
        for size in self.disk.sizes(is_state_file) {
            *largest_state = size.max(*largest_state);
        }
        self.small_disk.set_largest_state(*largest_state);

        let used = self.used_bytes();
        let space = self.update_capacity(node, used);
        if space.available < space.floor() && !self.is_squeezed() {
            return Err(format!(
                "its files use {used} bytes, leaving {}",
                space.available
            ));
        }
        Ok(Some(space))
    }

    pub(super) fn while_full<T>(&mut self, work: impl FnOnce() -> T) -> T {
        self.disk.run_background();
        if self.fault.is_none() {
            self.disk.set_fault(Some(Fault::Full));
        }
        let result = work();
        self.set_fault(self.fault);
        result
    }

    pub(super) fn crash_within(&mut self, changes_max: u32) {
        self.disk
            .set_trap(Some((Trap::Crash, self.rng.random_range(0..changes_max))));
    }

    /// Ends the process. With durability `sync`, the power also fails half the time.
    pub(super) fn end_process(&mut self) {
        if self.rng.random() {
            self.lose_power()
        } else {
            self.disk.end_process()
        }
    }

    /// Cuts the power, losing some or all unsynced data. With durability `os`, this only ends the
    /// process, unless a [cut](Self::cut_power) has just made the store stale anyway.
    pub(super) fn lose_power(&mut self) {
        self.change_files(|drive| {
            if !drive.config.syncs && !drive.acknowledged.has_lost_unsynced() {
                drive.disk.end_process();
            } else if drive.rng.random_ratio(1, 4) {
                drive.disk.lose_power(Loss::Everything);
            } else {
                drive.disk.lose_power(Loss::Random);
            }
        });
    }

    /// Flips the bit in `offsets` selected by `choice`, where 0 is the middle. Returns whether it
    /// did.
    pub(super) fn flip_bit(
        &mut self,
        path: PathBuf,
        offsets: std::ops::Range<u64>,
        choice: u64,
    ) -> bool {
        let len = offsets.end - offsets.start;
        let offset = offsets.start + (choice % len + len / 2) % len;
        // The top three bits of `choice` select the bit within the byte.
        let mask = 1 << (choice >> 61);
        if !self.disk.flip(&path, offset, mask) {
            return false;
        }

        self.damaged_files.push(path);
        self.was_damaged = true;
        true
    }

    /// Whether a snapshot is being received into a file, rather than into the tables.
    pub(super) fn has_received_file(&self) -> bool {
        let path = data_dir::snapshot_dir().join(RECEIVING);
        self.disk.files().kind(&path).is_some()
    }

    /// Returns whether there was a chunk to damage.
    pub(super) fn damage_received(&mut self, info: &SnapshotInfo) -> bool {
        damage_received(&self.disk, info, &mut self.damage_rng).is_some()
    }

    pub(super) fn fail_next_lookup(&mut self) {
        self.read_fault.set(true);
        self.was_damaged = true;
    }

    /// Undoes all bit flips, and restores any table file that the node set aside as damaged.
    fn undo_damage(&self) {
        self.disk.undo_flips(None);
        let files = self.disk.files();
        let directory = Path::new(DATA_DIR).join(SNAPSHOTS);
        if files.kind(&directory.join(tables::DAMAGED)).is_some() {
            self.disk.set_fault(None);
            _ = files.rename(
                &directory.join(tables::DAMAGED),
                &directory.join(format!("{:010}{}", 0, tables::SUFFIX)),
            );
            _ = files.sync_directory(&directory);
        }
    }

    /// Whether a file with a bit flip is still in place.
    pub(super) fn is_damaged(&self) -> bool {
        let has_flips = || {
            self.damaged_files
                .iter()
                .any(|path| self.disk.has_flips(path))
        };
        // A segment's removal may be waiting for a sync that an idle node will never issue.
        if has_flips() {
            self.disk.run_background();
        }
        has_flips()
    }

    /// Flips a bit in an entry's batch, favouring recent ones, or in a random file.
    fn flip_random_bit(&mut self) {
        let log = &self.stored().log;
        let base = log.base().0;
        let last = log.last();
        let age = self.rng.random_range(0..=last - base);
        let index = last - age.min(self.rng.random_range(0..12));

        let target = if self.rng.random() {
            self.inspect(&self.disk)
                .ok()
                .and_then(|(_, wal)| wal.locate(index))
        } else {
            self.pick_file_range()
        };
        if let Some((path, offsets)) = target {
            let choice = self.rng.random();
            self.flip_bit(path, offsets, choice);
        }
    }

    /// Picks a byte range in a random WAL segment, snapshot, table file or bookmark.
    fn pick_file_range(&mut self) -> Option<(PathBuf, std::ops::Range<u64>)> {
        let files = self.disk.files();
        let directory = Path::new(DATA_DIR).join(if self.rng.random() { SNAPSHOTS } else { "" });
        let name = files
            .list(&directory)
            .unwrap_or_default()
            .into_iter()
            .filter(|name| {
                let is_state = name.ends_with(SNAPSHOT_SUFFIX) || name.ends_with(tables::SUFFIX);
                is_state || name.starts_with("segment") || *name == "bookmark"
            })
            .choose(&mut self.rng)?;

        let path = directory.join(name);
        let len = files.open(&path, Access::Read).ok()?.size().ok()?;
        if len == 0 {
            return None;
        }

        if path.to_string_lossy().ends_with(SNAPSHOT_SUFFIX) && self.rng.random_ratio(1, 3) {
            return Some((path, len.saturating_sub(TRAILER_LEN)..len));
        }
        // Favour the start, since most of a segment may be unused.
        let prefix_len = 64 << self.rng.random_range(0..12);
        Some((path, 0..len.min(prefix_len)))
    }

    fn flip_vote_bits(&mut self) {
        let Ok((stored, wal)) = self.inspect(&self.disk) else {
            return;
        };
        let vote_ranges = wal.locate_vote(stored.hard_state);
        flip_vote(&self.disk, &vote_ranges, &mut self.loss_rng);
        self.damaged_files
            .extend(vote_ranges.into_iter().map(|(path, _)| path));
        self.was_damaged = true;
    }

    pub(super) fn break_store(&mut self, damage: StoreDamage) {
        let files = self.disk.files();
        let data = Path::new(DATA_DIR);
        let directories = match damage {
            StoreDamage::Wal => &[""][..],
            StoreDamage::Registers => &[MANIFEST],
            StoreDamage::Files => &["", MANIFEST, SNAPSHOTS],
        };

        for directory in directories.iter().map(|name| data.join(name)) {
            let paths = files
                .list(&directory)
                .unwrap_or_default()
                .into_iter()
                .map(|name| directory.join(name));
            for path in paths.filter(|path| files.kind(path) != Some(Kind::Directory)) {
                files.remove(&path).expect("the disk has no fault");
            }
        }
        self.is_broken = true;
    }

    /// Describes the data directory if the store has lost its term and vote.
    pub(super) fn broken_data(&self) -> Option<Data> {
        if !self.is_broken {
            return None;
        }
        let (group, node) = self.owner;
        let config = StoreConfig::new(self.disk.copy(0).files(), self.safety(), 0);
        let (data, _) = DiskStorage::find(Path::new(DATA_DIR), group, node, &config);
        Some(data)
    }

    /// Undoes bit flips that would stop the node from resuming as the same member, because the
    /// group may have no majority without it.
    ///
    /// Damage is fatal if the store no longer loads, if it loses its last batches, or if it has no
    /// peers to repair it from.
    fn undo_fatal_damage(&mut self) {
        if !self.was_damaged {
            return;
        }

        let (group, node) = self.owner;
        let last_batch = |disk: SimulatedDisk| {
            let config = StoreConfig::new(disk.files(), self.safety(), 0);
            let stored = DiskStorage::open(Path::new(DATA_DIR), group, node, &config)
                .ok()??
                .load()
                .ok()?;
            (!stored.peers.is_empty()).then_some(stored.number)
        };

        let last_batch_with_damage = last_batch(self.disk.copy(0));
        if last_batch_with_damage.is_none()
            || last_batch_with_damage != last_batch(self.undamaged_copy(0))
        {
            self.undo_damage();
        }
    }

    fn safety(&self) -> Safety {
        if self.config.syncs {
            Safety::Synced
        } else {
            Safety::Written
        }
    }

    /// Restores a backup, ends the process and classifies what it left on disk. With `may_fail`,
    /// the command dies after a random number of changes.
    pub(super) fn restore(
        &mut self,
        mut backup: Opened,
        membership: &Membership,
        may_fail: bool,
    ) -> Restoration {
        let path = Path::new(DATA_DIR);
        let (group, node) = self.owner;
        let SnapshotInfo { index, term, .. } = backup.info;
        let config = StoreConfig::new(self.disk.files(), self.safety(), self.rng.random());
        let fault = may_fail.then(|| CommandFault::random(&mut self.rng, RESTORE_CHANGES_MAX));
        if let Some(fault) = fault {
            fault.arm(&self.disk, &mut backup);
        }

        let tables =
            |directory: &Path| table_files(&self.disk.files(), directory, &ReadFault::default());
        let config = config.with_segment_bytes(self.config.segment_bytes);
        let result = restore(path, self.owner, membership, backup, (&config, &tables));

        let has_crashed = self.disk.has_crashed();
        let has_struck = fault.is_some() && !self.disk.has_trap();
        let is_damaged = matches!(fault, Some(CommandFault::DamagedBackup(_)));
        self.disk.set_trap(None);
        // A restore promises that its store is safe only once it has reported success.
        if has_crashed {
            self.lose_power()
        } else {
            self.end_process()
        }

        let inspected = DiskStorage::inspect(&self.disk.files(), path, group, node);
        match (result, inspected) {
            (Err(RestoreError::HasData), _) => Restoration::Refused,
            (Err(error), _) if !has_struck => Restoration::Broken(format!("it fails: {error:?}")),
            (Ok(_), _) | (_, Ok(Some(_))) if is_damaged => {
                Restoration::Broken("it accepts a damaged backup".to_owned())
            }
            // The operator sees the error, and empties the directory.
            (Err(_), _) if !has_crashed => Restoration::Incomplete,
            (_, Ok(Some((identity, Stored { hard_state, .. }, _)))) => {
                self.acknowledged = ExpectedStore::default();
                let batch = Persist {
                    number: 1,
                    hard_state: Some(hard_state),
                    compacted: Some((index, term)),
                    first: index + 1,
                    ..Persist::default()
                };
                self.acknowledged.record_written(vec![batch]);
                self.acknowledged.mark_synced();
                Restoration::Complete(identity)
            }
            (Ok(_), _) => Restoration::Broken("it succeeds, but the data is not safe".to_owned()),
            (Err(_), _) => Restoration::Incomplete,
        }
    }

    /// Opens or creates the files for a new process, and returns them with the number of attempts
    /// that crashed.
    ///
    /// Earlier attempts may hit a full or broken disk, but the last one always succeeds, so such a
    /// fault stops the node only at its first write or measurement.
    pub(super) fn mount(&mut self, identity: &Identity) -> Result<(OpenFiles, u64), StorageError> {
        self.read_fault.set(false);
        let next_start = std::mem::replace(&mut self.next_start, NextStart::Unchanged);
        match next_start {
            NextStart::Unchanged => {}
            NextStart::Damaged => {
                for _ in 0..self.rng.random_range(1..=3) {
                    self.flip_random_bit();
                }
            }
            NextStart::DamagedVote => self.flip_vote_bits(),
            NextStart::Repaired => self.undo_damage(),
        }
        self.undo_fatal_damage();

        if self.is_squeezed() {
            // Leave half the floor free, so that the start can succeed.
            let space = self.update_capacity(None, self.used_bytes());
            self.small_disk
                .reclaim((space.floor() / 2).saturating_sub(space.available));
            self.update_capacity(None, self.used_bytes());
        }
        self.small_disk.force_measurement();

        let mut crashes = 0;
        while self.config.start_crashes && self.rng.random_ratio(1, 3) {
            self.crash_within(START_CHANGES_MAX);
            let attempt = self.open(identity);
            let has_crashed = self.disk.has_crashed();
            if has_crashed {
                crashes += 1;
            }
            self.end_process();
            self.undo_fatal_damage();
            if !has_crashed && self.fault.is_none() {
                attempt?;
            }
        }

        self.disk.set_fault(None);
        let mut mounted = self.open(identity)?;
        if next_start == NextStart::Repaired {
            commit(&mut mounted.store, &self.acknowledged.repairs())?;
            // These batches have no numbers of their own, so a power loss must not take them.
            if !self.config.syncs {
                self.disk.write_back();
            }
        }
        self.set_fault(self.fault);

        // The store now builds on the WAL as it found it, so those bit flips can no longer be
        // undone.
        for path in self.damaged_files.drain(..) {
            if !path.starts_with(Path::new(DATA_DIR).join(SNAPSHOTS)) {
                self.disk.keep_flips(&path);
                self.has_lasting_damage = true;
            }
        }
        Ok((mounted, crashes))
    }

    /// Checks what a new process has loaded. That must now survive a power loss too.
    pub(super) fn check_loaded(
        &mut self,
        stored: &Stored,
        wal: &mut DiskWal,
    ) -> Result<(), String> {
        let verdict = self
            .acknowledged
            .check_loaded(stored, wal, self.was_damaged);
        self.end_in_manifest = stored.number;
        if !self.config.syncs {
            self.acknowledged.mark_written_back();
        }
        verdict
    }

    /// Runs [`space::free_at_start`] without faults, like the last [mount](Self::mount) attempt.
    pub(super) fn free_at_start(
        &mut self,
        store: &mut DiskStorage,
        snapshots: &mut FileSnapshotStore,
        tables: &Store,
        stored: &mut Stored,
    ) -> Result<(), StorageError> {
        self.disk.set_fault(None);
        if let Some(batch) = space::free_at_start(store, snapshots, tables, stored)? {
            self.acknowledged.record_written(vec![batch]);
            self.acknowledged.mark_synced();
            // The batch has no number of its own, so the checker couldn't tell if a power loss
            // destroyed it.
            if !self.config.syncs {
                self.write_back();
            }
        }
        self.set_fault(self.fault);
        Ok(())
    }

    /// Opens the files in the same order as a real node.
    fn open(&mut self, identity: &Identity) -> Result<OpenFiles, StorageError> {
        let files = self.disk.files();
        let path = Path::new(DATA_DIR);
        let (group, node) = self.owner;
        let safety = self.safety();
        let config = StoreConfig::new(files, safety, self.rng.random())
            .with_segment_bytes(self.config.segment_bytes);

        let mut store = match DiskStorage::open(path, group, node, &config)? {
            Some(store) => store,
            None => DiskStorage::create(path, identity.clone(), &config)?,
        };
        let stored = store.load()?;

        let snapshot_store = FileSnapshotStore::open(store.files(), &path.join(SNAPSHOTS))?;
        let tables = table_files(store.files(), &path.join(SNAPSHOTS), &self.read_fault);
        Ok(OpenFiles {
            stored,
            tables: Store::open(tables, store.identity().boot_id)?,
            store,
            snapshot_store,
        })
    }

    // Audits require that all of the process's batches have been reported as safe. Their errors
    // describe what would be lost or changed.

    /// Counts a sync.
    pub(super) fn poll_audit_due(&mut self) -> bool {
        self.syncs_until_audit = self.syncs_until_audit.saturating_sub(1);
        self.syncs_until_audit == 0
    }

    /// Checks that the durable batches, `snapshots` and `checkpoint` would survive a power loss
    /// (or, with durability `os`, a process exit).
    pub(super) fn audit(
        &mut self,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let copy = self.copy_for_audit();
        self.cut_power_of(&copy);
        self.check_survivors(&copy, snapshots, checkpoint)
            .map_err(|what| format!("if it crashes now, {what}"))?;
        if !self.config.syncs {
            self.audit_unsynced(&copy, snapshots, checkpoint)
                .map_err(|what| format!("if it loses power now, {what}"))?;
        }
        Ok(())
    }

    /// Checks that a power loss with durability `os` is noticed, and leaves a complete earlier
    /// state, as `cluster recover` needs.
    fn audit_unsynced(
        &self,
        copy: &SimulatedDisk,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        copy.lose_power(Loss::Random);
        let (stored, mut wal) = self.inspect(copy).map_err(|error| error.detail())?;
        let mut expected = self.acknowledged.clone();
        expected.lose_unsynced();
        expected.check_loaded(&stored, &mut wal, self.was_damaged)?;
        self.check_snapshots(copy, &stored, snapshots, checkpoint)
    }

    /// Checks that `copy` holds everything reported as durable, with no gap between its snapshots
    /// and its WAL.
    fn check_survivors(
        &mut self,
        copy: &SimulatedDisk,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let (mut stored, mut wal) = self.inspect(copy).map_err(|error| error.detail())?;
        self.exempt_damage(&mut stored, self.stored());
        self.acknowledged.check(&stored, &mut wal)?;
        self.check_snapshots(copy, &stored, snapshots, checkpoint)
    }

    fn check_snapshots(
        &self,
        copy: &SimulatedDisk,
        stored: &Stored,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let (base, _) = stored.log.base();
        let covers_base = snapshots
            .iter()
            .chain(&checkpoint)
            .any(|info| info.index >= base);
        if base > 0 && !self.was_damaged && !covers_base {
            return Err(format!(
                "entry {base} is not in the WAL, a snapshot or a checkpoint"
            ));
        }

        if let Some(info) = &checkpoint {
            self.check_checkpoint(copy, info)?;
        }
        if !self.has_damaged_snapshots {
            for info in snapshots {
                scrub(copy, info)?;
            }
        }
        Ok(())
    }

    /// Runs the group commit `work`, and checks what a crash partway through would leave.
    pub(super) fn audit_during<T>(
        &mut self,
        work: impl FnOnce(&mut ExpectedStore) -> T,
    ) -> (T, Result<(), String>) {
        // Most groups are just one write and one sync.
        let changes = if self.audit_rng.random() {
            1
        } else {
            self.audit_rng.random_range(0..GROUP_CHANGES_MAX)
        };
        let (result, copy) = self.disk.copy_during(changes, self.audit_rng.random(), || {
            work(&mut self.acknowledged)
        });
        let Some(copy) = copy else {
            return (result, Ok(()));
        };

        self.postpone_audit();
        copy.undo_flips(None);
        self.cut_power_of(&copy);

        let inspected = self.inspect(&copy).map_err(|error| error.detail());
        let verdict = inspected.and_then(|(mut stored, mut wal)| {
            let mut expected = self.acknowledged.clone();
            expected.crashed_after(&stored);
            self.exempt_damage(&mut stored, expected.stored());
            expected.check_loaded(&stored, &mut wal, false)
        });
        let verdict = verdict
            .map_err(|what| format!("if it crashes after {changes} changes of this sync, {what}"));
        (result, verdict)
    }

    /// Checks how a start handles random damage to a copy.
    ///
    /// Sometimes the power fails first. That can destroy the safety marker after the last group,
    /// which the store then treats as an incomplete write.
    pub(super) fn audit_damage(&mut self) -> Result<(), String> {
        let copy = self.copy_for_audit();
        let has_marker = !self.config.syncs || self.damage_rng.random_ratio(3, 4);
        if !has_marker {
            copy.lose_power(Loss::Everything);
        }
        self.new_trial(copy.clone(), has_marker)?
            .run(self.earlier.as_ref(), &mut self.damage_rng)?;

        if self.earlier.is_none() || self.damage_rng.random() {
            self.earlier = Some(copy);
        }
        Ok(())
    }

    /// Checks that bit flips can't silently change the term or vote. The store may refuse to load,
    /// but may only drop the end of the WAL if the safety marker is damaged too.
    pub(super) fn audit_vote(&mut self, wal: &DiskWal) -> Result<(), String> {
        let copy = self.undamaged_copy(0);
        let vote_ranges = wal.locate_vote(self.stored().hard_state);
        let has_safety_marker = flip_vote(&copy, &vote_ranges, &mut self.loss_rng);

        let Stored {
            number,
            hard_state,
            log,
            ..
        } = self.stored();
        match self.inspect(&copy) {
            Ok((loaded, _)) if loaded.number < *number && !has_safety_marker => Ok(()),
            Ok((loaded, _))
                if (&loaded.number, &loaded.hard_state, &loaded.log)
                    != (number, hard_state, log) =>
            {
                Err(format!(
                    "if bits flip in the batches with its vote, it loads batch {} with {:?} and \
                     {:?} in place of batch {number} with {hard_state:?} and {log:?}",
                    loaded.number, loaded.hard_state, loaded.log
                ))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// On a copy, simulates a failed group commit, a restart, more batches and a power loss, and
    /// checks that everything loaded at the restart survives.
    pub(super) fn audit_restart(&mut self) -> Result<(), String> {
        if self.was_damaged || self.stored().hard_state.term == 0 {
            return Ok(());
        }

        let copy = self.copy_for_audit();
        let mut expected = self.acknowledged.clone();
        let should_fail_sync = self.config.syncs && self.audit_rng.random();
        let (group, node) = self.owner;
        for is_first_process in [true, false] {
            let config = StoreConfig::new(copy.files(), self.safety(), self.audit_rng.random())
                .with_segment_bytes(self.config.segment_bytes);
            let mut store = DiskStorage::open(Path::new(DATA_DIR), group, node, &config)
                .map_err(|error| error.detail())?
                .ok_or("the store is missing")?;
            let stored = store.load().map_err(|error| error.detail())?;
            expected.check_loaded(&stored, &mut store.wal(), false)?;

            let batch_count = if is_first_process {
                4
            } else {
                self.audit_rng.random_range(0..2)
            };
            let batches: Vec<_> = (1..=batch_count)
                .map(|ahead| batch_after(&stored, ahead, &mut self.audit_rng))
                .collect();
            if is_first_process {
                let crash = (Trap::Crash, self.audit_rng.random_range(0..3));
                let trap = if should_fail_sync {
                    (Trap::FailedSync, 0)
                } else {
                    crash
                };
                copy.set_trap(Some(trap));
            }

            let is_durable = commit(&mut store, &batches).is_ok();
            expected.record_written(batches);
            if is_durable {
                expected.mark_synced();
            }

            // After a failed sync, the next process starts with the same page cache.
            copy.end_process();
            let keeps_power = is_first_process && should_fail_sync;
            if !keeps_power {
                self.cut_power_of(&copy);
            }
        }

        let (stored, mut wal) = self.inspect(&copy).map_err(|error| error.detail())?;
        expected.check(&stored, &mut wal)
    }

    /// Excludes the peers and hashes from a comparison if the disk was ever damaged, because a
    /// power loss may then destroy the bookmark that holds them.
    fn exempt_damage(&self, loaded: &mut Stored, expected: &Stored) {
        if self.was_damaged {
            loaded.peers = expected.peers.clone();
            loaded.hashes = expected.hashes.clone();
        }
    }

    fn copy_for_audit(&mut self) -> SimulatedDisk {
        self.postpone_audit();
        let seed = self.audit_rng.random();
        self.undamaged_copy(seed)
    }

    fn postpone_audit(&mut self) {
        self.syncs_until_audit += self
            .audit_rng
            .random_range(0..=2 * self.disk.used_bytes() / AUDITED_PER_SYNC);
    }

    fn cut_power_of(&mut self, copy: &SimulatedDisk) {
        if self.config.syncs {
            copy.lose_power(if self.audit_rng.random_ratio(1, 3) {
                Loss::Everything
            } else {
                Loss::Random
            });
        }
    }

    /// Checks that a start on `copy` would resume from the checkpoint.
    fn check_checkpoint(&self, copy: &SimulatedDisk, info: &SnapshotInfo) -> Result<(), String> {
        let files = copy.files();
        let directory = Path::new(DATA_DIR).join(SNAPSHOTS);
        let (group, node) = self.owner;
        let load_checkpoint = || {
            let (identity, ..) =
                DiskStorage::inspect(&files, Path::new(DATA_DIR), group, node).ok()??;
            let engine_files = table_files(&files, &directory, &ReadFault::default());
            let (checkpoint, _) = Store::open(engine_files, identity.boot_id)
                .ok()?
                .checkpoint()?;
            Some(checkpoint)
        };

        let has_checkpoint = load_checkpoint().is_some_and(|checkpoint| {
            let is_same = (checkpoint.index, checkpoint.term) == (info.index, info.term);
            // The copy has no bit flips, so it may hold a newer checkpoint that the node couldn't
            // read.
            is_same || (self.was_damaged && checkpoint.index > info.index)
        });
        let is_set_aside = self
            .disk
            .files()
            .kind(&directory.join(tables::DAMAGED))
            .is_some();
        if has_checkpoint || is_set_aside {
            return Ok(());
        }
        Err(format!("the checkpoint of entry {} is missing", info.index))
    }

    fn inspect(&self, copy: &SimulatedDisk) -> Result<(Stored, DiskWal), StorageError> {
        let (_, stored, wal) = data_dir::inspect(copy, self.owner)?;
        Ok((stored, wal))
    }
}

/// Flips bits in the `ranges` from [`DiskWal::locate_vote`]. Returns whether the last range, the
/// safety marker, is intact.
///
/// The first range is always hit. The others usually are too, since the store could otherwise
/// recover the vote from a later summary.
fn flip_vote(
    disk: &SimulatedDisk,
    ranges: &[(PathBuf, std::ops::Range<u64>)],
    rng: &mut SmallRng,
) -> bool {
    let flip_probability = [0.0, 0.5, 1.0, 1.0][rng.random_range(0..4)];
    let mut is_last_intact = true;
    for (position, (path, offsets)) in ranges.iter().enumerate() {
        let should_flip = position == 0 || rng.random_bool(flip_probability);
        if should_flip {
            let offset = rng.random_range(offsets.clone());
            disk.flip(path, offset, 1 << rng.random_range(0..8));
        }
        is_last_intact = !should_flip;
    }
    is_last_intact
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_returns_takes_its_space_from_the_other_application() {
        let path = Path::new("/file");
        let mut returned = 0;
        for seed in 0..16 {
            let config = StorageConfig {
                is_small: true,
                ..StorageConfig::default()
            };
            let mut drive = Drive::new(config, (GroupId(1), NodeId(1)), seed);
            let files = drive.disk.files();
            files
                .open(path, Access::Replace)
                .unwrap()
                .write_all_at(&vec![1; 1 << 20], 0)
                .unwrap();
            drive.disk.write_back();
            let copy = drive.copy();

            files.remove(path).unwrap();
            drive.squeeze(Squeeze::Leaves(16), Instant::FAR_FUTURE);
            if seed == 0 {
                drive.roll_back(copy);
            } else {
                drive.lose_power();
                returned += drive.used_bytes();
            }

            let space = drive.measure(Instant::ZERO, None, &mut 0).unwrap().unwrap();
            assert_eq!(space.available, space.floor());
        }
        assert!(returned > 0, "no power loss has undone the removal");
    }

    #[test]
    fn the_file_system_reports_its_free_space_before_the_next_measurement() {
        let config = StorageConfig {
            is_small: true,
            ..StorageConfig::default()
        };
        let mut drive = Drive::new(config, (GroupId(1), NodeId(1)), 0);
        let reported = |drive: &Drive| drive.disk.files().space(Path::new(DATA_DIR));
        let space = drive
            .measure(Instant::ZERO, None, &mut 1000)
            .unwrap()
            .unwrap();
        drive.roll_back(drive.copy());
        assert_eq!(reported(&drive), Some(space));
        drive.squeeze(Squeeze::Leaves(16), Instant::FAR_FUTURE);
        assert_eq!(
            reported(&drive),
            Some(DiskSpace {
                available: space.floor(),
                ..space
            })
        );
    }
}
