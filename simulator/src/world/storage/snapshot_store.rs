//! A node's snapshot thread: the real snapshot store plus simulated latency.
//!
//! Jobs run one at a time. A job's file operations all happen when it completes, or partially if
//! the process dies first. Nodes without a disk keep their snapshots in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::applier::Frozen;
use hovercraft_core::snapshot::{
    self, MemorySnapshotStore, Opened, SnapshotInfo, SnapshotStoreEvent, SnapshotStoreWork,
    SnapshotWanted, save_snapshot,
};
use hovercraft_core::storage::{StorageError, Wal};
use hovercraft_core::table::Store;
use hovercraft_core::table::execute_work;
use hovercraft_core::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::disk::DiskConfig;

/// Caps the time to write a snapshot or checkpoint. That time is fixed when the job starts, so
/// without a cap, a disk that hung briefly would block later jobs long after it recovered.
const HANGS_FOR_MAX: Duration = Duration::from_secs(5);

/// A kind of snapshot or WAL work that can be delayed on its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// Writing a snapshot.
    Take,
    /// Writing a checkpoint.
    Checkpoint,
    /// Reading a chunk for a peer.
    Read,
    /// Storing a received chunk.
    Receive,
    /// Verifying a received snapshot.
    Seal,
    /// Loading a snapshot or checkpoint into the applier.
    Install,
    /// Reading entries from the WAL.
    ReadWal,
}

pub(crate) struct SnapshotStore {
    config: DiskConfig,
    rng: SmallRng,
    kept: Box<dyn snapshot::SnapshotStore>,
    store: Option<Arc<Store>>,
    /// The first job is in progress.
    work: VecDeque<Job>,
    seal_delay: Duration,
    /// One-shot extra time per kind of step.
    delays: BTreeMap<Step, Duration>,
    delayed: u64,
}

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
            Self::Work(SnapshotStoreWork::ReadWal { .. }) => Step::ReadWal,
            Self::Work(_) => return None,
        })
    }
}

impl SnapshotStore {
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

    /// Queues a job. If it starts immediately, returns the time after which to call
    /// [`SnapshotStore::end`].
    pub(crate) fn push(&mut self, job: Job) -> Option<Duration> {
        self.work.push_back(job);
        if self.work.len() == 1 {
            self.begin()
        } else {
            None
        }
    }

    pub(crate) fn end(
        &mut self,
        wal: &mut dyn Wal,
    ) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        match self.work.pop_front() {
            Some(Job::Take(wanted, frozen)) => {
                assert_eq!(
                    frozen.applied(),
                    wanted.index,
                    "a snapshot is taken at its index"
                );
                save_snapshot(&mut *self.kept, &wanted, frozen).map(Some)
            }
            Some(Job::Save(wanted, frozen)) => {
                assert_eq!(
                    frozen.applied(),
                    wanted.index,
                    "a checkpoint is taken at its index"
                );
                let store = self
                    .store
                    .as_ref()
                    .expect("only a durable node has checkpoints");
                frozen.save(store, &wanted).map(Some)
            }
            Some(Job::Work(work)) => {
                execute_work(&mut *self.kept, (wal, self.store.as_deref()), work)
            }
            None => Ok(None),
        }
    }

    /// Like [`end`](Self::end), but fails jobs that need space, to simulate a full in-memory store.
    pub(super) fn end_without_space(
        &mut self,
        wal: &mut dyn Wal,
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
            _ => return self.end(wal),
        };
        self.work.pop_front();
        Ok(event)
    }

    pub(super) fn begin(&mut self) -> Option<Duration> {
        let sync_time = self.config.sample_duration(&mut self.rng);

        // Other jobs usually overtake a checkpoint, which a real node writes on another thread.
        let can_overtake = self.work.len() > 1 && matches!(self.work[0], Job::Save(..));
        if can_overtake && self.rng.random_ratio(7, 8) {
            self.work.rotate_left(1);
            return self.begin();
        }

        let delay = match self.work.front()?.step() {
            Some(step) => self.take_delay(step),
            None => Duration::ZERO,
        };
        let duration = match self.work.front()? {
            Job::Take(..) => (sync_time * 8).min(HANGS_FOR_MAX),
            Job::Save(..) => (sync_time * 2).min(HANGS_FOR_MAX),
            // Caches make these fast.
            Job::Work(
                SnapshotStoreWork::Read { .. }
                | SnapshotStoreWork::Receive(_)
                | SnapshotStoreWork::ReadWal { .. }
                | SnapshotStoreWork::Scrub { .. }
                | SnapshotStoreWork::ScrubWal
                | SnapshotStoreWork::ScrubTables,
            ) => sync_time / 16,
            Job::Work(SnapshotStoreWork::Seal) => sync_time + self.seal_delay,
            Job::Work(_) => sync_time,
        };
        Some(duration + delay)
    }

    pub(super) fn delay_next(&mut self, step: Step, delay: Duration) {
        self.delays.insert(step, delay);
    }

    pub(crate) fn take_delay(&mut self, step: Step) -> Duration {
        let Some(delay) = self.delays.remove(&step) else {
            return Duration::ZERO;
        };
        self.delayed += 1;
        delay
    }

    pub(super) fn remove_delays(&mut self) {
        self.delays.clear();
    }

    pub(super) fn delayed(&self) -> u64 {
        self.delayed
    }

    /// Drops all jobs and switches to the given snapshots and tables.
    pub(super) fn restart(
        &mut self,
        kept: Box<dyn snapshot::SnapshotStore>,
        store: Option<Arc<Store>>,
    ) {
        self.work.clear();
        self.kept = kept;
        self.store = store;
    }

    pub(crate) fn store(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }

    pub(super) fn checkpoint(&self) -> Option<SnapshotInfo> {
        self.store.as_ref()?.checkpoint().map(|(info, _)| info)
    }

    /// The snapshots that have their own file, by index.
    pub(super) fn files(&self) -> Vec<SnapshotInfo> {
        self.kept
            .list()
            .into_iter()
            .filter(|info| !self.is_in_store(info))
            .collect()
    }

    /// The newest snapshot or checkpoint held by the table database.
    pub(super) fn newest_in_store(&self) -> Option<SnapshotInfo> {
        let snapshots = self
            .kept
            .list()
            .into_iter()
            .filter(|info| self.is_in_store(info));
        snapshots
            .chain(self.checkpoint())
            .max_by_key(|info| info.index)
    }

    /// Whether the table database holds this snapshot, so that no file is needed.
    pub(crate) fn is_in_store(&self, info: &SnapshotInfo) -> bool {
        self.store.as_ref().is_some_and(|store| store.has(info))
    }

    pub(super) fn set_seal_delay(&mut self, delay: Duration) {
        self.seal_delay = delay;
    }

    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.work.front(), Some(Job::Work(SnapshotStoreWork::Seal)))
    }

    pub(super) fn sealed_index(&self) -> Option<LogIndex> {
        if !self.is_sealing() {
            return None;
        }
        self.kept.receiving().map(|info| info.index)
    }

    pub(super) fn is_taking(&self) -> bool {
        matches!(self.work.front(), Some(Job::Take(..) | Job::Save(..)))
    }

    pub(crate) fn set_config(&mut self, config: DiskConfig) {
        self.config = config;
    }

    pub(crate) fn open(&mut self, info: &SnapshotInfo) -> Result<Option<Opened>, StorageError> {
        self.kept.open(info.id)
    }

    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.kept
            .list()
            .into_iter()
            .chain(self.checkpoint())
            .find(|info| info.index == index)
            .map(|info| info.term)
    }
}
