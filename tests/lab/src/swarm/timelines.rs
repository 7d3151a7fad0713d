//! A phase in which a small durable cluster is lost, and is restored from a backup or recovered
//! from a survivor. See docs/operations/backups.md.
//!
//! The other phases' checkers assume a single timeline
//! (docs/internals/protocol/clusters.md#timelines). Here every restore or recovery starts a new one
//! while the clients keep running, and an [`Audit`] checks what they see.
//!
//! In each episode, the operator takes backups under faults, and then the cluster is lost. The new
//! cluster also starts under faults, among *remnants* of the old one: delayed datagrams, and a node
//! running with its old data. In the end it must have all its members and answer all clients.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::{Copied, OperatorError};
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::applier::LocalQuery;
use hovercraft_core::client::{Class, Notification, Ticket};
use hovercraft_core::service::encode;
use hovercraft_core::snapshot::{Opened, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, Mode, Node, NodeId, Position, UnixTime};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_simulated_disk::{Loss, SimulatedDisk};
use hovercraft_storage::backups::{Backup, choose};
use hovercraft_storage::snapshot_store::FileSnapshotStore;
use r2p2::Address;
use r2p2::client::Route;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::ledger::{Audit, Ledger};
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::operators::archives::Archiving;
use simulator::swarm::operators::backups::is_explained_by_faults;
use simulator::swarm::operators::late_commands::LateCommands;
use simulator::swarm::options::Sampler;
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::swarm::{Options, POLL_INTERVAL, StallTimer, Verdict};
use simulator::world::{
    DiskTrap, Launch, Restoration, SERVICE_NAME, client_address, peer_address, request_address,
};
use simulator::{Flight, NetworkConfig, Party, World, WorldConfig};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.08;
/// How often the cluster is lost.
const EPISODES: u32 = 2;
const CLIENTS: usize = 2;
/// Where a cluster may be restored. The initial one runs on hosts 1 to 3.
const HOSTS: [&[u16]; 4] = [&[1, 2, 3], &[1, 2, 3], &[2, 3, 4], &[2]];
/// The backup directory on the operator's machine.
const BACKUPS: &str = "/backups";
/// Time limit for each step. A client waits 3 s for nodes that have no leader.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for each part of `cluster recover`, on the command's own clock.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Error of a clock that's set a day ahead, in nanoseconds.
const AHEAD: i64 = 86_400_000_000_000;
/// How long a cluster may stay lost. Longer than a session lasts.
const LONG_LOSS: Duration = Duration::from_secs(600);
/// How many of a lost cluster's last datagrams are replayed later.
const LATE_MAX: usize = 96;
/// Long enough for a local read to wait through a recovery.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of the phase in which a cluster is lost, and then restored or recovered.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Timelines {
    /// Whether some losses leave a survivor to recover from.
    pub recovers: bool,
    /// Whether `cluster restore` may crash or fail, and the survivor during `cluster recover`.
    pub crashes: bool,
    /// Whether datagrams and a node of the lost cluster reappear next to the new one.
    pub has_remnants: bool,
    /// Whether the initial clocks are a day ahead until the operator corrects them.
    pub begins_ahead: bool,
    /// Whether the clocks are a day behind after a restore in the last episode.
    pub ends_behind: bool,
    /// Whether a restore comes so late that the backup's sessions have expired.
    pub restores_late: bool,
    /// Whether one archiver follows all timelines.
    pub archives: bool,
    /// Whether the clients use a gateway, which outlives the clusters.
    pub has_gateway: bool,
    /// Whether the service has a table, which a restore must import.
    pub has_table: bool,
    /// Whether nodes compact their logs so often that a fault leads to a snapshot transfer.
    pub has_short_log: bool,
    /// Probability of each of loss, duplication and reordering during the faults.
    pub loss: f64,
}

