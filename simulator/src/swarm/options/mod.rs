//! Everything about a run that its seed determines.
//!
//! Every field has its own random stream ([`Sampler`]), so adding an option doesn't change the
//! others.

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
pub(crate) mod service;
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
use rand::RngExt;

pub use self::aggregator::AggregatorOptions;
pub use self::bundles::Bundles;
pub use self::clients::ClientOptions;
pub use self::clocks::ClockOptions;
pub use self::cluster::ClusterOptions;
pub use self::disks::DiskOptions;
pub use self::ending::EndingOptions;
pub use self::fault_kinds::{FaultId, FaultKind, LastingFault, UnknownFault};
pub use self::frontend::FrontendOptions;
pub use self::limits::LimitOptions;
pub use self::network::NetworkOptions;
pub use self::operator::OperatorOptions;
pub use self::partitions::PartitionOptions;
pub use self::processes::ProcessOptions;
pub use self::random::Sampler;
pub use self::schedule::{Fault, ScheduleOptions};
pub use self::security::SecurityOptions;
pub use self::service::{Schemas, ServiceOptions};
pub use self::sessions::SessionOptions;
pub use self::tables::Tables;
pub use self::upgrade::UpgradeOptions;
pub use self::workload::WorkloadOptions;

pub(super) use self::limits::RETAINED_MAX;
pub(super) use self::schedule::{FAULTS_PER_KIND_MAX, random_delay};
pub(super) use self::sessions::ENOUGH_FOR_ALL_REPLIES;

use self::random::percent;
use super::terminal::{TERMINALS, TERMINALS_WITH_ARCHIVER};
use crate::WorldConfig;
use crate::streams::stream;

/// The smallest group that survives replacing a voter.
pub(super) const REPLACEABLE_MIN: u16 = 3;

/// Each ambush may prolong the fault phase by a few election timeouts.
const AMBUSHES_MAX: u32 = 6;

/// The longest in-memory log that an ambush can fill in time for a follower to need a snapshot.
const OUTRUN_ENTRIES_MAX: usize = 12;

const LISTED_FAULTS_MAX: usize = 12;

/// The options of a run.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// Cluster size, mode and timing.
    pub cluster: ClusterOptions,
    /// Node limits.
    pub limits: LimitOptions,
    /// Aggregator faults.
    pub aggregator: AggregatorOptions,
    /// The gateway or router.
    pub frontend: FrontendOptions,
    /// Service state and faults.
    pub service: ServiceOptions,
    /// Client count and behavior.
    pub clients: ClientOptions,
    /// Session limits and lifetimes.
    pub sessions: SessionOptions,
    /// Client operations.
    pub workload: WorkloadOptions,
    /// Network faults other than partitions.
    pub network: NetworkOptions,
    /// Network partitions.
    pub partitions: PartitionOptions,
    /// Process starts, hangs and exits.
    pub processes: ProcessOptions,
    /// Disks and their faults.
    pub disks: DiskOptions,
    /// Clock faults.
    pub clocks: ClockOptions,
    /// Keys, encryption and attacks.
    pub security: SecurityOptions,
    /// Operator activity.
    pub operator: OperatorOptions,
    /// The rolling upgrade.
    pub upgrade: UpgradeOptions,
    /// Duration and pace of the fault phase.
    pub schedule: ScheduleOptions,
    /// Checks after recovery.
    pub ending: EndingOptions,
}

impl Options {
    /// Generates the options for `seed`.
    pub fn generate(seed: u64) -> Self {
        let sampler = Sampler::new(seed);
        let cluster = ClusterOptions::generate(sampler);
        let frontend = FrontendOptions::generate(sampler);
        let service = ServiceOptions::generate(sampler);
        let clients = ClientOptions::generate(sampler);
        let limits = LimitOptions::generate(sampler, &clients);
        let sessions = SessionOptions::generate(sampler, &clients);
        let disks = DiskOptions::generate(sampler, &service);
        let mut options = Self {
            seed,
            aggregator: AggregatorOptions::generate(sampler),
            workload: WorkloadOptions::generate(sampler, &clients),
            network: NetworkOptions::generate(sampler, cluster.nodes),
            partitions: PartitionOptions::generate(sampler, &limits, &sessions),
            processes: ProcessOptions::generate(sampler, &cluster, &limits, &disks),
            clocks: ClockOptions::generate(sampler, &clients),
            security: SecurityOptions::generate(sampler, &cluster, &frontend),
            operator: OperatorOptions::generate(sampler),
            upgrade: UpgradeOptions::generate(sampler, &disks),
            schedule: ScheduleOptions::generate(sampler),
            ending: EndingOptions::default(),
            cluster,
            frontend,
            service,
            clients,
            limits,
            sessions,
            disks,
        };

        // Most bugs surface during faults, so packing them more densely finds more for the same CPU
        // time.
        if sampler.chance("dense", 0.8) {
            options.condense();
        }
        // Gateways and routers must keep the packets of a request together.
        if options.has_frontend() && sampler.chance("large at the front", 0.5) {
            options.workload.large = 0.3;
        }

        let has_disks = options.disks.is_durable();
        options.set_mode(options.cluster.mode);
        options.prepare_restarts_and_upgrade(sampler);
        options.favor_service_faults();
        options.favor_snapshots(sampler, has_disks);
        options.prepare_repairs(sampler);
        options
    }

