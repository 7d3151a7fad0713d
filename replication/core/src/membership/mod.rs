//! Group membership and its transitions (docs/internals/protocol/membership.md#membership).
//!
//! Each membership entry in the log contains the *complete* membership, not just a change. As in
//! §4.1 of the Raft dissertation, a node uses the latest membership in its log, whether or not it's
//! committed. The `raft` crate normally switches when the entry is applied, but that is only safe
//! if the commit index is stored durably.
//!
//! New members start as learners, and voters change by joint consensus, one change at a time.

mod codec;
mod error;
mod host_name;

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Address;

use crate::id::{Incarnation, MemberId, NodeId};

pub use error::ChangeError;
pub use host_name::HostName;

/// The members of a group at some log index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// Increases with every change.
    pub epoch: u64,
    /// The members by id.
    pub members: BTreeMap<MemberId, Member>,
    /// The last incarnation of each removed node, so that it rejoins with a later one.
    pub removed: BTreeMap<NodeId, Incarnation>,
    /// Nodes that lost their state and are expected to rejoin. They are shown to operators, and
    /// delay service upgrades.
    pub awaited: BTreeSet<NodeId>,
    /// Members' host names, which resolve to their [`Addresses::peers`] IP.
    pub names: BTreeMap<MemberId, HostName>,
    /// The boot id of the only process allowed to act as each member, or [`UNCLAIMED`]. Absent for
    /// the founders of a restored cluster, whose identities come with the data.
    pub boot_ids: BTreeMap<MemberId, u64>,
}

/// The boot id of a member that was added, or listed at `init`, before it started.
pub const UNCLAIMED: u64 = 0;

/// A member's role and addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's role.
    pub role: MemberRole,
    /// The member's addresses.
    pub addresses: Addresses,
}

/// A member's part in consensus.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MemberRole {
    /// A full voter.
    Voter,
    /// Votes only in the new configuration of a joint membership.
    Joining,
    /// Votes only in the old configuration of a joint membership.
    Leaving,
    /// Receives the log, but doesn't vote.
    Learner {
        /// Whether it becomes a voter once caught up.
        promote: bool,
    },
}

/// A node's addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Addresses {
    /// For traffic to and from other nodes.
    pub peers: Address,
    /// For requests to this node alone, and for all replies.
    pub requests: Address,
    /// For requests to all nodes, on networks without multicast.
    pub group_requests: Option<Address>,
}

impl Addresses {
    /// Iterates over the addresses in field order.
    pub fn all(self) -> impl Iterator<Item = Address> {
        [self.peers, self.requests]
            .into_iter()
            .chain(self.group_requests)
    }
}

impl MemberRole {
    /// The role's display name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Learner { .. } => "learner",
        }
    }

    /// Whether the member votes in the new configuration.
    pub fn is_incoming(self) -> bool {
        matches!(self, Self::Voter | Self::Joining)
    }

    /// Whether the member votes in the old configuration.
    pub fn is_outgoing(self) -> bool {
        matches!(self, Self::Voter | Self::Leaving)
    }
}

impl Membership {
    /// Creates a group's initial membership.
    pub fn from_voters(voters: impl IntoIterator<Item = (MemberId, Addresses)>) -> Self {
        let as_voter = |(id, addresses)| {
            let role = MemberRole::Voter;
            (id, Member { role, addresses })
        };
        Self {
            epoch: 1,
            members: voters.into_iter().map(as_voter).collect(),
            ..Self::default()
        }
    }

    /// Binds each founder to a boot id. Returns `None` unless `boot_ids` lists exactly the members.
    pub fn with_boot_ids(&self, boot_ids: &BTreeMap<NodeId, u64>) -> Option<Self> {
        let nodes = self.members.keys().map(|id| id.node());
        if !nodes.eq(boot_ids.keys().copied()) {
            return None;
        }

        let ids = self.members.keys().copied();
        Some(Self {
            boot_ids: ids.zip(boot_ids.values().copied()).collect(),
            ..self.clone()
        })
    }

    /// Looks up a member.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Looks up a node's only member.
    pub fn member_of(&self, node: NodeId) -> Option<(MemberId, &Member)> {
        self.members
            .iter()
            .find(|(id, _)| id.node() == node)
            .map(|(id, member)| (*id, member))
    }

