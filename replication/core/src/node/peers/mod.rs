//! Decides which messages from other nodes to accept, based on the member, address and process that
//! sent them.
//!
//! A node counts quorums by the latest membership in its log, but it also accepts messages from the
//! members of the latest committed membership. It has to, because an uncommitted membership may
//! still be overwritten, possibly by the very leader that the change was meant to remove.
//!
//! After a long downtime, a node may know none of the current members. It then asks unknown senders
//! for the membership, and listens to the members that they list, but never uses that list for
//! quorums. Nodes share only *committed* memberships, so a given epoch (the membership's version
//! number) always denotes the same members.
//!
//! See docs/internals/protocol/restart.md and docs/internals/protocol/membership.md#membership.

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

use self::cluster_id::ClusterIdentity;
use self::inquiries::Inquiries;
use self::moves::{Moves, Sender};
use self::path_mtu::PathMtu;
use self::peer_hellos::PeerHellos;
use self::roster::{Departed, ProcessStatus, Roster, UNLISTED_MAX};
use self::stale_stores::StaleStores;
use crate::config::{NodeConfig, StaleStore};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::log::settings::{SETTINGS_LEN_MAX, Settings};
use crate::membership::{Addresses, HostName, MEMBERS_MAX, Membership};
use crate::message::{
    Envelope, MemberProgress, MembersQuery, Message, MessageError, PeerHelloAck, Refusal, Refused,
    StateHash,
};
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{Destination, Outbox, Output, StopReason};
use crate::node::replica::{ProcessIds, Replica};
use crate::snapshot::CHUNK_LEN;
use crate::storage::starts::Starts;
use crate::storage::{PeerStorage, Stored};

/// Domain separator for acknowledgement tags. The first word of a request digest ends in 0 or 1.
const ACK_TAG_DOMAIN: u64 = 2;

const REASSEMBLY_SLOTS_PER_PEER: usize = 256;

const MESSAGE_OVERHEAD_MAX: usize = 4096;

pub(super) struct Peers {
    config: Arc<NodeConfig>,
    roster: Roster,
    identity: ClusterIdentity,
    reassembler: Reassembler,
    /// The request size limit last applied to `reassembler`, or 0 until the settings are known.
    request_max: usize,
    unknown_sender_warning: Recurring,
    malformed_warning: Recurring,
    inquiries: Inquiries,
    peer_hellos: PeerHellos,
    moves: Moves,
    path_mtu: PathMtu,
    stale_stores: StaleStores,
    next_wal_exchange_at: Instant,
    /// The last WAL batch reported to the other members, who use it to detect a rollback.
    reported_batch: u64,
}

type Parsed = Result<(Envelope, Message), MessageError>;

struct Malformed;

#[derive(Debug)]
pub(super) enum Received {
    Nothing,
    /// Looped-back multicast from this node, or from an earlier process with its id.
    Own,
    /// Part of an incomplete message, from a member's address.
    Fragment,
    /// May have revealed a new membership or address, so the roster may need updating.
    RosterUpdate,
    PeerHelloAck,
    /// A member has refused this process, whose store is stale.
    StaleStore,
    Aggregator(Term, Message),
    Member(MemberId, Term, Message),
}

impl Peers {
    /// No member is accepted until the first [`Self::sync_membership`].
    pub(super) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        stored: &Stored,
        starts: Starts,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Self {
        // Only Bodies, snapshot chunks and Appends with a body span several datagrams.
        let limits = ReassemblyLimits {
            message_max: message_max(config.limits.request_max),
            slots_per_peer: REASSEMBLY_SLOTS_PER_PEER,
            slots_max: REASSEMBLY_SLOTS_PER_PEER * MEMBERS_MAX,
            bytes_max: config.limits.reassembly_bytes_max,
            ..ReassemblyLimits::default()
        };

        // Skip the cluster id, which is stored among the boot ids.
        let boot_ids = stored
            .boot_ids
            .iter()
            .copied()
            .filter(|(member, _)| member.node() != NodeId::NONE);
        let is_unsynced = stored.may_have_lost_writes && !mutated!(PowerLossIgnored);
        let evidence = config
            .stale_store
            .or(is_unsynced.then_some(StaleStore::Unsynced));

        Self {
            config: Arc::clone(config),
            roster: Roster::new(
                config.me,
                config.membership.clone(),
                boot_ids,
                &stored.peers,
            ),
            identity: ClusterIdentity::new(config, stored, replica, out),
            reassembler: Reassembler::new(limits, config.digest_key),
            request_max: 0,
            unknown_sender_warning: Recurring::default(),
            malformed_warning: Recurring::default(),
            inquiries: Inquiries::new(now),
            peer_hellos: PeerHellos::new(now, starts),
            moves: Moves::new(config),
            path_mtu: PathMtu::default(),
            stale_stores: StaleStores::new(now, config.me, stored.number, evidence),
            next_wal_exchange_at: now,
            reported_batch: stored.number,
        }
    }

