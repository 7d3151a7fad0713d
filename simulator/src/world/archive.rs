//! A node's snapshot archive. It is as slow as the node's disk, and after a crash it holds only
//! complete snapshots.
//!
//! The archive handles one job after the other, and each takes effect at its end. If the process
//! dies during a job, the job has either taken effect or not. Without a disk the archive is in
//! memory and is lost with the process.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::Frozen;
use hovercraft_core::snapshot::{
    Archive as _, ArchiveEvent, ArchiveWork, MemoryArchive, Opened, SnapshotInfo, SnapshotWanted, carry_out, keep,
};
use hovercraft_core::storage::{MemoryJournal, StorageError};
use hovercraft_core::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::disk::DiskConfig;
use crate::event::DiskFault;

/// Maximum duration of taking a snapshot. The duration follows from the disk's speed at the start,
/// and a disk that hangs then may recover soon after. Later jobs must not wait for it much longer.
const HANGS_FOR_MAX: Duration = Duration::from_secs(5);

/// A node's snapshot archive.
#[derive(Debug)]
pub(super) struct Archive {
    config: DiskConfig,
    rng: SmallRng,
    kept: MemoryArchive,
    /// Pending jobs; the first one is in progress.
    work: VecDeque<Job>,
    /// Id of the snapshot and number of the chunk that [`Archive::damage`] has damaged last.
    damaged: Option<(u64, u64)>,
    is_full: bool,
    /// Additional time for the check of a received snapshot.
    seal_delay: Duration,
}

/// A job for the archive.
#[derive(Debug)]
pub(super) enum Job {
    Take(SnapshotWanted, Box<Frozen>),
    Work(ArchiveWork),
}

impl Archive {
    /// Creates an empty archive.
    pub(super) fn new(config: DiskConfig, seed: u64) -> Self {
        let rng = SmallRng::seed_from_u64(seed ^ 0xa2c4);
        Self {
            config,
            rng,
            kept: MemoryArchive::new(),
            work: VecDeque::new(),
            damaged: None,
            is_full: false,
            seal_delay: Duration::ZERO,
        }
    }

    /// Adds a job. If the job begins at once, returns its duration; the caller then calls
    /// [`Archive::end`].
    pub(super) fn push(&mut self, job: Job) -> Option<Duration> {
        self.work.push_back(job);
        if self.work.len() == 1 { self.begin() } else { None }
    }

    /// Ends the current job on a disk with this fault and this journal. Returns the event for the node, and the
    /// duration of the next job.
    pub(super) fn end(
        &mut self,
        fault: Option<DiskFault>,
        journal: &mut MemoryJournal,
    ) -> Result<(Option<ArchiveEvent>, Option<Duration>), StorageError> {
        let event = match self.work.pop_front() {
            Some(job) => self.carry_out(job, journal, fault.or(self.is_full.then_some(DiskFault::Full)))?,
            None => None,
        };
        Ok((event, self.begin()))
    }

    fn begin(&mut self) -> Option<Duration> {
        let whole = self.config.draw_duration(&mut self.rng);
        self.work.front().map(|job| match job {
            // Caches make these fast.
            Job::Work(ArchiveWork::Read { .. } | ArchiveWork::Receive(_)) => whole / 16,
            Job::Work(ArchiveWork::ReadJournal { .. } | ArchiveWork::Scrub { .. } | ArchiveWork::ScrubJournal) => {
                whole / 16
            }
            Job::Take(..) => (whole * 8).min(HANGS_FOR_MAX),
            Job::Work(ArchiveWork::Seal) => whole + self.seal_delay,
            Job::Work(_) => whole,
        })
    }

