//! Whose data a directory contains: [`Identity`] and [`Data`] (docs/internals/protocol/restart.md).

use crate::id::{ClusterId, GroupId, Incarnation, MemberId};
use crate::membership::Membership;

/// Identifies the group member that a node is. The identity never changes, and a durable node
/// stores it with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// Id of the replication group to which the node belongs.
    pub group: GroupId,
    /// Id of the group member as which this node runs.
    pub member: MemberId,
    /// Random number that a node draws when it starts without data. It distinguishes this copy of
    /// the member's state from any other copy (docs/internals/protocol/restart.md).
    pub boot_id: u64,
    /// Id of the cluster, or `ClusterId::UNKNOWN` if the node did not know the id when it became a
    /// member. A node that was restored from a backup takes the id from its snapshot instead of
    /// from this field.
    pub cluster: ClusterId,
    /// The membership with which the node's log begins. Later edits of the configuration must not
    /// change which nodes vote.
    pub membership: Membership,
}

/// The contents of a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Data {
    /// The directory is empty or missing.
    #[default]
    None,
    /// The directory contains the stored data of the cluster member with the given identity.
    Store(Identity),
    /// The directory has a store that cannot be loaded, so the node's term and vote are lost.
    Damaged {
        /// The incarnation to which the damaged store belongs, if that is still readable. A node
        /// gets a new incarnation number each time it loses its storage.
        owner: Option<Incarnation>,
        /// A description of the damage.
        what: String,
    },
    /// The directory contains files that are not this node's data, or the disk is failing.
    Unreadable,
}
