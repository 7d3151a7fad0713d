//! A further phase of some runs: a small durable cluster is lost, and its operator restores it from
//! a backup or lets a survivor continue alone (docs/operations/backups.md).
//!
//! The checkers of the other phases know one timeline. Here each restore and each recovery begins
//! another one (docs/internals/protocol/clusters.md#timelines), while the clients live on. An
//! [`Audit`] checks what they learn.
//!
//! In each episode the operator takes backups during faults, and then the cluster is lost. The new
//! cluster starts during faults too, among the *remnants* of the old one: late datagrams, and a
//! node that runs with its old data. In the end it must answer all clients, and have all its
//! members.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::{Copied, OperatorError};
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::client::{Class, Event, Ticket};
use hovercraft_core::service::encode;
use hovercraft_core::snapshot::{Opened, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, Mode, Node, NodeId};
use hovercraft_simulated_disk::{Loss, SimulatedDisk};
use hovercraft_storage::Safety;
use hovercraft_storage::backups::{Backup, choose};
use hovercraft_storage::snapshot_store::FileSnapshotStore;
use r2p2::Address;
use r2p2::client::Route;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::ledger::{Audit, Ledger};
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::operators::archives::Archiving;
use simulator::swarm::operators::backups::is_exempt;
use simulator::swarm::operators::late_commands::LateCommands;
use simulator::swarm::options::Draw;
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::swarm::{LOOK_EVERY, Options, Verdict};
use simulator::world::{
    Launch, Restoration, SERVICE_NAME, client_address, peer_address, request_address,
};
use simulator::{Flight, NetworkConfig, Party, World, WorldConfig};

/// Share of the simulated runs that have the phase in which a lost cluster is restored or
/// recovered.
const SHARE: f64 = 0.08;
/// Number of times that the cluster is lost.
const EPISODES: u32 = 2;
/// Number of clients.
const CLIENTS: usize = 2;
/// The sets of hosts on which a cluster may be restored. The initial cluster runs on hosts 1 to 3.
const HOSTS: [&[u16]; 4] = [&[1, 2, 3], &[1, 2, 3], &[2, 3, 4], &[2]];
/// The directory of the backups, on the machine of the operator.
const BACKUPS: &str = "/backups";
/// Maximum time for each step that must succeed. A client waits 3 s for nodes without a leader.
const WITHIN: Duration = Duration::from_secs(15);
/// Time limit of each part of `cluster recover`, on the clock of the command.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Offset of a clock that is set too far ahead, in nanoseconds: one day.
const AHEAD: i64 = 86_400_000_000_000;
/// Number of a lost cluster's last datagrams that are recorded and delivered again later.
const LATE_MAX: usize = 96;

/// The options of the phase in which a cluster is lost, and then restored from a backup or
/// recovered from one survivor.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Timelines {
    /// Whether some losses leave a survivor, which continues alone.
    pub recovers: bool,
    /// Whether `cluster restore` sometimes crashes, and whether the surviving node sometimes
    /// crashes during `cluster recover`.
    pub crashes: bool,
    /// Whether late datagrams and a node of the lost cluster reappear while the new cluster runs.
    pub has_remnants: bool,
    /// Whether the first cluster starts with clocks that are a day ahead, until the operator
    /// corrects them.
    pub begins_ahead: bool,
    /// Whether one archiver follows all timelines.
    pub archives: bool,
    /// Share of the datagrams that are lost during the faults. The same share is duplicated, and
    /// the same share is reordered.
    pub loss: f64,
}

