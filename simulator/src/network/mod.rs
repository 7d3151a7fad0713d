//! A network in virtual time. It decides whether and when a datagram reaches its receiver.
//!
//! Hosts are numbers. Each host has its own link to one switch. A datagram passes four stages:
//!
//! 1. the egress queue of the sender's link ([`Network::depart`]);
//! 2. the network, with latency, loss, copies and reordering ([`Network::cross`]);
//! 3. the switch's queue for the receiver's link ([`Network::arrive`]);
//! 4. the receiver's socket, until the receiver reads it ([`Sockets`]).
//!
//! The caller keeps the datagrams and the time. Nothing here interprets a datagram.

mod config;
mod latency;
mod link;
mod sockets;

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

pub use config::NetworkConfig;
pub use latency::Latency;
pub use sockets::{Full, Socket, Sockets};

use link::Link;

use crate::streams::stream;

/// A simulated network. See the module.
#[derive(Debug)]
pub struct Network {
    config: NetworkConfig,
    randomness: Randomness,
    /// Links from each host to the switch.
    up: Vec<Link>,
    /// Links from the switch to each host.
    down: Vec<Link>,
    /// Further delay between each host and the switch, in each direction.
    distances: Vec<Duration>,
    /// Arrival time of the last datagram that kept its order, by sender and receiver.
    last: BTreeMap<(usize, usize), Instant>,
}

/// A separate random generator for each kind of network decision. So disabling one kind in the
/// configuration does not change the others.
#[derive(Debug)]
struct Randomness {
    loss: SmallRng,
    copies: SmallRng,
    latency: SmallRng,
    spikes: SmallRng,
    order: SmallRng,
}

/// Result of a datagram's way across the network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Crossing {
    /// Whether the datagram is lost at random.
    pub lost: bool,
    /// Time at which the datagram reaches the receiver's link, if it is not lost.
    pub at: Instant,
    /// Time at which a duplicate of the datagram reaches the receiver's link; `None` if there is no
    /// duplicate.
    pub copy_at: Option<Instant>,
}

impl Network {
    /// Creates a network of `hosts` hosts. All randomness comes from `seed`.
    pub fn new(seed: u64, hosts: usize, config: NetworkConfig) -> Self {
        Self {
            config,
            randomness: Randomness {
                loss: stream(seed, "loss", 0),
                copies: stream(seed, "copies", 0),
                latency: stream(seed, "latency", 0),
                spikes: stream(seed, "spikes", 0),
                order: stream(seed, "order", 0),
            },
            up: vec![Link::default(); hosts],
            down: vec![Link::default(); hosts],
            distances: vec![Duration::ZERO; hosts],
            last: BTreeMap::new(),
        }
    }

    /// Returns the number of hosts.
    pub fn hosts(&self) -> usize {
        self.up.len()
    }

    /// Returns the configuration.
    pub fn config(&self) -> &NetworkConfig {
        &self.config
    }

    /// Changes the configuration. Datagrams in flight keep their arrival times.
    pub fn set_config(&mut self, config: NetworkConfig) {
        self.config = config;
    }

    /// Sets the time that datagrams from and to a host take in addition to their latency.
    pub fn set_distance(&mut self, host: usize, one_way: Duration) {
        self.distances[host] = one_way;
    }

    /// Adds a datagram of `len` bytes to the sender's link, once for all its receivers. Returns the
    /// time at which it has left, or `None` if the queue is full.
    pub fn depart(&mut self, now: Instant, from: usize, len: usize) -> Option<Instant> {
        let NetworkConfig {
            bandwidth,
            queue_max,
            ..
        } = self.config;
        bandwidth.map_or(Some(now), |bandwidth| {
            self.up[from].enqueue(now, len, bandwidth, queue_max)
        })
    }

