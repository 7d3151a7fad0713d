//! The node's client endpoint.
//!
//! Reassembles and validates requests, sends the replies that need no execution, and reports to
//! gateways and routers. See docs/internals/protocol/loss.md#retransmission and
//! docs/internals/protocol/flow-control.md.

mod forwarders;
mod quota;

use std::sync::Arc;

use bytes::Bytes;
use r2p2::server::{
    Datagram, IncomingRequest, Misdirected, Server, ServerConfig, ServerEvent, TooLongRequest, Via,
};
use r2p2::wire::{
    Extensions, Items, Mark, MessageType, Packet, Policy, Pressure, Pull, ReplyStatus, Retry,
    Session, Wait, write_drop_for,
};
use r2p2::{Address, Instant};

use self::forwarders::Forwarders;
use self::quota::QuotaGate;
use super::bodies::{Bodies, Duplicate, Queued};
use crate::Format;
use crate::admin::{AdminMessage, AdminReply, RefusalReason};
use crate::applier::Work;
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::in_flight::unordered::Arrival;
use crate::log::entry::{BUNDLE_DISTANCE_MAX, Bundling, Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::message::NUMBER_MAX;
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{AdminRequest, Outbox, Output};
use crate::panics::catch;
use crate::service::{Class, DESCRIPTOR_LEN_MAX, Rules};

const PACKING_SLOTS: usize = 1024;

pub(crate) struct Intake {
    config: Arc<NodeConfig>,
    server: Server,
    classify: fn(u32, &[u8]) -> Class,
    service_version: u32,
    format: Format,
    request_max: usize,
    served_cluster: ClusterId,
    forwarders: Forwarders,
    quota: QuotaGate,
    group_socket: SocketQueue,
    unicast_socket: SocketQueue,
    /// Some of the sessions, each with its key, that the applier knows to pack events for. Every
    /// acknowledgement repeats that, so most needn't be passed on.
    packing: Box<[(u64, u64)]>,
}

/// Separates real queueing in a socket from time that the reading thread spent waiting for a CPU.
#[derive(Clone, Copy, Debug)]
struct SocketQueue {
    read: Instant,
    last_queued_at: Instant,
}

impl SocketQueue {
    fn new(now: Instant) -> Self {
        Self {
            read: now,
            last_queued_at: now,
        }
    }

    /// Returns the time from which to measure the datagram's queueing delay.
    fn read(&mut self, now: Instant, arrived_at: Instant) -> Instant {
        // If the datagram arrived after our previous read, it only waited for us to wake up.
        self.last_queued_at = if arrived_at > self.read {
            now
        } else {
            self.last_queued_at.max(arrived_at)
        };
        self.read = now;
        self.last_queued_at
    }
}

/// One operation or a bundle. Handlers borrow it, because it's expensive to move.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) arrival: Arrival,
    pub(crate) head: RequestHead,
    pub(crate) body: Bytes,
}

impl ClientRequest {
    pub(crate) fn without_deadline(now: Instant, head: RequestHead, body: Bytes) -> Self {
        Self {
            arrival: Arrival::at(now),
            head,
            body,
        }
    }

    pub(crate) fn take_body(&mut self) -> Bytes {
        std::mem::take(&mut self.body)
    }
}

#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) is_new: bool,
    /// Set if the request was added to the unordered set, which includes duplicate reads that must
    /// be executed again.
    pub(crate) queued: Option<Queued>,
}

#[derive(Debug)]
pub(crate) enum Incoming {
    Request(Via, ClientRequest),
    DirectRead(ClientRequest),
    WaitingRead(Box<(ClientRequest, Wait)>),
    /// Asks whether a read is still in progress.
    Poll {
        head: RequestHead,
        number: u64,
    },
    /// A pull for the reply to this request, which has been passed to the applier.
    Pull(RequestHead),
    /// A keep-alive or the end of a session.
    SessionUpdate {
        via: Via,
        head: RequestHead,
        body: Bytes,
    },
    /// The first packet of a multi-packet sessionless request. The client waits for an
    /// acknowledgement before sending the rest.
    Handshake {
        from: Address,
        rid: u16,
        extensions: Extensions,
    },
}

/// Bit masks over the operations of a request, starting at the lowest bit.
#[derive(Clone, Copy, Default)]
struct Classes {
    reads: u32,
    /// The operations on which the service's classifier panicked.
    panicked: u32,
}

