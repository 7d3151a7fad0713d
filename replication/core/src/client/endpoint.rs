//! A client endpoint that follows the members of its group, without I/O.
//!
//! [`r2p2::client::Client`] can talk to servers, but does not know which ones there are. This
//! module adds a [`Directory`] of the nodes and a [`Search`] for newer members. Replies contain the
//! epoch of the membership (docs/internals/protocol/sessions.md). When a client receives a newer
//! epoch than that of its directory, it asks for the members, first of all the node that answered.
//! A client that receives no reply for a while asks all nodes that it has ever known.
//!
//! So every node can be replaced, one after the other or while no client is active, as long as one
//! node that the client knows is still there.

use bytes::Bytes;
use r2p2::client::{
    Class, Client, ClientConfig, ClientCounters, ClientOutput, Completion, Delivery, Event,
    KeyRefusal, NewestEntry, Outcome, Probing, SubmitError, Target, Ticket,
};
use r2p2::{Address, Instant};

use super::call_error::CallError;
use super::directory::{Directory, Receivers};
use super::last_error::{LastError, Observations};
use super::search::{Search, SearchCounters};
use crate::admin::Query;
use crate::id::{ClusterId, GroupId, NodeId};
use crate::position::Position;

/// A client endpoint that follows the members of its group. Use it like [`r2p2::client::Client`].
#[derive(Debug)]
pub struct Endpoint {
    core: Client,
    directory: Directory,
    search: Search,
    seen: Observations,
    /// Whether the latest output was a completion, and no request for the membership is in flight.
    /// `poll_output` then returns further completions on a fast path.
    is_completing: bool,
}

/// The information with which a client first contacts the nodes of its replication group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contacts {
    /// The group. A client with sessions ignores nodes of any other group.
    pub group_id: GroupId,
    /// Epoch (version number) of the membership to which the other fields belong. 0 if they may be
    /// incomplete: the client then asks for the members as soon as it receives a reply.
    pub epoch: u64,
    /// Nodes with their addresses for requests to a single node. One running node is sufficient.
    pub nodes: Vec<(NodeId, Address)>,
    /// Destinations of requests that are meant for all nodes.
    pub group: Receivers,
    /// Whether `group` is the address of a gateway or router, which does not change with the
    /// members.
    pub group_stays: bool,
}

/// An instruction of [`Endpoint::poll_output`] to the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EndpointOutput {
    /// Send a packet.
    Transmit {
        /// Receiver of the packet.
        to: Recipient,
        /// The UDP payload.
        packet: Bytes,
    },
    /// An operation has ended.
    Done(Completion),
    /// There is nothing more to do now. Call `handle_timeout` at this time at the latest. The text
    /// names the reason.
    Timeout(Instant, &'static str),
}

/// Receiver of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipient {
    /// The whole replica group: the packet goes to all [addresses](Receivers::addresses) that
    /// [`Endpoint::group`] has at this time.
    Group,
    /// The packet goes only to the node at this address.
    Address(Address),
}

