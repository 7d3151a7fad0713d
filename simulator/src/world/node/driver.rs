use hovercraft_core::consensus::Role;
use hovercraft_core::node::StopReason;
use hovercraft_core::{Destination, Node, NodeId, Output};
use r2p2::Instant;
use r2p2::server::Via;

use super::host::Host;
use super::hosts::Nodes;
use super::process::DrainEnd;
use crate::addresses::{PEER_GROUP, PEER_PORT};
use crate::checkers::Checkers;
use crate::event::EventKind;
use crate::flight::{Party, message};
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::imposter::Imposter;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;
use crate::world::time::event_queue::StorageCompletion;

const LARGE_LOG_DEFICIT: u64 = 16;

pub(super) struct Driver<'a> {
    id: u16,
    nodes: &'a mut Nodes,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Next {
    Nothing,
    /// A new process can get past what has ended this one, such as damaged data.
    Restart,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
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

    /// Feeds a datagram to the node, leaving its outputs for [`drive`](Self::drive).
    pub(super) fn receive(
        &mut self,
        datagram: Datagram,
        arrived: Instant,
        is_first_of_batch: bool,
    ) {
        let now = self.cx.now();
        let host = &mut self.nodes[self.id];
        let is_running = host.node().is_some();
        let sender = self.fabric.record_delivery(&datagram, is_running, self.cx);
        if !is_running {
            return;
        }

        if let Some(seals) = self.fabric.seals_mut() {
            seals.set_member_count(self.id, host.peer_addresses().len() + 1);
        }
        let Some(datagram) = &mut self.fabric.unseal(datagram, host.wall_time(now), self.cx) else {
            return;
        };

        host.deliver_deferred_report(now);
        if sender != Party::Raw
            && Checkers::should_inspect(datagram.kind)
            && let Some((envelope, message)) = message(&datagram.packet)
        {
            self.cx
                .checkers_of(self.id)
                .on_peer_message(NodeId(self.id), &envelope, &message);
        }

        // Attack only at the start of a batch. An earlier datagram may have stopped the node, which
        // then wouldn't count the invalid messages.
        if let Some(imposter) = self.fabric.imposter_mut()
            && datagram.destination.port() == PEER_PORT
            && is_first_of_batch
        {
            let local = host.timer().local(now);
            let origin = (sender, datagram.source);
            let verdict = imposter.attack_node(local, host.node_mut(), origin, &datagram.packet);
            self.cx.record_verdict(verdict);
            imposter.strays().damage_body(&mut datagram.packet);
        }

        let chunks = |host: &Host| Some(host.node()?.counters().snapshot_chunks_received);
        let chunks_before = chunks(host);
        self.cx.record_verdict(host.receive(now, arrived, datagram));
        let local = host.timer().local(now);
        if self.fabric.imposter_mut().is_some()
            && chunks(host) > chunks_before
            && let Some(node) = host.node_mut()
        {
            let verdict = Imposter::attack_download(local, node, datagram.source, &datagram.packet);
            self.cx.record_verdict(verdict);
        }
    }

    /// Handles the node's outputs and schedules its next timeout.
    pub(super) fn drive(&mut self) -> Next {
        let id = self.id;
        let me = Party::Node(id);
        let now = self.cx.now();
        if self.nodes[id].node().is_none() {
            return Next::Nothing;
        }

        self.nodes.measure_disk(id, now);
        let drained = self.nodes[id].drain(now, self.cx.checkers_of(id));
        self.cx.record_verdict(drained.verdict);
        self.observe();

        let host = &self.nodes[id];
        host.schedule_storage_work(
            StorageCompletion::Synced,
            drained.sync_duration,
            &mut self.cx.event_queue,
        );
        host.schedule_storage_work(
            StorageCompletion::SnapshotStoreDone,
            drained.snapshot_job_duration,
            &mut self.cx.event_queue,
        );

        let local = host.timer().local(now);
        let date = host.wall_time(now);
        let load = host.node().map(Node::load).unwrap_or_default();
        for output in drained.sends {
            self.send(output);
        }
        self.fabric.flush(me, Thread::Network, date, self.cx);

        // The applier's packets leave from the apply thread, stamped with the node's load.
        for (to, packet) in drained.replies {
            let packet = r2p2::wire::stamp(local, load, packet);
            self.send(Output::Client { to, packet });
        }
        for (to, packet) in drained.feedback {
            self.send(Output::Client { to, packet });
        }
        self.fabric.flush(me, Thread::Apply, date, self.cx);

        match drained.end {
            DrainEnd::Crashed => self.nodes.kill(id, self.cx),
            DrainEnd::GaveUp(call) => {
                self.cx.tally.count("writes_given_up");
                self.nodes[id].give_up(call);
                self.nodes.kill(id, self.cx);
                return Next::Restart;
            }
            DrainEnd::Stopped(reason) => return self.handle_stop(reason),
            DrainEnd::Idle(timeout) => {
                let host = &mut self.nodes[id];
                self.cx.set_timer(me, host.timer_mut(), timeout);
                host.schedule_report(&mut self.cx.event_queue);
            }
        }
        Next::Nothing
    }

    fn observe(&mut self) {
        let host = &mut self.nodes[self.id];
        if let Some(node) = host.node() {
            self.cx.exchanges.on_step(node);
            let is_left_behind = self.cx.config.left_behind.contains(&self.id);
            let verdict = self.cx.lineage.check_committed_id(node, is_left_behind);
            self.cx.record_verdict(verdict);
        }

        if let Some(change) = host.take_role_change() {
            if let EventKind::Role {
                role: Role::Leader, ..
            } = change
            {
                self.count_log_deficit();
            }
            self.cx.record(change);
        }
    }

    /// Counts new leaders that will have to overwrite the tail of a longer log.
    fn count_log_deficit(&mut self) {
        let last_index = |host: &Host| host.node().map_or(0, |node| node.consensus().log().last());
        let longest = self.nodes.iter().map(last_index).max().unwrap_or_default();
        let deficit = longest - last_index(&self.nodes[self.id]);
        if deficit > 0 {
            self.cx.tally.count("leaders_with_shorter_log");
        }
        if deficit >= LARGE_LOG_DEFICIT {
            self.cx.tally.count("leaders_with_much_shorter_log");
        }
    }

    fn send(&mut self, output: Output) {
        let host = &mut self.nodes[self.id];
        let me = Party::Node(self.id);
        let addresses = host.addresses();

        match output {
            Output::Peers {
                to: Destination::Group,
                packet,
            } if self.cx.config.unicast => {
                let peers = host.peer_addresses().to_vec();
                for to in peers.into_iter().chain(self.cx.config.node.aggregator) {
                    host.count_sent();
                    self.fabric.transmit(
                        (me, addresses.peers),
                        to,
                        Via::Group,
                        packet.clone(),
                        self.cx,
                    );
                }
                return;
            }
            Output::Peers {
                to: Destination::Group,
                packet,
            } => {
                self.fabric
                    .multicast((me, addresses.peers), PEER_GROUP, packet, self.cx);
            }
            Output::Peers {
                to: Destination::Peer { at, .. } | Destination::Aggregator { at },
                packet,
            } => {
                self.fabric
                    .transmit((me, addresses.peers), at, Via::Unicast, packet, self.cx);
            }
            Output::Client { to, packet } => {
                self.fabric
                    .transmit((me, addresses.requests), to, Via::Unicast, packet, self.cx);
            }
            _ => unreachable!("the host handles all other outputs itself"),
        }
        host.count_sent();
    }

    fn handle_stop(&mut self, reason: StopReason) -> Next {
        self.cx
            .record_with(EventKind::Stopped(self.id), || reason.to_string());
        let verdict = self
            .cx
            .checkers_of(self.id)
            .check_stop(NodeId(self.id), &reason);
        self.cx.record_verdict(verdict);
        if matches!(reason, StopReason::Incompatible(_)) {
            self.cx.tally.count("builds_refused");
        }

        let must_replay = matches!(reason, StopReason::CannotSkip { .. });
        let next = if reason.is_damage() {
            self.cx.tally.count("restarts_for_damage");
            Next::Restart
        } else if must_replay && self.cx.config.node.durable {
            Next::Restart
        } else {
            Next::Nothing
        };
        self.nodes.end_process(self.id, Some(reason), self.cx);
        next
    }
}
