//! Only an operator creates a cluster (see docs/internals/protocol/restart.md).
//!
//! Each `init`, `restore` or `recover` produces at most one cluster id, and nothing else does.

use std::collections::BTreeSet;

use hovercraft_core::{ClusterId, NodeId};

use super::violation::{Result, Violation};

/// Matches new cluster ids to operator commands.
#[derive(Debug, Default)]
pub struct Clusters {
    /// Ids that founding members started with, before they had a leader.
    founded: Allowance,
    /// Ids seen in committed settings.
    committed: Allowance,
}

/// A set of cluster ids that may grow by one per operator command.
#[derive(Debug, Default)]
struct Allowance {
    seen: BTreeSet<ClusterId>,
    may_grow: bool,
}

impl Allowance {
    /// Returns whether `cluster` is new, or fails if no command accounts for it.
    fn add(&mut self, node: NodeId, cluster: ClusterId) -> std::result::Result<bool, Violation> {
        let is_new = self.seen.insert(cluster);
        if is_new && !std::mem::take(&mut self.may_grow) {
            return Err(Violation::ClusterWithoutCommand { node, cluster });
        }
        Ok(is_new)
    }
}

impl Clusters {
    /// Records an operator command that may create a cluster.
    pub fn on_command(&mut self) {
        self.founded.may_grow = true;
        self.committed.may_grow = true;
    }

    /// Checks a founding member's `cluster`, and returns whether the id is new.
    pub fn check_founder(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
    ) -> std::result::Result<bool, Violation> {
        let is_known = self
            .founded
            .seen
            .iter()
            .any(|origin| cluster != ClusterId::UNKNOWN && origin.agrees_with(cluster));
        if is_known {
            Ok(false)
        } else {
            self.founded.add(node, cluster)
        }
    }

    /// Checks the cluster id in a node's committed settings.
    pub fn check_committed(&mut self, node: NodeId, cluster: ClusterId) -> Result {
        if cluster.is_complete() {
            self.committed.add(node, cluster)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_accounts_for_one_cluster() {
        let mut clusters = Clusters::default();
        let node = NodeId(1);
        let origin = ClusterId::from_origin(1);
        clusters.on_command();
        assert_eq!(
            [origin, origin.complete_with(1)].map(|id| clusters.check_founder(node, id)),
            [Ok(true), Ok(false)]
        );
        assert_eq!(
            [origin, origin.complete_with(1), origin.complete_with(1)]
                .map(|id| clusters.check_committed(node, id)),
            [Ok(()), Ok(()), Ok(())]
        );
        assert!(
            clusters
                .check_committed(node, origin.complete_with(2))
                .is_err()
        );
        assert!(
            [ClusterId::from_origin(2), ClusterId::UNKNOWN]
                .iter()
                .all(|id| clusters.check_founder(node, *id).is_err())
        );
    }
}
