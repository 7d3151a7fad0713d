//! A phase in which calls of the service panic, hang or kill their process, while nodes are
//! elected, cut off, restarted and given a fixed build. See docs/internals/protocol/panics.md.
//!
//! No node may ever show a write that the cluster has dropped, and the replicas must end up with
//! every write that one of them has shown. They must get there without an operator, except in
//! format 1, and if a node has given up a write that it had finished earlier.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::client::Ticket;
use hovercraft_core::service::decode;
use hovercraft_core::{Mode, Node};
use r2p2::client::{Outcome, Route};
use rand::RngExt;
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::options::Sampler;
use simulator::swarm::{Options, StallTimer, Verdict};
use simulator::world::DiskConfig;
use simulator::{Party, World, WorldConfig, bundles};

use crate::diary::{Answer, End, FIXED, Kind, Pages, Request, hanging};
use crate::scenario::{Operation, Rule, Scenario, has_settings_entry};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.12;
const CLIENTS: usize = 2;
const ROUNDS: usize = 5;
const MS: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// Long enough for the leader to count a member as silent.
const SILENCE: Duration = Duration::from_millis(1_400);
/// Bound on the time to recover. A failed timer waits up to 30 s for its next attempt.
const TIMEOUT: Duration = Duration::from_secs(50);

/// Options of the phase in which calls fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FailedCalls {
    /// How the service is implemented.
    pub kind: Kind,
    /// The number of nodes.
    pub nodes: u16,
    /// Whether the cluster has format 1, in which an operator skips each panic.
    pub is_format_1: bool,
    /// Whether the nodes have disks. If not, none restarts.
    pub is_durable: bool,
    /// Whether nodes keep so few entries that a follower soon needs a snapshot.
    pub has_short_log: bool,
    /// Whether writes hang or kill their process on some hosts.
    pub hangs: bool,
    /// Whether nodes get a fixed build.
    pub fixes: bool,
    /// Whether timers and session callbacks panic, and sessions often expire.
    pub jams: bool,
}

impl FailedCalls {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        use Kind::{Bytes, Partitioned, Typed};
        if !draw.chance("failed calls", SHARE) {
            return None;
        }
        let kind = *draw.pick("failing service", &[Typed, Typed, Bytes, Partitioned]);
        let is_format_1 = draw.chance("failed calls in format 1", 0.1);
        let is_durable = kind != Typed || is_format_1 || draw.chance("failures on disks", 0.8);
        Some(Self {
            kind,
            nodes: *draw.pick("nodes with failed calls", &[3, 3, 3, 5]),
            is_format_1,
            is_durable,
            has_short_log: draw.chance("short log with failed calls", 0.4),
            hangs: is_durable && !is_format_1 && draw.chance("hanging writes", 0.5),
            fixes: is_durable && !is_format_1 && draw.chance("fixed builds", 0.6),
            jams: !is_format_1 && draw.chance("failing callbacks", 0.3),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<Scenario>,
    ) -> Verdict {
        let setup = Scenario::cluster(self.nodes)
            .clients(CLIENTS)
            .with(|config| {
                config.recording = recording;
                self.configure(options, config);
            });
        let world = slot.insert(setup.of_programs(self.kind.programs()));
        let mut phase = Phase::new(*self, world);
        let stall = phase.run().err();
        let stall = stall.map(|what| format!("in the phase with failed calls, {what}"));
        super::verdict_on(phase.world, stall)
    }

    fn configure(&self, options: &Options, config: &mut WorldConfig) {
        let mut rng = stream(options.seed, "phase with failed calls", 0);
        config.seed = rng.random();
        config.collect = true;
        config.loopback = false;
        config.varied_drivers = true;
        config.may_halt = true;
        config.previous_release = self.is_format_1;
        config.node.durable = self.is_durable;
        config.node.timing.tick = 2 * MS;
        if options.cluster.mode == Mode::Raft {
            config.node.mode = Mode::Raft;
            config.client.fan_out = Route::Sticky;
        }

        let limits = &mut config.node.limits;
        limits.window_entries_max = [8, 64][rng.random_range(0..2)];
        limits.snapshots.retry_after = 100 * MS;
        limits.snapshots.keep_after_use = 500 * MS;
        if self.has_short_log {
            limits.retention.entries_max = 4;
            limits.snapshots.after_entries = [8, 30][rng.random_range(0..2)];
        }

        config.client.timeout = 100 * TIMEOUT;
        config.client.direct_reads = true;
        config.client.bundle_max = [1, 4][rng.random_range(0..2)];
        if self.jams {
            config.sessions.session_expiry = 300 * MS;
        }
    }
}

impl fmt::Display for FailedCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {} nodes", self.kind, self.nodes)?;
        let features = [
            (self.is_format_1, "format 1"),
            (self.is_durable, "durable"),
            (self.has_short_log, "short log"),
            (self.hangs, "hangs"),
            (self.fixes, "fixed builds"),
            (self.jams, "failing callbacks"),
        ];
        let mut names = features.iter().filter(|(is_on, _)| *is_on);
        names.try_for_each(|(_, name)| write!(f, ", {name}"))
    }
}

