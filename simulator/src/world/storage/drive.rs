//! A durable node's real files on a simulated file system, with a record of what they must contain.
//!
//! Misordered writes and syncs only lose data if the power fails at just the wrong moment. Rather
//! than wait for that, a drive periodically *audits* its files by cutting the power on a copy and
//! loading it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_core::file_system::{Access, Kind};
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{
    Data, DiskSpace, Identity, Persist, Storage, StorageError, Stored, Wal as _,
};
use hovercraft_core::table::Store;
use hovercraft_core::{GroupId, LogIndex, Membership, Node, NodeId};
use hovercraft_simulated_disk::{Fault, Loss, SimulatedDisk, Trap};
use hovercraft_storage::directory::{MANIFEST, SNAPSHOTS};
use hovercraft_storage::group_commit::commit;
use hovercraft_storage::restore::{RestoreError, restore};
use hovercraft_storage::snapshot_store::{FileSnapshotStore, SNAPSHOT_SUFFIX, file_name};
use hovercraft_storage::{DiskStorage, DiskWal, Safety, StoreConfig, space, tables};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use super::small_disk::{SMALL_DISK, SmallDisk, Squeeze};
use crate::checkers::durable::Acknowledged;
use crate::engine::{ReadFault, table_files};
use crate::event::DiskFault;

const DATA: &str = "/data";
/// Roughly how many file changes a first start makes. Injected crashes come before this.
const START_CHANGES_MAX: u32 = 24;
/// Exclusive bound on the file changes in a group commit that opens a new WAL segment.
const GROUP_CHANGES_MAX: u32 = 12;
/// Injected crashes of a restore come before this many file changes.
const RESTORE_CHANGES_MAX: u32 = 30;
/// Audit budget in bytes per sync. An audit reads every file, so large drives are audited less
/// often.
const AUDITED_PER_SYNC: u64 = 1 << 10;

/// A snapshot file's trailer: its identity and a checksum.
const TRAILER_LEN: u64 = SnapshotInfo::LEN as u64 + 8;
/// File offsets that lie in a snapshot's first chunk, however small it is.
const FIRST_CHUNK: std::ops::Range<u64> = 40..48;

/// How often to retry a random fault until it has the intended effect.
const ATTEMPTS: u32 = 4;

/// Storage settings for durable nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StorageConfig {
    /// WAL segment size.
    pub segment_bytes: u64,
    /// Durability `sync` rather than `os`. With `os`, a process exit loses nothing, but see
    /// [`Volume::copy_after_power_loss`](crate::world::Volume::copy_after_power_loss).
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
    acknowledged: Acknowledged,
    /// Whether the WAL may have lost records before its end.
    is_damaged: bool,
    /// Whether the store fails to load.
    is_broken: bool,
}

/// A process's open files.
pub(super) struct Mounted {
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
    /// The command crashed, leaving no data that a node would use.
    Incomplete,
    /// The directory already had data.
    Refused,
    /// The command failed or left unsafe data, which is a bug.
    Broken(String),
}

/// What happens to the files before the next start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextStart {
    Unchanged,
    /// Flip one to three random bits.
    Damaged,
    /// Flip bits in the WAL batches holding the term and vote.
    DamagedVote,
    /// Undo all damage and rewrite the lost records.
    Whole,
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

#[derive(Debug)]
pub(super) struct Drive {
    disk: SimulatedDisk,
    config: StorageConfig,
    owner: (GroupId, NodeId),
    acknowledged: Acknowledged,
    fault: Option<DiskFault>,
    read_fault: ReadFault,
    /// Files with bit flips since the process started.
    damaged: Vec<PathBuf>,
    /// Snapshots that a power loss may have torn, since durability `os` doesn't sync them.
    torn: Vec<String>,
    /// Whether there has ever been a bit flip, a read failure, or a rollback to a damaged copy.
    was_damaged: bool,
    /// Whether the store has lost its term and vote.
    is_broken: bool,
    next_start: NextStart,
    rng: SmallRng,
    audits: SmallRng,
    /// Randomness for damaged votes and unsynced power losses.
    losses: SmallRng,
    /// Syncs until the next audit.
    audit_in: u64,
    small: SmallDisk,
}

