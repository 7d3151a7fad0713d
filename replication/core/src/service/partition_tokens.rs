//! The fencing tokens that the callbacks of a parallel service have taken
//! (docs/internals/protocol/clusters.md#timelines).

use super::parallel::{PARTITIONS_MAX, PartitionSet};
use crate::mixing::mix;

/// For each partition, the offset that is added to an operation's
/// [token](super::QueryContext::token).
///
/// A write may start on a worker before the timers of *other* partitions have fired, so it cannot
/// know how many tokens they will take. Each partition therefore counts its own callbacks, like a
/// Lamport clock, and a call on several partitions continues from the highest count.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionTokens {
    /// Empty until the first callback, and then [`PARTITIONS_MAX`] long.
    offsets: Vec<u64>,
}

impl PartitionTokens {
    /// Returns the offset for a write on the partitions in `set`.
    #[inline]
    pub(crate) fn for_write(&mut self, set: PartitionSet) -> u64 {
        if self.offsets.is_empty() {
            return 0;
        }
        let offset = self.highest_in(set);
        self.raise(set, offset);
        offset
    }

    /// Returns the offset for a callback on the partitions in `set`. Unlike a write, a callback has
    /// no operation of its own, so it moves all later tokens of these partitions up by one.
    pub(crate) fn for_callback(&mut self, set: PartitionSet) -> u64 {
        self.offsets.resize(PARTITIONS_MAX, 0);
        let offset = self.highest_in(set);
        self.raise(set, offset + u64::from(!mutated!(CallbacksShareToken)));
        offset
    }

    /// Returns the highest offset of any partition.
    pub(crate) fn highest(&self) -> u64 {
        self.offsets.iter().copied().max().unwrap_or(0)
    }

    /// Returns a hash, which is 0 before the first callback.
    pub(crate) fn hash(&self) -> u64 {
        if self.offsets.is_empty() {
            0
        } else {
            mix(&self.offsets)
        }
    }

    pub(crate) fn to_numbers(&self) -> &[u64] {
        &self.offsets
    }

    /// Reverses [`Self::to_numbers`]. Returns `None` if the length is invalid.
    pub(crate) fn from_numbers(offsets: &[u64]) -> Option<Self> {
        [0, PARTITIONS_MAX].contains(&offsets.len()).then(|| Self {
            offsets: offsets.to_vec(),
        })
    }

    fn highest_in(&self, set: PartitionSet) -> u64 {
        set.iter()
            .map(|number| self.offsets[number as usize])
            .max()
            .unwrap_or(0)
    }

    fn raise(&mut self, set: PartitionSet, offset: u64) {
        set.iter()
            .for_each(|number| self.offsets[number as usize] = offset);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tokens_rise_in_each_partition_by_at_most_one_per_call(
            calls in prop::collection::vec((1..16_u64, any::<bool>()), 0..50),
        ) {
            let mut tokens = PartitionTokens::default();
            let mut operation = 1;
            let mut last = [0; 4];
            for ((partitions, is_write), count) in calls.into_iter().zip(1..) {
                let set = PartitionSet(partitions);
                let token = operation + if is_write { tokens.for_write(set) } else { tokens.for_callback(set) };
                operation += u64::from(is_write);

                prop_assert!(token <= count);
                for number in set.iter() {
                    prop_assert!(token > std::mem::replace(&mut last[number as usize], token));
                }
            }
        }
    }
}