    /// Whether `id` is one of the [voters](Self::voters).
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.get(id)
            .is_some_and(|member| !matches!(member.role, MemberRole::Learner { .. }))
    }

    /// Whether `node` is a member or is awaited.
    pub fn is_expected(&self, node: NodeId) -> bool {
        self.member_of(node).is_some() || self.awaited.contains(&node)
    }

    /// Whether voters are joining or leaving, so that decisions need two majorities.
    pub fn is_joint(&self) -> bool {
        self.members
            .values()
            .any(|member| matches!(member.role, MemberRole::Joining | MemberRole::Leaving))
    }

    /// All voters, including joining and leaving ones.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(|role| !matches!(role, MemberRole::Learner { .. }))
    }

    /// The voters of the new configuration (all voters, unless joint).
    pub fn incoming(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(MemberRole::is_incoming)
    }

    /// The voters of the old configuration (all voters, unless joint).
    pub fn outgoing(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(MemberRole::is_outgoing)
    }

    /// The non-voting members.
    pub fn learners(&self) -> impl Iterator<Item = MemberId> {
        self.with_role(|role| matches!(role, MemberRole::Learner { .. }))
    }

    /// Whether the members matching `agrees` form a majority of both configurations.
    pub fn is_quorum(&self, agrees: impl Fn(MemberId) -> bool) -> bool {
        // Votes for minus votes against.
        let mut incoming_margin = 0;
        let mut outgoing_margin = 0;
        for (id, member) in &self.members {
            if matches!(member.role, MemberRole::Learner { .. }) {
                continue;
            }
            let vote = if agrees(*id) { 1 } else { -1 };
            if member.role.is_incoming() {
                incoming_margin += vote;
            }
            if member.role.is_outgoing() {
                outgoing_margin += vote;
            }
        }
        guard!(
            "quorum-without-outgoing",
            incoming_margin > 0 && outgoing_margin <= 0
        );
        guard!(
            "quorum-without-incoming",
            outgoing_margin > 0 && incoming_margin <= 0
        );
        incoming_margin > 0 && outgoing_margin > 0
    }

    /// Whether `id` may lead, which requires being a voter in the new configuration.
    pub fn can_lead(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.role.is_incoming())
    }

    /// Whether there are exactly three voters and no change in progress, so that any two are a
    /// quorum.
    pub fn has_three_voters(&self) -> bool {
        let mut voters = 0;
        for member in self.members.values() {
            match member.role {
                MemberRole::Voter => voters += 1,
                MemberRole::Learner { .. } => {}
                MemberRole::Joining | MemberRole::Leaving => return false,
            }
        }
        voters == 3
    }

    /// Whether `id` was removed, or superseded by a later incarnation.
    pub fn was_removed(&self, id: MemberId) -> bool {
        match self.member_of(id.node()) {
            Some((current, _)) => id.incarnation() < current.incarnation(),
            None => self
                .removed
                .get(&id.node())
                .is_some_and(|last| id.incarnation() <= *last),
        }
    }

    /// Returns a copy that fits in a datagram, without host names, boot ids, or other removed and
    /// awaited nodes.
    #[must_use]
    pub fn trimmed_for(&self, node: NodeId) -> Self {
        let removed = self
            .removed
            .get(&node)
            .map(|incarnation| (node, *incarnation));
        let awaited = self.awaited.get(&node).copied();
        Self {
            epoch: self.epoch,
            members: self.members.clone(),
            removed: removed.into_iter().collect(),
            awaited: awaited.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Encodes the membership.
    pub fn emit(&self) -> Vec<u8> {
        let bytes = codec::emit(self);
        verify!(
            Self::parse(&bytes).is_none_or(|parsed| parsed == *self),
            "the encoding round-trips"
        );
        bytes
    }

    /// Decodes and validates a membership.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        codec::parse(bytes)
    }

    fn with_role(&self, filter: impl Fn(MemberRole) -> bool) -> impl Iterator<Item = MemberId> {
        self.members
            .iter()
            .filter(move |(_, member)| filter(member.role))
            .map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests;

/// Maximum group size, including learners.
pub const MEMBERS_MAX: usize = 16;

const RECOVERY_EPOCH_JUMP: u64 = 1 << 32;

/// Skips any incarnations that the old group used after the snapshot.
const RESTORE_INCARNATION_JUMP: u32 = 1 << 16;

impl Membership {
    /// Adds `node` as a learner, with an incarnation later than both `after` and its last one in
    /// this group.
    pub fn with_learner(
        &self,
        node: NodeId,
        addresses: Addresses,
        promote: bool,
        after: Incarnation,
    ) -> Result<(MemberId, Self), ChangeError> {
        self.ensure_not_joint()?;
        if let Some((id, _)) = self.member_of(node) {
            return Err(ChangeError::AlreadyMember(id));
        }
        let shares_address =
            |(_, member): &(&MemberId, &Member)| member.addresses.overlaps(&addresses);
        if let Some((id, _)) = self.members.iter().find(shares_address) {
            return Err(ChangeError::AddressTaken(*id));
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(ChangeError::Full);
        }

        let last_removed = self
            .removed
            .get(&node)
            .map_or(0, |incarnation| incarnation.0);
        guard!("incarnation-used-before", after.0 > last_removed);
        let id = MemberId::new(node, Incarnation(last_removed.max(after.0) + 1));

        let role = MemberRole::Learner { promote };
        let mut next = self.with_next_epoch();
        next.members.insert(id, Member { role, addresses });
        next.removed.remove(&node);
        next.awaited.remove(&node);
        Ok((id, next))
    }

    /// Binds member `id` to the process with `boot_id`, which runs on the host `name`.
    #[must_use]
    pub fn claimed_by(mut self, id: MemberId, boot_id: u64, name: Option<&HostName>) -> Self {
        self.boot_ids.insert(id, boot_id);
        // The member would report its name itself, but only once it has caught up. If it loses its
        // data and moves before then, the name is all that identifies its replacement.
        self.names.extend(name.map(|name| (id, name.clone())));
        self
    }

    /// Starts promoting a learner. The result is joint until [`Self::leave_joint`].
    pub fn with_promoted(&self, id: MemberId) -> Result<Self, ChangeError> {
        self.ensure_not_joint()?;
        let mut next = self.with_next_epoch();
        match next.members.get_mut(&id) {
            Some(member) if matches!(member.role, MemberRole::Learner { .. }) => {
                member.role = MemberRole::Joining
            }
            Some(_) => return Err(ChangeError::AlreadyMember(id)),
            None => return Err(ChangeError::Unknown(id.node())),
        }
        Ok(next)
    }

    /// Removes a member or an awaited node. For a voter, the result is joint until
    /// [`Self::leave_joint`].
    pub fn without(&self, node: NodeId) -> Result<Self, ChangeError> {
        self.ensure_not_joint()?;
        let mut next = self.with_next_epoch();
        let was_awaited = next.awaited.remove(&node);
        let Some((id, member)) = self.member_of(node) else {
            return if was_awaited {
                Ok(next)
            } else {
                Err(ChangeError::Unknown(node))
            };
        };

        if matches!(member.role, MemberRole::Learner { .. }) {
            next.retire(id);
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

    /// Marks `nodes` as expected to rejoin.
    #[must_use]
    pub fn with_awaited(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        if !mutated!(ReplacedNotAwaited) {
            self.awaited.extend(nodes);
        }
        self
    }

    /// Changes the addresses of the members in `moves`.
    pub fn with_addresses(&self, moves: &[(MemberId, Addresses)]) -> Result<Self, ChangeError> {
        self.ensure_not_joint()?;
        let mut next = self.with_next_epoch();
        for (id, addresses) in moves {
            let member = next
                .members
                .get_mut(id)
                .ok_or(ChangeError::Unknown(id.node()))?;
            member.addresses = *addresses;
        }

        // Check only after all moves, so that members can swap addresses.
        for (id, addresses) in moves {
            let conflicts = |(other, member): &(&MemberId, &Member)| {
                *other != id && member.addresses.overlaps(addresses)
            };
            if let Some((other, _)) = next.members.iter().find(conflicts) {
                return Err(ChangeError::AddressTaken(*other));
            }
        }
        Ok(next)
    }

    /// Sets or clears host names. Returns `None` if nothing changes or the membership is joint.
    pub fn with_names<'a>(
        &self,
        names: impl Iterator<Item = (MemberId, Option<&'a HostName>)>,
    ) -> Option<Self> {
        self.ensure_not_joint().ok()?;

        let mut next = None;
        for (id, name) in names {
            if self.names.get(&id) == name || !self.members.contains_key(&id) {
                continue;
            }
            let next = next.get_or_insert_with(|| self.with_next_epoch());
            match name {
                Some(name) => next.names.insert(id, name.clone()),
                None => next.names.remove(&id),
            };
        }
        next
    }

    /// Completes a joint membership, or returns `None` if it isn't joint.
    pub fn leave_joint(&self) -> Option<Self> {
        if !self.is_joint() {
            return None;
        }

        let mut next = self.with_next_epoch();
        for (id, member) in &self.members {
            match member.role {
                MemberRole::Leaving => next.retire(*id),
                MemberRole::Joining => {
                    let role = MemberRole::Voter;
                    next.members.insert(*id, Member { role, ..*member });
                }
                MemberRole::Voter | MemberRole::Learner { .. } => {}
            }
        }
        Some(next)
    }

    /// Makes the member `id` the only one, after an operator has declared all others lost.
    ///
    /// This node may have missed changes, so the epoch jumps far ahead, and the senders in
    /// `heard_from` are retired too, so that their ids are never reused.
    pub fn with_sole_member(
        &self,
        id: MemberId,
        heard_from: impl IntoIterator<Item = MemberId>,
    ) -> Option<Self> {
        let mut next = Self {
            epoch: self.epoch + RECOVERY_EPOCH_JUMP,
            ..self.clone()
        };

        for other in self.members.keys().filter(|other| **other != id) {
            next.retire(*other);
        }
        for other in heard_from
            .into_iter()
            .filter(|other| other.node() != id.node())
        {
            if !next.was_removed(other) {
                guard!("recovery-forgets-heard-member");
                next.retire(other);
            }
        }

        next.awaited.clear();
        next.members.get_mut(&id)?.role = MemberRole::Voter;
        Some(next)
    }

    /// Returns the initial membership of a group restored from this one's state. Its voters,
    /// `nodes`, get incarnations that the old group never used.
    #[must_use]
    pub fn for_new_group(&self, nodes: impl IntoIterator<Item = (NodeId, Addresses)>) -> Self {
        let last_incarnation = |node: NodeId| {
            let current = self.member_of(node).map(|(id, _)| id.incarnation());
            let removed = self.removed.get(&node).copied();
            current.max(removed).map_or(0, |last| last.0)
        };
        let voters = nodes.into_iter().map(|(node, addresses)| {
            let incarnation =
                Incarnation(last_incarnation(node).saturating_add(RESTORE_INCARNATION_JUMP));
            (MemberId::new(node, incarnation), addresses)
        });

        let new_group = Self::from_voters(voters);
        let mut removed = self.last_incarnations();
        removed.retain(|node, _| new_group.member_of(*node).is_none());
        Self {
            epoch: self.epoch + RECOVERY_EPOCH_JUMP,
            removed,
            ..new_group
        }
    }

    /// The latest incarnation of every current or former member.
    pub fn last_incarnations(&self) -> BTreeMap<NodeId, Incarnation> {
        let mut last = self.removed.clone();
        last.extend(self.members.keys().map(|id| (id.node(), id.incarnation())));
        last
    }

    fn with_next_epoch(&self) -> Self {
        Self {
            epoch: self.epoch + 1,
            ..self.clone()
        }
    }

    fn ensure_not_joint(&self) -> Result<(), ChangeError> {
        if guard!("change-while-joint", self.is_joint()) {
            Err(ChangeError::InProgress)
        } else {
            Ok(())
        }
    }

    fn retire(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.names.remove(&id);
        self.boot_ids.remove(&id);
        self.removed.insert(id.node(), id.incarnation());
    }
}

impl Addresses {
    fn overlaps(&self, other: &Self) -> bool {
        self.all()
            .any(|ours| other.all().any(|theirs| ours == theirs))
    }
}
