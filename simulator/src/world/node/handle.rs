use std::time::Duration;

use super::backlog::NodeThread;
use super::driver::{Driver, Next};
use super::hosts::Nodes;
use super::launcher::Launcher;
use super::starter::Launch;
use crate::addresses::{PEER_PORT, START_PORT};
use crate::checkers::memory;
use crate::event::EventKind;
use crate::flight::Party;
use crate::network::{Full, NetworkConfig};
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::path::Fabric;
use crate::world::time::event_queue::{ScheduledEvent, StorageCompletion};
use hovercraft_admin::start::{Socket, Startup, Write};
use hovercraft_core::applier::{LocalQuery, LocalReadId};
use hovercraft_core::node::{CommandError, LocalRead};
use hovercraft_core::storage::Identity;
use hovercraft_core::{MemberId, Node, NodeId, Position};
use r2p2::Instant;
use r2p2::server::Via;

/// Starts, kills, pauses or commands a node. Its outputs are handled before each method returns.
pub struct NodeMut<'a> {
    id: u16,
    nodes: &'a mut Nodes,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> NodeMut<'a> {
    pub(crate) fn new(
        id: u16,
        nodes: &'a mut Nodes,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            id,
            nodes,
            fabric,
            cx,
        }
    }

    /// Starts a stopped node, immediately resuming from its stored data if it has any.
    ///
    /// An initial member without data gets its original identity with a new boot id, so that only
    /// its peers can keep it out. In production, this happens only if a backup is restored twice.
    /// Use [`start_with`](Self::start_with) to wait for admission instead.
    pub fn start(&mut self) {
        let config = &self.cx.config;
        let host = &mut self.nodes[self.id];
        if self.id <= config.nodes && host.is_blank() {
            let identity = Identity {
                boot_id: host.next_boot_id(config),
                ..config.initial_identity(self.id)
            };
            host.apply_startup_write(Write::Store(identity), config);
        }

        self.start_with(Launch {
            is_prompt: true,
            ..Launch::default()
        });
    }

    /// Starts a process on an idle host, going through the real startup to determine its identity.
    /// A failed start is retried with the same options.
    pub fn start_with(&mut self, launch: Launch) {
        if let Some(startup) = self.launcher().launch(launch) {
            self.run(startup);
        }
    }

    /// Starts a process with `--join` on an idle host.
    pub fn join(&mut self) {
        self.start_with(Launch {
            join: true,
            ..Launch::default()
        });
    }

    /// Kills the node and [starts](Self::start) it with the build at index `program`.
    pub fn restart_with(&mut self, program: usize) {
        self.kill();
        self.nodes[self.id].settings_mut().program = program;
        self.start();
    }

    /// Runs the node once startup has determined its identity.
    pub(crate) fn run(&mut self, startup: Startup) {
        let id = self.id;
        let me = startup.identity.member;
        let now = self.cx.now();
        let verdict = self.cx.checkers_of(id).check_startup(&startup);
        self.cx.record_verdict(verdict);

        if !startup.is_stored && startup.identity.membership.epoch > 1 {
            self.cx.observer.faults_mut().admissions += 1;
        }
        if startup.stale_store.is_some() {
            self.cx.tally.count("starts_with_stale_store");
        }

        let key_epochs = self
            .fabric
            .seals()
            .map_or(self.cx.config.node.key_epochs, |seals| {
                seals.client_epochs(id)
            });
        let host = &mut self.nodes[id];
        let started = host.start(now, startup, key_epochs, &self.cx.config, &self.cx.programs);
        if started.has_data {
            self.cx.observer.faults_mut().restarts += 1;
        }
        if started.is_new_build {
            let build = host.program();
            let version = self.cx.programs[build].versions().version();
            self.cx.tally.count("builds_replaced");
            self.cx.record(EventKind::Installed {
                id,
                number: build,
                version,
            });
        }

        if self.cx.config.router.is_some() {
            // A restarted worker is a fresh, stateless service.
            *self.cx.checkers_of(id) = self.cx.new_checkers();
        }
        self.cx.checkers_of(id).on_start(me, started.has_kept_state);
        self.cx.record(EventKind::Started(id));

        // A script may admit a node while a process on its host is still in startup.
        let addresses = if host.is_starting() {
            None
        } else {
            Some(host.addresses())
        };
        self.fabric
            .start_protectors(Party::Node(id), addresses, host.wall_time(now));
        self.nodes.resolve_peers(id);

        if let Some(node) = self.nodes[id].node() {
            self.cx.record_verdict(memory::check_startup_peak(
                node,
                &self.cx.config.node.limits,
            ));
        }
        self.drive();
    }

    /// Kills the node, even during startup. Unsynced data may be lost.
    pub fn kill(&mut self) {
        self.nodes.kill(self.id, self.cx);
    }

    /// Pauses the node, leaving datagrams queued in its sockets.
    pub fn pause(&mut self) {
        let host = &mut self.nodes[self.id];
        if host.node().is_some() && host.backlog().pause() {
            self.cx.observer.faults_mut().pauses += 1;
            self.cx
                .record_with(EventKind::Paused(self.id), || host.describe_progress());
        }
    }

    /// Resumes a paused node.
    pub fn resume(&mut self) {
        let id = self.id;
        if !self.nodes[id].backlog().resume() {
            return;
        }
        self.cx.record(EventKind::Resumed(id));

        self.end_deferred_work();
        self.begin_read();
        for exit in self.nodes[id].backlog().take_exits() {
            self.notify_exit(exit.member, exit.boot_id);
        }
        self.wake();
    }

    /// Makes a thread of this process and its successors hang, or lets it continue.
    pub fn set_hangs(&mut self, thread: NodeThread, hangs: bool) {
        if self.nodes[self.id].backlog().set_hangs(thread, hangs) {
            self.cx.record(EventKind::Start(
                self.id,
                match (thread, hangs) {
                    (NodeThread::Disk, true) => "has a hanging disk",
                    (NodeThread::Snapshots, true) => "has a hanging snapshot thread",
                    (NodeThread::Service, true) => "has a hanging service",
                    (NodeThread::Disk, false) => "has a working disk again",
                    (NodeThread::Snapshots, false) => "has a working snapshot thread again",
                    (NodeThread::Service, false) => "has a working service again",
                },
            ));
            self.end_deferred_work();
            self.wake();
        }
    }

    fn end_deferred_work(&mut self) {
        let id = self.id;
        for notice in [
            StorageCompletion::Synced,
            StorageCompletion::SnapshotStoreDone,
        ] {
            if self.nodes[id].backlog().take_deferred(notice) {
                self.end_storage_work(self.nodes[id].process_count(), notice);
            }
        }
    }

    /// Breaks the connection to a running `peer`, so that this node believes it has exited.
    pub fn break_connection(&mut self, peer: u16) {
        if self.nodes[self.id].node().is_some()
            && let Some(member) = self.nodes[peer].node().map(Node::me)
        {
            self.cx.observer.faults_mut().breaks += 1;
            self.notify_exit(member, self.nodes[peer].boot_id());
        }
    }

    /// Notifies the node that a peer's process has exited.
    pub fn notify_exit(&mut self, member: MemberId, boot_id: u64) {
        if self.nodes[self.id].node().is_some() {
            self.cx.record(EventKind::ExitNotified {
                to: self.id,
                about: member.node().0,
            });
            let verdict = self.nodes[self.id].handle_peer_exit(self.cx.now(), member, boot_id);
            self.cx.record_verdict(verdict);
            self.drive();
        }
    }

    /// Lets this node's state diverge without a violation, for scenarios in which the replicas must
    /// detect that themselves.
    pub fn exempt_state(&mut self) {
        self.cx.checkers_of(self.id).exempt_state(NodeId(self.id));
    }

    /// Starts a local read that waits up to `timeout` for the position `after`.
    ///
    /// Returns `None` if the node is stopped or paused. The result appears in
    /// [`Host::take_local_replies`](super::host::Host::take_local_replies).
    pub fn read_locally(
        &mut self,
        query: LocalQuery,
        after: Position,
        timeout: Duration,
    ) -> Option<LocalReadId> {
        let host = &mut self.nodes[self.id];
        if host.is_paused() {
            return None;
        }
        host.deliver_deferred_report(self.cx.now());

        let now = host.timer().local(self.cx.now());
        let process = host.process_mut()?;
        let id = process.local_reads().next_id();
        let read = LocalRead {
            id,
            query,
            after,
            deadline: now + timeout,
        };
        process.read_locally(now, read);
        self.drive();
        Some(id)
    }

    pub(crate) fn with_node<T>(&mut self, call: impl FnOnce(&mut Node, Instant) -> T) -> Option<T> {
        let host = &mut self.nodes[self.id];
        let local = host.timer().local(self.cx.now());
        let result = call(host.node_mut()?, local);
        self.drive();
        Some(result)
    }

    /// Lets the node continue alone after losing its majority.
    pub fn recover(&mut self) -> Result<(), CommandError> {
        self.cx.lineage.permit_founding();
        self.with_node(Node::recover)
            .unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Calls [`Node::resign`], and returns whether a leader transfer started.
    pub fn resign(&mut self) -> bool {
        self.with_node(Node::resign).unwrap_or(false)
    }

    /// Calls [`Node::store_last_hash`], and returns whether it's done or impossible.
    pub fn store_last_hash(&mut self) -> bool {
        self.with_node(|node, _| node.store_last_hash())
            .unwrap_or(true)
    }

    /// Resolves a divergence in the leader's favour, like `hovercraft cluster accept-state`.
    pub fn accept_state_of_leader(&mut self) {
        if let Some(node) = self.nodes[self.id].node()
            && node.disputed_at().is_some()
        {
            self.cx
                .checkers_of(self.id)
                .on_adopt_leader_state(NodeId(self.id));
        }
        self.with_node(|node, _| node.accept_state_of_leader());
    }

    /// Calls [`Node::take_snapshot`].
    pub fn take_snapshot(&mut self) -> bool {
        self.with_node(|node, _| node.take_snapshot())
            .unwrap_or(false)
    }

    /// Confirms a clock jump, like `hovercraft cluster accept-time`.
    pub fn accept_time(&mut self) {
        self.with_node(Node::accept_time);
    }

    /// Moves the host to a new address and tells its node. Datagrams to the old address are lost.
    ///
    /// See docs/internals/protocol/networks.md#members-that-move.
    pub fn move_host(&mut self) {
        self.nodes[self.id].move_to_next_address();
        self.fabric
            .reroute(self.id, self.nodes[self.id].addresses());
        self.cx.observer.faults_mut().moves += 1;
        self.announce_address(self.id);
    }

    /// Moves the host back to its previous address.
    pub fn move_host_back(&mut self) {
        self.nodes[self.id].move_back();
        self.fabric
            .reroute(self.id, self.nodes[self.id].addresses());
        self.announce_address(self.id);
    }

    /// Tells the node the current address of node `peer`, like a name server.
    pub fn announce_address(&mut self, peer: u16) {
        let addresses = self.nodes[peer].addresses();
        let Some(node) = self.nodes[self.id].node_mut() else {
            return;
        };

        if peer == self.id
            && let Some(seals) = self.fabric.seals_mut()
        {
            seals.set_addresses(peer, addresses);
        }
        node.handle_address(NodeId(peer), &[addresses]);
    }

    /// Routes a datagram to the startup code if that is listening on its port, and otherwise to the
    /// node.
    pub(crate) fn receive(&mut self, datagram: Datagram) {
        // With seals, a starting process has only an operator's protector.
        let is_starter_listening =
            self.nodes[self.id].is_starting() && self.fabric.seals().is_none();
        let socket = match (datagram.destination.port(), datagram.via) {
            (START_PORT, _) => None,
            (PEER_PORT, _) if is_starter_listening => Some(Socket::Peers),
            (_, Via::Unicast) if is_starter_listening => Some(Socket::Requests),
            _ => {
                self.read_or_queue(datagram);
                return;
            }
        };
        if let Some(startup) = self.launcher().receive(socket, datagram) {
            self.run(startup);
        }
    }

    /// Handles a datagram immediately if that takes no time, and queues it otherwise.
    fn read_or_queue(&mut self, datagram: Datagram) {
        let NetworkConfig {
            processing,
            socket_max,
            ..
        } = *self.fabric.transit().config();
        let now = self.cx.now();
        let host = &mut self.nodes[self.id];
        let can_handle_now = host.reads_instantly(processing) && host.backlog().is_idle();
        if host.node().is_none() || can_handle_now {
            let is_first_of_batch = true;
            self.driver().receive(datagram, now, is_first_of_batch);
            self.drive();
            return;
        }

        if let Err(Full(datagram)) = host.backlog().push(now, datagram, socket_max) {
            self.fabric.record_overflow(&datagram, self.cx);
        }
        self.begin_read();
    }

    /// Schedules the next read from the node's sockets, unless it's paused, already reading, or has
    /// nothing to read.
    fn begin_read(&mut self) {
        let host = &mut self.nodes[self.id];
        let Some(generation) = host.backlog().begin_read() else {
            return;
        };

        let duration = host.processing_time(self.fabric.transit().config().processing);
        let start = host.backlog().busy_until().max(self.cx.now());
        let event = ScheduledEvent::Read {
            node: self.id,
            generation,
        };
        self.cx.event_queue.schedule(start + duration, event);
    }

    /// Completes a read by feeding the node a batch from its sockets.
    pub(crate) fn end_read(&mut self, generation: u64) {
        let id = self.id;
        if !self.nodes[id].backlog().end_read(generation) {
            return;
        }

        let packets_before = self.nodes[id].packets();
        for position in 0..self.cx.config.read_batch_max {
            let Some((datagram, arrived_at)) = self.nodes[id].backlog().pop() else {
                break;
            };

            let is_first_of_batch = position == 0;
            if !is_first_of_batch {
                // The node hasn't been polled since the previous datagram.
                let is_settled = false;
                let verdict = self.nodes[id].check_state(is_settled, self.cx.checkers_of(id));
                self.cx.record_verdict(verdict);
            }
            self.driver()
                .receive(datagram, arrived_at, is_first_of_batch);
        }
        self.drive();

        self.nodes[id].charge_cpu_time(self.cx.now(), packets_before);
        self.begin_read();
    }

    /// A paused node handles its timeout when it resumes.
    pub(crate) fn wake(&mut self) {
        let host = &mut self.nodes[self.id];
        if host.is_paused() {
            return;
        }

        host.deliver_deferred_report(self.cx.now());
        let verdict = host.handle_timeout(self.cx.now());
        self.cx.record_verdict(verdict);
        self.drive();
    }

    pub(crate) fn wake_startup(&mut self) {
        if let Some(startup) = self.launcher().drive() {
            self.run(startup);
        }
    }

    /// Notifies the node that its connection to `member` closed, unless a partition hides that.
    /// `process` is the local process that held the connection.
    pub(crate) fn handle_exit(&mut self, process: u64, member: MemberId, boot_id: u64) {
        let is_partitioned = self
            .fabric
            .transit()
            .is_blocked(Party::Node(member.node().0), Party::Node(self.id));
        let host = &mut self.nodes[self.id];

        if host.process_count() != process || is_partitioned {
            return;
        }
        if !host.backlog().defer_exit(member, boot_id) {
            self.notify_exit(member, boot_id);
        }
    }

    pub(crate) fn end_storage_work(&mut self, process: u64, notice: StorageCompletion) {
        if self.nodes[self.id].end_storage_work(notice, process, &mut self.cx.event_queue) {
            self.drive();
        }
    }

    /// Changes how late the running process fires timers.
    pub(crate) fn set_timer_delay(&mut self, delay: Duration) {
        let Some(process) = self.nodes[self.id].process_mut() else {
            return;
        };
        process.set_timer_delay(delay);
        // The delay takes effect with the next report, which an idle applier would never send.
        if !process.owes_report() {
            self.report_applied();
        }
    }

    pub(crate) fn report_applied(&mut self) {
        if self.nodes[self.id].report_applied(self.cx.now()) {
            self.drive();
        }
    }

    fn drive(&mut self) {
        if self.driver().drive() == Next::Restart {
            self.start();
        }
    }

    fn driver(&mut self) -> Driver<'_> {
        Driver::new(self.id, self.nodes, self.fabric, self.cx)
    }

    fn launcher(&mut self) -> Launcher<'_> {
        Launcher::new(self.id, self.nodes, self.fabric, self.cx)
    }
}
