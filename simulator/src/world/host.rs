//! Hosts of nodes: processes that are started, killed and paused.

use std::time::Duration;

use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::consensus::Role;
use hovercraft_core::node::StopReason;
use hovercraft_core::session::SessionLimits;

use hovercraft_core::settings::Settings;
use hovercraft_core::storage::{Storage, Stored};
use hovercraft_core::{ClusterId, MemberId, Membership, Node, NodeConfig, NodeId, Term};
use r2p2::Address;
use rand::Rng;

use super::alarm::Alarm;
use super::archive::Archive;
use super::clock::Clock;
use super::delays::ServiceDelay;
use super::disk::{Disk, DiskConfig};
use super::event::progress;
use super::network::Datagram;
use super::{EventKind, ScheduledEvent, World, tally};
use crate::event::DiskFault;
use crate::flight::Party;
use crate::network::Sockets;
use crate::streams::{scramble, stream};
use crate::workers::Twin;

pub(super) struct Host {
    pub(super) id: NodeId,
    /// Identity that ran here last, and the membership with which it was first started.
    pub(super) member: Option<(MemberId, Membership)>,
    /// Whether the state of that identity is lost.
    pub(super) is_gone: bool,
    /// The cluster that the node was told when it was admitted.
    pub(super) cluster: ClusterId,
    pub(super) running: Option<Running>,
    pub(super) is_paused: bool,
    /// Whether the node still reads datagrams that have waited during its last pause.
    pub(super) was_paused: bool,
    /// Datagrams that have arrived and were not read yet.
    pub(super) sockets: Sockets<Datagram>,
    /// Whether the node is processing a datagram.
    pub(super) reads: bool,
    /// Number of the process, so that a new process does not continue what an old one began to
    /// read.
    pub(super) reads_generation: u64,
    /// Processing time for each datagram, if it differs from that of the network's configuration.
    pub(super) processing: Option<Duration>,
    pub(super) service: ServiceDelay,
    /// Next wake-up of the process.
    pub(super) alarm: Alarm,
    /// Clock of the current process.
    pub(super) clock: Clock,
    /// Error of the host's time of day, in nanoseconds.
    pub(super) time_of_day_error: i64,
    pub(super) stopped: Option<StopReason>,
    /// The disk, if the node is durable.
    pub(super) disk: Option<Disk>,
    /// Snapshots of the node.
    pub(super) archive: Archive,
    /// Whether the data was replaced by a copy since the last process.
    pub(super) is_put_back: bool,
    /// Whether a sync ended while the process was paused.
    pub(super) synced_while_paused: bool,
    /// Whether an archive job ended while the process was paused.
    pub(super) archived_while_paused: bool,
    /// Process exits of which the node was notified while it was paused.
    pub(super) exits_while_paused: Vec<(MemberId, u64)>,
    /// Boot id of the current process.
    pub(super) boot_id: u64,
    /// Number of processes started here so far.
    pub(super) process: u64,
    /// Number of further outputs after which the node crashes, if it is to crash.
    pub(super) crash_after: Option<u32>,
    /// Service version of the program on this host, from its next start on.
    pub(super) service_version: u32,
    /// Limits of sessions in the configuration of this host, if they differ from the others.
    pub(super) sessions: Option<SessionLimits>,
    /// How often the host has got another address.
    pub(super) moves: u8,
    /// Number of datagrams that processes here have sent and received.
    pub(super) packets: Packets,
    /// Last recorded role and term.
    pub(super) role: Option<(Role, Term)>,
    /// Peer addresses of the other members that the process knows. It sends one copy to each if the
    /// network does not copy datagrams.
    pub(super) others: Vec<Address>,
    /// Epoch of the latest membership in the node's log, committed or not. It stays known while the
    /// node does not run.
    pub(super) epoch: u64,
}

/// Datagram counts of a node. A multicast datagram counts once for the sender, and once for each
/// receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Packets {
    /// Datagrams sent to clients and to nodes.
    pub sent: u64,
    /// Datagrams received.
    pub received: u64,
}

pub(super) struct Running {
    pub(super) node: Node,
    pub(super) applier: Applier,
    pub(super) twin: Option<Twin>,
}

impl Running {
    /// Tells the node how far the applier has come.
    pub(super) fn report_applied(&mut self, now: r2p2::Instant) {
        self.node.handle_agenda(self.applier.agenda());
        self.node.handle_applied(now, self.applier.applied());
    }
}

