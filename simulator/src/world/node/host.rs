//! The host of a node, on which one process after another runs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::start::{Found, StartConfig, Startup, Write};
use hovercraft_core::applier::{Applier, ApplierConfig, LocalReply, Work};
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
use r2p2::{Address, Instant};
use r2p2_seal::WallTime;
use rand::Rng;
use rand::seq::IndexedRandom;

use super::backlog::Backlog;
use super::process::{Drained, End, Process};
use super::starter::{Launch, Starter};
use super::traces::Traces;
use crate::addresses::{addresses, after_moves, first_membership, member, octets};
use crate::checkers::local_reads::LocalReads;
use crate::checkers::process::ProcessCheckers;
use crate::checkers::restored::Restored;
use crate::checkers::{self, Checkers};
use crate::event::EventKind;
use crate::flight::{internal, message};
use crate::streams::{scramble, stream};
use crate::twin::Twin;
use crate::world::config::WorldConfig;
use crate::world::datagram::Datagram;
use crate::world::program::Program;
use crate::world::storage::drive::DataCopy;
use crate::world::storage::snapshot_store::{Job, Step};
use crate::world::storage::volume::Volume;
use crate::world::time::clock::{Clock, true_time_of_day, wall_time};
use crate::world::time::event_queue::{EventQueue, Notice, ScheduledEvent};
use crate::world::time::timer::Timer;

/// Datagram counts of a node. A multicast datagram counts once for the sender, and once for each
/// receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Packets {
    /// Datagrams sent to clients and to nodes.
    pub sent: u64,
    /// Datagrams received.
    pub received: u64,
}

/// The state with which a process has started.
pub(super) struct Started {
    /// Whether the process has found data on its disk.
    pub(super) has_data: bool,
    /// Whether the process still has the term, vote and entries that the previous one persisted,
    /// because its disk is unchanged.
    pub(super) remembers: bool,
    /// Whether the process runs a different program (build of the service) than the previous one on
    /// this host.
    pub(super) has_other_program: bool,
}

/// A machine for one node, with its clock, its sockets and its storage.
///
/// The public methods read the machine and change its settings. None of them makes the node act.
pub struct Host {
    id: u16,
    process: Option<Process>,
    /// The node's process during its startup, until it has decided under which member identity it
    /// runs.
    starter: Option<Starter>,
    /// Number of startup attempts on this host so far, including failed ones.
    launches: u64,
    /// Number of processes started here so far, which is the number of the current one.
    starts: u64,
    /// Index, among the world's programs (builds of the service), of the one that the current or
    /// last process runs.
    program: usize,
    /// Boot id of the current process.
    boot_id: u64,
    /// Member id of the node that ran here last, and the membership with which that member was
    /// first started.
    identity: Option<(MemberId, Membership)>,
    /// Whether the member that ran here last has lost its state, because it had no disk or its disk
    /// was replaced.
    is_gone: bool,
    /// Whether the node is an independent worker behind a router.
    is_worker: bool,
    traces: Traces,
    stopped: Option<StopReason>,
    backlog: Backlog,
    timer: Timer,
    volume: Volume,
    /// Whether the data on the disk was replaced by an earlier copy since the last process started.
    is_put_back: bool,
    /// Time that has passed in [leaps](crate::world::ClocksMut::leap), on top of the world's time.
    leaped: Duration,
    settings: HostSettings,
    /// Number of further outputs after which the node crashes, if it is to crash.
    crash_after: Option<u32>,
    /// Whether an event is scheduled that tells the node, after `service_delay`, how far its
    /// service has executed the log.
    is_report_pending: bool,
    /// Number of times that the host has changed its address.
    moves: u8,
    packets: Packets,
    /// Role and term that were last recorded as an event for the current process, to detect
    /// changes.
    role: Option<(Role, Term)>,
    /// Peer addresses of the other members that the process knows.
    others: Vec<Address>,
    /// Epoch of the latest membership in the node's log.
    epoch: u64,
    /// The newest state that a local read of an earlier process has seen.
    read_locally: Position,
}