/// Unless the world has a violation, the error says what timed out.
type Waited = Result<(), String>;

struct Phase<'a> {
    options: FailedCalls,
    world: &'a mut Scenario,
    has_load: bool,
    /// The note of each operation in flight, or 0 if it makes none, by client and ticket.
    pending: BTreeMap<(usize, Ticket), u64>,
    last_note: u64,
    /// The last note of a write that may fail.
    contested: u64,
    reminders: BTreeSet<u64>,
    /// The notes that a reply has shown, even one that the network has lost.
    shown: Rc<RefCell<BTreeSet<u64>>>,
    dropped: BTreeSet<u64>,
    /// The rules of this round's faults.
    rules: Vec<Rule>,
}

/// The main sequence, the load and the checks.
impl<'a> Phase<'a> {
    fn new(options: FailedCalls, world: &'a mut Scenario) -> Self {
        if options.fixes || options.hangs {
            for id in world.all() {
                world.node_mut(id).exempt_state();
            }
        }

        let shown = Rc::<RefCell<BTreeSet<u64>>>::default();
        let notes = Rc::clone(&shown);
        world.watch("response").which(move |flight| {
            for (header, payload) in bundles::operations(flight.packet) {
                if let (None, Ok(Answer::Noted(note))) = (header.extensions.status, decode(payload))
                {
                    notes.borrow_mut().insert(note);
                }
            }
            false
        });

        Self {
            options,
            world,
            has_load: true,
            pending: BTreeMap::new(),
            last_note: 0,
            contested: 0,
            reminders: BTreeSet::new(),
            shown,
            dropped: BTreeSet::new(),
            rules: Vec::new(),
        }
    }

    fn run(&mut self) -> Waited {
        self.until("no write is answered", |it| !it.shown.borrow().is_empty())?;
        for _ in 0..ROUNDS {
            self.begin_faults();
            self.pass_up_to(200 * MS)?;
            self.ambush()?;
            self.end_faults();
            self.pass_up_to(500 * MS)?;
        }

        self.has_load = false;
        self.recover()?;
        // The request is lost if its session has just expired.
        while Pages::of(self.world, 1).is_jammed {
            self.submit(0, Request::Jam(false));
            self.recover()?;
        }
        self.until("a timer does not fire", |phase| {
            let has_timers =
                |id| (phase.world.applier(id)).is_none_or(|it| !it.timers().is_empty());
            !phase.world.all().into_iter().any(has_timers)
        })?;
        self.recover()?;
        self.check_states()?;

        if self.options.is_durable {
            self.world.restart_all(Duration::ZERO);
            self.recover()?;
            self.check_states()?;
        }
        Ok(())
    }

    /// Waits until all operations have ended, and all nodes are ready and up to date.
    fn recover(&mut self) -> Waited {
        self.until("the cluster does not recover", |phase| {
            let all = phase.world.all();
            let needs_fix = |id: &u16| {
                let given_up = phase.world.host(*id).given_up();
                given_up.iter().any(|it| it.may_have_finished)
            };
            if all.iter().any(needs_fix) {
                all.iter().for_each(|id| phase.fix(*id));
            }
            phase.pending.is_empty() && all.iter().all(|id| phase.is_settled(*id))
        })
        .map_err(|what| what + &self.describe_nodes())
    }

    fn is_settled(&self, id: u16) -> bool {
        let (Some(node), Some(leader)) = (self.world.node(id), self.leader()) else {
            return false;
        };
        leader.consensus().has_committed_in_term()
            && node.applied() == leader.consensus().log().last()
            && node.not_ready().is_none()
    }

    fn leader(&self) -> Option<&Node> {
        self.world.node(self.world.leader()?)
    }

    fn describe_nodes(&self) -> String {
        let describe = |id| {
            let host = self.world.host(id);
            let (Some(node), Some(applier)) = (host.node(), self.world.applier(id)) else {
                return format!("; n{id} has stopped: {:?}", host.stopped());
            };
            let raft = node.consensus();
            format!(
                "; n{id} ({:?}, build {}) has applied {} and committed {} of {} entries, halt \
                 {:?}, not ready: {:?}",
                raft.role(),
                host.program(),
                node.applied(),
                raft.commit(),
                raft.log().last(),
                applier.halt(),
                node.not_ready(),
            )
        };
        self.world.all().into_iter().map(describe).collect()
    }