impl Host {
    /// Creates a host on which nothing runs.
    pub(super) fn new(id: u16, disk: Option<Disk>, archive: Archive, service_version: u32) -> Self {
        Self {
            id: NodeId(id),
            member: None,
            is_gone: false,
            cluster: ClusterId::UNKNOWN,
            running: None,
            is_paused: false,
            was_paused: false,
            sockets: Sockets::default(),
            reads: false,
            reads_generation: 0,
            processing: None,
            service: ServiceDelay::default(),
            alarm: Alarm::default(),
            clock: Clock::default(),
            time_of_day_error: 0,
            stopped: None,
            disk,
            archive,
            is_put_back: false,
            archived_while_paused: false,
            synced_while_paused: false,
            exits_while_paused: Vec::new(),
            boot_id: 0,
            process: 0,
            crash_after: None,
            service_version,
            sessions: None,
            moves: 0,
            packets: Packets::default(),
            role: None,
            others: Vec::new(),
            epoch: 0,
        }
    }
}

impl World {
    /// Kills a node. Its memory is lost, and so is any part of the data that its disk has not
    /// synced.
    pub fn kill(&mut self, id: u16) {
        if self.host(id).running.is_some() && self.host(id).stopped.is_none() {
            self.faults.kills += 1;
            let progress = self.progress(id);
            self.record_event_with(EventKind::Killed(id), || progress);
        }
        self.forget(id);
    }

    pub(super) fn forget(&mut self, id: u16) {
        if self.host(id).running.is_some() {
            self.begin_failover(id);
            self.process_ended(id);
        }
        let host = &mut self.hosts[usize::from(id - 1)];
        if let Some(running) = host.running.take() {
            tally::add(&mut self.ended_totals, &running.node, &running.applier, running.twin.as_ref());
            host.is_gone |= host.disk.is_none();
        }
        host.is_paused = false;
        host.was_paused = false;
        host.sockets.clear();
        host.reads = false;
        host.reads_generation += 1;
        host.alarm.clear();
        host.crash_after = None;
        host.synced_while_paused = false;
        host.archived_while_paused = false;
        host.exits_while_paused.clear();
        host.archive.crash(host.disk.is_some());
        if let Some(disk) = &mut host.disk {
            disk.crash();
        }
    }

    /// Installs another program version on a host, which takes effect at the next start.
    ///
    /// A world has only one program, so `version` is at most [`StateMachine::VERSION`]. A node with
    /// an older version behaves as the core does for such a program.
    pub fn set_service_version(&mut self, id: u16, version: u32) {
        self.host_mut(id).service_version = version;
    }

    /// Changes the limits of sessions in the configuration of one node, which it reads at its next
    /// start.
    pub fn set_session_limits(&mut self, id: u16, limits: SessionLimits) {
        self.host_mut(id).sessions = Some(limits);
    }

    /// Lets the state of a node differ from that of the others without a violation. This is for
    /// scenarios in which the replicas have to find the difference themselves.
    pub fn excuse_state(&mut self, id: u16) {
        let group = self.group_of(id);
        self.checkers[group].excuse_state(NodeId(id));
    }

    /// Asks a node to stop; see [`hovercraft_core::Node::resign`].
    pub fn resign(&mut self, id: u16) -> bool {
        let now = self.local_now(Party::Node(id));
        let resigns = self.host_mut(id).running.as_mut().is_some_and(|running| running.node.resign(now));
        self.drive_node(id);
        resigns
    }

    /// Makes a node take a snapshot; see [`hovercraft_core::Node::take_snapshot`].
    pub fn take_snapshot(&mut self, id: u16) -> bool {
        let takes = self.host_mut(id).running.as_mut().is_some_and(|running| running.node.take_snapshot());
        self.drive_node(id);
        takes
    }

    /// Kills a node in the middle of its work: after `outputs` further outputs of its core. A real
    /// process can die between any two outputs.
    pub fn crash_after(&mut self, id: u16, outputs: u32) {
        if self.host(id).running.is_some() {
            self.host_mut(id).crash_after = Some(outputs);
        }
    }

    /// Cancels [`World::crash_after`] if the node has not crashed yet.
    pub fn spare(&mut self, id: u16) {
        self.host_mut(id).crash_after = None;
    }

