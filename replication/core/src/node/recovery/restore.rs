//! Restores a node's log from its storage after a restart: the snapshot, if there is one, and the
//! entries after it. Of the entries before it, only the terms are restored.
//!
//! All later entries are read and checked, but committed ones stay in memory only as far as they
//! would in a running node. Sessionless requests in the log are remembered for deduplication as if
//! they had just arrived, which is longer than necessary.

use std::sync::Arc;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::id::{LogIndex, Term};
use crate::log::{Log, LogRecord, read_cache};
use crate::node::replica::wal::Wal;
use crate::node::snapshots::Meta;
use crate::requests::sessionless_dedup::SessionlessDedup;
use crate::storage::{HardState, Journal, StorageError, Stored, StoredRecord};

/// State that a node derives from its storage.
pub(crate) struct Restored {
    pub(crate) log: Log,
    pub(crate) sessionless: SessionlessDedup,
    pub(crate) wal: Wal,
}

/// The snapshot or log entry that a [`Restoration`] needs next to rebuild the node's log after a
/// restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Needed {
    /// Restoring the log needs a snapshot that covers the entry with this index and term. The
    /// on-disk log begins right after that entry.
    Snapshot(LogIndex, Term),
    /// Restoring the log needs the stored record of the entry with this index and term next.
    Entry(LogIndex, Term),
}

impl Needed {
    /// Names this missing part of the storage for the operator.
    pub(super) fn describe(self) -> String {
        match self {
            Self::Snapshot(index, _) => {
                format!("the snapshot or file of tables with the entries up to {index}")
            }
            Self::Entry(index, term) => format!("entry {index} of term {term}"),
        }
    }
}

/// A log that is being restored, from its first entry to its last.
pub(crate) struct Restoration {
    config: Arc<NodeConfig>,
    stored: Stored,
    restored: Restored,
    /// Index of the last entry of the complete log.
    last: LogIndex,
}

