//! Equal logs produce equal states (see docs/internals/protocol/invariants.md#same-log-same-state).
//!
//! The hashes of the service and session table are compared only between builds of the same
//! version, because different versions may hash the same state differently.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::applier::Applier;
use hovercraft_core::{LogIndex, NodeId};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// The state hash at each index, per build version.
#[derive(Debug, Default)]
pub struct SameState {
    hashes: BTreeMap<(LogIndex, u32), u64>,
    /// Nodes whose service a scenario corrupts on purpose.
    pub(super) exempt: BTreeSet<NodeId>,
    damaged: BTreeSet<NodeId>,
    pub(super) adopting: BTreeSet<NodeId>,
    /// In-memory nodes that have given up their state at an entry with a verdict.
    pub(super) abandoned: BTreeSet<(NodeId, LogIndex)>,
}

impl SameState {
    /// Checks that all builds of this `version` have the same state hash at `index`.
    pub fn check_hash(&mut self, node: NodeId, version: u32, index: LogIndex, hash: u64) -> Result {
        if self.exempt.contains(&node) {
            return Ok(());
        }
        let known = *self.hashes.entry((index, version)).or_insert(hash);
        trim_history(&mut self.hashes);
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

    /// Records that a fault corrupted a node's state, directly or through a snapshot.
    pub fn mark_damaged(&mut self, node: NodeId) {
        self.damaged.insert(node);
    }

    pub(super) fn is_damaged(&self, node: NodeId) -> bool {
        self.damaged.contains(&node)
    }

    /// Checks that an injected fault explains why a node distrusts its state at `index`.
    ///
    /// A healthy node may also do so if two others are corrupted, or if it was told to adopt a
    /// corrupted state.
    pub fn check_distrust(&self, node: NodeId, index: LogIndex) -> Result {
        let may_differ = !self.exempt.is_empty()
            || self.abandoned.contains(&(node, index))
            || self.damaged.contains(&node)
            || self.damaged.len() > 1
            || (!self.damaged.is_empty() && self.adopting.contains(&node));
        if may_differ {
            Ok(())
        } else {
            Err(Violation::StateDistrusted { node, index })
        }
    }
}

/// Returns the state hash, or just that of the session table if the service provides none.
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
            assert_eq!(checker.check_hash(node, 1, index, hash), Ok(()));
        }
    }

    #[test]
    fn a_node_may_distrust_its_state_only_if_a_scenario_has_damaged_one() {
        let mut checker = SameState::default();
        assert_eq!(
            checker.check_distrust(N1, 5),
            Err(Violation::StateDistrusted { node: N1, index: 5 })
        );
        checker.exempt.insert(N2);
        assert_eq!(checker.check_distrust(N1, 5), Ok(()));
    }

    #[test]
    fn a_different_state_is_found() {
        let mut checker = SameState::default();
        assert_eq!(checker.check_hash(N1, 1, 1, 10), Ok(()));
        let differ = Violation::StatesDiffer {
            node: N2,
            index: 1,
            found: 11,
            known: 10,
        };
        assert_eq!(checker.check_hash(N2, 1, 1, 11), Err(differ));
        assert_eq!(
            checker.check_hash(N2, 2, 1, 11),
            Ok(()),
            "a build of another version"
        );
    }
}
