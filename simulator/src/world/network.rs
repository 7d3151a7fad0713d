//! The path of a datagram: rules, partitions, corruption, queues and sockets. [`crate::network`]
//! decides latency and random loss.

use std::time::Duration;

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

use super::addresses::{GROUP, PEER_GROUP, PEER_PORT, after_moves, aggregator_address, request_address};
use super::{EventKind, ScheduledEvent, World};
use crate::flight::{Flight, Party, describe, internal};
use crate::network::{Crossing, Full, NetworkConfig, Socket};
use crate::recording::Sent;
use crate::streams::stream;

/// Returns whether a datagram is lost.
pub(super) type Rule = Box<dyn FnMut(&Flight<'_>) -> bool>;

/// A datagram in flight.
#[derive(Debug)]
pub(super) struct Datagram {
    /// Number of the datagram in its run.
    pub(super) id: u64,
    pub(super) to: Party,
    pub(super) address: Address,
    pub(super) via: Via,
    pub(super) from: Address,
    /// Name of its kind; see [`Flight::what`].
    pub(super) what: &'static str,
    pub(super) packet: Bytes,
    /// Whether the network flipped a bit.
    pub(super) is_corrupt: bool,
}

impl World {
    /// Drops everything that one party sends to another.
    pub fn block(&mut self, from: Party, to: Party) {
        if self.blocked.insert((from, to)) {
            self.record_event(EventKind::Blocked { from, to, more: 0 });
        }
    }

    /// Cuts a node off from all other nodes, clients and aggregators, except for the nodes in
    /// `friends`.
    pub fn isolate(&mut self, id: u16, friends: &[u16]) {
        let parties: Vec<Party> = self
            .hosts
            .iter()
            .map(|host| Party::Node(host.id.0))
            .chain((0..self.clients.len()).map(Party::Client))
            .chain((0..self.aggregators()).map(Party::Aggregator))
            .collect();
        for other in parties {
            let friend = matches!(other, Party::Node(node) if friends.contains(&node) || node == id);
            if !friend {
                self.block(Party::Node(id), other);
                self.block(other, Party::Node(id));
            }
        }
    }

    /// Reverts [`World::block`], [`World::isolate`], [`World::lose_when`] and
    /// [`World::impersonate`].
    pub fn heal(&mut self) {
        self.blocked.clear();
        self.rules.clear();
        self.imposter = None;
        self.record_event(EventKind::Healed);
    }

    /// Reverts [`World::block`] and [`World::isolate`], but keeps the rules of
    /// [`World::lose_when`].
    pub fn reconnect(&mut self) {
        self.blocked.clear();
    }

    /// Drops every datagram for which `rule` returns true. Returns a number for
    /// [`World::remove_rule`].
    pub fn lose_when(&mut self, rule: impl FnMut(&Flight<'_>) -> bool + 'static) -> u64 {
        self.next_rule += 1;
        self.rules.push((self.next_rule, Box::new(rule)));
        self.next_rule
    }

    /// Removes a rule.
    pub fn remove_rule(&mut self, number: u64) {
        self.rules.retain(|(other, _)| *other != number);
    }

    /// Changes the network's configuration.
    pub fn set_network(&mut self, network: NetworkConfig) {
        self.network.set_config(network);
        self.record_event_with(EventKind::NetworkChanged, || network.to_string());
    }

    /// Sets the processing time of one node for each datagram. `None` restores the value of the
    /// [network's configuration](NetworkConfig::processing).
    pub fn set_processing(&mut self, id: u16, processing: Option<Duration>) {
        self.host_mut(id).processing = processing;
    }

    /// Sends a datagram from an address outside the world to the request group of all nodes.
    pub fn send_raw_to_group(&mut self, from: Address, packet: Bytes) {
        self.transmit_to_group(Party::Raw, from, request_address, packet);
    }

    /// Sends a datagram from an address outside the world to one address.
    pub fn send_raw(&mut self, from: Address, to: Address, packet: Bytes) {
        self.transmit(Party::Raw, from, self.party(to), to, Via::Unicast, packet);
    }

    /// Lets a datagram that a rule has held back arrive now. It has crossed the network already.
    pub(crate) fn arrive_late(&mut self, from: Address, address: Address, packet: Bytes) {
        let (to, via) = (self.party(address), Via::Unicast);
        let flight = describe(self.now, self.party(from), to, via, &packet);
        let (id, what) = (self.number(&flight, [from, address], Sent::default()), flight.what);
        self.traffic.sent(what);
        let datagram = Datagram { id, to, address, via, from, what, packet, is_corrupt: false };
        self.schedule(self.now, ScheduledEvent::Deliver(datagram));
    }

    /// Takes the datagrams that have arrived at an address outside the world.
    pub fn mailbox(&mut self, address: Address) -> Vec<Bytes> {
        self.mailboxes.remove(&address).unwrap_or_default()
    }

    /// Sends a datagram to one receiver.
    pub(super) fn transmit(
        &mut self,
        from: Party,
        source: Address,
        to: Party,
        address: Address,
        via: Via,
        packet: Bytes,
    ) {
        let departed = if from == to { Some(self.now) } else { self.depart(from, packet.len()) };
        let what = describe(self.now, from, to, via, &packet).what;
        if let Party::Aggregator(_) = to {
            // All aggregators share one address, so each receives a copy.
            for number in 1..self.aggregators() {
                let (to, packet) = (Party::Aggregator(number), packet.clone());
                let datagram = Datagram { id: 0, to, address, via, from: source, what, packet, is_corrupt: false };
                self.cross(departed, from, datagram);
            }
        }
        let datagram = Datagram { id: 0, to, address, via, from: source, what, packet, is_corrupt: false };
        self.cross(departed, from, datagram);
    }

    /// Sends one datagram to all nodes; internal messages also reach the aggregators. The network
    /// decides separately for each receiver whether it is lost.
    pub(super) fn transmit_to_group(
        &mut self,
        from: Party,
        source: Address,
        address_of: fn(u16) -> Address,
        packet: Bytes,
    ) {
        let is_internal = address_of(1).port() == PEER_PORT;
        self.export(source, if is_internal { PEER_GROUP } else { GROUP }, &packet);
        let departed = self.depart(from, packet.len());
        let what = describe(self.now, from, Party::Raw, Via::Group, &packet).what;
        for id in 1..=self.config.hosts() {
            if from == Party::Node(id) && !self.config.loopback {
                continue;
            }
            let address = after_moves(address_of(id), self.host(id).moves);
            let (to, packet) = (Party::Node(id), packet.clone());
            // A datagram from a host to itself does not use its link.
            let departed = if from == to { Some(self.now) } else { departed };
            let via = Via::Group;
            let datagram = Datagram { id: 0, to, address, via, from: source, what, packet, is_corrupt: false };
            self.cross(departed, from, datagram);
        }
        if is_internal {
            for number in 0..self.aggregators() {
                let (to, address, packet) = (Party::Aggregator(number), aggregator_address(), packet.clone());
                let via = Via::Group;
                let datagram = Datagram { id: 0, to, address, via, from: source, what, packet, is_corrupt: false };
                self.cross(departed, from, datagram);
            }
        }
    }

    /// Returns when a datagram has left its host, or `None` if the queue was full.
    fn depart(&mut self, from: Party, len: usize) -> Option<Instant> {
        match self.link_of(from) {
            Some(link) => self.network.depart(self.now, link, len),
            None => Some(self.now),
        }
    }

    fn cross(&mut self, departed: Option<Instant>, from: Party, mut datagram: Datagram) {
        let passes_nat = self.translate(from, &mut datagram);
        let corrupt = self.network.config().corrupt;
        let mut how = Sent::default();
        let kind = datagram.what;
        self.traffic.sent(kind);
        if corrupt > 0.0 && self.rng.random_bool(corrupt) {
            self.faults.corrupted += 1;
            self.traffic.corrupted(kind);
            let rng = &mut stream(self.config.seed, "bit", self.sent);
            datagram.packet = flip_a_bit(datagram.packet, rng);
            datagram.what = describe(self.now, from, datagram.to, datagram.via, &datagram.packet).what;
            how.corrupted = true;
            datagram.is_corrupt = true;
        }
        let Datagram { to, via, address, from: source, what, ref packet, .. } = datagram;
        let flight = Flight { at: self.now, from, to, via, what, packet };
        let len = packet.len();
        let id = self.number(&flight, [source, address], how);
        // Every random value is drawn whatever the rules decide, so that a rule changes nothing
        // else in the run.
        let Crossing { lost, at, copy_at } =
            self.network.cross(departed.unwrap_or(self.now), self.link_of(from), self.link_of(to));
        let ruled_out = self.rules.iter_mut().any(|(_, rule)| rule(&flight));
        if departed.is_none() {
            self.traffic.lost(kind);
            self.overflowed(EventKind::Overflowed { id, from, to, what, len });
            return;
        }
        let lost = lost && from != to;
        let has_left = matches!(to, Party::Node(id) if super::addresses::octets(address)[2] != self.host(id).moves);
        if lost || ruled_out || has_left || !passes_nat || self.blocked.contains(&(from, to)) {
            self.lost += 1;
            self.traffic.lost(kind);
            if lost {
                self.faults.lost += 1;
                self.record_event(EventKind::Lost { id, from, to, what, len });
            } else {
                self.faults.cut += 1;
                self.record_event(EventKind::Cut { id, from, to, what, len });
            }
            return;
        }
        let has_link = from != to && self.network.has_links() && self.link_of(to).is_some();
        let event = if has_link { ScheduledEvent::Arrive } else { ScheduledEvent::Deliver };
        if let Some(copy_at) = copy_at {
            self.faults.duplicated += 1;
            self.traffic.duplicated(kind);
            let id = self.number(&flight, [source, address], Sent { copy_of: Some(id), ..how });
            let packet = datagram.packet.clone();
            self.schedule(copy_at, event(Datagram { id, packet, ..datagram }));
        }
        datagram.id = id;
        self.schedule(at, event(datagram));
    }

    /// Assigns the next number to a datagram, and records the datagram.
    fn number(&mut self, flight: &Flight<'_>, addresses: [Address; 2], how: Sent) -> u64 {
        self.sent += 1;
        if let Some(recording) = &mut self.recording {
            recording.sent(self.sent, flight, addresses, how);
        }
        self.sent
    }

    /// Handles a datagram that reaches the receiver's link.
    pub(super) fn arrive(&mut self, datagram: Datagram) {
        let link = self.link_of(datagram.to).expect("only datagrams to parties with a link arrive here");
        match self.network.arrive(self.now, link, datagram.packet.len()) {
            Some(at) => self.schedule(at, ScheduledEvent::Deliver(datagram)),
            None => self.no_room(&datagram),
        }
    }

    /// Handles a datagram that reaches a node's socket.
    pub(super) fn receive(&mut self, id: u16, datagram: Datagram) {
        let processing = self.processing(id);
        let host = self.host_mut(id);
        let reads_at_once = processing.is_zero() && !host.is_paused && host.sockets.is_empty();
        if reads_at_once || host.running.is_none() {
            self.deliver(datagram);
            return;
        }
        let socket = if datagram.address.port() == PEER_PORT { Socket::Peers } else { Socket::Clients };
        let (len, socket_max) = (datagram.packet.len(), self.network.config().socket_max);
        if let Err(Full(datagram)) = self.host_mut(id).sockets.push(socket, len, datagram, socket_max) {
            self.no_room(&datagram);
        }
        self.read_on(id);
    }

    /// Starts processing the next datagram of a node, unless there is none, or one is in progress.
    pub(super) fn read_on(&mut self, id: u16) {
        let processing = self.processing(id);
        let now = self.now;
        let host = self.host_mut(id);
        if !host.is_paused && !host.reads && !host.sockets.is_empty() {
            host.reads = true;
            let generation = host.reads_generation;
            self.schedule(now + processing, ScheduledEvent::Read { node: id, generation });
        }
    }

    /// Ends the processing of a datagram: the node reacts to it now.
    pub(super) fn read(&mut self, id: u16, generation: u64) {
        let host = self.host_mut(id);
        if host.reads_generation != generation {
            return;
        }
        host.reads = false;
        // A paused node continues to read when it resumes.
        if host.is_paused {
            return;
        }
        for number in 0..self.config.read_at_once {
            let host = self.host_mut(id);
            let Some(datagram) = host.sockets.pop() else { break };
            let is_delayed = host.was_paused;
            host.was_paused &= !host.sockets.is_empty();
            if is_delayed {
                self.note_delayed(id);
            }
            if number > 0 {
                self.check_between(id);
            }
            self.hand_in(datagram, number == 0);
        }
        self.drive_node(id);
        self.read_on(id);
    }

    /// Tells a node that the next datagram may have waited in its socket.
    fn note_delayed(&mut self, id: u16) {
        let now = self.local_now(Party::Node(id));
        if let Some(running) = &mut self.host_mut(id).running {
            running.node.note_delayed(now);
        }
    }

    fn processing(&self, id: u16) -> Duration {
        self.host(id).processing.unwrap_or(self.network.config().processing)
    }

    fn no_room(&mut self, datagram: &Datagram) {
        let (from, to, what) = (self.party(datagram.from), datagram.to, datagram.what);
        self.traffic.lost(what);
        self.overflowed(EventKind::Overflowed { id: datagram.id, from, to, what, len: datagram.packet.len() });
    }

    fn overflowed(&mut self, what: EventKind) {
        self.lost += 1;
        self.faults.overflowed += 1;
        self.record_event(what);
    }

    /// Returns the number of a party's link. Addresses outside the world have none.
    fn link_of(&self, party: Party) -> Option<usize> {
        match party {
            Party::Node(id) => Some(usize::from(id) - 1),
            Party::Client(number) => Some(usize::from(self.config.hosts()) + number),
            Party::Aggregator(number) => {
                Some(usize::from(self.config.hosts()) + self.clients.len() + usize::from(number))
            }
            // The gateway has the last link, after those of nodes, clients and aggregators.
            Party::Gateway => Some(self.network.hosts() - 1),
            Party::Raw => None,
        }
    }
}

/// Flips one bit; see [`NetworkConfig::corrupt`].
fn flip_a_bit(packet: Bytes, rng: &mut SmallRng) -> Bytes {
    const MAGIC: std::ops::Range<usize> = 0..8;
    const KIND: std::ops::Range<usize> = 16..20;
    const ACK: u8 = 3;
    const INTERNAL: u8 = 7;
    const ENVELOPE_END: usize = 8 * (8 + hovercraft_core::message::ENVELOPE_LEN);
    if packet.len() < 8 {
        return packet;
    }
    let fetched = packet[2] >> 4 == INTERNAL && matches!(internal(&packet), "fetch" | "bodies" | "hint");
    let bit = match rng.random_range(0..3) {
        0 if fetched && packet.len() * 8 > ENVELOPE_END => rng.random_range(ENVELOPE_END..packet.len() * 8),
        1 => rng.random_range(MAGIC),
        // With that bit flipped, an ACK *is* a valid response: nothing in the published format
        // distinguishes them.
        _ if packet[2] >> 4 == ACK => rng.random_range(MAGIC),
        // The upper half of the byte; bits are counted from the left.
        _ => rng.random_range(KIND),
    };
    let mut bytes = packet.to_vec();
    bytes[bit / 8] ^= 0x80 >> (bit % 8);
    bytes.into()
}