impl Timelines {
    /// Draws the options, if the run has this phase.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("histories", SHARE).then(|| Self {
            recovers: draw.chance("recoveries", 0.6),
            crashes: draw.chance("restore crashes", 0.7),
            has_remnants: draw.chance("remnants", 0.7),
            begins_ahead: draw.chance("early clocks", 0.4),
            archives: draw.chance("archived timelines", 0.4),
            loss: draw.share("loss of histories", 0.1),
        })
    }

    /// Executes the phase. `slot` keeps its world, also after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "history phase", 0);
        let mut config = WorldConfig::new(rng.random(), 3);
        (config.collect, config.recording, config.spares) = (true, recording, 1);
        (config.clients, config.operators, config.seals) = (CLIENTS, 1, options.security.seals);
        (config.unicast, config.loopback, config.storage) =
            (options.network.unicast, false, options.disks.storage);
        (config.node.durable, config.node.sessionless_clients) = (true, false);
        if options.cluster.mode == Mode::Raft {
            (config.node.mode, config.client.fan_out) = (Mode::Raft, Route::Sticky);
        }
        (config.client.needs_cluster, config.client.timeout) = (true, UNLIMITED);
        // Only a client that relies on its session learns of its end.
        config.client.session_expiry = Some(Duration::from_secs(60));
        config.client.bundle_max = options.clients.bundle_max();
        if self.archives {
            Archiving::configure(&mut config);
        }
        // No node runs before the clocks are set.
        config.launch = Launch::default();
        let mut phase = Phase::new(*self, slot.insert(World::new(config, Ledger::default)), rng);
        let stall = phase
            .run()
            .err()
            .map(|what| format!("in timeline {} of its phase, {what}", phase.audit.present()));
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
            archives,
            loss,
        } = self;
        write!(
            f,
            "recoveries {recovers}, crashes {crashes}, remnants {has_remnants}, early clocks \
             {begins_ahead}, archives {archives}, loss {:.1}%",
            loss * 100.0
        )
    }
}

/// The result of a step. The error says what has not happened in time, unless the world has a
/// violation.
type Step<T = ()> = Result<T, String>;

/// A backup in the operator's directory.
#[derive(Clone, Debug)]
struct Taken {
    path: PathBuf,
    timeline: usize,
    index: LogIndex,
    writes: Vec<u64>,
}

/// Source, destination, packet and UDP payload of a datagram.
type Recorded = (Address, Address, Bytes, Bytes);

/// The state of a running phase in which a cluster is lost, and then restored or recovered.
struct Phase<'a> {
    options: Timelines,
    world: &'a mut World,
    rng: SmallRng,
    audit: Audit,
    /// The hosts of the present cluster.
    nodes: Vec<u16>,
    /// The id of the present cluster, once it has answered its clients.
    cluster: ClusterId,
    /// The backup from which the current cluster was restored. `None` for the initial cluster and
    /// after a recovery.
    origin: Option<PathBuf>,
    /// The number of each write in flight, by client and ticket.
    pending: BTreeMap<(usize, Ticket), u64>,
    /// Number of writes so far.
    writes: u64,
    /// Whether clients keep submitting writes after their first reply from the current cluster.
    has_load: bool,
    /// The disk of the operator's machine.
    disk: SimulatedDisk,
    /// All backups, in the order in which they were written.
    taken: Vec<Taken>,
    /// The last datagrams in the network.
    recent: Rc<RefCell<VecDeque<Recorded>>>,
    /// The datagrams of the lost cluster that have yet to arrive.
    late: VecDeque<Recorded>,
    /// Copies of `cluster recover`, which arrive when the survivor is next without a leader.
    late_commands: LateCommands,
    archiving: Option<Archiving>,
}

