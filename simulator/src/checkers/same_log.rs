//! State-machine safety: all nodes execute the same entries in log order, with the same repliers.
//!
//! See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::applier::Part;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::{LogIndex, NodeId};

use super::bundled::OperationIndex;
use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Executed entries that all nodes must agree on.
#[derive(Debug, Default)]
pub struct SameLog {
    entries: BTreeMap<OperationIndex, Entry>,
    next_expected: BTreeMap<NodeId, OperationIndex>,
}

impl SameLog {
    /// Records a restart, after which the node must start at index 1 or install a snapshot.
    pub fn on_start(&mut self, node: NodeId) {
        self.next_expected.remove(&node);
    }

    /// Records that a node has installed a snapshot at `index`.
    pub fn on_install(&mut self, node: NodeId, index: LogIndex) {
        self.next_expected.insert(node, (index + 1, 0));
    }

    /// Checks the order and contents of the operations that a node executes.
    pub fn check_applied(
        &mut self,
        node: NodeId,
        (index, part): (LogIndex, Part),
        entry: &Entry,
    ) -> Result {
        let operation_id = (index, part.position);
        let next = if part.is_last {
            (index + 1, 0)
        } else {
            (index, part.position + 1)
        };
        let expected = self.next_expected.insert(node, next).unwrap_or((1, 0));
        if operation_id != expected {
            let (next_index, next_position) = expected;
            let previous = if next_position == 0 {
                next_index - 1
            } else {
                next_index
            };
            return Err(Violation::OutOfOrder {
                node,
                index,
                previous,
            });
        }

        let known = *self.entries.entry(operation_id).or_insert(*entry);
        trim_history(&mut self.entries);
        if known == *entry {
            return Ok(());
        }

        let with_same_replier = Entry {
            replier: entry.replier,
            ..known
        };
        if with_same_replier == *entry {
            return Err(Violation::RepliersDiffer {
                node,
                index,
                found: entry.replier,
                known: known.replier,
            });
        }
        Err(Violation::EntriesDiffer {
            node,
            index,
            found: Box::new(*entry),
            known: Box::new(known),
        })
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
            checker.on_start(node);
            assert_eq!(
                checker.check_applied(node, (1, Part::WHOLE), &write(1)),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, (2, Part::WHOLE), &write(2)),
                Ok(())
            );
        }
    }

    #[test]
    fn execution_continues_after_an_installed_snapshot() {
        let mut checker = SameLog::default();
        checker.on_install(N1, 7);
        assert_eq!(
            checker.check_applied(N1, (8, Part::WHOLE), &write(8)),
            Ok(())
        );
        assert!(matches!(
            checker.check_applied(N1, (8, Part::WHOLE), &write(8)),
            Err(Violation::OutOfOrder { index: 8, .. })
        ));
    }

    #[test]
    fn a_different_entry_is_found() {
        let mut checker = SameLog::default();
        assert_eq!(
            checker.check_applied(N1, (1, Part::WHOLE), &write(1)),
            Ok(())
        );
        assert!(matches!(
            checker.check_applied(N2, (1, Part::WHOLE), &write(2)),
            Err(Violation::EntriesDiffer { index: 1, .. })
        ));
    }

    #[test]
    fn a_different_replier_is_found() {
        let mut checker = SameLog::default();
        assert_eq!(
            checker.check_applied(N1, (1, Part::WHOLE), &write(1)),
            Ok(())
        );
        let differ = Violation::RepliersDiffer {
            node: N2,
            index: 1,
            found: N2,
            known: N1,
        };
        assert_eq!(
            checker.check_applied(
                N2,
                (1, Part::WHOLE),
                &Entry {
                    replier: N2,
                    ..write(1)
                }
            ),
            Err(differ)
        );
    }

    #[test]
    fn skipped_and_repeated_entries_are_found() {
        for index in [1, 3] {
            let mut checker = SameLog::default();
            assert_eq!(
                checker.check_applied(N1, (1, Part::WHOLE), &write(1)),
                Ok(())
            );
            let wrong = Violation::OutOfOrder {
                node: N1,
                index,
                previous: 1,
            };
            assert_eq!(
                checker.check_applied(N1, (index, Part::WHOLE), &write(index)),
                Err(wrong)
            );
        }
    }
}