    /// Sets a fault of a node's disk, or repairs the disk. The disk keeps its data.
    pub fn set_disk_fault(&mut self, id: u16, fault: Option<DiskFault>) {
        let Some(disk) = &mut self.host_mut(id).disk else { return };
        if disk.set_fault(fault) == fault {
            return;
        }
        self.faults.disks += u64::from(fault.is_some());
        self.record_event(EventKind::Disk(id, fault));
    }

    /// Sets whether a node's archive has no room for new snapshots.
    pub fn set_archive_full(&mut self, id: u16, is_full: bool) {
        self.host_mut(id).archive.set_full(is_full);
    }

    /// Changes the speed of all disks, including later ones.
    pub fn set_disks(&mut self, config: DiskConfig) {
        self.config.disk = config;
        self.hosts.iter_mut().for_each(|host| host.archive.set_config(config));
        for disk in self.hosts.iter_mut().filter_map(|host| host.disk.as_mut()) {
            disk.set_config(config);
        }
    }

    /// Changes the speed of one node's disk, if it has one.
    pub fn set_disk(&mut self, id: u16, config: DiskConfig) {
        let host = self.host_mut(id);
        host.archive.set_config(config);
        if let Some(disk) = &mut host.disk {
            disk.set_config(config);
        }
    }

    /// Replaces the disk of a node that does not run with an empty one.
    pub fn replace_disk(&mut self, id: u16) {
        assert!(self.host(id).running.is_none(), "the disk of n{id} can be replaced only while the node does not run");
        let disk = self.new_disk(id);
        let archive = Archive::new(self.config.disk, id.into());
        let host = self.host_mut(id);
        (host.disk, host.archive) = (disk, archive);
        host.is_gone = true;
        if let Some((me, _)) = &host.member {
            let me = *me;
            self.checkers[0].started(me, false);
        }
    }

    /// Returns an empty disk for a node, if nodes have disks.
    pub(super) fn new_disk(&self, id: u16) -> Option<Disk> {
        let process = self.hosts.get(usize::from(id - 1)).map_or(0, |host| host.process);
        let boot_id = stream(self.config.seed, "disk", u64::from(id) << 32 | process).random();
        self.config.node.durable.then(|| Disk::new(self.config.disk, boot_id))
    }

    /// Handles the end of a sync, unless the process that requested it has ended.
    pub(super) fn synced(&mut self, id: u16, process: u64) {
        let now = self.now;
        let host = self.host_mut(id);
        let (Some(running), Some(disk)) = (&mut host.running, &mut host.disk) else { return };
        if host.process != process {
            return;
        }
        if host.is_paused {
            host.synced_while_paused = true;
            return;
        }
        match disk.end_sync() {
            Ok((number, next)) => {
                running.node.handle_persisted(host.clock.local(now), number);
                if let Some(wait) = next {
                    self.schedule(now + wait, ScheduledEvent::Synced { id, process });
                }
            }
            Err(error) => running.node.handle_storage_error(error),
        }
        self.drive_node(id);
    }

    /// Handles the end of an archive job, unless the process that requested it has ended.
    pub(super) fn archived(&mut self, id: u16, process: u64) {
        let now = self.now;
        let host = self.host_mut(id);
        let Some(running) = &mut host.running else { return };
        if host.process != process {
            return;
        }
        if host.is_paused {
            host.archived_while_paused = true;
            return;
        }
        let fault = host.disk.as_ref().and_then(Disk::fault);
        match host.archive.end(fault) {
            Ok((event, next)) => {
                if let Some(event) = event {
                    running.node.handle_archive(host.clock.local(now), event);
                }
                if let Some(wait) = next {
                    self.schedule(now + wait, ScheduledEvent::Archived { id, process });
                }
            }
            Err(error) => running.node.handle_storage_error(error),
        }
        self.drive_node(id);
    }

    /// Starts a new process for a node that does not run, under the same identity. With a disk it
    /// continues from its data. Without a disk it has forgotten its promises; only a careless
    /// operator does that.
    ///
    /// # Panics
    /// If no node has ever run on this host.
    pub fn start(&mut self, id: u16) {
        let (me, first) = self.host(id).member.clone().unwrap_or_else(|| panic!("n{id} has never been started"));
        self.start_as(me, first);
    }

