//! The other members: whose messages this node accepts, from which address, and from which process
//! (docs/internals/protocol/restart.md, docs/internals/protocol/membership.md#membership). Every
//! datagram of another node passes [`Peers::receive`].
//!
//! A node counts votes and acknowledgements by the latest membership in its log. It accepts
//! messages from the members of that membership and of the latest committed one. A membership that
//! is not committed may still be replaced, possibly by the very leader that it was to remove.
//!
//! All other senders are *strangers*. A node that was away for long may know none of the present
//! members. It then asks strangers for the membership, and listens to the members that they name,
//! but never counts a quorum by such a membership. Nodes tell each other only *committed*
//! memberships, so an epoch that a node was told always means the same members.

mod cluster_id;
mod inquiries;
mod moves;
mod path_mtu;
mod peer_hellos;
mod roster;
mod stale_stores;

use std::collections::BTreeSet;
use std::sync::Arc;

use r2p2::reassembly::{Reassembler, ReassemblyLimits};
use r2p2::server::Misdirected;
use r2p2::wire::{Header, MessageType, Packet};
use r2p2::{Address, Instant, Recurring, digest_of};

use self::cluster_id::Belonging;
use self::inquiries::Inquiries;
use self::moves::{Moves, Sender};
use self::path_mtu::PathMtu;
use self::peer_hellos::PeerHellos;
use self::roster::{Process, Roster, UNLISTED_MAX};
use self::stale_stores::StaleStores;
use crate::config::{NodeConfig, StaleStore};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::log::settings::{SETTINGS_LEN_MAX, Settings};
use crate::membership::{Addresses, HostName, MEMBERS_MAX, Membership};
use crate::message::{
    Envelope, Figures, MembersQuery, Message, MessageError, PeerHelloAck, Refusal, Refused,
    StateHash,
};
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{Counters, Destination, Outbox, Output, StopReason};
use crate::node::replica::Replica;
use crate::snapshot::CHUNK_LEN;
use crate::storage::starts::Starts;
use crate::storage::{PeerStorage, Stored};

/// First word of the hash input when the authentication tag of an acknowledgement is computed. It
/// separates this use of the hash function from the hashes of requests, whose first word ends in
/// the byte 0 or 1.
const ACKNOWLEDGEMENT: u64 = 2;

/// A node's knowledge of the other members and their processes.
pub(super) struct Peers {
    config: Arc<NodeConfig>,
    roster: Roster,
    belonging: Belonging,
    /// Reassembles multi-packet messages from other nodes, and holds those that are still
    /// incomplete.
    packets: Reassembler,
    /// Maximum length of a client request, last copied from the cluster's settings to configure the
    /// reassembler `packets`. It is 0 until the settings are known.
    request_max: usize,
    /// Rate limiter for the warning about messages whose source address belongs to no cluster
    /// member.
    strangers: Recurring,
    /// Rate limiter for the warning about datagrams that cannot be parsed as messages from another
    /// node.
    malformed: Recurring,
    inquiries: Inquiries,
    peer_hellos: PeerHellos,
    moves: Moves,
    path_mtu: PathMtu,
    stale_stores: StaleStores,
    /// When this node next reports to the other members how far its write-ahead log has been
    /// persisted. It then also persists the positions that they have reported.
    exchange_at: Instant,
    /// Number of the last batch in this node's write-ahead log that it has reported to the other
    /// members as stored. They remember it, to detect a later rollback of this node's data.
    told_stored: u64,
}

/// A parsed message with its envelope, or the parse error.
type Parsed = Result<(Envelope, Message), MessageError>;

/// Error: a datagram is not a valid packet of a message between nodes.
struct Malformed;

/// The outcome of handling a datagram from another node or from the aggregator, which combines the
/// followers' acknowledgements.
#[derive(Debug)]
pub(super) enum Received {
    /// The caller has nothing to do: the datagram was rejected, or has already been handled
    /// completely.
    Nothing,
    /// This node's own multicast, looped back, or that of an earlier process with its identity.
    Own,
    /// The datagram came from a member's address, and is one packet of a message that is still
    /// incomplete.
    Part,
    /// The datagram may have told this node of a new membership or address, so its list of members
    /// and addresses may need an update.
    News,
    /// Another member has confirmed that it accepts this node's current process as a member of the
    /// group.
    PeerHelloAck,
    /// A message from the aggregator, the process that merges the followers' acknowledgements, and
    /// the Raft term in the message's header.
    Aggregator(Term, Message),
    /// A message of an accepted member: the sender, its term, and the message.
    Member(MemberId, Term, Message),
}

/// Methods that track the other members, and the cluster to which this node belongs.
impl Peers {
    /// Creates this node's record of the other members. Restores from `stored` the ids by which it
    /// recognises their data and their processes. No member's messages are accepted before the
    /// first call of [`Self::follow_membership`].
    pub(super) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        stored: &Stored,
        starts: Starts,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Self {
        // Only Bodies, snapshot chunks, and Appends that carry a body are ever larger than one
        // datagram.
        let limits = ReassemblyLimits {
            message_max: message_max(config.limits.request_max),
            slots_per_peer: 256,
            slots_max: 256 * MEMBERS_MAX,
            bytes_max: config.limits.reassembly_bytes_max,
            ..ReassemblyLimits::default()
        };
        // The id of the cluster is stored among the boot ids.
        let boot_ids = stored
            .boot_ids
            .iter()
            .copied()
            .filter(|(member, _)| member.node() != NodeId::NONE);
        Self {
            config: Arc::clone(config),
            roster: Roster::new(
                config.me,
                config.membership.clone(),
                boot_ids,
                &stored.peers,
            ),
            belonging: Belonging::new(config, stored, replica, out),
            packets: Reassembler::new(limits, config.digest_key),
            request_max: 0,
            strangers: Recurring::default(),
            malformed: Recurring::default(),
            inquiries: Inquiries::new(now),
            peer_hellos: PeerHellos::new(now, starts),
            moves: Moves::new(config),
            path_mtu: PathMtu::default(),
            stale_stores: StaleStores::new(now, config.me, stored.number, config.stale_store),
            exchange_at: now,
            told_stored: stored.number,
        }
    }

