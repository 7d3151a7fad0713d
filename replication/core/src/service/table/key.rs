use std::cmp::Ordering;

const HEAD_LEN: usize = 16;
const INLINE_TAIL_LEN: usize = 22;

/// A lexicographically ordered byte string, optimized for fast comparison.
///
/// A byte string whose first 16 bytes are stored as integers, which decide most comparisons without
/// leaving the tree node. Keys of up to 38 bytes don't allocate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Key {
    head: Head,
    tail: Tail,
}

/// The first 16 bytes of a key, big-endian and zero-padded.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Head {
    high: u64,
    low: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Tail {
    /// Zero-padded. `len` is the length of the whole key.
    Short {
        len: u8,
        bytes: [u8; INLINE_TAIL_LEN],
    },
    Long(Box<[u8]>),
}

impl Tail {
    /// Returns an inline tail as integers that sort like its bytes, with the length as the
    /// tiebreaker.
    #[inline]
    fn as_words(&self) -> Option<(u64, u64, u64)> {
        let Self::Short { len, bytes } = self else {
            return None;
        };
        let word_at = |offset: usize| {
            u64::from_be_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
        };

        // The last word overlaps the second by two bytes. Shifting them out makes room for `len`.
        let last_word = word_at(INLINE_TAIL_LEN - 8) << 16 | u64::from(*len);
        Some((word_at(0), word_at(8), last_word))
    }
}

impl Key {
    #[inline]
    pub(super) fn new(bytes: &[u8]) -> Self {
        let (head, tail) = match bytes.split_first_chunk() {
            Some((head, tail)) => (*head, tail),
            None => (padded(bytes), &[][..]),
        };
        let head_bits = u128::from_be_bytes(head);
        let tail = match tail.len() {
            0 => Tail::Short {
                len: bytes.len() as u8,
                bytes: [0; INLINE_TAIL_LEN],
            },
            1..=INLINE_TAIL_LEN => Tail::Short {
                len: bytes.len() as u8,
                bytes: padded(tail),
            },
            _ => Tail::Long(tail.into()),
        };
        Self {
            head: Head {
                high: (head_bits >> 64) as u64,
                low: head_bits as u64,
            },
            tail,
        }
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.copy_to(&mut bytes);
        bytes
    }

    pub(super) fn copy_to(&self, bytes: &mut Vec<u8>) {
        let head = [self.head.high, self.head.low].map(u64::to_be_bytes);
        let (head_len, tail) = self.head_len_and_tail();
        bytes.clear();
        bytes.reserve_exact(head_len + tail.len());
        bytes.extend_from_slice(&head.as_flattened()[..head_len]);
        bytes.extend_from_slice(tail);
    }

    fn head_len_and_tail(&self) -> (usize, &[u8]) {
        match &self.tail {
            Tail::Short { len, bytes } => {
                let len = usize::from(*len);
                (HEAD_LEN.min(len), &bytes[..len.saturating_sub(HEAD_LEN)])
            }
            Tail::Long(bytes) => (HEAD_LEN, bytes),
        }
    }

    #[inline(never)]
    fn cmp_tails(&self, other: &Self) -> Ordering {
        self.head_len_and_tail().cmp(&other.head_len_and_tail())
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let head_bits = |key: &Self| u128::from(key.head.high) << 64 | u128::from(key.head.low);
        if head_bits(self) > head_bits(other) {
            Ordering::Greater
        } else if self.head != other.head {
            Ordering::Less
        } else if let Some(tail) = self.tail.as_words()
            && let Some(other_tail) = other.tail.as_words()
        {
            tail.cmp(&other_tail)
        } else {
            self.cmp_tails(other)
        }
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

fn padded<const LEN: usize>(bytes: &[u8]) -> [u8; LEN] {
    let mut padded = [0; LEN];
    padded[..bytes.len()].copy_from_slice(bytes);
    padded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keys_sort_like_their_bytes(
            common in 0..45_usize,
            ends in any::<[([bool; 3], u8); 2]>(),
        ) {
            let [a, b] = ends.map(|(end, len)| {
                [&vec![0; common], &end.map(u8::from)[..usize::from(len % 4)]].concat()
            });
            prop_assert_eq!(Key::new(&a).cmp(&Key::new(&b)), a.cmp(&b));
            prop_assert_eq!(Key::new(&a) == Key::new(&b), a == b);
            prop_assert_eq!(Key::new(&a).to_vec(), a);
        }
    }
}
