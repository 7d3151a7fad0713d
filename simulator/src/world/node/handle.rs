//! Everything that makes one node act: faults, commands, and the events of the world.

use std::time::Duration;

use hovercraft_admin::start::{Socket, Startup, Write};
use hovercraft_core::applier::{LocalQuery, LocalReadId};
use hovercraft_core::node::{CommandError, LocalRead};
use hovercraft_core::storage::Identity;
use hovercraft_core::{MemberId, Node, NodeId, Position};
use r2p2::Instant;
use r2p2::server::Via;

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
use crate::world::time::event_queue::{Notice, ScheduledEvent};

/// A handle that starts, kills, pauses or commands the node on one host.
///
/// If a method makes the node act, it executes the node's outputs before it returns.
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

    // The life of the process.

    /// Starts a new process for a node that does not run. If the node has stored data, it continues
    /// from that data at once.
    ///
    /// An initial member without data gets its first identity again, with another boot id. A real
    /// node gets that only from a second restore, and only the other members then keep it out. See
    /// [`start_with`](Self::start_with) for a start that waits until the group adds the node.
    pub fn start(&mut self) {
        let config = &self.cx.config;
        let host = &mut self.nodes[self.id];
        if self.id <= config.nodes && host.is_blank() {
            let identity = Identity {
                boot_id: host.next_boot_id(config),
                ..config.first_identity(self.id)
            };
            host.write(Write::Store(identity), config);
        }

        self.start_with(Launch {
            is_prompt: true,
            ..Launch::default()
        });
    }

    /// Starts a process on a host where no node runs. It decides its member identity as a real
    /// process does, and then runs the node. If the start fails, a supervisor retries it with the
    /// same options.
    pub fn start_with(&mut self, launch: Launch) {
        if let Some(startup) = self.launcher().launch(launch) {
            self.run(startup);
        }
    }

    /// Kills the node, and [starts](Self::start) it again with another build of the service: the
    /// world's program with index `program`.
    pub fn restart_with(&mut self, program: usize) {
        self.kill();
        self.nodes[self.id].settings_mut().program = program;
        self.start();
    }

    /// Runs the node with the identity that its start has decided.
    pub(crate) fn run(&mut self, startup: Startup) {
        let id = self.id;
        let me = startup.identity.member;
        let now = self.cx.now();
        let found = self.cx.checkers_of(id).starts(&startup);
        self.cx.judge(found);
        self.cx.observer.faults_mut().admissions +=
            u64::from(!startup.is_stored && startup.identity.membership.epoch > 1);
        if startup.stale_store.is_some() {
            self.cx.tally.count("starts_with_stale_store");
        }

        let host = &mut self.nodes[id];
        let started = host.start(now, startup, &self.cx.config, &self.cx.programs);
        self.cx.observer.faults_mut().restarts += u64::from(started.has_data);
        if started.has_other_program {
            let number = host.program();
            let version = self.cx.programs[number].versions().version();
            self.cx.tally.count("programs_replaced");
            self.cx.record(EventKind::Installed {
                id,
                number,
                version,
            });
        }
        if self.cx.config.router.is_some() {
            // A restarted worker is a new service without state.
            *self.cx.checkers_of(id) = self.cx.new_checkers();
        }
        self.cx.checkers_of(id).started(me, started.remembers);
        self.cx.record(EventKind::Started(id));

        // A script may admit a node while a process on its host is still starting up.
        let addresses = if host.is_starting() {
            None
        } else {
            Some(host.addresses())
        };
        self.fabric
            .start_protectors(Party::Node(id), addresses, host.date(now));
        self.nodes.resolve_peers(id);
        if let Some(node) = self.nodes[id].node() {
            self.cx
                .judge(memory::restarted(node, &self.cx.config.node.limits));
        }
        self.drive();
    }

    /// Kills the node, also during its start. Its memory is lost, and its disk may lose data that
    /// was not synced.
    pub fn kill(&mut self) {
        self.nodes.kill(self.id, self.cx);
    }

    /// Pauses the node. Datagrams wait in its sockets.
    pub fn pause(&mut self) {
        let host = &mut self.nodes[self.id];
        if host.node().is_some() && host.backlog().pause() {
            self.cx.observer.faults_mut().pauses += 1;
            self.cx
                .record_with(EventKind::Paused(self.id), || host.progress());
        }
    }

    /// Resumes a paused node.
    pub fn resume(&mut self) {
        let id = self.id;
        if !self.nodes[id].backlog().resume() {
            return;
        }
        self.cx.record(EventKind::Resumed(id));

        for notice in [Notice::Synced, Notice::SnapshotStoreDone] {
            if self.nodes[id].backlog().take_deferred(notice) {
                self.end_storage_work(self.nodes[id].starts(), notice);
            }
        }
        self.begin_read();
        for (member, boot_id) in self.nodes[id].backlog().take_exits() {
            self.notify_exit(member, boot_id);
        }
        self.wake();
    }

    /// Breaks the connection to the node `peer`, if both run. This node then believes that the
    /// process of `peer` has ended.
    pub fn break_connection(&mut self, peer: u16) {
        if self.nodes[self.id].node().is_some()
            && let Some(member) = self.nodes[peer].node().map(Node::me)
        {
            self.cx.observer.faults_mut().breaks += 1;
            self.notify_exit(member, self.nodes[peer].boot_id());
        }
    }

    /// Tells the node that the process of `member` with this boot id has ended.
    pub fn notify_exit(&mut self, member: MemberId, boot_id: u64) {
        if self.nodes[self.id].node().is_some() {
            self.cx.record(EventKind::ToldOfEnd {
                to: self.id,
                about: member.node().0,
            });
            self.call(|node, now| node.handle_peer_gone(now, member, boot_id));
        }
    }

    /// Lets the state of the node differ from that of the others without a violation. This is for
    /// scenarios in which the replicas have to find the difference themselves.
    pub fn exempt_state(&mut self) {
        self.cx.checkers_of(self.id).exempt_state(NodeId(self.id));
    }

    /// Starts a local read that waits for the position `after`, for at most `timeout`. Returns
    /// `None` if the node does not run or is paused. The result comes from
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
        host.take_left_report(self.cx.now());

        let now = host.timer().local(self.cx.now());
        let process = host.process_mut()?;
        let id = process.local_reads().next_id();
        process.read_locally(
            now,
            LocalRead {
                id,
                query,
                after,
                deadline: now + timeout,
            },
        );
        self.drive();
        Some(id)
    }

    // Commands of an operator (docs/internals/protocol/restart.md,
    // docs/internals/protocol/membership.md#membership).

    /// Calls the node with the time of its clock, and executes its outputs. Returns `None` if the
    /// node does not run.
    pub(crate) fn call<T>(&mut self, call: impl FnOnce(&mut Node, Instant) -> T) -> Option<T> {
        let host = &mut self.nodes[self.id];
        let local = host.timer().local(self.cx.now());
        let result = call(host.node_mut()?, local);
        self.drive();
        Some(result)
    }

    /// Lets the node continue alone, because the majority of its group is lost.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn recover(&mut self) -> Result<(), CommandError> {
        self.cx.lineage.permit();
        self.call(Node::recover)
            .unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Prepares the node for being stopped, and returns whether a leader transfer has begun; see
    /// [`Node::resign`].
    pub fn resign(&mut self) -> bool {
        self.call(Node::resign).unwrap_or(false)
    }

    /// Lets the node store the hash of its entries before it is stopped. Returns whether that is
    /// done, or impossible; see [`Node::store_last_hash`].
    pub fn store_last_hash(&mut self) -> bool {
        self.call(|node, _| node.store_last_hash()).unwrap_or(true)
    }

    /// Makes the node accept its leader's state when the replicas have diverged, as
    /// `hovercraft cluster accept-state` does.
    pub fn accept_state_of_leader(&mut self) {
        if self.nodes[self.id]
            .node()
            .is_some_and(|node| node.disputed_at().is_some())
        {
            self.cx.checkers_of(self.id).defers(NodeId(self.id));
        }
        self.call(|node, _| node.accept_state_of_leader());
    }

    /// Makes the node take a snapshot; see [`Node::take_snapshot`].
    pub fn take_snapshot(&mut self) -> bool {
        self.call(|node, _| node.take_snapshot()).unwrap_or(false)
    }

    /// Tells a running node that the clocks are right although they have jumped, as
    /// `hovercraft cluster accept-time` does.
    pub fn accept_time(&mut self) {
        self.call(Node::accept_time);
    }

    // Addresses (docs/internals/protocol/networks.md#members-that-move).

    /// Gives the host another address. Datagrams to the old one are lost. The node learns its new
    /// address, as from the operating system.
    pub fn move_host(&mut self) {
        self.nodes[self.id].move_on();
        self.fabric
            .reroute(self.id, self.nodes[self.id].addresses());
        self.cx.observer.faults_mut().moves += 1;
        self.tell_address(self.id);
    }

    /// Returns the host to its previous address.
    pub fn move_host_back(&mut self) {
        self.nodes[self.id].move_back();
        self.fabric
            .reroute(self.id, self.nodes[self.id].addresses());
        self.tell_address(self.id);
    }

    /// Tells the node the present address of the node `of`, as a name server does.
    pub fn tell_address(&mut self, of: u16) {
        let addresses = self.nodes[of].addresses();
        let Some(node) = self.nodes[self.id].node_mut() else {
            return;
        };
        if of == self.id
            && let Some(seals) = self.fabric.seals_mut()
        {
            seals.set_addresses(of, addresses);
        }
        node.handle_address(NodeId(of), &[addresses]);
    }

    // Events of the world.

    /// Handles a datagram that reaches a socket of the host.
    pub(crate) fn receive(&mut self, datagram: Datagram) {
        // With seals, a waiting process has only the packet protector of its operator here.
        let starter_listens = self.nodes[self.id].is_starting() && self.fabric.seals().is_none();
        let socket = match (datagram.address.port(), datagram.via) {
            (START_PORT, _) => None,
            (PEER_PORT, _) if starter_listens => Some(Socket::Peers),
            (_, Via::Unicast) if starter_listens => Some(Socket::Requests),
            _ => {
                self.read_or_queue(datagram);
                return;
            }
        };
        if let Some(startup) = self.launcher().receive(socket, datagram) {
            self.run(startup);
        }
    }

    /// Hands a datagram to the node if that takes no time. Otherwise the datagram waits in its
    /// socket.
    fn read_or_queue(&mut self, datagram: Datagram) {
        let NetworkConfig {
            processing,
            socket_max,
            ..
        } = *self.fabric.transit().config();
        let now = self.cx.now();
        let host = &mut self.nodes[self.id];
        if host.node().is_none() || host.reads_at_once(processing) && host.backlog().is_idle() {
            self.driver().receive(datagram, now, true);
            self.drive();
            return;
        }

        if let Err(Full(datagram)) = host.backlog().push(now, datagram, socket_max) {
            self.fabric.record_overflow(&datagram, self.cx);
        }
        self.begin_read();
    }

    /// Starts processing the next datagram, unless there is none, or one is in progress.
    fn begin_read(&mut self) {
        let host = &mut self.nodes[self.id];
        if let Some(generation) = host.backlog().begin_read() {
            let wait = host.processing(self.fabric.transit().config().processing);
            let begins = host.backlog().busy_until().max(self.cx.now());
            self.cx.event_queue.schedule(
                begins + wait,
                ScheduledEvent::Read {
                    node: self.id,
                    generation,
                },
            );
        }
    }

    /// Ends the processing of a datagram: the node takes a batch from its sockets, and reacts.
    pub(crate) fn end_read(&mut self, generation: u64) {
        let id = self.id;
        if !self.nodes[id].backlog().end_read(generation) {
            return;
        }

        let before = self.nodes[id].packets();
        for number in 0..self.cx.config.read_at_once {
            let Some((datagram, arrived)) = self.nodes[id].backlog().pop() else {
                break;
            };
            if number > 0 {
                let found = self.nodes[id].check_state(false, self.cx.checkers_of(id));
                self.cx.judge(found);
            }
            self.driver().receive(datagram, arrived, number == 0);
        }
        self.drive();

        self.nodes[id].charge(self.cx.now(), before);
        self.begin_read();
    }

    /// Handles the node's timeout. A paused node wakes up when it resumes.
    pub(crate) fn wake(&mut self) {
        let host = &mut self.nodes[self.id];
        if host.is_paused() {
            return;
        }
        host.take_left_report(self.cx.now());
        self.call(|node, now| {
            node.handle_timeout(now);
            node.probe_paths(now);
        });
    }

    /// Handles a timeout of the process that is starting up, if there is one.
    pub(crate) fn wake_starter(&mut self) {
        if let Some(startup) = self.launcher().drive() {
            self.run(startup);
        }
    }

    /// Handles the closed connection between `member` and the process number `process` of this
    /// host.
    pub(crate) fn handle_exit(&mut self, process: u64, member: MemberId, boot_id: u64) {
        let is_cut = self
            .fabric
            .transit()
            .is_blocked(Party::Node(member.node().0), Party::Node(self.id));
        let host = &mut self.nodes[self.id];
        // Only the process that had a connection to the member learns that it was closed.
        if host.starts() == process && !is_cut && !host.backlog().defer_exit(member, boot_id) {
            self.notify_exit(member, boot_id);
        }
    }

    /// Completes a disk sync or a snapshot store job of the process number `process`.
    pub(crate) fn end_storage_work(&mut self, process: u64, notice: Notice) {
        if self.nodes[self.id].end_storage_work(notice, process, &mut self.cx.event_queue) {
            self.drive();
        }
    }

    /// Tells the node how far its slow service has executed the log.
    pub(crate) fn report_applied(&mut self) {
        if self.nodes[self.id].report_applied(self.cx.now()) {
            self.drive();
        }
    }

    /// Executes all outputs of the node, and restarts it if it stops because of damaged data.
    fn drive(&mut self) {
        if self.driver().drive() == Next::Restart {
            self.cx.tally.count("restarts_for_damage");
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
