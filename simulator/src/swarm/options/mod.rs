//! The options of a run: everything that its seed determines.
//!
//! [`Options`] has one part for each subject. A part generates its own fields, and applies them to
//! the [`WorldConfig`]. Each field has its own random stream ([`Draw`]), so a new option does not
//! change the others. Rules that connect several subjects are methods of `Options`.

mod aggregator;
mod bundles;
mod clients;
mod clocks;
mod cluster;
mod disks;
mod ending;
mod fault_kinds;
mod frontend;
mod limits;
mod network;
mod operator;
mod partitions;
mod processes;
mod random;
mod schedule;
mod security;
mod service;
mod sessions;
mod tables;
mod upgrade;
mod windows;
mod workload;

use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_multicast::router::RouterConfig;
use r2p2::wire::Policy;
use rand::Rng;

pub use self::aggregator::AggregatorOptions;
pub use self::bundles::Bundles;
pub use self::clients::ClientOptions;
pub use self::clocks::ClockOptions;
pub use self::cluster::ClusterOptions;
pub use self::disks::DiskOptions;
pub use self::ending::EndingOptions;
pub use self::fault_kinds::{FaultId, FaultKind, LastingFault};
pub use self::frontend::FrontendOptions;
pub use self::limits::LimitOptions;
pub use self::network::NetworkOptions;
pub use self::operator::OperatorOptions;
pub use self::partitions::PartitionOptions;
pub use self::processes::ProcessOptions;
pub use self::random::Draw;
pub use self::schedule::{Fault, ScheduleOptions};
pub use self::security::SecurityOptions;
pub use self::service::{Schemas, ServiceOptions};
pub use self::sessions::SessionOptions;
pub use self::tables::Tables;
pub use self::upgrade::UpgradeOptions;
pub use self::workload::WorkloadOptions;

pub(super) use self::limits::RETAINED_MAX;
pub(super) use self::schedule::wait;
pub(super) use self::sessions::ENOUGH_FOR_ALL_REPLIES;

use self::random::percent;
use self::schedule::FAULTS_MAX;
use super::terminal::{TERMINALS, TERMINALS_WITH_ARCHIVER};
use crate::WorldConfig;
use crate::streams::stream;

/// Minimum number of voters with which a group survives the replacement of one.
pub(super) const REPLACEABLE_MIN: u16 = 3;

/// Maximum number of faults that are listed one by one in the description.
const LISTED_MAX: usize = 12;

/// All options that a seed determines.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// The size, mode and timing of the cluster.
    pub cluster: ClusterOptions,
    /// The limits of the nodes: windows, queues, logs and snapshots.
    pub limits: LimitOptions,
    /// The faults of the aggregators.
    pub aggregator: AggregatorOptions,
    /// The gateway or router to which clients send, and its faults.
    pub frontend: FrontendOptions,
    /// The state of the service, and its faults.
    pub service: ServiceOptions,
    /// The number of clients, and how they send their requests.
    pub clients: ClientOptions,
    /// The limits of sessions, and how clients end them.
    pub sessions: SessionOptions,
    /// The number, pace and kinds of the clients' operations.
    pub workload: WorkloadOptions,
    /// The network, and its faults other than partitions.
    pub network: NetworkOptions,
    /// The kinds of network partitions.
    pub partitions: PartitionOptions,
    /// How the processes of nodes start, hang and exit.
    pub processes: ProcessOptions,
    /// The disks of the nodes, and their faults.
    pub disks: DiskOptions,
    /// The faults of the clocks.
    pub clocks: ClockOptions,
    /// Keys and encryption, and the attacks on them.
    pub security: SecurityOptions,
    /// What the operator does during the faults.
    pub operator: OperatorOptions,
    /// The rolling upgrade.
    pub upgrade: UpgradeOptions,
    /// The duration and pace of the fault phase.
    pub schedule: ScheduleOptions,
    /// The checks that follow the recovery.
    pub ending: EndingOptions,
}

