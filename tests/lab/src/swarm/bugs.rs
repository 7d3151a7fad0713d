//! A phase in which the service of a small durable cluster has a [`Bug`], and an operator deals
//! with it. See docs/internals/protocol/divergence.md.
//!
//! The standard phases are too short for this, because replicas compare hashes only every 250 ms
//! and report a dispute after 2 s. Their checkers also need all replicas to give the same replies.
//!
//! The phase consists of rounds of random faults under a light load. The bug strikes in the second
//! round, and the operator decides what to do after the fourth. In the end, all replicas must have
//! the same state, with every acknowledged write, and must keep it across a restart.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::{Class, Ticket};
use hovercraft_core::node::{NotReady, StopReason};
use hovercraft_core::service::encode;
use hovercraft_core::{LogIndex, Mode, Node, NodeId};
use r2p2::Instant;
use r2p2::client::{Outcome, Route};
use rand::RngExt;
use rand::seq::SliceRandom;
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::options::Sampler;
use simulator::swarm::phases::ErrorWatch;
use simulator::swarm::{Options, StallTimer, Verdict};
use simulator::world::{DiskConfig, Program, StorageStep};
use simulator::{Party, WorldConfig};

use super::fragile::{Count, Flaw, Services};
use crate::scenario::{Rule, Scenario};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.15;
const CLIENTS: usize = 2;
const MS: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// How often the operator looks at the nodes.
const OPERATOR_INTERVAL: Duration = Duration::from_millis(100);
/// Bound on the time for the replicas to agree. A node waits 10 s between two repairs.
const TIMEOUT: Duration = Duration::from_secs(35);
/// The steps of a snapshot transfer during which a node may learn that it has diverged.
const SLOW_STEPS: [StorageStep; 3] = [StorageStep::Read, StorageStep::Seal, StorageStep::Install];

/// Indexes of the builds. The first one is version 1, with or without a [`Flaw`].
const NEXT_VERSION: usize = 1;
const NEXT_FORMAT: usize = 2;
/// Build ids of version 1.
const FIRST_BUILD: u64 = 1;
const CHANGED_BUILD: u64 = 9;

/// The kind of bug that the phase injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// The states of some replicas are damaged, while they run or while they replay their logs.
    Damage,
    /// Some or all nodes restart with a build that executes an earlier or later write differently.
    ChangedBuild,
    /// A write panics in format 1. One node may get a build without the panic while the others skip
    /// the write.
    Panic,
    /// The version or format changes without a node, which may then be elected.
    OutdatedBuild,
}

/// Options of the phase in which the service has a bug.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Bugs {
    /// The injected bug.
    pub bug: Bug,
    /// The number of nodes.
    pub nodes: u16,
    /// Whether a wrong state shows in the service's hash, rather than in its replies.
    pub has_hash: bool,
    /// Whether nodes keep so few entries that a follower soon needs a snapshot.
    pub has_short_log: bool,
    /// Whether the first faulty node gets the others' hashes only at a bad moment.
    pub has_late_hashes: bool,
    /// Whether a client gets no replies until the operator's decision.
    pub has_deaf_client: bool,
    /// Whether sessions often expire, among the other client's direct reads.
    pub has_short_sessions: bool,
}

impl Bugs {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        use Bug::{ChangedBuild, Damage, OutdatedBuild, Panic};
        const BUGS: [Bug; 10] = [
            Damage,
            Damage,
            Damage,
            ChangedBuild,
            ChangedBuild,
            ChangedBuild,
            ChangedBuild,
            Panic,
            Panic,
            OutdatedBuild,
        ];

