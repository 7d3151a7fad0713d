//! Follows members to new addresses (docs/internals/protocol/networks.md#members-that-move).
//!
//! A member is its identity, not its address. It has moved if its process talks from an address
//! that the membership does not state. An attacker can repeat a datagram from another address. So
//! this node sends a number to the new address, and believes it only after the member has returned
//! the number from there. The leader then writes the new addresses into the log, from where clients
//! and later members learn them.
//!
//! A member that has moved and is silent must be looked for. It may be at the addresses that the
//! configuration or a name server states now (its *hints*). The log has the host names too, because
//! a configuration lacks the members that have joined later.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

use r2p2::{Address, Instant, Recurring};
use siphasher::sip::SipHasher13;

use super::roster::Roster;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{ClusterId, MemberId, NodeId};
use crate::membership::{Addresses, HostName, Membership};
use crate::message::{Envelope, Located, Message, Refusal, Refused};
use crate::node::context::Context;
use crate::node::output::{Destination, Outbox};

/// Flag in the challenge number of a Locate message, which tests whether a member is reachable at
/// an address. The flag marks a second attempt, made after the member has replied with a wrong
/// number.
const SECOND_ATTEMPT: u64 = 1;

/// A node's state for tracking the addresses and host names of members.
#[derive(Debug)]
pub(super) struct Moves {
    config: Arc<NodeConfig>,
    /// When to look for silent members the next time.
    check_at: Instant,
    /// Limits the warnings that a member's new address cannot be recorded, because another member
    /// has it.
    conflict: Recurring,
    /// The addresses that the configuration or a name server states for this node.
    own_addresses: Option<Addresses>,
    own_name: Option<HostName>,
    /// Host names that members have recently reported to this leader. A member repeats its name
    /// until the log has it.
    told_names: BTreeMap<MemberId, Option<HostName>>,
}