impl Drive {
    pub(super) fn new(config: StorageConfig, owner: (GroupId, NodeId), seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        Self {
            disk: SimulatedDisk::new(rng.random()),
            config,
            owner,
            acknowledged: Acknowledged::default(),
            fault: None,
            read_fault: ReadFault::default(),
            damaged: Vec::new(),
            torn: Vec::new(),
            was_damaged: false,
            is_broken: false,
            next_start: NextStart::Unchanged,
            audits: SmallRng::from_rng(&mut rng),
            losses: SmallRng::seed_from_u64(!seed),
            rng,
            audit_in: 0,
            small: SmallDisk::default(),
        }
    }

    pub(super) fn disk(&self) -> &SimulatedDisk {
        &self.disk
    }

    pub(super) fn stored(&self) -> &Stored {
        self.acknowledged.stored()
    }

    /// Records found damaged at a start and not yet rewritten.
    pub(super) fn lost(&self) -> &BTreeSet<LogIndex> {
        self.acknowledged.lost()
    }

    pub(super) fn was_damaged(&self) -> bool {
        self.was_damaged
    }

    pub(super) fn set_next_start(&mut self, next: NextStart) {
        self.next_start = next;
    }

    pub(super) fn acknowledged(&mut self) -> &mut Acknowledged {
        &mut self.acknowledged
    }

    /// Copies the files without their bit flips.
    pub(super) fn copy(&self) -> DataCopy {
        DataCopy {
            disk: self.copy_of_disk(0),
            acknowledged: self.acknowledged.clone(),
            is_damaged: false,
            is_broken: false,
        }
    }

    /// Flushes the page cache.
    pub(super) fn write_back(&mut self) {
        self.disk.write_back();
        self.acknowledged.written_back();
    }

    /// Tries to produce a copy in which a power loss since the last [write-back](Self::write_back)
    /// has destroyed batch `known`, or made the store unloadable.
    pub(super) fn copy_after_power_loss(&mut self, known: u64) -> Option<DataCopy> {
        let acknowledged = self.acknowledged.take_on_disk()?;
        for attempt in 0..=ATTEMPTS {
            let seed = self.losses.random();
            let disk = self.copy_of_disk(seed);
            disk.lose_power(if attempt < ATTEMPTS {
                Loss::Random
            } else {
                Loss::Everything
            });

            let is_broken = match self.inspect(&disk) {
                Ok((stored, _)) if stored.number >= known => continue,
                Ok(_) => false,
                Err(_) => true,
            };
            return Some(DataCopy {
                disk,
                acknowledged,
                is_damaged: true,
                is_broken,
            });
        }
        None
    }

    /// Tries to produce a copy in which bit flips have destroyed the term and vote.
    pub(super) fn copy_with_lost_vote(&mut self, wal: &DiskWal) -> Option<DataCopy> {
        let places = wal.locate_vote(self.stored().hard_state);
        for _ in 0..ATTEMPTS {
            let copy = DataCopy {
                is_damaged: true,
                is_broken: true,
                ..self.copy()
            };
            flip_vote(&copy.disk, &places, &mut self.losses);
            for (path, _) in &places {
                copy.disk.keep_flips(path);
            }
            if self.inspect(&copy.disk).is_err() {
                return Some(copy);
            }
        }
        None
    }

    pub(super) fn put_back(&mut self, copy: DataCopy) {
        self.acknowledged = copy.acknowledged;
        self.change_files(|drive| drive.disk = copy.disk.copy(drive.rng.random()));
        self.was_damaged |= copy.is_damaged || !self.lost().is_empty();
        self.is_broken = copy.is_broken;

        if copy.is_damaged && !self.config.syncs {
            let snapshots = self.disk.files().list(&Path::new(DATA).join(SNAPSHOTS));
            self.torn.extend(snapshots.unwrap_or_default());
        }
        self.set_fault(self.fault);
    }

    /// Runs `change`, which may resurrect files behind the node's back.
    ///
    /// A real file system reuses a file's blocks only once its removal is durable, so a resurrected
    /// file always has space. We take that space from the competing process.
    fn change_files(&mut self, change: impl FnOnce(&mut Self)) {
        if !self.config.is_small {
            change(self);
            return;
        }

        let before = self.used();
        change(self);
        let used = self.used();
        self.small.give_back(used.saturating_sub(before));
        self.resize(None, used);
    }

    fn copy_of_disk(&self, seed: u64) -> SimulatedDisk {
        let copy = self.disk.copy(seed);
        copy.undo_flips(None);
        copy
    }

