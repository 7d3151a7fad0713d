//! Serves other members' repairs, even while this node is repairing its own storage.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId};
use crate::log::read_cache;
use crate::message::{Message, PIECE_LEN, RepairFetch, RepairOffer, RepairReply};
use crate::node::context::Context;
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{StorageError, Stored, StoredRecord};

const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct RepairSource {
    config: Arc<NodeConfig>,
    pending_fetch: Option<PendingFetch>,
    cache: Option<CachedRecords>,
}

#[derive(Debug)]
struct PendingFetch {
    from: MemberId,
    fetch: RepairFetch,
    /// The reply to send if the read doesn't yield the entry.
    fallback: RepairOffer,
}

#[derive(Debug)]
struct CachedRecords {
    first: LogIndex,
    records: Vec<StoredRecord>,
    used_at: Instant,
}

impl RepairSource {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            pending_fetch: None,
            cache: None,
        }
    }

    /// Answers a repair request, or starts the WAL read it needs. If this node is itself under
    /// repair, Raft's log is incomplete, so the answer comes from `damaged_store`.
    pub(crate) fn handle_fetch(
        &mut self,
        from: MemberId,
        fetch: RepairFetch,
        damaged_store: Option<&Stored>,
        cx: &mut Context<'_>,
    ) {
        let log = cx.raft.log();
        let index = fetch.index;
        let (base, term, last_term) = match damaged_store {
            Some(stored) => (
                stored.log.base().0,
                stored.log.term_at(index),
                stored.log.last_term(),
            ),
            None => (log.oldest() - 1, log.term_at(index), log.last_term()),
        };
        let snapshot = damaged_store.map_or(base, Stored::snapshot_index);

        // An entry that was evicted from memory has been executed, so a snapshot can replace it.
        let fallback = if damaged_store.is_none() {
            RepairOffer::Compacted
        } else {
            RepairOffer::Unreadable
        };

        let holding = if index <= snapshot {
            RepairOffer::Compacted
        } else if index <= base {
            RepairOffer::Unreadable
        } else if fetch.ends_snapshot && term == Some(fetch.term) {
            fallback
        } else if term != Some(fetch.term) {
            RepairOffer::Absent {
                last_term,
                has_leader: cx.raft.leader().is_some(),
            }
        } else if log.get(index).is_some() {
            let records = (index..).map_while(|index| log.get(index));
            encode_piece(&fetch, records.map(StoredRecord::from))
        } else if let Some(holding) = self.cached_piece(cx.now, &fetch) {
            holding
        } else {
            if self.pending_fetch.is_none() {
                self.pending_fetch = Some(PendingFetch {
                    from,
                    fetch,
                    fallback,
                });
                let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
                cx.out.snapshot_store(SnapshotStoreWork::ReadWal {
                    first: index,
                    bytes_max,
                });
            }
            return;
        };

        let reply = RepairReply {
            fetch,
            offer: holding,
        };
        cx.send(from.node(), &Message::RepairReply(reply));
    }

    pub(crate) fn is_awaiting_read(&self, first: LogIndex) -> bool {
        self.pending_fetch
            .as_ref()
            .is_some_and(|pending| pending.fetch.index == first)
    }

    /// Answers the pending request, and passes on any read error.
    pub(crate) fn handle_read(
        &mut self,
        read: Result<Vec<StoredRecord>, StorageError>,
        cx: &mut Context<'_>,
    ) -> Result<(), StorageError> {
        let Some(PendingFetch {
            from,
            fetch,
            fallback,
        }) = self.pending_fetch.take()
        else {
            return Ok(());
        };

        let result = match read {
            Ok(records) => {
                self.cache = Some(CachedRecords {
                    first: fetch.index,
                    records,
                    used_at: cx.now,
                });
                Ok(())
            }
            Err(error) => Err(error),
        };

        let holding = self.cached_piece(cx.now, &fetch).unwrap_or(fallback);
        let reply = RepairReply {
            fetch,
            offer: holding,
        };
        cx.send(from.node(), &Message::RepairReply(reply));
        result
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        self.cache
            .take_if(|run| now.since(run.used_at) >= CACHE_IDLE_TIMEOUT);
    }

    fn cached_piece(&mut self, now: Instant, fetch: &RepairFetch) -> Option<RepairOffer> {
        let run = self.cache.as_mut()?;
        let offset = usize::try_from(fetch.index.checked_sub(run.first)?).ok()?;
        let records = run.records.get(offset..)?;
        if records.first()?.term != fetch.term {
            return None;
        }

        run.used_at = now;
        Some(encode_piece(fetch, records.iter().cloned()))
    }
}

/// Encodes up to `PIECE_LEN` bytes of `records`, starting `fetch.offset` bytes into the first.
fn encode_piece(fetch: &RepairFetch, records: impl Iterator<Item = StoredRecord>) -> RepairOffer {
    let mut piece = Vec::new();
    let mut offset = fetch.offset as usize;
    for record in records {
        record.write_piece(offset, PIECE_LEN, &mut piece);
        offset = offset.saturating_sub(StoredRecord::HEAD_LEN + record.body.len());
        // An offset beyond the first record is invalid, and must not trigger a scan of the log.
        if piece.len() == PIECE_LEN || offset > 0 {
            break;
        }
    }
    RepairOffer::Records(piece.into())
}