    /// Lets a group's only member continue after a power loss, because no other node can have what
    /// it lost.
    pub(super) fn continue_if_alone(&mut self, replica: &mut Replica) {
        if self.stale_store() == Some(StaleStore::Unsynced)
            && replica.is_sole_member(self.config.me)
        {
            self.stale_stores.overrule(replica.persisted_batch());
            replica.sync_as_sole_member();
        }
    }

    /// The other members in the log's latest membership.
    pub(super) fn members(&self) -> &[MemberId] {
        self.roster.peers()
    }

    pub(super) fn sources(&self) -> &[MemberId] {
        self.roster.sources()
    }

    pub(super) fn member_at(&self, address: Address) -> Option<MemberId> {
        self.members()
            .iter()
            .copied()
            .find(|member| self.roster.address(member.node()) == Some(address))
    }

    pub(super) fn boot_id(&self, member: MemberId) -> Option<u64> {
        self.roster.boot_id(member)
    }

    pub(super) fn should_accept_exit(
        &self,
        member: MemberId,
        boot_id: u64,
        out: &mut Outbox,
    ) -> bool {
        let is_known = self.boot_id(member) == Some(boot_id);
        if !is_known {
            out.counters_mut().process_exits_outdated += 1;
        }
        is_known
    }

    /// The members with a known boot id, some of which may not be in the log yet.
    pub(super) fn heard_members(&self) -> impl Iterator<Item = MemberId> {
        self.roster.heard()
    }

    pub(super) fn boot_id_count(&self) -> usize {
        self.roster.boot_id_count()
    }

    /// Returns the boot id and process id of `member`, each 0 if unknown.
    pub(super) fn process_of(&self, member: MemberId) -> ProcessIds {
        ProcessIds {
            boot_id: self.roster.boot_id(member).unwrap_or(0),
            process: self.roster.process(member).unwrap_or(0),
        }
    }

    pub(super) fn with_verified_addresses(&self, membership: &Membership) -> Membership {
        self.roster.with_verified_addresses(membership)
    }

    /// The latest membership known to be committed, and so safe to share.
    pub(super) fn shareable_membership<'a>(&'a self, raft: &'a Consensus) -> &'a Membership {
        self.roster.latest_committed(raft.committed_membership())
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.identity.id()
    }

    /// Whether the log's settings have a service version and this node's cluster id. A leader
    /// orders no requests until they do.
    pub(super) fn has_own_settings(&self, raft: &Consensus) -> bool {
        let settings = raft.settings();
        let cluster = self.cluster();
        settings.is_complete() && (settings.cluster == cluster || !cluster.is_complete())
    }

    pub(super) fn adopt_settings(&mut self, replica: &mut Replica, out: &mut Outbox) {
        self.identity.adopt_committed_id(replica, out);
        self.update_message_limit(replica.raft().settings());
    }

    pub(super) fn update_message_limit(&mut self, settings: &Settings) {
        if settings.request_max != self.request_max && settings.is_complete() {
            self.request_max = settings.request_max;
            self.reassembler
                .set_message_max(message_max(settings.request_max));
        }
    }

    pub(super) fn is_outdated(&self, raft: &Consensus) -> bool {
        self.roster.is_outdated(raft.committed_membership().epoch)
    }

    /// Adopts the log's latest memberships.
    ///
    /// Returns `false` if this node was removed and has stopped.
    pub(super) fn sync_membership(&mut self, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let me = self.config.me.node();
        let latest = raft.membership();
        let committed = raft.committed_membership();

        let departed = self.roster.update(latest, committed);
        cx.out.set_routes(self.roster.addresses());
        for Departed { member, .. } in &departed {
            self.peer_hellos.forget(*member);
        }

        if committed.was_removed(self.config.me) {
            self.stop_after_removal(me, committed, cx);
            return false;
        }

        let members = latest.members.keys();
        tracing::info!(node = %me, epoch = latest.epoch, ?members, "membership updated");
        cx.out
            .push(Output::Members(self.roster.with_verified_addresses(latest)));
        if raft.is_leader() {
            for Departed { member, at } in departed {
                self.notify_removed(member, at, cx);
            }
        }
        true
    }