    /// The other members by the latest membership in the log, committed or not.
    pub(super) fn members(&self) -> &[MemberId] {
        self.roster.peers()
    }

    /// The members from which this node can fetch request bodies and snapshots. They come from the
    /// latest membership that this node knows of, even if that membership is not in its log yet.
    pub(super) fn sources(&self) -> &[MemberId] {
        self.roster.sources()
    }

    /// The other member that sends from this address.
    pub(super) fn member_at(&self, address: Address) -> Option<MemberId> {
        self.members()
            .iter()
            .copied()
            .find(|member| self.roster.address(member.node()) == Some(address))
    }

    /// Returns the boot id that `member` stated in its first message to this node. A boot id is a
    /// random number that a node draws when it starts without data.
    pub(super) fn boot_id(&self, member: MemberId) -> Option<u64> {
        self.roster.boot_id(member)
    }

    /// Returns whether a report that a process has exited concerns the current process of `member`.
    /// `boot_id` is the random id of the exited process or of its stored data. It must match the id
    /// that this node knows for `member`; otherwise the report is counted as outdated.
    pub(super) fn accepts_exit(&self, member: MemberId, boot_id: u64, out: &mut Outbox) -> bool {
        let is_known = self.boot_id(member) == Some(boot_id);
        out.counters_mut().process_exits_outdated += u64::from(!is_known);
        is_known
    }

    /// Returns the members whose boot id (the random id of a member's copy of its data) this node
    /// remembers. This node's log may not list them as members yet.
    pub(super) fn heard(&self) -> impl Iterator<Item = MemberId> {
        self.roster.heard()
    }

    /// Number of members whose boot id this node remembers. A boot id is the random number that a
    /// member draws when it starts without data.
    pub(super) fn boot_id_count(&self) -> usize {
        self.roster.boot_id_count()
    }

    /// Returns two random ids from the last accepted message of `member`, each 0 if unknown. The
    /// first (the boot id) identifies the member's copy of its data, and the second its running
    /// process.
    pub(super) fn process_of(&self, member: MemberId) -> (u64, u32) {
        (
            self.roster.boot_id(member).unwrap_or(0),
            self.roster.process(member).unwrap_or(0),
        )
    }

    /// Returns `membership` with the new addresses of those members that have moved and proved
    /// their new address.
    pub(super) fn located(&self, membership: &Membership) -> Membership {
        self.roster.located(membership)
    }

    /// The membership that other nodes may be told: the latest that this node knows to be
    /// committed.
    pub(super) fn shareable_membership<'a>(&'a self, raft: &'a Consensus) -> &'a Membership {
        self.roster.latest_committed(raft.committed_membership())
    }

    /// The cluster to which this node belongs, as far as it is known.
    pub(super) fn cluster(&self) -> ClusterId {
        self.belonging.id()
    }

    /// Whether the replicated settings in the log name a service version and this node's cluster.
    /// Until they do, a leader appends no client requests to the log.
    pub(super) fn has_own_settings(&self, raft: &Consensus) -> bool {
        let settings = raft.settings();
        let cluster = self.cluster();
        settings.is_complete() && (settings.cluster == cluster || !cluster.is_complete())
    }

    /// Adopts two values from the replicated settings in the log: the cluster id, and the maximum
    /// length of a request.
    pub(super) fn follow_settings(&mut self, replica: &mut Replica, out: &mut Outbox) {
        self.belonging.follow_settings(replica, out);
        self.follow_request_max(replica.raft().settings());
    }

    /// Adjusts the maximum length of messages from other nodes, so that they can carry the longest
    /// request that the latest `settings` allow.
    pub(super) fn follow_request_max(&mut self, settings: &Settings) {
        if settings.request_max != self.request_max && settings.is_complete() {
            self.request_max = settings.request_max;
            self.packets
                .set_message_max(message_max(settings.request_max));
        }
    }

    /// Whether a membership was committed or learnt, or a member has moved, since the last
    /// [`Self::follow_membership`].
    pub(super) fn is_outdated(&self, raft: &Consensus) -> bool {
        self.roster.is_outdated(raft.committed_membership().epoch)
    }

    /// Adopts the latest memberships of the log. Returns false if this node was removed, and has
    /// stopped.
    pub(super) fn follow_membership(&mut self, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let me = self.config.me.node();
        let latest = raft.membership();
        let committed = raft.committed_membership();
        let departed = self.roster.update(latest, committed);
        cx.out.set_routes(self.roster.addresses());
        departed
            .iter()
            .for_each(|(member, _)| self.peer_hellos.forget(*member));
        if committed.was_removed(self.config.me) {
            self.leave(me, committed.expects(me), cx);
            return false;
        }
        tracing::info!(node = %me, epoch = latest.epoch, members = ?latest.members.keys(), "members");
        cx.out.push(Output::Members(self.roster.located(latest)));
        for (member, at) in departed.into_iter().filter(|_| raft.is_leader()) {
            self.notify_removed(
                member,
                Destination::Peer {
                    node: member.node(),
                    at,
                },
                cx,
            );
        }
        true
    }

