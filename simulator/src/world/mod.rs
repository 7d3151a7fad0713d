//! A virtual world. It runs the real cores of nodes, appliers and clients in virtual time on an
//! unreliable network. One seed determines everything.
//!
//! [`World`] passes events between its parts, which hold the state:
//!
//! | part | state |
//! |---|---|
//! | `EventQueue` | the time, and the scheduled events |
//! | [`Transit`] | the network, with its rules and partitions |
//! | [`Host`] | the machine of a node: its `Starter` or `Process`, `Backlog`, `Timer`, `Traces` and [`Volume`] |
//! | `ClientHost` | a client, its NAT and its results |
//! | `RoleHost` | an aggregator, the gateway or the router |
//! | [`Seals`], `Eavesdropper` | the keys and packet protectors of all processes; recorded datagrams |
//! | `Outside`, `Imposter` | mail for raw clients and other worlds; invalid messages |
//! | [`Checkers`], `Observer` | the invariants; the record of the run, with its first violation |

mod addresses;
mod backlog;
mod client_host;
mod clock;
mod config;
mod disk;
mod drive;
mod eavesdropper;
mod event_queue;
mod exits;
mod gateway;
mod host;
mod imposter;
mod nat;
mod observer;
mod outside;
mod process;
mod program;
mod role_host;
mod seals;
mod service_thread;
mod small_disk;
mod snapshot_store;
mod starter;
mod tally;
mod timer;
mod traces;
mod traffic;
mod transit;
mod volume;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::start::{Refusal, Socket, Startup, Write};
use hovercraft_core::admin::Applicant;
use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::client::{
    self, Completion, Endpoint, EndpointOutput, Kind, Outcome, Receivers, Recipient, SubmitError, Ticket,
};
use hovercraft_core::consensus::Role;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::{CommandError, StopReason};
use hovercraft_core::snapshot::Opened;
use hovercraft_core::storage::Identity;
use hovercraft_core::{
    ClusterId, Destination, Incarnation, LogIndex, MemberId, Membership, Node, NodeId, Output, StateMachine, UnixTime,
};
use hovercraft_multicast::aggregator::Aggregator;
use hovercraft_multicast::gateway::Gateway;
use hovercraft_multicast::router::Router;
use hovercraft_multicast::{Output as RoleOutput, Role as _, To};
use r2p2::server::Via;
use r2p2::{Address, Instant};
use r2p2_seal::WallTime;
use rand::Rng;
use rand::rngs::SmallRng;

pub use crate::event::{DiskFault, Event, EventKind};
pub use addresses::{addresses, aggregator_address, client_address, gateway_address, peer_address, request_address};
pub use clock::ClockConfig;
pub use config::WorldConfig;
pub use disk::DiskConfig;
pub use drive::Restoration;
pub use drive::{DataCopy, StorageConfig, StoreDamage};
pub use exits::ExitDetectionConfig;
pub use host::{Host, HostSettings, Packets};
pub use nat::Nat;
pub use observer::Faults;
pub use program::{Program, SERVICE_NAME};
pub use r2p2_seal::Rotation;
pub use seals::Seals;
pub(crate) use small_disk::SMALL_DISK;
pub use small_disk::Squeeze;
pub use snapshot_store::Step;
pub use starter::Launch;
pub use tally::CounterTotals;
pub use traffic::{Fates, Sent, Traffic};
pub use transit::Transit;
pub use volume::{DiskTrap, Volume};

use addresses::{GROUP, PEER_GROUP, PEER_PORT, START_PORT};
use backlog::Notice;
use client_host::ClientHost;
use clock::Clock;
use eavesdropper::Eavesdropper;
use event_queue::{EventQueue, ScheduledEvent};
use exits::Failovers;
use gateway::Forwarder;
use imposter::Imposter;
use observer::Observer;
use outside::Outside;
use process::{End, Process};
use role_host::RoleHost;
use seals::Thread;
use starter::{Action, Decision};
use timer::Timer;
use transit::Datagram;

use crate::checkers::clusters::Clusters;
use crate::checkers::exchanges::Exchanges;
use crate::checkers::{self, Checkers, Violation};
use crate::flight::{Flight, Party, message};
use crate::network::{Full, NetworkConfig};
use crate::recording::{Fate, Recording, outcome_name};
use crate::streams::stream;

/// Names of the counters for the actions of simulated operators.
const OPERATOR_COUNTERS: [&str; 7] = [
    "operator_commands",
    "nodes_stopped_by_recipes",
    "backups_checked",
    "clusters_restored",
    "restores_crashed",
    "nodes_left_behind",
    "key_steps",
];

/// Names of the counters for events during the startup of nodes.
const START_COUNTERS: [&str; 6] = [
    "launches_crashed",
    "starts_with_stale_store",
    "stale_stores_set_aside",
    "clusters_founded",
    "stores_broken",
    "restarts_for_damage",
];

/// Names of the counters of rare faults, and of the situations that they cause.
const RARE_COUNTERS: [&str; 12] = [
    "late_commands",
    "volumes_returned",
    "feedback_refused",
    "restarts_for_space",
    "disks_freed_by_operator",
    "outages",
    "slow_starts",
    "power_losses",
    "votes_lost",
    "replies_held_back",
    "leaders_with_shorter_log",
    "leaders_with_much_shorter_log",
];

/// Number of entries by which another node's log must exceed a new leader's to count as much longer
/// in the statistics.
const LONG_TAIL: u64 = 16;

/// Maximum delay before the simulated supervisor retries a start that has failed.
const RESTART_WITHIN: Duration = Duration::from_millis(10);

/// The volume of a node while it is [not mounted](World::unmount).
#[derive(Debug)]
pub struct Unmounted {
    identity: Identity,
    data: DataCopy,
}

/// A virtual world. Nodes have the ids of their hosts, from 1; clients are numbered from 0.
pub struct World {
    config: WorldConfig,
    programs: Vec<Program>,
    event_queue: EventQueue,
    transit: Transit,
    hosts: Vec<Host>,
    clients: Vec<ClientHost>,
    /// The clients with completions that were not taken yet.
    completed: BTreeSet<usize>,
    /// Highest log index in any successful reply that a client has received.
    acknowledged: LogIndex,
    aggregators: Vec<RoleHost<Aggregator>>,
    gateway: RoleHost<Forwarder>,
    outside: Outside,
    imposter: Option<Imposter>,
    /// The addresses of all hosts, as the simulated name server knows them; empty until they are
    /// published.
    published: Vec<hovercraft_core::Addresses>,
    seals: Option<Seals>,
    eavesdropper: Eavesdropper,
    /// Random generator for the delays after which nodes learn that another node's process has
    /// exited.
    exit_delays: SmallRng,
    /// Checkers of each group. Behind a router, each node is a group of its own.
    checkers: Vec<Checkers>,
    exchanges: Exchanges,
    observer: Observer,
    failovers: Failovers,
    clusters: Clusters,
    /// Two cluster ids: the one with which the latest cluster was founded, and the one that a node
    /// has committed last.
    latest_cluster: (ClusterId, ClusterId),
    /// Length of the longest snapshot or file of tables on a small disk so far.
    longest_state: u64,
    /// Time that has passed in [leaps](Self::leap).
    leaped: Duration,
    /// Summed counters of the nodes and aggregators that have ended, plus the world's own counters,
    /// such as that of replaced programs.
    ended_totals: CounterTotals,
}

impl World {
    /// Creates a world in which all nodes have just started and there is no leader.
    pub fn new<M: StateMachine>(config: WorldConfig, make_service: impl Fn() -> M + 'static) -> Self {
        Self::with_services(config, move |_| make_service())
    }

    /// Creates a world like [`World::new`]. `make_service` gets the id of the node that starts.
    pub fn with_services<M: StateMachine>(config: WorldConfig, make_service: impl Fn(u16) -> M + 'static) -> Self {
        Self::with_programs(config, vec![Program::by_node(make_service)])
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
        let seals = config.seals.then(|| Seals::new(&config));
        config.node.digest_key = seals.as_ref().map_or(config.node.digest_key, |seals| seals.secrets().digest_key());
        let mut world = Self {
            event_queue: EventQueue::default(),
            transit: Transit::new(&config),
            hosts: (1..=config.hosts()).map(|id| Host::new(id, &config)).collect(),
            clients: (0..config.clients).map(|number| ClientHost::new(number, &config)).collect(),
            completed: BTreeSet::new(),
            acknowledged: 0,
            aggregators: (0..config.aggregators).map(|_| RoleHost::new()).collect(),
            gateway: RoleHost::new(),
            outside: Outside::default(),
            imposter: None,
            published: Vec::new(),
            seals,
            eavesdropper: Eavesdropper::default(),
            exit_delays: stream(config.seed, "ends", 0),
            checkers: Vec::new(),
            exchanges: Exchanges::new(config.packets_max()),
            observer: Observer::new(&config),
            failovers: Failovers::default(),
            clusters: Clusters::default(),
            latest_cluster: (ClusterId::UNKNOWN, ClusterId::UNKNOWN),
            longest_state: 0,
            leaped: Duration::ZERO,
            ended_totals: CounterTotals::from([("programs_replaced", 0), ("programs_refused", 0)]),
            config,
            programs,
        };
        world.ended_totals.extend(OPERATOR_COUNTERS.map(|name| (name, 0)));
        world.ended_totals.extend(START_COUNTERS.map(|name| (name, 0)));
        world.ended_totals.extend(RARE_COUNTERS.map(|name| (name, 0)));
        let is_routed = world.config.router.is_some();
        world.checkers = (0..if is_routed { world.config.nodes } else { 1 }).map(|_| world.new_checkers()).collect();
        if !world.aggregators.is_empty() {
            world.start_aggregator(0);
        }
        world.start_gateway();
        (0..world.clients.len()).for_each(|number| world.start_protectors(Party::Client(number)));
        if !world.config.waits_for_init {
            world.permit_cluster();
            for id in 1..=world.config.nodes {
                world.hosts[slot(id)].write(Write::Store(world.config.first_identity(id)), &world.config);
            }
        }
        (1..=world.config.nodes).for_each(|id| world.start_with(id, world.config.launch));
        (0..world.clients.len()).for_each(|number| world.drive_client(number));
        world
    }

    /// Returns checkers for a new group.
    fn new_checkers(&self) -> Checkers {
        let classifiers =
            self.programs.iter().map(|program| (program.versions().version(), program.classifier())).collect();
        Checkers::new(&self.config.node, &self.config.first_identity(1).membership, classifiers)
            .switched(self.config.checks)
    }

    /// Returns the configuration, including the derived settings.
    pub fn config(&self) -> &WorldConfig {
        &self.config
    }

    /// Returns the programs that hosts can run.
    pub fn programs(&self) -> &[Program] {
        &self.programs
    }

    // Running.

