//! The client endpoint: sessions, retransmission, and matching of replies to operations. It reads
//! no clock, opens no socket, and draws random numbers only from its seed.
//!
//! [`Client`] holds the control flow. Its parts hold the state, and each has a module:
//!
//! | part | state |
//! |---|---|
//! | `Held` | the operations that wait for a session or for room in a window |
//! | `Requests` | the requests in flight, with their operations, rids and timers |
//! | `Sessions` | the open session and its seqs |
//! | `SessionUpdates` | keep-alives, and the service's messages with their acknowledgements |
//! | `Congestion` | the windows that decide when an operation is sent |
//! | `Bundles` | the requests that still take operations, and the size of bundles |
//! | `Downloads` | the incomplete responses, and the pulls for their packets |
//! | `Routing` | the nodes to which first copies and direct reads go |
//! | `Paths` | the nodes that multicast reaches |
//! | `Output` | packets and completions that wait for the caller |

mod bundles;
mod config;
mod congestion;
mod contact;
mod counters;
mod downloads;
mod group_loss;
mod held;
mod inbox;
mod nonces;
mod outcome;
mod output;
mod paths;
mod readers;
mod request;
mod requests;
mod rids;
mod routing;
mod sacks;
mod session;
mod session_updates;
mod upload;

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::congestion::{PAUSE_MAX, Turns};
use crate::message::{Message, MessageHead, write_packets};
use crate::reassembly::{self, Reassembler, ReassemblyCounters};
use crate::rtt::RttEstimator;
use crate::wire::{
    self, BundleWriter, Extensions, Header, Item, Items, Lacking, Mark, MessageType, Packet, Policy, ReplyStatus,
    Timing,
};
use crate::{Address, Instant};

pub use config::{ActsFor, ClientConfig, Delivery, Probing, Route};
pub use counters::ClientCounters;
pub use inbox::Event;
pub use outcome::{ClientOutput, Completion, KeyRefusal, Kind, NotExecuted, Outcome, SubmitError, Target, Ticket};

use bundles::Bundles;
use congestion::{Claim, Congestion, Length, Sample};
use downloads::{Downloads, Flight, Progress};
use held::Held;
use nonces::Nonces;
use output::Output;
use paths::Paths;
use request::{Operation, Path, Request, Role, Transmission};
use requests::{RequestId, Requests};
use routing::Routing;
use session::{Current, Sessions};
use session_updates::{COLLECTED_FOR, Fate, SessionUpdates};
use upload::{Next, Part, Report};

/// Minimum time for which the client assumes that an overload continues after the last sign of it.
/// During this time, the client blames delays of unsent operations on overload rather than on an
/// outage. The value is twice the longest pause that congestion control imposes.
const OVERLOAD_LASTS: Duration = PAUSE_MAX.saturating_mul(2);

/// Longest pause between two rounds in which the client retransmits missing packets of a
/// multi-packet request. The servers forget an incomplete request after 1 s.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(400);

/// Summary of a response for congestion control. It completes `operations` operations, with replies
/// of about `len` bytes each.
#[derive(Clone, Copy)]
struct Response<'a> {
    extensions: &'a Extensions,
    operations: usize,
    len: usize,
}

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
/// Every ticket gets exactly one [`Completion`], at most `give_up` after its submission.
///
/// # With sessions
///
/// The first submission requests a session from the servers, and operations wait until it is open.
/// Each operation gets the next seq when it is first sent, and keeps seq and rid for all
/// retransmissions. Therefore the servers execute it at most once (protocol.md §3.3, §6.8).
///
/// Operations in flight are concurrent, not FIFO. To execute one after another, submit it after the
/// completion of the other. When the client gives up an operation, first-unacknowledged advances,
/// and the next packet tells the servers to ignore late copies. An operation never moves to another
/// session after it has been sent. A DROP means *not accepted now* (protocol.md §9): the client
/// waits and retransmits the operation.
///
/// # Bundles
///
/// Short operations that are submitted before one call of `poll_output`, or that get room in the
/// windows together, share a request of at most [`bundle_max`](ClientConfig::bundle_max) operations
/// (protocol.md §3.8). None waits for that, and each keeps its own seq, deadline and outcome.
///
/// # Overload
///
/// The client holds operations while the servers or the network have a standing queue (protocol.md
/// §9). Short ones then pass long ones. An operation that was held for half of `give_up` ends as
/// [`NotExecuted::Overloaded`]. Session updates and admin requests are never held. Of a long reply the
/// client pulls as many packets as the network has room for (protocol.md §3.2).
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
/// server that acknowledges it (protocol.md §3.2). After a DROP, the operation ends as not
/// executed.
///
/// # Example
///
/// ```
/// use r2p2::client::{Client, ClientConfig, ClientOutput, Kind, Target};
/// use r2p2::Instant;
///
/// let mut client = Client::new(ClientConfig { sessions: false, ..ClientConfig::default() }, 42);
/// let now = Instant::ZERO;
/// client.submit(now, Kind::Write, "increment".into()).unwrap();
/// let ClientOutput::Transmit { target: Target::Group, packet } = client.poll_output(now) else { panic!() };
/// assert!(packet.ends_with(b"increment"));
/// let ClientOutput::Timeout(at, "give up operation") = client.poll_output(now) else { panic!() };
/// client.handle_timeout(at);
/// assert!(matches!(client.poll_output(at), ClientOutput::Done(_)));
/// ```
#[derive(Debug)]
pub struct Client {
    config: ClientConfig,
    /// Number of tickets (ids of operations) issued so far. The client's own requests to open or
    /// update a session take one too.
    tickets: u64,
    held: Held,
    requests: Requests,
    sessions: Sessions,
    updates: SessionUpdates,
    congestion: Congestion,
    bundles: Bundles,
    /// Reusable buffer for the body of the bundle (a request with several operations) that is being
    /// sent.
    items: BundleWriter,
    downloads: Downloads,
    /// Decides whether a single-packet or a multi-packet operation is sent next, when both kinds
    /// wait.
    turns: Turns,
    /// Whether congestion control stopped the last attempt to send the waiting operations.
    is_held_back: bool,
    /// Send time and id of the most recently sent request that has been answered. Unanswered
    /// requests that were sent before it may be lost.
    newest_answered: Option<(Instant, RequestId)>,
    /// New requests whose first packets the caller has not fetched with `poll_output` yet.
    fresh: Vec<RequestId>,
    routing: Routing,
    paths: Paths,
    nonces: Nonces,
    rtt: RttEstimator,
    /// Minimum time before the first retransmission of an admin request.
    admin_wait: Duration,
    reassembler: Reassembler,
    output: Output,
    rng: SmallRng,
    /// Id of the cluster; 0 while it is not known.
    cluster: u64,
    newest: Option<NewestEpoch>,
    /// Why the servers refuse the client's key, until they answer an operation again.
    refusal: Option<KeyRefusal>,
    /// Body of the reply that opened the last session. It is usually empty; otherwise it says in
    /// detail why the servers will refuse the session's operations.
    rejection: Bytes,
    /// Whether new operations are held back, because the client is about to switch to another
    /// cryptographic key.
    is_changing_key: bool,
    /// Time of the latest reply or DROP. Admin requests do not count, and a new cluster id resets it.
    heard: Instant,
    /// The last time that the client sent a request while none was in flight.
    waits_since: Instant,
    /// Time of the latest reply to an operation that was sent in a session.
    answered: Option<Instant>,
    counters: ClientCounters,
}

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

