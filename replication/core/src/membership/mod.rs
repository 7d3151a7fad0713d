//! The members of a group: [`Membership`], and the steps from one membership to the next
//! (docs/internals/protocol/membership.md#membership).
//!
//! # Contract
//! A log entry of kind [`Membership`](crate::log::entry::EntryKind::Membership) contains the
//! *whole* membership from there on. A node uses the latest one in its log, committed or not, as
//! described in Raft's dissertation (§4.1 there). If that entry is replaced, the previous
//! membership is in force again.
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

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Address;

use crate::id::{Incarnation, MemberId, NodeId};

pub use error::ChangeError;
pub use host_name::HostName;

/// The members of a group at one index of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// Number of the membership, which increases with each change. Clients and nodes compare
    /// memberships by it.
    pub epoch: u64,
    /// The members by identity.
    pub members: BTreeMap<MemberId, Member>,
    /// Last incarnation (generation of the node's storage) of each removed node. If the node joins
    /// again, it gets a later incarnation.
    pub removed: BTreeMap<NodeId, Incarnation>,
    /// Nodes that have lost their state and are expected to rejoin as new members. The set shows
    /// operators that the membership is incomplete, and delays a change of the service's version.
    pub awaited: BTreeSet<NodeId>,
    /// Host names of the members that have one. Each name resolves to the IP address in
    /// [`Addresses::peers`].
    pub names: BTreeMap<MemberId, HostName>,
    /// For each member, the boot id of the only process that may act as that member, or
    /// [`UNCLAIMED`]. A boot id is a random number that a process generates when it starts without
    /// data. A durable node keeps it on disk. The initial members of a cluster restored from a
    /// backup have no boot id here, because their identities come with the restored data.
    pub boot_ids: BTreeMap<MemberId, u64>,
}

/// Placeholder for the boot id (the random id of a node's data) of a member that has not been
/// started yet. An operator has added the member in advance, or has initialised the cluster without
/// it.
pub const UNCLAIMED: u64 = 0;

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
    /// The member is becoming a voter. During the joint consensus it counts only in the majority of
    /// the new configuration.
    Joining,
    /// The member is leaving the group. During joint consensus it votes in the old configuration,
    /// but not in the new one.
    Leaving,
    /// The member receives the log and does not vote.
    Learner {
        /// Whether the learner becomes a voter when it has caught up.
        promote: bool,
    },
}

/// Addresses of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Addresses {
    /// Address at which the node receives messages from other nodes, and from which it sends to
    /// them.
    pub peers: Address,
    /// Address at which the node receives requests meant for it alone, and from which it answers
    /// clients.
    pub requests: Address,
    /// Address at which the node receives requests meant for all nodes, if the network has no
    /// multicast.
    pub group_requests: Option<Address>,
}

impl Addresses {
    /// Returns the addresses: `peers`, `requests`, and `group_requests` if there is one.
    pub fn all(self) -> impl Iterator<Item = Address> {
        [self.peers, self.requests]
            .into_iter()
            .chain(self.group_requests)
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

    /// Whether the member is a voter in the new configuration of a joint consensus. Without a
    /// change in progress: whether it is a voter.
    pub fn is_incoming(self) -> bool {
        matches!(self, Self::Voter | Self::Joining)
    }

    /// Whether the member is a voter in the old configuration of a joint consensus. Without a
    /// change in progress: whether it is a voter.
    pub fn is_outgoing(self) -> bool {
        matches!(self, Self::Voter | Self::Leaving)
    }
}

impl Membership {
    /// Creates the first membership of a group.
    pub fn of_voters(voters: impl IntoIterator<Item = (MemberId, Addresses)>) -> Self {
        let member = |(id, addresses)| {
            (
                id,
                Member {
                    role: MemberRole::Voter,
                    addresses,
                },
            )
        };
        Self {
            epoch: 1,
            members: voters.into_iter().map(member).collect(),
            ..Self::default()
        }
    }

    /// Returns a copy of this initial membership in which each member is bound to one process.
    /// `boot_ids` identifies each node's process by the random number that it drew at its start.
    /// `None` unless `boot_ids` lists exactly the nodes of the membership.
    pub fn of_processes(&self, boot_ids: &BTreeMap<NodeId, u64>) -> Option<Self> {
        let has_same_nodes = self
            .members
            .keys()
            .map(|id| id.node())
            .eq(boot_ids.keys().copied());
        let boot_ids = self
            .members
            .keys()
            .copied()
            .zip(boot_ids.values().copied())
            .collect();
        has_same_nodes.then(|| Self {
            boot_ids,
            ..self.clone()
        })
    }

