//! The sans-IO client: sessions, retransmission, and matching replies to operations. All randomness
//! comes from its seed.
//!
//! Each of these modules depends only on those after it: `receiver`, `held`, `sender`, `session`,
//! `routing`, `context`, `request`, `congestion`.

mod config;
mod congestion;
mod context;
mod counters;
mod held;
mod ids;
mod outcome;
mod receiver;
mod request;
mod routing;
mod sender;
mod session;

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;

use crate::reassembly::ReassemblyCounters;
use crate::wire::{Header, MessageType, Packet};
use crate::{Address, Instant};

pub use config::{ActsFor, ClientConfig, Delivery, Probing, Route};
pub use counters::ClientCounters;
pub use outcome::{
    Class, ClientOutput, Completion, KeyRefusal, NotExecuted, Outcome, SubmitError, Target, Ticket,
    Waiting,
};
pub use receiver::{NewestEntry, NewestEpoch};
pub use session::Notification;

use congestion::Length;
use context::{Context, Datagram};
use held::Held;
use receiver::Receiver;
use request::{Operation, Order, Request, Role};
use sender::{OperationRef, Sender};
use session::{Current, Sessions, UpdateKind};

/// A sans-IO R2P2 client endpoint.
///
/// # Contract
///
/// After calling `submit`, `submit_admin`, `cancel`, `set_nodes`, `handle_datagram` or
/// `handle_timeout`, drain [`poll_output`](Self::poll_output) until it returns `Timeout`, acting on
/// each output. Call `handle_timeout` when that timeout expires. Time must not run backwards. After
/// a stall, pass in any queued datagrams before calling `handle_timeout`, or the client will time
/// out operations whose replies have already arrived.
///
/// Every ticket gets exactly one [`Completion`], at most `timeout` after its submission.
///
/// # With sessions
///
/// The first submission opens a session, and operations are held until that completes. Each
/// operation keeps its seq and rid across retransmissions, so the servers execute it at most once
/// (docs/internals/protocol/sessions.md).
///
/// Operations in flight may execute in any order, except for [ordered](Self::submit_ordered)
/// writes. Abandoning an operation advances the first unacknowledged
/// seq, so the next packet tells the servers to ignore late copies. Once sent, an operation never
/// moves to another session. A DROP is a temporary rejection: the client backs off and retransmits.
///
/// # Bundles
///
/// Small operations that are submitted before the same `poll_output` call, or admitted by
/// congestion control together, share a request of up to [`bundle_max`](ClientConfig::bundle_max)
/// operations (docs/internals/protocol/bundles.md). Bundling never delays an operation, and each
/// keeps its own seq, deadline and outcome.
///
/// # Overload
///
/// While the servers or the network have a standing queue, the client holds operations back and
/// lets small ones overtake large ones (docs/internals/protocol/flow-control.md). Held operations
/// are sent in order, unless their number keeps growing although the servers answer. The newest is
/// then sent first. An operation that is held for half of `timeout` fails with
/// [`NotExecuted::Overloaded`], and for the rest of that overload, most others do within 0.5 s.
/// Session updates and admin requests are never held. Large replies are pulled only as fast as the
/// network allows.
///
/// # Events
///
/// A service can push events to its clients, and [`poll_event`](Self::poll_event) returns each of
/// them once, in order. A client that is [listening](Self::set_listening) keeps its session alive
/// while idle. So does one with a [`session_expiry`](ClientConfig::session_expiry), which also
/// reports [`Notification::ContactLost`] if it can't.
///
/// # Without sessions
///
/// In this mode the client works with any R2P2 server, because it sends no extensions unless it has
/// a [`nonce_seed`](ClientConfig::nonce_seed). Servers can't detect duplicates, so the client never
/// retransmits, and a DROP fails the operation as not executed. The rest of a multi-packet request
/// goes to whichever server acknowledges its first packet.
///
/// # Example
///
/// ```
/// use r2p2::client::{Client, ClientConfig, ClientOutput, Class, Target};
/// use r2p2::Instant;
///
/// let mut client = Client::new(ClientConfig { sessions: false, ..ClientConfig::default() }, 42);
/// let now = Instant::ZERO;
/// client.submit(now, Class::Write, "increment".into()).unwrap();
///
/// let output = client.poll_output(now);
/// let ClientOutput::Transmit { target: Target::Group, packet } = output else { panic!() };
/// assert!(packet.ends_with(b"increment"));
///
/// let ClientOutput::Timeout(at, "give up operation") = client.poll_output(now) else { panic!() };
/// client.handle_timeout(at);
/// assert!(matches!(client.poll_output(at), ClientOutput::Done(_)));
/// ```
#[derive(Debug)]
pub struct Client {
    held: Held,
    sender: Sender,
    receiver: Receiver,
    sessions: Sessions,
    cx: Context,
    is_changing_key: bool,
}

