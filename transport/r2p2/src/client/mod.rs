//! The client endpoint: sessions, retransmission, and matching of answers to operations. It reads
//! no clock, opens no socket, and draws random numbers only from its seed.

mod answers;
mod completion;
mod config;
mod contact;
mod counters;
mod group_loss;
mod inbox;
mod nonces;
mod operations;
mod outcome;
mod paths;
mod readers;
mod retransmission;
mod rids;
mod session;
mod submission;
mod upkeep;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::reassembly::{Reassembler, ReassemblyCounters};
use crate::rtt::RttEstimator;
use crate::wire::{Header, MessageType, Packet};
use crate::{Address, Instant};

pub use config::{ActsFor, ClientConfig, Probing, Route};
pub use counters::ClientCounters;
pub use inbox::Event;
pub use outcome::{ClientOutput, Completion, KeyRefusal, Kind, NotExecuted, Outcome, SubmitError, Target, Ticket};

use group_loss::GroupLoss;
use nonces::Nonces;
use operations::{Operations, Role};
use paths::Paths;
use readers::Readers;
use rids::Rids;
use session::{Current, Session};
use upkeep::Upkeep;

/// Client endpoint without I/O.
///
/// # Contract
///
/// *Mutate, then drain.* After calls of `submit`, `submit_admin`, `cancel`, `set_nodes`,
/// `handle_datagram` or `handle_timeout`, call [`poll_output`](Self::poll_output) until it returns
/// `Timeout`, and carry out each output. Call `handle_timeout` at the time of the `Timeout`. Time
/// must not run backwards. After a pause, pass in the waiting datagrams before calling
/// `handle_timeout`. Otherwise the client gives up operations whose answers have arrived.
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
    rng: SmallRng,
    operations: Operations,
    /// Operations with [`Role::Held`], oldest first.
    held: BTreeSet<Ticket>,
    /// Number of operations with [`Role::Session`] or [`Role::Plain`].
    in_flight: usize,
    /// Number of operations with [`Role::Admin`].
    admin_in_flight: usize,
    nonces: Nonces,
    rids: Rids,
    /// Timers of the operations, as (`wake`, ticket).
    timers: BTreeSet<(Instant, Ticket)>,
    rtt: RttEstimator,
    /// The current session, and earlier ones that still have outstanding operations.
    sessions: BTreeMap<u64, Session>,
    current: Current,
    upkeep: Upkeep,
    /// Id of the cluster; 0 while it is not known.
    cluster: u64,
    /// Node that sent the latest answer, used with `Route::Sticky`.
    sticky: Option<Address>,
    readers: Readers,
    group_loss: GroupLoss,
    paths: Paths,
    newest: Option<NewestEpoch>,
    /// Why the servers refuse the client's key, until they answer an operation again.
    refusal: Option<KeyRefusal>,
    /// Whether new operations are held, because the key is about to be replaced.
    is_changing_key: bool,
    /// Start of the current silence. This is the time of the latest answer, or the time when the
    /// client sent an operation while none was in flight, whichever is later.
    heard: Instant,
    reassembler: Reassembler,
    transmits: VecDeque<(Target, Bytes)>,
    completions: VecDeque<Completion>,
    counters: ClientCounters,
}

/// The highest membership epoch that any answer has named.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewestEpoch {
    /// The epoch.
    pub epoch: u64,
    /// The node that has named it last.
    pub node: Address,
    /// Time of that answer.
    pub at: Instant,
}

impl Client {
    /// Creates a client without operations. `seed` determines its first rid, the session nonces and
    /// the jitter. Two clients that use the same address one after the other should have different
    /// seeds.
    pub fn new(config: ClientConfig, seed: u64) -> Self {
        let config = config.sanitized();
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut client = Self {
            operations: Operations::default(),
            held: BTreeSet::new(),
            in_flight: 0,
            admin_in_flight: 0,
            nonces: Nonces::new(config.nonce_seed.unwrap_or(seed)),
            rids: Rids::new(rng.random()),
            timers: BTreeSet::new(),
            rtt: RttEstimator::new(config.retransmit_initial, config.retransmit_min, config.retransmit_max),
            sessions: BTreeMap::new(),
            current: Current::Closed,
            upkeep: Upkeep::new(),
            cluster: 0,
            sticky: None,
            readers: Readers::new(&config.nodes, seed as usize),
            group_loss: GroupLoss::new(),
            paths: Paths::default(),
            newest: None,
            refusal: None,
            is_changing_key: false,
            heard: Instant::ZERO,
            reassembler: Reassembler::new(config.reassembly, config.digest_key),
            transmits: VecDeque::new(),
            completions: VecDeque::new(),
            counters: ClientCounters::default(),
            rng,
            config,
        };
        if client.config.remote {
            client.paths.doubt(&client.config);
        }
        client
    }

