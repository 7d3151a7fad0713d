//! [`Key`]: a key of the map that compares fast.

use std::cmp::Ordering;

use bytes::Bytes;

/// Number of a key's first bytes that its abbreviation has.
const ABBREVIATED: usize = size_of::<u128>();

/// Bytes in their usual order, with their beginning as a number.
///
/// The number decides most comparisons, so a search reads only the nodes of its tree. PostgreSQL
/// calls this an abbreviated key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Key {
    abbreviation: u128,
    bytes: Bytes,
}

impl Key {
    #[inline]
    pub(super) fn new(bytes: Bytes) -> Self {
        let abbreviation = bytes.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; ABBREVIATED];
            padded[..bytes.len()].copy_from_slice(&bytes);
            padded
        });
        Self { abbreviation: u128::from_be_bytes(abbreviation), bytes }
    }

    pub(super) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.abbreviation.cmp(&other.abbreviation).then_with(|| {
            let lengths = (self.bytes.len(), other.bytes.len());
            // A key that fits its abbreviation is the beginning of the other one.
            if lengths.0.min(lengths.1) <= ABBREVIATED {
                lengths.0.cmp(&lengths.1)
            } else {
                self.bytes.cmp(&other.bytes)
            }
        })
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keys_have_the_order_of_their_bytes(common in 0..20_usize, ends in [(); 2].map(|()| prop::collection::vec(0..2_u8, 0..4))) {
            let [one, other] = ends.map(|end| Bytes::from([vec![0; common], end].concat()));
            prop_assert_eq!(Key::new(one.clone()).cmp(&Key::new(other.clone())), one.cmp(&other));
        }
    }
}