impl Timelines {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        if !draw.chance("histories", SHARE) {
            return None;
        }
        Some(Self {
            recovers: draw.chance("recoveries", 0.6),
            crashes: draw.chance("restore crashes", 0.7),
            has_remnants: draw.chance("remnants", 0.7),
            begins_ahead: draw.chance("early clocks", 0.4),
            ends_behind: draw.chance("late clocks", 0.3),
            restores_late: draw.chance("late restores", 0.3),
            archives: draw.chance("archived timelines", 0.4),
            has_gateway: draw.chance("gateway of timelines", 0.3),
            has_table: draw.chance("table of timelines", 0.5),
            has_short_log: draw.chance("short log of timelines", 0.5),
            loss: draw.share("loss of histories", 0.1),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "history phase", 0);
        let mut config = WorldConfig::new(rng.random(), 3);
        config.collect = true;
        config.recording = recording;
        config.spares = 1;
        config.clients = CLIENTS;
        config.operators = 1;
        config.seals = options.security.seals;
        config.unicast = options.network.unicast;
        config.loopback = false;
        config.storage = options.disks.storage;
        config.node.durable = true;
        config.node.sessionless_clients = false;
        if options.cluster.mode == Mode::Raft {
            config.node.mode = Mode::Raft;
            config.client.fan_out = Route::Sticky;
        } else if self.has_gateway {
            config.set_gateway(GatewayConfig::default());
        }
        config.client.needs_cluster = true;
        config.client.timeout = UNLIMITED;
        // A client is only told that its session ended if it relies on it.
        config.client.session_expiry = Some(Duration::from_secs(60));
        config.client.bundle_max = options.clients.bundle_max();
        if self.archives {
            Archiving::configure(&mut config);
        }
        if self.has_short_log {
            let limits = &mut config.node.limits;
            limits.retention.entries_max = 4;
            limits.snapshots.wal_retained_min = 0;
            limits.snapshots.after_entries = 10;
            if self.has_table {
                limits.snapshots = limits.snapshots.with_checkpoints_after(1 << 24, 10);
            }
        }
        // Don't run any node before the clocks are set.
        config.launch = Launch::default();

        let has_table = self.has_table;
        let world = World::new(config, move || Ledger::new(has_table));
        let mut phase = Phase::new(*self, slot.insert(world), rng);
        let stall = phase
            .run()
            .err()
            .map(|what| format!("in timeline {} of its phase, {what}", phase.audit.current()));
        super::verdict_on(phase.world, stall)
    }
}

impl fmt::Display for Timelines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            recovers,
            crashes,
            has_remnants,
            begins_ahead,
            ends_behind,
            restores_late,
            archives,
            has_gateway,
            has_table,
            has_short_log,
            loss,
        } = self;
        write!(
            f,
            "recoveries {recovers}, crashes {crashes}, remnants {has_remnants}, early clocks \
             {begins_ahead}, late clocks {ends_behind}, late restores {restores_late}, archives \
             {archives}, gateway {has_gateway}, table {has_table}, short log {has_short_log}, \
             loss {:.1}%",
            loss * 100.0
        )
    }
}

/// Unless the world has a violation, the error says what timed out.
type Step<T = ()> = Result<T, String>;

/// A backup in the operator's directory.
#[derive(Clone, Debug)]
struct Taken {
    path: PathBuf,
    timeline: usize,
    index: LogIndex,
    writes: Vec<u64>,
}

/// A datagram kept for replay.
struct Recorded {
    from: Address,
    to: Address,
    packet: Bytes,
    /// The UDP payload.
    wire: Bytes,
}

struct Phase<'a> {
    options: Timelines,
    world: &'a mut World,
    rng: SmallRng,
    local_reads: SmallRng,
    audit: Audit,
    /// The current cluster's hosts.
    nodes: Vec<u16>,
    /// The current cluster's id, once it has answered its clients.
    cluster: ClusterId,
    /// The backup that the current cluster was restored from, if any.
    origin: Option<PathBuf>,
    /// The true time of day at which the last restore or recovery started.
    replaced_on: UnixTime,
    /// The number of each write in flight, by client and ticket.
    pending: BTreeMap<(usize, Ticket), u64>,
    /// Number of writes so far.
    writes: u64,
    /// Whether clients keep writing after their first reply from the current cluster.
    has_load: bool,
    /// The operator's disk.
    disk: SimulatedDisk,
    /// All backups, oldest first.
    taken: Vec<Taken>,
    /// The most recent datagrams.
    recent: Rc<RefCell<VecDeque<Recorded>>>,
    /// The lost cluster's datagrams that have yet to arrive.
    late: VecDeque<Recorded>,
    /// Delayed copies of `cluster recover`, delivered when the survivor next has no leader.
    late_commands: LateCommands,
    archiving: Option<Archiving>,
}