    /// Returns the virtual time.
    pub fn now(&self) -> Instant {
        self.event_queue.now()
    }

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
            world.leader().is_some_and(|leader| {
                let Some(node) = world.node(leader) else { return false };
                let commit = node.consensus().commit();
                node.consensus().commit_is_current()
                    && node.cluster().is_complete()
                    && world.running().iter().all(|id| {
                        world.host(*id).is_paused() || world.node(*id).is_some_and(|node| node.applied() >= commit)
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
        if self.observer.violation().is_some() {
            return false;
        }
        let Some(event) = self.event_queue.advance(end) else { return false };
        let now = self.now();
        match event {
            ScheduledEvent::Arrive(datagram) => match self.transit.arrive(now, &datagram) {
                Some(at) => self.event_queue.schedule(at, ScheduledEvent::Deliver(datagram)),
                None => self.overflowed(&datagram),
            },
            ScheduledEvent::Deliver(datagram) => self.deliver(datagram),
            ScheduledEvent::Read { node, generation } => self.end_read(node, generation),
            ScheduledEvent::WakeUp { party, number } => self.ring(party, number),
            ScheduledEvent::ProcessExit { to, process, member, boot_id } => {
                let is_cut = self.transit.is_blocked(Party::Node(member.node().0), Party::Node(to));
                let host = self.host_mut(to);
                // Only the process that had a connection to the member learns that it was closed.
                if host.starts() == process && !is_cut && !host.backlog().defer_exit(member, boot_id) {
                    self.notify_exit(to, member, boot_id);
                }
            }
            ScheduledEvent::Stored { id, process, notice } => self.end_storage_work(id, process, notice),
            ScheduledEvent::Start { id } => self.drive_start(id),
            ScheduledEvent::Applied { id } => {
                if self.host_mut(id).report_applied(now) {
                    self.drive_node(id);
                }
            }
        }
        self.exchanges.end();
        true
    }

    /// Completes the work in progress of all disks and services now. The duration of such work is
    /// fixed when it begins, so a repaired disk would otherwise still hang.
    pub fn end_hangs(&mut self) {
        self.event_queue.end_hangs();
    }

    /// Returns the arrival time of the last datagram, or notification of a process exit, that is in
    /// flight now.
    pub fn last_arrival(&self) -> Instant {
        self.event_queue.last_arrival()
    }

    // Results.

    /// Returns the first violated invariant, if [`WorldConfig::collect`] is set.
    pub fn violation(&self) -> Option<&Violation> {
        self.observer.violation()
    }

    /// Returns the number of faults injected so far.
    pub fn faults(&self) -> Faults {
        self.observer.faults()
    }

    /// Returns the most recent events, oldest first.
    pub fn recent(&self) -> impl Iterator<Item = &Event> {
        self.observer.recent()
    }

    /// Takes the recording, if there is one. The world records nothing afterwards.
    pub fn take_recording(&mut self) -> Option<Recording> {
        self.observer.take_recording(self.now())
    }

    /// Returns the network, which counts the datagrams.
    pub fn transit(&self) -> &Transit {
        &self.transit
    }

    /// Returns the duration of every failover: the time from the exit of a leader until a client
    /// had the reply to an operation that was committed afterwards.
    pub fn failovers(&self) -> &[Duration] {
        self.failovers.durations()
    }

    /// Returns the summed counters of all nodes, appliers, session tables, disks, packet protectors
    /// and clients, and the most useful ones of aggregators. The world's own counters and those of
    /// ended processes are included. Names of client counters start with `client_`.
    pub fn counter_totals(&self) -> CounterTotals {
        let mut totals = self.ended_totals.clone();
        self.hosts.iter().filter_map(Host::process).for_each(|process| process.add_counters(&mut totals));
        self.clients().for_each(|client| tally::add_client(&mut totals, client.counters()));
        self.hosts.iter().for_each(|host| host.volume().add_counters(&mut totals));
        totals.insert("snapshots_interleaved", self.checkers[0].snapshots().interleavings());
        // The counters of aggregators have their names also in a world without any.
        tally::add_aggregator(&mut totals, &Default::default());
        tally::add_protector(&mut totals, &Default::default());
        self.seals.iter().for_each(|seals| seals.add_counters(&mut totals));
        for core in self.aggregators.iter().filter_map(RoleHost::core) {
            tally::add_aggregator(&mut totals, core.totals());
        }
        totals
    }

    /// Lets the worker threads of all nodes finish, and compares the resulting states with those of
    /// single-threaded execution.
    pub fn finish_workers(&mut self) {
        let found = self.hosts.iter_mut().filter_map(Host::process_mut).try_for_each(Process::finish_workers);
        self.judge(found);
    }

    /// Lets the state of a node differ from that of the others without a violation. This is for
    /// scenarios in which the replicas have to find the difference themselves.
    pub fn exempt_state(&mut self, id: u16) {
        self.checkers[self.config.group_of(id)].exempt_state(NodeId(id));
    }

    /// Ends the run with a violation that a checker outside the world has found.
    pub fn report(&mut self, violation: Violation) {
        self.judge(Err(violation));
    }

    fn judge(&mut self, found: checkers::Result) {
        self.observer.judge(self.now(), found);
    }

    fn record(&mut self, what: EventKind) {
        self.observer.record(self.now(), what);
    }

    // Nodes: their state.

    /// Returns the number of hosts, with or without a node.
    pub fn hosts(&self) -> u16 {
        self.config.hosts()
    }

    /// Returns the host of a node.
    pub fn host(&self, id: u16) -> &Host {
        &self.hosts[slot(id)]
    }

    /// Returns the host of a node, to change its settings.
    pub fn host_mut(&mut self, id: u16) -> &mut Host {
        &mut self.hosts[slot(id)]
    }

    /// Returns a node's core, if the node runs.
    pub fn node(&self, id: u16) -> Option<&Node> {
        self.host(id).node()
    }

    /// Returns a node's applier, if the node runs.
    pub fn applier(&self, id: u16) -> Option<&Applier> {
        self.host(id).process().map(Process::applier)
    }

    /// Returns the service of a running node, which must be an `M`.
    #[track_caller]
    pub fn service<M: StateMachine>(&self, id: u16) -> &M {
        self.applier(id).unwrap_or_else(|| panic!("n{id} does not run")).service().downcast()
    }

    /// Returns the ids of all nodes that stopped by themselves.
    pub fn hosts_stopped(&self) -> Vec<u16> {
        self.hosts.iter().filter(|host| host.stopped().is_some()).map(Host::id).collect()
    }

    /// Returns the ids of all running nodes.
    pub fn running(&self) -> Vec<u16> {
        self.hosts.iter().filter(|host| host.node().is_some()).map(Host::id).collect()
    }

    /// Returns the leader with the highest term among the nodes that run and are not paused.
    pub fn leader(&self) -> Option<u16> {
        self.hosts
            .iter()
            .filter(|host| !host.is_paused())
            .filter_map(|host| Some((host.node()?.consensus(), host.id())))
            .filter(|(consensus, _)| consensus.role() == Role::Leader)
            .max_by_key(|(consensus, _)| consensus.term())
            .map(|(_, id)| id)
    }

    /// Returns whether the node on this host has lost its term, vote and log, so that it must
    /// rejoin under a new identity (another incarnation). Always false behind a router.
    pub fn is_gone(&self, id: u16) -> bool {
        // A router's workers make no promises.
        self.host(id).is_gone() && self.config.router.is_none()
    }

    /// Returns whether a process on this host has yet to decide under which identity it runs.
    pub fn is_starting(&self, id: u16) -> bool {
        self.host(id).starter().is_some()
    }

    /// Returns whether there is a leader, and all other members of its group have stored this
    /// node's boot id (the random id of its storage) on their disks.
    pub fn is_known_to_all(&self, id: u16) -> bool {
        let (Some(member), Some(members)) = (self.host(id).member(), self.members()) else { return false };
        members.members.keys().filter(|other| **other != member).all(|other| {
            let stored = self.host(other.node().0).volume().stored();
            stored.is_some_and(|stored| stored.boot_ids.iter().any(|(known, _)| *known == member))
        })
    }

    /// Returns the latest committed membership that the leader knows, if there is a leader.
    pub fn members(&self) -> Option<&Membership> {
        Some(self.node(self.leader()?)?.committed_membership())
    }

    /// Returns the newest membership that any node has known to be committed, if the checkers are
    /// on. No running node need know that: a commit index does not survive a restart.
    pub(crate) fn newest_membership(&self) -> &Membership {
        self.checkers[0].newest_membership()
    }

    /// Returns whether there is a leader and its latest membership is final: it is committed and
    /// not joint, and all nodes that are to vote do so.
    pub fn members_settled(&self) -> bool {
        let Some(node) = self.leader().and_then(|id| self.node(id)) else { return false };
        let membership = node.membership();
        let waits = membership.members.values().any(|member| member.role == MemberRole::Learner { promote: true });
        !membership.is_joint() && !waits && node.committed_membership() == membership
    }

    // Nodes: their processes and disks.

    /// Starts a new process for a node that does not run. If the node has stored data, it continues
    /// from that data at once.
    ///
    /// An initial member without data gets its first identity again, with another boot id. A real
    /// node gets that only from a second restore, and only the other members then keep it out. See
    /// [`World::start_with`] for a start that waits until the group adds the node.
    pub fn start(&mut self, id: u16) {
        if id <= self.config.nodes && self.host(id).is_blank() {
            let identity = Identity { boot_id: self.next_boot_id(id), ..self.config.first_identity(id) };
            self.hosts[slot(id)].write(Write::Store(identity), &self.config);
        }
        self.start_with(id, Launch { is_prompt: true, ..Launch::default() });
    }

    /// Returns the boot id (the random id of a node's storage) for the next node on this host. The
    /// value stays the same until a node runs there.
    fn next_boot_id(&self, id: u16) -> u64 {
        stream(self.config.seed, "next boot id", u64::from(id) << 32 | self.host(id).starts())
            .random_range(1..=u64::MAX)
    }

    /// Starts a process on a host where no node runs. It decides its member identity as a real
    /// process does, and then runs the node. If the start fails, a supervisor retries it with the
    /// same options.
    pub fn start_with(&mut self, id: u16, launch: Launch) {
        let launch = Launch { join: launch.join || id > self.config.nodes, ..launch };
        let hosts: Vec<_> = self.hosts.iter().map(Host::addresses).collect();
        self.hosts[slot(id)].launch(self.event_queue.now(), launch, &hosts, &self.config, &self.programs);
        self.start_protectors(Party::Node(id));
        if !launch.is_prompt {
            self.record(EventKind::Start(id, "is launched"));
        }
        self.drive_start(id);
    }

    /// Hands a datagram to the process that is starting up on host `id`, if there is one. `socket`
    /// is `None` for the client socket with which that process queries the members.
    fn hand_to_starter(&mut self, id: u16, socket: Option<Socket>, datagram: Datagram) {
        let now = self.now();
        self.record_delivery(&datagram, self.is_starting(id));
        if let Some(datagram) = self.is_starting(id).then(|| self.open(datagram)).flatten()
            && let Some(starter) = self.host_mut(id).starter_mut()
        {
            starter.receive(now, socket, datagram.from, datagram.packet);
            self.drive_start(id);
        }
    }

    /// Executes all actions of the process that starts on a host, if there is one.
    fn drive_start(&mut self, id: u16) {
        let (now, me, addresses) = (self.now(), Party::Node(id), self.host(id).addresses());
        self.host_mut(id).starter_mut().into_iter().for_each(|starter| starter.set_addresses(addresses));
        while let Some(action) = self.host_mut(id).starter_mut().map(|starter| starter.poll(now)) {
            match action {
                Action::Send(socket, to, packet) => {
                    let from = match socket {
                        Some(Socket::Requests) => addresses.requests,
                        Some(Socket::Peers) => addresses.peers,
                        None => Address::new(addresses.requests.ip(), START_PORT),
                    };
                    self.transmit((me, from), to, Via::Unicast, packet);
                    self.flush(me, Thread::Network);
                }
                Action::Write(write) => self.write_at_start(id, write),
                Action::Wait(None) => return,
                Action::Wait(Some(at)) => return self.event_queue.schedule(at, ScheduledEvent::Start { id }),
                Action::End(decision) => return self.end_start(id, decision),
            }
        }
    }

    /// Applies a write to storage by the process that is starting up on host `id`.
    fn write_at_start(&mut self, id: u16, write: Write) {
        match &write {
            Write::SetAside(_) => self.count("stale_stores_set_aside"),
            Write::Store(identity) if identity.membership.epoch == 1 => {
                match self.clusters.founds(NodeId(id), identity.cluster) {
                    Ok(true) => self.replace_cluster(identity),
                    found => self.judge(found.map(drop)),
                }
            }
            Write::Store(identity) if !self.has_ended(identity.cluster) => {
                let found = self.checkers[self.config.group_of(id)].stores_identity(identity);
                self.judge(found);
            }
            _ => {}
        }
        self.hosts[slot(id)].write(write, &self.config);
    }

    /// Returns whether another cluster has replaced `cluster`.
    fn has_ended(&self, cluster: ClusterId) -> bool {
        ![self.latest_cluster.0, self.latest_cluster.1].iter().any(|new| new.agrees_with(cluster))
    }

    /// Ends the startup on host `id`: runs the node if the startup has succeeded, and otherwise
    /// retries it.
    fn end_start(&mut self, id: u16, decision: Decision) {
        let Some(starter) = self.host_mut(id).take_starter() else { return };
        let what = match decision {
            // A world has one cluster at a time. A real node would wait until its operator empties it.
            Ok(startup) if !startup.is_stored && self.has_ended(startup.identity.cluster) => {
                self.hosts[slot(id)].replace_disk(&self.config);
                "has joined a cluster that has ended"
            }
            Ok(startup) => return self.run_node(startup),
            Err(Refusal::Host(_)) => {
                self.count("launches_crashed");
                if !self.config.node.durable {
                    self.hosts[slot(id)].replace_disk(&self.config);
                }
                "dies during its start"
            }
            Err(Refusal::Incompatible(_)) => {
                self.host_mut(id).note_refused_program();
                self.count("programs_refused");
                "may not start with its program"
            }
            Err(Refusal::Unreadable | Refusal::Alone { .. } | Refusal::Stopped) => "may not start",
        };
        self.record(EventKind::Start(id, what));
        self.start_with(id, Launch { delay_max: RESTART_WITHIN, ..starter.launch() });
    }

    /// Records an operator command that permits one new cluster to be founded; see
    /// [`checkers::clusters`].
    pub fn permit_cluster(&mut self) {
        self.clusters.command();
    }

    /// Switches the world to a newly founded, empty cluster, and discards the data of the previous
    /// one. `first` is the identity of its first member.
    fn replace_cluster(&mut self, first: &Identity) {
        self.count("clusters_founded");
        self.record(EventKind::Start(first.member.node().0, "begins a cluster"));
        // The old cluster may have added a process before its end, and that has learnt it only now.
        for id in 1..=self.hosts() {
            if self.host(id).stored_identity().is_some() {
                self.discard_data(id);
            }
        }
        let (new, (_, old)) = (self.new_checkers(), self.latest_cluster);
        self.checkers[0].restore(new, old, 0);
        self.checkers[0].restored_with(&first.membership);
        self.latest_cluster = (first.cluster, first.cluster);
    }

    /// Kills a node, and [starts](World::start) it again with another build of the service: the
    /// world's program with index `program`.
    pub fn restart_with(&mut self, id: u16, program: usize) {
        self.kill(id);
        self.host_mut(id).settings_mut().program = program;
        self.start(id);
    }

    /// Runs a node with the identity that its start has decided.
    fn run_node(&mut self, startup: Startup) {
        let (me, id) = (startup.identity.member, startup.identity.member.node().0);
        let found = self.checkers[self.config.group_of(id)].starts(&startup);
        self.judge(found);
        self.observer.faults_mut().admissions += u64::from(!startup.is_stored && startup.identity.membership.epoch > 1);
        if startup.stale_store.is_some() {
            self.count("starts_with_stale_store");
        }
        let started = self.hosts[slot(id)].start(self.event_queue.now(), startup, &self.config, &self.programs);
        self.observer.faults_mut().restarts += u64::from(started.has_data);
        if started.has_other_program {
            *self.ended_totals.entry("programs_replaced").or_default() += 1;
            let (number, version) =
                (self.host(id).program(), self.programs[self.host(id).program()].versions().version());
            self.record(EventKind::Installed { id, number, version });
        }
        let group = self.config.group_of(id);
        if self.config.router.is_some() {
            // A restarted worker is a new service without state.
            self.checkers[group] = self.new_checkers();
        }
        self.checkers[group].started(me, started.remembers);
        self.record(EventKind::Started(id));
        self.start_protectors(Party::Node(id));
        if let Some(node) = self.hosts[slot(id)].node_mut() {
            let others = (1..).zip(&self.published).filter(|(of, _)| *of != id);
            others.for_each(|(of, addresses)| node.handle_address(NodeId(of), &[*addresses]));
        }
        self.judge(self.node(id).map_or(Ok(()), |node| checkers::memory::restarted(node, &self.config.node.limits)));
        self.drive_node(id);
    }

    /// Kills a node, also during its start. Its memory is lost, and its disk may lose data that was
    /// not synced.
    pub fn kill(&mut self, id: u16) {
        let host = &self.hosts[slot(id)];
        if host.node().is_some() {
            self.observer.faults_mut().kills += 1;
            self.observer.record_with(self.event_queue.now(), EventKind::Killed(id), || host.progress());
        }
        self.end_process(id, None);
    }

    /// Ends the process of a node, and schedules the notifications of its exit for the other nodes.
    /// `reason` says why the node has stopped, if it has done so by itself.
    fn end_process(&mut self, id: u16, reason: Option<StopReason>) {
        if self.leader() == Some(id) {
            let commits = self.hosts.iter().filter_map(Host::node).map(|node| node.consensus().commit());
            self.failovers.leader_ended(self.now(), commits.max().unwrap_or_default());
        }
        let Some(ended) = self.host_mut(id).end_process(reason) else { return };
        ended.add_counters(&mut self.ended_totals);
        let identities = self.checkers[self.config.group_of(id)].identities();
        identities.set_stale_store(ended.node().me(), ended.node().stale_store().is_some());
        let (member, boot_id) = (ended.node().me(), self.host(id).boot_id());
        for host in self.hosts.iter().filter(|host| host.id() != id) {
            if let Some(delay) = self.config.ends.draw_delay(&mut self.exit_delays) {
                let (to, process) = (host.id(), host.starts());
                self.event_queue.schedule_after(delay, ScheduledEvent::ProcessExit { to, process, member, boot_id });
            }
        }
    }

    /// Pauses a node. Datagrams wait in its sockets.
    pub fn pause(&mut self, id: u16) {
        let host = &mut self.hosts[slot(id)];
        if host.node().is_some() && host.backlog().pause() {
            self.observer.faults_mut().pauses += 1;
            self.observer.record_with(self.event_queue.now(), EventKind::Paused(id), || host.progress());
        }
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, id: u16) {
        if !self.host_mut(id).backlog().resume() {
            return;
        }
        self.record(EventKind::Resumed(id));
        for notice in [Notice::Synced, Notice::SnapshotStoreDone] {
            if self.host_mut(id).backlog().take_deferred(notice) {
                self.end_storage_work(id, self.host(id).starts(), notice);
            }
        }
        self.begin_read(id);
        for (member, boot_id) in self.host_mut(id).backlog().take_exits() {
            self.notify_exit(id, member, boot_id);
        }
        self.wake_node(id);
    }

    /// Changes how reliably nodes notice the end of other processes from now on.
    pub fn set_exit_detection(&mut self, config: ExitDetectionConfig) {
        self.config.ends = config;
    }

    /// Breaks the connection between two running nodes. Node `to` then believes that the process of
    /// `about` has ended.
    pub fn break_connection(&mut self, to: u16, about: u16) {
        if let (Some(_), Some(member)) = (self.node(to), self.node(about).map(Node::me)) {
            self.observer.faults_mut().breaks += 1;
            self.notify_exit(to, member, self.host(about).boot_id());
        }
    }

    /// Tells a node that the process of `member` with this boot id has ended.
    pub fn notify_exit(&mut self, to: u16, member: MemberId, boot_id: u64) {
        if self.node(to).is_some() {
            self.record(EventKind::ToldOfEnd { to, about: member.node().0 });
            self.call_node(to, |node, now| node.handle_peer_gone(now, member, boot_id));
        }
    }

    /// Sets a fault of a node's disk, or repairs the disk. The disk keeps its data.
    pub fn set_disk_fault(&mut self, id: u16, fault: Option<DiskFault>) {
        if self.host_mut(id).volume_mut().set_fault(fault) {
            self.observer.faults_mut().disks += u64::from(fault.is_some());
            self.record(EventKind::Disk(id, fault));
        }
    }

    /// Changes the speed of all disks, including later ones.
    pub fn set_disks(&mut self, config: DiskConfig) {
        self.config.disk = config;
        self.hosts.iter_mut().for_each(|host| host.volume_mut().set_speed(config));
    }

    /// Replaces the disk of a node that does not run with an empty one.
    pub fn replace_disk(&mut self, id: u16) {
        self.hosts[slot(id)].replace_disk(&self.config);
        if let Some(me) = self.host(id).member() {
            self.checkers[0].started(me, false);
            self.checkers[0].identities().set_stale_store(me, false);
        }
    }

    /// Damages the store of a node that does not run, so that its term and vote are lost.
    ///
    /// # Panics
    /// If the node runs, or has no disk.
    pub fn break_store(&mut self, id: u16, damage: StoreDamage) {
        self.count("stores_broken");
        self.host_mut(id).volume_mut().break_store(damage);
    }

    /// Replaces the data of a node that does not run by a copy. If the copy is old, the node has
    /// forgotten its later votes and acknowledged entries.
    ///
    /// # Panics
    /// If the node runs, or has no disk.
    pub fn put_back_data(&mut self, id: u16, copy: DataCopy) {
        self.host_mut(id).put_back(copy);
        self.hosts[slot(id)]
            .member()
            .into_iter()
            .for_each(|me| self.checkers[0].identities().set_stale_store(me, false));
        self.observer.faults_mut().rollbacks += 1;
    }

    /// Kills a durable node and takes its volume away, as if the machine booted without it.
    ///
    /// # Panics
    /// If the node has no stored data.
    pub fn unmount(&mut self, id: u16) -> Unmounted {
        self.kill(id);
        let host = self.host(id);
        let identity = host.stored_identity().expect("the node has data").clone();
        let volume = Unmounted { identity, data: host.volume().copy() };
        self.replace_disk(id);
        volume
    }

    /// Kills a node and mounts its earlier volume, which hides the data that it has stored since.
    pub fn mount(&mut self, id: u16, volume: Unmounted) {
        self.kill(id);
        self.count("volumes_returned");
        self.hosts[slot(id)].write(Write::Store(volume.identity), &self.config);
        self.host_mut(id).put_back(volume.data);
    }

    // Nodes: commands of an operator (protocol.md §7.5, §7.6).

    /// Runs a command on the leader.
    ///
    /// # Errors
    /// The error of the command, or [`CommandError::NotLeader`] if there is no leader.
    pub fn command<T>(
        &mut self,
        command: impl FnOnce(&mut Node, Instant) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let done = self.leader().and_then(|leader| {
            self.host_mut(leader).process_mut()?.note_command();
            self.call_node(leader, command)
        });
        done.unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Asks the leader to admit a node on this host, and starts the node once it is admitted. The
    /// host must run nothing, or a process without state.
    ///
    /// This lets a script choose the moment of each step, because it sends no datagram. A real node
    /// asks for its admission itself; see [`World::start_with`].
    ///
    /// The caller repeats this until it returns the identity of the new node. That is the
    /// incarnation after the last one that ran here.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn admit(&mut self, id: u16, promote: bool) -> Result<Option<MemberId>, CommandError> {
        let last = self.host(id).member().map_or(Incarnation(0), MemberId::incarnation);
        let announced = Applicant::announced(NodeId(id), self.host(id).addresses(), !promote);
        let applicant = Applicant { boot_id: self.next_boot_id(id), after: last, ..announced };
        let Some(me) = self.command(|node, now| node.admit(now, &applicant))? else { return Ok(None) };
        // An operator may ask any node; this one asks the leader.
        let leader = self.leader().and_then(|leader| self.node(leader));
        let told = leader.map(|node| (node.committed_membership().clone(), node.cluster()));
        let Some((members, cluster)) = told.filter(|(members, _)| members.get(me).is_some()) else { return Ok(None) };
        let identity = Identity {
            group: self.config.node.group,
            member: me,
            boot_id: applicant.boot_id,
            cluster,
            membership: members,
        };
        self.hosts[slot(id)].join(identity.clone(), &self.config);
        self.run_node(Startup { identity, is_stored: false, stale_store: None });
        Ok(Some(me))
    }

    /// Asks the leader to remove a node. The caller repeats this until the group does not know the
    /// node any longer.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn remove(&mut self, id: u16) -> Result<(), CommandError> {
        self.command(|node, now| node.remove(now, NodeId(id)))
    }

    /// Asks the leader to transfer leadership to a node, or to the most suitable one.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn request_transfer(&mut self, to: Option<u16>) -> Result<(), CommandError> {
        self.command(|node, now| node.request_transfer(now, to.map(NodeId)))
    }

    /// Lets a node continue alone, because the majority of its group is lost.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn recover(&mut self, id: u16) -> Result<(), CommandError> {
        self.permit_cluster();
        self.call_node(id, Node::recover).unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Prepares a node for being stopped, and returns whether a leader transfer has begun; see
    /// [`Node::resign`].
    pub fn resign(&mut self, id: u16) -> bool {
        self.call_node(id, Node::resign).unwrap_or(false)
    }

    /// Lets a node store the hash of its entries before it is stopped. Returns whether that is
    /// done, or impossible; see [`Node::store_last_hash`].
    pub fn store_last_hash(&mut self, id: u16) -> bool {
        self.call_node(id, |node, _| node.store_last_hash()).unwrap_or(true)
    }

    /// Makes a node accept its leader's state when the replicas have diverged, as `hovercraft
    /// cluster accept-state` does.
    pub fn accept_state_of_leader(&mut self, id: u16) {
        if self.node(id).is_some_and(|node| node.disputed_at().is_some()) {
            self.checkers[self.config.group_of(id)].defers(NodeId(id));
        }
        self.call_node(id, |node, _| node.accept_state_of_leader());
    }

    /// Makes a node take a snapshot; see [`Node::take_snapshot`].
    pub fn take_snapshot(&mut self, id: u16) -> bool {
        self.call_node(id, |node, _| node.take_snapshot()).unwrap_or(false)
    }

    /// Tells a running node that the clocks are right although they have jumped, as `hovercraft
    /// cluster accept-time` does.
    pub fn accept_time(&mut self, id: u16) {
        self.call_node(id, Node::accept_time);
    }

    // Nodes: their addresses (protocol.md §7.14).

    /// Gives a host another address. Datagrams to the old one are lost. Its node learns its new
    /// address, as from the operating system.
    pub fn move_host(&mut self, id: u16) {
        self.host_mut(id).move_on();
        self.observer.faults_mut().moves += 1;
        self.tell_address(id, id);
    }

    /// Returns a host to its previous address.
    pub fn move_host_back(&mut self, id: u16) {
        self.host_mut(id).move_back();
        self.tell_address(id, id);
    }

    /// Tells one node the present address of another one, as a name server does.
    pub fn tell_address(&mut self, to: u16, of: u16) {
        let addresses = self.host(of).addresses();
        if to == of
            && self.node(to).is_some()
            && let Some(seals) = &mut self.seals
        {
            seals.set_addresses(to, addresses);
        }
        if let Some(node) = self.host_mut(to).node_mut() {
            node.handle_address(NodeId(of), &[addresses]);
        }
    }

    /// Tells all running nodes and all clients the present addresses, as a name server does. A node that
    /// starts later learns them too.
    pub fn publish_addresses(&mut self) {
        let hosts = 1..=self.config.hosts();
        self.published = hosts.clone().map(|id| self.host(id).addresses()).collect();
        for to in hosts.clone() {
            hosts.clone().for_each(|of| self.tell_address(to, of));
        }
        let seeds: Vec<_> = hosts.map(|id| self.host(id).addresses().requests).collect();
        self.clients.iter_mut().for_each(|client| client.endpoint_mut().set_seeds(seeds.clone()));
        self.hosts.iter_mut().filter_map(Host::starter_mut).for_each(|starter| starter.set_seeds(&seeds));
    }

    /// Tells all running nodes the length limit in bytes of datagrams on their interfaces, so that
    /// they probe the MTU of their paths.
    pub fn set_packet_limit(&mut self, limit: usize) {
        self.hosts.iter_mut().filter_map(Host::node_mut).for_each(|node| node.set_packet_limit(limit, 0));
    }

    // Nodes: their input and output.

    /// Calls a node with the time of its clock, and executes its outputs. Returns `None` if the node
    /// does not run.
    pub(crate) fn call_node<T>(&mut self, id: u16, call: impl FnOnce(&mut Node, Instant) -> T) -> Option<T> {
        let now = self.local_now(Party::Node(id));
        let result = call(self.host_mut(id).node_mut()?, now);
        self.drive_node(id);
        Some(result)
    }

    fn wake_node(&mut self, id: u16) {
        self.hosts[slot(id)].take_left_report(self.event_queue.now());
        self.call_node(id, |node, now| {
            node.handle_timeout(now);
            node.probe_paths(now);
        });
    }

    fn end_storage_work(&mut self, id: u16, process: u64, notice: Notice) {
        if self.hosts[slot(id)].end_storage_work(notice, process, &mut self.event_queue) {
            self.drive_node(id);
        }
    }

    /// Handles a datagram that reaches a node's socket.
    fn receive(&mut self, id: u16, datagram: Datagram) {
        if datagram.address.port() == START_PORT {
            return self.hand_to_starter(id, None, datagram);
        }
        // With seals, a waiting process has only the packet protector of its operator here.
        if self.is_starting(id) && self.seals.is_none() {
            match (datagram.address.port(), datagram.via) {
                (PEER_PORT, _) => return self.hand_to_starter(id, Some(Socket::Peers), datagram),
                (_, Via::Unicast) => return self.hand_to_starter(id, Some(Socket::Requests), datagram),
                _ => {}
            }
        }
        let NetworkConfig { processing, socket_max, .. } = *self.transit.config();
        let (now, host) = (self.event_queue.now(), self.host_mut(id));
        if host.node().is_none() || host.reads_at_once(processing) && host.backlog().is_idle() {
            self.hand_to_node(id, datagram, now, true);
            return self.drive_node(id);
        }
        if let Err(Full(datagram)) = host.backlog().push(now, datagram, socket_max) {
            self.overflowed(&datagram);
        }
        self.begin_read(id);
    }

    /// Starts processing the next datagram of a node, unless there is none, or one is in progress.
    fn begin_read(&mut self, id: u16) {
        let host = &mut self.hosts[slot(id)];
        if let Some(generation) = host.backlog().begin_read() {
            let wait = host.processing(self.transit.config().processing);
            let begins = host.backlog().busy_until().max(self.event_queue.now());
            self.event_queue.schedule(begins + wait, ScheduledEvent::Read { node: id, generation });
        }
    }

    /// Ends the processing of a datagram: the node takes a batch from its sockets, and reacts.
    fn end_read(&mut self, id: u16, generation: u64) {
        if !self.host_mut(id).backlog().end_read(generation) {
            return;
        }
        let before = self.host(id).packets();
        for number in 0..self.config.read_at_once {
            let (now, host) = (self.event_queue.now(), &mut self.hosts[slot(id)]);
            let Some((datagram, arrived)) = host.backlog().pop() else { break };
            if number > 0 {
                self.observer.judge(now, host.check_state(false, &mut self.checkers[self.config.group_of(id)]));
            }
            self.hand_to_node(id, datagram, arrived, number == 0);
        }
        self.drive_node(id);
        self.hosts[slot(id)].charge(self.event_queue.now(), before);
        self.begin_read(id);
    }

    /// Hands a datagram to a node. Its outputs are executed later, by `drive_node`.
    fn hand_to_node(&mut self, id: u16, datagram: Datagram, arrived: Instant, is_first_of_batch: bool) {
        let is_running = self.node(id).is_some();
        let sender = self.record_delivery(&datagram, is_running);
        let Some(datagram) = &is_running.then(|| self.open(datagram)).flatten() else { return };
        self.hosts[slot(id)].take_left_report(self.event_queue.now());
        if sender != Party::Raw
            && Checkers::inspects(datagram.what)
            && let Some((envelope, message)) = message(&datagram.packet)
        {
            self.checkers[self.config.group_of(id)].received(NodeId(id), &envelope, &message);
        }
        let (now, host) = (self.event_queue.now(), &mut self.hosts[slot(id)]);
        // An earlier datagram of the batch may have stopped the node, which then counts nothing.
        if let Some(imposter) = &mut self.imposter
            && datagram.address.port() == PEER_PORT
            && is_first_of_batch
        {
            let (local, from) = (host.timer().local(now), (sender, datagram.from));
            self.observer.judge(now, imposter.deceive_node(local, host.node_mut(), from, &datagram.packet));
        }
        self.observer.judge(now, host.receive(now, arrived, datagram));
    }

    /// Executes all outputs of a node, and schedules its next timeout.
    fn drive_node(&mut self, id: u16) {
        let (now, host) = (self.event_queue.now(), &mut self.hosts[slot(id)]);
        if host.node().is_none() {
            return;
        }
        host.measure_disk(now, &mut self.longest_state);
        let drained = host.drain(now, &mut self.checkers[self.config.group_of(id)]);
        self.observer.judge(now, drained.found);
        if let Some(node) = host.node() {
            self.exchanges.acted(node);
            let cluster = node.consensus().committed_settings().cluster;
            if cluster.is_complete() && cluster == node.cluster() && cluster != self.latest_cluster.1 {
                self.observer.judge(now, self.clusters.commits(NodeId(id), cluster));
                if !self.config.left_behind.contains(&id) {
                    self.latest_cluster.1 = cluster;
                }
            }
        }
        if let Some(change) = host.take_role_change() {
            if matches!(change, EventKind::Role { role: Role::Leader, .. }) {
                self.count_longer_logs(id);
            }
            self.observer.record(now, change);
        }
        let host = &mut self.hosts[slot(id)];
        host.schedule_storage_work(Notice::Synced, drained.sync, &mut self.event_queue);
        host.schedule_storage_work(Notice::SnapshotStoreDone, drained.snapshot_store, &mut self.event_queue);
        let (local, load) = (host.timer().local(now), host.node().map(Node::load).unwrap_or_default());
        let replies = drained.replies.into_iter().map(|(to, packet)| (to, r2p2::wire::stamp(local, load, packet)));
        drained.sends.into_iter().for_each(|output| self.send(id, output));
        self.flush(Party::Node(id), Thread::Network);
        replies.chain(drained.feedback).for_each(|(to, packet)| self.send(id, Output::Client { to, packet }));
        self.flush(Party::Node(id), Thread::Apply);
        match drained.end {
            End::Crashed => self.kill(id),
            End::Stopped(reason) => {
                self.observer.record_with(now, EventKind::Stopped(id), || reason.to_string());
                self.judge(self.checkers[self.config.group_of(id)].stopped(NodeId(id), &reason));
                *self.ended_totals.entry("programs_refused").or_default() +=
                    u64::from(matches!(reason, StopReason::Incompatible(_)));
                let is_damage = reason.is_damage();
                self.end_process(id, Some(reason));
                if is_damage {
                    self.count("restarts_for_damage");
                    self.start(id);
                }
            }
            End::Waits(timeout) => {
                self.set_alarm(Party::Node(id), timeout);
                self.hosts[slot(id)].schedule_report(&mut self.event_queue);
            }
        }
    }

    /// Counts a new leader in the statistics if another node has a longer log, whose tail the
    /// leader has to replace.
    fn count_longer_logs(&mut self, leader: u16) {
        let last = |id| self.node(id).map_or(0, |node| node.consensus().log().last());
        let excess = (1..=self.hosts()).map(last).max().unwrap_or_default() - last(leader);
        for (name, least) in [("leaders_with_shorter_log", 1), ("leaders_with_much_shorter_log", LONG_TAIL)] {
            *self.ended_totals.entry(name).or_default() += u64::from(excess >= least);
        }
    }

    /// Sends a packet of a node.
    fn send(&mut self, id: u16, output: Output) {
        let (me, addresses) = (Party::Node(id), self.host(id).addresses());
        match output {
            Output::Peers { to: Destination::Group, packet } if self.config.unicast => {
                for at in self.host(id).others().to_vec().into_iter().chain(self.config.node.aggregator) {
                    self.host_mut(id).count_sent();
                    self.transmit((me, addresses.peers), at, Via::Group, packet.clone());
                }
                return;
            }
            Output::Peers { to: Destination::Group, packet } => {
                self.multicast((me, addresses.peers), PEER_GROUP, packet);
            }
            Output::Peers { to: Destination::Peer { at, .. } | Destination::Aggregator { at }, packet } => {
                self.transmit((me, addresses.peers), at, Via::Unicast, packet);
            }
            Output::Client { to, packet } => self.transmit((me, addresses.requests), to, Via::Unicast, packet),
            _ => unreachable!("a host carries out all other outputs itself"),
        }
        self.host_mut(id).count_sent();
    }

    // Clients.

    /// Returns a client's endpoint.
    pub fn client(&self, client: usize) -> &Endpoint {
        self.clients[client].endpoint()
    }

    /// Returns the endpoints of all clients, without those of operators.
    pub fn clients(&self) -> impl Iterator<Item = &Endpoint> {
        self.clients[..self.operator_client(0)].iter().map(ClientHost::endpoint)
    }

    /// Submits an operation of a client.
    pub fn submit(&mut self, client: usize, kind: Kind, body: impl Into<Bytes>) -> Ticket {
        self.try_submit(client, kind, body).expect("the client has not reached its limits")
    }

    /// Submits an operation of a client that may have reached its limits.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn try_submit(&mut self, client: usize, kind: Kind, body: impl Into<Bytes>) -> Result<Ticket, SubmitError> {
        let submitted = self.hand_in(client, Duration::ZERO, kind, body.into());
        self.drive_client(client);
        submitted
    }

