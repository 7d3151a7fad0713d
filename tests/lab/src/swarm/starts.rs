//! A further phase of some runs: a small cluster whose nodes end and start in all ways
//! (docs/internals/protocol/restart.md).
//!
//! The other phases keep a majority alive, because their clients check one history. Here any set of
//! nodes may lose its data at any time, and a supervisor starts them again with unchanged options.
//!
//! The phase has a few episodes. In each, a burst of faults hits the cluster. Then all nodes must
//! become members again, and the cluster must still have every write. Only after the loss of a
//! majority does the operator act: with `cluster recover`, or with `cluster init` if no data is
//! left. Until then the cluster must acknowledge nothing new.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_admin::operator::{ConfiguredNode, InitError};
use hovercraft_core::message::Message;
use hovercraft_core::{MemberId, Mode, Node, NodeId};
use r2p2::client::{Class, Outcome, Ticket};
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use simulator::checkers::Violation;
use simulator::flight::message;
use simulator::recording::RecordingConfig;
use simulator::registers::{Request, decode_reply};
use simulator::streams::stream;
use simulator::swarm::operators::membership::known_batch;
use simulator::swarm::options::Draw;
use simulator::swarm::terminal::{Purpose, Terminal};
use simulator::swarm::{LOOK_EVERY, Options, Verdict};
use simulator::world::{Launch, StoreDamage, request_address};
use simulator::{Flight, Registers, World, WorldConfig};

/// Share of the runs that have this phase.
const SHARE: f64 = 0.3;
/// Number of episodes after the cluster's first start, without the optional one for lost votes. An
/// episode is a burst of faults and the repair after it.
const EPISODES: u32 = 3;
/// Maximum time in which the cluster must become healthy after a burst of faults.
const REPAIRED_WITHIN: Duration = Duration::from_secs(10);
/// Time for which a majority must be lost before the operator acts.
const LOST_AFTER: Duration = Duration::from_millis(150);
/// Time limit of `cluster init`, on the clock of the command.
const INIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a fault waits for its precondition.
const PREPARED_WITHIN: Duration = Duration::from_millis(300);

/// The options of the phase in which nodes stop, lose their data and restart.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Starts {
    /// Number of initial members.
    pub nodes: u16,
    /// Number of hosts whose nodes may join.
    pub spares: u16,
    /// Whether the nodes have disks.
    pub is_durable: bool,
    /// Whether nodes lose their disks. Without disks, every restart loses the data.
    pub wipes: bool,
    /// Whether stores may be rolled back, and a further episode damages stores so that they lose
    /// term and vote. Only with disks.
    pub loses_votes: bool,
    /// See [`Launch::crashes`].
    pub crashes: f64,
    /// Share of datagrams that are lost during the faults.
    pub loss: f64,
}

