//! Raft's leader completeness: the log of every later leader contains all committed entries
//! (docs/internals/protocol/invariants.md#rafts-guarantees).

use std::collections::BTreeMap;

use hovercraft_core::{LogIndex, NodeId, Term};

use super::recent::bound;
use super::violation::{Result, Violation};

/// Two terms for every committed entry: the entry's own term, and the lowest current term of any
/// node that executed it.
///
/// The entry was committed no later than the latter term, possibly long after its own term. Only
/// leaders of later terms must have it (Raft, figure 8).
#[derive(Debug, Default)]
pub struct LeaderCompleteness {
    committed: BTreeMap<LogIndex, (Term, Term)>,
}

impl LeaderCompleteness {
    /// Records that a node, whose current term is `now`, executes the entry with this `index` and
    /// `term`.
    ///
    /// # Errors
    /// Another node executed an entry of a different term at this index.
    pub fn committed(&mut self, node: NodeId, index: LogIndex, term: Term, now: Term) -> Result {
        let (known, committed_in) = self.committed.entry(index).or_insert((term, now));
        *committed_in = now.min(*committed_in);
        let known = *known;
        bound(&mut self.committed);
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

    /// The term of the entry that was executed at `index`, if any.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.committed.get(&index).map(|(term, _)| *term)
    }

    /// The lowest term of any node that has executed the entry at `index`.
    pub fn committed_in(&self, index: LogIndex) -> Option<Term> {
        self.committed
            .get(&index)
            .map(|(_, committed_in)| *committed_in)
    }

    /// Checks the log of a node that has become leader of `term`. The log begins at `first`, and
    /// `term_at` returns the term of each entry.
    ///
    /// # Errors
    /// The log lacks an entry that was committed in an earlier term.
    pub fn leads(
        &self,
        node: NodeId,
        term: Term,
        first: LogIndex,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> Result {
        for (&index, &(committed, committed_in)) in self.committed.range(first..).rev() {
            let found = term_at(index);
            if committed_in < term && found != Some(committed) {
                return Err(Violation::LeaderIncomplete {
                    node,
                    term,
                    index,
                    committed,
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
        assert_eq!(checker.committed(N1, 1, 1, 1), Ok(()));
        assert_eq!(checker.committed(N1, 2, 1, 1), Ok(()));
        assert_eq!(checker.committed(N2, 2, 1, 4), Ok(()));
        checker
    }

    #[test]
    fn a_leader_with_all_committed_entries_is_accepted() {
        let checker = two_committed();
        assert_eq!(checker.leads(N2, 2, 1, |_| Some(1)), Ok(()));
        assert_eq!(
            checker.leads(N2, 2, 2, |index| (index >= 2).then_some(1)),
            Ok(()),
            "compacted"
        );
        assert_eq!(
            checker.leads(N2, 1, 1, |_| None),
            Ok(()),
            "entries committed in its own term do not matter"
        );
    }

    /// In term 3 a node was elected, but it processes the votes long after, when a leader of term 5
    /// has committed an entry of term 1.
    #[test]
    fn a_leader_need_not_have_entries_that_were_committed_in_later_terms() {
        let mut checker = two_committed();
        assert_eq!(checker.committed(N1, 3, 1, 5), Ok(()));
        let has_two = |index| (index <= 2).then_some(1);
        assert_eq!(checker.leads(N2, 3, 1, has_two), Ok(()));
        assert!(checker.leads(N2, 6, 1, has_two).is_err());
        assert_eq!(
            checker.committed(N2, 3, 1, 2),
            Ok(()),
            "the entry was committed before term 3"
        );
        assert!(checker.leads(N2, 3, 1, has_two).is_err());
    }

    #[test]
    fn a_leader_without_a_committed_entry_is_found() {
        let checker = two_committed();
        let lacks = Violation::LeaderIncomplete {
            node: N2,
            term: 2,
            index: 2,
            committed: 1,
            found: None,
        };
        assert_eq!(
            checker.leads(N2, 2, 1, |index| (index < 2).then_some(1)),
            Err(lacks)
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
        assert_eq!(checker.committed(N2, 2, 3, 3), Err(twice));
    }
}