    /// Submits several operations of a client before it sends anything, so that they may share one
    /// request (a bundle).
    pub fn submit_together(
        &mut self,
        client: usize,
        operations: impl IntoIterator<Item = (Kind, Bytes)>,
    ) -> Vec<Ticket> {
        let submit = |(kind, body)| self.hand_in(client, Duration::ZERO, kind, body);
        let tickets: Result<_, _> = operations.into_iter().map(submit).collect();
        self.drive_client(client);
        tickets.expect("the client has not reached its limits")
    }

    /// Submits an operation whose caller has already waited for the time `waited`, which counts
    /// towards its deadline. The client sends nothing before it is [driven](World::drive_client).
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn hand_in(&mut self, client: usize, waited: Duration, kind: Kind, body: Bytes) -> Result<Ticket, SubmitError> {
        let now = self.local_now(Party::Client(client));
        let (since, host) = (now - waited, &mut self.clients[client]);
        let submitted = host.endpoint_mut().submit_since(now, since, kind, body.clone());
        if let Ok(ticket) = submitted {
            if self.config.checks {
                host.own_fate().submitted(ticket, kind, body.clone(), since + self.config.client.give_up);
            }
            if let Some(recording) = self.observer.recording() {
                recording.invoked(self.event_queue.now(), client, ticket, kind, body);
            }
            self.record(EventKind::Invoked { client, ticket });
        }
        submitted
    }

