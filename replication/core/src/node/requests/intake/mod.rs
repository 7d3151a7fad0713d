//! The node's side towards clients (docs/internals/protocol/normal-case.md#unordered-set,
//! docs/internals/protocol/loss.md#retransmission): it puts requests together, checks them, and
//! gives the replies that need no execution. It also reports to gateways and routers
//! (docs/internals/protocol/flow-control.md).

mod forwarders;
mod quota;

use std::sync::Arc;

use bytes::Bytes;
use r2p2::server::{
    Datagram, IncomingRequest, Misdirected, Server, ServerConfig, ServerEvent, TooLongRequest, Via,
};
use r2p2::wire::{
    ClientKey, Extensions, Items, Mark, MessageType, Packet, Policy, Pressure, Pull, ReplyStatus,
    Session, write_drop_for,
};
use r2p2::{Address, Instant};

use self::forwarders::Forwarders;
use self::quota::QuotaGate;
use super::bodies::{Bodies, Known, Queued};
use crate::admin::{AdminMessage, AdminReply, RefusalReason};
use crate::applier::Work;
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::log::entry::{BUNDLE_DISTANCE_MAX, Bundling, Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::message::NUMBER_MAX;
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{AdminRequest, Outbox, Output};
use crate::panics::catch;
use crate::requests::unordered::Arrival;
use crate::service::{Class, DESCRIPTOR_LEN_MAX};

/// A node's endpoint for clients: it reassembles and checks their requests, and sends the replies
/// that need no execution.
pub(crate) struct Intake {
    config: Arc<NodeConfig>,
    server: Server,
    /// Tells reads from writes; see [`crate::service::Machine::classifier`].
    classify: fn(u32, &[u8]) -> Class,
    /// Version of the replicated service, according to the latest cluster settings in the log.
    version: u32,
    /// Maximum length of a request in bytes, by the latest settings in the log.
    request_max: usize,
    /// Id of the cluster whose requests the node accepts. Until the node knows its cluster's full
    /// id, the latest settings in the log provide it, even before they are committed.
    serves: ClusterId,
    forwarders: Forwarders,
    quota: QuotaGate,
    /// State for measuring the queueing delay in the socket for requests that clients send to all
    /// nodes. The field `own` does the same for the socket for requests to this node alone.
    shared: SocketQueue,
    own: SocketQueue,
}

/// Distinguishes real queueing in a socket from a delay that arose because the reading thread
/// waited for a processor (docs/internals/protocol/flow-control.md).
#[derive(Clone, Copy, Debug)]
struct SocketQueue {
    /// Time at which the latest datagram was read.
    read: Instant,
    /// Time since which the latest datagram counts as queued in the socket. It excludes delay that
    /// arose only because the reading thread waited for a processor.
    queued: Instant,
}

impl SocketQueue {
    /// Records that the node reads a datagram from its socket at `now`. Returns the time from which
    /// the datagram's queueing delay is measured.
    ///
    /// If the datagram `arrived` after the previous one was read, the node had emptied its socket.
    /// The delays of this datagram and of the following ones then count from `now` at the earliest.
    fn read(&mut self, now: Instant, arrived: Instant) -> Instant {
        self.queued = if arrived > self.read {
            now
        } else {
            self.queued.max(arrived)
        };
        self.read = now;
        self.queued
    }
}

/// A client's request: one operation, or a bundle of several.
///
/// It is expensive to copy, so handlers borrow it, and the one that keeps the body takes it out.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) arrival: Arrival,
    pub(crate) head: RequestHead,
    pub(crate) body: Bytes,
}

impl ClientRequest {
    /// Creates a request that did not come directly from its client (for example a fetched one),
    /// and counts as arrived `now`.
    pub(crate) fn at(now: Instant, head: RequestHead, body: Bytes) -> Self {
        Self {
            arrival: Arrival::at(now),
            head,
            body,
        }
    }

