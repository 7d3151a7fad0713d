//! The identification of a [snapshot](crate::snapshot), as disks and messages have it.

use crate::id::{LogIndex, Term};

/// Length of every chunk but the last, in bytes.
pub const CHUNK_LEN: usize = 8 << 10;

/// Identifies a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotInfo {
    /// Hash over the whole snapshot. It is 0 only for a [checkpoint](crate::table), which is an
    /// incremental save of the state to the node's own disk.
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
        let mut bytes = [0; Self::LEN];
        for (to, value) in bytes
            .chunks_exact_mut(8)
            .zip([self.id, self.index, self.term, self.len])
        {
            to.copy_from_slice(&value.to_be_bytes());
        }
        bytes
    }

    /// Decodes the fields. Any bytes are valid, whether or not such a snapshot exists.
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

    /// Whether this names the state that a node has saved in place in its on-disk tables
    /// ([`Store`](crate::table::Store)), instead of a separate snapshot. Such a checkpoint is in no
    /// snapshot store, and no other node can fetch it.
    pub fn is_checkpoint(&self) -> bool {
        self.id == 0
    }

    /// Number of chunks. They are numbered from 0.
    pub fn chunks(&self) -> u64 {
        chunks_of(self.len)
    }

    /// Length of chunk `number` in bytes; 0 if there is no such chunk.
    pub fn chunk_len(&self, number: u64) -> usize {
        let before = number.saturating_mul(CHUNK_LEN as u64);
        self.len.saturating_sub(before).min(CHUNK_LEN as u64) as usize
    }
}

/// Number of chunks of a stream of `len` bytes.
pub fn chunks_of(len: u64) -> u64 {
    len.div_ceil(CHUNK_LEN as u64)
}