    /// Moves a datagram that left at `departed` across the network to one receiver. `None` stands
    /// for a host outside the network, for which no order is kept.
    ///
    /// The random values depend only on the configuration and on the number of previous calls.
    pub fn cross(&mut self, departed: Instant, from: Option<usize>, to: Option<usize>) -> Crossing {
        let lost = happens(&mut self.randomness.loss, self.config.loss);
        let copied = happens(&mut self.randomness.copies, self.config.duplicate);
        let distance = |host: Option<usize>| {
            host.filter(|_| from != to)
                .map_or(Duration::ZERO, |at| self.distances[at])
        };
        let departed = departed + distance(from) + distance(to);
        let at = self.arrival(departed, from, to);
        let copy_at =
            copied.then(|| departed + self.config.latency.draw(&mut self.randomness.copies));
        Crossing { lost, at, copy_at }
    }

    /// Returns whether links have a bandwidth. Then the caller must pass every datagram that has
    /// crossed to [`Network::arrive`].
    pub fn has_links(&self) -> bool {
        self.config.bandwidth.is_some()
    }

    /// Adds a datagram to the receiver's link. Returns the time at which the receiver has all of
    /// it, or `None` if the queue is full. Calls must be in the order of arrival.
    pub fn arrive(&mut self, now: Instant, to: usize, len: usize) -> Option<Instant> {
        let NetworkConfig {
            bandwidth,
            queue_max,
            ..
        } = self.config;
        bandwidth.map_or(Some(now), |bandwidth| {
            self.down[to].enqueue(now, len, bandwidth, queue_max)
        })
    }

    fn arrival(&mut self, departed: Instant, from: Option<usize>, to: Option<usize>) -> Instant {
        let mut at = departed + self.delay();
        if let (true, Some(from), Some(to)) = (self.config.in_order, from, to) {
            let last = self.last.entry((from, to)).or_default();
            at = at.max(*last);
            *last = at;
        }
        if happens(&mut self.randomness.order, self.config.reorder) {
            at += self
                .config
                .reorder_by
                .mul_f64(self.randomness.order.random());
        }
        at
    }

    fn delay(&mut self) -> Duration {
        let delay = self.config.latency.draw(&mut self.randomness.latency);
        if happens(&mut self.randomness.spikes, self.config.spikes) {
            delay + self.config.spike
        } else {
            delay
        }
    }
}