    fn check_states(&mut self) -> Waited {
        let first = Pages::of(self.world, 1);
        for id in self.world.all() {
            let pages = Pages::of(self.world, id);
            self.require(pages == first, || {
                format!("n1 has {first:?}, but n{id} has {pages:?}")
            })?;
        }

        let lost = self.shown.borrow().difference(&first.notes).next().copied();
        self.require(lost.is_none(), || {
            format!("a reply has shown write {lost:?}, but the replicas have lost it")
        })?;
        let kept = self.dropped.intersection(&first.notes).next().copied();
        self.require(kept.is_none(), || {
            format!("write {kept:?} was reported as dropped, but the replicas have it")
        })?;

        let expected = Vec::from_iter(self.reminders.intersection(&first.notes).copied());
        let mut fired = first.fired;
        fired.sort_unstable();
        self.require(fired == expected, || {
            format!("the timers {fired:?} have fired, instead of {expected:?}")
        })
    }

    /// Runs the load until `is_done`. Fails with `what` on a stall.
    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) -> Waited {
        let timer = StallTimer::start(self.world, TIMEOUT);
        while !is_done(self) {
            timer.check(self.world, what)?;
            for client in 0..CLIENTS {
                self.run_client(client)?;
            }
            self.skip_in_format_1();
            self.world.run_for(POLL_INTERVAL);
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
            let Some(note) = self.pending.remove(&(client, completion.ticket)) else {
                continue;
            };
            match End::from(completion.outcome) {
                End::Answered(_) => {}
                End::Dropped | End::Presumed | End::Skipped => _ = self.dropped.insert(note),
                End::Other(Outcome::Expired) if self.options.jams => {}
                other => self.require(false, || format!("write {note} has ended as {other:?}"))?,
            }
        }
        let both = self
            .shown
            .borrow()
            .intersection(&self.dropped)
            .next()
            .copied();
        self.require(both.is_none(), || {
            format!("a reply has shown write {both:?}, which another reports as dropped")
        })?;

        let in_flight = World::client(self.world, client).outstanding();
        if self.has_load && in_flight < 6 && self.world.chance(0.1) {
            let count = self.world.pick(&[1, 1, 2, 4]);
            let requests = Vec::from_iter((0..count).map(|_| self.random_request()));
            self.submit_together(client, &requests);
        }
        Ok(())
    }

    fn random_request(&mut self) -> Request {
        self.last_note += 1;
        let note = self.last_note;
        match self.world.rng().random_range(0..40) {
            0..2 => Request::Trip(note),
            2 if self.options.hangs && self.world.chance(0.3) => Request::Risk(note),
            3..5 if self.options.jams => Request::Jam(self.world.chance(0.5)),
            5..9 => Request::Remind(note, self.world.between(MS..=100 * MS)),
            9..20 => Request::Has(self.contested),
            _ => Request::Note(note),
        }
    }

    fn submit(&mut self, client: usize, request: Request) {
        self.submit_together(client, &[request]);
    }

    fn submit_together(&mut self, client: usize, requests: &[Request]) {
        let operations = requests.iter().map(|it| (it.class(), it.body()));
        let tickets = self.world.client_mut(client).submit_together(operations);
        for (ticket, request) in tickets.into_iter().zip(requests) {
            let note = match *request {
                Request::Note(note) => note,
                Request::Trip(note) | Request::Risk(note) => {
                    self.contested = note;
                    note
                }
                Request::Remind(note, _) => {
                    self.reminders.insert(note);
                    note
                }
                _ => 0,
            };
            self.pending.insert((client, ticket), note);
        }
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

    fn skip_in_format_1(&mut self) {
        let applier = self.world.leader().and_then(|id| self.world.applier(id));
        if let Some(halt) = applier.and_then(|applier| applier.halt())
            && self.options.is_format_1
        {
            _ = self
                .world
                .cluster_mut()
                .command(|node, now| node.skip_entry(now, halt.index, halt.position));
        }
    }
}

