//! Counts the operations in unapplied bundles. See docs/internals/protocol/bundles.md.

use std::collections::VecDeque;

use crate::id::LogIndex;

/// Dispatched but unapplied bundles, bounded by the limit on unapplied operations.
#[derive(Debug, Default)]
pub(super) struct Bundles {
    unapplied: VecDeque<Bundle>,
    surplus: u64,
}

#[derive(Clone, Copy, Debug)]
struct Bundle {
    index: LogIndex,
    surplus: u8,
}

impl Bundles {
    pub(super) fn add(&mut self, index: LogIndex, operations: u8) {
        let surplus = operations - 1;
        self.unapplied.push_back(Bundle { index, surplus });
        self.surplus += u64::from(surplus);
    }

    #[inline]
    pub(super) const fn surplus(&self) -> u64 {
        self.surplus
    }

    #[inline]
    pub(super) fn applied(&mut self, index: LogIndex) {
        while let Some(&bundle) = self.unapplied.front()
            && bundle.index <= index
        {
            self.surplus -= u64::from(bundle.surplus);
            self.unapplied.pop_front();
        }
    }
}
