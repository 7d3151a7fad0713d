//! A phase that stops and starts the nodes of a small cluster in every possible way. See
//! docs/internals/protocol/restart.md.
//!
//! The other phases keep a majority alive, because their clients check a single history. Here any
//! set of nodes may lose its data at any time, and a supervisor restarts them with the same
//! options.
//!
//! Each episode is a burst of faults, after which all nodes must become members again without
//! losing a write. If a majority is lost, the operator steps in with `cluster recover`, or with
//! `cluster init` if no data is left. Until then the cluster must not acknowledge anything new.
//! Otherwise the operator only replaces disks that a node refuses, and restores entries that no
//! member can supply.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::{ConfiguredNode, InitError};
use hovercraft_core::admin::{AdminCommand, AdminMessage};
use hovercraft_core::message::Message;
use hovercraft_core::{MemberId, Mode, Node, NodeId};
use r2p2::Address;
use r2p2::client::{Class, Outcome, Ticket};
use r2p2::wire::Packet;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use simulator::checkers::Violation;
use simulator::flight::{Party, message};
use simulator::recording::RecordingConfig;
use simulator::registers::{Request, decode_reply};
use simulator::streams::stream;
use simulator::swarm::faults::{UNAIDED_RECOVERY_TIMEOUT, return_lost_data};
use simulator::swarm::operators::membership::latest_witnessed_batch;
use simulator::swarm::options::Sampler;
use simulator::swarm::terminal::{Purpose, Terminal};
use simulator::swarm::{Options, POLL_INTERVAL, StallTimer, Verdict};
use simulator::world::{DamageLimit, Launch, Loss, StoreDamage, request_address};
use simulator::{Flight, NetworkConfig, Registers, World, WorldConfig};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.3;
/// Episodes after the initial start, not counting those for lost votes, power losses and
/// damaged files.
const EPISODES: u32 = 3;
const POWER_EPISODES: u32 = 3;
const DAMAGE_EPISODES: u32 = 4;
/// Time limit for becoming healthy after a burst of faults.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a majority must be lost before the operator acts.
const LOST_AFTER: Duration = Duration::from_millis(150);
/// Measured on the command's own clock.
const INIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a fault waits for its precondition.
const PRECONDITION_TIMEOUT: Duration = Duration::from_millis(300);

/// Options of the phase in which nodes stop, lose their data and restart.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Starts {
    /// Number of initial members.
    pub nodes: u16,
    /// Number of spare hosts that may join.
    pub spares: u16,
    /// Whether the nodes have disks.
    pub is_durable: bool,
    /// Whether nodes lose their disks. Without disks, every restart loses the data.
    pub wipes: bool,
    /// Whether stores may be rolled back, and an extra episode destroys their terms and votes.
    /// Requires disks.
    pub loses_votes: bool,
    /// Whether the durability is `os`, and extra episodes cut the power of any machines. Requires
    /// disks.
    pub loses_power: bool,
    /// Whether extra episodes damage the files of stopped nodes. Requires disks.
    pub damages_files: bool,
    /// See [`Launch::crashes`].
    pub crashes: f64,
    /// Fraction of datagrams lost during the faults.
    pub loss: f64,
}

impl Starts {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        let is_durable = draw.chance("durable starts", 0.4);
        let nodes = *draw.pick(
            "starting nodes",
            if is_durable {
                &[1, 3, 3, 3, 3]
            } else {
                &[1, 2, 3, 3, 3]
            },
        );

