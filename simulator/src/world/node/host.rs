use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::start::{DataDirState, StartConfig, Startup, Write};
use hovercraft_core::applier::{Applier, ApplierConfig, GivenUp, LocalReply, Work};
use hovercraft_core::consensus::Role;
use hovercraft_core::log::settings::Settings;
use hovercraft_core::node::{StatusReport, StopReason};
use hovercraft_core::session::SessionLimits;
use hovercraft_core::storage::{Identity, Stored};
use hovercraft_core::{
    Addresses, Destination, LogIndex, MemberId, Membership, Mode, Node, NodeConfig, NodeId, Output,
    Position, Term, UnixTime,
};
use prost::Message as _;
use r2p2::wire::KeyEpochs;
use r2p2::{Address, Instant};
use r2p2_seal::WallTime;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::backlog::{Backlog, NodeThread};
use super::fatal_writes::{FatalWrites, Watchdog};
use super::process::{DrainEnd, DrainedOutputs, Process, Shadows};
use super::starter::{Launch, StartupProcess};
use super::startup_files::StartupFiles;
use crate::addresses::{
    PEER_PORT, addresses, after_moves, first_incarnation, first_membership, octets,
};
use crate::checkers::local_reads::LocalReads;
use crate::checkers::process::ProcessCheckers;
use crate::checkers::process::roles::{BeforeDatagram, BeforeTimeout, RoleCheckers};
use crate::checkers::restored::Restored;
use crate::checkers::{self, Checkers};
use crate::event::EventKind;
use crate::flight::{internal_kind, message};
use crate::streams::{scramble, stream};
use crate::twin::Twin;
use crate::world::config::WorldConfig;
use crate::world::datagram::Datagram;
use crate::world::program::Program;
use crate::world::storage::drive::DataCopy;
use crate::world::storage::snapshot_thread::{Job, StorageStep};
use crate::world::storage::volume::Volume;
use crate::world::time::clock::{Clock, true_time_of_day, wall_time};
use crate::world::time::event_queue::{EventQueue, ScheduledEvent, StorageCompletion};
use crate::world::time::timer::Timer;

/// A node's datagram counts. A multicast counts once for its sender and once per receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Packets {
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams received.
    pub received: u64,
}

pub(super) struct StartConditions {
    pub(super) has_data: bool,
    pub(super) has_kept_state: bool,
    pub(super) is_new_build: bool,
}

/// A node's machine, with its clock, sockets and storage.
///
/// The public methods inspect or configure it, but never drive the node.
pub struct Host {
    id: u16,
    process: Option<Process>,
    /// Those of the latest process. They need its timeouts and the exits of its peers, which only
    /// the host sees.
    role_checkers: Option<RoleCheckers>,
    startup_process: Option<StartupProcess>,
    startup_attempts: u64,
    /// Processes started so far, which is also the current one's number.
    process_count: u64,
    program: usize,
    boot_id: u64,
    /// The latest member to run here, and its initial membership.
    identity: Option<(MemberId, Membership)>,
    /// Whether that member lost its state, because its disk was replaced or it had none.
    has_lost_state: bool,
    is_router_worker: bool,
    startup_files: StartupFiles,
    stopped: Option<StopReason>,
    backlog: Backlog,
    timer: Timer,
    volume: Volume,
    was_rolled_back: bool,
    has_refused_disk: bool,
    /// The last entry in the WAL when the process started.
    replay_end: LogIndex,
    skipped_time: Duration,
    settings: HostSettings,
    /// Outputs left before a planned crash.
    crash_after: Option<u32>,
    is_report_pending: bool,
    address_changes: u8,
    packets: Packets,
    last_recorded_role: Option<(Role, Term)>,
    peer_addresses: Vec<Address>,
    epoch: u64,
    newest_local_read: Position,
    /// That of the last process.
    watchdog: Watchdog,
    given_up: Vec<GivenUp>,
    /// The id of the latest process's build, for which `given_up` holds.
    build: u64,
}

/// Per-host settings, which survive restarts.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostSettings {
    /// Index of the build for the next start; see
    /// [`World::with_builds`](crate::World::with_builds).
    pub program: usize,
    /// Build id for the next start. 0 means `program + 1`.
    pub build: u64,
    /// Log index at which the operator accepts changed replies, read at the next start.
    pub accept_changed_replies: Option<LogIndex>,
    /// Whether, from the next start, a service panic halts execution until the cluster or an
    /// operator has dealt with it, instead of failing the run.
    pub may_halt: bool,
    /// The writes that hang or kill the process. Needs `may_halt`.
    pub fatal_writes: Option<FatalWrites>,
    /// Overrides the world's session limits at the next start.
    pub sessions: Option<SessionLimits>,
    /// Overrides [`NetworkConfig::processing`](crate::NetworkConfig::processing).
    pub processing: Option<Duration>,
    /// Extra CPU time per datagram received or sent in a [batch](WorldConfig::read_batch_max). The
    /// node does nothing else until its next batch ends.
    pub datagram_time: Duration,
    /// Time the service takes per request, on its own thread.
    pub service_time: Duration,
    /// Time that a read on a view takes, on a worker thread.
    pub slow_read_time: Duration,
    /// Extra time for which each client's read occupies the service's own thread.
    pub blocking_read_time: Duration,
    /// Delay before the node learns that an entry was executed, as with a separate apply thread.
    pub service_delay: Duration,
    /// The wall clock's error, in nanoseconds.
    pub time_of_day_error: i64,
}