/// The settings in which a host may differ from the others. They outlast its processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostSettings {
    /// Number of the program that the next process runs, from 0; see
    /// [`World::with_programs`](crate::World::with_programs).
    pub program: usize,
    /// Build id of the program, which the node reads at its next start. With 0, the build id is the
    /// program's index plus 1.
    pub build: u64,
    /// Log index at which the operator accepts that the service's replies have changed. The node
    /// reads it at its next start.
    pub accept_changed_replies: Option<LogIndex>,
    /// Whether a panic of the service halts the execution of entries in the next process, until an
    /// operator skips the entry. Otherwise the panic ends the run.
    pub may_halt: bool,
    /// Limits of sessions, which the node reads at its next start. With `None`, the world's
    /// configuration applies.
    pub sessions: Option<SessionLimits>,
    /// Processing time for each datagram. With `None`, the value in the [network's
    /// configuration](crate::NetworkConfig::processing) applies.
    pub processing: Option<Duration>,
    /// Further processor time for each datagram that the node receives or sends in a
    /// [batch](WorldConfig::read_at_once). The node does nothing else until the end of its next
    /// batch.
    pub datagram_time: Duration,
    /// Time that the service needs for each request, on a thread of its own. Later work waits.
    pub service_time: Duration,
    /// Time after which the node learns that its service has executed an entry, as with a service
    /// on another thread.
    pub service_delay: Duration,
    /// Offset of the host's wall clock from the true time of day, in nanoseconds.
    pub time_of_day_error: i64,
}

impl Host {
    /// Creates a host on which nothing runs.
    pub(super) fn new(id: u16, world: &WorldConfig) -> Self {
        Self {
            id,
            process: None,
            starter: None,
            launches: 0,
            starts: 0,
            program: 0,
            boot_id: 0,
            identity: None,
            is_gone: false,
            is_worker: world.router.is_some(),
            traces: Traces::default(),
            stopped: None,
            backlog: Backlog::default(),
            timer: Timer::default(),
            volume: Volume::new(world, id, 0, world.seed ^ u64::from(id)),
            is_put_back: false,
            leaped: Duration::ZERO,
            settings: HostSettings {
                may_halt: world.may_halt,
                ..HostSettings::default()
            },
            crash_after: None,
            is_report_pending: false,
            moves: 0,
            packets: Packets::default(),
            role: None,
            others: Vec::new(),
            epoch: 0,
            read_locally: Position::default(),
        }
    }

    /// Returns the id of the host, which is that of its node.
    pub fn id(&self) -> u16 {
        self.id
    }

    /// Returns the node's core, if the node runs.
    pub fn node(&self) -> Option<&Node> {
        self.process.as_ref().map(Process::node)
    }

    /// Returns why the node stopped by itself, if it did.
    pub fn stopped(&self) -> Option<&StopReason> {
        self.stopped.as_ref()
    }

    /// Returns the number of the program that runs here, or ran here last.
    pub fn program(&self) -> usize {
        self.program
    }

    /// Returns whether the node is paused.
    pub fn is_paused(&self) -> bool {
        self.backlog.is_paused()
    }

    /// Returns whether a process on this host has yet to decide under which identity it runs.
    pub fn is_starting(&self) -> bool {
        self.starter.is_some()
    }

    /// Returns whether the node on this host has lost its term, vote and log, so that it must
    /// rejoin under a new identity (another incarnation). Always false behind a router.
    pub fn is_gone(&self) -> bool {
        // A router's workers make no promises.
        self.is_gone && !self.is_worker
    }

    /// Returns the identity of the node that runs here, or ran here last.
    pub fn member(&self) -> Option<MemberId> {
        self.identity.as_ref().map(|(me, _)| *me)
    }

    /// Returns the member identity of the running node. If no node runs, returns the identity
    /// stored on the disk, which the next start will find.
    pub fn stored_identity(&self) -> Option<&Identity> {
        self.traces.identity()
    }