impl Endpoint {
    /// Creates a client for a replica group. `contacts` lists current or former nodes of that
    /// group; the nodes in `config` are ignored.
    ///
    /// If `config` disables sessions, the servers may be another implementation of the protocol.
    /// The client then never queries the membership, and keeps using the nodes in `contacts`.
    pub fn new(config: ClientConfig, contacts: Contacts, seed: u64) -> Self {
        let Contacts {
            group_id,
            epoch,
            nodes,
            group,
            group_stays,
        } = contacts;
        let directory = Directory::new(epoch, nodes, group, group_stays);
        // A gateway must see all requests, so direct reads are disabled behind one.
        let direct_reads = config.direct_reads && !group_stays;
        // Its credits count requests, which must therefore be single operations.
        let bundle_max = if group_stays { 1 } else { config.bundle_max };
        let delivery = match directory.group() {
            Receivers::Multicast(_) => Delivery::Multicast,
            Receivers::Unicast(_) if group_stays => Delivery::Forwarder,
            Receivers::Unicast(_) => Delivery::List,
        };
        let probing = config.sessions.then(|| Probing {
            request: Query::Members.encode(),
            delivery,
        });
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
            seen: Observations::default(),
            is_completing: false,
        }
    }

    /// Accepts an operation, and returns the ticket that identifies its completion. See
    /// [`Client::submit`].
    ///
    /// # Errors
    /// See [`Client::submit`].
    pub fn submit(
        &mut self,
        now: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit(now, class, body)
    }

    /// Accepts an operation whose timeout counts from the earlier time `since`. See
    /// [`Client::submit_since`].
    ///
    /// # Errors
    /// See [`Client::submit`].
    pub fn submit_since(
        &mut self,
        now: Instant,
        since: Instant,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit_since(now, since, class, body)
    }

    /// Sends an admin request, such as a status request, to the node at `node` alone. See
    /// [`Client::submit_admin`].
    ///
    /// # Errors
    /// See [`Client::submit_admin`].
    pub fn submit_admin(
        &mut self,
        now: Instant,
        node: Address,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        self.core.submit_admin(now, node, body)
    }

    /// Sets the minimum time before later admin requests are retransmitted.
    pub fn set_admin_wait(&mut self, wait: std::time::Duration) {
        self.core.set_admin_wait(wait);
    }

    /// Replaces the configured node addresses by the result of a new DNS lookup. The client asks
    /// these addresses for the members when no node replies.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        if self.directory.set_seeds(seeds) {
            self.search.resume();
        }
    }

    /// The addresses that the configuration or a name server states for the nodes.
    pub fn seeds(&self) -> &[Address] {
        self.directory.seeds()
    }

    /// Returns `name:port` for each member that has a host name. The driver resolves these names,
    /// and passes the addresses to [`Self::set_seeds`].
    pub fn member_names(&self) -> &[String] {
        self.directory.names()
    }

    /// Handles a new address of the gateway or router, if the client uses one.
    pub fn set_frontend(&mut self, frontend: Address) {
        self.directory.set_frontend(frontend);
    }

    /// Gives up an operation, and returns whether it was outstanding. See [`Client::cancel`].
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> bool {
        self.core.cancel(now, ticket)
    }

    /// Takes the next event, such as a message from the service. See [`Client::poll_event`].
    pub fn poll_event(&mut self) -> Option<Event> {
        self.core.poll_event()
    }

    /// Returns whether `poll_event` has an event to return. See [`Client::has_event`].
    pub fn has_event(&self) -> bool {
        self.core.has_event()
    }

    /// Ends the client's session, if there is one. See [`Client::close`].
    pub fn close(&mut self, now: Instant) {
        self.core.close(now);
    }

    /// Ends the client's session, and lets the service see it as expired instead of closed. See
    /// [`Client::abandon`].
    pub fn abandon(&mut self, now: Instant) {
        self.core.abandon(now);
    }

    /// Keeps the session alive now, and opens one if there is none. See [`Client::renew`].
    pub fn renew(&mut self, now: Instant) {
        self.core.renew(now);
    }

    /// Returns the time until which the session certainly exists, if that is known. See
    /// [`Client::session_until`].
    pub fn session_until(&self) -> Option<Instant> {
        self.core.session_until()
    }

    /// Why the client gets no replies. Call this after an operation has ended without one, or after
    /// [`Event::ContactLost`].
    pub fn last_error(&self, now: Instant) -> LastError {
        self.core
            .key_refusal()
            .map_or_else(|| self.seen.last_error(now), LastError::Key)
    }

    /// Converts the outcome of one of this client's operations to the result that applications get.
    ///
    /// # Errors
    /// The operation has ended without a reply.
    #[inline]
    pub fn result(&self, now: Instant, outcome: Outcome) -> Result<Bytes, CallError> {
        match outcome {
            Outcome::Ok(reply) => Ok(reply),
            failure => CallError::check(failure, self.core.config().timeout, self.last_error(now)),
        }
    }

    /// Returns the position in the log of this client's latest reply.
    pub fn position(&self) -> Position {
        let NewestEntry { cluster, index } = self.core.newest_entry();
        Position::new(ClusterId(cluster), index)
    }

    /// Ends all operations and the session, because the nodes refuse the client's key. See
    /// [`Client::refuse_key`].
    pub fn refuse_key(&mut self, refusal: KeyRefusal) {
        self.core.refuse_key(refusal);
    }

    /// Holds back new operations for a change of the client's key. Returns whether no operation is
    /// in flight any more. See [`Client::begin_key_change`].
    pub fn begin_key_change(&mut self) -> bool {
        self.core.begin_key_change()
    }

    /// Completes a change of the client's authentication key, so that the client continues with the
    /// new key. `owns_session` says whether the new key may use the current session; if not, the
    /// session ends. See [`Client::end_key_change`].
    pub fn end_key_change(&mut self, owns_session: bool) {
        self.core.end_key_change(owns_session);
    }

    /// Processes a UDP payload from `from`. See [`Client::handle_datagram`].
    pub fn handle_datagram(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.handle_waiting_datagram(now, now, from, packet);
    }

    /// Processes a UDP payload that has waited in its socket since it `arrived`. See
    /// [`Client::handle_waiting_datagram`].
    pub fn handle_waiting_datagram(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Address,
        packet: &[u8],
    ) {
        self.seen.note_packet(now);
        self.core
            .handle_waiting_datagram(now, arrived, from, packet);
    }

    /// Returns whether congestion control is holding operations back. See [`Client::is_held_back`].
    pub fn is_held_back(&self) -> bool {
        self.core.is_held_back()
    }

    /// Processes everything that is due at `now`, such as retransmissions. See
    /// [`Client::handle_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        self.core.handle_timeout(now);
    }

    /// Returns the next action for the driver: a packet to send, a completed operation, or the next
    /// timeout. See [`Client::poll_output`].
    #[inline]
    pub fn poll_output(&mut self, now: Instant) -> EndpointOutput {
        match self
            .is_completing
            .then(|| self.core.poll_completion())
            .flatten()
        {
            Some(completion) => EndpointOutput::Done(completion),
            None => self.advance(now),
        }
    }

    /// Runs the membership discovery and the R2P2 client until there is an output.
    fn advance(&mut self, now: Instant) -> EndpointOutput {
        self.is_completing = false;
        loop {
            // A new membership changes the receivers of operations, so the search runs before the
            // client core sends.
            let due = self.search.advance(now, &mut self.core, &self.directory);
            match self.core.poll_output(now) {
                ClientOutput::Transmit {
                    target: Target::Group,
                    packet,
                } => {
                    return EndpointOutput::Transmit {
                        to: Recipient::Group,
                        packet,
                    };
                }
                ClientOutput::Transmit {
                    target: Target::Address(address),
                    packet,
                } => {
                    return EndpointOutput::Transmit {
                        to: Recipient::Address(address),
                        packet,
                    };
                }
                ClientOutput::Done(completion) if self.search.owns(completion.ticket) => {
                    let Self {
                        core,
                        directory,
                        search,
                        seen,
                        ..
                    } = self;
                    search.handle_completion(now, &completion, core, directory, seen);
                }
                ClientOutput::Done(completion) => {
                    self.is_completing = self.search.outstanding() == 0;
                    return EndpointOutput::Done(completion);
                }
                ClientOutput::Timeout(at, why) => {
                    let (at, why) = due
                        .filter(|due| *due < at)
                        .map_or((at, why), |due| (due, "search for the members"));
                    return EndpointOutput::Timeout(at, why);
                }
            }
        }
    }

    /// The group for which this client is configured.
    pub fn group_id(&self) -> GroupId {
        self.search.group()
    }

    /// Destinations of requests for all nodes, as far as this client knows.
    pub fn group(&self) -> &Receivers {
        self.directory.group()
    }

    /// The nodes with their addresses for requests to a single node, as far as this client knows.
    pub fn nodes(&self) -> &[(NodeId, Address)] {
        self.directory.nodes()
    }

    /// Epoch of the membership that this client uses. It is that of the initial contacts, possibly
    /// 0, until the client learns a newer one.
    pub fn epoch(&self) -> u64 {
        self.directory.epoch()
    }

    /// Number of operations that have not ended.
    pub fn outstanding(&self) -> usize {
        self.core.outstanding() - self.search.outstanding()
    }

    /// Checks the invariants of the endpoint and of the R2P2 client inside it, for tests and
    /// simulations. For example, the client must send to exactly the known members.
    ///
    /// # Errors
    /// A description of the first invariant that does not hold, which is a bug in the client.
    pub fn check(&self) -> Result<(), String> {
        let nodes = &self.core.config().nodes;
        invariant!(
            *nodes == self.directory.addresses(),
            "the core sends to {nodes:?}, not to the members"
        );
        let unknown = nodes.iter().find(|node| !self.directory.knows(**node));
        invariant!(
            unknown.is_none(),
            "the search would not ask the member at {unknown:?}"
        );
        invariant!(
            self.search.outstanding() <= self.core.outstanding(),
            "the search awaits an ended question"
        );
        self.core.check()
    }

    /// Returns the underlying R2P2 client state machine, for inspection.
    pub fn core(&self) -> &Client {
        &self.core
    }

    /// Returns the counters of the underlying R2P2 client. They include the endpoint's own requests
    /// for the membership.
    pub fn counters(&self) -> &ClientCounters {
        self.core.counters()
    }

    /// Counters of the queries with which this client finds the current members of the group.
    pub fn search_counters(&self) -> &SearchCounters {
        self.search.counters()
    }
}
