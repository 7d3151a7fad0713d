//! Reconstruction of a store's contents from its journal.

use std::collections::VecDeque;

use hovercraft_core::id::{LogIndex, MemberId, Term};
use hovercraft_core::storage::hashes::ConfirmedHashes;
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{HardState, PeerStorage, Persist, StorageError, Stored, StoredRecord};

/// Contents of the journal as far as it has been read.
///
/// At the start of the journal, entries may be missing between the last compacted one and the first
/// record. They were in segments that have been removed, because a later batch in the journal
/// compacts them.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// Number of the last batch of the node core.
    number: u64,
    hard_state: HardState,
    boot_ids: Vec<(MemberId, u64)>,
    peers: Vec<PeerStorage>,
    starts: Starts,
    hashes: ConfirmedHashes,
    base: (LogIndex, Term),
    /// Log index of the first record.
    first: LogIndex,
    records: VecDeque<StoredRecord>,
    has_records: bool,
}

impl Replay {
    /// Starts the next segment. With `resets_log`, earlier records are obsolete.
    pub(super) fn start_segment(&mut self, resets_log: bool) {
        if resets_log {
            self.records.clear();
        }
        self.has_records = self.has_records && !resets_log;
    }

    /// Applies the next batch. Returns the highest log index in it, or 0 without records.
    pub(super) fn apply(&mut self, batch: Persist) -> Result<LogIndex, StorageError> {
        let Persist { number, hard_state, boot_ids, peers, starts, hashes, compacted, first, records } = batch;
        self.number = self.number.max(number);
        PeerStorage::update(&mut self.peers, &peers);
        self.starts.update(&starts);
        self.hashes.update(&hashes);
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        for boot_id in boot_ids {
            if !self.boot_ids.contains(&boot_id) {
                self.boot_ids.push(boot_id);
            }
        }
        if let Some(compacted) = compacted {
            self.hashes.remove_up_to(compacted.0);
            self.compact(compacted);
        }
        let highest = if records.is_empty() { 0 } else { first + records.len() as u64 - 1 };
        for (record, index) in records.into_iter().zip(first..) {
            self.put(index, record, number)?;
        }
        Ok(highest)
    }

    /// Returns the contents after the last batch.
    pub(super) fn finish(self) -> Result<Stored, StorageError> {
        let Self { number, hard_state, boot_ids, peers, starts, hashes, base, first, records, .. } = self;
        if !records.is_empty() && first != base.0 + 1 {
            return Err(StorageError::Damaged(format!("entries {} to {} are missing", base.0 + 1, first - 1)));
        }
        Ok(Stored {
            number,
            hard_state,
            boot_ids,
            peers,
            starts,
            hashes,
            base,
            records: records.into(),
            snapshot: None,
        })
    }

    fn compact(&mut self, (index, term): (LogIndex, Term)) {
        if index <= self.base.0 {
            return;
        }
        self.base = (index, term);
        let Some(gone) = index.checked_sub(self.first).filter(|_| !self.records.is_empty()) else { return };
        let at = usize::try_from(gone).unwrap_or(usize::MAX);
        if self.records.get(at).is_some_and(|record| record.term == term) {
            self.records.drain(..=at);
            self.first = index + 1;
        } else {
            self.records.clear();
        }
    }

    fn put(&mut self, index: LogIndex, record: StoredRecord, number: u64) -> Result<(), StorageError> {
        let missing = || {
            StorageError::Damaged(format!(
                "batch {number} continues at entry {index}, but the entries before it are missing"
            ))
        };
        if index <= self.base.0 {
            return Err(missing());
        }
        if self.records.is_empty() {
            // Only the start of the journal may have a gap.
            if self.has_records && index != self.base.0 + 1 {
                return Err(missing());
            }
            self.first = index;
        }
        self.has_records = true;
        let Some(at) = index.checked_sub(self.first) else {
            // The record replaces entries in the gap, so all later records are obsolete.
            self.records.clear();
            self.first = index;
            self.records.push_back(record);
            return Ok(());
        };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        if at > self.records.len() {
            return Err(missing());
        }
        self.records.truncate(at);
        self.records.push_back(record);
        Ok(())
    }
}