impl Starts {
    /// Draws the options, if the run has this phase.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        let is_durable = draw.chance("durable starts", 0.4);
        let nodes = *draw.pick(
            "starting nodes",
            if is_durable {
                &[1, 3, 3, 3, 3]
            } else {
                &[1, 2, 3, 3, 3]
            },
        );
        draw.chance("starts", SHARE).then(|| Self {
            nodes,
            spares: *draw.pick("starting spares", &[0, 1, 1, 2]),
            is_durable,
            wipes: is_durable,
            loses_votes: is_durable && nodes == 3,
            crashes: *draw.pick("crashing starts", &[0.0, 0.1, 0.25]),
            loss: draw.share("loss of starts", 0.1),
        })
    }

    /// Executes the phase. `slot` keeps its world, also after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "start phase", 0);
        let mut config = WorldConfig::new(rng.random(), self.nodes);
        (config.collect, config.recording, config.spares) = (true, recording, self.spares);
        (config.node.durable, config.operators, config.waits_for_init) = (self.is_durable, 1, true);
        (config.unicast, config.loopback) = (options.network.unicast, false);
        config.node.mode = if options.cluster.mode == Mode::Raft {
            Mode::Raft
        } else {
            Mode::Hovercraft
        };
        (config.client.needs_cluster, config.client.timeout) = (true, Duration::from_secs(3600));
        let delay_max = Duration::from_millis(40);
        let knows_first_only = rng.random();
        config.launch = Launch {
            delay_max,
            knows_first_only,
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
            forgetful: None,
            pending: Vec::new(),
            value: None,
        };
        let mut episode = |number| {
            phase
                .world
                .network_mut()
                .set_config(simulator::NetworkConfig {
                    loss: self.loss,
                    ..network
                });
            // The faults of the first episode may hit the first start.
            if number > EPISODES {
                phase.rng = stream(options.seed, "lost votes", 0);
                phase.lose_votes();
            } else if number > 0 {
                phase.grow_or_roll_back();
                phase.disturb(self.wipes);
            } else if phase.rng.random_bool(0.5) {
                phase.init(true);
                phase.disturb(self.wipes);
            }
            phase.world.network_mut().set_config(network);
            phase
                .repair()
                .err()
                .map(|what| format!("in the phase of starts, {what}"))
        };
        let stall = (0..=EPISODES + u32::from(self.loses_votes)).find_map(&mut episode);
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
            crashes,
            loss,
        } = self;
        write!(
            f,
            "{nodes} nodes and {spares} spares, disks {is_durable}, wiped disks {wipes}, lost \
             votes {loses_votes}, crashes {:.0}%, loss {:.1}%",
            crashes * 100.0,
            loss * 100.0
        )
    }
}

/// The state of a running phase in which nodes stop, lose their data and restart.
struct Phase<'a> {
    options: Starts,
    world: &'a mut World,
    rng: SmallRng,
    /// The options of each node that belongs to the cluster. These nodes have the first hosts.
    launches: Vec<Launch>,
    /// The member whose data was rolled back to an earlier copy, and the record of the members that
    /// have accepted it since.
    forgetful: Option<(MemberId, Rc<RefCell<Acceptances>>)>,
    /// The increments that have not ended.
    pending: Vec<Ticket>,
    /// The expected value of the register after all increments. It is `None` between a command that
    /// begins a cluster and the moment that cluster is healthy, because only then may writes be
    /// lost.
    value: Option<u64>,
}

/// Records which other members have accepted a restarted process of one member. These witnesses
/// remember its later data, so they must refuse it after a rollback.
#[derive(Debug)]
struct Acceptances {
    /// The other members at the time when the member's data was copied. A later incarnation of one
    /// of them starts with an empty disk, so it remembers nothing and does not count.
    witnesses: BTreeSet<MemberId>,
    /// The processes of the member that have introduced themselves since the record began.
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

    /// Inspects a datagram, and records a new process of `member` or a witness that accepts such a
    /// process.
    fn observe(&mut self, member: MemberId, flight: &Flight<'_>) {
        match matches!(flight.what, "members_query" | "peer_hello_ack")
            .then(|| message(flight.packet))
            .flatten()
        {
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

/// The injection of faults.
impl Phase<'_> {
    /// At random, adds a node to a healthy cluster, rolls back the data of a node, or does nothing.
    /// Runs before a burst of faults.
    fn grow_or_roll_back(&mut self) {
        let has_spare = *self.nodes().end() < self.world.hosts();
        match self.rng.random_range(0..6) {
            _ if has_spare && self.rng.random() => self.grow(),
            _ if !self.options.loses_votes => {}
            0 | 1 => {}
            2 => self.put_back_copy(true),
            _ => self.put_back_copy(false),
        }
    }

    /// Injects a burst of faults. With `wipes`, restarted nodes may have lost their disks.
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
            self.init(false);
        }
        let hold = Duration::from_millis(self.rng.random_range(0..150));
        self.world.run_for(hold);
    }

    /// Returns the hosts of all nodes that belong to the cluster.
    fn nodes(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.launches.len() as u16
    }