        if !draw.chance("bugs", SHARE) {
            return None;
        }
        let bug = *draw.pick("bug", &BUGS);
        let has_short_log = draw.chance("short log with bugs", 0.65);
        Some(Self {
            bug,
            nodes: *draw.pick("nodes with bugs", &[3, 3, 3, 3, 5]),
            has_hash: draw.chance("bugs in the hash", 0.5),
            has_short_log,
            has_late_hashes: matches!(bug, Damage | ChangedBuild)
                && has_short_log
                && draw.chance("late hashes", 0.6),
            // A follower answers a retransmission only while it has the entry in memory.
            has_deaf_client: draw.chance("deaf client", if has_short_log { 0.2 } else { 0.8 }),
            has_short_sessions: draw.chance("short sessions with bugs", 0.25),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<Scenario>,
    ) -> Verdict {
        let services = Services::default();
        let installed = |program: Program| match self.bug {
            Bug::OutdatedBuild => program.of_previous_release(),
            _ => program,
        };
        let programs = vec![
            installed(services.program::<1>(self.has_hash)),
            installed(services.program::<2>(self.has_hash)),
            services.program::<1>(self.has_hash),
        ];
        let setup = Scenario::cluster(self.nodes)
            .clients(CLIENTS)
            .durable()
            .with(|config| {
                config.recording = recording;
                self.configure(options, config);
            });

        let mut phase = Phase::new(*self, slot.insert(setup.of_programs(programs)), services);
        let watch = ErrorWatch::expecting_divergence();
        let stall = watch.capture(|| phase.run()).err();
        if let Some(what) = watch.first_error() {
            phase.world.report(Violation::ErrorLogged { what });
        }
        let stall = stall.map(|what| format!("in the phase with a bug in the service, {what}"));
        super::verdict_on(phase.world, stall)
    }

    fn configure(&self, options: &Options, config: &mut WorldConfig) {
        let mut rng = stream(options.seed, "bug phase", 0);
        config.seed = rng.random();
        config.collect = true;
        config.loopback = false;
        config.varied_drivers = true;
        config.may_halt = self.bug == Bug::Panic;
        config.previous_release = self.bug == Bug::Panic;
        config.node.timing.tick = 2 * MS;
        if options.cluster.mode == Mode::Raft {
            config.node.mode = Mode::Raft;
            config.client.fan_out = Route::Sticky;
        }

        let limits = &mut config.node.limits;
        // A small window makes a replay take one `service_delay` for every few entries.
        limits.window_entries_max = [4, 16][rng.random_range(0..2)];
        limits.snapshots.retry_after = 100 * MS;
        limits.snapshots.keep_after_use = 500 * MS;
        if self.has_short_log {
            limits.retention.entries_max = 4;
            limits.snapshots.after_entries = [8, 8, 30][rng.random_range(0..3)];
        }

        config.client.timeout = 100 * TIMEOUT;
        config.client.direct_reads = true;
        // The service must see log indexes, and bundles would make its numbers run ahead of them.
        config.client.bundle_max = 1;
        if self.has_short_sessions {
            config.sessions.session_expiry = 60 * MS;
        }
    }
}

impl fmt::Display for Bugs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            bug,
            nodes,
            has_hash,
            has_short_log,
            has_late_hashes,
            has_deaf_client,
            has_short_sessions,
        } = self;
        write!(
            f,
            "{bug:?}, {nodes} nodes, state hash {has_hash}, short log {has_short_log}, late hashes \
             {has_late_hashes}, deaf client {has_deaf_client}, short sessions \
             {has_short_sessions}"
        )
    }
}

/// Unless the world has a violation, the error says what timed out.
type Waited = Result<(), String>;

struct Phase<'a> {
    options: Bugs,
    world: &'a mut Scenario,
    services: Services,
    /// The nodes that the bug hits. Faults favor the first.
    faulty: Vec<u16>,

    has_load: bool,
    /// The number of each write in flight, or `None` for a read, by client and ticket.
    pending: BTreeMap<(usize, Ticket), Option<u64>>,
    submitted: u64,
    acknowledged: u64,
    /// Writes that may or may not have taken effect.
    uncertain: u64,

    /// The rules of this round's faults.
    rules: Vec<Rule>,

    /// When the operator next looks at the nodes, or `None` before the decision.
    operates_at: Option<Instant>,
    /// Whether the leader changes just as the operator resolves a dispute.
    transfers_in_dispute: bool,
    /// Indexes of the hashes that each node had stored when it got the changed build. Empty after
    /// the decision.
    earlier_hashes: BTreeMap<u16, Vec<LogIndex>>,
    /// The build that nodes are upgraded to.
    newer_program: usize,
}