    /// Returns the index that the service has seen for the last operation in the log entries up to
    /// `index`. The two can differ, because one entry may hold several operations.
    pub(crate) fn number_after(&self, index: LogIndex) -> u64 {
        self.checkers[0].numbers().last_of(index)
    }

    /// Returns the index that the service has seen for a completed operation within its bundle (a
    /// log entry with several operations). `None` if the entry that the reply names is no bundle
    /// with that operation.
    pub(crate) fn number_in_bundle(&mut self, client: usize, completion: &Completion) -> Option<u64> {
        let name = self.clients[client].own_fate().name(completion.ticket)?;
        self.checkers[0].numbers().within(completion.entry_index?, name)
    }

    /// Makes a client give up an operation.
    pub fn cancel(&mut self, client: usize, ticket: Ticket) {
        self.call_client(client, |endpoint, now| _ = endpoint.cancel(now, ticket));
    }

    /// Makes a client end its session.
    pub fn close(&mut self, client: usize) {
        self.call_client(client, Endpoint::close);
    }

    /// Lets a client end its session, such that the service learns that it has expired.
    pub fn abandon(&mut self, client: usize) {
        self.call_client(client, Endpoint::abandon);
    }

    /// Takes the client's completions since the last call, with their times.
    pub fn completions(&mut self, client: usize) -> Vec<(Instant, Completion)> {
        self.completed.remove(&client);
        self.clients[client].take_completions()
    }

