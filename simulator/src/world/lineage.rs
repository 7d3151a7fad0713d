//! The clusters of a world, which replace each other
//! (docs/internals/protocol/clusters.md#timelines, docs/internals/protocol/restart.md).

use hovercraft_core::{ClusterId, Node, NodeId};

use crate::checkers::clusters::Clusters;
use crate::checkers::{self, Violation};

/// Knows which cluster is the present one, and checks that only an operator begins another.
#[derive(Debug)]
pub(super) struct Lineage {
    checker: Clusters,
    /// The id with which the latest cluster was founded.
    founded: ClusterId,
    /// The id that a node has committed last.
    committed: ClusterId,
}

impl Lineage {
    pub(super) fn new() -> Self {
        Self {
            checker: Clusters::default(),
            founded: ClusterId::UNKNOWN,
            committed: ClusterId::UNKNOWN,
        }
    }

    /// Returns whether another cluster has replaced `cluster`.
    pub(super) fn has_ended(&self, cluster: ClusterId) -> bool {
        !self.founded.agrees_with(cluster) && !self.committed.agrees_with(cluster)
    }

    /// Records an operator's command that permits one new cluster.
    pub(super) fn permit(&mut self) {
        self.checker.command();
    }

    /// Records a restore or a recovery. The id of its cluster is unknown until a node commits it.
    pub(super) fn abandon(&mut self) {
        self.permit();
        self.founded = ClusterId::UNKNOWN;
    }

    /// Checks a process that starts as a founding member of `cluster`. If it is the first one, its
    /// cluster becomes the present one, and this returns the id of the replaced cluster.
    pub(super) fn found(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
    ) -> Result<Option<ClusterId>, Violation> {
        if !self.checker.founds(node, cluster)? {
            return Ok(None);
        }
        self.founded = cluster;
        Ok(Some(std::mem::replace(&mut self.committed, cluster)))
    }

    /// Checks the cluster id that a node has committed. That cluster becomes the present one,
    /// unless a restore or a recovery has left the node behind.
    pub(super) fn follow(&mut self, node: &Node, is_left_behind: bool) -> checkers::Result {
        let cluster = node.consensus().committed_settings().cluster;
        if !cluster.is_complete() || cluster != node.cluster() || cluster == self.committed {
            return Ok(());
        }
        if !is_left_behind {
            self.committed = cluster;
        }
        self.checker.commits(node.me().node(), cluster)
    }
}