/// The main sequence, the load and the checks.
impl<'a> Phase<'a> {
    fn new(options: Bugs, world: &'a mut Scenario, services: Services) -> Self {
        let mut faulty = world.all();
        for id in &faulty {
            world.node_mut(*id).exempt_state();
        }
        faulty.shuffle(world.rng());
        let majority = faulty.len() / 2 + 1;
        faulty.truncate(match options.bug {
            _ if options.has_late_hashes => 1,
            Bug::Damage => world.pick(&[1, 2, majority]),
            Bug::ChangedBuild => world.pick(&[1, majority, faulty.len()]),
            Bug::Panic | Bug::OutdatedBuild => 1,
        });

        Self {
            options,
            services,
            faulty,
            has_load: true,
            pending: BTreeMap::new(),
            submitted: 0,
            acknowledged: 0,
            uncertain: 0,
            rules: Vec::new(),
            operates_at: None,
            transfers_in_dispute: world.chance(0.7),
            earlier_hashes: BTreeMap::new(),
            newer_program: world.pick(&[NEXT_VERSION, NEXT_FORMAT]),
            world,
        }
    }

    fn run(&mut self) -> Waited {
        self.until("no write is answered", |phase| phase.acknowledged > 0)?;
        // This client keeps retransmitting operations that the replicas have already executed.
        let deaf = self.options.has_deaf_client;
        let replies = self.world.lose("response").to(Party::Client(0));
        let replies = replies.which(move |_| deaf);
        self.round()?;

        self.begin_faults();
        self.pass_up_to(300 * MS)?;
        self.strike()?;
        if self.options.has_late_hashes {
            let hashes = self.world.hold("state_hash").to(self.faulty[0]);
            self.end_faults();
            self.surprise(&hashes)?;
        } else {
            self.pass_up_to(600 * MS)?;
            self.end_faults();
            self.round()?;
        }
        self.round()?;
        self.world.stop(&replies);

        self.decide()?;
        self.operates_at = Some(self.world.now());
        self.round()?;
        let agreed = self.settle()?;

        // The operator's remedy must last without further help, once a snapshot has recorded it.
        self.until("no snapshot covers the accepted replies", |phase| {
            phase
                .world
                .all()
                .into_iter()
                .all(|id| phase.has_saved_acceptance(id))
        })?;
        self.operates_at = None;
        for id in self.world.all() {
            self.world
                .host_mut(id)
                .settings_mut()
                .accept_changed_replies = None;
        }
        self.world.restart_all(Duration::ZERO);
        let restarted = self.settle()?;
        self.require(restarted.error == agreed.error, || {
            format!("the replicas agreed on {agreed:?}, but have {restarted:?} after a restart")
        })
    }

    /// Stops the load, waits until a quorum has confirmed the last state of every replica, and
    /// checks and returns that state.
    fn settle(&mut self) -> Result<Count, String> {
        self.has_load = false;
        let mut repairs = 0;
        self.until("the replicas do not agree", |phase| {
            // A node hashes each index only once, so a repaired state may need another entry.
            let current = phase.world.total(|counters| counters.states_repaired);
            if std::mem::replace(&mut repairs, current) < current {
                phase.write(0);
            }
            phase.pending.is_empty() && phase.world.all().iter().all(|id| phase.is_settled(*id))
        })
        .map_err(|what| what + &self.describe_nodes())?;

        let all = self.world.all();
        let counts: Vec<Count> = all.iter().map(|id| self.services.count(*id)).collect();
        let writes = self.acknowledged..=self.acknowledged + self.uncertain;
        let is_right = |count: &Count| *count == counts[0] && writes.contains(&count.writes);
        self.require(counts.iter().all(is_right), || {
            format!("the replicas are confirmed with {counts:?}, after {writes:?} writes")
        })?;
        Ok(counts[0])
    }

    fn is_settled(&self, id: u16) -> bool {
        let (Some(node), Some(leader)) = (self.world.node(id), self.leader()) else {
            return false;
        };
        let last = leader.consensus().log().last();
        if node.applied() != last || node.disputed_at().is_some() {
            return false;
        }
        let status = node.status(self.world.local_now(Party::Node(id)));
        status.unready().is_none() && status.confirmed == last
    }

    fn has_saved_acceptance(&self, id: u16) -> bool {
        let Some(accepted) = self.world.host(id).settings().accept_changed_replies else {
            return true;
        };
        let node = self.world.node(id);
        node.is_some_and(|node| node.snapshots().any(|snapshot| snapshot.index >= accepted))
    }

