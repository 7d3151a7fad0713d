use std::collections::VecDeque;

use crate::id::LogIndex;

/// A value that log entries set, with the history needed to roll it back on truncation.
#[derive(Debug)]
pub(crate) struct ConfigHistory<T> {
    base: T,
    /// Index of the entry that set `base`, or the log's initial base if that entry predates it.
    base_index: LogIndex,
    changes: VecDeque<Change<T>>,
}

#[derive(Debug)]
struct Change<T> {
    index: LogIndex,
    value: T,
}

impl<T> ConfigHistory<T> {
    pub(crate) fn new(base_index: LogIndex, base: T) -> Self {
        Self {
            base,
            base_index,
            changes: VecDeque::new(),
        }
    }

    /// Returns an index that changes with the latest value, but not with compaction.
    pub(crate) fn changed_at(&self) -> LogIndex {
        self.last_change_index().unwrap_or(self.base_index)
    }

    pub(crate) fn latest(&self) -> &T {
        self.changes
            .back()
            .map_or(&self.base, |change| &change.value)
    }

    pub(crate) fn last_change_index(&self) -> Option<LogIndex> {
        self.changes.back().map(|change| change.index)
    }

    pub(crate) fn at(&self, index: LogIndex) -> &T {
        let count = match self.changes.back() {
            Some(last) if last.index > index => {
                self.changes.partition_point(|it| it.index <= index)
            }
            _ => self.changes.len(),
        };
        count
            .checked_sub(1)
            .map_or(&self.base, |last| &self.changes[last].value)
    }

    /// Yields the value at `index` and all later ones, each with the index that set it, or
    /// `compacted` for the base.
    pub(crate) fn iter_from(
        &self,
        index: LogIndex,
        compacted: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, &T)> {
        let first_later = self.changes.partition_point(|change| change.index <= index);
        let base = match first_later {
            0 => Some((compacted, &self.base)),
            _ => None,
        };

        let changes = self.changes.range(first_later.saturating_sub(1)..);
        base.into_iter()
            .chain(changes.map(|change| (change.index, &change.value)))
    }

    pub(crate) fn indices(&self) -> impl Iterator<Item = LogIndex> {
        self.changes.iter().map(|change| change.index)
    }

    pub(crate) fn push(&mut self, index: LogIndex, value: T) {
        self.changes.push_back(Change { index, value });
    }

    pub(crate) fn roll_back(&mut self, index: LogIndex) {
        if self.last_change_index() == Some(index) {
            self.changes.pop_back();
        }
    }

    /// Folds the changes up to `index` into the base value.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        while self
            .changes
            .front()
            .is_some_and(|change| change.index <= index)
            && let Some(change) = self.changes.pop_front()
        {
            self.base_index = change.index;
            self.base = change.value;
        }
        verify!(
            self.indices().all(|change_index| change_index > index),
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
        names.push(3, "third");
        names.push(7, "seventh");
        assert_eq!(
            (*names.latest(), names.last_change_index()),
            ("seventh", Some(7))
        );
        assert_eq!(
            [2, 3, 6, 7, 9].map(|index| *names.at(index)),
            ["before", "third", "third", "seventh", "seventh"]
        );
        assert_eq!(
            names.iter_from(2, 0).collect::<Vec<_>>(),
            [(0, &"before"), (3, &"third"), (7, &"seventh")]
        );
        assert_eq!(
            names.iter_from(3, 0).collect::<Vec<_>>(),
            [(3, &"third"), (7, &"seventh")]
        );

        names.roll_back(8);
        names.roll_back(7);
        assert_eq!(
            (*names.latest(), names.last_change_index()),
            ("third", Some(3))
        );

        for index in 1..=3 {
            names.compact(index);
        }
        assert_eq!(
            (*names.latest(), names.last_change_index()),
            ("third", None)
        );
        assert_eq!(names.changed_at(), 3);
        assert_eq!(names.iter_from(9, 3).collect::<Vec<_>>(), [(3, &"third")]);
    }
}
