//! A virtual world. It runs the real cores of nodes, appliers and clients in virtual time on an
//! unreliable network. One seed determines everything.

mod addresses;
mod aggregators;
mod alarm;
mod archive;
mod clients;
mod clock;
mod config;
mod copies;
mod delays;
mod disk;
mod drive;
mod ends;
mod event;
mod gateway;
mod host;
mod imposter;
mod members;
mod moves;
mod nat;
mod neighbours;
mod network;
mod tally;
mod time;
mod traffic;
mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::Applier;
use hovercraft_core::client::Endpoint;
use hovercraft_core::consensus::Role;
use hovercraft_core::node::StopReason;
use hovercraft_core::service::Machine;
use hovercraft_core::{Class, MemberId, Membership, Node, NodeId, StateMachine};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

pub use crate::event::{DiskFault, Event, EventKind};
pub use addresses::{addresses, aggregator_address, client_address, gateway_address, peer_address, request_address};
pub use clock::ClockConfig;
pub use config::WorldConfig;
pub use disk::DiskConfig;
pub use ends::ExitDetectionConfig;
pub use event::Faults;
pub use nat::Nat;
pub use tally::CounterTotals;
pub use traffic::{Fates, KINDS, Traffic};

use aggregators::AggregatorHost;
use alarm::Alarm;
use archive::Archive;
use clients::ClientHost;
use clock::Clock;
use ends::Failovers;
use gateway::GatewayHost;
use host::Host;
use imposter::Imposter;

use crate::checkers::{Checkers, Violation};
use crate::flight::Party;
use crate::network::Network;
use crate::recording::Recording;
use crate::schedule::Schedule;
use crate::streams::stream;
pub use copies::DataCopy;
pub use host::Packets;
use members::first_membership;
use network::{Datagram, Rule};

/// A virtual world. Nodes have the ids of their hosts, from 1; clients are numbered from 0.
pub struct World {
    config: WorldConfig,
    make_service: Box<dyn Fn(u16) -> Box<dyn Machine>>,
    classify: fn(&[u8]) -> Class,
    now: Instant,
    rng: SmallRng,
    /// Randomness for the detection of process exits.
    ends: SmallRng,
    failovers: Failovers,
    network: Network,
    events: Schedule<ScheduledEvent>,
    /// Number of events handled at the current instant.
    events_now: u64,
    hosts: Vec<Host>,
    clients: Vec<ClientHost>,
    aggregators: Vec<AggregatorHost>,
    gateway: GatewayHost,
    /// Datagrams to addresses outside the world, which tests use as raw clients.
    mailboxes: BTreeMap<Address, Vec<Bytes>>,
    /// Datagrams for another world, with source and destination; see [`World::pass_to`].
    outbound: Option<Vec<(Address, Address, Bytes)>>,
    rules: Vec<(u64, Rule)>,
    blocked: BTreeSet<(Party, Party)>,
    next_rule: u64,
    imposter: Option<Imposter>,
    /// Checkers of the group. Behind a router, each node is a group of its own.
    checkers: Vec<Checkers>,
    violation: Option<Violation>,
    faults: Faults,
    traffic: Traffic,
    /// Counters of nodes and aggregators that have ended.
    ended_totals: CounterTotals,
    recent: VecDeque<Event>,
    recording: Option<Box<Recording>>,
    /// Number of datagrams sent. Each receiver and each copy counts.
    sent: u64,
    delivered: u64,
    lost: u64,
    /// Running hash of everything delivered. Equal traces have equal hashes.
    trace: u64,
}

#[derive(Debug)]
enum ScheduledEvent {
    /// A datagram has crossed the network and reaches the receiver's link.
    Arrive(Datagram),
    /// A datagram reaches its receiver.
    Deliver(Datagram),
    /// A node has finished processing a datagram.
    Read { node: u16, generation: u64 },
    /// The alarm of a party may be due.
    WakeUp { party: Party, number: u64 },
    /// The operating system tells a process that the process of a member has ended.
    ProcessExit { to: u16, process: u64, member: MemberId, boot_id: u64 },
    /// A disk has finished a sync for this process of the node.
    Synced { id: u16, process: u64 },
    /// The archive has finished a job for this process of the node.
    Archived { id: u16, process: u64 },
    /// A slow service reports to its node.
    Applied { id: u16 },
}

/// Maximum number of events at one instant. Beyond it, some core asks to be woken at once for ever.
const EVENTS_PER_INSTANT_MAX: u64 = 100_000;

impl World {
    /// Creates a world in which all nodes have just started and there is no leader.
    pub fn new<M: StateMachine>(config: WorldConfig, make_service: impl Fn() -> M + 'static) -> Self {
        Self::with_services(config, move |_| make_service())
    }

    /// Creates a world like [`World::new`]. `make_service` gets the id of the node that starts.
    pub fn with_services<M: StateMachine>(config: WorldConfig, make_service: impl Fn(u16) -> M + 'static) -> Self {
        Self::with_machines(config, M::classify, Box::new(move |id| make_service(id).into()))
    }

