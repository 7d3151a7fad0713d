//! The cluster of a scenario, its load, and the promises that many scenarios share.

use std::ops::{Deref, DerefMut, RangeInclusive};
use std::time::Duration;

use hovercraft_core::node::{Counters, StatusReport};
use hovercraft_core::{Mode, Term};
use r2p2::client::Outcome;
use r2p2::wire::{Header, Packet};
use rand::Rng;
use rand::rngs::SmallRng;

use super::service::Bugs;
use lab::Scenario;
use lab::scenario::{Operation, Rule};
use simulator::checkers::Violation;
use simulator::registers::Request::{self, Add};
use simulator::registers::decode_reply;
use simulator::streams::stream;
use simulator::world::DiskConfig;
use simulator::{Latency, Party, World, WorldConfig};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The default tick, which clusters have unless their scenario is long.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// Time within which an undisturbed cluster answers. An operation needs a few hops of 20 µs and two
/// syncs of 200 µs. One that waits for a heartbeat needs up to 10 ms.
pub(super) const PROMPT: Duration = Duration::from_millis(3);
/// Interval between two operations of a load that shows each stall of the leader to its followers.
pub(super) const BUSY: Duration = Duration::from_micros(2_500);
/// The client that sends the load.
pub(super) const LOADER: usize = 0;
/// The client for single operations.
pub(super) const CALLER: usize = 1;
/// Time for a step whose duration the scenario does not judge.
const PATIENCE: Duration = Duration::from_secs(10);

/// A promise that a cluster has broken.
#[derive(Debug)]
pub(super) struct Broken(pub(super) String);

impl From<Violation> for Broken {
    fn from(violation: Violation) -> Self {
        Self(violation.to_string())
    }
}

pub(super) type Result<T = ()> = std::result::Result<T, Broken>;

/// Checks a promise about progress or cost.
pub(super) fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Result {
    if holds { Ok(()) } else { Err(Broken(otherwise())) }
}

/// Checks a promise about safety.
pub(super) fn forbid(has_happened: bool, what: impl FnOnce() -> String) -> Result {
    if has_happened { Err(Broken(what())) } else { Ok(()) }
}

/// Draws a duration from a range.
fn between(rng: &mut SmallRng, range: RangeInclusive<Duration>) -> Duration {
    Duration::from_micros(rng.random_range(range.start().as_micros() as u64..=range.end().as_micros() as u64))
}

/// The place of a scenario. It draws the configuration, and keeps the cluster also after a panic.
pub(super) struct Site {
    seed: u64,
    rng: SmallRng,
    cluster: Option<Cluster>,
}

impl Site {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, rng: stream(seed, "scenario", 1), cluster: None }
    }

    pub(super) fn cluster(&mut self) -> Option<&mut Cluster> {
        self.cluster.as_mut()
    }

    pub(super) fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    pub(super) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    pub(super) fn between(&mut self, range: RangeInclusive<Duration>) -> Duration {
        between(&mut self.rng, range)
    }

    /// Draws a cluster of one of these sizes, on a fast network without faults. No checker runs,
    /// because the swarm checks Raft.
    pub(super) fn config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = WorldConfig::new(self.rng.random(), self.pick(sizes));
        (config.collect, config.checks) = (true, false);
        (config.clients, config.loopback, config.network.in_order) = (2, false, true);
        (config.node.durable, config.client.give_up) = (self.rng.random_bool(0.2), 100 * SECOND);
        config
    }

    /// Draws a [configuration](Self::config) whose clients send each request once and at once. So no
    /// retransmission hides a mistake of the nodes.
    pub(super) fn patient_config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = self.config(sizes);
        let (client, never) = (&mut config.client, 3_600 * SECOND);
        (client.retransmit_initial, client.retransmit_min, client.retransmit_max) = (never, never, never);
        (client.give_up, client.session_idle, client.congestion_control) = (4 * never, 4 * never, false);
        config
    }

    /// Draws a [patient](Self::patient_config) cluster with an aggregator. Its nodes read the
    /// requests of a burst together, because only an Append of several entries uses the aggregator.
    pub(super) fn aggregated_config(&mut self) -> WorldConfig {
        let mut config = self.patient_config(&[5, 5, 7]);
        (config.node.mode, config.aggregators, config.node.durable) = (Mode::HovercraftPlusPlus, 1, false);
        config.network.latency = Latency::jittered(self.between(MS / 100..=MS / 50), Duration::ZERO);
        (config.network.processing, config.read_at_once) = (Duration::from_micros(1), 64);
        config
    }

    /// Starts the nodes of a cluster, with or without a state hash.
    pub(super) fn launch(&mut self, config: WorldConfig, has_hash: bool) -> &mut Cluster {
        let (bugs, rng) = (Bugs::default(), stream(self.seed, "scenario", 2));
        let steps =
            vec![format!("{} nodes {}", config.nodes, if config.node.durable { "with disks" } else { "in memory" })];
        let scenario = Scenario::cluster(config.nodes).with(|all| *all = config).of_programs(bugs.programs(has_hash));
        self.cluster.insert(Cluster { scenario, rng, bugs, steps, first: (1, 0) })
    }

    /// Starts a cluster, and returns it when it has a leader and both clients have had an answer.
    pub(super) fn start(&mut self, config: WorldConfig) -> Result<&mut Cluster> {
        let cluster = self.launch(config, true);
        cluster.open()?;
        Ok(cluster)
    }

    /// [Starts](Self::start) a cluster, which must answer a burst and a short load promptly.
    pub(super) fn start_busy(&mut self, config: WorldConfig) -> Result<&mut Cluster> {
        let cluster = self.start(config)?;
        let phase = cluster.between(Duration::ZERO..=2 * TICK);
        cluster.run_for(phase);
        // The leader answers a lone client itself.
        cluster.client(CALLER).begin_many(4, Add(1, 1));
        cluster.burst(4);
        cluster.within(PROMPT, "a burst is answered", |world| world.client(CALLER).outstanding() == 0)?;
        cluster.completions(CALLER);
        cluster.answers_within(PROMPT)?;
        let time = cluster.between(2 * TICK..=4 * TICK);
        cluster.load(BUSY, time);
        cluster.answers_within(PROMPT)?;
        Ok(cluster)
    }
}