    fn describe_nodes(&self) -> String {
        let describe = |id| match self.world.node(id) {
            Some(node) => {
                let status = node.status(self.world.local_now(Party::Node(id)));
                format!(
                    "; n{id} has applied {} and confirmed {} of {} entries, {:?}, dispute {:?}, \
                     not ready: {:?}",
                    node.applied(),
                    status.confirmed,
                    status.last,
                    self.services.count(id),
                    node.disputed_at(),
                    status.unready()
                )
            }
            None => format!("; n{id} has stopped: {:?}", self.world.host(id).stopped()),
        };
        self.world.all().into_iter().map(describe).collect()
    }

    fn leader(&self) -> Option<&Node> {
        self.world.node(self.world.leader()?)
    }

    /// Runs the load and the operator until `is_done`. Fails with `what` on a stall.
    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) -> Waited {
        let timer = StallTimer::start(self.world, TIMEOUT);
        while !is_done(self) {
            timer.check(self.world, what)?;

            for client in 0..CLIENTS {
                self.run_client(client)?;
            }
            if self.operates_at.is_some_and(|at| self.world.now() >= at) {
                self.operates_at = Some(self.world.now() + OPERATOR_INTERVAL);
                self.operate();
            }

            self.world.run_for(POLL_INTERVAL);
            for id in self.world.running() {
                self.check_node(id)?;
            }
        }
        Ok(())
    }

    fn pass(&mut self, time: Duration) -> Waited {
        let end = self.world.now() + time;
        self.until("time stands still", |phase| phase.world.now() >= end)
    }

    fn pass_up_to(&mut self, time: Duration) -> Waited {
        let time = self.world.between(time / 4..=time);
        self.pass(time)
    }

    fn run_client(&mut self, client: usize) -> Waited {
        for (_, completion) in self.world.client_mut(client).take_completions() {
            let Some(Some(write)) = self.pending.remove(&(client, completion.ticket)) else {
                continue;
            };
            // A node with a fixed build may answer the write that the others skip.
            let is_contested =
                self.options.bug == Bug::Panic && Some(write) == self.services.faulty_write();
            match completion.outcome {
                Outcome::Ok(_) if !is_contested => self.acknowledged += 1,
                _ if is_contested => self.uncertain += 1,
                Outcome::Expired if self.options.has_short_sessions => self.uncertain += 1,
                other => self.require(false, || format!("write {write} has ended as {other:?}"))?,
            }
        }

        let in_flight = self.world.client(client).outstanding();
        if !self.has_load || in_flight >= 4 || !self.world.chance(0.15) {
            return Ok(());
        }
        if self.world.chance(0.3) {
            // A client sends a single read through the log.
            for _ in 0..2 {
                let ticket = self
                    .world
                    .client_mut(client)
                    .submit(Class::Read, Bytes::new());
                self.pending.insert((client, ticket), None);
            }
        } else {
            self.write(client);
        }
        Ok(())
    }

    fn write(&mut self, client: usize) {
        self.submitted += 1;
        let write = encode(&self.submitted);
        let ticket = self.world.client_mut(client).submit(Class::Write, write);
        self.pending.insert((client, ticket), Some(self.submitted));
    }

    fn check_node(&mut self, id: u16) -> Waited {
        let (Some(node), Some(applier)) = (self.world.node(id), self.world.applier(id)) else {
            return Ok(());
        };
        let applied = applier.applied();
        let has_diverged = node.counters().states_diverged + node.counters().states_abandoned > 0;
        let is_repaired = node.counters().states_repaired > 0;
        let has_skipped = !applier.settings().skipped.is_empty();

        let wrong = self.services.ever_wrong();
        let may_diverge = wrong.contains(&id) || !self.is_minority(wrong.len());
        self.require(!has_diverged || may_diverge, || {
            format!("n{id} discards a correct state, although only {wrong:?} have had a wrong one")
        })?;
        self.require(!has_skipped || self.services.count(id).error == 0, || {
            format!("n{id} continues with the effect of a write that is skipped")
        })?;

        // An outvoted node blames the upgrade unless a node with its own build disagrees too. That
        // can happen among several changed builds, if one has the write in its snapshot, and among
        // the others once the wrong state has spread to them.
        let must_hold = !self.earlier_hashes.is_empty()
            && (self.faulty.len() == 1 || !self.faulty.contains(&id))
            && wrong.iter().all(|id| self.faulty.contains(id));
        self.require(!is_repaired || !must_hold, || {
            format!("another build's state has overwritten that of n{id}, without a decision")
        })?;

        let erred_at = self.services.erred_at(id).unwrap_or(LogIndex::MAX);
        let mut hashes = self.earlier_hashes.get(&id).into_iter().flatten();
        let differing = hashes.find(|index| **index >= erred_at).copied();
        self.require(differing.is_none_or(|index| applied <= index), || {
            format!("n{id} continues past entry {differing:?}, where its earlier build differed")
        })
    }

    fn is_minority(&self, nodes: usize) -> bool {
        2 * nodes < usize::from(self.options.nodes)
    }

    fn require(&mut self, holds: bool, what: impl FnOnce() -> String) -> Waited {
        if holds {
            return Ok(());
        }
        let what = what();
        self.world
            .report(Violation::RecipeFails { what: what.clone() });
        Err(what)
    }
}

