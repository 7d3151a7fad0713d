use crate::id::{LogIndex, Term};

/// The run-length encoded terms of the entries after the base (the last compacted entry).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Terms {
    base_index: LogIndex,
    base_term: Term,
    /// All after the base.
    runs: Vec<TermRun>,
    last: LogIndex,
}

/// Consecutive entries of one term, which extend to the next run or the end of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TermRun {
    /// Index of the first entry.
    pub first: LogIndex,
    /// Term of all the entries.
    pub term: Term,
}

impl Terms {
    /// Creates an empty sequence after the given base.
    pub fn starting_after((base_index, base_term): (LogIndex, Term)) -> Self {
        Self {
            base_index,
            base_term,
            runs: Vec::new(),
            last: base_index,
        }
    }

    /// Index and term of the last compacted entry, or `(0, 0)`.
    pub fn base(&self) -> (LogIndex, Term) {
        (self.base_index, self.base_term)
    }

    /// Index of the last entry, or of the base if there is none.
    #[inline]
    pub fn last(&self) -> LogIndex {
        self.last
    }

    /// Term of the last entry, or of the base if there is none.
    pub fn last_term(&self) -> Term {
        self.runs.last().map_or(self.base_term, |run| run.term)
    }

    /// The runs after the base, in log order.
    pub fn runs(&self) -> &[TermRun] {
        &self.runs
    }

    /// Appends entries of one term up to `last`, in constant time.
    pub fn extend_to(&mut self, last: LogIndex, term: Term) {
        if last > self.last {
            self.put(self.last + 1, [term]);
            self.last = last;
        }
    }

    /// Term of the entry or base at `index`.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if !(self.base_index..=self.last).contains(&index) {
            return None;
        }

        let runs_started = self.runs.partition_point(|run| run.first <= index);
        match self.runs[..runs_started].last() {
            Some(run) => Some(run.term),
            None => Some(self.base_term),
        }
    }

    /// Writes `terms` starting at `first`, replacing everything from there on. `first` must be
    /// after the base and leave no gap.
    pub fn put(&mut self, first: LogIndex, terms: impl IntoIterator<Item = Term>) {
        for (index, term) in (first..).zip(terms) {
            if index <= self.last {
                let runs_kept = self.runs.partition_point(|run| run.first < index);
                self.runs.truncate(runs_kept);
            }
            if self.runs.last().is_none_or(|run| run.term != term) {
                self.runs.push(TermRun { first: index, term });
            }
            self.last = index;

            verify!(
                self.last_term() == term && self.is_ordered(),
                "entry {index} replaces all entries from there on"
            );
        }
    }

    /// Removes the entries from `first` on, but never the base.
    pub fn truncate(&mut self, first: LogIndex) {
        self.last = first.saturating_sub(1).clamp(self.base_index, self.last);
        let runs_kept = self.runs.partition_point(|run| run.first <= self.last);
        self.runs.truncate(runs_kept);
        verify!(
            self.last < first.max(self.base_index + 1) && self.is_ordered(),
            "no entry from {first} on is left"
        );
    }

    /// Whether compacting up to this entry would discard the whole log, because the log doesn't
    /// contain it.
    pub fn is_replaced_by(&self, (index, term): (LogIndex, Term)) -> bool {
        index > self.base_index && self.term_at(index) != Some(term)
    }

    /// Makes this entry the base, discarding everything if the log doesn't contain it. A no-op if
    /// `index` is already compacted.
    pub fn compact(&mut self, (index, term): (LogIndex, Term)) {
        if index <= self.base_index {
            return;
        }

        let before = if r2p2::verify::is_on() {
            Some(self.clone())
        } else {
            None
        };
        if index == self.last || self.is_replaced_by((index, term)) {
            guard!("wal-tail-diverges-from-snapshot", index < self.last);
            *self = Self::starting_after((index, term));
        } else {
            self.base_index = index;
            self.base_term = term;
            // Keep the run that contains the first remaining entry.
            let first_kept = self.runs.partition_point(|run| run.first <= index + 1) - 1;
            self.runs.drain(..first_kept);
            self.runs[0].first = index + 1;
        }

        if let Some(before) = before {
            self.verify_compaction(&before, index, term);
        }
    }

    fn verify_compaction(&self, before: &Self, index: LogIndex, term: Term) {
        let expected_last = if before.term_at(index) == Some(term) {
            before.last
        } else {
            index
        };
        verify!(
            self.base() == (index, term) && self.last == expected_last,
            "the log is kept only if it contains the compacted entry"
        );

        let is_same = |at| self.term_at(at) == before.term_at(at);
        verify!(
            self.is_ordered()
                && (expected_last == index || (is_same(index + 1) && is_same(expected_last))),
            "a compaction changes no term"
        );
    }

    fn is_ordered(&self) -> bool {
        let starts = || self.runs.iter().map(|run| run.first);
        let begins_at_base = match starts().next() {
            Some(first) => first - 1 == self.base_index,
            None => self.last == self.base_index,
        };

        begins_at_base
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
        assert_eq!(terms, Terms::starting_after((2, 2)));
    }

    proptest! {
        #[test]
        fn terms_match_those_of_a_plain_list(
            steps in prop::collection::vec(
                (any::<bool>(), 0..20u64, prop::collection::vec(0..2u64, 1..5)),
                0..30,
            ),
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
                    list = if is_replaced {
                        vec![compacted.1]
                    } else {
                        list.split_off(at as usize)
                    };
                    base += at;
                } else {
                    list.truncate(1 + at as usize);
                    let new: Vec<u64> = rises.iter().map(|rise| { term += rise; term }).collect();
                    terms.put(base + list.len() as u64, new.iter().copied());
                    list.extend(new);
                }

                let mut plain = Terms::starting_after((base, list[0]));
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
