//! Follows the membership of the group (protocol.md §7.6): to which nodes this one listens, and how
//! it finds a group whose members have changed in its absence.
//!
//! A node counts votes and acknowledgements by the latest membership in its log. It listens to the
//! members of that one and of the latest committed one. A membership that is not committed may
//! still be replaced, possibly by the very leader that it was to remove.
//!
//! All other senders are *strangers*. A node that was away for long may know none of the present
//! members. It then asks strangers for the membership, and listens to the members that they name,
//! but never counts by an answer. Nodes tell each other only *committed* memberships, so an epoch
//! that a node was told always means the same members.

use r2p2::{Address, Instant};

use super::Node;
use super::output::{Destination, Output, StopReason};
use super::roster::Process;
use crate::id::{MemberId, NodeId};
use crate::membership::Membership;
use crate::message::{Envelope, MembersQuery, Message, Refusal, Refused};

impl Node {
    /// The members by the latest entry of this node's log, committed or not.
    pub fn membership(&self) -> &Membership {
        self.consensus.membership()
    }

    /// The members by the latest committed entry of this node's log.
    pub fn committed_membership(&self) -> &Membership {
        self.consensus.log().membership_at(self.consensus.commit())
    }

    /// Whether this node has heard a member. It then remembers that member's boot id, and refuses
    /// any other process with the same identity (protocol.md §7.5).
    pub fn has_heard(&self, member: MemberId) -> bool {
        self.roster.boot_id(member).is_some()
    }

    /// The memberships whose members this node listens to.
    fn listened(&self) -> impl Iterator<Item = &Membership> {
        self.roster.told().into_iter().chain([self.committed_membership(), self.consensus.membership()])
    }

    /// Whether this node listens to a member.
    pub(super) fn listens_to(&self, member: MemberId) -> bool {
        self.listened().any(|membership| membership.get(member).is_some())
    }

    /// The membership that other nodes may be told: the latest that this node knows to be
    /// committed.
    pub(super) fn shareable_membership(&self) -> &Membership {
        if mutated!(ToldBeforeCommitted) {
            return self.membership();
        }
        self.roster.latest_committed(self.committed_membership())
    }

    /// Adopts the latest memberships of the log in everything that depends on them.
    pub(super) fn update_roster(&mut self, now: Instant) {
        let log = self.consensus.log();
        let (latest, committed) = (self.consensus.membership(), log.membership_at(self.consensus.commit()));
        let departed = self.roster.update(latest, committed);
        self.forwarders.announce_now(now);
        if committed.was_removed(self.config.me) {
            let reason = self.reason_to_leave(self.config.me.node(), committed);
            self.stop(reason);
            return;
        }
        tracing::info!(node = %self.config.me.node(), epoch = latest.epoch, members = ?latest.members.keys(), "members");
        let voters: Vec<NodeId> = latest.incoming().map(MemberId::node).collect();
        self.outbox.push(Output::Members(self.roster.located(latest)));
        if self.leading.is_some() {
            for (member, at) in departed {
                self.notify_removed(member, Destination::Peer { node: member.node(), at });
            }
        }
        if let Some(leading) = &mut self.leading {
            leading.set_members(self.roster.peers(), &voters, &self.config.timing);
        }
        self.server.set_acknowledging(self.acknowledges_handshakes(now));
    }

    /// Tells a member that it was removed, so that it stops. If this message is lost, that node
    /// will ask later, but by then all members that it knows may have left the group.
    fn notify_removed(&mut self, removed: MemberId, to: Destination) {
        let committed = self.shareable_membership();
        if committed.was_removed(removed) && !mutated!(RemovedNotTold) {
            let told = Message::Members(committed.as_sent_to(removed.node()));
            self.outbox.send(to, 0, &told);
        }
    }

