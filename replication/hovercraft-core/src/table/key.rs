//! [`Key`]: a key in memory that compares fast.

/// Number of a key's first bytes that it keeps as numbers.
const HEAD_LEN: usize = 16;

/// Bytes in their usual order, with their beginning as numbers.
///
/// The numbers decide most comparisons, so a search reads only the nodes of its tree. PostgreSQL
/// calls this an abbreviated key. A key of up to 16 bytes needs no allocation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    /// The first bytes, padded with zeros.
    head: (u64, u64),
    head_len: u8,
    tail: Box<[u8]>,
}

impl Key {
    #[inline]
    pub(super) fn new(bytes: &[u8]) -> Self {
        let (head, tail) = bytes.split_at(bytes.len().min(HEAD_LEN));
        let mut padded = [0; HEAD_LEN];
        padded[..head.len()].copy_from_slice(head);
        let number = u128::from_be_bytes(padded);
        Self { head: ((number >> 64) as u64, number as u64), head_len: head.len() as u8, tail: tail.into() }
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let head = [self.head.0, self.head.1].map(u64::to_be_bytes);
        [&head.as_flattened()[..self.head_len.into()], &self.tail].concat()
    }
}
