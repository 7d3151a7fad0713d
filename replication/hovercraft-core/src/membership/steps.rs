//! The possible steps from one membership to the next. Each returns a complete membership with the
//! next epoch.

use super::{Addresses, ChangeError, HostName, Member, MemberRole, Membership};
use crate::id::{Incarnation, MemberId, NodeId};

/// Maximum number of members of a group, including learners. It bounds the length of an encoded
/// membership in the log and in a datagram.
pub const MEMBERS_MAX: usize = 16;

/// Increase of the epoch when a member continues alone.
const RECOVERY_EPOCHS: u64 = 1 << 32;

/// Increase of the incarnations when a new group is founded from a snapshot. The old group may have
/// continued since, with later incarnations.
const REFOUNDED_INCARNATIONS: u32 = 1 << 16;

impl Membership {
    /// Adds a node as a learner. Returns its new identity and the next membership.
    ///
    /// Its incarnation is one more than the last one known to the group, or than `after` if that is
    /// greater.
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
        if let Some((id, _)) = self.members.iter().find(|(_, member)| member.addresses.overlap(&addresses)) {
            return Err(ChangeError::AddressTaken(*id));
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(ChangeError::Full);
        }
        let last = self.removed.get(&node).map_or(0, |incarnation| incarnation.0).max(after.0);
        let id = MemberId::new(node, Incarnation(if mutated!(IncarnationReused) { last.max(1) } else { last + 1 }));
        let mut next = self.next();
        next.members.insert(id, Member { role: MemberRole::Learner { promote }, addresses });
        next.removed.remove(&node);
        next.awaited.remove(&node);
        Ok((id, next))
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
            Some(member) if matches!(member.role, MemberRole::Learner { .. }) => member.role = MemberRole::Joining,
            Some(_) => return Err(ChangeError::AlreadyMember(id)),
            None => return Err(ChangeError::Unknown(id.node())),
        }
        Ok(next)
    }

    /// Removes a learner, or starts to remove a voter. In the second case the result is joint, and
    /// [`Self::settled`] completes the change. An awaited node is no longer awaited afterwards.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn without(&self, node: NodeId) -> Result<Self, ChangeError> {
        self.is_settled()?;
        let mut next = self.next();
        let was_awaited = next.awaited.remove(&node);
        let Some((id, member)) = self.of_node(node) else {
            return if was_awaited { Ok(next) } else { Err(ChangeError::Unknown(node)) };
        };
        if matches!(member.role, MemberRole::Learner { .. }) {
            next.bury(id);
            return Ok(next);
        }
        if self.incoming().all(|voter| voter == id) {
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

    /// Changes the addresses of a member.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn with_addresses(&self, moves: &[(MemberId, Addresses)]) -> Result<Self, ChangeError> {
        self.is_settled()?;
        let mut next = self.next();
        for (id, addresses) in moves {
            next.members.get_mut(id).ok_or(ChangeError::Unknown(id.node()))?.addresses = *addresses;
        }
        for (id, addresses) in moves {
            let taken = |(other, member): &(&MemberId, &Member)| *other != id && member.addresses.overlap(addresses);
            if let Some((other, _)) = next.members.iter().find(taken) {
                return Err(ChangeError::AddressTaken(*other));
            }
        }
        Ok(next)
    }

    /// Sets or removes the host names of members. `None` if that changes nothing, or if a change is
    /// in progress.
    pub fn with_names<'a>(&self, names: impl Iterator<Item = (MemberId, Option<&'a HostName>)>) -> Option<Self> {
        self.is_settled().ok()?;
        let mut next = None;
        for (id, name) in names.filter(|(id, name)| self.names.get(id) != *name && self.members.contains_key(id)) {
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
                    next.members.insert(*id, Member { role: MemberRole::Voter, ..*member });
                }
                MemberRole::Voter | MemberRole::Learner { .. } => {}
            }
        }
        Some(next)
    }

    /// The membership with which a node continues alone after the other members were lost for ever.
    /// A group cannot decide this step; an operator does.
    ///
    /// The others may have continued to later epochs without this node, so the new epoch is far
    /// beyond theirs.
    pub fn alone(&self, id: MemberId) -> Option<Self> {
        let mut alone = Self { epoch: self.epoch + RECOVERY_EPOCHS, ..self.clone() };
        for other in self.members.keys().filter(|other| **other != id) {
            alone.bury(*other);
        }
        alone.awaited.clear();
        alone.members.get_mut(&id)?.role = MemberRole::Voter;
        Some(alone)
    }

    /// The first membership of the empty group that `node` starts after all members of this one
    /// have lost their state (protocol.md §7.5). Returns the node's new identity too.
    ///
    /// `node` is the only member, and the other nodes join it. No incarnation that this group has
    /// known returns, and neither does any up to `after` of `node`.
    #[must_use]
    pub fn started_empty(&self, node: NodeId, addresses: Addresses, after: Incarnation) -> (MemberId, Self) {
        let mut removed = self.removed.clone();
        removed.extend(self.members.keys().map(|id| (id.node(), id.incarnation())));
        let last = removed.remove(&node).map_or(after, |known| known.max(after));
        let id = MemberId::new(node, Incarnation(last.0 + 1));
        (id, Self { epoch: self.epoch + RECOVERY_EPOCHS, removed, ..Self::of_voters([(id, addresses)]) })
    }

    /// The first membership of a new group that starts with the state of this one.
    ///
    /// Each node gets an incarnation that the old group has not known.
    #[must_use]
    pub fn for_new_group(&self, nodes: impl IntoIterator<Item = (NodeId, Addresses)>) -> Self {
        let after = |node: NodeId| {
            let here = self.of_node(node).map(|(id, _)| id.incarnation());
            here.max(self.removed.get(&node).copied()).map_or(0, |last| last.0)
        };
        let voters = nodes.into_iter().map(|(node, at)| {
            (MemberId::new(node, Incarnation(after(node).saturating_add(REFOUNDED_INCARNATIONS))), at)
        });
        let mut founded = Self { epoch: self.epoch + RECOVERY_EPOCHS, ..Self::of_voters(voters) };
        for id in self.members.keys() {
            if founded.of_node(id.node()).is_none() {
                founded.removed.insert(id.node(), id.incarnation());
            }
        }
        founded
    }

    fn next(&self) -> Self {
        Self { epoch: self.epoch + 1, ..self.clone() }
    }

    fn is_settled(&self) -> Result<(), ChangeError> {
        if self.is_joint() { Err(ChangeError::UnderWay) } else { Ok(()) }
    }

    fn bury(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.names.remove(&id);
        self.removed.insert(id.node(), id.incarnation());
    }
}

impl Addresses {
    fn overlap(&self, other: &Self) -> bool {
        let all = |of: &Self| [Some(of.peers), Some(of.requests), of.group_requests];
        all(self).iter().flatten().any(|ours| all(other).iter().flatten().any(|theirs| ours == theirs))
    }
}
