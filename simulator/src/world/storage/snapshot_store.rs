//! The snapshot thread of a node. It runs the real snapshot store, and adds only time.
//!
//! It handles one job after the other. The file operations of a job all happen at its end, or as
//! far as they get when the process dies earlier. Without a disk the snapshots are in memory.
//!
//! A real node writes checkpoints on another thread. So here they let other jobs pass.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::applier::Frozen;
use hovercraft_core::snapshot::{
    self, MemorySnapshotStore, Opened, SnapshotInfo, SnapshotStoreEvent, SnapshotStoreWork,
    SnapshotWanted, keep,
};
use hovercraft_core::storage::{Journal, StorageError};
use hovercraft_core::table::Store;
use hovercraft_core::table::carry_out;
use hovercraft_core::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::disk::DiskConfig;

/// Cap on the usual duration of writing a snapshot or checkpoint. That duration follows from the
/// disk's speed when the job begins. A disk that hangs then may recover soon after, and later jobs
/// must not wait much longer.
const HANGS_FOR_MAX: Duration = Duration::from_secs(5);

/// A kind of work with snapshots or with the journal that can be delayed separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// The snapshot store writes a snapshot.
    Take,
    /// The snapshot store writes a checkpoint.
    Checkpoint,
    /// The snapshot store reads a chunk for another node.
    Read,
    /// The snapshot store stores a received chunk.
    Receive,
    /// The snapshot store checks a received snapshot.
    Seal,
    /// The applier loads a snapshot or a checkpoint.
    Install,
    /// The snapshot store reads entries from the journal.
    ReadJournal,
}

/// A node's snapshot thread. See the [module](self).
pub(crate) struct SnapshotStore {
    config: DiskConfig,
    rng: SmallRng,
    kept: Box<dyn snapshot::SnapshotStore>,
    /// The tables of a durable node.
    store: Option<Arc<Store>>,
    /// Pending jobs; the first one is in progress.
    work: VecDeque<Job>,
    /// Additional time for the check of a received snapshot.
    seal_delay: Duration,
    /// Additional time for the next step of each kind.
    delays: BTreeMap<Step, Duration>,
    /// Number of steps that were slowed down by an entry of `delays`.
    delayed: u64,
}

/// A job for the snapshot store.
#[derive(Debug)]
pub(crate) enum Job {
    Take(SnapshotWanted, Box<Frozen>),
    Save(SnapshotWanted, Box<Frozen>),
    Work(SnapshotStoreWork),
}

impl Job {
    fn step(&self) -> Option<Step> {
        Some(match self {
            Self::Take(..) | Self::Work(SnapshotStoreWork::Export) => Step::Take,
            Self::Save(..) => Step::Checkpoint,
            Self::Work(SnapshotStoreWork::Read { .. }) => Step::Read,
            Self::Work(SnapshotStoreWork::Receive(_)) => Step::Receive,
            Self::Work(SnapshotStoreWork::Seal) => Step::Seal,
            Self::Work(SnapshotStoreWork::ReadJournal { .. }) => Step::ReadJournal,
            Self::Work(_) => return None,
        })
    }
}

impl SnapshotStore {
    /// Creates an empty snapshot store.
    pub(super) fn new(config: DiskConfig, seed: u64) -> Self {
        let rng = SmallRng::seed_from_u64(seed ^ 0xa2c4);
        Self {
            config,
            rng,
            kept: Box::new(MemorySnapshotStore::new()),
            store: None,
            work: VecDeque::new(),
            seal_delay: Duration::ZERO,
            delays: BTreeMap::new(),
            delayed: 0,
        }
    }

    /// Adds a job. If the job begins at once, returns its duration; the caller then calls
    /// [`SnapshotStore::end`].
    pub(crate) fn push(&mut self, job: Job) -> Option<Duration> {
        self.work.push_back(job);
        if self.work.len() == 1 {
            self.begin()
        } else {
            None
        }
    }