    /// Tells a removed member to stop. Otherwise it would have to ask the members it knows, who may
    /// all have left by then.
    fn notify_removed(&self, removed: MemberId, address: Address, cx: &mut Context<'_>) {
        let committed = self.shareable_membership(cx.raft);
        if committed.was_removed(removed) {
            let node = removed.node();
            let message = Message::Members(committed.trimmed_for(node));
            cx.out
                .send_to(Destination::Peer { node, at: address }, 0, &message);
        }
    }

    /// Handles a `membership`, known to `reporter`, that has removed or superseded this node.
    fn stop_after_removal(
        &mut self,
        reporter: NodeId,
        membership: &Membership,
        cx: &mut Context<'_>,
    ) {
        if membership.is_expected(self.config.me.node()) {
            self.stale_stores
                .handle_superseded(reporter, self.config.durable, cx);
        } else {
            cx.out.stop(StopReason::Removed {
                by: reporter,
                me: self.config.me,
            });
        }
    }

    pub(super) fn start_recovered_cluster(&mut self, replica: &mut Replica, out: &mut Outbox) {
        if !mutated!(RecoveryKeepsCluster) {
            self.identity.generate_new_id(replica, out);
        }
        self.stale_stores.overrule(replica.next_batch());
    }

    pub(super) fn report_misdirected(&mut self, misdirected: Misdirected) {
        self.identity.report_misdirected(misdirected);
    }

    pub(super) fn queues(&self) -> [Queue; 3] {
        let limits = self.reassembler.limits();
        [
            Queue::new(
                "incomplete messages",
                self.reassembler.held_messages(),
                limits.slots_max,
            ),
            Queue::new(
                "bytes of incomplete messages",
                self.reassembler.held_bytes(),
                limits.bytes_max,
            ),
            Queue::new(
                "boot ids of members",
                self.roster.boot_id_count(),
                2 * MEMBERS_MAX + UNLISTED_MAX,
            ),
        ]
    }

    /// Checks that the roster matches the log and the outbox, and has an address for every member.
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

        let has_no_address = |member: &&MemberId| self.roster.address(member.node()).is_none();
        let unroutable = self
            .members()
            .iter()
            .chain(self.sources())
            .find(has_no_address);
        invariant!(unroutable.is_none(), "{unroutable:?} has no address");
        self.reassembler.check()
    }
}

impl Peers {
    /// Reassembles a datagram from another node or the aggregator, and checks its cluster, address
    /// and process.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Received {
        out.counters_mut().peer_packets_received += 1;

        // Check the address first, so that unknown senders can't fill the reassembly table.
        let is_known_address = self.roster.has_address(from);
        if !is_known_address && !is_single_packet_message(packet) {
            self.count_unknown_sender(now, from, out);
            return Received::Nothing;
        }

        let (envelope, message) = match self.reassemble_and_parse(now, from, packet) {
            Ok(Some(Ok(parsed))) => parsed,
            Ok(Some(Err(error))) => {
                self.handle_parse_error(now, from, error, out);
                return Received::Nothing;
            }
            Ok(None) => return Received::Fragment,
            Err(Malformed) => {
                out.counters_mut().peer_packets_malformed += 1;
                self.warn_malformed(now, from);
                return Received::Nothing;
            }
        };

        if !self.identity.should_admit(from, &envelope, out) {
            return Received::Nothing;
        }
        if envelope.from == self.config.me {
            return Received::Own;
        }

        // An Append relayed by the aggregator, which has a nonzero arm id, counts as coming from
        // its leader.
        let is_from_aggregator = out.aggregator() == Some(from);
        let is_relayed =
            is_from_aggregator && matches!(&message, Message::Append(append) if append.arm != 0);
        let origin = if is_relayed {
            self.roster.address(envelope.from.node()).unwrap_or(from)
        } else {
            from
        };
        let is_unknown_origin = !is_known_address && origin == from;
        if is_unknown_origin && is_from_aggregator {
            return Received::Aggregator(envelope.term, message);
        }
        if envelope.from.node() == NodeId::NONE {
            // An aggregator's message from an unexpected address must not pass as a node's.
            self.count_unknown_sender(now, from, out);
            return Received::Nothing;
        }

        if is_unknown_origin || !self.is_member_at(envelope.from, origin, replica.raft()) {
            let cx = &mut Context::new(now, replica.raft(), out);
            self.handle_unknown_sender(origin, &envelope, &message, cx);
            self.count_unknown_sender(now, from, out);
            return if is_unknown_origin {
                Received::RosterUpdate
            } else {
                Received::Nothing
            };
        }