/// The main sequence of the phase, and the load of its clients.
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
            world,
            audit: Audit::new(CLIENTS),
            nodes: HOSTS[0].to_vec(),
            cluster: ClusterId::UNKNOWN,
            origin: None,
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
            self.take_time_back()?;
        }
        for _ in 0..EPISODES {
            self.begin_faults();
            for _ in 0..self.rng.random_range(1..=2) {
                self.back_up()?;
                self.disturb(40)?;
            }
            if self.options.recovers && self.nodes.len() > 1 && self.rng.random_bool(0.6) {
                self.recover()?;
            } else {
                self.restore()?;
            }
            self.settle()?;
        }

        // Damage from the last restore or recovery may only show in later faults.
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

    /// Ends the faults. Waits until the cluster has answered all clients and all its nodes have
    /// caught up, and checks their state.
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
        let executed = self.world.node(self.nodes[0]).map_or(0, Node::applied);
        self.until("the archive does not catch up", |phase| {
            phase
                .archiving
                .as_ref()
                .is_none_or(|archiving| archiving.has_reached(phase.cluster, executed))
        })?;
        let checked = self.audit.check_replica(self.world.service(self.nodes[0]));
        self.late.clear();
        self.judge(checked)
    }

    /// Returns whether all nodes vote, and have stored and executed the log of the leader.
    fn has_caught_up(&self) -> bool {
        let Some(leader) = self.world.leader().and_then(|id| self.world.node(id)) else {
            return false;
        };
        let last = leader.consensus().log().last();
        let members = leader.membership();
        let has_all = |node: &Node| {
            members.get(node.me()).is_some()
                && node.applied() == last
                && node.consensus().persisted() == last
        };
        self.world.nodes().members_settled()
            && self
                .nodes
                .iter()
                .all(|id| self.world.node(*id).is_some_and(has_all))
    }

    /// Lets the clients work until `is_done`. Fails with `what` if that takes too long.
    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) -> Step {
        let end = self.world.now() + WITHIN;
        while !is_done(self) {
            if self.world.now() >= end || self.world.observer().violation().is_some() {
                return Err(what.to_owned());
            }
            self.submit_writes();
            self.late_commands.act(self.world);
            self.archiving
                .iter_mut()
                .for_each(|archiving| archiving.act(self.world));
            if self.rng.random_bool(0.1) {
                let count = self.rng.random_range(0..=self.late.len());
                self.late
                    .drain(..count)
                    .for_each(|(from, to, packet, wire)| {
                        self.world.network_mut().arrive_late(from, to, packet, wire)
                    });
            }
            self.world.run_for(LOOK_EVERY);
            self.take_results()?;
        }
        Ok(())
    }

    /// Runs the simulation with the clients' load for `millis` milliseconds.
    fn pass(&mut self, millis: u64) -> Step {
        let end = self.world.now() + Duration::from_millis(millis);
        self.until("time stands still", |phase| phase.world.now() >= end)
    }

    /// Runs the simulation with the clients' load for a random time of up to `millis` milliseconds.
    fn pass_up_to(&mut self, millis: u64) -> Step {
        let millis = self.rng.random_range(0..=millis);
        self.pass(millis)
    }

    fn submit_writes(&mut self) {
        for client in 0..CLIENTS {
            let in_flight = self.pending.keys().filter(|(of, _)| *of == client).count();
            let is_due = self.has_load && in_flight < 2 && self.rng.random_bool(0.08);
            if is_due || in_flight == 0 && !self.audit.has_answered(client) {
                self.submit(client);
            }
        }
    }

    /// Submits a write on `client`. If bundling is enabled, submits up to three together, so that
    /// they can share one request.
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
        self.pending.extend(
            tickets
                .into_iter()
                .map(|ticket| (client, ticket))
                .zip(writes),
        );
        self.writes += count;
    }

    /// Hands the events and the completions of the clients to the audit, in their order.
    fn take_results(&mut self) -> Step {
        self.audit
            .set_previous_end(self.world.cluster_mut().executed_by_replaced_cluster());
        for client in 0..CLIENTS {
            let events = self.world.client_mut(client).take_events();
            let ends = events
                .into_iter()
                .filter(|(_, event)| *event == Event::SessionEnded);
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
                self.judge(checked)?;
            }
            ends.for_each(|_| self.audit.session_ended(client));
        }
        Ok(())
    }

    /// Reports the error in `checked`, if any, as a violation, and returns `checked` unchanged.
    fn judge<T>(&mut self, checked: Result<T, String>) -> Step<T> {
        checked.inspect_err(|what| {
            self.world
                .report(Violation::RecipeFails { what: what.clone() })
        })
    }
}

