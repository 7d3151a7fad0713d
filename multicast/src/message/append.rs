use super::{MessageError, Reader, Writer};
use crate::id::{LogIndex, Term};

/// Encoded length of an [`AppendHead`], in bytes.
pub const APPEND_LEN: usize = 6 * 8 + 4;

/// The fields of an Append that precede its entries. See
/// docs/internals/protocol/normal-case.md#append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppendHead {
    /// Index of the entry preceding this message's first.
    pub prev: LogIndex,
    /// Term of the entry at `prev`.
    pub prev_term: Term,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// The highest index that the leader has persisted.
    pub persisted: LogIndex,
    /// The arm id, which directs acknowledgements to the aggregator. If 0, they go to the leader.
    pub arm: u64,
    /// Term of all entries in this message.
    pub entries_term: Term,
    /// Number of entries in this message.
    pub count: u32,
}

impl AppendHead {
    /// Returns the last entry's index, or `prev` if there are none.
    pub const fn last(&self) -> LogIndex {
        self.prev + self.count as u64
    }

    /// Writes the fields. The caller writes the entries after them.
    pub fn emit(&self, writer: &mut Writer) {
        for number in [
            self.prev,
            self.prev_term,
            self.commit,
            self.persisted,
            self.arm,
            self.entries_term,
        ] {
            writer.u64(number);
        }
        writer.u32(self.count);
    }

    /// Parses the fields up to the first entry.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, MessageError> {
        let head = Self {
            prev: reader.term_or_index()?,
            prev_term: reader.term_or_index()?,
            commit: reader.term_or_index()?,
            persisted: reader.term_or_index()?,
            arm: reader.u64()?,
            entries_term: reader.term_or_index()?,
            count: reader.u32()?,
        };

        // Only index 0 has term 0. Without this check, the `raft` crate would treat an index
        // outside the log as matching. See docs/internals/protocol/raft-crate.md.
        if (head.prev == 0) != (head.prev_term == 0) {
            return Err(MessageError::BadValue("previous term"));
        }
        if head.entries_term < head.prev_term || (head.count > 0 && head.entries_term == 0) {
            return Err(MessageError::BadValue("entries' term"));
        }
        Ok(head)
    }
}
