//! The state of a store without its records, as its batches have changed it.
//!
//! Most batches only append entries of the last term. All others begin a new *revision*. Each
//! record states the revision and the end of the log before it, so it tells what a lost batch has
//! appended. A *summary* repeats the whole state, and so makes up for any lost batch before it.

use std::borrow::Cow;

use hovercraft_core::storage::{HardState, PeerStorage, Persist, Stored};

use super::codec::{Payload, Position};

/// Everything that a node's store holds apart from log entries, such as the term and vote. It
/// reflects all write batches applied so far. See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    stored: Stored,
    revision: u32,
}

impl Contents {
    pub(super) fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Returns the index of the last log entry, and the store's revision number. The revision
    /// counts the batches whose changes later records do not show, such as a new vote or a
    /// truncation.
    pub(super) fn position(&self) -> Position {
        Position {
            revision: self.revision,
            last: self.stored.log.last(),
        }
    }

    /// Returns the payload of the journal record for `batch`, which must be the next batch.
    pub(super) fn payload<'a>(&self, batch: &'a Persist) -> Payload<'a> {
        Payload {
            before: self.position(),
            batch: Cow::Borrowed(batch),
            log: None,
        }
    }

    /// Returns the payload of an empty record, which only states the current position.
    pub(super) fn mark(&self) -> Payload<'static> {
        let mark = Persist {
            number: self.stored.number,
            first: 1,
            ..Persist::default()
        };
        Payload {
            before: self.position(),
            batch: Cow::Owned(mark),
            log: None,
        }
    }

    /// Returns a summary: the payload of a journal record that repeats the store's whole state,
    /// except the log entries. It includes the hashes of the replicated state only if `with_hashes`
    /// is set, because they are many, and losing some does no harm.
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
        let batch = Persist {
            number: *number,
            hard_state: Some(HardState {
                vote: hard_state.vote.filter(|_| !mutated!(SegmentWithoutVote)),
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

    /// Whether `batch` begins a new *revision* of the journal: if it is lost, later records do not
    /// show what it changed. Examples are a new vote and a truncation. Appending entries of the
    /// log's last term begins none, nor do repairs or updates of `hashes` and `peers`.
    fn is_revision(&self, batch: &Persist) -> bool {
        let Stored {
            hard_state,
            boot_ids,
            log,
            ..
        } = &self.stored;
        let is_other_log = |term| term != log.last_term() || batch.first != log.last() + 1;
        batch.hard_state.is_some_and(|new| new != *hard_state)
            || batch.compacted.is_some()
            || batch.is_truncation()
            || !batch.starts.is_empty()
            || batch
                .boot_ids
                .iter()
                .any(|boot_id| !boot_ids.contains(boot_id))
            || !batch.is_repair
                && batch
                    .records
                    .last()
                    .is_some_and(|record| is_other_log(record.term))
    }

    /// Applies a batch. Its records must continue or replace the end of the log.
    pub(super) fn apply(&mut self, batch: &Persist) {
        let before = r2p2::verify::is_on().then(|| (self.position(), self.unstated()));
        self.revision = self.revision.wrapping_add(self.is_revision(batch).into());
        self.apply_without_log(batch);
        if let Some(compacted) = batch.compacted {
            self.stored.log.compact(compacted);
        }
        // A quorum may confirm the hash of an entry after its compaction.
        self.stored.hashes.remove_up_to(self.stored.log.base().0);
        if batch.is_truncation() {
            self.stored.log.truncate(batch.first);
            self.stored.hashes.remove_from(batch.first);
        } else if !batch.is_repair && !batch.records.is_empty() {
            // Confirmed entries are only replaced by a damaged node that continues alone.
            self.stored.hashes.remove_from(batch.first);
            self.stored
                .log
                .put(batch.first, batch.records.iter().map(|record| record.term));
        }
        if let Some((Position { revision, last }, unstated)) = before {
            let appends = self.stored.log.last() >= last && self.unstated() == unstated;
            verify!(
                appends || self.revision != revision,
                "a batch that does more than append begins a revision"
            );
        }
    }

    /// Returns the parts of the store's state that are not repeated in every write-ahead log
    /// record, such as the term and vote. If they are lost, they can only be recovered from a
    /// record that summarizes the whole state.
    fn unstated(&self) -> impl PartialEq + use<> {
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

    /// Applies the parts of a journal batch that do not depend on earlier batches, such as the Raft
    /// hard state. It leaves the log entries unchanged.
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

    /// Replaces the store's state by that in the journal record `payload`, if the record is a
    /// summary of the whole state. Otherwise returns `false` and changes nothing.
    pub(super) fn adopt(&mut self, payload: &Payload<'_>) -> bool {
        let Some(log) = &payload.log else {
            return false;
        };
        (self.stored.boot_ids, self.stored.peers) = (Vec::new(), Vec::new());
        self.apply_without_log(&payload.batch);
        self.stored.hashes.remove_up_to(log.base().0);
        (self.stored.log, self.revision) = (log.clone(), payload.before.revision);
        true
    }

    /// Bridges a gap of lost journal writes by extending the log to `position`, which comes from
    /// the first intact record after the gap. This works only if the lost writes did nothing but
    /// append entries of the last term. Otherwise it returns `false` and changes nothing.
    pub(super) fn skip_to(&mut self, position: Position) -> bool {
        let is_same = position.revision == self.revision;
        if is_same && !mutated!(LostEntriesForgotten) {
            guard!("wal-lost-entries", position.last > self.stored.log.last());
            self.stored
                .log
                .extend_to(position.last, self.stored.log.last_term());
        }
        is_same
    }
}
