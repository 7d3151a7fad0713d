//! Simulates a durable node's disk thread, by running the real store with simulated latency.
//!
//! The thread commits writes in groups, one group at a time. All file operations of a group happen
//! at the moment its sync completes. If the process dies before then, the operations are cut off at
//! some point, and the rest never happen.

use std::time::Duration;

use hovercraft_core::storage::{Persist, Storage, StorageError};
use hovercraft_storage::group_commit::{IDLE_DELAY, commit};
use hovercraft_storage::{DiskStorage, DiskWal};
use r2p2::Instant;
use rand::rngs::SmallRng;

use crate::checkers::durable::ExpectedStore;
use crate::network::Latency;

/// Disk speed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskConfig {
    /// Minimum duration of a sync.
    pub latency: Duration,
    /// Maximum random time added to a sync.
    pub jitter: Duration,
}

impl Default for DiskConfig {
    fn default() -> Self {
        Self {
            latency: Duration::from_micros(100),
            jitter: Duration::from_micros(100),
        }
    }
}

impl DiskConfig {
    pub(super) fn sample_duration(self, rng: &mut SmallRng) -> Duration {
        Latency::jittered(self.latency, self.jitter).sample(rng)
    }
}

#[derive(Debug)]
pub(super) struct DiskThread {
    store: DiskStorage,
    wal: DiskWal,
    syncing: Vec<Persist>,
    queue: Vec<Persist>,
    idle_work: IdleWork,
}

/// When to let the store do its idle work with `Storage::on_idle`.
#[derive(Clone, Copy, Debug)]
enum IdleWork {
    Never,
    /// A sync just completed, and the next `run_idle_work` will set the time.
    Soon,
    At(Instant),
}

impl DiskThread {
    pub(super) fn new(store: DiskStorage) -> Self {
        let wal = store.wal();
        Self {
            store,
            wal,
            syncing: Vec::new(),
            queue: Vec::new(),
            idle_work: IdleWork::Never,
        }
    }

    pub(super) fn wal(&mut self) -> &mut DiskWal {
        &mut self.wal
    }

    pub(super) fn push(&mut self, batch: Persist) {
        self.queue.push(batch);
        self.idle_work = IdleWork::Never;
    }

    /// Returns `false` if nothing is queued or a sync is in progress.
    pub(super) fn begin_sync(&mut self) -> bool {
        if !self.syncing.is_empty() || self.queue.is_empty() {
            return false;
        }
        std::mem::swap(&mut self.syncing, &mut self.queue);
        true
    }

    /// Performs the sync's writes. The caller reports them as durable.
    pub(super) fn end_sync(
        &mut self,
        acknowledged: &mut ExpectedStore,
    ) -> Result<(), StorageError> {
        let group = std::mem::take(&mut self.syncing);
        if group.is_empty() {
            return Ok(());
        }

        let result = commit(&mut self.store, &group).and_then(|()| self.store.mark_safe());
        acknowledged.record_written(group);
        if result.is_ok() && self.queue.is_empty() {
            self.idle_work = IdleWork::Soon;
        }
        result
    }

    /// Does the idle work after `IDLE_DELAY` without a batch, and returns whether it did.
    pub(super) fn run_idle_work(&mut self, now: Instant) -> Result<bool, StorageError> {
        match self.idle_work {
            IdleWork::Soon => self.idle_work = IdleWork::At(now + IDLE_DELAY),
            IdleWork::At(due) if due <= now => {
                self.idle_work = IdleWork::Never;
                self.store.on_idle()?;
                return Ok(true);
            }
            IdleWork::At(_) | IdleWork::Never => {}
        }
        Ok(false)
    }
}