impl Host {
    pub(super) fn new(id: u16, world: &WorldConfig) -> Self {
        Self {
            id,
            process: None,
            role_checkers: None,
            startup_process: None,
            startup_attempts: 0,
            process_count: 0,
            program: 0,
            boot_id: 0,
            identity: None,
            has_lost_state: false,
            is_router_worker: world.router.is_some(),
            startup_files: StartupFiles::default(),
            stopped: None,
            backlog: Backlog::default(),
            timer: Timer::default(),
            volume: Volume::new(world, id, 0, world.seed ^ u64::from(id)),
            was_rolled_back: false,
            has_refused_disk: false,
            replay_end: 0,
            skipped_time: Duration::ZERO,
            settings: HostSettings {
                may_halt: world.may_halt,
                ..HostSettings::default()
            },
            crash_after: None,
            is_report_pending: false,
            address_changes: 0,
            packets: Packets::default(),
            last_recorded_role: None,
            peer_addresses: Vec::new(),
            epoch: 0,
            newest_local_read: Position::default(),
            watchdog: Watchdog::default(),
            given_up: Vec::new(),
            build: 0,
        }
    }

    /// The id of the host and its node.
    pub fn id(&self) -> u16 {
        self.id
    }

    /// The running node's core.
    pub fn node(&self) -> Option<&Node> {
        self.process.as_ref().map(Process::node)
    }

    pub(crate) fn applier(&self) -> Option<&Applier> {
        self.process.as_ref().map(Process::applier)
    }

    /// The last executed entry, unless the node has executed all that it found at its start.
    pub(crate) fn replayed_up_to(&self) -> Option<LogIndex> {
        Some(self.applier()?.applied()).filter(|applied| *applied < self.replay_end)
    }

    /// Why the node exited on its own, if it did.
    pub fn stopped(&self) -> Option<&StopReason> {
        self.stopped.as_ref()
    }

    /// Index of the latest process's build.
    pub fn program(&self) -> usize {
        self.program
    }

    /// The calls that the current build no longer runs here.
    pub fn given_up(&self) -> &[GivenUp] {
        &self.given_up
    }

    /// Makes later processes of the current build treat `call` as failed, without running it.
    pub fn give_up(&mut self, call: GivenUp) {
        self.given_up.push(call);
    }

    /// Whether the node is paused.
    pub fn is_paused(&self) -> bool {
        self.backlog.is_paused()
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.address_changes > 0
    }

    /// Whether a process is still determining its identity.
    pub fn is_starting(&self) -> bool {
        self.startup_process.is_some()
    }

    /// Whether the node lost its term, vote and log, and must rejoin as a new incarnation.
    pub fn has_lost_state(&self) -> bool {
        // A router's workers make no promises, so they have nothing to lose.
        self.has_lost_state && !self.is_router_worker
    }

    /// Whether a start has refused the data on the current disk, and left it to the operator.
    pub fn has_refused_disk(&self) -> bool {
        self.has_refused_disk
    }

    pub(super) fn record_refused_disk(&mut self) {
        self.has_refused_disk = true;
    }

    /// The latest member to run here.
    pub fn member(&self) -> Option<MemberId> {
        self.identity.as_ref().map(|(me, _)| *me)
    }

    /// The running node's identity, or else the one on disk.
    pub fn stored_identity(&self) -> Option<&Identity> {
        self.startup_files.identity()
    }