impl Restoration {
    /// Begins to restore the log, from the snapshot in `stored` if there is one.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] or [`StorageError::Version`] if the snapshot's metadata cannot be
    /// read.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        mut stored: Stored,
    ) -> Result<Self, StorageError> {
        let mut log = Log::new(config.membership.clone());
        let mut sessionless = SessionlessDedup::new(config.limits.plain);
        if let Some((info, meta)) = &stored.snapshot {
            let meta = Meta::of(info, Some(meta))?;
            log = meta.log_after(&config.membership);
            sessionless = meta.remembered(now, config.limits.plain);
            // The node may have received the snapshot without having heard of that term.
            if meta.known_in > stored.hard_state.term {
                guard!("restart-behind-snapshot-term");
                stored.hard_state = HardState {
                    term: meta.known_in,
                    vote: None,
                };
            }
        }
        // The entries behind the snapshot belong to the same log only if the journal has the last
        // entry of the snapshot too.
        let is_replaced = stored.log.is_replaced_by((log.last(), log.last_term()));
        guard!(
            "restart-with-replaced-journal",
            is_replaced && stored.log.last() > log.last()
        );
        let last = if is_replaced {
            log.last()
        } else {
            stored.log.last()
        };
        let log = if config.durable {
            log.with_journal(true).with_earlier(&stored.log)
        } else {
            log
        };
        let wal = Wal::new(&stored.log, stored.snapshot.as_ref().map(|(info, _)| *info));
        let restored = Restored {
            log,
            sessionless,
            wal,
        };
        Ok(Self {
            config: Arc::clone(config),
            stored,
            restored,
            last,
        })
    }

    /// The contents of the storage.
    pub(crate) fn stored(&self) -> &Stored {
        &self.stored
    }

    /// The part of the log that has been restored so far.
    pub(crate) fn log(&self) -> &Log {
        &self.restored.log
    }

    /// Whether this node knows of any other member, past or present, that it could ask for lost
    /// data.
    pub(crate) fn has_others(&self) -> bool {
        self.log()
            .membership()
            .members
            .keys()
            .any(|member| *member != self.config.me)
            || !self.stored.peers.is_empty()
    }

    /// Returns the snapshot or log entry that must be loaded next to rebuild the log, or `None` if
    /// the log is complete.
    pub(crate) fn needed(&self) -> Option<Needed> {
        let (base, base_term) = self.stored.log.base();
        let next = self.log().last() + 1;
        if base >= next {
            return Some(Needed::Snapshot(base, base_term));
        }
        self.stored
            .log
            .term_at(next)
            .filter(|_| next <= self.last)
            .map(|term| Needed::Entry(next, term))
    }

    /// Index up to which the stored log is known to be committed. It is the highest index in the
    /// log for which a state hash is stored, or 0.
    ///
    /// A hash is stored only for an entry that a quorum has executed. So the node can replay the
    /// log up to this index and compare its hashes without a leader
    /// (docs/internals/protocol/divergence.md#replicas-that-differ).
    pub(crate) fn confirmed(&self) -> LogIndex {
        self.stored
            .hashes
            .iter()
            .map(|(hash, _)| hash.index)
            .rfind(|index| *index <= self.last)
            .unwrap_or(0)
    }

    /// Restores entries from `journal` until the log is complete or the journal cannot supply the
    /// next one.
    ///
    /// # Errors
    /// [`StorageError::OpenFiles`], which says nothing about the journal. See also
    /// [`Self::append`].
    pub(crate) fn read(
        &mut self,
        now: Instant,
        journal: &mut dyn Journal,
    ) -> Result<(), StorageError> {
        self.restored
            .wal
            .measure_retained(&self.stored.log, journal);
        while let Some(Needed::Entry(index, _)) = self.needed() {
            let read = journal.read(index, read_cache::run_bytes(&self.config.limits.retention));
            if let Err(error @ StorageError::OpenFiles(_)) = read {
                return Err(error);
            }
            if self.append(now, &self.readable(index, read))? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the records in `read`, which is the result of reading the write-ahead log from
    /// `index` on. If the read has failed, logs the error and returns an empty list.
    pub(crate) fn readable(
        &self,
        index: LogIndex,
        read: Result<Vec<StoredRecord>, StorageError>,
    ) -> Vec<StoredRecord> {
        let node = self.config.me.node();
        read.inspect_err(|error| tracing::debug!(%node, index, reason = error.detail(), "an entry cannot be read"))
            .unwrap_or_default()
    }

    /// Appends `records` to the log being restored, and stops at the first record that is not the
    /// entry [needed](Self::needed) next. Returns the number of records appended.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if a record is invalid, so that no node can have written it.
    /// [`StorageError::Version`] if a record may come from a later release.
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
            // A record of another term was replaced by one that is lost.
            if record.term != term {
                guard!("restart-with-replaced-record");
                break;
            }
            let before = self.log().last_term();
            let current = self.stored.hard_state.term;
            if term < before || term > current {
                return Err(StorageError::Damaged(format!(
                    "entry {index} has term {term}, but follows one of term {before}; the node is \
                     in term {current}"
                )));
            }
            let record = LogRecord::of_stored(now, index, record.clone())
                .map_err(|error| self.explain(error))?;
            let Restored {
                log,
                sessionless,
                wal,
            } = &mut self.restored;
            if record.entry.is_request() && record.entry.request.session.is_none() {
                sessionless.ordered(now, &record.entry);
            }
            wal.append(&record);
            log.append(record);
        }
        let committed = self.confirmed().min(self.log().last());
        if self.log().may_compact(committed) && !mutated!(JournalKeptInMemory) {
            self.restored
                .log
                .compact(committed, &self.config.limits.retention);
        }
        Ok((self.log().last() + 1 - first) as usize)
    }

    /// Returns the error to report for a record that cannot be parsed. This is `damage`, unless the
    /// log has switched to a format that this program does not know: then it is a version error.
    fn explain(&self, damage: StorageError) -> StorageError {
        let [found, known] = [&self.log().settings().service, self.config.service.own()]
            .map(|it| it.format().number());
        if found > known {
            StorageError::Version {
                found: found.into(),
                known: known.into(),
            }
        } else {
            damage
        }
    }

    /// Truncates the log after the last entry that was restored from storage. This gives up all
    /// later entries, which could not be restored so far.
    pub(crate) fn truncate(&mut self) {
        self.last = self.log().last();
        self.stored.log.truncate(self.last + 1);
        self.stored.hashes.remove_from(self.last + 1);
    }

    /// Returns an empty placeholder log for the node to use until its real log is fully restored.
    /// The placeholder starts after the last committed entry restored so far. It supplies the
    /// membership and settings that the node needs to communicate.
    pub(crate) fn interim(&self) -> Restored {
        let so_far = self.log();
        let index = self
            .confirmed()
            .clamp(self.stored.snapshot_index(), so_far.last());
        let mut log = Log::after(
            (index, so_far.term_at(index).unwrap_or(0)),
            so_far.membership_at(index).clone(),
        )
        .with_settings(so_far.settings_at(index).clone());
        log.resume_from(self.stored.hard_state, index);
        let sessionless = SessionlessDedup::new(self.config.limits.plain);
        Restored {
            log,
            sessionless,
            wal: Wal::default(),
        }
    }

    /// Ends the restoration. Returns the state that has been restored so far, and the contents of
    /// the storage.
    pub(crate) fn finish(mut self) -> (Restored, Stored) {
        let confirmed = self.confirmed().min(self.log().last());
        self.restored
            .log
            .resume_from(self.stored.hard_state, confirmed);
        (self.restored, self.stored)
    }
}
