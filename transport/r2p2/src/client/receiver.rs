use bytes::Bytes;

use super::context::{Context, Datagram};
use super::held::Held;
use super::ids::RequestId;
use super::outcome::{KeyRefusal, Outcome};
use super::request::{Request, Role};
use super::sender::{OperationRef, Response, Sender};
use super::session::Sessions;
use crate::message::Message;
use crate::reassembly::Assembly;
use crate::wire::{self, Item, Items, ReplyStatus};
use crate::{Address, Instant};

/// The highest membership epoch seen in a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewestEpoch {
    /// The epoch, which increases with each membership change.
    pub epoch: u64,
    /// The node that reported it last.
    pub node: Address,
    /// When it was last reported.
    pub at: Instant,
}

/// The highest log index seen in a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NewestEntry {
    /// The cluster that replied, or 0 before the first reply.
    pub cluster: u64,
    /// Index in that cluster's log.
    pub index: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Receiver {
    newest_epoch: Option<NewestEpoch>,
    newest_entry: NewestEntry,
    key_refusal: Option<KeyRefusal>,
    /// Body of the reply that opened the last session. If not empty, it explains why the servers
    /// will reject the session's operations.
    refusal_details: Bytes,
    last_reply_at: Option<Instant>,
    has_opened_session: bool,
}

impl Receiver {
    /// Matches a response packet to an operation in flight, and completes the operation once its
    /// whole reply has arrived.
    #[inline]
    pub(crate) fn handle_response(
        &mut self,
        datagram: &Datagram<'_>,
        held: &Held,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let &Datagram {
            now,
            arrived_at: arrived,
            from,
            header,
            payload,
        } = datagram;
        let extensions = &header.extensions;
        // After a restore, a late reply from the old cluster can have the same session id and seq
        // as an operation in the new one.
        let is_own_cluster = extensions.session.is_none() || cx.is_own_cluster(extensions);

        if extensions.bundle.is_some() {
            match Items::of_packet(header, payload) {
                Some(items) if is_own_cluster => {
                    self.handle_bundled_replies(datagram, items, sender, sessions, cx)
                }
                _ => cx.counters.responses_mismatched += 1,
            }
            return;
        }

        let position_in = |request: &Request| request.position_matching(extensions);
        let found = if is_own_cluster {
            sender.requests().find_by_rid(header.rid, position_in)
        } else {
            None
        };
        let Some(OperationRef { id, position }) = found else {
            handle_unmatched(datagram, is_own_cluster, sender, sessions, cx);
            return;
        };

        let (id, first_arrival) = sender.record_reply(id, position, arrived);
        let response = |extensions, len| Response {
            now,
            first_packet_at: first_arrival,
            from,
            extensions,
            operations: 1,
            len,
        };

        if header.first && header.last {
            match cx.reassembler.accept_single_packet(header, payload) {
                Ok(body) => {
                    let response = response(extensions, body.len());
                    self.handle_reply(id, &response, body, held, sender, sessions, cx);
                }
                Err(reject) => cx.counters.rejected.count(&reject),
            }
            return;
        }

        match cx.reassembler.assemble(now, from, header, payload) {
            Ok(Assembly::Complete(message, _)) => {
                let Message {
                    extensions, body, ..
                } = message;
                let response = response(&extensions, body.len());
                self.handle_reply(id, &response, body, held, sender, sessions, cx);
            }
            Ok(Assembly::Duplicate) if sender.downloads().started_at(id).is_some() => {}
            Ok(_) => sender.handle_partial_response(id, datagram),
            Err(reject) => cx.counters.rejected.count(&reject),
        }
    }

