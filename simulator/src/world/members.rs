//! Membership changes: an operator's commands to the group, and the start of admitted nodes
//! (protocol.md §7.5, §7.6).

use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::CommandError;
use hovercraft_core::{Incarnation, MemberId, Membership, Node, NodeId};
use r2p2::Instant;

use super::World;
use super::addresses::{addresses, member};
use super::archive::Archive;
use crate::flight::Party;

/// Returns the first membership of a group of so many nodes.
pub(super) fn first_membership(nodes: u16) -> Membership {
    Membership::of_voters((1..=nodes).map(|id| (member(id), addresses(id))))
}

impl World {
    /// Asks the leader to admit a node on this host, and starts the node once it is admitted. The
    /// host must run nothing, or a process without state.
    ///
    /// The caller repeats this until it returns the identity of the new node. That is the
    /// incarnation after the last one that ran here.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn admit(&mut self, id: u16, promote: bool) -> Result<Option<MemberId>, CommandError> {
        let last = self.host(id).member.as_ref().map_or(Incarnation(0), |(me, _)| me.incarnation());
        let at = self.addresses_of(id);
        let admitted = self.command(|node, now| node.admit(now, NodeId(id), at, promote, last))?;
        let Some(me) = admitted else { return Ok(None) };
        if let Err(violation) = self.checkers[0].admitted(me) {
            self.report(violation);
        }
        // An operator may ask any node; this one asks the leader.
        let told = self.leader().and_then(|leader| self.node(leader)).map(|node| node.committed_membership().clone());
        let Some(told) = told.filter(|told| told.get(me).is_some()) else { return Ok(None) };
        self.faults.admissions += 1;
        self.host_mut(id).cluster =
            self.leader().and_then(|leader| self.node(leader)).map(Node::cluster).unwrap_or_default();
        let disk = self.new_disk(id);
        let archive = Archive::new(self.config.disk, id.into());
        let host = self.host_mut(id);
        (host.disk, host.archive) = (disk, archive);
        self.start_as(me, told);
        Ok(Some(me))
    }

    /// Asks the leader to remove a node. The caller repeats this until the group does not know the
    /// node any longer.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn remove(&mut self, id: u16) -> Result<(), CommandError> {
        self.command(|node, now| node.remove(now, NodeId(id)))
    }

    /// Asks the leader to transfer leadership to a node, or to the most suitable one.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn request_transfer(&mut self, to: Option<u16>) -> Result<(), CommandError> {
        self.command(|node, now| node.request_transfer(now, to.map(NodeId)))
    }

    /// Lets a node continue alone, because the majority of its group is lost.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn recover(&mut self, id: u16) -> Result<(), CommandError> {
        let now = self.local_now(Party::Node(id));
        let Some(running) = &mut self.host_mut(id).running else {
            return Err(CommandError::NotLeader { leader: None });
        };
        let done = running.node.recover(now);
        self.drive_node(id);
        done
    }

    /// Returns the number of hosts, with or without a node.
    pub fn hosts(&self) -> u16 {
        self.config.hosts()
    }

    /// Returns the identity of the node that runs on this host, or ran there last.
    pub fn member(&self, id: u16) -> Option<MemberId> {
        self.host(id).member.as_ref().map(|(me, _)| *me)
    }

    /// Returns whether the node on this host was first started as the only voter of its group. If
    /// it restarts with that membership, it elects itself without asking other nodes.
    pub fn began_alone(&self, id: u16) -> bool {
        self.host(id).member.as_ref().is_some_and(|(me, first)| first.voters().eq([*me]))
    }

    /// Returns the epoch of the latest membership in the log of the node on this host. The
    /// membership may be uncommitted, and the node need not run.
    pub fn epoch(&self, id: u16) -> u64 {
        self.host(id).epoch
    }

    /// Returns whether the node on this host has lost its promises, so that it must return as
    /// another incarnation.
    pub fn is_gone(&self, id: u16) -> bool {
        // A router's workers make no promises.
        self.host(id).is_gone && self.config.router.is_none()
    }

    /// Returns the latest committed membership that the leader knows, if there is a leader.
    pub fn members(&self) -> Option<&Membership> {
        Some(self.node(self.leader()?)?.committed_membership())
    }

    /// Returns whether there is a leader and its latest membership is final: it is committed and
    /// not joint, and all nodes that are to vote do so.
    pub fn members_settled(&self) -> bool {
        let Some(node) = self.leader().and_then(|id| self.node(id)) else { return false };
        let membership = node.membership();
        let waits = membership.members.values().any(|member| member.role == MemberRole::Learner { promote: true });
        !membership.is_joint() && !waits && node.committed_membership() == membership
    }

    /// Runs a command on the leader.
    ///
    /// # Errors
    /// The error of the command, or [`CommandError::NotLeader`] if there is no leader.
    pub fn command<T>(
        &mut self,
        command: impl FnOnce(&mut Node, Instant) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let leader = self.leader().ok_or(CommandError::NotLeader { leader: None })?;
        let now = self.local_now(Party::Node(leader));
        let Some(running) = &mut self.host_mut(leader).running else {
            return Err(CommandError::NotLeader { leader: None });
        };
        let done = command(&mut running.node, now);
        self.drive_node(leader);
        done
    }
}
