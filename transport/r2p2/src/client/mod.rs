//! The client endpoint: sessions, retransmission, and matching of replies to operations. It reads
//! no clock, opens no socket, and draws random numbers only from its seed.
//!
//! [`Client`] is the public API, and decides when operations and session requests are sent. Its
//! parts do the rest. Each uses only those below it in this table:
//!
//! | Module | Subject |
//! |---|---|
//! | `receiver` | Matches responses to operations, and turns replies into outcomes |
//! | `held` | The operations that wait for a session or for room in a window |
//! | `sender` | The requests in flight: bundling, transmission, retransmission, and their end |
//! | `session` | The open session and its seqs, keep-alives, and the service's messages |
//! | `routing` | The nodes to which a request goes, and those that multicast reaches |
//! | `context` | What all parts share: configuration, counters, random numbers, and the output |
//! | `request` | One request, with its operations and packets |
//! | `congestion` | The windows that decide when an operation is sent |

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
use rand::Rng;

use crate::reassembly::ReassemblyCounters;
use crate::wire::{Header, MessageType, Packet};
use crate::{Address, Instant};

pub use config::{ActsFor, ClientConfig, Delivery, Probing, Route};
pub use counters::ClientCounters;
pub use outcome::{
    Class, ClientOutput, Completion, KeyRefusal, NotExecuted, Outcome, SubmitError, Target, Ticket,
};
pub use receiver::{NewestEntry, NewestEpoch};
pub use session::Event;

use congestion::Length;
use context::{Context, Datagram};
use held::Held;
use receiver::Receiver;
use request::{Operation, Request, Role};
use sender::Sender;
use session::{Current, Fate, Sessions};

/// Client endpoint without I/O.
///
/// # Contract
///
/// *Mutate, then drain.* After calls of `submit`, `submit_admin`, `cancel`, `set_nodes`,
/// `handle_datagram` or `handle_timeout`, call [`poll_output`](Self::poll_output) until it returns
/// `Timeout`, and carry out each output. Call `handle_timeout` at the time of the `Timeout`. Time
/// must not run backwards. After a pause, pass in the waiting datagrams before calling
/// `handle_timeout`. Otherwise the client gives up operations whose replies have arrived.
///
/// Every ticket gets exactly one [`Completion`], at most `timeout` after its submission.
///
/// # With sessions
///
/// The first submission requests a session from the servers, and operations wait until it is open.
/// Each operation gets the next seq when it is first sent, and keeps seq and rid for all
/// retransmissions. Therefore the servers execute it at most once
/// (docs/internals/protocol/sessions.md, docs/internals/protocol/invariants.md#at-most-once).
///
/// Operations in flight are concurrent, not FIFO. To execute one after another, submit it after the
/// completion of the other. When the client gives up an operation, first-unacknowledged advances,
/// and the next packet tells the servers to ignore late copies. An operation never moves to another
/// session after it has been sent. A DROP means *not accepted now*
/// (docs/internals/protocol/flow-control.md): the client waits and retransmits the operation.
///
/// # Bundles
///
/// Short operations that are submitted before one call of `poll_output`, or that get room in the
/// windows together, share a request of at most [`bundle_max`](ClientConfig::bundle_max) operations
/// (docs/internals/protocol/bundles.md). None waits for that, and each keeps its own seq, deadline
/// and outcome.
///
/// # Overload
///
/// The client holds operations while the servers or the network have a standing queue
/// (docs/internals/protocol/flow-control.md). Short ones then pass long ones. An operation that was
/// held for half of `timeout` ends as [`NotExecuted::Overloaded`]. Session updates and admin
/// requests are never held. Of a long reply the client pulls as many packets as the network has
/// room for (docs/internals/protocol/wire.md#multi-packet-messages).
///
/// # Messages of the service
///
/// A service can send messages to its clients, which [`poll_event`](Self::poll_event) returns once
/// and in order. With [`session_expiry`](ClientConfig::session_expiry) the client keeps its session
/// alive while it only waits for them, and reports [`Event::ContactLost`] if that fails.
///
/// # Without sessions
///
/// In this mode the client works with any R2P2 server and sends no extensions, unless it has a
/// [`nonce_seed`](ClientConfig::nonce_seed). Servers cannot recognise duplicates, so the client
/// never retransmits. Of a multi-packet request it sends the first packet, and the others to the
/// server that acknowledges it (docs/internals/protocol/wire.md#multi-packet-messages). After a
/// DROP, the operation ends as not executed.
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
/// let ClientOutput::Transmit { target: Target::Group, packet } = client.poll_output(now) else { panic!() };
/// assert!(packet.ends_with(b"increment"));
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
    /// Whether new operations are held back, because the client is about to switch to another
    /// cryptographic key.
    is_changing_key: bool,
}

