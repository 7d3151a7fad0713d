//! A virtual world. It runs the real cores of nodes, appliers and clients in virtual time on an
//! unreliable network. One seed determines everything.
//!
//! [`World`] runs the event loop, and gives access to its parts. To change a part, ask for a
//! handle. It borrows the world for a moment, because a process that acts also sends datagrams,
//! schedules events and is checked. For example, `world.node_mut(2).kill()` kills a node, and
//! `world.network_mut().heal()` ends all partitions.
//!
//! | Subject | To read | To change |
//! |---|---|---|
//! | a node and its machine | [`World::node`], [`Host`] | [`NodeMut`] |
//! | the disk of a node | [`Volume`] | [`DiskMut`] |
//! | the cluster | [`World::leader`], [`Nodes`] | [`ClusterMut`] |
//! | a client | [`World::client`], [`Clients`] | [`ClientMut`] |
//! | an aggregator | [`World::aggregator`] | [`AggregatorMut`] |
//! | the gateway or router | [`World::gateway`], [`World::router`] | [`GatewayMut`] |
//! | the network | [`Transit`], [`Seals`] | [`NetworkMut`] |
//! | clocks | [`World::local_now`] | [`ClocksMut`] |
//! | the record of the run | [`Observer`] | [`World::report`], [`Tally`] |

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
pub use node::disk::{DiskMut, Unmounted};
pub use node::exits::ExitDetectionConfig;
pub use node::handle::NodeMut;
pub use node::host::{Host, HostSettings, Packets};
pub use node::hosts::Nodes;
pub use node::starter::Launch;
pub use program::{Program, SERVICE_NAME};
pub use r2p2_seal::Rotation;
pub use record::observer::{Faults, Observer};
pub use record::tally::{CounterTotals, Tally};
pub use role::aggregator::AggregatorMut;
pub use role::gateway::GatewayMut;
pub use storage::disk::DiskConfig;
pub use storage::drive::{DataCopy, Restoration, StorageConfig, StoreDamage};
pub(crate) use storage::small_disk::SMALL_DISK;
pub use storage::small_disk::Squeeze;
pub use storage::snapshot_store::Step;
pub use storage::volume::{DiskTrap, Volume};
pub use time::clock::ClockConfig;

use context::Context;
use datagram::Datagram;
use fabric::path::Fabric;
use node::process::Process;
use record::tally;
use role::forwarder::Forwarder;
use role::host::RoleHost;
use time::event_queue::ScheduledEvent;

use crate::checkers::{Checkers, Violation};
use crate::flight::Party;
use crate::recording::Recording;

/// A virtual world. Nodes have the ids of their hosts, from 1; clients are numbered from 0.
pub struct World {
    nodes: Nodes,
    clients: Clients,
    aggregators: Vec<RoleHost<Aggregator>>,
    gateway: RoleHost<Forwarder>,
    fabric: Fabric,
    cx: Context,
}

impl World {
    /// Creates a world in which all nodes have just started and there is no leader.
    pub fn new<M: StateMachine>(
        config: WorldConfig,
        make_service: impl Fn() -> M + 'static,
    ) -> Self {
        Self::with_programs(config, vec![Program::new(make_service)])
    }

    /// Creates a world like [`World::new`] with several programs, from the oldest to the newest.
    /// All hosts begin with the first; see [`HostSettings::program`].
    ///
    /// # Panics
    /// If there is no program.
    pub fn with_programs(config: WorldConfig, programs: Vec<Program>) -> Self {
        assert!(!programs.is_empty(), "a world needs a program");
        if config.checks {
            r2p2::verify::switch_on();
        }

        let mut config = config.completed();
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

    /// Starts the processes with which a world begins.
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
        (0..clients).for_each(|number| {
            self.fabric
                .start_protectors(Party::Client(number), None, self.cx.date())
        });

        if !waits_for_init {
            self.cx.lineage.permit();
            for id in 1..=nodes {
                self.nodes[id].write(
                    Write::Store(self.cx.config.first_identity(id)),
                    &self.cx.config,
                );
            }
        }
        (1..=nodes).for_each(|id| self.node_mut(id).start_with(launch));
        (0..clients).for_each(|number| self.client_mut(number).drive());
    }

    /// Returns the configuration, including the derived settings.
    pub fn config(&self) -> &WorldConfig {
        &self.cx.config
    }

    /// Returns the programs that hosts can run.
    pub fn programs(&self) -> &[Program] {
        &self.cx.programs
    }

    // The event loop.

    /// Runs until `done` returns true, or until `limit` of virtual time has passed. Returns whether
    /// it is done.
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

    /// Runs for a given time.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until a leader has committed the first settings and an entry of its term. Every running
    /// node that is not paused must have applied them too. Returns the leader.
    pub fn elect(&mut self) -> u16 {
        let elected = self.run_until(Duration::from_secs(10), |world| {
            let Some(leader) = world.nodes.leading_node() else {
                return false;
            };
            let commit = leader.consensus().commit();
            let mut active = world
                .nodes
                .iter()
                .filter(|host| !host.is_paused())
                .filter_map(Host::node);
            leader.consensus().commit_is_current()
                && leader.cluster().is_complete()
                && active.all(|node| node.applied() >= commit)
        });
        assert!(elected, "no leader was elected within 10 s of virtual time");
        self.leader().expect("a leader was just elected")
    }

