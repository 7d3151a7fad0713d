//! Serves executed entries to an archiver.
//!
//! The node keeps no state per archiver, so a slow one may find that its entries have been
//! compacted. See docs/internals/protocol/archive.md#archive-and-replay.

use bytes::Bytes;

use crate::admin::{AdminReply, Entries, EntriesReport, LogStatus, RefusalReason};
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex};
use crate::log::clock::LogClock;
use crate::node::requests::execution::Execution;
use crate::service::AgreedClock;
use crate::snapshot::CHUNK_LEN;
use crate::storage::StoredRecord;

pub(crate) struct EntrySource<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) raft: &'a Consensus,
    pub(crate) execution: &'a Execution,
    pub(crate) cluster: ClusterId,
    pub(crate) clock: AgreedClock,
}

impl EntrySource<'_> {
    /// Answers an archiver's query, or refuses it if this node is still catching up.
    pub(crate) fn answer_query(&self, query: Entries) -> Result<EntriesReport, AdminReply> {
        if self.config.mode == Mode::Unreplicated {
            return Err(AdminReply::refused(
                RefusalReason::Unsupported,
                "an unreplicated node has no log to archive",
            ));
        }

        // After a restore or recovery, the state is the old cluster's until the new cluster's first
        // settings are executed.
        let log = self.raft.log();
        let executed = self.execution.applied();
        let is_state_of_this_cluster =
            self.cluster.is_complete() && log.settings_at(executed).cluster == self.cluster;
        // The applier reports the clock along with executed entries, so after only loading a
        // snapshot ours is unset or outdated. An archiver uses only the leader's clock. A new
        // cluster has no clock until its first request.
        let may_mislead = self.raft.is_leader() && !self.execution.has_executed_since_snapshot();
        let knows_clock = (self.clock.is_set() && !may_mislead)
            || log.term_at(executed) == Some(self.raft.term());
        if !is_state_of_this_cluster || !knows_clock || log.term_at(executed).is_none() {
            return Err(AdminReply::refused(
                RefusalReason::Busy,
                "this node is still catching up",
            ));
        }

        // We only know whether an entry must be skipped once it has been executed.
        let end = if mutated!(ArchiveOfUnexecuted) {
            log.last()
        } else {
            executed
        };
        let last = query.last.map_or(end, |requested| requested.min(end));
        let status = if query.last.is_none() {
            Some(self.log_status(query.first, end))
        } else {
            None
        };

        Ok(EntriesReport {
            cluster: self.cluster.0,
            piece: self.read_piece(query, last),
            status,
        })
    }

    fn log_status(&self, first: LogIndex, executed: LogIndex) -> LogStatus {
        let log = self.raft.log();
        let settings = self.raft.committed_settings();
        let divergence = self.execution.divergence();
        let previous_index = first.saturating_sub(1).min(executed);
        let version_since = log.settings_at(executed).version_since;
        let executed_skips = log
            .skips(first..=executed, self.raft.commit())
            .map(|(index, skip)| (index, skip.to_bits()));

        LogStatus {
            is_leader: self.raft.is_leader(),
            oldest: log.oldest_with_skips(),
            executed,
            previous_term: log.term_at(previous_index),
            clock: LogClock::new(self.clock, log.time_at(executed)),
            base_min: version_since.max(divergence.settled_at()),
            hash: divergence.confirmed_hash().map(Into::into),
            skips: executed_skips.collect(),
            revoked: settings.revoked.clone(),
        }
    }

    /// Encodes the records from `query.first` to `last`, and returns up to [`CHUNK_LEN`] bytes of
    /// the result, starting at `query.offset`.
    fn read_piece(&self, query: Entries, last: LogIndex) -> Bytes {
        let log = self.raft.log();
        // WAL reads for this node and its followers take priority.
        let is_wal_idle = !log.has_pending_reads();
        let records = (query.first..=last).map_while(|index| {
            if index < log.oldest_with_skips() {
                None
            } else if is_wal_idle {
                log.read(index)
            } else {
                log.get_cached(index)
            }
        });

        let mut piece = Vec::with_capacity(CHUNK_LEN);
        let mut bytes_to_skip = usize::try_from(query.offset).unwrap_or(usize::MAX);
        for (position, record) in records.enumerate() {
            // Limit how far we scan beyond the first record.
            if position == 1 && bytes_to_skip as u64 > Entries::DISTANCE_MAX {
                break;
            }

            let record_len = StoredRecord::HEAD_LEN + record.body.len();
            if bytes_to_skip >= record_len {
                bytes_to_skip -= record_len;
                continue;
            }

            let offset = std::mem::take(&mut bytes_to_skip);
            StoredRecord::from(record).write_piece(offset, CHUNK_LEN, &mut piece);
            if piece.len() == CHUNK_LEN {
                break;
            }
        }

        piece.into()
    }
}