    /// Returns whether the node was first started as the only voter of its group. If it restarts
    /// with that membership, it elects itself without asking other nodes.
    pub fn began_alone(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|(me, first)| first.voters().eq([*me]))
    }

    /// Returns whether the node that runs here, or ran here last, is an initial member.
    pub fn is_initial(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|(_, first)| first.epoch == 1)
    }

    /// Returns the epoch of the latest membership in the node's log. The membership may be
    /// uncommitted, and the node need not run.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the present addresses of the node.
    pub fn addresses(&self) -> Addresses {
        let Addresses {
            peers,
            requests,
            group_requests,
        } = addresses(self.id);
        let now = |address| after_moves(address, self.moves);
        Addresses {
            peers: now(peers),
            requests: now(requests),
            group_requests: group_requests.map(now),
        }
    }

    /// Returns the number of datagrams that all processes here have sent and received so far.
    pub fn packets(&self) -> Packets {
        self.packets
    }

    /// Returns the host's time of day at the moment `now` of the world. Jumps and stalls of the
    /// monotonic clock do not change it.
    pub fn time_of_day(&self, now: Instant) -> UnixTime {
        UnixTime::from_nanos(
            true_time_of_day(now + self.leaped)
                .as_nanos()
                .saturating_add_signed(self.settings.time_of_day_error),
        )
    }

    /// Advances the time of day and the uptime.
    pub(crate) fn leap(&mut self, by: Duration) {
        self.leaped += by;
    }

    /// Returns the disk and the snapshot store.
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Returns the disk and the snapshot store, to change their behaviour.
    pub fn volume_mut(&mut self) -> &mut Volume {
        &mut self.volume
    }

    /// Returns the settings, to change them.
    pub fn settings_mut(&mut self) -> &mut HostSettings {
        &mut self.settings
    }

    /// Kills the node in the middle of its work: after `outputs` further outputs of its core. A
    /// real process can die between any two outputs.
    pub fn crash_after(&mut self, outputs: u32) {
        self.crash_after = self.process.is_some().then_some(outputs);
    }

    /// Cancels a pending [`crash_after`](Self::crash_after) and all pending disk faults (traps) of
    /// the volume, if the node has not crashed yet.
    pub fn spare(&mut self) {
        self.crash_after = None;
        self.volume.spare();
    }

    /// Takes the results of the [local reads](crate::world::NodeMut::read_locally) that the running
    /// process has ended.
    pub fn take_local_replies(&mut self) -> Vec<LocalReply> {
        self.process
            .as_mut()
            .map_or_else(Vec::new, |process| process.local_reads().take_replies())
    }

    // Parts and state that only the world uses.

    pub(crate) fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    pub(crate) fn process_mut(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    pub(crate) fn node_mut(&mut self) -> Option<&mut Node> {
        self.process.as_mut().map(Process::node_mut)
    }

    pub(crate) fn starter_mut(&mut self) -> Option<&mut Starter> {
        self.starter.as_mut()
    }

    pub(super) fn take_starter(&mut self) -> Option<Starter> {
        self.starter.take()
    }

    /// Returns whether the next start would find no stored data or marker from an earlier process.
    pub(super) fn is_blank(&self) -> bool {
        self.traces.found(self.volume.broken_data()) == Found::default()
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

    /// Returns the number of processes started here so far, which is the number of the current one.
    pub(super) fn starts(&self) -> u64 {
        self.starts
    }

    /// Returns the boot id of the current or last process.
    pub(super) fn boot_id(&self) -> u64 {
        self.boot_id
    }

    /// Returns the boot id (the random id of a node's storage) for the next node on this host. The
    /// value stays the same until a node runs here.
    pub(crate) fn next_boot_id(&self, world: &WorldConfig) -> u64 {
        stream(
            world.seed,
            "next boot id",
            u64::from(self.id) << 32 | self.starts,
        )
        .random_range(1..=u64::MAX)
    }

    /// Returns the [time of day](Self::time_of_day) in the unit of packet protectors.
    pub(super) fn date(&self, now: Instant) -> WallTime {
        wall_time(self.time_of_day(now))
    }

    /// Returns the peer addresses of the other members that the process knows. If the network has
    /// no multicast, the process sends one copy to each.
    pub(super) fn others(&self) -> &[Address] {
        &self.others
    }

    /// Returns the processing time for each datagram, which is `usual` unless the host has its own.
    pub(super) fn processing(&self, usual: Duration) -> Duration {
        self.settings.processing.unwrap_or(usual)
    }

    /// Returns whether the node processes received datagrams in zero time. `usual` is the
    /// processing time of hosts without a setting of their own.
    pub(super) fn reads_at_once(&self, usual: Duration) -> bool {
        self.processing(usual).is_zero() && self.settings.datagram_time.is_zero()
    }

    /// Returns whether the processor is occupied with datagrams that cost it time.
    fn is_busy(&self) -> bool {
        self.backlog.is_reading() && !self.settings.datagram_time.is_zero()
    }

    /// Keeps the processor busy for `datagram_time` for each datagram sent or received since the
    /// packet counts were `before`.
    pub(super) fn charge(&mut self, now: Instant, before: Packets) {
        let count = self.packets.sent + self.packets.received - before.sent - before.received;
        self.backlog
            .occupy(now + self.settings.datagram_time * count as u32);
    }

    /// Gives the host its next address.
    pub(super) fn move_on(&mut self) {
        self.moves = self.moves.wrapping_add(1);
    }

    /// Gives the host its previous address.
    pub(super) fn move_back(&mut self) {
        self.moves = self.moves.saturating_sub(1);
    }

    pub(super) fn count_sent(&mut self) {
        self.packets.sent += 1;
    }

    // The life of processes.

    /// Begins the startup of a node: creates the process that decides its member identity. `hosts`
    /// are the present addresses of all hosts.
    pub(super) fn launch(
        &mut self,
        now: Instant,
        launch: Launch,
        hosts: &[Addresses],
        world: &WorldConfig,
        programs: &[Program],
    ) {
        let mut rng = stream(
            world.seed,
            "start",
            u64::from(self.id) << 32 | self.launches,
        );
        let alone = || Membership::of_voters([(member(self.id), addresses(self.id))]);
        let config = StartConfig {
            group: world.node.group,
            node: NodeId(self.id),
            name: None,
            is_replicated: world.node.mode != Mode::Unreplicated,
            first: if world.router.is_some() {
                alone()
            } else {
                first_membership(world.nodes)
            },
            configured: (1..=world.nodes)
                .map(|id| (NodeId(id), addresses(id)))
                .collect(),
            join: launch.join,
            learner: launch.learner,
            versions: Arc::clone(programs[self.settings.program].versions()),
            boot_id: rng.random_range(1..=u64::MAX),
            status: StatusReport::default(),
        };
        let found = self.traces.found(self.volume.broken_data());
        self.starter = Some(Starter::new(now, launch, config, found, hosts, rng));
        (self.launches, self.stopped) = (self.launches + 1, None);
    }

    /// Applies to the host's storage a write that the node's process makes during its startup.
    pub(crate) fn write(&mut self, write: Write, world: &WorldConfig) {
        if matches!(write, Write::SetAside(_)) {
            self.volume.replace(world, self.starts);
        }
        self.traces.write(write);
    }

    /// Notes that the cluster has refused the configured program at startup. That program then
    /// counts as the last one that ran here.
    pub(super) fn note_refused_program(&mut self) {
        self.program = self.settings.program;
    }

    /// Prepares the host for a node whose admission to the group a test script has arranged:
    /// empties the storage, and stores `identity`.
    pub(crate) fn join(&mut self, identity: Identity, world: &WorldConfig) {
        for write in [
            Write::SetAside(identity.member.incarnation()),
            Write::Store(identity),
            Write::RemoveMark,
        ] {
            self.write(write, world);
        }
    }

    /// Replaces the storage with an empty one.
    ///
    /// # Panics
    /// If the node runs.
    pub(super) fn replace_disk(&mut self, world: &WorldConfig) {
        let id = self.id;
        assert!(
            self.process.is_none(),
            "the disk of n{id} can be replaced only while the node does not run"
        );
        self.volume.replace(world, self.starts);
        self.traces = Traces::default();
        self.is_gone = true;
    }

    /// Replaces the data by a copy.
    ///
    /// # Panics
    /// If the node runs, or has no disk.
    pub(super) fn put_back(&mut self, copy: DataCopy) {
        assert!(
            self.process.is_none(),
            "the data of n{} can be replaced only while the node does not run",
            self.id
        );
        self.volume.put_back(copy);
        self.traces.write(Write::RemoveMark);
        self.is_put_back = true;
    }

    /// Starts the node's process with the member identity that its startup has decided.
    pub(super) fn start(
        &mut self,
        now: Instant,
        startup: Startup,
        world: &WorldConfig,
        programs: &[Program],
    ) -> Started {
        let Startup {
            identity,
            stale_store,
            ..
        } = startup;
        let has_other_program =
            std::mem::replace(&mut self.program, self.settings.program) != self.program;
        let program = &programs[self.program];
        let number = u64::from(self.id) << 32 | self.starts;
        let mut rng = stream(world.seed, "node", number);
        let seed = rng.random();
        let drawn = rng.random();
        let loaded = self.volume.load(&identity);
        let Identity {
            member: me,
            boot_id,
            cluster,
            membership: first,
            ..
        } = identity;
        let remembers = loaded.is_some() && !std::mem::take(&mut self.is_put_back);
        let stored = loaded.unwrap_or_default();
        let started = Started {
            has_data: stored != Stored::default(),
            remembers,
            has_other_program,
        };

        let mut settings = world.node.settings.clone();
        settings.sessions = self.settings.sessions.unwrap_or(settings.sessions);
        settings.service = Arc::new(program.versions().own().with_version(0));
        let service = program.make(self.id);
        let config = NodeConfig {
            allow_over_quota: service.quota_filter(),
            settings: Settings {
                cluster,
                ..settings.clone()
            },
            me,
            boot_id,
            stale_store,
            membership: first.clone(),
            addresses: Some(self.addresses()),
            seed,
            service: Arc::clone(program.versions()),
            build: if self.settings.build == 0 {
                self.program as u64 + 1
            } else {
                self.settings.build
            },
            accept_changed_replies: self.settings.accept_changed_replies,
            feedback_epoch: drawn,
            cluster_seed: scramble(drawn),
            ..world.node.clone()
        };
        let checkers = world.checks.then(|| ProcessCheckers::new(&config, &stored));
        let clock = Clock::start(now, world.clocks, &mut stream(world.seed, "clock", number));
        let node = self
            .volume
            .with_journal(|_, journal| {
                Node::restart(
                    clock.local(now),
                    config,
                    program.classifier(),
                    stored,
                    journal,
                )
            })
            .expect("synced data is complete");
        let config = ApplierConfig {
            settings,
            format: program.versions().own().format(),
            forwarders: world.node.forwarders.clone(),
            feedback_epoch: !drawn,
            rounds_after: world.rounds_after,
            ..ApplierConfig::new(NodeId(self.id))
        };
        let twin = new_twin(number, &config, world, program);
        let restored = || {
            Restored::new(
                program.make(0),
                config.clone(),
                stream(world.seed, "restored", number),
            )
        };
        let copies = (twin, world.restores.then(restored));
        let mut applier = Applier::new(service, config);
        if let Some(store) = self.volume.snapshot_store().store() {
            applier = applier.with_store(Arc::clone(store));
        }
        // Without the earlier log, only the leader knows how far reads have come, and it may be
        // deposed.
        let has_earlier_log = remembers && world.node.mode != Mode::Unreplicated;
        let local_reads = LocalReads::new(if has_earlier_log {
            self.read_locally
        } else {
            Position::default()
        });
        let process = Process::new(
            node,
            applier,
            copies,
            checkers,
            local_reads,
            self.settings.may_halt,
        );
        let process = self.process.insert(process);
        if world.varied_drivers {
            process.draw_habits(&mut stream(world.seed, "driver", number));
        }

        self.is_gone &= self.member() == Some(me);
        self.identity = Some((me, first));
        self.timer.start(clock);
        (self.boot_id, self.stopped, self.role) = (boot_id, None, None);
        self.starts += 1;
        started
    }

    /// Ends the process and returns it. Its input is lost, and data that the disk has not synced
    /// may be lost. `reason` says why the node has stopped, if it has done so by itself.
    pub(super) fn end_process(&mut self, reason: Option<StopReason>) -> Option<Process> {
        self.is_gone |= self.process.is_some() && self.volume.stored().is_none();
        self.starter = None;
        if self.process.is_some() && self.volume.stored().is_none() {
            self.traces = Traces::default();
        }
        self.process
            .iter()
            .for_each(|process| self.traces.follow(process.node()));
        if let Some(process) = &mut self.process {
            self.read_locally = process.local_reads().newest();
        }
        self.stopped = reason.or(self.stopped.take());
        self.backlog.clear();
        self.timer.clear();
        self.crash_after = None;
        self.volume.crash();
        self.process.take()
    }

    // Input of the node.

    /// Hands a datagram that has `arrived` in its socket to the node, if it runs.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        arrived: Instant,
        datagram: &Datagram,
    ) -> checkers::Result {
        let is_own = datagram.from == self.addresses().peers;
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        // A real socket need not deliver the sender's own multicast, so it does not count as
        // received.
        self.packets.received += u64::from(!is_own);
        let local = self.timer.local(now);
        process.receive(local, local - now.since(arrived), datagram)
    }

    /// Completes a disk sync or a snapshot store job that the process number `started` has
    /// requested, and schedules the end of the next one. Returns whether the node was notified,
    /// which it is not if it is paused or that process has ended.
    pub(super) fn end_storage_work(
        &mut self,
        notice: Notice,
        started: u64,
        event_queue: &mut EventQueue,
    ) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        if started != self.starts || self.backlog.defer(notice) {
            return false;
        }
        let now = self.timer.local(event_queue.now());
        let next = match notice {
            Notice::Synced => self.volume.end_sync().map(|(number, next)| {
                process.handle_persisted(now, number);
                next
            }),
            Notice::SnapshotStoreDone => self.volume.end_job().map(|(event, next)| {
                event
                    .into_iter()
                    .for_each(|event| process.node_mut().handle_snapshot_store(now, event));
                next
            }),
        };
        match next {
            Ok(next) => self.schedule_storage_work(notice, next, event_queue),
            Err(error) => process.node_mut().handle_storage_error(error),
        }
        true
    }

    /// Schedules the end of a sync or a snapshot store job that takes the time `wait`, if one has
    /// begun.
    pub(super) fn schedule_storage_work(
        &self,
        notice: Notice,
        wait: Option<Duration>,
        event_queue: &mut EventQueue,
    ) {
        if let Some(wait) = wait {
            event_queue.schedule_after(
                wait,
                ScheduledEvent::Stored {
                    id: self.id,
                    process: self.starts,
                    notice,
                },
            );
        }
    }

    /// Schedules an event that tells the node, after `service_delay`, about the entries that its
    /// service has executed. Does nothing if the node knows them, or if such an event is pending.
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

    /// Tells the node how far its delayed service has executed the log, and returns whether it did.
    /// A paused node gets a later report.
    pub(super) fn report_applied(&mut self, now: Instant) -> bool {
        self.is_report_pending = false;
        let Some(process) = self.process.as_mut().filter(|_| !self.backlog.is_paused()) else {
            return false;
        };
        process.report_applied(self.timer.local(now));
        true
    }

    /// Tells the node how far its service has executed the log, if that report was deferred until
    /// the node's next input.
    pub(super) fn take_left_report(&mut self, now: Instant) {
        self.process
            .iter_mut()
            .for_each(|process| process.take_left_report(self.timer.local(now)));
    }

    /// Tells the node how much space its disk has, if the simulated disk is a small one. `state` is
    /// the length of the longest snapshot or table file on any disk so far.
    pub(super) fn measure_disk(&mut self, now: Instant, state: &mut u64) {
        let room = self
            .volume
            .measure(now, self.process.as_ref().map(Process::node), state);
        self.node_mut()
            .into_iter()
            .zip(room)
            .for_each(|(node, room)| node.handle_disk_space(room));
    }

    // Output of the node.

    /// Takes the node's outputs until it has none left. Carries out those that stay on the host,
    /// collects the packets, and runs the checkers for both.
    pub(super) fn drain(&mut self, now: Instant, checkers: &mut Checkers) -> Drained {
        let mut drained = Drained::new();
        checkers.advance(now);
        drained.end = self.take_outputs(now, checkers, &mut drained);
        drained.sends.sort_by_key(|output| !output.is_urgent());
        if drained.found.is_ok() && checkers.are_on() {
            // A node that crashes or stops in the middle of its work may leave its queues
            // unsettled.
            let is_settled = matches!(drained.end, End::Waits(_)) && !self.is_busy();
            drained.found = self
                .check_state(is_settled, checkers)
                .and_then(|()| self.check_packets(&drained.sends, &drained.replies, checkers));
        }
        drained
    }

    fn take_outputs(
        &mut self,
        now: Instant,
        checkers: &mut Checkers,
        drained: &mut Drained,
    ) -> End {
        let rested = self.volume.rest_if_idle(now);
        let uptime = now.since(Instant::ZERO) + self.leaped;
        let time_of_day = self.time_of_day(now);
        let now = self.timer.local(now);
        let is_busy = self.is_busy();
        let Some(process) = &mut self.process else {
            return End::Waits(Instant::FAR_FUTURE);
        };
        if self.volume.has_crashed() {
            return End::Crashed;
        }
        drained.judge(process.observe(now));
        rested.unwrap_or_else(|error| process.node_mut().handle_storage_error(error));
        // A busy processor acts only at the end of its batch. Otherwise each request that the
        // service finishes would cause an Append at no cost.
        if is_busy {
            process.serve(now, self.volume.snapshot_store(), checkers, drained);
            process.end_batch(now, drained);
            return End::Waits(process.service_due());
        }
        process.node_mut().set_time_of_day(now, uptime, time_of_day);
        loop {
            let output = process.poll_output(now, self.volume.stored(), drained);
            if !matches!(output, Output::Timeout(..))
                && let Some(left) = &mut self.crash_after
            {
                let Some(less) = left.checked_sub(1) else {
                    return End::Crashed;
                };
                *left = less;
            }
            match output {
                Output::Apply(work) => {
                    drained.judge(checkers.gives_work(process.node()));
                    let delay = match work {
                        Work::Install(_) => self.volume.snapshot_store().take_delay(Step::Install),
                        _ => Duration::ZERO,
                    };
                    if let Some(work) =
                        process.enqueue(now, work, self.settings.service_time, delay)
                    {
                        process.apply(now, work, self.volume.snapshot_store(), checkers, drained);
                    }
                }
                Output::SnapshotStore(work) => {
                    checkers.snapshot_stores(&work);
                    drained.snapshot_store = drained
                        .snapshot_store
                        .or(self.volume.snapshot_store().push(Job::Work(work)))
                }
                Output::Persist(batch) => drained.sync = drained.sync.or(self.volume.submit(batch)),
                Output::Members(members) => {
                    self.epoch = members.epoch;
                    let all = members
                        .members
                        .values()
                        .map(|member| member.addresses.peers);
                    self.others = all.filter(|at| octets(*at)[3] != self.id as u8).collect();
                }
                Output::Admin(request) => {
                    if process.node_mut().serve_admin(now, &request).is_some() {
                        let status = process.node().status(now).encode_to_vec();
                        process.node_mut().answer_admin(&request, &status);
                    }
                }
                // The process has recorded the failure.
                Output::LocalReadFailed { .. } => {}
                Output::Stop(reason) => return End::Stopped(reason),
                Output::Timeout(..) if process.service_due() <= now => {
                    process.serve(now, self.volume.snapshot_store(), checkers, drained);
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
                        process.leave_report(now);
                    }
                    return End::Waits(deadline.min(process.service_due()));
                }
                output @ (Output::Peers { .. } | Output::Client { .. }) => {
                    // The leader may begin a membership change before it has no more outputs.
                    if let Output::Peers {
                        to: to @ Destination::Aggregator { .. },
                        packet,
                    } = &output
                        && internal(packet) == "arm"
                        && let Some((envelope, arm)) = message(packet)
                    {
                        drained.judge(checkers.sent(process.node(), *to, &envelope, &arm));
                    }
                    drained.sends.push(output);
                }
            }
        }
    }

    /// Runs the checkers for the state of the node. `is_settled` means that the node has no more
    /// outputs.
    pub(super) fn check_state(
        &mut self,
        is_settled: bool,
        checkers: &mut Checkers,
    ) -> checkers::Result {
        let Some(process) = self.process.as_mut().filter(|_| checkers.are_on()) else {
            return Ok(());
        };
        process.check()?;
        self.volume.check_restored(process.node(), checkers)?;
        checkers.acted(process.node())?;
        if is_settled {
            checkers.settled(process.node())?;
        }
        self.volume
            .check_persisted(process.node(), process.node().consensus().persisted())
    }

    /// Runs the checkers for the packets of the node and for the replies of its applier.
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
            let what = internal(packet);
            if !Checkers::inspects(what) || what == "arm" {
                continue;
            }
            let parsed = message(packet);
            // Other messages may be fragmented. A malformed acknowledgement would pass for packet
            // loss.
            assert!(
                parsed.is_some() || what != "append_ack",
                "n{} sends a malformed acknowledgement",
                self.id
            );
            if let Some((envelope, message)) = parsed {
                checkers.sent(node, *to, &envelope, &message)?;
                self.volume.check_promise(node, *to, &envelope, &message)?;
            }
        }
        replies
            .iter()
            .try_for_each(|(_, packet)| checkers.answered(NodeId(self.id), packet))
    }

    /// Returns an event if the node's role or term has changed since the last call.
    pub(super) fn take_role_change(&mut self) -> Option<EventKind> {
        let node = self.process.as_ref()?.node();
        let role = node.consensus().role();
        let term = node.consensus().term();
        let has_changed = self.role.replace((role, term)) != Some((role, term));
        has_changed.then(|| EventKind::Role {
            id: self.id,
            role,
            term,
            commit: node.consensus().commit(),
            applied: node.applied(),
        })
    }

    /// Describes the progress of the node in a few words, if it runs.
    pub(super) fn progress(&self) -> String {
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

/// Creates a twin for the process `number`: a second applier with a random number of workers, whose
/// results must match the first. Returns `None` if that number is 0, `world.workers` is not set, or
/// the service has no partitions.
fn new_twin(
    number: u64,
    config: &ApplierConfig,
    world: &WorldConfig,
    program: &Program,
) -> Option<Twin> {
    let mut rng = stream(world.seed, "workers", number);
    let workers = *[0, 0, 0, 0, 1, 2, 6, 62]
        .choose(&mut rng)
        .filter(|count| world.workers && **count > 0)?;
    let mut service = program.make(0);
    service.partitions()?;
    Some(Twin::new(
        service,
        ApplierConfig {
            workers,
            ..config.clone()
        },
        rng,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registers::Registers;

    fn start(host: &mut Host, world: &WorldConfig) -> Started {
        let startup = Startup {
            identity: world.first_identity(1),
            is_stored: true,
            stale_store: None,
        };
        host.start(
            Instant::ZERO,
            startup,
            world,
            &[Program::new(Registers::default)],
        )
    }

    #[test]
    fn a_node_without_a_disk_is_gone_with_its_process() {
        let world = WorldConfig::new(0, 3);
        let mut host = Host::new(1, &world);
        assert!(!start(&mut host, &world).remembers && !host.is_gone());
        assert!(host.end_process(None).is_some() && host.is_gone());
        start(&mut host, &world);
        assert!(host.is_gone());
    }

    #[test]
    fn a_durable_node_remembers_unless_its_data_was_replaced() {
        let mut world = WorldConfig::new(0, 3);
        world.node.durable = true;
        let mut host = Host::new(1, &world);
        start(&mut host, &world);
        host.end_process(None);
        host.put_back(host.volume().copy());
        assert!(!start(&mut host, &world).remembers);
        host.end_process(None);
        assert!(start(&mut host, &world).remembers && !host.is_gone());
        assert!(
            !host.end_storage_work(Notice::Synced, 2, &mut EventQueue::default()),
            "the sync of an earlier process"
        );
    }
}
