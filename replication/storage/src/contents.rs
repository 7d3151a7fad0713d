//! A store's state apart from the log entries themselves.
//!
//! This state, which includes the term and vote, must be recoverable even if a batch in the WAL is
//! corrupt. Most batches only append entries of the last term. A batch that changes anything else
//! starts a new *revision* of the state.
//!
//! Each WAL record notes the revision and last log index from before its batch. If a batch is lost
//! but the revision is unchanged, the next record thus shows which entries it appended. Any other
//! loss can be made up for only by a later *summary*, which restates the whole state.

use std::borrow::Cow;

use hovercraft_core::storage::{HardState, PeerStorage, Persist, Stored};

use super::codec::{Payload, Position};

#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    stored: Stored,
    revision: u32,
}

impl Contents {
    pub(super) fn stored(&self) -> &Stored {
        &self.stored
    }

    pub(super) fn position(&self) -> Position {
        Position {
            revision: self.revision,
            last: self.stored.log.last(),
        }
    }

    pub(super) fn payload<'a>(&self, batch: &'a Persist) -> Payload<'a> {
        Payload {
            before: self.position(),
            batch: Cow::Borrowed(batch),
            log: None,
        }
    }

    /// An empty record that only carries the current position.
    pub(super) fn position_marker(&self) -> Payload<'static> {
        let empty_batch = Persist {
            number: self.stored.number,
            first: 1,
            ..Persist::default()
        };
        Payload {
            before: self.position(),
            batch: Cow::Owned(empty_batch),
            log: None,
        }
    }

    /// Restates the whole state. Hashes are optional because there are many, and losing some is
    /// harmless.
    pub(super) fn summary(&self, with_hashes: bool) -> Payload<'static> {
        let Stored {
            number,
            hard_state,
            boot_ids,
            peers,
            starts,
            hashes,
            log,
            ..
        } = &self.stored;

        let vote = match hard_state.vote {
            Some(vote) if !mutated!(SegmentWithoutVote) => Some(vote),
            _ => None,
        };
        let batch = Persist {
            number: *number,
            hard_state: Some(HardState {
                vote,
                ..*hard_state
            }),
            boot_ids: boot_ids.clone(),
            peers: peers.clone(),
            starts: starts.clone(),
            hashes: if with_hashes {
                hashes.clone()
            } else {
                Default::default()
            },
            first: 1,
            ..Persist::default()
        };
        Payload {
            before: self.position(),
            batch: Cow::Owned(batch),
            log: Some(log.clone()),
        }
    }

    /// Whether `batch` changes more than later records could reveal if it were lost. Repairs and
    /// updates to `hashes` or `peers` don't count.
    fn starts_revision(&self, batch: &Persist) -> bool {
        let Stored {
            hard_state,
            boot_ids,
            log,
            ..
        } = &self.stored;
        // `skip_to` gives lost entries the log's last term, so a batch with any other term, or one
        // that overwrites entries, must not pass for an append.
        let is_plain_append = |term| term == log.last_term() && batch.first == log.last() + 1;
        let adds_boot_id = || batch.boot_ids.iter().any(|id| !boot_ids.contains(id));
        let changes_term_or_overwrites = || {
            let last_record = batch.records.last();
            !batch.is_repair && last_record.is_some_and(|record| !is_plain_append(record.term))
        };

        batch.hard_state.is_some_and(|new| new != *hard_state)
            || batch.compacted.is_some()
            || batch.is_truncation()
            || !batch.starts.is_empty()
            || adds_boot_id()
            || changes_term_or_overwrites()
    }

    /// Applies `batch`, whose records must continue or replace the end of the log.
    pub(super) fn apply(&mut self, batch: &Persist) {
        let before = if r2p2::verify::is_on() {
            Some((self.position(), self.summary_only_state()))
        } else {
            None
        };

        if self.starts_revision(batch) {
            self.revision = self.revision.wrapping_add(1);
        }
        self.apply_without_log(batch);
        if let Some(compacted) = batch.compacted {
            self.stored.log.compact(compacted);
        }
        // A quorum may confirm an entry's hash after it was compacted.
        self.stored.hashes.remove_up_to(self.stored.log.base().0);

        if batch.is_truncation() {
            self.stored.log.truncate(batch.first);
            self.stored.hashes.remove_from(batch.first);
        } else if !batch.is_repair && !batch.records.is_empty() {
            // Confirmed entries are replaced only when a damaged node continues on its own.
            self.stored.hashes.remove_from(batch.first);
            self.stored
                .log
                .put(batch.first, batch.records.iter().map(|record| record.term));
        }

        if let Some((Position { revision, last }, summary_only_state)) = before {
            let only_appended =
                self.stored.log.last() >= last && self.summary_only_state() == summary_only_state;
            verify!(
                only_appended || self.revision != revision,
                "a batch that does more than append begins a revision"
            );
        }
    }

    /// The state that ordinary records don't repeat, so that only a summary can recover it.
    fn summary_only_state(&self) -> impl PartialEq + use<> {
        let Stored {
            hard_state,
            boot_ids,
            starts,
            log,
            ..
        } = &self.stored;
        (
            *hard_state,
            boot_ids.len(),
            starts.iter().last(),
            log.base(),
            log.last_term(),
        )
    }

    pub(super) fn apply_without_log(&mut self, batch: &Persist) {
        let stored = &mut self.stored;
        stored.number = stored.number.max(batch.number);
        stored.hard_state = batch.hard_state.unwrap_or(stored.hard_state);
        PeerStorage::update(&mut stored.peers, &batch.peers);
        stored.starts.update(&batch.starts);
        stored.hashes.update(&batch.hashes);
        for boot_id in &batch.boot_ids {
            if !stored.boot_ids.contains(boot_id) {
                stored.boot_ids.push(*boot_id);
            }
        }
    }

    /// Returns whether `payload` was a summary.
    pub(super) fn adopt_summary(&mut self, payload: &Payload<'_>) -> bool {
        let Some(log) = &payload.log else {
            return false;
        };

        // `apply_without_log` merges, but a summary's lists are complete.
        self.stored.boot_ids = Vec::new();
        self.stored.peers = Vec::new();
        self.apply_without_log(&payload.batch);
        self.stored.hashes.remove_up_to(log.base().0);
        self.stored.log = log.clone();
        self.revision = payload.before.revision;
        true
    }

    /// Bridges lost batches by extending the log to `position`, taken from the next intact record.
    /// Returns `false` if they did more than append.
    pub(super) fn skip_to(&mut self, position: Position) -> bool {
        if position.revision != self.revision {
            return false;
        }

        // The node may have acknowledged these entries. It has to know that it once had them, so
        // that it fetches them again instead of voting with a shorter log.
        if !mutated!(LostEntriesForgotten) {
            guard!("wal-lost-entries", position.last > self.stored.log.last());
            self.stored
                .log
                .extend_to(position.last, self.stored.log.last_term());
        }
        true
    }
}
