//! The space for idempotency keys (docs/internals/protocol/sessions.md#idempotency-keys).

use std::num::NonZeroU64;

const IN_MEMORY_MAX: NonZeroU64 = NonZeroU64::new(64 << 20).unwrap();
const ON_DISK_MAX: u64 = 1 << 30;

/// How many bytes the idempotency keys and their replies may take. In both fields, 0 means unset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyBudget {
    /// The operator's value, which takes precedence.
    pub explicit: u64,
    /// The default, derived from the disks or from a node's memory.
    pub derived: u64,
}

impl KeyBudget {
    /// The default budget for nodes that have `memory` bytes and no disk.
    pub fn in_memory(memory: u64) -> Self {
        Self {
            explicit: 0,
            derived: (memory / 8).min(IN_MEMORY_MAX.get()),
        }
    }

    /// The effective budget.
    pub fn bytes(self) -> NonZeroU64 {
        NonZeroU64::new(self.explicit)
            .or(NonZeroU64::new(self.derived))
            .unwrap_or(IN_MEMORY_MAX)
    }

    /// Derives the default from the `capacity` of a majority's disks.
    ///
    /// It only grows if all members have a disk, because any other keeps the keys in memory.
    pub(crate) fn on_disks(self, capacity: u64, have_all_disks: bool) -> Self {
        let derived = (capacity / 8).min(ON_DISK_MAX);
        let current = Self {
            explicit: 0,
            ..self
        };
        if have_all_disks || derived < current.bytes().get() {
            Self { derived, ..self }
        } else {
            self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_default_is_an_eighth_of_the_memory_or_capacity_up_to_a_limit() {
        let in_memory = |memory| KeyBudget::in_memory(memory * MIB).bytes().get() / MIB;
        assert_eq!([256, 512, 4096].map(in_memory), [32, 64, 64]);

        let on_disks = |capacity| KeyBudget::default().on_disks(capacity * MIB, true).derived / MIB;
        assert_eq!([64, 8192, 1 << 20].map(on_disks), [8, 1024, 1024]);
    }

    #[test]
    fn a_member_without_a_disk_lets_the_default_shrink_but_not_grow() {
        let budget = KeyBudget {
            explicit: u64::MAX,
            ..KeyBudget::in_memory(256 * MIB)
        };
        assert_eq!(budget.on_disks(8192 * MIB, false), budget);
        assert_eq!(budget.on_disks(64 * MIB, false).derived, 8 * MIB);
    }
}
