//! Runs the real node, applier and client cores in virtual time, over an unreliable network.
//!
//! [`World`] owns the event loop, and one seed determines everything in it. Its parts are modified
//! through short-lived handles, as in `world.node_mut(2).kill()` or `world.network_mut().heal()`. A
//! handle borrows the world because any action may also send datagrams, schedule events and run
//! checkers.
//!
//! | Subject | Inspect | Modify |
//! |---|---|---|
//! | a node and its machine | [`World::node`], [`Host`] | [`NodeMut`] |
//! | a node's disk | [`Volume`] | [`DiskMut`] |
//! | the cluster | [`World::leader`], [`Nodes`] | [`ClusterMut`] |
//! | a client | [`World::client`], [`Clients`] | [`ClientMut`] |
//! | an aggregator | [`World::aggregator`] | [`AggregatorMut`] |
//! | the gateway or router | [`World::gateway`], [`World::router`] | [`GatewayMut`] |
//! | the network | [`Transit`], [`Seals`] | [`NetworkMut`] |
//! | clocks | [`World::local_now`] | [`ClocksMut`] |
//! | the run's results | [`Observer`] | [`World::report`], [`Tally`] |

mod client;
mod clocks;
mod cluster;
mod config;
mod context;
mod datagram;
mod fabric;
mod lineage;
mod node;
mod program;
mod record;
mod role;
mod storage;
mod time;

use std::fmt;
use std::time::Duration;

use hovercraft_admin::start::Write;
use hovercraft_core::applier::Applier;
use hovercraft_core::client::Endpoint;
use hovercraft_core::{Node, StateMachine, UnixTime};
use hovercraft_multicast::aggregator::Aggregator;
use hovercraft_multicast::gateway::Gateway;
use hovercraft_multicast::router::Router;
use r2p2::Instant;

pub use crate::addresses::{
    addresses, aggregator_address, client_address, gateway_address, peer_address, request_address,
};
pub use crate::event::{DiskFault, Event, EventKind};
pub use client::handle::ClientMut;
pub use client::hosts::Clients;
pub use clocks::ClocksMut;
pub use cluster::ClusterMut;
pub use config::WorldConfig;
pub use fabric::handle::NetworkMut;
pub use fabric::nat::Nat;
pub use fabric::seals::Seals;
pub use fabric::traffic::{Fates, Sent, Traffic};
pub use fabric::transit::Transit;
pub use hovercraft_simulated_disk::Loss;
pub use node::backlog::NodeThread;
pub use node::disk::{DiskMut, Unmounted};
pub use node::exits::ExitDetectionConfig;
pub use node::fatal_writes::FatalWrites;
pub use node::handle::NodeMut;
pub use node::host::{Host, HostSettings, Packets};
pub use node::hosts::Nodes;
pub use node::starter::Launch;
pub use program::{Program, SERVICE_NAME};
pub use r2p2_seal::{Rotation, client_number};
pub use record::observer::{Faults, MissedBound, Observer};
pub use record::tally::{CounterTotals, Tally};
pub use role::aggregator::AggregatorMut;
pub use role::gateway::GatewayMut;
pub(crate) use storage::command_fault::CommandFault;
pub use storage::disk::DiskConfig;
pub use storage::drive::{DamageLimit, DataCopy, Restoration, StorageConfig, StoreDamage};
pub(crate) use storage::small_disk::SMALL_DISK;
pub use storage::small_disk::Squeeze;
pub use storage::snapshot_thread::StorageStep;
pub use storage::volume::{DiskTrap, Volume};
pub use time::clock::ClockConfig;

use context::Context;
use datagram::Datagram;
use fabric::path::Fabric;
use record::tally;
use role::forwarder::Forwarder;
use role::host::RoleHost;
use time::event_queue::ScheduledEvent;

use crate::checkers::{Checkers, Violation};
use crate::flight::Party;
use crate::recording::Recording;

/// A simulated cluster with its clients. Hosts and their nodes are numbered from 1, clients from 0.
pub struct World {
    nodes: Nodes,
    clients: Clients,
    aggregators: Vec<RoleHost<Aggregator>>,
    gateway: RoleHost<Forwarder>,
    fabric: Fabric,
    cx: Context,
}

impl World {
    /// Creates a world whose nodes have just started, with no leader yet.
    pub fn new<M: StateMachine>(
        config: WorldConfig,
        make_service: impl Fn() -> M + 'static,
    ) -> Self {
        Self::with_builds(config, vec![Program::new(make_service)])
    }

