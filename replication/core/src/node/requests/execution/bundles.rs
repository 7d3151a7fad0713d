//! Counts the operations in unapplied bundles. See docs/internals/protocol/bundles.md.

use std::collections::VecDeque;

use crate::id::LogIndex;

#[derive(Debug, Default)]
pub(super) struct Bundles {
    unapplied: VecDeque<Bundle>,
    extra_operations: u64,
}

#[derive(Clone, Copy, Debug)]
struct Bundle {
    index: LogIndex,
    extra_operations: u8,
}

impl Bundles {
    pub(super) fn add(&mut self, index: LogIndex, operations: u8) {
        let surplus = operations - 1;
        self.unapplied.push_back(Bundle {
            index,
            extra_operations: surplus,
        });
        self.extra_operations += u64::from(surplus);
    }

    #[inline]
    pub(super) const fn extra_operations(&self) -> u64 {
        self.extra_operations
    }

    #[inline]
    pub(super) fn handle_applied(&mut self, index: LogIndex) {
        while let Some(&bundle) = self.unapplied.front()
            && bundle.index <= index
        {
            self.extra_operations -= u64::from(bundle.extra_operations);
            self.unapplied.pop_front();
        }
    }
}
