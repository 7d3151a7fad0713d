//! The disk thread of a durable node. It runs the real store, and only adds simulated latency.
//!
//! One group of batches is in progress at a time. All its file operations happen at the end of its
//! sync. If the process dies earlier, only a prefix of them happens.

use std::time::Duration;

use hovercraft_core::storage::{Persist, Storage, StorageError};
use hovercraft_storage::group_commit::{REST_AFTER, commit};
use hovercraft_storage::{DiskJournal, DiskStorage};
use r2p2::Instant;
use rand::rngs::SmallRng;

use crate::checkers::durable::Acknowledged;
use crate::network::Latency;

/// Speed of the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskConfig {
    /// Minimum duration of a sync.
    pub latency: Duration,
    /// Maximum random addition to the duration of a sync.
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
    /// Draws the duration of a sync.
    pub(super) fn draw_duration(self, rng: &mut SmallRng) -> Duration {
        Latency::jittered(self.latency, self.jitter).draw(rng)
    }
}

/// The disk thread of one process. See the [module](self).
#[derive(Debug)]
pub(super) struct DiskThread {
    store: DiskStorage,
    journal: DiskJournal,
    /// The batches of the sync that is in progress.
    group: Vec<Persist>,
    /// Batches that wait for the current sync to end.
    queue: Vec<Persist>,
    rest: Rest,
}

/// When the disk thread next calls `Storage::rest`, which does the store's idle work.
#[derive(Clone, Copy, Debug)]
enum Rest {
    Never,
    /// A sync has just ended. The next `rest_if_idle` sets the time of the idle work.
    Soon,
    At(Instant),
}

impl DiskThread {
    /// Takes over a loaded store.
    pub(super) fn new(store: DiskStorage) -> Self {
        let journal = store.journal();
        Self {
            store,
            journal,
            group: Vec::new(),
            queue: Vec::new(),
            rest: Rest::Never,
        }
    }

    pub(super) fn journal(&mut self) -> &mut DiskJournal {
        &mut self.journal
    }

    pub(super) fn push(&mut self, batch: Persist) {
        self.queue.push(batch);
        self.rest = Rest::Never;
    }

    /// Begins one sync for all waiting batches, unless a sync is in progress. Returns whether it
    /// has begun one.
    pub(super) fn begin_sync(&mut self) -> bool {
        let begins = self.group.is_empty() && !self.queue.is_empty();
        if begins {
            std::mem::swap(&mut self.group, &mut self.queue);
        }
        begins
    }

    /// Performs the writes of the current sync, if there is one, and records its batches in
    /// `acknowledged` as written. The caller reports them as durable.
    pub(super) fn end_sync(&mut self, acknowledged: &mut Acknowledged) -> Result<(), StorageError> {
        let group = std::mem::take(&mut self.group);
        if group.is_empty() {
            return Ok(());
        }
        let written = commit(&mut self.store, &group).and_then(|()| self.store.mark_safe());
        acknowledged.written(group);
        if written.is_ok() && self.queue.is_empty() {
            self.rest = Rest::Soon;
        }
        written
    }

    /// Lets the store do its idle work if no batch has arrived for `REST_AFTER`. Returns whether it
    /// did.
    pub(super) fn rest_if_idle(&mut self, now: Instant) -> Result<bool, StorageError> {
        match self.rest {
            Rest::Soon => self.rest = Rest::At(now + REST_AFTER),
            Rest::At(due) if due <= now => {
                self.rest = Rest::Never;
                return self.store.rest().map(|()| true);
            }
            Rest::At(_) | Rest::Never => {}
        }
        Ok(false)
    }
}