impl Intake {
    /// Requests that carry a cluster id are rejected until [`Self::apply_settings`] is called.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        classify: fn(u32, &[u8]) -> Class,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            server: Server::new(server_config(config)),
            classify,
            service_version: 0,
            format: Format::NEWEST,
            request_max: config.limits.request_max,
            served_cluster: ClusterId::UNKNOWN,
            forwarders: Forwarders::new(now, config),
            quota: QuotaGate::default(),
            group_socket: SocketQueue::new(now),
            unicast_socket: SocketQueue::new(now),
            packing: vec![(0, 0); PACKING_SLOTS].into(),
        }
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// Adopts the cluster id and the latest `settings`, committed or not.
    pub(crate) fn apply_settings(&mut self, cluster: ClusterId, settings: &Settings) {
        self.service_version = settings.service_version();
        self.format = settings.service.format();
        self.quota.set_setting(settings.table_quota());

        // Until our full id is known, use the one in the settings.
        let cluster = if cluster.is_complete() {
            cluster
        } else {
            settings.cluster
        };
        if cluster != self.served_cluster {
            self.served_cluster = cluster;
            let id = if cluster.is_complete() { cluster.0 } else { 0 };
            self.server.set_cluster(id);
        }

        // All nodes need the same limit, or some would reject requests that are in the log.
        if settings.request_max != self.request_max && settings.is_complete() {
            self.request_max = settings.request_max;
            self.server.set_request_max(settings.request_max);
        }
    }

    /// Returns the message that `packet` completes, if any.
    pub(crate) fn handle_packet(
        &mut self,
        arrived_at: Instant,
        via: Via,
        from: Address,
        packet: &[u8],
        bodies: &Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Incoming> {
        let now = cx.now;
        let queued_at = if via == Via::Group {
            self.forwarders.count_group_packet(from);
            self.group_socket.read(now, arrived_at)
        } else {
            // A unicast copy bypasses the shared socket's queue, so its short wait must not suggest
            // that the queue has drained.
            let shared_queued_at = if self.group_socket.read == now {
                self.group_socket.last_queued_at
            } else {
                now
            };
            self.unicast_socket
                .read(now, arrived_at)
                .min(shared_queued_at)
        };

        let mut datagram = Datagram::parse(packet);
        match self
            .server
            .handle_datagram(arrived_at, via, from, &mut datagram)?
        {
            ServerEvent::Request(request) => {
                self.validate(request, arrived_at, queued_at, bodies, cx)
            }
            ServerEvent::Handshake {
                from,
                rid,
                extensions,
            } => Some(Incoming::Handshake {
                from,
                rid,
                extensions: *extensions,
            }),
            ServerEvent::TooLong(request) => {
                self.handle_too_long(&request, cx);
                None
            }
            ServerEvent::Feedback { .. } => {
                cx.counters().peer_messages_ignored_unexpected += 1;
                None
            }
        }
    }

    pub(crate) fn is_fragment_for_log(packet: &[u8]) -> bool {
        Packet::new_checked(packet).is_ok_and(|packet| {
            let is_whole = packet.is_first() && packet.is_last();
            packet.kind() == MessageType::Request && packet.policy() != Policy::Fixed && !is_whole
        })
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.server.handle_timeout(now);
    }

    /// Validates a request and determines its kind.
    ///
    /// Returns `None` if the request is invalid or already handled: admin requests go straight to
    /// the driver.
    #[inline]
    fn validate(
        &mut self,
        request: IncomingRequest<'_>,
        arrived_at: Instant,
        queued_at: Instant,
        bodies: &Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Incoming> {
        let IncomingRequest {
            from,
            via,
            rid,
            extensions,
            ..
        } = request;
        if extensions.admin {
            cx.out.push(Output::Admin(AdminRequest::new(request)));
            return None;
        }

        let session = extensions.session;
        if let Some(key) = extensions.key
            && cx.raft.settings().is_revoked(key.number, key.epoch)
        {
            guard!("request-with-revoked-key");
            cx.counters().requests_refused_revoked += 1;
            // Gateways don't know about revocations, so the request holds a credit.
            self.forwarders.finished(&RequestHead {
                client: from,
                rid,
                ..RequestHead::NONE
            });
            return None;
        }
        if session.is_none() && extensions.key.is_some() && !self.config.sessionless_clients {
            cx.counters().requests_forbidden += 1;
            return None;
        }

        let mut head = RequestHead::new(from, rid, extensions);
        if extensions.packs {
            self.note_packing(&head, cx.out);
        }
        // A session request that names an entry asks for more of that entry's reply.
        if let (Some(_), Some(index)) = (session, extensions.entry_index) {
            // A poll has its own number in place of the index.
            if request.body.is_empty() {
                return Some(Incoming::Poll {
                    head,
                    number: index,
                });
            }
            let pull = Pull::parse(&request.body)?;
            cx.out.apply(Work::Pull {
                request: head,
                index,
                pull,
            });
            return Some(Incoming::Pull(head));
        }

        head.body_len = request.body.len() as u32;
        if extensions.bundle.is_some() && !is_valid_bundle(&head, &request) {
            cx.counters().requests_refused_invalid_bundle += 1;
            self.forwarders.finished(&head);
            return None;
        }

        // Nodes of the first format would misread such an entry. If we merely lag behind the
        // switch, the client retransmits.
        let keeps_order =
            || self.config.mode == Mode::Unreplicated || cx.raft.settings().has_format_2();
        if head.after != 0 && !(head.has_valid_order() && keeps_order()) {
            cx.counters().requests_refused_invalid_session += 1;
            self.forwarders.finished(&head);
            return None;
        }

        let arrival = record_arrival(&request, arrived_at, queued_at, cx);
        if !head.updates_session() && self.is_direct_read(&head, &request) {
            // Only the leader answers a load-balanced read.
            if request.policy == Policy::LoadBalanced && !cx.raft.is_leader() {
                return None;
            }
            let read = ClientRequest {
                arrival,
                head,
                body: request.body,
            };
            return Some(match extensions.wait {
                Some(wait) if extensions.bundle.is_none() => {
                    Incoming::WaitingRead(Box::new((read, wait)))
                }
                _ => Incoming::DirectRead(read),
            });
        }

        // Without a log, no request needs an identity.
        if self.config.mode != Mode::Unreplicated {
            head.identity = bodies.identity_of(&head, &request.body);
        }
        if head.updates_session() {
            return Some(Incoming::SessionUpdate {
                via,
                head,
                body: request.body,
            });
        }

        if session.is_some_and(is_out_of_range) {
            if extensions.wait.is_some() {
                // It can't be a direct read here, so its client must send an ordinary one.
                self.refuse(&head, cx.out);
            } else {
                cx.counters().requests_refused_invalid_session += 1;
            }
            return None;
        }

        // In this mode, bodies travel in the Appends, so a follower has no use for its own copy.
        if self.config.mode == Mode::Raft && !cx.raft.is_leader() {
            cx.counters().requests_ignored_not_leader += 1;
            return None;
        }

        Some(Incoming::Request(
            via,
            ClientRequest {
                arrival,
                head,
                body: request.body,
            },
        ))
    }

    #[cold]
    fn note_packing(&mut self, head: &RequestHead, out: &mut Outbox) {
        let (client, key) = (head.session.map_or(0, |it| it.client), head.key);
        let slot = &mut self.packing[client as usize % PACKING_SLOTS];
        if client != 0 && std::mem::replace(slot, (client, key)) != (client, key) {
            out.apply(Work::Packs { client, key });
        }
    }

    /// Whether a request is a read from a session that may bypass the log.
    fn is_direct_read(&self, head: &RequestHead, request: &IncomingRequest<'_>) -> bool {
        let policy_allows = match request.policy {
            // The client has chosen this node.
            Policy::Fixed => true,
            // The log is faster in memory, but in a durable cluster it would sync every disk.
            Policy::LoadBalanced => self.config.durable,
            Policy::Replicated | Policy::ReplicatedNoSideEffects => false,
        };
        let session = request.extensions.session;
        let is_eligible = policy_allows
            && self.config.mode != Mode::Unreplicated
            && session.is_some_and(|session| session.client != 0)
            && request.extensions.forwarded.is_none();
        if !is_eligible {
            return false;
        }

        // The policy is only the client's claim. A write must go through the log, whatever it says.
        let is_write = !self.is_read(head, &request.body);
        !guard!("write-sent-as-direct-read", is_write) || mutated!(PolicyBelieved)
    }

    pub(crate) fn is_read(&self, head: &RequestHead, body: &[u8]) -> bool {
        self.classify(head, body).reads.count_ones() == u32::from(head.operations())
    }

    /// Runs the service's classifier on each operation of a request, catching panics.
    #[inline]
    fn classify(&self, head: &RequestHead, body: &[u8]) -> Classes {
        // A request that only one format can decode must not turn from a read into a write.
        let _rules = Rules::enter(self.format);
        let classify_one =
            |body, position: u32| match catch(|| (self.classify)(self.service_version, body)) {
                Ok(class) => Classes {
                    reads: u32::from(class == Class::Read) << position,
                    panicked: 0,
                },
                Err(_) => Classes {
                    reads: 0,
                    panicked: 1 << position,
                },
            };

        match head.bundling {
            // The node that received the bundle from its client has validated it.
            Bundling::Bundle { count, .. } => {
                let mut classes = Classes::default();
                for (item, position) in Items::new(body, count).zip(0..u32::BITS) {
                    let operation = classify_one(&body[item.body], position);
                    classes.reads |= operation.reads;
                    classes.panicked |= operation.panicked;
                }
                classes
            }
            _ if head.opens_session() => Classes::default(),
            _ => classify_one(body, 0),
        }
    }

    /// Returns a bit mask of the operations that the service rejects while over quota.
    #[cold]
    fn denied_over_quota(&self, head: &RequestHead, body: &[u8]) -> u32 {
        // A client without write permission should get that error instead.
        if head.opens_session() || head.credential.is_read_only() {
            return 0;
        }

        let is_denied =
            |body| catch(|| (self.config.allow_over_quota)(self.service_version, body)) != Ok(true);
        match head.items(body) {
            Some(items) => items
                .zip(0..u32::BITS)
                .map(|(item, position)| u32::from(is_denied(&body[item.body])) << position)
                .sum(),
            None => u32::from(is_denied(body)),
        }
    }

    pub(crate) fn quota(&self) -> &QuotaGate {
        &self.quota
    }

    pub(crate) fn quota_mut(&mut self) -> &mut QuotaGate {
        &mut self.quota
    }

    #[inline(always)]
    pub(crate) fn entry_for(
        &self,
        head: &RequestHead,
        body: &[u8],
        replier: NodeId,
        time: Instant,
    ) -> Entry {
        let kind = if head.opens_session() {
            EntryKind::SessionOpen
        } else {
            EntryKind::Request
        };

        // Reads are exempt from the quota.
        let Classes { reads, panicked } = self.classify(head, body);
        let over_quota = if self.quota.is_exceeded() {
            self.denied_over_quota(head, body) & !(reads | panicked)
        } else {
            0
        };
        // The entry records the decision, so that all replicas refuse the same operations. Each
        // would otherwise judge by how far it happens to have executed.
        let refused = panicked | over_quota;

        let mut request = RequestHead {
            is_over_quota: over_quota != 0,
            ..*head
        };
        match head.bundling {
            Bundling::Bundle { count, .. } => {
                request.bundling = Bundling::Bundle {
                    count,
                    reads,
                    refused,
                }
            }
            Bundling::Single | Bundling::Member => request.is_refused = refused != 0,
        }

        let read_only = reads.count_ones() == u32::from(head.operations());
        Entry {
            kind,
            read_only,
            mark: Mark::NONE,
            replier,
            request,
            time,
        }
    }

    #[cold]
    fn handle_too_long(&mut self, request: &TooLongRequest<'_>, cx: &mut Context<'_>) {
        cx.counters().requests_refused_too_long += 1;

        // Normally only the leader answers, but it may be deaf, so we also answer unicast copies.
        let is_for_me = request.via == Via::Unicast && request.extensions.session.is_some();
        let should_answer =
            cx.raft.is_leader() || self.config.mode == Mode::Unreplicated || is_for_me;
        // Ignore a bundle, since its operations may fit individually. The client unbundles them
        // after a few timeouts.
        if request.extensions.bundle.is_none() && should_answer {
            let head = RequestHead::new(request.from, request.rid, request.extensions);
            self.refuse_too_long(&head, cx);
        }
    }

    /// Sends queued packets. Returns a request that was ignored for a wrong or missing cluster id,
    /// if any.
    pub(crate) fn flush(&mut self, out: &mut Outbox) -> Option<Misdirected> {
        while let Some((to, packet)) = self.server.poll_transmit() {
            out.send_to_client(to, packet);
        }
        self.server.take_misdirected()
    }

    pub(crate) fn set_acknowledging(&mut self, acknowledges: bool) {
        self.server.set_acknowledging(acknowledges);
    }

    pub(crate) fn acknowledge(&mut self, to: Address, rid: u16, extensions: &Extensions) {
        self.server.acknowledge(to, rid, extensions);
    }

    /// The error is the refusal to send if the request is malformed or not permitted.
    pub(crate) fn decode_admin(
        request: &AdminRequest,
        cx: &mut Context<'_>,
    ) -> Result<AdminMessage, AdminReply> {
        let settings = cx.raft.settings();
        if request
            .key
            .is_some_and(|key| settings.is_revoked(key.number, key.epoch))
        {
            cx.counters().requests_refused_revoked += 1;
            return Err(AdminReply::refused(
                RefusalReason::Forbidden,
                "this key is revoked; ask an operator for a new one",
            ));
        }

        let decoded = request.decode();
        match &decoded {
            Ok(_) => {}
            Err(AdminReply::Refused(refusal)) if refusal.reason == RefusalReason::Forbidden => {
                cx.counters().admin_requests_forbidden += 1;
            }
            Err(_) => cx.counters().admin_requests_invalid += 1,
        }
        decoded
    }

    pub(crate) fn queues(&self) -> [Queue; 2] {
        let requests = self.server.reassembler();
        [
            Queue::new(
                "incomplete requests",
                requests.held_messages(),
                requests.limits().slots_max,
            ),
            Queue::new(
                "bytes of incomplete requests",
                requests.held_bytes(),
                requests.limits().bytes_max,
            ),
        ]
    }

    pub(crate) fn check(&self, cluster: ClusterId, settings: &Settings) -> Result<(), String> {
        invariant!(
            !cluster.is_complete() || self.served_cluster == cluster,
            "a node of {cluster} serves {}",
            self.served_cluster
        );

        let ours = self.server.reassembler().limits().message_max;
        let agreed = settings.request_max;
        invariant!(
            !settings.is_complete() || ours == agreed,
            "requests may have {ours} bytes instead of {agreed}"
        );
        self.server.check()
    }
}

impl Intake {
    /// Adds a request to the unordered set, unless it's a duplicate.
    ///
    /// The leader answers a duplicate of an `applied` entry if the client is still waiting. Before
    /// the entry is applied, the original reply is still to come.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        request: &mut ClientRequest,
        applied: LogIndex,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) -> Admission {
        let ClientRequest { arrival, head, .. } = &*request;
        let known = bodies.check_duplicate(head, cx);
        let must_order = match known {
            Duplicate::No => true,
            Duplicate::Received => false,
            Duplicate::Logged(index) => {
                let should_answer = cx.raft.is_leader()
                    && cx.now < arrival.deadline
                    && !guard!("leader-answers-unapplied-copy", index > applied);
                // Only the applier knows whether the entry of an ordered write came too early.
                should_answer && (head.after != 0 || self.answer_retransmission(request, index, cx))
            }
        };
        if !must_order {
            return Admission {
                is_new: false,
                queued: None,
            };
        }

        if head.opens_session() {
            bodies.record_session_open(*head);
        }
        count_received(head, cx.out);
        Admission {
            is_new: known == Duplicate::No,
            queued: self.insert(request, bodies, cx),
        }
    }

    /// Adds a request to the unordered set.
    ///
    /// If the unordered set is full, a leader rejects the request.
    pub(crate) fn insert(
        &mut self,
        request: &mut ClientRequest,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Queued> {
        let body = request.take_body();
        let queued = bodies.insert(cx.now, request.arrival, &request.head, body);
        if queued.is_none() {
            cx.counters().requests_refused_full += 1;
            // A follower stays silent, because the leader may still accept it. If so, the follower
            // fetches the body when the entry arrives.
            if cx.raft.is_leader() {
                self.refuse(&request.head, cx.out);
            }
        }
        queued
    }

    /// Returns the log index of a session request, if we are a follower and have already applied
    /// it.
    ///
    /// The follower then answers a unicast retransmission itself, because clients only fall back to
    /// unicast after two timeouts and may be unable to reach the leader.
    pub(crate) fn find_applied_on_follower(
        head: &RequestHead,
        raft: &Consensus,
        applied: LogIndex,
    ) -> Option<LogIndex> {
        if head.session.is_none() || raft.is_leader() {
            return None;
        }

        let index = raft.log().find(&head.identity)?;
        if guard!("follower-answers-unapplied-copy", index > applied) {
            return None;
        }
        Some(index)
    }

    /// Answers a retransmission of an applied entry. Returns `true` for a read, which must be
    /// executed again instead.
    pub(crate) fn answer_retransmission(
        &mut self,
        request: &ClientRequest,
        index: LogIndex,
        cx: &mut Context<'_>,
    ) -> bool {
        let ClientRequest { head, body, .. } = request;
        let Some(record) = cx.raft.log().get(index) else {
            return false;
        };

        let entry = record.entry;
        match (entry.kind, head.session) {
            (EntryKind::SessionOpen, Some(nonce)) => {
                cx.counters().requests_answered_from_cache += 1;

                // The index of the opening entry is the session's client id.
                let extensions = Extensions {
                    session: Some(Session {
                        client: index,
                        ..nonce
                    }),
                    after: cx.raft.committed_settings().order_signal(),
                    entry_index: Some(index),
                    ..Extensions::default()
                };
                respond(head, extensions, &[], cx);
                self.forwarders.finished(head);
                false
            }
            (EntryKind::Request, Some(_)) if entry.read_only => {
                cx.counters().reads_ordered_again += 1;
                true
            }
            (EntryKind::Request, Some(_)) => {
                cx.counters().requests_answered_from_cache += 1;
                head.for_each_operation(body.clone(), |request, _| {
                    cx.out.apply(Work::RetransmitReply { request })
                });
                false
            }
            // A sessionless request is answered once, by its replier.
            (EntryKind::Request | EntryKind::SessionOpen, None)
            | (
                EntryKind::TermStart
                | EntryKind::Membership
                | EntryKind::Settings
                | EntryKind::Tick,
                _,
            ) => false,
        }
    }

    /// Sends a DROP, which means "not accepted now".
    ///
    /// A sessionless client of a replicated group is left to time out instead. It would take a DROP
    /// to mean that the request will never execute, but a follower may hold a copy that the next
    /// leader orders.
    pub(crate) fn refuse(&mut self, head: &RequestHead, out: &mut Outbox) {
        self.forwarders.finished(head);
        if head.session.is_some() || self.config.mode == Mode::Unreplicated {
            out.send_to_client(
                head.client,
                write_drop_for(head.rid, &head.reply_extensions()),
            );
        }
    }

    /// Rejects an oversized request.
    ///
    /// A session client is told the limit. A sessionless one gets a DROP, which is safe here
    /// because every node rejects the request.
    fn refuse_too_long(&mut self, head: &RequestHead, cx: &mut Context<'_>) {
        self.forwarders.finished(head);
        if head.session.is_none() {
            cx.out.send_to_client(
                head.client,
                write_drop_for(head.rid, &head.reply_extensions()),
            );
            return;
        }

        let extensions = Extensions {
            session: head.session,
            status: Some(ReplyStatus::TooLarge),
            ..Extensions::default()
        };
        let limit = (self.request_max as u64).to_be_bytes();
        respond(head, extensions, &limit, cx);
    }
}

impl Intake {
    pub(crate) fn set_forwarders(&mut self, addresses: Vec<Address>, out: &mut Outbox) {
        if self.forwarders.set_addresses(&addresses) {
            self.server.set_forwarders(&addresses);
            out.apply(Work::Forwarders(addresses));
        }
    }

    pub(crate) fn forwarders(&self) -> &Forwarders {
        &self.forwarders
    }

    pub(crate) fn forwarders_mut(&mut self) -> &mut Forwarders {
        &mut self.forwarders
    }
}

/// Whether a bundle is well-formed.
fn is_valid_bundle(head: &RequestHead, request: &IncomingRequest<'_>) -> bool {
    let Some(session) = head.session else {
        return false;
    };

    let is_operation = session.client != 0 && (1..NUMBER_MAX / 2).contains(&session.seq);
    let is_within_window = session.seq.wrapping_sub(session.first_unacked) <= BUNDLE_DISTANCE_MAX;
    // Gateways and routers count each request as one operation, so they can't carry bundles.
    let is_forwarded = request.extensions.forwarded.is_some();

    is_operation
        && is_within_window
        && !is_forwarded
        && request.body.len() <= usize::from(u16::MAX)
        && head.items(&request.body).is_some()
}

const _: () = assert!(Session::FIRST_WAITING_SEQ >= NUMBER_MAX);

/// Whether a session's numbers are larger than any group assigns, and could overflow in arithmetic.
#[inline]
fn is_out_of_range(session: Session) -> bool {
    // A request to open a session has client id 0 and an arbitrary nonce.
    let largest = session.client.max(session.seq).max(session.first_unacked);
    session.client != 0 && largest >= NUMBER_MAX
}

/// Reads a request's deadline and counts the congestion that its client reports.
#[inline]
fn record_arrival(
    request: &IncomingRequest<'_>,
    arrived_at: Instant,
    queued_at: Instant,
    cx: &mut Context<'_>,
) -> Arrival {
    let timing = request.extensions.timing;
    let pressure = timing
        .map(|timing| Pressure::from(timing.mark))
        .unwrap_or_default();
    if pressure.in_network {
        cx.counters().requests_over_full_link += 1;
    }
    if pressure.in_client {
        cx.counters().requests_held_by_client += 1;
    }

    Arrival {
        began_at: request.began,
        queued_at,
        deadline: timing.map_or(Instant::FAR_FUTURE, |timing| arrived_at + timing.left()),
        is_link_full: pressure.in_network,
        retry: timing.and_then(|timing| Retry::of(timing.mark)),
    }
}

pub(crate) fn count_received(head: &RequestHead, out: &mut Outbox) {
    let counters = out.counters_mut();
    counters.requests_received += u64::from(head.operations());
    if head.operations() > 1 {
        counters.bundles_received += 1;
    }
}

fn server_config(config: &NodeConfig) -> ServerConfig {
    let mut server = ServerConfig::default();
    server.reassembly.message_max = config.limits.request_max;
    server.reassembly.bytes_max = config.limits.reassembly_bytes_max;
    server.reassembly.opening_max = DESCRIPTOR_LEN_MAX;
    server.anonymous = config.sessionless_clients;
    server.forwarders = config.forwarders.iter().copied().collect();
    server
}

fn respond(head: &RequestHead, extensions: Extensions, body: &[u8], cx: &mut Context<'_>) {
    let epoch = Some(cx.raft.committed_membership().epoch);
    let extensions = Extensions {
        epoch,
        key: head.reply_key(),
        ..extensions
    };
    cx.out.respond(head.client, head.rid, extensions, body);
}

#[cfg(test)]
mod tests {
    use r2p2::wire::ClientKey;
    use r2p2::wire::{BundleWriter, Header, MessageType};

    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Sends a request in session 7, with a key if `rights` is set.
    fn send(
        parts: &mut Parts,
        policy: Policy,
        seq: u64,
        rights: Option<u8>,
        body: &[u8],
    ) -> Option<Incoming> {
        let session = Some(Session {
            client: 7,
            seq,
            first_unacked: 1,
        });
        let key = rights.map(|rights| ClientKey {
            number: 5,
            rights,
            epoch: 1,
        });
        let packet = packet(
            MessageType::Request,
            policy,
            Extensions {
                session,
                key,
                ..Extensions::default()
            },
            body,
        );
        parts.intake.handle_packet(
            START,
            Via::Unicast,
            CLIENT,
            &packet,
            &parts.bodies,
            context!(parts, START),
        )
    }

    #[test]
    fn the_head_of_a_request_states_whether_its_key_may_write() {
        let (mut parts, _) = Parts::leading(|_| {});
        let only_reads = |rights| match send(&mut parts, Policy::Replicated, 1, rights, b"write") {
            Some(Incoming::Request(_, request)) => request.head.credential.is_read_only(),
            other => panic!("expected a request, got {other:?}"),
        };
        assert_eq!(
            [None, Some(ClientKey::WRITE), Some(0)].map(only_reads),
            [false, false, true]
        );
    }

    #[test]
    fn a_seq_at_the_limit_and_one_past_it() {
        let mut parts = Parts::following(|_| {});
        let passes = |seq| send(&mut parts, Policy::Replicated, seq, None, b"write").is_some();
        assert_eq!([NUMBER_MAX - 1, NUMBER_MAX].map(passes), [true, false]);
    }

    #[test]
    fn the_service_and_not_the_client_decides_whether_a_request_bypasses_the_log() {
        let mut parts = Parts::following(|_| {});
        assert!(matches!(
            send(&mut parts, Policy::Fixed, 1, None, b"read"),
            Some(Incoming::DirectRead { .. })
        ));
        assert!(matches!(
            send(&mut parts, Policy::Fixed, 2, None, b"write"),
            Some(Incoming::Request { .. })
        ));
    }

    #[test]
    fn a_read_for_any_node_gets_an_entry_only_in_memory_and_is_otherwise_left_to_the_leader() {
        let send = |mut parts: Parts| send(&mut parts, Policy::LoadBalanced, 1, None, b"read");
        let durable = |config: &mut NodeConfig| config.durable = true;
        assert!(matches!(
            send(Parts::leading(|_| {}).0),
            Some(Incoming::Request(..))
        ));
        assert!(matches!(
            send(Parts::leading(durable).0),
            Some(Incoming::DirectRead(_))
        ));
        assert!(send(Parts::following(durable)).is_none());
    }

    #[test]
    fn a_bundle_bypasses_the_log_only_if_it_is_valid_and_has_no_write() {
        let mut parts = Parts::following(|_| {});
        let empty = packet(
            MessageType::Request,
            Policy::Fixed,
            Extensions::default(),
            b"",
        );
        let rid = Header::parse(&Packet::new_checked(&empty[..]).unwrap())
            .unwrap()
            .rid;
        let mut send = |second: &[u8], count| {
            let mut items = BundleWriter::default();
            assert!(
                items.push((rid, 1), None, b"read", usize::MAX)
                    && items.push((0, 2), None, second, usize::MAX)
            );
            let session = Some(Session {
                client: 7,
                seq: 1,
                first_unacked: 1,
            });
            let extensions = Extensions {
                session,
                bundle: Some(count),
                ..Extensions::default()
            };
            let packet = packet(
                MessageType::Request,
                Policy::Fixed,
                extensions,
                items.as_bytes(),
            );
            parts.intake.handle_packet(
                START,
                Via::Unicast,
                CLIENT,
                &packet,
                &parts.bodies,
                context!(parts, START),
            )
        };

        assert!(matches!(
            send(b"read", 2),
            Some(Incoming::DirectRead { .. })
        ));
        assert!(matches!(send(b"write", 2), Some(Incoming::Request { .. })));
        assert!(
            [0, 1, 3]
                .into_iter()
                .all(|count| send(b"read", count).is_none())
        );
    }

    #[test]
    fn a_wait_in_a_socket_counts_from_the_first_read_after_the_node_has_caught_up() {
        let mut socket = SocketQueue {
            read: START,
            last_queued_at: START,
        };
        let reads = [(50, 10), (50, 20), (90, 30), (130, 70), (200, 131)];
        assert_eq!(
            reads.map(|(now, arrived)| socket.read(at(now), at(arrived))),
            [50, 50, 50, 70, 200].map(at)
        );
    }

    #[test]
    fn a_forwarded_bundle_is_ignored() {
        let mut items = BundleWriter::default();
        assert!(
            items.push((0, 1), None, b"", usize::MAX) && items.push((1, 2), None, b"", usize::MAX)
        );
        let is_valid = |forwarded| {
            let session = Some(Session {
                client: 7,
                seq: 1,
                first_unacked: 1,
            });
            let extensions = Extensions {
                session,
                forwarded,
                bundle: Some(2),
                ..Extensions::default()
            };
            let body = Bytes::copy_from_slice(items.as_bytes());
            let request = IncomingRequest {
                from: CLIENT,
                via: Via::Group,
                began: START,
                policy: Policy::Replicated,
                rid: 0,
                extensions: &extensions,
                body,
            };
            is_valid_bundle(&RequestHead::new(CLIENT, 0, &extensions), &request)
        };

        assert_eq!(
            [
                None,
                Some(r2p2::wire::Forwarded {
                    client: CLIENT,
                    hop: 1
                })
            ]
            .map(is_valid),
            [true, false]
        );
    }

    #[test]
    fn only_the_leader_refuses_when_full_and_only_a_client_with_a_session() {
        let no_space = |config: &mut NodeConfig| config.limits.unordered.count_max = 0;
        let (head, body) = request(1);
        for (mut parts, session, drops) in [
            (Parts::leading(no_space).0, head.session, 1),
            (Parts::leading(no_space).0, None, 0),
            (Parts::following(no_space), head.session, 0),
        ] {
            let head = RequestHead { session, ..head };
            let raft = parts.replica.raft();
            assert_eq!(
                parts.intake.insert(
                    &mut ClientRequest::without_deadline(START, head, body.clone()),
                    &mut parts.bodies,
                    &mut Context::new(START, raft, &mut parts.out)
                ),
                None
            );
            assert_eq!(parts.outputs().len(), drops);
        }
    }

    #[test]
    fn a_retransmitted_write_is_ordered_once_and_answered_when_applied_unless_abandoned() {
        let (mut parts, _) = Parts::leading(|_| {});
        parts.log_request(1, 2);
        for (applied, deadline, replies) in [(1, at(1), 0), (2, at(1), 1), (2, START, 0)] {
            let mut copy = ClientRequest {
                arrival: Arrival {
                    deadline,
                    ..Arrival::at(START)
                },
                head: request(1).0,
                body: request(1).1,
            };
            let admission = parts.intake.admit(
                &mut copy,
                applied,
                &mut parts.bodies,
                context!(parts, START),
            );
            assert_eq!((admission.is_new, admission.queued), (false, None));
            let work = parts.work();
            let retransmitted = work
                .iter()
                .filter(|work| matches!(work, Work::RetransmitReply { .. }));
            assert_eq!(retransmitted.count(), replies);
        }
    }

    #[test]
    fn only_the_first_copy_of_a_request_is_new() {
        let mut parts = Parts::following(|_| {});
        for is_first in [true, false] {
            let (head, body) = request(1);
            let mut copy = ClientRequest::without_deadline(START, head, body);
            let admission =
                parts
                    .intake
                    .admit(&mut copy, 0, &mut parts.bodies, context!(parts, START));
            assert_eq!(
                (admission.is_new, admission.queued.is_some()),
                (is_first, is_first)
            );
        }
    }

    #[test]
    fn check_finds_settings_that_were_not_followed() {
        let mut intake = Parts::new(|_| {}).intake;
        let settings = settings();
        intake.apply_settings(settings.cluster, &settings);
        assert_eq!(intake.check(settings.cluster, &settings), Ok(()));
        assert_broken(
            intake.check(
                settings.cluster,
                &Settings {
                    request_max: 100,
                    ..settings
                },
            ),
            "instead of 100",
        );
    }
}