    fn condense(&mut self) {
        self.schedule.fault_time = self.schedule.fault_time / 4 + self.cluster.tick * 30;
        self.schedule.fault_every /= 3;
        self.workload.operations /= 3;
        if self.limits.has_short_log() {
            self.limits.retained_entries_max /= 3;
        }
    }

    /// Gives rolling restarts and upgrades enough time and load, and picks the service's schemas.
    fn prepare_restarts_and_upgrade(&mut self, sampler: Sampler) {
        // A rolling restart waits for each node in turn.
        if self.restarts_nodes() {
            self.schedule.fault_time += Duration::from_millis(150);
        }

        // Clients must still be busy when the version changes or the last node restarts.
        if self.upgrades() || self.restarts_nodes() {
            let think_min = self.schedule.fault_time / (2 * self.workload.operations as u32);
            self.workload.think = self.workload.think.max(think_min);
        }

        let schema_share = if self.upgrades() { 0.6 } else { 0.08 };
        if sampler.chance("schemas", schema_share) {
            self.service.schemas =
                Some(*sampler.pick("successor", &[Schemas::Extended, Schemas::Migrated]));
        }
        // Timers must send events to the clients that a migration has left behind.
        if self.upgrades() && self.service.schemas == Some(Schemas::Migrated) {
            self.workload.reminders = 0.3;
        }
    }

    /// Drops the lasting fault and cancellations if they are all that rules out a panic or damaged
    /// state, because few runs would qualify by chance.
    fn favor_service_faults(&mut self) {
        let mut relaxed = self.clone();
        relaxed.schedule.lasting = None;
        relaxed.workload.cancels = 0.0;

        if relaxed.panics() {
            *self = relaxed;
        } else if relaxed.damages_state() {
            self.schedule.lasting = None;
        }
    }

    /// Shortens the log so that faults overlap snapshot transfers. `has_disks` ignores the mode.
    fn favor_snapshots(&mut self, sampler: Sampler, has_disks: bool) {
        let has_service_faults = self.panics() || self.damages_state();
        if self.network.stragglers && !has_service_faults && sampler.chance("late snapshots", 0.4) {
            // Makes a follower need a snapshot while its Appends are held back.
            self.limits.shorten_log(RETAINED_MAX);
        }

        let at_snapshots = sampler.chance("tails at snapshots", if has_disks { 0.8 } else { 0.5 });
        if self.partitions.tails && !has_service_faults && at_snapshots {
            // Makes the old leader receive a snapshot that ends within its divergent tail.
            self.limits.shorten_log(RETAINED_MAX);
            self.limits.snapshot_after = 10;
            if has_disks && sampler.chance("tail alone", 0.5) {
                self.partitions.tail_alone = self.cluster.tick * 70;
                self.schedule.fault_time += self.partitions.tail_alone;
            }
        }

        // Laggards must fall behind the log, and their transfers must take a while.
        if self.partitions.laggards {
            self.limits.shorten_log(12);
            self.service.large_states = true;
        }
    }

    /// Keeps the cluster busy while it recovers from a panic, a damaged state or laggards.
    fn prepare_repairs(&mut self, sampler: Sampler) {
        // Ticks with timers and other entries must be queued behind the panicking entry.
        if self.panics() {
            self.workload.reminders = 0.3;
            let time_min = sampler.micros("time before a panic", 0..=600);
            self.service.time = self.service.time.max(time_min);
        }

        // Clients must still be busy during the repair.
        if self.partitions.laggards || self.damages_state() {
            let think_min = self.schedule.fault_time / self.workload.operations as u32;
            self.workload.think = self.workload.think.max(think_min);
        }
    }

