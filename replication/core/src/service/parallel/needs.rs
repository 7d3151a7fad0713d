/// The maximum number of partitions in a service.
pub const PARTITIONS_MAX: usize = 64;

/// The partitions that a request or callback accesses.
///
/// Partition numbers are taken modulo the partition count, so you can use any integer, such as an
/// account number or a [hash](partition_of).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Needs {
    bits: u64,
    /// Selects `apply` and `query` rather than `apply_across` and `query_across`.
    pub(super) is_single: bool,
}

impl Needs {
    /// All partitions.
    pub const ALL: Self = Self {
        bits: u64::MAX,
        is_single: false,
    };

    /// No partitions, for callbacks that the service ignores. A request that declares this runs in
    /// `apply_across` or `query_across` with partition 0.
    pub const NONE: Self = Self {
        bits: 0,
        is_single: false,
    };

    /// A single partition, whose `apply` or `query` executes the request.
    #[inline]
    pub const fn one(partition: u64) -> Self {
        Self {
            bits: 1 << (partition % PARTITIONS_MAX as u64),
            is_single: true,
        }
    }

    /// The listed partitions. The request runs in `apply_across` or `query_across`, even if there
    /// is only one.
    pub fn several(partitions: impl IntoIterator<Item = u64>) -> Self {
        Self {
            bits: partitions
                .into_iter()
                .fold(0, |bits, partition| bits | Self::one(partition).bits),
            is_single: false,
        }
    }

    /// Reduces the partition numbers modulo `count`, a power of two. The result may be empty.
    #[inline]
    pub(super) const fn for_callback(self, count: usize) -> PartitionSet {
        let mut bits = self.bits;
        let mut width = PARTITIONS_MAX;

        // Repeatedly merge the upper half of the bit set into the lower half.
        while width > count {
            width /= 2;
            bits = (bits | bits >> width) & ((1 << width) - 1);
        }
        PartitionSet(bits)
    }

    /// Like [`Self::for_callback`], but never empty, because the request's timers need a partition.
    #[inline]
    pub(super) fn for_request(self, count: usize) -> PartitionSet {
        PartitionSet(self.for_callback(count).0.max(1))
    }
}

/// Hashes a key to a partition number. The result is the same on all machines.
pub fn partition_of(key: impl AsRef<[u8]>) -> u64 {
    // Mixes a word into the hash with a folded multiply by 2^64 divided by the golden ratio.
    let absorb = |hash: u64, word: u64| {
        let product = u128::from(hash ^ word) * 0x9e37_79b9_7f4a_7c15;
        product as u64 ^ (product >> 64) as u64
    };

    let (words, remainder) = key.as_ref().as_chunks();
    let mut hash = key.as_ref().len() as u64;
    for word in words {
        hash = absorb(hash, u64::from_be_bytes(*word));
    }

    let last_word = remainder
        .iter()
        .fold(0, |word, byte| word << 8 | u64::from(*byte));
    absorb(hash, last_word) >> 32
}

/// A bit set of partition numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionSet(pub(crate) u64);

impl PartitionSet {
    pub(super) const EMPTY: Self = Self(0);

    #[inline]
    pub(super) const fn contains(self, number: u64) -> bool {
        self.0 >> number & 1 == 1
    }

    #[inline]
    pub(crate) const fn first(self) -> u64 {
        self.0.trailing_zeros() as u64
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u64> {
        let mut remaining = self;
        std::iter::from_fn(move || {
            let first = remaining.first();
            // Clear the lowest bit, or stop if there is none.
            remaining.0 &= remaining.0.checked_sub(1)?;
            Some(first)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_count_modulo_the_partitions() {
        let of = |needs: Needs, count| needs.for_request(count).iter().collect::<Vec<_>>();
        assert_eq!(of(Needs::several([1, 9, 70, u64::MAX]), 8), [1, 6, 7]);
        assert_eq!(of(Needs::one(127), 64), [63]);
        assert_eq!(of(Needs::ALL, 2), [0, 1]);
        assert_eq!(of(Needs::NONE, 4), [0]);
    }

    /// Snapshots store keys by partition, so changing the hash would lose them.
    #[test]
    fn the_partition_of_a_key_never_changes() {
        assert_eq!(
            ["", "a", "user000000000001"].map(partition_of),
            [0, 1_422_763_407, 3_864_163_419]
        );
    }
}
