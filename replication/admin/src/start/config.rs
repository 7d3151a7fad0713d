//! The configuration of a starting node, and the identities that follow from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use hovercraft_core::config::StaleStore;
use hovercraft_core::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::{Addresses, HostName, Membership};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Versions;
use hovercraft_core::storage::Identity;

/// The configuration of a starting node, and the options of its operator.
#[derive(Clone, Debug)]
pub struct StartConfig {
    /// The group.
    pub group: GroupId,
    /// The starting node.
    pub node: NodeId,
    /// Host name of the node, if the configuration has one.
    pub name: Option<HostName>,
    /// Whether the node is a replica in a Raft group. False in mode `unreplicated`.
    pub is_replicated: bool,
    /// The initial membership of a new cluster: the nodes of the configuration that do not have
    /// `join` set.
    pub first: Membership,
    /// Addresses of all nodes in the configuration.
    pub configured: BTreeMap<NodeId, Addresses>,
    /// Whether the node asks to join the cluster even if the membership does not list this node
    /// with its current address (`join`).
    pub join: bool,
    /// Whether the node stays a learner if the group adds it.
    pub learner: bool,
    /// The versions of the service that the program can execute.
    pub versions: Arc<Versions>,
    /// Random number that this process has drawn. If the node joins as a new member, this number
    /// permanently identifies its copy of the replicated state. It never equals the reserved value
    /// [`UNCLAIMED`](hovercraft_core::membership::UNCLAIMED).
    pub boot_id: u64,
    /// The parts of the node's status report that the caller must supply, such as the replication
    /// mode and the durability policy.
    pub status: StatusReport,
}

impl StartConfig {
    /// Builds the startup state for a node that runs as `identity`. `is_stored` says whether that
    /// identity was loaded from disk.
    ///
    /// While the cluster still has its initial membership, the members' addresses come from the
    /// configuration, so editing it can move the cluster to new addresses. After the first
    /// membership change, the addresses come from the log.
    pub(super) fn startup(&self, mut identity: Identity, is_stored: bool) -> Startup {
        if identity.membership.epoch == self.first.epoch {
            for (id, member) in &mut identity.membership.members {
                member.addresses = *self.configured.get(&id.node()).unwrap_or(&member.addresses);
            }
        }
        Startup {
            identity,
            is_stored,
            stale_store: None,
        }
    }

    /// Returns the member identity under which this process may run, given a committed `membership`
    /// of `cluster`. `None` unless the membership lists this node with the boot id (random id) of
    /// this process.
    pub(super) fn identity_in(
        &self,
        cluster: ClusterId,
        membership: &Membership,
    ) -> Option<Identity> {
        let (member, _) = membership.of_node(self.node)?;
        let is_mine = !guard!(
            "identity-of-other-process",
            membership.boot_ids.get(&member) != Some(&self.boot_id)
        ) || mutated!(AnyIdentityTaken);
        is_mine.then(|| self.identity(member, cluster, membership.clone()))
    }

    fn identity(&self, member: MemberId, cluster: ClusterId, membership: Membership) -> Identity {
        Identity {
            group: self.group,
            member,
            boot_id: self.boot_id,
            cluster,
            membership,
        }
    }

    /// Returns the identity with which this node starts for the first time, as a member of a new
    /// cluster of the configured nodes.
    pub(super) fn first_identity(&self) -> Identity {
        self.identity(
            MemberId::new(self.node, Incarnation(1)),
            ClusterId::UNKNOWN,
            self.first.clone(),
        )
    }
}

/// The result of a node's successful startup procedure, including the identity under which the node
/// may now run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Startup {
    /// The node's identity as a member of the group.
    pub identity: Identity,
    /// Whether the identity was loaded from the node's store. Otherwise it is new, and no earlier
    /// process has used it.
    pub is_stored: bool,
    /// Evidence that the node's data directory has been rolled back to an earlier state. If this is
    /// `Some`, the node runs but does not vote. It is `None` if there is no such evidence, or if a
    /// leader has since added the node as a new member.
    pub stale_store: Option<StaleStore>,
}
