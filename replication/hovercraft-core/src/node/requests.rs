//! Requests of clients: validation, duplicates and retransmissions (protocol.md §5.2, §7.8).

use bytes::Bytes;
use r2p2::Instant;
use r2p2::message::Message;
use r2p2::server::{IncomingRequest, ServerConfig, ServerEvent, Via};
use r2p2::wire::{ClientKey, Extensions, Policy, ReplyStatus, Session, write_drop_for};

use super::Node;
use super::output::{AdminRequest, Output};
use crate::applier::{Committed, Work};
use crate::config::{Mode, NodeConfig, Timing};
use crate::entry::{Entry, EntryKind, RequestHead};
use crate::id::{LogIndex, NodeId};
use crate::message::NUMBER_MAX;
use crate::service::Class;

pub(super) fn server_config(config: &NodeConfig) -> ServerConfig {
    let mut server = ServerConfig::default();
    server.reassembly.message_max = config.limits.request_max;
    // Clients compute the digests of long requests with the published key. Only nodes know that of
    // the identities.
    server.digest_key = r2p2::DigestKey::default();
    server.anonymous = config.sessionless_clients;
    server.forwarders = config.forwarders.iter().copied().collect();
    server
}

/// The error with which a node answers a write of a client whose key lacks that right.
pub const ONLY_READS: &str = "not executed: the key of this client permits only reads";

impl Node {
    /// Handles everything that the R2P2 server has received, and sends what it has written.
    pub(super) fn drain_server(&mut self, now: Instant) {
        while let Some(event) = self.server.poll_event() {
            match event {
                ServerEvent::Request(request) => self.handle_request(now, request),
                ServerEvent::Handshake { from, rid, extensions } => {
                    // Exactly one node must acknowledge: a leader that has lately heard a quorum
                    // (§3.2).
                    if self.acknowledges_handshakes(now) {
                        self.server.acknowledge(from, rid, &extensions);
                    } else {
                        self.counters.handshakes_unacknowledged += 1;
                    }
                }
                ServerEvent::Feedback { .. } => self.counters.peer_messages_ignored_unexpected += 1,
            }
        }
        while let Some(request) = self.server.poll_too_long() {
            self.counters.requests_refused_too_long += 1;
            // Of all nodes that have received the request only the leader answers. But it may be
            // deaf to clients, so the receiver of a copy for a single node answers too.
            let is_for_me = request.via == Via::Unicast && request.head.extensions.session.is_some();
            let answers_alone = is_for_me && !mutated!(DeafLeaderAnswersAlone);
            if self.leading.is_some() || self.config.mode == Mode::Unreplicated || answers_alone {
                let head = RequestHead::new(request.from, request.head.rid, &request.head.extensions);
                self.refuse_request(&head, Some(ReplyStatus::TooLarge));
            }
        }
        while let Some((to, packet)) = self.server.poll_transmit() {
            self.outbox.send_to_client(to, packet);
        }
        if let Some(misdirected) = self.server.take_misdirected() {
            self.report_misdirected(misdirected);
        }
    }

    /// Whether this node acknowledges the first packet of a sessionless request of several packets
    /// that was sent to the group.
    pub(super) fn acknowledges_handshakes(&self, now: Instant) -> bool {
        match self.config.mode {
            _ if mutated!(EveryNodeAcknowledges) => true,
            Mode::Unreplicated => true,
            Mode::Raft | Mode::Hovercraft | Mode::HovercraftPlusPlus => {
                let two_heartbeats = self.config.timing.tick * 2 * Timing::HEARTBEAT_TICKS as u32;
                self.heard_quorum(now, two_heartbeats)
            }
        }
    }