/// The bug and the other faults.
impl Phase<'_> {
    fn strike(&mut self) -> Waited {
        // A replay finds an error in the past without the other nodes' hashes.
        let may_be_past = self.options.bug != Bug::Panic && !self.options.has_late_hashes;
        let is_past = may_be_past && self.world.chance(0.5);
        let distance = self.world.rng().random_range(0..self.submitted.min(20));
        self.services.set_faulty_write(if is_past {
            self.submitted - distance
        } else {
            self.submitted + 1 + distance / 4
        });

        match self.options.bug {
            Bug::Damage => {
                for id in self.faulty.clone() {
                    self.services.set_flaw(id, Some(Flaw::Damage));
                    if is_past {
                        self.maybe_slow_down(id);
                        self.world.node_mut(id).restart_with(0);
                    }
                }
            }
            Bug::ChangedBuild => {
                for &id in &self.faulty {
                    self.world.node_mut(id).kill();
                    let stored = self.world.host(id).volume().stored();
                    let hashes = stored.iter().flat_map(|stored| stored.hashes.iter());
                    let indexes = hashes.map(|(hash, _)| hash.index).collect();
                    self.earlier_hashes.insert(id, indexes);
                }
                // The leader then offers a snapshot while the replay is still under way.
                if is_past && self.is_minority(self.faulty.len()) {
                    self.pass_up_to(600 * MS)?;
                }
                for id in self.faulty.clone() {
                    self.maybe_slow_down(id);
                    self.install(id, CHANGED_BUILD);
                }
            }
            Bug::Panic => {
                for id in self.world.all() {
                    self.services.set_flaw(id, Some(Flaw::Panic));
                }
            }
            Bug::OutdatedBuild => {
                for id in self.world.all() {
                    if id != self.faulty[0] {
                        self.world.node_mut(id).restart_with(self.newer_program);
                    }
                }
            }
        }
        Ok(())
    }

    /// Lets the first faulty node find out that it has diverged at a bad moment: while it receives
    /// or serves a snapshot, or while a sync hangs. Until then, the others' `hashes` are held back.
    fn surprise(&mut self, hashes: &Rule) -> Waited {
        let id = self.faulty[0];
        // All nodes hash the state at least once.
        self.pass(300 * MS)?;

        let other = id % self.options.nodes + 1;
        let (laggard, trigger, step) = match self.options.bug {
            _ if self.world.chance(0.4) => (other, "snapshot_fetch", StorageStep::Read),
            // The node holds its repair, so it must refuse the snapshot that it has asked for.
            Bug::ChangedBuild => (id, "snapshot_chunk", StorageStep::Seal),
            // The node's repair fetches a snapshot that is ahead of its WAL.
            _ => {
                self.world.set_sync_time(id, 300 * MS);
                self.pass(50 * MS)?;
                self.end_faults();
                self.world.release(hashes);
                return self.pass(300 * MS);
            }
        };

        // A node asks the followers for a snapshot before it asks the leader.
        let leader = other % self.options.nodes + 1;
        _ = self.world.cluster_mut().request_transfer(Some(leader));
        self.pass(10 * MS)?;
        let cut = self.world.lose("*").to(laggard);
        self.pass(400 * MS)?;
        self.world.stop(&cut);

        self.world
            .host_mut(id)
            .volume_mut()
            .delay_next(step, 50 * MS);
        let transfer = self.world.watch(trigger).to(id);
        self.world.run_until(200 * MS, |_| transfer.hits() > 0);
        self.pass(POLL_INTERVAL)?;
        self.world.stop(&transfer);
        self.world.release(hashes);
        self.pass(100 * MS)
    }

    fn round(&mut self) -> Waited {
        self.begin_faults();
        self.pass_up_to(800 * MS)?;
        self.end_faults();
        Ok(())
    }

    /// Starts each kind of fault with some probability.
    fn begin_faults(&mut self) {
        if let Some(id) = self.victim(0.4) {
            self.maybe_slow_down(id);
        }
        if let Some(id) = self.victim(0.25) {
            self.world.host_mut(id).settings_mut().service_time =
                self.world.between(10 * MS..=100 * MS);
        }
        if let Some(id) = self.victim(0.3) {
            let latency = self.world.between(5 * MS..=60 * MS);
            self.world.set_sync_time(id, latency);
        }
        for step in SLOW_STEPS {
            if let Some(id) = self.victim(0.7) {
                let delay = self.world.between(10 * MS..=200 * MS);
                self.world.host_mut(id).volume_mut().delay_next(step, delay);
            }
        }

        if let Some(id) = self.victim(0.5) {
            // The node falls behind. It can't tell, or it's cut off from the other nodes too.
            let kinds = self.world.pick(&["append", "append|heartbeat|state_hash"]);
            let rule = self.world.lose(kinds).to(id);
            self.rules.push(rule);
        }

        if let Some(id) = self.victim(0.2) {
            _ = self.world.node_mut(id).take_snapshot();
        }
        if let Some(id) = self.victim(0.2) {
            _ = self.world.cluster_mut().request_transfer(Some(id));
        }
        if let Some(id) = self.victim(0.25) {
            self.world.node_mut(id).kill();
            self.maybe_slow_down(id);
            if self.world.chance(0.7) {
                self.start_if_down(id);
            }
        }
    }

    /// In half of all cases, delays the reports of a node's applier, which makes a replay slow.
    fn maybe_slow_down(&mut self, id: u16) {
        if self.world.chance(0.5) {
            self.world.host_mut(id).settings_mut().service_delay =
                self.world.between(10 * MS..=100 * MS);
        }
    }

    /// With the given probability, picks a node for a fault.
    fn victim(&mut self, probability: f64) -> Option<u16> {
        let any = self.world.rng().random_range(1..=self.options.nodes);
        let id = self.world.pick(&[self.faulty[0], any]);
        self.world.chance(probability).then_some(id)
    }

    fn end_faults(&mut self) {
        for rule in std::mem::take(&mut self.rules) {
            self.world.stop(&rule);
        }
        self.world.cluster_mut().set_disks(DiskConfig::default());
        for id in self.world.all() {
            let settings = self.world.host_mut(id).settings_mut();
            settings.service_delay = Duration::ZERO;
            settings.service_time = Duration::ZERO;
            self.start_if_down(id);
        }
    }

    /// Starts a node that was killed. One that stopped by itself needs the operator.
    fn start_if_down(&mut self, id: u16) {
        let host = self.world.host(id);
        if host.node().is_some() || host.is_starting() || host.stopped().is_some() {
            return;
        }
        if host.has_lost_state() {
            self.world.node_mut(id).join();
        } else {
            self.world.node_mut(id).start();
        }
    }
}

