//! Errors of membership changes.

use r2p2::Address;

use crate::id::{MemberId, NodeId};

/// Reason why a membership cannot be changed. Each message says what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The group has no such node.
    #[error("there is no node {0} in this group; `hovercraft status` lists the members")]
    Unknown(NodeId),
    /// The node is a member already.
    #[error("{0:?} is a member already; remove it first, or choose another id")]
    AlreadyMember(MemberId),
    /// A node that is not a member asks to be added, but was not started with `join`.
    #[error("{0} is no member; to add it, run `hovercraft cluster add {id}`, or start it with `join = true`", id = .0.0)]
    NotListed(NodeId),
    /// A node asks to replace a member on another machine, but was not started with `join`. The
    /// fields are that member and its address.
    #[error(
        "the member {0:?} has the address {1}; if this machine is to replace it, start the node \
         with `join = true`"
    )]
    Elsewhere(MemberId, Address),
    /// A node asks to replace a member that is still running. The fields are that member and its
    /// address.
    #[error("the leader still hears {0:?} at {1}; stop that process if this one is to replace it")]
    StillRuns(MemberId, Address),
    /// A request to add or remove a node is outdated: since the request was made, the group has
    /// added or removed a member with the same node id.
    #[error("the group has added or removed {0} meanwhile")]
    Outdated(NodeId),
    /// Another member has the same address.
    #[error("{0:?} already uses one of these addresses; choose other addresses")]
    AddressTaken(MemberId),
    /// Another change is in progress. Only one is possible at a time.
    #[error("another membership change is in progress; try again when it is complete")]
    UnderWay,
    /// The group would have no voter left.
    #[error("{0:?} is the last voter, and a group needs at least one; add another voter first")]
    LastVoter(MemberId),
    /// The leader would not hear from a majority of the remaining voters. The fields are the member
    /// concerned, the number of voters heard, and the number of remaining voters.
    #[error(
        "without {0:?} the leader would hear from only {heard} of the {voters} remaining voters, \
         which is no majority; start the other nodes first",
        heard = .1,
        voters = .2
    )]
    NoQuorum(MemberId, usize, usize),
    /// The group has the maximum number of members.
    #[error("a group has at most {max} members, learners included; remove one first", max = super::MEMBERS_MAX)]
    Full,
    /// The member is not a voter.
    #[error("{0:?} is not a voter, so it cannot lead; `hovercraft status` shows its role")]
    NotVoter(MemberId),
}