    /// Creates a world like [`World::with_services`], for services whose type is erased.
    pub(crate) fn with_machines(
        mut config: WorldConfig,
        classify: fn(&[u8]) -> Class,
        make_service: Box<dyn Fn(u16) -> Box<dyn Machine>>,
    ) -> Self {
        let rng = stream(config.seed, "corruption", 0);
        let seed = stream(config.seed, "network", 0).random();
        let parties = usize::from(config.hosts() + config.aggregators) + config.clients + 1;
        let network = Network::new(seed, parties, config.network);
        config.node.aggregator = (config.aggregators > 0).then(aggregator_address);
        config.node.unicast = config.unicast;
        let has_gateway = config.gateway.is_some() || config.router.is_some();
        config.node.forwarders = has_gateway.then(gateway_address).into_iter().collect();
        config.node.registers = config.router.is_some();
        config.node.settings.sessions = config.sessions;
        let mut world = Self {
            make_service,
            classify,
            now: Instant::ZERO,
            rng,
            ends: stream(config.seed, "ends", 0),
            failovers: Failovers::default(),
            network,
            events: Schedule::default(),
            events_now: 0,
            hosts: Vec::new(),
            clients: Vec::new(),
            aggregators: Vec::new(),
            gateway: GatewayHost::default(),
            mailboxes: BTreeMap::new(),
            outbound: None,
            rules: Vec::new(),
            blocked: BTreeSet::new(),
            next_rule: 0,
            imposter: None,
            checkers: Vec::new(),
            violation: None,
            faults: Faults::default(),
            traffic: Traffic::default(),
            ended_totals: CounterTotals::new(),
            recent: VecDeque::new(),
            recording: None,
            sent: 0,
            delivered: 0,
            lost: 0,
            trace: 0,
            config,
        };
        let groups = if world.config.router.is_some() { world.config.nodes } else { 1 };
        world.checkers = (0..groups).map(|_| world.new_checkers()).collect();
        if let Some(recording) = world.config.recording {
            world.recording = Some(Box::new(Recording::new(recording, world.config.hosts(), world.config.clients)));
        }
        world.aggregators.resize_with(world.config.aggregators.into(), AggregatorHost::default);
        if !world.aggregators.is_empty() {
            world.start_aggregator(0);
        }
        world.start_gateway();
        let first = first_membership(world.config.nodes);
        for id in 1..=world.config.hosts() {
            let disk = world.new_disk(id);
            let archive = Archive::new(world.config.disk, world.config.seed ^ u64::from(id));
            world.hosts.push(Host::new(id, disk, archive, world.config.node.service_version));
            if let Some((me, member)) = first.of_node(NodeId(id)) {
                let alone = || Membership::of_voters([(me, member.addresses)]);
                world.start_as(me, if world.config.router.is_some() { alone() } else { first.clone() });
            }
        }
        for number in 0..world.config.clients {
            let seed = stream(world.config.seed, "client", number as u64).random();
            let sessions = world.config.client.sessions && number >= world.config.plain_clients;
            let config = ClientConfig { sessions, ..world.config.client.clone() };
            let contacts = clients::contacts(world.config.nodes, world.config.unicast, has_gateway);
            let core = Endpoint::new(config, contacts, seed);
            let mut rng = stream(world.config.seed, "client clock", number as u64);
            let clock = Clock::start(world.now, world.config.clocks, &mut rng);
            world.clients.push(ClientHost {
                core,
                clock,
                alarm: Alarm::default(),
                completions: Vec::new(),
                events: Vec::new(),
                ignores_events: false,
                translation: Default::default(),
            });
            world.drive_client(number);
        }
        world
    }

    /// Returns checkers for a new group.
    fn new_checkers(&self) -> Checkers {
        Checkers::new(&self.config.node, &first_membership(self.config.nodes), self.classify)
    }

    /// Returns the index of the checkers that observe a node.
    fn group_of(&self, id: u16) -> usize {
        if self.config.router.is_some() { usize::from(id - 1) } else { 0 }
    }

    /// Returns the virtual time.
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Returns the number of datagrams delivered so far.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Returns the number of datagrams lost so far.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Returns the first violated invariant, if [`WorldConfig::collect`] is set.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns the number of faults injected so far.
    pub fn faults(&self) -> Faults {
        self.faults
    }

    /// Returns the statistics of every kind of message so far.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Returns the most recent events, oldest first.
    pub fn recent(&self) -> impl Iterator<Item = &Event> {
        self.recent.iter()
    }

    /// Takes the recording, if there is one. The world records nothing afterwards.
    pub fn take_recording(&mut self) -> Option<Recording> {
        let mut recording = self.recording.take()?;
        recording.end = self.now;
        Some(*recording)
    }

    /// Returns a hash of everything that was delivered, in order.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    /// Returns a node's core, if the node runs.
    pub fn node(&self, id: u16) -> Option<&Node> {
        self.host(id).running.as_ref().map(|running| &running.node)
    }

