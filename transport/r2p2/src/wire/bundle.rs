//! Bundles: several operations of one session in one packet (docs/internals/protocol/bundles.md).
//!
//! The body of a request or a response with the extension *bundle* is a list of items. Numbers are
//! in network byte order.
//!
//! | bytes | field |
//! |---|---|
//! | 2 | rid of the operation |
//! | 2 | its seq, less the seq in the extension *session* |
//! | 1 | status of its reply; 0 for a success, and in a request |
//! | 2 | length of its body |
//! | any | its body |
//!
//! The first item has the rid and the seq of the header, and the seqs rise.

use std::ops::Range;

use super::{Header, ReplyStatus};

/// Maximum number of operations in a bundle, a single packet that carries several operations of one
/// client session.
pub const BUNDLE_MAX: u8 = 32;

/// Length in bytes of the header that precedes each operation's body in a packet with several
/// operations.
pub const ITEM_LEN: usize = 7;

/// One operation's request or reply within a bundle, which is a packet that carries several
/// operations of one client session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// R2P2 request id of the request in which the operation was first sent.
    pub rid: u16,
    /// This operation's sequence number, relative to that of the first operation in the same
    /// packet.
    pub offset: u16,
    /// The status that this operation's reply carries. `None` for a plain success, and if the item
    /// is a request.
    pub status: Option<ReplyStatus>,
    /// Byte range of this operation's request or reply within the packet body, which several
    /// operations share.
    pub body: Range<usize>,
}

/// Iterator over a bundle, a packet that batches several operations or their replies. It yields one
/// item per operation.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    body: &'a [u8],
    at: usize,
    left: u8,
}

impl<'a> Items<'a> {
    /// Returns an iterator over the first `count` items in `body`, which packs several operations
    /// or replies into one packet. The body is not validated, but malformed input cannot cause a
    /// panic: the iterator ends before the first incomplete item.
    #[inline]
    pub const fn new(body: &'a [u8], count: u8) -> Self {
        Self {
            body,
            at: 0,
            left: count,
        }
    }

    /// Parses `body` as a bundle (several operations in one packet) of `count` items, the first of
    /// which must have the request id `rid`. Returns `None` if the bundle is invalid. No input
    /// causes a panic.
    pub fn parse(body: &'a [u8], rid: u16, count: u8) -> Option<Self> {
        let items = Self::new(body, count);
        let mut rest = items.clone();
        let mut last = rest
            .next()
            .filter(|first| (first.rid, first.offset) == (rid, 0))?
            .offset;
        for item in &mut rest {
            last = Some(item.offset).filter(|offset| *offset > last)?;
        }
        ((2..=BUNDLE_MAX).contains(&count) && rest.left == 0 && rest.at == body.len())
            .then_some(items)
    }

    /// Returns the items of a bundle, a packet that batches several operations or their replies.
    /// `None` unless the packet is a complete, valid bundle of an open session.
    pub fn of_packet(header: &Header, payload: &'a [u8]) -> Option<Self> {
        let count = header.extensions.bundle?;
        let session = header.extensions.session?;
        let is_operation =
            session.client != 0 && (1..u64::MAX - u64::from(u16::MAX)).contains(&session.seq);
        Self::parse(payload, header.rid, count)
            .filter(|_| is_operation && header.first && header.last)
    }
}

impl Iterator for Items<'_> {
    type Item = Item;

    #[inline]
    fn next(&mut self) -> Option<Item> {
        let left = self.left.checked_sub(1)?;
        let (&[a, b, c, d, status, e, f], rest) = self.body[self.at..].split_first_chunk()?;
        let len = rest.get(..u16::from_be_bytes([e, f]).into())?.len();
        let status = if status == 0 {
            None
        } else {
            Some(ReplyStatus::from_wire(status)?)
        };
        let body = self.at + ITEM_LEN..self.at + ITEM_LEN + len;
        (self.at, self.left) = (body.end, left);
        Some(Item {
            rid: u16::from_be_bytes([a, b]),
            offset: u16::from_be_bytes([c, d]),
            status,
            body,
        })
    }
}

/// Builds the body of a bundle: a packet that carries the requests or replies of several operations
/// of one session.
#[derive(Debug, Default)]
pub struct BundleWriter {
    body: Vec<u8>,
    count: u8,
    /// The sequence numbers of the first and the last item.
    seqs: (u64, u64),
}

