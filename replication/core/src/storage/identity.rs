//! Ownership of a data directory.

use crate::id::{ClusterId, GroupId, Incarnation, MemberId};
use crate::membership::Membership;

/// A node's immutable identity, which a durable node stores with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The node's group.
    pub group: GroupId,
    /// The node's member id.
    pub member: MemberId,
    /// Generated when the node starts without data, to tell this copy of the member's state from
    /// any other.
    pub boot_id: u64,
    /// `ClusterId::UNKNOWN` if the id wasn't known when the node joined. A restored node uses its
    /// snapshot's id instead.
    pub cluster: ClusterId,
    /// The log's initial membership, stored so that later configuration edits can't change the
    /// voters.
    pub membership: Membership,
}

/// The contents of a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Data {
    /// The directory is empty or missing.
    #[default]
    None,
    /// The directory holds this member's data.
    Store(Identity),
    /// The store cannot be loaded, so the term and vote are lost.
    Damaged {
        /// The store's incarnation, if still readable.
        owner: Option<Incarnation>,
        /// A description of the damage.
        what: String,
    },
    /// The directory contains files that are not this node's data, or the disk is failing.
    Unreadable,
}