impl Options {
    /// Draws the options of a seed.
    pub fn draw(seed: u64) -> Self {
        let draw = Draw::new(seed);
        let cluster = ClusterOptions::draw(draw);
        let frontend = FrontendOptions::draw(draw);
        let service = ServiceOptions::draw(draw);
        let clients = ClientOptions::draw(draw);
        let limits = LimitOptions::draw(draw, &clients);
        let sessions = SessionOptions::draw(draw, &clients);
        let disks = DiskOptions::draw(draw, &service);
        let mut options = Self {
            seed,
            aggregator: AggregatorOptions::draw(draw),
            workload: WorkloadOptions::draw(draw, &clients),
            network: NetworkOptions::draw(draw, cluster.nodes),
            partitions: PartitionOptions::draw(draw, &limits, &sessions),
            processes: ProcessOptions::draw(draw, &cluster, &limits, &disks),
            clocks: ClockOptions::draw(draw, &clients),
            security: SecurityOptions::draw(draw, &cluster, &frontend),
            operator: OperatorOptions::draw(draw),
            upgrade: UpgradeOptions::draw(draw, &disks),
            schedule: ScheduleOptions::draw(draw),
            ending: EndingOptions::default(),
            cluster,
            frontend,
            service,
            clients,
            limits,
            sessions,
            disks,
        };

        // Most mistakes show during faults, so as many faults in less time find more for the same
        // work.
        if draw.chance("dense", 0.8) {
            options.condense();
        }
        // Gateways and routers must keep the packets of a request together.
        if options.has_frontend() && draw.chance("large at the front", 0.5) {
            options.workload.large = 0.3;
        }
        let has_disks = options.disks.is_durable();
        options.set_mode(options.cluster.mode);
        options.prepare_restarts_and_upgrade(draw);
        options.favour_service_faults();
        options.favour_snapshots(draw, has_disks);
        options.prepare_repairs(draw);
        options
    }

    /// Shortens the run, but keeps about as many faults.
    fn condense(&mut self) {
        self.schedule.fault_time = self.schedule.fault_time / 4 + self.cluster.tick * 30;
        self.schedule.fault_every /= 3;
        self.workload.operations /= 3;
        if self.limits.has_short_log() {
            self.limits.retained_entries_max /= 3;
        }
    }

    fn prepare_restarts_and_upgrade(&mut self, draw: Draw) {
        // A rolling restart waits for each node in turn.
        if self.restarts_nodes() {
            self.schedule.fault_time += Duration::from_millis(150);
        }
        // Clients must still have operations when the version changes, or the last node restarts.
        if self.upgrades() || self.restarts_nodes() {
            let think_min = self.schedule.fault_time / (2 * self.workload.operations as u32);
            self.workload.think = self.workload.think.max(think_min);
        }
        if draw.chance("schemas", if self.upgrades() { 0.6 } else { 0.08 }) {
            self.service.schemas =
                Some(*draw.pick("successor", &[Schemas::Extended, Schemas::Migrated]));
        }
    }

    /// Leaves out the lasting fault and cancellations, if only they rule out a panic or a damaged
    /// state. Few runs would meet all conditions for these faults by chance.
    fn favour_service_faults(&mut self) {
        let mut helped = self.clone();
        helped.schedule.lasting = None;
        helped.workload.cancels = 0.0;

        if helped.panics() {
            *self = helped;
        } else if helped.damages_state() {
            self.schedule.lasting = None;
        }
    }

    /// Shortens the log in runs whose faults should meet snapshot transfers. `has_disks` is what
    /// the seed has generated, so that the result does not depend on the mode.
    fn favour_snapshots(&mut self, draw: Draw, has_disks: bool) {
        let has_service_faults = self.panics() || self.damages_state();
        if self.network.stragglers && !has_service_faults && draw.chance("late snapshots", 0.4) {
            // A follower then needs a snapshot while its Appends are held back.
            self.limits.shorten_log(RETAINED_MAX);
        }

        let at_snapshots = draw.chance("tails at snapshots", if has_disks { 0.8 } else { 0.5 });
        if self.partitions.tails && !has_service_faults && at_snapshots {
            // The former leader then receives a snapshot that ends within its divergent tail.
            self.limits.shorten_log(RETAINED_MAX);
            self.limits.snapshot_after = 10;
            if has_disks && draw.chance("tail alone", 0.5) {
                self.partitions.tail_alone = self.cluster.tick * 70;
                self.schedule.fault_time += self.partitions.tail_alone;
            }
        }

        // Laggards must miss more than the log keeps, and their transfers must last.
        if self.partitions.laggards {
            self.limits.shorten_log(12);
            self.service.large_states = true;
        }
    }

