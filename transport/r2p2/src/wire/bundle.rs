//! With the *bundle* extension, the body of a request or response is a list of big-endian items:
//!
//! | Bytes | Field |
//! |---|---|
//! | 2 | rid |
//! | 2 | seq, relative to the *session* extension |
//! | 1 | reply status, or 0 for success and in requests |
//! | 2 | body length |
//! | any | body |
//!
//! The first item's rid and seq match the header's, and seqs are strictly increasing. See
//! docs/internals/protocol/bundles.md.

use std::ops::Range;

use super::{Header, ReplyStatus};

/// Maximum number of operations in a bundle.
pub const BUNDLE_MAX: u8 = 32;

/// Length of an item's header in bytes.
pub const ITEM_LEN: usize = 7;

/// One request or reply in a bundle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// The request id with which the operation was first sent.
    pub rid: u16,
    /// Sequence number, relative to the first item's.
    pub offset: u16,
    /// `None` for successful replies and for requests.
    pub status: Option<ReplyStatus>,
    /// Location of the item's body within the bundle.
    pub body: Range<usize>,
}

/// Iterator over the items of a bundle.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    body: &'a [u8],
    position: usize,
    remaining: u8,
}

impl<'a> Items<'a> {
    /// Iterates over up to `count` items without validating `body`, stopping at the first malformed
    /// one.
    #[inline]
    pub const fn new(body: &'a [u8], count: u8) -> Self {
        Self {
            body,
            position: 0,
            remaining: count,
        }
    }

    /// Validates `body` as a bundle of `count` items whose first has the request id `rid`.
    pub fn parse(body: &'a [u8], rid: u16, count: u8) -> Option<Self> {
        let items = Self::new(body, count);
        let mut rest = items.clone();
        let first = rest.next()?;
        if first.rid != rid || first.offset != 0 {
            return None;
        }

        let mut previous = first.offset;
        for item in &mut rest {
            if item.offset <= previous {
                return None;
            }
            previous = item.offset;
        }

        let is_exhausted = rest.remaining == 0 && rest.position == body.len();
        if !(2..=BUNDLE_MAX).contains(&count) || !is_exhausted {
            return None;
        }
        Some(items)
    }

    /// Returns the packet's items if it's a complete, valid bundle from an open session.
    pub fn of_packet(header: &Header, payload: &'a [u8]) -> Option<Self> {
        let count = header.extensions.bundle?;
        let session = header.extensions.session?;
        let is_operation =
            session.client != 0 && (1..u64::MAX - u64::from(u16::MAX)).contains(&session.seq);
        if !is_operation || !header.first || !header.last {
            return None;
        }
        Self::parse(payload, header.rid, count)
    }
}

impl Iterator for Items<'_> {
    type Item = Item;

    #[inline]
    fn next(&mut self) -> Option<Item> {
        let left = self.remaining.checked_sub(1)?;
        let (header, rest) = self.body[self.position..].split_first_chunk::<ITEM_LEN>()?;
        let u16_at = |offset: usize| u16::from_be_bytes([header[offset], header[offset + 1]]);
        let rid = u16_at(0);
        let offset = u16_at(2);
        let status = match header[4] {
            0 => None,
            status => Some(ReplyStatus::from_wire(status)?),
        };
        let len = usize::from(u16_at(5));
        if len > rest.len() {
            return None;
        }

        let body = self.position + ITEM_LEN..self.position + ITEM_LEN + len;
        self.position = body.end;
        self.remaining = left;
        Some(Item {
            rid,
            offset,
            status,
            body,
        })
    }
}

/// Builds the body of a bundle.
#[derive(Debug, Default)]
pub struct BundleWriter {
    body: Vec<u8>,
    count: u8,
    first_seq: u64,
    last_seq: u64,
}

impl BundleWriter {
    /// Appends an item. Returns `false` if the bundle is full or would exceed `capacity` bytes, or
    /// if `seq` is out of order or range.
    #[inline]
    pub fn push(
        &mut self,
        (rid, seq): (u16, u64),
        status: Option<ReplyStatus>,
        body: &[u8],
        capacity: usize,
    ) -> bool {
        let first_seq = if self.count == 0 { seq } else { self.first_seq };
        let can_append = self.count == 0 || self.count < BUNDLE_MAX && seq > self.last_seq;
        let Ok(offset) = u16::try_from(seq.wrapping_sub(first_seq)) else {
            return false;
        };
        let Ok(len) = u16::try_from(body.len()) else {
            return false;
        };
        if !can_append || self.body.len() + ITEM_LEN + body.len() > capacity {
            return false;
        }

        let mut header = [0; ITEM_LEN];
        header[..2].copy_from_slice(&rid.to_be_bytes());
        header[2..4].copy_from_slice(&offset.to_be_bytes());
        header[4] = status.map_or(0, |status| status as u8);
        header[5..].copy_from_slice(&len.to_be_bytes());
        self.body.extend_from_slice(&header);
        self.body.extend_from_slice(body);

        self.count += 1;
        self.first_seq = first_seq;
        self.last_seq = seq;
        true
    }

    /// Returns the number of items.
    pub const fn count(&self) -> u8 {
        self.count
    }

    /// Returns the encoded items.
    pub fn as_bytes(&self) -> &[u8] {
        &self.body
    }

    /// Removes all items, keeping the allocation.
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
    fn count_capacity_and_seqs_at_the_limit_and_one_past_it() {
        let seqs: Vec<u64> = (1..=BUNDLE_MAX.into()).collect();
        let mut full = written(&seqs);
        assert!(Items::parse(full.as_bytes(), 1, BUNDLE_MAX).is_some());
        assert!(!full.push((0, 99), None, b"", usize::MAX));
        assert_eq!(
            [17, 18].map(|capacity| written(&[5]).push((0, 6), None, b"ab", capacity)),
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
        fn damaged_bundles_never_reach_beyond_their_bytes(
            at in 0..27_usize,
            byte: u8,
            count in 0..5_u8,
        ) {
            let mut body = written(&[1, 2, 3]).as_bytes().to_vec();
            body[at] = byte;
            if let Some(items) = Items::parse(&body, 1, count) {
                let in_bounds = items.filter(|item| body.get(item.body.clone()).is_some());
                prop_assert_eq!(in_bounds.count(), usize::from(count));
            }
        }
    }
}
