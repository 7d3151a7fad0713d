use bytes::Bytes;
use hovercraft_core::Addresses;
use r2p2::server::Via;
use r2p2::{Address, Instant};
use r2p2_seal::WallTime;
use rand::rngs::SmallRng;

use super::eavesdropper::Eavesdropper;
use super::imposter::Imposter;
use super::nat::Translation;
use super::outside::Outside;
use super::seals::{ControlPacket, Seals, Thread};
use super::transit::Transit;
use crate::addresses::{
    PEER_GROUP, PEER_PORT, START_PORT, addresses, aggregator_address, client_address, host_index,
    octets,
};
use crate::event::{EventKind, Fate};
use crate::flight::Party;
use crate::world::config::WorldConfig;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::time::event_queue::ScheduledEvent;

/// Seals, fans out and NAT-translates datagrams, then passes them to [`Transit`].
pub(crate) struct Fabric {
    transit: Transit,
    routes: Vec<Addresses>,
    translations: Vec<Translation>,
    seals: Option<Seals>,
    eavesdropper: Eavesdropper,
    imposter: Option<Imposter>,
    outside: Outside,
}

impl Fabric {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            transit: Transit::new(config),
            routes: (1..=config.hosts()).map(addresses).collect(),
            translations: (0..config.clients)
                .map(|_| Translation::default())
                .collect(),
            seals: if config.seals {
                Some(Seals::new(config))
            } else {
                None
            },
            eavesdropper: Eavesdropper::default(),
            imposter: None,
            outside: Outside::default(),
        }
    }

    pub(crate) fn transit(&self) -> &Transit {
        &self.transit
    }

    pub(super) fn transit_mut(&mut self) -> &mut Transit {
        &mut self.transit
    }

    pub(crate) fn seals(&self) -> Option<&Seals> {
        self.seals.as_ref()
    }

    pub(crate) fn seals_mut(&mut self) -> Option<&mut Seals> {
        self.seals.as_mut()
    }

    pub(crate) fn imposter_mut(&mut self) -> Option<&mut Imposter> {
        self.imposter.as_mut()
    }

    pub(super) fn set_imposter(&mut self, imposter: Option<Imposter>) {
        self.imposter = imposter;
    }

    pub(crate) fn outside_mut(&mut self) -> &mut Outside {
        &mut self.outside
    }

    pub(super) fn translation_mut(&mut self, client: usize) -> &mut Translation {
        &mut self.translations[client]
    }

    pub(crate) fn routes(&self) -> &[Addresses] {
        &self.routes
    }

    pub(crate) fn reroute(&mut self, id: u16, addresses: Addresses) {
        self.routes[host_index(id)] = addresses;
    }

    pub(crate) fn start_protectors(
        &mut self,
        party: Party,
        addresses: Option<Addresses>,
        date: WallTime,
    ) {
        if let Some(seals) = &mut self.seals {
            seals.start_protectors(party, addresses, date);
        }
    }

    pub(crate) fn transmit(
        &mut self,
        from: (Party, Address),
        to: Address,
        via: Via,
        packet: Bytes,
        cx: &mut Context,
    ) {
        let (sender, _) = from;
        let datagram = Datagram::new(cx.now(), from, (cx.party_at(to), to), via, packet);
        self.send_or_queue(sender, datagram, cx);
    }

    pub(crate) fn multicast(
        &mut self,
        from: (Party, Address),
        group: Address,
        packet: Bytes,
        cx: &mut Context,
    ) {
        let (sender, _) = from;
        let datagram = Datagram::new(cx.now(), from, (Party::Raw, group), Via::Group, packet);
        self.send_or_queue(sender, datagram, cx);
    }

    fn send_or_queue(&mut self, sender: Party, datagram: Datagram, cx: &mut Context) {
        match &mut self.seals {
            Some(seals) if sender != Party::Raw => seals.queue(datagram),
            _ => self.send_now(sender, datagram, cx),
        }
    }

    /// Seals and sends a thread's queued datagrams. `date` is its machine's time of day.
    pub(crate) fn flush(
        &mut self,
        sender: Party,
        thread: Thread,
        date: WallTime,
        cx: &mut Context,
    ) {
        let Some(seals) = &mut self.seals else { return };
        let (datagrams, verdict) = seals.seal(sender, thread, date);
        cx.record_verdict(verdict);
        for datagram in datagrams {
            self.send_now(sender, datagram, cx);
        }
    }

    /// Puts a datagram on the sender's link, and carries a copy to each of its receivers.
    fn send_now(&mut self, sender: Party, mut datagram: Datagram, cx: &mut Context) {
        datagram.exchange_position = cx.exchanges.position();
        if cx.config.checks {
            if let Some(what) = cx.exchanges.missed_bound(sender, datagram.kind) {
                cx.observer.record_missed_bound(cx.now(), what);
            }
            cx.record_verdict(cx.exchanges.check_sent(sender, datagram.kind));
        }

        if datagram.is_multicast() {
            self.send_multicast(sender, datagram, cx);
            return;
        }

        let now = cx.now();
        let departed = if sender == datagram.to {
            Some(now)
        } else {
            self.transit.depart(now, sender, datagram.wire().len())
        };

        if let Party::Aggregator(_) = datagram.to {
            // All aggregators share one address, so each receives a copy.
            for number in 1..cx.config.aggregators {
                let copy = datagram.copy_for(Party::Aggregator(number), datagram.destination);
                self.carry(departed, sender, copy, cx);
            }
        }
        self.carry(departed, sender, datagram, cx);
    }

    fn send_multicast(&mut self, sender: Party, datagram: Datagram, cx: &mut Context) {
        let now = cx.now();
        let is_internal = datagram.destination == PEER_GROUP;
        self.outside
            .export(datagram.source, datagram.destination, datagram.wire());
        let departed = self.transit.depart(now, sender, datagram.wire().len());

        for id in 1..=cx.config.hosts() {
            let to = Party::Node(id);
            if sender == to && !cx.config.loopback {
                continue;
            }

            let route = &self.routes[host_index(id)];
            let address = if is_internal {
                route.peers
            } else {
                route.requests
            };
            // Loopback traffic doesn't use the host's link.
            let departed = if sender == to { Some(now) } else { departed };
            self.carry(departed, sender, datagram.copy_for(to, address), cx);
        }

        if is_internal {
            for number in 0..cx.config.aggregators {
                let copy = datagram.copy_for(Party::Aggregator(number), aggregator_address());
                self.carry(departed, sender, copy, cx);
            }
        }
    }

    /// Carries a datagram through any NAT and across the network.
    ///
    /// `departed` is `None` if the sender's queue overflowed.
    fn carry(
        &mut self,
        departed: Option<Instant>,
        sender: Party,
        mut datagram: Datagram,
        cx: &mut Context,
    ) {
        let passes_nat = self.traverse_nat(sender, &mut datagram, cx);
        self.eavesdropper.record(&datagram);

        let has_receiver_moved =
            matches!(datagram.to, Party::Node(id) if self.has_moved_from(id, datagram.destination));
        let is_reachable = passes_nat && !has_receiver_moved;
        self.transit.cross(
            departed,
            sender,
            datagram,
            is_reachable,
            &mut cx.event_queue,
            &mut cx.observer,
        );
    }

    /// Returns whether the client's NAT lets the datagram through.
    fn traverse_nat(&mut self, sender: Party, datagram: &mut Datagram, cx: &mut Context) -> bool {
        match (sender, datagram.to) {
            (Party::Client(number), _) => {
                let is_multicast = datagram.via == Via::Group && !cx.config.unicast;
                let translation = &mut self.translations[number];
                let Some(public) = translation.translate_outbound(
                    datagram.source,
                    datagram.destination,
                    is_multicast,
                ) else {
                    return false;
                };

                if public != datagram.source {
                    datagram.source = public;
                    cx.checkers[0].on_client_send(public, &datagram.packet);
                }
                true
            }
            (_, Party::Client(number)) => self.translations[number].allows_inbound(
                client_address(number),
                datagram.source,
                datagram.destination,
            ),
            _ => true,
        }
    }

    /// Whether `address` is a former address of host `id`.
    ///
    /// The third octet of an address counts the host's moves.
    fn has_moved_from(&self, id: u16, address: Address) -> bool {
        octets(address)[2] != octets(self.routes[host_index(id)].peers)[2]
    }

    pub(super) fn replay(&mut self, rng: &mut SmallRng, cx: &mut Context) {
        for datagram in self.eavesdropper.generate_replays(rng) {
            cx.observer.faults_mut().replayed += 1;
            cx.checkers[0].on_attacker_send(datagram.source, &datagram.packet);
            self.transit.deliver_immediately(
                cx.party_at(datagram.source),
                datagram,
                &mut cx.event_queue,
                &mut cx.observer,
            );
        }
    }

    pub(crate) fn arrive(&mut self, datagram: Datagram, cx: &mut Context) {
        match self.transit.arrive(cx.now(), &datagram) {
            Some(at) => cx
                .event_queue
                .schedule(at, ScheduledEvent::Deliver(datagram)),
            None => self.record_overflow(&datagram, cx),
        }
    }

    pub(crate) fn record_overflow(&mut self, datagram: &Datagram, cx: &mut Context) {
        self.transit.record_overflow(
            cx.now(),
            cx.party_at(datagram.source),
            datagram,
            &mut cx.observer,
        );
    }

    pub(crate) fn record_delivery(
        &mut self,
        datagram: &Datagram,
        is_listening: bool,
        cx: &mut Context,
    ) -> Party {
        let Datagram {
            id, to, kind: what, ..
        } = *datagram;
        let now = cx.now();
        let from = cx.party_at(datagram.source);
        self.transit.count_delivery(now, from, datagram);
        cx.exchanges.on_receive(datagram.exchange_position);

        let fate = if is_listening {
            Fate::Delivered(now)
        } else {
            Fate::Unheard(now)
        };
        cx.record(EventKind::Datagram {
            id,
            from,
            to,
            what,
            len: datagram.wire().len(),
            fate,
        });
        from
    }

    /// Returns `None` if the protector rejects or consumes the datagram. `date` is the receiver's
    /// time of day.
    pub(crate) fn unseal(
        &mut self,
        datagram: Datagram,
        date: WallTime,
        cx: &mut Context,
    ) -> Option<Datagram> {
        let Some(seals) = &mut self.seals else {
            return Some(datagram);
        };

        let (opened, verdict) = seals.open(cx.now(), date, &datagram);
        cx.record_verdict(verdict);
        if opened.is_none() && datagram.kind == "feedback" {
            cx.tally.count("feedback_refused");
        }

        self.send_control_packets(&datagram, date, cx);
        opened
    }

    /// Sends the protector's own responses to `datagram`, such as challenges.
    fn send_control_packets(&mut self, datagram: &Datagram, date: WallTime, cx: &mut Context) {
        let receiver = datagram.to;
        let source = match receiver {
            Party::Node(_) if datagram.destination.port() == START_PORT => datagram.destination,
            Party::Node(id) if datagram.destination.port() == PEER_PORT => {
                self.routes[host_index(id)].peers
            }
            Party::Node(id) => self.routes[host_index(id)].requests,
            Party::Client(number) => client_address(number),
            _ => datagram.destination,
        };

        while let Some(seals) = &mut self.seals
            && let Some(ControlPacket {
                to,
                packet,
                verdict,
            }) = seals.poll_control(receiver, date)
        {
            cx.record_verdict(verdict);
            let mut control = Datagram::new(
                cx.now(),
                (receiver, source),
                (cx.party_at(to), to),
                Via::Unicast,
                packet.clone(),
            );
            control.kind = "protector";
            control.sealed = Some(Box::new(packet));
            self.send_now(receiver, control, cx);
        }
    }
}
