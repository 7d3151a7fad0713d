//! The drive of a durable node: a simulated file system with the node's real files, and the record
//! of what they must contain.
//!
//! A mistake in the order of writes and syncs loses data only if the power fails at the wrong
//! moment. So a drive does not wait for that. Now and then it *audits* the files: it cuts the power
//! of a copy, and loads that copy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::engine::{ReadFault, table_files};
use bytes::Bytes;
use hovercraft_core::file_system::{Access, Kind};
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{
    Data, DiskSpace, Identity, Journal as _, Persist, Storage, StorageError, Stored,
};
use hovercraft_core::table::Store;
use hovercraft_core::{GroupId, LogIndex, Membership, Node, NodeId};
use hovercraft_simulated_disk::{Fault, Loss, SimulatedDisk, Trap};
use hovercraft_storage::directory::{MANIFEST, SNAPSHOTS};
use hovercraft_storage::group_commit::commit;
use hovercraft_storage::restore::{RestoreError, restore};
use hovercraft_storage::snapshot_store::{FileSnapshotStore, SNAPSHOT_SUFFIX, file_name};
use hovercraft_storage::{DiskJournal, DiskStorage, Safety, StoreConfig, space, tables};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use super::small_disk::{SMALL_DISK, SmallDisk, Squeeze};
use crate::checkers::durable::Acknowledged;
use crate::event::DiskFault;

/// The data directory of every node.
const DATA: &str = "/data";
/// Exclusive upper bound on the number of changes after which a start crashes. A first start makes
/// about as many.
const START_CHANGES_MAX: u32 = 24;
/// Exclusive upper bound on the file changes made by a group commit that begins a new journal
/// segment.
const GROUP_CHANGES_MAX: u32 = 12;
/// Exclusive upper bound on the number of changes after which a restore crashes.
const RESTORE_CHANGES_MAX: u32 = 30;
/// Budget for audits (simulated power losses on a copy of the disk), in bytes of files for each
/// sync. An audit reads all files, so larger files are audited less often.
const AUDITED_PER_SYNC: u64 = 1 << 10;

/// Length in bytes of the trailer of a snapshot file: the snapshot's identity and a checksum.
const TRAILER_LEN: u64 = SnapshotInfo::LEN as u64 + 8;
/// Offsets in a snapshot file that belong to its first chunk, however small that is.
const FIRST_CHUNK: std::ops::Range<u64> = 40..48;

/// Number of random outcomes of a fault that a drive tries, to find one with the wanted effect.
const ATTEMPTS: u32 = 4;

/// How durable nodes keep their files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StorageConfig {
    /// Size at which a segment of the journal is full, in bytes.
    pub segment_bytes: u64,
    /// Whether the durability is `sync`. Otherwise it is `os`, and the end of a process loses
    /// nothing; but see
    /// [`Volume::copy_after_power_loss`](crate::world::Volume::copy_after_power_loss).
    pub syncs: bool,
    /// Whether a full disk still takes writes to the existing pages of a file.
    pub overwrites_in_place: bool,
    /// Whether a start may crash between any two of its file operations. The node then starts again
    /// at once.
    pub start_crashes: bool,
    /// Whether a disk has only the minimum size that the documentation requires. Otherwise it
    /// reports no size to its node.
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

/// A copy of a node's data ([`Volume::copy`](crate::world::Volume::copy)).
#[derive(Clone, Debug)]
pub struct DataCopy {
    disk: SimulatedDisk,
    acknowledged: Acknowledged,
    /// Whether the copied journal may have lost records before its end.
    is_damaged: bool,
    /// Whether the store cannot be loaded.
    is_broken: bool,
}

/// The files that a process has opened, and their contents.
pub(super) struct Mounted {
    pub(super) store: DiskStorage,
    pub(super) snapshot_store: FileSnapshotStore,
    pub(super) tables: Arc<Store>,
    /// What the store has loaded from the journal. It does not include a snapshot.
    pub(super) stored: Stored,
}