    fn carry_out(
        &mut self,
        job: Job,
        journal: &mut MemoryJournal,
        fault: Option<DiskFault>,
    ) -> Result<Option<ArchiveEvent>, StorageError> {
        match (fault, job) {
            (Some(DiskFault::Broken), _) => Err(StorageError::Io("simulated I/O error".to_owned())),
            (Some(DiskFault::Full), Job::Take(wanted, _)) => Ok(Some(ArchiveEvent::NotTaken(wanted.index))),
            (Some(DiskFault::Full), Job::Work(ArchiveWork::Receive(_) | ArchiveWork::Seal)) => {
                let receiving = self.kept.receiving();
                self.kept.abandon()?;
                Ok(receiving.map(ArchiveEvent::NotReceived))
            }
            (_, Job::Take(wanted, frozen)) => {
                assert_eq!(frozen.applied(), wanted.index, "a snapshot is taken at its index");
                keep(&mut self.kept, &wanted, frozen).map(Some)
            }
            (_, Job::Work(work)) => carry_out(&mut self.kept, journal, work),
        }
    }

    /// Handles a crash of the process. If the node is `durable`, complete snapshots survive.
    pub(super) fn crash(&mut self, durable: bool) {
        if let Some(job) = self.work.pop_front()
            && durable
            && self.rng.random_bool(0.5)
        {
            _ = self.carry_out(job, &mut MemoryJournal::default(), None);
        }
        self.work.clear();
        if durable {
            self.kept.abandon().expect("an archive in memory has no I/O errors");
        } else {
            self.kept = MemoryArchive::new();
        }
    }

    /// Returns a copy of the complete snapshots.
    pub(super) fn copy(&self) -> MemoryArchive {
        let mut copy = self.kept.clone();
        undo_damage(&mut copy, self.damaged);
        copy.abandon().expect("an archive in memory has no I/O errors");
        copy
    }

    /// Replaces all snapshots by a copy.
    pub(super) fn put_back(&mut self, copy: MemoryArchive) {
        self.kept = copy;
    }

    /// Flips a bit of the newest snapshot, in the chunk that `choice` selects. Earlier damage is
    /// taken back. Returns whether there is a snapshot.
    pub(super) fn damage(&mut self, choice: u64) -> bool {
        self.undo_damage();
        self.damaged = self.kept.list().last().map(|info| (info.id, choice % info.chunks()));
        self.damaged.inspect(|(id, number)| self.kept.damage(*id, *number, 0)).is_some()
    }

    /// Whether the damaged snapshot has been neither replaced nor removed.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.is_some_and(|(id, number)| self.kept.clone().read(id, number).is_err())
    }

    /// Takes back [`Archive::damage`].
    pub(super) fn undo_damage(&mut self) {
        undo_damage(&mut self.kept, self.damaged.take());
    }

    /// Sets whether the archive has no room, independent of the disk's fault.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Sets the additional time for the check of a received snapshot.
    pub(super) fn set_seal_delay(&mut self, delay: Duration) {
        self.seal_delay = delay;
    }

    /// Whether the archive is checking a received snapshot.
    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.work.front(), Some(Job::Work(ArchiveWork::Seal)))
    }

    /// Changes how long jobs take.
    pub(super) fn set_config(&mut self, config: DiskConfig) {
        self.config = config;
    }

    /// Opens a snapshot for reading.
    pub(super) fn open(&mut self, info: &SnapshotInfo) -> Result<Option<Opened>, StorageError> {
        // A node that needs a damaged snapshot itself stops; see `Volume::damage_snapshot`.
        if self.damaged.is_some_and(|(id, _)| id == info.id) {
            self.undo_damage();
        }
        self.kept.open(info.id)
    }

    /// Returns the newest snapshot with its metadata, for a process that starts.
    pub(super) fn newest(&mut self) -> Result<Option<(SnapshotInfo, Bytes)>, StorageError> {
        let Some(info) = self.kept.list().last().copied() else { return Ok(None) };
        Ok(self.kept.open(info.id)?.map(|opened| (info, opened.meta)))
    }

    /// Returns the term of the last entry in the snapshot of this index, if the archive has that
    /// snapshot.
    pub(super) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.kept.list().iter().find(|info| info.index == index).map(|info| info.term)
    }
}

/// Flips the damaged bit back, unless its snapshot was replaced or removed.
fn undo_damage(archive: &mut MemoryArchive, damaged: Option<(u64, u64)>) {
    if let Some((id, number)) = damaged.filter(|(id, number)| archive.read(*id, *number).is_err()) {
        archive.damage(id, number, 0);
    }
}