    /// Whether the node was the only voter in its initial membership, and would therefore elect
    /// itself if restarted with it.
    pub fn started_as_sole_voter(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|(me, initial)| initial.voters().eq([*me]))
    }

    /// Whether the latest node here is an initial member.
    pub fn is_initial(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|(_, initial)| initial.epoch == 1)
    }

    /// The epoch of the latest membership in the log, committed or not, even if the node is
    /// stopped.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The node's current addresses.
    pub fn addresses(&self) -> Addresses {
        let Addresses {
            peers,
            requests,
            group_requests,
        } = addresses(self.id);
        let moved = |address| after_moves(address, self.address_changes);
        Addresses {
            peers: moved(peers),
            requests: moved(requests),
            group_requests: group_requests.map(moved),
        }
    }

    /// Datagram counts over all processes.
    pub fn packets(&self) -> Packets {
        self.packets
    }

    /// The wall-clock time at world time `now`, unaffected by jumps and stalls of the monotonic
    /// clock.
    pub fn time_of_day(&self, now: Instant) -> UnixTime {
        let nanos = true_time_of_day(now + self.skipped_time).as_nanos();
        UnixTime::from_nanos(nanos.saturating_add_signed(self.settings.time_of_day_error))
    }

    pub(crate) fn leap(&mut self, by: Duration) {
        self.skipped_time += by;
    }

    /// The disk and snapshot store.
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// The disk and snapshot store, for injecting faults.
    pub fn volume_mut(&mut self) -> &mut Volume {
        &mut self.volume
    }

    /// The host's settings.
    pub fn settings(&self) -> &HostSettings {
        &self.settings
    }

    /// Changes the host's settings.
    pub fn settings_mut(&mut self) -> &mut HostSettings {
        &mut self.settings
    }

    /// Crashes the node after `outputs` more outputs, since a real process can die between any two.
    pub fn crash_after(&mut self, outputs: u32) {
        self.crash_after = if self.process.is_some() {
            Some(outputs)
        } else {
            None
        };
    }

    /// Cancels a pending [`crash_after`](Self::crash_after) and any disk traps.
    pub fn disarm_faults(&mut self) {
        self.crash_after = None;
        self.volume.disarm_traps();
    }

    /// Drains the results of completed [local reads](crate::world::NodeMut::read_locally).
    pub fn take_local_replies(&mut self) -> Vec<LocalReply> {
        self.process
            .as_mut()
            .map_or_else(Vec::new, |process| process.local_reads().take_replies())
    }

    pub(crate) fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    pub(crate) fn process_mut(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    pub(crate) fn node_mut(&mut self) -> Option<&mut Node> {
        self.process.as_mut().map(Process::node_mut)
    }

    pub(crate) fn startup_process_mut(&mut self) -> Option<&mut StartupProcess> {
        self.startup_process.as_mut()
    }

    pub(super) fn take_startup_process(&mut self) -> Option<StartupProcess> {
        self.startup_process.take()
    }

    /// Whether the next start would find no data or marker from an earlier process.
    pub(super) fn is_blank(&self) -> bool {
        self.startup_files.read(self.volume.broken_data()) == DataDirState::default()
    }

    pub(super) fn backlog(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    pub(crate) fn timer(&self) -> &Timer {
        &self.timer
    }

    pub(crate) fn timer_mut(&mut self) -> &mut Timer {
        &mut self.timer
    }

    pub(crate) fn process_count(&self) -> u64 {
        self.process_count
    }

    pub(super) fn boot_id(&self) -> u64 {
        self.boot_id
    }

    /// The next node's boot id, which is stable until a node runs here.
    pub(crate) fn next_boot_id(&self, world: &WorldConfig) -> u64 {
        let number = u64::from(self.id) << 32 | self.process_count;
        stream(world.seed, "next boot id", number).random_range(1..=u64::MAX)
    }

    pub(super) fn wall_time(&self, now: Instant) -> WallTime {
        wall_time(self.time_of_day(now))
    }

    pub(super) fn peer_addresses(&self) -> &[Address] {
        &self.peer_addresses
    }

    pub(super) fn processing_time(&self, default: Duration) -> Duration {
        self.settings.processing.unwrap_or(default)
    }

    pub(super) fn reads_instantly(&self, default: Duration) -> bool {
        self.processing_time(default).is_zero() && self.settings.datagram_time.is_zero()
    }

    fn is_busy(&self) -> bool {
        self.backlog.is_reading() && !self.settings.datagram_time.is_zero()
    }

    /// Keeps the CPU busy for `datagram_time` per datagram handled since the counts were `before`.
    pub(super) fn charge_cpu_time(&mut self, now: Instant, before: Packets) {
        let sent = self.packets.sent - before.sent;
        let received = self.packets.received - before.received;
        let cpu_time = self.settings.datagram_time * (sent + received) as u32;
        self.backlog.set_busy_until(now + cpu_time);
    }

    pub(super) fn move_to_next_address(&mut self) {
        self.address_changes = self.address_changes.wrapping_add(1);
    }

    pub(super) fn move_back(&mut self) {
        self.address_changes = self.address_changes.saturating_sub(1);
    }

    pub(super) fn count_sent(&mut self) {
        self.packets.sent += 1;
    }

    /// Creates the process that determines the node's identity.
    ///
    /// `hosts` holds all current addresses.
    pub(super) fn launch(
        &mut self,
        now: Instant,
        launch: Launch,
        hosts: &[Addresses],
        world: &WorldConfig,
        programs: &[Program],
    ) {
        let stream_number = u64::from(self.id) << 32 | self.startup_attempts;
        let mut rng = stream(world.seed, "start", stream_number);

        let first = if world.router.is_some() {
            Membership::from_voters([(first_incarnation(self.id), addresses(self.id))])
        } else {
            first_membership(world.nodes)
        };

        let config = StartConfig {
            group: world.node.group,
            node: NodeId(self.id),
            name: None,
            is_replicated: world.node.mode != Mode::Unreplicated,
            initial_membership: first,
            configured: (1..=world.nodes)
                .map(|id| (NodeId(id), addresses(id)))
                .collect(),
            join: launch.join,
            learner: launch.learner,
            versions: Arc::clone(programs[self.settings.program].versions()),
            boot_id: rng.random_range(1..=u64::MAX),
            status: StatusReport::default(),
        };

        let found = self.startup_files.read(self.volume.broken_data());
        self.startup_process = Some(StartupProcess::new(now, launch, config, found, hosts, rng));
        self.startup_attempts += 1;
        self.stopped = None;
    }

    pub(crate) fn apply_startup_write(&mut self, write: Write, world: &WorldConfig) {
        if matches!(write, Write::SetAside(_)) {
            self.replace_volume(world);
        }
        self.startup_files.write(write);
    }

    fn replace_volume(&mut self, world: &WorldConfig) {
        self.volume.replace(world, self.process_count);
        self.watchdog = Watchdog::default();
        self.given_up.clear();
    }

    /// A build that the cluster rejected at startup still counts as the latest one here.
    pub(super) fn record_rejected_build(&mut self) {
        self.program = self.settings.program;
    }

    /// Wipes the storage and stores `identity`, for a node admitted by a test script.
    pub(crate) fn join(&mut self, identity: Identity, world: &WorldConfig) {
        for write in [
            Write::SetAside(identity.member.incarnation()),
            Write::Store(identity),
            Write::RemoveMark,
        ] {
            self.apply_startup_write(write, world);
        }
    }

    pub(super) fn replace_disk(&mut self, world: &WorldConfig) {
        let id = self.id;
        assert!(
            self.process.is_none(),
            "cannot replace the disk of n{id} while it is running"
        );
        self.replace_volume(world);
        self.startup_files = StartupFiles::default();
        self.has_lost_state = true;
        self.has_refused_disk = false;
    }

    pub(super) fn roll_back(&mut self, copy: DataCopy) {
        assert!(
            self.process.is_none(),
            "cannot replace the data of n{} while it is running",
            self.id
        );
        self.volume.roll_back(copy);
        self.startup_files.write(Write::RemoveMark);
        self.was_rolled_back = true;
        self.has_refused_disk = false;
    }

    /// Starts the node's process from its stored data, building the node, its applier and their
    /// checkers.
    pub(super) fn start(
        &mut self,
        now: Instant,
        startup: Startup,
        key_epochs: KeyEpochs,
        world: &WorldConfig,
        programs: &[Program],
    ) -> StartConditions {
        let Startup {
            identity,
            stale_store,
            ..
        } = startup;
        let is_new_build = self.program != self.settings.program;
        self.program = self.settings.program;
        let program = &programs[self.program];

        let stream_number = u64::from(self.id) << 32 | self.process_count;
        let mut rng = stream(world.seed, "node", stream_number);
        let seed = rng.random();
        let feedback_epoch = rng.random();

        let loaded = self.volume.load(&identity);
        let was_rolled_back = std::mem::take(&mut self.was_rolled_back);
        let has_kept_state = !was_rolled_back
            && loaded
                .as_ref()
                .is_some_and(|stored| !stored.may_have_lost_writes);
        let stored = loaded.unwrap_or_default();
        let has_data = stored != Stored::default();
        self.replay_end = stored.log.last();

        let settings = self.replicated_settings(world, program);
        let service = program.make(self.id);
        let node_config = NodeConfig {
            allow_over_quota: service.quota_filter(),
            stale_store,
            seed,
            feedback_epoch,
            cluster_seed: scramble(feedback_epoch),
            key_epochs,
            ..self.node_config(&identity, &settings, world, program)
        };
        if std::mem::replace(&mut self.build, node_config.build) != node_config.build {
            self.given_up.clear();
        }
        let checkers = if world.checks {
            Some(ProcessCheckers::new(&node_config, &stored))
        } else {
            None
        };
        let clock = Clock::start(
            now,
            world.clocks,
            &mut stream(world.seed, "clock", stream_number),
        );
        self.role_checkers = (world.checks && world.node.mode != Mode::Unreplicated)
            .then(|| RoleCheckers::new(clock.local(now), &node_config));
        let node = self
            .volume
            .with_wal(|_, wal| {
                Node::restart(
                    clock.local(now),
                    node_config,
                    program.classifier(),
                    stored,
                    wal,
                )
            })
            .expect("synced data is complete");

        let applier_config = ApplierConfig {
            settings,
            format: program.versions().own().format(),
            forwarders: world.node.forwarders.clone(),
            feedback_epoch: !feedback_epoch,
            initial_round: world.rounds_after,
            ..ApplierConfig::new(NodeId(self.id))
        };
        let shadows = Shadows {
            twin: new_twin(stream_number, &applier_config, world, program)
                .filter(|_| self.given_up.is_empty()),
            restored: new_restored(stream_number, &applier_config, world, program),
        };
        // The worker only runs slow reads, because the process never schedules other work.
        let mut applier = Applier::new(
            service,
            ApplierConfig {
                workers: 1,
                ..applier_config
            },
        )
        .with_given_up(self.given_up.clone());
        if let Some(store) = self.volume.snapshot_store().store() {
            applier = applier.with_store(Arc::clone(store));
        }

        // Local reads can be required not to go backwards across a restart only if the node kept
        // its log.
        let has_earlier_log = has_kept_state && world.node.mode != Mode::Unreplicated;
        let newest_read = if has_earlier_log {
            self.newest_local_read
        } else {
            Position::default()
        };
        let local_reads = LocalReads::new(newest_read);
        let mut process = Process::new(
            node,
            applier,
            shadows,
            checkers,
            local_reads,
            self.settings.may_halt,
        );
        process.set_timer_delay(world.timer_delay);
        *process.watchdog() = self.watchdog.successor();
        if world.varied_drivers {
            process.randomize_driver(&mut stream(world.seed, "driver", stream_number));
        }

        self.install_process(process, identity, clock);
        StartConditions {
            has_data,
            has_kept_state,
            is_new_build,
        }
    }

    fn replicated_settings(&self, world: &WorldConfig, program: &Program) -> Settings {
        let mut settings = world.node.settings.clone();
        settings.sessions = self.settings.sessions.unwrap_or(settings.sessions);
        settings.service = Arc::new(program.versions().own().with_version(0));
        settings
    }

    fn node_config(
        &self,
        identity: &Identity,
        settings: &Settings,
        world: &WorldConfig,
        program: &Program,
    ) -> NodeConfig {
        NodeConfig {
            settings: Settings {
                cluster: identity.cluster,
                ..settings.clone()
            },
            me: identity.member,
            boot_id: identity.boot_id,
            membership: identity.membership.clone(),
            addresses: Some(self.addresses()),
            service: Arc::clone(program.versions()),
            build: match self.settings.build {
                0 => self.program as u64 + 1,
                build => build,
            },
            accept_changed_replies: self.settings.accept_changed_replies,
            ..world.node.clone()
        }
    }

    fn install_process(&mut self, process: Process, identity: Identity, clock: Clock) {
        if self.member() != Some(identity.member) {
            self.has_lost_state = false;
        }
        self.process = Some(process);
        self.identity = Some((identity.member, identity.membership));
        self.boot_id = identity.boot_id;
        self.timer.start(clock);
        self.stopped = None;
        self.last_recorded_role = None;
        self.process_count += 1;
    }

    /// Ends the process, losing its input and possibly its unsynced data.
    ///
    /// `reason` is set if the process exited on its own.
    pub(super) fn end_process(&mut self, reason: Option<StopReason>) -> Option<Process> {
        self.startup_process = None;
        if let Some(process) = &mut self.process {
            if self.volume.stored().is_none() {
                self.has_lost_state = true;
                self.startup_files = StartupFiles::default();
            }
            self.startup_files.update_stale_marker(process.node());
            self.newest_local_read = process.local_reads().newest();
            self.watchdog = *process.watchdog();
        }

        if reason.is_some() {
            self.stopped = reason;
        }

        self.backlog.clear();
        self.timer.clear();
        self.crash_after = None;
        self.volume.crash();
        self.process.take()
    }

    /// Feeds a datagram to the running process.
    ///
    /// `arrived` is when the datagram reached the socket.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        arrived: Instant,
        datagram: &Datagram,
    ) -> checkers::Result {
        let is_loopback = datagram.source == self.addresses().peers;
        let Some(process) = &mut self.process else {
            return Ok(());
        };

        // A real socket needn't loop back its own multicasts, so don't count them.
        if !is_loopback {
            self.packets.received += 1;
        }
        let local = self.timer.local(now);
        let local_arrival = local - now.since(arrived);
        let before = BeforeDatagram::of(process.node());
        process.receive(local, local_arrival, datagram)?;

        let Some(checkers) = &mut self.role_checkers else {
            return Ok(());
        };
        if datagram.destination.port() != PEER_PORT {
            checkers.on_client_datagram();
            return Ok(());
        }
        checkers.check_datagram(
            local,
            process.node(),
            before,
            datagram.source,
            &datagram.packet,
        )
    }

    /// Lets the running process handle its expired timers.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> checkers::Result {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        let now = self.timer.local(now);
        let node = process.node_mut();
        let before = BeforeTimeout::of(node);
        node.handle_timeout(now);
        node.probe_paths(now);

        let checkers = self.role_checkers.as_mut();
        checkers.map_or(Ok(()), |it| it.check_timeout(now, node, before))
    }

    /// Tells the running process that the process `boot_id` of `member` has exited.
    pub(super) fn handle_peer_exit(
        &mut self,
        now: Instant,
        member: MemberId,
        boot_id: u64,
    ) -> checkers::Result {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        let now = self.timer.local(now);
        let node = process.node_mut();
        node.handle_peer_exit(now, member, boot_id);

        let checkers = self.role_checkers.as_mut();
        checkers.map_or(Ok(()), |it| it.check_exit(now, node, member, boot_id))
    }

    /// Completes a sync or snapshot store job, and schedules the next one. Returns `false` if the
    /// process that started the work is paused or gone.
    pub(super) fn end_storage_work(
        &mut self,
        notice: StorageCompletion,
        process_number: u64,
        event_queue: &mut EventQueue,
    ) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        if process_number != self.process_count {
            return false;
        }
        if self.backlog.defer(notice) {
            return false;
        }

        let now = self.timer.local(event_queue.now());
        let result = match notice {
            StorageCompletion::Synced => {
                self.volume.end_sync().map(|(batch_number, next_duration)| {
                    process.handle_persisted(now, batch_number);
                    next_duration
                })
            }
            StorageCompletion::SnapshotStoreDone => {
                self.volume.end_job().map(|(event, next_duration)| {
                    if let Some(event) = event {
                        process.node_mut().handle_snapshot_store(now, event);
                    }
                    next_duration
                })
            }
        };

        match result {
            Ok(next_duration) => self.schedule_storage_work(notice, next_duration, event_queue),
            Err(error) => process.node_mut().handle_storage_error(error),
        }
        true
    }

    pub(super) fn schedule_storage_work(
        &self,
        notice: StorageCompletion,
        duration: Option<Duration>,
        event_queue: &mut EventQueue,
    ) {
        if let Some(duration) = duration {
            let event = ScheduledEvent::StorageDone {
                id: self.id,
                process: self.process_count,
                notice,
            };
            event_queue.schedule_after(duration, event);
        }
    }

    pub(super) fn schedule_report(&mut self, event_queue: &mut EventQueue) {
        let delay = self.settings.service_delay;
        if !delay.is_zero()
            && !self.is_report_pending
            && self.process.as_ref().is_some_and(Process::owes_report)
        {
            self.is_report_pending = true;
            event_queue.schedule_after(delay, ScheduledEvent::Applied { id: self.id });
        }
    }

    /// Returns `false` if the node is paused or stopped.
    pub(super) fn report_applied(&mut self, now: Instant) -> bool {
        self.is_report_pending = false;
        if self.backlog.is_paused() {
            return false;
        }
        let Some(process) = &mut self.process else {
            return false;
        };
        process.report_applied(self.timer.local(now));
        true
    }

    pub(super) fn deliver_deferred_report(&mut self, now: Instant) {
        if let Some(process) = &mut self.process {
            process.deliver_deferred_report(self.timer.local(now));
        }
    }

    /// Reports a small disk's free space to the node.
    ///
    /// `largest_state` is the size of the largest snapshot or table file on any disk so far.
    pub(super) fn measure_disk(&mut self, now: Instant, largest_state: &mut u64) {
        let node = self.process.as_ref().map(Process::node);
        if let Some(space) = self.volume.measure(now, node, largest_state)
            && let Some(node) = self.node_mut()
        {
            node.handle_disk_space(space);
        }
    }

    /// Drains and checks the node's outputs, handling the local ones and collecting the packets.
    pub(super) fn drain(&mut self, now: Instant, checkers: &mut Checkers) -> DrainedOutputs {
        let mut drained = DrainedOutputs::new();
        checkers.advance(now);
        drained.end = self.poll_outputs(now, checkers, &mut drained);
        drained.sends.sort_by_key(|output| !output.is_urgent());

        if drained.verdict.is_ok() && checkers.is_enabled() {
            // A node that dies mid-step may leave work in its queues.
            let is_settled = matches!(drained.end, DrainEnd::Idle(_)) && !self.is_busy();
            drained.verdict = self
                .check_state(is_settled, checkers)
                .and_then(|()| self.check_packets(&drained.sends, &drained.replies, checkers));
        }
        drained
    }

    /// Polls the node until it's idle, stops or crashes, starting its storage and service work and
    /// collecting its packets.
    fn poll_outputs(
        &mut self,
        now: Instant,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) -> DrainEnd {
        let idle_work = self.volume.run_idle_work(now);
        let uptime = now.since(Instant::ZERO) + self.skipped_time;
        let time_of_day = self.time_of_day(now);
        let now = self.timer.local(now);
        let is_busy = self.is_busy();
        let Some(process) = &mut self.process else {
            return DrainEnd::Idle(Instant::FAR_FUTURE);
        };
        if self.volume.has_crashed() {
            return DrainEnd::Crashed;
        }
        if let Some(call) = process.watchdog().give_up(now) {
            return DrainEnd::GaveUp(call);
        }

        process
            .watchdog()
            .set_fatal_writes(self.settings.fatal_writes);
        process.set_slow_read_time(self.settings.slow_read_time);
        process.set_blocking_read_time(self.settings.blocking_read_time);
        process.set_service_hangs(self.backlog.hangs(NodeThread::Service));
        drained.record_verdict(process.observe(now));
        if let Err(error) = idle_work {
            process.node_mut().handle_storage_error(error);
        }

        // A node that is busy with a batch of datagrams isn't polled until the batch ends; only its
        // service runs. Otherwise every finished request would trigger an Append that costs no CPU
        // time.
        if is_busy {
            process.run_due_work(now, self.volume.snapshot_store(), checkers, drained);
            process.end_batch(now, drained);
            return DrainEnd::Idle(process.service_due());
        }

        process.node_mut().set_time_of_day(now, uptime, time_of_day);
        loop {
            let output = process.poll_output(now, self.volume.stored(), drained);
            if let Some(checkers) = &mut self.role_checkers {
                drained.record_verdict(checkers.check_output(now, process.node(), &output));
            }
            if !matches!(output, Output::Timeout(..))
                && let Some(outputs_left) = &mut self.crash_after
            {
                if *outputs_left == 0 {
                    return DrainEnd::Crashed;
                }
                *outputs_left -= 1;
            }

            match output {
                Output::Apply(work) => {
                    let delay = match work {
                        Work::Install(_) => self
                            .volume
                            .snapshot_store()
                            .take_delay(StorageStep::Install),
                        _ => Duration::ZERO,
                    };
                    if process.enqueue(now, work, self.settings.service_time, delay) {
                        process.apply(now, self.volume.snapshot_store(), checkers, drained);
                    }
                }
                Output::SnapshotStore(work) => {
                    checkers.on_snapshot_work(&work);
                    let duration = self.volume.snapshot_store().push(Job::Work(work));
                    drained.snapshot_job_duration = drained.snapshot_job_duration.or(duration);
                }
                Output::Persist(batch) => {
                    let duration = self.volume.submit(batch);
                    drained.sync_duration = drained.sync_duration.or(duration);
                }
                Output::Members(members) => {
                    self.epoch = members.epoch;
                    self.peer_addresses = members
                        .members
                        .values()
                        .map(|member| member.addresses.peers)
                        .filter(|address| octets(*address)[3] != self.id as u8)
                        .collect();
                }
                Output::Admin(request) => {
                    if process.node_mut().serve_admin(now, &request).is_some() {
                        let status = process.node().status(now).encode_to_vec();
                        process.node_mut().answer_admin(&request, &status);
                    }
                    if let Some(checkers) = &mut self.role_checkers {
                        drained.record_verdict(checkers.check_command(
                            now,
                            process.node(),
                            &request,
                        ));
                    }
                }
                Output::LocalReadFailed { .. } => {}
                Output::Stop(reason) => return DrainEnd::Stopped(reason),
                Output::Timeout(..) if process.service_due() <= now => {
                    process.run_due_work(now, self.volume.snapshot_store(), checkers, drained);
                }
                Output::Timeout(..)
                    if self.settings.service_delay.is_zero() && process.is_report_due() =>
                {
                    process.end_batch(now, drained);
                    process.report_applied(now);
                }
                Output::Timeout(deadline, _) => {
                    process.end_batch(now, drained);
                    if self.settings.service_delay.is_zero() {
                        process.defer_report(now);
                    }
                    return DrainEnd::Idle(deadline.min(process.service_due()));
                }
                output @ (Output::Peers { .. } | Output::Client { .. }) => {
                    // Check an Arm right away, because the leader may start a membership change
                    // before its outputs are drained.
                    if let Output::Peers {
                        to: to @ Destination::Aggregator { .. },
                        packet,
                    } = &output
                        && internal_kind(packet) == "arm"
                        && let Some((envelope, arm)) = message(packet)
                    {
                        drained.record_verdict(checkers.check_sent(
                            process.node(),
                            *to,
                            &envelope,
                            &arm,
                        ));
                    }
                    drained.sends.push(output);
                }
            }
        }
    }

    /// Runs all checks on the node's current state.
    ///
    /// `is_settled` means that the node has no more outputs.
    pub(super) fn check_state(
        &mut self,
        is_settled: bool,
        checkers: &mut Checkers,
    ) -> checkers::Result {
        if !checkers.is_enabled() {
            return Ok(());
        }
        let Some(process) = &mut self.process else {
            return Ok(());
        };

        process.check()?;
        self.volume.check_restored(process.node(), checkers)?;
        checkers.check_step(process.node())?;
        if is_settled {
            checkers.check_idle(process.node())?;
        }
        self.volume
            .check_persisted(process.node(), process.node().consensus().persisted())
    }

    /// Checks outgoing packets, including that they promise only what is on disk.
    fn check_packets(
        &self,
        sends: &[Output],
        replies: &[(Address, Bytes)],
        checkers: &mut Checkers,
    ) -> checkers::Result {
        let Some(node) = self.node() else {
            return Ok(());
        };

        for output in sends {
            let Output::Peers { to, packet } = output else {
                continue;
            };
            let kind = internal_kind(packet);
            if !Checkers::should_inspect(kind) || kind == "arm" {
                continue;
            }

            let parsed = message(packet);
            // Other messages may be fragmented, but a malformed ack would pass for packet loss.
            assert!(
                parsed.is_some() || kind != "append_ack",
                "n{} sends a malformed acknowledgement",
                self.id
            );
            if let Some((envelope, message)) = parsed {
                checkers.check_sent(node, *to, &envelope, &message)?;
                self.volume.check_promise(node, *to, &envelope, &message)?;
            }
        }

        for (_, packet) in replies {
            checkers.check_reply(NodeId(self.id), packet)?;
        }
        Ok(())
    }

    /// Returns an event if the role or term changed since the last call.
    pub(super) fn take_role_change(&mut self) -> Option<EventKind> {
        let node = self.process.as_ref()?.node();
        let role = node.consensus().role();
        let term = node.consensus().term();
        if self.last_recorded_role == Some((role, term)) {
            return None;
        }

        self.last_recorded_role = Some((role, term));
        Some(EventKind::Role {
            id: self.id,
            role,
            term,
            commit: node.consensus().commit(),
            applied: node.applied(),
        })
    }

    pub(super) fn describe_progress(&self) -> String {
        let Some(node) = self.node() else {
            return String::new();
        };

        let consensus = node.consensus();
        let term = consensus.term();
        let log = consensus.log();
        let first = log.first();
        let last = log.last();
        let commit = consensus.commit();
        format!(
            "term {term}, log {first} to {last}, commit {commit}, applied {}",
            node.applied()
        )
    }
}