    pub(crate) const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.newest_epoch
    }

    pub(crate) const fn newest_entry(&self) -> NewestEntry {
        self.newest_entry
    }

    pub(crate) const fn forget_epoch(&mut self) {
        self.newest_epoch = None;
    }

    pub(crate) const fn key_refusal(&self) -> Option<KeyRefusal> {
        self.key_refusal
    }

    pub(crate) const fn set_key_refusal(&mut self, refusal: Option<KeyRefusal>) {
        self.key_refusal = refusal;
    }

    pub(crate) const fn last_reply_at(&self) -> Option<Instant> {
        self.last_reply_at
    }

    pub(crate) const fn has_opened_session(&self) -> bool {
        self.has_opened_session
    }

    /// Applies the packet's congestion and routing signals only once, however many replies it
    /// holds.
    fn handle_bundled_replies(
        &mut self,
        datagram: &Datagram<'_>,
        mut items: Items<'_>,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let &Datagram {
            now,
            arrived_at: arrived,
            from,
            header,
            payload,
        } = datagram;
        let extensions = &header.extensions;
        sender.bundles_mut().on_bundled_reply(header.rid);
        let Some(session) = extensions.session else {
            return;
        };
        let Some(count) = extensions.bundle.map(usize::from) else {
            return;
        };

        let body = Bytes::copy_from_slice(payload);
        let reply_max = cx.config.reply_max;
        let position_in = |request: &Request, item: &Item| {
            if item.rid != request.rid() || item.body.len() > reply_max {
                return None;
            }
            request.position_of(session.client, session.seq + u64::from(item.offset))
        };

        let mut next_item = items.next();
        let mut items_left = count;
        let mut is_first = true;
        // Direct reads of several bundles may share the packet.
        while let Some(item) = &next_item {
            let Some(OperationRef { id, .. }) = sender
                .requests()
                .find_by_rid(item.rid, |request| position_in(request, item))
            else {
                cx.counters.responses_late += 1;
                next_item = items.next();
                items_left -= 1;
                continue;
            };

            let response = Response {
                now,
                first_packet_at: arrived,
                from,
                extensions,
                operations: count,
                len: item.body.len(),
            };
            sender.record_answered(id, items_left);
            if is_first {
                is_first = false;
                self.apply_signals(id, &response, sender, sessions, cx);
            }
            self.complete_operations(id, &response, sender, sessions, cx, |request| {
                let index = position_in(request, next_item.as_ref()?)?;
                items_left -= 1;
                let item = std::mem::replace(&mut next_item, items.next())?;
                Some((index, item.status, body.slice(item.body)))
            });
        }
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of the client are borrowed separately"
    )]
    fn handle_reply(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        body: Bytes,
        held: &Held,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        if response.extensions.status == Some(ReplyStatus::NotLeader) {
            self.update_epoch(response);
            sender.handle_not_leader(response.now, id, sessions, cx);
            return;
        }
        if held.len() > 0 {
            sender.record_answered_alone(id, response, &cx.config);
        }

        let role = self.apply_signals(id, response, sender, sessions, cx);
        if matches!(role, Some(Role::Open { .. })) {
            self.handle_session_opened(id, response, body, sender, sessions, cx);
        } else {
            let body = if role.is_some_and(Role::is_waiting) {
                sender.end_wait(id, response.extensions, body)
            } else {
                body
            };
            let mut reply = Some((0, response.extensions.status, body));
            self.complete_operations(id, response, sender, sessions, cx, |_| reply.take());
        }
    }

    /// Makes the session that the servers granted the current one, unless the reply is an error or
    /// reuses a known id.
    fn handle_session_opened(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        body: Bytes,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = sender.requests().find(id) else {
            return;
        };
        let client = response
            .extensions
            .session
            .map_or(0, |session| session.client);
        // The session's lifetime counts from the first transmission, because any of the copies may
        // be the one that opened it.
        if response.extensions.status.is_some() || !sessions.open(client, request.first_sent()) {
            cx.counters.responses_mismatched += 1;
            return;
        }

        if response.extensions.after.is_some()
            && let Some(session) = sessions.table.get_mut(client)
        {
            session.set_keeps_order();
        }

        tracing::debug!(client, attempts = request.attempts(), "session opened");
        cx.counters.sessions_opened += 1;
        self.has_opened_session = true;
        self.refusal_details = body;
        // An open request has no completion, so the outcome is unused.
        sender.complete_request(id, &Outcome::Unknown, sessions, cx);
    }

    /// Returns the request's role if it's still in flight.
    #[inline]
    fn apply_signals(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) -> Option<Role> {
        self.update_epoch(response);
        let role = sender.apply_signals(id, response, cx)?;
        // An admin reply may come from any node, and says nothing about our session.
        if !role.is_admin() {
            self.key_refusal = None;
            sessions.updates.on_reply();
        }
        Some(role)
    }

    #[inline]
    fn update_epoch(&mut self, response: &Response<'_>) {
        if let Some(epoch) = response.extensions.epoch
            && self.newest_epoch.is_none_or(|newest| epoch >= newest.epoch)
        {
            self.newest_epoch = Some(NewestEpoch {
                epoch,
                node: response.from,
                at: response.now,
            });
        }
    }

    #[inline]
    fn update_newest_entry(&mut self, cluster: u64, index: u64) {
        // Indexes of different clusters aren't comparable, and a restored cluster's may be lower.
        if index > self.newest_entry.index || cluster != self.newest_entry.cluster {
            self.newest_entry = NewestEntry { cluster, index };
        }
    }

    /// `next` yields the position, reply status and body of each answered operation.
    #[inline]
    fn complete_operations(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
        mut next: impl FnMut(&Request) -> Option<(usize, Option<ReplyStatus>, Bytes)>,
    ) {
        let &Response {
            now,
            from,
            extensions,
            ..
        } = response;
        let Some(request) = sender.requests().find(id) else {
            return;
        };
        let role = request.role();
        // We can't tell which copy the servers ordered. A lease is only safe if we assume the
        // earliest.
        let sent = request.first_sent();
        let was_direct = request.was_direct();
        // Without a session, this field echoes the nonce instead.
        let entry_index = match role.nonce() {
            Some(_) => None,
            None => extensions.entry_index,
        };
        let request_max = cx.config.request_max;

        let mut ordered_seq = None;
        let mut has_expired = false;
        sender.complete_operations(id, entry_index, Some(from), sessions, cx, |request| {
            let (position, status, body) = next(request)?;
            has_expired |= status == Some(ReplyStatus::Expired);
            // These two are sent without a log entry, so they neither renew the session nor fence
            // anything.
            if !matches!(status, Some(ReplyStatus::TooLarge | ReplyStatus::NotLeader)) {
                ordered_seq = Some(request.operations()[position].seq);
            }

            // The full reason for a refusal is only sent when the session opens, so use that if it
            // extends this reply's.
            let has_details =
                status == Some(ReplyStatus::Refused) && self.refusal_details.starts_with(&body);
            let body = if has_details {
                self.refusal_details.clone()
            } else {
                body
            };
            Some((position, Outcome::from_reply(status, body, request_max)?))
        });

        match role {
            Role::Update {
                client,
                closes: false,
                ..
            } if has_expired => {
                tracing::debug!(?now, client, "the session has expired on the servers");
                cx.counters.sessions_expired += 1;
                sessions.discard(client);
            }
            Role::Update {
                client,
                acknowledged,
                ..
            } if sessions.table.current_id() == Some(client) => {
                sessions.updates.confirm(acknowledged);
                sessions.table.on_ordered(client, 0, sent);
                if extensions.after.is_some()
                    && let Some(session) = sessions.table.get_mut(client)
                {
                    session.set_keeps_order();
                }
            }
            Role::Session { client, .. } => {
                self.last_reply_at = Some(now);
                if let Some(index) = entry_index {
                    self.update_newest_entry(cx.cluster, index);
                }
                // A direct read has no log entry, so it renews and fences nothing. That holds even
                // after a resend to the group, because this reply may still be to the direct copy.
                if let Some(seq) = ordered_seq
                    && !guard!("client-direct-read-not-ordered", was_direct)
                {
                    sessions.table.on_ordered(client, seq, sent);
                }
                // Operations of an earlier session can still be in flight, and their EXPIRED says
                // nothing about the current one.
                if has_expired
                    && !guard!(
                        "client-expiry-of-earlier-session",
                        sessions.table.current_id() != Some(client)
                    )
                {
                    tracing::debug!(?now, client, "the session has expired on the servers");
                    cx.counters.sessions_expired += 1;
                    sessions.discard(client);
                }
            }
            Role::Open { .. } | Role::Update { .. } | Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }
}

/// Handles a response that matches no operation in flight: it answers a probe, or else is counted
/// as late, unknown or mismatched.
fn handle_unmatched(
    datagram: &Datagram<'_>,
    is_own_cluster: bool,
    sender: &mut Sender,
    sessions: &Sessions,
    cx: &mut Context,
) {
    let &Datagram { from, header, .. } = datagram;
    let extensions = &header.extensions;
    if extensions.admin && sender.paths_mut().handle_probe_reply(header, from) {
        return;
    }

    let was_sent = |wire_session: wire::Session| {
        sessions
            .table
            .get(wire_session.client)
            .is_some_and(|session| session.was_allocated(wire_session.seq))
    };
    let same_rid = sender.requests().find_by_rid(header.rid, |_| Some(0));
    guard!(
        "client-reply-to-other-operation",
        is_own_cluster && same_rid.is_some()
    );

    match same_rid {
        None if sender.requests().was_issued(header.rid) => cx.counters.responses_late += 1,
        None => cx.counters.responses_unknown += 1,
        Some(_) if extensions.session.is_some_and(was_sent) => cx.counters.responses_late += 1,
        Some(_) => cx.counters.responses_mismatched += 1,
    }
}
