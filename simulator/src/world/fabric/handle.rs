use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::Via;
use rand::rngs::SmallRng;

use super::imposter::Imposter;
use super::nat::Nat;
use super::outside::Export;
use super::path::Fabric;
use super::transit::Transit;
use crate::addresses::{PEER_GROUP, REQUEST_GROUP};
use crate::event::EventKind;
use crate::flight::Party;
use crate::network::NetworkConfig;
use crate::world::context::Context;
use crate::world::datagram::Datagram;

/// Controls a world's network.
///
/// Dereferences to [`Transit`], which holds the rules for [dropping](Transit::lose_when) datagrams.
pub struct NetworkMut<'a> {
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> NetworkMut<'a> {
    pub(crate) fn new(fabric: &'a mut Fabric, cx: &'a mut Context) -> Self {
        Self { fabric, cx }
    }

    /// Blocks traffic in one direction.
    pub fn block(&mut self, from: Party, to: Party) {
        if self.fabric.transit_mut().block(from, to) {
            self.cx.record(EventKind::Blocked { from, to, more: 0 });
        }
    }

    /// Cuts a node off from clients, aggregators, and all nodes except `reachable`.
    pub fn isolate(&mut self, id: u16, reachable: &[u16]) {
        let aggregators = (0..self.cx.config.aggregators).map(Party::Aggregator);
        for other in self.cx.nodes_and_clients().chain(aggregators) {
            let is_reachable =
                matches!(other, Party::Node(node) if reachable.contains(&node) || node == id);
            if !is_reachable {
                self.block(Party::Node(id), other);
                self.block(other, Party::Node(id));
            }
        }
    }

    /// Undoes [`block`](Self::block), [`isolate`](Self::isolate), [`lose_when`](Transit::lose_when)
    /// and [`impersonate`](Self::impersonate).
    pub fn heal(&mut self) {
        self.fabric.transit_mut().heal();
        self.fabric.set_imposter(None);
        self.cx.record(EventKind::Healed);
    }

    /// Reconfigures the network.
    pub fn set_config(&mut self, config: NetworkConfig) {
        self.fabric.transit_mut().set_config(config);
        self.cx
            .record_with(EventKind::NetworkChanged, || config.to_string());
    }

    /// Replaces or removes a client's NAT, changing its public address.
    pub fn set_nat(&mut self, client: usize, nat: Option<Nat>) {
        self.fabric.translation_mut(client).reset(nat);
    }

    /// Delivers a [`Flight`](crate::Flight) intercepted by a `lose_when` rule, immediately and
    /// without further faults.
    pub fn arrive_late(&mut self, from: Address, to: Address, packet: Bytes, wire: Bytes) {
        let sender = self.cx.party_at(from);
        let mut datagram = Datagram::new(
            self.cx.now(),
            (sender, from),
            (self.cx.party_at(to), to),
            Via::Unicast,
            packet,
        );
        if self.cx.config.seals {
            datagram.sealed = Some(Box::new(wire));
        }
        self.fabric.transit_mut().deliver_immediately(
            sender,
            datagram,
            &mut self.cx.event_queue,
            &mut self.cx.observer,
        );
    }

    /// Injects invalid messages ahead of a fraction `share` of internal messages, until
    /// [`heal`](Self::heal).
    pub fn impersonate(&mut self, share: f64) {
        let imposter = if share > 0.0 {
            Some(Imposter::new(share, &self.cx.config))
        } else {
            None
        };
        self.fabric.set_imposter(imposter);
    }

    /// Has a keyless attacker replay some of the run's sealed datagrams.
    pub fn replay(&mut self, rng: &mut SmallRng) {
        self.fabric.replay(rng, self.cx);
    }

    /// Sends a datagram from an external address.
    pub fn send_raw(&mut self, from: Address, to: Address, packet: Bytes) {
        self.fabric
            .transmit((Party::Raw, from), to, Via::Unicast, packet, self.cx);
    }

    /// Multicasts a request from an external address.
    pub fn send_raw_to_group(&mut self, from: Address, packet: Bytes) {
        self.fabric
            .multicast((Party::Raw, from), REQUEST_GROUP, packet, self.cx);
    }

    /// Drains the datagrams received at an external address.
    pub fn take_received(&mut self, address: Address) -> Vec<Bytes> {
        self.fabric.outside_mut().take_mail(address)
    }

    /// Forwards this world's multicasts, and its replies to `other`'s hosts, to `other`. The first
    /// call only connects the worlds.
    pub fn pass_to(&mut self, mut other: NetworkMut<'_>) {
        for Export { from, to, packet } in self.fabric.outside_mut().take_exports() {
            other.cx.observer.faults_mut().from_neighbour += 1;
            match to {
                REQUEST_GROUP | PEER_GROUP => {
                    other
                        .fabric
                        .multicast((Party::Raw, from), to, packet, other.cx)
                }
                _ => other.send_raw(from, to, packet),
            }
        }
    }
}

impl Deref for NetworkMut<'_> {
    type Target = Transit;

    fn deref(&self) -> &Transit {
        self.fabric.transit()
    }
}

impl DerefMut for NetworkMut<'_> {
    fn deref_mut(&mut self) -> &mut Transit {
        self.fabric.transit_mut()
    }
}