    fn any_node(&mut self) -> u16 {
        let nodes = self.nodes();
        self.rng.random_range(nodes)
    }

    /// Draws a node, with a bias to the newest one, because the other members know least about it.
    fn mostly_newest_node(&mut self) -> u16 {
        if self.rng.random_bool(0.6) {
            *self.nodes().end()
        } else {
            self.any_node()
        }
    }

    /// Ends the process of a node, if it has one, and starts another one.
    fn restart(&mut self, id: u16) {
        self.world.node_mut(id).kill();
        self.world
            .node_mut(id)
            .start_with(self.launches[usize::from(id - 1)]);
    }

    fn write(&mut self) {
        self.value = self.value.map(|value| value + 1);
        self.pending.push(
            self.world
                .client_mut(0)
                .submit(Class::Write, Request::Add(0, 1).encode()),
        );
    }

    /// Lets the node of a spare host join. A member may be down meanwhile, and so not learn of it.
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
        // A recovery has handed the unused hosts to the checkers of the previous cluster too.
        self.world.disk_mut(id).discard_data();
        self.restart(id);
        self.world.run_until(PREPARED_WITHIN, |world| {
            is_member(world, id) && world.nodes().members_settled()
        });
    }

    /// Damages the store of one node beyond repair, and injects a burst of faults.
    ///
    /// Sometimes all nodes stop, and the stores of all other nodes but one are damaged too. No
    /// leader may then add a node. After the burst, the operator restores those other stores from
    /// copies.
    fn lose_votes(&mut self) {
        let id = self.any_node();
        let spared = self.any_node();
        self.write();
        if !self
            .world
            .run_until(PREPARED_WITHIN, |world| world.nodes().is_known_to_all(id))
        {
            return;
        }
        let stopped: Vec<u16> = if self.rng.random_bool(0.3) {
            self.nodes().collect()
        } else {
            vec![id]
        };
        stopped
            .iter()
            .for_each(|id| self.world.node_mut(*id).kill());
        let others = stopped.iter().filter(|other| ![id, spared].contains(other));
        let copies: Vec<_> = others
            .map(|other| (*other, self.world.host(*other).volume().copy()))
            .collect();
        for victim in copies.iter().map(|(other, _)| *other).chain([id]) {
            let damage = [
                StoreDamage::Journal,
                StoreDamage::Registers,
                StoreDamage::Files,
            ]
            .choose(&mut self.rng);
            self.world
                .disk_mut(victim)
                .break_store(*damage.expect("the list is not empty"));
        }
        stopped.iter().for_each(|id| self.restart(*id));
        self.disturb(false);
        for (other, copy) in copies {
            self.world.node_mut(other).kill();
            self.world.disk_mut(other).put_back(copy);
        }
    }

    /// Rolls the data of a random node back to an earlier copy, after all other members have seen a
    /// later state of that node.
    ///
    /// If `runs`, the copy is taken while the node runs. It then lacks the last writes, like a disk
    /// after a power failure with durability `os`. A copy of a stopped node may lack as little as
    /// the node's next start.
    fn put_back_copy(&mut self, runs: bool) {
        let id = self.any_node();
        let Some(member) = self.world.host(id).member() else {
            return;
        };
        if !runs {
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
        if !runs {
            self.restart(id);
        }
        if runs || self.rng.random_bool(0.3) {
            self.write();
        }
        let others = self.launches.len() - 1;
        let is_witnessed = |world: &mut World| match runs {
            true => known_batch(world, id).is_some_and(|known| known > last),
            false => acceptances.borrow().by.len() == others,
        };
        if self.world.run_until(PREPARED_WITHIN, is_witnessed) {
            self.world.node_mut(id).kill();
            self.world.disk_mut(id).put_back(copy);
            acceptances.replace(Acceptances::new(witnesses));
            self.forgetful = Some((member, acceptances));
            self.restart(id);
        }
    }
}

