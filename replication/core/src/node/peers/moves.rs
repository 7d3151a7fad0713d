//! Keeps members reachable when their addresses change. See
//! docs/internals/protocol/networks.md#members-that-move.
//!
//! A datagram from a new address doesn't prove that a member has moved, because an attacker could
//! be replaying it. The node therefore sends a challenge to the new address, and trusts the address
//! only once the member has echoed the challenge from there. The leader then records the address in
//! the log for clients and future members.
//!
//! When a member falls silent, the node looks for it at its *hints*, the addresses that the
//! configuration or DNS currently gives for it. Host names are kept in the log too, because a
//! node's configuration doesn't list the members that joined later.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

use r2p2::{Address, Instant, Recurring};
use siphasher::sip::SipHasher13;

use super::refusal_for;
use super::roster::{MoveCheck, Roster};
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{ClusterId, MemberId, NodeId};
use crate::membership::{Addresses, HostName, Membership};
use crate::message::{Envelope, Located, Message, Refusal};
use crate::node::context::Context;
use crate::node::output::{Destination, Outbox};

/// Challenge bit that marks the retry after a wrong response.
const SECOND_ATTEMPT: u64 = 1;

#[derive(Debug)]
pub(super) struct Moves {
    config: Arc<NodeConfig>,
    next_check_at: Instant,
    address_conflict_warning: Recurring,
    own_addresses: Option<Addresses>,
    own_name: Option<HostName>,
    /// Host names reported to this leader. Members repeat theirs until it is in the log.
    reported_names: BTreeMap<MemberId, Option<HostName>>,
}