    /// Tells the member `removed`, at `to`, that it is no longer in the group, so that it stops.
    /// Without this message, that node would have to ask the members that it knows, and by then
    /// they may all have left.
    fn notify_removed(&self, removed: MemberId, to: Destination, cx: &mut Context<'_>) {
        let committed = self.shareable_membership(cx.raft);
        if committed.was_removed(removed) {
            let told = Message::Members(committed.as_sent_to(removed.node()));
            cx.out.send_to(to, 0, &told);
        }
    }

    /// Stops this node, after the node `by` has reported a membership that excludes it. If that
    /// membership `has_successor`, it contains or awaits a later incarnation of this node.
    fn leave(&mut self, by: NodeId, has_successor: bool, cx: &mut Context<'_>) {
        if has_successor {
            self.stale_stores
                .handle_successor(by, self.config.durable, cx);
        } else {
            cx.out.stop(StopReason::Removed {
                by,
                me: self.config.me,
            });
        }
    }

    /// Founds a new cluster from this node's current data, because an operator has told the node to
    /// continue without the other members.
    pub(super) fn continue_alone(&mut self, replica: &mut Replica, out: &mut Outbox) {
        if !mutated!(RecoveryKeepsCluster) {
            self.belonging.found(replica, out);
        }
        self.stale_stores.accept(replica.next_batch());
    }

    /// Reports a request that was ignored because it names another cluster or none.
    pub(super) fn report_misdirected(&mut self, misdirected: Misdirected) {
        self.belonging.report_misdirected(misdirected);
    }

    /// Returns the current size and the limit of three bounded resources. They are the number of
    /// partly received messages, their total bytes, and the number of remembered boot ids (random
    /// ids of the members' data stores).
    pub(super) fn queues(&self) -> [Queue; 3] {
        let limits = self.packets.limits();
        [
            Queue::new(
                "incomplete messages",
                self.packets.held_messages(),
                limits.slots_max,
            ),
            Queue::new(
                "bytes of incomplete messages",
                self.packets.held_bytes(),
                limits.bytes_max,
            ),
            Queue::new(
                "boot ids of members",
                self.roster.boot_id_count(),
                2 * MEMBERS_MAX + UNLISTED_MAX,
            ),
        ]
    }

    /// Checks that this node's list of the other members matches the membership in its log, and
    /// that each of them has an address. Also checks that `out` sends messages to the addresses in
    /// that list.
    pub(super) fn check(&self, raft: &Consensus, out: &Outbox) -> Result<(), String> {
        let others = raft
            .membership()
            .members
            .keys()
            .filter(|member| **member != self.config.me);
        invariant!(
            others.eq(self.members()),
            "the roster has other members than the log: {:?}",
            self.members()
        );
        invariant!(
            out.routes() == self.roster.addresses(),
            "messages go to other addresses than the roster states"
        );
        let lacks_address = |member: &&MemberId| self.roster.address(member.node()).is_none();
        let lost = self
            .members()
            .iter()
            .chain(self.sources())
            .find(lacks_address);
        invariant!(lost.is_none(), "{lost:?} has no address");
        self.packets.check()
    }
}