    /// Runs until a client may send again after its congestion control has paused it because of an
    /// overload or an outage.
    ///
    /// # Panics
    /// If the pause is longer than 2 s.
    pub fn await_pause(&mut self, client: usize) {
        let left = self.client(client).core().paused_until().since(self.local_now(Party::Client(client)));
        assert!(left <= Duration::from_secs(2), "client {client} pauses for {left:?}");
        if !left.is_zero() {
            // The clock of the client may be slow.
            self.run_for(left + left / 4);
        }
    }

    /// Returns whether any client has completions that were not taken yet.
    pub fn has_completions(&self) -> bool {
        !self.completed.is_empty()
    }

    /// Returns the first client with completions that were not taken yet.
    pub fn client_with_completions(&self) -> Option<usize> {
        self.completed.first().copied()
    }

    /// Returns whether this client has completions that were not taken yet.
    pub fn has_completions_of(&self, client: usize) -> bool {
        self.clients[client].has_completions()
    }

    /// Takes the messages and other events of the service for a client since the last call, with
    /// their times.
    pub fn events(&mut self, client: usize) -> Vec<(Instant, client::Event)> {
        self.events_with_sessions(client).into_iter().map(|(at, _, event)| (at, event)).collect()
    }

    /// Does the same as [`World::events`], and adds the session that was open at each time.
    pub(crate) fn events_with_sessions(&mut self, client: usize) -> Vec<(Instant, Option<u64>, client::Event)> {
        self.clients[client].take_events()
    }

    /// Sets whether the application of a client ignores the service's events. Ignored messages are
    /// not acknowledged.
    pub fn ignore_events(&mut self, client: usize, ignores: bool) {
        self.clients[client].ignore_events(ignores);
        self.drive_client(client);
    }

    /// Sets whether the applications of all clients take their events only when a new session has
    /// opened.
    pub(crate) fn slow_applications(&mut self, are_slow: bool) {
        for client in 0..self.operator_client(0) {
            self.clients[client].set_slow(are_slow);
            self.drive_client(client);
        }
    }

    /// Puts a client behind a new NAT, or behind none. Its public address changes, unless it had no
    /// NAT and gets none.
    pub fn set_nat(&mut self, client: usize, nat: Option<Nat>) {
        self.clients[client].translation().reset(nat);
    }

    /// Calls a client with the time of its clock, and executes its outputs.
    pub(crate) fn call_client(&mut self, number: usize, call: impl FnOnce(&mut Endpoint, Instant)) {
        let now = self.local_now(Party::Client(number));
        call(self.clients[number].endpoint_mut(), now);
        self.drive_client(number);
    }

    /// Executes all outputs of a client, and schedules its next timeout.
    pub fn drive_client(&mut self, number: usize) {
        let (me, address) = (Party::Client(number), client_address(number));
        let (now, local, date) = (self.now(), self.local_now(me), self.date(me));
        let follow = |seals: &mut Seals| seals.follow_key(number, self.clients[number].endpoint_mut(), local, date);
        let key_due = self.seals.as_mut().map_or(Instant::FAR_FUTURE, follow);
        loop {
            let output = self.clients[number].poll_output(now, local);
            if self.clients[number].has_event_of(now) {
                self.exchanges.end();
            }
            match output {
                EndpointOutput::Transmit { to, packet } => {
                    // Behind a router no client has a session, and each node has its own checkers.
                    self.checkers[0].client_sends(address, &packet);
                    if self.config.checks {
                        self.observer.judge(now, self.clients[number].check_packet(local, &packet));
                    }
                    match (to, self.client(number).group()) {
                        (Recipient::Address(to), _) => self.transmit((me, address), to, Via::Unicast, packet),
                        (Recipient::Group, Receivers::Unicast(members)) => {
                            for to in members.clone() {
                                // The client treats a gateway as a single server.
                                let via = if to == gateway_address() { Via::Unicast } else { Via::Group };
                                self.transmit((me, address), to, via, packet.clone());
                            }
                        }
                        (Recipient::Group, _) => self.multicast((me, address), GROUP, packet),
                    }
                }
                EndpointOutput::Done(completion) if number >= self.operator_client(0) => {
                    self.clients[number].complete(now, completion);
                    self.completed.insert(number);
                }
                EndpointOutput::Done(completion) => {
                    self.observer.judge(now, self.clients[number].check_completion(&completion));
                    if let (Outcome::Ok(_), Some(index)) = (&completion.outcome, completion.entry_index) {
                        self.acknowledged = self.acknowledged.max(index);
                    }
                    if let Some(recording) = self.observer.recording() {
                        recording.ended(now, number, &completion);
                    }
                    let (ticket, outcome) = (completion.ticket, outcome_name(&completion.outcome));
                    self.record(EventKind::Ended { client: number, ticket, outcome });
                    self.failovers.answered(now, completion.entry_index);
                    self.clients[number].complete(now, completion);
                    self.completed.insert(number);
                    self.exchanges.end();
                }
                EndpointOutput::Timeout(at, _) => {
                    if self.config.checks {
                        self.observer.judge(now, self.clients[number].check(local, at));
                    }
                    self.flush(me, Thread::Network);
                    return self.set_alarm(me, at.min(key_due));
                }
            }
        }
    }