/// The simulated operator.
impl Phase<'_> {
    /// Ends the bug, or decides to live with it.
    fn decide(&mut self) -> Waited {
        match self.options.bug {
            Bug::Damage => {
                for &id in &self.faulty {
                    self.services.set_flaw(id, None);
                }
                Ok(())
            }
            Bug::ChangedBuild => self.choose_build(),
            Bug::Panic => self.fix_one_node_during_skip(),
            Bug::OutdatedBuild => self.upgrade_without_one_node(),
        }
    }

    /// Gives all nodes the changed build, or rolls it back.
    fn choose_build(&mut self) -> Waited {
        self.earlier_hashes.clear();

        let goes_back = self.world.chance(0.5);
        for id in self.world.all() {
            match (self.faulty.contains(&id), goes_back) {
                (true, true) => self.install(id, FIRST_BUILD),
                (false, false) => self.install(id, CHANGED_BUILD),
                _ => continue,
            }
            self.pass_up_to(100 * MS)?;
        }
        Ok(())
    }

    /// Restarts a node with a build of version 1.
    fn install(&mut self, id: u16, build: u64) {
        self.world.node_mut(id).kill();
        let flaw = (build == CHANGED_BUILD).then_some(Flaw::Miscount);
        self.services.set_flaw(id, flaw);
        self.world.host_mut(id).settings_mut().build = build;
        self.world.node_mut(id).start();
    }

    /// Gives a halted follower a build that doesn't panic, after it has agreed to skip the write
    /// but before it has learned of the decision.
    fn fix_one_node_during_skip(&mut self) -> Waited {
        self.pass(300 * MS)?;
        let fixed = self.faulty[0];
        let is_halted = |id: &u16| {
            self.world
                .applier(*id)
                .is_some_and(|of| of.halt().is_some())
        };
        if !self.world.all().iter().all(is_halted) || self.world.chance(0.3) {
            return Ok(());
        }

        let rule = self.world.lose("append").to(fixed);
        self.rules.push(rule);
        self.skip_if_halted();
        self.pass(20 * MS)?;
        let is_committed = self.world.leader() != Some(fixed)
            && self.leader().is_some_and(|leader| {
                let raft = leader.consensus();
                !raft.log().settings_at(raft.commit()).skipped.is_empty()
            });
        if is_committed {
            self.install(fixed, CHANGED_BUILD);
            let services = &self.services;
            self.world
                .run_until(1_000 * MS, |_| services.erred_at(fixed).is_some());
        }
        self.end_faults();
        Ok(())
    }

    /// Releases the upgrade without the outdated node. Only that node receives the entry before the
    /// leader dies, so it's likely to lead with a version in its log that it can't execute.
    fn upgrade_without_one_node(&mut self) -> Waited {
        let outdated = self.faulty[0];
        self.world.network_mut().isolate(outdated, &[]);
        let mut proposer = None;
        self.until("the upgrade cannot be released", |phase| {
            let Some(leader) = phase.world.leader().filter(|id| *id != outdated) else {
                return false;
            };
            let appends = phase.world.lose("append").from(leader).not_to(outdated);
            _ = phase
                .world
                .cluster_mut()
                .command(|node, now| node.release_upgrade(now, &[NodeId(outdated)]));
            if phase.world.node(leader).is_some_and(has_upgrade) {
                phase.rules.push(appends);
                proposer = Some(leader);
            } else {
                phase.world.stop(&appends);
            }
            proposer.is_some()
        })?;

        self.world.network_mut().reconnect();
        self.world.run_until(100 * MS, |world| {
            world.node(outdated).is_none_or(has_upgrade)
        });
        if let Some(leader) = proposer {
            self.world.node_mut(leader).kill();
        }
        self.pass(400 * MS)?;
        self.end_faults();
        self.world
            .node_mut(outdated)
            .restart_with(self.newer_program);
        Ok(())
    }

    /// Does what the nodes' errors and statuses ask for.
    fn operate(&mut self) {
        self.skip_if_halted();
        // A majority with the correct state must resolve a dispute by itself.
        let needs_choice = !self.is_minority(self.services.ever_wrong().len());

        for id in self.world.all() {
            match self.world.host(id).stopped().cloned() {
                Some(StopReason::ChangedReplies(changed)) => {
                    let settings = self.world.host_mut(id).settings_mut();
                    settings.accept_changed_replies = Some(changed.index());
                    self.world.node_mut(id).start();
                }
                Some(StopReason::HasExecuted { .. }) => {
                    self.world.disk_mut(id).replace();
                    self.world.node_mut(id).join();
                }
                _ => {}
            }

            let Some(node) = self.world.node(id) else {
                continue;
            };
            if node.not_ready() == Some(NotReady::RepairHeld) {
                self.world.node_mut(id).accept_state_of_leader();
            } else if node.disputed_at().is_some() && needs_choice {
                if std::mem::take(&mut self.transfers_in_dispute) {
                    _ = self.world.cluster_mut().request_transfer(None);
                }
                self.world.node_mut(id).accept_state_of_leader();
            }
        }
    }

    fn skip_if_halted(&mut self) {
        let applier = self.world.leader().and_then(|id| self.world.applier(id));
        if let Some(halt) = applier.and_then(|applier| applier.halt()) {
            // The leader refuses until every member has reported that it hasn't applied the entry.
            _ = self
                .world
                .cluster_mut()
                .command(|node, now| node.skip_entry(now, halt.index, halt.position));
        }
    }
}

/// Whether a node's log has a later version or format than the first build's.
fn has_upgrade(node: &Node) -> bool {
    node.consensus().log().settings().version_since > 0
}