    /// Carries out the current job, if there is one, and returns the event for the node.
    pub(crate) fn end(
        &mut self,
        journal: &mut dyn Journal,
    ) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        match self.work.pop_front() {
            Some(Job::Take(wanted, frozen)) => {
                assert_eq!(
                    frozen.applied(),
                    wanted.index,
                    "a snapshot is taken at its index"
                );
                keep(&mut *self.kept, &wanted, frozen).map(Some)
            }
            Some(Job::Save(wanted, frozen)) => {
                assert_eq!(
                    frozen.applied(),
                    wanted.index,
                    "a checkpoint is taken at its index"
                );
                frozen
                    .save(
                        self.store
                            .as_ref()
                            .expect("only a durable node has checkpoints"),
                        &wanted,
                    )
                    .map(Some)
            }
            Some(Job::Work(work)) => {
                carry_out(&mut *self.kept, (journal, self.store.as_deref()), work)
            }
            None => Ok(None),
        }
    }

    /// Ends the current job of a snapshot store in memory as if there were no room for snapshots.
    pub(super) fn end_without_room(
        &mut self,
        journal: &mut dyn Journal,
    ) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        let event = match self.work.front() {
            Some(Job::Take(..)) => Some(SnapshotStoreEvent::NotSaved(Some(StorageError::Full(
                "simulated".into(),
            )))),
            Some(Job::Work(SnapshotStoreWork::Receive(_) | SnapshotStoreWork::Seal)) => {
                let receiving = self.kept.receiving();
                self.kept.abandon()?;
                receiving.map(SnapshotStoreEvent::NotReceived)
            }
            _ => return self.end(journal),
        };
        self.work.pop_front();
        Ok(event)
    }

    /// Begins the next job, if there is one, and returns its duration.
    pub(super) fn begin(&mut self) -> Option<Duration> {
        let whole = self.config.draw_duration(&mut self.rng);
        if self.work.len() > 1
            && matches!(self.work[0], Job::Save(..))
            && self.rng.random_ratio(7, 8)
        {
            self.work.rotate_left(1);
            return self.begin();
        }
        let delay = self
            .work
            .front()?
            .step()
            .map_or(Duration::ZERO, |step| self.take_delay(step));
        let usual = match self.work.front()? {
            Job::Work(SnapshotStoreWork::ScrubTables) => whole / 16,
            Job::Save(..) => (whole * 2).min(HANGS_FOR_MAX),
            // Caches make these fast.
            Job::Work(SnapshotStoreWork::Read { .. } | SnapshotStoreWork::Receive(_)) => whole / 16,
            Job::Work(
                SnapshotStoreWork::ReadJournal { .. }
                | SnapshotStoreWork::Scrub { .. }
                | SnapshotStoreWork::ScrubJournal,
            ) => whole / 16,
            Job::Take(..) => (whole * 8).min(HANGS_FOR_MAX),
            Job::Work(SnapshotStoreWork::Seal) => whole + self.seal_delay,
            Job::Work(_) => whole,
        };
        Some(usual + delay)
    }

    /// Makes the next piece of work of the kind `step` take `delay` longer, even if it happens in a
    /// later process.
    pub(super) fn delay_next(&mut self, step: Step, delay: Duration) {
        self.delays.insert(step, delay);
    }

    /// Returns the additional time for a step that begins now.
    pub(crate) fn take_delay(&mut self, step: Step) -> Duration {
        self.delays
            .remove(&step)
            .inspect(|_| self.delayed += 1)
            .unwrap_or_default()
    }

    /// Removes the delays of all steps that have not begun.
    pub(super) fn remove_delays(&mut self) {
        self.delays.clear();
    }

    /// Returns the number of steps that were delayed.
    pub(super) fn delayed(&self) -> u64 {
        self.delayed
    }

    /// Drops all jobs, and continues with the snapshots in `kept` and the tables in `store`.
    pub(super) fn restart(
        &mut self,
        kept: Box<dyn snapshot::SnapshotStore>,
        store: Option<Arc<Store>>,
    ) {
        self.work.clear();
        (self.kept, self.store) = (kept, store);
    }

    /// Returns the tables of a durable node.
    pub(crate) fn store(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }

    /// Returns the newest checkpoint.
    pub(super) fn checkpoint(&self) -> Option<SnapshotInfo> {
        self.store.as_ref()?.checkpoint().map(|(info, _)| info)
    }

    /// Returns the snapshots that have a file of their own, ordered by index.
    pub(super) fn files(&self) -> Vec<SnapshotInfo> {
        self.kept
            .list()
            .into_iter()
            .filter(|info| !self.is_in_store(info))
            .collect()
    }

    /// Returns the newest snapshot or checkpoint whose key-value pairs are in the node's table
    /// database, and not in a file of their own.
    pub(super) fn newest_in_store(&self) -> Option<SnapshotInfo> {
        let views = self
            .kept
            .list()
            .into_iter()
            .filter(|info| self.is_in_store(info));
        views.chain(self.checkpoint()).max_by_key(|info| info.index)
    }

    /// Whether the node's table database holds this snapshot, so that it can be loaded without a
    /// snapshot file.
    pub(crate) fn is_in_store(&self, info: &SnapshotInfo) -> bool {
        self.store.as_ref().is_some_and(|store| store.has(info))
    }

    /// Sets the additional time for the check of a received snapshot.
    pub(super) fn set_seal_delay(&mut self, delay: Duration) {
        self.seal_delay = delay;
    }

    /// Whether the snapshot store is checking a received snapshot.
    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.work.front(), Some(Job::Work(SnapshotStoreWork::Seal)))
    }

    /// Returns the index of the received snapshot that the snapshot store is checking, if there is
    /// one.
    pub(super) fn sealed_index(&self) -> Option<LogIndex> {
        self.is_sealing()
            .then(|| self.kept.receiving())?
            .map(|info| info.index)
    }

    /// Whether the snapshot store is taking a snapshot or a checkpoint.
    pub(super) fn is_taking(&self) -> bool {
        matches!(self.work.front(), Some(Job::Take(..) | Job::Save(..)))
    }

    /// Changes how long jobs take.
    pub(crate) fn set_config(&mut self, config: DiskConfig) {
        self.config = config;
    }

    /// Opens a snapshot for reading.
    pub(crate) fn open(&mut self, info: &SnapshotInfo) -> Result<Option<Opened>, StorageError> {
        self.kept.open(info.id)
    }

    /// Returns the term of the last entry in the snapshot or checkpoint at this index, if the
    /// snapshot store has one.
    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.kept
            .list()
            .into_iter()
            .chain(self.checkpoint())
            .find(|info| info.index == index)
            .map(|info| info.term)
    }
}
