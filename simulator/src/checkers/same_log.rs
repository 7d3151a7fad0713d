//! State-machine safety: every node executes the same entries in log order, with the same repliers
//! (protocol.md §6.1, §6.4).

use std::collections::BTreeMap;

use hovercraft_core::log::entry::Entry;
use hovercraft_core::{LogIndex, NodeId};

use super::{Result, Violation, bound};

/// Executed entries that all nodes must agree on.
#[derive(Debug, Default)]
pub struct SameLog {
    entries: BTreeMap<LogIndex, Entry>,
    applied: BTreeMap<NodeId, LogIndex>,
}

impl SameLog {
    /// Records that a node restarts without its state.
    pub fn started(&mut self, node: NodeId) {
        self.applied.remove(&node);
    }

    /// Records that a node has installed a snapshot of everything up to `index`.
    pub fn installed(&mut self, node: NodeId, index: LogIndex) {
        self.applied.insert(node, index);
    }

    /// Checks an entry that a node executes.
    ///
    /// # Errors
    /// The entry is not the next one, or differs from the one that another node executed at this
    /// index.
    pub fn applied(&mut self, node: NodeId, index: LogIndex, entry: &Entry) -> Result {
        let previous = self.applied.insert(node, index).unwrap_or(0);
        if index != previous + 1 {
            return Err(Violation::OutOfOrder { node, index, previous });
        }
        let known = *self.entries.entry(index).or_insert(*entry);
        bound(&mut self.entries);
        if known == *entry {
            return Ok(());
        }
        if (Entry { replier: entry.replier, ..known }) == *entry {
            return Err(Violation::RepliersDiffer { node, index, found: entry.replier, known: known.replier });
        }
        Err(Violation::EntriesDiffer { node, index, found: Box::new(*entry), known: Box::new(known) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2, write};
    use super::*;

    #[test]
    fn equal_entries_on_all_nodes_are_accepted() {
        let mut checker = SameLog::default();
        for node in [N1, N2, N1] {
            checker.started(node);
            assert_eq!(checker.applied(node, 1, &write(1)), Ok(()));
            assert_eq!(checker.applied(node, 2, &write(2)), Ok(()));
        }
    }

    #[test]
    fn execution_continues_after_an_installed_snapshot() {
        let mut checker = SameLog::default();
        checker.installed(N1, 7);
        assert_eq!(checker.applied(N1, 8, &write(8)), Ok(()));
        assert!(matches!(checker.applied(N1, 8, &write(8)), Err(Violation::OutOfOrder { index: 8, .. })));
    }

    #[test]
    fn a_different_entry_is_found() {
        let mut checker = SameLog::default();
        assert_eq!(checker.applied(N1, 1, &write(1)), Ok(()));
        assert!(matches!(checker.applied(N2, 1, &write(2)), Err(Violation::EntriesDiffer { index: 1, .. })));
    }

    #[test]
    fn a_different_replier_is_found() {
        let mut checker = SameLog::default();
        assert_eq!(checker.applied(N1, 1, &write(1)), Ok(()));
        let differ = Violation::RepliersDiffer { node: N2, index: 1, found: N2, known: N1 };
        assert_eq!(checker.applied(N2, 1, &Entry { replier: N2, ..write(1) }), Err(differ));
    }

    #[test]
    fn skipped_and_repeated_entries_are_found() {
        for index in [1, 3] {
            let mut checker = SameLog::default();
            assert_eq!(checker.applied(N1, 1, &write(1)), Ok(()));
            let wrong = Violation::OutOfOrder { node: N1, index, previous: 1 };
            assert_eq!(checker.applied(N1, index, &write(index)), Err(wrong));
        }
    }
}
