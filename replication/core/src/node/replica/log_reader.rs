//! Reads old entries back from the write-ahead log (WAL). A node needs them to replay its log after
//! a restart, and to help lagging followers catch up.
//!
//! [`Log::read`] doesn't wait for the disk. If an entry isn't cached, it queues a request, and its
//! caller tries again later. This module serves the queued requests one at a time. See
//! docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::Replica;
use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::log::{Log, read_cache};
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::requests::execution::Execution;
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{StorageError, StoredRecord};

const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct LogReader {
    config: Arc<NodeConfig>,
    is_reading: bool,
    next_idle_check: Instant,
    cache_uses: u64,
}

impl LogReader {
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            is_reading: false,
            next_idle_check: now,
            cache_uses: 0,
        }
    }

    /// Starts the next requested read, unless one is in flight.
    ///
    /// Returns `true` if the queue was full but held only obsolete requests. It may have rejected
    /// newer ones, so the caller must immediately repeat its lookups.
    #[inline]
    pub(crate) fn start_pending_read(&mut self, replica: &mut Replica, out: &mut Outbox) -> bool {
        if !self.config.durable || self.is_reading {
            return false;
        }

        let was_full = replica.raft().log().is_read_queue_full();
        let Some(first) = replica.log_mut().pop_pending_read() else {
            return was_full;
        };

        self.is_reading = true;
        out.counters_mut().wal_reads += 1;
        let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
        out.snapshot_store(SnapshotStoreWork::ReadWal { first, bytes_max });
        false
    }

    /// Caches the records that were read, starting at index `first`.
    ///
    /// A failed read stops the node if it has yet to execute the entry. Otherwise the error is
    /// returned, and followers that need the entry get a snapshot instead.
    pub(crate) fn handle_read(
        &mut self,
        now: Instant,
        first: LogIndex,
        result: Result<Vec<StoredRecord>, StorageError>,
        replica: &mut Replica,
        execution: &Execution,
        out: &mut Outbox,
    ) -> Result<(), StorageError> {
        self.is_reading = false;
        let log = replica.log_mut();
        if !log.is_only_in_wal(first) {
            return Ok(());
        }

        let Err(error) = result.and_then(|records| log.put_in_read_cache(now, first, records))
        else {
            return Ok(());
        };

        if first > execution.needs_after() {
            out.stop(error.into());
            return Ok(());
        }

        let last_in_wal = log.first() - 1;
        replica.forget_wal_up_to(execution.needs_after().min(last_in_wal));
        Err(error)
    }

    pub(crate) fn tick(&mut self, now: Instant, replica: &mut Replica) {
        if now < self.next_idle_check {
            return;
        }

        self.next_idle_check = now + CACHE_IDLE_TIMEOUT;
        replica
            .log_mut()
            .drop_read_cache_if_idle(&mut self.cache_uses);
    }

    pub(crate) fn queue(log: &Log) -> Queue {
        Queue::new(
            "runs of entries read from the WAL",
            log.read_cache_runs(),
            read_cache::RUNS_MAX,
        )
    }
}