    /// Whether a message may be processed. Its sender must be a member, at the member's address,
    /// and the process that this node has heard before (§7.5).
    pub(super) fn is_welcome(&mut self, from: Address, envelope: &Envelope, message: &Message) -> bool {
        let sender = envelope.from;
        let has_moved = self.roster.is_relocated(sender, from);
        let is_member = |membership: &Membership| {
            let is_there = |known: Address| known == from || has_moved || mutated!(AnyAddressAccepted);
            membership.get(sender).is_some_and(|member| is_there(member.addresses.peers))
        };
        if !self.listened().any(is_member) {
            self.handle_stranger(from, envelope, message);
            return false;
        }
        match self.roster.identify(envelope) {
            Process::New => self.persistence.heard_first(sender, envelope.boot_id),
            Process::Known => {}
            Process::Other if mutated!(ForgetfulListened) => {}
            Process::Other => {
                self.counters.peer_messages_ignored_other_process += 1;
                // A refusal is never refused, or two nodes could refuse each other forever.
                if !matches!(message, Message::Refused(_)) && sender.node() != self.config.me.node() {
                    self.refuse(envelope, Refusal::OtherProcess, 0);
                }
                return false;
            }
            Process::Outdated { stored } => {
                self.counters.peer_messages_ignored_old_copy += 1;
                if !matches!(message, Message::Refused(_)) {
                    self.refuse(envelope, Refusal::OldCopy, stored);
                }
                return false;
            }
        }
        true
    }

    /// Refuses the process that has sent a message. `stored` is the number of the last batch that
    /// the member had stored.
    fn refuse(&mut self, sender: &Envelope, reason: Refusal, stored: u64) {
        let Envelope { from, boot_id, process, .. } = *sender;
        self.send(from.node(), 0, &Message::Refused(Refused { reason, boot_id, process, stored }));
    }

    /// Handles a message from a stranger. It may be a new member that this node does not know yet,
    /// or a former member that does not know that it was removed.
    pub(super) fn handle_stranger(&mut self, from: Address, envelope: &Envelope, message: &Message) {
        self.counters.peer_messages_ignored_unknown_sender += 1;
        if let Message::Members(membership) = message {
            // A stranger that does not know its cluster may belong to another one.
            if envelope.cluster.is_complete() || !self.cluster().is_complete() || mutated!(NamelessStrangerBelieved) {
                self.handle_members(envelope.from.node(), membership, true);
            }
            return;
        }
        // The other messages of a member that has moved must not use up the turn of its proof.
        if !self.is_about_a_move(from, envelope, message) && !self.inquiries.admits_stranger() {
            return;
        }
        match message {
            Message::Locate(proof) => return self.answer_locate(envelope.from.node(), from, *proof),
            Message::Located(located) => return self.handle_located(from, envelope, located),
            _ if self.locate(from, envelope) => return,
            _ => {}
        }
        let committed = self.shareable_membership();
        let answer = match message {
            // A node refuses this process, but is none of the members that this process knows. All
            // of them may have been replaced. The refusal alone proves nothing, but a later
            // membership would.
            Message::Refused(refused) if refused.boot_id == self.config.boot_id => self.members_query(),
            // Aggregators do not know the membership.
            Message::Refused(_) | Message::Armed(_) | Message::AggCommit(_) => return,
            Message::MembersQuery(_) => Message::Members(committed.as_sent_to(envelope.from.node())),
            _ if committed.was_removed(envelope.from) && mutated!(RemovedNotTold) => return,
            _ if committed.was_removed(envelope.from) => {
                let is_replaced = committed.of_node(envelope.from.node()).is_some();
                let reason = if is_replaced { Refusal::OtherIncarnation } else { Refusal::Removed };
                let Envelope { boot_id, process, .. } = *envelope;
                Message::Refused(Refused { reason, boot_id, process, stored: 0 })
            }
            _ if mutated!(StrangersNotAsked) => return,
            _ => self.members_query(),
        };
        self.outbox.send(Destination::Peer { node: envelope.from.node(), at: from }, 0, &answer);
    }

