//! Adds membership discovery to [`r2p2::client::Client`].
//!
//! Each reply carries the membership epoch, which counts membership changes. If the epoch is newer
//! than the client's [`Directory`] of nodes, or if replies stop, the [`Search`] asks the nodes for
//! the current members. A client can therefore outlive all of its original nodes, as long as some
//! node that it knows is always up.

use bytes::Bytes;
use r2p2::client::{
    Class, Client, ClientConfig, ClientCounters, ClientOutput, Completion, Delivery, KeyRefusal,
    NewestEntry, Notification, Outcome, Probing, SubmitError, Target, Ticket, Waiting,
};
use r2p2::{Address, Instant};

use super::call_error::CallError;
use super::directory::{Directory, Receivers};
use super::last_error::{LastError, Observations};
use super::search::{Search, SearchCounters};
use crate::admin::Query;
use crate::id::{ClusterId, GroupId, NodeId};
use crate::position::Position;

/// An [`r2p2::client::Client`] that tracks the members of its group.
#[derive(Debug)]
pub struct Endpoint {
    core: Client,
    directory: Directory,
    search: Search,
    observations: Observations,
    /// The last output was a completion and no query is in flight, so `poll_output` can skip
    /// discovery.
    is_completing: bool,
    last_arrival: Instant,
}

/// The information a client needs to bootstrap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contacts {
    /// The group to connect to. Clients with sessions ignore nodes of other groups.
    pub group_id: GroupId,
    /// The membership epoch that these contacts reflect. Use 0 if they may be incomplete, and the
    /// client will query the members after its first reply.
    pub epoch: u64,
    /// Nodes and their unicast request addresses. One live node is enough.
    pub nodes: Vec<(NodeId, Address)>,
    /// Where to send requests meant for all nodes.
    pub group: Receivers,
    /// Whether `group` is a gateway or router, and so independent of the membership.
    pub has_frontend: bool,
}

/// An action returned by [`Endpoint::poll_output`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EndpointOutput {
    /// Send a packet.
    Transmit {
        /// The destination.
        to: Recipient,
        /// The UDP payload.
        packet: Bytes,
    },
    /// An operation has completed.
    Done(Completion),
    /// Nothing left to do; call `handle_timeout` by this deadline. The string says what it is for.
    Timeout(Instant, &'static str),
}

/// The destination of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipient {
    /// All current [addresses](Receivers::addresses) of [`Endpoint::group`].
    Group,
    /// A single node.
    Address(Address),
}

impl Endpoint {
    /// Creates a client from `contacts`, which may be stale. The nodes in `config` are ignored.
    ///
    /// Without sessions, the servers may be another R2P2 implementation, so the client sticks to
    /// `contacts` and never queries the membership.
    pub fn new(config: ClientConfig, contacts: Contacts, seed: u64) -> Self {
        let Contacts {
            group_id,
            epoch,
            nodes,
            group,
            has_frontend,
        } = contacts;
        let directory = Directory::new(epoch, nodes, group, has_frontend);

        // A gateway must see every request, and its credits assume one operation per request.
        let direct_reads = config.direct_reads && !has_frontend;
        let bundle_max = if has_frontend { 1 } else { config.bundle_max };
        let delivery = match directory.group() {
            Receivers::Multicast(_) => Delivery::Multicast,
            Receivers::Unicast(_) if has_frontend => Delivery::Forwarder,
            Receivers::Unicast(_) => Delivery::List,
        };
        let probing = if config.sessions {
            Some(Probing {
                request: Query::Members.encode(),
                delivery,
            })
        } else {
            None
        };
        let config = ClientConfig {
            nodes: directory.addresses(),
            probing,
            direct_reads,
            bundle_max,
            ..config
        };

        let core = Client::new(config, seed);
        let search = Search::new(group_id, core.config());
        Self {
            core,
            directory,
            search,
            observations: Observations::default(),
            is_completing: false,
            last_arrival: Instant::ZERO,
        }
    }

    /// Submits an operation.
    ///
    /// See [`Client::submit`].
    pub fn submit(
        &mut self,
        now: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit(now, class, body)
    }

