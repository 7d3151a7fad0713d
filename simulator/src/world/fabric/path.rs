//! The path of a datagram from the core of its sender to that of its receiver.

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
use super::seals::{Seals, Thread};
use super::transit::Transit;
use crate::addresses::{
    PEER_GROUP, PEER_PORT, START_PORT, addresses, aggregator_address, client_address, octets, slot,
};
use crate::event::{EventKind, Fate};
use crate::flight::Party;
use crate::world::config::WorldConfig;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::time::event_queue::ScheduledEvent;

/// Carries the datagrams of all processes. Each is encrypted, copied for the receivers of its
/// group, translated by a NAT, and passed to the [`Transit`], which schedules its arrival.
pub(crate) struct Fabric {
    transit: Transit,
    /// The addresses at which the hosts of nodes can be reached at present.
    routes: Vec<Addresses>,
    /// The NAT in front of each client. Without a NAT it changes no datagram.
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
            seals: config.seals.then(|| Seals::new(config)),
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

    /// Returns the present addresses of the hosts of all nodes, in the order of their ids.
    pub(crate) fn routes(&self) -> &[Addresses] {
        &self.routes
    }

    /// Follows a host that has moved to `addresses`. Datagrams to its earlier ones are lost.
    pub(crate) fn reroute(&mut self, id: u16, addresses: Addresses) {
        self.routes[slot(id)] = addresses;
    }

    // Sending.

    /// Gives a process new packet protectors, if the world encrypts packets; see [`Seals::start`].
    pub(crate) fn start_protectors(
        &mut self,
        party: Party,
        addresses: Option<Addresses>,
        date: WallTime,
    ) {
        if let Some(seals) = &mut self.seals {
            seals.start(party, addresses, date);
        }
    }

    /// Sends a datagram to one address. `from` is the sender, with the source address that it uses.
    pub(crate) fn transmit(
        &mut self,
        from: (Party, Address),
        to: Address,
        via: Via,
        packet: Bytes,
        cx: &mut Context,
    ) {
        self.post(
            from.0,
            Datagram::new(cx.now(), from, (cx.party(to), to), via, packet),
            cx,
        );
    }

    /// Sends one datagram to all nodes at the multicast address `group`.
    pub(crate) fn multicast(
        &mut self,
        from: (Party, Address),
        group: Address,
        packet: Bytes,
        cx: &mut Context,
    ) {
        self.post(
            from.0,
            Datagram::new(cx.now(), from, (Party::Raw, group), Via::Group, packet),
            cx,
        );
    }

    /// Sends a datagram. If the world encrypts packets, the datagram is queued until the next
    /// [flush](Self::flush) of its process.
    fn post(&mut self, sender: Party, datagram: Datagram, cx: &mut Context) {
        match &mut self.seals {
            Some(seals) if sender != Party::Raw => seals.queue(datagram),
            _ => self.launch(sender, datagram, cx),
        }
    }

    /// Encrypts and sends the datagrams that a thread has [queued](Self::post). `date` is the time
    /// of day of its machine.
    pub(crate) fn flush(
        &mut self,
        sender: Party,
        thread: Thread,
        date: WallTime,
        cx: &mut Context,
    ) {
        let Some(seals) = &mut self.seals else { return };
        let (datagrams, found) = seals.seal(sender, thread, date);
        cx.judge(found);
        datagrams
            .into_iter()
            .for_each(|datagram| self.launch(sender, datagram, cx));
    }