/// The injection of faults.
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

    /// May inject a random fault, runs for up to `millis` milliseconds, and then ends the fault.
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
            archiving.disturb(self.world, &mut self.rng);
        }

        let id = self.mostly_leader();
        match self.rng.random_range(0..7) {
            0 => self.world.node_mut(id).kill(),
            1 => self
                .world
                .host_mut(id)
                .crash_after(self.rng.random_range(0..20)),
            2 => self.cut_off(id),
            3 => self
                .nodes
                .iter()
                .for_each(|id| self.world.node_mut(*id).kill()),
            4 => _ = self.world.node_mut(id).take_snapshot(),
            _ => {}
        }
    }

    /// Cuts a node off from the other nodes. Clients still reach it.
    fn cut_off(&mut self, id: u16) {
        for other in self.nodes.iter().filter(|other| **other != id) {
            self.world.network_mut().block(id.into(), (*other).into());
            self.world.network_mut().block((*other).into(), id.into());
        }
    }

    /// Ends all partitions, and cancels pending crashes. Starts the archiver, and the cluster's
    /// nodes that do not run, unless they have stopped by themselves.
    fn repair(&mut self) {
        self.world.network_mut().reconnect();
        self.archiving
            .iter_mut()
            .for_each(|archiving| archiving.start(self.world));
        for &id in &self.nodes {
            self.world.host_mut(id).spare();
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
        self.world
            .leader()
            .filter(|_| self.rng.random_bool(0.6))
            .unwrap_or(any)
    }

    /// Ends all nodes but the `survivor`, often in the middle of a write. Returns the hosts of the
    /// lost nodes, and their last datagrams.
    fn lose_nodes(&mut self, survivor: Option<u16>) -> (Vec<u16>, VecDeque<Recorded>) {
        (0..CLIENTS).for_each(|client| self.submit(client));
        self.world
            .run_for(Duration::from_micros(self.rng.random_range(0..600)));
        let (kept, lost): (_, Vec<u16>) = self.nodes.iter().partition(|id| Some(**id) == survivor);
        lost.iter().for_each(|id| self.world.node_mut(*id).kill());
        self.nodes = kept;
        self.repair();
        (lost, self.recent.take())
    }

    /// Waits until all datagrams have arrived that are on their way.
    fn drain_network(&mut self) -> Step {
        let end = self.world.last_arrival();
        self.until("time stands still", |phase| phase.world.now() > end)
    }

    /// Starts a node of the lost cluster with its old data, beside the present cluster.
    fn return_with_old_data(&mut self, id: u16) {
        self.world.tally_mut().count("nodes_left_behind");
        self.world.node_mut(id).start();
    }

    /// Runs beside a node of the lost cluster, usually for up to 200 ms. In rare cases, runs until
    /// all clients have found the new cluster, although the old node replies to them.
    fn bear_old_node(&mut self) -> Step {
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
        (1..=self.world.hosts())
            .for_each(|id| self.world.host_mut(id).settings_mut().time_of_day_error = error);
    }
}

