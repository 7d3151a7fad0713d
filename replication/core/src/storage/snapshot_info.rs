use crate::id::{LogIndex, Term};

/// Length of every chunk but the last, in bytes.
pub const CHUNK_LEN: usize = 8 << 10;

/// Identifies a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotInfo {
    /// Hash of the whole snapshot, or 0 for a [checkpoint](crate::checkpoint).
    pub id: u64,
    /// Index of the last entry in the snapshot.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// Length of the stream in bytes, including the metadata.
    pub len: u64,
}

impl SnapshotInfo {
    /// Length of an encoded [`SnapshotInfo`] in bytes.
    pub const LEN: usize = 32;

    /// Encodes the fields in network byte order.
    pub fn emit(&self) -> [u8; Self::LEN] {
        let fields = [self.id, self.index, self.term, self.len];
        let mut bytes = [0; Self::LEN];
        bytes.copy_from_slice(fields.map(u64::to_be_bytes).as_flattened());
        bytes
    }

    /// Decodes the fields without validating them.
    pub fn parse(bytes: &[u8; Self::LEN]) -> Self {
        let (words, _) = bytes.as_chunks();
        let word = |at: usize| u64::from_be_bytes(words[at]);
        Self {
            id: word(0),
            index: word(1),
            term: word(2),
            len: word(3),
        }
    }

    /// Whether this is a checkpoint in the local [`Store`](crate::checkpoint::Store), which peers
    /// can't fetch.
    pub fn is_checkpoint(&self) -> bool {
        self.id == 0
    }

    /// Number of chunks.
    pub fn chunks(&self) -> u64 {
        chunk_count(self.len)
    }

    /// Length of a chunk in bytes, or 0 if it's out of range.
    pub fn chunk_len(&self, number: u64) -> usize {
        let offset = number.saturating_mul(CHUNK_LEN as u64);
        self.len.saturating_sub(offset).min(CHUNK_LEN as u64) as usize
    }
}

/// Number of chunks in a stream of `len` bytes.
pub fn chunk_count(len: u64) -> u64 {
    len.div_ceil(CHUNK_LEN as u64)
}