    fn handle_request(&mut self, now: Instant, request: IncomingRequest) {
        let IncomingRequest { from, via, message } = request;
        if message.extensions.admin {
            let Extensions { key, entry_index: nonce, .. } = message.extensions;
            let admin = AdminRequest { from, rid: message.rid, key, nonce, body: message.body };
            self.outbox.push(Output::Admin(admin));
            return;
        }
        let (session, client_key) = (message.extensions.session, message.extensions.key);
        let key = client_key.map_or(0, |key| key.number);
        if self.is_revoked(key) {
            self.counters.requests_refused_revoked += 1;
            // A gateway knows no revocations, and has given the request a credit.
            self.forwarders.finished(&RequestHead { client: from, rid: message.rid, ..RequestHead::NONE });
            return;
        }
        if session.is_none() && key != 0 && !self.config.sessionless_clients {
            self.counters.requests_forbidden += 1;
            return;
        }
        let is_update = session.is_some_and(|session| session.client != 0 && session.seq == 0);
        let mut head = RequestHead::new(from, message.rid, &message.extensions);
        head.body_len = message.body.len() as u32;
        if !is_update && self.is_direct_read(&message) {
            return self.take_read(now, head, message.body);
        }
        head.identity = self.identity_of(&head, &message.body);
        if is_update {
            return self.take_session_update(now, via, head, message.body);
        }
        if self.is_forbidden(&head, client_key, &message.body) {
            return;
        }
        // No group assigns such numbers, and sums with them could overflow. A nonce, which opens a
        // session, may be any number.
        if session.is_some_and(|s| s.client != 0 && s.client.max(s.seq).max(s.first_unacked) >= NUMBER_MAX) {
            self.counters.requests_refused_invalid_session += 1;
            return;
        }
        match self.config.mode {
            Mode::Unreplicated => self.execute_unreplicated(now, head, message.body),
            Mode::Raft if self.leading.is_none() => self.counters.requests_ignored_not_leader += 1,
            #[cfg(feature = "mutations")]
            Mode::Raft | Mode::Hovercraft | Mode::HovercraftPlusPlus
                if mutated!(LeaderReadsLocally)
                    && self.leading.is_some()
                    && session.is_some()
                    && !head.opens_session()
                    && (self.classify)(&message.body) == Class::Read =>
            {
                self.outbox.apply(Work::Query { request: head, body: message.body, received: now });
            }
            Mode::Raft | Mode::Hovercraft | Mode::HovercraftPlusPlus => {
                if via == Via::Group || !self.answer_as_follower(now, &head, &message.body) {
                    self.take_request(now, head, message.body);
                }
            }
        }
    }

    /// Whether the client's key does not permit this request. The leader tells the client so.
    fn is_forbidden(&mut self, head: &RequestHead, key: Option<ClientKey>, body: &[u8]) -> bool {
        let may_write = key.is_none_or(|key| key.may(ClientKey::WRITE)) || mutated!(ReadersWrite);
        if may_write || head.opens_session() || (self.classify)(body) == Class::Read {
            return false;
        }
        self.counters.requests_forbidden += 1;
        if (self.leading.is_some() || self.config.mode == Mode::Unreplicated) && head.session.is_some() {
            let extensions =
                Extensions { session: head.session, status: Some(ReplyStatus::ServiceError), ..Extensions::default() };
            self.respond(head, extensions, ONLY_READS.as_bytes());
        }
        true
    }

    /// Answers a request that is executed already, although this node does not lead. Returns
    /// whether it did.
    ///
    /// A client sends copies to single nodes only after two timeouts. The leader may be deaf to
    /// clients, so that it would never react.
    fn answer_as_follower(&mut self, now: Instant, head: &RequestHead, body: &Bytes) -> bool {
        let is_session = head.session.is_some() && self.leading.is_none() && !mutated!(DeafLeaderAnswersAlone);
        let index = if is_session { self.consensus.log().find(&head.identity) } else { None };
        let Some(index) = index.filter(|index| *index <= self.execution.applied) else { return false };
        self.counters.requests_duplicate += 1;
        if self.answer_again(head, index) {
            self.take_read(now, *head, body.clone());
        }
        true
    }

