//! Reading the records that a [`Storage`](super::Storage) has
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! # Contract
//! A node keeps only the end of its log in memory. It reads older entries from its [`Journal`], to
//! execute them after a restart or to send them to a follower.
//!
//! - A record can be read from the moment its batch is safe, until the storage is given a batch
//!   that compacts it. The node relies only on committed records, which no batch replaces.
//! - Reads run beside the storage's writes, on another thread, and never make a write wait for the
//!   disk.
//! - Each read checks the checksums. It returns what was written, or an error.
//! - The memory used does not depend on the number of records, except for [`MemoryJournal`], and
//!   for a sparse index.

use std::collections::VecDeque;

use super::{ENTRY_LEN, StorageError, StoredRecord, Terms};
use crate::id::{LogIndex, Term};

/// Approximate number of bytes that one step of a scrub (a background check for damage) reads.
pub const SCRUB_STEP_BYTES: usize = 256 << 10;

/// Read access to the log entries and request bodies that a node has stored. See the [module](self)
/// for the contract.
pub trait Journal: Send {
    /// Reads the records from the index `first` on. It stops at the latest after the record with
    /// which entries and bodies reach `bytes_max` bytes. The result is empty only if the journal
    /// does not have the record `first`.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] or [`StorageError::Io`] if the record `first` cannot be read.
    /// Damage after that record only shortens the result.
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError>;

    /// Checks the next [`SCRUB_STEP_BYTES`] of the journal for damage. Returns whether that has
    /// completed a pass over the whole journal.
    ///
    /// A pass covers everything that was persisted when it began and that a restart would read,
    /// including compacted records and batches without records. The next call after its end begins
    /// a new pass.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] or [`StorageError::Io`] if a part cannot be read. That ends the
    /// pass.
    fn scrub(&mut self) -> Result<bool, StorageError>;

    /// Approximate number of bytes that the records after `index` take on the disk.
    fn size_after(&self, index: LogIndex) -> u64;
}

/// A journal in memory, with which tests compare a real one. An empty one serves a node without a
/// disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryJournal {
    terms: Terms,
    /// The stored log entries that have not been compacted, in order. They start right after the
    /// base index of `terms`.
    records: VecDeque<StoredRecord>,
}

impl MemoryJournal {
    /// Returns the Raft terms of the log entries in this journal.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Stores a record at `index`, and removes all records from there on.
    ///
    /// # Panics
    /// If the record before it is missing, or if `index` was already removed.
    pub fn put_record(&mut self, index: LogIndex, record: StoredRecord) {
        let base = self.terms.base().0;
        let last = self.terms.last();
        assert!(
            (base + 1..=last + 1).contains(&index),
            "record {index} must follow the records {base} to {last}"
        );
        self.terms.put(index, [record.term]);
        self.records.truncate((index - base - 1) as usize);
        self.records.push_back(record);
    }

    /// Removes the records from `first` on.
    pub fn truncate(&mut self, first: LogIndex) {
        self.terms.truncate(first);
        self.records
            .truncate((self.terms.last() - self.terms.base().0) as usize);
    }

    /// Removes the records up to the entry with this index and term, as [`Terms::compact`] does.
    pub fn put_compacted(&mut self, compacted: (LogIndex, Term)) {
        self.terms.compact(compacted);
        let kept = self.terms.base().0 + 1..=self.terms.last();
        self.records
            .drain(..self.records.len() - kept.clone().count());
    }
}

impl Journal for MemoryJournal {
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let Some(at) = first.checked_sub(self.terms.base().0 + 1) else {
            return Ok(Vec::new());
        };
        let mut records = Vec::new();
        let mut bytes = 0;
        for (record, index) in self
            .records
            .range(self.records.len().min(at as usize)..)
            .zip(first..)
        {
            if index > first && bytes >= bytes_max {
                break;
            }
            bytes += ENTRY_LEN + record.body.len();
            records.push(record.clone());
        }
        Ok(records)
    }

    fn scrub(&mut self) -> Result<bool, StorageError> {
        Ok(true)
    }

    fn size_after(&self, index: LogIndex) -> u64 {
        let skipped = index.saturating_sub(self.terms.base().0) as usize;
        self.records
            .iter()
            .skip(skipped)
            .map(|record| (ENTRY_LEN + record.body.len()) as u64)
            .sum()
    }
}