impl BundleWriter {
    /// Appends one operation's request or reply to the bundle, a packet body with several
    /// operations. Returns `false` and adds nothing if the bundle would exceed `room` bytes, or has
    /// the maximum number of items. It also does so if `seq` is not above the previous item's, or
    /// is too far above the first item's.
    #[inline]
    pub fn push(
        &mut self,
        (rid, seq): (u16, u64),
        status: Option<ReplyStatus>,
        body: &[u8],
        room: usize,
    ) -> bool {
        let first = if self.count == 0 { seq } else { self.seqs.0 };
        let follows = self.count == 0 || self.count < BUNDLE_MAX && seq > self.seqs.1;
        let (Ok(offset), Ok(len)) = (
            u16::try_from(seq.wrapping_sub(first)),
            u16::try_from(body.len()),
        ) else {
            return false;
        };
        if !follows || self.body.len() + ITEM_LEN + body.len() > room {
            return false;
        }
        let [a, b] = rid.to_be_bytes();
        let [c, d] = offset.to_be_bytes();
        let [e, f] = len.to_be_bytes();
        self.body
            .extend_from_slice(&[a, b, c, d, status.map_or(0, |status| status as u8), e, f]);
        self.body.extend_from_slice(body);
        (self.count, self.seqs) = (self.count + 1, (first, seq));
        true
    }

    /// Returns the number of items.
    pub const fn count(&self) -> u8 {
        self.count
    }

    /// Returns the packet body written so far: the encoded operations or replies that share this
    /// packet.
    pub fn as_bytes(&self) -> &[u8] {
        &self.body
    }

    /// Removes all items, and keeps the memory.
    pub fn clear(&mut self) {
        self.body.clear();
        self.count = 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(seqs: &[u64]) -> BundleWriter {
        let mut writer = BundleWriter::default();
        for &seq in seqs {
            assert!(
                writer.push((seq as u16, seq), None, b"ab", usize::MAX),
                "{seq}"
            );
        }
        writer
    }

    #[test]
    fn items_keep_their_names_and_bodies() {
        let mut writer = written(&[7]);
        assert!(writer.push((1, 9), Some(ReplyStatus::Refused), b"", usize::MAX));
        let items: Vec<Item> = Items::parse(writer.as_bytes(), 7, 2).unwrap().collect();
        let second = Item {
            rid: 1,
            offset: 2,
            status: Some(ReplyStatus::Refused),
            body: 16..16,
        };
        assert_eq!(
            items,
            [
                Item {
                    rid: 7,
                    offset: 0,
                    status: None,
                    body: 7..9
                },
                second
            ]
        );
    }

    #[test]
    fn count_room_and_seqs_at_the_limit_and_one_past_it() {
        let seqs: Vec<u64> = (1..=BUNDLE_MAX.into()).collect();
        let mut full = written(&seqs);
        assert!(Items::parse(full.as_bytes(), 1, BUNDLE_MAX).is_some());
        assert!(!full.push((0, 99), None, b"", usize::MAX));
        assert_eq!(
            [17, 18].map(|room| written(&[5]).push((0, 6), None, b"ab", room)),
            [false, true]
        );
        let follows = |seq| written(&[5]).push((0, seq), None, b"", usize::MAX);
        assert_eq!(
            [4, 5, 6, 65_540, 65_541].map(follows),
            [false, false, true, true, false]
        );
    }

    #[test]
    fn a_bundle_has_exactly_the_stated_items_in_rising_order() {
        let good = written(&[1, 2, 3]).as_bytes().to_vec();
        assert_eq!(
            [1, 2, 3, 4].map(|count| Items::parse(&good, 1, count).is_some()),
            [false, false, true, false]
        );
        assert!(Items::parse(written(&[1]).as_bytes(), 1, 1).is_none());
        assert!(
            Items::parse(&good, 2, 3).is_none()
                && Items::parse(&good[..good.len() - 1], 1, 3).is_none()
        );
        let mut repeated = good;
        repeated[2 * 9 + 3] = 1;
        assert!(Items::parse(&repeated, 1, 3).is_none());
    }

    proptest! {
        #[test]
        fn damaged_bundles_never_reach_beyond_their_bytes(at in 0..27_usize, byte: u8, count in 0..5_u8) {
            let mut body = written(&[1, 2, 3]).as_bytes().to_vec();
            body[at] = byte;
            if let Some(items) = Items::parse(&body, 1, count) {
                prop_assert_eq!(items.filter(|item| body.get(item.body.clone()).is_some()).count(), usize::from(count));
            }
        }
    }
}
