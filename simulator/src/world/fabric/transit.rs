//! Drop rules, partitions and corruption, on top of the latency and loss of [`crate::network`].

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::eavesdropper::corrupt_sealed;
use super::traffic::{self, Traffic};
use crate::event::{EventKind, Fate};
use crate::flight::{Flight, Party, describe, internal_kind};
use crate::network::{Crossing, Network, NetworkConfig};
use crate::recording::SendEffects;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::datagram::Datagram;
use crate::world::record::observer::Observer;
use crate::world::time::event_queue::{EventQueue, ScheduledEvent};

struct Rule {
    id: u64,
    should_drop: Box<dyn FnMut(&Flight<'_>) -> bool>,
}

/// Decides whether and when each datagram arrives, and keeps statistics.
pub struct Transit {
    network: Network,
    seed: u64,
    corruption: SmallRng,
    first_client_link: usize,
    first_aggregator_link: usize,
    rules: Vec<Rule>,
    last_rule_id: u64,
    blocked: BTreeSet<(Party, Party)>,
    traffic: Traffic,
    sent: u64,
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
            first_client_link: client_links,
            first_aggregator_link: aggregator_links,
            rules: Vec::new(),
            last_rule_id: 0,
            blocked: BTreeSet::new(),
            traffic: Traffic::default(),
            sent: 0,
            departed: traffic::Sent::default(),
            delivered: 0,
            trace: 0,
        }
    }

    /// The number of datagrams delivered.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Totals sent by the world's processes.
    pub fn sent(&self) -> traffic::Sent {
        self.departed
    }

    /// The number of datagrams lost.
    pub fn lost(&self) -> u64 {
        self.traffic.iter().map(|(_, fates)| fates.lost).sum()
    }

    /// Statistics by kind of datagram.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// A hash of all deliveries and their times, for comparing runs.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    pub(crate) fn config(&self) -> &NetworkConfig {
        self.network.config()
    }

    pub(super) fn set_config(&mut self, config: NetworkConfig) {
        self.network.set_config(config);
    }

    /// Adds a one-way delay to all of a party's traffic.
    pub fn set_distance(&mut self, party: Party, one_way: Duration) {
        if let Some(link) = self.link_of(party) {
            self.network.set_distance(link, one_way);
        }
    }

    /// Limits the traffic to one party to `bandwidth` bits per second, behind a queue of
    /// [`NetworkConfig::queue_max`] bytes.
    pub fn limit_downlink(&mut self, party: Party, bandwidth: u64) {
        if let Some(link) = self.link_of(party) {
            self.network.limit_downlink(link, bandwidth);
        }
    }

    pub(super) fn block(&mut self, from: Party, to: Party) -> bool {
        self.blocked.insert((from, to))
    }

    pub(crate) fn is_blocked(&self, from: Party, to: Party) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Lifts all partitions, but keeps the [`lose_when`](Self::lose_when) rules.
    pub fn reconnect(&mut self) {
        self.blocked.clear();
    }

    /// Drops datagrams that match `rule`. Returns an id for [`remove_rule`](Self::remove_rule).
    pub fn lose_when(&mut self, rule: impl FnMut(&Flight<'_>) -> bool + 'static) -> u64 {
        self.last_rule_id += 1;
        self.rules.push(Rule {
            id: self.last_rule_id,
            should_drop: Box::new(rule),
        });
        self.last_rule_id
    }

    /// Removes a rule added by `lose_when`.
    pub fn remove_rule(&mut self, id: u64) {
        self.rules.retain(|rule| rule.id != id);
    }

    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.rules.clear();
    }

    /// Returns when the datagram has left its host, or `None` if the queue is full.
    pub(super) fn depart(&mut self, now: Instant, from: Party, len: usize) -> Option<Instant> {
        let Some(link) = self.link_of(from) else {
            return Some(now);
        };
        self.departed.datagrams += 1;
        self.departed.bytes += len as u64;
        self.network.depart(now, link, len)
    }

    /// Applies faults to a [departed](Self::depart) datagram, and schedules its arrival if it
    /// survives. `is_reachable` is false if a NAT or stale address is in the way.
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
        // Statistics use the original kind, even if corruption changes it.
        let kind = datagram.kind;
        self.traffic.fates_mut(kind).sent += 1;

        let corrupt = self.network.config().corrupt;
        if corrupt > 0.0 && self.corruption.random_bool(corrupt) {
            observer.faults_mut().corrupted += 1;
            self.traffic.fates_mut(kind).corrupted += 1;
            self.corrupt(now, from, &mut datagram);
        }

        let to = datagram.to;
        let flight = datagram.flight(now, from);
        let addresses = [datagram.source, datagram.destination];
        let effects = SendEffects {
            corrupted: datagram.is_corrupt,
            ..SendEffects::default()
        };
        let id = self.assign_id(&flight, addresses, effects, observer);

        // Consume the same randomness whatever the rules decide, so that a rule doesn't perturb the
        // rest of the run.
        let Crossing { lost, at, copy_at } = self.network.cross(
            departed.unwrap_or(now),
            self.link_of(from),
            self.link_of(to),
        );
        let is_dropped_by_rule = self
            .rules
            .iter_mut()
            .any(|rule| (rule.should_drop)(&flight));

        let faults = observer.faults_mut();
        let loss = if departed.is_none() {
            faults.overflowed += 1;
            Some(Fate::Overflowed(now))
        } else if lost && from != to {
            faults.lost += 1;
            Some(Fate::Lost(now))
        } else if is_dropped_by_rule || !is_reachable || self.is_blocked(from, to) {
            faults.cut += 1;
            Some(Fate::Cut(now))
        } else {
            None
        };
        if let Some(fate) = loss {
            self.traffic.fates_mut(kind).lost += 1;
            let event = EventKind::Datagram {
                id,
                from,
                to,
                what: datagram.kind,
                len: datagram.wire().len(),
                fate,
            };
            observer.record(now, event);
            return;
        }

        let has_link = from != to && self.network.has_links() && self.link_of(to).is_some();
        let arrival_event = if has_link {
            ScheduledEvent::Arrive
        } else {
            ScheduledEvent::Deliver
        };
        if let Some(copy_at) = copy_at {
            observer.faults_mut().duplicated += 1;
            self.traffic.fates_mut(kind).duplicated += 1;
            let effects = SendEffects {
                copy_of: Some(id),
                ..effects
            };
            let mut copy = datagram.copy_for(to, datagram.destination);
            copy.id = self.assign_id(&flight, addresses, effects, observer);
            event_queue.schedule(copy_at, arrival_event(copy));
        }
        event_queue.schedule(at, arrival_event(Datagram { id, ..datagram }));
    }

    /// Flips a bit in a datagram, or may truncate a sealed one.
    ///
    /// Uses its own random stream, so that other datagrams are unaffected.
    fn corrupt(&self, now: Instant, from: Party, datagram: &mut Datagram) {
        let rng = &mut stream(self.seed, "bit", self.sent);
        if let Some(sealed) = &mut datagram.sealed {
            **sealed = corrupt_sealed(sealed, rng);
        } else {
            datagram.packet = flip_a_bit(std::mem::take(&mut datagram.packet), rng);
            datagram.kind = describe(now, from, datagram.to, datagram.via, &datagram.packet).what;
        }
        datagram.is_corrupt = true;
    }

    pub(super) fn deliver_immediately(
        &mut self,
        from: Party,
        datagram: Datagram,
        event_queue: &mut EventQueue,
        observer: &mut Observer,
    ) {
        let now = event_queue.now();
        let flight = datagram.flight(now, from);
        let addresses = [datagram.source, datagram.destination];
        let id = self.assign_id(&flight, addresses, SendEffects::default(), observer);

        self.traffic.fates_mut(datagram.kind).sent += 1;
        event_queue.schedule(now, ScheduledEvent::Deliver(Datagram { id, ..datagram }));
    }

    /// Returns when the datagram is fully received, or `None` if the queue is full.
    pub(super) fn arrive(&mut self, now: Instant, datagram: &Datagram) -> Option<Instant> {
        let link = self
            .link_of(datagram.to)
            .expect("only datagrams to parties with a link arrive here");
        self.network.arrive(now, link, datagram.wire().len())
    }

    pub(super) fn record_overflow(
        &mut self,
        now: Instant,
        from: Party,
        datagram: &Datagram,
        observer: &mut Observer,
    ) {
        let &Datagram {
            id, to, kind: what, ..
        } = datagram;
        let packet = datagram.wire();
        self.traffic.fates_mut(what).lost += 1;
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

    pub(super) fn count_delivery(&mut self, now: Instant, from: Party, datagram: &Datagram) {
        let (words, remainder) = datagram.wire().as_chunks::<8>();
        let last_word = remainder
            .iter()
            .fold(0, |word, byte| word << 8 | u64::from(*byte));
        let mut hash = mix(self.trace, now.as_nanos());
        hash = mix(hash, datagram.destination.word());
        for word in words {
            hash = mix(hash, u64::from_be_bytes(*word));
        }
        self.trace = mix(hash, last_word);

        self.delivered += 1;
        let what = if datagram.is_corrupt {
            "garbage"
        } else {
            datagram.kind
        };
        self.traffic
            .count_delivery(from, datagram.to, datagram.id, what);
    }

    fn assign_id(
        &mut self,
        flight: &Flight<'_>,
        addresses: [Address; 2],
        effects: SendEffects,
        observer: &mut Observer,
    ) -> u64 {
        self.sent += 1;
        if let Some(recording) = observer.recording() {
            recording.record_datagram(self.sent, flight, addresses, effects);
        }
        self.sent
    }

    fn link_of(&self, party: Party) -> Option<usize> {
        match party {
            Party::Node(id) => Some(usize::from(id) - 1),
            Party::Client(number) => Some(self.first_client_link + number),
            Party::Aggregator(number) => Some(self.first_aggregator_link + usize::from(number)),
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

/// Flips a bit that the protocol must check; see [`NetworkConfig::corrupt`].
fn flip_a_bit(packet: Bytes, rng: &mut SmallRng) -> Bytes {
    // Bits are numbered from the left.
    const MAGIC_BITS: std::ops::Range<usize> = 0..8;
    const KIND_BITS: std::ops::Range<usize> = 16..20;
    const ENVELOPE_END_BIT: usize = 8 * (8 + hovercraft_core::message::ENVELOPE_LEN);
    const KIND_ACK: u8 = 3;
    const KIND_INTERNAL: u8 = 7;

    if packet.len() < 8 {
        return packet;
    }

    let kind = packet[2] >> 4;
    let bit_len = packet.len() * 8;
    let is_fetch_traffic = kind == KIND_INTERNAL
        && matches!(internal_kind(&packet), "fetch" | "bodies" | "forward_ids");
    let bit = match rng.random_range(0..3) {
        0 if is_fetch_traffic && bit_len > ENVELOPE_END_BIT => {
            rng.random_range(ENVELOPE_END_BIT..bit_len)
        }
        1 => rng.random_range(MAGIC_BITS),
        // One flip can turn an ACK into a valid response, which the wire format can't detect.
        _ if kind == KIND_ACK => rng.random_range(MAGIC_BITS),
        _ => rng.random_range(KIND_BITS),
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

    /// When a datagram from `A` reaches `B`, if ever.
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
