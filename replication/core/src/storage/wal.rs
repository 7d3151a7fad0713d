//! Read access to the records in a [`Storage`](super::Storage).
//!
//! # Contract
//!
//! - A record is readable from when its batch is persisted until a batch that compacts it is
//!   written. The node only relies on committed records, which are never replaced.
//! - Reads run on another thread and never make a write wait for the disk.
//! - Reads verify checksums, so they return either what was written or an error.
//! - Memory use is independent of the number of records, apart from a sparse index (and
//!   [`MemoryWal`]).

use std::collections::VecDeque;

use super::{ENTRY_LEN, StorageError, StoredRecord, Terms};
use crate::id::{LogIndex, Term};

/// Approximate number of bytes that one scrub step reads.
pub const SCRUB_STEP_BYTES: usize = 256 << 10;

/// Reads stored entries and bodies under the [module's contract](self).
pub trait Wal: Send {
    /// Reads records from `first` until they reach `bytes_max` bytes, or possibly fewer. The result
    /// is empty only if there is no record at `first`. Fails if that record is unreadable; later
    /// damage only shortens the result.
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError>;

    /// Checks the next [`SCRUB_STEP_BYTES`] for damage, and returns whether that completed a pass.
    ///
    /// A pass covers everything persisted at its start that a restart would read, including
    /// compacted records and batches without records. An error ends the pass.
    fn scrub(&mut self) -> Result<bool, StorageError>;

    /// Approximate disk space used by the records after `index`, in bytes.
    fn size_after(&self, index: LogIndex) -> u64;
}

/// An in-memory [`Wal`], used as a model in tests and, empty, by diskless nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryWal {
    terms: Terms,
    records: VecDeque<StoredRecord>,
}

impl MemoryWal {
    /// The records' terms.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Stores a record at `index`, replacing everything from there on. Panics on a gap or a
    /// compacted index.
    pub fn put_record(&mut self, index: LogIndex, record: StoredRecord) {
        let (base, _) = self.terms.base();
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
        self.records.truncate(self.retained_len());
    }

    /// Removes records as described for [`Terms::compact`].
    pub fn put_compacted(&mut self, compacted: (LogIndex, Term)) {
        self.terms.compact(compacted);
        self.records
            .drain(..self.records.len() - self.retained_len());
    }

    fn retained_len(&self) -> usize {
        let (base, _) = self.terms.base();
        (self.terms.last() - base) as usize
    }
}

impl Wal for MemoryWal {
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let (base, _) = self.terms.base();
        let Some(skipped) = first.checked_sub(base + 1) else {
            return Ok(Vec::new());
        };

        let mut records = Vec::new();
        let mut bytes = 0;
        for record in self.records.iter().skip(skipped as usize) {
            if !records.is_empty() && bytes >= bytes_max {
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
