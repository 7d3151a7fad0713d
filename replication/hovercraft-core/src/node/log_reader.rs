//! Reads old entries back from the journal (protocol.md §7.4): for the replay after a restart, and
//! for followers that catch up.
//!
//! The parts ask the log for an entry ([`Log::read`]), and try again in a later batch if it is
//! missing. This part turns the wishes that they leave into reads, one at a time.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::execution::Execution;
use super::output::Outbox;
use super::replica::Replica;
use super::status::Queue;
use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::log::{Log, read_cache};
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{StorageError, StoredRecord};

/// Time after which entries that were read back and are no longer used leave the memory, at the
/// earliest.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// The reads from the journal.
#[derive(Debug)]
pub(super) struct LogReader {
    config: Arc<NodeConfig>,
    is_reading: bool,
    /// When to look next whether the entries are still used, and their uses at the last look.
    idle_check: (Instant, u64),
}

impl LogReader {
    /// Creates the part without a read.
    pub(super) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        Self { config: Arc::clone(config), is_reading: false, idle_check: (now, 0) }
    }

    /// Begins the next read, if an entry is wished for and no read is under way. Returns whether the parts must
    /// ask again at once, because outdated wishes have crowded theirs out.
    #[inline]
    pub(super) fn read_if_wished(&mut self, replica: &mut Replica, out: &mut Outbox) -> bool {
        if !self.config.durable || self.is_reading {
            return false;
        }
        let was_full = replica.raft().log().drops_wishes();
        let Some(first) = replica.journaled_log().take_wish() else { return was_full };
        self.is_reading = true;
        out.counters_mut().journal_reads += 1;
        let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
        out.snapshot_store(SnapshotStoreWork::ReadJournal { first, bytes_max });
        false
    }

    /// Gives the log the records that were read from the index `first` on.
    ///
    /// # Errors
    /// The damage, if the journal does not return an entry that it must have. If this node has yet
    /// to execute the entry, it stops. Otherwise its followers get a snapshot instead.
    pub(super) fn handle_read(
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
        let Err(error) = read.and_then(|records| log.put_in_read_cache(now, first, records)) else { return Ok(()) };
        if first > execution.needs_after() {
            out.stop(error.into());
            return Ok(());
        }
        // A node without tables may be the only one that has the later entries.
        let unoffered = execution.tables_lost_at().map_or(execution.needs_after(), |_| first);
        let last_journaled = log.first() - 1;
        replica.forget_journal_up_to(unoffered.min(last_journaled));
        Err(error)
    }

    /// Frees the entries that are no longer used, at every tick.
    pub(super) fn tick(&mut self, now: Instant, replica: &mut Replica) {
        if now >= self.idle_check.0 {
            self.idle_check.0 = now + IDLE_AFTER;
            replica.journaled_log().drop_read_cache_if_idle(&mut self.idle_check.1);
        }
    }

    /// The runs of entries that were read back, and their limit.
    pub(super) fn queue(log: &Log) -> Queue {
        Queue::new("runs of entries read from the journal", log.read_cache_runs(), read_cache::RUNS_MAX)
    }
}