impl Moves {
    /// Creates the state that tracks changes of the members' addresses. This node's own addresses
    /// start as the configured ones.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            check_at: Instant::ZERO,
            conflict: Recurring::default(),
            own_addresses: config.addresses,
            own_name: None,
            told_names: BTreeMap::new(),
        }
    }

    /// Records the addresses that the configuration or DNS gives for `node`. If `node` is this
    /// node, the first one becomes its own address. Otherwise they are stored in `roster` only as
    /// hints where to look for that node.
    pub(super) fn handle_address(
        &mut self,
        node: NodeId,
        addresses: &[Addresses],
        roster: &mut Roster,
    ) {
        if node == self.config.me.node() {
            self.own_addresses = addresses.first().copied().or(self.own_addresses);
        } else {
            roster.set_hints(node, addresses.iter().map(|of| of.peers).collect());
        }
    }

    /// Sets this node's host name, which is to be recorded in the cluster's membership.
    pub(super) fn set_host_name(&mut self, name: Option<HostName>) {
        self.own_name = name;
    }

    /// Checks whether members have moved to other addresses, if the periodic check is due. Tries to
    /// locate each member that was never heard from, or for which `is_silent` returns true. A
    /// candidate tries that for all members. Also tells the leader if this node's own addresses or
    /// host name differ from those in the membership.
    pub(super) fn check_addresses(
        &mut self,
        is_silent: impl Fn(MemberId) -> bool,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        if cx.now < self.check_at {
            return;
        }
        self.check_at = cx.now + self.config.timing.election_min();
        // An election may lack the vote of a member that has moved. This node cannot wait for the
        // search for a leader: each leader that it hears puts that off, also one that only hands
        // leadership over again, and records no addresses.
        let is_leaderless = raft.leader().is_none();
        for member in roster.sources().to_vec() {
            // A member may move on or back, or learn its new address later than this node.
            let moved = roster.check_move(member);
            if let Some((at, _)) = moved {
                self.send_locate(member, at, 0, roster, cx.out);
            }
            let is_missed =
                || is_leaderless || roster.boot_id(member).is_none() || is_silent(member);
            if moved.map_or_else(is_missed, |(_, is_confirmed)| !is_confirmed) {
                self.look_for(member, roster, cx.out);
            }
        }
        // The leader sees no new source if only the name or the address for clients has changed.
        let is_renamed = raft.membership().names.get(&self.config.me) != self.own_name.as_ref();
        if let (Some(addresses), Some(leader)) = (self.own_addresses, raft.other_leader())
            && raft
                .membership()
                .get(self.config.me)
                .is_some_and(|stated| stated.addresses != addresses || is_renamed)
        {
            cx.out.send(
                leader.node(),
                0,
                &Message::Located(Located {
                    proof: 0,
                    addresses,
                    name: None,
                }),
            );
        }
    }

    /// Sends a Locate message to the address `at`, to verify that `member` is there. The message
    /// carries a challenge number that the member must echo. `mark` is ORed into that number, and
    /// is either 0 or [`SECOND_ATTEMPT`].
    fn send_locate(
        &self,
        member: MemberId,
        at: Address,
        mark: u64,
        roster: &Roster,
        out: &mut Outbox,
    ) {
        let proof = self.proof(member, at, roster) | mark;
        out.send_to(
            Destination::Peer {
                node: member.node(),
                at,
            },
            0,
            &Message::Locate(proof),
        );
    }

    /// Challenges a sender at an unknown address to prove that it is the member that it claims to
    /// be. Returns false if it cannot be a member that has moved.
    pub(super) fn locate(
        &self,
        sender: Sender<'_>,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) -> bool {
        self.locate_with(sender, 0, roster, cx)
    }

    fn locate_with(
        &self,
        Sender {
            from,
            envelope,
            cluster,
        }: Sender<'_>,
        mark: u64,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) -> bool {
        let sender = envelope.from;
        // Nodes of other clusters have the same ids, and may not know their cluster yet.
        let is_member = match roster.boot_id(sender) {
            Some(boot_id) => boot_id == envelope.boot_id,
            None => cluster.is_complete() && envelope.cluster == cluster,
        };
        if !roster.listens_to(sender, cx.raft)
            || !is_member && roster.hints(sender).all(|at| at != from)
        {
            return false;
        }
        self.send_locate(sender, from, mark, roster, cx.out);
        true
    }

    /// Whether a message from an unknown address belongs to the handshake that verifies a member's
    /// new address. That is a challenge (Locate) from a known process, or a response (Located) with
    /// the right challenge number.
    pub(super) fn is_about_a_move(
        &self,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        roster: &Roster,
    ) -> bool {
        match message {
            Message::Located(located) => {
                located.proof & !SECOND_ATTEMPT == self.proof(envelope.from, from, roster)
            }
            Message::Locate(_) => roster.boot_id(envelope.from) == Some(envelope.boot_id),
            _ => false,
        }
    }

    /// Tries to reach a silent member at its other possible addresses: those from the configuration
    /// or a name server, and its previous one.
    pub(super) fn look_for(&self, member: MemberId, roster: &Roster, out: &mut Outbox) {
        for at in roster.hints(member) {
            self.send_locate(member, at, 0, roster, out);
        }
    }

    /// Answers a Locate by echoing its challenge number `proof`, which shows that this node
    /// receives messages at the address to which it was sent.
    pub(super) fn answer_locate(
        &self,
        node: NodeId,
        at: Address,
        proof: u64,
        cx: &mut Context<'_>,
    ) {
        let stated = || Some(cx.raft.membership().get(self.config.me)?.addresses);
        if let Some(addresses) = self.own_addresses.or_else(stated) {
            let located = Message::Located(Located {
                proof,
                addresses,
                name: self.own_name.clone(),
            });
            cx.out.send_to(Destination::Peer { node, at }, 0, &located);
        }
    }

    /// Handles a member's reply to an address challenge. If the number is right, this node sends to
    /// the member's new address from now on.
    pub(super) fn handle_located(
        &mut self,
        sender: Sender<'_>,
        located: &Located,
        roster: &mut Roster,
        cx: &mut Context<'_>,
    ) {
        let Sender { from, envelope, .. } = sender;
        let member = envelope.from;
        if !roster.listens_to(member, cx.raft) || !located.addresses.all().all(|at| at.is_host()) {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }
        if located.proof & !SECOND_ATTEMPT != self.proof(member, from, roster) {
            // The member may answer from another address than the one at which it was asked. If it
            // does that every time, Locate and Located must not follow each other for ever.
            if located.proof & SECOND_ATTEMPT == 0 {
                self.locate_with(sender, SECOND_ATTEMPT, roster, cx);
            }
            return;
        }
        let Envelope {
            boot_id, process, ..
        } = *envelope;
        if roster.boot_id(member).is_some_and(|known| known != boot_id) {
            // A new container has the member's name, but not its state. It has to join again
            // (docs/internals/protocol/restart.md).
            guard!("move-by-other-process");
            cx.counters().peer_messages_ignored_other_process += 1;
            let refused = Message::Refused(Refused {
                reason: Refusal::OtherProcess,
                boot_id,
                process,
                stored: 0,
            });
            return cx.out.send_to(
                Destination::Peer {
                    node: member.node(),
                    at: from,
                },
                0,
                &refused,
            );
        }
        if cx.raft.is_leader() {
            self.told_names.insert(member, located.name.clone());
        }
        if roster.relocate(member, from, located.addresses) {
            tracing::warn!(
                node = %self.config.me.node(),
                member = %member.node(),
                at = %from,
                "a member has moved to another address, or has several; this node follows it"
            );
        }
    }

    /// Returns the membership that the leader should propose because members have new addresses or
    /// host names; `None` if none has. If `may_change` is false, returns `None` and discards the
    /// host names that members have reported. The members will report them again.
    pub(super) fn next_membership(
        &mut self,
        now: Instant,
        may_change: bool,
        roster: &Roster,
        raft: &Consensus,
    ) -> Option<Membership> {
        let told = std::mem::take(&mut self.told_names);
        if !may_change {
            return None;
        }
        let own = self
            .own_addresses
            .map(|addresses| (self.config.me, addresses));
        let membership = raft.membership();
        let has_moved = |(id, at): &(MemberId, Addresses)| {
            membership
                .get(*id)
                .is_some_and(|known| known.addresses != *at)
        };
        let moves: Vec<_> = roster.relocated().chain(own).filter(has_moved).collect();
        if moves.is_empty() {
            let names = told.iter().chain([(&self.config.me, &self.own_name)]);
            return membership.with_names(names.map(|(id, name)| (*id, name.as_ref())));
        }
        // Members that have swapped addresses need one entry. A conflict must not hold up the
        // others.
        let single = || {
            moves
                .iter()
                .find_map(|one| membership.with_addresses(&[*one]).ok())
        };
        let next = membership
            .with_addresses(&moves)
            .or_else(|error| single().ok_or(error));
        if let Err(error) = &next
            && self.conflict.occurs(now)
        {
            tracing::warn!(node = %self.config.me.node(), %error, "cannot record the new addresses of a member yet");
        }
        next.ok()
    }

    /// The challenge number that `member` must echo from the address `at` to prove that it is
    /// there. Only this process can compute it.
    fn proof(&self, member: MemberId, at: Address, roster: &Roster) -> u64 {
        let mut hasher =
            SipHasher13::new_with_keys(self.config.cluster_seed, self.config.feedback_epoch);
        hasher.write_u64(member.raft());
        hasher.write(&at.to_bytes());
        // A late reply must not undo a later move.
        hasher.write(
            &roster
                .address(member.node())
                .unwrap_or(Address::NONE)
                .to_bytes(),
        );
        hasher.finish() & !SECOND_ATTEMPT
    }
}

