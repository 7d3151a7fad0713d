//! The commit index never decreases or exceeds the log, and nothing beyond it is executed.
//!
//! See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::{LogIndex, NodeId};

use super::violation::{Result, Violation};

/// Commit index of every node.
#[derive(Debug, Default)]
pub struct CommitIndex {
    by_node: BTreeMap<NodeId, LogIndex>,
}

impl CommitIndex {
    /// Forgets a restarted node's commit index.
    pub fn on_start(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    /// Checks that a node's commit index hasn't decreased, and that `applied <= commit <= last`.
    pub fn check(
        &mut self,
        node: NodeId,
        commit: LogIndex,
        applied: LogIndex,
        last: LogIndex,
    ) -> Result {
        let previous = self.by_node.entry(node).or_default();
        if commit < *previous {
            return Err(Violation::CommitIndexDecreases {
                node,
                found: commit,
                known: *previous,
            });
        }
        *previous = commit;

        if commit > last {
            return Err(Violation::CommittedBeyondLog { node, commit, last });
        }
        if applied > commit {
            Err(Violation::AppliedBeyondCommit {
                node,
                applied,
                commit,
            })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2};
    use super::*;

    #[test]
    fn a_growing_commit_index_within_the_log_is_accepted() {
        let mut checker = CommitIndex::default();
        assert_eq!(checker.check(N1, 0, 0, 0), Ok(()));
        assert_eq!(checker.check(N1, 5, 5, 5), Ok(()));
        assert_eq!(checker.check(N1, 5, 3, 9), Ok(()));
        assert_eq!(checker.check(N2, 2, 2, 9), Ok(()), "another node");
        checker.on_start(N1);
        assert_eq!(checker.check(N1, 1, 0, 9), Ok(()), "a new process");
    }

    #[test]
    fn a_decreasing_commit_index_is_found() {
        let mut checker = CommitIndex::default();
        assert_eq!(checker.check(N1, 5, 5, 9), Ok(()));
        let back = Violation::CommitIndexDecreases {
            node: N1,
            found: 4,
            known: 5,
        };
        assert_eq!(checker.check(N1, 4, 4, 9), Err(back));
    }

    #[test]
    fn a_commit_index_beyond_the_log_is_found() {
        let beyond = Violation::CommittedBeyondLog {
            node: N1,
            commit: 6,
            last: 5,
        };
        assert_eq!(CommitIndex::default().check(N1, 6, 0, 5), Err(beyond));
    }

    #[test]
    fn execution_beyond_the_commit_index_is_found() {
        let beyond = Violation::AppliedBeyondCommit {
            node: N1,
            applied: 6,
            commit: 5,
        };
        assert_eq!(CommitIndex::default().check(N1, 5, 6, 9), Err(beyond));
    }
}