        if !self.accept_process(now, origin, &envelope, &message, replica, out)
            || !self.may_handle(now, &message, out)
        {
            return Received::Nothing;
        }

        let cx = &mut Context::new(now, replica.raft(), out);
        self.handle_member_message(origin, &envelope, message, replica, cx)
    }

    fn count_unknown_sender(&mut self, now: Instant, from: Address, out: &mut Outbox) {
        out.counters_mut().peer_messages_ignored_unknown_sender += 1;
        if self.unknown_sender_warning.occurs(now) {
            tracing::warn!(
            node = %self.config.me.node(),
            %from,
            "ignoring messages from an address that belongs to no member; if a node of this \
             cluster has moved there, check that its `peers` port is reachable from here, so that \
             the move can be verified"
            );
        }
    }

    fn warn_malformed(&mut self, now: Instant, from: Address) {
        if self.malformed_warning.occurs(now) {
            tracing::warn!(
            node = %self.config.me.node(),
            %from,
            "ignoring datagrams that are not peer messages; check what else sends to the `peers` \
             or `peer_group` port"
            );
        }
    }

    #[cold]
    fn handle_parse_error(
        &mut self,
        now: Instant,
        from: Address,
        error: MessageError,
        out: &mut Outbox,
    ) {
        if let MessageError::Version { theirs, .. } = error {
            out.counters_mut().peer_messages_ignored_other_version += 1;
            if self.roster.has_address(from) && self.roster.record_foreign_version(from, theirs) {
                let node = self.config.me.node();
                tracing::warn!(%node, %from, %error, "a peer uses an unsupported message format");
            }
            return;
        }

        tracing::trace!(%from, %error, "malformed internal message");
        out.counters_mut().peer_messages_ignored_malformed += 1;
        self.warn_malformed(now, from);
    }

    /// Parses the message that `packet` completes, or returns `None` if fragments are still
    /// missing.
    #[inline]
    fn reassemble_and_parse(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
    ) -> Result<Option<Parsed>, Malformed> {
        let packet = Packet::new_checked(packet).map_err(|_| Malformed)?;
        let header = Header::parse(&packet).map_err(|_| Malformed)?;
        if header.kind != MessageType::RaftMessage {
            return Err(Malformed);
        }

        if header.first && header.last {
            self.reassembler
                .check_single_packet(&header, packet.payload())
                .map_err(|_| Malformed)?;
            return Ok(Some(Message::parse_borrowed(packet.payload())));
        }

        let reassembled = self
            .reassembler
            .accept_parsed(now, from, &header, packet.payload())
            .map_err(|_| Malformed)?;
        Ok(reassembled.map(|reassembled| Message::parse(&reassembled.body)))
    }

    /// Handles messages about addresses, restarts and path MTU, and returns all others to the
    /// caller.
    #[inline]
    fn handle_member_message(
        &mut self,
        source: Address,
        envelope: &Envelope,
        message: Message,
        replica: &Replica,
        cx: &mut Context<'_>,
    ) -> Received {
        let from = envelope.from;
        let term = envelope.term;
        let node = self.config.me.node();
        tracing::trace!(%node, ?from, message = message.name(), term, "receive");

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
                return Received::RosterUpdate;
            }
            Message::Probe(padding) => cx.out.send(from.node(), 0, &Message::Probed(padding)),
            Message::Probed(padding) => self.path_mtu.handle_probed(from.node(), padding),
            Message::Refused(refused) => {
                self.handle_refusal(from, refused, cx);
                if self.stale_store().is_some() {
                    return Received::StaleStore;
                }
            }
            Message::MembersQuery(_) => {
                self.send_members(from.node(), cx);
                self.peer_hellos.queue_ack(from);
                guard!(
                    "peer-hello-ack-before-stored",
                    !replica.are_starts_persisted()
                );
                self.send_peer_hello_acks(replica, cx.out);
            }
            Message::Members(membership) => {
                self.handle_members(from.node(), &membership, cx);
                return Received::RosterUpdate;
            }
            Message::PeerHelloAck(ack) => return self.handle_peer_hello_ack(from, ack, cx.out),
            other => return Received::Member(from, term, other),
        }
        Received::Nothing
    }

    fn is_member_at(&self, sender: MemberId, from: Address, raft: &Consensus) -> bool {
        let has_moved = self.roster.has_moved_to(sender, from);
        self.roster.accepted_memberships(raft).any(|membership| {
            membership.get(sender).is_some_and(|member| {
                member.addresses.peers == from || has_moved || mutated!(AnyAddressAccepted)
            })
        })
    }

    /// Checks the sending process against the one on record, and persists it if it is new. Returns
    /// `false` after refusing it.
    fn accept_process(
        &mut self,
        now: Instant,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> bool {
        let sender = envelope.from;
        let starts = match message {
            Message::MembersQuery(query) => Some(&query.starts),
            _ => None,
        };

        let (reason, last_known_batch) = match self.roster.identify_process(envelope, starts) {
            ProcessStatus::Known => return true,
            process @ (ProcessStatus::New | ProcessStatus::Started) => {
                // Persist what we've seen. After our own restart, we must still be able to tell
                // this process from one that has lost its data or rolled it back.
                if process == ProcessStatus::New {
                    replica.store_boot_id(sender, envelope.boot_id);
                }
                replica.store_peer_start(PeerStorage {
                    member: sender,
                    process: envelope.process,
                    stored: envelope.stored,
                });
                self.peer_hellos.expedite_for(sender);
                self.log_new_process(sender);
                return true;
            }
            ProcessStatus::OtherBootId => {
                out.counters_mut().peer_messages_ignored_other_process += 1;
                (Refusal::OtherProcess, 0)
            }
            // Accept refusals even from an unconfirmed process. A node with a stale store may not
            // know ours either, and without the PeerHello that it asks for, it would never hear a
            // leader and rejoin.
            _ if matches!(message, Message::Refused(_)) => return true,
            ProcessStatus::NoPeerHello => {
                out.counters_mut().peer_messages_ignored_no_peer_hello += 1;
                (Refusal::NoPeerHello, 0)
            }
            ProcessStatus::StaleStore { stored } => {
                out.counters_mut().peer_messages_ignored_stale_store += 1;
                (Refusal::StaleStore, stored)
            }
        };

        let cx = &mut Context::new(now, replica.raft(), out);
        self.refuse(from, envelope, message, reason, last_known_batch, cx);
        false
    }

    /// Out of line, because its caller runs for every message.
    #[cold]
    fn log_new_process(&self, member: MemberId) {
        let node = self.config.me.node();
        tracing::debug!(%node, peer = %member.node(), "accepted a member's new process");
    }

    /// Returns `false` for votes until this node's data is confirmed, and for most messages if it
    /// is stale.
    fn may_handle(&self, now: Instant, message: &Message, out: &mut Outbox) -> bool {
        // Our store may have been rolled back to before a vote. Only the members can tell, so give
        // them time to refuse us.
        if matches!(message, Message::Vote(_) | Message::VoteReply(_))
            && !self.has_confirmed_data(now)
        {
            guard!("vote-with-unconfirmed-data");
            out.counters_mut().votes_unconfirmed += 1;
            return false;
        }
        self.stale_stores.may_handle(message, out)
    }

    /// Tells `sender` that its process is refused. `last_known_batch` is 0 unless its store is
    /// stale.
    ///
    /// Membership and address queries are still answered. The sender may need them, because it
    /// trusts a refusal only from a known member's address.
    fn refuse(
        &self,
        from: Address,
        sender: &Envelope,
        message: &Message,
        reason: Refusal,
        last_known_batch: u64,
        cx: &mut Context<'_>,
    ) {
        let node = sender.from.node();
        match message {
            // Never answer a refusal, or two nodes could refuse each other forever.
            Message::Refused(_) => return,
            _ if node == self.config.me.node() => return,
            Message::Locate(proof) => self.moves.answer_locate(node, from, *proof, cx),
            Message::MembersQuery(_) => self.send_members(node, cx),
            _ => {}
        }
        cx.out
            .send(node, 0, &refusal_for(sender, reason, last_known_batch));
    }

    /// Handles a sender that isn't a known member at its known address. It may be new, have moved,
    /// or not know that it was removed.
    fn handle_unknown_sender(
        &mut self,
        from: Address,
        envelope: &Envelope,
        message: &Message,
        cx: &mut Context<'_>,
    ) {
        let node = envelope.from.node();
        match message {
            Message::Members(membership) => {
                // A node that hasn't had a leader yet may belong to another cluster restored from
                // the same backup.
                if envelope.cluster.is_complete() {
                    self.handle_members(node, membership, cx);
                }
                return;
            }
            // The members we know may all have moved or been replaced, so ask the refuser for its
            // membership. Do so later, since an immediate query could be refused again in an
            // endless loop.
            Message::Refused(refused) => {
                if refused.boot_id == self.config.boot_id {
                    self.inquiries.record_refusal(node, from);
                }
                return;
            }
            // Answering a PeerHelloAck with a query would trigger another one, and aggregators
            // don't know the membership.
            Message::PeerHelloAck(_) | Message::Armed(_) | Message::AggCommit(_) => return,
            _ => {}
        }

        // Exempt the move handshake from the rate limit, so the member's other messages can't
        // starve it.
        let is_handshake = self
            .moves
            .is_handshake(from, envelope, message, &self.roster);
        if !is_handshake && !self.inquiries.try_consume_reply_budget() {
            return;
        }

        let sender = Sender {
            from,
            envelope,
            cluster: self.cluster(),
        };
        match message {
            Message::Locate(proof) => self.moves.answer_locate(node, from, *proof, cx),
            Message::Located(located) => {
                self.moves
                    .handle_located(sender, located, &mut self.roster, cx)
            }
            _ => {
                if !self.moves.challenge_sender(sender, &mut self.roster, cx) {
                    let reply = self.reply_to_non_member(envelope, message, cx.raft);
                    cx.out
                        .send_to(Destination::Peer { node, at: from }, 0, &reply);
                }
            }
        }
    }

    /// Answers a membership query, refuses a removed member, or asks for the sender's membership.
    fn reply_to_non_member(
        &self,
        sender: &Envelope,
        message: &Message,
        raft: &Consensus,
    ) -> Message {
        let node = sender.from.node();
        let committed = self.shareable_membership(raft);
        if matches!(message, Message::MembersQuery(_)) {
            return Message::Members(committed.trimmed_for(node));
        }
        if !committed.was_removed(sender.from) {
            return self.members_query();
        }

        let reason = if committed.is_expected(node) {
            Refusal::OtherIncarnation
        } else {
            Refusal::Removed
        };
        refusal_for(sender, reason, 0)
    }

    /// Handles a member's refusal of this process, which usually stops the node.
    fn handle_refusal(&mut self, from: MemberId, refused: Refused, cx: &mut Context<'_>) {
        if refused.boot_id != self.config.boot_id && !mutated!(AnyRefusalObeyed) {
            // Meant for another process with the same member id.
            guard!("refusal-for-other-boot-id");
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }

        let by = from.node();
        let me = self.config.me;
        match refused.reason {
            Refusal::OtherProcess => cx.out.stop(StopReason::OtherProcess { by, me }),
            Refusal::OtherIncarnation => {
                self.stale_stores
                    .handle_superseded(by, self.config.durable, cx)
            }
            Refusal::Removed => cx.out.stop(StopReason::Removed { by, me }),
            // A durable node keeps its boot id, so this may be meant for an earlier process.
            Refusal::StaleStore | Refusal::NoPeerHello
                if refused.process != self.config.process() =>
            {
                cx.counters().peer_messages_ignored_unexpected += 1;
            }
            Refusal::StaleStore => self.stale_stores.handle_refusal(by, refused.stored, cx),
            // Retrying early would only get a stale store refused again.
            Refusal::NoPeerHello if self.stale_stores.evidence().is_some() => {}
            Refusal::NoPeerHello => self.peer_hellos.restart_handshake(from),
        }
    }

    /// Learns a committed membership from another node if it is newer than ours.
    fn handle_members(&mut self, reporter: NodeId, reported: &Membership, cx: &mut Context<'_>) {
        let me = self.config.me;
        // An old membership proves nothing, not even our removal. It may predate our joining, or
        // come from another group that used the same node id.
        if reported.epoch <= self.shareable_membership(cx.raft).epoch {
            guard!("removal-by-old-membership", reported.was_removed(me));
            return;
        }

        if reported.was_removed(me) {
            self.stop_after_removal(reporter, reported, cx);
        } else if reported.get(me).is_some() {
            self.roster.learn_membership(reported.clone());
        }
    }

    fn send_members(&self, to: NodeId, cx: &mut Context<'_>) {
        let committed = self.shareable_membership(cx.raft).trimmed_for(to);
        cx.out.send(to, 0, &Message::Members(committed));
    }
}

