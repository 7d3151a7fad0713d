//! Counts the operations in the bundles (entries with several operations) that the applier has yet
//! to execute (docs/internals/protocol/bundles.md).

use std::collections::VecDeque;

use crate::id::LogIndex;

/// Tracks the log entries that contain several client operations, from their hand-over for
/// execution until they are executed. The limit on unapplied operations also bounds the number of
/// these entries.
#[derive(Debug, Default)]
pub(super) struct Bundles {
    /// For each unapplied entry with several operations: its log index, and its number of
    /// operations minus one.
    unapplied: VecDeque<(LogIndex, u8)>,
    surplus: u64,
}

impl Bundles {
    /// Records that the applier was given the entry at `index`, a bundle with the given number of
    /// `operations`.
    pub(super) fn add(&mut self, index: LogIndex, operations: u8) {
        self.unapplied.push_back((index, operations - 1));
        self.surplus += u64::from(operations - 1);
    }

    /// Number of operations in the unapplied bundles (log entries with several operations), not
    /// counting the first operation of each.
    #[inline]
    pub(super) const fn surplus(&self) -> u64 {
        self.surplus
    }

    /// Stops counting the bundles (log entries with several operations) up to `index`, because they
    /// have been applied.
    #[inline]
    pub(super) fn applied(&mut self, index: LogIndex) {
        while let Some(&(_, surplus)) = self.unapplied.front().filter(|(at, _)| *at <= index) {
            self.surplus -= u64::from(surplus);
            self.unapplied.pop_front();
        }
    }
}