/// A running cluster, with the random numbers and the story of its scenario.
pub(super) struct Cluster {
    scenario: Scenario,
    rng: SmallRng,
    bugs: Bugs,
    steps: Vec<String>,
    /// The first leader and its term.
    first: (u16, Term),
}

impl Cluster {
    // Parameters.

    pub(super) fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    pub(super) fn chance(&mut self, share: f64) -> bool {
        self.rng.random_bool(share)
    }

    pub(super) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    pub(super) fn between(&mut self, range: RangeInclusive<Duration>) -> Duration {
        between(&mut self.rng, range)
    }

    /// Adds a step to the story that explains a failure.
    pub(super) fn note(&mut self, step: impl Into<String>) {
        self.steps.push(step.into());
    }

    pub(super) fn steps(&self) -> &[String] {
        &self.steps
    }

    // Nodes.

    pub(super) fn bugs(&self) -> &Bugs {
        &self.bugs
    }

    pub(super) fn all(&self) -> Vec<u16> {
        (1..=self.hosts()).collect()
    }

    pub(super) fn first_leader(&self) -> u16 {
        self.first.0
    }

    /// Returns all nodes but the first leader.
    pub(super) fn followers(&self) -> Vec<u16> {
        (1..=self.hosts()).filter(|id| *id != self.first.0).collect()
    }

    /// Returns the sum of a counter over the running nodes.
    pub(super) fn total(&self, counter: fn(&Counters) -> u64) -> u64 {
        self.running().into_iter().map(|id| counter(&self.counters(id))).sum()
    }

    pub(super) fn set_sync_time(&mut self, id: u16, latency: Duration) {
        self.host_mut(id).volume_mut().set_speed(DiskConfig { latency, jitter: Duration::ZERO });
    }

    /// Kills all nodes, and starts them again after `down`.
    pub(super) fn restart_all(&mut self, down: Duration) {
        self.all().into_iter().for_each(|id| self.kill(id));
        self.run_for(down);
        self.all().into_iter().for_each(|id| self.start(id));
    }

    /// Returns a rule that counts the answers to operations, without those to admin requests.
    pub(super) fn watch_answers(&mut self) -> Rule {
        self.watch("response").which(|flight| {
            let header = Packet::new_checked(&flight.packet[..]).and_then(|packet| Header::parse(&packet));
            header.is_ok_and(|header| !header.extensions.admin)
        })
    }

    // Clients.