/// The result of `cluster restore` on one machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Restoration {
    /// The restore is complete: a node would start from the directory, with this identity.
    Complete(Identity),
    /// The command has died, and a node would not find its data.
    Incomplete,
    /// The command has refused a directory with data.
    Refused,
    /// The command has failed or left unsafe data, as the text describes. That is a bug.
    Broken(String),
}

/// What happens to the files before the next start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextStart {
    Unchanged,
    /// One to three random bits flip in the files.
    Damaged,
    /// Bits flip in the journal batches that hold the term and the vote.
    DamagedVote,
    /// All damage is undone, and the lost records are stored again.
    Whole,
}

/// Damage after which a store no longer knows its term and vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreDamage {
    /// The files of all segments are gone.
    Journal,
    /// The store's registers (the files in its manifest directory) are gone, so the node's identity
    /// is lost too.
    Registers,
    /// All files are gone, and only the directories are left.
    Files,
}

/// The simulated disk of a durable node, with a record of what its files must contain. See the
/// [module](self).
#[derive(Debug)]
pub(super) struct Drive {
    disk: SimulatedDisk,
    config: StorageConfig,
    owner: (GroupId, NodeId),
    acknowledged: Acknowledged,
    fault: Option<DiskFault>,
    read_fault: ReadFault,
    /// The files in which bits were flipped since the process has started.
    damaged: Vec<PathBuf>,
    /// The snapshots that a power loss may have torn, because durability `os` syncs none.
    torn: Vec<String>,
    /// Whether the data has ever been damaged: by a flipped bit, by an injected read failure, or by
    /// putting back a damaged copy.
    was_damaged: bool,
    /// Whether the store has lost its term and vote, for example by a [`StoreDamage`].
    is_broken: bool,
    next_start: NextStart,
    rng: SmallRng,
    /// Random generator for the details of audits (simulated crashes on a copy of the disk).
    audits: SmallRng,
    /// Random generator for the details of damaged votes, and of power losses without syncs.
    losses: SmallRng,
    /// Number of syncs until the next audit.
    audit_in: u64,
    small: SmallDisk,
}

impl Drive {
    /// Creates an empty drive.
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

    /// Indexes of the records that a start has found damaged, and that are not stored again.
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

    /// Returns a copy of the files, without flipped bits.
    pub(super) fn copy(&self) -> DataCopy {
        DataCopy {
            disk: self.copy_of_disk(0),
            acknowledged: self.acknowledged.clone(),
            is_damaged: false,
            is_broken: false,
        }
    }

    /// Lets the system write all files to the disk.
    pub(super) fn write_back(&mut self) {
        self.disk.write_back();
        self.acknowledged.written_back();
    }

    /// Returns a copy of the files after a power loss that destroys changes since the last
    /// [write-back](Self::write_back). The copy lacks the batch `known`, or cannot be loaded.
    /// `None` if no such outcome is found.
    pub(super) fn copy_after_power_loss(&mut self, known: u64) -> Option<DataCopy> {
        let acknowledged = self.acknowledged.take_on_disk()?;
        let (disk, is_broken) = (0..=ATTEMPTS).find_map(|attempt| {
            let seed = self.losses.random();
            let disk = self.copy_of_disk(seed);
            disk.lose_power(if attempt < ATTEMPTS {
                Loss::Random
            } else {
                Loss::Everything
            });
            let number = self.inspect(&disk).ok().map(|(stored, _)| stored.number);
            number
                .is_none_or(|number| number < known)
                .then_some((disk, number.is_none()))
        })?;
        Some(DataCopy {
            disk,
            acknowledged,
            is_damaged: true,
            is_broken,
        })
    }

    /// Returns a copy of the files in which flipped bits have destroyed the store's term and vote.
    /// `None` if no attempt achieves that.
    pub(super) fn copy_with_lost_vote(&mut self, journal: &DiskJournal) -> Option<DataCopy> {
        let places = journal.locate_vote(self.stored().hard_state);
        (0..ATTEMPTS).find_map(|_| {
            let copy = DataCopy {
                is_damaged: true,
                is_broken: true,
                ..self.copy()
            };
            flip_vote(&copy.disk, &places, &mut self.losses);
            places
                .iter()
                .for_each(|(path, _)| copy.disk.keep_flips(path));
            self.inspect(&copy.disk).is_err().then_some(copy)
        })
    }