/// Returns `None` if the service has no partitions, or the random number of workers is 0.
fn new_twin(
    stream_number: u64,
    config: &ApplierConfig,
    world: &WorldConfig,
    program: &Program,
) -> Option<Twin> {
    let mut rng = stream(world.seed, "workers", stream_number);
    let workers = *[0, 0, 0, 0, 1, 2, 6, 62].choose(&mut rng)?;
    if !world.workers || workers == 0 {
        return None;
    }

    let mut service = program.make(0);
    service.partitions()?;
    let config = ApplierConfig {
        workers,
        ..config.clone()
    };
    Some(Twin::new(service, config, rng))
}

fn new_restored(
    stream_number: u64,
    config: &ApplierConfig,
    world: &WorldConfig,
    program: &Program,
) -> Option<Restored> {
    if !world.restores {
        return None;
    }
    let rng = stream(world.seed, "restored", stream_number);
    Some(Restored::new(program.make(0), config.clone(), rng))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registers::Registers;

    fn start(host: &mut Host, world: &WorldConfig) -> StartConditions {
        let startup = Startup {
            identity: world.initial_identity(1),
            is_stored: true,
            stale_store: None,
        };
        host.start(
            Instant::ZERO,
            startup,
            KeyEpochs::ALL,
            world,
            &[Program::new(Registers::default)],
        )
    }

    #[test]
    fn a_node_without_a_disk_is_gone_with_its_process() {
        let world = WorldConfig::new(0, 3);
        let mut host = Host::new(1, &world);
        assert!(!start(&mut host, &world).has_kept_state && !host.has_lost_state());
        assert!(host.end_process(None).is_some() && host.has_lost_state());
        start(&mut host, &world);
        assert!(host.has_lost_state());
    }

    #[test]
    fn a_durable_node_remembers_unless_its_data_was_replaced() {
        let mut world = WorldConfig::new(0, 3);
        world.node.durable = true;
        let mut host = Host::new(1, &world);
        start(&mut host, &world);

        host.end_process(None);
        host.roll_back(host.volume().copy());
        assert!(!start(&mut host, &world).has_kept_state);

        host.end_process(None);
        assert!(start(&mut host, &world).has_kept_state && !host.has_lost_state());
        assert!(
            !host.end_storage_work(StorageCompletion::Synced, 2, &mut EventQueue::default()),
            "the sync of an earlier process"
        );
    }
}