    /// Handles a refusal of this process: the node stops.
    pub(super) fn handle_refusal(&mut self, now: Instant, from: MemberId, refused: Refused) {
        if refused.boot_id != self.config.boot_id && !mutated!(AnyRefusalObeyed) {
            // The refusal is for another process with the same identity.
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        let (by, me) = (from.node(), self.config.me);
        self.stop(match refused.reason {
            Refusal::OtherProcess => StopReason::OtherProcess { by, me },
            Refusal::OtherIncarnation => StopReason::OtherIncarnation { by, me },
            Refusal::Removed => StopReason::Removed { by, me },
            Refusal::OldCopy => return self.handle_old_copy(now, by, refused),
        });
    }

    /// Learns a committed membership from another node, if it is later than any that this node
    /// knows to be committed.
    ///
    /// A stranger may belong to another cluster, as long as this node does not know its own. It is
    /// believed then only if it names this node with its address, and never if it says that this
    /// node was removed.
    pub(super) fn handle_members(&mut self, by: NodeId, told: &Membership, is_stranger: bool) {
        let me = self.config.me;
        if is_stranger && !self.cluster().is_complete() {
            let address = |members: &Membership| members.get(me).map(|member| member.addresses.peers);
            if address(told).is_none() || address(told) != address(&self.config.membership) {
                return;
            }
        }
        // An old membership proves nothing, not even that this node was removed. It may be from
        // before this node was a member, or from another group in which this node id was used.
        if told.epoch + u64::from(mutated!(KnownMembersBelieved))
            <= self.roster.latest_committed(self.committed_membership()).epoch
        {
            return;
        }
        if told.was_removed(me) {
            self.stop(self.reason_to_leave(by, told));
        } else if told.get(me).is_some() {
            self.roster.learn(told.clone());
        }
    }

    /// Periodically asks a member for the membership while no leader is heard. This node may have
    /// been removed, or all members whose votes it wants may have been replaced.
    pub(super) fn search_for_leader(&mut self, now: Instant) {
        let patience = 2 * self.config.timing.election_min();
        if let Some(to) = self.inquiries.search(now, patience, self.roster.sources()) {
            self.send(to.node(), 0, &self.members_query());
            self.look_for(to);
        }
    }

    /// Periodically asks the members that this node has never heard, so that both remember each
    /// other's boot id. Followers have nothing else to say to each other. Otherwise a member that
    /// restarts without its memory would be believed by those that have never heard its first
    /// process (protocol.md §7.5). A process with data also asks each member that has not answered
    /// it yet, because the member may know of later data.
    pub(super) fn introduce_itself(&mut self, now: Instant) {
        if mutated!(FollowersUnheard) || !self.inquiries.is_introduction_due(now, self.config.timing.election_min()) {
            return;
        }
        let peers = self.roster.peers().iter().copied();
        let is_unheard =
            |peer: &MemberId| self.roster.boot_id(*peer).is_none() || self.old_copies.is_unconfirmed(*peer);
        let unheard: Vec<MemberId> = peers.filter(is_unheard).collect();
        for member in unheard {
            self.send(member.node(), 0, &self.members_query());
        }
    }

    /// Answers a member's question for the membership, unless the member continues from an old copy
    /// of its data.
    pub(super) fn handle_members_query(&mut self, asker: &Envelope, query: MembersQuery) {
        if let Some(stored) = self.roster.stored_before(asker.from, query.loaded) {
            self.counters.peer_messages_ignored_old_copy += 1;
            return self.refuse(asker, Refusal::OldCopy, stored);
        }
        let to = asker.from.node();
        let committed = self.shareable_membership().as_sent_to(to);
        self.send(to, 0, &Message::Members(committed));
    }

    /// The reason to stop after node `by` has told the membership `members`, of which this node is
    /// not part.
    fn reason_to_leave(&self, by: NodeId, members: &Membership) -> StopReason {
        let me = self.config.me;
        match members.of_node(me.node()) {
            Some(_) => StopReason::OtherIncarnation { by, me },
            None => StopReason::Removed { by, me },
        }
    }
}
