//! Raft's log matching: logs that share an index and term are identical up to that entry.
//!
//! See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::log::entry::Entry;
use hovercraft_core::{LogIndex, NodeId, Term};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Every entry that any log has held.
#[derive(Debug, Default)]
pub struct LogMatching {
    known: BTreeMap<(LogIndex, Term), KnownEntry>,
}

#[derive(Debug)]
struct KnownEntry {
    entry: Entry,
    prev_term: Option<Term>,
}

impl LogMatching {
    /// Compares an entry with those in other logs. By induction, comparing `prev_term` covers all
    /// earlier entries.
    pub fn check_entry(
        &mut self,
        node: NodeId,
        index: LogIndex,
        term: Term,
        prev_term: Option<Term>,
        entry: &Entry,
    ) -> Result {
        let known = self.known.entry((index, term)).or_insert(KnownEntry {
            entry: *entry,
            prev_term,
        });
        let prev_terms_agree =
            known.prev_term.is_none() || prev_term.is_none() || known.prev_term == prev_term;
        if known.entry != *entry || !prev_terms_agree {
            return Err(Violation::LogsDiffer {
                node,
                index,
                term,
                found_before: prev_term.unwrap_or(0),
                found: Box::new(*entry),
                known_before: known.prev_term.unwrap_or(0),
                known: Box::new(known.entry),
            });
        }

        known.prev_term = known.prev_term.or(prev_term);
        trim_history(&mut self.known);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2, write};
    use super::*;

    #[test]
    fn equal_logs_and_entries_of_other_terms_are_accepted() {
        let mut checker = LogMatching::default();
        assert_eq!(checker.check_entry(N1, 7, 2, Some(1), &write(1)), Ok(()));
        assert_eq!(checker.check_entry(N2, 7, 2, Some(1), &write(1)), Ok(()));
        assert_eq!(
            checker.check_entry(N2, 7, 2, None, &write(1)),
            Ok(()),
            "the preceding entry is compacted"
        );
        assert_eq!(
            checker.check_entry(N2, 7, 3, Some(2), &write(2)),
            Ok(()),
            "a divergent tail"
        );
    }

    #[test]
    fn a_different_entry_of_the_same_term_is_found() {
        let mut checker = LogMatching::default();
        assert_eq!(checker.check_entry(N1, 7, 2, Some(1), &write(1)), Ok(()));
        assert!(matches!(
            checker.check_entry(N2, 7, 2, Some(1), &write(2)),
            Err(Violation::LogsDiffer { index: 7, .. })
        ));
    }

    #[test]
    fn a_different_preceding_term_is_found() {
        let mut checker = LogMatching::default();
        assert_eq!(checker.check_entry(N1, 7, 3, None, &write(1)), Ok(()));
        assert_eq!(checker.check_entry(N1, 7, 3, Some(1), &write(1)), Ok(()));
        assert!(matches!(
            checker.check_entry(N2, 7, 3, Some(2), &write(1)),
            Err(Violation::LogsDiffer { index: 7, .. })
        ));
    }
}