        if !draw.chance("starts", SHARE) {
            return None;
        }
        Some(Self {
            nodes,
            spares: *draw.pick("starting spares", &[0, 1, 1, 2]),
            is_durable,
            wipes: is_durable,
            loses_votes: is_durable && nodes == 3,
            loses_power: is_durable && draw.chance("starts lose power", 0.4),
            damages_files: is_durable,
            crashes: *draw.pick("crashing starts", &[0.0, 0.1, 0.25]),
            loss: draw.share("loss of starts", 0.1),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "start phase", 0);
        let mut config = WorldConfig::new(rng.random(), self.nodes);
        config.collect = true;
        config.recording = recording;
        config.spares = self.spares;
        config.operators = 1;
        config.waits_for_init = true;
        config.unicast = options.network.unicast;
        config.loopback = false;
        config.node.durable = self.is_durable;
        if self.loses_power {
            config.storage.syncs = false;
            // Lets the few unsynced batches span segments.
            config.storage.segment_bytes = 2 << 10;
        }
        config.node.mode = if options.cluster.mode == Mode::Raft {
            Mode::Raft
        } else {
            Mode::Hovercraft
        };
        config.client.needs_cluster = true;
        config.client.timeout = Duration::from_secs(3600);
        config.launch = Launch {
            delay_max: Duration::from_millis(40),
            knows_first_only: rng.random(),
            crashes: self.crashes,
            ..Launch::default()
        };

        let launch = config.launch;
        let network = config.network;
        let world = slot.insert(World::new(config, Registers::default));
        let launches = vec![launch; self.nodes.into()];
        let mut phase = Phase {
            options: *self,
            world,
            rng,
            launches,
            rollback: None,
            stale: BTreeSet::new(),
            init_datagrams: Rc::default(),
            pending: Vec::new(),
            value: None,
        };

        let stall = phase
            .run(options.seed, network)
            .err()
            .map(|what| format!("in the phase of starts, {what}"));
        super::verdict_on(phase.world, stall)
    }
}

impl fmt::Display for Starts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            nodes,
            spares,
            is_durable,
            wipes,
            loses_votes,
            loses_power,
            damages_files,
            crashes,
            loss,
        } = self;
        write!(
            f,
            "{nodes} nodes and {spares} spares, disks {is_durable}, wiped disks {wipes}, lost \
             votes {loses_votes}, power losses {loses_power}, damaged files {damages_files}, \
             crashes {:.0}%, loss {:.1}%",
            crashes * 100.0,
            loss * 100.0
        )
    }
}

struct Phase<'a> {
    options: Starts,
    world: &'a mut World,
    rng: SmallRng,
    /// Launch options of the cluster's nodes, which occupy the first hosts.
    launches: Vec<Launch>,
    rollback: Option<Rollback>,
    /// Members that a power loss has made stale.
    stale: BTreeSet<MemberId>,
    /// The last command that `cluster init` sent to each node.
    init_datagrams: Rc<RefCell<BTreeMap<Party, Bytes>>>,
    /// Increments in flight.
    pending: Vec<Ticket>,
    /// The register's expected value after all increments. `None` from `cluster init` or
    /// `cluster recover` until the cluster is healthy, the only time when writes may be lost.
    value: Option<u64>,
}

/// A member whose data was rolled back to an earlier copy.
struct Rollback {
    member: MemberId,
    acceptances: Rc<RefCell<Acceptances>>,
}

/// Tracks which witnesses have accepted a restarted member. They remember its later data, so after
/// a rollback they must reject it.
#[derive(Debug)]
struct Acceptances {
    /// The other members when the data was copied. Their later incarnations start with empty disks,
    /// so they don't count.
    witnesses: BTreeSet<MemberId>,
    /// The member's processes that have introduced themselves so far.
    processes: BTreeSet<u32>,
    by: BTreeSet<MemberId>,
}

impl Acceptances {
    fn new(witnesses: BTreeSet<MemberId>) -> Self {
        Self {
            witnesses,
            processes: BTreeSet::new(),
            by: BTreeSet::new(),
        }
    }

