//! Messages between nodes: which ones are accepted, and which module handles them.

use r2p2::reassembly::ReassemblyLimits;
use r2p2::wire::{MessageType, Packet};
use r2p2::{Address, Instant, Recurring};

use super::Node;
use super::counters::Counters;
use super::leading::Leading;
use super::output::Destination;
use crate::config::NodeConfig;
use crate::id::{NodeId, Term};
use crate::membership::MEMBERS_MAX;
use crate::message::{Envelope, Message, MessageError};
use crate::snapshot::CHUNK_LEN;

/// Limits on incomplete messages of other nodes. Only Bodies, snapshot chunks, and Appends in mode
/// `raft` are ever larger than one datagram.
pub(super) fn reassembly_limits(config: &NodeConfig) -> ReassemblyLimits {
    ReassemblyLimits {
        message_max: message_max(config.limits.request_max),
        slots_per_peer: 256,
        slots_max: 256 * MEMBERS_MAX,
        ..ReassemblyLimits::default()
    }
}

/// Maximum length of a message between nodes, in bytes.
pub(super) fn message_max(request_max: usize) -> usize {
    request_max.max(CHUNK_LEN) + 4096
}

/// Whether a packet is a complete message, so that nothing of it needs to be stored.
fn is_whole(packet: &[u8]) -> bool {
    Packet::new_checked(packet).is_ok_and(|packet| packet.is_first() && packet.is_last())
}

/// Messages at the address for other nodes that this node keeps refusing.
#[derive(Debug, Default)]
pub(super) struct Refused {
    strangers: Recurring,
    malformed: Recurring,
}

impl Node {
    /// Handles a datagram from another node or the aggregator. Everything that is not accepted is
    /// counted by its reason, and reported if it persists.
    pub(super) fn receive_from_peer(&mut self, now: Instant, from: Address, packet: &[u8]) {
        let count = |counters: &Counters| {
            let malformed = counters.peer_packets_malformed + counters.peer_messages_ignored_malformed;
            (counters.peer_messages_ignored_unknown_sender, malformed)
        };
        let before = count(&self.counters);
        self.take_peer_packet(now, from, packet);
        let after = count(&self.counters);
        let me = self.config.me.node();
        if after.0 > before.0 && self.refused.strangers.occurs(now) {
            tracing::warn!(
                node = %me,
                %from,
                "ignoring messages from this address, because no member has it; if it is a node of this cluster that \
                 has moved, it cannot prove that: check that its `peers` port is reachable from here"
            );
        }
        if after.1 > before.1 && self.refused.malformed.occurs(now) {
            tracing::warn!(
                node = %me,
                %from,
                "ignoring datagrams from this address, because they are not messages of a node; another program sends \
                 to the port of `peers` or `peer_group`"
            );
        }
    }