    /// Replaces the files by a copy.
    pub(super) fn put_back(&mut self, copy: DataCopy) {
        self.acknowledged = copy.acknowledged;
        self.change_files(|drive| drive.disk = copy.disk.copy(drive.rng.random()));
        self.was_damaged |= copy.is_damaged || !self.lost().is_empty();
        self.is_broken = copy.is_broken;
        if copy.is_damaged && !self.config.syncs {
            self.torn.extend(
                self.disk
                    .files()
                    .list(&Path::new(DATA).join(SNAPSHOTS))
                    .unwrap_or_default(),
            );
        }
        self.set_fault(self.fault);
    }

    /// Runs `change`, which may bring files back without a write of the node.
    ///
    /// A real file system reuses the blocks of a file only when its removal is durable. So a file
    /// that returns always has its space, which it takes from the other process.
    fn change_files(&mut self, change: impl FnOnce(&mut Self)) {
        let before = self.config.is_small.then(|| self.used());
        change(self);
        if let Some(before) = before {
            let used = self.used();
            self.small.give_back(used.saturating_sub(before));
            self.resize(None, used);
        }
    }

    fn copy_of_disk(&self, seed: u64) -> SimulatedDisk {
        let copy = self.disk.copy(seed);
        copy.undo_flips(None);
        copy
    }

    /// Total length in bytes of the files that have a name.
    fn used(&self) -> u64 {
        self.disk.sizes(|_| true).iter().sum()
    }

    // Faults.

    /// Sets or repairs a fault. Returns the previous fault.
    pub(super) fn set_fault(&mut self, fault: Option<DiskFault>) -> Option<DiskFault> {
        self.disk.set_fault(fault.map(|fault| match fault {
            DiskFault::Full if self.config.overwrites_in_place => Fault::Full,
            DiskFault::Full => Fault::FullForAllWrites,
            DiskFault::Broken => Fault::Broken,
        }));
        std::mem::replace(&mut self.fault, fault)
    }

    /// Simulates another program that takes up space on a small disk, until the time `until`.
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

    /// Applies the present capacity of a small disk to its file system, and returns the free space.
    ///
    /// The store also asks the file system between two measurements, so this must follow every
    /// change.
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

