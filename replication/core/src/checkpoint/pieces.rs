//! Splits the state outside the tables (sessions, timers, the service's other fields and so on)
//! into content-addressed *pieces*.
//!
//! A checkpoint only writes the pieces that changed. Boundaries are content-defined, as in FastCDC
//! (USENIX ATC 2016), so an insertion only affects nearby pieces. Both directions stream, because
//! this state can fill much of a node's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use bytes::Bytes;
use siphasher::sip128::SipHasher13;

/// In bytes. The average is about 12 KiB.
const PIECE_LEN: std::ops::Range<usize> = 4 << 10..48 << 10;
/// A piece ends where the rolling hash has this many leading zeros.
const BOUNDARY_BITS: u32 = 13;

pub(super) type PieceHash = [u8; 16];

#[derive(Default)]
pub(super) struct PieceWriter {
    /// The previous checkpoint's pieces that haven't reappeared so far.
    unused: BTreeSet<PieceHash>,
    distinct: BTreeSet<PieceHash>,
    distinct_bytes: u64,
    hashes: Vec<PieceHash>,
    len: u64,
    new: BTreeMap<PieceHash, Bytes>,
    new_bytes: usize,
    pending_input: Vec<u8>,
}

pub(super) struct Pieces {
    /// In stream order.
    pub(super) hashes: Vec<PieceHash>,
    pub(super) len: u64,
    pub(super) distinct: u64,
    pub(super) distinct_bytes: u64,
    /// Pieces to store (`Some`) or delete (`None`).
    pub(super) changes: BTreeMap<Vec<u8>, Option<Bytes>>,
}

impl PieceWriter {
    /// `stored` lists the pieces already in the file.
    pub(super) fn new(stored: &[PieceHash]) -> Self {
        Self {
            unused: stored.iter().copied().collect(),
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let space = PIECE_LEN.end - self.pending_input.len();
            let (head, rest) = bytes.split_at(bytes.len().min(space));
            self.pending_input.extend_from_slice(head);
            bytes = rest;

            if self.pending_input.len() == PIECE_LEN.end {
                self.cut_piece();
            }
        }
    }

    pub(super) fn new_bytes(&self) -> usize {
        self.new_bytes
    }

    /// Drains the new pieces, which the caller must store.
    pub(super) fn take_new(&mut self) -> BTreeMap<Vec<u8>, Option<Bytes>> {
        self.new_bytes = 0;
        std::mem::take(&mut self.new)
            .into_iter()
            .map(|(hash, piece)| (hash.to_vec(), Some(piece)))
            .collect()
    }

    pub(super) fn finish(mut self) -> Pieces {
        while !self.pending_input.is_empty() {
            self.cut_piece();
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

    /// Cuts one piece off the buffered input, and queues it unless it is already stored.
    fn cut_piece(&mut self) {
        let len = first_piece_len(&self.pending_input);
        let piece = &self.pending_input[..len];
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
        self.pending_input.drain(..len);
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

/// Finds the first piece boundary in `bytes` with a rolling gear hash.
fn first_piece_len(bytes: &[u8]) -> usize {
    // Each byte is shifted out of the hash after this many more.
    const HASH_WINDOW: usize = 64;

    let mut hash = 0_u64;
    for (position, &byte) in bytes.iter().enumerate().skip(PIECE_LEN.start - HASH_WINDOW) {
        // Scramble the byte, in place of FastCDC's table of random numbers.
        let spread = (u64::from(byte) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let gear = (spread ^ (spread >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash << 1).wrapping_add(gear);

        if position >= PIECE_LEN.start && hash.leading_zeros() >= BOUNDARY_BITS {
            return position;
        }
    }
    bytes.len()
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

        // The insertion shifts all later bytes, and the writes are split differently.
        let mut writer = PieceWriter::new(&before.hashes);
        let changed = encode(&[&field[..1000], &[7], &field[1000..]].concat());
        for bytes in changed.chunks(1000) {
            writer.push(bytes);
        }
        assert!(writer.new_bytes() <= 2 * PIECE_LEN.end);
        let changes = writer.finish().changes;
        let deleted = changes.values().filter(|piece| piece.is_none()).count();
        assert!((1..=2).contains(&deleted) && changes.len() - deleted <= 2);
    }
}
