//! Matches responses to the operations in flight, and turns their replies into outcomes.

use bytes::Bytes;

use super::context::{Context, Datagram};
use super::held::Held;
use super::ids::RequestId;
use super::outcome::{KeyRefusal, Outcome};
use super::request::{Request, Role};
use super::sender::{Response, Sender};
use super::session::Sessions;
use crate::message::Message;
use crate::reassembly::Progress;
use crate::wire::{self, Item, Items, ReplyStatus};
use crate::{Address, Instant};

/// The highest membership epoch that any reply has named.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewestEpoch {
    /// The highest membership epoch seen in a reply. The epoch rises with each change of the
    /// cluster's membership.
    pub epoch: u64,
    /// The node whose reply most recently stated this membership epoch.
    pub node: Address,
    /// Time of the latest reply that stated this membership epoch.
    pub at: Instant,
}

/// The highest log index that a reply to an operation has named.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NewestEntry {
    /// Id of the cluster that has sent the reply, or 0 before the first reply.
    pub cluster: u64,
    /// Index in the log of that cluster.
    pub index: u64,
}

/// Processes responses, and remembers what they have said about the cluster.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    newest: Option<NewestEpoch>,
    newest_entry: NewestEntry,
    /// Why the servers refuse the client's key, until they answer an operation again.
    refusal: Option<KeyRefusal>,
    /// Body of the reply that opened the last session. It is usually empty; otherwise it says in
    /// detail why the servers will refuse the session's operations.
    rejection: Bytes,
    /// Time of the latest reply to an operation that was sent in a session.
    answered: Option<Instant>,
}