impl Peers {
    /// Runs periodic work.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        is_silent: impl Fn(MemberId) -> bool,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        let raft = replica.raft();
        self.inquiries.tick();
        out.counters_mut().peer_messages_ignored_incomplete += self.reassembler.expire(now) as u64;

        if !raft.is_leader() {
            self.search_for_leader(now, out);
        }
        self.send_peer_hellos(&mut Context::new(now, raft, out));
        self.query_refusing_node(now, out);
        self.moves.check_addresses(
            is_silent,
            &mut self.roster,
            &mut Context::new(now, raft, out),
        );
        self.exchange_wal_positions(now, replica, out);
    }

    pub(super) fn handle_persisted(&mut self, now: Instant, replica: &Replica, out: &mut Outbox) {
        if self.peer_hellos.record_start_persisted(now) {
            self.send_peer_hellos(&mut Context::new(now, replica.raft(), out));
        }
        self.send_peer_hello_acks(replica, out);
    }

    pub(super) fn record_leader_contact(&mut self, now: Instant) {
        self.inquiries.record_leader_contact(now);
    }

    /// Polls the members for the membership while no leader is heard, in case this node was removed
    /// or the voters it knows were replaced.
    fn search_for_leader(&mut self, now: Instant, out: &mut Outbox) {
        let timeout = 2 * self.config.timing.election_min();
        if let Some(to) = self
            .inquiries
            .poll_leader_search(now, timeout, self.roster.sources())
        {
            out.send(to.node(), 0, &self.members_query());
            self.moves.challenge_at_hints(to, &self.roster, out);
        }
    }

    fn query_refusing_node(&mut self, now: Instant, out: &mut Outbox) {
        let interval = self.config.timing.election_min();
        if let Some(refuser) = self.inquiries.take_refuser(now, interval) {
            out.send_to(refuser, 0, &self.members_query());
        }
    }

    /// The query doubles as the PeerHello.
    fn members_query(&self) -> Message {
        Message::MembersQuery(MembersQuery {
            starts: self.peer_hellos.starts().clone(),
        })
    }

    /// Announces this process to the members that haven't accepted it yet. Followers exchange no
    /// other messages, so they couldn't otherwise detect that one of them restarted without its
    /// data.
    fn send_peer_hellos(&mut self, cx: &mut Context<'_>) {
        // A node votes once its wait for refusals ends, so retry every tick until then. Otherwise a
        // few lost datagrams could hide a stale store.
        let interval = if self.has_confirmed_data(cx.now) {
            self.config.timing.election_min()
        } else {
            self.config.timing.tick
        };
        if !self.peer_hellos.poll_next_round(cx.now, interval) {
            return;
        }

        // Include members that aren't in the log yet, because one of them may be the leader.
        let members: BTreeSet<MemberId> = self
            .roster
            .accepted_memberships(cx.raft)
            .flat_map(|membership| membership.members.keys().copied())
            .filter(|member| member.node() != self.config.me.node())
            .collect();
        for member in members {
            if !self.peer_hellos.is_accepted_by(member) {
                cx.out.send(member.node(), 0, &self.members_query());
            }
        }
    }

    /// Acknowledges PeerHellos once their processes are persisted, so that a restart can't forget
    /// an accepted process.
    fn send_peer_hello_acks(&mut self, replica: &Replica, out: &mut Outbox) {
        while replica.are_starts_persisted()
            && let Some(member) = self.peer_hellos.pop_pending_ack()
        {
            if let Some(boot_id) = self.roster.boot_id(member)
                && let Some(process) = self.roster.process(member)
            {
                let ack = PeerHelloAck { boot_id, process };
                out.send(member.node(), 0, &Message::PeerHelloAck(ack));
            }
        }
    }

    fn handle_peer_hello_ack(
        &mut self,
        from: MemberId,
        ack: PeerHelloAck,
        out: &mut Outbox,
    ) -> Received {
        // That the member accepted our previous process says nothing about the data that this one
        // has loaded.
        if ack.boot_id != self.config.boot_id || ack.process != self.config.process() {
            guard!("peer-hello-ack-for-other-process");
            out.counters_mut().peer_messages_ignored_process_ended += 1;
            return Received::Nothing;
        }

        self.peer_hellos.record_acceptance(from);
        Received::PeerHelloAck
    }

    /// Whether the current leader has accepted this process, and no member has found it stale.
    ///
    /// Only then may the node count toward a quorum formed outside the leader, by the aggregator or
    /// by a follower that commits early.
    pub(super) fn is_accepted_by_leader(&self, raft: &Consensus) -> bool {
        self.stale_stores.evidence().is_none()
            && raft
                .leader()
                .is_some_and(|id| self.peer_hellos.is_accepted_by(id))
    }

    /// Whether the data loaded at startup, if any, was accepted by all members or not refused
    /// within an election timeout.
    fn has_confirmed_data(&self, now: Instant) -> bool {
        !self.stale_stores.has_loaded_data()
            || self.peer_hellos.is_complete(
                now,
                self.roster.peers(),
                self.config.timing.election_min(),
            )
    }

    pub(super) fn stale_store(&self) -> Option<StaleStore> {
        self.stale_stores.evidence()
    }

    /// Like [`Self::stale_store`], but ignores an operator's recovery until its WAL batch is
    /// `persisted`, because a crash before that would undo it.
    pub(super) fn stale_store_on_disk(&self, persisted: u64) -> Option<StaleStore> {
        self.stale_stores.evidence_on_disk(persisted)
    }

    pub(super) fn may_campaign(&mut self, now: Instant) -> bool {
        self.stale_stores.may_campaign(now)
    }

    pub(super) fn take_storage_updates(&mut self) -> Vec<PeerStorage> {
        self.roster.take_storage_updates()
    }

    /// Periodically reports this node's WAL position and persists those of the other members. A
    /// leader skips the report, because its regular messages carry it.
    fn exchange_wal_positions(&mut self, now: Instant, replica: &mut Replica, out: &mut Outbox) {
        if now < self.next_wal_exchange_at {
            return;
        }

        self.next_wal_exchange_at = now + self.config.timing.election_min();
        let updates = self.roster.take_storage_updates();
        replica.store_peer_updates(&updates);

        let promised_batch = replica.promised_batch();
        let raft = replica.raft();
        if promised_batch > self.reported_batch && !raft.is_leader() && raft.term() > 0 {
            self.reported_batch = promised_batch;
            // The position is in the envelope, so an empty message will do.
            let message = Message::StateHash(StateHash::default());
            out.send_to(Destination::Group, raft.term(), &message);
        }
    }
}