/// Handling of the datagrams that arrive from other nodes.
impl Peers {
    /// Handles a datagram from another node or from the aggregator, the process that merges
    /// acknowledgements. Each rejected datagram increments the counter for its reason. Persistent
    /// rejections are also logged.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Received {
        let count = |counters: &Counters| {
            let malformed =
                counters.peer_packets_malformed + counters.peer_messages_ignored_malformed;
            (counters.peer_messages_ignored_unknown_sender, malformed)
        };
        let before = count(out.counters());
        let received = self.take_packet(now, from, packet, replica, out);
        let after = count(out.counters());
        let me = self.config.me.node();
        if after.0 > before.0 && self.strangers.occurs(now) {
            tracing::warn!(
                node = %me,
                %from,
                "ignoring messages from this address, because no member has it; if it is a node of \
                 this cluster that has moved, it cannot prove that: check that its `peers` port is \
                 reachable from here"
            );
        }
        if after.1 > before.1 && self.malformed.occurs(now) {
            tracing::warn!(
                node = %me,
                %from,
                "ignoring datagrams from this address, because they are not messages of a node; \
                 another program sends to the port of `peers` or `peer_group`"
            );
        }
        received
    }

    /// Passes a datagram from another node to reassembly. Once the message is complete, checks that
    /// it comes from this cluster, from a member, and from an accepted process of that member.
    #[inline]
    fn take_packet(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Received {
        out.counters_mut().peer_packets_received += 1;
        // Strangers are recognised first, so that they cannot fill the table of incomplete
        // messages.
        let is_stranger = !self.roster.has_address(from);
        if is_stranger && !is_whole(packet) {
            out.counters_mut().peer_messages_ignored_unknown_sender += 1;
            return Received::Nothing;
        }
        let parsed = match self.parse(now, from, packet) {
            Ok(Some(parsed)) => parsed,
            Ok(None) => return Received::Part,
            Err(Malformed) => {
                out.counters_mut().peer_packets_malformed += 1;
                return Received::Nothing;
            }
        };
        let (envelope, message) = match parsed {
            Ok(parsed) => parsed,
            Err(error @ MessageError::Version { theirs, .. }) => {
                out.counters_mut().peer_messages_ignored_other_version += 1;
                if !is_stranger && self.roster.note_foreign_version(from, theirs) {
                    tracing::warn!(node = %self.config.me.node(), %from, %error, "a peer is not understood");
                }
                return Received::Nothing;
            }
            Err(error) => {
                tracing::trace!(%from, %error, "malformed internal message");
                out.counters_mut().peer_messages_ignored_malformed += 1;
                return Received::Nothing;
            }
        };
        if !self.belonging.admits(from, &envelope, out) {
            return Received::Nothing;
        }
        if envelope.from == self.config.me {
            return Received::Own;
        }
        // An armed Append that the aggregator has passed on counts as sent by its leader.
        let is_passed_on = out.aggregator() == Some(from)
            && matches!(&message, Message::Append(append) if append.arm != 0);
        let sender = if is_passed_on {
            self.roster.address(envelope.from.node()).unwrap_or(from)
        } else {
            from
        };
        let is_stranger = is_stranger && sender == from;
        let from = sender;
        if is_stranger && out.aggregator() == Some(from) {
            return Received::Aggregator(envelope.term, message);
        }
        if envelope.from.node() == NodeId::NONE {
            // The message of an aggregator, from another address. It must not count as that of a
            // node.
            out.counters_mut().peer_messages_ignored_unknown_sender += 1;
            return Received::Nothing;
        }
        if is_stranger {
            self.handle_stranger(
                from,
                &envelope,
                &message,
                &mut Context::new(now, replica.raft(), out),
            );
            return Received::News;
        }
        if !self.is_accepted(now, from, &envelope, &message, replica, out)
            || !self.may_handle(now, &message, out)
        {
            return Received::Nothing;
        }
        self.handle_member(
            from,
            &envelope,
            message,
            replica,
            &mut Context::new(now, replica.raft(), out),
        )
    }

    /// Parses the message that a packet completes; `Ok(None)` if packets are still missing. A
    /// single-packet message is parsed in place.
    #[inline]
    fn parse(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
    ) -> Result<Option<Parsed>, Malformed> {
        let packet = Packet::new_checked(packet).map_err(|_| Malformed)?;
        let header = Header::parse(&packet)
            .ok()
            .filter(|of| of.kind == MessageType::RaftMessage)
            .ok_or(Malformed)?;
        if header.first && header.last {
            self.packets
                .check_whole(&header, packet.payload())
                .map_err(|_| Malformed)?;
            return Ok(Some(Message::parse_borrowed(packet.payload())));
        }
        let whole = self
            .packets
            .accept_parsed(now, from, &header, packet.payload())
            .map_err(|_| Malformed)?;
        Ok(whole.map(|whole| Message::parse(&whole.body)))
    }

    /// Handles a member's message if it concerns the peers themselves, such as their addresses,
    /// their restarts or the path MTU. Returns any other message to the caller.
    #[inline]
    fn handle_member(
        &mut self,
        source: Address,
        envelope: &Envelope,
        message: Message,
        replica: &Replica,
        cx: &mut Context<'_>,
    ) -> Received {
        let from = envelope.from;
        let term = envelope.term;
        tracing::trace!(node = %self.config.me.node(), ?from, message = message.name(), term, "receive");
        match message {
            Message::Locate(proof) => self.moves.answer_locate(from.node(), source, proof, cx),
            Message::Located(located) => {
                let sender = Sender {
                    from: source,
                    envelope,
                    cluster: self.cluster(),
                };
                self.moves
                    .handle_located(sender, &located, &mut self.roster, cx);
                return Received::News;
            }
            Message::Probe(padding) => cx.out.send(from.node(), 0, &Message::Probed(padding)),
            Message::Probed(padding) => self.path_mtu.handle_probed(from.node(), padding),
            Message::Refused(refused) => self.handle_refusal(from, refused, cx),
            Message::MembersQuery(_) => {
                self.tell_members(from.node(), cx);
                self.peer_hellos.owe_peer_hello_ack(from);
                guard!("peer-hello-ack-before-stored", !replica.are_starts_safe());
                self.send_peer_hello_acks(replica, cx.out);
            }
            Message::Members(membership) => {
                self.handle_members(from.node(), &membership, cx);
                return Received::News;
            }
            Message::PeerHelloAck(peer_hello_ack) => {
                return self.handle_peer_hello_ack(from, peer_hello_ack, cx.out);
            }
            other => return Received::Member(from, term, other),
        }
        Received::Nothing
    }

    /// Whether a message from another node may be processed. It must come from a member, from that
    /// member's address, and from the process that this node knows as that member
    /// (docs/internals/protocol/restart.md).
    fn is_accepted(
        &mut self,
        now: Instant,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> bool {
        let sender = envelope.from;
        let has_moved = self.roster.is_relocated(sender, from);
        let is_member = |membership: &Membership| {
            let is_there =
                |known: Address| known == from || has_moved || mutated!(AnyAddressAccepted);
            membership
                .get(sender)
                .is_some_and(|member| is_there(member.addresses.peers))
        };
        if !self.roster.listened(replica.raft()).any(is_member) {
            self.handle_stranger(
                from,
                envelope,
                message,
                &mut Context::new(now, replica.raft(), out),
            );
            return false;
        }
        let starts = if let Message::MembersQuery(query) = message {
            Some(&query.starts)
        } else {
            None
        };
        let (reason, stored) = match self.roster.identify(envelope, starts) {
            Process::Known => return true,
            process @ (Process::New | Process::Started) => {
                if process == Process::New {
                    replica.store_boot_id(sender, envelope.boot_id);
                }
                let Envelope {
                    process, stored, ..
                } = *envelope;
                replica.store_start(PeerStorage {
                    member: sender,
                    process,
                    stored,
                });
                self.peer_hellos.hurry_for(sender);
                return true;
            }
            Process::Other => {
                out.counters_mut().peer_messages_ignored_other_process += 1;
                (Refusal::OtherProcess, 0)
            }
            // A stale store may not know this process either. It must be able to ask for a
            // PeerHello, or it never hears a leader and never joins again.
            _ if matches!(message, Message::Refused(_)) => return true,
            Process::NoPeerHello => {
                out.counters_mut().peer_messages_ignored_no_peer_hello += 1;
                (Refusal::NoPeerHello, 0)
            }
            Process::Outdated { stored } => {
                out.counters_mut().peer_messages_ignored_stale_store += 1;
                (Refusal::StaleStore, stored)
            }
        };
        self.refuse(
            from,
            envelope,
            message,
            reason,
            stored,
            &mut Context::new(now, replica.raft(), out),
        );
        false
    }

    /// Whether this node may handle `message`, which comes from another member.
    ///
    /// After a restart, a node ignores vote requests and vote replies until all members have
    /// confirmed that its stored data is not stale. It waits for that confirmation for at most one
    /// election timeout. A node whose data has proved stale ignores further kinds of messages.
    fn may_handle(&self, now: Instant, message: &Message, out: &mut Outbox) -> bool {
        if matches!(message, Message::Vote(_) | Message::VoteReply(_))
            && !self.has_confirmed_data(now)
        {
            guard!("vote-with-unconfirmed-data");
            out.counters_mut().votes_unconfirmed += 1;
            return false;
        }
        self.stale_stores.may_handle(message, out)
    }

    /// Tells the sender of `message` that this node does not accept it as a member, and gives the
    /// `reason`. If the sender's data is stale, `stored` is the number of the last write-ahead log
    /// batch that it is known to have persisted. Otherwise it is 0.
    ///
    /// This node still answers the sender's queries for members or their addresses, as it would for
    /// any unknown node. The sender may need those answers, because it trusts a refusal only if it
    /// comes from a known member's address.
    fn refuse(
        &self,
        from: Address,
        sender: &Envelope,
        message: &Message,
        reason: Refusal,
        stored: u64,
        cx: &mut Context<'_>,
    ) {
        let node = sender.from.node();
        let Envelope {
            boot_id, process, ..
        } = *sender;
        match message {
            // A refusal is never answered, or two nodes could refuse each other forever.
            Message::Refused(_) => return,
            _ if node == self.config.me.node() => return,
            Message::Locate(proof) => self.moves.answer_locate(node, from, *proof, cx),
            Message::MembersQuery(_) => self.tell_members(node, cx),
            _ => {}
        }
        cx.out.send(
            node,
            0,
            &Message::Refused(Refused {
                reason,
                boot_id,
                process,
                stored,
            }),
        );
    }

    /// Handles a message from a sender that is not a known member at its known address. It may be a
    /// new member that this node does not know yet, or a former member that does not know that it
    /// was removed.
    fn handle_stranger(
        &mut self,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        cx: &mut Context<'_>,
    ) {
        cx.counters().peer_messages_ignored_unknown_sender += 1;
        if let Message::Members(membership) = message {
            // A stranger that has not had a leader yet may be of another cluster from the same
            // backup.
            if envelope.cluster.is_complete() {
                self.handle_members(envelope.from.node(), membership, cx);
            }
            return;
        }
        match message {
            // A node refuses this process, but is none of the members that this process knows. All
            // of them may have moved, or may have been replaced. The refusal alone proves nothing,
            // but a later membership would. An immediate question could be refused again, for ever.
            Message::Refused(refused) => {
                if refused.boot_id == self.config.boot_id {
                    self.inquiries.refused_by(envelope.from.node(), from);
                }
                return;
            }
            // The question that a stranger gets would cause the next PeerHelloAck. Aggregators do
            // not know the membership.
            Message::PeerHelloAck(_) | Message::Armed(_) | Message::AggCommit(_) => return,
            _ => {}
        }
        // The other messages of a member that has moved must not use up the turn of its proof.
        if !self
            .moves
            .is_about_a_move(from, envelope, message, &self.roster)
            && !self.inquiries.admits_stranger()
        {
            return;
        }
        let sender = Sender {
            from,
            envelope,
            cluster: self.cluster(),
        };
        match message {
            Message::Locate(proof) => {
                return self
                    .moves
                    .answer_locate(envelope.from.node(), from, *proof, cx);
            }
            Message::Located(located) => {
                return self
                    .moves
                    .handle_located(sender, located, &mut self.roster, cx);
            }
            _ if self.moves.locate(sender, &mut self.roster, cx) => return,
            _ => {}
        }
        let committed = self.shareable_membership(cx.raft);
        let reply = match message {
            Message::MembersQuery(_) => {
                Message::Members(committed.as_sent_to(envelope.from.node()))
            }
            _ if committed.was_removed(envelope.from) => {
                let is_replaced = committed.expects(envelope.from.node());
                let reason = if is_replaced {
                    Refusal::OtherIncarnation
                } else {
                    Refusal::Removed
                };
                let Envelope {
                    boot_id, process, ..
                } = *envelope;
                Message::Refused(Refused {
                    reason,
                    boot_id,
                    process,
                    stored: 0,
                })
            }
            _ => self.members_query(),
        };
        cx.out.send_to(
            Destination::Peer {
                node: envelope.from.node(),
                at: from,
            },
            0,
            &reply,
        );
    }

    /// Handles a notice that the member `from` rejects this process's messages, for example because
    /// this node was removed. For most reasons, this node stops.
    fn handle_refusal(&mut self, from: MemberId, refused: Refused, cx: &mut Context<'_>) {
        if refused.boot_id != self.config.boot_id && !mutated!(AnyRefusalObeyed) {
            // The refusal is for another process with the same identity.
            guard!("refusal-for-other-boot-id");
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }
        let by = from.node();
        let me = self.config.me;
        let reason = match refused.reason {
            Refusal::OtherProcess => StopReason::OtherProcess { by, me },
            Refusal::OtherIncarnation => {
                return self
                    .stale_stores
                    .handle_successor(by, self.config.durable, cx);
            }
            Refusal::Removed => StopReason::Removed { by, me },
            // A durable node keeps its boot id, so an earlier process may have been refused.
            Refusal::StaleStore | Refusal::NoPeerHello
                if refused.process != self.config.process() =>
            {
                cx.counters().peer_messages_ignored_unexpected += 1;
                return;
            }
            Refusal::StaleStore => return self.stale_stores.handle_refusal(by, refused.stored, cx),
            // An early PeerHello of a stale store would only be refused again.
            Refusal::NoPeerHello if self.stale_stores.proof().is_some() => return,
            Refusal::NoPeerHello => return self.peer_hellos.unknown_to(from),
        };
        cx.out.stop(reason);
    }

    /// Learns a committed membership from another node, if it is later than any that this node
    /// knows to be committed.
    fn handle_members(&mut self, by: NodeId, told: &Membership, cx: &mut Context<'_>) {
        let me = self.config.me;
        // An old membership proves nothing, not even that this node was removed. It may be from
        // before this node was a member, or from another group in which this node id was used.
        if told.epoch
            <= self
                .roster
                .latest_committed(cx.raft.committed_membership())
                .epoch
        {
            guard!("removal-by-old-membership", told.was_removed(me));
            return;
        }
        if told.was_removed(me) {
            self.leave(by, told.expects(me.node()), cx);
        } else if told.get(me).is_some() {
            self.roster.learn(told.clone());
        }
    }

    /// Sends a node the latest membership that this node knows to be committed.
    fn tell_members(&self, to: NodeId, cx: &mut Context<'_>) {
        let committed = self.shareable_membership(cx.raft).as_sent_to(to);
        cx.out.send(to, 0, &Message::Members(committed));
    }
}

/// PeerHellos (with which a process introduces itself to the members), and other periodic work.
impl Peers {
    /// Sends the periodic messages to other nodes that are due: introductions of this process
    /// (PeerHello), membership queries and address checks. Called at every Raft tick. On a leader,
    /// `is_silent` says whether a given follower has stopped responding.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        is_silent: impl Fn(MemberId) -> bool,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        let raft = replica.raft();
        self.inquiries.tick();
        out.counters_mut().peer_messages_ignored_incomplete += self.packets.expire(now) as u64;
        if !raft.is_leader() {
            self.search_for_leader(now, out);
        }
        self.send_peer_hellos(&mut Context::new(now, raft, out));
        self.ask_refuser(now, out);
        self.moves.check_addresses(
            is_silent,
            &mut self.roster,
            &mut Context::new(now, raft, out),
        );
        self.exchange_storage_news(now, replica, out);
    }

    /// Sends the introductions of this process (PeerHellos), and the replies to those of other
    /// members, that were waiting for a write to the disk.
    pub(super) fn handle_persisted(&mut self, now: Instant, replica: &Replica, out: &mut Outbox) {
        if self.peer_hellos.start_stored(now) {
            self.send_peer_hellos(&mut Context::new(now, replica.raft(), out));
        }
        self.send_peer_hello_acks(replica, out);
    }

    /// Notes that a leader was heard, so that this node need not search for one.
    pub(super) fn heard_leader(&mut self, now: Instant) {
        self.inquiries.heard_leader(now);
    }

    /// Periodically asks a member for the membership while no leader is heard. This node may have
    /// been removed, or all members whose votes it wants may have been replaced.
    fn search_for_leader(&mut self, now: Instant, out: &mut Outbox) {
        let timeout = 2 * self.config.timing.election_min();
        if let Some(to) = self.inquiries.search(now, timeout, self.roster.sources()) {
            out.send(to.node(), 0, &self.members_query());
            self.moves.look_for(to, &self.roster, out);
        }
    }

    /// If an unknown node has rejected this process as a member, asks that node for the group's
    /// membership. Does nothing unless such a query is due.
    fn ask_refuser(&mut self, now: Instant, out: &mut Outbox) {
        if let Some((node, at)) = self
            .inquiries
            .take_refuser(now, self.config.timing.election_min())
        {
            out.send_to(Destination::Peer { node, at }, 0, &self.members_query());
        }
    }

    /// Returns a membership query, which also introduces this process to the receiver.
    fn members_query(&self) -> Message {
        Message::MembersQuery(MembersQuery {
            starts: self.peer_hellos.starts().clone(),
        })
    }

    /// Periodically sends a PeerHello, which introduces this process, to each member that has not
    /// accepted it yet. Both sides then remember each other.
    ///
    /// Followers exchange no other messages, so without this a follower might never learn of
    /// another follower's process. If that member then restarted without its state, the follower
    /// would not notice and would accept it (docs/internals/protocol/restart.md).
    fn send_peer_hellos(&mut self, cx: &mut Context<'_>) {
        // A stale store votes when its wait ends, so a few lost datagrams must not hide it until
        // then.
        let timing = self.config.timing;
        let is_urgent = !self.has_confirmed_data(cx.now);
        if !self.peer_hellos.is_due(
            cx.now,
            if is_urgent {
                timing.tick
            } else {
                timing.election_min()
            },
        ) {
            return;
        }
        // A leader that the log does not name yet also ignores this process until it is introduced.
        let members: BTreeSet<MemberId> = self
            .roster
            .listened(cx.raft)
            .flat_map(|membership| membership.members.keys().copied())
            .filter(|member| member.node() != self.config.me.node())
            .collect();
        for member in members {
            if !self.peer_hellos.is_accepted_by(member) {
                cx.out.send(member.node(), 0, &self.members_query());
            }
        }
    }

    /// Acknowledges the PeerHello messages with which other members announce a newly started
    /// process. It does so only once this node has persisted a record of these processes. So after
    /// a restart this node still knows every process that it has accepted.
    fn send_peer_hello_acks(&mut self, replica: &Replica, out: &mut Outbox) {
        while replica.are_starts_safe()
            && let Some(member) = self.peer_hellos.take_owed()
        {
            if let Some((boot_id, process)) =
                self.roster.boot_id(member).zip(self.roster.process(member))
            {
                out.send(
                    member.node(),
                    0,
                    &Message::PeerHelloAck(PeerHelloAck { boot_id, process }),
                );
            }
        }
    }

    /// Handles a PeerHelloAck, with which a member confirms that it accepts this process as the
    /// node that it claims to be. An acknowledgement for an earlier process of this node is
    /// ignored.
    fn handle_peer_hello_ack(
        &mut self,
        from: MemberId,
        peer_hello_ack: PeerHelloAck,
        out: &mut Outbox,
    ) -> Received {
        let is_mine = (peer_hello_ack.boot_id, peer_hello_ack.process)
            == (self.config.boot_id, self.config.process());
        if !is_mine {
            guard!("peer-hello-ack-for-other-process");
            out.counters_mut().peer_messages_ignored_process_ended += 1;
            return Received::Nothing;
        }
        self.peer_hellos.accepted(from);
        Received::PeerHelloAck
    }

    /// Whether the current leader has accepted this process as the member that it claims to be.
    /// Returns false if any member has rejected this node because its stored data is outdated.
    ///
    /// Some quorums are counted outside the leader: by a follower that commits on its own, or by
    /// the aggregator, which merges acknowledgements. This node may count towards such a quorum
    /// only if the leader has accepted it.
    pub(super) fn is_accepted_by_leader(&self, raft: &Consensus) -> bool {
        self.stale_stores.proof().is_none()
            && raft
                .leader()
                .is_some_and(|id| self.peer_hellos.is_accepted_by(id))
    }

    /// Whether the data that this process loaded from disk at its start counts as confirmed. It
    /// does once the other members have accepted it, or have not rejected it as stale within an
    /// election timeout. True if the process started without data.
    fn has_confirmed_data(&self, now: Instant) -> bool {
        !self.stale_stores.has_loaded_data()
            || self.peer_hellos.is_settled(
                now,
                self.roster.peers(),
                self.config.timing.election_min(),
            )
    }

    /// The evidence that this node's data directory has returned to an earlier state, if there is
    /// any.
    pub(super) fn stale_store(&self) -> Option<StaleStore> {
        self.stale_stores.proof()
    }

    /// Like [`Self::stale_store`], but an operator's recovery only counts once the WAL is durable
    /// up to the batch `persisted`. A crash before that leaves the stale data in its old cluster.
    pub(super) fn stale_store_on_disk(&self, persisted: u64) -> Option<StaleStore> {
        self.stale_stores.proof_on_disk(persisted)
    }

    /// Whether this node may take part in elections. It may not if its data directory has returned
    /// to an earlier state (a stale store).
    pub(super) fn may_campaign(&mut self, now: Instant) -> bool {
        self.stale_stores.may_campaign(now)
    }

    /// Returns the storage progress (how much a member is known to have stored) of the other
    /// members for which it has changed since the last call. The caller persists it.
    pub(super) fn take_storage_news(&mut self) -> Vec<PeerStorage> {
        self.roster.take_news()
    }

    /// Periodically tells the other members how far this node has written its write-ahead log, and
    /// persists what they have reported about their own logs. A leader sends no such report,
    /// because its regular messages reach all members anyway.
    fn exchange_storage_news(&mut self, now: Instant, replica: &mut Replica, out: &mut Outbox) {
        if now < self.exchange_at {
            return;
        }
        self.exchange_at = now + self.config.timing.election_min();
        let news = self.roster.take_news();
        replica.store_news(&news);
        let stored = replica.promised();
        if stored > self.told_stored && !replica.raft().is_leader() && replica.raft().term() > 0 {
            self.told_stored = stored;
            out.send_to(
                Destination::Group,
                replica.raft().term(),
                &Message::StateHash(StateHash::default()),
            );
        }
    }
}