impl Client {
    /// Creates a client.
    ///
    /// `seed` determines the first request id, the session nonces and the jitter. Clients that
    /// reuse an address should have different seeds.
    pub fn new(config: ClientConfig, seed: u64) -> Self {
        let mut cx = Context::new(config.sanitized(), seed);
        Self {
            held: Held::default(),
            sender: Sender::new(seed, &mut cx),
            receiver: Receiver::default(),
            sessions: Sessions::new(&cx.config),
            cx,
            is_changing_key: false,
        }
    }

    /// Submits an operation, which is held if it can't be sent yet.
    ///
    /// # Errors
    ///
    /// [`SubmitError::TooLarge`] if the body exceeds `request_max`. [`SubmitError::Full`] if
    /// `held_max` operations are held, or `outstanding_max + held_max` completions are waiting to
    /// be polled.
    pub fn submit(
        &mut self,
        now: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.accept(now, class, (Order::Any, None), body)
    }

    /// Submits a read that its node may hold until there is news
    /// (docs/internals/protocol/waiting-reads.md).
    ///
    /// It takes no place in any window. Its reply is that of an ordinary read at some time before
    /// the completion, which says whether it [has waited](Completion::has_waited).
    ///
    /// # Errors
    ///
    /// As for [`submit`](Self::submit).
    pub fn submit_waiting(
        &mut self,
        now: Instant,
        body: Bytes,
        waiting: Waiting,
    ) -> Result<Ticket, SubmitError> {
        // Ordinary reads keep a session alive by going through the log now and then.
        let is_due = |used_at| now.since(used_at) > self.cx.config.session_idle / 2;
        if let Some(client) = self.session()
            && self.session_used().is_some_and(is_due)
            && !self.is_updating()
        {
            self.send_update(now, client, UpdateKind::KeepAlive);
        }
        self.accept(
            now,
            Class::Read,
            (Order::Any, Some(Box::new(waiting))),
            body,
        )
    }

    /// Submits a write that executes after all earlier ones from this method, or not at all
    /// (docs/internals/protocol/order.md).
    ///
    /// If one of them ends without a reply and wasn't [cancelled](Self::cancel), all later ones
    /// that are outstanding fail with it. [`ClientCounters::ordered_writes_failed`] then changes.
    ///
    /// # Errors
    ///
    /// As for [`submit`](Self::submit), or [`SubmitError::Overloaded`].
    pub fn submit_ordered(&mut self, now: Instant, body: Bytes) -> Result<Ticket, SubmitError> {
        self.fail_later_writes(now);
        // Shedding a held write would fail all that follow it, so stop accepting them before that.
        let is_late = |oldest: &Operation| now.since(oldest.submitted) > self.cx.config.timeout / 4;
        if self.held.is_held_back() && self.held.oldest_ordered().is_some_and(is_late) {
            self.cx.counters.refused_full += 1;
            return Err(SubmitError::Overloaded);
        }
        self.accept(now, Class::Write, (Order::Chained, None), body)
    }

    #[inline(always)]
    fn accept(
        &mut self,
        now: Instant,
        class: Class,
        (order, waiting): (Order, Option<Box<Waiting>>),
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        // Completions count too, or a caller that never polls them would make that queue grow
        // without bound.
        if self.held.len() >= self.cx.config.held_max
            || self.cx.output.is_completion_queue_full(&self.cx.config)
        {
            self.cx.counters.refused_full += 1;
            return Err(SubmitError::Full {
                limit: self.cx.config.held_max,
            });
        }

        let length = Length::of(body.len(), &self.cx.config);
        let mut is_admitted = false;
        // If operations are already held, `send_held` decides whose turn it is.
        if self.held.len() == 0 && self.prepare_to_send(now) {
            is_admitted = (order == Order::Any
                || Sender::may_send_ordered(&self.sessions, &self.cx))
                && (self.sender).admits(now, class, length, body.len(), &self.cx.config);
            self.held.set_held_back(!is_admitted);
        }

        self.cx.counters.submitted += 1;
        let deadline = now + self.cx.config.timeout;
        let mut operation = self.cx.new_operation(body, now, deadline);
        operation.order = order;
        operation.waiting = waiting;
        let ticket = operation.ticket;
        if is_admitted {
            self.sender.record_hold_time(now, now, &self.cx.config);
            self.sender
                .send_operation(now, class, operation, &mut self.sessions, &mut self.cx);
        } else {
            self.held.push(length, class, operation);
        }
        Ok(ticket)
    }