    /// The member with this identity.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The member with this node id. There is at most one.
    pub fn of_node(&self, node: NodeId) -> Option<(MemberId, &Member)> {
        self.members
            .iter()
            .find(|(id, _)| id.node() == node)
            .map(|(id, member)| (*id, member))
    }

    /// Returns whether `id` is one of the [voters](Self::voters).
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.get(id)
            .is_some_and(|member| !matches!(member.role, MemberRole::Learner { .. }))
    }

    /// Returns whether `node` is a member, or is awaited as its next incarnation.
    pub fn expects(&self, node: NodeId) -> bool {
        self.of_node(node).is_some() || self.awaited.contains(&node)
    }

    /// Whether a decision needs two majorities, because voters are joining or leaving.
    pub fn is_joint(&self) -> bool {
        self.members
            .values()
            .any(|member| matches!(member.role, MemberRole::Joining | MemberRole::Leaving))
    }

    /// All voters, including those that are joining or leaving.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(|role| !matches!(role, MemberRole::Learner { .. }))
    }

    /// The voters of the new configuration during joint consensus, or all voters if no change is in
    /// progress.
    pub fn incoming(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(MemberRole::is_incoming)
    }

    /// The voters of the old configuration during joint consensus, or all voters if no change is in
    /// progress.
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
        // Each member counts 1 if it is one of `those`, and otherwise -1.
        let mut incoming = 0;
        let mut outgoing = 0;
        for (id, member) in self
            .members
            .iter()
            .filter(|(_, member)| member.role.is_incoming() || member.role.is_outgoing())
        {
            let vote = if those(*id) { 1 } else { -1 };
            incoming += if member.role.is_incoming() { vote } else { 0 };
            outgoing += if member.role.is_outgoing() { vote } else { 0 };
        }
        guard!("quorum-without-outgoing", incoming > 0 && outgoing <= 0);
        guard!("quorum-without-incoming", outgoing > 0 && incoming <= 0);
        incoming > 0 && outgoing > 0
    }

    /// Whether the member `id` may be the leader: only if it is a voter once any change in progress
    /// has completed.
    pub fn may_lead(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.role.is_incoming())
    }

    /// Whether there are exactly three voters and no change is in progress. Any two of them are
    /// then a majority (docs/internals/protocol/normal-case.md#commit).
    pub fn has_three_voters(&self) -> bool {
        let voters = self
            .members
            .values()
            .try_fold(0, |voters, member| match member.role {
                MemberRole::Voter => Some(voters + 1),
                MemberRole::Learner { .. } => Some(voters),
                MemberRole::Joining | MemberRole::Leaving => None,
            });
        voters == Some(3)
    }

    /// Whether the member id `id` has been retired: its node was removed, or has rejoined with a
    /// later incarnation number.
    pub fn was_removed(&self, id: MemberId) -> bool {
        match self.of_node(id.node()) {
            Some((now, _)) => id.incarnation() < now.incarnation(),
            None => self
                .removed
                .get(&id.node())
                .is_some_and(|last| id.incarnation() <= *last),
        }
    }

    /// Returns a reduced copy of the membership to send to `node`. Its length is bounded, so that
    /// it fits in a datagram.
    ///
    /// The copy omits host names and the random ids of the members' data (boot ids). Of the nodes
    /// that are removed or expected to rejoin, it lists only `node`.
    #[must_use]
    pub fn as_sent_to(&self, node: NodeId) -> Self {
        let removed = self
            .removed
            .get(&node)
            .map(|was| (node, *was))
            .into_iter()
            .collect();
        let awaited = self.awaited.get(&node).copied().into_iter().collect();
        Self {
            epoch: self.epoch,
            members: self.members.clone(),
            removed,
            awaited,
            ..Self::default()
        }
    }

    /// Encodes the membership.
    pub fn emit(&self) -> Vec<u8> {
        let bytes = codec::emit(self);
        verify!(
            Self::parse(&bytes).is_none_or(|parsed| parsed == *self),
            "the encoding has the whole membership"
        );
        bytes
    }

    /// Decodes a membership; `None` if the bytes are invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        codec::parse(bytes)
    }

    fn with_role(&self, is: impl Fn(MemberRole) -> bool) -> impl Iterator<Item = MemberId> {
        self.members
            .iter()
            .filter(move |(_, member)| is(member.role))
            .map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests;

/// Maximum number of members of a group, including learners. It bounds the length of an encoded
/// membership in the log and in a datagram.
pub const MEMBERS_MAX: usize = 16;

/// Amount added to the membership's epoch (version number) when an operator forces one member to
/// continue alone, or founds a new group from a snapshot.
const RECOVERY_EPOCHS: u64 = 1 << 32;

/// Amount added to each node's incarnation number when a new group is founded from a snapshot. That
/// number counts the generations of a node's storage, and is part of its Raft id. The gap avoids
/// numbers that the old group may have used after the snapshot.
const REFOUNDED_INCARNATIONS: u32 = 1 << 16;

/// The possible steps from one membership to the next. Each returns a complete membership with the
/// next epoch.
impl Membership {
    /// Adds `node` as a learner. Returns its new member id and the next membership. With `promote`,
    /// the learner becomes a voter once it has caught up.
    ///
    /// The member id contains an incarnation number, which increases each time the node is added
    /// again. The new number is one more than the greater of `after` and the node's last number in
    /// this group.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn with_learner(
        &self,
        node: NodeId,
        addresses: Addresses,
        promote: bool,
        after: Incarnation,
    ) -> Result<(MemberId, Self), ChangeError> {
        self.is_settled()?;
        if let Some((id, _)) = self.of_node(node) {
            return Err(ChangeError::AlreadyMember(id));
        }
        if let Some((id, _)) = self
            .members
            .iter()
            .find(|(_, member)| member.addresses.overlap(&addresses))
        {
            return Err(ChangeError::AddressTaken(*id));
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(ChangeError::Full);
        }
        guard!(
            "incarnation-used-before",
            after.0
                > self
                    .removed
                    .get(&node)
                    .map_or(0, |incarnation| incarnation.0)
        );
        let last = self
            .removed
            .get(&node)
            .map_or(0, |incarnation| incarnation.0)
            .max(after.0);
        let id = MemberId::new(node, Incarnation(last + 1));
        let mut next = self.next();
        next.members.insert(
            id,
            Member {
                role: MemberRole::Learner { promote },
                addresses,
            },
        );
        next.removed.remove(&node);
        next.awaited.remove(&node);
        Ok((id, next))
    }

    /// Reserves the member id `id` for one process. `boot_id` is the random number that this
    /// process drew when it started without data.
    #[must_use]
    pub fn claimed_by(mut self, id: MemberId, boot_id: u64) -> Self {
        self.boot_ids.insert(id, boot_id);
        self
    }

    /// Starts to make a learner a voter. The result is joint; [`Self::settled`] completes the
    /// change.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn promoting(&self, id: MemberId) -> Result<Self, ChangeError> {
        self.is_settled()?;
        let mut next = self.next();
        match next.members.get_mut(&id) {
            Some(member) if matches!(member.role, MemberRole::Learner { .. }) => {
                member.role = MemberRole::Joining
            }
            Some(_) => return Err(ChangeError::AlreadyMember(id)),
            None => return Err(ChangeError::Unknown(id.node())),
        }
        Ok(next)
    }

    /// Removes a learner, or starts to remove a voter. In the second case the result is joint, and
    /// [`Self::settled`] completes the change. Also removes `node` from the nodes that are expected
    /// to rejoin.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn without(&self, node: NodeId) -> Result<Self, ChangeError> {
        self.is_settled()?;
        let mut next = self.next();
        let was_awaited = next.awaited.remove(&node);
        let Some((id, member)) = self.of_node(node) else {
            return if was_awaited {
                Ok(next)
            } else {
                Err(ChangeError::Unknown(node))
            };
        };
        if matches!(member.role, MemberRole::Learner { .. }) {
            next.bury(id);
            return Ok(next);
        }
        if self.incoming().all(|voter| voter == id) {
            guard!("remove-last-voter");
            return Err(ChangeError::LastVoter(id));
        }
        if let Some(member) = next.members.get_mut(&id) {
            member.role = MemberRole::Leaving;
        }
        Ok(next)
    }

    /// Notes that these nodes are about to join as new members.
    #[must_use]
    pub fn awaiting(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        if !mutated!(ReplacedNotAwaited) {
            self.awaited.extend(nodes);
        }
        self
    }

    /// Returns the next membership, in which each member listed in `moves` has the addresses given
    /// there.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn with_addresses(&self, moves: &[(MemberId, Addresses)]) -> Result<Self, ChangeError> {
        self.is_settled()?;
        let mut next = self.next();
        for (id, addresses) in moves {
            next.members
                .get_mut(id)
                .ok_or(ChangeError::Unknown(id.node()))?
                .addresses = *addresses;
        }
        for (id, addresses) in moves {
            let taken = |(other, member): &(&MemberId, &Member)| {
                *other != id && member.addresses.overlap(addresses)
            };
            if let Some((other, _)) = next.members.iter().find(taken) {
                return Err(ChangeError::AddressTaken(*other));
            }
        }
        Ok(next)
    }

    /// Sets or removes the host names of members. `None` if that changes nothing, or if a change is
    /// in progress.
    pub fn with_names<'a>(
        &self,
        names: impl Iterator<Item = (MemberId, Option<&'a HostName>)>,
    ) -> Option<Self> {
        self.is_settled().ok()?;
        let mut next = None;
        for (id, name) in
            names.filter(|(id, name)| self.names.get(id) != *name && self.members.contains_key(id))
        {
            let names = &mut next.get_or_insert_with(|| self.next()).names;
            match name {
                Some(name) => names.insert(id, name.clone()),
                None => names.remove(&id),
            };
        }
        next
    }

    /// Completes the change of a joint membership. `None` if no change is in progress.
    pub fn settled(&self) -> Option<Self> {
        if !self.is_joint() {
            return None;
        }
        let mut next = self.next();
        for (id, member) in &self.members {
            match member.role {
                MemberRole::Leaving => next.bury(*id),
                MemberRole::Joining => {
                    next.members.insert(
                        *id,
                        Member {
                            role: MemberRole::Voter,
                            ..*member
                        },
                    );
                }
                MemberRole::Voter | MemberRole::Learner { .. } => {}
            }
        }
        Some(next)
    }

    /// Returns a membership with `id` as the only member, or `None` if `id` is not a member. It is
    /// used when an operator declares all other members permanently lost; the cluster never takes
    /// this step by itself.
    ///
    /// The lost members may have made membership changes that this node missed, so the epoch (the
    /// membership's version number) jumps far ahead. `heard` lists members from those changes that
    /// this node has heard from. They are marked as removed too, so that no new node reuses their
    /// identities.
    pub fn alone(&self, id: MemberId, heard: impl IntoIterator<Item = MemberId>) -> Option<Self> {
        let mut alone = Self {
            epoch: self.epoch + RECOVERY_EPOCHS,
            ..self.clone()
        };
        for other in self.members.keys().filter(|other| **other != id) {
            alone.bury(*other);
        }
        for other in heard.into_iter().filter(|other| other.node() != id.node()) {
            if !alone.was_removed(other) {
                guard!("recovery-forgets-heard-member");
                alone.bury(other);
            }
        }
        alone.awaited.clear();
        alone.members.get_mut(&id)?.role = MemberRole::Voter;
        Some(alone)
    }

    /// Returns the first membership of a new group that starts from this group's state, with
    /// `nodes` as its voters.
    ///
    /// Each node gets a new incarnation number, so its Raft id differs from all ids that the old
    /// group has used.
    #[must_use]
    pub fn for_new_group(&self, nodes: impl IntoIterator<Item = (NodeId, Addresses)>) -> Self {
        let after = |node: NodeId| {
            let here = self.of_node(node).map(|(id, _)| id.incarnation());
            here.max(self.removed.get(&node).copied())
                .map_or(0, |last| last.0)
        };
        let voters = nodes.into_iter().map(|(node, at)| {
            (
                MemberId::new(
                    node,
                    Incarnation(after(node).saturating_add(REFOUNDED_INCARNATIONS)),
                ),
                at,
            )
        });
        let founded = Self::of_voters(voters);
        let mut removed = self.last_incarnations();
        removed.retain(|node, _| founded.of_node(*node).is_none());
        Self {
            epoch: self.epoch + RECOVERY_EPOCHS,
            removed,
            ..founded
        }
    }

    /// Returns the latest incarnation number of each current or former member. A node's incarnation
    /// number increases when it rejoins after losing its storage.
    pub fn last_incarnations(&self) -> BTreeMap<NodeId, Incarnation> {
        let mut last = self.removed.clone();
        last.extend(self.members.keys().map(|id| (id.node(), id.incarnation())));
        last
    }

    fn next(&self) -> Self {
        Self {
            epoch: self.epoch + 1,
            ..self.clone()
        }
    }

    fn is_settled(&self) -> Result<(), ChangeError> {
        if guard!("change-while-joint", self.is_joint()) {
            Err(ChangeError::UnderWay)
        } else {
            Ok(())
        }
    }

    fn bury(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.names.remove(&id);
        self.boot_ids.remove(&id);
        self.removed.insert(id.node(), id.incarnation());
    }
}

impl Addresses {
    fn overlap(&self, other: &Self) -> bool {
        let all = |of: &Self| [Some(of.peers), Some(of.requests), of.group_requests];
        all(self)
            .iter()
            .flatten()
            .any(|ours| all(other).iter().flatten().any(|theirs| ours == theirs))
    }
}