impl Client {
    /// Creates a client without operations. `seed` determines its first request id, the session
    /// nonces and the jitter. Two clients that use the same address one after the other should have
    /// different seeds.
    pub fn new(config: ClientConfig, seed: u64) -> Self {
        let config = config.sanitized();
        let mut rng = SmallRng::seed_from_u64(seed);
        Self {
            tickets: 0,
            held: Held::default(),
            requests: Requests::new(rng.random(), config.rid_count),
            sessions: Sessions::new(),
            updates: SessionUpdates::new(config.session_expiry),
            congestion: Congestion::new(&config),
            bundles: Bundles::new(),
            items: BundleWriter::default(),
            downloads: Downloads::default(),
            turns: Turns::default(),
            is_held_back: false,
            newest_answered: None,
            fresh: Vec::new(),
            routing: Routing::new(&config.nodes, seed as usize),
            paths: Paths::new(&config),
            nonces: Nonces::new(config.nonce_seed.unwrap_or(seed), config.updates_after),
            rtt: RttEstimator::new(config.retransmit_initial, config.retransmit_min, config.retransmit_max),
            admin_wait: Duration::ZERO,
            reassembler: Reassembler::new(config.reassembly, crate::DigestKey::default()),
            output: Output::default(),
            rng,
            cluster: 0,
            newest: None,
            refusal: None,
            rejection: Bytes::new(),
            is_changing_key: false,
            heard: Instant::ZERO,
            waits_since: Instant::ZERO,
            answered: None,
            counters: ClientCounters::default(),
            config,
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
    pub fn submit(&mut self, now: Instant, kind: Kind, body: Bytes) -> Result<Ticket, SubmitError> {
        self.submit_since(now, now, kind, body)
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
        kind: Kind,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        if self.held.len() >= self.config.held_max || self.output.is_neglected(&self.config) {
            self.counters.refused_full += 1;
            return Err(SubmitError::Full { limit: self.config.held_max });
        }
        let (len, length) = (body.len(), Length::of(body.len(), &self.config));
        let is_old = since < now && now.since(since) >= self.config.give_up / 2;
        let is_next = !is_old && self.held.len() == 0 && self.prepare_to_send(now);
        if is_next {
            self.is_held_back =
                !self.congestion.admits(now, length, len) && !self.bundles.has_seat(kind, len, &self.config);
        }
        self.counters.submitted += 1;
        let operation = self.new_operation(body, since, since + self.config.give_up);
        let ticket = operation.ticket;
        if is_next && !self.is_held_back {
            self.send_operation(now, kind, operation);
        } else {
            self.held.push(length, kind, operation);
        }
        if is_old {
            let reason = if self.is_overloaded(now, since) { NotExecuted::Overloaded } else { NotExecuted::NeverSent };
            self.counters.shed += 1;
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
    pub fn submit_admin(&mut self, now: Instant, node: Address, body: Bytes) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        if self.requests.admin_in_flight() >= self.config.admin_max || self.output.is_congested(&self.config) {
            self.counters.refused_full += 1;
            return Err(SubmitError::Full { limit: self.config.admin_max });
        }
        self.counters.submitted += 1;
        let role = Role::Admin { node, nonce: self.nonces.take() };
        let operation = self.new_operation(body, now, now + self.config.give_up);
        Ok(self.send_alone(now, role, Kind::Read, operation, None).ticket())
    }

    /// Cancels an operation. Its outcome is `Unknown`, or `NotExecuted(NeverSent)` if it had not
    /// been sent yet. Returns whether the operation was outstanding.
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        if self.end_held(ticket, NotExecuted::NeverSent) {
            return true;
        }
        let has_completion = |request: &Request| request.role().has_completion();
        let found =
            self.requests.find_ticket(ticket).filter(|(id, _)| self.requests.find(*id).is_some_and(has_completion));
        found.map(|(id, at)| self.give_up(now, id, at)).is_some()
    }

    /// Replaces the addresses of the nodes. The caller must also send packets for [`Target::Group`]
    /// to the new nodes.
    ///
    /// With sessions, the client immediately resends all operations in flight with the same rid and
    /// seq, because the nodes that received them may be gone. Operations that a server has refused
    /// keep their retry time. The call has no effect if the nodes are the same as before.
    pub fn set_nodes(&mut self, now: Instant, nodes: &[Address]) {
        if self.config.nodes == nodes {
            return;
        }
        tracing::debug!(?now, ?nodes, in_flight = self.requests.in_flight(), "node addresses changed");
        self.counters.nodes_changed += 1;
        self.config.nodes = nodes.to_vec();
        self.routing.set_nodes(nodes);
        self.paths.nodes_changed(&self.config);
        self.redirect(now);
    }

    /// Sets the cluster id, and sends the operations that were waiting for the id to become known.
    ///
    /// If a different id was set before, the old cluster has been replaced. All operations in
    /// flight then end as [`Outcome::ClusterReplaced`], because the new cluster does not know their
    /// sessions.
    pub fn set_cluster(&mut self, now: Instant, cluster: u64) {
        let before = std::mem::replace(&mut self.cluster, cluster);
        if before == cluster {
            return;
        }
        if before != 0 && !mutated!(SessionCarriedOver) {
            guard!("client-session-of-replaced-cluster");
            tracing::debug!(?now, before, cluster, in_flight = self.requests.in_flight(), "another cluster");
            for id in self.requests.select(|request| request.role().has_session()) {
                self.end_request(id, &Outcome::ClusterReplaced);
            }
            self.sessions = Sessions::new();
            self.updates.session_ended();
            self.routing.forget_leader();
            self.newest = None;
        }
        self.heard = now;
        self.send_held(now);
    }

    /// Ends all operations and the session, because the servers have rejected the client's
    /// authentication key.
    ///
    /// Operations that have not been sent yet end as [`NotExecuted::Key`]. Operations in flight end
    /// as [`Outcome::Unknown`], because the key may have been valid when they arrived. The client
    /// still tries to send operations that are submitted later.
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        self.refusal = Some(refusal);
        self.updates.set_renewal(None);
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
        self.requests.in_flight() == 0
    }

    /// Resumes sending after the client's key has been replaced. `owns_session` is whether the new
    /// key owns the current session. If not, the session ends, and operations that are still in
    /// flight end as [`Outcome::Unknown`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        (self.is_changing_key, self.refusal) = (false, None);
        if !owns_session && !mutated!(SessionOutlivesKey) {
            guard!("client-session-of-replaced-key", self.session().is_some());
            self.abandon_session();
        }
    }

    /// Takes the next event of the service. A message counts as acknowledged when it is taken, and
    /// the servers keep only a bounded number of unacknowledged messages. So take events only when
    /// the application wants them, and then call [`poll_output`](Self::poll_output).
    pub fn poll_event(&mut self) -> Option<Event> {
        self.updates.take_event()
    }

    /// Ends the session, if there is one. [`Event::SessionEnded`] follows when the servers know it,
    /// or after `give_up`. Operations in flight may end as [`Outcome::Expired`]. The next operation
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
        self.updates.set_renewal(self.config.sessions.then_some(now));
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
    pub fn handle_waiting_datagram(&mut self, now: Instant, arrived: Instant, from: Address, packet: &[u8]) {
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(packet) {
            Ok(packet) => packet,
            Err(error) => return self.counters.rejected.count(&error.into()),
        };
        let parsed = Header::parse(&packet);
        let (header, payload) = match parsed {
            Ok(ref header) => (header, packet.payload()),
            Err(error) => return self.counters.rejected.count(&error.into()),
        };
        match header.kind {
            MessageType::Response => self.handle_response(now, arrived, from, header, payload),
            MessageType::Drop => self.handle_drop(now, header),
            MessageType::Ack => self.handle_ack((now, arrived), from, header, payload),
            MessageType::Event => self.handle_event(now, from, header, payload),
            MessageType::Request
            | MessageType::Feedback
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage => self.counters.packets_refused_unexpected_type += 1,
        }
    }