    fn observe(&mut self, member: MemberId, flight: &Flight<'_>) {
        if !matches!(flight.what, "members_query" | "peer_hello_ack") {
            return;
        }
        match message(flight.packet) {
            Some((envelope, Message::PeerHelloAck(peer_hello_ack)))
                if self.processes.contains(&peer_hello_ack.process) =>
            {
                self.by.extend(self.witnesses.get(&envelope.from));
            }
            Some((envelope, _)) if envelope.from == member => {
                _ = self.processes.insert(envelope.process)
            }
            _ => {}
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyWhile {
    /// The copy misses the latest writes.
    Running,
    /// The copy may miss nothing but the node's next start.
    Stopped,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Init {
    Undisturbed,
    /// A node may restart during the command.
    WithRestart,
}

/// Fault injection.
impl Phase<'_> {
    /// Runs all episodes. `network` is the configuration between the bursts of faults.
    fn run(&mut self, seed: u64, network: NetworkConfig) -> Result<(), String> {
        let options = self.options;
        let last = if options.loses_votes {
            EPISODES + 1
        } else {
            EPISODES
        };
        let power_episodes = if options.loses_power {
            POWER_EPISODES
        } else {
            0
        };
        let damage_episodes = if options.damages_files {
            DAMAGE_EPISODES
        } else {
            0
        };
        for episode in 0..=last + power_episodes + damage_episodes {
            self.world.network_mut().set_config(NetworkConfig {
                loss: options.loss,
                ..network
            });
            if episode > last + power_episodes {
                self.damage_files();
            } else if episode > last {
                self.lose_power();
            } else if episode > EPISODES {
                self.rng = stream(seed, "lost votes", 0);
                self.lose_votes();
            } else if episode > 0 {
                self.grow_or_roll_back();
                self.disturb(options.wipes);
            } else if self.rng.random_bool(0.5) {
                // Let the faults hit the initial start.
                self.init(Init::WithRestart);
                self.disturb(options.wipes);
            }

            self.world.network_mut().set_config(network);
            self.repair()?;
        }
        Ok(())
    }

    /// Before a burst of faults, randomly adds a node, rolls one back, or does nothing.
    fn grow_or_roll_back(&mut self) {
        let has_spare = *self.nodes().end() < self.world.hosts();
        match self.rng.random_range(0..6) {
            _ if has_spare && self.rng.random() => self.grow(),
            _ if !self.options.loses_votes => {}
            0 | 1 => {}
            2 => self.roll_back(CopyWhile::Running),
            _ => self.roll_back(CopyWhile::Stopped),
        }
    }

    /// Injects a burst of faults. With `wipes`, restarted nodes may lose their disks.
    fn disturb(&mut self, wipes: bool) {
        for _ in 0..self.rng.random_range(1..=3) {
            let id = self.any_node();
            let wipes = wipes && self.rng.random_bool(0.3);
            let mut restarted: Vec<u16> = self.nodes().collect();
            match self.rng.random_range(0..8) {
                0 => {
                    self.world.node_mut(id).kill();
                    restarted.clear();
                }
                1 => restarted = vec![id],
                2 => {
                    self.world.network_mut().isolate(id, &[]);
                    restarted.clear();
                }
                3 => {}
                4 => restarted.retain(|_| self.rng.random()),
                _ => {
                    let spared = self.mostly_newest_node();
                    if self.rng.random() {
                        self.world.network_mut().isolate(spared, &[]);
                    }
                    restarted.retain(|id| *id != spared);
                }
            }

            if self.rng.random_bool(0.3) {
                self.write();
            }
            for id in restarted {
                if wipes {
                    self.world.node_mut(id).kill();
                    self.world.disk_mut(id).replace();
                }
                self.restart(id);
            }
            let pause = Duration::from_millis(self.rng.random_range(0..60));
            self.world.run_for(pause);
        }

        if self.rng.random_bool(0.2) {
            self.init(Init::Undisturbed);
        }
        let hold = Duration::from_millis(self.rng.random_range(0..150));
        self.world.run_for(hold);
    }

    fn nodes(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.launches.len() as u16
    }

    fn any_node(&mut self) -> u16 {
        let nodes = self.nodes();
        self.rng.random_range(nodes)
    }

    /// Prefers the newest node, because the other members know least about it.
    fn mostly_newest_node(&mut self) -> u16 {
        if self.rng.random_bool(0.6) {
            *self.nodes().end()
        } else {
            self.any_node()
        }
    }

    fn restart(&mut self, id: u16) {
        self.world.node_mut(id).kill();
        self.world
            .node_mut(id)
            .start_with(self.launches[usize::from(id - 1)]);
    }

    fn write(&mut self) {
        self.write_padded(0);
    }

    fn write_padded(&mut self, padding: usize) {
        if let Some(value) = &mut self.value {
            *value += 1;
        }
        let mut request = Request::Add(0, 1).encode().to_vec();
        request.resize(request.len() + padding, 0);
        let ticket = self.world.client_mut(0).submit(Class::Write, request);
        self.pending.push(ticket);
    }

    /// Joins a spare node, possibly while a member is down and misses the change.
    fn grow(&mut self) {
        let id = self.nodes().end() + 1;
        if id > 3 && self.rng.random_bool(0.8) {
            let absent = *[1, 1, 1, 2, 3]
                .choose(&mut self.rng)
                .expect("the list is not empty");
            self.world.node_mut(absent).kill();
        }

        let learner = self.options.is_durable && self.rng.random_bool(0.7);
        self.launches.push(Launch {
            join: true,
            learner,
            ..self.launches[0]
        });
        // After a recovery, even unused hosts belong to the previous cluster's checkers.
        self.world.disk_mut(id).discard_data();
        self.restart(id);
        self.world.run_until(PRECONDITION_TIMEOUT, |world| {
            is_member(world, id) && world.nodes().members_settled()
        });
    }

    /// Destroys one node's store, and injects a burst of faults.
    ///
    /// Sometimes it stops all nodes and damages all other stores but one too, so that no leader may
    /// add a node. The operator restores those from copies after the burst.
    fn lose_votes(&mut self) {
        let id = self.any_node();
        let spared = self.any_node();
        self.write();
        if !self.world.run_until(PRECONDITION_TIMEOUT, |world| {
            world.nodes().is_known_to_all(id)
        }) {
            return;
        }

        let stopped: Vec<u16> = if self.rng.random_bool(0.3) {
            self.nodes().collect()
        } else {
            vec![id]
        };
        for id in &stopped {
            self.world.node_mut(*id).kill();
        }
        let others = stopped.iter().filter(|other| ![id, spared].contains(other));
        let copies: Vec<_> = others
            .map(|other| (*other, self.world.host(*other).volume().copy()))
            .collect();
        for victim in copies.iter().map(|(other, _)| *other).chain([id]) {
            let damage = [StoreDamage::Wal, StoreDamage::Registers, StoreDamage::Files]
                .choose(&mut self.rng);
            self.world
                .disk_mut(victim)
                .break_store(*damage.expect("the list is not empty"));
        }

        for id in stopped {
            self.restart(id);
        }
        self.disturb(false);
        for (other, copy) in copies {
            self.world.node_mut(other).kill();
            self.world.disk_mut(other).roll_back(copy);
        }
    }

    /// Cuts the power of any machines, possibly several times, after writes that one node may have
    /// missed. Another node may be cut off instead when they boot, so there may be no witness.
    fn lose_power(&mut self) {
        self.move_partition();
        for _ in 0..self.rng.random_range(1..=6) {
            self.write();
            if self.rng.random_bool(0.2) {
                let id = self.any_node();
                self.world.node_mut(id).take_snapshot();
            }
            self.world
                .run_for(Duration::from_millis(self.rng.random_range(0..10)));
        }

        let first = self.any_node();
        let share = [0.0, 0.0, 0.5, 1.0][self.rng.random_range(0..4)];
        for _ in 0..self.rng.random_range(1..=2) {
            for id in self.nodes() {
                if id == first || self.rng.random_bool(share) {
                    self.cut_power(id);
                    self.restart(id);
                }
            }
            self.move_partition();
            self.world
                .run_for(Duration::from_millis(self.rng.random_range(0..200)));
        }
        if self.rng.random_bool(0.3) {
            self.disturb(false);
        }
    }

    fn move_partition(&mut self) {
        self.world.network_mut().reconnect();
        if self.rng.random_bool(0.8) {
            let id = self.any_node();
            self.world.network_mut().isolate(id, &[]);
        }
    }

    fn cut_power(&mut self, id: u16) {
        if self.rng.random_bool(0.2) {
            self.world.host_mut(id).volume_mut().close_at_next_kill();
            self.world.node_mut(id).kill();
        }
        // An only member continues without what it has lost, which the checkers would report.
        let is_alone = self.launches.len() == 1;
        if is_alone {
            self.world.host_mut(id).volume_mut().write_back();
        }

        let loss = if self.rng.random() {
            Loss::Random
        } else {
            Loss::Everything
        };
        if self.world.disk_mut(id).cut_power(loss) && !is_alone {
            self.stale.extend(self.world.host(id).member());
        }
    }

    /// Stops some or all nodes while their logs may differ, and damages their files. Any of them
    /// may lose entries, and one that the group can spare may lose anything.
    fn damage_files(&mut self) {
        // A sole member has no peer to repair it.
        if self.launches.len() == 1 {
            if self.world.hosts() > 1 {
                self.grow();
            }
            return;
        }
        let Some(members) = self.world.nodes().members().cloned() else {
            return;
        };
        let victim = self.any_node();
        let can_spare_victim = members.is_quorum(|member| member.node().0 != victim)
            && self.world.nodes().is_known_to_all(victim);

        self.fill_disks();
        self.depose_leaders();

        let share = [0.3, 1.0, 1.0][self.rng.random_range(0..3)];
        let mut stopped: Vec<u16> = self.nodes().collect();
        stopped.retain(|id| *id == victim || self.rng.random_bool(share));
        for &id in &stopped {
            self.stop_and_reconfigure(id);
            if id == victim && can_spare_victim && self.rng.random_bool(0.7) {
                self.world.disk_mut(id).damage(DamageLimit::Store);
            } else if self.rng.random_bool(0.6) {
                self.world.disk_mut(id).damage(DamageLimit::Entries);
            }
            if self.rng.random() {
                let volume = self.world.host_mut(id).volume_mut();
                volume.corrupt_next_received();
            }
        }

        self.world.network_mut().reconnect();
        for id in stopped {
            self.restart(id);
        }
        self.world.run_for(self.launches[0].delay_max);
        self.repeat_init();
        if self.rng.random_bool(0.3) {
            self.disturb(false);
        }
    }

    /// Adds entries of various sizes, and often the same snapshot on several nodes.
    fn fill_disks(&mut self) {
        for _ in 0..self.rng.random_range(1..=6) {
            let padding = 8 << self.rng.random_range(0..10);
            self.write_padded(padding);
            self.world.run_for(Duration::from_millis(3));
            if self.rng.random_bool(0.2) {
                for id in self.nodes() {
                    if self.rng.random_bool(0.8) {
                        self.world.node_mut(id).take_snapshot();
                    }
                }
            }
        }
    }

    /// Cuts off up to two successive leaders from the other nodes, each with an entry that only it
    /// has. Returns before the logs agree again.
    fn depose_leaders(&mut self) {
        let Some(first) = self.world.leader().filter(|_| self.rng.random_bool(0.8)) else {
            return;
        };
        self.write_to_isolated(first);
        if self.rng.random_bool(0.4) {
            return;
        }

        let has_successor = |world: &mut World| {
            let leader = world.leader().filter(|id| *id != first);
            let node = leader.and_then(|id| world.node(id));
            node.is_some_and(|node| node.applied() == node.consensus().log().last())
        };
        if !self.world.run_until(PRECONDITION_TIMEOUT, has_successor) || self.rng.random_bool(0.3) {
            return;
        }

        let Some(second) = self.world.leader() else {
            return;
        };
        let stored_term =
            |world: &World, id| Some(world.host(id).volume().stored()?.hard_state.term);
        let second_term = stored_term(self.world, second);
        self.world.network_mut().reconnect();
        self.world.network_mut().isolate(second, &[]);
        // The first leader is then in a term of which it has no entry yet.
        self.world.run_until(PRECONDITION_TIMEOUT, |world| {
            stored_term(world, first) > second_term
        });
    }

    fn write_to_isolated(&mut self, leader: u16) {
        for other in self.nodes().filter(|other| *other != leader) {
            let mut network = self.world.network_mut();
            network.block(Party::Node(leader), Party::Node(other));
            network.block(Party::Node(other), Party::Node(leader));
        }
        self.write();
        self.world.run_for(Duration::from_millis(3));
    }

    /// Kills a node, or stops it cleanly and gives it another durability and segment size.
    fn stop_and_reconfigure(&mut self, id: u16) {
        let is_clean = self.world.node(id).is_some() && self.rng.random();
        if is_clean {
            self.world.host_mut(id).volume_mut().close_at_next_kill();
        }
        self.world.node_mut(id).kill();
        if is_clean {
            let segment_bytes = 1 << self.rng.random_range(10..16);
            let volume = self.world.host_mut(id).volume_mut();
            volume.reconfigure(self.rng.random_bool(0.7), segment_bytes);
        }
    }

    /// Delivers late copies of the last `cluster init` to the nodes that wait to be added.
    fn repeat_init(&mut self) {
        let from = Address::new([10, 9, 8, 8], 888);
        for id in self.nodes() {
            let datagram = self.init_datagrams.borrow().get(&Party::Node(id)).cloned();
            if let Some(datagram) = datagram
                && self.world.host(id).is_starting()
            {
                let mut network = self.world.network_mut();
                network.send_raw(from, request_address(id), datagram);
            }
        }
    }

    /// Rolls a random node back to an earlier copy of its data, after all other members have seen a
    /// later state.
    fn roll_back(&mut self, copy_while: CopyWhile) {
        let id = self.any_node();
        let Some(member) = self.world.host(id).member() else {
            return;
        };
        if copy_while == CopyWhile::Stopped {
            self.world.node_mut(id).kill();
        }

        let volume = self.world.host(id).volume();
        let copy = volume.copy();
        let last = volume.stored().map_or(0, |stored| stored.number);
        let others = self.nodes().filter(|other| *other != id);
        let witnesses: BTreeSet<_> = others
            .filter_map(|other| self.world.host(other).member())
            .collect();
        let acceptances = Rc::new(RefCell::new(Acceptances::new(witnesses.clone())));
        let record = Rc::clone(&acceptances);
        self.world.network_mut().lose_when(move |flight| {
            record.borrow_mut().observe(member, flight);
            false
        });

        if copy_while == CopyWhile::Stopped {
            self.restart(id);
        }
        if copy_while == CopyWhile::Running || self.rng.random_bool(0.3) {
            self.write();
        }

        let others = self.launches.len() - 1;
        let is_witnessed = |world: &mut World| match copy_while {
            CopyWhile::Running => {
                latest_witnessed_batch(world, id).is_some_and(|known| known > last)
            }
            CopyWhile::Stopped => acceptances.borrow().by.len() == others,
        };
        if self.world.run_until(PRECONDITION_TIMEOUT, is_witnessed) {
            self.world.node_mut(id).kill();
            self.world.disk_mut(id).roll_back(copy);
            acceptances.replace(Acceptances::new(witnesses));
            self.rollback = Some(Rollback {
                member,
                acceptances,
            });
            self.restart(id);
        }
    }
}

/// The simulated operator.
impl Phase<'_> {
    /// Ends the faults, and restarts nodes until the cluster is healthy. On a timeout, returns
    /// what's still wrong.
    fn repair(&mut self) -> Result<(), String> {
        self.world.network_mut().reconnect();
        let timer = StallTimer::start(self.world, REPAIR_TIMEOUT);
        let mut alive_at = self.world.now();
        let mut restore_data_at = self.world.now() + UNAIDED_RECOVERY_TIMEOUT;
        while let Err(what) = self.check_health() {
            timer.check(self.world, &what)?;

            if self.world.now() >= restore_data_at {
                restore_data_at = self.world.now() + UNAIDED_RECOVERY_TIMEOUT;
                return_lost_data(self.world, &BTreeSet::new());
            }
            for id in self.nodes() {
                if self.world.host(id).has_refused_disk() {
                    self.world.node_mut(id).kill();
                    self.world.disk_mut(id).replace();
                }
                if !self.world.host(id).is_starting() && self.world.node(id).is_none() {
                    self.restart(id);
                }
            }
            if self.nodes().all(|id| !has_data(self.world, id)) {
                self.init(Init::Undisturbed);
            }

            if !self.quorums().contains(&false) {
                alive_at = self.world.now();
            } else if self.world.now() >= alive_at + LOST_AFTER {
                self.recover();
            }
            self.world.run_for(POLL_INTERVAL);
        }

        self.rollback = None;
        self.stale.clear();
        self.world.network_mut().heal();
        Ok(())
    }

    /// Returns, for each running node, whether a quorum of its membership still has intact data.
    fn quorums(&self) -> Vec<bool> {
        let is_intact = |member: MemberId| {
            let stored = self.world.host(member.node().0).stored_identity();
            let is_rolled_back = self
                .rollback
                .as_ref()
                .is_some_and(|rollback| rollback.member == member);
            stored.is_some_and(|stored| stored.member == member)
                && !is_rolled_back
                && !self.stale.contains(&member)
        };
        self.nodes()
            .filter_map(|id| self.world.node(id))
            // A node under repair has only the membership from before the damage.
            .filter(|node| node.damaged_at().is_none())
            .map(|node| node.membership().is_quorum(is_intact))
            .collect()
    }

    /// Runs `cluster init`, which must be a no-op while any initial member has data.
    fn init(&mut self, init: Init) {
        let first = 1..=self.options.nodes;
        let has_begun = |world: &World| first.clone().any(|id| has_data(world, id));
        // The operator wouldn't abandon a node that has data.
        if !has_begun(self.world) && self.nodes().any(|id| has_data(self.world, id)) {
            return;
        }

        let absent = self.any_node();
        let mut without = Vec::new();
        if self.options.nodes > 2 && !has_data(self.world, absent) && self.rng.random_bool(0.3) {
            without.push(NodeId(absent));
            self.world.node_mut(absent).kill();
        }
        let node = |id| ConfiguredNode {
            node: NodeId(id),
            address: request_address(id),
            joins: !first.contains(&id),
            may_be_in_memory: true,
        };
        let nodes: Vec<_> = self.nodes().map(node).collect();
        let datagrams = Rc::clone(&self.init_datagrams);
        self.world.network_mut().lose_when(move |flight| {
            if is_init(flight) {
                let mut datagrams = datagrams.borrow_mut();
                datagrams.insert(flight.to, flight.packet.clone());
            }
            false
        });
        let mut terminal = Terminal::<Result<(), InitError>>::new(Purpose::Members);
        terminal.start(self.world, "init", None, async move |operator| {
            operator
                .init(&nodes, &without, INIT_TIMEOUT)
                .await
                .map(drop)
        });

        let mut restart = match init {
            Init::WithRestart => Some(self.any_node()),
            Init::Undisturbed => None,
        };
        let mut is_permitted = false;
        while terminal.poll(self.world).is_none() && self.world.observer().violation().is_none() {
            if !is_permitted && !has_begun(self.world) {
                is_permitted = true;
                self.world.cluster_mut().permit_founding();
                self.value = None;
                self.rollback = None;
                self.stale.clear();
            }
            // The terminal has just sent its next queries, or the command itself.
            if let Some(id) = restart
                && self.rng.random_bool(0.05)
            {
                restart = None;
                self.world.node_mut(id).kill();
                let launch = Launch {
                    delay_max: Duration::ZERO,
                    ..self.launches[usize::from(id - 1)]
                };
                self.world.node_mut(id).start_with(launch);
            }
            self.world.run_for(POLL_INTERVAL);
        }
    }

    /// Checks that a cluster without a majority acknowledges no write, and then recovers it from
    /// the node with the newest log.
    fn recover(&mut self) {
        let was_lost = !self.quorums().contains(&true);
        self.check_replies();
        self.write();
        let probe = self.pending[self.pending.len() - 1];
        self.world.run_for(LOST_AFTER / 3);
        self.check_replies();
        if was_lost && !self.pending.contains(&probe) && self.value.is_some() {
            let what = "a write was acknowledged after the loss of a majority, without an operator"
                .to_owned();
            self.world.report(Violation::InvalidReply { what });
            return;
        }
        if !self.quorums().contains(&false) {
            return;
        }

        let ranked = self.nodes().filter_map(|id| {
            let node = self.world.node(id)?;
            let status = node.status(self.world.local_now(Party::Node(id)));
            Some((status.recovery_rank(), id))
        });
        let Some((_, survivor)) = ranked.max() else {
            return;
        };
        self.recover_from(survivor);
    }

    /// Lets `survivor` continue alone, and rejoins the others. Discards all data if it can't.
    fn recover_from(&mut self, survivor: u16) {
        let others: Vec<u16> = self.nodes().filter(|id| *id != survivor).collect();
        for id in &others {
            self.world.node_mut(*id).kill();
        }
        self.value = None;
        self.rollback = None;
        self.stale.clear();
        // Datagrams still in flight from the others may let the survivor commit an entry.
        self.world.run_for(Duration::from_millis(20));
        let is_alone = |world: &mut World| {
            world
                .node(survivor)
                .is_none_or(|node| node.consensus().leader().is_none())
        };
        let is_member =
            |node: &Node| node.membership().get(node.me()).is_some() && node.damaged_at().is_none();
        let can_continue = self.world.run_until(2 * LOST_AFTER, is_alone)
            && self.world.node(survivor).is_some_and(is_member);
        if !can_continue {
            for id in self.nodes() {
                self.world.disk_mut(id).discard_data();
            }
            return;
        }

        self.world.cluster_mut().begin_recovery(survivor);
        if let Err(error) = self.world.node_mut(survivor).recover() {
            self.world.report(Violation::RecipeFails {
                what: format!("`cluster recover` fails: {error}"),
            });
        }
        for id in others {
            self.world.disk_mut(id).discard_data();
            self.world.node_mut(id).start_with(Launch {
                join: true,
                knows_first_only: false,
                ..self.launches[usize::from(id - 1)]
            });
        }
    }

    /// Collects completed increments. They may only fail while a new cluster is being started.
    fn check_replies(&mut self) {
        for (_, completion) in self.world.client_mut(0).take_completions() {
            self.pending.retain(|ticket| *ticket != completion.ticket);
            let succeeded = matches!(
                &completion.outcome,
                Outcome::Ok(reply) if decode_reply(reply).is_some()
            );
            if self.value.is_some() && !succeeded {
                let what = format!("an increment has ended as {:?}", completion.outcome);
                self.world.report(Violation::InvalidReply { what });
            }
        }
    }

    /// Returns why the cluster isn't healthy yet. Reports lost writes and accepted stale stores as
    /// violations.
    fn check_health(&mut self) -> Result<(), String> {
        if let Some(Rollback {
            member,
            acceptances,
        }) = &self.rollback
            && let Some(&witness) = acceptances.borrow().by.first()
        {
            let member = *member;
            self.world
                .report(Violation::StaleStoreAccepted { member, witness });
        }
        self.check_replies();

        let world = &*self.world;
        let rolled_back = self.rollback.as_ref().map(|rollback| rollback.member);
        let is_rolled_back = |id| rolled_back.is_some() && world.host(id).member() == rolled_back;
        if let Some(id) = self
            .nodes()
            .find(|id| !is_member(world, *id) || is_rolled_back(*id))
        {
            return Err(format!("n{id} has not become a member with complete data"));
        }

        let leader = world
            .leader()
            .and_then(|id| world.node(id))
            .ok_or("there is no leader")?;
        let last = leader.consensus().log().last();
        if !world.nodes().members_settled()
            || self
                .nodes()
                .any(|id| world.node(id).map(Node::applied) != Some(last))
        {
            return Err("the members do not catch up".to_owned());
        }
        if !self.pending.is_empty() {
            return Err("the client gets no reply".to_owned());
        }
        if world.client(0).core().cluster() != leader.cluster().0 {
            self.write();
            return Err("the client does not find the cluster".to_owned());
        }

        let value = world.service::<Registers>(leader.me().node().0).value(0);
        if let Some(expected) = self.value.replace(value)
            && expected != value
        {
            let what =
                format!("after all increments the register must be {expected}, but it is {value}");
            self.world.report(Violation::InvalidReply { what });
        }
        Ok(())
    }
}

/// Whether a node is running, not stale, and in the leader's committed membership.
fn is_member(world: &World, id: u16) -> bool {
    world
        .node(id)
        .zip(world.nodes().members())
        .is_some_and(|(node, members)| {
            members.get(node.me()).is_some() && node.stale_store().is_none()
        })
}

fn is_init(flight: &Flight<'_>) -> bool {
    flight.what == "request"
        && Packet::new_checked(&flight.packet[..]).is_ok_and(|packet| {
            matches!(
                AdminMessage::decode(packet.payload()),
                Ok(AdminMessage::Command(AdminCommand::Init(_), _))
            )
        })
}

fn has_data(world: &World, id: u16) -> bool {
    world.host(id).stored_identity().is_some()
}
