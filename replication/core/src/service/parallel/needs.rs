//! The partitions that a call declares: [`Needs`].

/// Maximum number of partitions of a service.
pub const PARTITIONS_MAX: usize = 64;

/// The set of partitions (shards) of the service's state that a request or a callback accesses.
///
/// Partition numbers are taken modulo the partition count, so any integer can select a partition,
/// such as an account number or a [hash](partition_of).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Needs {
    bits: u64,
    /// Whether the request was declared to need a single partition of the service's state. If so,
    /// `apply` or `query` executes it; otherwise `apply_across` or `query_across` does.
    pub(super) is_one: bool,
}

impl Needs {
    /// Declares that a call needs all partitions (shards) of the service's state.
    pub const ALL: Self = Self {
        bits: u64::MAX,
        is_one: false,
    };
    /// Declares that a call accesses none of the partitions into which the service's state is
    /// split. Use it for callbacks that the service ignores. If a client request declares this,
    /// `apply_across` or `query_across` executes it with partition 0.
    pub const NONE: Self = Self {
        bits: 0,
        is_one: false,
    };

    /// Declares that a request needs only this partition of the service's state. That partition's
    /// `apply` or `query` executes the request.
    #[inline]
    pub const fn one(partition: u64) -> Self {
        Self {
            bits: 1 << (partition % PARTITIONS_MAX as u64),
            is_one: true,
        }
    }

    /// Declares that a request accesses all the listed partitions of the service's state. The
    /// request is executed by `apply_across` or `query_across`, even if the list names only one
    /// distinct partition.
    pub fn several(partitions: impl IntoIterator<Item = u64>) -> Self {
        Self {
            bits: partitions
                .into_iter()
                .fold(0, |bits, partition| bits | Self::one(partition).bits),
            is_one: false,
        }
    }

    /// Returns the partitions of the service's state that a callback with these needs may access,
    /// such as a session callback. The set may be empty. `count` is the service's number of
    /// partitions, a power of two.
    #[inline]
    pub(super) const fn of_callback(self, count: usize) -> PartitionSet {
        let mut bits = self.bits;
        let mut width = PARTITIONS_MAX;
        while width > count {
            width /= 2;
            bits = (bits | bits >> width) & ((1 << width) - 1);
        }
        PartitionSet(bits)
    }

    /// Returns the partitions of the service's state that a request may access, given that the
    /// state has `count` partitions. The set is never empty, because any timers that the request
    /// sets must be stored in some partition.
    #[inline]
    pub(super) fn of_request(self, count: usize) -> PartitionSet {
        PartitionSet(self.of_callback(count).0.max(1))
    }
}

/// Returns a partition number for a key. It is the same on all machines.
pub fn partition_of(key: impl AsRef<[u8]>) -> u64 {
    let add = |hash: u64, word: u64| {
        let product = u128::from(hash ^ word) * 0x9e37_79b9_7f4a_7c15;
        product as u64 ^ (product >> 64) as u64
    };
    let (words, rest) = key.as_ref().as_chunks();
    let hash = words
        .iter()
        .map(|word| u64::from_be_bytes(*word))
        .fold(key.as_ref().len() as u64, add);
    add(
        hash,
        rest.iter()
            .fold(0, |word, byte| word << 8 | u64::from(*byte)),
    ) >> 32
}

/// A set of partitions of a service: bit `n` stands for partition `n`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionSet(pub(crate) u64);

impl PartitionSet {
    #[inline]
    pub(crate) const fn first(self) -> u64 {
        self.0.trailing_zeros() as u64
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u64> {
        let mut rest = self;
        std::iter::from_fn(move || {
            let first = rest.first();
            rest.0 &= rest.0.checked_sub(1)?;
            Some(first)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_count_modulo_the_partitions() {
        let of = |needs: Needs, count| needs.of_request(count).iter().collect::<Vec<_>>();
        assert_eq!(of(Needs::several([1, 9, 70, u64::MAX]), 8), [1, 6, 7]);
        assert_eq!(of(Needs::one(127), 64), [63]);
        assert_eq!(of(Needs::ALL, 2), [0, 1]);
        assert_eq!(of(Needs::NONE, 4), [0]);
    }

    /// Snapshots keep each key in its partition, so another function would lose the keys.
    #[test]
    fn the_partition_of_a_key_never_changes() {
        assert_eq!(
            ["", "a", "user000000000001"].map(partition_of),
            [0, 1_422_763_407, 3_864_163_419]
        );
    }
}
