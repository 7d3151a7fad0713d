//! A further phase of some runs: a small cluster whose nodes end and start in all ways (protocol.md
//! §7.5).
//!
//! The other phases keep a majority alive, because their clients check one history. Here all nodes
//! may lose their state, so that the cluster starts empty.
//!
//! The phase has a few episodes. In each, a burst of faults hits a healthy cluster. Then the operator
//! repairs it as the messages of the nodes say, and all nodes must become members again. A durable
//! cluster must still have every write.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::message::Message;
use hovercraft_core::{MemberId, Mode, Node};
use r2p2::client::{Kind, Outcome};
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use simulator::checkers::Violation;
use simulator::flight::message;
use simulator::recording::RecordingConfig;
use simulator::registers::{Request, decode_reply};
use simulator::streams::stream;
use simulator::swarm::operator::known_batch;
use simulator::swarm::random::Draw;
use simulator::swarm::recovery::LOOK_EVERY;
use simulator::swarm::{Options, Verdict};
use simulator::world::{Launch, StoreDamage};
use simulator::{Flight, Registers, World, WorldConfig};

/// Share of the runs that have this phase.
const SHARE: f64 = 0.3;
/// Number of episodes.
const EPISODES: u32 = 3;
/// Maximum time for the repair after an episode.
const REPAIRED_WITHIN: Duration = Duration::from_secs(10);
/// Time without a running majority after which the operator restarts all nodes in memory mode.
const LOST_AFTER: Duration = Duration::from_millis(60);
/// Maximum time for which a fault waits for its precondition.
const PREPARED_WITHIN: Duration = Duration::from_millis(300);

/// The options of the phase.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Starts {
    /// Number of initial members.
    pub nodes: u16,
    /// Number of hosts whose nodes may join.
    pub spares: u16,
    /// Whether the nodes have disks.
    pub is_durable: bool,
    /// Whether the operator passes `--new` at times. Only without disks.
    pub forces: bool,
    /// Whether machines lose their boot markers. Only without disks.
    pub loses_markers: bool,
    /// Whether a further episode damages stores so that they lose term and vote. Only with disks.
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
        draw.chance("starts", SHARE).then(|| Self {
            nodes: if is_durable { 3 } else { *draw.pick("starting nodes", &[1, 2, 3, 3, 3]) },
            spares: *draw.pick("starting spares", &[0, 1, 1, 2]),
            is_durable,
            forces: !is_durable && draw.chance("forced starts", 0.3),
            loses_markers: !is_durable && draw.chance("lost markers", 0.15),
            loses_votes: is_durable,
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
        (config.node.durable, config.clients) = (self.is_durable, self.is_durable.into());
        (config.unicast, config.loopback) = (options.unicast, false);
        config.node.mode = if options.mode == Mode::Raft { Mode::Raft } else { Mode::Hovercraft };
        config.client.give_up = Duration::from_secs(3600);
        config.launch = Launch { delay_max: Duration::from_millis(40), crashes: self.crashes, ..Launch::default() };
        let (launch, network) = (config.launch, config.network);
        let world = slot.insert(World::new(config, Registers::default));
        let launches = vec![launch; self.nodes.into()];
        let mut phase = Phase { options: *self, world, rng, launches, forgetful: None, writes: 0, answered: 0 };
        let mut episode = |number| {
            phase.world.set_network(simulator::NetworkConfig { loss: self.loss, ..network });
            // The faults of the first episode may hit the first start.
            if number > EPISODES {
                phase.rng = stream(options.seed, "lost votes", 0);
                phase.lose_votes();
            } else if number > 0 || phase.rng.random_bool(0.5) {
                phase.disturb(number > 0);
            }
            phase.world.set_network(network);
            phase.repair().err().map(|what| format!("in the phase of starts, {what}"))
        };
        let stall = (0..=EPISODES + u32::from(self.loses_votes)).find_map(&mut episode);
        match (phase.world.violation(), stall) {
            (Some(violation), _) => Verdict::Safety(violation.clone()),
            (None, Some(what)) => Verdict::Liveness(what),
            (None, None) => Verdict::Clean,
        }
    }
}

impl fmt::Display for Starts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, spares, is_durable, forces, loses_markers, loses_votes, crashes, loss } = self;
        write!(
            f,
            "{nodes} nodes and {spares} spares, disks {is_durable}, --new {forces}, lost markers {loses_markers}, \
             lost votes {loses_votes}, crashes {:.0}%, loss {:.1}%",
            crashes * 100.0,
            loss * 100.0
        )
    }
}

/// The phase in progress.
struct Phase<'a> {
    options: Starts,
    world: &'a mut World,
    rng: SmallRng,
    /// The options of each node that belongs to the cluster. These nodes have the first hosts.
    launches: Vec<Launch>,
    /// The member whose data is an old copy, and the record of who has welcomed it.
    forgetful: Option<(MemberId, Rc<RefCell<Welcomes>>)>,
    /// Number of increments that the client has submitted.
    writes: u64,
    /// Number of increments that were answered.
    answered: u64,
}

