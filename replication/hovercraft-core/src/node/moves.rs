//! Follows members to new addresses (protocol.md §7.14).
//!
//! A member is its identity, not its address. It has moved if its process talks from an address that
//! the membership does not state. Anyone can repeat a datagram from an address of his own. So this
//! node sends a number to the new address, and believes it only after the member has returned the
//! number from there. The leader then writes the new addresses into the log, from where clients and
//! later members learn them.
//!
//! The other direction needs a hint: a member that neither talks nor hears may be found at the address
//! that the configuration or a name server states now ([`Node::handle_address`]).

use std::hash::Hasher;

use r2p2::{Address, Instant};
use siphasher::sip::SipHasher13;

use super::Node;
use super::output::Destination;
use crate::id::{MemberId, NodeId};
use crate::membership::Addresses;
use crate::message::{Envelope, Located, Message};

impl Node {
    /// Handles what the configuration or a name server states now about the addresses of a node. To be
    /// called at the start for each configured node, and whenever an address changes.
    ///
    /// For this node itself, the group adopts the addresses. Those of other nodes are only hints, which
    /// this node tries while it hears no leader.
    pub fn handle_address(&mut self, node: NodeId, addresses: Addresses) {
        if node == self.config.me.node() {
            self.config.addresses = Some(addresses);
        } else {
            self.roster.set_hint(node, addresses.peers);
        }
    }

    /// The addresses at which other nodes and clients reach this node.
    fn own_addresses(&self) -> Option<Addresses> {
        self.config.addresses.or_else(|| Some(self.membership().get(self.config.me)?.addresses))
    }

    /// Asks a stranger to prove that it is the member that it claims to be. Returns false if it cannot
    /// be one that has moved.
    pub(super) fn locate(&mut self, from: Address, envelope: &Envelope) -> bool {
        let sender = envelope.from;
        let is_member = self.listens_to(sender) && self.roster.boot_id(sender) == Some(envelope.boot_id);
        if !is_member || !self.cluster().is_complete() || envelope.cluster != self.cluster() {
            return false;
        }
        if mutated!(MoveUnproved) {
            let addresses = Addresses { peers: from, requests: from, group_requests: None };
            self.roster.relocate(sender, from, addresses);
            return true;
        }
        let proof = self.proof(sender, from);
        self.outbox.send(Destination::Peer { node: sender.node(), at: from }, 0, &Message::Locate(proof));
        true
    }

    /// Looks for a silent member at the address that the configuration states.
    pub(super) fn look_for(&mut self, member: MemberId) {
        let node = member.node();
        if let Some(at) = self.roster.hint(node) {
            let proof = self.proof(member, at);
            self.outbox.send(Destination::Peer { node, at }, 0, &Message::Locate(proof));
        }
    }

    /// Proves to a node that this one receives messages where it has sent the number.
    pub(super) fn answer_locate(&mut self, node: NodeId, at: Address, proof: u64) {
        if let Some(addresses) = self.own_addresses() {
            let located = Message::Located(Located { proof, addresses });
            self.outbox.send(Destination::Peer { node, at }, 0, &located);
        }
    }

    /// Handles a member's proof. From now on this node sends to its new address.
    pub(super) fn handle_located(&mut self, from: Address, envelope: &Envelope, located: &Located) {
        let member = envelope.from;
        if located.proof != self.proof(member, from) || !self.listens_to(member) {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if self.roster.relocate(member, from, located.addresses) {
            tracing::warn!(
                node = %self.config.me.node(),
                member = %member.node(),
                at = %from,
                "a member has moved to another address; the leader writes it into the log"
            );
        }
    }

    /// As the leader: writes the addresses of a member that has moved into the log.
    pub(super) fn record_moves(&mut self, now: Instant) {
        if mutated!(MovesNotRecorded) || self.may_change().is_err() {
            return;
        }
        let own = self.config.addresses.map(|addresses| (self.config.me, addresses));
        let membership = self.membership();
        let has_moved =
            |(id, at): &(MemberId, Addresses)| membership.get(*id).is_some_and(|known| known.addresses != *at);
        let Some((member, addresses)) = self.roster.relocated().chain(own).find(has_moved) else { return };
        match membership.with_addresses(member, addresses) {
            Ok(next) => _ = self.propose_membership(now, &next),
            Err(error) => {
                tracing::warn!(node = %self.config.me.node(), member = %member.node(), %error, "cannot adopt new addresses");
                self.roster.forget_move(member);
                if member == self.config.me {
                    self.config.addresses = None;
                }
            }
        }
    }

    /// The number that a member must return from an address. Only this process can compute it.
    fn proof(&self, member: MemberId, at: Address) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.config.cluster_seed, self.config.feedback_epoch);
        hasher.write_u64(member.raft());
        hasher.write(&at.to_bytes());
        hasher.finish()
    }
}
