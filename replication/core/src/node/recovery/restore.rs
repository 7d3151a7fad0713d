//! Rebuilds the log at startup from the snapshot, if any, and the entries after it. Sessionless
//! requests are conservatively treated as if they had just arrived.

use std::sync::Arc;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, Term};
use crate::in_flight::sessionless_dedup::SessionlessDedup;
use crate::log::{Log, LogRecord, read_cache};
use crate::node::replica::wal::WalTracker;
use crate::node::snapshots::Meta;
use crate::storage::{HardState, StorageError, Stored, StoredRecord, Wal};

pub(crate) struct Restored {
    pub(crate) log: Log,
    pub(crate) sessionless: SessionlessDedup,
    pub(crate) wal: WalTracker,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Needed {
    /// A snapshot covering this entry, because the WAL starts right after it.
    Snapshot(LogIndex, Term),
    Entry(LogIndex, Term),
}

impl Needed {
    pub(super) fn describe(self) -> String {
        match self {
            Self::Snapshot(index, _) => {
                format!("the snapshot or table file with the entries up to {index}")
            }
            Self::Entry(index, term) => format!("entry {index} of term {term}"),
        }
    }
}

pub(crate) struct Restoration {
    config: Arc<NodeConfig>,
    stored: Stored,
    restored: Restored,
    target_index: LogIndex,
}

impl Restoration {
    /// Starts from the snapshot in `stored`, if any.
    ///
    /// Fails if the snapshot's metadata is unreadable.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        mut stored: Stored,
    ) -> Result<Self, StorageError> {
        let mut log = Log::new(config.membership.clone());
        let mut sessionless = SessionlessDedup::new(config.limits.sessionless);
        if let Some((info, meta)) = &stored.snapshot {
            let meta = Meta::parse_for_snapshot(info, Some(meta))?;
            log = meta.log_after(&config.membership);
            sessionless = meta.to_sessionless_dedup(now, config.limits.sessionless);
            // The node may have received the snapshot without ever seeing the term in which it was
            // committed.
            if meta.known_in > stored.hard_state.term {
                guard!("restart-behind-snapshot-term");
                stored.hard_state = HardState {
                    term: meta.known_in,
                    vote: None,
                };
            }
        }

        // The WAL continues the snapshot only if it also contains the snapshot's last entry.
        let is_replaced = stored.log.is_replaced_by((log.last(), log.last_term()));
        guard!(
            "restart-with-replaced-wal",
            is_replaced && stored.log.last() > log.last()
        );
        let last = if is_replaced {
            log.last()
        } else {
            stored.log.last()
        };

        let log = if config.durable {
            log.with_wal(true).with_earlier_entries(&stored.log)
        } else {
            log
        };
        let wal = WalTracker::new(&stored.log, stored.snapshot.as_ref().map(|(info, _)| *info));
        let restored = Restored {
            log,
            sessionless,
            wal,
        };
        Ok(Self {
            config: Arc::clone(config),
            stored,
            restored,
            target_index: last,
        })
    }

    pub(crate) fn stored(&self) -> &Stored {
        &self.stored
    }

    pub(crate) fn log(&self) -> &Log {
        &self.restored.log
    }

    /// Whether there is another member, past or present, to ask for lost data.
    pub(crate) fn has_other_members(&self) -> bool {
        let mut members = self.log().membership().members.keys();
        members.any(|member| *member != self.config.me) || !self.stored.peers.is_empty()
    }

    /// Returns what to load next, or `None` if the log is complete.
    pub(crate) fn needed(&self) -> Option<Needed> {
        let (base, base_term) = self.stored.log.base();
        let next = self.log().last() + 1;
        if base >= next {
            return Some(Needed::Snapshot(base, base_term));
        }
        if next > self.target_index {
            return None;
        }
        let term = self.stored.log.term_at(next)?;
        Some(Needed::Entry(next, term))
    }

    /// Returns the highest index with a stored state hash, or 0.
    ///
    /// Hashes are stored only for entries that a quorum has executed, so the log can be replayed
    /// and verified up to here without a leader
    /// (docs/internals/protocol/divergence.md#replicas-that-differ).
    pub(crate) fn confirmed_index(&self) -> LogIndex {
        self.stored
            .hashes
            .iter()
            .map(|(hash, _)| hash.index)
            .rfind(|index| *index <= self.target_index)
            .unwrap_or(0)
    }

