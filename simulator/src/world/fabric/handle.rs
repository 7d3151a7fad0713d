//! Faults of the network, and datagrams from outside the world.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::Via;
use rand::rngs::SmallRng;

use super::imposter::Imposter;
use super::nat::Nat;
use super::path::Fabric;
use super::transit::Transit;
use crate::addresses::{GROUP, PEER_GROUP};
use crate::event::EventKind;
use crate::flight::Party;
use crate::network::NetworkConfig;
use crate::world::context::Context;
use crate::world::datagram::Datagram;

/// A handle that changes the network of a world, or sends datagrams into it.
///
/// It dereferences to the [`Transit`], which has the rules for [losing](Transit::lose_when)
/// selected datagrams.
pub struct NetworkMut<'a> {
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> NetworkMut<'a> {
    pub(crate) fn new(fabric: &'a mut Fabric, cx: &'a mut Context) -> Self {
        Self { fabric, cx }
    }

    // Faults.

    /// Drops everything that one party sends to another.
    pub fn block(&mut self, from: Party, to: Party) {
        if self.fabric.transit_mut().block(from, to) {
            self.cx.record(EventKind::Blocked { from, to, more: 0 });
        }
    }

    /// Cuts a node off from all other nodes, clients and aggregators, except for the nodes in
    /// `friends`.
    pub fn isolate(&mut self, id: u16, friends: &[u16]) {
        for other in self
            .cx
            .nodes_and_clients()
            .chain((0..self.cx.config.aggregators).map(Party::Aggregator))
        {
            let friend =
                matches!(other, Party::Node(node) if friends.contains(&node) || node == id);
            if !friend {
                self.block(Party::Node(id), other);
                self.block(other, Party::Node(id));
            }
        }
    }

    /// Reverts [`block`](Self::block), [`isolate`](Self::isolate),
    /// [`lose_when`](Transit::lose_when) and [`impersonate`](Self::impersonate).
    pub fn heal(&mut self) {
        self.fabric.transit_mut().heal();
        self.fabric.set_imposter(None);
        self.cx.record(EventKind::Healed);
    }

    /// Changes the network's configuration.
    pub fn set_config(&mut self, config: NetworkConfig) {
        self.fabric.transit_mut().set_config(config);
        self.cx
            .record_with(EventKind::NetworkChanged, || config.to_string());
    }

    /// Puts a client behind a new NAT, or behind none. Its public address changes, unless it had no
    /// NAT and gets none.
    pub fn set_nat(&mut self, client: usize, nat: Option<Nat>) {
        self.fabric.translation_mut(client).reset(nat);
    }

    /// Delivers now a datagram that a `lose_when` rule has intercepted earlier. It meets no further
    /// network faults. `packet` and `wire` are the fields of its [`Flight`](crate::Flight).
    pub fn arrive_late(&mut self, from: Address, to: Address, packet: Bytes, wire: Bytes) {
        let sender = self.cx.party(from);
        let datagram = Datagram::new(
            self.cx.now(),
            (sender, from),
            (self.cx.party(to), to),
            Via::Unicast,
            packet,
        );
        let datagram = Datagram {
            sealed: self.cx.config.seals.then(|| Box::new(wire)),
            ..datagram
        };
        self.fabric.transit_mut().bypass(
            sender,
            datagram,
            &mut self.cx.event_queue,
            &mut self.cx.observer,
        );
    }

    // Attackers.

    /// Injects invalid messages before the fraction `share` of the messages that nodes and
    /// aggregators receive from each other, until [`heal`](Self::heal).
    pub fn impersonate(&mut self, share: f64) {
        self.fabric
            .set_imposter((share > 0.0).then(|| Imposter::new(share, &self.cx.config)));
    }

    /// Lets an attacker without a key replay some of the encrypted datagrams of the run.
    pub fn replay(&mut self, rng: &mut SmallRng) {
        self.fabric.replay(rng, self.cx);
    }

    // Addresses outside the world.

    /// Sends a datagram from an address outside the world to one address.
    pub fn send_raw(&mut self, from: Address, to: Address, packet: Bytes) {
        self.fabric
            .transmit((Party::Raw, from), to, Via::Unicast, packet, self.cx);
    }

    /// Sends a datagram from an address outside the world to the request group of all nodes.
    pub fn send_raw_to_group(&mut self, from: Address, packet: Bytes) {
        self.fabric
            .multicast((Party::Raw, from), GROUP, packet, self.cx);
    }

    /// Takes the datagrams that have arrived at an address outside the world.
    pub fn mailbox(&mut self, address: Address) -> Vec<Bytes> {
        self.fabric.outside_mut().take_mail(address)
    }

    /// Passes to the network of another world what this one has sent to it since the last call: all
    /// multicast, and replies to its hosts. The first call only connects the worlds.
    pub fn pass_to(&mut self, mut other: NetworkMut<'_>) {
        for (from, to, packet) in self.fabric.outside_mut().take_exports() {
            other.cx.observer.faults_mut().of_neighbour += 1;
            match to {
                GROUP | PEER_GROUP => {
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
