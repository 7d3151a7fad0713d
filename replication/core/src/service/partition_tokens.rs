//! Fencing tokens in a parallel service (docs/internals/protocol/clusters.md#timelines).

use super::parallel::{PARTITIONS_MAX, PartitionSet};
use crate::mixing::mix;

/// Per-partition offsets to an operation's [token](super::QueryContext::token).
///
/// A write may start on a worker before the timers of *other* partitions have fired, so it can't
/// know how many tokens those timers will use. Each partition therefore counts its own callbacks,
/// like a Lamport clock, and a call on several partitions continues from their highest count.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionTokens {
    /// Empty until the first callback, and then [`PARTITIONS_MAX`] long.
    offsets: Vec<u64>,
}

impl PartitionTokens {
    /// Returns the offset for a write on `set`, and brings all its partitions up to that offset.
    #[inline]
    pub(crate) fn offset_for_write(&mut self, set: PartitionSet) -> u64 {
        if self.offsets.is_empty() {
            return 0;
        }
        let offset = self.highest_in(set);
        self.set_offsets(set, offset);
        offset
    }

    /// Returns the offset for a callback on `set`. A callback has no operation index of its own, so
    /// the partitions' later tokens shift by one.
    pub(crate) fn offset_for_callback(&mut self, set: PartitionSet) -> u64 {
        self.offsets.resize(PARTITIONS_MAX, 0);
        let offset = self.highest_in(set);
        self.set_offsets(set, offset + u64::from(!mutated!(CallbacksShareToken)));
        offset
    }

    pub(crate) fn highest(&self) -> u64 {
        self.offsets.iter().copied().max().unwrap_or(0)
    }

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

    pub(crate) fn from_numbers(offsets: &[u64]) -> Option<Self> {
        match offsets.len() {
            0 | PARTITIONS_MAX => Some(Self {
                offsets: offsets.to_vec(),
            }),
            _ => None,
        }
    }

    fn highest_in(&self, set: PartitionSet) -> u64 {
        set.iter()
            .map(|number| self.offsets[number as usize])
            .max()
            .unwrap_or(0)
    }

    fn set_offsets(&mut self, set: PartitionSet, offset: u64) {
        for number in set.iter() {
            self.offsets[number as usize] = offset;
        }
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
                let offset = if is_write {
                    tokens.offset_for_write(set)
                } else {
                    tokens.offset_for_callback(set)
                };
                let token = operation + offset;
                operation += u64::from(is_write);

                prop_assert!(token <= count);
                for number in set.iter() {
                    prop_assert!(token > std::mem::replace(&mut last[number as usize], token));
                }
            }
        }
    }
}