    /// Restores entries until the log is complete or one is unreadable. Running out of file
    /// descriptors is an error, because it doesn't indicate damage.
    pub(crate) fn read_wal(&mut self, now: Instant, wal: &mut dyn Wal) -> Result<(), StorageError> {
        self.restored.wal.measure_retained(&self.stored.log, wal);
        while let Some(Needed::Entry(index, _)) = self.needed() {
            let read = wal.read(index, read_cache::run_bytes(&self.config.limits.retention));
            if let Err(error @ StorageError::OpenFiles(_)) = read {
                return Err(error);
            }

            let records = self.records_or_empty(index, read);
            let appended = self.append(now, &records)?;
            if appended == 0 {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn records_or_empty(
        &self,
        index: LogIndex,
        read: Result<Vec<StoredRecord>, StorageError>,
    ) -> Vec<StoredRecord> {
        read.unwrap_or_else(|error| {
            let node = self.config.me.node();
            tracing::debug!(%node, index, reason = error.detail(), "cannot read entry");
            Vec::new()
        })
    }

    /// Appends `records` for as long as they match the [needed](Self::needed) entry, and returns
    /// how many did.
    ///
    /// Fails if a record is invalid or may come from a later release.
    pub(crate) fn append(
        &mut self,
        now: Instant,
        records: &[StoredRecord],
    ) -> Result<usize, StorageError> {
        let first = self.log().last() + 1;
        for record in records {
            let Some(Needed::Entry(index, term)) = self.needed() else {
                break;
            };
            // The WAL holds an older record for this index, and the one that replaced it is lost.
            if record.term != term {
                guard!("restart-with-replaced-record");
                break;
            }

            let previous = self.log().last_term();
            let current = self.stored.hard_state.term;
            if term < previous || term > current {
                return Err(StorageError::Damaged(format!(
                    "entry {index} has term {term}, but follows one of term {previous}; the node \
                     is in term {current}"
                )));
            }

            let record = LogRecord::from_stored(now, index, record.clone())
                .map_err(|error| self.classify_parse_error(error))?;

            let Restored {
                log,
                sessionless,
                wal,
            } = &mut self.restored;
            if record.entry.is_request() && record.entry.request.session.is_none() {
                sessionless.record_ordered(now, &record.entry);
            }
            wal.append(&record);
            log.append(record);
        }

        // Committed entries are never replaced and can be read back from the WAL, so a long log
        // needn't fit in memory.
        let committed = self.confirmed_index().min(self.log().last());
        if self.log().can_compact(committed) && !mutated!(WalKeptInMemory) {
            self.restored
                .log
                .compact(committed, &self.config.limits.retention);
        }
        Ok((self.log().last() + 1 - first) as usize)
    }

    /// Turns a parse failure into a version error if the log has switched to an unknown format.
    fn classify_parse_error(&self, damage: StorageError) -> StorageError {
        let found = self.log().settings().service.format().number();
        let known = self.config.service.own().format().number();
        if found > known {
            StorageError::Version {
                found: found.into(),
                known: known.into(),
            }
        } else {
            damage
        }
    }

    pub(crate) fn truncate(&mut self) {
        self.target_index = self.log().last();
        self.stored.log.truncate(self.target_index + 1);
        self.stored.hashes.remove_from(self.target_index + 1);
    }

    /// Returns an empty placeholder log with the committed membership and settings restored so far,
    /// which the node needs to communicate during a repair.
    pub(crate) fn placeholder(&self) -> Restored {
        let restored = self.log();
        let index = self
            .confirmed_index()
            .clamp(self.stored.snapshot_index(), restored.last());
        let term = restored.term_at(index).unwrap_or(0);
        let membership = restored.membership_at(index).clone();

        let mut log = Log::starting_after((index, term), membership)
            .with_settings(restored.settings_at(index).clone());
        log.resume_from(self.stored.hard_state, index);

        let sessionless = SessionlessDedup::new(self.config.limits.sessionless);
        Restored {
            log,
            sessionless,
            wal: WalTracker::default(),
        }
    }

    pub(crate) fn finish(mut self) -> (Restored, Stored) {
        let confirmed = self.confirmed_index().min(self.log().last());
        self.restored
            .log
            .resume_from(self.stored.hard_state, confirmed);
        (self.restored, self.stored)
    }
}