impl Peers {
    pub(super) fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        self.moves.handle_address(node, addresses, &mut self.roster);
    }

    pub(super) fn set_host_name(&mut self, name: Option<HostName>) {
        self.moves.set_host_name(name);
    }

    pub(super) fn next_address_change(
        &mut self,
        now: Instant,
        may_change: bool,
        raft: &Consensus,
    ) -> Option<Membership> {
        self.moves
            .next_membership(now, may_change, &self.roster, raft)
    }

    pub(super) fn set_packet_limit(&mut self, limit: usize, seal_len: usize, out: &mut Outbox) {
        self.path_mtu.set_limit(limit, seal_len, out);
    }

    pub(super) fn probe_paths(&mut self, now: Instant, out: &mut Outbox) -> bool {
        self.path_mtu.probe(now, &self.roster, out)
    }
}

/// Only nodes can compute acknowledgement tags, so a compromised aggregator can't forge a majority.
/// See docs/internals/protocol/aggregator.md.
impl Peers {
    /// Computes the tag that authenticates member `id`'s acknowledgement of `matched`. Returns
    /// `None` if the cluster has no keys or the member was never heard from.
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

        let payload = [raft.term(), raft.membership().epoch, arm, matched].map(u64::to_be_bytes);
        let prefix = [ACK_TAG_DOMAIN, id.raft(), boot_id];
        let digest = digest_of(&self.config.digest_key, prefix, payload.as_flattened());
        Some(digest.0 as u64)
    }

    /// Without cluster keys there are no tags to verify.
    pub(super) fn trusts_aggregator(&self) -> bool {
        !self.config.has_keys()
    }

    pub(super) fn has_valid_ack_tag(
        &self,
        arm: u64,
        progress: &MemberProgress,
        raft: &Consensus,
    ) -> bool {
        self.trusts_aggregator()
            || self.ack_tag(progress.id, arm, progress.matched, raft) == Some(progress.tag)
    }
}

fn refusal_for(sender: &Envelope, reason: Refusal, stored: u64) -> Message {
    Message::Refused(Refused {
        reason,
        boot_id: sender.boot_id,
        process: sender.process,
        stored,
    })
}

fn message_max(request_max: usize) -> usize {
    request_max.max(CHUNK_LEN).max(SETTINGS_LEN_MAX) + MESSAGE_OVERHEAD_MAX
}

fn is_single_packet_message(packet: &[u8]) -> bool {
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

        let second = Envelope {
            boot_id: 99,
            ..envelope(2)
        };
        assert!(matches!(
            parts.receive(second, &Message::TimeoutNow),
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

        let other_process = Envelope {
            boot_id: 99,
            ..envelope(2)
        };
        let non_member = envelope(4);
        for sender in [other_process, non_member] {
            parts.receive(sender, &Message::Refused(refusal(parts.config.boot_id)));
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
    fn a_non_member_is_not_trusted_but_asked_for_the_membership() {
        let mut parts = Parts::new(|_| {});
        assert!(matches!(
            parts.receive(envelope(4), &Message::TimeoutNow),
            Received::RosterUpdate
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