    /// Like [`World::new`], with several builds from oldest to newest. All hosts start on the
    /// first; see [`HostSettings::program`].
    ///
    /// # Panics
    /// If `programs` is empty.
    pub fn with_builds(config: WorldConfig, mut programs: Vec<Program>) -> Self {
        if config.previous_release {
            programs = Vec::from_iter(programs.into_iter().map(Program::of_previous_release));
        }
        assert!(!programs.is_empty(), "`programs` must not be empty");
        if config.checks {
            r2p2::verify::switch_on();
        }

        let mut config = config.with_derived_settings();
        let fabric = Fabric::new(&config);
        if let Some(seals) = fabric.seals() {
            config.node.digest_key = seals.secrets().digest_key();
        }

        let mut world = Self {
            nodes: Nodes::new(&config),
            clients: Clients::new(&config),
            aggregators: (0..config.aggregators).map(|_| RoleHost::new()).collect(),
            gateway: RoleHost::new(),
            fabric,
            cx: Context::new(config, programs),
        };
        world.boot();
        world
    }

    /// Starts the initial processes, first storing the nodes' identities unless they wait for
    /// `cluster init`.
    fn boot(&mut self) {
        let WorldConfig {
            nodes,
            clients,
            launch,
            waits_for_init,
            ..
        } = self.cx.config;
        if !self.aggregators.is_empty() {
            self.aggregator_mut(0).start();
        }
        self.gateway_mut().start();
        for number in 0..clients {
            self.fabric
                .start_protectors(Party::Client(number), None, self.cx.wall_time());
        }

        if !waits_for_init {
            self.cx.lineage.permit_founding();
            for id in 1..=nodes {
                let identity = self.cx.config.initial_identity(id);
                self.nodes[id].apply_startup_write(Write::Store(identity), &self.cx.config);
            }
        }

        for id in 1..=nodes {
            self.node_mut(id).start_with(launch);
        }
        for number in 0..clients {
            self.client_mut(number).drive();
        }
    }

    /// The configuration, including derived settings.
    pub fn config(&self) -> &WorldConfig {
        &self.cx.config
    }

    /// The builds that hosts can run.
    pub fn programs(&self) -> &[Program] {
        &self.cx.programs
    }

