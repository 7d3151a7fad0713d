//! Reads old entries back from the journal
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins): for the replay after a
//! restart, and for followers that catch up.
//!
//! The components of a node ask the log for an entry ([`Log::read`]), and try again in a later
//! batch if it is not in memory. Each miss queues a read request (a *wish*). This module executes
//! those requests, one at a time.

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

/// Minimum idle time before the entries that were read back from the journal are dropped from
/// memory.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Reads the entries that are no longer in memory back from the on-disk journal, one read at a
/// time.
#[derive(Debug)]
pub(crate) struct LogReader {
    config: Arc<NodeConfig>,
    is_reading: bool,
    /// When to check next whether the cache of journal reads is idle, and its use count at the last
    /// check.
    idle_check: (Instant, u64),
}

impl LogReader {
    /// Creates a reader with no read in progress.
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            is_reading: false,
            idle_check: (now, 0),
        }
    }

    /// Starts reading the next requested log entry from disk, unless a read is in progress.
    ///
    /// Returns `true` if the queue of read requests was full, but held only outdated requests.
    /// Newer requests may have been dropped then, so the caller must immediately look up the
    /// entries that it needs again.
    #[inline]
    pub(crate) fn read_if_wished(&mut self, replica: &mut Replica, out: &mut Outbox) -> bool {
        if !self.config.durable || self.is_reading {
            return false;
        }
        let was_full = replica.raft().log().drops_wishes();
        let Some(first) = replica.journaled_log().take_wish() else {
            return was_full;
        };
        self.is_reading = true;
        out.counters_mut().journal_reads += 1;
        let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
        out.snapshot_store(SnapshotStoreWork::ReadJournal { first, bytes_max });
        false
    }

    /// Puts the records that were read from the on-disk journal, starting at index `first`, into
    /// the log's read cache. If the read has failed and this node has yet to execute the entry, the
    /// node stops.
    ///
    /// # Errors
    /// The storage error, if the read has failed for an entry that this node no longer needs to
    /// execute. Followers that need the entry then get a snapshot instead.
    pub(crate) fn handle_read(
        &mut self,
        now: Instant,
        first: LogIndex,
        read: Result<Vec<StoredRecord>, StorageError>,
        replica: &mut Replica,
        execution: &Execution,
        out: &mut Outbox,
    ) -> Result<(), StorageError> {
        self.is_reading = false;
        let log = replica.journaled_log();
        if !log.is_only_in_journal(first) {
            return Ok(());
        }
        let Err(error) = read.and_then(|records| log.put_in_read_cache(now, first, records)) else {
            return Ok(());
        };
        if first > execution.needs_after() {
            out.stop(error.into());
            return Ok(());
        }
        let last_journaled = log.first() - 1;
        replica.forget_journal_up_to(execution.needs_after().min(last_journaled));
        Err(error)
    }

    /// Frees the cache of log entries that were read back from the journal, if it has been idle for
    /// a while. Called at every tick.
    pub(crate) fn tick(&mut self, now: Instant, replica: &mut Replica) {
        if now >= self.idle_check.0 {
            self.idle_check.0 = now + IDLE_AFTER;
            replica
                .journaled_log()
                .drop_read_cache_if_idle(&mut self.idle_check.1);
        }
    }

    /// Returns the usage and the limit of the cache for log entries read from disk. Both are
    /// counted in runs of consecutive entries.
    pub(crate) fn queue(log: &Log) -> Queue {
        Queue::new(
            "runs of entries read from the journal",
            log.read_cache_runs(),
            read_cache::RUNS_MAX,
        )
    }
}
