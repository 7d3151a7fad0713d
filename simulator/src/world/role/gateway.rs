use bytes::Bytes;
use hovercraft_multicast::Output;
use hovercraft_multicast::router::Router;
use r2p2::Address;
use r2p2::server::Via;

use super::forwarder::{Forwarder, HandledPacket};
use super::host::RoleHost;
use crate::addresses::{REQUEST_GROUP, gateway_address};
use crate::event::EventKind;
use crate::flight::Party;
use crate::streams::stream;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;
use crate::world::node::hosts::Nodes;
use crate::world::time::clock::Clock;

/// Starts, kills or pauses the gateway or router.
pub struct GatewayMut<'a> {
    host: &'a mut RoleHost<Forwarder>,
    nodes: &'a Nodes,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> GatewayMut<'a> {
    pub(crate) fn new(
        host: &'a mut RoleHost<Forwarder>,
        nodes: &'a Nodes,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            host,
            nodes,
            fabric,
            cx,
        }
    }

    /// Starts a fresh process, if one is configured and none is running.
    pub fn start(&mut self) {
        if self.host.core().is_some() {
            return;
        }

        let config = &self.cx.config;
        // The initial nodes are always known, and others once they have run.
        let nodes: Vec<Address> = self
            .nodes
            .iter()
            .filter(|host| host.id() <= config.nodes || host.member().is_some())
            .map(|host| host.addresses().requests)
            .collect();
        let mut rng = stream(config.seed, "gateway", self.host.process_count());
        let Some(core) = Forwarder::new(config, &nodes, &mut rng) else {
            return;
        };
        let clock = Clock::start(self.cx.now(), config.clocks, &mut rng);
        self.host.start(core, clock);

        self.fabric
            .start_protectors(Party::Gateway, None, self.cx.wall_time());
        self.cx.record(EventKind::Gateway("starts"));
    }

    /// Kills the process, losing its state.
    pub fn kill(&mut self) {
        if self.host.kill().is_some() {
            self.cx.record(EventKind::Gateway("is killed"));
        }
    }

    /// Pauses the process, queueing a limited number of datagrams.
    pub fn pause(&mut self) {
        if self.host.pause() {
            self.cx.observer.faults_mut().pauses += 1;
            self.cx.record(EventKind::Gateway("is paused"));
        }
    }

    /// Resumes the process and delivers the queued datagrams.
    pub fn resume(&mut self) {
        let Some(waiting) = self.host.resume() else {
            return;
        };
        self.cx.record(EventKind::Gateway("resumes"));
        for datagram in waiting {
            self.read(datagram);
        }
        self.wake();
    }

    pub(crate) fn receive(&mut self, datagram: Datagram) {
        if let Some(datagram) = self.host.receive(datagram) {
            self.read(datagram);
        }
    }

    pub(crate) fn wake(&mut self) {
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active_core() else {
            return;
        };
        core.handle_timeout(local);
        self.drive(None);
    }

    fn read(&mut self, datagram: Datagram) {
        let Some(Datagram {
            source: from,
            packet,
            ..
        }) = self.fabric.unseal(datagram, self.cx.wall_time(), self.cx)
        else {
            return;
        };
        let local = self.host.timer().local(self.cx.now());
        let is_from_node = matches!(self.cx.party_at(from), Party::Node(_));
        let Some(core) = self.host.active_core() else {
            return;
        };

        if let Some(imposter) = self.fabric.imposter_mut()
            && let Forwarder::Gateway(gateway, ..) = core
        {
            let strays = imposter.strays();
            self.cx
                .record_verdict(strays.attack_gateway(local, gateway, from, &packet));
        }

        let handled = core.handle_packet(local, from, is_from_node, packet);
        self.drive(Some(handled));
    }

    /// Sends and checks the core's response to `handled`, or to a timeout if that is `None`.
    fn drive(&mut self, handled: Option<HandledPacket>) {
        let me = Party::Gateway;
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active_core() else {
            return;
        };
        self.cx
            .exchanges
            .on_router_step(core.router().map_or(0, Router::waiting));

        let mut sent = Vec::new();
        let timeout = loop {
            match core.poll_output(local) {
                Output::Send { to, packet } => {
                    for &address in to.addresses() {
                        forward(address, packet.clone(), self.fabric, self.cx);
                    }
                    sent.push((to, packet));
                }
                Output::SendAs { from, to, packet } => {
                    self.fabric
                        .transmit((me, from), to, Via::Unicast, packet, self.cx);
                }
                Output::Timeout(at) => break at,
            }
        };

        self.cx.record_verdict(core.check(local, handled, &sent));
        self.fabric
            .flush(me, Thread::Network, self.cx.wall_time(), self.cx);
        self.cx.set_timer(me, self.host.timer_mut(), timeout);
    }
}

fn forward(to: Address, packet: Bytes, fabric: &mut Fabric, cx: &mut Context) {
    let from = (Party::Gateway, gateway_address());
    if to == REQUEST_GROUP {
        fabric.multicast(from, REQUEST_GROUP, packet, cx);
        return;
    }

    // A gateway fans out to all nodes, whereas a router picks one.
    let is_fan_out = matches!(cx.party_at(to), Party::Node(_)) && cx.config.router.is_none();
    let via = if is_fan_out && cx.config.unicast {
        Via::Group
    } else {
        Via::Unicast
    };
    fabric.transmit(from, to, via, packet, cx);
}