    /// Submits an ordered write.
    ///
    /// See [`Client::submit_ordered`].
    pub fn submit_ordered(&mut self, now: Instant, body: Bytes) -> Result<Ticket, SubmitError> {
        self.core.submit_ordered(now, body)
    }

    /// Submits a read that waits for news.
    ///
    /// See [`Client::submit_waiting`].
    pub fn submit_waiting(
        &mut self,
        now: Instant,
        body: Bytes,
        waiting: Waiting,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit_waiting(now, body, waiting)
    }

    /// Sends an admin request to one node.
    ///
    /// See [`Client::submit_admin`].
    pub fn submit_admin(
        &mut self,
        now: Instant,
        node: Address,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit_admin(now, node, body)
    }

    /// Sets the minimum retransmission delay for subsequent admin requests.
    pub fn set_admin_wait(&mut self, wait: std::time::Duration) {
        self.core.set_admin_wait(wait);
    }

    /// See [`Client::set_timeout`].
    #[doc(hidden)]
    pub fn set_timeout(&mut self, timeout: std::time::Duration) {
        self.core.set_timeout(timeout);
    }

    /// Replaces the seed addresses after a DNS lookup.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        if self.directory.set_seeds(seeds) {
            self.search.reset_backoff();
        }
    }

    /// The node addresses from the configuration or DNS.
    pub fn seeds(&self) -> &[Address] {
        self.directory.seeds()
    }

    /// `name:port` of each named member, for the driver to resolve and pass to [`Self::set_seeds`].
    pub fn member_names(&self) -> &[String] {
        self.directory.names()
    }

    /// Updates the address of the gateway or router, if there is one.
    pub fn set_frontend(&mut self, frontend: Address) {
        self.directory.set_frontend(frontend);
    }

    /// See [`Client::cancel`].
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        self.core.cancel(now, ticket)
    }

    /// See [`Client::detach`].
    pub fn detach(&mut self, seed: u64) -> Ticket {
        self.is_completing = false;
        self.core.detach(seed)
    }

    /// See [`Client::poll_event`].
    pub fn poll_event(&mut self) -> Option<Notification> {
        self.core.poll_event()
    }

    /// See [`Client::set_listening`].
    pub fn set_listening(&mut self, is_listening: bool) -> bool {
        self.core.set_listening(is_listening)
    }

    /// See [`Client::has_event`].
    pub fn has_event(&self) -> bool {
        self.core.has_event()
    }

    /// See [`Client::close`].
    pub fn close(&mut self, now: Instant) {
        self.core.close(now);
    }

    /// See [`Client::abandon`].
    pub fn abandon(&mut self, now: Instant) {
        self.core.abandon(now);
    }

    /// See [`Client::renew`].
    pub fn renew(&mut self, now: Instant) {
        self.core.renew(now);
    }

    /// See [`Client::session_until`].
    pub fn session_until(&self) -> Option<Instant> {
        self.core.session_until()
    }

    /// Diagnoses an operation that got no reply, or a [`Notification::ContactLost`].
    pub fn last_error(&self, now: Instant) -> LastError {
        match self.core.key_refusal() {
            Some(refusal) => LastError::Key(refusal),
            None => self.observations.last_error(now),
        }
    }

    /// Converts an operation's outcome to the result that applications see.
    #[inline]
    pub fn result(&self, now: Instant, outcome: Outcome) -> Result<Bytes, CallError> {
        match outcome {
            Outcome::Ok(reply) => Ok(reply),
            failure => {
                CallError::check_outcome(failure, self.core.config().timeout, self.last_error(now))
            }
        }
    }

    /// The log position of the latest reply.
    pub fn position(&self) -> Position {
        let NewestEntry { cluster, index } = self.core.newest_entry();
        Position::new(ClusterId(cluster), index)
    }

    /// See [`Client::refuse_key`].
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        self.core.refuse_key(refusal);
    }

    /// See [`Client::begin_key_change`].
    pub fn begin_key_change(&mut self) -> bool {
        self.core.begin_key_change()
    }

    /// See [`Client::end_key_change`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        self.core.end_key_change(owns_session);
    }

    /// See [`Client::handle_datagram`].
    pub fn handle_datagram(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.handle_waiting_datagram(now, now, from, packet);
    }

    /// See [`Client::handle_waiting_datagram`].
    pub fn handle_waiting_datagram(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Address,
        packet: &[u8],
    ) {
        self.observations.record_packet(now);
        self.last_arrival = arrived;
        self.core
            .handle_waiting_datagram(now, arrived, from, packet);
    }

    /// When the latest datagram reached the socket.
    pub const fn last_arrival(&self) -> Instant {
        self.last_arrival
    }

    /// See [`Client::is_held_back`].
    pub fn is_held_back(&self) -> bool {
        self.core.is_held_back()
    }

    /// See [`Client::handle_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        self.core.handle_timeout(now);
    }

    /// Returns the driver's next action.
    ///
    /// See [`Client::poll_output`].
    #[inline]
    pub fn poll_output(&mut self, now: Instant) -> EndpointOutput {
        if self.is_completing
            && let Some(completion) = self.core.poll_completion()
        {
            return EndpointOutput::Done(completion);
        }
        self.poll_with_discovery(now)
    }

    /// The slow path of [`Self::poll_output`].
    ///
    /// Runs membership discovery, and hides the completions of its queries from the driver.
    fn poll_with_discovery(&mut self, now: Instant) -> EndpointOutput {
        self.is_completing = false;
        loop {
            // Search first, because a new membership changes where operations are sent.
            let search_deadline = self.search.advance(now, &mut self.core, &self.directory);
            match self.core.poll_output(now) {
                ClientOutput::Transmit { target, packet } => {
                    let to = match target {
                        Target::Group => Recipient::Group,
                        Target::Address(address) => Recipient::Address(address),
                    };
                    return EndpointOutput::Transmit { to, packet };
                }
                ClientOutput::Done(completion) if self.search.is_own_query(completion.ticket) => {
                    self.search.handle_completion(
                        now,
                        &completion,
                        &mut self.core,
                        &mut self.directory,
                        &mut self.observations,
                    );
                }
                ClientOutput::Done(completion) => {
                    self.is_completing = self.search.outstanding() == 0;
                    return EndpointOutput::Done(completion);
                }
                ClientOutput::Timeout(client_deadline, reason) => {
                    if let Some(deadline) = search_deadline
                        && deadline < client_deadline
                    {
                        return EndpointOutput::Timeout(deadline, "search for the members");
                    }
                    return EndpointOutput::Timeout(client_deadline, reason);
                }
            }
        }
    }

    /// The configured group id.
    pub fn group_id(&self) -> GroupId {
        self.search.group()
    }

    /// Where requests for all nodes are currently sent.
    pub fn group(&self) -> &Receivers {
        self.directory.group()
    }

    /// The known nodes and their unicast request addresses.
    pub fn nodes(&self) -> &[(NodeId, Address)] {
        self.directory.nodes()
    }

    /// Epoch of the membership in use, initially [`Contacts::epoch`].
    pub fn epoch(&self) -> u64 {
        self.directory.epoch()
    }

    /// Number of pending operations.
    pub fn outstanding(&self) -> usize {
        self.core.outstanding() - self.search.outstanding()
    }

    /// Returns the first violated invariant, if any.
    pub fn check(&self) -> Result<(), String> {
        let nodes = &self.core.config().nodes;
        invariant!(
            *nodes == self.directory.addresses(),
            "the core sends to {nodes:?}, not to the members"
        );
        let unknown = nodes.iter().find(|node| !self.directory.is_known(**node));
        invariant!(
            unknown.is_none(),
            "the search would not ask the member at {unknown:?}"
        );
        invariant!(
            self.search.outstanding() <= self.core.outstanding(),
            "the search is waiting for a query that has completed"
        );
        self.core.check()
    }

    /// Whether a request has timed out since the last call, which suggests that addresses or the
    /// network have changed.
    pub fn take_timed_out(&mut self) -> bool {
        self.core.take_timed_out()
    }

    /// The underlying R2P2 client.
    pub fn core(&self) -> &Client {
        &self.core
    }

    /// The R2P2 client's counters, which include membership queries.
    pub fn counters(&self) -> &ClientCounters {
        self.core.counters()
    }

    /// Counters for membership discovery.
    pub fn search_counters(&self) -> &SearchCounters {
        self.search.counters()
    }
}
