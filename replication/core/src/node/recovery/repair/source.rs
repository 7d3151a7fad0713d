//! Answers the members that repair their storage. A node does that also while it repairs its own.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId};
use crate::log::read_cache;
use crate::message::{Holding, Message, PIECE_LEN, RepairFetch, RepairReply};
use crate::node::context::Context;
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{StorageError, Stored, StoredRecord};

/// Idle time after which the records that were read for another member's repair are dropped from
/// memory.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Serves log entries to members that repair their storage; see the [module](self). It caches one
/// run of consecutive records, and has at most one journal read in progress.
#[derive(Debug)]
pub(crate) struct RepairSource {
    config: Arc<NodeConfig>,
    /// The request for which the journal is being read: its sender, the request, and the reply to
    /// send if the read fails.
    waiting: Option<(MemberId, RepairFetch, Holding)>,
    /// The records that were read last, the index of the first one, and the time of their last use.
    run: Option<(Vec<StoredRecord>, LogIndex, Instant)>,
}

impl RepairSource {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            waiting: None,
            run: None,
        }
    }

    /// Answers a member that asks for log entries to repair its storage, or starts to read those
    /// entries from disk. `damaged` is `Some` while this node repairs its own storage. The answer
    /// then relies on those stored contents, because Raft's log is incomplete.
    pub(crate) fn handle_fetch(
        &mut self,
        from: MemberId,
        fetch: RepairFetch,
        damaged: Option<&Stored>,
        cx: &mut Context<'_>,
    ) {
        let log = cx.raft.log();
        let index = fetch.index;
        let (base, term, last_term) = match damaged {
            Some(stored) => (
                stored.log.base().0,
                stored.log.term_at(index),
                stored.log.last_term(),
            ),
            None => (log.oldest() - 1, log.term_at(index), log.last_term()),
        };
        let snapshot = damaged.map_or(base, Stored::snapshot_index);
        // An entry that has left the memory is executed, so a snapshot can replace it.
        let without_entry = if damaged.is_none() {
            Holding::Compacted
        } else {
            Holding::Unreadable
        };
        let holding = if index <= snapshot {
            Holding::Compacted
        } else if index <= base {
            Holding::Unreadable
        } else if fetch.ends_snapshot && term == Some(fetch.term) {
            without_entry
        } else if term != Some(fetch.term) {
            Holding::Absent {
                last_term,
                has_leader: cx.raft.leader().is_some(),
            }
        } else if log.get(index).is_some() {
            piece(
                &fetch,
                (index..)
                    .map_while(|index| log.get(index))
                    .map(StoredRecord::from),
            )
        } else if let Some(holding) = self.piece_of_run(cx.now, &fetch) {
            holding
        } else {
            if self.waiting.is_none() {
                self.waiting = Some((from, fetch, without_entry));
                let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
                cx.out.snapshot_store(SnapshotStoreWork::ReadJournal {
                    first: index,
                    bytes_max,
                });
            }
            return;
        };
        cx.send(
            from.node(),
            &Message::RepairReply(RepairReply { fetch, holding }),
        );
    }

    /// Whether a member's repair request waits for a read of the journal from the index `first` on.
    pub(crate) fn awaits(&self, first: LogIndex) -> bool {
        self.waiting
            .as_ref()
            .is_some_and(|(_, fetch, _)| fetch.index == first)
    }

    /// Handles the result of a journal read, and answers the member that has requested a log entry
    /// to repair its storage.
    ///
    /// # Errors
    /// The error in `read`, if the read has failed.
    pub(crate) fn handle_read(
        &mut self,
        read: Result<Vec<StoredRecord>, StorageError>,
        cx: &mut Context<'_>,
    ) -> Result<(), StorageError> {
        let Some((to, fetch, without_entry)) = self.waiting.take() else {
            return Ok(());
        };
        let result = read.map(|records| self.run = Some((records, fetch.index, cx.now)));
        let holding = self.piece_of_run(cx.now, &fetch).unwrap_or(without_entry);
        cx.send(
            to.node(),
            &Message::RepairReply(RepairReply { fetch, holding }),
        );
        result
    }

    /// Frees the log records that were cached for another member that repairs its storage, if they
    /// have not been used for a while. Called at every tick.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.run
            .take_if(|(.., used)| now.since(*used) >= IDLE_AFTER);
    }

    fn piece_of_run(&mut self, now: Instant, fetch: &RepairFetch) -> Option<Holding> {
        let (records, first, used) = self.run.as_mut()?;
        let records = records.get(usize::try_from(fetch.index.checked_sub(*first)?).ok()?..)?;
        records.first().filter(|record| record.term == fetch.term)?;
        *used = now;
        Some(piece(fetch, records.iter().cloned()))
    }
}

/// Returns the next piece of encoded log records for a member that repairs its damaged log.
/// `records` begins with the entry that `fetch` asks for. The piece begins `fetch.offset` bytes
/// into that record, and has at most `PIECE_LEN` bytes.
fn piece(fetch: &RepairFetch, records: impl Iterator<Item = StoredRecord>) -> Holding {
    let mut piece = Vec::new();
    let mut offset = fetch.offset as usize;
    for record in records {
        record.write_piece(offset, PIECE_LEN, &mut piece);
        offset = offset.saturating_sub(StoredRecord::HEAD_LEN + record.body.len());
        // An offset beyond the first record is invalid, and must not cost a walk through the log.
        if piece.len() == PIECE_LEN || offset > 0 {
            break;
        }
    }
    Holding::Records(piece.into())
}