impl Moves {
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            next_check_at: Instant::ZERO,
            address_conflict_warning: Recurring::default(),
            own_addresses: config.addresses,
            own_name: None,
            reported_names: BTreeMap::new(),
        }
    }

    /// Adopts the first address if `node` is this node, and otherwise stores them all as hints.
    pub(super) fn handle_address(
        &mut self,
        node: NodeId,
        addresses: &[Addresses],
        roster: &mut Roster,
    ) {
        if node == self.config.me.node() {
            self.own_addresses = addresses.first().copied().or(self.own_addresses);
        } else {
            roster.set_hints(
                node,
                addresses.iter().map(|addresses| addresses.peers).collect(),
            );
        }
    }

    pub(super) fn set_host_name(&mut self, name: Option<HostName>) {
        self.own_name = name;
    }

    /// Periodically searches for members that may have moved, and reports this node's own move to
    /// the leader.
    pub(super) fn check_addresses(
        &mut self,
        is_silent: impl Fn(MemberId) -> bool,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) {
        if cx.now < self.next_check_at {
            return;
        }
        self.next_check_at = cx.now + self.config.timing.election_min();

        // An election may need the vote of a member that has moved. The leader search isn't enough
        // to find it, because hearing any leader postpones that search, even if the leader steps
        // down before recording addresses.
        let is_leaderless = cx.raft.leader().is_none();
        for member in roster.sources().to_vec() {
            let is_missing = match roster.check_move(member) {
                // The member may move again, move back, or learn its new address after we do.
                Some(MoveCheck { at, is_confirmed }) => {
                    self.send_locate(member, at, 0, roster, cx.out);
                    !is_confirmed
                }
                None => is_leaderless || roster.boot_id(member).is_none() || is_silent(member),
            };
            if is_missing {
                self.challenge_at_hints(member, roster, cx.out);
            }
        }

        self.report_own_move(cx);
    }

    /// Tells the leader if the membership lists outdated addresses or an outdated host name for
    /// this node. The leader can't otherwise detect a new host name or client address.
    fn report_own_move(&self, cx: &mut Context<'_>) {
        let membership = cx.raft.membership();
        let is_renamed = membership.names.get(&self.config.me) != self.own_name.as_ref();
        if let Some(addresses) = self.own_addresses
            && let Some(leader) = cx.raft.other_leader()
            && let Some(listed) = membership.get(self.config.me)
            && (listed.addresses != addresses || is_renamed)
        {
            // A nonce of 0 answers no challenge, so it prompts the leader to send one.
            let located = Located {
                nonce: 0,
                addresses,
                name: None,
            };
            cx.out.send(leader.node(), 0, &Message::Located(located));
        }
    }

    /// Challenges `member` to prove that it is at `address`. `flags` is 0 or [`SECOND_ATTEMPT`].
    fn send_locate(
        &self,
        member: MemberId,
        address: Address,
        flags: u64,
        roster: &Roster,
        out: &mut Outbox,
    ) {
        let node = member.node();
        let challenge = self.compute_challenge(member, address, roster) | flags;
        out.send_to(
            Destination::Peer { node, at: address },
            0,
            &Message::Locate(challenge),
        );
    }

    /// Challenges a sender at an unknown address. Returns `false` if it can't be a member that has
    /// moved.
    pub(super) fn challenge_sender(
        &self,
        sender: Sender<'_>,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) -> bool {
        self.challenge_sender_with_flags(sender, 0, roster, cx)
    }

    fn challenge_sender_with_flags(
        &self,
        sender: Sender<'_>,
        flags: u64,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) -> bool {
        let Sender {
            from,
            envelope,
            cluster,
        } = sender;
        let member = envelope.from;
        if !roster.listens_to(member, cx.raft) {
            return false;
        }

        // Nodes of other clusters use the same ids, and may not know their cluster yet.
        let is_recognized = match roster.boot_id(member) {
            Some(boot_id) => boot_id == envelope.boot_id,
            None => cluster.is_complete() && envelope.cluster == cluster,
        };
        if !is_recognized && roster.hints(member).all(|hint| hint != from) {
            return false;
        }

        self.send_locate(member, from, flags, roster, cx.out);
        true
    }

    /// Whether `message` is a challenge from a known process, or a correct response to one of ours.
    pub(super) fn is_handshake(
        &self,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        roster: &Roster,
    ) -> bool {
        match message {
            Message::Located(located) => {
                located.nonce & !SECOND_ATTEMPT
                    == self.compute_challenge(envelope.from, from, roster)
            }
            Message::Locate(_) => roster.boot_id(envelope.from) == Some(envelope.boot_id),
            _ => false,
        }
    }

    pub(super) fn challenge_at_hints(&self, member: MemberId, roster: &Roster, out: &mut Outbox) {
        for hint in roster.hints(member) {
            self.send_locate(member, hint, 0, roster, out);
        }
    }

    /// Echoes a challenge, proving that this node is reachable at the challenged address.
    pub(super) fn answer_locate(
        &self,
        node: NodeId,
        at: Address,
        proof: u64,
        cx: &mut Context<'_>,
    ) {
        let listed_addresses = || Some(cx.raft.membership().get(self.config.me)?.addresses);
        if let Some(addresses) = self.own_addresses.or_else(listed_addresses) {
            let located = Message::Located(Located {
                nonce: proof,
                addresses,
                name: self.own_name.clone(),
            });
            cx.out.send_to(Destination::Peer { node, at }, 0, &located);
        }
    }

    /// Handles a response to a challenge, and switches to the new address if it is correct.
    pub(super) fn handle_located(
        &mut self,
        sender: Sender<'_>,
        located: &Located,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) {
        let Sender { from, envelope, .. } = sender;
        let member = envelope.from;
        let is_plausible = roster.listens_to(member, cx.raft)
            && located.addresses.all().all(|address| address.is_host());
        if !is_plausible {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }

        let is_correct =
            located.nonce & !SECOND_ATTEMPT == self.compute_challenge(member, from, roster);
        if !is_correct {
            // The member may respond from a different address than we challenged. Retry only once,
            // or Locate and Located could loop forever.
            if located.nonce & SECOND_ATTEMPT == 0 {
                self.challenge_sender_with_flags(sender, SECOND_ATTEMPT, roster, cx);
            }
            return;
        }

        let is_other_process = roster
            .boot_id(member)
            .is_some_and(|boot_id| boot_id != envelope.boot_id);
        if is_other_process {
            // A new container may have the member's name but not its state, so it must rejoin.
            guard!("move-by-other-process");
            cx.counters().peer_messages_ignored_other_process += 1;
            let to = Destination::Peer {
                node: member.node(),
                at: from,
            };
            cx.out
                .send_to(to, 0, &refusal_for(envelope, Refusal::OtherProcess, 0));
            return;
        }

        if cx.raft.is_leader() {
            self.reported_names.insert(member, located.name.clone());
        }
        if roster.record_move(member, from, located.addresses) {
            tracing::warn!(
                node = %self.config.me.node(),
                member = %member.node(),
                at = %from,
                "a member has moved or has several addresses; switching to this one"
            );
        }
    }

    /// Returns a membership with updated addresses or host names for the leader to propose, if any
    /// changed. Without `may_change`, reported names are discarded, since members repeat them.
    pub(super) fn next_membership(
        &mut self,
        now: Instant,
        may_change: bool,
        roster: &Roster,
        raft: &Consensus,
    ) -> Option<Membership> {
        let reported_names = std::mem::take(&mut self.reported_names);
        if !may_change {
            return None;
        }

        let own_addresses = self
            .own_addresses
            .map(|addresses| (self.config.me, addresses));
        let membership = raft.membership();
        let has_moved = |(id, addresses): &(MemberId, Addresses)| {
            membership
                .get(*id)
                .is_some_and(|listed| listed.addresses != *addresses)
        };
        let moves: Vec<_> = roster
            .relocated()
            .chain(own_addresses)
            .filter(has_moved)
            .collect();
        if moves.is_empty() {
            let names = reported_names
                .iter()
                .chain([(&self.config.me, &self.own_name)]);
            return membership.with_names(names.map(|(id, name)| (*id, name.as_ref())));
        }

        // Members that swapped addresses must change in one entry. If that conflicts, fall back to
        // a single move so it doesn't block the rest.
        let apply_single_move = || {
            moves
                .iter()
                .find_map(|change| membership.with_addresses(&[*change]).ok())
        };
        let next = membership
            .with_addresses(&moves)
            .or_else(|error| apply_single_move().ok_or(error));
        if let Err(error) = &next
            && self.address_conflict_warning.occurs(now)
        {
            let node = self.config.me.node();
            tracing::warn!(%node, %error, "cannot record a member's new addresses yet");
        }
        next.ok()
    }

    /// Computes the challenge for `member` at `address`, which no other process can predict.
    fn compute_challenge(&self, member: MemberId, address: Address, roster: &Roster) -> u64 {
        let mut hasher =
            SipHasher13::new_with_keys(self.config.cluster_seed, self.config.feedback_epoch);
        hasher.write_u64(member.raft());
        hasher.write(&address.to_bytes());
        // Include the current address, so that a late response can't undo a later move.
        let current = roster.address(member.node()).unwrap_or(Address::NONE);
        hasher.write(&current.to_bytes());
        hasher.finish() & !SECOND_ATTEMPT
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sender<'a> {
    pub(super) from: Address,
    pub(super) envelope: &'a Envelope,
    /// The receiving node's cluster id.
    pub(super) cluster: ClusterId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Delivers a message from member 2 at node 9's address, and returns the resulting challenge.
    fn send_from_elsewhere(parts: &mut Parts, boot_id: u64, proof: Option<u64>) -> Option<u64> {
        let envelope = Envelope {
            boot_id,
            ..envelope(2)
        };
        let sender = Sender {
            from: addresses(9).peers,
            envelope: &envelope,
            cluster: parts.peers.cluster(),
        };

        let moves = &mut parts.peers.moves;
        let roster = &mut parts.peers.roster;
        let cx = &mut Context::new(START, parts.replica.raft(), &mut parts.out);
        if let Some(proof) = proof {
            let located = Located {
                nonce: proof,
                addresses: addresses(9),
                name: None,
            };
            moves.handle_located(sender, &located, roster, cx);
        } else {
            moves.challenge_sender(sender, roster, cx);
        }

        match parts.sent().pop() {
            Some((_, Message::Locate(proof))) => Some(proof),
            _ => None,
        }
    }

    /// A leader that has heard from member 2 at its old address.
    fn leading() -> Parts {
        let (mut parts, _) = Parts::leading(|_| {});
        parts.receive(envelope(2), &Message::TimeoutNow);
        parts
    }

    #[test]
    fn a_new_address_is_recorded_only_after_the_member_has_returned_the_number() {
        let mut parts = leading();
        let next = |parts: &mut Parts, may_change| {
            let next = parts
                .peers
                .next_address_change(START, may_change, parts.replica.raft())?;
            Some(next.get(member(2))?.addresses)
        };

        let proof = send_from_elsewhere(&mut parts, 2, None);
        assert_eq!(next(&mut parts, true), None);
        send_from_elsewhere(&mut parts, 2, proof);
        assert_eq!(
            [false, true].map(|may_change| next(&mut parts, may_change)),
            [None, Some(addresses(9))]
        );
    }

    #[test]
    fn a_candidate_looks_for_a_member_at_its_hints_although_it_has_just_heard_a_leader() {
        for (is_candidate, expected) in [(false, 0), (true, 1)] {
            let mut parts = Parts::following(|_| {});
            parts.receive(envelope(3), &Message::TimeoutNow);
            parts.peers.handle_address(NodeId(2), &[addresses(2)]);
            parts.peers.handle_address(NodeId(3), &[addresses(9)]);
            if is_candidate {
                parts.step(|raft| raft.step_timeout_now(member(2), 1));
            }

            parts
                .peers
                .tick(START, |_| false, &mut parts.replica, &mut parts.out);
            let locates = parts
                .sent()
                .into_iter()
                .filter(|(_, message)| matches!(message, Message::Locate(_)));
            assert_eq!(
                locates.map(|(to, _)| to).collect::<Vec<_>>(),
                vec![To::Member(3); expected]
            );
        }
    }

    #[test]
    fn a_wrong_number_gets_one_more_attempt() {
        let mut parts = leading();
        let second = send_from_elsewhere(&mut parts, 2, Some(0)).unwrap();
        assert_eq!(send_from_elsewhere(&mut parts, 2, Some(second ^ 2)), None);
        assert_eq!(parts.peers.roster.relocated().count(), 0);
    }

    #[test]
    fn another_process_cannot_move_a_member() {
        let mut parts = leading();
        assert_eq!(send_from_elsewhere(&mut parts, 99, None), None);
        let overheard = send_from_elsewhere(&mut parts, 2, None);
        send_from_elsewhere(&mut parts, 99, overheard);
        assert_eq!(parts.peers.roster.relocated().count(), 0);
        assert_eq!(parts.out.counters().peer_messages_ignored_other_process, 1);
    }
}