    /// Moves the body out, and leaves an empty one.
    pub(crate) fn take_body(&mut self) -> Bytes {
        std::mem::take(&mut self.body)
    }
}

/// The result of [`Intake::take`].
#[derive(Debug)]
pub(crate) struct Admission {
    /// Whether the node did not know the request yet.
    pub(crate) is_new: bool,
    /// The request, if it was added to the unordered set. A duplicate is added if it is a read that
    /// must be executed again.
    pub(crate) queued: Option<Queued>,
}

/// A client's message that this node has received and validated.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A request that needs a log entry, and whether it was sent to the group or to this node
    /// alone.
    Request(Via, ClientRequest),
    /// A read that this node answers from its local state, without creating a log entry for the
    /// read (docs/internals/protocol/normal-case.md#direct-reads).
    DirectRead(ClientRequest),
    /// A keep-alive or the end of a session (docs/internals/protocol/services.md#timers).
    SessionUpdate {
        via: Via,
        head: RequestHead,
        body: Bytes,
    },
    /// The first packet of a multi-packet request from a client without a session. The client waits
    /// for an acknowledgement before it sends the other packets.
    Handshake {
        from: Address,
        rid: u16,
        extensions: Extensions,
    },
}

/// Handling of the datagrams that clients send to this node.
impl Intake {
    /// Creates the node's endpoint for client requests. `classify` tells reads from writes.
    /// Requests that carry a cluster id are accepted only after [`Self::follow_settings`] has been
    /// called.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        classify: fn(u32, &[u8]) -> Class,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            server: Server::new(server_config(config)),
            classify,
            version: 0,
            request_max: config.limits.request_max,
            serves: ClusterId::UNKNOWN,
            forwarders: Forwarders::new(now, config),
            quota: QuotaGate::default(),
            shared: SocketQueue {
                read: now,
                queued: now,
            },
            own: SocketQueue {
                read: now,
                queued: now,
            },
        }
    }

    /// The R2P2 server, which puts requests together from their packets.
    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// Updates the cluster id that this node accepts in requests, and takes the service version and
    /// the maximum request length from the latest `settings`. All nodes need the same maximum, or
    /// some would refuse requests that the log orders.
    pub(crate) fn follow_settings(&mut self, cluster: ClusterId, settings: &Settings) {
        self.version = settings.service_version();
        self.quota.set_setting(settings.quota);
        let serves = if cluster.is_complete() {
            cluster
        } else {
            settings.cluster
        };
        if serves != self.serves {
            self.serves = serves;
            self.server
                .set_cluster(if serves.is_complete() { serves.0 } else { 0 });
        }
        if settings.request_max != self.request_max && settings.is_complete() {
            self.request_max = settings.request_max;
            self.server.set_request_max(settings.request_max);
        }
    }

    /// Handles a datagram from a client, and returns the message that it completes. `arrived` is
    /// the time at which the datagram reached the socket.
    ///
    /// Requests that fail a check are counted and skipped. Two kinds of requests are passed on
    /// instead of returned. Requests of operators go to the driver, the code that does the node's
    /// I/O. Requests for more packets of a long reply go to the applier, which executes entries and
    /// sends replies.
    pub(crate) fn handle_packet(
        &mut self,
        arrived: Instant,
        via: Via,
        from: Address,
        packet: &[u8],
        bodies: &Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Incoming> {
        let now = cx.now;
        let queued = if via == Via::Group {
            self.forwarders.received_shared(from);
            self.shared.read(now, arrived)
        } else {
            // A copy for this node alone passes the queue in the shared socket. Its short wait must
            // not suggest that this queue has drained.
            self.own.read(now, arrived).min(if self.shared.read == now {
                self.shared.queued
            } else {
                now
            })
        };

        let mut datagram = Datagram::parse(packet);
        match self
            .server
            .handle_datagram(arrived, via, from, &mut datagram)?
        {
            ServerEvent::Request(request) => self.screen(request, arrived, queued, bodies, cx),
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

    /// Whether `packet` belongs to a multi-packet request that asks for a log entry.
    pub(crate) fn is_part_for_log(packet: &[u8]) -> bool {
        Packet::new_checked(packet).is_ok_and(|packet| {
            let is_whole = packet.is_first() && packet.is_last();
            packet.kind() == MessageType::Request && packet.policy() != Policy::Fixed && !is_whole
        })
    }

    /// Forgets incomplete requests that are too old.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.server.handle_timeout(now);
    }

    /// Validates a client's request, and determines its kind, such as a read or a session update.
    /// Returns `None` if the request is refused, or needs no further handling by the caller.
    ///
    /// `arrived` is the time at which its last packet reached the socket. The queueing delay, which
    /// helps decide whether the request gets a congestion mark, is measured from `queued`.
    #[inline]
    fn screen(
        &mut self,
        request: IncomingRequest<'_>,
        arrived: Instant,
        queued: Instant,
        bodies: &Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Incoming> {
        let IncomingRequest {
            from,
            via,
            began,
            rid,
            extensions,
            ..
        } = request;
        if extensions.admin {
            cx.out.push(Output::Admin(AdminRequest::new(request)));
            return None;
        }
        let session = extensions.session;
        let key = extensions.key.map_or(0, |key| key.number);
        if cx.raft.settings().revokes(key) {
            guard!("request-with-revoked-key");
            cx.counters().requests_refused_revoked += 1;
            // A gateway knows no revocations, and has given the request a credit.
            self.forwarders.finished(&RequestHead {
                client: from,
                rid,
                ..RequestHead::NONE
            });
            return None;
        }
        if session.is_none() && key != 0 && !self.config.sessionless_clients {
            cx.counters().requests_forbidden += 1;
            return None;
        }
        let mut head = RequestHead::new(from, rid, extensions);
        if let (Some(_), Some(index)) = (session, extensions.entry_index) {
            Pull::parse(&request.body).into_iter().for_each(|pull| {
                cx.out.apply(Work::Pull {
                    request: head,
                    index,
                    pull,
                })
            });
            return None;
        }
        head.body_len = request.body.len() as u32;
        if extensions.bundle.is_some() && !is_valid_bundle(&head, &request) {
            cx.counters().requests_refused_invalid_bundle += 1;
            self.forwarders.finished(&head);
            return None;
        }
        let timing = extensions.timing;
        let pressure = timing
            .map(|timing| Pressure::from(timing.mark))
            .unwrap_or_default();
        cx.counters().requests_over_full_link += u64::from(pressure.in_network);
        cx.counters().requests_held_by_client += u64::from(pressure.in_client);
        let deadline = timing.map_or(Instant::FAR_FUTURE, |timing| arrived + timing.left());
        let arrival = Arrival {
            began,
            queued,
            deadline,
            is_link_full: pressure.in_network,
        };
        if !head.updates_session() && self.is_direct_read(&head, &request) {
            if request.policy == Policy::LoadBalanced && !cx.raft.is_leader() {
                return None;
            }
            return Some(Incoming::DirectRead(ClientRequest {
                arrival,
                head,
                body: request.body,
            }));
        }
        // Without a log, only reads need an identity, and they get it once they are classified.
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
        // No group assigns such numbers, and sums with them could overflow. A nonce, which opens a
        // session, may be any number.
        if session.is_some_and(|s| {
            s.client != 0 && s.client.max(s.seq).max(s.first_unacked) >= NUMBER_MAX
        }) {
            cx.counters().requests_refused_invalid_session += 1;
            return None;
        }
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

    /// Whether a request is a read that needs no log entry. The client must have a session and
    /// allow that, and the service must classify the request as a read.
    ///
    /// With the policy `Fixed`, the client has chosen this node. With `LoadBalanced`, it has sent
    /// the read to all nodes, and leaves the choice to them. In memory the log is then the shorter
    /// path, but a durable cluster would sync every disk, so its leader answers directly.
    fn is_direct_read(&self, head: &RequestHead, request: &IncomingRequest<'_>) -> bool {
        let is_allowed = match request.policy {
            Policy::Fixed => true,
            Policy::LoadBalanced => self.config.durable,
            Policy::Replicated | Policy::ReplicatedNoSideEffects => false,
        };
        is_allowed
            && self.config.mode != Mode::Unreplicated
            && request
                .extensions
                .session
                .is_some_and(|session| session.client != 0)
            && request.extensions.forwarded.is_none()
            && (!guard!(
                "write-sent-as-direct-read",
                !self.is_read(head, &request.body)
            ) || mutated!(PolicyBelieved))
    }

    /// Whether the service classifies the request as a read. A request with several operations is a
    /// read only if all of them are reads.
    pub(crate) fn is_read(&self, head: &RequestHead, body: &[u8]) -> bool {
        self.classify(head, body).0.count_ones() == u32::from(head.operations())
    }

    /// Classifies the operations of a request. Returns two bit masks, lowest bit first: the
    /// operations that are reads, and those on which the service's classifier panics.
    #[inline]
    fn classify(&self, head: &RequestHead, body: &[u8]) -> (u32, u32) {
        let bits = |body, position: u32| match catch(|| (self.classify)(self.version, body)) {
            Ok(class) => (u32::from(class == Class::Read) << position, 0),
            Err(_) => (0, 1 << position),
        };
        match head.bundling {
            // The node that has taken the bundle from its client has checked it.
            Bundling::Bundle { count, .. } => {
                let items = Items::new(body, count).zip(0..u32::BITS);
                let each = items.map(|(item, position)| bits(&body[item.body], position));
                each.fold((0, 0), |all, one| (all.0 | one.0, all.1 | one.1))
            }
            _ if head.opens_session() => (0, 0),
            _ => bits(body, 0),
        }
    }

    /// Returns a bit mask of the operations that the service does not allow above the quota.
    #[cold]
    fn denied_over_quota(&self, head: &RequestHead, body: &[u8]) -> u32 {
        // A client that may not write should learn that reason instead.
        if head.opens_session() || head.only_reads {
            return 0;
        }
        let denied = |body| {
            u32::from(catch(|| (self.config.allow_over_quota)(self.version, body)) != Ok(true))
        };
        match head.items(body) {
            Some(items) => items
                .zip(0..u32::BITS)
                .map(|(item, position)| denied(&body[item.body]) << position)
                .sum(),
            None => denied(body),
        }
    }

    pub(crate) fn quota(&self) -> &QuotaGate {
        &self.quota
    }

    pub(crate) fn quota_mut(&mut self) -> &mut QuotaGate {
        &mut self.quota
    }

    /// Creates the log entry for a client request. `replier` is the node that is to answer the
    /// client, and `time` is the entry's timestamp. `body` is examined to classify the request, for
    /// example as read-only, but is not stored in the entry.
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
        let (reads, panicked) = self.classify(head, body);
        let over_quota = if self.quota.is_exceeded() {
            self.denied_over_quota(head, body) & !(reads | panicked)
        } else {
            0
        };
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
            Bundling::Alone | Bundling::Member => request.is_refused = refused != 0,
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
        // Of all nodes that have received the request only the leader answers. But it may be deaf
        // to clients, so the receiver of a copy for a single node answers too.
        let is_for_me = request.via == Via::Unicast && request.extensions.session.is_some();
        // The operations of a bundle may each fit. Their client sends them alone after some
        // timeouts.
        if request.extensions.bundle.is_none()
            && (cx.raft.is_leader() || self.config.mode == Mode::Unreplicated || is_for_me)
        {
            self.refuse_too_long(
                &RequestHead::new(request.from, request.rid, request.extensions),
                cx,
            );
        }
    }

    /// Sends the packets that the R2P2 server has queued. Returns a request that was ignored
    /// because its cluster id is wrong or missing.
    pub(crate) fn flush(&mut self, out: &mut Outbox) -> Option<Misdirected> {
        while let Some((to, packet)) = self.server.poll_transmit() {
            out.send_to_client(to, packet);
        }
        self.server.take_misdirected()
    }

    /// Sets whether this node acknowledges handshakes: the first packets of long sessionless
    /// requests, whose clients wait before sending the rest.
    pub(crate) fn set_acknowledging(&mut self, acknowledges: bool) {
        self.server.set_acknowledging(acknowledges);
    }

    /// Acknowledges the first packet of a multi-packet request (a
    /// [handshake](Incoming::Handshake)), so that the client at `to` sends the rest. `rid` is the
    /// request's id.
    pub(crate) fn acknowledge(&mut self, to: Address, rid: u16, extensions: &Extensions) {
        self.server.acknowledge(to, rid, extensions);
    }

    /// Decodes the request of an operator.
    ///
    /// # Errors
    /// The refusal to send, if the request is malformed or its key lacks the right.
    pub(crate) fn decode_admin(
        request: &AdminRequest,
        cx: &mut Context<'_>,
    ) -> Result<AdminMessage, AdminReply> {
        if request
            .key
            .is_some_and(|key| cx.raft.settings().revokes(key.number))
        {
            cx.counters().requests_refused_revoked += 1;
            return Err(AdminReply::refused(
                RefusalReason::Forbidden,
                "this key is revoked; ask an operator for a new one",
            ));
        }
        request.decode().inspect_err(|reply| match reply {
            AdminReply::Refused(refusal) if refusal.reason == RefusalReason::Forbidden => {
                cx.counters().admin_requests_forbidden += 1;
            }
            _ => cx.counters().admin_requests_invalid += 1,
        })
    }

    /// Returns the number and the bytes of partly received requests, each with its limit.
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

    /// Checks that this node accepts requests for the cluster id `cluster`, and that its maximum
    /// request length equals `settings.request_max`. Also checks the invariants of its R2P2 server.
    pub(crate) fn check(&self, cluster: ClusterId, settings: &Settings) -> Result<(), String> {
        invariant!(
            !cluster.is_complete() || self.serves == cluster,
            "a node of {cluster} serves {}",
            self.serves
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

/// Methods that accept client requests which need a log entry, handle duplicates of them, and
/// refuse requests.
impl Intake {
    /// Adds a request to the set of requests that wait for a log entry, unless it is a duplicate.
    ///
    /// If the original request is already in the log, only the leader reacts to the duplicate
    /// (docs/internals/protocol/loss.md#retransmission). It does so only if the entry's index is at
    /// most `applied`, because until then the original reply is still to come. A duplicate gets no
    /// reply if its client has already given up (docs/internals/protocol/flow-control.md).
    #[inline]
    pub(crate) fn take(
        &mut self,
        request: &mut ClientRequest,
        applied: LogIndex,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) -> Admission {
        let ClientRequest { arrival, head, .. } = &*request;
        let known = bodies.recognise(head, cx);
        let must_order = match known {
            Known::No => true,
            Known::Copy => false,
            Known::Logged(index) => {
                let is_awaited = cx.raft.is_leader()
                    && cx.now < arrival.deadline
                    && !guard!("leader-answers-unapplied-copy", index > applied);
                is_awaited && self.answer_again(request, index, cx)
            }
        };
        if !must_order {
            return Admission {
                is_new: false,
                queued: None,
            };
        }

        if head.opens_session() {
            bodies.note_opening(*head);
        }
        count_received(head, cx.out);
        Admission {
            is_new: known == Known::No,
            queued: self.insert(request, bodies, cx),
        }
    }

    /// Adds a request to the unordered set (the requests without a log entry). If the set is full,
    /// returns `None`, and a leader also sends the client a refusal.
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
            if cx.raft.is_leader() {
                self.refuse(&request.head, cx.out);
            }
        }
        queued
    }

    /// Looks up a request that a client has unicast to this follower, and returns its log index if
    /// the follower has already applied it. Returns `None` on a leader, and for a request without a
    /// session.
    ///
    /// A client retransmits by unicast only after two timeouts. By then the leader may be
    /// unreachable for clients and would never answer, so the follower answers the retransmission
    /// itself.
    pub(crate) fn applied_as_follower(
        head: &RequestHead,
        raft: &Consensus,
        applied: LogIndex,
    ) -> Option<LogIndex> {
        let may_answer = head.session.is_some() && !raft.is_leader();
        may_answer
            .then(|| raft.log().find(&head.identity))?
            .filter(|index| !guard!("follower-answers-unapplied-copy", *index > applied))
    }

    /// Handles a retransmitted request whose log entry this node has already applied. Returns
    /// `true` if the request is a read: it then gets no reply here, and must be executed again.
    pub(crate) fn answer_again(
        &mut self,
        ClientRequest { head, body, .. }: &ClientRequest,
        index: LogIndex,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(record) = cx.raft.log().get(index) else {
            return false;
        };
        let entry = record.entry;
        match (entry.kind, head.session) {
            (EntryKind::SessionOpen, Some(nonce)) => {
                cx.counters().requests_answered_from_cache += 1;
                let session = Session {
                    client: index,
                    seq: nonce.seq,
                    first_unacked: nonce.first_unacked,
                };
                let extensions = Extensions {
                    session: Some(session),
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

    /// Refuses a client's request with a DROP message, which means "not accepted now".
    ///
    /// In a replicated group, no DROP is sent to a client without a session, so that client times
    /// out instead. If it had sent the request only once, it would conclude from a DROP that the
    /// request is never executed. That could be wrong: a follower may have the request, and the
    /// next leader may still append it to the log.
    pub(crate) fn refuse(&mut self, head: &RequestHead, out: &mut Outbox) {
        self.forwarders.finished(head);
        if head.session.is_some() || self.config.mode == Mode::Unreplicated {
            out.send_to_client(head.client, write_drop_for(head.rid, &head.name()));
        }
    }

    /// Refuses a request that is too long. A client with a session is told the limit. A client
    /// without a session gets a DROP packet, which means that the request was not executed. That is
    /// safe to say, because every node refuses the request.
    fn refuse_too_long(&mut self, head: &RequestHead, cx: &mut Context<'_>) {
        self.forwarders.finished(head);
        if head.session.is_none() {
            return cx
                .out
                .send_to_client(head.client, write_drop_for(head.rid, &head.name()));
        }
        let extensions = Extensions {
            session: head.session,
            status: Some(ReplyStatus::TooLarge),
            ..Extensions::default()
        };
        respond(
            head,
            extensions,
            &(self.request_max as u64).to_be_bytes(),
            cx,
        );
    }
}

/// Methods that deal with the gateways and routers that forward client requests to this node.
impl Intake {
    /// Sets the addresses of the gateways and routers, for this node and its applier.
    pub(crate) fn set_forwarders(&mut self, addresses: Vec<Address>, out: &mut Outbox) {
        if self.forwarders.set_addresses(&addresses) {
            self.server.set_forwarders(&addresses);
            out.apply(Work::Forwarders(addresses));
        }
    }

    /// Returns the gateways and routers that forward clients' requests to this node, with the state
    /// of the node's reports to them.
    pub(crate) fn forwarders(&self) -> &Forwarders {
        &self.forwarders
    }

    /// Returns the state of this node's reports to gateways and routers, so that the caller can
    /// send or schedule them. The reports name the group's members and the finished requests.
    pub(crate) fn forwarders_mut(&mut self) -> &mut Forwarders {
        &mut self.forwarders
    }
}

/// Whether a request that claims to be a bundle of operations is a valid one
/// (docs/internals/protocol/bundles.md). Bundles must not come through a gateway or router, whose
/// flow control counts each request as one operation.
fn is_valid_bundle(head: &RequestHead, request: &IncomingRequest<'_>) -> bool {
    let is_operation =
        |session: Session| session.client != 0 && (1..NUMBER_MAX / 2).contains(&session.seq);
    // A window of seqs keeps this distance lower.
    let is_near =
        |session: Session| session.seq.wrapping_sub(session.first_unacked) <= BUNDLE_DISTANCE_MAX;
    head.session
        .is_some_and(|session| is_operation(session) && is_near(session))
        && request.extensions.forwarded.is_none()
        && request.body.len() <= usize::from(u16::MAX)
        && head.items(&request.body).is_some()
}

/// Counts a request that the node has accepted.
pub(crate) fn count_received(head: &RequestHead, out: &mut Outbox) {
    let counters = out.counters_mut();
    counters.requests_received += u64::from(head.operations());
    counters.bundles_received += u64::from(head.operations() > 1);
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

/// Sends a reply to a client that has a session or is opening one. Adds the epoch (version number)
/// of the committed membership to the reply's header `extensions`.
fn respond(head: &RequestHead, extensions: Extensions, body: &[u8], cx: &mut Context<'_>) {
    let epoch = Some(cx.raft.committed_membership().epoch);
    let extensions = Extensions {
        epoch,
        key: ClientKey::of_reply(head.key),
        ..extensions
    };
    cx.out.respond(head.client, head.rid, extensions, body);
}

#[cfg(test)]
mod tests {
    use r2p2::wire::{BundleWriter, Header, MessageType};

    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Lets a client send a request in session 7. With `rights` it has a key.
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
        let key = rights.map(|rights| ClientKey { number: 5, rights });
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
            Some(Incoming::Request(_, request)) => request.head.only_reads,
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
        let rid = Header::parse(
            &Packet::new_checked(
                &packet(
                    MessageType::Request,
                    Policy::Fixed,
                    Extensions::default(),
                    b"",
                )[..],
            )
            .unwrap(),
        )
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
            queued: START,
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
    fn only_the_leader_refuses_for_lack_of_room_and_only_a_client_with_a_session() {
        let no_room = |config: &mut NodeConfig| config.limits.unordered.count_max = 0;
        let (head, body) = request(1);
        for (mut parts, session, drops) in [
            (Parts::leading(no_room).0, head.session, 1),
            (Parts::leading(no_room).0, None, 0),
            (Parts::following(no_room), head.session, 0),
        ] {
            let head = RequestHead { session, ..head };
            let raft = parts.replica.raft();
            assert_eq!(
                parts.intake.insert(
                    &mut ClientRequest::at(START, head, body.clone()),
                    &mut parts.bodies,
                    &mut Context::new(START, raft, &mut parts.out)
                ),
                None
            );
            assert_eq!(parts.outputs().len(), drops);
        }
    }

    #[test]
    fn a_retransmitted_write_is_not_ordered_again_and_answered_once_it_is_applied_unless_it_is_given_up()
     {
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
            let admission = parts.intake.take(
                &mut copy,
                applied,
                &mut parts.bodies,
                context!(parts, START),
            );
            assert_eq!((admission.is_new, admission.queued), (false, None));
            assert_eq!(
                parts
                    .work()
                    .iter()
                    .filter(|work| matches!(work, Work::RetransmitReply { .. }))
                    .count(),
                replies
            );
        }
    }

    #[test]
    fn only_the_first_copy_of_a_request_is_new() {
        let mut parts = Parts::following(|_| {});
        for is_first in [true, false] {
            let (head, body) = request(1);
            let mut copy = ClientRequest::at(START, head, body);
            let admission =
                parts
                    .intake
                    .take(&mut copy, 0, &mut parts.bodies, context!(parts, START));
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
        intake.follow_settings(settings.cluster, &settings);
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