    /// Accepts an operation. The client sends it at once, or holds it until the session is open and
    /// all limits permit.
    ///
    /// # Errors
    ///
    /// [`SubmitError::TooLarge`] if the body is longer than `request_max`. [`SubmitError::Full`] if
    /// `held_max` operations are held, or if the caller has not taken `outstanding_max + held_max`
    /// completions.
    pub fn submit(&mut self, now: Instant, kind: Kind, body: Bytes) -> Result<Ticket, SubmitError> {
        self.check_size(&body)?;
        let undrained_max = self.config.outstanding_max + self.config.held_max;
        if self.held.len() >= self.config.held_max || self.completions.len() >= undrained_max {
            self.counters.refused_full += 1;
            return Err(SubmitError::Full { limit: self.config.held_max });
        }
        let may_send = self.held.is_empty() && self.may_send(now);
        let ticket = self.add(now, Role::Held, kind, body);
        if may_send {
            self.send_first(now, ticket);
        } else {
            self.held.insert(ticket);
            self.arm(ticket, now + self.config.give_up);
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
        if self.admin_in_flight >= self.config.admin_max || self.transmits.len() >= self.config.transmits_max {
            self.counters.refused_full += 1;
            return Err(SubmitError::Full { limit: self.config.admin_max });
        }
        let nonce = self.nonces.take();
        let ticket = self.add(now, Role::Admin { node, nonce }, Kind::Read, body);
        self.admin_in_flight += 1;
        self.send_first(now, ticket);
        Ok(ticket)
    }

    /// Gives up an operation. It completes as `Unknown`, or as `NotExecuted(NeverSent)` if it was
    /// still held. Returns whether the operation was outstanding.
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        let known = self.operations.find(ticket).is_some_and(|operation| !matches!(operation.role, Role::Open { .. }));
        if known {
            self.give_up(now, ticket);
        }
        known
    }

    /// Replaces the addresses of the nodes. The caller must also send packets for [`Target::Group`]
    /// to the new nodes.
    ///
    /// The client immediately resends all operations in flight with the same rid and seq, because
    /// the nodes that received them may be gone. Operations that a server has refused keep their
    /// retry time. The call has no effect if the nodes are the same as before.
    pub fn set_nodes(&mut self, now: Instant, nodes: &[Address]) {
        if self.config.nodes == nodes {
            return;
        }
        tracing::debug!(?now, ?nodes, in_flight = self.in_flight, "node addresses changed");
        self.counters.nodes_changed += 1;
        self.config.nodes = nodes.to_vec();
        self.readers.set_nodes(nodes);
        if self.config.remote || !self.unreached().is_empty() {
            self.paths.doubt(&self.config);
        }
        self.sticky = self.sticky.filter(|sticky| nodes.contains(sticky));
        self.redirect(now);
    }

    /// Sets the id of the cluster, and sends the operations that were held for it.
    ///
    /// If another cluster was set before, that one has been replaced. All operations in flight then
    /// end as [`Outcome::ClusterReplaced`], because the new cluster does not know their sessions.
    pub fn set_cluster(&mut self, now: Instant, cluster: u64) {
        let before = std::mem::replace(&mut self.cluster, cluster);
        if before == cluster {
            return;
        }
        if before != 0 {
            tracing::debug!(?now, before, cluster, in_flight = self.in_flight, "another cluster");
            let mut tickets: Vec<Ticket> = self.timers.iter().map(|(_, ticket)| *ticket).collect();
            tickets.sort_unstable();
            for ticket in tickets {
                let role = self.operations.find(ticket).map(|operation| operation.role);
                if let Some(Role::Session { .. } | Role::Open { .. } | Role::Update { .. }) = role {
                    self.end(ticket, Outcome::ClusterReplaced, None, None);
                }
            }
            self.sessions.clear();
            self.current = Current::Closed;
            self.reset_upkeep();
            self.newest = None;
            self.sticky = None;
        }
        self.heard = now;
        self.send_held(now);
    }