/// The sender of a message, which may be a member at a new address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender<'a> {
    /// The address from which the message has come.
    pub(super) from: Address,
    pub(super) envelope: &'a Envelope,
    /// The cluster of this node, as far as it is known.
    pub(super) cluster: ClusterId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Lets a process of member 2 send a message from the addresses of node 9. Returns the number
    /// in the Locate that it gets.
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
        let raft = parts.replica.raft();
        match proof.map(|proof| Located {
            proof,
            addresses: addresses(9),
            name: None,
        }) {
            Some(located) => moves.handle_located(
                sender,
                &located,
                roster,
                &mut Context::new(START, raft, &mut parts.out),
            ),
            None => {
                _ = moves.locate(
                    sender,
                    roster,
                    &mut Context::new(START, raft, &mut parts.out),
                )
            }
        }
        parts.sent().pop().and_then(|(_, message)| {
            if let Message::Locate(proof) = message {
                Some(proof)
            } else {
                None
            }
        })
    }

    /// A leader that has heard member 2 at its old address.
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
                .moved_membership(START, may_change, parts.replica.raft())?;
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
        assert_eq!(
            (
                parts.peers.roster.relocated().count(),
                parts.out.counters().peer_messages_ignored_other_process
            ),
            (0, 1)
        );
    }
}
