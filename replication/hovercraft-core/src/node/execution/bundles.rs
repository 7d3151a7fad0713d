//! Counts the operations that the applier has in bundles (protocol.md §3.8).

use std::collections::VecDeque;

use crate::id::LogIndex;

/// The bundles that the applier has not executed yet. Its window limits their number.
#[derive(Debug, Default)]
pub(super) struct Bundles {
    /// Index of each bundle, and its operations beyond the first.
    unapplied: VecDeque<(LogIndex, u8)>,
    surplus: u64,
}

impl Bundles {
    /// Notes that the applier was given a bundle of so many `operations`.
    pub(super) fn add(&mut self, index: LogIndex, operations: u8) {
        self.unapplied.push_back((index, operations - 1));
        self.surplus += u64::from(operations - 1);
    }

    /// By how many the operations outnumber their entries.
    #[inline]
    pub(super) const fn surplus(&self) -> u64 {
        self.surplus
    }

    /// Forgets the bundles up to `index`.
    #[inline]
    pub(super) fn applied(&mut self, index: LogIndex) {
        while let Some(&(_, surplus)) = self.unapplied.front().filter(|(at, _)| *at <= index) {
            self.surplus -= u64::from(surplus);
            self.unapplied.pop_front();
        }
    }
}
