//! History of a configuration value that log entries set, such as the membership.

use std::collections::VecDeque;

use crate::id::LogIndex;

/// The current value of a configuration item that log entries set, with its earlier values. An
/// earlier value applies again if log entries are replaced.
#[derive(Debug)]
pub(crate) struct ConfigHistory<T> {
    /// The configuration value as of the last entry that log compaction has removed.
    base: T,
    /// Index of the entry that set `base`. If that entry was already compacted when the log was
    /// created, the index at which the log then started.
    base_index: LogIndex,
    /// Index and new value of each entry still in the log that sets the configuration value, oldest
    /// first.
    changes: VecDeque<(LogIndex, T)>,
}

impl<T> ConfigHistory<T> {
    /// Creates the history of a log that starts after `base_index`, where the value is `base`.
    pub(crate) fn new(base_index: LogIndex, base: T) -> Self {
        Self {
            base,
            base_index,
            changes: VecDeque::new(),
        }
    }

    /// Returns an index that changes with the latest value, but not with compaction.
    pub(crate) fn changed_at(&self) -> LogIndex {
        self.since().unwrap_or(self.base_index)
    }

    /// Value set by the latest entry.
    pub(crate) fn latest(&self) -> &T {
        self.changes.back().map_or(&self.base, |(_, value)| value)
    }

    /// Returns the index of the log entry that set the latest value; `None` if the log no longer
    /// contains that entry.
    pub(crate) fn since(&self) -> Option<LogIndex> {
        self.changes.back().map(|(index, _)| *index)
    }

    /// Returns the value in force at the log index `index`. For an index that was compacted away,
    /// returns the value at the start of the remaining log.
    pub(crate) fn at(&self, index: LogIndex) -> &T {
        let at = self
            .changes
            .iter()
            .rev()
            .find(|(changed, _)| *changed <= index);
        at.map_or(&self.base, |(_, value)| value)
    }

    /// Returns the value in force at `index` and all later values, each with the index of the entry
    /// that set it. `base` is the index of the last entry that was removed from the log.
    pub(crate) fn from(
        &self,
        index: LogIndex,
        base: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, &T)> {
        let later = self
            .changes
            .partition_point(|(changed, _)| *changed <= index);
        let base = (later == 0).then_some((base, &self.base)).into_iter();
        let kept = self.changes.range(later.saturating_sub(1)..);
        base.chain(kept.map(|(changed, value)| (*changed, value)))
    }

    /// Indices of the entries that have set the value, the oldest first.
    pub(crate) fn indices(&self) -> impl Iterator<Item = LogIndex> {
        self.changes.iter().map(|(index, _)| *index)
    }

    /// Records that the newest log entry, at `index`, changes the configuration to `value`.
    pub(crate) fn change(&mut self, index: LogIndex, value: T) {
        self.changes.push_back((index, value));
    }

    /// Restores the previous value if the last entry of the log, at `index`, had set the value.
    /// Called when that entry is replaced.
    pub(crate) fn take_back(&mut self, index: LogIndex) {
        if self.since() == Some(index) {
            self.changes.pop_back();
        }
    }

    /// Drops the history up to the log index `index`, and keeps the value at that index as the
    /// initial one. Called when the log is compacted up to there.
    pub(crate) fn forget(&mut self, index: LogIndex) {
        while self
            .changes
            .front()
            .is_some_and(|(changed, _)| *changed <= index)
            && let Some((changed, value)) = self.changes.pop_front()
        {
            self.base_index = changed;
            self.base = value;
        }
        verify!(
            self.indices().all(|changed| changed > index),
            "the base has the value of the removed entries"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_entry_loses_its_effect_and_a_removed_one_keeps_it() {
        let mut names = ConfigHistory::new(0, "before");
        names.change(3, "third");
        names.change(7, "seventh");
        assert_eq!((*names.latest(), names.since()), ("seventh", Some(7)));
        assert_eq!(
            [2, 3, 6, 7, 9].map(|index| *names.at(index)),
            ["before", "third", "third", "seventh", "seventh"]
        );
        assert_eq!(
            names.from(2, 0).collect::<Vec<_>>(),
            [(0, &"before"), (3, &"third"), (7, &"seventh")]
        );
        assert_eq!(
            names.from(3, 0).collect::<Vec<_>>(),
            [(3, &"third"), (7, &"seventh")]
        );

        names.take_back(8);
        names.take_back(7);
        assert_eq!((*names.latest(), names.since()), ("third", Some(3)));

        (1..=3).for_each(|index| names.forget(index));
        assert_eq!((*names.latest(), names.since()), ("third", None));
        assert_eq!(names.changed_at(), 3);
        assert_eq!(names.from(9, 3).collect::<Vec<_>>(), [(3, &"third")]);
    }
}