/// Tracking of the other nodes' addresses, and of the network paths to them.
impl Peers {
    /// Records the addresses that the configuration or a name server gives for `node`. If that is
    /// another node, they serve only as hints where to look for it.
    pub(super) fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        self.moves.handle_address(node, addresses, &mut self.roster);
    }

    /// Sets the host name of this node, which the group writes into its membership.
    pub(super) fn set_host_name(&mut self, name: Option<HostName>) {
        self.moves.set_host_name(name);
    }

    /// Returns a new membership for the leader to propose, which records changed addresses or host
    /// names of members. `None` if there are no such changes, or if `may_change` is false because
    /// the leader cannot change the membership now.
    pub(super) fn moved_membership(
        &mut self,
        now: Instant,
        may_change: bool,
        raft: &Consensus,
    ) -> Option<Membership> {
        self.moves
            .next_membership(now, may_change, &self.roster, raft)
    }

    /// Sets `limit`, the size in bytes of the longest UDP payload that this machine can send. It
    /// includes the `seal_len` bytes that encryption and authentication add to each packet.
    pub(super) fn set_packet_limit(&mut self, limit: usize, seal_len: usize, out: &mut Outbox) {
        self.path_mtu.set_limit(limit, seal_len, out);
    }

    /// Sends the next round of path MTU probes, if it is due. Returns whether it was due.
    pub(super) fn probe_paths(&mut self, now: Instant, out: &mut Outbox) -> bool {
        self.path_mtu.probe(now, &self.roster, out)
    }
}