impl Receiver {
    /// Processes a packet of a response.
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
            arrived,
            from,
            header,
            payload,
        } = datagram;
        let extensions = &header.extensions;
        let is_of_cluster = extensions.session.is_none() || cx.is_of_cluster(extensions);
        if extensions.bundle.is_some() {
            match Items::of_packet(header, payload).filter(|_| is_of_cluster) {
                Some(items) => self.handle_shared_reply(datagram, items, sender, sessions, cx),
                None => cx.counters.responses_mismatched += 1,
            }
            return;
        }

        let position = |request: &Request| request.position_named(extensions);
        let found = if is_of_cluster {
            sender.requests().find_rid(header.rid, position)
        } else {
            None
        };
        let Some((id, at)) = found else {
            handle_unmatched(datagram, is_of_cluster, sender, sessions, cx);
            return;
        };

        let (id, began) = sender.note_reply(id, at, arrived);
        let response = |extensions, len| Response {
            now,
            arrived: began,
            from,
            extensions,
            operations: 1,
            len,
        };
        if header.first && header.last {
            match cx.reassembler.pass_through(header, payload) {
                Ok(body) => self.handle_reply(
                    id,
                    &response(extensions, body.len()),
                    body,
                    held,
                    sender,
                    sessions,
                    cx,
                ),
                Err(reject) => cx.counters.rejected.count(&reject),
            }
            return;
        }

        match cx.reassembler.assemble(now, from, header, payload) {
            Ok(Progress::Complete(
                Message {
                    extensions, body, ..
                },
                _,
            )) => {
                self.handle_reply(
                    id,
                    &response(&extensions, body.len()),
                    body,
                    held,
                    sender,
                    sessions,
                    cx,
                );
            }
            Ok(Progress::Copy) if sender.downloads().began(id).is_some() => {}
            Ok(_) => sender.handle_part(id, datagram),
            Err(reject) => cx.counters.rejected.count(&reject),
        }
    }

    pub(crate) const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.newest
    }

    pub(crate) const fn newest_entry(&self) -> NewestEntry {
        self.newest_entry
    }

    pub(crate) const fn forget_epoch(&mut self) {
        self.newest = None;
    }

    pub(crate) const fn refusal(&self) -> Option<KeyRefusal> {
        self.refusal
    }

    pub(crate) const fn set_refusal(&mut self, refusal: Option<KeyRefusal>) {
        self.refusal = refusal;
    }

    pub(crate) const fn answered(&self) -> Option<Instant> {
        self.answered
    }

    /// Processes a packet with the replies to several operations of a bundle (a request for several
    /// operations). The packet's congestion and routing signals count only once.
    fn handle_shared_reply(
        &mut self,
        datagram: &Datagram<'_>,
        mut items: Items<'_>,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let &Datagram {
            now,
            arrived,
            from,
            header,
            payload,
        } = datagram;
        let extensions = &header.extensions;
        sender.bundles_mut().shared(header.rid);
        let (Some(session), Some(count)) = (extensions.session, extensions.bundle.map(usize::from))
        else {
            return;
        };

        let body = Bytes::copy_from_slice(payload);
        let reply_max = cx.config.reply_max;
        let position = |request: &Request, item: &Item| {
            let is_usable = item.rid == request.rid() && item.body.len() <= reply_max;
            request
                .position_of(session.client, session.seq + u64::from(item.offset))
                .filter(|_| is_usable)
        };

        let mut next = items.next();
        let mut left = count;
        let mut is_first = true;
        // Direct reads of several bundles may share the packet.
        while let Some(item) = &next {
            let Some((id, _)) = sender
                .requests()
                .find_rid(item.rid, |request| position(request, item))
            else {
                cx.counters.responses_late += 1;
                next = items.next();
                left -= 1;
                continue;
            };

            let response = Response {
                now,
                arrived,
                from,
                extensions,
                operations: count,
                len: item.body.len(),
            };
            sender.note_answered(id, left);
            if std::mem::take(&mut is_first) {
                self.take_signals(id, &response, sender, sessions, cx);
            }
            self.conclude(id, &response, sender, sessions, cx, |request| {
                let at = position(request, next.as_ref()?)?;
                left -= 1;
                std::mem::replace(&mut next, items.next())
                    .map(|item| (at, item.status, body.slice(item.body)))
            });
        }
    }

    /// Processes a complete reply to the only operation of the request `id`.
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
            self.note_epoch(response);
            sender.handle_not_leader(response.now, id, sessions, cx);
            return;
        }
        if held.len() > 0 {
            sender.note_answered_alone(id, response, &cx.config);
        }

        let role = self.take_signals(id, response, sender, sessions, cx);
        if matches!(role, Some(Role::Open { .. })) {
            self.handle_session_opened(id, response, body, sender, sessions, cx);
        } else {
            let mut reply = Some((0, response.extensions.status, body));
            self.conclude(id, response, sender, sessions, cx, |_| reply.take());
        }
    }

    /// Processes the reply to the request `id`, which asked for a session.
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
        if response.extensions.status.is_some() || !sessions.open(client, request.first_sent()) {
            cx.counters.responses_mismatched += 1;
            return;
        }

        tracing::debug!(client, attempts = request.attempts(), "session opened");
        cx.counters.sessions_opened += 1;
        self.rejection = body;
        sender.end_request(id, &Outcome::Unknown, sessions, cx);
    }

    /// Learns what the response to the request `id` says about the servers and the network. Returns
    /// the role of that request.
    #[inline]
    fn take_signals(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        sender: &mut Sender,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) -> Option<Role> {
        self.note_epoch(response);
        let role = sender.take_signals(id, response, cx)?;
        if !role.is_admin() {
            self.refusal = None;
            sessions.updates.heard();
        }
        Some(role)
    }

    #[inline]
    fn note_epoch(&mut self, response: &Response<'_>) {
        if let Some(epoch) = response.extensions.epoch
            && self.newest.is_none_or(|newest| epoch >= newest.epoch)
        {
            self.newest = Some(NewestEpoch {
                epoch,
                node: response.from,
                at: response.now,
            });
        }
    }

    /// Raises the newest entry. A cluster that has replaced another one may be at a lower index.
    #[inline]
    fn note_entry(&mut self, cluster: u64, index: u64) {
        if index > self.newest_entry.index || cluster != self.newest_entry.cluster {
            self.newest_entry = NewestEntry { cluster, index };
        }
    }

    /// Completes the operations of request `id` that a response has answered. Each call of `next`
    /// returns one operation's position in the request, with the status and the body of its reply.
    #[inline]
    fn conclude(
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
        let sent = request.first_sent();
        let was_direct = request.was_direct();
        let entry_index = extensions.entry_index.filter(|_| role.nonce().is_none());
        let request_max = cx.config.request_max;

        let mut ordered = None;
        let mut has_expired = false;
        sender.end(id, entry_index, Some(from), sessions, cx, |request| {
            let (at, status, body) = next(request)?;
            has_expired |= status == Some(ReplyStatus::Expired);
            if !matches!(status, Some(ReplyStatus::TooLarge | ReplyStatus::NotLeader)) {
                ordered = Some(request.operations()[at].seq);
            }
            // The servers keep no details for each session, so only the first reply has them.
            let has_details =
                status == Some(ReplyStatus::Refused) && self.rejection.starts_with(&body);
            let body = if has_details {
                self.rejection.clone()
            } else {
                body
            };
            Some((at, Outcome::of_reply(status, body, request_max)?))
        });

        match role {
            Role::Update {
                client,
                closes: false,
                ..
            } if has_expired => {
                cx.counters.sessions_expired += 1;
                sessions.lose(client);
            }
            Role::Update {
                client,
                acknowledged,
                ..
            } if sessions.table.id() == Some(client) => {
                sessions.updates.confirm(acknowledged);
                sessions.table.ordered(client, 0, sent);
            }
            Role::Session { client, .. } => {
                self.answered = Some(now);
                if let Some(index) = entry_index {
                    self.note_entry(cx.cluster, index);
                }
                // The reply to a direct read may arrive after its retransmission to all nodes.
                if let Some(seq) =
                    ordered.filter(|_| !guard!("client-direct-read-not-ordered", was_direct))
                {
                    sessions.table.ordered(client, seq, sent);
                }
                if has_expired
                    && !guard!(
                        "client-expiry-of-earlier-session",
                        sessions.table.id() != Some(client)
                    )
                {
                    tracing::debug!(?now, client, "the session has expired on the servers");
                    cx.counters.sessions_expired += 1;
                    sessions.lose(client);
                }
            }
            Role::Open { .. } | Role::Update { .. } | Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }
}

/// Processes a response that matches no operation in flight. It either answers a probe, or is only
/// counted.
fn handle_unmatched(
    datagram: &Datagram<'_>,
    is_of_cluster: bool,
    sender: &mut Sender,
    sessions: &Sessions,
    cx: &mut Context,
) {
    let &Datagram { from, header, .. } = datagram;
    let extensions = &header.extensions;
    if extensions.admin && sender.paths_mut().probe_answered(header, from) {
        return;
    }

    let was_sent = |named: wire::Session| {
        sessions
            .table
            .get(named.client)
            .is_some_and(|s| s.has_taken(named.seq))
    };
    let same_rid = sender.requests().find_rid(header.rid, |_| Some(0));
    guard!(
        "client-reply-to-other-operation",
        is_of_cluster && same_rid.is_some()
    );
    match same_rid {
        None if sender.requests().was_issued(header.rid) => cx.counters.responses_late += 1,
        None => cx.counters.responses_unknown += 1,
        Some(_) if extensions.session.is_some_and(was_sent) => cx.counters.responses_late += 1,
        Some(_) => cx.counters.responses_mismatched += 1,
    }
}
