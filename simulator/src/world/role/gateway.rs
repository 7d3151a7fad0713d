//! The process of the gateway, or of the router that takes its place.

use bytes::Bytes;
use hovercraft_multicast::Output;
use hovercraft_multicast::router::Router;
use r2p2::Address;
use r2p2::server::Via;

use super::forwarder::{Forwarder, Handled};
use super::host::RoleHost;
use crate::addresses::{GROUP, gateway_address};
use crate::event::EventKind;
use crate::flight::Party;
use crate::streams::stream;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;
use crate::world::node::hosts::Nodes;
use crate::world::time::clock::Clock;

/// A handle that starts, kills or pauses the gateway or router.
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

    /// Starts the configured gateway or router if it does not run. The new process has no state.
    pub fn start(&mut self) {
        if self.host.core().is_some() {
            return;
        }

        let config = &self.cx.config;
        // The first nodes are known from the beginning, and other ones when they have run.
        let known = self
            .nodes
            .iter()
            .filter(|host| host.id() <= config.nodes || host.member().is_some());
        let nodes: Vec<Address> = known.map(|host| host.addresses().requests).collect();
        let mut rng = stream(config.seed, "gateway", self.host.starts());
        let Some(core) = Forwarder::new(config, &nodes, &mut rng) else {
            return;
        };
        self.host
            .start(core, Clock::start(self.cx.now(), config.clocks, &mut rng));

        self.fabric
            .start_protectors(Party::Gateway, None, self.cx.date());
        self.cx.record(EventKind::Gateway("starts"));
    }

    /// Kills the gateway or router: its state is lost.
    pub fn kill(&mut self) {
        if self.host.kill().is_some() {
            self.cx.record(EventKind::Gateway("is killed"));
        }
    }

    /// Pauses the gateway or router. A limited number of datagrams waits for it.
    pub fn pause(&mut self) {
        if self.host.pause() {
            self.cx.observer.faults_mut().pauses += 1;
            self.cx.record(EventKind::Gateway("is paused"));
        }
    }

    /// Resumes the gateway or router, which then processes the waiting datagrams.
    pub fn resume(&mut self) {
        let Some(waiting) = self.host.resume() else {
            return;
        };
        self.cx.record(EventKind::Gateway("resumes"));
        waiting.into_iter().for_each(|datagram| self.read(datagram));
        self.wake();
    }

    /// Handles a datagram that reaches the host.
    pub(crate) fn receive(&mut self, datagram: Datagram) {
        if let Some(datagram) = self.host.receive(datagram) {
            self.read(datagram);
        }
    }

    /// Handles the timeout of the gateway or router.
    pub(crate) fn wake(&mut self) {
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active() else {
            return;
        };
        core.handle_timeout(local);
        self.drive(None);
    }

    /// Hands a datagram to the core, and executes its outputs.
    fn read(&mut self, datagram: Datagram) {
        let Some(Datagram { from, packet, .. }) =
            self.fabric.open(datagram, self.cx.date(), self.cx)
        else {
            return;
        };
        let local = self.host.timer().local(self.cx.now());
        let is_from_node = matches!(self.cx.party(from), Party::Node(_));
        let Some(core) = self.host.active() else {
            return;
        };
        let handled = core.handle_packet(local, from, is_from_node, packet);
        self.drive(Some(handled));
    }

    /// Executes and checks the core's reaction to the packet `handled`, or to a timeout if that is
    /// `None`. Schedules the next timeout.
    fn drive(&mut self, handled: Option<Handled>) {
        let me = Party::Gateway;
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active() else {
            return;
        };
        self.cx
            .exchanges
            .routed(core.router().map_or(0, Router::waiting));

        let mut said = Vec::new();
        let timeout = loop {
            match core.poll_output(local) {
                Output::Send { to, packet } => {
                    to.addresses()
                        .iter()
                        .for_each(|to| forward(*to, packet.clone(), self.fabric, self.cx));
                    said.push((to, packet));
                }
                Output::SendAs { from, to, packet } => {
                    self.fabric
                        .transmit((me, from), to, Via::Unicast, packet, self.cx);
                }
                Output::Timeout(at) => break at,
            }
        };

        self.cx.judge(core.check(local, handled, &said));
        self.fabric
            .flush(me, Thread::Network, self.cx.date(), self.cx);
        self.cx.set_alarm(me, self.host.timer_mut(), timeout);
    }
}

/// Sends a packet from the address of the gateway or router.
fn forward(to: Address, packet: Bytes, fabric: &mut Fabric, cx: &mut Context) {
    let from = (Party::Gateway, gateway_address());
    if to == GROUP {
        fabric.multicast(from, GROUP, packet, cx);
        return;
    }

    // A gateway sends to all nodes, a router to one.
    let to_all = matches!(cx.party(to), Party::Node(_)) && cx.config.router.is_none();
    fabric.transmit(
        from,
        to,
        if to_all && cx.config.unicast {
            Via::Group
        } else {
            Via::Unicast
        },
        packet,
        cx,
    );
}