/// The actions and checks of the simulated operator.
impl Phase<'_> {
    /// Ends the faults, and starts nodes until all are members. Describes what is missing if that
    /// takes too long.
    fn repair(&mut self) -> Result<(), String> {
        self.world.network_mut().reconnect();
        let end = self.world.now() + REPAIRED_WITHIN;
        let mut alive_at = self.world.now();
        while let Err(what) = self.check_health() {
            if self.world.now() >= end || self.world.observer().violation().is_some() {
                return Err(what);
            }
            for id in self.nodes() {
                if !self.world.host(id).is_starting() && self.world.node(id).is_none() {
                    self.restart(id);
                }
            }
            if self.nodes().all(|id| !has_data(self.world, id)) {
                self.init(false);
            }
            if !self.quorums().contains(&false) {
                alive_at = self.world.now();
            } else if self.world.now() >= alive_at + LOST_AFTER {
                self.recover();
            }
            self.world.run_for(LOOK_EVERY);
        }
        self.forgetful = None;
        self.world.network_mut().heal();
        Ok(())
    }

    /// Returns for each running node whether a quorum of its members still has its data.
    fn quorums(&self) -> Vec<bool> {
        let is_intact = |member: MemberId| {
            let stored = self.world.host(member.node().0).stored_identity();
            stored.is_some_and(|stored| stored.member == member)
                && self
                    .forgetful
                    .as_ref()
                    .is_none_or(|(forgetful, _)| *forgetful != member)
        };
        self.nodes()
            .filter_map(|id| self.world.node(id))
            .map(|node| node.membership().is_quorum(is_intact))
            .collect()
    }

    /// Runs `cluster init`, which must change nothing while one of the initial members has data. If
    /// `disturbs`, a node may restart during the command.
    fn init(&mut self, disturbs: bool) {
        let first = 1..=self.options.nodes;
        let has_begun = |world: &World| first.clone().any(|id| has_data(world, id));
        // The operator knows better than to give up a node with data.
        if !has_begun(self.world) && self.nodes().any(|id| has_data(self.world, id)) {
            return;
        }
        let absent =
            Some(self.any_node()).filter(|id| self.options.nodes > 2 && !has_data(self.world, *id));
        let without = Vec::from_iter(absent.filter(|_| self.rng.random_bool(0.3)).map(NodeId));
        without
            .iter()
            .for_each(|node| self.world.node_mut(node.0).kill());
        let node = |id| ConfiguredNode {
            node: NodeId(id),
            address: request_address(id),
            joins: !first.contains(&id),
        };
        let nodes: Vec<_> = self.nodes().map(node).collect();
        let mut terminal = Terminal::<Result<(), InitError>>::new(Purpose::Members);
        terminal.start(self.world, "init", None, async move |operator| {
            operator
                .init(&nodes, &without, INIT_TIMEOUT)
                .await
                .map(drop)
        });
        let mut restart = disturbs.then(|| self.any_node());
        let mut is_permitted = false;
        while terminal.poll(self.world).is_none() && self.world.observer().violation().is_none() {
            if !is_permitted && !has_begun(self.world) {
                is_permitted = true;
                self.world.cluster_mut().permit_founding();
                (self.value, self.forgetful) = (None, None);
            }
            // The terminal has just sent its next questions, or the command itself.
            if let Some(id) = restart.take_if(|_| self.rng.random_bool(0.05)) {
                self.world.node_mut(id).kill();
                let launch = Launch {
                    delay_max: Duration::ZERO,
                    ..self.launches[usize::from(id - 1)]
                };
                self.world.node_mut(id).start_with(launch);
            }
            self.world.run_for(LOOK_EVERY);
        }
    }

    /// Checks that no write is acknowledged after the loss of a majority. Then lets the node with
    /// the longest log continue alone, and adds the others again. If that node cannot continue,
    /// discards all data.
    fn recover(&mut self) {
        let was_lost = !self.quorums().contains(&true);
        self.take_replies();
        self.write();
        let probe = self.pending[self.pending.len() - 1];
        self.world.run_for(LOST_AFTER / 3);
        self.take_replies();
        if was_lost && !self.pending.contains(&probe) && self.value.is_some() {
            let what = "a write was acknowledged after the loss of a majority, without an operator"
                .to_owned();
            return self.world.report(Violation::InvalidReply { what });
        }
        if !self.quorums().contains(&false) {
            return;
        }
        let length = |id: &u16| {
            self.world
                .node(*id)
                .map(|node| node.consensus().log().last())
        };
        let Some(survivor) = self
            .nodes()
            .filter(|id| length(id).is_some())
            .max_by_key(length)
        else {
            return;
        };
        let others: Vec<u16> = self.nodes().filter(|id| *id != survivor).collect();
        others.iter().for_each(|id| self.world.node_mut(*id).kill());
        (self.value, self.forgetful) = (None, None);
        // The survivor may still commit an entry with the last datagrams of the others.
        self.world.run_for(Duration::from_millis(20));
        let is_alone = |world: &mut World| {
            world
                .node(survivor)
                .is_none_or(|node| node.consensus().leader().is_none())
        };
        let is_member =
            |node: &Node| node.membership().get(node.me()).is_some() && node.damaged_at().is_none();
        if self.world.run_until(2 * LOST_AFTER, is_alone)
            && self.world.node(survivor).is_some_and(is_member)
        {
            self.world.cluster_mut().begin_recovery(survivor);
            if let Err(error) = self.world.node_mut(survivor).recover() {
                self.world.report(Violation::RecipeFails {
                    what: format!("`cluster recover` fails: {error}"),
                });
            }
        } else {
            // Without a node that can continue, the operator gives up all data.
            self.nodes()
                .for_each(|id| self.world.disk_mut(id).discard_data());
            return;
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

    /// Collects the results of the client's increments. A failed increment is a violation, unless
    /// `cluster init` or `cluster recover` is just starting a new cluster.
    fn take_replies(&mut self) {
        for (_, completion) in self.world.client_mut(0).take_completions() {
            self.pending.retain(|ticket| *ticket != completion.ticket);
            if self.value.is_some()
                && !matches!(&completion.outcome, Outcome::Ok(reply) if decode_reply(reply).is_some())
            {
                let what = format!("an increment has ended as {:?}", completion.outcome);
                self.world.report(Violation::InvalidReply { what });
            }
        }
    }

    /// Reports lost writes and accepted stale stores as violations, and describes what keeps the
    /// cluster from being healthy.
    fn check_health(&mut self) -> Result<(), String> {
        let forgetful = self
            .forgetful
            .as_ref()
            .map(|(member, acceptances)| (*member, acceptances.borrow().by.first().copied()));
        if let Some((member, Some(witness))) = forgetful {
            self.world
                .report(Violation::StaleStoreAccepted { member, witness });
        }
        self.take_replies();
        let world = &*self.world;
        let is_forgetful =
            |id| forgetful.is_some_and(|(member, _)| world.host(id).member() == Some(member));
        if let Some(id) = self
            .nodes()
            .find(|id| !is_member(world, *id) || is_forgetful(*id))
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
        if let Some(expected) = self
            .value
            .replace(value)
            .filter(|expected| *expected != value)
        {
            let what =
                format!("after all increments the register must be {expected}, but it is {value}");
            self.world.report(Violation::InvalidReply { what });
        }
        Ok(())
    }
}

/// Returns whether a node runs and belongs to the leader's committed membership.
fn is_member(world: &World, id: u16) -> bool {
    world
        .node(id)
        .zip(world.nodes().members())
        .is_some_and(|(node, members)| members.get(node.me()).is_some())
}

fn has_data(world: &World, id: u16) -> bool {
    world.host(id).stored_identity().is_some()
}