    // The hosts of operators.

    /// Returns the index of the client on which the commands of this `operator` run.
    pub(crate) fn operator_client(&self, operator: usize) -> usize {
        self.clients.len() - self.config.operators + operator
    }

    /// Starts the process for an operator's command on the operator's host. Returns the host's
    /// previous client endpoint.
    pub(crate) fn begin_command(&mut self, operator: usize, name: &'static str, node: Option<u16>) -> Endpoint {
        self.count("operator_commands");
        self.record(EventKind::Command { client: self.operator_client(operator), name, node });
        self.start_protectors(Party::Client(self.operator_client(operator)));
        self.end_command(operator)
    }

    /// Ends the process on the host of an operator, and returns its endpoint. The host gets a new
    /// endpoint, which sends nothing by itself.
    pub(crate) fn end_command(&mut self, operator: usize) -> Endpoint {
        let client = self.operator_client(operator);
        let nodes = self.hosts.iter().map(|host| (NodeId(host.id()), host.addresses().requests)).collect();
        let seed = stream(self.config.seed, "command", self.ended_totals["operator_commands"]).random();
        self.completed.remove(&client);
        self.clients[client].replace_process(nodes, seed, &self.config)
    }

    /// Adds one to a counter of `OPERATOR_COUNTERS`, `START_COUNTERS` or `RARE_COUNTERS`.
    pub fn count(&mut self, name: &'static str) {
        *self.ended_totals.entry(name).or_default() += 1;
    }

    /// Returns how often [`World::count`] was called with `name`.
    pub(crate) fn counted(&self, name: &str) -> u64 {
        self.ended_totals.get(name).copied().unwrap_or(0)
    }

    /// Returns the highest log index in any successful reply that a client has received.
    pub(crate) fn acknowledged(&self) -> LogIndex {
        self.acknowledged
    }

    /// Returns whether the nodes have disks.
    pub(crate) fn is_durable(&self) -> bool {
        self.config.node.durable
    }

    /// Loads a backup of the node `from` into the newest program, as `cluster restore` does, and
    /// compares its state with that of the replicas. Returns the applier (the part that runs the
    /// service) with the loaded state.
    pub fn check_backup(&mut self, from: u16, mut backup: Opened) -> Applier {
        self.count("backups_checked");
        let program = &self.programs[self.programs.len() - 1];
        let mut config =
            ApplierConfig { format: program.versions().own().format(), ..ApplierConfig::new(NodeId(from)) };
        config.settings.service = Arc::new(program.versions().own().with_version(0));
        let mut applier = Applier::new(program.make(0), config);
        let found = match applier.restore(&mut backup.state) {
            Ok(()) => self.checkers[0].loaded_backup(NodeId(from), backup.info.index, &applier),
            Err(error) => {
                Err(Violation::RecipeFails { what: format!("the backup of n{from} cannot be loaded: {error}") })
            }
        };
        self.judge(found);
        applier
    }

    // Restores and recoveries (protocol.md §3.7). Each begins a timeline with checkers of its own.

    /// Gives up the stopped `cluster`, because a new cluster will start from its backup at the log
    /// index `index`.
    pub fn begin_restore(&mut self, cluster: ClusterId, index: LogIndex) {
        self.count("clusters_restored");
        let new = self.new_checkers();
        let old = self.checkers[0].restore(new, cluster, index);
        self.leave_behind(old, None);
    }

    /// Gives up the cluster of the running node `survivor`, which will continue alone. Returns the
    /// index of the last entry that the cluster has executed and that is on the survivor's disk.
    pub fn begin_recovery(&mut self, survivor: u16) -> LogIndex {
        let (new, process) = (self.new_checkers(), self.hosts[slot(survivor)].process().expect("the survivor runs"));
        let old = self.checkers[0].recover(new, process.node(), process.applier());
        let consensus = process.node().consensus();
        let is_executed = |index: &LogIndex| old.committed_term(*index) == consensus.log().term_at(*index);
        let kept = (consensus.commit() + 1..=consensus.persisted()).take_while(is_executed).last();
        let kept = kept.unwrap_or(consensus.commit()).min(consensus.persisted());
        self.leave_behind(old, Some(survivor));
        kept
    }

    /// Assigns all hosts except the `survivor` to the replaced cluster, so that its checkers `old`
    /// go on checking their nodes.
    fn leave_behind(&mut self, old: Checkers, survivor: Option<u16>) {
        self.permit_cluster();
        self.latest_cluster.0 = ClusterId::UNKNOWN;
        self.config.left_behind = (1..=self.hosts()).filter(|id| Some(*id) != survivor).collect();
        self.checkers.truncate(1);
        self.checkers.push(old);
    }

    /// Returns the index of the last entry that any node of the previous, replaced cluster has
    /// executed.
    pub fn executed_by_replaced_cluster(&self) -> LogIndex {
        self.checkers.get(1).map_or(0, Checkers::executed)
    }

    /// Kills a node, and gives its host an empty data directory for the present cluster.
    pub fn discard_data(&mut self, id: u16) {
        self.kill(id);
        self.hosts[slot(id)].replace_disk(&self.config);
        self.config.left_behind.remove(&id);
    }

    /// Runs `cluster restore` on a host where no node runs, for a new cluster of the nodes `all`.
    /// With `may_crash`, the command dies after a random number of file changes.
    pub fn restore(&mut self, id: u16, all: &[u16], backup: Opened, may_crash: bool) -> Restoration {
        let first = Membership::of_voters(all.iter().map(|id| (addresses::member(*id), addresses(*id))));
        let restoration = self.host_mut(id).volume_mut().restore(backup, &first, may_crash);
        match restoration.clone() {
            Restoration::Complete(identity) => {
                self.record(EventKind::Start(id, "is restored from a backup"));
                self.checkers[0].restored_with(&identity.membership);
                self.hosts[slot(id)].write(Write::Store(identity), &self.config);
            }
            Restoration::Incomplete => self.count("restores_crashed"),
            Restoration::Refused | Restoration::Broken(_) => {}
        }
        restoration
    }

    // Aggregators.

    /// Returns the number of hosts for aggregators.
    pub fn aggregators(&self) -> u16 {
        self.config.aggregators
    }

    /// Returns the core of an aggregator, if it runs.
    pub fn aggregator(&self, number: u16) -> Option<&Aggregator> {
        self.aggregators.get(usize::from(number))?.core()
    }

    /// Starts an aggregator on a host where none runs. The new process has no state.
    pub fn start_aggregator(&mut self, number: u16) {
        let host = &mut self.aggregators[usize::from(number)];
        if host.core().is_some() {
            return;
        }
        let mut rng = stream(self.config.seed, "aggregator", u64::from(number) << 32 | host.starts());
        let core = Aggregator::new(self.config.aggregator(rng.random()));
        host.start(core, Clock::start(self.event_queue.now(), self.config.clocks, &mut rng));
        self.checkers[0].aggregator_started(number);
        self.start_protectors(Party::Aggregator(number));
        self.record(EventKind::Aggregator(number, "starts"));
    }

    /// Kills an aggregator: its state is lost.
    pub fn kill_aggregator(&mut self, number: u16) {
        let Some(core) = self.aggregators[usize::from(number)].kill() else { return };
        tally::add_aggregator(&mut self.ended_totals, core.totals());
        self.record(EventKind::Aggregator(number, "is killed"));
    }

    /// Pauses an aggregator. A limited number of datagrams waits for it.
    pub fn pause_aggregator(&mut self, number: u16) {
        if self.aggregators[usize::from(number)].pause() {
            self.observer.faults_mut().pauses += 1;
            self.record(EventKind::Aggregator(number, "is paused"));
        }
    }

    /// Resumes a paused aggregator, which then processes the waiting datagrams.
    pub fn resume_aggregator(&mut self, number: u16) {
        let Some(waiting) = self.aggregators[usize::from(number)].resume() else { return };
        self.record(EventKind::Aggregator(number, "resumes"));
        waiting.into_iter().for_each(|datagram| self.hand_to_aggregator(number, datagram));
        self.wake_aggregator(number);
    }

    fn wake_aggregator(&mut self, number: u16) {
        let now = self.local_now(Party::Aggregator(number));
        let Some(core) = self.aggregators[usize::from(number)].active() else { return };
        core.handle_timeout(now);
        self.drive_aggregator(number);
    }

    /// Hands a datagram to an aggregator. Its outputs are executed later, by `drive_aggregator`.
    fn hand_to_aggregator(&mut self, number: u16, datagram: Datagram) {
        let Some(Datagram { from, ref packet, .. }) = self.open(datagram) else { return };
        let (local, sender) = (self.local_now(Party::Aggregator(number)), self.party(from));
        let Some(core) = self.aggregators[usize::from(number)].active() else { return };
        if let Some(imposter) = &mut self.imposter {
            self.observer.judge(self.event_queue.now(), imposter.deceive_aggregator(local, number, core, from, packet));
        }
        // Addresses outside the world are no members, so their messages acknowledge nothing.
        if sender != Party::Raw {
            self.checkers[0].aggregator_received(number, packet);
        }
        core.handle_packet(local, from, packet);
    }

    /// Executes all outputs of an aggregator, and schedules its next timeout.
    fn drive_aggregator(&mut self, number: u16) {
        let (me, address) = (Party::Aggregator(number), aggregator_address());
        let now = self.local_now(me);
        while let Some(core) = self.aggregators[usize::from(number)].active() {
            match core.poll_output(now) {
                RoleOutput::Send { to, packet } => {
                    self.observer.judge(self.event_queue.now(), self.checkers[0].aggregator_sent(number, &packet));
                    if matches!(to, To::One(PEER_GROUP)) {
                        self.multicast((me, address), PEER_GROUP, packet);
                    } else {
                        to.addresses()
                            .iter()
                            .for_each(|to| self.transmit((me, address), *to, Via::Unicast, packet.clone()));
                    }
                }
                RoleOutput::SendAs { .. } => unreachable!("an aggregator sends only from its own address"),
                RoleOutput::Timeout(at) => {
                    // The state of an aggregator is small enough for a check at each step.
                    self.observer.judge(self.event_queue.now(), checkers::self_check::judge(me, || core.check()));
                    self.flush(me, Thread::Network);
                    return self.set_alarm(me, at);
                }
            }
        }
    }

    // The gateway or the router.

    /// Returns the gateway's core, if there is a gateway and it runs.
    pub fn gateway(&self) -> Option<&Gateway> {
        self.gateway.core()?.gateway()
    }

    /// Returns the router's core, if there is a router and it runs.
    pub fn router(&self) -> Option<&Router> {
        self.gateway.core()?.router()
    }