    /// Sends an admin request, such as a status query, to `node` alone.
    ///
    /// Admin requests are retransmitted, but don't use a session or enter the log. The node must
    /// support the R2P2 extensions, and need not be listed in [`set_nodes`](Self::set_nodes).
    ///
    /// # Errors
    ///
    /// [`SubmitError::TooLarge`] if the body exceeds `request_max`. [`SubmitError::Full`] if
    /// `admin_max` admin requests are in flight or the transmit queue is full, because admin
    /// requests are never held.
    pub fn submit_admin(
        &mut self,
        now: Instant,
        node: Address,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        if self.sender.requests().admin_in_flight() >= self.cx.config.admin_max
            || self.cx.output.is_transmit_queue_full(&self.cx.config)
        {
            self.cx.counters.refused_full += 1;
            return Err(SubmitError::Full {
                limit: self.cx.config.admin_max,
            });
        }

        self.cx.counters.submitted += 1;
        let role = Role::Admin {
            node,
            nonce: self.cx.nonces.next_nonce(),
        };
        let deadline = now + self.cx.config.timeout;
        let operation = self.cx.new_operation(body, now, deadline);
        let ticket = operation.ticket;
        self.sender.send_alone(
            now,
            role,
            Class::Read,
            operation,
            &self.sessions,
            &mut self.cx,
        );
        Ok(ticket)
    }

    /// Cancels an operation, and returns whether it was outstanding.
    ///
    /// Its outcome is `NotExecuted(NeverSent)` if it was still held, and `Unknown` otherwise.
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        let never_sent = Outcome::NotExecuted(NotExecuted::NeverSent);
        if self.complete_held(ticket, never_sent).is_some() {
            return true;
        }

        let requests = self.sender.requests();
        let has_completion = |request: &Request| request.role().has_completion();
        let Some(OperationRef { id, position }) = requests.find_by_ticket(ticket) else {
            return false;
        };
        // Session updates and requests for a session have tickets too, but aren't the caller's to
        // cancel.
        if !requests.find(id).is_some_and(has_completion) {
            return false;
        }

