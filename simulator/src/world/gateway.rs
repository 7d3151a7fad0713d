//! The gateway or the router, to which clients send instead of the nodes.

use std::collections::VecDeque;

use bytes::Bytes;
use network_roles::gateway::{Gateway, GatewayConfig};
use network_roles::router::{Router, RouterConfig};
use network_roles::{Output, Role, To};
use r2p2::server::Via;
use r2p2::{Address, Instant};
use rand::Rng;

use super::addresses::{GROUP, gateway_address, request_address};
use super::alarm::Alarm;
use super::clock::Clock;
use super::{EventKind, World};
use crate::checkers;
use crate::checkers::admission::Admission;
use crate::checkers::routing::Routing;
use crate::flight::Party;
use crate::streams::stream;

/// Maximum number of datagrams that wait for a paused process.
const WAITING_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct GatewayHost {
    core: Option<Core>,
    is_paused: bool,
    waiting: VecDeque<(Address, Bytes)>,
    pub(super) clock: Clock,
    pub(super) alarm: Alarm,
    /// Number of processes started here so far.
    process: u64,
}

/// The gateway or the router, with the checker of its behaviour.
#[derive(Debug)]
enum Core {
    Gateway(Box<Gateway>, Admission),
    Router(Box<Router>, Routing),
}

impl Core {
    fn handle_timeout(&mut self, now: Instant) {
        match self {
            Self::Gateway(core, _) => core.handle_timeout(now),
            Self::Router(core, _) => core.handle_timeout(now),
        }
    }

    fn poll_output(&mut self, now: Instant) -> Output {
        match self {
            Self::Gateway(core, _) => core.poll_output(now),
            Self::Router(core, _) => core.poll_output(now),
        }
    }
}

impl World {
    /// Returns the gateway's core, if there is a gateway and it runs.
    pub fn gateway(&self) -> Option<&Gateway> {
        match &self.gateway.core {
            Some(Core::Gateway(core, _)) => Some(core),
            _ => None,
        }
    }

    /// Returns the router's core, if there is a router and it runs.
    pub fn router(&self) -> Option<&Router> {
        match &self.gateway.core {
            Some(Core::Router(core, _)) => Some(core),
            _ => None,
        }
    }

    /// Starts the configured gateway or router if it does not run. The new process has no state.
    pub fn start_gateway(&mut self) {
        if self.gateway.core.is_some() {
            return;
        }
        let mut rng = stream(self.config.seed, "gateway", self.gateway.process);
        let core = if let Some(config) = self.config.router.clone() {
            let permitted = Some((1..=self.config.hosts()).map(request_address).collect());
            let config = RouterConfig { permitted, ..config };
            let records = Routing::new(&config);
            Core::Router(Box::new(Router::new(config, rng.random())), records)
        } else if let Some(config) = self.config.gateway.clone() {
            let config = self.gateway_config(config);
            let records = Admission::new(&config);
            Core::Gateway(Box::new(Gateway::new(config, rng.random())), records)
        } else {
            return;
        };
        let host = &mut self.gateway;
        host.core = Some(core);
        host.clock = Clock::start(self.now, self.config.clocks, &mut rng);
        host.process += 1;
        self.record_event(EventKind::Gateway("starts"));
    }

    /// Completes the configuration with all nodes that have run so far. The gateway must learn of
    /// later ones from the nodes.
    fn gateway_config(&self, config: GatewayConfig) -> GatewayConfig {
        let has_run = self.hosts.iter().filter(|host| host.member.is_some());
        let mut nodes: Vec<u16> = has_run.map(|host| host.id.0).collect();
        if nodes.is_empty() {
            nodes = (1..=self.config.nodes).collect();
        }
        let nodes = nodes.into_iter().map(|id| self.requests_of(id));
        GatewayConfig {
            receivers: if self.config.unicast { nodes.clone().collect() } else { [GROUP].into() },
            nodes: nodes.collect(),
            ..config
        }
    }

    /// Kills the gateway or router: its state is lost.
    pub fn kill_gateway(&mut self) {
        let host = &mut self.gateway;
        if host.core.take().is_none() {
            return;
        }
        host.is_paused = false;
        host.waiting.clear();
        host.alarm.clear();
        self.faults.gateway_kills += 1;
        self.record_event(EventKind::Gateway("is killed"));
    }

