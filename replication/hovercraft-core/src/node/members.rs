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

use std::collections::BTreeSet;

use r2p2::{Address, Instant};

use super::Node;
use super::output::{Destination, Output, StopReason};
use super::roster::Process;
use crate::id::{MemberId, NodeId};
use crate::membership::Membership;
use crate::message::{Envelope, MembersQuery, Message, Refusal, Refused, Welcome};
use crate::storage::PeerStorage;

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
        departed.iter().for_each(|(member, _)| self.introductions.forget(*member));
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
        let starts = if let Message::MembersQuery(query) = message { Some(&query.starts) } else { None };
        let (reason, stored) = match self.roster.identify(envelope, starts) {
            Process::Known => return true,
            process @ (Process::New | Process::Started) => {
                if process == Process::New {
                    self.persistence.heard_first(sender, envelope.boot_id);
                }
                let Envelope { process, stored, .. } = *envelope;
                self.persistence.heard_start(PeerStorage { member: sender, process, stored });
                self.introductions.hurry_for(sender);
                return true;
            }
            Process::Other if mutated!(ForgetfulListened) => return true,
            Process::Other => {
                self.counters.peer_messages_ignored_other_process += 1;
                (Refusal::OtherProcess, 0)
            }
            // An old copy may not know this process either. It must be able to ask for an
            // introduction, or it never hears a leader and never joins again.
            _ if matches!(message, Message::Refused(_)) && !mutated!(RefusedCannotRefuse) => return true,
            Process::Unintroduced => {
                self.counters.peer_messages_ignored_unintroduced += 1;
                (Refusal::Unintroduced, 0)
            }
            Process::Outdated { stored } => {
                self.counters.peer_messages_ignored_old_copy += 1;
                (Refusal::OldCopy, stored)
            }
        };
        self.refuse(from, envelope, message, reason, stored);
        false
    }

    /// Refuses the process that has sent a message. `stored` is the number of the last batch that
    /// the member had stored.
    ///
    /// The process still gets the answers that any stranger gets. It believes the refusal only from
    /// a member at that member's address, and it may know neither.
    fn refuse(&mut self, from: Address, sender: &Envelope, message: &Message, reason: Refusal, stored: u64) {
        let (node, Envelope { boot_id, process, .. }) = (sender.from.node(), *sender);
        match message {
            // A refusal is never answered, or two nodes could refuse each other forever.
            Message::Refused(_) => return,
            _ if node == self.config.me.node() => return,
            _ if mutated!(RefusedLeftLost) => {}
            Message::Locate(proof) => self.answer_locate(node, from, *proof),
            Message::MembersQuery(_) => self.tell_members(node),
            _ => {}
        }
        self.send(node, 0, &Message::Refused(Refused { reason, boot_id, process, stored }));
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
        match message {
            // A node refuses this process, but is none of the members that this process knows. All
            // of them may have moved, or may have been replaced. The refusal alone proves nothing,
            // but a later membership would. An immediate question could be refused again, for ever.
            Message::Refused(refused) if !mutated!(RefusalAnswered) => {
                if refused.boot_id == self.config.boot_id {
                    self.inquiries.refused_by(envelope.from.node(), from);
                }
                return;
            }
            // The question that a stranger gets would cause the next Welcome. Aggregators do not
            // know the membership.
            Message::Welcome(_) | Message::Armed(_) | Message::AggCommit(_) => return,
            _ => {}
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

    /// Asks the stranger that has refused this process for the membership, if a question is due.
    pub(super) fn ask_refuser(&mut self, now: Instant) {
        if let Some((node, at)) = self.inquiries.take_refuser(now, self.config.timing.election_min()) {
            self.outbox.send(Destination::Peer { node, at }, 0, &self.members_query());
        }
    }

    /// Handles a member's refusal of this process. Most reasons stop the node.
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
            // A durable node keeps its boot id, so an earlier process may have been refused.
            Refusal::OldCopy | Refusal::Unintroduced if refused.process != self.config.process() => {
                self.counters.peer_messages_ignored_unexpected += 1;
                return;
            }
            Refusal::OldCopy => return self.handle_old_copy(now, by, refused.stored),
            // An early introduction of an old copy would only be refused again.
            Refusal::Unintroduced if self.old_copy().is_some() => return,
            Refusal::Unintroduced => return self.introductions.unknown_to(from),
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

    /// A question for the membership, which introduces this process to the receiver.
    fn members_query(&self) -> Message {
        Message::MembersQuery(MembersQuery { starts: self.introductions.starts().clone() })
    }

    /// Periodically introduces this process to the members that have not welcomed it, so that both
    /// remember each other. Followers have nothing else to say to each other. Otherwise a member
    /// that restarts without its memory would be believed by those that have never heard its first
    /// process (protocol.md §7.5).
    pub(super) fn introduce_itself(&mut self, now: Instant) {
        // An old copy votes when its wait ends, so a few lost datagrams must not hide it until then.
        let timing = self.config.timing;
        let is_urgent = !self.has_confirmed_data(now) && !mutated!(IntroducedOnce);
        if !self.introductions.is_due(now, if is_urgent { timing.tick } else { timing.election_min() }) {
            return;
        }
        // A leader that the log does not name yet also ignores this process until it is introduced.
        let members: BTreeSet<MemberId> = self
            .listened()
            .flat_map(|membership| membership.members.keys().copied())
            .filter(|member| member.node() != self.config.me.node())
            .filter(|member| !mutated!(ToldMembersUnasked) || self.roster.peers().contains(member))
            .collect();
        for member in members {
            let is_skipped = mutated!(FollowersUnheard) && self.consensus.leader() != Some(member);
            if !self.introductions.is_welcomed_by(member) && !is_skipped {
                self.send(member.node(), 0, &self.members_query());
            }
        }
    }

    /// Answers the question of an accepted process for the membership, and welcomes the process.
    pub(super) fn handle_members_query(&mut self, asker: MemberId) {
        self.tell_members(asker.node());
        self.introductions.owe_welcome(asker);
        self.send_welcomes();
    }

    fn tell_members(&mut self, to: NodeId) {
        let committed = self.shareable_membership().as_sent_to(to);
        self.send(to, 0, &Message::Members(committed));
    }

    /// Welcomes the processes that have introduced themselves, once their starts are persisted. So
    /// this node still knows every process that it has welcomed when it restarts.
    pub(super) fn send_welcomes(&mut self) {
        while self.persistence.are_starts_safe()
            && let Some(member) = self.introductions.take_owed()
        {
            if let Some((boot_id, process)) = self.roster.boot_id(member).zip(self.roster.process(member)) {
                self.send(member.node(), 0, &Message::Welcome(Welcome { boot_id, process }));
            }
        }
    }

    /// Handles a member's Welcome. One for an earlier process of this node says nothing about this
    /// process.
    pub(super) fn handle_welcome(&mut self, from: MemberId, welcome: Welcome) {
        let is_mine = (welcome.boot_id, welcome.process) == (self.config.boot_id, self.config.process());
        if !is_mine && !mutated!(WelcomeInherited) {
            self.counters.peer_messages_ignored_process_ended += 1;
            return;
        }
        self.introductions.welcomed(from);
        self.commit_early();
    }

    /// Whether the present leader has welcomed this process, and no member has refused it. Only
    /// then may its copy of an entry count where the leader does not check the process.
    pub(super) fn is_welcome_at_leader(&self) -> bool {
        self.old_copy().is_none() && self.consensus.leader().is_some_and(|id| self.introductions.is_welcomed_by(id))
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
