//! The header of an Append, which is the part that the aggregator reads.

use super::{MessageError, Reader, Writer};
use crate::id::{LogIndex, Term};

/// Length of an Append after the envelope and without its entries, in bytes.
pub const APPEND_LEN: usize = 6 * 8 + 4;

/// Fields of an Append before its entries (docs/internals/protocol/normal-case.md#append).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppendHead {
    /// Index of the entry before the first one in this message.
    pub prev: LogIndex,
    /// Term of the entry at `prev`.
    pub prev_term: Term,
    /// Commit index of the leader.
    pub commit: LogIndex,
    /// Highest index that the leader itself has persisted as its durability setting demands.
    pub persisted: LogIndex,
    /// Id that the aggregator (the process that merges acknowledgements) assigned when the leader
    /// activated it. If the id is 0, followers send their acknowledgements to the leader instead of
    /// the aggregator.
    pub arm: u64,
    /// Term of all entries in this message.
    pub entries_term: Term,
    /// Number of entries in this message.
    pub count: u32,
}

impl AppendHead {
    /// Returns the index of the last entry, or `prev` without entries.
    pub const fn last(&self) -> LogIndex {
        self.prev + self.count as u64
    }

    /// Writes the fields. The caller writes the entries after them.
    pub fn emit(&self, to: &mut Writer) {
        for number in [
            self.prev,
            self.prev_term,
            self.commit,
            self.persisted,
            self.arm,
            self.entries_term,
        ] {
            to.u64(number);
        }
        to.u32(self.count);
    }

    /// Parses the fields up to the first entry.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let head = Self {
            prev: from.number()?,
            prev_term: from.number()?,
            commit: from.number()?,
            persisted: from.number()?,
            arm: from.u64()?,
            entries_term: from.number()?,
            count: from.u32()?,
        };
        // Otherwise the `raft` crate would treat an index outside the log as matching
        // (docs/internals/protocol/raft-crate.md).
        if (head.prev == 0) != (head.prev_term == 0) {
            return Err(MessageError::BadValue("previous term"));
        }
        if head.entries_term < head.prev_term || (head.count > 0 && head.entries_term == 0) {
            return Err(MessageError::BadValue("entries' term"));
        }
        Ok(head)
    }
}
