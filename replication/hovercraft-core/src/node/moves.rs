//! Follows members to new addresses (protocol.md §7.14).
//!
//! A member is its identity, not its address. It has moved if its process talks from an address
//! that the membership does not state. Anyone can repeat a datagram from an address of his own. So
//! this node sends a number to the new address, and believes it only after the member has returned
//! the number from there. The leader then writes the new addresses into the log, from where clients
//! and later members learn them.
//!
//! The other direction needs a hint: a member that neither talks nor hears may be found at the
//! address that the configuration or a name server states now ([`Node::handle_address`]). The log
//! has the host names too, because a configuration lacks the members that have joined later.

use std::collections::BTreeMap;
use std::hash::Hasher;

use r2p2::{Address, Instant, Recurring};
use siphasher::sip::SipHasher13;

use super::Node;
use super::output::Destination;
use crate::id::{MemberId, NodeId};
use crate::membership::{Addresses, HostName};
use crate::message::{Envelope, Located, Message, Refusal, Refused};

/// Bit of the number in a Locate that marks it as the reaction to a Located with a wrong number.
const SECOND_ATTEMPT: u64 = 1;

/// A node's state for tracking the addresses and host names of members.
#[derive(Debug, Default)]
pub(super) struct Moves {
    check_at: Instant,
    conflict: Recurring,
    own_name: Option<HostName>,
    /// Host names that members have recently reported to this leader. A member repeats its name
    /// until the log has it.
    told_names: BTreeMap<MemberId, Option<HostName>>,
}