/// The main sequence, and the clients' load.
impl<'a> Phase<'a> {
    fn new(options: Timelines, world: &'a mut World, mut rng: SmallRng) -> Self {
        let recent = Rc::new(RefCell::new(VecDeque::new()));
        let record = Rc::clone(&recent);
        world.network_mut().lose_when(move |flight| {
            let mut record = record.borrow_mut();
            record.extend(recorded(flight));
            if record.len() > LATE_MAX {
                record.pop_front();
            }
            false
        });
        let archiving = if options.archives {
            Some(Archiving::random(rng.random()))
        } else {
            None
        };
        Self {
            options,
            local_reads: stream(world.config().seed, "local reads", 0),
            world,
            audit: Audit::new(CLIENTS),
            nodes: HOSTS[0].to_vec(),
            cluster: ClusterId::UNKNOWN,
            origin: None,
            replaced_on: UnixTime::EPOCH,
            pending: BTreeMap::new(),
            writes: 0,
            has_load: false,
            disk: SimulatedDisk::new(rng.random()),
            taken: Vec::new(),
            recent,
            late: VecDeque::new(),
            late_commands: LateCommands::default(),
            archiving,
            rng,
        }
    }

    fn run(&mut self) -> Step {
        self.set_clocks(if self.options.begins_ahead { AHEAD } else { 0 });
        self.settle()?;
        if self.options.begins_ahead {
            self.correct_clocks()?;
        }

        for episode in 1..=EPISODES {
            self.begin_faults();
            for _ in 0..self.rng.random_range(1..=2) {
                self.back_up()?;
                self.disturb(40)?;
            }
            if self.options.recovers && self.nodes.len() > 1 && self.rng.random_bool(0.6) {
                self.recover()?;
            } else {
                self.restore(self.options.ends_behind && episode == EPISODES)?;
            }
            self.settle()?;
            // Log time makes no step towards clocks that are behind.
            if self.audit.is_behind() {
                continue;
            }

            let ledger: &Ledger = self.world.service(self.nodes[0]);
            let checked = ledger.check_step(self.replaced_on, self.world.true_time_of_day());
            self.report_error(checked)?;
        }

        // Damage from the last restore or recovery may only surface under later faults.
        self.begin_faults();
        for _ in 0..3 {
            self.disturb(100)?;
        }
        self.settle()?;
        if let Some(archiving) = &mut self.archiving {
            archiving.lose_power(self.world);
        }
        Ok(())
    }

    /// Ends the faults, waits until all clients are answered and all nodes have caught up, and
    /// checks the state.
    fn settle(&mut self) -> Step {
        self.has_load = false;
        self.world
            .network_mut()
            .set_config(NetworkConfig::default());
        self.repair();
        self.until("a client gets no reply", |phase| {
            phase.pending.is_empty() && (0..CLIENTS).all(|client| phase.audit.has_answered(client))
        })?;
        self.until("the members do not catch up", |phase| phase.has_caught_up())?;

        self.cluster = self
            .world
            .node(self.nodes[0])
            .map_or(ClusterId::UNKNOWN, Node::cluster);
        // Clients bypass a gateway that ignores them, so their replies say nothing about it.
        self.until("the gateway does not find the cluster", |phase| {
            let gateway = phase.world.gateway();
            gateway.is_none_or(|gateway| gateway.cluster() == phase.cluster.0)
        })?;
        let executed = self.world.node(self.nodes[0]).map_or(0, Node::applied);
        self.until("the archive does not catch up", |phase| {
            phase
                .archiving
                .as_ref()
                .is_none_or(|archiving| archiving.has_reached(phase.cluster, executed))
        })?;

        let checked = self.audit.check_replica(self.world.service(self.nodes[0]));
        self.late.clear();
        self.report_error(checked)
    }

    /// Whether all nodes are voters, and have persisted and applied the leader's whole log.
    fn has_caught_up(&self) -> bool {
        let Some(leader) = self.world.leader().and_then(|id| self.world.node(id)) else {
            return false;
        };
        let last = leader.consensus().log().last();
        let members = leader.membership();
        let is_up_to_date = |node: &Node| {
            members.get(node.me()).is_some()
                && node.applied() == last
                && node.consensus().persisted() == last
        };
        self.world.nodes().members_settled()
            && self
                .nodes
                .iter()
                .all(|id| self.world.node(*id).is_some_and(is_up_to_date))
    }