    /// Runs until `done` holds or `limit` has elapsed, and returns whether it holds.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now() + limit;
        loop {
            if done(self) {
                return true;
            }
            if !self.step(end) {
                return done(self);
            }
        }
    }

    /// Runs for `duration` of virtual time.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until there is a leader, and returns it.
    ///
    /// The leader must have committed the initial settings and an entry from its term, and every
    /// active node must have applied them.
    pub fn elect(&mut self) -> u16 {
        let elected = self.run_until(Duration::from_secs(10), |world| {
            let Some(leader) = world.nodes.leading_node() else {
                return false;
            };
            if !leader.consensus().has_committed_in_term() || !leader.cluster().is_complete() {
                return false;
            }

            let commit = leader.consensus().commit();
            world
                .nodes
                .iter()
                .filter(|host| !host.is_paused())
                .filter_map(Host::node)
                .all(|node| node.applied() >= commit)
        });

        assert!(elected, "no leader was elected within 10 s of virtual time");
        self.leader().expect("a leader was just elected")
    }

    /// Runs until `client` has finished backing off from an overload or outage.
    ///
    /// # Panics
    /// If that would take more than 2 s.
    pub fn wait_for_backoff(&mut self, client: usize) {
        let paused_until = self.client(client).core().paused_until();
        let remaining = paused_until.since(self.local_now(Party::Client(client)));
        assert!(
            remaining <= Duration::from_secs(2),
            "client {client} pauses for {remaining:?}"
        );

        if !remaining.is_zero() {
            // Add a margin, because the client's clock may run slow.
            self.run_for(remaining + remaining / 4);
        }
    }

    /// Handles the next event that is due by `end`. If there is none, advances the time to `end`
    /// and returns `false`.
    ///
    /// Does nothing once a violation has been recorded.
    pub fn step(&mut self, end: Instant) -> bool {
        if self.cx.observer.violation().is_some() {
            return false;
        }
        let Some(event) = self.cx.event_queue.advance(end) else {
            return false;
        };

        match event {
            ScheduledEvent::Arrive(datagram) => self.fabric.arrive(datagram, &mut self.cx),
            ScheduledEvent::Deliver(datagram) => self.deliver(datagram),
            ScheduledEvent::WakeUp { party, number } => self.wake_if_due(party, number),
            ScheduledEvent::Read { node, generation } => self.node_mut(node).end_read(generation),
            ScheduledEvent::ProcessExit {
                to,
                process,
                member,
                boot_id,
            } => {
                self.node_mut(to).handle_exit(process, member, boot_id);
            }
            ScheduledEvent::StorageDone {
                id,
                process,
                notice,
            } => self.node_mut(id).end_storage_work(process, notice),
            ScheduledEvent::Start { id } => self.node_mut(id).wake_startup(),
            ScheduledEvent::Applied { id } => self.node_mut(id).report_applied(),
        }

        self.cx.exchanges.end();
        true
    }

    fn deliver(&mut self, datagram: Datagram) {
        // For nodes, delivery is recorded when they read from the socket.
        if !matches!(datagram.to, Party::Node(_)) {
            let is_listening = true;
            self.fabric
                .record_delivery(&datagram, is_listening, &mut self.cx);
        }

        match datagram.to {
            Party::Node(id) => self.node_mut(id).receive(datagram),
            Party::Client(number) => self.client_mut(number).receive(datagram),
            // The aggregator address exists even if there are no aggregators.
            Party::Aggregator(number) if number >= self.cx.config.aggregators => {}
            Party::Aggregator(number) => self.aggregator_mut(number).receive(datagram),
            Party::Gateway => self.gateway_mut().receive(datagram),
            Party::Raw => self.fabric.outside_mut().receive(
                datagram.source,
                datagram.destination,
                datagram.wire().clone(),
            ),
        }
    }

    /// Handles a timer wake-up, running the party's timeout handler only if its deadline has
    /// passed.
    fn wake_if_due(&mut self, party: Party, wake_up_number: u64) {
        if !self.clocks_mut().handle_wake_up(party, wake_up_number) {
            return;
        }

        match party {
            Party::Node(id) => self.node_mut(id).wake(),
            Party::Client(number) => self
                .client_mut(number)
                .with_endpoint(Endpoint::handle_timeout),
            Party::Aggregator(number) => self.aggregator_mut(number).wake(),
            Party::Gateway => self.gateway_mut().wake(),
            Party::Raw => {}
        }
    }

    /// The current virtual time.
    pub fn now(&self) -> Instant {
        self.cx.now()
    }

    /// The time on a party's clock, or the virtual time if it has none.
    pub fn local_now(&self, party: Party) -> Instant {
        let timer = match party {
            Party::Node(id) => Some(self.nodes[id].timer()),
            Party::Client(number) => Some(self.clients.host(number).timer()),
            Party::Aggregator(number) => self
                .aggregators
                .get(usize::from(number))
                .map(RoleHost::timer),
            Party::Gateway => Some(self.gateway.timer()),
            Party::Raw => None,
        };
        timer.map_or(self.now(), |timer| timer.local(self.now()))
    }

    /// The wall-clock time, without any skew.
    pub fn true_time_of_day(&self) -> UnixTime {
        self.cx.true_time_of_day()
    }

    /// When the last datagram or exit notification now in flight will arrive.
    pub fn last_arrival(&self) -> Instant {
        self.cx.event_queue.last_arrival()
    }

    /// Controls all clocks.
    pub fn clocks_mut(&mut self) -> ClocksMut<'_> {
        ClocksMut::new(
            &mut self.nodes,
            &mut self.clients,
            &mut self.aggregators,
            &mut self.gateway,
            &mut self.cx,
        )
    }

    /// The number of hosts, including those without a node.
    pub fn hosts(&self) -> u16 {
        self.cx.config.hosts()
    }

    /// A node's host.
    pub fn host(&self, id: u16) -> &Host {
        &self.nodes[id]
    }

    /// A node's host, for changing its settings.
    pub fn host_mut(&mut self, id: u16) -> &mut Host {
        &mut self.nodes[id]
    }

    /// A running node's core.
    pub fn node(&self, id: u16) -> Option<&Node> {
        self.nodes[id].node()
    }

    /// A running node's applier.
    pub fn applier(&self, id: u16) -> Option<&Applier> {
        self.nodes[id].applier()
    }

    /// A running node's service, which must be an `M`.
    #[track_caller]
    pub fn service<M: StateMachine>(&self, id: u16) -> &M {
        self.applier(id)
            .unwrap_or_else(|| panic!("n{id} is not running"))
            .service()
            .downcast()
    }

    /// The ids of the running nodes.
    pub fn running(&self) -> Vec<u16> {
        self.nodes
            .iter()
            .filter(|host| host.node().is_some())
            .map(Host::id)
            .collect()
    }

    /// The running, unpaused leader with the highest term.
    pub fn leader(&self) -> Option<u16> {
        self.nodes.leader()
    }

    /// All node hosts.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Controls a node, whether or not it's running.
    pub fn node_mut(&mut self, id: u16) -> NodeMut<'_> {
        NodeMut::new(id, &mut self.nodes, &mut self.fabric, &mut self.cx)
    }

    /// Controls a node's disk.
    pub fn disk_mut(&mut self, id: u16) -> DiskMut<'_> {
        DiskMut::new(id, &mut self.nodes, &mut self.cx)
    }

    /// Controls the cluster as a whole.
    pub fn cluster_mut(&mut self) -> ClusterMut<'_> {
        ClusterMut::new(
            &mut self.nodes,
            &mut self.clients,
            &mut self.fabric,
            &mut self.cx,
        )
    }

    /// A client's endpoint.
    pub fn client(&self, number: usize) -> &Endpoint {
        self.clients.host(number).endpoint()
    }

    /// All clients.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Controls a client.
    pub fn client_mut(&mut self, number: usize) -> ClientMut<'_> {
        ClientMut::new(number, &mut self.clients, &mut self.fabric, &mut self.cx)
    }

    /// The network and its traffic counters.
    pub fn network(&self) -> &Transit {
        self.fabric.transit()
    }

    /// Controls the network.
    pub fn network_mut(&mut self) -> NetworkMut<'_> {
        NetworkMut::new(&mut self.fabric, &mut self.cx)
    }

    /// The keys and packet protectors, if [enabled](WorldConfig::seals).
    pub fn seals(&self) -> Option<&Seals> {
        self.fabric.seals()
    }

    /// Like [`seals`](Self::seals), for rotating keys or skewing clocks.
    pub fn seals_mut(&mut self) -> Option<&mut Seals> {
        self.fabric.seals_mut()
    }

    /// A running aggregator's core.
    pub fn aggregator(&self, number: u16) -> Option<&Aggregator> {
        self.aggregators.get(usize::from(number))?.core()
    }

    /// Controls one of the [aggregators](WorldConfig::aggregators).
    pub fn aggregator_mut(&mut self, number: u16) -> AggregatorMut<'_> {
        AggregatorMut::new(
            number,
            &mut self.aggregators[usize::from(number)],
            &mut self.fabric,
            &mut self.cx,
        )
    }

    /// The gateway's core, if one is running.
    pub fn gateway(&self) -> Option<&Gateway> {
        self.gateway.core()?.gateway()
    }

    /// The router's core, if one is running.
    pub fn router(&self) -> Option<&Router> {
        self.gateway.core()?.router()
    }

    /// Controls the gateway or router.
    pub fn gateway_mut(&mut self) -> GatewayMut<'_> {
        GatewayMut::new(
            &mut self.gateway,
            &self.nodes,
            &mut self.fabric,
            &mut self.cx,
        )
    }

    /// The run's faults, recent events and first violation.
    pub fn observer(&self) -> &Observer {
        &self.cx.observer
    }

    /// Fails the run with a violation found by an external checker.
    pub fn report(&mut self, violation: Violation) {
        self.cx.record_verdict(Err(violation));
    }

    /// Records that the cluster missed a bound on speed or traffic. Unlike a violation, that
    /// doesn't end the run. See docs/internals/simulation.md#two-verdicts.
    pub fn miss_bound(&mut self, what: String) {
        self.cx.observer.record_missed_bound(self.now(), what);
    }

    /// Adds an event to the trace.
    pub(crate) fn record(&mut self, event: EventKind) {
        self.cx.record(event);
    }

    /// Stops recording and returns the recording, if any.
    pub fn take_recording(&mut self) -> Option<Recording> {
        self.cx.observer.take_recording(self.now())
    }

    pub(crate) fn checkers(&self) -> &Checkers {
        &self.cx.checkers[0]
    }

    /// The world's own counters.
    pub fn tally(&self) -> &Tally {
        &self.cx.tally
    }

    /// The world's own counters, for counting an action or fault.
    pub fn tally_mut(&mut self) -> &mut Tally {
        &mut self.cx.tally
    }

    /// Sums the counters of the world and all its components, including processes that have exited.
    ///
    /// Client counters are prefixed with `client_`. Only the most useful aggregator counters are
    /// included.
    pub fn counter_totals(&self) -> CounterTotals {
        let mut totals = self.cx.tally.totals().clone();
        for process in self.nodes.iter().filter_map(Host::process) {
            process.add_counters(&mut totals);
        }
        for client in self.clients.iter() {
            tally::add_client(&mut totals, client.counters());
        }
        for host in self.nodes.iter() {
            host.volume().add_counters(&mut totals);
        }
        totals.insert(
            "snapshots_interleaved",
            self.checkers().snapshots().interleavings(),
        );

        // Register these names even in a world without aggregators or seals.
        tally::add_aggregator(&mut totals, &Default::default());
        tally::add_protector(&mut totals, &Default::default());
        if let Some(seals) = self.seals() {
            seals.add_counters(&mut totals);
        }
        for core in self.aggregators.iter().filter_map(RoleHost::core) {
            tally::add_aggregator(&mut totals, core.totals());
        }
        totals
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<&Node> = self.nodes.iter().filter_map(Host::node).collect();
        f.debug_struct("World")
            .field("now", &self.now())
            .field("nodes", &nodes)
            .finish_non_exhaustive()
    }
}