    /// Waits for a leader, and lets both clients open their sessions.
    pub(super) fn open(&mut self) -> Result {
        if self.config().node.mode != Mode::Unreplicated {
            let leader = self.elect();
            self.first = (leader, self.term(leader));
        }
        // The leader has heard all followers after one heartbeat.
        let heartbeat = 3 * self.config().node.timing.tick;
        self.run_for(heartbeat);
        [LOADER, CALLER].into_iter().try_for_each(|client| self.call_as(client, Add(1, 1), PATIENCE).map(drop))
    }

    /// Executes an operation of the [`CALLER`], and returns the number in its answer.
    pub(super) fn call(&mut self, request: Request) -> Result<u64> {
        self.call_as(CALLER, request, PATIENCE)
    }

    /// Executes an operation, which must be answered within `limit`.
    pub(super) fn call_as(&mut self, client: usize, request: Request, limit: Duration) -> Result<u64> {
        self.submit(client, request.kind(), request.body());
        self.answer(client, limit)
    }

    /// Waits for the answer to the only operation of a client, and returns the number in it.
    pub(super) fn answer(&mut self, client: usize, limit: Duration) -> Result<u64> {
        self.within(limit, "an operation is answered", |world| world.has_completions_of(client))?;
        let outcome = self.completions(client).pop().map(|(_, completion)| completion.outcome);
        let value = if let Some(Outcome::Ok(reply)) = &outcome { decode_reply(reply) } else { None };
        value.ok_or_else(|| Broken(format!("an operation ends as {outcome:?}")))
    }

    /// Submits so many writes of the [`LOADER`] at once.
    pub(super) fn burst(&mut self, count: usize) {
        self.client(LOADER).begin_many(count, Add(1, 1));
    }

    /// Runs for `time`, and submits a write of the [`LOADER`] in each interval of `every`.
    pub(super) fn load(&mut self, every: Duration, time: Duration) {
        self.load_until(every, time, |_| false);
    }

    /// Sends a [load](Self::load) until `is_done`, for `limit` at most. Returns whether it is done.
    pub(super) fn load_until(&mut self, every: Duration, limit: Duration, is_done: impl Fn(&World) -> bool) -> bool {
        let end = self.now() + limit;
        while self.now() < end && self.violation().is_none() && !is_done(self) {
            self.burst(1);
            let pause = every.min(end.since(self.now()));
            self.run_for(pause);
        }
        is_done(self)
    }

    // Promises.

    /// Runs until `is_so`, which must happen within `limit`.
    pub(super) fn within(&mut self, limit: Duration, what: &str, mut is_so: impl FnMut(&World) -> bool) -> Result {
        require(self.run_until(limit, |world| is_so(world)), || format!("it takes more than {limit:?} until {what}"))
    }

    /// Checks that each operation of the [`LOADER`] since the last call is answered within `limit`.
    pub(super) fn answers_within(&mut self, limit: Duration) -> Result {
        self.within(limit, "the load is answered", |world| world.client(LOADER).outstanding() == 0)?;
        let (now, local) = (self.now(), self.local_now(Party::Client(LOADER)));
        for (at, completion) in self.completions(LOADER) {
            let took = local.since(completion.submitted).saturating_sub(now.since(at));
            require(matches!(completion.outcome, Outcome::Ok(_)) && took <= limit, || {
                format!("an operation ends as {:?} after {took:?}, but may take {limit:?}", completion.outcome)
            })?;
        }
        Ok(())
    }

    /// Returns the number of terms that have begun after that of the first leader.
    pub(super) fn elections(&self) -> u64 {
        self.running().into_iter().map(|id| self.term(id)).max().unwrap_or(0).saturating_sub(self.first.1)
    }

    /// Checks that at most `most` terms have begun after that of the first leader.
    pub(super) fn elects_at_most(&self, most: u64) -> Result {
        require(self.elections() <= most, || format!("{} terms have begun, but {most} are enough", self.elections()))
    }

    /// Checks that the first leader is in office, and that the load is answered within `limit`.
    pub(super) fn tolerates(&mut self, limit: Duration) -> Result {
        self.elects_at_most(0)?;
        self.answers_within(limit)?;
        require(self.leader() == Some(self.first.0), || "the leader has resigned".to_owned())
    }
}

impl Deref for Cluster {
    type Target = Scenario;

    fn deref(&self) -> &Scenario {
        &self.scenario
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Scenario {
        &mut self.scenario
    }
}

/// Returns the status of a node, if it runs.
pub(super) fn status(world: &World, id: u16) -> Option<StatusReport> {
    world.node(id).map(|node| node.status(world.local_now(Party::Node(id))))
}