impl Client {
    /// Creates a client without operations. `seed` determines its first request id, the session
    /// nonces and the jitter. Two clients that use the same address one after the other should have
    /// different seeds.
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

    // Calls of the application.

    /// Accepts an operation. The client sends it at once, or holds it until the session is open and
    /// all limits permit.
    ///
    /// # Errors
    ///
    /// [`SubmitError::TooLarge`] if the body is longer than `request_max`. [`SubmitError::Full`] if
    /// `held_max` operations are held, or if the caller has not taken `outstanding_max + held_max`
    /// completions.
    pub fn submit(
        &mut self,
        now: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.submit_since(now, now, class, body)
    }

    /// Like [`submit`](Self::submit), for an operation that the caller has been waiting to submit
    /// since `since`. The timeout counts from that time. If half of it has passed, the operation
    /// fails as not executed, rather than being sent shortly before its deadline.
    ///
    /// # Errors
    ///
    /// See [`submit`](Self::submit).
    pub fn submit_since(
        &mut self,
        now: Instant,
        since: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        if self.held.len() >= self.cx.config.held_max
            || self.cx.output.is_neglected(&self.cx.config)
        {
            self.cx.counters.refused_full += 1;
            return Err(SubmitError::Full {
                limit: self.cx.config.held_max,
            });
        }

        let length = Length::of(body.len(), &self.cx.config);
        let is_old = since < now && now.since(since) >= self.cx.config.timeout / 2;
        let is_next = !is_old && self.held.len() == 0 && self.prepare_to_send(now);
        let is_admitted = is_next
            && self
                .sender
                .admits(now, class, length, body.len(), &self.cx.config);
        if is_next {
            self.held.set_held_back(!is_admitted);
        }

        self.cx.counters.submitted += 1;
        let operation = self
            .cx
            .new_operation(body, since, since + self.cx.config.timeout);
        let ticket = operation.ticket;
        if is_admitted {
            self.sender
                .send_operation(now, class, operation, &mut self.sessions, &mut self.cx);
        } else {
            self.held.push(length, class, operation);
        }

        if is_old {
            let is_overloaded = held::is_overloaded(
                now,
                since,
                self.sender.congestion(),
                self.receiver.answered(),
                &self.cx.config,
            );
            let reason = if is_overloaded {
                NotExecuted::Overloaded
            } else {
                NotExecuted::NeverSent
            };
            self.cx.counters.shed += 1;
            self.end_held(ticket, reason);
        }
        Ok(ticket)
    }

    /// Sends a request for the node at `node` itself, such as a status request. It belongs to no
    /// session, goes only to that node, is retransmitted, and never enters the log. The node must
    /// support the R2P2 extensions. It need not be one of [`set_nodes`](Self::set_nodes).
    ///
    /// # Errors
    ///
    /// [`SubmitError::TooLarge`] if the body is longer than `request_max`. [`SubmitError::Full`] if
    /// `admin_max` admin requests are in flight or too many packets wait for the caller. Admin
    /// requests are never held.
    pub fn submit_admin(
        &mut self,
        now: Instant,
        node: Address,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        if self.sender.requests().admin_in_flight() >= self.cx.config.admin_max
            || self.cx.output.is_congested(&self.cx.config)
        {
            self.cx.counters.refused_full += 1;
            return Err(SubmitError::Full {
                limit: self.cx.config.admin_max,
            });
        }

        self.cx.counters.submitted += 1;
        let role = Role::Admin {
            node,
            nonce: self.cx.nonces.take(),
        };
        let operation = self
            .cx
            .new_operation(body, now, now + self.cx.config.timeout);
        Ok(self
            .sender
            .send_alone(
                now,
                role,
                Class::Read,
                operation,
                &self.sessions,
                &mut self.cx,
            )
            .ticket())
    }