    /// Keeps the cluster busy while it repairs a panic, a damaged state or laggards.
    fn prepare_repairs(&mut self, draw: Draw) {
        // Timers must be due with an entry that panics, and later entries must wait behind it.
        if self.panics() {
            self.workload.reminders = 0.3;
            self.service.time = self
                .service
                .time
                .max(draw.micros("time before a panic", 0..=600));
        }
        // Clients must still have operations while these faults are repaired.
        if self.partitions.laggards || self.damages_state() {
            let think_min = self.schedule.fault_time / self.workload.operations as u32;
            self.workload.think = self.workload.think.max(think_min);
        }
    }

    /// Sets the number of nodes, and adapts options that refer to nodes.
    pub fn set_nodes(&mut self, nodes: u16) {
        self.cluster.nodes = nodes;
        self.network.set_nodes(nodes);
        self.processes.kills = self.processes.kills.min(self.cluster.minority());
    }

    /// Sets the mode, and adapts options that the mode excludes.
    pub fn set_mode(&mut self, mode: Mode) {
        self.cluster.mode = mode;
        if self.cluster.is_replicated() {
            return;
        }

        if self.frontend.router.is_none() {
            self.set_nodes(1);
        }
        self.cluster.spares = 0;
        self.cluster.cluster_ids = false;
        self.disks.speed = None;
        self.operator.leave_out_changes();
        // Each copy of a request opens a session here (docs/internals/protocol/sessions.md). A
        // client sends one, and a gateway up to two. The later sessions must not evict the one that
        // the client uses.
        self.sessions.count_max = self.sessions.count_max.max(3);
    }

    /// Returns the configuration of this run's world.
    pub fn world(&self) -> WorldConfig {
        let mut config = WorldConfig::new(self.seed, self.cluster.nodes);
        config.collect = true;
        config.may_halt = self.panics();
        config.operators = if self.archives() {
            TERMINALS_WITH_ARCHIVER
        } else {
            TERMINALS
        };
        config.records_states = self.archives();
        config.plain_clients = self.without_sessions();
        config.node.sessionless_clients = !self.names_cluster();
        config.client.needs_cluster = self.names_cluster();
        // With the policy `Fixed`, every copy of a read is a direct one. But only an entry can
        // refuse a read that the version in force does not know
        // (docs/internals/protocol/sessions.md).
        let hides_refusals = self.clients.policy == Some(Policy::Fixed) && self.upgrades();
        // With `LoadBalanced`, durable followers ignore every copy of a read, even if their leader
        // is deaf.
        let needs_leader =
            self.clients.policy == Some(Policy::LoadBalanced) && self.disks.is_durable();
        config.client.policy = self
            .clients
            .policy
            .filter(|_| !self.has_frontend() && !hides_refusals && !needs_leader);

        // The order matters, because later parts adjust what earlier ones have set.
        self.cluster.configure(&mut config);
        self.limits.configure(&mut config, self.log_entries_max());
        self.service.configure(&mut config);
        self.disks.configure(&mut config);
        self.processes.configure(
            &mut config,
            &self.cluster,
            &self.disks,
            self.schedule.fault_time,
        );
        self.network.configure(&mut config);
        self.clocks.configure(&mut config);
        self.security.configure(&mut config);
        self.clients.configure(&mut config);
        self.sessions.configure(&mut config);
        self.frontend.configure(&mut config, self.cluster.mode);
        self.partitions.make_room_for_tails(&mut config);
        if self.limits.small_windows {
            windows::shrink(&mut config, Draw::new(self.seed), self.schedule.fault_time);
        }
        if let Some(counted) = self.partitions.outage {
            config.node.timing.leaderless_max = counted;
        }
        config
    }