/// Tags that authenticate the acknowledgements which pass through the aggregator
/// (docs/internals/protocol/aggregator.md). Only nodes can compute them, so a compromised
/// aggregator cannot invent a majority.
impl Peers {
    /// Returns the authentication tag for member `id`'s acknowledgement of the log up to `matched`.
    /// The tag lets nodes detect forgeries by the aggregator, the process that merges
    /// acknowledgements. It also covers this node's term and membership, and `arm`, the id of the
    /// aggregator's current setup.
    ///
    /// Returns `None` if the cluster has no cryptographic keys, or if this node has never heard
    /// from the member.
    pub(super) fn ack_tag(
        &self,
        id: MemberId,
        arm: u64,
        matched: LogIndex,
        raft: &Consensus,
    ) -> Option<u64> {
        if !self.config.has_keys() {
            return None;
        }
        let boot_id = if id == self.config.me {
            self.config.boot_id
        } else {
            self.roster.boot_id(id)?
        };
        let fact = [raft.term(), raft.membership().epoch, arm, matched].map(u64::to_be_bytes);
        Some(
            digest_of(
                &self.config.digest_key,
                [ACKNOWLEDGEMENT, id.raft(), boot_id],
                fact.as_flattened(),
            )
            .0 as u64,
        )
    }

