//! A node's snapshot thread: the real snapshot store plus simulated latency.
//!
//! Jobs run one at a time. A job's file operations all happen when it completes, or partially if
//! the process dies first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::applier::Frozen;
use hovercraft_core::checkpoint::Store;
use hovercraft_core::checkpoint::execute_work;
use hovercraft_core::snapshot::{
    self, MemorySnapshotStore, Opened, SnapshotInfo, SnapshotRequest, SnapshotStoreEvent,
    SnapshotStoreWork, save_snapshot,
};
use hovercraft_core::storage::{StorageError, Wal};
use hovercraft_core::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::disk::DiskConfig;

/// Caps the time to write a snapshot or checkpoint, so that a disk that hung briefly doesn't block
/// later jobs long after it recovered.
const WRITE_TIME_MAX: Duration = Duration::from_secs(5);

/// A kind of snapshot or WAL work that can be delayed on its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StorageStep {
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
    snapshots: Box<dyn snapshot::SnapshotStore>,
    store: Option<Arc<Store>>,
    /// The first job is in progress.
    jobs: VecDeque<Job>,
    seal_delay: Duration,
    delays: BTreeMap<StorageStep, Duration>,
    delays_applied: u64,
}

#[derive(Debug)]
pub(crate) enum Job {
    Snapshot(SnapshotRequest, Box<Frozen>),
    Checkpoint(SnapshotRequest, Box<Frozen>),
    Work(SnapshotStoreWork),
}

impl Job {
    fn step(&self) -> Option<StorageStep> {
        Some(match self {
            Self::Snapshot(..) | Self::Work(SnapshotStoreWork::Export) => StorageStep::Take,
            Self::Checkpoint(..) => StorageStep::Checkpoint,
            Self::Work(SnapshotStoreWork::Read { .. }) => StorageStep::Read,
            Self::Work(SnapshotStoreWork::Receive(_)) => StorageStep::Receive,
            Self::Work(SnapshotStoreWork::Seal) => StorageStep::Seal,
            Self::Work(SnapshotStoreWork::ReadWal { .. }) => StorageStep::ReadWal,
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
            snapshots: Box::new(MemorySnapshotStore::new()),
            store: None,
            jobs: VecDeque::new(),
            seal_delay: Duration::ZERO,
            delays: BTreeMap::new(),
            delays_applied: 0,
        }
    }

    /// Queues a job. If it starts immediately, returns the time after which to call
    /// [`SnapshotStore::finish_job`].
    pub(crate) fn push(&mut self, job: Job) -> Option<Duration> {
        self.jobs.push_back(job);
        if self.jobs.len() == 1 {
            self.start_next_job()
        } else {
            None
        }
    }

    pub(crate) fn finish_job(
        &mut self,
        wal: &mut dyn Wal,
    ) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        match self.jobs.pop_front() {
            Some(Job::Snapshot(wanted, frozen)) => {
                assert_eq!(
                    frozen.applied(),
                    wanted.index,
                    "a snapshot is taken at its index"
                );
                save_snapshot(&mut *self.snapshots, &wanted, frozen).map(Some)
            }
            Some(Job::Checkpoint(wanted, frozen)) => {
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
                execute_work(&mut *self.snapshots, (wal, self.store.as_deref()), work)
            }
            None => Ok(None),
        }
    }

    /// Like [`finish_job`](Self::finish_job), but fails jobs that need space, to simulate a full
    /// in-memory store.
    pub(super) fn finish_job_without_space(
        &mut self,
        wal: &mut dyn Wal,
    ) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        let event = match self.jobs.front() {
            Some(Job::Snapshot(..)) => Some(SnapshotStoreEvent::NotSaved(Some(
                StorageError::Full("simulated".into()),
            ))),
            Some(Job::Work(SnapshotStoreWork::Receive(_) | SnapshotStoreWork::Seal)) => {
                let receiving = self.snapshots.receiving();
                self.snapshots.abandon()?;
                receiving.map(SnapshotStoreEvent::NotReceived)
            }
            _ => return self.finish_job(wal),
        };
        self.jobs.pop_front();
        Ok(event)
    }

    pub(super) fn start_next_job(&mut self) -> Option<Duration> {
        let sync_time = self.config.sample_duration(&mut self.rng);

        // Other jobs usually overtake a checkpoint, which a real node writes on another thread.
        let can_overtake = self.jobs.len() > 1 && matches!(self.jobs[0], Job::Checkpoint(..));
        if can_overtake && self.rng.random_ratio(7, 8) {
            self.jobs.rotate_left(1);
            return self.start_next_job();
        }

        let delay = match self.jobs.front()?.step() {
            Some(step) => self.take_delay(step),
            None => Duration::ZERO,
        };
        let duration = match self.jobs.front()? {
            Job::Snapshot(..) => (sync_time * 8).min(WRITE_TIME_MAX),
            Job::Checkpoint(..) => (sync_time * 2).min(WRITE_TIME_MAX),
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

    pub(super) fn delay_next(&mut self, step: StorageStep, delay: Duration) {
        self.delays.insert(step, delay);
    }

    pub(crate) fn take_delay(&mut self, step: StorageStep) -> Duration {
        let Some(delay) = self.delays.remove(&step) else {
            return Duration::ZERO;
        };
        self.delays_applied += 1;
        delay
    }

    pub(super) fn remove_delays(&mut self) {
        self.delays.clear();
    }

    pub(super) fn delays_applied(&self) -> u64 {
        self.delays_applied
    }

    /// Drops all jobs and switches to the given snapshots and tables.
    pub(super) fn restart(
        &mut self,
        kept: Box<dyn snapshot::SnapshotStore>,
        store: Option<Arc<Store>>,
    ) {
        self.jobs.clear();
        self.snapshots = kept;
        self.store = store;
    }

    pub(crate) fn store(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }

    pub(super) fn checkpoint(&self) -> Option<SnapshotInfo> {
        self.store.as_ref()?.checkpoint().map(|(info, _)| info)
    }

    pub(super) fn files(&self) -> Vec<SnapshotInfo> {
        self.snapshots
            .list()
            .into_iter()
            .filter(|info| !self.is_in_store(info))
            .collect()
    }

    pub(super) fn newest_in_store(&self) -> Option<SnapshotInfo> {
        let snapshots = self
            .snapshots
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

    pub(super) fn current_step(&self) -> Option<StorageStep> {
        self.jobs.front()?.step()
    }

    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.jobs.front(), Some(Job::Work(SnapshotStoreWork::Seal)))
    }

    pub(super) fn sealing(&self) -> Option<SnapshotInfo> {
        if !self.is_sealing() {
            return None;
        }
        self.snapshots.receiving()
    }

    pub(super) fn is_taking(&self) -> bool {
        matches!(
            self.jobs.front(),
            Some(Job::Snapshot(..) | Job::Checkpoint(..))
        )
    }

    pub(crate) fn set_config(&mut self, config: DiskConfig) {
        self.config = config;
    }

    pub(crate) fn open(&mut self, info: &SnapshotInfo) -> Result<Option<Opened>, StorageError> {
        self.snapshots.open(info.id)
    }

    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.snapshots
            .list()
            .into_iter()
            .chain(self.checkpoint())
            .find(|info| info.index == index)
            .map(|info| info.term)
    }
}
