//! Terms of consecutive log entries.

use crate::id::{LogIndex, Term};

/// The terms of the log entries after the base (the last compacted entry). They are stored as runs
/// of equal terms, which are few however long the log is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Terms {
    /// Index and term of the last compacted entry.
    base: (LogIndex, Term),
    /// Index and term of the first entry of each run of equal terms. All runs begin after `base`.
    runs: Vec<(LogIndex, Term)>,
    last: LogIndex,
}

impl Terms {
    /// Creates the terms of an empty log that starts after the entry with this index and term.
    pub fn after(base: (LogIndex, Term)) -> Self {
        Self {
            base,
            runs: Vec::new(),
            last: base.0,
        }
    }

    /// Index and term of the last compacted entry; (0, 0) if nothing was removed.
    pub fn base(&self) -> (LogIndex, Term) {
        self.base
    }

    /// Index of the last entry, or of the last compacted entry if the log is empty.
    #[inline]
    pub fn last(&self) -> LogIndex {
        self.last
    }

    /// Term of the last entry, or of the last compacted entry if the log is empty.
    pub fn last_term(&self) -> Term {
        self.runs.last().map_or(self.base.1, |(_, term)| *term)
    }

    /// Index and term of the first entry of each run of equal terms.
    pub fn runs(&self) -> &[(LogIndex, Term)] {
        &self.runs
    }

    /// Appends entries of one term up to the index `last`, in constant time.
    pub fn extend_to(&mut self, last: LogIndex, term: Term) {
        if last > self.last {
            self.put(self.last + 1, [term]);
            self.last = last;
        }
    }

    /// Term of the entry at `index`, which may also be the last compacted entry. `None` outside the
    /// log.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        let run = self
            .runs
            .partition_point(|(first, _)| *first <= index)
            .checked_sub(1);
        (self.base.0..=self.last)
            .contains(&index)
            .then(|| run.map_or(self.base.1, |at| self.runs[at].1))
    }

    /// Writes entries with these terms from the index `first` on, and removes all entries that were
    /// there or later. `first` must be after the last compacted entry, and leave no gap after the
    /// last entry.
    pub fn put(&mut self, first: LogIndex, terms: impl IntoIterator<Item = Term>) {
        for (index, term) in (first..).zip(terms) {
            if index <= self.last {
                self.runs
                    .truncate(self.runs.partition_point(|(run, _)| *run < index));
            }
            if self.runs.last().is_none_or(|(_, last)| *last != term) {
                self.runs.push((index, term));
            }
            self.last = index;
            verify!(
                self.last_term() == term && self.is_ordered(),
                "entry {index} replaces all entries from there on"
            );
        }
    }

    /// Removes the entries from `first` on. Compacted entries are not affected.
    pub fn truncate(&mut self, first: LogIndex) {
        self.last = first.saturating_sub(1).clamp(self.base.0, self.last);
        self.runs
            .truncate(self.runs.partition_point(|(run, _)| *run <= self.last));
        verify!(
            self.last < first.max(self.base.0 + 1) && self.is_ordered(),
            "no entry from {first} on is left"
        );
    }

    /// Returns whether a compaction up to this entry makes the whole log obsolete, because the log
    /// does not contain the entry.
    pub fn is_replaced_by(&self, (index, term): (LogIndex, Term)) -> bool {
        index > self.base.0 && self.term_at(index) != Some(term)
    }

    /// Discards the entries up to and including the one with this `index` and `term`. Discards all
    /// entries if the log does not contain that one. Does nothing if `index` has already been
    /// compacted.
    pub fn compact(&mut self, (index, term): (LogIndex, Term)) {
        if index <= self.base.0 {
            return;
        }
        let before = r2p2::verify::is_on().then(|| self.clone());
        if index == self.last || self.is_replaced_by((index, term)) {
            guard!("journal-tail-diverges-from-snapshot", index < self.last);
            *self = Self::after((index, term));
        } else {
            self.base = (index, term);
            // Run of the first remaining entry.
            let at = self.runs.partition_point(|(first, _)| *first <= index + 1) - 1;
            self.runs.drain(..at);
            self.runs[0].0 = index + 1;
        }
        if let Some(before) = before {
            let last = if before.term_at(index) == Some(term) {
                before.last
            } else {
                index
            };
            verify!(
                (self.base, self.last) == ((index, term), last),
                "a log stays only if it has the compacted entry"
            );
            let is_same = |at| self.term_at(at) == before.term_at(at);
            verify!(
                self.is_ordered() && (last == index || is_same(index + 1) && is_same(last)),
                "a compaction changes no term"
            );
        }
    }

    /// Whether the runs of equal terms are in order, and cover exactly the entries after `base`.
    fn is_ordered(&self) -> bool {
        let starts = || self.runs.iter().map(|(first, _)| *first);
        starts()
            .next()
            .map_or(self.last == self.base.0, |first| first - 1 == self.base.0)
            && starts().is_sorted_by(|a, b| a < b)
            && starts().all(|first| first <= self.last)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_snapshot_of_another_term_discards_the_entries_after_it() {
        let mut terms = Terms::default();
        terms.put(1, [1, 1, 1]);
        terms.compact((2, 2));
        assert_eq!(terms, Terms::after((2, 2)));
    }

    proptest! {
        #[test]
        fn terms_match_those_of_a_plain_list(
            steps in prop::collection::vec((any::<bool>(), 0..20u64, prop::collection::vec(0..2u64, 1..5)), 0..30),
        ) {
            // The list begins with the term of the base.
            let mut terms = Terms::default();
            let mut base = 0;
            let mut list = vec![0];
            let mut term = 1;
            for (compacts, at, rises) in steps {
                if compacts {
                    let known = list.get(at as usize).copied();
                    let compacted = (base + at, known.filter(|_| at % 5 != 4).unwrap_or(term));
                    let is_replaced = known != Some(compacted.1);
                    prop_assert_eq!(terms.is_replaced_by(compacted), is_replaced);
                    terms.compact(compacted);
                    list = if is_replaced { vec![compacted.1] } else { list.split_off(at as usize) };
                    base += at;
                } else {
                    list.truncate(1 + at as usize);
                    let new: Vec<u64> = rises.iter().map(|rise| { term += rise; term }).collect();
                    terms.put(base + list.len() as u64, new.iter().copied());
                    list.extend(new);
                }
                let mut plain = Terms::after((base, list[0]));
                plain.put(base + 1, list[1..].iter().copied());
                prop_assert_eq!(&terms, &plain);
                for index in 0..=terms.last() + 1 {
                    let expected = index.checked_sub(base).and_then(|at| list.get(at as usize));
                    prop_assert_eq!(terms.term_at(index), expected.copied());
                }
            }
        }
    }
}
