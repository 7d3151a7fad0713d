//! Equal logs lead to equal states: the hashes of service and session table agree at equal indices
//! (docs/internals/protocol/invariants.md#same-log-same-state). Programs of different versions may
//! hash an equal state differently (docs/internals/protocol/divergence.md#replicas-that-differ).

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::applier::Applier;
use hovercraft_core::{LogIndex, NodeId};

use super::recent::bound;
use super::violation::{Result, Violation};

/// State hash at every index, for each version of the program.
#[derive(Debug, Default)]
pub struct SameState {
    hashes: BTreeMap<(LogIndex, u32), u64>,
    /// Nodes whose service a scenario damages on purpose.
    pub(super) exempt: BTreeSet<NodeId>,
    /// Nodes whose state has at some time been damaged by a randomly injected fault.
    damaged: BTreeSet<NodeId>,
    /// Nodes that an operator has told to take the leader's state, in a dispute over differing
    /// state hashes.
    pub(super) deferring: BTreeSet<NodeId>,
    /// Nodes that knew that their state had diverged when they last had no pending output.
    quarantined: BTreeSet<NodeId>,
}

impl SameState {
    /// Checks the state hash of a node that has executed `index` with the version `program`.
    ///
    /// # Errors
    /// Another node had a different hash at this index.
    pub fn applied(
        &mut self,
        (node, program): (NodeId, u32),
        index: LogIndex,
        hash: u64,
    ) -> Result {
        if self.exempt.contains(&node) {
            return Ok(());
        }
        let known = *self.hashes.entry((index, program)).or_insert(hash);
        bound(&mut self.hashes);
        if known == hash {
            Ok(())
        } else {
            Err(Violation::StatesDiffer {
                node,
                index,
                found: hash,
                known,
            })
        }
    }

    /// Records that the state of a node is damaged by a fault, on this node or on the source of a
    /// snapshot.
    pub fn damaged(&mut self, node: NodeId) {
        self.damaged.insert(node);
    }

    /// Records whether a node without further outputs knows that it has diverged.
    pub fn settled(&mut self, node: NodeId, is_diverged: bool) {
        _ = if is_diverged {
            self.quarantined.insert(node)
        } else {
            self.quarantined.remove(&node)
        };
    }

    /// Checks a node that gives work to its applier while it knows that its state has diverged.
    ///
    /// # Errors
    /// The node already knew of the divergence before it scheduled the work.
    pub fn works_diverged(&self, node: NodeId) -> Result {
        if self.quarantined.contains(&node) {
            Err(Violation::DivergedWorks { node })
        } else {
            Ok(())
        }
    }

    /// Checks that a node has a reason to consider its own state at `index` wrong
    /// (docs/internals/protocol/divergence.md#replicas-that-differ).
    ///
    /// # Errors
    /// It has none: no scenario has damaged a state, and faults have spared this node and damaged
    /// at most one other. Nor has an operator told this node to take that damaged state.
    pub fn distrusts(&self, node: NodeId, index: LogIndex) -> Result {
        let may_differ =
            !self.exempt.is_empty() || self.damaged.contains(&node) || self.damaged.len() > 1;
        let may_differ = may_differ || !self.damaged.is_empty() && self.deferring.contains(&node);
        if may_differ {
            Ok(())
        } else {
            Err(Violation::StateDistrusted { node, index })
        }
    }
}

/// Returns the hash by which states are compared. If the service has none, it covers at least the
/// session table.
pub(super) fn hash_of(applier: &Applier) -> u64 {
    applier
        .state_hash()
        .unwrap_or_else(|| applier.sessions().hash())
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2};
    use super::*;

    #[test]
    fn equal_states_are_accepted() {
        let mut checker = SameState::default();
        for (node, index, hash) in [(N1, 1, 10), (N1, 2, 20), (N2, 1, 10), (N2, 2, 20)] {
            assert_eq!(checker.applied((node, 1), index, hash), Ok(()));
        }
    }

    #[test]
    fn a_node_may_distrust_its_state_only_if_a_scenario_has_damaged_one() {
        let mut checker = SameState::default();
        assert_eq!(
            checker.distrusts(N1, 5),
            Err(Violation::StateDistrusted { node: N1, index: 5 })
        );
        checker.exempt.insert(N2);
        assert_eq!(checker.distrusts(N1, 5), Ok(()));
    }

    #[test]
    fn a_different_state_is_found() {
        let mut checker = SameState::default();
        assert_eq!(checker.applied((N1, 1), 1, 10), Ok(()));
        let differ = Violation::StatesDiffer {
            node: N2,
            index: 1,
            found: 11,
            known: 10,
        };
        assert_eq!(checker.applied((N2, 1), 1, 11), Err(differ));
        assert_eq!(
            checker.applied((N2, 2), 1, 11),
            Ok(()),
            "a program of another version"
        );
    }
}