    /// Runs the load until `is_done`. Fails with `what` on a timeout.
    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) -> Step {
        let timer = StallTimer::start(self.world, STEP_TIMEOUT);
        while !is_done(self) {
            timer.check(self.world, what)?;

            self.submit_writes();
            self.read_locally();
            self.late_commands.act(self.world);
            if let Some(archiving) = &mut self.archiving {
                archiving.act(self.world);
            }
            if self.rng.random_bool(0.1) {
                let count = self.rng.random_range(0..=self.late.len());
                for late in self.late.drain(..count) {
                    self.world.network_mut().arrive_late(
                        late.from,
                        late.to,
                        late.packet,
                        late.wire,
                    );
                }
            }

            self.world.run_for(POLL_INTERVAL);
            self.audit_results()?;
        }
        Ok(())
    }

    /// Runs the load for `millis` milliseconds.
    fn pass(&mut self, millis: u64) -> Step {
        let end = self.world.now() + Duration::from_millis(millis);
        self.until("time stands still", |phase| phase.world.now() >= end)
    }

    /// Runs the load for a random time of up to `millis` milliseconds.
    fn pass_up_to(&mut self, millis: u64) -> Step {
        let millis = self.rng.random_range(0..=millis);
        self.pass(millis)
    }

    fn submit_writes(&mut self) {
        for client in 0..CLIENTS {
            let in_flight = self
                .pending
                .keys()
                .filter(|(owner, _)| *owner == client)
                .count();
            let is_due = self.has_load && in_flight < 2 && self.rng.random_bool(0.08);
            if is_due || in_flight == 0 && !self.audit.has_answered(client) {
                self.submit(client);
            }
        }
    }

    /// Sometimes reads a node's replica at or just after a client's position, which may be from
    /// another timeline. The process's checker verifies where the read runs.
    fn read_locally(&mut self) {
        let rng = &mut self.local_reads;
        if !rng.random_ratio(1, 8) {
            return;
        }
        let id = rng.random_range(1..=self.world.hosts());
        let seen = self.world.client(rng.random_range(0..CLIENTS)).position();
        let after = Position::new(seen.cluster(), seen.index() + rng.random_range(0..3));

        self.world.host_mut(id).take_local_replies();
        self.world
            .node_mut(id)
            .read_locally(LocalQuery::Metrics, after, LOCAL_READ_TIMEOUT);
    }

    /// Submits a write, or up to three together if they can be bundled.
    fn submit(&mut self, client: usize) {
        let count = if self.world.config().client.bundle_max > 1 {
            self.rng.random_range(1..=3)
        } else {
            1
        };
        let writes = self.writes + 1..=self.writes + count;
        let tickets = self
            .world
            .client_mut(client)
            .submit_together(writes.clone().map(|write| (Class::Write, encode(&write))));
        for (ticket, write) in tickets.into_iter().zip(writes) {
            self.pending.insert((client, ticket), write);
        }
        self.writes += count;
    }

    /// Feeds the clients' events and completions to the audit, in chronological order.
    fn audit_results(&mut self) -> Step {
        self.audit
            .set_previous_end(self.world.cluster_mut().executed_by_replaced_cluster());
        for client in 0..CLIENTS {
            let events = self.world.client_mut(client).take_events();
            let ends = events
                .into_iter()
                .filter(|(_, event)| *event == Notification::SessionEnded);
            let mut ends = ends.map(|(at, _)| at).peekable();
            for (at, completion) in self.world.client_mut(client).take_completions() {
                while ends.next_if(|end| *end < at).is_some() {
                    self.audit.session_ended(client);
                }
                let write = self
                    .pending
                    .remove(&(client, completion.ticket))
                    .expect("each write ends once");
                let checked = self.audit.completed(at, client, write, &completion);
                self.report_error(checked)?;
            }
            for _ in ends {
                self.audit.session_ended(client);
            }
        }
        Ok(())
    }

    /// Reports an error as a violation, and passes the result through.
    fn report_error<T>(&mut self, checked: Result<T, String>) -> Step<T> {
        checked.inspect_err(|what| {
            self.world
                .report(Violation::RecipeFails { what: what.clone() })
        })
    }
}