    /// Returns the temporary faults of the run, in the order in which they start.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults: Vec<Fault> = FaultKind::ALL
            .iter()
            .flat_map(|kind| self.faults_of(*kind))
            .collect();
        faults.retain(|fault| self.schedule.keeps(fault.id));
        faults.sort_by_key(|fault| (fault.at, fault.id));
        faults
    }

    fn faults_of(&self, kind: FaultKind) -> Vec<Fault> {
        let ScheduleOptions {
            fault_time,
            fault_every,
            ..
        } = self.schedule;
        let PartitionOptions {
            tails, tail_alone, ..
        } = self.partitions;
        let tick = self.cluster.tick;
        let pace = kind.pace();

        let mut faults = Vec::new();
        let mut rng = stream(self.seed, kind.name(), 0);
        let mut at = if tails && kind != FaultKind::Tail {
            tail_alone
        } else {
            Duration::ZERO
        };
        for number in 1..=self.faults_max(kind) {
            at += wait(&mut rng, fault_every * pace.every);
            if kind == FaultKind::Tail && number == 1 && !tail_alone.is_zero() {
                at = at.min(tick * 5);
            }
            if at >= fault_time {
                break;
            }

            let lasts = if pace.lasts == 0 {
                Duration::ZERO
            } else {
                wait(&mut rng, fault_every * pace.lasts)
            };
            let lasts = match kind {
                FaultKind::Isolation => lasts + tick * 20,
                FaultKind::Tail if number % 2 == 1 => lasts + tick * 70,
                FaultKind::Tail => lasts + tick * 40,
                FaultKind::Outage => lasts + self.outage_min().unwrap_or_default(),
                _ => lasts,
            };
            faults.push(Fault {
                id: FaultId { kind, number },
                at,
                lasts,
                seed: rng.random(),
            });
        }
        faults
    }

    /// Returns the maximum number of faults of this kind in the run.
    fn faults_max(&self, kind: FaultKind) -> u32 {
        let up_to = |count: u32, is_wanted: bool| if is_wanted { count } else { 0 };
        let any = |is_wanted: bool| up_to(FAULTS_MAX, is_wanted);
        match kind {
            FaultKind::Split => any(self.partitions.splits),
            FaultKind::OneWay => any(self.partitions.one_way),
            FaultKind::Partial => any(self.partitions.partial),
            FaultKind::Isolation => any(self.partitions.isolations),
            FaultKind::Straggler => any(self.network.stragglers),
            FaultKind::Filter => any(self.network.stragglers),
            FaultKind::Pause => any(self.processes.pauses),
            FaultKind::Kill => self.processes.kills.into(),
            FaultKind::Break => any(self.processes.breaks),
            FaultKind::Jump => any(!self.clocks.jump_max.is_zero()),
            FaultKind::Leap => up_to(3, self.has_leaps()),
            FaultKind::LateCommand => {
                any(self.operator.late_commands && self.cluster.is_replicated())
            }
            FaultKind::Stall => any(!self.clocks.stall_max.is_zero()),
            // A router's workers have no disks, but they restart all the same.
            FaultKind::Crash => {
                any(self.processes.crashes && (self.disks.is_durable() || self.router().is_some()))
            }
            FaultKind::FileCrash => any(self.disks.file_crashes && self.disks.is_durable()),
            FaultKind::InstallCrash => any(self.disks.install_crashes && self.disks.is_durable()),
            FaultKind::FailedSync => any(self.disks.failures && self.disks.is_durable()),
            FaultKind::Blackout => any(self.disks.blackouts && self.disks.is_durable()),
            FaultKind::DiskFull => any(self.disks.failures && self.disks.is_durable()),
            FaultKind::DiskFailure => any(self.disks.failures && self.disks.is_durable()),
            FaultKind::SlowDisks => any(self.disks.slowdowns && self.disks.is_durable()),
            FaultKind::Join => any(self.operator.joins),
            FaultKind::Leave => any(self.operator.leaves),
            FaultKind::Replace => any(self.operator.replaces),
            FaultKind::Transfer => any(self.operator.transfers),
            FaultKind::Restart => any(self.restarts_nodes()),
            FaultKind::Backup => any(self.backs_up()),
            FaultKind::ArchiverDown => any(self.archives()),
            // Only a log spreads new addresses, and only clients with a session ask for them.
            FaultKind::Move => {
                any(self.network.moves && self.cluster.is_replicated() && self.clients.plain == 0)
            }
            FaultKind::NoMulticast => any(self.network.multicast_failures && !self.network.unicast),
            FaultKind::Nat => {
                any(self.network.nats && self.clients.with_sessions > 0 && self.router().is_none())
            }
            FaultKind::AggCrash => any(self.aggregator.crashes && self.cluster.aggregators() > 0),
            FaultKind::AggPause => any(self.aggregator.pauses && self.cluster.aggregators() > 0),
            FaultKind::AggCut => any(self.aggregator.cuts && self.cluster.aggregators() > 0),
            FaultKind::AggTwin => any(self.aggregator.twins && self.cluster.aggregators() > 0),
            FaultKind::GatewayCrash => any(self.frontend.crashes && self.has_frontend()),
            FaultKind::GatewayPause => any(self.frontend.pauses && self.has_frontend()),
            FaultKind::GatewayCut => any(self.frontend.cuts && self.has_frontend()),
            FaultKind::Forgery => any(self.security.forgeries),
            FaultKind::Replay => any(self.security.seals && self.security.replays),
            FaultKind::ProtectorClock => any(self.security.seals && self.security.protector_clocks),
            FaultKind::KeyReload => any(self.security.seals && self.security.key_reloads),
            FaultKind::Rollback => any(self.rolls_back()),
            FaultKind::Setting => any(self.operator.settings),
            FaultKind::DamagedState => any(self.damages_state()),
            FaultKind::Laggards => any(self.partitions.laggards),
            FaultKind::Intrusion => any(self.security.intruder && self.cluster.is_replicated()),
            FaultKind::Snapshot => any(self.operator.snapshot_commands),
            FaultKind::SlowService => any(self.service.slowdowns),
            FaultKind::SlowApplications => any(self.processes.slow_steps),
            FaultKind::WrongDate => any(self.clocks.wrong_dates),
            FaultKind::SnapshotStoreFull => any(self.disks.failures),
            FaultKind::BitRot => any(self.disks.failures && self.disks.is_durable()),
            FaultKind::LateReplies => {
                any(self.clients.few_rids.is_some() && self.router().is_none())
            }
            FaultKind::SlowStep => any(self.processes.slow_steps && self.cluster.is_replicated()),
            FaultKind::Outage => up_to(1, self.outage_min().is_some()),
            FaultKind::Tail => up_to(
                2,
                self.partitions.tails && self.cluster.is_replicated() && self.cluster.nodes > 2,
            ),
            FaultKind::PowerLoss => any(self.loses_power()),
            FaultKind::VoteRot => any(self.disks.vote_rot && self.disks.is_durable()),
            FaultKind::Squeeze => any(self.disks.storage.is_small && self.disks.is_durable()),
        }
    }

    /// Returns the router's settings, if the run has a router. Its workers are independent nodes.
    pub fn router(&self) -> Option<&RouterConfig> {
        self.frontend.router_in(self.cluster.mode)
    }

    /// Returns whether clients send to a gateway or router.
    pub fn has_frontend(&self) -> bool {
        self.frontend.gateway.is_some() || self.router().is_some()
    }

    /// Returns the number of clients without sessions. Behind a router, that is all clients.
    pub fn without_sessions(&self) -> usize {
        self.clients.plain
            + if self.router().is_some() {
                self.clients.with_sessions
            } else {
                0
            }
    }

    /// Returns the time that the services need for each request during the fault phase.
    pub fn time_of_service(&self) -> Duration {
        let time_max = self
            .clients
            .bundles
            .and_then(|bundles| bundles.service_time_max);
        self.service.time.min(time_max.unwrap_or(Duration::MAX))
    }

    /// Returns whether the membership may change.
    pub fn changes_members(&self) -> bool {
        self.operator.joins
            || self.operator.leaves
            || self.operator.replaces
            || self.rolls_back()
            || self.loses_power()
            || self.upgrades()
            || self.restarts_nodes()
    }

    /// Returns whether the run has rolling restarts. An upgrade has restarts of its own.
    pub fn restarts_nodes(&self) -> bool {
        self.operator.restarts && self.cluster.is_replicated() && !self.upgrades()
    }

    /// Returns whether the operator takes backups. That needs a log.
    pub fn backs_up(&self) -> bool {
        self.operator.backups && self.cluster.is_replicated()
    }

    /// Returns whether the operator runs an archiver. That needs a log.
    pub fn archives(&self) -> bool {
        self.operator.archives && self.cluster.is_replicated()
    }

    /// Returns whether the run has a rolling upgrade. That needs a log, and disks or enough nodes
    /// to replace one. A service without an old program ignores it.
    pub fn upgrades(&self) -> bool {
        self.upgrade.is_wanted
            && self.cluster.is_replicated()
            && (self.disks.is_durable() || self.cluster.nodes >= REPLACEABLE_MIN)
    }

    /// Returns whether some writes to the register service panic, and an operator skips them.
    ///
    /// A skip needs a report from each member, and each member needs a state from before the entry.
    /// The run must also cancel no writes: an abandoned write could be ordered after the operator
    /// has left.
    pub fn panics(&self) -> bool {
        // Without a disk, a node does not keep the snapshot that has repaired its state.
        let may_lose_states = if self.disks.is_durable() {
            self.disks.failures || self.disks.vote_rot
        } else {
            self.damages_state()
        };
        let keeps_states = !self.limits.has_short_log() && !may_lose_states;
        self.service.panics
            && self.service.schemas.is_none()
            && self.keeps_members()
            && keeps_states
            && self.workload.cancels == 0.0
    }

    /// Returns whether the run damages the state of one replica. That needs at least three nodes,
    /// because only a majority of the others can tell which state is wrong.
    pub fn damages_state(&self) -> bool {
        self.service.damaged_state && self.keeps_members() && self.cluster.nodes >= 3
    }

    /// Returns whether the group is replicated, and all its initial members are still working at
    /// the end of the run.
    fn keeps_members(&self) -> bool {
        self.cluster.is_replicated()
            && self.processes.kills == 0
            && !self.changes_members()
            && self.schedule.lasting.is_none()
    }

    /// Returns whether nodes restart from old copies of their data directories.
    pub fn rolls_back(&self) -> bool {
        self.disks.rollbacks && self.disks.is_durable()
    }

    /// Returns whether machines with durability `os` lose their power. The other members replace
    /// such a node, so they must be a majority.
    pub fn loses_power(&self) -> bool {
        self.disks.power_losses
            && self.disks.is_durable()
            && !self.disks.storage.syncs
            && self.cluster.nodes >= REPLACEABLE_MIN
    }

    /// Returns the minimum duration of the outage, if the run has one. The leader has resigned
    /// after 120 ticks. The outage lasts long enough beyond that for short sessions to expire, if
    /// all time without a leader counted as log time.
    pub fn outage_min(&self) -> Option<Duration> {
        let counted = self
            .partitions
            .outage
            .filter(|_| self.cluster.is_replicated() && self.cluster.nodes > 1)?;
        Some(self.cluster.tick * 120 + counted + self.sessions.short_expiry().unwrap_or_default())
    }

    /// Returns whether all clocks leap ahead during the faults. A leap would make the nodes forget
    /// sessionless requests whose copies are still in flight.
    pub fn has_leaps(&self) -> bool {
        self.clocks.leaps && self.without_sessions() == 0
    }

    /// Returns whether requests must name their cluster. Sessionless clients cannot.
    pub fn names_cluster(&self) -> bool {
        self.cluster.cluster_ids && self.without_sessions() == 0
    }

    /// Returns the number of entries that the nodes keep in memory. A run that crashes nodes while
    /// they install a snapshot keeps few, so that followers need snapshots.
    pub fn log_entries_max(&self) -> usize {
        if self.disks.install_crashes && self.disks.is_durable() && !self.panics() {
            self.limits.retained_entries_max.min(RETAINED_MAX)
        } else {
            self.limits.retained_entries_max
        }
    }

    fn describe_faults(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ScheduleOptions {
            fault_time,
            fault_every,
            ..
        } = self.schedule;
        let PartitionOptions {
            splits,
            one_way,
            partial,
            ..
        } = self.partitions;
        let ProcessOptions { pauses, kills, .. } = self.processes;
        let SecurityOptions {
            forgeries,
            keys,
            imposters,
            ..
        } = self.security;
        let NetworkOptions {
            moves,
            multicast_failures,
            nats,
            ..
        } = self.network;
        writeln!(
            f,
            "faults     for {fault_time:?}, interval unit {fault_every:?}: partitions (splits \
             {splits}, one-way {one_way}, partial {partial}), pauses {pauses}, at most {kills} \
             kills, forgeries {forgeries}, keys {keys}, moves {moves}, multicast failures \
             {multicast_failures}, NATs {nats}, invalid messages {}",
            percent(imposters)
        )
    }

    /// Returns the names of the run's features that no line of its description mentions.
    fn other_features(&self) -> Vec<&'static str> {
        let features = [
            ("isolations", self.partitions.isolations),
            ("rollbacks", self.rolls_back()),
            ("restarts", self.restarts_nodes()),
            ("backups", self.backs_up()),
            ("archives", self.archives()),
            ("late-starts", self.processes.late_starts),
            ("launch-crashes", self.processes.launch_crashes > 0.0),
            ("settings", self.operator.settings),
            ("upgrades", self.upgrades()),
            ("downgrades", self.upgrades() && self.upgrade.downgrades),
            ("holds", self.upgrades() && self.upgrade.holds),
            (
                "upgrade-at-once",
                self.upgrades() && self.upgrade.at_once && self.disks.is_durable(),
            ),
            ("cluster-ids", self.names_cluster()),
            ("neighbour", self.cluster.neighbour && self.names_cluster()),
            ("seals", self.security.seals),
            ("replays", self.security.seals && self.security.replays),
            (
                "protector-clocks",
                self.security.seals && self.security.protector_clocks,
            ),
            (
                "key-reloads",
                self.security.seals && self.security.key_reloads,
            ),
            ("stragglers", self.network.stragglers),
            ("loopback", self.network.loopback),
            ("slow-services", self.service.slowdowns),
            ("service-time", !self.service.time.is_zero()),
            ("wrong-dates", self.clocks.wrong_dates),
            ("batches", self.network.turn.is_some()),
            ("small-buffers", self.limits.small_buffers),
            ("closes", self.sessions.closes > 0.0),
            ("keep-alives", self.sessions.own_expiry.is_some()),
            ("reminders", self.workload.reminders > 0.0),
            ("large-states", self.service.large_states),
            ("schemas", self.service.schemas.is_some()),
            ("panics", self.panics()),
            ("damaged-state", self.damages_state()),
            ("laggards", self.partitions.laggards),
            ("snapshot-commands", self.operator.snapshot_commands),
            ("small-windows", self.limits.small_windows),
            ("few-rids", self.clients.few_rids.is_some()),
            ("slow-steps", self.processes.slow_steps),
            ("outages", self.outage_min().is_some()),
            ("tails", self.partitions.tails),
            ("leaps", self.has_leaps()),
            ("late-commands", self.operator.late_commands),
            ("power-losses", self.loses_power()),
            ("vote-rot", self.disks.vote_rot && self.disks.is_durable()),
            ("intruder", self.security.intruder),
            ("anonymous", self.sessions.anonymous),
            (
                "abandons",
                self.sessions.abandons && self.sessions.closes > 0.0,
            ),
        ];
        features
            .into_iter()
            .filter_map(|(name, is_drawn)| is_drawn.then_some(name))
            .collect()
    }

    fn describe_schedule(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults = self.faults();
        if faults.len() > LISTED_MAX {
            return writeln!(f, "schedule   {} faults", faults.len());
        }
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        writeln!(
            f,
            "schedule   {}",
            if faults.is_empty() {
                "nothing".to_owned()
            } else {
                faults.join(", ")
            }
        )
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed       {}", self.seed)?;
        self.cluster.describe(f, self.clients.direct_reads)?;
        self.limits.describe(f, self.log_entries_max())?;
        self.frontend.describe(f, self.cluster.mode)?;
        self.network.describe(f)?;
        self.describe_faults(f)?;
        self.processes.describe(f)?;
        self.operator.describe(f, self.cluster.spares)?;
        if self.cluster.aggregators() > 0 {
            self.aggregator.describe(f)?;
        }
        self.clocks.describe(f)?;
        self.disks.describe(f, self.processes.crashes)?;
        writeln!(f, "also       {}", self.other_features().join(", "))?;
        writeln!(f, "lasting    {:?}", self.schedule.lasting)?;
        if let Some(tables) = &self.service.tables {
            writeln!(f, "tables     {tables}")?;
        }
        if let Some(bundles) = &self.clients.bundles {
            writeln!(f, "bundles    {bundles}")?;
        }
        self.describe_schedule(f)?;
        self.sessions.describe(f)?;
        self.workload.describe(f, &self.clients, &self.sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::seeds::variation;

    #[test]
    fn a_seed_always_draws_the_same_options() {
        assert_eq!(Options::draw(7), Options::draw(7));
        assert_ne!(Options::draw(7).to_string(), Options::draw(8).to_string());
    }

    #[test]
    fn the_description_states_the_log_limit_that_the_nodes_get() {
        for seed in 0..200 {
            let options = Options::draw(seed);
            let entries_max = options.world().node.limits.retention.entries_max;
            assert!(
                options
                    .to_string()
                    .contains(&format!("log {entries_max} entries")),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn drawn_options_stay_within_the_guarantees_of_the_protocol() {
        for seed in 0..2_000 {
            let options = Options::draw(seed);
            assert!((1..=9).contains(&options.cluster.nodes));
            assert!(
                options.cluster.mode != Mode::Unreplicated
                    || options.cluster.nodes == 1
                    || options.router().is_some()
            );
            assert!(
                options.processes.kills * 2 < options.cluster.nodes,
                "a majority of the nodes must survive"
            );
            assert!(!options.disks.is_durable() || options.cluster.mode != Mode::Unreplicated);
        }
    }

    #[test]
    fn most_variations_inherit_an_option() {
        let tick = |seed| Options::draw(seed).cluster.tick;
        let inherited = (0..100)
            .filter(|number| tick(variation(7, *number)) == tick(7))
            .count();
        assert!((75..100).contains(&inherited), "{inherited}");
    }

    #[test]
    fn removing_faults_leaves_the_others_unchanged() {
        let options = options_with_faults();
        let all = options.faults();
        assert!(all.is_sorted_by_key(|fault| fault.at));

        let some: Vec<Fault> = all.iter().copied().step_by(2).collect();
        let mut fewer = options.clone();
        fewer.schedule.only = Some(some.iter().map(|fault| fault.id).collect());
        assert_eq!(fewer.faults(), some);

        let mut shorter = options;
        shorter.processes.pauses = false;
        shorter.schedule.fault_time /= 2;
        let half = |fault: &&Fault| {
            fault.id.kind != FaultKind::Pause && fault.at < shorter.schedule.fault_time
        };
        assert_eq!(
            shorter.faults(),
            all.iter().filter(half).copied().collect::<Vec<_>>()
        );
    }

    #[test]
    fn fault_names_can_be_parsed() {
        for fault in options_with_faults().faults() {
            assert_eq!(fault.id.to_string().parse(), Ok(fault.id));
        }
        for wrong in [
            "",
            "pause",
            "pause0",
            "3",
            "snow3",
            "pause-1",
            "pause99999999999",
        ] {
            assert!(wrong.parse::<FaultId>().is_err(), "{wrong}");
        }
    }

    fn options_with_faults() -> Options {
        let has_all = |Options {
                           partitions,
                           processes,
                           ..
                       }: &Options| {
            partitions.splits && partitions.partial && processes.pauses && processes.kills > 0
        };
        (0..)
            .map(Options::draw)
            .find(|options| has_all(options) && options.faults().len() > 8)
            .expect("some seed draws these faults")
    }
}