impl Node {
    /// Handles what the configuration or a name server states now about a node. To be called at the
    /// start for each configured node, and whenever an address changes. A name may have several
    /// addresses.
    ///
    /// For this node itself, the group adopts the first ones. Those of other nodes are only hints,
    /// which this node tries while they are silent.
    pub fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        if node == self.config.me.node() {
            self.config.addresses = addresses.first().copied().or(self.config.addresses);
        } else {
            self.roster.set_hints(node, addresses.iter().map(|of| of.peers).collect());
        }
    }

    /// Sets the host name of this node, which the group writes into its membership. The driver
    /// should look up the [names](crate::Membership::names) of the other members for
    /// [`Self::handle_address`].
    pub fn set_host_name(&mut self, name: Option<HostName>) {
        self.moves.own_name = name;
    }

    /// Whether this node misses a member, so that the driver should look up names more often.
    pub fn misses_a_member(&self, now: Instant) -> bool {
        self.roster.peers().iter().any(|peer| self.consensus.leader().is_none() || self.is_missed(now, *peer))
    }

    fn is_missed(&self, now: Instant, member: MemberId) -> bool {
        let within = self.config.timing.election_min();
        !self.has_heard(member)
            || self.leading.as_ref().is_some_and(|leading| leading.acknowledging(now, within).all(|id| id != member))
    }

    /// Regularly looks for silent members, and compares the membership with the addresses in use.
    pub(super) fn check_addresses(&mut self, now: Instant) {
        if now < self.moves.check_at {
            return;
        }
        self.moves.check_at = now + self.config.timing.election_min();
        for member in self.roster.sources().to_vec() {
            // A member may move on or back, or learn its new address later than this node.
            let moved = self.roster.check_move(member);
            if let Some((at, _)) = moved {
                self.send_locate(member, at, 0);
            }
            if moved.map_or_else(|| self.is_missed(now, member), |(_, is_confirmed)| !is_confirmed) {
                self.look_for(member);
            }
        }
        // The leader sees no new source if only the name or the address for clients has changed.
        let is_renamed = self.membership().names.get(&self.config.me) != self.moves.own_name.as_ref();
        if let (Some(addresses), Some(leader), None) = (self.config.addresses, self.consensus.leader(), &self.leading)
            && self.membership().get(self.config.me).is_some_and(|stated| stated.addresses != addresses || is_renamed)
        {
            self.send(leader.node(), 0, &Message::Located(Located { proof: 0, addresses, name: None }));
        }
    }

    /// Sends the number that a member must return from `at`. `mark` is 0 or [`SECOND_ATTEMPT`].
    fn send_locate(&mut self, member: MemberId, at: Address, mark: u64) {
        let proof = self.proof(member, at) | mark;
        self.outbox.send(Destination::Peer { node: member.node(), at }, 0, &Message::Locate(proof));
    }

    /// The addresses at which other nodes and clients reach this node.
    fn own_addresses(&self) -> Option<Addresses> {
        self.config.addresses.or_else(|| Some(self.membership().get(self.config.me)?.addresses))
    }

    /// Asks a stranger to prove that it is the member that it claims to be. Returns false if it
    /// cannot be one that has moved.
    pub(super) fn locate(&mut self, from: Address, envelope: &Envelope) -> bool {
        self.locate_with(from, envelope, 0)
    }

    fn locate_with(&mut self, from: Address, envelope: &Envelope, mark: u64) -> bool {
        let sender = envelope.from;
        // Nodes of other clusters have the same ids, and may not know their cluster yet.
        let is_member = match self.roster.boot_id(sender) {
            Some(boot_id) => boot_id == envelope.boot_id,
            None => self.cluster().is_complete() && envelope.cluster == self.cluster(),
        };
        if !self.listens_to(sender) || !is_member && self.roster.hints(sender).all(|at| at != from) {
            return false;
        }
        if mutated!(MoveUnproved) {
            let addresses = Addresses { peers: from, requests: from, group_requests: None };
            self.roster.relocate(sender, from, addresses);
            return true;
        }
        self.send_locate(sender, from, mark);
        true
    }

    /// Whether a stranger's message is a valid proof, or the challenge of a known process.
    pub(super) fn is_about_a_move(&self, from: Address, envelope: &Envelope, message: &Message) -> bool {
        match message {
            Message::Located(located) => located.proof & !SECOND_ATTEMPT == self.proof(envelope.from, from),
            Message::Locate(_) => self.roster.boot_id(envelope.from) == Some(envelope.boot_id),
            _ => false,
        }
    }

    /// Looks for a silent member at the address that the configuration states.
    pub(super) fn look_for(&mut self, member: MemberId) {
        for at in self.roster.hints(member).collect::<Vec<_>>() {
            self.send_locate(member, at, 0);
        }
    }

    /// Proves to a node that this one receives messages where it has sent the number.
    pub(super) fn answer_locate(&mut self, node: NodeId, at: Address, proof: u64) {
        if let Some(addresses) = self.own_addresses() {
            let located = Message::Located(Located { proof, addresses, name: self.moves.own_name.clone() });
            self.outbox.send(Destination::Peer { node, at }, 0, &located);
        }
    }

    /// Handles a member's proof. From now on this node sends to its new address.
    pub(super) fn handle_located(&mut self, from: Address, envelope: &Envelope, located: &Located) {
        let member = envelope.from;
        if !self.listens_to(member) || !located.addresses.all().all(|at| at.is_host()) {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if located.proof & !SECOND_ATTEMPT != self.proof(member, from) {
            // The member may answer from another address than the one at which it was asked. If it
            // does that every time, Locate and Located must not follow each other for ever.
            if located.proof & SECOND_ATTEMPT == 0 || mutated!(LocateEndless) {
                self.locate_with(from, envelope, SECOND_ATTEMPT);
            }
            return;
        }
        let Envelope { boot_id, process, .. } = *envelope;
        if self.roster.boot_id(member).is_some_and(|known| known != boot_id) {
            // A new container has the member's name, but not its state. It has to join again
            // (§7.5).
            self.counters.peer_messages_ignored_other_process += 1;
            let refused = Message::Refused(Refused { reason: Refusal::OtherProcess, boot_id, process, stored: 0 });
            return self.outbox.send(Destination::Peer { node: member.node(), at: from }, 0, &refused);
        }
        if self.leading.is_some() {
            self.moves.told_names.insert(member, located.name.clone());
        }
        if self.roster.relocate(member, from, located.addresses) {
            tracing::warn!(
                node = %self.config.me.node(),
                member = %member.node(),
                at = %from,
                "a member has moved to another address, or has several; this node follows it"
            );
        }
    }

    /// As the leader: writes new addresses and names of members into the log.
    pub(super) fn record_moves(&mut self, now: Instant) {
        let told = std::mem::take(&mut self.moves.told_names);
        if mutated!(MovesNotRecorded) || self.may_change().is_err() {
            return;
        }
        let own = self.config.addresses.map(|addresses| (self.config.me, addresses));
        let membership = self.membership();
        let has_moved =
            |(id, at): &(MemberId, Addresses)| membership.get(*id).is_some_and(|known| known.addresses != *at);
        let moves: Vec<_> = self.roster.relocated().chain(own).filter(has_moved).collect();
        if moves.is_empty() {
            let names = told.iter().chain([(&self.config.me, &self.moves.own_name)]);
            if let Some(next) = membership.with_names(names.map(|(id, name)| (*id, name.as_ref()))) {
                _ = self.propose_membership(now, &next);
            }
            return;
        }
        // Members that have swapped addresses need one entry. A conflict must not hold up the
        // others.
        let single = || moves.iter().find_map(|one| membership.with_addresses(&[*one]).ok());
        match membership.with_addresses(&moves).or_else(|error| single().ok_or(error)) {
            Ok(next) => _ = self.propose_membership(now, &next),
            Err(error) if self.moves.conflict.occurs(now) => {
                tracing::warn!(node = %self.config.me.node(), %error, "cannot record the new addresses of a member yet");
            }
            Err(_) => {}
        }
    }

    /// The number that a member must return from an address. Only this process can compute it.
    fn proof(&self, member: MemberId, at: Address) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.config.cluster_seed, self.config.feedback_epoch);
        hasher.write_u64(member.raft());
        hasher.write(&at.to_bytes());
        // A late answer must not undo a later move.
        hasher.write(&self.roster.address(member.node()).unwrap_or(Address::NONE).to_bytes());
        hasher.finish() & !SECOND_ATTEMPT
    }
}