    /// Hands a datagram to the network.
    fn launch(&mut self, sender: Party, mut datagram: Datagram, cx: &mut Context) {
        datagram.position = cx.exchanges.position();
        if cx.config.checks {
            cx.judge(cx.exchanges.sent(sender, datagram.what));
        }
        if datagram.is_multicast() {
            self.launch_multicast(sender, datagram, cx);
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
                self.cross(
                    departed,
                    sender,
                    datagram.copy_for(Party::Aggregator(number), datagram.address),
                    cx,
                );
            }
        }
        self.cross(departed, sender, datagram, cx);
    }

    /// Hands a datagram for all nodes to the network. Internal messages also reach the aggregators.
    /// The network decides separately for each receiver whether it is lost.
    fn launch_multicast(&mut self, sender: Party, datagram: Datagram, cx: &mut Context) {
        let now = cx.now();
        let is_internal = datagram.address == PEER_GROUP;
        self.outside
            .export(datagram.from, datagram.address, datagram.wire());
        let departed = self.transit.depart(now, sender, datagram.wire().len());

        for id in 1..=cx.config.hosts() {
            let to = Party::Node(id);
            if sender == to && !cx.config.loopback {
                continue;
            }
            let route = &self.routes[slot(id)];
            let address = if is_internal {
                route.peers
            } else {
                route.requests
            };
            // A datagram from a host to itself does not use its link.
            self.cross(
                if sender == to { Some(now) } else { departed },
                sender,
                datagram.copy_for(to, address),
                cx,
            );
        }
        if is_internal {
            for number in 0..cx.config.aggregators {
                self.cross(
                    departed,
                    sender,
                    datagram.copy_for(Party::Aggregator(number), aggregator_address()),
                    cx,
                );
            }
        }
    }

    /// Takes a datagram through the NAT of its sender or receiver, and through the network.
    fn cross(
        &mut self,
        departed: Option<Instant>,
        sender: Party,
        mut datagram: Datagram,
        cx: &mut Context,
    ) {
        let passes_nat = match (sender, datagram.to) {
            (Party::Client(number), _) => {
                let is_multicast = datagram.via == Via::Group && !cx.config.unicast;
                let public = self.translations[number].outbound(
                    datagram.from,
                    datagram.address,
                    is_multicast,
                );
                if let Some(public) = public.filter(|public| *public != datagram.from) {
                    datagram.from = public;
                    cx.checkers[0].client_sends(public, &datagram.packet);
                }
                public.is_some()
            }
            (_, Party::Client(number)) => self.translations[number].admits(
                client_address(number),
                datagram.from,
                datagram.address,
            ),
            _ => true,
        };
        self.eavesdropper.record(&datagram);

        let has_left =
            matches!(datagram.to, Party::Node(id) if self.has_left(id, datagram.address));
        let is_reachable = passes_nat && !has_left;
        self.transit.cross(
            departed,
            sender,
            datagram,
            is_reachable,
            &mut cx.event_queue,
            &mut cx.observer,
        );
    }

    /// Returns whether a host has moved away from `address`. The third byte counts its moves.
    fn has_left(&self, id: u16, address: Address) -> bool {
        octets(address)[2] != octets(self.routes[slot(id)].peers)[2]
    }

    /// Sends some of the encrypted datagrams of the run again, as an attacker.
    pub(super) fn replay(&mut self, rng: &mut SmallRng, cx: &mut Context) {
        for datagram in self.eavesdropper.attack(rng) {
            cx.observer.faults_mut().replayed += 1;
            cx.checkers[0].attacker_sends(datagram.from, &datagram.packet);
            self.transit.bypass(
                cx.party(datagram.from),
                datagram,
                &mut cx.event_queue,
                &mut cx.observer,
            );
        }
    }

    // Receiving.

    /// Schedules the delivery of a datagram that has reached the link of its receiver, unless the
    /// queue of that link is full.
    pub(crate) fn arrive(&mut self, datagram: Datagram, cx: &mut Context) {
        match self.transit.arrive(cx.now(), &datagram) {
            Some(at) => cx
                .event_queue
                .schedule(at, ScheduledEvent::Deliver(datagram)),
            None => self.record_overflow(&datagram, cx),
        }
    }

    /// Records that the receiver's queue or socket had no room for a datagram.
    pub(crate) fn record_overflow(&mut self, datagram: &Datagram, cx: &mut Context) {
        self.transit.overflowed(
            cx.now(),
            cx.party(datagram.from),
            datagram,
            &mut cx.observer,
        );
    }

    /// Records that a datagram reaches its destination host. `is_heard` is whether a process runs
    /// there to receive it. Returns the datagram's sender.
    pub(crate) fn record_delivery(
        &mut self,
        datagram: &Datagram,
        is_heard: bool,
        cx: &mut Context,
    ) -> Party {
        let Datagram { id, to, what, .. } = *datagram;
        let now = cx.now();
        let from = cx.party(datagram.from);
        self.transit.count_delivery(now, from, datagram);
        cx.exchanges.received(datagram.position);

        let fate = if is_heard {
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

    /// Authenticates and decrypts a datagram for its receiver, whose time of day is `date`. Returns
    /// `None` if the packet protector refuses or consumes it. Sends the protector's own messages,
    /// such as challenges.
    pub(crate) fn open(
        &mut self,
        datagram: Datagram,
        date: WallTime,
        cx: &mut Context,
    ) -> Option<Datagram> {
        let Some(seals) = &mut self.seals else {
            return Some(datagram);
        };
        let now = cx.now();
        let (opened, found) = seals.open(now, date, &datagram);
        cx.judge(found);
        if opened.is_none() && datagram.what == "feedback" {
            cx.tally.count("feedback_refused");
        }

        let me = datagram.to;
        let source = match me {
            Party::Node(_) if datagram.address.port() == START_PORT => datagram.address,
            Party::Node(id) if datagram.address.port() == PEER_PORT => self.routes[slot(id)].peers,
            Party::Node(id) => self.routes[slot(id)].requests,
            Party::Client(number) => client_address(number),
            _ => datagram.address,
        };
        while let Some((to, packet, found)) = self
            .seals
            .as_mut()
            .and_then(|seals| seals.poll_control(me, date))
        {
            cx.judge(found);
            let control = Datagram::new(
                now,
                (me, source),
                (cx.party(to), to),
                Via::Unicast,
                packet.clone(),
            );
            self.launch(
                me,
                Datagram {
                    what: "protector",
                    sealed: Some(Box::new(packet)),
                    ..control
                },
                cx,
            );
        }
        opened
    }
}