    /// Cancels an operation. Its outcome is `Unknown`, or `NotExecuted(NeverSent)` if it had not
    /// been sent yet. Returns whether the operation was outstanding.
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        if self.end_held(ticket, NotExecuted::NeverSent) {
            return true;
        }

        let requests = self.sender.requests();
        let has_completion = |request: &Request| request.role().has_completion();
        let found = requests
            .find_ticket(ticket)
            .filter(|(id, _)| requests.find(*id).is_some_and(has_completion));
        let Some((id, at)) = found else { return false };
        self.sender
            .give_up(now, id, at, &mut self.sessions, &mut self.cx);
        true
    }

    /// Replaces the addresses of the nodes. The caller must also send packets for [`Target::Group`]
    /// to the new nodes.
    ///
    /// With sessions, the client immediately resends all operations in flight with the same rid and
    /// seq, because the nodes that received them may be gone. Operations that a server has refused
    /// keep their retry time. The call has no effect if the nodes are the same as before.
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

    /// Sets the cluster id, and sends the operations that were waiting for the id to become known.
    ///
    /// If a different id was set before, the old cluster has been replaced. All operations in
    /// flight then end as [`Outcome::ClusterReplaced`], because the new cluster does not know their
    /// sessions.
    pub fn set_cluster(&mut self, now: Instant, cluster: u64) {
        let before = std::mem::replace(&mut self.cx.cluster, cluster);
        if before == cluster {
            return;
        }

        if before != 0 && !mutated!(SessionCarriedOver) {
            guard!("client-session-of-replaced-cluster");
            tracing::debug!(
                ?now,
                before,
                cluster,
                in_flight = self.sender.requests().in_flight(),
                "another cluster"
            );
            self.sender.end_all(
                Role::has_session,
                &Outcome::ClusterReplaced,
                &mut self.sessions,
                &mut self.cx,
            );
            self.sessions.forget_all();
            self.sender.routing_mut().forget_leader();
            self.receiver.forget_epoch();
        }
        self.sender.set_heard(now);
        self.send_held(now);
    }

    /// Ends all operations and the session, because the servers have rejected the client's
    /// authentication key.
    ///
    /// Operations that have not been sent yet end as [`NotExecuted::Key`]. Operations in flight end
    /// as [`Outcome::Unknown`], because the key may have been valid when they arrived. The client
    /// still tries to send operations that are submitted later.
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        self.receiver.set_refusal(Some(refusal));
        self.sessions.updates.set_renewal(None);
        while let Some(ticket) = self.held.oldest() {
            self.end_held(ticket, NotExecuted::Key(refusal));
        }
        self.abandon_session();
    }

    /// Prepares for replacing the client's authentication key. New operations are held back until
    /// [`end_key_change`](Self::end_key_change), because a session belongs to one key. Returns true
    /// once no operation is in flight.
    pub const fn begin_key_change(&mut self) -> bool {
        self.is_changing_key = true;
        self.sender.requests().in_flight() == 0
    }

    /// Resumes sending after the client's key has been replaced. `owns_session` is whether the new
    /// key owns the current session. If not, the session ends, and operations that are still in
    /// flight end as [`Outcome::Unknown`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        self.is_changing_key = false;
        self.receiver.set_refusal(None);
        if !owns_session && !mutated!(SessionOutlivesKey) {
            guard!("client-session-of-replaced-key", self.session().is_some());
            self.abandon_session();
        }
    }

    /// Takes the next event of the service. A message counts as acknowledged when it is taken, and
    /// the servers keep only a bounded number of unacknowledged messages. So take events only when
    /// the application wants them, and then call [`poll_output`](Self::poll_output).
    pub fn poll_event(&mut self) -> Option<Event> {
        self.sessions.updates.take_event()
    }

    /// Ends the session, if there is one. [`Event::SessionEnded`] follows when the servers know it,
    /// or after `timeout`. Operations in flight may end as [`Outcome::Expired`]. The next operation
    /// opens another session, except with `ActsFor::OneCaller`.
    pub fn close(&mut self, now: Instant) {
        self.end_session(now, Fate::Closed);
    }

    /// Ends the session like [`close`](Self::close), but the service is told that the session has
    /// expired, not that it was closed. Use it when the application behind this client has become
    /// unreachable. That application may still rely on its leases, and a service may end the leases
    /// of a closed session at once.
    pub fn abandon(&mut self, now: Instant) {
        self.end_session(now, Fate::Abandoned);
    }

    /// Keeps the session alive now, and opens one if there is none. The client keeps trying until
    /// [`session_used`](Self::session_used) has reached `now`, or until it is closed.
    pub fn renew(&mut self, now: Instant) {
        self.sessions
            .updates
            .set_renewal(self.cx.config.sessions.then_some(now));
    }

    // Calls of the driver.

    /// Processes a UDP payload from `from`. No input causes a panic.
    #[inline]
    pub fn handle_datagram(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.handle_waiting_datagram(now, now, from, packet);
    }

    /// Like [`handle_datagram`](Self::handle_datagram), for a datagram that has waited in its
    /// socket since it `arrived`. The client would otherwise mistake that wait for a queue in the
    /// network.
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
            Err(error) => return self.cx.counters.rejected.count(&error.into()),
        };
        let parsed = Header::parse(&packet);
        let (header, payload) = match parsed {
            Ok(ref header) => (header, packet.payload()),
            Err(error) => return self.cx.counters.rejected.count(&error.into()),
        };

        let datagram = Datagram {
            now,
            arrived,
            from,
            header,
            payload,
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
            MessageType::Ack => match sender.handle_ack(&datagram, sessions, cx) {
                true => cx.counters.acks += 1,
                false => cx.counters.acks_ignored += 1,
            },
            MessageType::Event => sessions.handle_event(&datagram, cx),
            MessageType::Request
            | MessageType::Feedback
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage => cx.counters.packets_refused_unexpected_type += 1,
        }
    }

    /// Processes everything that is due at `now`: retransmits and gives up operations, and drops
    /// incomplete replies. The call has no effect if nothing is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.cx.reassembler.expire(now);
        self.sender
            .handle_timeout(now, &mut self.sessions, &mut self.cx);
        self.shed(now);

        self.send_due_update(now);
        self.sender
            .send_due_sack(now, &mut self.sessions, &mut self.cx);
        let is_lost = self
            .sessions
            .updates
            .report_lost_contact(now, &self.sessions.table);
        self.cx.counters.contacts_lost += u64::from(is_lost);
    }

    /// Returns the next action for the caller; see the [contract](Self#contract).
    #[inline(always)]
    pub fn poll_output(&mut self, now: Instant) -> ClientOutput {
        if self.cx.output.packets() == 0 && self.held.len() > 0 {
            self.send_held(now);
        }
        self.sender.send_due(now, &self.sessions, &mut self.cx);
        if self.sessions.updates.renewal().is_some() {
            self.pursue_renewal(now);
        }
        if self.sessions.updates.owes_acknowledgement() {
            self.send_due_update(now);
        }

        self.sender.set_left(now);
        if let Some(output) = self.cx.output.take(&mut self.cx.counters) {
            return output;
        }
        let (at, why) = self.next_timeout(now);
        ClientOutput::Timeout(at, why)
    }

    /// Returns the result of the next completed operation. Returns `None` if there is none, or
    /// while an outgoing packet waits to be sent. This skips all other work of
    /// [`poll_output`](Self::poll_output), so the caller must still call that method until it
    /// returns `Timeout`.
    #[inline]
    pub fn poll_completion(&mut self) -> Option<Completion> {
        self.cx.output.take_completion()
    }

    // Queries.

    /// Returns the ticket of the operation in flight that `packet` refers to by its request id and,
    /// in a session, its sequence number.
    pub fn ticket_of(&self, packet: &Header) -> Option<Ticket> {
        let (id, at) =
            self.sender
                .requests()
                .find_rid(packet.rid, |request| match request.role() {
                    Role::Session { .. } => request.position_named(&packet.extensions),
                    _ => Some(0),
                })?;
        Some(self.sender.requests().find(id)?.operations()[at].ticket)
    }

    /// Returns the number of operations and admin requests that have not completed.
    pub fn outstanding(&self) -> usize {
        self.held.len()
            + self.sender.requests().in_flight()
            + self.sender.requests().admin_in_flight()
    }

    /// Returns how many of the outstanding operations have not been sent.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns whether congestion control holds operations, as of the last
    /// [`poll_output`](Self::poll_output). Further submissions would only wait behind them.
    pub fn is_held_back(&self) -> bool {
        self.held.is_held_back()
    }

    /// Returns the congestion window: the number of operations that may be in flight, given the
    /// queues in the servers. Below 1 the client pauses between operations.
    pub fn window(&self) -> f64 {
        self.sender.congestion().window()
    }

    /// Returns the time until which the client holds back some or all new operations, because it is
    /// backing off from an overload. That time is at most 1.5 s after its last operation has ended.
    pub fn paused_until(&self) -> Instant {
        self.sender
            .congestion()
            .resume(Length::Short)
            .max(self.sender.congestion().resume(Length::Long))
    }

    /// Returns the id of the open session, or `None` without one.
    pub const fn session(&self) -> Option<u64> {
        self.sessions.table.id()
    }

    /// Returns the latest time at which the servers certainly counted the open session as used.
    pub fn session_used(&self) -> Option<Instant> {
        self.sessions.table.used()
    }

    /// Returns the time until which the session is guaranteed to exist, even if the client can no
    /// longer reach any server. The result allows for a clock drift of 0.2 %. Returns `None` if
    /// there is no session, or if the client did not choose the session's expiry time.
    pub fn session_until(&self) -> Option<Instant> {
        self.sessions.updates.alive_until(&self.sessions.table)
    }

    /// Returns whether [`poll_event`](Self::poll_event) has an event to return.
    pub fn has_event(&self) -> bool {
        self.sessions.updates.has_event()
    }

    /// Returns whether the client still tries to complete a [`renew`](Self::renew).
    pub const fn is_renewing(&self) -> bool {
        self.sessions.updates.renewal().is_some()
    }

    /// Returns whether a keep-alive, an acknowledgement or the end of a session is in flight.
    pub const fn is_updating(&self) -> bool {
        self.sessions.updates.in_flight().is_some()
    }

    /// Returns why the servers refuse the client's key, unless they have answered since.
    pub const fn key_refusal(&self) -> Option<KeyRefusal> {
        self.receiver.refusal()
    }

    /// Returns the id of the cluster, or 0 while it is not known.
    pub const fn cluster(&self) -> u64 {
        self.cx.cluster
    }

    /// Returns whether the client holds back operations or a renewal of its session, because it has
    /// not learnt the cluster's id yet.
    pub fn waits_for_cluster(&self) -> bool {
        let is_waiting = self.held.len() > 0 || self.is_renewing();
        self.cx.config.sessions
            && self.cx.config.needs_cluster
            && self.cx.cluster == 0
            && is_waiting
    }

    /// Returns the highest version number (epoch) of the cluster's membership that any reply has
    /// reported. See [`Extensions::epoch`](crate::wire::Extensions::epoch).
    pub const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.receiver.newest_epoch()
    }

    /// Returns the highest log index that a reply to an operation in a session has named. After the
    /// cluster was replaced, this is an entry of the former one until the new one has replied.
    pub const fn newest_entry(&self) -> NewestEntry {
        self.receiver.newest_entry()
    }

    /// Returns since when the client has been waiting for any reply, or `None` if it waits for
    /// none. Admin requests do not count.
    #[inline]
    pub fn silent_since(&self) -> Option<Instant> {
        self.sender.silent_since(&self.sessions)
    }

    /// Returns the time of the latest reply or DROP. Admin requests do not count.
    pub const fn last_heard(&self) -> Instant {
        self.sender.heard()
    }

    /// Returns the nodes that get a unicast copy of each request, because they have not answered a
    /// multicast probe.
    pub fn unreached(&self) -> &[Address] {
        self.sender.paths().unreached()
    }

    /// Sets the minimum retransmission timeout of the admin requests that are sent from now on.
    /// `wait` is capped at `retransmit_max`.
    ///
    /// The client does not measure the round trips of admin requests, because they go to different
    /// nodes. A caller that sends many of them to one node can measure the round trip itself.
    pub fn set_admin_wait(&mut self, wait: Duration) {
        self.sender
            .set_admin_wait(wait.min(self.cx.config.retransmit_max));
    }

    /// Returns the current estimate of the retransmission timeout.
    pub fn retransmit_timeout(&self) -> Duration {
        self.sender.rtt().timeout()
    }

    /// Returns the configuration after out-of-range values were replaced.
    pub const fn config(&self) -> &ClientConfig {
        &self.cx.config
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ClientCounters {
        &self.cx.counters
    }

    /// Returns the counters of incomplete multi-packet replies.
    pub const fn reassembly_counters(&self) -> &ReassemblyCounters {
        self.cx.reassembler.counters()
    }

    /// Checks the invariants of the client, for tests and simulations. They hold between any two
    /// calls. The time grows with the highest number of operations that were ever outstanding.
    ///
    /// # Errors
    ///
    /// A description of the first invariant that does not hold, which is a bug in the client.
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

    // Operations that have not been sent.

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

    /// Returns whether another operation may be sent now. Requests a session if none is open, or if
    /// the open one has been idle for too long.
    #[inline(always)]
    fn prepare_to_send(&mut self, now: Instant) -> bool {
        let is_full = self.sender.requests().in_flight() >= self.cx.config.outstanding_max
            || self.cx.output.is_congested(&self.cx.config);
        if is_full || self.is_changing_key {
            return false;
        }
        if !self.cx.config.sessions {
            return true;
        }
        if self.cx.config.needs_cluster && self.cx.cluster == 0 {
            return false;
        }
        match self
            .session()
            .and_then(|client| self.sessions.table.get(client))
        {
            Some(session) if !session.is_idle(now, &self.cx.config) => {
                session.has_room(self.cx.config.seq_window)
            }
            _ => {
                self.obtain_session(now);
                false
            }
        }
    }

    /// Sends the operations that are queued in the client, for as long as the session and
    /// congestion control permit.
    fn send_held(&mut self, now: Instant) {
        self.held.set_held_back(false);
        while self.held.len() > 0 && self.prepare_to_send(now) {
            let next = self
                .held
                .choose_next(now, &mut self.sender, &self.cx.config);
            let Some((class, operation)) = next.and_then(|ticket| self.held.remove(ticket)) else {
                self.held.set_held_back(true);
                return;
            };
            self.sender
                .send_operation(now, class, operation, &mut self.sessions, &mut self.cx);
        }
    }

    /// Fails the unsent operations that have waited too long.
    fn shed(&mut self, now: Instant) {
        let answered = self.receiver.answered();
        while let Some((ticket, reason)) =
            self.held
                .next_to_shed(now, self.sender.congestion(), answered, &mut self.cx)
        {
            self.end_held(ticket, reason);
        }
    }

    /// Ends the operation `ticket` as not executed, if it has not been sent yet. Returns whether it
    /// did.
    fn end_held(&mut self, ticket: Ticket, reason: NotExecuted) -> bool {
        let Some((_, Operation { submitted, .. })) = self.held.remove(ticket) else {
            return false;
        };
        if let Some(opening) = self
            .sessions
            .table
            .opening()
            .filter(|_| self.held.len() == 0)
        {
            self.sender
                .end_request(opening, &Outcome::Unknown, &mut self.sessions, &mut self.cx);
        }

        let outcome = Outcome::NotExecuted(reason);
        let completion = Completion {
            ticket,
            outcome,
            entry_index: None,
            from: None,
            attempts: 0,
            submitted,
        };
        self.cx.output.complete(completion, &mut self.cx.counters);
        true
    }

    // The life of a session.

    /// Requests a session, because none is open, or because the open one has been idle for too
    /// long. If `session_expiry` is set, an idle session gets a keep-alive instead of being
    /// replaced.
    #[cold]
    fn obtain_session(&mut self, now: Instant) {
        match self.sessions.table.current() {
            Current::Opening(_) => return,
            // The end of the last session empties the inbox, which must not hit the next session.
            Current::Closed
                if guard!(
                    "client-opening-while-closing",
                    self.sessions.updates.is_closing()
                ) =>
            {
                return;
            }
            Current::Closed => {}
            // Leases may depend on the session, and only the servers know whether it has ended.
            // [Keep-alives take effect and their replies are lost, and the client drops its locks.]
            Current::Open(client) if self.cx.config.session_expiry.is_some() => {
                if !self.is_updating() {
                    self.send_update(now, client, Fate::Lives);
                }
                return;
            }
            Current::Open(client) => {
                self.cx.counters.sessions_idle += 1;
                self.sessions.lose(client);
            }
        }
        if self.cx.config.acts_for == ActsFor::OneCaller && self.cx.counters.sessions_opened > 0 {
            return;
        }

        // A caller may give two clients the same seed, to repeat a run.
        let role = Role::Open {
            nonce: self.cx.rng.random::<u64>() ^ self.cx.config.nonce_seed.unwrap_or(0),
        };
        // The request ends when no held operation needs the session any longer; see `end_held`.
        let operation = self.cx.new_operation(
            self.cx.config.client_hello.clone(),
            now,
            Instant::FAR_FUTURE,
        );
        let id = self.sender.send_alone(
            now,
            role,
            Class::Write,
            operation,
            &self.sessions,
            &mut self.cx,
        );
        self.sessions.table.requested(id);
    }

    /// Sends a keep-alive or an acknowledgement if the open session needs one. Congestion control
    /// never delays it, or the lease of a lock holder would expire.
    fn send_due_update(&mut self, now: Instant) {
        if let Some(client) = self.session()
            && self.sessions.updates.is_due(now, &self.sessions.table)
        {
            self.send_update(now, client, Fate::Lives);
        }
    }

    /// Advances the session keep-alive that [`renew`](Self::renew) has asked for: sends a
    /// keep-alive, opens a session if there is none, or notes that the renewal is complete.
    fn pursue_renewal(&mut self, now: Instant) {
        if self.sessions.table.used() >= self.sessions.updates.renewal() {
            self.sessions.updates.set_renewal(None);
        } else if let Some(client) = self.session() {
            if !self.is_updating() {
                self.send_update(now, client, Fate::Lives);
            }
        } else {
            self.prepare_to_send(now);
        }
    }

    fn send_update(&mut self, now: Instant, client: u64, fate: Fate) {
        let (role, body) =
            self.sessions
                .updates
                .compose(client, self.cx.nonces.take_update(), fate);
        let operation = self
            .cx
            .new_operation(body, now, now + self.cx.config.timeout);
        self.cx.counters.session_updates += 1;
        let id = self.sender.send_alone(
            now,
            role,
            Class::Write,
            operation,
            &self.sessions,
            &mut self.cx,
        );
        self.sessions.updates.sent(now, id, fate);
    }

    /// Asks the servers to end the open session.
    fn end_session(&mut self, now: Instant, fate: Fate) {
        self.sessions.updates.set_renewal(None);
        let Some(client) = self.session() else { return };
        // The end of the session must not overtake operations that were submitted before it.
        self.sender.send_unsent(now, &self.sessions, &mut self.cx);
        if let Some(id) = self.sessions.updates.in_flight() {
            self.sender
                .end_request(id, &Outcome::Unknown, &mut self.sessions, &mut self.cx);
        }
        self.sessions.table.leave(client);
        self.send_update(now, client, fate);
    }

    /// Gives up the client's session, and ends every operation in flight with an unknown outcome.
    /// Administrative requests, which need no session, continue.
    fn abandon_session(&mut self) {
        self.sender.end_all(
            |role| !role.is_admin(),
            &Outcome::Unknown,
            &mut self.sessions,
            &mut self.cx,
        );
        if let Some(client) = self.session() {
            self.sessions.lose(client);
        }
    }

    // Timers.

    /// Returns the earliest timer of all parts, and what the client does then.
    fn next_timeout(&self, now: Instant) -> (Instant, &'static str) {
        let partial = self
            .cx
            .reassembler
            .next_expiry()
            .map(|at| (at, "forget partial reply"));
        let mut next = match (self.sender.requests().next_timer(), partial) {
            (Some(request), Some(partial)) => request.min(partial),
            (one, other) => one
                .or(other)
                .unwrap_or((Instant::FAR_FUTURE, "nothing outstanding")),
        };

        let mut consider = |at: Option<Instant>, why| {
            if let Some(at) = at.filter(|at| *at < next.0) {
                next = (at, why);
            }
        };
        let Sessions { table, updates } = &self.sessions;
        consider(
            self.held.next_timer().map(|(at, _)| at),
            "give up held operation",
        );
        // Only a shortcut: neither timer exists without an expiry.
        if self.cx.config.session_expiry.is_some() {
            consider(updates.contact_lost_at(table), "report lost contact");
            consider(updates.keep_alive_at(table), "keep the session alive");
        }
        consider(updates.sack_at(), "name missing messages");
        consider(
            self.cx.output.next_paced(),
            "send the next packet of a long request",
        );
        consider(
            self.held.pause_end(now, self.sender.congestion()),
            "end the pause",
        );
        next
    }
}