    /// Starts the configured gateway or router if it does not run. The new process has no state.
    pub fn start_gateway(&mut self) {
        if self.gateway.core().is_some() {
            return;
        }
        // The first nodes are known from the beginning, and other ones when they have run.
        let known = self.hosts.iter().filter(|host| host.id() <= self.config.nodes || host.member().is_some());
        let nodes: Vec<Address> = known.map(|host| host.addresses().requests).collect();
        let mut rng = stream(self.config.seed, "gateway", self.gateway.starts());
        let Some(core) = Forwarder::new(&self.config, &nodes, &mut rng) else { return };
        self.gateway.start(core, Clock::start(self.now(), self.config.clocks, &mut rng));
        self.start_protectors(Party::Gateway);
        self.record(EventKind::Gateway("starts"));
    }

    /// Kills the gateway or router: its state is lost.
    pub fn kill_gateway(&mut self) {
        if self.gateway.kill().is_some() {
            self.record(EventKind::Gateway("is killed"));
        }
    }

    /// Pauses the gateway or router. A limited number of datagrams waits for it.
    pub fn pause_gateway(&mut self) {
        if self.gateway.pause() {
            self.observer.faults_mut().pauses += 1;
            self.record(EventKind::Gateway("is paused"));
        }
    }

    /// Resumes the gateway or router, which then processes the waiting datagrams.
    pub fn resume_gateway(&mut self) {
        let Some(waiting) = self.gateway.resume() else { return };
        self.record(EventKind::Gateway("resumes"));
        waiting.into_iter().for_each(|datagram| self.hand_to_gateway(datagram));
        self.drive_gateway(None);
    }

    fn hand_to_gateway(&mut self, datagram: Datagram) {
        if let Some(Datagram { from, packet, .. }) = self.open(datagram) {
            self.drive_gateway(Some((from, packet)));
        }
    }

    /// Hands `datagram`, a source address and a packet, to the gateway or router; with `None`,
    /// signals a timeout instead. Executes and checks all outputs, and schedules the next timeout.
    fn drive_gateway(&mut self, datagram: Option<(Address, Bytes)>) {
        let (me, now) = (Party::Gateway, self.local_now(Party::Gateway));
        let is_from_node = datagram.as_ref().is_some_and(|(from, _)| matches!(self.party(*from), Party::Node(_)));
        let Some(core) = self.gateway.active() else { return };
        let handled = datagram.map(|(from, packet)| core.handle_packet(now, from, is_from_node, packet));
        if handled.is_none() {
            core.handle_timeout(now);
        }
        self.exchanges.routed(core.router().map_or(0, Router::waiting));
        let mut said = Vec::new();
        while let Some(core) = self.gateway.active() {
            match core.poll_output(now) {
                RoleOutput::Send { to, packet } => {
                    to.addresses().iter().for_each(|to| self.forward(*to, packet.clone()));
                    said.push((to, packet));
                }
                RoleOutput::SendAs { from, to, packet } => self.transmit((me, from), to, Via::Unicast, packet),
                RoleOutput::Timeout(at) => {
                    self.observer.judge(self.event_queue.now(), core.check(now, handled, &said));
                    self.flush(me, Thread::Network);
                    return self.set_alarm(me, at);
                }
            }
        }
    }

    /// Sends a packet from the address of the gateway or router.
    fn forward(&mut self, to: Address, packet: Bytes) {
        let from = (Party::Gateway, gateway_address());
        if to == GROUP {
            return self.multicast(from, GROUP, packet);
        }
        // A gateway sends to all nodes, a router to one.
        let to_all = matches!(self.party(to), Party::Node(_)) && self.config.router.is_none();
        self.transmit(from, to, if to_all && self.config.unicast { Via::Group } else { Via::Unicast }, packet);
    }

    // Faults of the network.

    /// Drops everything that one party sends to another.
    pub fn block(&mut self, from: Party, to: Party) {
        if self.transit.block(from, to) {
            self.record(EventKind::Blocked { from, to, more: 0 });
        }
    }

    /// Cuts a node off from all other nodes, clients and aggregators, except for the nodes in
    /// `friends`.
    pub fn isolate(&mut self, id: u16, friends: &[u16]) {
        for other in self.nodes_and_clients().chain((0..self.aggregators()).map(Party::Aggregator)) {
            let friend = matches!(other, Party::Node(node) if friends.contains(&node) || node == id);
            if !friend {
                self.block(Party::Node(id), other);
                self.block(other, Party::Node(id));
            }
        }
    }

    /// Reverts [`World::block`], [`World::isolate`], [`World::lose_when`] and
    /// [`World::impersonate`].
    pub fn heal(&mut self) {
        self.transit.heal();
        self.imposter = None;
        self.record(EventKind::Healed);
    }

    /// Reverts [`World::block`] and [`World::isolate`], but keeps the rules of
    /// [`World::lose_when`].
    pub fn reconnect(&mut self) {
        self.transit.reconnect();
    }