    /// Whether this node answers a request by itself, without an entry for it. The client may only
    /// ask for that; the service decides whether the request is a read.
    fn is_direct_read(&self, message: &Message) -> bool {
        message.policy == Policy::Fixed
            && self.config.mode != Mode::Unreplicated
            && message.extensions.session.is_some_and(|session| session.client != 0)
            && message.extensions.forwarded.is_none()
            && ((self.classify)(&message.body) == Class::Read || mutated!(PolicyBelieved))
    }

    /// Takes a request into the unordered set, unless it is a copy of one that this node knows.
    pub(super) fn take_request(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        if let Some(waiting) = self.unordered.get(&head.identity) {
            if now.since(waiting.at) < self.config.timing.order_age_max {
                self.counters.requests_duplicate += 1;
                if !mutated!(CopyIgnored) {
                    self.unordered.note_copy(&head);
                }
                return;
            }
            // The old copy can no longer be ordered, but the client still wants the operation. The
            // new copy replaces it.
            self.unordered.take(&head.identity);
        }
        // While a sessionless write is remembered, the same bytes are a copy of it. After that they
        // are a new request, even if the log still has the old one.
        if head.session.is_none() {
            if self.sessionless.knows(now, head.client, &head.identity)
                || self.leading.is_none() && self.sessionless.take_expected(now, &head.identity)
            {
                self.counters.requests_duplicate += 1;
                return;
            }
        } else if let Some(index) = self.consensus.log().find(&head.identity)
            && !self.take_retransmission(&head, index)
        {
            return;
        }
        if head.opens_session() {
            self.return_paths.note_opening(head);
        }
        self.counters.requests_received += 1;
        self.insert(now, head, body);
    }

    /// Takes a body that this node has asked for.
    ///
    /// On the leader it may belong to a request that only a follower has received, and is then
    /// treated like any other request. On a follower an entry waits for it, so it is taken even if
    /// the unordered set is full. The number of bodies asked for is limited anyway.
    pub(super) fn take_fetched(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        if self.has_body(&head.identity) {
            if self.leading.is_some() {
                self.take_request(now, head, body);
            }
            return;
        }
        if self.leading.is_none() {
            self.unordered.insert_needed(now, head, body);
            return;
        }
        if head.session.is_none() && self.sessionless.knows(now, head.client, &head.identity) {
            return;
        }
        // The hint is remembered only with the request, and forgotten when that is ordered or
        // dropped.
        let is_pending = self.insert(now, head, body);
        if let Some(leading) = self.leading.as_mut().filter(|_| is_pending) {
            leading.by_hint.insert(head.identity);
        }
    }

    /// Handles a copy of a request whose entry is in the log. Returns whether it must be ordered
    /// again.
    fn take_retransmission(&mut self, head: &RequestHead, index: LogIndex) -> bool {
        self.counters.requests_duplicate += 1;
        // Only the leader reacts (§7.8). Until it has applied the entry, the replier's answer is
        // still to come.
        self.leading.is_some() && index <= self.execution.applied && self.answer_again(head, index)
    }

    /// Answers a request whose entry is applied here. Returns whether it must be executed again
    /// instead, because it is a read.
    fn answer_again(&mut self, head: &RequestHead, index: LogIndex) -> bool {
        let Some(record) = self.consensus.log().get(index) else { return false };
        let entry = record.entry;
        match (entry.kind, head.session) {
            (EntryKind::SessionOpen | EntryKind::Request, Some(_)) if mutated!(RetransmissionsIgnored) => false,
            (EntryKind::SessionOpen, Some(nonce)) => {
                self.counters.requests_answered_from_cache += 1;
                let session = Session { client: index, seq: nonce.seq, first_unacked: nonce.first_unacked };
                let extensions =
                    Extensions { session: Some(session), entry_index: Some(index), ..Extensions::default() };
                self.respond(head, extensions, &[]);
                self.forwarders.finished(head);
                false
            }
            (EntryKind::Request, Some(_)) if entry.read_only => {
                self.counters.reads_ordered_again += 1;
                true
            }
            (EntryKind::Request, Some(_)) => {
                self.counters.requests_answered_from_cache += 1;
                self.outbox.apply(Work::Answer { request: *head });
                false
            }
            // A sessionless request is answered once, by its replier.
            (EntryKind::Request | EntryKind::SessionOpen, None)
            | (EntryKind::TermStart | EntryKind::Membership | EntryKind::Settings | EntryKind::Upkeep, _) => false,
        }
    }