/// The actions of the simulated operator.
impl Phase<'_> {
    /// Restarts all nodes with correct clocks. After a while, the operator confirms the earlier
    /// time (docs/operations/locks.md, *Clocks*).
    fn take_time_back(&mut self) -> Step {
        self.nodes
            .iter()
            .for_each(|id| self.world.node_mut(*id).kill());
        self.set_clocks(0);
        // With a slow service, the next leader knows the clocks before it knows the agreed time.
        let set_delay = |phase: &mut Self, millis| {
            let delay = Duration::from_millis(millis);
            phase
                .nodes
                .iter()
                .for_each(|id| phase.world.host_mut(*id).settings_mut().service_delay = delay);
        };
        set_delay(self, 10);
        self.submit(0);
        self.settle()?;
        set_delay(self, 0);
        self.pass(250)?;
        self.submit(0);
        self.settle()?;
        self.nodes
            .iter()
            .for_each(|id| self.world.node_mut(*id).accept_time());
        self.pass(20)?;
        self.audit.accept_time();
        self.submit(0);
        self.settle()
    }

    /// Runs `cluster backup` until it succeeds. A fault hits its beginning.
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
                    let mut snapshot_store =
                        FileSnapshotStore::open(&files, Path::new(BACKUPS), Safety::Synced)?;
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
                .filter(|result| !result.as_ref().is_err_and(is_exempt));
            copied.is_some()
        })?;
        self.repair();
        let result = copied
            .expect("the command has ended")
            .map_err(|error| format!("`cluster backup` fails: {error}"));
        let (path, Copied { info, from, .. }) = self.judge(result)?;
        let backup = self.open(&path)?;
        let writes = self
            .world
            .cluster_mut()
            .check_backup(from.0, backup)
            .service()
            .downcast::<Ledger>()
            .writes();
        self.judge(self.audit.check_backup(&writes, promised))?;
        // A node that has executed nothing since the last backup sends the same snapshot.
        if self.taken.iter().all(|taken| taken.path != path) {
            let written_us = self.world.true_time_of_day().as_nanos() / 1000;
            let label = |mut all: Vec<Backup>| all[0].write_label(&files, SERVICE_NAME, written_us);
            self.judge(
                Backup::list(&files, &path)
                    .and_then(label)
                    .map_err(unreadable),
            )?;
            self.taken.push(Taken {
                path,
                timeline: self.audit.present(),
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
        self.judge(opened.and_then(|opened| {
            opened.ok_or_else(|| format!("the backup {} is missing", path.display()))
        }))
    }

    /// Returns the backup that `cluster restore` takes from the directory. If the command refuses
    /// to choose, the operator passes `--latest`, or names any file.
    fn choose_backup(&mut self) -> Result<Taken, String> {
        let all = Backup::list(&self.disk.files(), Path::new(BACKUPS)).map_err(unreadable)?;
        let last = self.taken.last().expect("each episode takes a backup");
        // A deposed leader may have sent a backup that lacks only unacknowledged entries.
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
        match chosen == Some(&last.path) {
            true => Ok(last.clone()),
            false => Err(format!(
                "`cluster restore` takes {chosen:?}, but {} is the latest",
                last.path.display()
            )),
        }
    }

    /// Loses all nodes, restores a backup on each machine of the new cluster, and starts the nodes
    /// at different times.
    fn restore(&mut self) -> Step {
        let (lost, late) = self.lose_nodes(None);
        self.disk.lose_power(Loss::Random);
        let chosen = self.choose_backup();
        let Taken {
            path,
            index,
            writes,
            ..
        } = self.judge(chosen)?;
        self.world.cluster_mut().begin_restore(self.cluster, index);
        self.audit.restore(self.world.now(), writes);
        // Until they have a leader, the nodes cannot tell an earlier restore of their backup from
        // their own (docs/internals/protocol/clusters.md#cluster-id).
        let is_repeated = self.origin.replace(path.clone()).as_ref() == Some(&path);
        let has_remnants = self.options.has_remnants && !is_repeated;
        if has_remnants {
            self.late = late;
        } else {
            self.drain_network()?;
        }
        let all = *HOSTS.choose(&mut self.rng).expect("the list is not empty");
        // A single node of the lost cluster may be its majority, and the new one needs a majority
        // too.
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
        forgotten
            .into_iter()
            .for_each(|id| self.return_with_old_data(id));
        restored.shuffle(&mut self.rng);
        for id in restored {
            self.nodes.push(id);
            self.world.node_mut(id).start();
            self.disturb(100)?;
        }
        let Some(id) = forgotten else { return Ok(()) };
        self.bear_old_node()?;
        self.world.node_mut(id).kill();
        if all.contains(&id) {
            self.restore_node(id, all, &path, true)?;
            self.nodes.push(id);
        }
        Ok(())
    }

    /// Runs `cluster restore` on host `id` until the restore is complete. If `has_old_data`, first
    /// checks that the command refuses the non-empty directory. The operator empties the directory
    /// before each further attempt, also after a crash.
    fn restore_node(&mut self, id: u16, all: &[u16], path: &Path, has_old_data: bool) -> Step {
        if has_old_data {
            let backup = self.open(path)?;
            let restoration = self.world.disk_mut(id).restore(all, backup, false);
            if restoration != Restoration::Refused {
                return self.judge(Err(format!(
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
                    return self
                        .judge(Err(format!("`cluster restore` of n{id} ends as {other:?}")));
                }
            }
        }
    }

    /// Loses all nodes but one, which may be behind or have entries that no other node has. Runs
    /// `cluster recover` until it succeeds, and adds the other nodes again.
    fn recover(&mut self) -> Step {
        let survivor = self.mostly_leader();
        if self.rng.random_bool(0.7) {
            self.cut_off(survivor);
            self.pass_up_to(100)?;
        }
        let (lost, late) = self.lose_nodes(Some(survivor));
        // The survivor may still commit an entry with the last datagrams of the others.
        self.pass(20)?;
        let kept = self.world.cluster_mut().begin_recovery(survivor);
        self.audit.recover(self.world.now(), kept);
        self.origin = None;
        let mut late_commands = std::mem::take(&mut self.late_commands);
        late_commands.withhold(self.world, survivor, AdminCommand::Recover(survivor.into()));
        self.continue_alone(survivor)?;
        self.late_commands = late_commands;
        if self.options.has_remnants {
            self.late = late;
            self.return_with_old_data(lost[0]);
            self.bear_old_node()?;
        }
        lost.iter()
            .for_each(|id| self.world.disk_mut(*id).discard_data());
        for id in lost {
            self.nodes.push(id);
            self.world.node_mut(id).start_with(Launch {
                join: true,
                ..Launch::default()
            });
            self.until("a node cannot join", |phase| phase.world.node(id).is_some())?;
            self.disturb(40)?;
        }
        Ok(())
    }

    /// Runs `cluster recover` until it succeeds. The survivor may crash just after it has begun.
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
                    let is_steady = operator
                        .steady_status(request_address(id), RECOVER_TIMEOUT)
                        .await?
                        .is_some();
                    Ok(is_steady
                        && operator
                            .recover(NodeId(id), request_address(id), RECOVER_TIMEOUT)
                            .await?
                            .is_some())
                });
            }
            let result: Option<Result<bool, OperatorError>> = terminal.poll(phase.world);
            if crashes
                && result.is_none()
                && !has_begun(phase.world)
                && phase.world.run_until(LOOK_EVERY / 8, has_begun)
            {
                crashes = false;
                phase
                    .world
                    .run_for(Duration::from_micros(phase.rng.random_range(0..300)));
                phase.world.node_mut(id).kill();
                phase.repair();
            }
            matches!(result, Some(Ok(true)))
        })
    }
}

/// Returns a datagram between two nodes, or between a node and a client, with its addresses. `None`
/// for an operator's datagrams and a packet protector's own messages.
fn recorded(flight: &Flight<'_>) -> Option<Recorded> {
    let (from, to) = match (flight.from, flight.to) {
        // The ports of these datagrams do not follow from their parties.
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
    Some((from, to, flight.packet.clone(), flight.wire.clone()))
}

fn unreadable(error: StorageError) -> String {
    format!(
        "the directory of the backups cannot be used: {}",
        error.detail()
    )
}