    /// Returns a node's applier, if the node runs.
    pub fn applier(&self, id: u16) -> Option<&Applier> {
        self.host(id).running.as_ref().map(|running| &running.applier)
    }

    /// Returns the service of a running node, which must be an `M`.
    #[track_caller]
    pub fn service<M: StateMachine>(&self, id: u16) -> &M {
        self.applier(id).unwrap_or_else(|| panic!("n{id} does not run")).service().downcast()
    }

    /// Returns why a node stopped by itself, if it did.
    pub fn stopped(&self, id: u16) -> Option<&StopReason> {
        self.host(id).stopped.as_ref()
    }

    /// Returns the ids of all nodes that stopped by themselves.
    pub fn hosts_stopped(&self) -> Vec<u16> {
        self.hosts.iter().filter(|host| host.stopped.is_some()).map(|host| host.id.0).collect()
    }

    /// Returns the ids of all running nodes.
    pub fn running(&self) -> Vec<u16> {
        self.hosts.iter().filter(|host| host.running.is_some()).map(|host| host.id.0).collect()
    }

    /// Returns the leader with the highest term among the nodes that run and are not paused.
    pub fn leader(&self) -> Option<u16> {
        self.hosts
            .iter()
            .filter(|host| !host.is_paused)
            .filter_map(|host| Some((host.running.as_ref()?.node.consensus(), host.id.0)))
            .filter(|(consensus, _)| consensus.role() == Role::Leader)
            .max_by_key(|(consensus, _)| consensus.term())
            .map(|(_, id)| id)
    }

    /// Runs until `done` returns true, or until `limit` of virtual time has passed. Returns whether
    /// it is done.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now + limit;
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

    /// Runs until a leader has committed the first settings and an entry of its term, and every
    /// running node has applied them. Returns the leader.
    pub fn elect(&mut self) -> u16 {
        let elected = self.run_until(Duration::from_secs(10), |world| {
            world.leader().is_some_and(|leader| {
                let Some(node) = world.node(leader) else { return false };
                let commit = node.consensus().commit();
                node.consensus().commit_is_current()
                    && node.cluster().is_complete()
                    && world.running().iter().all(|id| {
                        world.host(*id).is_paused || world.node(*id).is_some_and(|node| node.applied() >= commit)
                    })
            })
        });
        assert!(elected, "no leader was elected within 10 s of virtual time");
        self.leader().expect("a leader was just elected")
    }

    /// Handles the next event, unless it is after `end`; in that case the time advances to `end`.
    /// Returns whether it handled an event.
    ///
    /// A world that collects violations stops after the first one.
    pub fn step(&mut self, end: Instant) -> bool {
        if self.violation.is_some() {
            return false;
        }
        let Some((at, event)) = self.events.pop_until(end) else {
            self.now = end;
            return false;
        };
        self.events_now = if at == self.now { self.events_now + 1 } else { 0 };
        assert!(self.events_now < EVENTS_PER_INSTANT_MAX, "virtual time does not advance; last event: {event:?}");
        self.now = at;
        self.handle(event);
        true
    }

    fn handle(&mut self, event: ScheduledEvent) {
        match event {
            ScheduledEvent::Arrive(datagram) => self.arrive(datagram),
            ScheduledEvent::Deliver(datagram) => match datagram.to {
                Party::Node(id) => self.receive(id, datagram),
                _ => self.deliver(datagram),
            },
            ScheduledEvent::Read { node, generation } => self.read(node, generation),
            ScheduledEvent::WakeUp { party, number } => {
                if self.fired(party, number) {
                    self.wake(party);
                }
            }
            ScheduledEvent::ProcessExit { to, process, member, boot_id } => {
                self.deliver_exit_notice(to, process, member, boot_id)
            }
            ScheduledEvent::Synced { id, process } => self.synced(id, process),
            ScheduledEvent::Archived { id, process } => self.archived(id, process),
            ScheduledEvent::Applied { id } => self.report_applied(id),
        }
    }

    fn wake(&mut self, party: Party) {
        match party {
            // A paused node wakes up when it resumes.
            Party::Node(id) if self.host(id).is_paused => {}
            Party::Node(id) => self.wake_node(id),
            Party::Client(number) => self.wake_client(number),
            Party::Aggregator(number) => self.wake_aggregator(number),
            Party::Gateway => self.wake_gateway(),
            Party::Raw => {}
        }
    }

    pub(crate) fn report(&mut self, violation: Violation) {
        assert!(self.config.collect, "{violation}");
        if self.violation.is_none() {
            self.record_event_with(EventKind::Violated, || violation.to_string());
            self.violation = Some(violation);
        }
    }

    fn schedule(&mut self, at: Instant, event: ScheduledEvent) {
        self.events.push(at.max(self.now), event);
    }

    fn party(&self, address: Address) -> Party {
        addresses::party(address, self.config.hosts(), self.config.clients)
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<&Node> = self.hosts.iter().filter_map(|host| Some(&host.running.as_ref()?.node)).collect();
        f.debug_struct("World").field("now", &self.now).field("nodes", &nodes).finish_non_exhaustive()
    }
}

fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23)
}