    fn take_peer_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.counters.peer_packets_received += 1;
        // Strangers are recognised first, so that they cannot fill the table of incomplete
        // messages.
        let is_stranger = !self.roster.has_address(from);
        if is_stranger && !is_whole(packet) {
            self.counters.peer_messages_ignored_unknown_sender += 1;
            return;
        }
        let message = match self.peer_packets.accept(now, from, packet) {
            Ok(Some(message)) if message.kind == MessageType::RaftMessage => message,
            Ok(None) => return,
            Ok(Some(_)) | Err(_) => {
                self.counters.peer_packets_malformed += 1;
                return;
            }
        };
        let (envelope, message) = match Message::parse(&message.body) {
            Ok(parsed) => parsed,
            Err(error @ MessageError::Version { theirs, .. }) => {
                self.counters.peer_messages_ignored_other_version += 1;
                if !is_stranger && self.roster.note_foreign_version(from, theirs) {
                    tracing::warn!(node = %self.config.me.node(), %from, %error, "a peer is not understood");
                }
                return;
            }
            Err(error) => {
                tracing::trace!(%from, %error, "malformed internal message");
                self.counters.peer_messages_ignored_malformed += 1;
                return;
            }
        };
        if !self.is_of_this_cluster(from, &envelope) {
            return;
        }
        if envelope.from == self.config.me {
            return; // This node's own multicast, looped back, or that of an earlier process with its identity.
        }
        let sender = self.effective_sender(from, &envelope, &message);
        let (is_stranger, from) = (is_stranger && sender == from, sender);
        if is_stranger && self.has_aggregator() && self.config.aggregator == Some(from) {
            self.handle_aggregator_message(now, &envelope, message);
            self.advance(now);
            return;
        }
        if envelope.from.node() == NodeId::NONE {
            // The message of an aggregator, from another address. It must not count as that of a
            // node.
            self.counters.peer_messages_ignored_unknown_sender += 1;
            return;
        }
        if is_stranger {
            self.handle_stranger(from, &envelope, &message);
            self.advance(now);
            return;
        }
        if self.is_welcome(from, &envelope, &message) {
            self.handle_message(now, from, &envelope, message);
        }
    }

    /// Hands the message of a member to the module that handles it.
    fn handle_message(&mut self, now: Instant, source: Address, envelope: &Envelope, message: Message) {
        if !self.may_handle(now, &message) {
            return;
        }
        let (from, term) = (envelope.from, envelope.term);
        tracing::trace!(node = %self.config.me.node(), ?from, message = message.name(), term, "receive");
        match message {
            Message::Append(append) => self.handle_append(now, from, term, append),
            Message::AppendAck(ack) => self.handle_ack(now, from, term, &ack),
            Message::Heartbeat(heartbeat) => self.handle_heartbeat(now, from, term, &heartbeat),
            Message::CommitNotice(notice) => self.handle_notice(from, term, notice.commit),
            Message::Vote(vote) => self.handle_vote(now, from, term, &vote),
            Message::VoteReply(reply) => self.handle_vote_reply(now, from, term, &reply),
            Message::TimeoutNow => self.handle_timeout_now(now, from, term),
            Message::Deaf(count) => self.transfer_pause.note(now, self.config.timing.deaf_window, count),
            Message::Fetch(fetch) => self.handle_fetch(from, &fetch),
            Message::Bodies(bodies) => self.handle_bodies(now, from, bodies),
            Message::Hint(hint) => self.handle_hint(now, from, term, &hint),
            Message::ReadIndex(question) => self.handle_read_index(from, term, question),
            Message::ReadPlace(place) => self.handle_read_place(&place),
            Message::Behind(behind) => self.handle_behind(now, from, term, behind),
            Message::SnapshotFetch(fetch) => self.handle_snapshot_fetch(now, from, &fetch),
            Message::SnapshotChunk(chunk) => self.handle_snapshot_chunk(now, from, chunk),
            Message::SnapshotMissing(missing) => self.handle_snapshot_missing(now, from, missing),
            Message::Receiving(receiving) => self.handle_receiving(from, term, receiving),
            Message::Installed(installed) => self.handle_installed(now, from, term, installed),
            Message::Locate(proof) => self.answer_locate(from.node(), source, proof),
            Message::Located(located) => {
                self.handle_located(source, envelope, &located);
                self.advance(now);
            }
            Message::Probe(padding) => self.send(from.node(), 0, &Message::Probed(padding)),
            Message::Probed(padding) => self.handle_probed(from.node(), padding),
            Message::Refused(refused) => self.handle_refusal(now, from, refused),
            Message::MembersQuery(_) => self.handle_members_query(from),
            Message::Welcome(welcome) => self.handle_welcome(from, welcome),
            Message::StateHash(state) => self.handle_state_hash(now, from, state),
            Message::Members(membership) => {
                self.handle_members(from.node(), &membership, false);
                self.advance(now);
            }
            // These are only exchanged with an aggregator.
            Message::Arm(_) | Message::Armed(_) | Message::AggCommit(_) => {
                self.counters.peer_messages_ignored_unexpected += 1
            }
        }
    }

    /// Sends a message to one node.
    pub(super) fn send(&mut self, to: NodeId, term: Term, message: &Message) {
        match self.roster.address(to) {
            Some(at) => self.outbox.send(Destination::Peer { node: to, at }, term, message),
            None => self.counters.peer_messages_without_address += 1,
        }
    }

    /// Sends a message to all other nodes.
    pub(super) fn send_to_group(&mut self, message: &Message) {
        let term = self.consensus.term();
        self.outbox.send(Destination::Group, term, message);
        let deaf = self.leading.as_ref().map(Leading::unreached).unwrap_or_default();
        for node in deaf.into_iter().filter(|_| !matches!(message, Message::Heartbeat(_))) {
            self.counters.multicast_copies_sent += 1;
            self.send(node, term, message);
        }
    }
}