        self.sender.mark_cancelled(OperationRef { id, position });
        self.sender
            .abandon_operation(now, id, position, &mut self.sessions, &mut self.cx);
        true
    }

    /// Replaces the node addresses, or does nothing if they are unchanged.
    ///
    /// The caller must send packets for [`Target::Group`] to the new nodes as well. With sessions,
    /// all operations in flight are retransmitted immediately, because the nodes that received them
    /// may be gone. Operations that a server has rejected keep their retry time.
    pub fn set_nodes(&mut self, now: Instant, nodes: &[Address]) {
        if self.cx.config.nodes == nodes {
            return;
        }

        tracing::debug!(
            ?now,
            ?nodes,
            in_flight = self.sender.requests().in_flight(),
            "node addresses changed"
        );
        self.cx.counters.nodes_changed += 1;
        self.cx.config.nodes = nodes.to_vec();
        self.sender.redirect(now, &self.sessions, &mut self.cx);
    }

    /// Sets the cluster id, and sends any operations that were waiting for it.
    ///
    /// A change of id means that the cluster was replaced. The new cluster doesn't know the old
    /// sessions, so all operations in flight complete with [`Outcome::ClusterReplaced`].
    pub fn set_cluster(&mut self, now: Instant, cluster: u64) {
        let before = std::mem::replace(&mut self.cx.cluster, cluster);
        if before == cluster {
            return;
        }

        // A session id is a log index, so the new cluster may have given ours to another client. It
        // also can't tell whether the old one executed an operation, so none is retransmitted.
        if before != 0 && !mutated!(SessionCarriedOver) {
            guard!("client-session-of-replaced-cluster");
            tracing::debug!(
                ?now,
                before,
                cluster,
                in_flight = self.sender.requests().in_flight(),
                "cluster replaced"
            );
            self.sender.complete_all(
                Role::has_session,
                &Outcome::ClusterReplaced,
                &mut self.sessions,
                &mut self.cx,
            );
            self.sessions.forget_all();
            self.sender.routing_mut().forget_leader();
            // The new cluster's epochs may be lower, and would never count as news.
            self.receiver.forget_epoch();
        }

        self.sender.set_last_heard_at(now);
        self.send_held(now);
    }

    /// Fails all operations and drops the session, after the servers have rejected the client's
    /// key.
    ///
    /// Held operations complete with [`NotExecuted::Key`]. Those in flight complete with
    /// [`Outcome::Unknown`], because the key may still have been valid when they arrived.
    /// Operations submitted later are sent as usual.
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        tracing::debug!(
            ?refusal,
            outstanding = self.outstanding(),
            "the servers have rejected this client's key"
        );
        self.receiver.set_key_refusal(Some(refusal));
        self.sessions.updates.set_renewal(None);
        while let Some(oldest) = self.held.oldest() {
            self.fail_held(oldest.ticket, NotExecuted::Key(refusal));
        }
        self.abandon_session();
    }

    /// Prepares to replace the client's key, and returns `true` once nothing is in flight.
    ///
    /// A session is tied to one key number, so new operations are held until
    /// [`end_key_change`](Self::end_key_change).
    pub const fn begin_key_change(&mut self) -> bool {
        self.is_changing_key = true;
        self.sender.requests().in_flight() + self.sender.requests().waiting() == 0
    }

    /// Resumes sending after the client's key has been replaced.
    ///
    /// Unless the new key `owns_session`, the session is dropped and any operations in flight
    /// complete with [`Outcome::Unknown`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        self.is_changing_key = false;
        self.receiver.set_key_refusal(None);
        // The servers only find a session under the key that owns it, so every request in it would
        // be answered with EXPIRED.
        if !owns_session && !mutated!(SessionOutlivesKey) {
            guard!("client-session-of-replaced-key", self.session().is_some());
            self.abandon_session();
        } else if self.session().is_some() {
            // The servers seal events for the key that last used the session, and a client that
            // only listens wouldn't use the new one.
            self.sessions.updates.request_acknowledgement();
        }
    }

    /// Makes this copy of a client independent of the original, for example after a `fork`.
    ///
    /// The session, its events and all outstanding operations stay with the original, so here the
    /// operations complete with [`Outcome::Unknown`], and nothing is sent about them. The copy
    /// needs its own address, and a `seed` that no other client has. Returns the last ticket that
    /// the original issued.
    pub fn detach(&mut self, seed: u64) -> Ticket {
        // The original hasn't given up on its ordered writes.
        let failures = self.cx.counters.ordered_writes_failed;
        self.sender.complete_all(
            |_| true,
            &Outcome::Unknown,
            &mut self.sessions,
            &mut self.cx,
        );
        // Even these may be executed, because the original will send them.
        while let Some(ticket) = self.held.oldest().map(|oldest| oldest.ticket) {
            self.complete_held(ticket, Outcome::Unknown);
        }

        self.cx.counters.ordered_writes_failed = failures;
        self.cx.detach(seed);
        self.held = Held::default();
        self.sender = Sender::new(seed, &mut self.cx);
        self.sessions.detach(&self.cx.config);
        self.is_changing_key = false;
        self.cx.last_ticket()
    }

    /// Returns the next event, if any.
    ///
    /// This acknowledges the event. The servers buffer only a limited number of unacknowledged
    /// events, so poll only when the application is ready for one, and then call
    /// [`poll_output`](Self::poll_output).
    pub fn poll_event(&mut self) -> Option<Notification> {
        self.sessions.updates.take_event()
    }

    /// Says whether the application is waiting for events, and returns whether that is a change.
    ///
    /// If so, the client keeps its session alive, and reports if one ends or has already ended.
    /// After a change, call [`poll_output`](Self::poll_output).
    pub fn set_listening(&mut self, is_listening: bool) -> bool {
        let interval = is_listening.then_some(self.cx.config.session_idle / 2);
        self.sessions.updates.set_listening(interval)
    }

    /// Closes the session, if there is one.
    ///
    /// [`Notification::SessionEnded`] follows once the servers confirm, or after `timeout`.
    /// Operations in flight may complete with [`Outcome::Expired`]. The next operation opens a new
    /// session, except with `ActsFor::OneCaller`.
    pub fn close(&mut self, now: Instant) {
        self.end_session(now, UpdateKind::Closed);
    }

    /// Like [`close`](Self::close), but the service sees the session as expired rather than closed.
    ///
    /// Use this when the application behind the client has become unreachable. It may still be
    /// relying on its leases, which a service can release immediately if the session is closed.
    pub fn abandon(&mut self, now: Instant) {
        self.end_session(now, UpdateKind::Abandoned);
    }

    /// Sends a keep-alive, opening a session if there is none.
    ///
    /// The client retries until [`session_used`](Self::session_used) reaches `now` or it is closed.
    pub fn renew(&mut self, now: Instant) {
        let renewal = if self.cx.config.sessions {
            Some(now)
        } else {
            None
        };
        self.sessions.updates.set_renewal(renewal);
    }

    /// Processes a UDP payload received from `from`. Never panics, whatever the input.
    #[inline]
    pub fn handle_datagram(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.handle_waiting_datagram(now, now, from, packet);
    }

    /// Like [`handle_datagram`](Self::handle_datagram), for a datagram that `arrived` earlier.
    ///
    /// This keeps time spent in the socket buffer from being mistaken for network queueing.
    pub fn handle_waiting_datagram(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Address,
        packet: &[u8],
    ) {
        self.cx.counters.packets_received += 1;
        let packet = match Packet::new_checked(packet) {
            Ok(packet) => packet,
            Err(error) => {
                self.cx.counters.rejected.count(&error.into());
                return;
            }
        };
        let parsed = Header::parse(&packet);
        let header = match parsed {
            Ok(ref header) => header,
            Err(error) => {
                self.cx.counters.rejected.count(&error.into());
                return;
            }
        };

        let datagram = Datagram {
            now,
            arrived_at: arrived,
            from,
            header,
            payload: packet.payload(),
        };
        let Self {
            held,
            sender,
            receiver,
            sessions,
            cx,
            ..
        } = self;
        match header.kind {
            MessageType::Response => {
                receiver.handle_response(&datagram, held, sender, sessions, cx)
            }
            MessageType::Drop => sender.handle_drop(now, header, sessions, cx),
            MessageType::Ack => {
                if sender.handle_ack(&datagram, sessions, cx) {
                    cx.counters.acks += 1;
                } else {
                    cx.counters.acks_ignored += 1;
                }
            }
            MessageType::InProgress => {
                if sender.handle_in_progress(&datagram, sessions, cx) {
                    cx.counters.in_progress += 1;
                } else {
                    cx.counters.in_progress_ignored += 1;
                }
            }
            MessageType::Event => sessions.handle_event(&datagram, cx),
            MessageType::Request
            | MessageType::Feedback
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage => cx.counters.packets_refused_unexpected_type += 1,
        }
    }

    /// Processes expired timers: retransmits, times out operations and drops incomplete replies.
    ///
    /// Calling it early is harmless.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.cx.reassembler.expire(now);
        self.sender
            .handle_timeout(now, &mut self.sessions, &mut self.cx);
        self.shed_held(now);

        self.send_due_update(now);
        self.sender
            .send_due_sack(now, &mut self.sessions, &mut self.cx);

        let Sessions { table, updates } = &mut self.sessions;
        if updates.report_lost_contact(now, table) {
            tracing::debug!(
                ?now,
                client = table.current_id(),
                "no server has confirmed the session for its whole expiry time"
            );
            self.cx.counters.contacts_lost += 1;
        }
    }

    /// Returns the next action for the caller; see the [contract](Self#contract).
    #[inline(always)]
    pub fn poll_output(&mut self, now: Instant) -> ClientOutput {
        self.fail_later_writes(now);
        if self.cx.output.ready_packets() == 0 && self.held.len() > 0 {
            self.send_held(now);
        }
        self.sender.send_due(now, &self.sessions, &mut self.cx);
        if self.sessions.updates.renewal().is_some() {
            self.drive_renewal(now);
        }
        if self.sessions.updates.should_acknowledge() {
            self.send_due_update(now);
        }

        self.sender.mark_polled(now);
        if let Some(output) = self.cx.output.pop(&mut self.cx.counters) {
            return output;
        }

        let (at, why) = self.next_timeout(now);
        ClientOutput::Timeout(at, why)
    }

    /// Returns the next completion, or `None` if there is none or a packet must be sent first.
    ///
    /// This fast path skips the other work of [`poll_output`](Self::poll_output), which must still
    /// be drained afterwards.
    #[inline]
    pub fn poll_completion(&mut self) -> Option<Completion> {
        self.cx.output.take_completion()
    }

    /// Returns the ticket of the in-flight operation that matches the rid and seq of `packet`.
    pub fn ticket_of(&self, packet: &Header) -> Option<Ticket> {
        let requests = self.sender.requests();
        let OperationRef { id, position } =
            requests.find_by_rid(packet.rid, |request| match request.role() {
                Role::Session { .. } => request.position_matching(&packet.extensions),
                _ => Some(0),
            })?;
        Some(requests.find(id)?.operations()[position].ticket)
    }

    /// Returns the number of operations and admin requests that have not completed.
    pub fn outstanding(&self) -> usize {
        let requests = self.sender.requests();
        self.held.len() + requests.in_flight() + requests.waiting() + requests.admin_in_flight()
    }

    /// Returns how many of the outstanding operations have not been sent.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns whether congestion control was holding operations back at the last
    /// [`poll_output`](Self::poll_output), so that new ones would only queue behind them.
    pub fn is_held_back(&self) -> bool {
        self.held.is_held_back()
    }

    /// Returns the congestion window for the servers, in operations.
    ///
    /// Below 1, the client pauses between operations.
    pub fn window(&self) -> f64 {
        self.sender.congestion().window()
    }

    /// Returns when the client will stop backing off from an overload.
    ///
    /// Until then it holds some or all new operations. This is at most 1.5 s after the last
    /// operation completed.
    pub fn paused_until(&self) -> Instant {
        let congestion = self.sender.congestion();
        congestion
            .resume_at(Length::Short)
            .max(congestion.resume_at(Length::Long))
    }

    /// Returns the id of the open session, if any.
    pub const fn session(&self) -> Option<u64> {
        self.sessions.table.current_id()
    }

    /// Returns the latest time at which the servers are known to have seen the session in use.
    pub fn session_used(&self) -> Option<Instant> {
        self.sessions.table.last_used_at()
    }

    /// Returns how long the session is guaranteed to last, even if no server is reachable.
    ///
    /// This allows for 0.2 % clock drift. Returns `None` without a session, or if the client didn't
    /// choose its expiry.
    pub fn session_until(&self) -> Option<Instant> {
        self.sessions.updates.alive_until(&self.sessions.table)
    }

    /// Returns whether [`poll_event`](Self::poll_event) has an event to return.
    pub fn has_event(&self) -> bool {
        self.sessions.updates.has_event()
    }

    /// Returns whether a [`renew`](Self::renew) is still pending.
    pub const fn is_renewing(&self) -> bool {
        self.sessions.updates.renewal().is_some()
    }

    /// Returns whether a keep-alive, event acknowledgement or close is in flight.
    pub const fn is_updating(&self) -> bool {
        self.sessions.updates.in_flight().is_some()
    }

    /// Returns why the servers rejected the client's key, unless they have replied since.
    pub const fn key_refusal(&self) -> Option<KeyRefusal> {
        self.receiver.key_refusal()
    }

    /// Returns the cluster id, or 0 if it isn't known yet.
    pub const fn cluster(&self) -> u64 {
        self.cx.cluster
    }

    /// Returns whether operations or a renewal are blocked on an unknown cluster id.
    pub fn waits_for_cluster(&self) -> bool {
        let is_waiting = self.held.len() > 0 || self.is_renewing();
        self.cx.config.sessions
            && self.cx.config.needs_cluster
            && self.cx.cluster == 0
            && is_waiting
    }

    /// Returns the highest membership [epoch](crate::wire::Extensions::epoch) seen in a reply.
    pub const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.receiver.newest_epoch()
    }

    /// Returns the highest log index seen in a reply within a session.
    ///
    /// If the cluster is replaced, this refers to the old cluster until the new one replies.
    pub const fn newest_entry(&self) -> NewestEntry {
        self.receiver.newest_entry()
    }

    /// Returns when the client started waiting for a reply, if it is. Ignores admin requests.
    #[inline]
    pub fn silent_since(&self) -> Option<Instant> {
        self.sender.silent_since(&self.sessions)
    }

    /// Returns the time of the latest reply or DROP. Ignores admin requests.
    pub const fn last_heard(&self) -> Instant {
        self.sender.last_heard_at()
    }

    /// Returns whether any request has hit a retransmission timeout since the last call.
    pub fn take_timed_out(&mut self) -> bool {
        self.sender.take_timed_out()
    }

    /// Returns the nodes that missed a multicast probe, and so get a unicast copy of each request.
    pub fn unreached(&self) -> &[Address] {
        self.sender.paths().unreached()
    }

    /// Sets the minimum retransmission timeout for new admin requests, up to `retransmit_max`.
    ///
    /// The client doesn't measure their RTT, because they go to different nodes. A caller that
    /// sends many to one node can measure it and pass the result here.
    pub fn set_admin_wait(&mut self, wait: Duration) {
        self.sender
            .set_admin_wait(wait.min(self.cx.config.retransmit_max));
    }

    /// Sets the timeout of later operations, for simulations.
    ///
    /// It must not be lowered while operations are held, because they time out in order.
    #[doc(hidden)]
    pub const fn set_timeout(&mut self, timeout: Duration) {
        self.cx.config.timeout = timeout;
    }

    /// Returns the current estimate of the retransmission timeout.
    pub fn retransmit_timeout(&self) -> Duration {
        self.sender.rtt().timeout()
    }

    /// Returns the smoothed RTT of operations, or `None` before it has been measured.
    pub fn smoothed_rtt(&self) -> Option<Duration> {
        self.sender.rtt().smoothed()
    }

    /// Returns the configuration, with all values clamped to their ranges.
    pub const fn config(&self) -> &ClientConfig {
        &self.cx.config
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ClientCounters {
        &self.cx.counters
    }

    /// Returns the counters for the reassembly of multi-packet replies.
    pub const fn reassembly_counters(&self) -> &ReassemblyCounters {
        self.cx.reassembler.counters()
    }

    /// Checks the client's invariants, for tests and simulations.
    ///
    /// They hold between any two calls, so an error indicates a bug in the client. The cost grows
    /// with the peak number of outstanding operations.
    pub fn check(&self) -> Result<(), String> {
        self.held.check()?;
        self.sender.check(&self.sessions, &self.cx.config)?;
        self.cx.reassembler.check()?;
        invariant!(
            self.held.len() <= self.cx.config.held_max,
            "{} operations are held",
            self.held.len()
        );
        Ok(())
    }

    fn check_size(&mut self, body: &Bytes) -> Result<(), SubmitError> {
        let limit = self.cx.config.request_max;
        if body.len() > limit {
            self.cx.counters.refused_too_large += 1;
            return Err(SubmitError::TooLarge {
                len: body.len(),
                limit,
            });
        }
        Ok(())
    }

    /// Also requests a session if one is needed.
    #[inline(always)]
    fn prepare_to_send(&mut self, now: Instant) -> bool {
        let is_full = self.sender.requests().in_flight() >= self.cx.config.outstanding_max
            || self.cx.output.is_transmit_queue_full(&self.cx.config);
        if is_full || self.is_changing_key {
            return false;
        }

        if !self.cx.config.sessions {
            return true;
        }
        if self.cx.config.needs_cluster && self.cx.cluster == 0 {
            return false;
        }

        let session = self
            .session()
            .and_then(|client| self.sessions.table.get(client));
        match session {
            Some(session) if !session.is_idle(now, &self.cx.config) => {
                // One unanswered operation pins the window, however many later ones complete. The
                // servers would answer a seq beyond it with a DROP.
                session.has_space(self.cx.config.seq_window)
            }
            _ => {
                self.ensure_session(now);
                false
            }
        }
    }

    fn send_held(&mut self, now: Instant) {
        self.held.set_held_back(false);
        while self.held.len() > 0 && self.prepare_to_send(now) {
            let next = self
                .held
                .choose_next(now, &mut self.sender, &self.sessions, &self.cx);
            let Some((class, operation)) = next.and_then(|ticket| self.held.remove(ticket)) else {
                self.held.set_held_back(true);
                return;
            };

            // The newest operation has hardly waited, which would hide the backlog from the leader.
            let mut held_since = operation.submitted;
            if self.held.overload().is_overloaded() {
                self.cx.counters.sent_newest_first += 1;
                held_since = self.held.oldest().map_or(held_since, |it| it.submitted);
            }
            self.sender
                .record_hold_time(now, held_since, &self.cx.config);
            self.sender
                .send_operation(now, class, operation, &mut self.sessions, &mut self.cx);

            let outstanding = self.outstanding();
            if let Some(cutoff) = self.held.overload_mut().on_sent(now, outstanding) {
                self.shed_held_before(cutoff);
            }
        }
    }

    #[cold]
    fn shed_held_before(&mut self, cutoff: Instant) {
        while let Some(&Operation {
            ticket, submitted, ..
        }) = self.held.oldest_unordered()
            && submitted < cutoff
        {
            self.fail_held(ticket, NotExecuted::Overloaded);
            self.cx.counters.shed += 1;
            self.held.overload_mut().on_shed(submitted);
        }
    }

    fn shed_held(&mut self, now: Instant) {
        let last_reply_at = self.receiver.last_reply_at();
        while let Some((ticket, reason)) =
            self.held
                .next_to_shed(now, self.sender.congestion(), last_reply_at, &mut self.cx)
        {
            self.fail_held(ticket, reason);
        }
    }

    /// Gives up on `ticket`, if it is held.
    fn fail_held(&mut self, ticket: Ticket, reason: NotExecuted) {
        if self.complete_held(ticket, Outcome::NotExecuted(reason)) == Some(Order::Chained) {
            self.cx.chain.on_given_up(ticket, &mut self.cx.counters);
        }
    }

    /// Fails the ordered writes that follow one on which the client has given up.
    #[inline(always)]
    fn fail_later_writes(&mut self, now: Instant) {
        if let Some(failed) = self.cx.chain.failed {
            self.fail_writes_after(now, failed);
        }
    }

    #[cold]
    fn fail_writes_after(&mut self, now: Instant, failed: Ticket) {
        self.sender
            .abandon_later_writes(now, &mut self.sessions, &mut self.cx);
        while let Some(&Operation { ticket, .. }) = self.held.newest_ordered()
            && ticket > failed
        {
            let outcome = Outcome::NotExecuted(NotExecuted::EarlierWriteFailed);
            self.complete_held(ticket, outcome);
        }
        self.cx.chain.failed = None;
    }

    /// Returns `None` if `ticket` isn't held.
    fn complete_held(&mut self, ticket: Ticket, outcome: Outcome) -> Option<Order> {
        let (_, operation) = self.held.remove(ticket)?;
        let submitted = operation.submitted;

        // Stop opening a session if no operation is left to use it.
        if let Some(opening) = self.sessions.table.opening()
            && self.held.len() == 0
        {
            self.sender.complete_request(
                opening,
                &Outcome::Unknown,
                &mut self.sessions,
                &mut self.cx,
            );
        }

        let completion = Completion {
            ticket,
            outcome,
            entry_index: None,
            from: None,
            attempts: 0,
            submitted,
            has_waited: false,
        };
        self.cx.output.complete(completion, &mut self.cx.counters);
        Some(operation.order)
    }

    /// Opens a session if there is none, or renews one that has been idle for too long.
    #[cold]
    fn ensure_session(&mut self, now: Instant) {
        match self.sessions.table.current() {
            Current::Opening(_) => return,
            // Wait for the close to finish: it clears the inbox, which would discard the new
            // session's events.
            Current::Closed
                if guard!(
                    "client-opening-while-closing",
                    self.sessions.updates.is_closing()
                ) =>
            {
                return;
            }
            Current::Closed => {}
            // An operation in an expired session would fail with an unknown outcome, so ask first.
            // Replacing the session would silently drop the client's locks and events.
            Current::Open(client) => {
                if !self.is_updating() {
                    self.send_update(now, client, UpdateKind::KeepAlive);
                }
                return;
            }
        }

        // The caller wouldn't notice a new session, and would go on relying on the locks of the old
        // one.
        if self.cx.config.acts_for == ActsFor::OneCaller && self.receiver.has_opened_session() {
            return;
        }

        // Mix in `nonce_seed`, because callers may reuse `seed` to reproduce a run.
        let role = Role::Open {
            nonce: self.cx.rng.random::<u64>() ^ self.cx.config.nonce_seed.unwrap_or(0),
        };
        // No deadline: `fail_held` cancels the request once no operation is waiting for it.
        let hello = self.cx.config.client_hello.clone();
        let operation = self.cx.new_operation(hello, now, Instant::FAR_FUTURE);
        let id = self.sender.send_alone(
            now,
            role,
            Class::Write,
            operation,
            &self.sessions,
            &mut self.cx,
        );
        self.sessions.table.set_opening(id);
    }

    /// Sends a keep-alive or event acknowledgement if one is due.
    ///
    /// Updates bypass congestion control, which could otherwise let a lock holder's lease expire.
    fn send_due_update(&mut self, now: Instant) {
        if let Some(client) = self.session()
            && self.sessions.updates.is_due(now, &self.sessions.table)
        {
            self.send_update(now, client, UpdateKind::KeepAlive);
        }
    }

    /// Advances a pending [`renew`](Self::renew), opening a session if there is none.
    fn drive_renewal(&mut self, now: Instant) {
        let is_confirmed = self.sessions.table.last_used_at() >= self.sessions.updates.renewal();
        if is_confirmed {
            self.sessions.updates.set_renewal(None);
            return;
        }

        match self.session() {
            Some(_) if self.is_updating() => {}
            Some(client) => self.send_update(now, client, UpdateKind::KeepAlive),
            None => {
                self.prepare_to_send(now);
            }
        }
    }

    /// Sends a session update: a keep-alive or a close, which also acknowledges events.
    fn send_update(&mut self, now: Instant, client: u64, kind: UpdateKind) {
        let number = self.cx.nonces.next_update_number();
        let (role, body) = self.sessions.updates.build_update(client, number, kind);
        let deadline = now + self.cx.config.timeout;
        let operation = self.cx.new_operation(body, now, deadline);

        self.cx.counters.session_updates += 1;
        let id = self.sender.send_alone(
            now,
            role,
            Class::Write,
            operation,
            &self.sessions,
            &mut self.cx,
        );
        self.sessions.updates.on_sent(now, id, kind);
    }

    fn end_session(&mut self, now: Instant, kind: UpdateKind) {
        self.sessions.updates.set_renewal(None);
        let Some(client) = self.session() else { return };

        // The close must not overtake operations that were submitted before it.
        self.sender.flush_bundles(now, &self.sessions, &mut self.cx);
        // Only one update may be in flight, and the close acknowledges events just as well.
        if let Some(id) = self.sessions.updates.in_flight() {
            self.sender
                .complete_request(id, &Outcome::Unknown, &mut self.sessions, &mut self.cx);
        }

        tracing::debug!(?now, client, ?kind, "ending the session");
        self.sessions.table.leave(client);
        self.send_update(now, client, kind);
    }

    fn abandon_session(&mut self) {
        self.sender.complete_all(
            |role| !role.is_admin(),
            &Outcome::Unknown,
            &mut self.sessions,
            &mut self.cx,
        );
        if let Some(client) = self.session() {
            self.sessions.discard(client);
        }
    }

    fn next_timeout(&self, now: Instant) -> (Instant, &'static str) {
        let reassembly_timer = self
            .cx
            .reassembler
            .next_expiry()
            .map(|at| (at, "forget partial reply"));
        let mut next = match (self.sender.requests().next_timer(), reassembly_timer) {
            (Some(request), Some(reassembly_timer)) => request.min(reassembly_timer),
            (Some(timer), None) | (None, Some(timer)) => timer,
            (None, None) => (Instant::FAR_FUTURE, "nothing outstanding"),
        };

        let mut consider = |at: Option<Instant>, why| {
            if let Some(at) = at
                && at < next.0
            {
                next = (at, why);
            }
        };
        let Sessions { table, updates } = &self.sessions;
        consider(
            self.held.next_timer().map(|(at, _)| at),
            "give up held operation",
        );
        if updates.keeps_alive() {
            consider(updates.contact_lost_at(table), "report lost contact");
            consider(updates.keep_alive_at(table), "keep the session alive");
        }
        consider(updates.next_sack_at(), "name missing messages");
        consider(
            self.cx.output.next_paced_at(),
            "send the next packet of a long request",
        );
        consider(
            self.held.pause_end(now, self.sender.congestion()),
            "end the pause",
        );
        next
    }
}