/// The members that have welcomed a later process of one member.
#[derive(Debug, Default)]
struct Welcomes {
    /// The processes of the member that have introduced themselves since the record began.
    processes: BTreeSet<u32>,
    by: BTreeSet<MemberId>,
}

impl Welcomes {
    /// Observes a datagram.
    fn observe(&mut self, member: MemberId, flight: &Flight<'_>) {
        match matches!(flight.what, "members_query" | "welcome").then(|| message(flight.packet)).flatten() {
            Some((envelope, Message::Welcome(welcome))) if self.processes.contains(&welcome.process) => {
                self.by.insert(envelope.from);
            }
            Some((envelope, _)) if envelope.from == member => _ = self.processes.insert(envelope.process),
            _ => {}
        }
    }
}

/// The faults.
impl Phase<'_> {
    /// Injects a burst of faults. `is_healthy`: the cluster can afford that a node loses its data.
    fn disturb(&mut self, is_healthy: bool) {
        if is_healthy {
            let has_spare = *self.nodes().end() < self.world.hosts();
            match self.rng.random_range(0..6) {
                _ if has_spare && self.rng.random() => self.grow(),
                _ if !self.options.is_durable => {}
                0 | 1 => self.wipe_disk(),
                2 => self.put_back_copy(true),
                _ => self.put_back_copy(false),
            }
        }
        for _ in 0..self.rng.random_range(1..=3) {
            let id = self.any_node();
            match self.rng.random_range(0..8) {
                0 => self.world.kill(id),
                1 => self.restart(id),
                2 => self.world.isolate(id, &[]),
                3 => self.nodes().for_each(|id| self.restart(id)),
                4 if self.options.is_durable => self.write(),
                4 if self.options.loses_markers => {
                    self.world.kill(id);
                    self.world.lose_markers(id);
                    self.launches[usize::from(id - 1)].join = true;
                }
                _ => {
                    let spared = self.mostly_newest_node();
                    if self.rng.random() {
                        self.world.isolate(spared, &[]);
                    }
                    self.nodes().filter(|id| *id != spared).for_each(|id| self.restart(id));
                }
            }
            let pause = Duration::from_millis(self.rng.random_range(0..60));
            self.world.run_for(pause);
        }
        // Nodes without state need two rounds of their survey, and more for an unreachable member.
        let longest = if self.options.is_durable { 100 } else { 600 };
        let hold = Duration::from_millis(self.rng.random_range(0..longest));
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

    /// Draws a node. The other members know least of the newest one.
    fn mostly_newest_node(&mut self) -> u16 {
        if self.rng.random_bool(0.6) { *self.nodes().end() } else { self.any_node() }
    }

    /// Ends the process of a node, if it has one, and starts another one.
    fn restart(&mut self, id: u16) {
        // An initial member that has never run would start the first cluster beside a forced one.
        let may_force =
            self.options.forces && (1..=self.options.nodes).all(|id| self.world.host(id).member().is_some());
        let new = may_force && self.rng.random_bool(0.4);
        self.world.kill(id);
        self.world.start_with(id, Launch { new, ..self.launches[usize::from(id - 1)] });
    }

    fn write(&mut self) {
        self.writes += 1;
        self.world.submit(0, Kind::Write, Request::Add(0, 1).encode());
    }

    /// Lets the node of a spare host join. A member may be down meanwhile, and so not learn of it.
    fn grow(&mut self) {
        let id = self.nodes().end() + 1;
        if id > 3 && self.rng.random_bool(0.8) {
            let absent = *[1, 1, 1, 2, 3].choose(&mut self.rng).expect("the list is not empty");
            self.world.kill(absent);
        }
        let learner = self.options.is_durable && self.rng.random_bool(0.7);
        self.launches.push(Launch { join: true, learner, ..self.launches[0] });
        self.restart(id);
        self.world.run_until(PREPARED_WITHIN, |world| is_member(world, id) && world.members_settled());
    }

    /// Replaces the disk of a node by an empty one. The operator then starts it with `--join`.
    fn wipe_disk(&mut self) {
        let id = self.mostly_newest_node();
        if self.world.run_until(PREPARED_WITHIN, |world| world.is_known_to_all(id)) {
            self.world.kill(id);
            self.world.replace_disk(id);
            self.launches[usize::from(id - 1)].join = true;
            self.restart(id);
        }
    }

    /// Damages the store of one node beyond repair, and injects a burst of faults.
    ///
    /// At times all nodes stop, and all others but one are damaged too. No leader may then add a
    /// node. After the burst, the operator repairs the disks of those others.
    fn lose_votes(&mut self) {
        let (id, spared) = (self.any_node(), self.any_node());
        self.write();
        if !self.world.run_until(PREPARED_WITHIN, |world| world.is_known_to_all(id)) {
            return;
        }
        let stopped: Vec<u16> = if self.rng.random_bool(0.3) { self.nodes().collect() } else { vec![id] };
        stopped.iter().for_each(|id| self.world.kill(*id));
        let others = stopped.iter().filter(|other| ![id, spared].contains(other));
        let copies: Vec<_> = others.map(|other| (*other, self.world.host(*other).volume().copy())).collect();
        for victim in copies.iter().map(|(other, _)| *other).chain([id]) {
            let damage = [StoreDamage::Journal, StoreDamage::Registers, StoreDamage::Files].choose(&mut self.rng);
            self.world.break_store(victim, *damage.expect("the list is not empty"));
        }
        stopped.iter().for_each(|id| self.restart(*id));
        self.disturb(false);
        for (other, copy) in copies {
            self.world.kill(other);
            self.world.put_back_data(other, copy);
        }
    }

    /// Takes the data of a node back to an earlier moment, of which all other members are witnesses.
    ///
    /// A copy of a node that `runs` lacks its last writes, like the disk after a power failure with
    /// durability `os`. A copy of a stopped node may lack nothing but its next start.
    fn put_back_copy(&mut self, runs: bool) {
        let id = self.any_node();
        let Some(member) = self.world.host(id).member() else { return };
        if !runs {
            self.world.kill(id);
        }
        let volume = self.world.host(id).volume();
        let (copy, last) = (volume.copy(), volume.stored().map_or(0, |stored| stored.number));
        let welcomes = Rc::new(RefCell::new(Welcomes::default()));
        let record = Rc::clone(&welcomes);
        self.world.lose_when(move |flight| {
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
            false => welcomes.borrow().by.len() == others,
        };
        if self.world.run_until(PREPARED_WITHIN, is_witnessed) {
            self.world.kill(id);
            self.world.put_back_data(id, copy);
            welcomes.take();
            self.forgetful = Some((member, welcomes));
            self.restart(id);
        }
    }
}

/// The repair.
impl Phase<'_> {
    /// Ends the faults, and starts nodes until all are members. Describes what is missing if that
    /// takes too long.
    fn repair(&mut self) -> Result<(), String> {
        self.world.reconnect();
        let (end, mut alive_at) = (self.world.now() + REPAIRED_WITHIN, self.world.now());
        while let Err(what) = self.check_health() {
            if self.world.now() >= end || self.world.violation().is_some() {
                return Err(what);
            }
            if self.options.is_durable || !has_lost_majority(self.world) {
                alive_at = self.world.now();
            }
            // The running members of a lost group keep the others from starting an empty one.
            let is_lost = self.world.now() >= alive_at + LOST_AFTER;
            for id in self.nodes() {
                if !self.world.is_starting(id) && (is_lost || self.world.node(id).is_none()) {
                    self.restart(id);
                }
            }
            self.world.run_for(LOOK_EVERY);
        }
        self.forgetful = None;
        self.world.heal();
        Ok(())
    }

    /// Reports lost writes and accepted old copies as violations, and describes what keeps the
    /// cluster from being healthy.
    fn check_health(&mut self) -> Result<(), String> {
        let forgetful =
            self.forgetful.as_ref().map(|(member, welcomes)| (*member, welcomes.borrow().by.first().copied()));
        if let Some((member, Some(witness))) = forgetful {
            self.world.report(Violation::OldCopyWelcomed { member, witness });
        }
        let completions = if self.options.is_durable { self.world.completions(0) } else { Vec::new() };
        for (_, completion) in completions {
            self.answered += 1;
            if !matches!(&completion.outcome, Outcome::Ok(reply) if decode_reply(reply).is_some()) {
                let what = format!("an increment has ended as {:?}", completion.outcome);
                self.world.report(Violation::InvalidAnswer { what });
            }
        }
        let world = &*self.world;
        let is_forgetful = |id| forgetful.is_some_and(|(member, _)| world.host(id).member() == Some(member));
        if let Some(id) = self.nodes().find(|id| !is_member(world, *id) || is_forgetful(*id)) {
            return Err(format!("n{id} has not become a member with complete data"));
        }
        let leader = world.leader().and_then(|id| world.node(id)).ok_or("there is no leader")?;
        let last = leader.consensus().log().last();
        if !world.members_settled() || self.nodes().any(|id| world.node(id).map(Node::applied) != Some(last)) {
            return Err("the members do not catch up".to_owned());
        }
        if self.answered < self.writes {
            return Err("the client gets no answer".to_owned());
        }
        let value = world.service::<Registers>(leader.me().node().0).value(0);
        if value != self.writes {
            let what = format!("{} increments were answered, but the register has the value {value}", self.writes);
            self.world.report(Violation::InvalidAnswer { what });
        }
        Ok(())
    }
}

/// Returns whether a node runs, and the leader has committed its membership.
fn is_member(world: &World, id: u16) -> bool {
    world.node(id).zip(world.members()).is_some_and(|(node, members)| members.get(node.me()).is_some())
}

/// Returns whether a running node lacks a running quorum. If there is a leader, only it counts.
fn has_lost_majority(world: &World) -> bool {
    let runs = |member: MemberId| world.node(member.node().0).is_some_and(|node| node.me() == member);
    let asked = world.leader().map_or_else(|| world.running(), |leader| vec![leader]);
    asked.into_iter().filter_map(|id| world.node(id)).any(|node| !node.membership().is_quorum(runs))
}
