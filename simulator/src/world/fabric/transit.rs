//! Datagrams on their way: rules, partitions, corruption and queues. [`crate::network`] decides
//! latency and random loss.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

use super::eavesdropper::alter;
use super::traffic::{self, Traffic};
use crate::event::{EventKind, Fate};
use crate::flight::{Flight, Party, describe, internal};
use crate::network::{Crossing, Network, NetworkConfig};
use crate::recording::Sent;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::datagram::Datagram;
use crate::world::record::observer::Observer;
use crate::world::time::event_queue::{EventQueue, ScheduledEvent};

/// A predicate that returns whether the network drops a datagram.
type Rule = Box<dyn FnMut(&Flight<'_>) -> bool>;

/// The network of a world. It decides whether and when each datagram arrives, and counts them.
pub struct Transit {
    network: Network,
    seed: u64,
    /// Decides which datagrams get a flipped bit.
    corruption: SmallRng,
    /// Number of the first link of a client. The links of the nodes come before it.
    client_links: usize,
    /// Number of the first link of an aggregator.
    aggregator_links: usize,
    rules: Vec<(u64, Rule)>,
    last_rule: u64,
    /// Pairs of a sender and a receiver between which every datagram is lost.
    blocked: BTreeSet<(Party, Party)>,
    traffic: Traffic,
    /// Number of datagrams sent. Each receiver and each copy counts.
    sent: u64,
    /// Number and bytes of all datagrams that have left the hosts of the world.
    departed: traffic::Sent,
    delivered: u64,
    trace: u64,
}

impl Transit {
    pub(super) fn new(config: &WorldConfig) -> Self {
        let client_links = usize::from(config.hosts());
        let aggregator_links = client_links + config.clients;
        let links = aggregator_links + usize::from(config.aggregators) + 1;
        Self {
            network: Network::new(
                stream(config.seed, "network", 0).random(),
                links,
                config.network,
            ),
            seed: config.seed,
            corruption: stream(config.seed, "corruption", 0),
            client_links,
            aggregator_links,
            rules: Vec::new(),
            last_rule: 0,
            blocked: BTreeSet::new(),
            traffic: Traffic::default(),
            sent: 0,
            departed: traffic::Sent::default(),
            delivered: 0,
            trace: 0,
        }
    }

    /// Returns the number of datagrams delivered so far.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Returns what the processes of the world have sent so far.
    pub fn sent(&self) -> traffic::Sent {
        self.departed
    }

    /// Returns the number of datagrams lost so far.
    pub fn lost(&self) -> u64 {
        self.traffic.iter().map(|(_, fates)| fates.lost).sum()
    }

    /// Returns the statistics of every kind of message so far.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Returns a hash of everything that was delivered, with its time. Equal runs have equal
    /// hashes.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    pub(crate) fn config(&self) -> &NetworkConfig {
        self.network.config()
    }

    pub(super) fn set_config(&mut self, config: NetworkConfig) {
        self.network.set_config(config);
    }

    /// Moves a party away from all others: each datagram to it or from it takes `one_way` longer.
    pub fn set_distance(&mut self, party: Party, one_way: Duration) {
        if let Some(link) = self.link_of(party) {
            self.network.set_distance(link, one_way);
        }
    }

    /// Drops everything that one party sends to another. Returns `false` if that direction was
    /// already blocked.
    pub(super) fn block(&mut self, from: Party, to: Party) -> bool {
        self.blocked.insert((from, to))
    }

    pub(crate) fn is_blocked(&self, from: Party, to: Party) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Ends all partitions, but keeps the rules of [`lose_when`](Self::lose_when).
    pub fn reconnect(&mut self) {
        self.blocked.clear();
    }

    /// Drops every datagram for which `rule` returns true. Returns a number for
    /// [`remove_rule`](Self::remove_rule).
    pub fn lose_when(&mut self, rule: impl FnMut(&Flight<'_>) -> bool + 'static) -> u64 {
        self.last_rule += 1;
        self.rules.push((self.last_rule, Box::new(rule)));
        self.last_rule
    }

    /// Removes a rule for dropping datagrams. `number` is the value that `lose_when` has returned.
    pub fn remove_rule(&mut self, number: u64) {
        self.rules.retain(|(other, _)| *other != number);
    }

    /// Ends all partitions, and removes all rules.
    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.rules.clear();
    }

    /// Returns when a datagram of `len` bytes has left its host, or `None` if the queue was full.
    pub(super) fn depart(&mut self, now: Instant, from: Party, len: usize) -> Option<Instant> {
        let Some(link) = self.link_of(from) else {
            return Some(now);
        };
        self.departed.datagrams += 1;
        self.departed.bytes += len as u64;
        self.network.depart(now, link, len)
    }

    /// Decides the fate of a datagram that has [departed](Self::depart), and schedules its arrival
    /// unless it is lost. `is_reachable` is false if a NAT or a changed address is in its way.
    pub(super) fn cross(
        &mut self,
        departed: Option<Instant>,
        from: Party,
        mut datagram: Datagram,
        is_reachable: bool,
        event_queue: &mut EventQueue,
        observer: &mut Observer,
    ) {
        let now = event_queue.now();
        let kind = datagram.what;
        let corrupt = self.network.config().corrupt;
        self.traffic.of(kind).sent += 1;
        if corrupt > 0.0 && self.corruption.random_bool(corrupt) {
            observer.faults_mut().corrupted += 1;
            self.traffic.of(kind).corrupted += 1;
            let rng = &mut stream(self.seed, "bit", self.sent);
            if let Some(sealed) = &mut datagram.sealed {
                **sealed = alter(sealed, rng);
            } else {
                datagram.packet = flip_a_bit(datagram.packet, rng);
                datagram.what =
                    describe(now, from, datagram.to, datagram.via, &datagram.packet).what;
            }
            datagram.is_corrupt = true;
        }
        let Datagram {
            to,
            via,
            address,
            from: source,
            what,
            ref packet,
            is_corrupt,
            ..
        } = datagram;
        let flight = Flight {
            at: now,
            from,
            to,
            via,
            what,
            packet,
            wire: datagram.wire(),
        };
        let len = datagram.wire().len();
        let how = Sent {
            corrupted: is_corrupt,
            ..Sent::default()
        };
        let id = self.number(&flight, [source, address], how, observer);
        // Every random value is drawn whatever the rules decide, so that a rule changes nothing
        // else in the run.
        let Crossing { lost, at, copy_at } = self.network.cross(
            departed.unwrap_or(now),
            self.link_of(from),
            self.link_of(to),
        );
        let is_ruled_out = self.rules.iter_mut().any(|(_, rule)| rule(&flight));
        let faults = observer.faults_mut();
        let loss = if departed.is_none() {
            Some((&mut faults.overflowed, Fate::Overflowed(now)))
        } else if lost && from != to {
            Some((&mut faults.lost, Fate::Lost(now)))
        } else if is_ruled_out || !is_reachable || self.is_blocked(from, to) {
            Some((&mut faults.cut, Fate::Cut(now)))
        } else {
            None
        };
        if let Some((count, fate)) = loss {
            *count += 1;
            self.traffic.of(kind).lost += 1;
            return observer.record(
                now,
                EventKind::Datagram {
                    id,
                    from,
                    to,
                    what,
                    len,
                    fate,
                },
            );
        }
        let has_link = from != to && self.network.has_links() && self.link_of(to).is_some();
        let event = if has_link {
            ScheduledEvent::Arrive
        } else {
            ScheduledEvent::Deliver
        };
        if let Some(copy_at) = copy_at {
            observer.faults_mut().duplicated += 1;
            self.traffic.of(kind).duplicated += 1;
            let id = self.number(
                &flight,
                [source, address],
                Sent {
                    copy_of: Some(id),
                    ..how
                },
                observer,
            );
            event_queue.schedule(
                copy_at,
                event(Datagram {
                    id,
                    ..datagram.copy_for(to, address)
                }),
            );
        }
        event_queue.schedule(at, event(Datagram { id, ..datagram }));
    }

    /// Schedules the delivery of a datagram for now, without any fault.
    pub(super) fn bypass(
        &mut self,
        from: Party,
        datagram: Datagram,
        event_queue: &mut EventQueue,
        observer: &mut Observer,
    ) {
        let Datagram {
            to,
            via,
            what,
            ref packet,
            ..
        } = datagram;
        let flight = Flight {
            at: event_queue.now(),
            from,
            to,
            via,
            what,
            packet,
            wire: datagram.wire(),
        };
        let id = self.number(
            &flight,
            [datagram.from, datagram.address],
            Sent::default(),
            observer,
        );
        self.traffic.of(what).sent += 1;
        event_queue.schedule(
            event_queue.now(),
            ScheduledEvent::Deliver(Datagram { id, ..datagram }),
        );
    }

    /// Returns when a datagram has passed the link of its receiver, or `None` if the queue is full.
    pub(super) fn arrive(&mut self, now: Instant, datagram: &Datagram) -> Option<Instant> {
        let link = self
            .link_of(datagram.to)
            .expect("only datagrams to parties with a link arrive here");
        self.network.arrive(now, link, datagram.wire().len())
    }

    /// Records that the receiver's queue or socket had no room for a datagram of the party `from`.
    pub(super) fn overflowed(
        &mut self,
        now: Instant,
        from: Party,
        datagram: &Datagram,
        observer: &mut Observer,
    ) {
        let &Datagram { id, to, what, .. } = datagram;
        let packet = datagram.wire();
        self.traffic.of(what).lost += 1;
        observer.faults_mut().overflowed += 1;
        observer.record(
            now,
            EventKind::Datagram {
                id,
                from,
                to,
                what,
                len: packet.len(),
                fate: Fate::Overflowed(now),
            },
        );
    }

    /// Counts a datagram of the party `from` that is handed to its receiver, and adds it to the
    /// trace.
    pub(super) fn count_delivery(&mut self, now: Instant, from: Party, datagram: &Datagram) {
        let (words, rest) = datagram.wire().as_chunks::<8>();
        let head = mix(mix(self.trace, now.as_nanos()), datagram.address.word());
        let body = words
            .iter()
            .fold(head, |hash, word| mix(hash, u64::from_be_bytes(*word)));
        self.trace = mix(
            body,
            rest.iter()
                .fold(0, |word, byte| word << 8 | u64::from(*byte)),
        );
        self.delivered += 1;
        let what = if datagram.is_corrupt {
            "garbage"
        } else {
            datagram.what
        };
        self.traffic.delivered(from, datagram.to, datagram.id, what);
    }

    /// Assigns the next number to a datagram, and records the datagram.
    fn number(
        &mut self,
        flight: &Flight<'_>,
        addresses: [Address; 2],
        how: Sent,
        observer: &mut Observer,
    ) -> u64 {
        self.sent += 1;
        if let Some(recording) = observer.recording() {
            recording.sent(self.sent, flight, addresses, how);
        }
        self.sent
    }

    /// Returns the number of a party's link. Addresses outside the world have none.
    fn link_of(&self, party: Party) -> Option<usize> {
        match party {
            Party::Node(id) => Some(usize::from(id) - 1),
            Party::Client(number) => Some(self.client_links + number),
            Party::Aggregator(number) => Some(self.aggregator_links + usize::from(number)),
            // The gateway has the last link, after those of nodes, clients and aggregators.
            Party::Gateway => Some(self.network.hosts() - 1),
            Party::Raw => None,
        }
    }
}

fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(23)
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
    let fetched = packet[2] >> 4 == INTERNAL
        && matches!(internal(&packet), "fetch" | "bodies" | "forward_ids");
    let bit = match rng.random_range(0..3) {
        0 if fetched && packet.len() * 8 > ENVELOPE_END => {
            rng.random_range(ENVELOPE_END..packet.len() * 8)
        }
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

#[cfg(test)]
mod tests {
    use r2p2::server::Via;

    use super::*;
    use crate::addresses::peer_address;

    const A: Party = Party::Node(1);
    const B: Party = Party::Node(2);

    fn datagram(packet: &'static str) -> Datagram {
        Datagram::new(
            Instant::ZERO,
            (A, peer_address(1)),
            (B, peer_address(2)),
            Via::Unicast,
            packet.into(),
        )
    }

    /// Returns the time at which a datagram from `A` reaches `B`, if it does.
    fn arrival(transit: &mut Transit, is_reachable: bool) -> Option<Instant> {
        let mut event_queue = EventQueue::default();
        let mut observer = Observer::new(&WorldConfig::new(0, 2));
        transit.cross(
            Some(Instant::ZERO),
            A,
            datagram("a"),
            is_reachable,
            &mut event_queue,
            &mut observer,
        );
        event_queue
            .advance(Instant::FAR_FUTURE)
            .map(|_| event_queue.now())
    }

    #[test]
    fn a_cut_loses_datagrams_and_changes_no_later_one() {
        let [mut cut, mut whole] = [(); 2].map(|()| Transit::new(&WorldConfig::new(0, 2)));
        assert_eq!(arrival(&mut cut, false), None);
        assert!(cut.block(A, B) && !cut.block(A, B) && !cut.is_blocked(B, A));
        assert_eq!(arrival(&mut cut, true), None);
        cut.reconnect();
        let rule = cut.lose_when(|flight| flight.to == B);
        assert_eq!((arrival(&mut cut, true), cut.lost()), (None, 3));
        cut.remove_rule(rule);
        assert!((0..3).all(|_| arrival(&mut whole, true).is_some()));
        assert_eq!(arrival(&mut cut, true), arrival(&mut whole, true));
    }

    #[test]
    fn the_trace_depends_on_time_and_contents() {
        let traces = [
            (0, "0123456789"),
            (1, "0123456789"),
            (0, "x123456789"),
            (0, "012345678x"),
        ]
        .map(|(at, packet)| {
            let mut transit = Transit::new(&WorldConfig::new(0, 2));
            transit.count_delivery(Instant::from_nanos(at), A, &datagram(packet));
            transit.trace()
        });
        assert_eq!(BTreeSet::from(traces).len(), traces.len());
    }
}
