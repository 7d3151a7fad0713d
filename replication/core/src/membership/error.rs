use r2p2::Address;

use crate::id::{MemberId, NodeId};

/// Why a membership change was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The group has no such node.
    #[error("there is no node {0} in this group; `hovercraft status` lists the members")]
    Unknown(NodeId),
    /// The node is already a member.
    #[error("{0:?} is already a member; remove it first, or choose another id")]
    AlreadyMember(MemberId),
    /// A non-member applied without `join`.
    #[error(
        "{0} is not a member; to add it, run `hovercraft cluster add {id}`, or start it with \
         `join = true`",
        id = .0.0
    )]
    NotListed(NodeId),
    /// A node applied without `join` to replace this member, which is at another address.
    #[error(
        "the member {0:?} has the address {1}; if this machine is to replace it, start the node \
         with `join = true`"
    )]
    Elsewhere(MemberId, Address),
    /// A node applied to replace this member, which is still running.
    #[error(
        "the leader still hears from {0:?} at {1}; stop that process if this one is to replace it"
    )]
    StillRunning(MemberId, Address),
    /// The node was added or removed after the request was made.
    #[error("the group has added or removed {0} in the meantime")]
    Outdated(NodeId),
    /// Another member has the same address.
    #[error("{0:?} already uses one of these addresses; choose other addresses")]
    AddressTaken(MemberId),
    /// Another change is in progress.
    #[error("another membership change is in progress; try again when it is complete")]
    InProgress,
    /// The change would remove the last voter.
    #[error("{0:?} is the last voter, and a group needs at least one; add another voter first")]
    LastVoter(MemberId),
    /// Removing this member would lose the quorum. Includes the reachable and total remaining
    /// voters.
    #[error(
        "without {0:?} the leader would hear from only {heard} of the {voters} remaining voters, \
         which is not a majority; start the other nodes first",
        heard = .1,
        voters = .2
    )]
    NoQuorum(MemberId, usize, usize),
    /// The group is at its maximum size.
    #[error(
        "a group has at most {max} members, learners included; remove one first",
        max = super::MEMBERS_MAX
    )]
    Full,
    /// The member is not a voter.
    #[error("{0:?} is not a voter, so it cannot lead; `hovercraft status` shows its role")]
    NotVoter(MemberId),
}