    /// Ends all operations and the session, because the servers refuse the client's key.
    ///
    /// Held operations end as [`NotExecuted::Key`]. Operations in flight end as
    /// [`Outcome::Unknown`], because the key may have been valid when they arrived. Later operations
    /// are tried again.
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        (self.refusal, self.upkeep.renewal) = (Some(refusal), None);
        while let Some(&ticket) = self.held.first() {
            self.end(ticket, Outcome::NotExecuted(NotExecuted::Key(refusal)), None, None);
        }
        self.abandon_session();
    }

    /// Returns why the servers refuse the client's key, unless they have answered since.
    pub const fn key_refusal(&self) -> Option<KeyRefusal> {
        self.refusal
    }

    /// Holds new operations until [`end_key_change`](Self::end_key_change), because a session belongs
    /// to one key. Returns whether no operation is in flight any more.
    pub const fn begin_key_change(&mut self) -> bool {
        self.is_changing_key = true;
        self.in_flight == 0
    }

    /// Continues under another key. Unless that key owns the same session, the session ends, and
    /// operations that are still in flight end as [`Outcome::Unknown`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        (self.is_changing_key, self.refusal) = (false, None);
        if !owns_session {
            self.abandon_session();
        }
    }

    /// Gives up the session and everything in flight, except admin requests.
    fn abandon_session(&mut self) {
        let mut tickets: Vec<Ticket> = self.timers.iter().map(|(_, ticket)| *ticket).collect();
        tickets.sort_unstable();
        for ticket in tickets {
            let role = self.operations.find(ticket).map(|operation| operation.role);
            if !matches!(role, None | Some(Role::Held | Role::Admin { .. })) {
                self.end(ticket, Outcome::Unknown, None, None);
            }
        }
        if let Some(client) = self.session() {
            self.lose_session(client);
        }
    }

    /// Returns the id of the cluster, or 0 while it is not known.
    pub const fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Returns whether operations are held because the cluster is not known.
    pub fn waits_for_cluster(&self) -> bool {
        let is_waiting = !self.held.is_empty() || self.upkeep.renewal.is_some();
        self.config.sessions && self.config.needs_cluster && self.cluster == 0 && is_waiting
    }

    /// Returns the highest membership epoch in any answer. See
    /// [`Extensions::epoch`](crate::wire::Extensions::epoch).
    pub const fn newest_epoch(&self) -> Option<NewestEpoch> {
        self.newest
    }

    /// Returns since when the client has been waiting for any answer, or `None` if it waits for
    /// none. Admin requests do not count.
    pub fn silent_since(&self) -> Option<Instant> {
        self.awaits_answers().then_some(self.heard)
    }

    /// Processes a UDP payload from `from`. No input causes a panic.
    pub fn handle_datagram(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.counters.packets_received += 1;
        let parsed = Packet::new_checked(packet).and_then(|packet| Ok((Header::parse(&packet)?, packet.payload())));
        let (header, payload) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return self.reject(error.into()),
        };
        match header.kind {
            MessageType::Response => self.handle_response(now, from, &header, payload),
            MessageType::Drop => self.handle_drop(now, &header),
            MessageType::Ack => self.handle_ack(from, &header),
            MessageType::Event => self.handle_event(now, from, &header, payload),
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
        // This loop ends, because each operation is removed or gets a timer after `now`.
        while let Some(&(at, ticket)) = self.timers.first()
            && at <= now
        {
            self.handle_timer(now, ticket);
        }
        self.keep_up(now);
        self.check_contact(now);
    }

    /// Returns the next action for the caller; see the [contract](Self#contract).
    pub fn poll_output(&mut self, now: Instant) -> ClientOutput {
        if self.transmits.is_empty() && !self.held.is_empty() {
            self.send_held(now);
        }
        if self.upkeep.renewal.is_some() {
            self.pursue_renewal(now);
        }
        if self.upkeep.owes_acknowledgement() {
            self.keep_up(now);
        }
        if let Some((target, packet)) = self.transmits.pop_front() {
            self.counters.packets_sent += 1;
            return ClientOutput::Transmit { target, packet };
        }
        if let Some(completion) = self.completions.pop_front() {
            return ClientOutput::Done(completion);
        }
        let (at, why) = self.next_timeout();
        ClientOutput::Timeout(at, why)
    }

    /// Returns the number of operations and admin requests that have not completed.
    pub fn outstanding(&self) -> usize {
        let opening = usize::from(matches!(self.current, Current::Opening(_)));
        self.operations.len() - opening - usize::from(self.upkeep.in_flight.is_some())
    }

    /// Returns how many of the outstanding operations have not been sent.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns the id of the open session, or `None` without one.
    pub const fn session(&self) -> Option<u64> {
        match self.current {
            Current::Open(client) => Some(client),
            Current::Closed | Current::Opening(_) => None,
        }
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
}