    /// Runs until a client may send again after its congestion control has paused it because of an
    /// overload or an outage.
    ///
    /// # Panics
    /// If the pause is longer than 2 s.
    pub fn await_pause(&mut self, client: usize) {
        let left = self
            .client(client)
            .core()
            .paused_until()
            .since(self.local_now(Party::Client(client)));
        assert!(
            left <= Duration::from_secs(2),
            "client {client} pauses for {left:?}"
        );
        if !left.is_zero() {
            // The clock of the client may be slow.
            self.run_for(left + left / 4);
        }
    }

    /// Handles the next event, unless it is after `end`; in that case the time advances to `end`.
    /// Returns whether it handled an event.
    ///
    /// A world that collects violations stops after the first one.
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
            ScheduledEvent::Stored {
                id,
                process,
                notice,
            } => self.node_mut(id).end_storage_work(process, notice),
            ScheduledEvent::Start { id } => self.node_mut(id).wake_starter(),
            ScheduledEvent::Applied { id } => self.node_mut(id).report_applied(),
        }
        self.cx.exchanges.end();
        true
    }

    /// Hands a datagram to the host of its receiver.
    fn deliver(&mut self, datagram: Datagram) {
        // A node records the delivery when it reads the datagram from its socket.
        if !matches!(datagram.to, Party::Node(_)) {
            self.fabric.record_delivery(&datagram, true, &mut self.cx);
        }
        match datagram.to {
            Party::Node(id) => self.node_mut(id).receive(datagram),
            Party::Client(number) => self.client_mut(number).receive(datagram),
            // The aggregators' address also exists in a world without any.
            Party::Aggregator(number) if number >= self.cx.config.aggregators => {}
            Party::Aggregator(number) => self.aggregator_mut(number).receive(datagram),
            Party::Gateway => self.gateway_mut().receive(datagram),
            Party::Raw => self.fabric.outside_mut().receive(
                datagram.from,
                datagram.address,
                datagram.wire().clone(),
            ),
        }
    }

    /// Handles the scheduled wake-up event `number` of a party's timer.
    fn wake_if_due(&mut self, party: Party, number: u64) {
        if !self.clocks_mut().ring(party, number) {
            return;
        }
        match party {
            Party::Node(id) => self.node_mut(id).wake(),
            Party::Client(number) => self.client_mut(number).call(Endpoint::handle_timeout),
            Party::Aggregator(number) => self.aggregator_mut(number).wake(),
            Party::Gateway => self.gateway_mut().wake(),
            Party::Raw => {}
        }
    }

    // Time.

    /// Returns the virtual time.
    pub fn now(&self) -> Instant {
        self.cx.now()
    }

    /// Returns the local time of a party, or the world's time if the party has no clock.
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

    /// Returns the true time of day.
    pub fn true_time_of_day(&self) -> UnixTime {
        self.cx.true_time_of_day()
    }

    /// Returns the arrival time of the last datagram, or notification of a process exit, that is in
    /// flight now.
    pub fn last_arrival(&self) -> Instant {
        self.cx.event_queue.last_arrival()
    }

    /// Returns a handle for the clocks of all processes.
    pub fn clocks_mut(&mut self) -> ClocksMut<'_> {
        ClocksMut::new(
            &mut self.nodes,
            &mut self.clients,
            &mut self.aggregators,
            &mut self.gateway,
            &mut self.cx,
        )
    }

    // Nodes.

    /// Returns the number of hosts, with or without a node.
    pub fn hosts(&self) -> u16 {
        self.cx.config.hosts()
    }

    /// Returns the host of a node.
    pub fn host(&self, id: u16) -> &Host {
        &self.nodes[id]
    }

    /// Returns the host of a node, to change its settings.
    pub fn host_mut(&mut self, id: u16) -> &mut Host {
        &mut self.nodes[id]
    }

    /// Returns a node's core, if the node runs.
    pub fn node(&self, id: u16) -> Option<&Node> {
        self.nodes[id].node()
    }

    /// Returns a node's applier, if the node runs.
    pub fn applier(&self, id: u16) -> Option<&Applier> {
        self.nodes[id].process().map(Process::applier)
    }

    /// Returns the service of a running node, which must be an `M`.
    #[track_caller]
    pub fn service<M: StateMachine>(&self, id: u16) -> &M {
        self.applier(id)
            .unwrap_or_else(|| panic!("n{id} does not run"))
            .service()
            .downcast()
    }

    /// Returns the ids of all running nodes.
    pub fn running(&self) -> Vec<u16> {
        self.nodes
            .iter()
            .filter(|host| host.node().is_some())
            .map(Host::id)
            .collect()
    }

    /// Returns the leader with the highest term among the nodes that run and are not paused.
    pub fn leader(&self) -> Option<u16> {
        self.nodes.leader()
    }

    /// Returns the hosts of all nodes.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns a handle for the node on a host. The node need not run.
    pub fn node_mut(&mut self, id: u16) -> NodeMut<'_> {
        NodeMut::new(id, &mut self.nodes, &mut self.fabric, &mut self.cx)
    }

    /// Returns a handle for the disk of a node.
    pub fn disk_mut(&mut self, id: u16) -> DiskMut<'_> {
        DiskMut::new(id, &mut self.nodes, &mut self.cx)
    }

    /// Returns a handle for the cluster as a whole.
    pub fn cluster_mut(&mut self) -> ClusterMut<'_> {
        ClusterMut::new(
            &mut self.nodes,
            &mut self.clients,
            &mut self.fabric,
            &mut self.cx,
        )
    }

    // Clients.

    /// Returns a client's endpoint.
    pub fn client(&self, number: usize) -> &Endpoint {
        self.clients.host(number).endpoint()
    }

    /// Returns all clients.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Returns a handle for a client.
    pub fn client_mut(&mut self, number: usize) -> ClientMut<'_> {
        ClientMut::new(number, &mut self.clients, &mut self.fabric, &mut self.cx)
    }

    // The network and its roles.

    /// Returns the network, which counts the datagrams.
    pub fn network(&self) -> &Transit {
        self.fabric.transit()
    }

    /// Returns a handle for the network.
    pub fn network_mut(&mut self) -> NetworkMut<'_> {
        NetworkMut::new(&mut self.fabric, &mut self.cx)
    }

    /// Returns the keys and packet protectors, if the world [encrypts packets](WorldConfig::seals).
    pub fn seals(&self) -> Option<&Seals> {
        self.fabric.seals()
    }

    /// Returns the keys and packet protectors, to replace keys or to make clocks wrong.
    pub fn seals_mut(&mut self) -> Option<&mut Seals> {
        self.fabric.seals_mut()
    }

    /// Returns the core of an aggregator, if it runs.
    pub fn aggregator(&self, number: u16) -> Option<&Aggregator> {
        self.aggregators.get(usize::from(number))?.core()
    }

    /// Returns a handle for the aggregator on one of the [hosts for
    /// them](WorldConfig::aggregators).
    pub fn aggregator_mut(&mut self, number: u16) -> AggregatorMut<'_> {
        AggregatorMut::new(
            number,
            &mut self.aggregators[usize::from(number)],
            &mut self.fabric,
            &mut self.cx,
        )
    }

    /// Returns the gateway's core, if there is a gateway and it runs.
    pub fn gateway(&self) -> Option<&Gateway> {
        self.gateway.core()?.gateway()
    }

    /// Returns the router's core, if there is a router and it runs.
    pub fn router(&self) -> Option<&Router> {
        self.gateway.core()?.router()
    }

    /// Returns a handle for the gateway or router.
    pub fn gateway_mut(&mut self) -> GatewayMut<'_> {
        GatewayMut::new(
            &mut self.gateway,
            &self.nodes,
            &mut self.fabric,
            &mut self.cx,
        )
    }

    // Results.

    /// Returns the record of the run: its faults, its recent events and its first violation.
    pub fn observer(&self) -> &Observer {
        &self.cx.observer
    }

    /// Ends the run with a violation that a checker outside the world has found.
    pub fn report(&mut self, violation: Violation) {
        self.cx.judge(Err(violation));
    }

    /// Takes the recording, if there is one. The world records nothing afterwards.
    pub fn take_recording(&mut self) -> Option<Recording> {
        self.cx.observer.take_recording(self.now())
    }

    /// Returns the checkers of the present cluster.
    pub(crate) fn checkers(&self) -> &Checkers {
        &self.cx.checkers[0]
    }

    /// Returns the world's own counters.
    pub fn tally(&self) -> &Tally {
        &self.cx.tally
    }

    /// Returns the world's own counters, to count an action or a fault.
    pub fn tally_mut(&mut self) -> &mut Tally {
        &mut self.cx.tally
    }

    /// Returns the summed counters of all nodes, appliers, session tables, disks, packet protectors
    /// and clients, and the most useful ones of aggregators. The world's own counters and those of
    /// ended processes are included. Names of client counters start with `client_`.
    pub fn counter_totals(&self) -> CounterTotals {
        let mut totals = self.cx.tally.totals().clone();
        self.nodes
            .iter()
            .filter_map(Host::process)
            .for_each(|process| process.add_counters(&mut totals));
        self.clients
            .iter()
            .for_each(|client| tally::add_client(&mut totals, client.counters()));
        self.nodes
            .iter()
            .for_each(|host| host.volume().add_counters(&mut totals));
        totals.insert(
            "snapshots_interleaved",
            self.checkers().snapshots().interleavings(),
        );

        // The counters of aggregators have their names also in a world without any.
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