    /// Total bytes in files that are still linked.
    fn used(&self) -> u64 {
        self.disk.sizes(|_| true).iter().sum()
    }

    /// Returns the previous fault.
    pub(super) fn set_fault(&mut self, fault: Option<DiskFault>) -> Option<DiskFault> {
        self.disk.set_fault(fault.map(|fault| match fault {
            DiskFault::Full if self.config.overwrites_in_place => Fault::Full,
            DiskFault::Full => Fault::FullForAllWrites,
            DiskFault::Broken => Fault::Broken,
        }));
        std::mem::replace(&mut self.fault, fault)
    }

    /// Lets a competing process take space on a small disk until `until`.
    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant) {
        let used = self.used();
        self.small.squeeze(squeeze, until, used);
        self.resize(None, used);
    }

    pub(super) fn is_squeezed(&self) -> bool {
        self.small.is_squeezed()
    }

    pub(super) fn free_space(&mut self) {
        self.small.end_squeeze();
        self.resize(None, self.used());
    }

    /// Applies a small disk's current capacity to its file system. Call this after every change,
    /// because the store also queries the file system between measurements.
    fn resize(&mut self, node: Option<&Node>, used: u64) -> DiskSpace {
        let usable = self.small.usable(node, used);
        if self.config.is_small {
            self.disk.set_size(SMALL_DISK.size, usable);
        }
        DiskSpace {
            available: usable.saturating_sub(used),
            ..SMALL_DISK
        }
    }

    /// Measures a small disk if that is due, and raises `state` to the size of its largest snapshot
    /// or table file.
    ///
    /// Fails if the node's own files have pushed the disk below its floor.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        node: Option<&Node>,
        state: &mut u64,
    ) -> Result<Option<DiskSpace>, String> {
        if !self.config.is_small || !self.small.is_due(now) {
            return Ok(None);
        }

        let has_state = |name: &str| {
            [SNAPSHOT_SUFFIX, tables::SUFFIX, "ing.part"]
                .iter()
                .any(|end| name.ends_with(end))
        };
        *state = self
            .disk
            .sizes(has_state)
            .into_iter()
            .fold(*state, u64::max);
        self.small.set_state(*state);

        let used = self.used();
        let space = self.resize(node, used);
        if space.available < space.floor() && !self.is_squeezed() {
            return Err(format!(
                "its files use {used} bytes, leaving {}",
                space.available
            ));
        }
        Ok(Some(space))
    }

    /// Runs `work` on a full disk, without affecting the WAL.
    pub(super) fn while_full<T>(&mut self, work: impl FnOnce() -> T) -> T {
        self.disk.run_background();
        if self.fault.is_none() {
            self.disk.set_fault(Some(Fault::Full));
        }
        let result = work();
        self.set_fault(self.fault);
        result
    }

    /// Arranges a crash within the next `changes_max` file changes.
    pub(super) fn crash_within(&mut self, changes_max: u32) {
        self.disk
            .set_trap(Some((Trap::Crash, self.rng.random_range(0..changes_max))));
    }

    /// With durability `sync`, the power also fails half the time.
    pub(super) fn end_process(&mut self) {
        if self.rng.random() {
            self.lose_power()
        } else {
            self.disk.end_process()
        }
    }

    /// With durability `os`, this only ends the process.
    pub(super) fn lose_power(&mut self) {
        self.change_files(|drive| {
            if !drive.config.syncs {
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
    pub(super) fn flip(
        &mut self,
        path: PathBuf,
        offsets: std::ops::Range<u64>,
        choice: u64,
    ) -> bool {
        let len = offsets.end - offsets.start;
        let at = offsets.start + (choice % len + len / 2) % len;
        if !self.disk.flip(&path, at, 1 << (choice >> 61)) {
            return false;
        }

        self.damaged.push(path);
        self.was_damaged = true;
        true
    }

    /// Flips a bit in the snapshot being received, if any.
    pub(super) fn flip_received(&mut self) {
        let choice = self.rng.random();
        self.flip(
            Path::new(DATA).join(SNAPSHOTS).join("receiving.part"),
            FIRST_CHUNK,
            choice,
        );
    }

    /// Fails the next table lookup.
    pub(super) fn fail_next_lookup(&mut self) {
        self.read_fault.set(true);
        self.was_damaged = true;
    }

    /// Undoes all bit flips, and restores any table file that the node set aside as damaged.
    fn undo_damage(&self) {
        self.disk.undo_flips(None);
        let files = self.disk.files();
        let directory = Path::new(DATA).join(SNAPSHOTS);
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
        let has_flips = || self.damaged.iter().any(|path| self.disk.has_flips(path));
        // A segment's removal may be waiting for a sync that an idle node will never issue.
        if has_flips() {
            self.disk.run_background();
        }
        has_flips()
    }

    /// Flips a bit in an entry's batch, favouring recent ones, or in a random file.
    fn rot(&mut self) {
        let log = &self.stored().log;
        let base = log.base().0;
        let last = log.last();
        let age = self.rng.random_range(0..=last - base);
        let index = last - age.min(self.rng.random_range(0..12));

        let place = if self.rng.random() {
            self.inspect(&self.disk)
                .ok()
                .and_then(|(_, wal)| wal.locate(index))
        } else {
            self.pick_file_range()
        };
        if let Some((path, offsets)) = place {
            let choice = self.rng.random();
            self.flip(path, offsets, choice);
        }
    }

    /// Picks part of a segment, snapshot, table file or bookmark.
    fn pick_file_range(&mut self) -> Option<(PathBuf, std::ops::Range<u64>)> {
        let files = self.disk.files();
        let directory = Path::new(DATA).join(if self.rng.random() { SNAPSHOTS } else { "" });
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
        Some((path, 0..len.min(64 << self.rng.random_range(0..12))))
    }

    /// Flips bits in the WAL batches holding the term and vote.
    fn rot_vote(&mut self) {
        let Ok((stored, wal)) = self.inspect(&self.disk) else {
            return;
        };
        let places = wal.locate_vote(stored.hard_state);
        flip_vote(&self.disk, &places, &mut self.losses);
        self.damaged
            .extend(places.into_iter().map(|(path, _)| path));
        self.was_damaged = true;
    }

    pub(super) fn break_store(&mut self, damage: StoreDamage) {
        let files = self.disk.files();
        let data = Path::new(DATA);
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

    /// What a start finds if the store has lost its term and vote.
    pub(super) fn broken_data(&self) -> Option<Data> {
        if !self.is_broken {
            return None;
        }
        let config = StoreConfig::new(self.disk.copy(0).files(), self.safety(), 0);
        Some(DiskStorage::find(Path::new(DATA), self.owner.0, self.owner.1, &config).0)
    }

    /// Undoes bit flips that would stop the node from resuming as the same member, because the
    /// group may have no majority without it.
    ///
    /// Damage is fatal if it destroys the term, the vote or a final group without a safety marker,
    /// or if the node has no peers.
    fn undo_fatal_damage(&mut self) {
        if !self.was_damaged {
            return;
        }

        let load = |disk: SimulatedDisk| {
            let config = StoreConfig::new(disk.files(), self.safety(), 0);
            DiskStorage::open(Path::new(DATA), self.owner.0, self.owner.1, &config)
                .ok()??
                .load()
                .ok()
        };
        let last_batch = |disk| {
            load(disk)
                .filter(|stored| !stored.peers.is_empty())
                .map(|stored| stored.number)
        };

        let damaged = last_batch(self.disk.copy(0));
        if damaged.is_none() || damaged != last_batch(self.copy_of_disk(0)) {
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

    /// Restores a backup as a member of the new group `first`, possibly followed by a power loss.
    /// With `may_crash`, the command dies after a random number of changes.
    pub(super) fn restore(
        &mut self,
        backup: Opened,
        first: &Membership,
        may_crash: bool,
    ) -> Restoration {
        let path = Path::new(DATA);
        let (group, node) = self.owner;
        let SnapshotInfo { index, term, .. } = backup.info;
        let config = StoreConfig::new(self.disk.files(), self.safety(), self.rng.random());
        if may_crash {
            self.crash_within(RESTORE_CHANGES_MAX);
        }

        let tables =
            |directory: &Path| table_files(&self.disk.files(), directory, &ReadFault::default());
        let config = config.with_segment_bytes(self.config.segment_bytes);
        let result = restore(path, self.owner, first, backup, (&config, &tables));

        let has_crashed = self.disk.has_crashed();
        // A restore promises that its store is safe only once it has reported success.
        if has_crashed {
            self.lose_power()
        } else {
            self.end_process()
        }

        let inspected = DiskStorage::inspect(&self.disk.files(), path, group, node);
        match (result, inspected) {
            (Err(RestoreError::HasData), _) => Restoration::Refused,
            (Err(error), _) if !has_crashed => Restoration::Broken(format!("it fails: {error:?}")),
            (_, Ok(Some((identity, Stored { hard_state, .. }, _)))) => {
                self.acknowledged = Acknowledged::default();
                let batch = Persist {
                    number: 1,
                    hard_state: Some(hard_state),
                    compacted: Some((index, term)),
                    first: index + 1,
                    ..Persist::default()
                };
                self.acknowledged.written(vec![batch]);
                self.acknowledged.synced();
                Restoration::Complete(identity)
            }
            (Ok(_), _) => Restoration::Broken("it succeeds, but the data is not safe".to_owned()),
            (Err(_), _) => Restoration::Incomplete,
        }
    }

    /// Opens or creates the files for a new process, and returns them with the number of attempts
    /// that crashed.
    ///
    /// Earlier attempts may hit a full or broken disk, but the last never does, so the node only
    /// stops at its first write or measurement. For the same reason, a squeeze leaves it half a
    /// floor.
    pub(super) fn mount(&mut self, identity: &Identity) -> Result<(Mounted, u64), StorageError> {
        self.read_fault.set(false);
        let next_start = std::mem::replace(&mut self.next_start, NextStart::Unchanged);
        match next_start {
            NextStart::Unchanged => {}
            NextStart::Damaged => {
                for _ in 0..self.rng.random_range(1..=3) {
                    self.rot();
                }
            }
            NextStart::DamagedVote => self.rot_vote(),
            NextStart::Whole => self.undo_damage(),
        }
        self.undo_fatal_damage();

        if self.is_squeezed() {
            let space = self.resize(None, self.used());
            self.small
                .give_back((space.floor() / 2).saturating_sub(space.available));
            self.resize(None, self.used());
        }
        self.small.force_measurement();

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
        if next_start == NextStart::Whole {
            commit(&mut mounted.store, &self.acknowledged.repairs())?;
        }
        self.set_fault(self.fault);

        // From here on, the store builds on what it found in the WAL.
        for path in self.damaged.drain(..) {
            if !path.starts_with(Path::new(DATA).join(SNAPSHOTS)) {
                self.disk.keep_flips(&path);
            }
        }
        Ok((mounted, crashes))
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
            self.acknowledged.written(vec![batch]);
            self.acknowledged.synced();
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
    fn open(&mut self, identity: &Identity) -> Result<Mounted, StorageError> {
        let files = self.disk.files();
        let path = Path::new(DATA);
        let (group, node) = self.owner;
        let safety = self.safety();
        let config = StoreConfig::new(files, safety, self.rng.random())
            .with_segment_bytes(self.config.segment_bytes);

        let mut store = match DiskStorage::open(path, group, node, &config)? {
            Some(store) => store,
            None => DiskStorage::create(path, identity.clone(), &config)?,
        };
        let stored = store.load()?;

        let snapshot_store = FileSnapshotStore::open(store.files(), &path.join(SNAPSHOTS), safety)?;
        let tables = table_files(store.files(), &path.join(SNAPSHOTS), &self.read_fault);
        Ok(Mounted {
            stored,
            tables: Store::open(tables, store.identity().boot_id)?,
            store,
            snapshot_store,
        })
    }

    // Audits require that all of the process's batches have been reported as safe. Their errors
    // describe what would be lost or changed.

    /// Call this once per sync.
    pub(super) fn is_audit_due(&mut self) -> bool {
        self.audit_in = self.audit_in.saturating_sub(1);
        self.audit_in == 0
    }

    /// Checks that the durable batches, `snapshots` and `checkpoint` would survive a power loss
    /// (or, with durability `os`, a process exit), and that a scrub would catch a bit flip in the
    /// newest snapshot.
    pub(super) fn audit(
        &mut self,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let copy = self.audited_copy();
        self.cut_power_of(&copy);
        let choice: u64 = self.audits.random();
        self.check_survivors(&copy, snapshots, checkpoint)
            .map_err(|what| format!("if it crashes now, {what}"))?;

        match snapshots.last() {
            Some(newest) => self.audit_scrub(&copy, newest, choice),
            None => Ok(()),
        }
    }

    fn check_survivors(
        &mut self,
        copy: &SimulatedDisk,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let (mut stored, mut wal) = self.inspect(copy).map_err(|error| error.detail())?;
        self.exempt_damage(&mut stored, self.stored());
        self.acknowledged.check(&stored, &mut wal)?;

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
            self.find_checkpoint(copy, info)?;
        }
        for info in snapshots {
            if !self.torn.contains(&file_name(info)) {
                scrub(copy, info)?;
            }
        }
        Ok(())
    }

    fn audit_scrub(
        &mut self,
        copy: &SimulatedDisk,
        info: &SnapshotInfo,
        choice: u64,
    ) -> Result<(), String> {
        let path = snapshot_path(info);
        let Ok(len) = copy
            .files()
            .open(&path, Access::Read)
            .and_then(|file| file.size())
        else {
            return Ok(());
        };

        let at = if self.audits.random_ratio(1, 4) {
            len.saturating_sub(1 + choice % TRAILER_LEN)
        } else {
            choice % info.len
        };
        if copy.flip(&path, at, 1 << (choice >> 61)) && scrub(copy, info).is_ok() {
            return Err(format!(
                "a scrub misses a flipped bit at byte {at} of the snapshot of entry {}",
                info.index
            ));
        }
        Ok(())
    }

    /// Runs the group commit `work`, and checks what a crash partway through would leave.
    pub(super) fn audit_during<T>(
        &mut self,
        work: impl FnOnce(&mut Acknowledged) -> T,
    ) -> (T, Result<(), String>) {
        // Most groups are just one write and one sync.
        let changes = if self.audits.random() {
            1
        } else {
            self.audits.random_range(0..GROUP_CHANGES_MAX)
        };
        let (result, copy) = self.disk.copy_during(changes, self.audits.random(), || {
            work(&mut self.acknowledged)
        });
        let Some(copy) = copy else {
            return (result, Ok(()));
        };

        self.postpone_audit();
        copy.undo_flips(None);
        self.cut_power_of(&copy);

        let found = self.inspect(&copy).map_err(|error| error.detail());
        let checked = found.and_then(|(mut stored, mut wal)| {
            let mut expected = self.acknowledged.clone();
            expected.crashed_after(stored.number);
            self.exempt_damage(&mut stored, expected.stored());
            expected.loaded(&stored, &mut wal, false)
        });
        let checked = checked
            .map_err(|what| format!("if it crashes after {changes} changes of this sync, {what}"));
        (result, checked)
    }

    /// Checks that a bit flip near a record, or an unreadable page near the last one, wouldn't
    /// silently change the term, the vote, the log or that record.
    ///
    /// Half the time the power fails first. That can destroy the safety marker after the last
    /// group, which the store then treats as an incomplete write.
    pub(super) fn audit_damage(&mut self, wal: &DiskWal) -> Result<(), String> {
        let Stored {
            number,
            hard_state,
            log,
            ..
        } = self.stored().clone();
        let base = log.base().0;
        let last = log.last();
        let index: LogIndex = if self.audits.random() {
            last
        } else {
            self.audits.random_range(base..=last)
        };
        let Some((path, offsets)) = wal.locate(index) else {
            return Ok(());
        };

        // Sometimes extend the range, to hit the entry-less batches that follow.
        let mut end = offsets.end;
        if self.audits.random() {
            end += offsets.end - offsets.start;
        }
        let copy = self.audited_copy();
        let is_marked = !self.config.syncs || self.audits.random();
        if !is_marked {
            copy.lose_power(Loss::Everything);
        }
        let at = self.audits.random_range(offsets.start..end);
        let damage = if index == last && self.audits.random_ratio(1, 4) {
            copy.spoil(&path, at);
            "a page becomes unreadable"
        } else {
            copy.flip(&path, at, 1 << self.audits.random_range(0..8));
            "a bit flips"
        };

        let checked = match self.inspect(&copy) {
            Ok((stored, _)) if stored.number < number && is_marked => {
                Err(format!("it drops the safe batch {}", stored.number + 1))
            }
            Ok((stored, _)) if stored.number < number => Ok(()),
            Ok((stored, _)) if (stored.hard_state, &stored.log) != (hard_state, &log) => {
                Err(format!(
                    "it loads {:?} and {:?} in place of {hard_state:?} and {log:?}",
                    stored.hard_state, stored.log
                ))
            }
            Ok((_, mut wal)) => {
                let record = wal
                    .read(index, 0)
                    .ok()
                    .and_then(|mut records| records.pop());
                match record {
                    // The node recognizes a replaced record by its term.
                    Some(record) if Some(record.term) != log.term_at(index) => Ok(()),
                    _ => self.acknowledged.check_read(&mut wal, index, 0).map(drop),
                }
            }
            Err(_) => Ok(()),
        };
        checked.map_err(|what| format!("if {damage} near the batch of entry {index}, {what}"))
    }

    /// Checks that bit flips can't silently change the term or vote. The store may refuse to load,
    /// but may only drop the end of the WAL if the safety marker is damaged too.
    pub(super) fn audit_vote(&mut self, wal: &DiskWal) -> Result<(), String> {
        let copy = self.copy_of_disk(0);
        let places = wal.locate_vote(self.stored().hard_state);
        let is_marked = flip_vote(&copy, &places, &mut self.losses);

        let Stored {
            number,
            hard_state,
            log,
            ..
        } = self.stored();
        match self.inspect(&copy) {
            Ok((found, _)) if found.number < *number && !is_marked => Ok(()),
            Ok((found, _))
                if (&found.number, &found.hard_state, &found.log) != (number, hard_state, log) =>
            {
                Err(format!(
                    "if bits flip in the batches with its vote, it loads batch {} with {:?} and \
                     {:?} in place of batch {number} with {hard_state:?} and {log:?}",
                    found.number, found.hard_state, found.log
                ))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// On a copy, simulates a failed group commit, a restart, another batch and a power loss, and
    /// checks that everything loaded at the restart survives.
    pub(super) fn audit_restart(&mut self) -> Result<(), String> {
        if self.was_damaged || self.stored().hard_state.term == 0 {
            return Ok(());
        }

        let copy = self.audited_copy();
        let mut expected = self.acknowledged.clone();
        let fails_sync = self.config.syncs && self.audits.random();
        for is_first in [true, false] {
            let config = StoreConfig::new(copy.files(), self.safety(), self.audits.random());
            let config = config.with_segment_bytes(self.config.segment_bytes);
            let opened = DiskStorage::open(Path::new(DATA), self.owner.0, self.owner.1, &config);
            let mut store = opened
                .map_err(|error| error.detail())?
                .ok_or("the store is missing")?;
            let stored = store.load().map_err(|error| error.detail())?;
            expected.loaded(&stored, &mut store.wal(), false)?;

            let count = if is_first {
                4
            } else {
                self.audits.random_range(0..2)
            };
            let batches: Vec<_> = (1..=count)
                .map(|ahead| batch_after(&stored, ahead, &mut self.audits))
                .collect();
            if is_first {
                let crash = (Trap::Crash, self.audits.random_range(0..3));
                copy.set_trap(Some(if fails_sync {
                    (Trap::FailedSync, 0)
                } else {
                    crash
                }));
            }

            let is_safe = commit(&mut store, &batches).is_ok();
            expected.written(batches);
            if is_safe {
                expected.synced();
            }
            copy.end_process();
            if !(is_first && fails_sync) {
                self.cut_power_of(&copy);
            }
        }

        let (stored, mut wal) = self.inspect(&copy).map_err(|error| error.detail())?;
        expected.check(&stored, &mut wal)
    }

    /// After damage, copies the peers and hashes from `expected`, since the store doesn't promise
    /// to keep them. They can vanish even after the next start, for example when a power loss
    /// destroys the bookmark holding them.
    fn exempt_damage(&self, found: &mut Stored, expected: &Stored) {
        if self.was_damaged {
            found.peers = expected.peers.clone();
            found.hashes = expected.hashes.clone();
        }
    }

    fn audited_copy(&mut self) -> SimulatedDisk {
        self.postpone_audit();
        let seed = self.audits.random();
        self.copy_of_disk(seed)
    }

    /// The delay is random, and grows with the size of the files.
    fn postpone_audit(&mut self) {
        self.audit_in += self
            .audits
            .random_range(0..=2 * self.disk.used_bytes() / AUDITED_PER_SYNC);
    }

    fn cut_power_of(&mut self, copy: &SimulatedDisk) {
        if self.config.syncs {
            copy.lose_power(if self.audits.random_ratio(1, 3) {
                Loss::Everything
            } else {
                Loss::Random
            });
        }
    }

    /// Checks that a start on `copy` would resume from the checkpoint.
    fn find_checkpoint(&self, copy: &SimulatedDisk, info: &SnapshotInfo) -> Result<(), String> {
        let files = copy.files();
        let directory = Path::new(DATA).join(SNAPSHOTS);
        let found = DiskStorage::inspect(&files, Path::new(DATA), self.owner.0, self.owner.1)
            .ok()
            .flatten();
        let open = |owner| {
            Store::open(
                table_files(&files, &directory, &ReadFault::default()),
                owner,
            )
            .ok()
        };
        let found = found.and_then(|(identity, ..)| open(identity.boot_id)?.checkpoint());

        let is_set_aside = self
            .disk
            .files()
            .kind(&directory.join(tables::DAMAGED))
            .is_some();
        // The copy has no bit flips, so it may hold a newer checkpoint that the node couldn't read.
        let is_newer = |found: &SnapshotInfo| self.was_damaged && found.index > info.index;
        let is_same = |found: &SnapshotInfo| (found.index, found.term) == (info.index, info.term);
        if found.is_some_and(|(found, _)| is_same(&found) || is_newer(&found)) || is_set_aside {
            return Ok(());
        }
        Err(format!("the checkpoint of entry {} is missing", info.index))
    }

    fn inspect(&self, copy: &SimulatedDisk) -> Result<(Stored, DiskWal), StorageError> {
        let found =
            DiskStorage::inspect(&copy.files(), Path::new(DATA), self.owner.0, self.owner.1)?;
        let (_, stored, wal) =
            found.ok_or_else(|| StorageError::Damaged("the store is missing".to_owned()))?;
        Ok((stored, wal))
    }
}

/// A batch with one entry of up to a page, `ahead` positions past the end of `stored`.
fn batch_after(stored: &Stored, ahead: u64, rng: &mut SmallRng) -> Persist {
    let body = Bytes::from(vec![0xff; rng.random_range(0..4096)]);
    let entry = Entry::tick(NodeId(1), body.len(), Instant::ZERO);
    let record = LogRecord {
        term: stored.hard_state.term,
        entry,
        body,
        at: Instant::ZERO,
    };
    Persist {
        number: stored.number + ahead,
        first: stored.log.last() + ahead,
        records: vec![(&record).into()],
        ..Persist::default()
    }
}

/// Flips a bit in the first of the `places` from [`DiskWal::locate_vote`], and usually in the
/// others too, since a later summary would make up for it. Returns whether the last place, the
/// safety marker, is intact.
fn flip_vote(
    disk: &SimulatedDisk,
    places: &[(PathBuf, std::ops::Range<u64>)],
    rng: &mut SmallRng,
) -> bool {
    let share = [0.0, 0.5, 1.0, 1.0][rng.random_range(0..4)];
    let mut is_spared = true;
    for (at, (path, offsets)) in places.iter().enumerate() {
        is_spared = at > 0 && !rng.random_bool(share);
        if !is_spared {
            disk.flip(
                path,
                rng.random_range(offsets.clone()),
                1 << rng.random_range(0..8),
            );
        }
    }
    is_spared
}

fn scrub(disk: &SimulatedDisk, info: &SnapshotInfo) -> Result<(), String> {
    let mut snapshot_store = FileSnapshotStore::inspect(&disk.files(), &snapshot_path(info))
        .map_err(|error| error.detail())?;
    if snapshot_store.list().is_empty() {
        return Err(format!("the snapshot of entry {} is missing", info.index));
    }
    snapshot_store
        .scrub(info.id, 0, u64::MAX)
        .map_err(|error| error.detail())
}

pub(super) fn snapshot_path(info: &SnapshotInfo) -> PathBuf {
    Path::new(DATA).join(SNAPSHOTS).join(file_name(info))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_returns_takes_its_room_from_the_other_program() {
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
                drive.put_back(copy);
            } else {
                drive.lose_power();
                returned += drive.used();
            }

            let space = drive.measure(Instant::ZERO, None, &mut 0).unwrap().unwrap();
            assert_eq!(space.available, space.floor());
        }
        assert!(returned > 0, "no power loss has undone the removal");
    }

    #[test]
    fn the_file_system_reports_its_room_before_the_next_measurement() {
        let config = StorageConfig {
            is_small: true,
            ..StorageConfig::default()
        };
        let mut drive = Drive::new(config, (GroupId(1), NodeId(1)), 0);
        let reported = |drive: &Drive| drive.disk.files().space(Path::new(DATA));
        let space = drive
            .measure(Instant::ZERO, None, &mut 1000)
            .unwrap()
            .unwrap();
        drive.put_back(drive.copy());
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