    /// Recomputes the size and free space of a small disk if that is due, and returns them. `state`
    /// is the length of the longest snapshot or table file on any disk so far, and is updated.
    ///
    /// # Errors
    /// A message that the files of the `node` alone have taken the disk below its floor.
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
                "its files have {used} bytes, and leave {}",
                space.available
            ));
        }
        Ok(Some(space))
    }

    /// Runs `work` while the disk has no free space. The journal is not affected.
    pub(super) fn while_full<T>(&mut self, work: impl FnOnce() -> T) -> T {
        self.disk.run_background();
        if self.fault.is_none() {
            self.disk.set_fault(Some(Fault::Full));
        }
        let result = work();
        self.set_fault(self.fault);
        result
    }

    /// Lets the process die after fewer than `changes_max` further changes.
    pub(super) fn crash_within(&mut self, changes_max: u32) {
        self.disk
            .set_trap(Some((Trap::Crash, self.rng.random_range(0..changes_max))));
    }

    /// Ends the process. With durability `sync`, the machine also loses power in half of the cases.
    pub(super) fn end_process(&mut self) {
        if self.rng.random() {
            self.lose_power()
        } else {
            self.disk.end_process()
        }
    }

    /// Ends the process. With durability `sync`, also loses changes that are not synced.
    pub(super) fn lose_power(&mut self) {
        self.change_files(|drive| match drive.config.syncs {
            true => drive.disk.lose_power(if drive.rng.random_ratio(1, 4) {
                Loss::Everything
            } else {
                Loss::Random
            }),
            false => drive.disk.end_process(),
        });
    }

    /// Flips a bit within the range `offsets` of a file. `choice` selects the bit; 0 is in the
    /// middle. Returns whether a bit was flipped.
    pub(super) fn flip(
        &mut self,
        path: PathBuf,
        offsets: std::ops::Range<u64>,
        choice: u64,
    ) -> bool {
        let len = offsets.end - offsets.start;
        let is_flipped = self.disk.flip(
            &path,
            offsets.start + (choice % len + len / 2) % len,
            1 << (choice >> 61),
        );
        self.damaged.extend(is_flipped.then_some(path));
        self.was_damaged |= is_flipped;
        is_flipped
    }

    /// Flips a bit in the file of the snapshot that the node is receiving, if there is one.
    pub(super) fn flip_received(&mut self) {
        let choice = self.rng.random();
        self.flip(
            Path::new(DATA).join(SNAPSHOTS).join("receiving.part"),
            FIRST_CHUNK,
            choice,
        );
    }

    /// Lets the next lookup in the file of the tables fail.
    pub(super) fn fail_next_lookup(&mut self) {
        self.read_fault.set(true);
        self.was_damaged = true;
    }

    /// Undoes all flipped bits, and puts back the table file that the node has set aside as
    /// damaged.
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

    /// Whether a file with a flipped bit has been neither replaced nor removed.
    pub(super) fn is_damaged(&self) -> bool {
        let has_flips = || self.damaged.iter().any(|path| self.disk.has_flips(path));
        // The job that removes a segment may wait for a sync, which an idle node never makes.
        if has_flips() {
            self.disk.run_background();
        }
        has_flips()
    }

    /// Flips a bit in the batch of an entry, mostly a late one, or anywhere in a segment or a
    /// snapshot.
    fn rot(&mut self) {
        let files = self.disk.files();
        let log = &self.stored().log;
        let base = log.base().0;
        let last = log.last();
        let index = last
            - self
                .rng
                .random_range(0..=last - base)
                .min(self.rng.random_range(0..12));
        let place = if self.rng.random() {
            self.inspect(&self.disk)
                .ok()
                .and_then(|(_, journal)| journal.locate(index))
        } else {
            let directory = Path::new(DATA).join(if self.rng.random() { SNAPSHOTS } else { "" });
            let names = files.list(&directory).unwrap_or_default().into_iter();
            let name = names
                .filter(|name| {
                    let is_state =
                        name.ends_with(SNAPSHOT_SUFFIX) || name.ends_with(tables::SUFFIX);
                    is_state || name.starts_with("segment") || *name == "bookmark"
                })
                .choose(&mut self.rng);
            name.map(|name| directory.join(name)).and_then(|path| {
                let len = files
                    .open(&path, Access::Read)
                    .and_then(|file| file.size())
                    .ok()
                    .filter(|len| *len > 0)?;
                if path.to_string_lossy().ends_with(SNAPSHOT_SUFFIX) && self.rng.random_ratio(1, 3)
                {
                    return Some((path, len.saturating_sub(TRAILER_LEN)..len));
                }
                // Most of a segment may be unused.
                Some((path, 0..len.min(64 << self.rng.random_range(0..12))))
            })
        };
        if let Some((path, offsets)) = place {
            let choice = self.rng.random();
            self.flip(path, offsets, choice);
        }
    }

    /// Flips bits in the journal batches that hold the term and the vote.
    fn rot_vote(&mut self) {
        let Ok((stored, journal)) = self.inspect(&self.disk) else {
            return;
        };
        let places = journal.locate_vote(stored.hard_state);
        flip_vote(&self.disk, &places, &mut self.losses);
        self.damaged
            .extend(places.into_iter().map(|(path, _)| path));
        self.was_damaged = true;
    }

    /// Removes files of the store.
    pub(super) fn break_store(&mut self, damage: StoreDamage) {
        let files = self.disk.files();
        let data = Path::new(DATA);
        let directories = match damage {
            StoreDamage::Journal => &[""][..],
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

    /// Returns the data that a start finds, if the store has lost its term and vote.
    pub(super) fn broken_data(&self) -> Option<Data> {
        let config = self
            .is_broken
            .then(|| StoreConfig::new(self.disk.copy(0).files(), self.safety(), 0))?;
        Some(DiskStorage::find(Path::new(DATA), self.owner.0, self.owner.1, &config).0)
    }

    /// Undoes the flipped bits if they would keep the node from continuing as the same member,
    /// because the group may have no majority without it. That is the case if the store has lost
    /// its term, its vote, or a last group of batches without a safety marker. It also holds if the
    /// node has no peer.
    fn undo_fatal_damage(&mut self) {
        let load = |disk: SimulatedDisk| {
            let config = StoreConfig::new(disk.files(), self.safety(), 0);
            DiskStorage::open(Path::new(DATA), self.owner.0, self.owner.1, &config)
                .ok()??
                .load()
                .ok()
        };
        let number = |disk| {
            load(disk)
                .filter(|stored| !stored.peers.is_empty())
                .map(|stored| stored.number)
        };
        if self.was_damaged
            && number(self.disk.copy(0))
                .is_none_or(|found| Some(found) != number(self.copy_of_disk(0)))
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

    // Starts.

    /// Creates the files of a member of the new group `first` from a backup. If the command
    /// `may_crash`, it dies after a random number of changes. The power may fail afterwards.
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
        // Only a restore that has reported its end promises that its visible store is safe.
        if has_crashed {
            self.lose_power()
        } else {
            self.end_process()
        }
        match (
            result,
            DiskStorage::inspect(&self.disk.files(), path, group, node),
        ) {
            (Err(RestoreError::HasData), _) => Restoration::Refused,
            (Err(error), _) if !has_crashed => Restoration::Broken(format!("it fails: {error:?}")),
            (_, Ok(Some((identity, Stored { hard_state, .. }, _)))) => {
                let hard_state = Some(hard_state);
                let compacted = Some((index, term));
                self.acknowledged = Acknowledged::default();
                let batch = Persist {
                    number: 1,
                    hard_state,
                    compacted,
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

    /// Opens the files for a process of `me`, and creates them if there are none. Returns them with
    /// the number of attempts that have crashed.
    ///
    /// An attempt may meet a full or broken disk. The last one does not, so the node stops only at
    /// its first write or measurement. For the same reason, a squeeze leaves a start half a floor.
    ///
    /// # Errors
    /// The files cannot be loaded.
    pub(super) fn mount(&mut self, identity: &Identity) -> Result<(Mounted, u64), StorageError> {
        self.read_fault.set(false);
        let next_start = std::mem::replace(&mut self.next_start, NextStart::Unchanged);
        match next_start {
            NextStart::Unchanged => {}
            NextStart::Damaged => (0..self.rng.random_range(1..=3)).for_each(|_| self.rot()),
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
        self.small.measure_now();
        let mut crashes = 0;
        while self.config.start_crashes && self.rng.random_ratio(1, 3) {
            self.crash_within(START_CHANGES_MAX);
            let attempt = self.open(identity);
            let has_crashed = self.disk.has_crashed();
            crashes += u64::from(has_crashed);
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
        // The store now builds on what it has found in the journal.
        self.damaged
            .drain(..)
            .filter(|path| !path.starts_with(Path::new(DATA).join(SNAPSHOTS)))
            .for_each(|path| self.disk.keep_flips(&path));
        Ok((mounted, crashes))
    }

    /// Runs [`space::free_at_start`]. Like the last attempt to [mount](Self::mount), it meets no
    /// fault.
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
            // The batch has no number of its own, so the checker could not tell whether a power
            // loss took it.
            if !self.config.syncs {
                self.write_back();
            }
        }
        self.set_fault(self.fault);
        Ok(())
    }

    /// Opens the files in the order of a real node.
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

    // Audits. They need a process whose batches are all reported as safe.

    /// Counts a sync, and returns whether an audit (a simulated crash on a copy of the disk) is
    /// due.
    pub(super) fn is_audit_due(&mut self) -> bool {
        self.audit_in = self.audit_in.saturating_sub(1);
        self.audit_in == 0
    }

    /// Checks that the durable batches, the files of `snapshots` and the `checkpoint` would survive
    /// a power loss now. With durability `os`, they must survive the end of the process. Also
    /// checks that a scrub would find a flipped bit in the newest snapshot.
    ///
    /// # Errors
    /// A description of what would be lost.
    pub(super) fn audit(
        &mut self,
        snapshots: &[SnapshotInfo],
        checkpoint: Option<SnapshotInfo>,
    ) -> Result<(), String> {
        let copy = self.audited_copy();
        self.cut_power_of(&copy);
        let choice: u64 = self.audits.random();
        let mut check = || {
            let (mut stored, mut journal) = self.inspect(&copy).map_err(|error| error.detail())?;
            self.exempt_damage(&mut stored, self.stored());
            self.acknowledged.check(&stored, &mut journal)?;
            let (base, _) = stored.log.base();
            if base > 0
                && !self.was_damaged
                && snapshots
                    .iter()
                    .chain(&checkpoint)
                    .all(|info| info.index < base)
            {
                return Err(format!(
                    "neither the journal, nor a snapshot, nor a checkpoint has entry {base}"
                ));
            }
            checkpoint
                .iter()
                .try_for_each(|info| self.find_checkpoint(&copy, info))?;
            let mut whole = snapshots
                .iter()
                .filter(|info| !self.torn.contains(&file_name(info)));
            whole.try_for_each(|info| scrub(&copy, info))
        };
        check().map_err(|what| format!("if it crashes now, {what}"))?;
        let Some(info) = snapshots.last() else {
            return Ok(());
        };
        let Ok(len) = copy
            .files()
            .open(&snapshot_path(info), Access::Read)
            .and_then(|file| file.size())
        else {
            return Ok(());
        };
        let at = if self.audits.random_ratio(1, 4) {
            len.saturating_sub(1 + choice % TRAILER_LEN)
        } else {
            choice % info.len
        };
        if copy.flip(&snapshot_path(info), at, 1 << (choice >> 61)) && scrub(&copy, info).is_ok() {
            return Err(format!(
                "a scrub misses a flipped bit at byte {at} of the snapshot of entry {}",
                info.index
            ));
        }
        Ok(())
    }

    /// Does `work`, which writes a group of batches. Also checks what a crash at one of its changes
    /// would leave, and returns a description of what would be lost.
    pub(super) fn audit_during<T>(
        &mut self,
        work: impl FnOnce(&mut Acknowledged) -> T,
    ) -> (T, Result<(), String>) {
        // Most groups are one write and one sync.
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
        let checked = found.and_then(|(mut stored, mut journal)| {
            let mut expected = self.acknowledged.clone();
            expected.crashed_after(stored.number);
            self.exempt_damage(&mut stored, expected.stored());
            expected.loaded(&stored, &mut journal, false)
        });
        (
            result,
            checked.map_err(|what| {
                format!("if it crashes after {changes} changes of this sync, {what}")
            }),
        )
    }

    /// Checks that a flipped bit near a record, or an unreadable page near the last one, would
    /// change neither term and vote, nor the log, nor that record. In half of the audits the power
    /// fails first. That may destroy the safety marker after the last group of batches, and the
    /// store then treats that group as an incomplete write.
    ///
    /// # Errors
    /// A description of what would be lost or changed.
    pub(super) fn audit_damage(&mut self, journal: &DiskJournal) -> Result<(), String> {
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
        let Some((path, offsets)) = journal.locate(index) else {
            return Ok(());
        };
        // Batches without entries lie behind it.
        let end = offsets.end
            + if self.audits.random() {
                offsets.end - offsets.start
            } else {
                0
            };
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
            Ok((_, mut journal)) => match journal
                .read(index, 0)
                .ok()
                .and_then(|mut records| records.pop())
            {
                // The node recognises a replaced record by its term.
                Some(record) if Some(record.term) != log.term_at(index) => Ok(()),
                _ => self
                    .acknowledged
                    .check_read(&mut journal, index, 0)
                    .map(drop),
            },
            Err(_) => Ok(()),
        };
        checked.map_err(|what| format!("if {damage} near the batch of entry {index}, {what}"))
    }

    /// Checks that flipped bits in the batches that hold the term and the vote would change neither
    /// of them. The store may refuse to load. It may drop the end of the journal only if the safety
    /// marker is damaged too.
    ///
    /// # Errors
    /// A description of what would be lost or changed.
    pub(super) fn audit_vote(&mut self, journal: &DiskJournal) -> Result<(), String> {
        let copy = self.copy_of_disk(0);
        let places = journal.locate_vote(self.stored().hard_state);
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

    /// Simulates on a copy of the disk a failure during a group commit, a restart, a further batch
    /// and a power loss. Checks that the copy keeps everything that it loaded at the restart.
    ///
    /// # Errors
    /// A description of what would be lost or changed.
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
            expected.loaded(&stored, &mut store.journal(), false)?;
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
        let (stored, mut journal) = self.inspect(&copy).map_err(|error| error.detail())?;
        expected.check(&stored, &mut journal)
    }

    /// Takes the hashes and the information about other members from `expected`, if the disk was
    /// damaged. The store does not promise to keep them through damage, and they may vanish later
    /// than at the next start: for example, when a power loss takes the bookmark that has them.
    fn exempt_damage(&self, found: &mut Stored, expected: &Stored) {
        if self.was_damaged {
            (found.peers, found.hashes) = (expected.peers.clone(), expected.hashes.clone());
        }
    }

    fn audited_copy(&mut self) -> SimulatedDisk {
        self.postpone_audit();
        let seed = self.audits.random();
        self.copy_of_disk(seed)
    }

    /// Postpones the next audit by a random number of syncs that grows with the size of the files.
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

    /// Checks that a start on this copy of the disk would continue from a checkpoint.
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
        // The copy has no flipped bits, so it may show a newer checkpoint that the node could not
        // read.
        let is_newer = |found: &SnapshotInfo| self.was_damaged && found.index > info.index;
        let is_same = |found: &SnapshotInfo| (found.index, found.term) == (info.index, info.term);
        let is_there =
            found.is_some_and(|(found, _)| is_same(&found) || is_newer(&found)) || is_set_aside;
        is_there
            .then_some(())
            .ok_or(format!("the checkpoint of entry {} is missing", info.index))
    }

    fn inspect(&self, copy: &SimulatedDisk) -> Result<(Stored, DiskJournal), StorageError> {
        let found =
            DiskStorage::inspect(&copy.files(), Path::new(DATA), self.owner.0, self.owner.1)?;
        let (_, stored, journal) =
            found.ok_or_else(|| StorageError::Damaged("the store is missing".to_owned()))?;
        Ok((stored, journal))
    }
}

/// Returns a write batch with one entry of up to a page. Its batch number and its entry's index are
/// `ahead` higher than the last ones in `stored`.
fn batch_after(stored: &Stored, ahead: u64, rng: &mut SmallRng) -> Persist {
    let body = Bytes::from(vec![0xff; rng.random_range(0..4096)]);
    let entry = Entry::tick(NodeId(1), body.len(), Instant::ZERO);
    let records = vec![
        (&LogRecord {
            term: stored.hard_state.term,
            entry,
            body,
            at: Instant::ZERO,
        })
            .into(),
    ];
    Persist {
        number: stored.number + ahead,
        first: stored.log.last() + ahead,
        records,
        ..Persist::default()
    }
}

/// Flips a bit in the first of the `places` from [`DiskJournal::locate_vote`]. A later summary in
/// the journal makes up for that batch, so usually the other places get a flipped bit too. Returns
/// whether the safety marker, the last of the places, is intact.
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

/// Reads the whole file of a snapshot, and describes what is wrong with it.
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

/// Path of the file of a snapshot on a drive.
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
            let room = drive.measure(Instant::ZERO, None, &mut 0).unwrap().unwrap();
            assert_eq!(room.available, room.floor());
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
        let room = drive
            .measure(Instant::ZERO, None, &mut 1000)
            .unwrap()
            .unwrap();
        drive.put_back(drive.copy());
        assert_eq!(reported(&drive), Some(room));
        drive.squeeze(Squeeze::Leaves(16), Instant::FAR_FUTURE);
        assert_eq!(
            reported(&drive),
            Some(DiskSpace {
                available: room.floor(),
                ..room
            })
        );
    }
}
