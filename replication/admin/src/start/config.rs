//! Startup configuration, and the identities derived from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use hovercraft_core::config::StaleStore;
use hovercraft_core::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::{Addresses, HostName, Membership};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Versions;
use hovercraft_core::storage::Identity;

/// The configuration and operator options of a starting node.
#[derive(Clone, Debug)]
pub struct StartConfig {
    /// The group.
    pub group: GroupId,
    /// The starting node.
    pub node: NodeId,
    /// The node's host name, if configured.
    pub name: Option<HostName>,
    /// `false` in `unreplicated` mode.
    pub is_replicated: bool,
    /// The initial membership of a new cluster: all configured nodes without `join`.
    pub initial_membership: Membership,
    /// The addresses of all configured nodes.
    pub configured: BTreeMap<NodeId, Addresses>,
    /// Whether to ask to join even if the membership doesn't list this node at its current address.
    pub join: bool,
    /// Whether to remain a learner after being added.
    pub learner: bool,
    /// The service versions that this build can execute.
    pub versions: Arc<Versions>,
    /// This process's random boot id, never [`UNCLAIMED`](hovercraft_core::membership::UNCLAIMED).
    /// If the node joins as a new member, it permanently identifies that member's copy of the
    /// state.
    pub boot_id: u64,
    /// Status fields that the caller must supply, such as the replication mode and durability.
    pub status: StatusReport,
}

/// Whether a node's identity is already in its data directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IdentitySource {
    Stored,
    New,
}

impl StartConfig {
    /// Builds the startup state for `identity`.
    ///
    /// Until the first membership change, addresses come from the configuration, so that editing it
    /// can move the cluster. After that, they come from the log.
    pub(super) fn startup(&self, mut identity: Identity, source: IdentitySource) -> Startup {
        if identity.membership.epoch == self.initial_membership.epoch {
            for (id, member) in &mut identity.membership.members {
                member.addresses = *self.configured.get(&id.node()).unwrap_or(&member.addresses);
            }
        }
        Startup {
            identity,
            is_stored: source == IdentitySource::Stored,
            stale_store: None,
        }
    }

    /// Returns this process's identity, if the committed `membership` lists its boot id.
    pub(super) fn identity_in(
        &self,
        cluster: ClusterId,
        membership: &Membership,
    ) -> Option<Identity> {
        let (member, _) = membership.member_of(self.node)?;
        let is_other_process = guard!(
            "identity-of-other-process",
            membership.boot_ids.get(&member) != Some(&self.boot_id)
        ) && !mutated!(AnyIdentityTaken);
        if is_other_process {
            return None;
        }
        Some(self.identity(member, cluster, membership.clone()))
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

    pub(super) fn first_identity(&self) -> Identity {
        self.identity(
            MemberId::new(self.node, Incarnation(1)),
            ClusterId::UNKNOWN,
            self.initial_membership.clone(),
        )
    }
}

/// The outcome of a successful startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Startup {
    /// The identity to run under.
    pub identity: Identity,
    /// Whether the identity was loaded from the store. Otherwise no process has used it before.
    pub is_stored: bool,
    /// Evidence that the data directory was rolled back, in which case the node runs without
    /// voting. `None` once a leader has added the node as a new member.
    pub stale_store: Option<StaleStore>,
}