/// Fault injection.
impl Phase<'_> {
    fn begin_faults(&mut self) {
        let loss = self.options.loss;
        let reorder_by = Duration::from_millis(3);
        self.world.network_mut().set_config(NetworkConfig {
            loss,
            duplicate: loss,
            reorder: loss,
            reorder_by,
            ..NetworkConfig::default()
        });
        self.has_load = true;
    }

    /// Possibly injects a fault, and repairs it after up to `millis` milliseconds.
    fn disturb(&mut self, millis: u64) -> Step {
        self.inject();
        self.pass_up_to(millis)?;
        self.repair();
        Ok(())
    }

    fn inject(&mut self) {
        if let Some(archiving) = &mut self.archiving
            && self.rng.random_bool(0.3)
        {
            archiving.inject_fault(self.world, &mut self.rng);
        }

        let id = self.mostly_leader();
        match self.rng.random_range(0..7) {
            0 => self.world.node_mut(id).kill(),
            1 => self
                .world
                .host_mut(id)
                .crash_after(self.rng.random_range(0..20)),
            2 => self.cut_off(id),
            3 => self.kill_all(),
            4 => _ = self.world.node_mut(id).take_snapshot(),
            5 => {
                let trap = DiskTrap::Crash(self.rng.random_range(0..12));
                self.world.host_mut(id).volume_mut().set_trap(trap);
            }
            _ => {}
        }
    }

    fn kill_all(&mut self) {
        for id in &self.nodes {
            self.world.node_mut(*id).kill();
        }
    }

    /// Partitions a node from the other nodes, but not from the clients.
    fn cut_off(&mut self, id: u16) {
        for other in self.nodes.iter().filter(|other| **other != id) {
            self.world.network_mut().block(id.into(), (*other).into());
            self.world.network_mut().block((*other).into(), id.into());
        }
    }

    /// Heals partitions, cancels pending crashes, and restarts the archiver and any node that
    /// didn't stop by itself.
    fn repair(&mut self) {
        self.world.network_mut().reconnect();
        if let Some(archiving) = &mut self.archiving {
            archiving.start(self.world);
        }
        for &id in &self.nodes {
            self.world.host_mut(id).disarm_faults();
            if self.world.node(id).is_none()
                && !self.world.host(id).is_starting()
                && self.world.host(id).stopped().is_none()
            {
                self.world.node_mut(id).start();
            }
        }
    }

    fn mostly_leader(&mut self) -> u16 {
        let any = *self
            .nodes
            .choose(&mut self.rng)
            .expect("a cluster has nodes");
        match self.world.leader() {
            Some(leader) if self.rng.random_bool(0.6) => leader,
            _ => any,
        }
    }

    /// Kills all nodes but `survivor`, often in the middle of a write. Returns their hosts and the
    /// last datagrams.
    fn lose_nodes(&mut self, survivor: Option<u16>) -> (Vec<u16>, VecDeque<Recorded>) {
        for client in 0..CLIENTS {
            self.submit(client);
        }
        let delay = Duration::from_micros(self.rng.random_range(0..600));
        self.world.run_for(delay);

        let (kept, lost): (_, Vec<u16>) = self.nodes.iter().partition(|id| Some(**id) == survivor);
        for id in &lost {
            self.world.node_mut(*id).kill();
        }
        self.nodes = kept;
        self.repair();
        (lost, self.recent.take())
    }

    /// Waits for all datagrams in flight to arrive.
    fn drain_network(&mut self) -> Step {
        let end = self.world.last_arrival();
        self.until("time stands still", |phase| phase.world.now() > end)
    }

    /// Starts a node of the lost cluster, with its old data, next to the current cluster.
    fn return_with_old_data(&mut self, id: u16) {
        self.world.tally_mut().count("nodes_left_behind");
        self.world.node_mut(id).start();
    }

    /// Runs next to a node of the lost cluster, usually for up to 200 ms. Occasionally waits until
    /// all clients find the new cluster despite that node's replies.
    fn run_with_old_node(&mut self) -> Step {
        if self.rng.random_bool(0.9) {
            return self.pass_up_to(200);
        }
        self.has_load = false;
        self.repair();
        self.until(
            "a node with old data keeps a client from the new cluster",
            |phase| (0..CLIENTS).all(|client| phase.audit.has_answered(client)),
        )
    }

    fn set_clocks(&mut self, error: i64) {
        for id in 1..=self.world.hosts() {
            self.world.host_mut(id).settings_mut().time_of_day_error = error;
        }
    }

    fn set_service_delay(&mut self, delay: Duration) {
        for id in &self.nodes {
            self.world.host_mut(*id).settings_mut().service_delay = delay;
        }
    }
}