/// The faults.
impl Phase<'_> {
    /// Sends a write that fails, and disturbs one node just as it has executed it.
    fn ambush(&mut self) -> Waited {
        let victim = self.any_node();
        let hangs = self.options.hangs && self.world.chance(0.6);
        if hangs {
            for id in self.world.all() {
                let is_slow = id != victim || self.world.chance(0.3);
                self.set_hangs(id, is_slow);
            }
        }
        // The client retransmits, so that any node with a result gets to show it.
        if self.world.chance(0.7) {
            let rule = self.world.lose("response").to(Party::Client(0));
            self.rules.push(rule);
        }

        let are_reports_late = self.world.chance(0.6);
        let reports = self.world.lose("execution_report");
        let reports = reports.which(move |_| are_reports_late);

        self.last_note += 1;
        let note = self.last_note;
        self.submit(0, if hangs { Request::Risk } else { Request::Trip }(note));
        let mut applied = 0;
        self.world.run_until(300 * MS, |world| {
            let applier = world.applier(victim);
            applier.is_some_and(|applier| {
                let has_moved = std::mem::replace(&mut applied, applier.applied()) != applied;
                applier.halt().is_some()
                    || has_moved && Pages::of(world, victim).notes.contains(&note)
            })
        });

        // After a restart, it takes an Append to tell the node that the write is committed.
        let appends = self.world.hold("append").to(victim);
        let appends = appends.which(move |it| are_reports_late && !has_settings_entry(it));
        if are_reports_late {
            self.last_note += 1;
            self.submit(1, Request::Note(self.last_note));
            self.world.run_for(5 * MS);
        }
        self.world.stop(&reports);

        match self.world.rng().random_range(0..4) {
            // It's presumed to fail too.
            0 => {
                self.world.release(&appends);
                self.world.network_mut().isolate(victim, &[]);
                self.pass(SILENCE)
            }
            // It comes back with another result, before it has the verdict.
            1 | 2 if self.options.is_durable => {
                let rule = self.world.lose("append").to(victim);
                self.rules.push(rule.which(has_settings_entry));
                let delay = self.world.between(Duration::ZERO..=8 * MS);
                self.world.run_for(delay);
                if hangs {
                    self.set_hangs(victim, true);
                    self.restart(victim);
                } else if self.options.fixes {
                    self.fix(victim);
                } else {
                    self.restart(victim);
                }
                self.world.run_for(10 * MS);
                self.world.release(&appends);
                self.pass_up_to(SILENCE)
            }
            // The verdict may be lost with its leader.
            _ => {
                self.world.release(&appends);
                let delay = self.world.between(Duration::ZERO..=MS);
                self.world.run_for(delay);
                if let Some(leader) = self.world.leader() {
                    self.world.network_mut().isolate(leader, &[]);
                }
                self.pass_up_to(300 * MS)
            }
        }
    }

    /// Starts each kind of fault with some probability.
    fn begin_faults(&mut self) {
        if let Some(id) = self.victim(0.2) {
            self.world.host_mut(id).settings_mut().service_delay = self.world.between(MS..=30 * MS);
        }
        if let Some(id) = self.victim(0.2) {
            self.world.host_mut(id).settings_mut().service_time = self.world.between(MS..=20 * MS);
        }
        if let Some(id) = self.victim(0.2) {
            let latency = self.world.between(2 * MS..=40 * MS);
            self.world.set_sync_time(id, latency);
        }
        if let Some(id) = self.victim(0.2) {
            let kinds = ["append", "execution_report|stands", "snapshot_chunk"];
            let kinds = self.world.pick(&kinds);
            let rule = self.world.lose(kinds).to(id);
            self.rules.push(rule);
        }
        if let Some(id) = self.victim(0.3) {
            _ = self.world.node_mut(id).take_snapshot();
        }
        if let Some(id) = self.victim(0.3) {
            _ = self.world.cluster_mut().request_transfer(Some(id));
        }
        if let Some(id) = self.victim(0.15).filter(|_| self.options.is_durable) {
            self.world.node_mut(id).kill();
        }
        if let Some(id) = self.victim(0.1).filter(|_| self.options.fixes) {
            self.fix(id);
        }
    }

    fn end_faults(&mut self) {
        for rule in std::mem::take(&mut self.rules) {
            self.world.stop(&rule);
        }
        self.world.network_mut().reconnect();
        self.world.cluster_mut().set_disks(DiskConfig::default());
        for id in self.world.all() {
            let settings = self.world.host_mut(id).settings_mut();
            settings.service_delay = Duration::ZERO;
            settings.service_time = Duration::ZERO;
            let host = self.world.host(id);
            if host.node().is_none() && !host.is_starting() && host.stopped().is_none() {
                self.world.node_mut(id).start();
            }
        }
    }

    /// Some writes kill the process at once, and others hang first. Neither happens after the fix.
    fn set_hangs(&mut self, id: u16, hangs: bool) {
        let hang = self.world.pick(&[MS, 50 * MS, 200 * MS]);
        let settings = self.world.host_mut(id).settings_mut();
        settings.fatal_writes = hanging(hang).filter(|_| hangs && settings.program != FIXED);
    }

    fn fix(&mut self, id: u16) {
        if self.world.host(id).settings().program != FIXED {
            self.set_hangs(id, false);
            self.world.node_mut(id).restart_with(FIXED);
        }
    }

    fn restart(&mut self, id: u16) {
        self.world.node_mut(id).kill();
        self.world.node_mut(id).start();
    }

    fn any_node(&mut self) -> u16 {
        self.world.rng().random_range(1..=self.options.nodes)
    }

    /// With the given probability, picks a node for a fault.
    fn victim(&mut self, probability: f64) -> Option<u16> {
        let id = self.any_node();
        self.world.chance(probability).then_some(id)
    }
}