fn happens(rng: &mut SmallRng, share: f64) -> bool {
    share > 0.0 && rng.random_bool(share)
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Duration = Duration::from_micros(1);

    fn network(config: NetworkConfig) -> Network {
        Network::new(7, 2, config)
    }

    fn crossings(network: &mut Network, count: u64) -> Vec<Crossing> {
        (0..count)
            .map(|n| network.cross(Instant::from_nanos(n * 1000), Some(0), Some(1)))
            .collect()
    }

    #[test]
    fn a_network_without_faults_only_delays() {
        let mut network = network(NetworkConfig {
            latency: Latency::Constant(3 * US),
            ..NetworkConfig::default()
        });
        let departed = network.depart(Instant::ZERO, 0, 1500).unwrap();
        let expected = Crossing {
            lost: false,
            at: Instant::ZERO + 3 * US,
            copy_at: None,
        };
        assert_eq!(network.cross(departed, Some(0), Some(1)), expected);
        assert!(!network.has_links());
        assert_eq!(network.arrive(expected.at, 1, 1500), Some(expected.at));
    }

    #[test]
    fn a_distant_host_is_far_from_all_others_in_both_directions() {
        let mut network = network(NetworkConfig {
            latency: Latency::Constant(US),
            ..NetworkConfig::default()
        });
        network.set_distance(1, 10 * US);
        let takes = [(0, 1), (1, 0), (1, 1)]
            .map(|(from, to)| network.cross(Instant::ZERO, Some(from), Some(to)).at);
        assert_eq!(takes, [11, 11, 1].map(|micros| Instant::ZERO + micros * US));
    }

    #[test]
    fn equal_seeds_lead_to_equal_networks() {
        let config = NetworkConfig {
            loss: 0.1,
            duplicate: 0.1,
            reorder: 0.1,
            reorder_by: 100 * US,
            spikes: 0.1,
            spike: 50 * US,
            ..NetworkConfig::default()
        };
        let draw = |seed| crossings(&mut Network::new(seed, 2, config), 500);
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }

    #[test]
    fn removing_one_fault_changes_nothing_else() {
        let all = NetworkConfig {
            loss: 0.1,
            duplicate: 0.1,
            spikes: 0.1,
            spike: 50 * US,
            ..NetworkConfig::default()
        };
        let without = NetworkConfig {
            duplicate: 0.0,
            ..all
        };
        let all = crossings(&mut network(all), 500);
        let without = crossings(&mut network(without), 500);
        assert!(all.iter().any(|crossing| crossing.copy_at.is_some()));
        let all: Vec<Crossing> = all
            .into_iter()
            .map(|crossing| Crossing {
                copy_at: None,
                ..crossing
            })
            .collect();
        assert_eq!(all, without);
    }

    #[test]
    fn faults_have_the_configured_shares() {
        let config = NetworkConfig {
            loss: 0.25,
            duplicate: 0.5,
            ..NetworkConfig::default()
        };
        let crossings = crossings(&mut network(config), 4000);
        let lost = crossings.iter().filter(|crossing| crossing.lost).count();
        let copied = crossings
            .iter()
            .filter(|crossing| crossing.copy_at.is_some())
            .count();
        assert!((900..1100).contains(&lost), "{lost}");
        assert!((1900..2100).contains(&copied), "{copied}");
    }

    #[test]
    fn independent_latencies_reorder_unless_the_network_keeps_the_order() {
        let latency = Latency::Uniform {
            min: US,
            max: 100 * US,
        };
        let is_sorted = |in_order| {
            let mut network = network(NetworkConfig {
                latency,
                in_order,
                ..NetworkConfig::default()
            });
            crossings(&mut network, 100).is_sorted_by_key(|crossing| crossing.at)
        };
        assert!(!is_sorted(false));
        assert!(is_sorted(true));
    }

    #[test]
    fn a_reordered_datagram_does_not_delay_later_ones() {
        let latency = Latency::Constant(US);
        let reorder = 0.1;
        let reorder_by = 50 * US;
        let config = NetworkConfig {
            latency,
            in_order: true,
            reorder,
            reorder_by,
            ..NetworkConfig::default()
        };
        let late = crossings(&mut network(config), 1000)
            .iter()
            .enumerate()
            .filter(|(n, crossing)| {
                let expected = Instant::from_nanos(*n as u64 * 1000) + US;
                assert!(crossing.at >= expected && crossing.at <= expected + reorder_by);
                crossing.at > expected
            })
            .count();
        assert!(
            (60..140).contains(&late),
            "{late} of 1000 datagrams were delayed, without delaying others"
        );
    }

    #[test]
    fn a_share_of_the_datagrams_has_a_spike() {
        let latency = Latency::Constant(US);
        let config = NetworkConfig {
            latency,
            spikes: 0.1,
            spike: 500 * US,
            ..NetworkConfig::default()
        };
        let mut spikes = 0;
        for (n, crossing) in crossings(&mut network(config), 1000).iter().enumerate() {
            match crossing.at.since(Instant::from_nanos(n as u64 * 1000)) {
                delay if delay == US => {}
                delay if delay == 501 * US => spikes += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!((60..140).contains(&spikes), "{spikes}");
    }

    /// Both directions of a host's link, and the links of different hosts, are independent.
    #[test]
    fn links_do_not_share_their_bandwidth() {
        let mut network = network(NetworkConfig {
            bandwidth: Some(1_000_000_000),
            ..NetworkConfig::default()
        });
        assert!(network.has_links());
        for at in [12, 24, 36] {
            assert_eq!(
                network.depart(Instant::ZERO, 0, 1500),
                Some(Instant::ZERO + at * US)
            );
        }
        assert_eq!(
            network.depart(Instant::ZERO, 1, 1500),
            Some(Instant::ZERO + 12 * US)
        );
        assert_eq!(
            network.arrive(Instant::ZERO, 0, 1500),
            Some(Instant::ZERO + 12 * US)
        );
    }
}
