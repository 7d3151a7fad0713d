use bytes::{Buf, Bytes};

use crate::id::Term;

/// Encoded size of an entry in bytes, excluding its body.
pub const ENTRY_LEN: usize = 85;

/// Maximum size of a request or reply, in bytes.
pub const MESSAGE_LEN_MAX: usize = 16 << 20;

/// A log entry with its body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredRecord {
    /// Term in which the entry was proposed.
    pub term: Term,
    /// The encoded entry; see [`crate::log::entry::Entry::parse`].
    pub entry: [u8; ENTRY_LEN],
    /// The body, which may be empty.
    pub body: Bytes,
}

impl StoredRecord {
    /// Length of the encoded record without its body.
    pub const HEAD_LEN: usize = 8 + ENTRY_LEN + 4;

    /// Maximum length of an encoded record.
    pub const LEN_MAX: usize = Self::HEAD_LEN + MESSAGE_LEN_MAX;

    /// Encodes the term, entry and body length, big-endian.
    pub fn head(&self) -> [u8; Self::HEAD_LEN] {
        let mut head = [0; Self::HEAD_LEN];
        head[..8].copy_from_slice(&self.term.to_be_bytes());
        head[8..8 + ENTRY_LEN].copy_from_slice(&self.entry);
        head[8 + ENTRY_LEN..].copy_from_slice(&(self.body.len() as u32).to_be_bytes());
        head
    }

    /// Appends the encoded record from `offset` on to `piece`, until `piece` is `len_max` bytes
    /// long.
    pub(crate) fn write_piece(&self, mut offset: usize, len_max: usize, piece: &mut Vec<u8>) {
        for part in [&self.head()[..], &self.body] {
            let unsent = part.get(offset..).unwrap_or_default();
            let len = unsent.len().min(len_max - piece.len());
            piece.extend_from_slice(&unsent[..len]);
            offset = offset.saturating_sub(part.len());
        }
    }

    /// Consumes a [head](Self::head) and its body, or nothing if they are incomplete.
    pub fn parse(from: &mut impl Buf) -> Option<Self> {
        let mut head = from.chunk().get(..Self::HEAD_LEN)?;
        let term = head.get_u64();
        let mut entry = [0; ENTRY_LEN];
        head.copy_to_slice(&mut entry);
        let body_len = head.get_u32() as usize;
        if from.remaining() - Self::HEAD_LEN < body_len {
            return None;
        }

        from.advance(Self::HEAD_LEN);
        Some(Self {
            term,
            entry,
            body: from.copy_to_bytes(body_len),
        })
    }
}
