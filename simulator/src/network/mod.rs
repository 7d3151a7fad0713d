//! A virtual-time network that decides whether and when each datagram arrives.
//!
//! Hosts are numbered, and each has its own link to a single switch. A datagram passes through:
//!
//! 1. the egress queue of the sender's link ([`Network::depart`]);
//! 2. the network, which delays, drops, duplicates and reorders it ([`Network::cross`]);
//! 3. the switch's queue for the receiver's link ([`Network::arrive`]);
//! 4. the receiver's socket buffer ([`Sockets`]).
//!
//! The caller owns the datagrams and the clock.

mod config;
mod latency;
mod link;
mod sockets;

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;

pub use config::NetworkConfig;
pub use latency::Latency;
pub use sockets::{Full, Socket, Sockets};

use link::Link;

use crate::streams::stream;

/// A simulated network; see the [module documentation](self).
#[derive(Debug)]
pub struct Network {
    config: NetworkConfig,
    randomness: Randomness,
    uplinks: Vec<Link>,
    downlinks: Vec<Link>,
    /// Overrides the configured bandwidth for the traffic to some hosts.
    downlink_bandwidths: BTreeMap<usize, u64>,
    /// Extra one-way delay between each host and the switch.
    distances: Vec<Duration>,
    /// Latest in-order arrival time for each (sender, receiver) pair.
    last_arrival: BTreeMap<(usize, usize), Instant>,
}

/// One generator per kind of decision, so that disabling one kind doesn't perturb the others.
#[derive(Debug)]
struct Randomness {
    loss: SmallRng,
    copies: SmallRng,
    latency: SmallRng,
    spikes: SmallRng,
    order: SmallRng,
}

/// The result of [`Network::cross`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Crossing {
    /// Whether the datagram is randomly lost.
    pub lost: bool,
    /// When it reaches the receiver's link, unless lost.
    pub at: Instant,
    /// When its duplicate does, if there is one.
    pub copy_at: Option<Instant>,
}

impl Network {
    /// Creates a network whose randomness derives entirely from `seed`.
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
            uplinks: vec![Link::default(); hosts],
            downlinks: vec![Link::default(); hosts],
            downlink_bandwidths: BTreeMap::new(),
            distances: vec![Duration::ZERO; hosts],
            last_arrival: BTreeMap::new(),
        }
    }

    /// The number of hosts.
    pub fn hosts(&self) -> usize {
        self.uplinks.len()
    }

    /// The current configuration.
    pub fn config(&self) -> &NetworkConfig {
        &self.config
    }

    /// Changes the configuration. Datagrams in flight keep their arrival times.
    pub fn set_config(&mut self, config: NetworkConfig) {
        self.config = config;
    }

    /// Adds a one-way delay to all traffic to and from `host`.
    pub fn set_distance(&mut self, host: usize, one_way: Duration) {
        self.distances[host] = one_way;
    }

    /// Limits the traffic to `host` to `bandwidth` bits per second.
    pub(crate) fn limit_downlink(&mut self, host: usize, bandwidth: u64) {
        self.downlink_bandwidths.insert(host, bandwidth);
    }

    /// Queues `len` bytes on the sender's link, once for all receivers of the datagram.
    ///
    /// Returns when transmission finishes, or `None` if the queue is full.
    pub fn depart(&mut self, now: Instant, from: usize, len: usize) -> Option<Instant> {
        let Some(bandwidth) = self.config.bandwidth else {
            return Some(now);
        };
        self.uplinks[from].enqueue(now, len, bandwidth, self.config.queue_max)
    }

    /// Decides whether and when a datagram sent at `departed` reaches one receiver. A host of
    /// `None` is external, and its traffic isn't kept in order.
    ///
    /// The random values depend only on the configuration and the number of earlier calls.
    pub fn cross(&mut self, departed: Instant, from: Option<usize>, to: Option<usize>) -> Crossing {
        let lost = sample_bool(&mut self.randomness.loss, self.config.loss);
        let is_duplicated = sample_bool(&mut self.randomness.copies, self.config.duplicate);

        let distance = |host: Option<usize>| match host {
            Some(host) if from != to => self.distances[host],
            _ => Duration::ZERO,
        };
        let departed = departed + distance(from) + distance(to);

        let at = self.sample_arrival(departed, from, to);
        let copy_at = if is_duplicated {
            Some(departed + self.config.latency.sample(&mut self.randomness.copies))
        } else {
            None
        };
        Crossing { lost, at, copy_at }
    }

    /// Whether bandwidth is limited, in which case every datagram that crosses must be passed to
    /// [`Network::arrive`].
    pub fn has_links(&self) -> bool {
        self.config.bandwidth.is_some() || !self.downlink_bandwidths.is_empty()
    }

    /// Queues a datagram on the receiver's link. Must be called in arrival order.
    ///
    /// Returns when it's fully received, or `None` if the queue is full.
    pub fn arrive(&mut self, now: Instant, to: usize, len: usize) -> Option<Instant> {
        let Some(bandwidth) = self
            .downlink_bandwidths
            .get(&to)
            .copied()
            .or(self.config.bandwidth)
        else {
            return Some(now);
        };
        self.downlinks[to].enqueue(now, len, bandwidth, self.config.queue_max)
    }

    /// Samples a datagram's arrival time, keeping it behind earlier ones on its route if so
    /// configured.
    fn sample_arrival(
        &mut self,
        departed: Instant,
        from: Option<usize>,
        to: Option<usize>,
    ) -> Instant {
        let mut at = departed + self.sample_delay();
        if self.config.in_order
            && let Some(route) = from.zip(to)
        {
            let last = self.last_arrival.entry(route).or_default();
            at = at.max(*last);
            *last = at;
        }

        if sample_bool(&mut self.randomness.order, self.config.reorder) {
            let fraction = self.randomness.order.random();
            at += self.config.reorder_by.mul_f64(fraction);
        }
        at
    }

    fn sample_delay(&mut self) -> Duration {
        let delay = self.config.latency.sample(&mut self.randomness.latency);
        if sample_bool(&mut self.randomness.spikes, self.config.spikes) {
            delay + self.config.spike
        } else {
            delay
        }
    }
}

fn sample_bool(rng: &mut SmallRng, probability: f64) -> bool {
    probability > 0.0 && rng.random_bool(probability)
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
        let arrivals = [(0, 1), (1, 0), (1, 1)]
            .map(|(from, to)| network.cross(Instant::ZERO, Some(from), Some(to)).at);
        assert_eq!(
            arrivals,
            [11, 11, 1].map(|micros| Instant::ZERO + micros * US)
        );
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
        let run = |seed| crossings(&mut Network::new(seed, 2, config), 500);
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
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
