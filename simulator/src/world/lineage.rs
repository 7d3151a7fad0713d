//! The succession of clusters in a world; see docs/internals/protocol/clusters.md#timelines.

use hovercraft_core::{ClusterId, Node, NodeId};

use crate::checkers::clusters::Clusters;
use crate::checkers::{self, Violation};

/// Tracks the current cluster, and checks that only operators start new ones.
#[derive(Debug)]
pub(super) struct Lineage {
    checker: Clusters,
    /// The id that the latest cluster was founded with.
    founded: ClusterId,
    /// The id most recently committed by any node.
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

    pub(super) fn is_replaced(&self, cluster: ClusterId) -> bool {
        !self.founded.agrees_with(cluster) && !self.committed.agrees_with(cluster)
    }

    pub(super) fn permit_founding(&mut self) {
        self.checker.on_command();
    }

    /// Records a restore or recovery. The new id is unknown until a node commits it.
    pub(super) fn abandon(&mut self) {
        self.permit_founding();
        self.founded = ClusterId::UNKNOWN;
    }

    /// Checks the start of a founding member of `cluster`. For the first such member, makes
    /// `cluster` current and returns the id that it replaces.
    pub(super) fn check_founding(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
    ) -> Result<Option<ClusterId>, Violation> {
        if !self.checker.check_founder(node, cluster)? {
            return Ok(None);
        }
        self.founded = cluster;
        Ok(Some(std::mem::replace(&mut self.committed, cluster)))
    }

    /// Checks a node's committed cluster id, which becomes current unless the node was left behind.
    pub(super) fn check_committed_id(
        &mut self,
        node: &Node,
        is_left_behind: bool,
    ) -> checkers::Result {
        let cluster = node.consensus().committed_settings().cluster;
        if !cluster.is_complete() || cluster != node.cluster() || cluster == self.committed {
            return Ok(());
        }

        if !is_left_behind {
            self.committed = cluster;
        }
        self.checker.check_committed(node.me().node(), cluster)
    }
}
