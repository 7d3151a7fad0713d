//! The members of a group: [`Membership`], and the steps from one membership to the next
//! (protocol.md §7.6).
//!
//! # Contract
//! A log entry of kind [`Membership`](crate::entry::EntryKind::Membership) contains the *whole*
//! membership from there on. A node uses the latest one in its log, committed or not, as described
//! in Raft's dissertation (§4.1 there). If that entry is replaced, the previous membership is in
//! force again.
//!
//! So no node can campaign, vote or count votes under a membership older than the one it has
//! acknowledged. A restart needs nothing but the log. The `raft` crate would change its
//! configuration when an entry is applied. That is safe only with a commit index that survives
//! restarts, which this implementation does not have.
//!
//! Only one change is in progress at a time. Voters are added and removed by joint consensus.
//! Voters with the role `Joining` or `Leaving` make a membership joint. A decision then needs a
//! majority of the voters before the change *and* of those after it. A new member starts as a
//! learner. The functions here compute the next membership, or say why there is none.
//! [`crate::Node`] decides when to propose it.

mod codec;
mod error;
mod host_name;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Address;

pub use error::ChangeError;
pub use host_name::HostName;
pub use steps::MEMBERS_MAX;

use crate::id::{Incarnation, MemberId, NodeId};

/// The members of a group at one index of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// Number of the membership, which increases with each change. Clients and nodes compare
    /// memberships by it.
    pub epoch: u64,
    /// The members by identity.
    pub members: BTreeMap<MemberId, Member>,
    /// Last incarnation of each removed node. If the node joins again, it gets a later one.
    pub removed: BTreeMap<NodeId, Incarnation>,
    /// Nodes that have lost their state and are on their way back as new members. The set decides
    /// nothing in the group. It tells operators that the members are not complete.
    pub awaited: BTreeSet<NodeId>,
    /// Host names of the members that have one. Each stands for the IP address in
    /// [`Addresses::peers`].
    pub names: BTreeMap<MemberId, HostName>,
}

/// Role and addresses of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// Role of the member.
    pub role: MemberRole,
    /// Addresses of the member.
    pub addresses: Addresses,
}

/// Role of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MemberRole {
    /// The member votes.
    Voter,
    /// The member is becoming a voter. It counts in the majority after the present change.
    Joining,
    /// The member is leaving the group. It counts in the majority before the present change.
    Leaving,
    /// The member receives the log and does not vote.
    Learner {
        /// Whether it becomes a voter when it has caught up.
        promote: bool,
    },
}

/// Addresses of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Addresses {
    /// Address at which it receives messages from other nodes, and from which it sends to them.
    pub peers: Address,
    /// Address at which it receives requests for itself alone, and from which it answers clients.
    pub requests: Address,
    /// Address at which it receives requests for all nodes, if the network has no multicast.
    pub group_requests: Option<Address>,
}

impl Addresses {
    /// Returns the addresses: `peers`, `requests`, and `group_requests` if there is one.
    pub fn all(self) -> impl Iterator<Item = Address> {
        [self.peers, self.requests].into_iter().chain(self.group_requests)
    }
}

impl MemberRole {
    /// Name of the role.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Learner { .. } => "learner",
        }
    }

    /// Whether the member votes after the present change, or votes at all if there is none.
    pub fn is_incoming(self) -> bool {
        matches!(self, Self::Voter | Self::Joining)
    }

    /// Whether the member votes before the present change, or votes at all if there is none.
    pub fn is_outgoing(self) -> bool {
        matches!(self, Self::Voter | Self::Leaving)
    }
}

impl Membership {
    /// Creates the first membership of a group.
    pub fn of_voters(voters: impl IntoIterator<Item = (MemberId, Addresses)>) -> Self {
        let member = |(id, addresses)| (id, Member { role: MemberRole::Voter, addresses });
        Self { epoch: 1, members: voters.into_iter().map(member).collect(), ..Self::default() }
    }

    /// The member with this identity.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The member with this node id. There is at most one.
    pub fn of_node(&self, node: NodeId) -> Option<(MemberId, &Member)> {
        self.members.iter().find(|(id, _)| id.node() == node).map(|(id, member)| (*id, member))
    }

    /// Whether a decision needs two majorities, because voters are joining or leaving.
    pub fn is_joint(&self) -> bool {
        self.members.values().any(|member| matches!(member.role, MemberRole::Joining | MemberRole::Leaving))
    }

    /// All voters, including those that are joining or leaving.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(|role| !matches!(role, MemberRole::Learner { .. }))
    }

    /// The voters after the present change, or all voters if there is none.
    pub fn incoming(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(MemberRole::is_incoming)
    }

    /// The voters before the present change, or all voters if there is none.
    pub fn outgoing(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(MemberRole::is_outgoing)
    }

    /// The members that receive the log and do not vote.
    pub fn learners(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(|role| matches!(role, MemberRole::Learner { .. }))
    }

    /// Whether the members accepted by `those` are a quorum: a majority, or both majorities of a
    /// joint membership.
    pub fn is_quorum(&self, those: impl Fn(MemberId) -> bool) -> bool {
        let majority = |half: &mut dyn Iterator<Item = MemberId>| {
            let (mut all, mut here) = (0, 0);
            for id in half {
                all += 1;
                here += usize::from(those(id));
            }
            here > all / 2
        };
        majority(&mut self.incoming()) && majority(&mut self.outgoing())
    }

    /// Whether the member may lead: only if it votes after the present change.
    pub fn may_lead(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.role.is_incoming())
    }

    /// Whether there are exactly three voters and no change is in progress. Any two of them are
    /// then a majority (protocol.md §5.6).
    pub fn has_three_voters(&self) -> bool {
        self.incoming().count() == 3 && !self.is_joint()
    }

    /// Whether this identity was a member and no longer is.
    pub fn was_removed(&self, id: MemberId) -> bool {
        match self.of_node(id.node()) {
            Some((now, _)) => id.incarnation() < now.incarnation(),
            None => self.removed.get(&id.node()).is_some_and(|last| id.incarnation() <= *last),
        }
    }

    /// The membership as it is sent to `node`: without names and awaited nodes, and without removed
    /// nodes other than `node`. This bounds its length, so that it fits a datagram.
    #[must_use]
    pub fn as_sent_to(&self, node: NodeId) -> Self {
        let removed = self.removed.get(&node).map(|was| (node, *was)).into_iter().collect();
        Self { epoch: self.epoch, members: self.members.clone(), removed, ..Self::default() }
    }

    /// Encodes the membership.
    pub fn emit(&self) -> Vec<u8> {
        codec::emit(self)
    }

    /// Decodes a membership; `None` if the bytes are invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        codec::parse(bytes)
    }

    fn with_role(&self, is: impl Fn(MemberRole) -> bool) -> impl Iterator<Item = MemberId> {
        self.members.iter().filter(move |(_, member)| is(member.role)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests;