    /// Pauses the gateway or router. A limited number of datagrams waits for it.
    pub fn pause_gateway(&mut self) {
        let host = &mut self.gateway;
        if host.core.is_some() && !host.is_paused {
            host.is_paused = true;
            self.faults.pauses += 1;
            self.record_event(EventKind::Gateway("is paused"));
        }
    }

    /// Resumes the gateway or router, which then processes the waiting datagrams.
    pub fn resume_gateway(&mut self) {
        if !std::mem::take(&mut self.gateway.is_paused) {
            return;
        }
        self.record_event(EventKind::Gateway("resumes"));
        for (from, packet) in std::mem::take(&mut self.gateway.waiting) {
            self.hand_to_gateway(from, &packet);
        }
        self.wake_gateway();
    }

    pub(super) fn deliver_to_gateway(&mut self, from: Address, packet: Bytes) {
        let host = &mut self.gateway;
        if host.core.is_none() {
            return;
        }
        if !host.is_paused {
            self.hand_to_gateway(from, &packet);
        } else if host.waiting.len() < WAITING_MAX {
            host.waiting.push_back((from, packet));
        }
    }

    pub(super) fn wake_gateway(&mut self) {
        let now = self.local_now(Party::Gateway);
        if self.gateway.is_paused {
            return;
        }
        if let Some(core) = &mut self.gateway.core {
            core.handle_timeout(now);
            let said = self.drain_gateway();
            self.check_gateway(None, (0, 0), &said);
        }
    }

    fn hand_to_gateway(&mut self, from: Address, packet: &Bytes) {
        let now = self.local_now(Party::Gateway);
        let before = self.gateway().map_or((0, 0), |core| (core.in_flight(), core.limit()));
        match &mut self.gateway.core {
            Some(Core::Gateway(core, _)) => core.handle_packet(now, from, packet),
            Some(Core::Router(core, _)) => core.handle_packet(now, from, packet),
            None => return,
        }
        let said = self.drain_gateway();
        self.check_gateway(Some((from, packet)), before, &said);
    }

    /// Checks the reaction to a packet or to a timeout. `before` has the gateway's requests in
    /// flight and its limit before the packet; the checker allows the higher of the old and the new
    /// limit.
    fn check_gateway(&mut self, heard: Option<(Address, &Bytes)>, before: (usize, usize), said: &[(To, Bytes)]) {
        let now = self.local_now(Party::Gateway);
        let by_node = heard.is_some_and(|(from, _)| matches!(self.party(from), Party::Node(_)));
        let judged: checkers::Result = match (&mut self.gateway.core, heard) {
            (Some(Core::Gateway(core, records)), Some((from, packet))) => {
                let said: Vec<Bytes> = said.iter().map(|(_, packet)| packet.clone()).collect();
                let (in_flight, limit) = before;
                let needed = Admission::needed_to_refuse(in_flight, limit, &said);
                needed.and_then(|()| records.check(now, core.limit().max(limit), from, by_node, packet, &said))
            }
            (Some(Core::Router(core, records)), heard) => {
                if let Some((from, packet)) = heard.filter(|_| by_node) {
                    records.receive_feedback(now, from, packet);
                }
                records.check(now, core, said)
            }
            _ => Ok(()),
        };
        if let Err(violation) = judged {
            self.report(violation);
        }
    }

    /// Executes all outputs of the gateway or router, and returns the packets that it has sent.
    fn drain_gateway(&mut self) -> Vec<(To, Bytes)> {
        let (me, from) = (Party::Gateway, gateway_address());
        let now = self.local_now(me);
        let mut said = Vec::new();
        loop {
            let Some(core) = &mut self.gateway.core else { return said };
            match core.poll_output(now) {
                Output::Send { to, packet } => {
                    for &address in to.addresses() {
                        if address == GROUP {
                            self.transmit_to_group(me, from, request_address, packet.clone());
                        } else {
                            let receiver = self.party(address);
                            // A gateway sends to all nodes, a router to one.
                            let to_all = matches!(receiver, Party::Node(_)) && self.config.router.is_none();
                            let via = if to_all && self.config.unicast { Via::Group } else { Via::Unicast };
                            self.transmit(me, from, receiver, address, via, packet.clone());
                        }
                    }
                    said.push((to, packet));
                }
                Output::SendAs { from, to, packet } => {
                    self.transmit(me, from, self.party(to), to, Via::Unicast, packet);
                }
                Output::Timeout(at) => {
                    self.set_alarm(me, at);
                    return said;
                }
            }
        }
    }
}