    /// Drops every datagram for which `rule` returns true. Returns a number for
    /// [`World::remove_rule`].
    pub fn lose_when(&mut self, rule: impl FnMut(&Flight<'_>) -> bool + 'static) -> u64 {
        self.transit.add_rule(Box::new(rule))
    }

    /// Removes a rule for dropping datagrams. `number` is the value that `lose_when` has returned.
    pub fn remove_rule(&mut self, number: u64) {
        self.transit.remove_rule(number);
    }

    /// Changes the network's configuration.
    pub fn set_network(&mut self, network: NetworkConfig) {
        self.transit.set_config(network);
        self.observer.record_with(self.now(), EventKind::NetworkChanged, || network.to_string());
    }

    /// Moves a party away from all others: each datagram to it or from it takes `one_way` longer.
    pub fn set_distance(&mut self, party: Party, one_way: Duration) {
        self.transit.set_distance(party, one_way);
    }

    /// Injects invalid messages before the fraction `share` of the messages that nodes and
    /// aggregators receive from each other, until [`World::heal`].
    pub fn impersonate(&mut self, share: f64) {
        self.imposter = (share > 0.0).then(|| Imposter::new(share, &self.config));
    }

    // Seals (protocol.md §3.5).

    /// Returns the keys and packet protectors, if the world [encrypts packets](WorldConfig::seals).
    pub fn seals(&self) -> Option<&Seals> {
        self.seals.as_ref()
    }

    /// Returns the keys and packet protectors, to replace keys or to make clocks wrong.
    pub fn seals_mut(&mut self) -> Option<&mut Seals> {
        self.seals.as_mut()
    }

    /// Gives a machine its part of the operator's present key file; see [`Seals::rotate`]. A node
    /// reads the file at its next start, and every other process [at once](Self::reload_keys).
    pub fn install_keys(&mut self, party: Party) {
        self.seals.iter_mut().for_each(|seals| seals.copy_keys(party));
        self.reload_keys(party);
    }

    /// Makes a client, gateway, router or aggregator read its key file again, which gives it a new
    /// packet protector. If the key of a client has changed, its operations in flight get time to
    /// complete.
    pub fn reload_keys(&mut self, party: Party) {
        match (party, &mut self.seals) {
            (Party::Client(number), Some(seals)) => {
                seals.begin_key_change(number);
                self.drive_client(number);
            }
            (Party::Aggregator(_) | Party::Gateway, Some(_)) => self.start_protectors(party),
            _ => {}
        }
    }

    /// Lets an attacker without a key replay some of the encrypted datagrams of the run.
    pub fn replay(&mut self, rng: &mut SmallRng) {
        for datagram in self.eavesdropper.attack(rng) {
            self.observer.faults_mut().replayed += 1;
            self.checkers[0].attacker_sends(datagram.from, &datagram.packet);
            self.transit.bypass(self.party(datagram.from), datagram, &mut self.event_queue, &mut self.observer);
        }
    }

    /// Returns the time of day of a party's machine.
    fn date(&self, party: Party) -> WallTime {
        let date =
            if let Party::Node(id) = party { self.host(id).time_of_day(self.now()) } else { self.true_time_of_day() };
        date.as_nanos() / 1000
    }

    /// Gives a process new packet protectors, if the world encrypts packets.
    fn start_protectors(&mut self, party: Party) {
        let addresses = match party {
            Party::Node(id) if !self.is_starting(id) => Some(self.host(id).addresses()),
            _ => None,
        };
        let date = self.date(party);
        self.seals.iter_mut().for_each(|seals| seals.start(party, addresses, date));
    }

    /// Encrypts and sends the datagrams that a thread has [queued](Self::post).
    fn flush(&mut self, sender: Party, thread: Thread) {
        let date = self.date(sender);
        let Some((datagrams, found)) = self.seals.as_mut().map(|seals| seals.seal(sender, thread, date)) else {
            return;
        };
        self.judge(found);
        datagrams.into_iter().for_each(|datagram| self.launch(sender, datagram));
    }

    /// Authenticates and decrypts a datagram for its receiver. Returns `None` if the packet
    /// protector refuses or consumes it. Sends the protector's own messages, such as challenges.
    fn open(&mut self, datagram: Datagram) -> Option<Datagram> {
        let (now, me, date) = (self.now(), datagram.to, self.date(datagram.to));
        let Some(seals) = &mut self.seals else { return Some(datagram) };
        if let Party::Node(id) = me
            && datagram.address.port() != START_PORT
        {
            seals.set_members(id, self.hosts[slot(id)].others().len() + 1);
        }
        let (opened, found) = seals.open(now, date, &datagram);
        self.judge(found);
        if opened.is_none() && datagram.what == "feedback" {
            self.count("feedback_refused");
        }
        let source = match me {
            Party::Node(_) if datagram.address.port() == START_PORT => datagram.address,
            Party::Node(id) if datagram.address.port() == PEER_PORT => self.host(id).addresses().peers,
            Party::Node(id) => self.host(id).addresses().requests,
            Party::Client(number) => client_address(number),
            _ => datagram.address,
        };
        while let Some((to, packet, found)) = self.seals.as_mut().and_then(|seals| seals.poll_control(me, date)) {
            self.judge(found);
            let control = Datagram::new(now, (me, source), (self.party(to), to), Via::Unicast, packet.clone());
            self.launch(me, Datagram { what: "protector", sealed: Some(Box::new(packet)), ..control });
        }
        opened
    }

    // Addresses outside the world.

    /// Sends a datagram from an address outside the world to one address.
    pub fn send_raw(&mut self, from: Address, to: Address, packet: Bytes) {
        self.transmit((Party::Raw, from), to, Via::Unicast, packet);
    }

    /// Sends a datagram from an address outside the world to the request group of all nodes.
    pub fn send_raw_to_group(&mut self, from: Address, packet: Bytes) {
        self.multicast((Party::Raw, from), GROUP, packet);
    }

    /// Takes the datagrams that have arrived at an address outside the world.
    pub fn mailbox(&mut self, address: Address) -> Vec<Bytes> {
        self.outside.take_mail(address)
    }

    /// Passes to another world what this one has sent to it since the last call: all multicast, and
    /// replies to its hosts. The first call only connects the worlds.
    pub fn pass_to(&mut self, other: &mut Self) {
        for (from, to, packet) in self.outside.take_exports() {
            other.observer.faults_mut().of_neighbour += 1;
            match to {
                GROUP | PEER_GROUP => other.multicast((Party::Raw, from), to, packet),
                _ => other.send_raw(from, to, packet),
            }
        }
    }

    // The path of a datagram.

    fn nodes_and_clients(&self) -> impl Iterator<Item = Party> + use<> {
        (1..=self.hosts()).map(Party::Node).chain((0..self.clients.len()).map(Party::Client))
    }

    fn party(&self, address: Address) -> Party {
        addresses::party(address, self.config.hosts(), self.config.clients)
    }

    /// Sends a datagram to one address. `from` is the sender, with the source address that it uses.
    fn transmit(&mut self, from: (Party, Address), address: Address, via: Via, packet: Bytes) {
        self.post(from.0, Datagram::new(self.now(), from, (self.party(address), address), via, packet));
    }

    /// Sends one datagram to all nodes at the multicast address `group`.
    fn multicast(&mut self, from: (Party, Address), group: Address, packet: Bytes) {
        self.post(from.0, Datagram::new(self.now(), from, (Party::Raw, group), Via::Group, packet));
    }

    /// Sends a datagram. If the world encrypts packets, the datagram is queued until the next
    /// [flush](Self::flush) of its process.
    fn post(&mut self, sender: Party, datagram: Datagram) {
        match &mut self.seals {
            Some(seals) if sender != Party::Raw => seals.queue(datagram),
            _ => self.launch(sender, datagram),
        }
    }

    /// Hands a datagram to the network.
    fn launch(&mut self, sender: Party, mut datagram: Datagram) {
        datagram.position = self.exchanges.position();
        if self.config.checks {
            self.judge(self.exchanges.sent(sender, datagram.what));
        }
        if datagram.is_multicast() {
            return self.launch_multicast(sender, datagram);
        }
        let (now, to, address) = (self.now(), datagram.to, datagram.address);
        let departed = if sender == to { Some(now) } else { self.transit.depart(now, sender, datagram.wire().len()) };
        if let Party::Aggregator(_) = to {
            // All aggregators share one address, so each receives a copy.
            for number in 1..self.aggregators() {
                self.cross(departed, sender, datagram.copy_for(Party::Aggregator(number), address));
            }
        }
        self.cross(departed, sender, datagram);
    }

    /// Hands a datagram for all nodes to the network. Internal messages also reach the aggregators.
    /// The network decides separately for each receiver whether it is lost.
    fn launch_multicast(&mut self, sender: Party, datagram: Datagram) {
        let (now, is_internal) = (self.now(), datagram.address == PEER_GROUP);
        self.outside.export(datagram.from, datagram.address, datagram.wire());
        let departed = self.transit.depart(now, sender, datagram.wire().len());
        for id in 1..=self.hosts() {
            let to = Party::Node(id);
            if sender == to && !self.config.loopback {
                continue;
            }
            let address = self.host(id).present(if is_internal { peer_address(id) } else { request_address(id) });
            // A datagram from a host to itself does not use its link.
            self.cross(if sender == to { Some(now) } else { departed }, sender, datagram.copy_for(to, address));
        }
        if is_internal {
            for number in 0..self.aggregators() {
                self.cross(departed, sender, datagram.copy_for(Party::Aggregator(number), aggregator_address()));
            }
        }
    }

    /// Takes a datagram through the NAT of its sender or receiver, and through the network.
    fn cross(&mut self, departed: Option<Instant>, sender: Party, mut datagram: Datagram) {
        let passes_nat = match (sender, datagram.to) {
            (Party::Client(number), _) => {
                let is_multicast = datagram.via == Via::Group && !self.config.unicast;
                let public = self.clients[number].translation().outbound(datagram.from, datagram.address, is_multicast);
                if let Some(public) = public.filter(|public| *public != datagram.from) {
                    datagram.from = public;
                    self.checkers[0].client_sends(public, &datagram.packet);
                }
                public.is_some()
            }
            (_, Party::Client(number)) => {
                self.clients[number].translation().admits(client_address(number), datagram.from, datagram.address)
            }
            _ => true,
        };
        self.eavesdropper.record(&datagram);
        let has_left = matches!(datagram.to, Party::Node(id) if self.host(id).has_left(datagram.address));
        self.transit.cross(
            departed,
            sender,
            datagram,
            passes_nat && !has_left,
            &mut self.event_queue,
            &mut self.observer,
        );
    }

    /// Delivers now a datagram that a `lose_when` rule has intercepted earlier. It meets no further
    /// network faults. `packet` and `wire` are the fields of its [`Flight`].
    pub fn arrive_late(&mut self, from: Address, address: Address, packet: Bytes, wire: Bytes) {
        let sender = self.party(from);
        let datagram = Datagram::new(self.now(), (sender, from), (self.party(address), address), Via::Unicast, packet);
        let datagram = Datagram { sealed: self.config.seals.then(|| Box::new(wire)), ..datagram };
        self.transit.bypass(sender, datagram, &mut self.event_queue, &mut self.observer);
    }

    /// Handles a datagram that reaches its receiver.
    fn deliver(&mut self, datagram: Datagram) {
        if let Party::Node(id) = datagram.to {
            return self.receive(id, datagram);
        }
        self.record_delivery(&datagram, true);
        match datagram.to {
            Party::Client(number) => {
                let Some(Datagram { from, packet, .. }) = self.open(datagram) else { return };
                if !self.config.checks {
                    return self.call_client(number, |endpoint, now| endpoint.handle_datagram(now, from, &packet));
                }
                let local = self.local_now(Party::Client(number));
                self.observer.judge(self.event_queue.now(), self.clients[number].receive_checked(local, from, &packet));
                self.drive_client(number);
            }
            Party::Aggregator(number) => {
                let host = self.aggregators.get_mut(usize::from(number));
                if let Some(datagram) = host.and_then(|host| host.receive(datagram)) {
                    self.hand_to_aggregator(number, datagram);
                    self.drive_aggregator(number);
                }
            }
            Party::Gateway => {
                if let Some(datagram) = self.gateway.receive(datagram) {
                    self.hand_to_gateway(datagram);
                }
            }
            Party::Node(_) | Party::Raw => {
                self.outside.receive(datagram.from, datagram.address, datagram.wire().clone())
            }
        }
    }

    /// Records that a datagram reaches its destination host. `is_heard` is whether a process runs
    /// there to receive it. Returns the datagram's sender.
    fn record_delivery(&mut self, datagram: &Datagram, is_heard: bool) -> Party {
        let Datagram { id, to, what, .. } = *datagram;
        let (from, len) = (self.party(datagram.from), datagram.wire().len());
        self.transit.count_delivery(self.now(), from, datagram);
        self.exchanges.received(datagram.position);
        let fate = if is_heard { Fate::Delivered(self.now()) } else { Fate::Unheard(self.now()) };
        self.record(EventKind::Datagram { id, from, to, what, len, fate });
        from
    }

    /// Records that the receiver's queue or socket had no room for a datagram.
    fn overflowed(&mut self, datagram: &Datagram) {
        self.transit.overflowed(self.event_queue.now(), self.party(datagram.from), datagram, &mut self.observer);
    }

    // Clocks and alarms.

    /// Returns the local time of a party, or the world's time if the party has no clock.
    pub fn local_now(&self, party: Party) -> Instant {
        let timer = match party {
            Party::Node(id) => Some(self.host(id).timer()),
            Party::Client(number) => Some(self.clients[number].timer()),
            Party::Aggregator(number) => self.aggregators.get(usize::from(number)).map(RoleHost::timer),
            Party::Gateway => Some(self.gateway.timer()),
            Party::Raw => None,
        };
        timer.map_or(self.now(), |timer| timer.local(self.now()))
    }

    /// Returns the true time of day.
    pub fn true_time_of_day(&self) -> UnixTime {
        clock::true_time_of_day(self.now() + self.leaped)
    }

    /// Sets the drift of a party's clock in parts per million, until its process restarts. The rate
    /// is at least half that of the world.
    pub fn set_drift(&mut self, party: Party, ppm: i64) {
        self.change_clock(party, |clock, now| clock.set_drift(now, ppm));
    }

    /// Makes a clock jump ahead.
    pub fn jump_clock(&mut self, party: Party, by: Duration) {
        self.observer.faults_mut().clock_jumps += 1;
        self.record(EventKind::ClockJumped { party, by });
        self.change_clock(party, |clock, now| clock.jump(now, by));
    }

    /// Lets time pass without simulating it: all clocks jump ahead together, and so does the time of
    /// day. [`World::now`] stays the same, so datagrams and disks take as long as before.
    pub fn leap(&mut self, by: Duration) {
        self.observer.faults_mut().leaps += 1;
        self.record(EventKind::Leap { by });
        self.leaped += by;
        self.hosts.iter_mut().for_each(|host| host.leap(by));

        let roles = (0..self.aggregators()).map(Party::Aggregator).chain([Party::Gateway]);
        for party in self.nodes_and_clients().chain(roles) {
            self.change_clock(party, |clock, now| clock.jump(now, by));
        }
    }

    /// Sets a clock back. Because no clock goes back, it stands still until it reaches its old time
    /// again, or until [`World::let_clocks_run`].
    pub fn set_clock_back(&mut self, party: Party, by: Duration) {
        self.observer.faults_mut().clock_stalls += 1;
        self.record(EventKind::ClockStalled { party, by });
        self.change_clock(party, |clock, now| clock.set_back(now, by));
    }

    /// Restarts the clocks of nodes and clients that stand still because they were set back. They
    /// continue from the time that they show.
    pub fn let_clocks_run(&mut self) {
        for party in self.nodes_and_clients() {
            self.change_clock(party, Clock::go_on);
        }
    }

    /// Changes a clock, and adapts the alarm that depends on it.
    fn change_clock(&mut self, party: Party, change: impl FnOnce(&mut Clock, Instant)) {
        let now = self.now();
        let wake_up = self.timer_mut(party).and_then(|timer| timer.change_clock(now, change));
        self.event_queue.schedule_wake_up(party, wake_up);
    }

    /// Schedules the next wake-up of a party, at a time on its own clock.
    fn set_alarm(&mut self, party: Party, deadline: Instant) {
        let now = self.now();
        let wake_up = self.timer_mut(party).and_then(|timer| timer.set(deadline, now));
        self.event_queue.schedule_wake_up(party, wake_up);
    }

    /// Handles the scheduled wake-up event `number` of a party's timer. It wakes the party if its
    /// deadline has come.
    fn ring(&mut self, party: Party, number: u64) {
        let now = self.now();
        let Some((is_due, wake_up)) = self.timer_mut(party).map(|timer| timer.fired(number, now)) else { return };
        self.event_queue.schedule_wake_up(party, wake_up);
        match party {
            _ if !is_due => {}
            // A paused node wakes up when it resumes.
            Party::Node(id) if self.host(id).is_paused() => {}
            Party::Node(id) => self.wake_node(id),
            Party::Client(number) => self.call_client(number, Endpoint::handle_timeout),
            Party::Aggregator(number) => self.wake_aggregator(number),
            Party::Gateway => self.drive_gateway(None),
            Party::Raw => {}
        }
    }

    fn timer_mut(&mut self, party: Party) -> Option<&mut Timer> {
        match party {
            Party::Node(id) => Some(self.host_mut(id).timer_mut()),
            Party::Client(number) => Some(self.clients[number].timer_mut()),
            Party::Aggregator(number) => self.aggregators.get_mut(usize::from(number)).map(RoleHost::timer_mut),
            Party::Gateway => Some(self.gateway.timer_mut()),
            Party::Raw => None,
        }
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<&Node> = self.hosts.iter().filter_map(Host::node).collect();
        f.debug_struct("World").field("now", &self.now()).field("nodes", &nodes).finish_non_exhaustive()
    }
}

/// Returns the position of a node's host among all hosts.
fn slot(id: u16) -> usize {
    usize::from(id - 1)
}
