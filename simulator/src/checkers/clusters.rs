//! Only an operator begins a cluster (docs/internals/protocol/restart.md): each `init`, `restore`
//! or `recover` leads to one cluster id at most, and nothing else leads to any.

use std::collections::BTreeSet;

use hovercraft_core::{ClusterId, NodeId};

use super::violation::{Result, Violation};

/// Checks that a new cluster id appears in a simulation only after an operator's command, at most
/// one for each command.
#[derive(Debug, Default)]
pub struct Clusters {
    /// Cluster ids with which founding members have started, before they had a leader.
    founded: Allowance,
    /// Cluster ids that have appeared in committed settings.
    committed: Allowance,
}

/// A set of cluster ids that may grow by one after each operator command that begins a cluster.
#[derive(Debug, Default)]
struct Allowance {
    seen: BTreeSet<ClusterId>,
    may_grow: bool,
}

impl Allowance {
    /// Adds the cluster id of `node`, and returns whether it is new. Fails if it is new and no
    /// operator command accounts for it.
    fn add(&mut self, node: NodeId, cluster: ClusterId) -> std::result::Result<bool, Violation> {
        let is_new = self.seen.insert(cluster);
        if is_new && !std::mem::take(&mut self.may_grow) {
            return Err(Violation::ClusterWithoutCommand { node, cluster });
        }
        Ok(is_new)
    }
}

impl Clusters {
    /// Records a command of the operator that may begin a cluster.
    pub fn command(&mut self) {
        (self.founded.may_grow, self.committed.may_grow) = (true, true);
    }

    /// Checks a process that starts as a founding member of `cluster`. Returns whether it is the
    /// first process with this cluster id.
    ///
    /// # Errors
    /// The cluster is new, and no operator command accounts for it.
    pub fn founds(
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

    /// Checks the cluster that the committed settings of a node name.
    ///
    /// # Errors
    /// The cluster is new, and no command accounts for it.
    pub fn commits(&mut self, node: NodeId, cluster: ClusterId) -> Result {
        if cluster.is_complete() {
            self.committed.add(node, cluster).map(drop)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_accounts_for_one_cluster() {
        let mut clusters = Clusters::default();
        let node = NodeId(1);
        let origin = ClusterId::of_origin(1);
        clusters.command();
        assert_eq!(
            [origin, origin.drawn(1)].map(|id| clusters.founds(node, id)),
            [Ok(true), Ok(false)]
        );
        assert_eq!(
            [origin, origin.drawn(1), origin.drawn(1)].map(|id| clusters.commits(node, id)),
            [Ok(()), Ok(()), Ok(())]
        );
        assert!(clusters.commits(node, origin.drawn(2)).is_err());
        assert!(
            [ClusterId::of_origin(2), ClusterId::UNKNOWN]
                .iter()
                .all(|id| clusters.founds(node, *id).is_err())
        );
    }
}
