//! Raft's leader completeness: a committed entry is in the log of every later leader.
//!
//! See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::{LogIndex, NodeId, Term};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Tracks committed entries, and checks new leaders against them.
#[derive(Debug, Default)]
pub struct LeaderCompleteness {
    committed: BTreeMap<LogIndex, CommittedEntry>,
}

#[derive(Clone, Copy, Debug)]
struct CommittedEntry {
    term: Term,
    /// The lowest term in which any node executed the entry, possibly long after `term`. Only
    /// leaders of later terms must have it (Raft paper, figure 8).
    committed_in: Term,
}

impl LeaderCompleteness {
    /// Records that a node in `current_term` executes an entry, and checks that no node executed a
    /// different one at `index`.
    pub fn check_committed(
        &mut self,
        node: NodeId,
        index: LogIndex,
        term: Term,
        current_term: Term,
    ) -> Result {
        let entry = self.committed.entry(index).or_insert(CommittedEntry {
            term,
            committed_in: current_term,
        });
        entry.committed_in = entry.committed_in.min(current_term);
        let known = entry.term;
        trim_history(&mut self.committed);
        if known == term {
            Ok(())
        } else {
            Err(Violation::CommittedTwice {
                node,
                index,
                found: term,
                known,
            })
        }
    }

    /// Returns the term of the entry executed at `index`, if any.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.committed.get(&index).map(|entry| entry.term)
    }

    /// Returns the lowest term in which any node executed the entry at `index`.
    pub fn committed_in(&self, index: LogIndex) -> Option<Term> {
        self.committed.get(&index).map(|entry| entry.committed_in)
    }

    /// Checks that a new leader's log, which starts at `first`, has every entry committed before
    /// `term`.
    pub fn check_new_leader(
        &self,
        node: NodeId,
        term: Term,
        first: LogIndex,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> Result {
        for (&index, entry) in self.committed.range(first..).rev() {
            let found = term_at(index);
            if entry.committed_in < term && found != Some(entry.term) {
                return Err(Violation::LeaderIncomplete {
                    node,
                    term,
                    index,
                    committed: entry.term,
                    found,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2};
    use super::*;

    fn two_committed() -> LeaderCompleteness {
        let mut checker = LeaderCompleteness::default();
        assert_eq!(checker.check_committed(N1, 1, 1, 1), Ok(()));
        assert_eq!(checker.check_committed(N1, 2, 1, 1), Ok(()));
        assert_eq!(checker.check_committed(N2, 2, 1, 4), Ok(()));
        checker
    }

    #[test]
    fn a_leader_with_all_committed_entries_is_accepted() {
        let checker = two_committed();
        assert_eq!(checker.check_new_leader(N2, 2, 1, |_| Some(1)), Ok(()));
        assert_eq!(
            checker.check_new_leader(N2, 2, 2, |index| (index >= 2).then_some(1)),
            Ok(()),
            "compacted"
        );
        assert_eq!(
            checker.check_new_leader(N2, 1, 1, |_| None),
            Ok(()),
            "entries committed in its own term do not matter"
        );
    }

    /// A node wins term 3, but doesn't process the votes until the leader of term 5 has committed
    /// an entry from term 1.
    #[test]
    fn a_leader_need_not_have_entries_that_were_committed_in_later_terms() {
        let mut checker = two_committed();
        assert_eq!(checker.check_committed(N1, 3, 1, 5), Ok(()));
        let has_two = |index| (index <= 2).then_some(1);
        assert_eq!(checker.check_new_leader(N2, 3, 1, has_two), Ok(()));
        assert!(checker.check_new_leader(N2, 6, 1, has_two).is_err());
        assert_eq!(
            checker.check_committed(N2, 3, 1, 2),
            Ok(()),
            "the entry was committed before term 3"
        );
        assert!(checker.check_new_leader(N2, 3, 1, has_two).is_err());
    }

    #[test]
    fn a_leader_without_a_committed_entry_is_found() {
        let checker = two_committed();
        let incomplete = Violation::LeaderIncomplete {
            node: N2,
            term: 2,
            index: 2,
            committed: 1,
            found: None,
        };
        assert_eq!(
            checker.check_new_leader(N2, 2, 1, |index| (index < 2).then_some(1)),
            Err(incomplete)
        );
    }

    #[test]
    fn two_terms_at_one_committed_index_are_found() {
        let mut checker = two_committed();
        let twice = Violation::CommittedTwice {
            node: N2,
            index: 2,
            found: 3,
            known: 1,
        };
        assert_eq!(checker.check_committed(N2, 2, 3, 3), Err(twice));
    }
}
