//! The state outside the tables, as a checkpoint stores it: in *pieces*.
//!
//! That state has the sessions, replies, timers, events, idempotency keys and the service's other
//! fields. Each piece is stored under its hash, so a checkpoint writes only those that have
//! changed. The contents decide where a piece ends, as in FastCDC (USENIX ATC 2016), so an
//! insertion changes only the pieces around it. Both directions stream, because the state can take
//! much of a node's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use bytes::Bytes;
use siphasher::sip128::SipHasher13;

/// Minimum and maximum size of a piece in bytes. The average is about 12 KiB.
const PIECE_LEN: std::ops::Range<usize> = 4 << 10..48 << 10;
/// Number of leading zero bits in the rolling hash that mark the end of a piece.
const BOUNDARY_BITS: u32 = 13;

pub(super) type PieceHash = [u8; 16];

/// Cuts the bytes that are written to it into pieces, and keeps those that the file does not have.
#[derive(Default)]
pub(super) struct PieceWriter {
    /// The pieces of the previous checkpoint that have not occurred again yet.
    unused: BTreeSet<PieceHash>,
    distinct: BTreeSet<PieceHash>,
    distinct_bytes: u64,
    hashes: Vec<PieceHash>,
    len: u64,
    /// The pieces that are yet to be stored.
    new: BTreeMap<PieceHash, Bytes>,
    new_bytes: usize,
    uncut: Vec<u8>,
}

/// The result of a [`PieceWriter`].
pub(super) struct Pieces {
    /// The hashes of all pieces, in the order of the state.
    pub(super) hashes: Vec<PieceHash>,
    /// Length of the state in bytes.
    pub(super) len: u64,
    /// Number and total length of the distinct pieces.
    pub(super) distinct: u64,
    pub(super) distinct_bytes: u64,
    /// The pieces to store, and those to delete.
    pub(super) changes: BTreeMap<Vec<u8>, Option<Bytes>>,
}

impl PieceWriter {
    /// Creates a writer for a file that has the pieces `stored`.
    pub(super) fn new(stored: &[PieceHash]) -> Self {
        Self {
            unused: stored.iter().copied().collect(),
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (head, rest) = bytes.split_at(bytes.len().min(PIECE_LEN.end - self.uncut.len()));
            self.uncut.extend_from_slice(head);
            bytes = rest;
            if self.uncut.len() == PIECE_LEN.end {
                self.cut();
            }
        }
    }

    /// Size of the pieces that are yet to be stored.
    pub(super) fn new_bytes(&self) -> usize {
        self.new_bytes
    }

    /// Returns the new pieces so far as changes of their table. The caller must store them.
    pub(super) fn take_new(&mut self) -> BTreeMap<Vec<u8>, Option<Bytes>> {
        self.new_bytes = 0;
        std::mem::take(&mut self.new)
            .into_iter()
            .map(|(hash, piece)| (hash.to_vec(), Some(piece)))
            .collect()
    }

    pub(super) fn finish(mut self) -> Pieces {
        while !self.uncut.is_empty() {
            self.cut();
        }

        let mut changes = self.take_new();
        changes.extend(self.unused.iter().map(|hash| (hash.to_vec(), None)));
        Pieces {
            hashes: self.hashes,
            len: self.len,
            distinct: self.distinct.len() as u64,
            distinct_bytes: self.distinct_bytes,
            changes,
        }
    }

    fn cut(&mut self) {
        let len = first_piece_len(&self.uncut);
        let piece = &self.uncut[..len];
        let hash = SipHasher13::new().hash(piece).as_bytes();
        self.hashes.push(hash);
        self.len += len as u64;

        if self.distinct.insert(hash) {
            self.distinct_bytes += len as u64;
            if !self.unused.remove(&hash) {
                self.new.insert(hash, Bytes::copy_from_slice(piece));
                self.new_bytes += len;
            }
        }
        self.uncut.drain(..len);
    }
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Within the bounds of [`PIECE_LEN`], the end of a piece depends only on the 64 bytes before it.
fn first_piece_len(bytes: &[u8]) -> usize {
    let mut hash = 0_u64;
    let end = (PIECE_LEN.start - 64..bytes.len()).find(|at| {
        let spread = (u64::from(bytes[*at]) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash =
            (hash << 1).wrapping_add((spread ^ spread >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9));
        *at >= PIECE_LEN.start && hash.leading_zeros() >= BOUNDARY_BITS
    });
    end.unwrap_or(bytes.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::encode;

    #[test]
    fn an_insertion_keeps_only_the_pieces_around_it_in_memory() {
        let field = Vec::from_iter((0..200_000_u64).map(|n| n * n));
        let mut writer = PieceWriter::default();
        writer.push(&encode(&field));
        let before = writer.finish();
        assert!(before.hashes.len() > 50 && before.changes.len() == before.hashes.len());

        // The insertion moves all later bytes, and they arrive in other portions.
        let mut writer = PieceWriter::new(&before.hashes);
        encode(&[&field[..1000], &[7], &field[1000..]].concat())
            .chunks(1000)
            .for_each(|bytes| writer.push(bytes));
        assert!(writer.new_bytes() <= 2 * PIECE_LEN.end);
        let changes = writer.finish().changes;
        let deleted = changes.values().filter(|piece| piece.is_none()).count();
        assert!((1..=2).contains(&deleted) && changes.len() - deleted <= 2);
    }
}