    /// Starts a process on a host where none runs. `first` is the membership with which this
    /// identity was first started.
    pub(super) fn start_as(&mut self, me: MemberId, first: Membership) {
        let id = me.node().0;
        let mut rng = stream(self.config.seed, "node", u64::from(id) << 32 | self.host(id).process);
        let (seed, drawn) = (rng.random(), rng.random());
        let disk = self.host_mut(id).disk.as_mut();
        let (boot_id, mut stored) = disk.map_or((drawn, Stored::default()), |disk| {
            (disk.boot_id, disk.load().expect("the synced data of a simulated disk can be read"))
        });
        if self.host(id).disk.is_some() {
            let archive = &mut self.host_mut(id).archive;
            stored.snapshot = archive.newest().expect("a simulated archive can be read");
        }
        self.faults.restarts += u64::from(stored != Stored::default());
        let service_version = self.host(id).service_version;
        let mut settings = self.config.node.settings.clone();
        settings.sessions = self.host(id).sessions.unwrap_or(settings.sessions);
        let config = NodeConfig {
            settings: Settings { cluster: self.host(id).cluster, ..settings.clone() },
            me,
            boot_id,
            membership: first.clone(),
            addresses: Some(self.addresses_of(id)),
            seed,
            service_version,
            feedback_epoch: drawn,
            cluster_seed: scramble(drawn),
            ..self.config.node.clone()
        };
        let mut clock_rng = stream(self.config.seed, "clock", u64::from(id) << 32 | self.host(id).process);
        let clock = Clock::start(self.now, self.config.clocks, &mut clock_rng);
        let node =
            Node::restart(clock.local(self.now), config, self.classify, stored).expect("synced data is complete");
        let applier_config = ApplierConfig {
            settings,
            forwarders: self.config.node.forwarders.clone(),
            feedback_epoch: !drawn,
            ..ApplierConfig::new(NodeId(id))
        };
        let twin = self.new_twin(&applier_config);
        let applier = Applier::new((self.make_service)(id), applier_config);
        let remembers = self.host(id).disk.is_some() && !std::mem::take(&mut self.host_mut(id).is_put_back);
        let group = self.group_of(id);
        if self.config.router.is_some() {
            // A restarted worker is a new service without state.
            self.checkers[group] = self.new_checkers();
        }
        self.checkers[group].started(me, remembers);
        let host = self.host_mut(id);
        host.is_gone &= host.member.as_ref().is_some_and(|(last, _)| *last == me);
        host.member = Some((me, first));
        host.running = Some(Running { node, applier, twin });
        host.clock = clock;
        host.boot_id = boot_id;
        host.stopped = None;
        host.process += 1;
        host.role = None;
        self.record_event(EventKind::Started(id));
        self.drive_node(id);
    }

    /// Pauses a node. Datagrams wait in its sockets.
    pub fn pause(&mut self, id: u16) {
        let host = self.host_mut(id);
        if host.running.is_some() && !host.is_paused {
            host.is_paused = true;
            self.faults.pauses += 1;
            let progress = self.progress(id);
            self.record_event_with(EventKind::Paused(id), || progress);
        }
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, id: u16) {
        if !std::mem::take(&mut self.host_mut(id).is_paused) {
            return;
        }
        let host = self.host_mut(id);
        host.was_paused = !host.sockets.is_empty();
        self.record_event(EventKind::Resumed(id));
        if std::mem::take(&mut self.host_mut(id).synced_while_paused) {
            self.synced(id, self.host(id).process);
        }
        if std::mem::take(&mut self.host_mut(id).archived_while_paused) {
            self.archived(id, self.host(id).process);
        }
        self.read_on(id);
        for (member, boot_id) in std::mem::take(&mut self.host_mut(id).exits_while_paused) {
            self.notify_exit(id, member, boot_id);
        }
        self.wake_node(id);
    }

    /// Describes a node's progress, if the run is recorded.
    fn progress(&self, id: u16) -> String {
        let wanted = self.recording.is_some();
        self.node(id).filter(|_| wanted).map(progress).unwrap_or_default()
    }

    /// Returns the number of datagrams that the node on this host has sent and received so far.
    pub fn packets(&self, id: u16) -> Packets {
        self.host(id).packets
    }

    pub(super) fn host(&self, id: u16) -> &Host {
        &self.hosts[usize::from(id - 1)]
    }

    pub(super) fn host_mut(&mut self, id: u16) -> &mut Host {
        &mut self.hosts[usize::from(id - 1)]
    }
}