    /// Processes everything that is due at `now`: retransmits and gives up operations, and drops
    /// incomplete replies. The call has no effect if nothing is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.reassembler.expire(now);
        self.send_unsent(now);
        // This loop ends, because each request is removed or gets a timer after `now`.
        while let Some(id) = self.requests.due(now) {
            self.handle_timer(now, id);
        }
        self.shed(now);
        self.send_due_update(now);
        self.send_due_sack(now);
        self.counters.contacts_lost += u64::from(self.updates.report_lost_contact(now, &self.sessions));
    }

    /// Returns the next action for the caller; see the [contract](Self#contract).
    pub fn poll_output(&mut self, now: Instant) -> ClientOutput {
        if self.output.packets() == 0 && self.held.len() > 0 {
            self.send_held(now);
        }
        self.send_unsent(now);
        if !self.downloads.is_empty() && self.output.packets() == 0 {
            self.send_pulls(now);
        }
        self.output.release(now, |id| self.requests.find(id).is_some());
        if self.updates.renewal().is_some() {
            self.pursue_renewal(now);
        }
        if self.updates.owes_acknowledgement() {
            self.send_due_update(now);
        }
        while let Some(id) = self.fresh.pop() {
            self.requests.find_mut(id).into_iter().for_each(|request| request.set_left(now));
        }
        if let Some(output) = self.output.take(&mut self.counters) {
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
        self.output.take_completion()
    }

    // Queries.

    /// Returns the ticket of the operation in flight that `packet` refers to by its request id and,
    /// in a session, its sequence number.
    pub fn ticket_of(&self, packet: &Header) -> Option<Ticket> {
        let (id, at) = self.requests.find_rid(packet.rid, |request| match request.role() {
            Role::Session { .. } => request.position_named(&packet.extensions),
            _ => Some(0),
        })?;
        Some(self.requests.find(id)?.operations()[at].ticket)
    }

    /// Returns the number of operations and admin requests that have not completed.
    pub fn outstanding(&self) -> usize {
        self.held.len() + self.requests.in_flight() + self.requests.admin_in_flight()
    }

    /// Returns how many of the outstanding operations have not been sent.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns whether congestion control holds operations, as of the last
    /// [`poll_output`](Self::poll_output). Further submissions would only wait behind them.
    pub fn is_held_back(&self) -> bool {
        self.is_held_back && self.held.len() > 0
    }

    /// Returns the congestion window: the number of operations that may be in flight, given the
    /// queues in the servers. Below 1 the client pauses between operations.
    pub fn window(&self) -> f64 {
        self.congestion.window()
    }

    /// Returns the time until which the client holds back some or all new operations, because it is
    /// backing off from an overload. That time is at most 1.5 s after its last operation has ended.
    pub fn paused_until(&self) -> Instant {
        self.congestion.resume(Length::Short).max(self.congestion.resume(Length::Long))
    }

    /// Returns the id of the open session, or `None` without one.
    pub const fn session(&self) -> Option<u64> {
        self.sessions.id()
    }

    /// Returns the latest time at which the servers certainly counted the open session as used.
    pub fn session_used(&self) -> Option<Instant> {
        self.sessions.used()
    }

    /// Returns the time until which the session is guaranteed to exist, even if the client can no
    /// longer reach any server. The result allows for a clock drift of 0.2 %. Returns `None` if
    /// there is no session, or if the client did not choose the session's expiry time.
    pub fn session_until(&self) -> Option<Instant> {
        self.updates.alive_until(&self.sessions)
    }

    /// Returns whether [`poll_event`](Self::poll_event) has an event to return.
    pub fn has_event(&self) -> bool {
        self.updates.has_event()
    }

    /// Returns whether the client still tries to complete a [`renew`](Self::renew).
    pub const fn is_renewing(&self) -> bool {
        self.updates.renewal().is_some()
    }

    /// Returns whether a keep-alive, an acknowledgement or the end of a session is in flight.
    pub const fn is_updating(&self) -> bool {
        self.updates.in_flight().is_some()
    }

    /// Returns why the servers refuse the client's key, unless they have answered since.
    pub const fn key_refusal(&self) -> Option<KeyRefusal> {
        self.refusal
    }

    /// Returns the id of the cluster, or 0 while it is not known.
    pub const fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Returns whether the client holds back operations or a renewal of its session, because it has
    /// not learnt the cluster's id yet.
    pub fn waits_for_cluster(&self) -> bool {
        let is_waiting = self.held.len() > 0 || self.is_renewing();
        self.config.sessions && self.config.needs_cluster && self.cluster == 0 && is_waiting
    }

    /// Returns the highest version number (epoch) of the cluster's membership that any reply has
    /// reported. See [`Extensions::epoch`].
    pub const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.newest
    }

    /// Returns since when the client has been waiting for any reply, or `None` if it waits for
    /// none. Admin requests do not count.
    pub fn silent_since(&self) -> Option<Instant> {
        self.awaits_replies().then_some(self.heard.max(self.waits_since))
    }

    /// Returns the time of the latest reply or DROP. Admin requests do not count.
    pub const fn last_heard(&self) -> Instant {
        self.heard
    }

    /// Returns the nodes that get a unicast copy of each request, because they have not answered a
    /// multicast probe.
    pub fn unreached(&self) -> &[Address] {
        self.paths.unreached()
    }

    /// Sets the minimum retransmission timeout of the admin requests that are sent from now on.
    /// `wait` is capped at `retransmit_max`.
    ///
    /// The client does not measure the round trips of admin requests, because they go to different
    /// nodes. A caller that sends many of them to one node can measure the round trip itself.
    pub fn set_admin_wait(&mut self, wait: Duration) {
        self.admin_wait = wait.min(self.config.retransmit_max);
    }

    /// Returns the current estimate of the retransmission timeout.
    pub fn retransmit_timeout(&self) -> Duration {
        self.rtt.timeout()
    }

    /// Returns the configuration after out-of-range values were replaced.
    pub const fn config(&self) -> &ClientConfig {
        &self.config
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ClientCounters {
        &self.counters
    }

    /// Returns the counters of incomplete multi-packet replies.
    pub const fn reassembly_counters(&self) -> &ReassemblyCounters {
        self.reassembler.counters()
    }

    /// Checks the invariants of the client, for tests and simulations. They hold between any two
    /// calls. The time grows with the highest number of operations that were ever outstanding.
    ///
    /// # Errors
    ///
    /// A description of the first invariant that does not hold, which is a bug in the client.
    pub fn check(&self) -> Result<(), String> {
        let (requests, config) = (&self.requests, &self.config);
        self.held.check()?;
        requests.check(|id| self.bundles.is_unsent(id))?;
        self.sessions.check(requests.roles(), config.seq_window)?;
        self.updates.check(requests.roles())?;
        self.congestion.check(requests.claims())?;
        self.downloads.check(|id| requests.find(id).is_some_and(|request| request.operations().len() == 1))?;
        self.routing.check(config)?;
        self.paths.check(config)?;
        self.reassembler.check()?;
        invariant!(self.held.len() <= config.held_max, "{} operations are held", self.held.len());
        invariant!(requests.in_flight() <= config.outstanding_max, "{} are in flight", requests.in_flight());
        invariant!(requests.admin_in_flight() <= config.admin_max, "{} admin requests", requests.admin_in_flight());
        Ok(())
    }

    // Sending.

    fn check_size(&mut self, body: &Bytes) -> Result<(), SubmitError> {
        let limit = self.config.request_max;
        if body.len() > limit {
            self.counters.refused_too_large += 1;
            return Err(SubmitError::TooLarge { len: body.len(), limit });
        }
        Ok(())
    }

    /// Creates an operation, and gives it the next ticket: the serial number by which the caller
    /// recognises its completion.
    const fn new_operation(&mut self, body: Bytes, submitted: Instant, deadline: Instant) -> Operation {
        self.tickets += 1;
        Operation::new(Ticket(self.tickets), body, submitted, deadline)
    }

    /// Returns whether another operation may be sent now. Requests a session if none is open, or if
    /// the open one has been idle for too long.
    #[inline(always)]
    fn prepare_to_send(&mut self, now: Instant) -> bool {
        let is_full =
            self.requests.in_flight() >= self.config.outstanding_max || self.output.is_congested(&self.config);
        if is_full || self.is_changing_key {
            return false;
        }
        if !self.config.sessions {
            return true;
        }
        if self.config.needs_cluster && self.cluster == 0 {
            return false;
        }
        match self.session().and_then(|client| self.sessions.get(client)) {
            Some(session) if !session.is_idle(now, &self.config) => session.has_room(self.config.seq_window),
            _ => {
                self.obtain_session(now);
                false
            }
        }
    }

    /// Sends the operations that are queued in the client, for as long as the session and
    /// congestion control permit.
    fn send_held(&mut self, now: Instant) {
        self.is_held_back = false;
        while self.held.len() > 0 && self.prepare_to_send(now) {
            let Some((kind, operation)) = self.next_held(now).and_then(|ticket| self.held.remove(ticket)) else {
                self.is_held_back = true;
                return;
            };
            self.send_operation(now, kind, operation);
        }
    }

    /// Returns the next unsent operation for which the congestion windows have room. That is the
    /// oldest one, unless a single-packet operation may overtake a multi-packet one.
    fn next_held(&mut self, now: Instant) -> Option<Ticket> {
        let [short, long] = [Length::Short, Length::Long].map(|length| {
            let (kind, operation) = self.held.oldest_of(length)?;
            let len = operation.body.len();
            (self.congestion.admits(now, length, len) || self.bundles.has_seat(kind, len, &self.config))
                .then_some((operation.ticket, len))
        });
        let Some((long, len)) = long else { return short.map(|(short, _)| short) };
        match short {
            // Older short ones count too. Failure that this prevents: a long one is the oldest only
            // just before it is shed, and still has to wait for its turn.
            Some((short, _)) if short < long || self.turns.is_short_next(Length::packets(len, &self.config)) => {
                self.turns.short_passed();
                Some(short)
            }
            _ => {
                self.turns.long_taken();
                Some(long)
            }
        }
    }

    /// Puts an operation of the application in flight. The operation gets its session's next
    /// sequence number or, without a session, a nonce if nonces are configured. A short operation
    /// may be bundled with others into one request, which is sent when the caller next asks for
    /// packets to transmit.
    #[inline(always)]
    fn send_operation(&mut self, now: Instant, kind: Kind, mut operation: Operation) {
        let role = self.sessions.take_seq().unwrap_or_else(|| Role::Plain {
            nonce: self.config.nonce_seed.map(|_| self.nonces.take()),
            handshake: false,
        });
        if let Role::Session { seq, .. } = role {
            operation.seq = seq;
        }
        let len = operation.body.len();
        let length = Length::of(len, &self.config);
        self.congestion.note_wait(now, operation.submitted, self.config.give_up);
        let claim = self.congestion.claim(now, length, len, self.paths.copies(&self.config), operation.deadline);
        if self.config.bundle_max == 1 || length == Length::Long || !role.has_session() {
            self.send_alone(now, role, kind, operation, claim);
            return;
        }
        let open = self.bundles.open_request(kind, len);
        let id =
            open.filter(|id| self.requests.find(*id).is_some_and(|open| open.can_name(role))).unwrap_or_else(|| {
                let id = self.start(now, operation.ticket, role, kind);
                self.bundles.open(id, kind, &self.config);
                id
            });
        self.bundles.appended(kind, len);
        self.requests.append(id, operation, claim);
    }

    /// Sends every request that has not been transmitted yet. New operations are batched into such
    /// requests until the caller next polls for outgoing packets.
    #[inline]
    fn send_unsent(&mut self, now: Instant) {
        while self.bundles.has_unsent()
            && let Some(id) = self.bundles.take()
        {
            if let Some(count @ 2..) = self.requests.find(id).map(|request| request.operations().len()) {
                self.counters.bundles_sent += 1;
                self.counters.bundled += count as u64;
            }
            self.fresh.push(id);
            self.send_copy(now, id, Part::Whole);
        }
    }

    /// Creates a request for `operation` alone, which no further operations can join, and transmits
    /// it.
    fn send_alone(
        &mut self,
        now: Instant,
        role: Role,
        kind: Kind,
        operation: Operation,
        claim: Option<Claim>,
    ) -> RequestId {
        let id = self.start(now, operation.ticket, role, kind);
        self.requests.append(id, operation, claim);
        self.fresh.push(id);
        self.send_copy(now, id, Part::Whole);
        id
    }

    /// Creates a request with its retransmission timeout, and returns its id. `ticket` identifies
    /// the first operation that the request will carry.
    fn start(&mut self, now: Instant, ticket: Ticket, role: Role, kind: Kind) -> RequestId {
        if !self.awaits_replies() {
            self.waits_since = now;
        }
        let mut wait = (self.rtt.timeout() + self.congestion.spread()).min(self.config.retransmit_max);
        if role.is_update() {
            wait += COLLECTED_FOR;
        } else if role.is_admin() {
            wait = wait.max(self.admin_wait);
        }
        self.requests.start(now, ticket, role, kind, wait)
    }

    /// Transmits the given `part` of a request to the destinations that routing chooses, and sets
    /// its retransmission timer.
    fn send_copy(&mut self, now: Instant, id: RequestId, part: Part) {
        let is_alone = self.requests.in_flight() == 1;
        self.requests.set_withheld(id, false);
        let Some(request) = self.requests.find_mut(id) else { return };
        let is_direct = self.config.direct_reads
            && request.attempts() == 0
            && request.kind() == Kind::Read
            && (!self.config.orders_lone_reads
                || !is_alone
                || self.congestion.sees_overload(now)
                || self.routing.sees_load(now))
            && self.sessions.may_skip_log(now, request.role(), self.config.session_idle);
        let to = match (part, request.path()) {
            (Part::Round(_), Path::Reader(node)) => routing::Destinations::reader(node),
            _ => self.routing.choose(now, id.ticket(), request, is_direct, self.paths.unreached(), &self.config),
        };
        let session = self.sessions.extension(request.role(), &self.config);
        let (left, earlier) = (request.deadline().since(now), self.output.packets());
        let timing = matches!(request.role(), Role::Session { .. })
            .then(|| Timing::of_request(left, self.congestion.pressure(now)));
        let mut emit = |packet| self.output.send_to_all(&to, packet);
        let copy = Transmission { part, path: to.path, session, timing, cluster: self.cluster };
        request.write_copy(now, copy, &self.config, &mut self.items, &mut emit);
        let claim = request.claim().filter(|_| part == Part::Whole);
        let paced = claim.map_or(Duration::ZERO, |claim| self.congestion.pacing(claim, left));
        if !paced.is_zero() {
            self.counters.copies_paced += 1;
            self.output.pace(now, id, &to, earlier, paced);
        }
        self.counters.retransmissions += u64::from(request.attempts() > 0);
        request.sent(now, to.path, to.to_each);
        let (wait, is_to_group) = (request.wait() + paced, to.target == Target::Group);
        self.wake_after(now, id, wait);
        if is_to_group && self.paths.is_probing(&self.config) {
            let packets = earlier..self.output.packets();
            self.send_due_probes(now);
            // Failure that this prevents: the packets of a long request fill a queue, which drops
            // every probe behind them.
            self.output.send_last(packets);
        }
    }

    /// Requests missing packets of incomplete responses from the servers, while the congestion
    /// window has room.
    fn send_pulls(&mut self, now: Instant) {
        while let room @ 1.. = self.congestion.room_to_pull(now, self.downloads.pulled())
            && let Some((server, response, pull)) = self.downloads.next_pull(now, room, &self.reassembler)
        {
            let Extensions { session, entry_index, cluster, .. } = response.extensions;
            let extensions = Extensions { session, entry_index, cluster, ..Extensions::default() };
            let head = MessageHead { kind: MessageType::Request, policy: Policy::Fixed, rid: response.rid, extensions };
            let mut emit = |packet| self.output.send(Target::Address(server), packet);
            let written = write_packets(&head, &pull.emit(), self.config.packet_max, &mut emit);
            self.counters.pulls_sent += u64::from(written.is_ok());
        }
    }

    /// Sends the path probes that are due. They accompany a request to the group, test which nodes
    /// multicast reaches, and keep NATs open.
    fn send_due_probes(&mut self, now: Instant) {
        if self.congestion.sees_overload(now) {
            self.paths.exempt_probe();
        }
        let due = self.paths.take_due_probes(now, &self.config);
        if due.to_each_node {
            for at in 0..self.config.nodes.len() {
                self.send_probe(Target::Address(self.config.nodes[at]));
            }
        }
        if due.to_group {
            let probe = self.send_probe(Target::Group);
            self.paths.group_probed(probe);
        }
    }

    /// Sends a probe (an admin request that tests a path) to `target`, and returns its header
    /// fields. `None` if it could not be sent.
    fn send_probe(&mut self, target: Target) -> Option<MessageHead> {
        let request = &self.config.probing.as_ref()?.request;
        // Nodes of other clusters may receive the same multicast address.
        let cluster = Some(self.cluster).filter(|cluster| *cluster != 0);
        let entry_index = self.config.nonce_seed.map(|_| self.nonces.take());
        let extensions = Extensions { admin: true, cluster, entry_index, ..Extensions::default() };
        let rid = self.requests.spare_rid()?;
        let head = MessageHead { kind: MessageType::Request, policy: Policy::Fixed, rid, extensions };
        write_packets(&head, request, self.config.packet_max, &mut |packet| self.output.send(target, packet)).ok()?;
        self.counters.probes_sent += 1;
        Some(head)
    }

    /// Resends the session requests in flight, oldest first, because the nodes have changed. Skips
    /// those that are backing off after a refusal.
    fn redirect(&mut self, now: Instant) {
        let wait = self.rtt.timeout();
        let is_sent = |request: &Request| request.role().has_session() && request.attempts() > 0;
        for id in self.requests.select(|request| is_sent(request) && !request.is_backing_off()) {
            let Some(request) = self.requests.find_mut(id) else { continue };
            // The increased wait applied to nodes that may be gone.
            request.limit_wait(wait);
            self.counters.redirected += u64::from(self.retransmit(now, id, Part::Whole, wait));
        }
    }

    /// Retransmits a request. If too many outgoing packets are still queued, it schedules another
    /// attempt after `wait` instead, and returns `false`.
    fn retransmit(&mut self, now: Instant, id: RequestId, part: Part, wait: Duration) -> bool {
        if self.output.is_congested(&self.config) {
            self.counters.retransmissions_skipped += 1;
            self.wake_after(now, id, wait);
            return false;
        }
        self.send_copy(now, id, part);
        true
    }

    // Timers.

    /// Sets the timer of a request to `wait` plus jitter, or to a deadline if that is earlier.
    fn wake_after(&mut self, now: Instant, id: RequestId, wait: Duration) {
        let Some(request) = self.requests.find_mut(id) else { return };
        let wait = if request.role().is_update() { wait.min(self.updates.wait_max()) } else { wait };
        request.retry_after(now, wait, &mut self.rng);
        self.requests.arm(id);
    }

    /// Gives up the operations of a request that have reached their deadlines, and retransmits the
    /// others if that is due.
    fn handle_timer(&mut self, now: Instant, id: RequestId) {
        while let Some(request) = self.requests.find(id)
            && let Some(at) = request.operations().iter().position(|operation| now >= operation.deadline)
        {
            if let Some(claim) = request.claim() {
                self.congestion.gave_up(now, claim, request.left(), &mut self.rng);
            }
            self.give_up(now, id, at);
        }
        let Some(request) = self.requests.find(id) else { return };
        if now < request.wake_time() {
            return self.requests.arm(id);
        }
        match self.downloads.judge(now, id, self.rtt.timeout(), &mut self.reassembler) {
            Progress::Moving(wait) => return self.wake_after(now, id, wait.min(self.config.retransmit_max)),
            Progress::Stalled { pass, lost, wait } => {
                self.counters.pulls_retransmitted += 1;
                request.claim().into_iter().for_each(|claim| self.congestion.packets_lost(now, claim, pass, lost));
                return self.wake_after(now, id, wait.min(self.config.retransmit_max));
            }
            Progress::Ended => {}
        }
        if request.is_backing_off() || request.is_released() {
            let wait = request.wait();
            self.retransmit(now, id, Part::Whole, wait);
        } else {
            self.handle_missing_reply(now, id);
        }
    }

    /// Handles a request whose reply is overdue. Retransmits the whole request or its missing
    /// packets, or asks the server which packets are missing. Defers that if the congestion windows
    /// are overfull, or if retransmitting the oldest request suffices to detect a loss.
    fn handle_missing_reply(&mut self, now: Instant, id: RequestId) {
        // One stall of a process times out all requests at once. The copy of the oldest one finds out
        // whether any is lost.
        let is_probed = self.requests.is_probed_by_oldest(id);
        let Some(request) = self.requests.find_mut(id) else { return };
        // As in TCP's RACK, only the reply to a later operation shows a loss. Failure that this
        // prevents: each operation in a long queue is retransmitted seven times, and keep-alives expire
        // behind the copies.
        let is_overtaken = self.newest_answered > Some((request.last_sent(), id));
        let session = self.sessions.extension(request.role(), &self.config);
        let is_oldest = session.is_none_or(|session| session.seq == session.first_unacked);
        if request.claim().is_some_and(|claim| self.congestion.is_overfull(claim)) && !is_overtaken && !is_oldest {
            self.counters.retransmissions_deferred += 1;
            return self.wake_after(now, id, self.rtt.timeout());
        }
        let is_withheld = is_probed && !is_overtaken;
        if self.bundles.dissolves(request) {
            let count = request.operations().len();
            if !request.was_answered() {
                self.bundles.unanswered(request.rid(), count);
            }
            (1..count).rev().for_each(|at| _ = self.requests.detach(id, at));
        }
        let Some(request) = self.requests.find_mut(id) else { return };
        let part = match request.upload() {
            Some(upload) if upload.is_round_due() => Part::Round(self.congestion.room_for_round(now)),
            Some(_) => Part::Inquiry,
            None => Part::Whole,
        };
        if !matches!(part, Part::Round(_)) {
            self.counters.timeouts += 1;
            // An inquiry finds out whether a packet was lost, so only its own timeout counts.
            // Failure that this prevents: every reply of a distant replier takes half of a small
            // window.
            let exempt = matches!(part, Part::Inquiry).into();
            if let Some(claim) = request.claim().filter(|_| request.timeouts() == exempt) {
                self.congestion.timed_out(now, claim, request.left(), self.heard <= request.left());
            }
            request.timed_out(&mut self.rtt);
            self.routing.timed_out(now, request);
            if !self.congestion.sees_overload(now) {
                self.paths.reopen();
            }
        }
        let wait = request.wait();
        if is_withheld && part == Part::Whole {
            self.counters.retransmissions_deferred += 1;
            self.requests.set_withheld(id, true);
            return self.wake_after(now, id, wait);
        }
        self.retransmit(now, id, part, wait);
    }

    /// Fails unsent operations that have waited too long. Under overload, an operation fails after
    /// half of its timeout, which sheds load. During an outage it waits until its deadline. The
    /// exception is when the client has recently given up on an operation in flight: then it also
    /// fails after half of its timeout.
    fn shed(&mut self, now: Instant) {
        while let Some((_, operation)) = self.held.next_timer().filter(|(at, _)| *at <= now) {
            let (ticket, since) = (operation.ticket, operation.submitted - self.config.give_up);
            let is_early = now < operation.deadline;
            let reason = match self.congestion.is_enabled() {
                _ if !is_early => NotExecuted::NeverSent,
                true if self.is_overloaded(now, since) => NotExecuted::Overloaded,
                true if self.congestion.has_given_up(since) => NotExecuted::NeverSent,
                _ => {
                    self.held.postpone_next();
                    continue;
                }
            };
            self.counters.shed += u64::from(is_early);
            self.end_held(ticket, reason);
        }
    }

    /// Returns whether unsent operations wait because of overload, and not because of an outage.
    /// That is so if the client has seen signs of queueing since `since` or within the last
    /// `OVERLOAD_LASTS`, or has recently got replies.
    ///
    /// Replies count too, because no queue forms while the congestion window grows. Old operations
    /// would otherwise be sent and then time out, which keeps the window small.
    fn is_overloaded(&self, now: Instant, since: Instant) -> bool {
        self.congestion.saw_overload(since.min(now - OVERLOAD_LASTS))
            || self.answered.is_some_and(|at| now.since(at) < self.config.give_up / 4)
    }

    fn next_timeout(&self, now: Instant) -> (Instant, &'static str) {
        let partial = self.reassembler.next_expiry().map(|at| (at, "forget partial reply"));
        let mut next = match (self.requests.next_timer(), partial) {
            (Some(request), Some(partial)) => request.min(partial),
            (one, other) => one.or(other).unwrap_or((Instant::FAR_FUTURE, "nothing outstanding")),
        };
        if let Some((at, _)) = self.held.next_timer().filter(|(at, _)| *at < next.0) {
            next = (at, "give up held operation");
        }
        if let Some(at) = self.updates.contact_lost_at(&self.sessions).filter(|at| *at < next.0) {
            next = (at, "report lost contact");
        }
        let keep_alive = self.updates.keep_alive_at(&self.sessions);
        if let Some(at) = keep_alive.filter(|at| *at < next.0) {
            next = (at, "keep the session alive");
        }
        if let Some(at) = self.updates.sack_at().filter(|at| *at < next.0) {
            next = (at, "name missing messages");
        }
        if let Some(at) = self.output.next_paced().filter(|at| *at < next.0) {
            next = (at, "send the next packet of a long request");
        }
        if self.is_held_back {
            for length in [Length::Short, Length::Long] {
                let at = self.congestion.resume(length);
                if now < at && at < next.0 && self.held.oldest_of(length).is_some() {
                    next = (at, "end the pause");
                }
            }
        }
        next
    }

    /// Returns whether any operation or session request is in flight. Admin requests do not count.
    const fn awaits_replies(&self) -> bool {
        self.requests.in_flight() > 0 || self.sessions.opening().is_some() || self.is_updating()
    }

    // Receiving.

    fn handle_response(&mut self, now: Instant, arrived: Instant, from: Address, header: &Header, payload: &[u8]) {
        let extensions = &header.extensions;
        let is_of_cluster = extensions.session.is_none() || self.is_of_cluster(extensions);
        if extensions.bundle.is_some() {
            match Items::of_packet(header, payload).filter(|_| is_of_cluster) {
                Some(items) => {
                    self.bundles.shared(header.rid);
                    self.handle_shared_reply((now, arrived), from, extensions, items, payload);
                }
                None => self.counters.responses_mismatched += 1,
            }
        } else if is_of_cluster
            && let Some((id, at)) = self.requests.find_rid(header.rid, |request| request.position_named(extensions))
        {
            self.note_answered(id, 1);
            // The packets of a long reply need a timer of their own.
            let id = self.requests.detach(id, at);
            let began = self.requests.find_mut(id).map_or(arrived, |request| request.note_reply(arrived));
            let progress = if header.first && header.last {
                let body = self.reassembler.pass_through(header, payload);
                body.map(|body| reassembly::Progress::Complete(Message::of(header, body), now))
            } else {
                self.reassembler.assemble(now, from, header, payload)
            };
            match progress {
                Ok(reassembly::Progress::Complete(reply, _)) => self.handle_reply(now, began, from, id, reply),
                Ok(reassembly::Progress::Copy) if self.downloads.began(id).is_some() => {}
                Ok(_) => self.handle_part(now, arrived, from, id, header),
                Err(reject) => self.counters.rejected.count(&reject),
            }
        } else if !(extensions.admin && self.paths.probe_answered(header, from)) {
            let was_sent =
                |named: wire::Session| self.sessions.get(named.client).is_some_and(|s| s.has_taken(named.seq));
            let same_rid = self.requests.find_rid(header.rid, |_| Some(0));
            guard!("client-reply-to-other-operation", is_of_cluster && same_rid.is_some());
            match same_rid {
                None if self.requests.was_issued(header.rid) => self.counters.responses_late += 1,
                None => self.counters.responses_unknown += 1,
                Some(_) if extensions.session.is_some_and(was_sent) => self.counters.responses_late += 1,
                Some(_) => self.counters.responses_mismatched += 1,
            }
        }
    }

    /// Processes a packet with the replies to several operations of a bundle (a request for several
    /// operations). The packet's congestion and routing signals count only once.
    fn handle_shared_reply(
        &mut self,
        (now, arrived): (Instant, Instant),
        from: Address,
        extensions: &Extensions,
        mut items: Items<'_>,
        payload: &[u8],
    ) {
        let (Some(session), Some(count)) = (extensions.session, extensions.bundle.map(usize::from)) else { return };
        let (body, reply_max) = (Bytes::copy_from_slice(payload), self.config.reply_max);
        let position = |request: &Request, item: &Item| {
            let is_usable = item.rid == request.rid() && item.body.len() <= reply_max;
            request.position_of(session.client, session.seq + u64::from(item.offset)).filter(|_| is_usable)
        };
        let (mut next, mut left, mut is_first) = (items.next(), count, true);
        // Direct reads of several bundles may share the packet.
        while let Some(item) = &next {
            let Some((id, _)) = self.requests.find_rid(item.rid, |request| position(request, item)) else {
                self.counters.responses_late += 1;
                (next, left) = (items.next(), left - 1);
                continue;
            };
            self.note_answered(id, left);
            if std::mem::take(&mut is_first) {
                self.take_signals(
                    now,
                    arrived,
                    from,
                    id,
                    Response { extensions, operations: count, len: item.body.len() },
                );
            }
            self.conclude(now, from, id, extensions.entry_index, |request| {
                let at = position(request, next.as_ref()?)?;
                left -= 1;
                std::mem::replace(&mut next, items.next()).map(|item| (at, item.status, body.slice(item.body)))
            });
        }
    }

    /// Records that a reply packet has answered `answered` operations of the request `id`. If the
    /// request batches several operations, its first reply adjusts how many operations later
    /// requests may batch.
    #[inline]
    fn note_answered(&mut self, id: RequestId, answered: usize) {
        let Some(request) = self.requests.find_mut(id) else { return };
        if request.operations().len() > 1 && !request.was_answered() {
            self.bundles.taken(request);
            self.bundles.answered(request.kind(), request.operations().len(), answered);
        }
        request.set_answered();
    }

    /// Processes a packet of a multi-packet response that is still incomplete. Duplicate packets
    /// are passed here only if the client has stopped fetching the response and must resume.
    fn handle_part(&mut self, now: Instant, arrived: Instant, from: Address, id: RequestId, header: &Header) {
        if header.extensions.session.is_none() || header.extensions.entry_index.is_none() {
            return;
        }
        self.heard = now;
        if let Some(flight) = self.downloads.receive(now, id, from, header) {
            self.rtt.sample(now.since(flight.sent));
            let arrived = (!self.downloads.is_marked(id)).then_some(arrived);
            self.congestion.flight_ended(now, from, (flight, arrived), self.downloads.pulled());
        }
    }

    /// Returns whether a message about a session comes from this client's cluster. The session id
    /// alone cannot show that: another cluster, or one that has replaced this cluster, may use the
    /// same id.
    fn is_of_cluster(&self, message: &Extensions) -> bool {
        let is_other = message.cluster.map_or(self.config.nonce_seed.is_some(), |cluster| cluster != self.cluster);
        self.cluster == 0 || !guard!("client-packet-of-other-cluster", is_other)
    }

    /// Processes a complete reply to the request `id`. `arrived` is the arrival time of the reply's
    /// first packet.
    fn handle_reply(&mut self, now: Instant, arrived: Instant, from: Address, id: RequestId, answer: Message) {
        let Extensions { status, entry_index, .. } = answer.extensions;
        if status == Some(ReplyStatus::NotLeader) {
            self.note_epoch(now, from, &answer.extensions);
            return self.handle_not_leader(now, id);
        }
        self.take_signals(
            now,
            arrived,
            from,
            id,
            Response { extensions: &answer.extensions, operations: 1, len: answer.body.len() },
        );
        match self.requests.find(id) {
            Some(request) if matches!(request.role(), Role::Open { .. }) => {
                self.handle_session_opened(id, request.first_sent(), &answer);
            }
            request => {
                if self.held.len() > 0 && request.is_some_and(|of| of.is_short() && of.kind() == Kind::Write) {
                    self.bundles.answered_alone(arrived, answer.body.len(), &self.config);
                }
                let mut reply = Some((0, status, answer.body));
                self.conclude(now, from, id, entry_index, |_| reply.take());
            }
        }
    }

    #[inline]
    fn note_epoch(&mut self, now: Instant, from: Address, reply: &Extensions) {
        if let Some(epoch) = reply.epoch
            && self.newest.is_none_or(|newest| epoch >= newest.epoch)
        {
            self.newest = Some(NewestEpoch { epoch, node: from, at: now });
        }
    }

    /// Updates the round-trip estimate, congestion control, routing and the newest known membership
    /// epoch from the reply to the request `id`.
    #[inline]
    fn take_signals(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Address,
        id: RequestId,
        Response { extensions: reply, operations, len }: Response<'_>,
    ) {
        self.note_epoch(now, from, reply);
        let Some(request) = self.requests.find(id) else { return };
        let (role, sent) = (request.role(), request.first_sent());
        // The servers may have held the request since before its latest copy.
        let is_earlier_copy = reply.timing.is_some_and(|timing| arrived - timing.held() < request.last_sent());
        if let Some(round_trip) = request.round_trip(self.downloads.began(id).unwrap_or(now)) {
            self.rtt.sample(round_trip);
        }
        if request.claim().is_some() || self.congestion.is_enabled() && matches!(role, Role::Open { .. }) {
            let (timing, was_retransmitted) = (reply.timing, request.attempts() > 1);
            if timing.is_some_and(|timing| timing.mark != Mark::NONE) {
                self.counters.replies_marked += 1;
            }
            let copies = if request.path() == Path::Full { self.paths.copies(&self.config) } else { 0 };
            let sample =
                Sample { from, sent: request.left(), arrived, timing, operations, len, was_retransmitted, copies };
            self.congestion.answered(now, request.claim(), sample, &mut self.rng);
            // Failure that this prevents: the oldest operation is retransmitted and then answered, and
            // all that wait behind it look overtaken.
            let copy = if was_retransmitted && is_earlier_copy { sent } else { request.last_sent() };
            self.newest_answered = self.newest_answered.max(Some((copy, id)));
        }
        // Failure that this prevents: each stall of a node looks like lost multicast, and the
        // client sends four copies of everything.
        let was_only_late =
            request.claim().is_some() && is_earlier_copy && request.timeouts() == self.config.unicast_after;
        let needed_unicast = !role.is_admin() && request.timeouts() >= self.config.unicast_after && !was_only_late;
        if !role.is_admin() {
            (self.heard, self.refusal) = (now, None);
            self.updates.heard();
            self.routing.answered(now, from, reply.timing.map(Timing::load).unwrap_or_default(), request, &self.config);
            self.paths.heard(from);
            // A copy that was withheld says nothing about the path to the group.
            let has_tried_group = request.attempts() > self.config.unicast_after;
            if !was_only_late && (!needed_unicast || has_tried_group && !self.congestion.sees_overload(now)) {
                if role.is_operation() {
                    self.routing.completed(request, &self.config);
                }
                // A full link loses long requests first. Probes show whether multicast works.
                let is_long = request.claim().is_some_and(|claim| claim.length() == Length::Long);
                if needed_unicast && !(is_long && self.config.remote) {
                    self.paths.doubt(&self.config);
                }
            }
        }
        if let Some(answered) = self.newest_answered {
            self.requests.release_overtaken(now, answered, needed_unicast);
        }
    }

    /// Completes the operations of request `id` that a response has answered. Each call of `next`
    /// returns one operation's position in the request, with the status and the body of its reply.
    #[inline]
    fn conclude(
        &mut self,
        now: Instant,
        from: Address,
        id: RequestId,
        entry_index: Option<u64>,
        mut next: impl FnMut(&Request) -> Option<(usize, Option<ReplyStatus>, Bytes)>,
    ) {
        let Some(request) = self.requests.find(id) else { return };
        let (role, sent, was_direct) = (request.role(), request.first_sent(), request.was_direct());
        let (rejection, request_max) = (std::mem::take(&mut self.rejection), self.config.request_max);
        let (mut ordered, mut has_expired) = (None, false);
        self.end(id, entry_index.filter(|_| role.nonce().is_none()), Some(from), |request| {
            let (at, status, body) = next(request)?;
            has_expired |= status == Some(ReplyStatus::Expired);
            if !matches!(status, Some(ReplyStatus::TooLarge | ReplyStatus::NotLeader)) {
                ordered = Some(request.operations()[at].seq);
            }
            // The servers keep no details for each session, so only the first reply has them.
            let has_details = status == Some(ReplyStatus::Refused) && rejection.starts_with(&body);
            let body = if has_details { rejection.clone() } else { body };
            Some((at, Outcome::of_reply(status, body, request_max)?))
        });
        self.rejection = rejection;
        match role {
            Role::Update { client, closes: false, .. } if has_expired => {
                self.counters.sessions_expired += 1;
                self.lose_session(client);
            }
            Role::Update { client, acknowledged, .. } if self.session() == Some(client) => {
                self.updates.confirm(acknowledged);
                self.sessions.ordered(client, 0, sent);
            }
            Role::Session { client, .. } => {
                self.answered = Some(now);
                // The reply to a direct read may arrive after its retransmission to all nodes.
                if let Some(seq) = ordered.filter(|_| !guard!("client-direct-read-not-ordered", was_direct)) {
                    self.sessions.ordered(client, seq, sent);
                }
                if has_expired && !guard!("client-expiry-of-earlier-session", self.session() != Some(client)) {
                    tracing::debug!(?now, client, "the session has expired on the servers");
                    self.counters.sessions_expired += 1;
                    self.lose_session(client);
                }
            }
            Role::Open { .. } | Role::Update { .. } | Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }

    fn handle_not_leader(&mut self, now: Instant, id: RequestId) {
        let Some(node) = self.requests.find_mut(id).and_then(Request::missed_leader) else {
            self.counters.not_leader_ignored += 1;
            return;
        };
        self.counters.not_leader += 1;
        self.routing.not_leader(node);
        self.wake_after(now, id, self.config.retransmit_min);
    }

    /// Returns the request to which a received ACK or DROP (refusal) refers, and the position of
    /// the affected operation in that request. Without encryption, the packet may carry only a
    /// request id, which several requests can share. Each DROP then applies to just one of them.
    fn addressee(&self, header: &Header) -> Option<(RequestId, usize)> {
        let named = self.requests.find_rid(header.rid, |request| request.position_named(&header.extensions));
        let is_unsealed = self.config.nonce_seed.is_none();
        named.or_else(|| self.requests.find_rid(header.rid, |of| (is_unsealed && !of.is_backing_off()).then_some(0)))
    }

    fn handle_drop(&mut self, now: Instant, header: &Header) {
        // A DROP that names the first operation may be about the whole bundle, which then waits as one.
        let id = self.addressee(header).map(|(id, at)| if at == 0 { id } else { self.requests.detach(id, at) });
        let found = id.and_then(|id| Some((id, self.requests.find_mut(id)?)));
        let Some((id, request)) = found.filter(|(_, request)| !request.is_backing_off()) else {
            self.counters.drops_ignored += 1;
            return;
        };
        self.counters.drops += 1;
        self.heard = now;
        if matches!(request.role(), Role::Plain { .. }) {
            return self.end_request(id, &Outcome::NotExecuted(NotExecuted::Dropped));
        }
        if request.claim().is_some() {
            self.congestion.dropped(now, request.left());
        }
        request.dropped(&self.rtt);
        let wait = request.wait();
        self.wake_after(now, id, wait);
    }

    /// Handles an ACK, with which a server asks for packets of a multi-packet request, by sending
    /// those packets. For a request without a session, sends all packets but the first to the
    /// server at `from`.
    fn handle_ack(&mut self, times: (Instant, Instant), from: Address, header: &Header, payload: &[u8]) {
        let is_used = self.addressee(header).is_some_and(|(id, _)| {
            let mut emit = |packet| self.output.send(Target::Address(from), packet);
            self.requests.find_mut(id).is_some_and(|request| request.write_remainder(&self.config, &mut emit))
                || Lacking::parse(header, payload).and_then(|ack| self.repair(times, from, id, ack)).is_some()
        });
        *if is_used { &mut self.counters.acks } else { &mut self.counters.acks_ignored } += 1;
    }

    /// Handles an ACK that lists the missing packets of a request: retransmits them now, or sets
    /// the request's timer. Returns `None` if the ACK is unusable.
    fn repair(&mut self, (now, arrived): (Instant, Instant), from: Address, id: RequestId, ack: Lacking) -> Option<()> {
        let request = self.requests.find_mut(id).filter(|request| !request.is_backing_off())?;
        let (claim, wait, first_sent) = (request.claim(), request.wait(), request.first_sent());
        let upload = request.upload_mut().filter(|_| ack.inquired.is_none_or(|at| (first_sent..=now).contains(&at)))?;
        let (sent, packets) = upload.round();
        let Report { inquired, lost, next } = upload.acknowledged(ack.inquired, &ack.missing, ack.end);
        let pause_min = if upload.is_stuck() { wait.min(ROUND_PAUSE_MAX / 2) } else { Duration::ZERO };
        if let Some(claim) = claim.filter(|_| lost > 0) {
            // A late ACK may be about the first copy, and not about the latest round.
            let packets = packets.max(upload.packets().min(wire::UNASKED_PACKETS).into());
            self.congestion.packets_lost(now, claim, Flight { sent, packets }, lost);
        }
        // Any other inquiry may have waited behind the whole request, which is no standing queue.
        if inquired == Some(sent) {
            self.congestion.flight_ended(now, from, (Flight { sent, packets }, Some(arrived)), 0);
        }
        let asked = ack.inquired.unwrap_or(sent);
        let pause = match next {
            Next::Nothing => return Some(()),
            Next::Round => self.congestion.pause_between_rounds(now.since(asked)).max(pause_min).min(ROUND_PAUSE_MAX),
            Next::AwaitReply => (wait / 2)
                .max(claim.map_or(Duration::ZERO, |claim| self.congestion.await_reply(now, from, claim, asked))),
        };
        if pause.is_zero() {
            let room = self.congestion.room_for_round(now);
            self.retransmit(now, id, Part::Round(room), wait);
        } else {
            self.wake_after(now, id, pause);
        }
        Some(())
    }

    /// Processes a packet of an event: a message that the service pushes to this client outside of
    /// any reply.
    fn handle_event(&mut self, now: Instant, from: Address, header: &Header, payload: &[u8]) {
        let is_of_cluster = self.is_of_cluster(&header.extensions);
        let session = header.extensions.session.filter(|session| {
            is_of_cluster && !guard!("client-event-of-other-session", Some(session.client) != self.session())
        });
        let Some(session) = session else {
            self.counters.messages_ignored += 1;
            return;
        };
        // The rid is a label. Without it, packets of different retransmissions complete one
        // message.
        self.updates.note_label(now, header.rid);
        match self.reassembler.accept_parsed(now, from, &Header { rid: 0, ..*header }, payload) {
            Ok(Some(probe)) if session.seq == 0 => self.updates.receive_probe(now, session.first_unacked, &probe.body),
            Ok(Some(message)) => {
                let body = message.extensions.status.is_none().then_some(message.body);
                if self.updates.receive(now, session, header.rid, body) {
                    self.counters.messages_received += 1;
                } else {
                    self.counters.messages_duplicated += 1;
                }
            }
            Ok(None) => {}
            Err(reject) => self.counters.rejected.count(&reject),
        }
    }

    // The end of requests.

    /// Gives up the operation at position `at` of the request `id`. Its outcome is unknown.
    fn give_up(&mut self, now: Instant, id: RequestId, at: usize) {
        let Some(request) = self.requests.find(id) else { return };
        let operation = &request.operations()[at];
        let (ticket, role) = (operation.ticket, request.role().of(operation));
        tracing::debug!(?now, ?ticket, ?role, attempts = request.attempts(), "gave up an operation");
        if let Role::Session { client, seq } = role {
            self.sessions.gave_up(client, seq);
        }
        let outcome =
            if mutated!(SentNotExecuted) { Outcome::NotExecuted(NotExecuted::NeverSent) } else { Outcome::Unknown };
        let mut end = Some((at, outcome));
        self.end(id, None, None, |_| end.take());
    }

    /// Ends all operations of the request `id` with the same `outcome`. Their completions name no
    /// node and no log entry.
    fn end_request(&mut self, id: RequestId, outcome: &Outcome) {
        self.end(id, None, None, |request| request.operations().front().map(|_| (0, outcome.clone())));
    }

    /// Ends operations of the request `id`, and removes them from all of the client's state. Each
    /// call of `next` returns one operation's position and outcome. The caller gets the outcome,
    /// unless the request opens or updates a session.
    #[inline]
    fn end(
        &mut self,
        id: RequestId,
        entry_index: Option<u64>,
        from: Option<Address>,
        mut next: impl FnMut(&Request) -> Option<(usize, Outcome)>,
    ) {
        let Some(request) = self.requests.find_mut(id) else { return };
        let (role, attempts, mut ended) = (request.role(), request.attempts(), 0);
        let mut session = if let Role::Session { client, .. } = role { self.sessions.get_mut(client) } else { None };
        let has_completion = role.has_completion();
        while let Some((at, outcome)) = next(request)
            && let Some(Operation { ticket, seq, submitted, .. }) = request.take(at)
        {
            ended += 1;
            session.iter_mut().for_each(|session| session.end(seq));
            if has_completion {
                let completion = Completion { ticket, outcome, entry_index, from, attempts, submitted };
                self.output.complete(completion, &mut self.counters);
            }
        }
        if ended == 0 {
            return;
        }
        if let Some(claim) = self.requests.settle(id, ended) {
            self.congestion.release(claim, ended);
        }
        if !self.downloads.is_empty() {
            self.downloads.remove(id);
        }
        match role {
            Role::Open { .. } => self.sessions.request_ended(id),
            Role::Update { .. } => self.updates.ended(),
            Role::Session { client, .. } => self.sessions.forget_if_unused(client),
            Role::Plain { .. } | Role::Admin { .. } => {}
        }
    }

    /// Ends the operation `ticket` as not executed, if it has not been sent yet. Returns whether it
    /// did.
    fn end_held(&mut self, ticket: Ticket, reason: NotExecuted) -> bool {
        let Some((_, Operation { submitted, .. })) = self.held.remove(ticket) else { return false };
        if let Some(opening) = self.sessions.opening().filter(|_| self.held.len() == 0) {
            self.end_request(opening, &Outcome::Unknown);
        }
        let outcome = Outcome::NotExecuted(reason);
        let completion = Completion { ticket, outcome, entry_index: None, from: None, attempts: 0, submitted };
        self.output.complete(completion, &mut self.counters);
        true
    }

    // The life of a session.

    /// Requests a session, because none is open, or because the open one has been idle for too
    /// long. If `session_expiry` is set, an idle session gets a keep-alive instead of being
    /// replaced.
    #[cold]
    fn obtain_session(&mut self, now: Instant) {
        match self.sessions.current() {
            Current::Opening(_) => return,
            // The end of the last session empties the inbox, which must not hit the next session.
            Current::Closed if guard!("client-opening-while-closing", self.updates.is_closing()) => return,
            Current::Closed => {}
            // Leases may depend on the session, and only the servers know whether it has ended.
            // [Keep-alives take effect and their replies are lost, and the client drops its locks.]
            Current::Open(client) if self.config.session_expiry.is_some() => {
                if !self.is_updating() {
                    self.send_update(now, client, Fate::Lives);
                }
                return;
            }
            Current::Open(client) => {
                self.counters.sessions_idle += 1;
                self.lose_session(client);
            }
        }
        if self.config.acts_for == ActsFor::OneCaller && self.counters.sessions_opened > 0 {
            return;
        }
        // A caller may give two clients the same seed, to repeat a run.
        let role = Role::Open { nonce: self.rng.random::<u64>() ^ self.config.nonce_seed.unwrap_or(0) };
        // The request ends when no held operation needs the session any longer; see `end_held`.
        let operation = self.new_operation(self.config.client_hello.clone(), now, Instant::FAR_FUTURE);
        let id = self.send_alone(now, role, Kind::Write, operation, None);
        self.sessions.requested(id);
    }

    /// Processes the reply to the request `id`, which asked for a session and was first sent at
    /// `sent`.
    fn handle_session_opened(&mut self, id: RequestId, sent: Instant, reply: &Message) {
        let client = reply.extensions.session.map_or(0, |session| session.client);
        if reply.extensions.status.is_some() || !self.sessions.open(client, sent) {
            self.counters.responses_mismatched += 1;
            return;
        }
        tracing::debug!(client, attempts = self.requests.find(id).map(Request::attempts), "session opened");
        self.counters.sessions_opened += 1;
        self.rejection = reply.body.clone();
        self.updates.session_opened();
        self.end_request(id, &Outcome::Unknown);
    }

    /// Sends a keep-alive or an acknowledgement if the open session needs one. Congestion control
    /// never delays it, or the lease of a lock holder would expire.
    fn send_due_update(&mut self, now: Instant) {
        if let Some(client) = self.session()
            && self.updates.is_due(now, &self.sessions)
        {
            self.send_update(now, client, Fate::Lives);
        }
    }

    /// Sends a SACK (selective acknowledgement), if one is due. It tells the leader which of the
    /// service's messages are missing.
    fn send_due_sack(&mut self, now: Instant) {
        let Some((number, sack)) = self.updates.take_sack(now, || self.nonces.take_update()) else { return };
        let (Some(client), Some(rid)) = (self.session(), self.requests.spare_rid()) else { return };
        let session = Some(wire::Session { client, seq: 0, first_unacked: number.into() });
        let cluster = Some(self.cluster).filter(|cluster| *cluster != 0);
        let extensions = Extensions { session, cluster, ..Extensions::default() };
        let head = MessageHead { kind: MessageType::Request, policy: Policy::Replicated, rid, extensions };
        let body = sack.emit(self.config.packet_max - extensions.header_len());
        let to = routing::Destinations::group(self.paths.unreached());
        let written =
            write_packets(&head, &body, self.config.packet_max, &mut |packet| self.output.send_to_all(&to, packet));
        self.counters.sacks_sent += u64::from(written.is_ok());
    }

    /// Advances the session keep-alive that [`renew`](Self::renew) has asked for: sends a
    /// keep-alive, opens a session if there is none, or notes that the renewal is complete.
    fn pursue_renewal(&mut self, now: Instant) {
        if self.sessions.used() >= self.updates.renewal() {
            self.updates.set_renewal(None);
        } else if let Some(client) = self.session() {
            if !self.is_updating() {
                self.send_update(now, client, Fate::Lives);
            }
        } else {
            self.prepare_to_send(now);
        }
    }

    fn send_update(&mut self, now: Instant, client: u64, fate: Fate) {
        let (role, body) = self.updates.compose(client, self.nonces.take_update(), fate);
        let operation = self.new_operation(body, now, now + self.config.give_up);
        self.counters.session_updates += 1;
        let id = self.send_alone(now, role, Kind::Write, operation, None);
        self.updates.sent(now, id, fate);
    }

    /// Asks the servers to end the open session.
    fn end_session(&mut self, now: Instant, fate: Fate) {
        self.updates.set_renewal(None);
        let Some(client) = self.session() else { return };
        // The end of the session must not overtake operations that were submitted before it.
        self.send_unsent(now);
        if let Some(id) = self.updates.in_flight() {
            self.end_request(id, &Outcome::Unknown);
        }
        self.sessions.leave(client);
        self.send_update(now, client, fate);
    }

    /// Gives up the client's session, and ends every operation in flight with an unknown outcome.
    /// Administrative requests, which need no session, continue.
    fn abandon_session(&mut self) {
        for id in self.requests.select(|request| !request.role().is_admin()) {
            self.end_request(id, &Outcome::Unknown);
        }
        if let Some(client) = self.session() {
            self.lose_session(client);
        }
    }

    /// Stops using the session `client`, without telling the servers.
    fn lose_session(&mut self, client: u64) {
        if self.sessions.leave(client) {
            self.updates.session_ended();
        }
    }
}