    /// Sets the number of nodes, and adjusts dependent options.
    pub fn set_nodes(&mut self, nodes: u16) {
        self.cluster.nodes = nodes;
        self.network.set_nodes(nodes);
        self.processes.kills = self.processes.kills.min(self.cluster.minority());
    }

    /// Sets the mode, and disables options that it doesn't support.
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
        self.operator.disable_commands_needing_log();
        // Without a log, every copy of a request opens a session
        // (docs/internals/protocol/sessions.md). A client sends one copy and a gateway up to two,
        // and the extra sessions must not evict the one in use.
        self.sessions.count_max = self.sessions.count_max.max(3);
    }

    /// Returns the world configuration for this run.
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
        config.plain_clients = self.sessionless_clients();
        config.node.sessionless_clients = !self.requires_cluster_id();
        config.client.needs_cluster = self.requires_cluster_id();

        // With `Fixed`, every copy of a read is direct, but only a log entry can reject a read that
        // the active version doesn't support.
        let hides_refusals = self.clients.policy == Some(Policy::Fixed) && self.upgrades();
        // With `LoadBalanced`, durable followers ignore all reads, even if their leader is deaf.
        let needs_leader =
            self.clients.policy == Some(Policy::LoadBalanced) && self.disks.is_durable();
        let allows_policy = !self.has_frontend() && !hides_refusals && !needs_leader;
        config.client.policy = if allows_policy {
            self.clients.policy
        } else {
            None
        };

        // Order matters: later parts adjust what earlier ones set.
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
        self.partitions.allow_long_tails(&mut config);

        if self.limits.small_windows {
            windows::shrink(
                &mut config,
                Sampler::new(self.seed),
                self.schedule.fault_time,
            );
        }
        if let Some(leaderless_max) = self.partitions.outage {
            config.node.timing.leaderless_max = leaderless_max;
        }
        config
    }

    /// Returns the temporary faults in start order.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults: Vec<Fault> = FaultKind::ALL
            .iter()
            .flat_map(|kind| self.generate_faults(*kind))
            .collect();
        faults.retain(|fault| self.schedule.allows(fault.id));
        faults.sort_by_key(|fault| (fault.at, fault.id));
        faults
    }

    fn generate_faults(&self, kind: FaultKind) -> Vec<Fault> {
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
        // Keep the start of the run free for the first `Tail` fault.
        let mut at = if tails && kind != FaultKind::Tail {
            tail_alone
        } else {
            Duration::ZERO
        };
        for number in 1..=self.faults_max(kind) {
            at += random_delay(&mut rng, fault_every * pace.every);
            if kind == FaultKind::Tail && number == 1 && !tail_alone.is_zero() {
                at = at.min(tick * 5);
            }
            if at >= fault_time {
                break;
            }

            let lasts = if pace.lasts == 0 {
                Duration::ZERO
            } else {
                random_delay(&mut rng, fault_every * pace.lasts)
            };
            // Some faults only have an effect if they last long enough.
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

    fn faults_max(&self, kind: FaultKind) -> u32 {
        let up_to = |count: u32, is_enabled: bool| if is_enabled { count } else { 0 };
        let unlimited_if = |is_enabled: bool| up_to(FAULTS_PER_KIND_MAX, is_enabled);
        match kind {
            FaultKind::Split => unlimited_if(self.partitions.splits),
            FaultKind::OneWay => unlimited_if(self.partitions.one_way),
            FaultKind::Partial => unlimited_if(self.partitions.partial),
            FaultKind::Isolation => unlimited_if(self.partitions.isolations),
            FaultKind::Straggler => unlimited_if(self.network.stragglers),
            FaultKind::Filter => unlimited_if(self.network.stragglers),
            FaultKind::Pause => unlimited_if(self.processes.pauses),
            FaultKind::Kill => self.processes.kills.into(),
            FaultKind::Break => unlimited_if(self.processes.breaks),
            FaultKind::Jump => unlimited_if(!self.clocks.jump_max.is_zero()),
            FaultKind::Leap => up_to(3, self.has_leaps()),
            FaultKind::LateCommand => {
                unlimited_if(self.operator.late_commands && self.cluster.is_replicated())
            }
            FaultKind::Stall => unlimited_if(!self.clocks.stall_max.is_zero()),
            // A router's workers restart even though they have no disks.
            FaultKind::Crash => unlimited_if(
                self.processes.crashes && (self.disks.is_durable() || self.router().is_some()),
            ),
            FaultKind::FileCrash => {
                unlimited_if(self.disks.file_crashes && self.disks.is_durable())
            }
            FaultKind::Ambush => up_to(
                AMBUSHES_MAX,
                self.processes.ambushes && self.cluster.is_replicated(),
            ),
            FaultKind::Cut
            | FaultKind::Lag
            | FaultKind::Reboot
            | FaultKind::DiskHang
            | FaultKind::SnapshotHang
            | FaultKind::ServiceHang
            | FaultKind::Echo
            | FaultKind::Election
            | FaultKind::RecordRot
            | FaultKind::Refusal => 0,
            // With `os`, it makes a store stale like a power loss, even if the majority needs it.
            FaultKind::FailedSync => unlimited_if(
                self.disks.failures && self.disks.is_durable() && self.disks.storage.syncs,
            ),
            FaultKind::Blackout => unlimited_if(self.disks.blackouts && self.disks.is_durable()),
            FaultKind::DiskFull => unlimited_if(self.disks.failures && self.disks.is_durable()),
            FaultKind::DiskFailure => unlimited_if(self.disks.failures && self.disks.is_durable()),
            FaultKind::SlowDisks => unlimited_if(self.disks.slowdowns && self.disks.is_durable()),
            FaultKind::Join => unlimited_if(self.operator.joins),
            FaultKind::Leave => unlimited_if(self.operator.leaves),
            FaultKind::Replace => unlimited_if(self.operator.replaces),
            FaultKind::Transfer => unlimited_if(self.operator.transfers),
            FaultKind::Restart => unlimited_if(self.restarts_nodes()),
            FaultKind::Backup => unlimited_if(self.backs_up()),
            FaultKind::ArchiverDown => unlimited_if(self.archives()),
            // New addresses spread through the log, and only clients with a session ask for them.
            FaultKind::Move => unlimited_if(
                self.network.moves && self.cluster.is_replicated() && self.clients.plain == 0,
            ),
            FaultKind::NoMulticast => {
                unlimited_if(self.network.multicast_failures && !self.network.unicast)
            }
            FaultKind::Nat => unlimited_if(
                self.network.nats && self.clients.with_sessions > 0 && self.router().is_none(),
            ),
            FaultKind::AggCrash => {
                unlimited_if(self.aggregator.crashes && self.cluster.aggregators() > 0)
            }
            FaultKind::AggPause => {
                unlimited_if(self.aggregator.pauses && self.cluster.aggregators() > 0)
            }
            FaultKind::AggCut => {
                unlimited_if(self.aggregator.cuts && self.cluster.aggregators() > 0)
            }
            FaultKind::AggTwin => {
                unlimited_if(self.aggregator.twins && self.cluster.aggregators() > 0)
            }
            FaultKind::GatewayCrash => unlimited_if(self.frontend.crashes && self.has_frontend()),
            FaultKind::GatewayPause => unlimited_if(self.frontend.pauses && self.has_frontend()),
            FaultKind::GatewayCut => unlimited_if(self.frontend.cuts && self.has_frontend()),
            FaultKind::Forgery => unlimited_if(self.security.forgeries),
            FaultKind::Replay => unlimited_if(self.security.seals && self.security.replays),
            FaultKind::ProtectorClock => {
                unlimited_if(self.security.seals && self.security.protector_clocks)
            }
            FaultKind::KeyReload => unlimited_if(self.security.seals && self.security.key_reloads),
            FaultKind::Rollback => unlimited_if(self.rolls_back()),
            FaultKind::Setting => unlimited_if(self.operator.settings),
            FaultKind::DamagedState => unlimited_if(self.damages_state()),
            FaultKind::Laggards => unlimited_if(self.partitions.laggards),
            FaultKind::Intrusion => {
                unlimited_if(self.security.intruder && self.cluster.is_replicated())
            }
            FaultKind::Snapshot => unlimited_if(self.operator.snapshot_commands),
            FaultKind::SlowService => unlimited_if(self.service.slowdowns),
            FaultKind::SlowApplications => unlimited_if(self.processes.slow_steps),
            FaultKind::WrongDate => unlimited_if(self.clocks.wrong_dates),
            FaultKind::SnapshotStoreFull => unlimited_if(self.disks.failures),
            FaultKind::BitRot => unlimited_if(self.disks.failures && self.disks.is_durable()),
            FaultKind::LateReplies => {
                unlimited_if(self.clients.few_rids.is_some() && self.router().is_none())
            }
            // A late request would bypass its client's NAT.
            FaultKind::LateRequests => unlimited_if(
                self.workload.late_requests && self.router().is_none() && !self.network.nats,
            ),
            FaultKind::SlowStep => {
                unlimited_if(self.processes.slow_steps && self.cluster.is_replicated())
            }
            FaultKind::Outage => up_to(1, self.outage_min().is_some()),
            FaultKind::Tail => up_to(
                2,
                self.partitions.tails && self.cluster.is_replicated() && self.cluster.nodes > 2,
            ),
            FaultKind::PowerLoss => unlimited_if(self.loses_power()),
            FaultKind::VoteRot => unlimited_if(self.disks.vote_rot && self.disks.is_durable()),
            FaultKind::Squeeze => {
                unlimited_if(self.disks.storage.is_small && self.disks.is_durable())
            }
        }
    }

    /// Returns whether an ambush may use faults of this kind.
    pub(super) fn may_aim(&self, kind: FaultKind) -> bool {
        let is_durable = self.disks.is_durable();
        let survives_a_node = self.cluster.nodes >= REPLACEABLE_MIN;
        match kind {
            FaultKind::Cut
            | FaultKind::SnapshotHang
            | FaultKind::ServiceHang
            | FaultKind::Echo
            | FaultKind::Pause
            | FaultKind::Snapshot
            | FaultKind::Transfer => true,
            FaultKind::Reboot | FaultKind::FileCrash | FaultKind::DiskHang => is_durable,
            FaultKind::Election => self.cluster.nodes > 1,
            FaultKind::Lag => survives_a_node && self.log_entries_max() <= OUTRUN_ENTRIES_MAX,
            FaultKind::Tail => {
                survives_a_node && is_durable && self.log_entries_max() <= RETAINED_MAX
            }
            // A skip needs the entries from before the panic.
            FaultKind::RecordRot => is_durable && self.cluster.nodes > 1 && !self.panics(),
            // The node has to rejoin as a new incarnation.
            FaultKind::Refusal => is_durable && survives_a_node && self.changes_members(),
            // Other options rely on the absence of the remaining kinds, or limit their number.
            _ => self.faults_max(kind) == FAULTS_PER_KIND_MAX,
        }
    }

    /// Returns the router's settings, if there is one. Its workers are independent nodes.
    pub fn router(&self) -> Option<&RouterConfig> {
        self.frontend.router_in(self.cluster.mode)
    }

    /// Returns whether clients send to a gateway or router.
    pub fn has_frontend(&self) -> bool {
        self.frontend.gateway.is_some() || self.router().is_some()
    }

    /// Returns the number of sessionless clients. Behind a router, that's all of them.
    pub fn sessionless_clients(&self) -> usize {
        match self.router() {
            Some(_) => self.clients.count(),
            None => self.clients.plain,
        }
    }

    /// Returns the service time per request during the fault phase.
    pub fn service_time(&self) -> Duration {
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

    /// Returns whether the run has rolling restarts, other than those of an upgrade.
    pub fn restarts_nodes(&self) -> bool {
        self.operator.restarts && self.cluster.is_replicated() && !self.upgrades()
    }

    /// Returns whether the operator takes backups.
    pub fn backs_up(&self) -> bool {
        self.operator.backups && self.cluster.is_replicated()
    }

    /// Returns whether the operator runs an archiver.
    pub fn archives(&self) -> bool {
        self.operator.archives && self.cluster.is_replicated()
    }

    /// Returns whether the run has a rolling upgrade. Ignored for a service without an old binary.
    pub fn upgrades(&self) -> bool {
        self.upgrade.is_wanted
            && self.cluster.is_replicated()
            && (self.disks.is_durable() || self.cluster.nodes >= REPLACEABLE_MIN)
    }

    /// Returns whether some writes panic the register service and have to be skipped.
    ///
    /// A skip needs every member to report to the leader, and to have a state from before the
    /// entry. Writes must not be canceled, or one could be ordered after the operator has left.
    pub fn panics(&self) -> bool {
        // A diskless node doesn't keep the snapshot that repaired its state.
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

    /// Returns whether one replica's state gets damaged. It takes at least three nodes to tell
    /// which state is wrong.
    pub fn damages_state(&self) -> bool {
        self.service.damaged_state && self.keeps_members() && self.cluster.nodes >= 3
    }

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

    /// Returns whether machines with durability `os` lose power. Replacing one takes a majority of
    /// other members.
    pub fn loses_power(&self) -> bool {
        self.disks.power_losses
            && self.disks.is_durable()
            && !self.disks.storage.syncs
            && self.cluster.nodes >= REPLACEABLE_MIN
    }

    /// Returns the minimum duration of the outage, if there is one.
    ///
    /// The leader resigns within 120 ticks. The remainder is long enough to expire short sessions
    /// if all leaderless time counted as log time.
    pub fn outage_min(&self) -> Option<Duration> {
        let leaderless_max = self.partitions.outage?;
        if !self.cluster.is_replicated() || self.cluster.nodes <= 1 {
            return None;
        }
        Some(
            self.cluster.tick * 120
                + leaderless_max
                + self.sessions.short_expiry().unwrap_or_default(),
        )
    }

    /// Returns whether clocks leap during the faults. Never with sessionless clients, because nodes
    /// would forget requests that still have copies in flight.
    pub fn has_leaps(&self) -> bool {
        self.clocks.leaps && self.sessionless_clients() == 0
    }

    /// Returns whether requests must carry the cluster id, which sessionless clients can't.
    pub fn requires_cluster_id(&self) -> bool {
        self.cluster.cluster_ids && self.sessionless_clients() == 0
    }

    /// Returns how many entries nodes keep in memory.
    pub fn log_entries_max(&self) -> usize {
        if self.disks.evicts_early && self.disks.is_durable() && !self.panics() {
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
            ("format-only", self.upgrades() && self.upgrade.only_format),
            ("cluster-ids", self.requires_cluster_id()),
            (
                "neighbour",
                self.cluster.neighbour && self.requires_cluster_id(),
            ),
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
            ("late-timers", !self.service.timer_delay.is_zero()),
            ("service-time", !self.service.time.is_zero()),
            ("wrong-dates", self.clocks.wrong_dates),
            ("batches", self.network.read_interval.is_some()),
            ("small-buffers", self.limits.small_buffers),
            ("closes", self.sessions.closes > 0.0),
            ("keep-alives", self.sessions.own_expiry.is_some()),
            ("reminders", self.workload.reminders > 0.0),
            ("large-states", self.service.large_states),
            ("schemas", self.service.schemas.is_some()),
            ("few-keys", self.service.has_few_keys()),
            ("panics", self.panics()),
            ("damaged-state", self.damages_state()),
            ("laggards", self.partitions.laggards),
            ("snapshot-commands", self.operator.snapshot_commands),
            ("small-windows", self.limits.small_windows),
            ("few-rids", self.clients.few_rids.is_some()),
            ("ordered", self.clients.ordered),
            ("waiting", self.clients.waiting.is_some()),
            ("impatience", self.workload.impatience().is_some()),
            ("late-requests", self.workload.late_requests),
            ("slow-steps", self.processes.slow_steps),
            ("ambushes", self.faults_max(FaultKind::Ambush) > 0),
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
            .filter(|(_, is_enabled)| *is_enabled)
            .map(|(name, _)| name)
            .collect()
    }

    fn describe_schedule(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults = self.faults();
        if faults.len() > LISTED_FAULTS_MAX {
            return writeln!(f, "schedule   {} faults", faults.len());
        }
        if faults.is_empty() {
            return writeln!(f, "schedule   nothing");
        }

        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        writeln!(f, "schedule   {}", faults.join(", "))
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
    fn a_seed_always_generates_the_same_options() {
        assert_eq!(Options::generate(7), Options::generate(7));
        assert_ne!(
            Options::generate(7).to_string(),
            Options::generate(8).to_string()
        );
    }

    #[test]
    fn the_description_states_the_log_limit_that_the_nodes_get() {
        for seed in 0..200 {
            let options = Options::generate(seed);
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
    fn generated_options_stay_within_the_guarantees_of_the_protocol() {
        for seed in 0..2_000 {
            let options = Options::generate(seed);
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
        let tick = |seed| Options::generate(seed).cluster.tick;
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
        let has_all = |options: &Options| {
            let Options {
                partitions,
                processes,
                ..
            } = options;
            partitions.splits && partitions.partial && processes.pauses && processes.kills > 0
        };
        (0..)
            .map(Options::generate)
            .find(|options| has_all(options) && options.faults().len() > 8)
            .expect("some seed generates these faults")
    }
}