/// The simulated operator.
impl Phase<'_> {
    /// Restarts all nodes with correct clocks, and later confirms the earlier time. See *Clocks* in
    /// docs/operations/locks.md.
    fn correct_clocks(&mut self) -> Step {
        self.kill_all();
        self.set_clocks(0);

        // With a slow service, the next leader learns the clocks before the agreed time.
        self.set_service_delay(Duration::from_millis(40));
        self.submit(0);
        self.settle()?;
        self.set_service_delay(Duration::ZERO);
        self.pass(250)?;
        self.submit(0);
        self.settle()?;

        for id in &self.nodes {
            self.world.node_mut(*id).accept_time();
        }
        self.pass(20)?;
        self.audit.accept_time();
        self.submit(0);
        self.settle()
    }

    /// Retries `cluster backup` until it succeeds, with a fault at the start.
    fn back_up(&mut self) -> Step {
        let mut terminal = Terminal::new(Purpose::Members);
        let mut copied = None;
        let files = self.disk.files();
        let promised = self.audit.acknowledged();
        let repair_at = self.world.now() + Duration::from_millis(self.rng.random_range(0..60));
        self.inject();

        self.until("a backup is not finished", |phase| {
            if !terminal.is_busy() {
                let files = files.clone();
                terminal.start(phase.world, "backup", None, async move |operator| {
                    let mut snapshot_store = FileSnapshotStore::open(&files, Path::new(BACKUPS))?;
                    let copied = operator
                        .backup(None, &mut snapshot_store, UNLIMITED, &mut |_, _| {})
                        .await?;
                    Ok((snapshot_store.path_of(&copied.info), copied))
                });
            }
            if phase.world.now() >= repair_at {
                phase.repair();
            }
            copied = terminal
                .poll(phase.world)
                .filter(|result| !result.as_ref().is_err_and(is_explained_by_faults));
            copied.is_some()
        })?;
        self.repair();

        let result = copied
            .expect("the command has ended")
            .map_err(|error| format!("`cluster backup` fails: {error}"));
        let (path, Copied { info, from, .. }) = self.report_error(result)?;
        let backup = self.open(&path)?;
        let writes = self
            .world
            .cluster_mut()
            .check_backup(from.0, backup)
            .service()
            .downcast::<Ledger>()
            .writes();
        self.report_error(self.audit.check_backup(&writes, promised))?;

        // A node that has executed nothing since the last backup sends the same snapshot again.
        if self.taken.iter().all(|taken| taken.path != path) {
            let written_us = self.world.true_time_of_day().as_nanos() / 1000;
            let label = |mut all: Vec<Backup>| all[0].write_label(&files, SERVICE_NAME, written_us);
            let labeled = Backup::list(&files, &path).and_then(label);
            self.report_error(labeled.map_err(unreadable))?;
            self.taken.push(Taken {
                path,
                timeline: self.audit.current(),
                index: info.index,
                writes,
            });
        }
        Ok(())
    }

    fn open(&mut self, path: &Path) -> Step<Opened> {
        let first = |mut snapshot_store: FileSnapshotStore| {
            snapshot_store
                .list()
                .first()
                .map_or(Ok(None), |info| snapshot_store.open(info.id))
        };
        let opened = FileSnapshotStore::inspect(&self.disk.files(), path)
            .and_then(first)
            .map_err(unreadable);
        self.report_error(opened.and_then(|opened| {
            opened.ok_or_else(|| format!("the backup {} is missing", path.display()))
        }))
    }

    /// Returns the backup that `cluster restore` picks. If it refuses to choose, the operator
    /// passes `--latest` or names a random file.
    fn choose_backup(&mut self) -> Result<Taken, String> {
        let all = Backup::list(&self.disk.files(), Path::new(BACKUPS)).map_err(unreadable)?;
        let last = self.taken.last().expect("each episode takes a backup");
        // A deposed leader may have sent an older backup, which only misses unacknowledged entries.
        let is_ordered = self
            .taken
            .is_sorted_by_key(|taken| (taken.timeline, taken.index));
        let has_one_timeline = self.taken[0].timeline == last.timeline;

        let chosen = match choose(&all, false) {
            Ok(_) if !has_one_timeline => {
                return Err("`cluster restore` chooses among several timelines".to_owned());
            }
            Err(_) if has_one_timeline && is_ordered => {
                return Err("`cluster restore` refuses one timeline".to_owned());
            }
            Ok(chosen) => Some(chosen),
            Err(_) if self.rng.random() => {
                return Ok(self.taken.choose(&mut self.rng).unwrap_or(last).clone());
            }
            Err(_) => choose(&all, true).ok(),
        };

        let chosen = chosen.map(|backup| &backup.path);
        if chosen != Some(&last.path) {
            return Err(format!(
                "`cluster restore` takes {chosen:?}, but {} is the latest",
                last.path.display()
            ));
        }
        Ok(last.clone())
    }

    /// Loses all nodes, restores a backup on each new host, and starts the nodes one by one.
    fn restore(&mut self, is_behind: bool) -> Step {
        let (lost, late) = self.lose_nodes(None);
        self.disk.lose_power(Loss::Random);
        let chosen = self.choose_backup();
        let Taken {
            path,
            index,
            writes,
            ..
        } = self.report_error(chosen)?;
        self.world.cluster_mut().begin_restore(self.cluster, index);
        self.audit.restore(self.world.now(), writes);
        // Some backups must be older than the tolerance for the agreed time.
        if self.rng.random_bool(0.3) {
            self.pass(500)?;
        }
        if self.options.restores_late {
            self.world.clocks_mut().leap(LONG_LOSS);
        }
        if is_behind {
            self.set_clocks(-AHEAD);
            self.audit.set_behind();
        }
        self.replaced_on = self.world.true_time_of_day();

        // Until they have a leader, nodes can't distinguish their cluster from an earlier restore
        // of the same backup. See docs/internals/protocol/clusters.md#cluster-id.
        let is_repeated = self.origin.replace(path.clone()).as_ref() == Some(&path);
        let has_remnants = self.options.has_remnants && !is_repeated;
        if has_remnants {
            self.late = late;
        } else {
            self.drain_network()?;
        }

        let all = *HOSTS.choose(&mut self.rng).expect("the list is not empty");
        // The node left behind must not be a majority of the lost cluster, and the new cluster
        // needs a majority without it.
        let may_stay =
            |id: &u16| has_remnants && lost.len() > 1 && (all.len() > 1 || !all.contains(id));
        let forgotten = lost
            .choose(&mut self.rng)
            .copied()
            .filter(|id| may_stay(id) && self.rng.random());
        let mut restored: Vec<u16> = all
            .iter()
            .copied()
            .filter(|id| Some(*id) != forgotten)
            .collect();
        for &id in &restored {
            self.restore_node(id, all, &path, lost.contains(&id))?;
        }
        if let Some(id) = forgotten {
            self.return_with_old_data(id);
        }

        restored.shuffle(&mut self.rng);
        for id in restored {
            self.nodes.push(id);
            self.world.node_mut(id).start();
            self.disturb(100)?;
        }

        let Some(id) = forgotten else { return Ok(()) };
        self.run_with_old_node()?;
        self.world.node_mut(id).kill();
        if all.contains(&id) {
            self.restore_node(id, all, &path, true)?;
            self.nodes.push(id);
        }
        Ok(())
    }

    /// Retries `cluster restore` on host `id` until it completes, emptying the directory before
    /// each attempt. With `has_old_data`, first checks that it rejects the non-empty directory.
    fn restore_node(&mut self, id: u16, all: &[u16], path: &Path, has_old_data: bool) -> Step {
        if has_old_data {
            let backup = self.open(path)?;
            let restoration = self.world.disk_mut(id).restore(all, backup, false);
            if restoration != Restoration::Refused {
                return self.report_error(Err(format!(
                    "`cluster restore` overwrites the data of n{id}: {restoration:?}"
                )));
            }
        }
        loop {
            self.world.disk_mut(id).discard_data();
            let backup = self.open(path)?;
            let may_crash = self.options.crashes && self.rng.random();
            match self.world.disk_mut(id).restore(all, backup, may_crash) {
                Restoration::Complete(..) => return Ok(()),
                Restoration::Incomplete => {}
                other => {
                    return self.report_error(Err(format!(
                        "`cluster restore` of n{id} ends as {other:?}"
                    )));
                }
            }
        }
    }

    /// Loses all nodes but one, which may be lagging or have entries that no other node has.
    /// Recovers from it, and rejoins the others.
    fn recover(&mut self) -> Step {
        let survivor = self.mostly_leader();
        if self.rng.random_bool(0.7) {
            self.cut_off(survivor);
            self.pass_up_to(100)?;
        }

        let (lost, late) = self.lose_nodes(Some(survivor));
        // Datagrams still in flight from the others may let the survivor commit an entry.
        self.pass(20)?;
        let kept = self.world.cluster_mut().begin_recovery(survivor);
        self.audit.recover(self.world.now(), kept);
        self.origin = None;
        self.replaced_on = self.world.true_time_of_day();

        let mut late_commands = std::mem::take(&mut self.late_commands);
        late_commands.withhold(self.world, survivor, AdminCommand::Recover(survivor.into()));
        self.continue_alone(survivor)?;
        self.late_commands = late_commands;
        if self.options.has_remnants {
            self.late = late;
            self.return_with_old_data(lost[0]);
            self.run_with_old_node()?;
        }

        for id in &lost {
            self.world.disk_mut(*id).discard_data();
        }
        for id in lost {
            self.nodes.push(id);
            self.world.node_mut(id).join();
            self.until("a node cannot join", |phase| phase.world.node(id).is_some())?;
            self.disturb(40)?;
        }
        Ok(())
    }

    /// Retries `cluster recover` until it succeeds. The survivor may crash just after the recovery
    /// starts.
    fn continue_alone(&mut self, id: u16) -> Step {
        let mut terminal = Terminal::new(Purpose::Members);
        let mut crashes = self.options.crashes && self.rng.random();
        let has_begun = |world: &mut World| {
            world
                .node(id)
                .is_some_and(|node| node.counters().recoveries > 0)
        };

        self.until("`cluster recover` does not succeed", |phase| {
            if !terminal.is_busy() {
                terminal.start(phase.world, "recover", Some(id), async move |operator| {
                    let address = request_address(id);
                    if operator
                        .steady_status(address, RECOVER_TIMEOUT)
                        .await?
                        .is_none()
                    {
                        return Ok(false);
                    }
                    let recovered = operator
                        .recover(NodeId(id), address, RECOVER_TIMEOUT)
                        .await?;
                    Ok(recovered.is_some())
                });
            }

            let result: Option<Result<bool, OperatorError>> = terminal.poll(phase.world);
            if crashes
                && result.is_none()
                && !has_begun(phase.world)
                && phase.world.run_until(POLL_INTERVAL / 8, has_begun)
            {
                crashes = false;
                let delay = Duration::from_micros(phase.rng.random_range(0..300));
                phase.world.run_for(delay);
                phase.world.node_mut(id).kill();
                phase.repair();
            }
            matches!(result, Some(Ok(true)))
        })
    }
}

/// Records a datagram between two nodes, or a node and a client. Ignores operators and the packet
/// protectors' own messages.
fn recorded(flight: &Flight<'_>) -> Option<Recorded> {
    let (from, to) = match (flight.from, flight.to) {
        // We can't derive the ports of these from their parties.
        _ if flight.what == "protector" => return None,
        (Party::Node(from), Party::Node(to)) => (peer_address(from), peer_address(to)),
        (Party::Node(from), Party::Client(to)) if to < CLIENTS => {
            (request_address(from), client_address(to))
        }
        (Party::Client(from), Party::Node(to)) if from < CLIENTS => {
            (client_address(from), request_address(to))
        }
        _ => return None,
    };
    Some(Recorded {
        from,
        to,
        packet: flight.packet.clone(),
        wire: flight.wire.clone(),
    })
}

fn unreadable(error: StorageError) -> String {
    format!("cannot use the backup directory: {}", error.detail())
}