    /// Whether the aggregator's reports are trusted without authentication tags, because the
    /// cluster has no keys.
    pub(super) fn trusts_aggregator(&self) -> bool {
        !self.config.has_keys()
    }

    /// Verifies the authentication tag in `figures`, to check that a member really acknowledged the
    /// match index that the aggregator reports for it. The aggregator is the process that merges
    /// acknowledgements. The tag must be valid for `arm`, the id under which the leader has
    /// activated the aggregator. Always returns true if the cluster has no encryption keys.
    pub(super) fn is_genuine(&self, arm: u64, figures: &Figures, raft: &Consensus) -> bool {
        self.trusts_aggregator()
            || self.ack_tag(figures.id, arm, figures.matched, raft) == Some(figures.tag)
    }
}

/// Returns the maximum length in bytes of a message between nodes, given the maximum request length
/// `request_max`. Even if `request_max` is small, the result leaves room for a snapshot chunk or
/// the cluster's settings.
fn message_max(request_max: usize) -> usize {
    request_max.max(CHUNK_LEN).max(SETTINGS_LEN_MAX) + 4096
}

/// Whether `packet` contains a whole message, so that it need not be buffered for reassembly.
fn is_whole(packet: &[u8]) -> bool {
    Packet::new_checked(packet).is_ok_and(|packet| packet.is_first() && packet.is_last())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    fn refusal(boot_id: u64) -> Refused {
        Refused {
            reason: Refusal::OtherProcess,
            boot_id,
            process: 0,
            stored: 0,
        }
    }

    #[test]
    fn a_second_process_with_the_identity_of_a_member_is_refused() {
        let mut parts = Parts::new(|_| {});
        assert!(matches!(
            parts.receive(envelope(2), &Message::TimeoutNow),
            Received::Member(..)
        ));
        assert!(matches!(
            parts.receive(
                Envelope {
                    boot_id: 99,
                    ..envelope(2)
                },
                &Message::TimeoutNow
            ),
            Received::Nothing
        ));
        assert_eq!(
            parts.sent(),
            [(To::Member(2), Message::Refused(refusal(99)))]
        );
    }

    #[test]
    fn a_refusal_is_never_answered() {
        let mut parts = Parts::new(|_| {});
        parts.receive(envelope(2), &Message::TimeoutNow);
        for other_process_or_stranger in [
            Envelope {
                boot_id: 99,
                ..envelope(2)
            },
            envelope(4),
        ] {
            parts.receive(
                other_process_or_stranger,
                &Message::Refused(refusal(parts.config.boot_id)),
            );
            assert!(parts.outputs().is_empty());
        }
    }

    #[test]
    fn the_refusal_of_a_member_stops_only_the_process_that_it_names() {
        let mut parts = Parts::new(|_| {});
        for (boot_id, stops) in [(99, false), (parts.config.boot_id, true)] {
            parts.receive(envelope(2), &Message::Refused(refusal(boot_id)));
            assert_eq!(parts.out.is_stopped(), stops);
        }
    }

    #[test]
    fn a_stranger_is_not_believed_but_asked_for_the_membership() {
        let mut parts = Parts::new(|_| {});
        assert!(matches!(
            parts.receive(envelope(4), &Message::TimeoutNow),
            Received::News
        ));
        assert!(matches!(
            parts.sent()[..],
            [(To::Member(4), Message::MembersQuery(_))]
        ));
    }

    #[test]
    fn a_peer_hello_ack_waits_until_the_start_of_the_process_is_persisted() {
        let mut parts = Parts::new(|config| config.durable = true);
        parts.persist();
        parts.receive(
            envelope(2),
            &Message::MembersQuery(MembersQuery {
                starts: Starts::default(),
            }),
        );
        assert!(matches!(parts.sent()[..], [(_, Message::Members(_))]));
        parts.persist();
        parts
            .peers
            .handle_persisted(START, &parts.replica, &mut parts.out);
        assert_eq!(
            parts.sent(),
            [(
                To::Member(2),
                Message::PeerHelloAck(PeerHelloAck {
                    boot_id: 2,
                    process: 0
                })
            )]
        );
    }

    #[test]
    fn check_finds_routes_that_differ_from_the_roster() {
        let mut parts = Parts::new(|_| {});
        assert_eq!(parts.peers.check(parts.replica.raft(), &parts.out), Ok(()));
        parts.out.set_routes(&[(NodeId(2), CLIENT)].into());
        assert_broken(
            parts.peers.check(parts.replica.raft(), &parts.out),
            "other addresses",
        );
    }
}