    /// Adds a request to the unordered set, and on the leader to the queue. Returns whether there
    /// was room.
    fn insert(&mut self, now: Instant, head: RequestHead, body: Bytes) -> bool {
        let identity = head.identity;
        let Ok(stay) = self.unordered.insert(now, head, body) else {
            self.counters.requests_refused_full += 1;
            if self.leading.is_some() {
                self.refuse_request(&head, None);
            }
            return false;
        };
        if let Some(leading) = &mut self.leading {
            leading.pending.push(head.key, (identity, stay));
        }
        if self.fetcher.done(&identity) {
            self.retry_pending_appends(now);
        }
        true
    }

    /// Executes a request in mode `unreplicated`, which has no log: requests are executed in the
    /// order in which they arrive.
    fn execute_unreplicated(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        let execution = &mut self.execution;
        if execution.dispatched - execution.applied >= self.config.limits.window_entries_max as u64 {
            self.counters.requests_refused_full += 1;
            self.refuse_request(&head, None);
            return;
        }
        self.set_time_alone(now);
        self.counters.requests_received += 1;
        self.counters.replies_assigned += 1;
        self.execution.dispatched += 1;
        let index = self.execution.dispatched;
        let entry = self.entry_for(&head, &body, self.config.me.node(), now);
        self.outbox.apply(Work::Apply(Committed { index, entry, body, replayed: false }));
    }

    /// Makes the entry that orders a request.
    pub(super) fn entry_for(&self, head: &RequestHead, body: &[u8], replier: NodeId, time: Instant) -> Entry {
        let opens = head.opens_session();
        Entry {
            kind: if opens { EntryKind::SessionOpen } else { EntryKind::Request },
            read_only: !opens && (self.classify)(body) == Class::Read,
            replier,
            request: *head,
            time,
        }
    }

    /// Refuses a request: with a status if there is one and the client understands it, else by
    /// DROP, which means "not accepted now".
    ///
    /// A sessionless client takes a DROP of its only copy for "certainly not executed". For a
    /// request to a group this is true only if every node refuses it, as with one that is too long.
    /// Otherwise a follower may have the request, and the next leader may order it. In that case
    /// the client gets no answer and waits for its timeout.
    pub(super) fn refuse_request(&mut self, head: &RequestHead, status: Option<ReplyStatus>) {
        self.forwarders.finished(head);
        let may_be_ordered = self.config.mode != Mode::Unreplicated && !mutated!(PlainRefused);
        if status.is_none() && head.session.is_none() && may_be_ordered {
            return;
        }
        match (status, head.session) {
            (Some(status), Some(session)) => {
                let extensions = Extensions { session: Some(session), status: Some(status), ..Extensions::default() };
                let limit = (self.request_max as u64).to_be_bytes();
                self.respond(head, extensions, if status == ReplyStatus::TooLarge { &limit } else { &[] });
            }
            _ => self.outbox.send_to_client(head.client, write_drop_for(head.rid, &head.name())),
        }
    }

    /// Answers a client that has a session or is opening one. The answer names the epoch of the
    /// membership.
    fn respond(&mut self, head: &RequestHead, extensions: Extensions, body: &[u8]) {
        let epoch = Some(self.committed_membership().epoch);
        let extensions = Extensions { epoch, key: ClientKey::of_answer(head.key), ..extensions };
        self.outbox.respond(head.client, head.rid, extensions, body);
    }
}
