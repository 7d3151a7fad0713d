//! Configuring and starting the clusters for random scenarios.

use std::ops::RangeInclusive;
use std::time::Duration;

use hovercraft_core::Mode;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::load::{BUSY, CALLER, LOADER, PROMPT, answers_within, burst, load};
use super::service::Bugs;
use crate::common::{MS, SECOND, US};
use lab::Scenario;
use simulator::registers::Request::Add;
use simulator::streams::stream;
use simulator::{Latency, WorldConfig};

/// The default tick. Only long scenarios use another.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// Generates a scenario's configuration from a seed, and starts its cluster.
pub(super) struct Site {
    seed: u64,
    rng: SmallRng,
    bugs: Bugs,
}

impl Site {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            rng: stream(seed, "scenario", 1),
            bugs: Bugs::default(),
        }
    }

    pub(super) fn bugs(&self) -> &Bugs {
        &self.bugs
    }

    /// Cycles through `of` by seed, so that a few seeds cover every value.
    pub(super) fn in_turn<T: Copy>(&self, of: &[T]) -> T {
        of[self.seed as usize % of.len()]
    }

    pub(super) fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    pub(super) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    pub(super) fn between(&mut self, range: RangeInclusive<Duration>) -> Duration {
        self.rng.random_range(range)
    }

    /// Generates a cluster with one of `sizes`, on a fast, fault-free network. The checkers are
    /// off, because the swarm already checks Raft.
    pub(super) fn config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = WorldConfig::new(self.rng.random(), self.pick(sizes));
        config.checks = false;
        config.clients = 2;
        config.loopback = false;
        config.network.in_order = true;
        config.node.durable = self.rng.random_bool(0.2);
        config.client.timeout = 100 * SECOND;
        config
    }

    /// Like [`config`](Self::config), but clients send each request immediately and only once, so
    /// that no retransmission can hide a bug in the nodes.
    pub(super) fn send_once_config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = self.config(sizes);
        let client = &mut config.client;
        let never = 3_600 * SECOND;
        client.retransmit_initial = never;
        client.retransmit_min = never;
        client.retransmit_max = never;
        client.timeout = 4 * never;
        client.session_idle = 4 * never;
        client.congestion_control = false;
        config
    }

    /// Like [`send_once_config`](Self::send_once_config), but with an aggregator. Nodes read a
    /// burst of requests together, because only Appends with several entries use the aggregator.
    pub(super) fn aggregated_config(&mut self) -> WorldConfig {
        let mut config = self.send_once_config(&[5, 5, 7]);
        config.node.mode = Mode::HovercraftPlusPlus;
        config.aggregators = 1;
        config.node.durable = false;
        config.network.latency =
            Latency::jittered(self.between(MS / 100..=MS / 50), Duration::ZERO);
        config.network.processing = US;
        config.read_batch_max = 64;
        config
    }

    /// Starts a cluster's nodes.
    pub(super) fn launch(&self, config: WorldConfig, has_hash: bool) -> Scenario {
        println!(
            "{} nodes {}",
            config.nodes,
            if config.node.durable {
                "with disks"
            } else {
                "in memory"
            }
        );
        Scenario::cluster(config.nodes)
            .with(|all| *all = config)
            .of_programs(self.bugs.programs(has_hash))
    }

    /// Starts a cluster, and waits until it has a leader and both clients have had a reply.
    pub(super) fn start(&self, config: WorldConfig) -> Scenario {
        let mut s = self.launch(config, true);
        open(&mut s);
        s
    }

    /// Like [`start`](Self::start), and asserts that a burst and a short load are answered
    /// promptly.
    pub(super) fn start_busy(&self, config: WorldConfig) -> Scenario {
        let mut s = self.start(config);
        let phase = s.between(Duration::ZERO..=2 * TICK);
        s.run_for(phase);

        // Use both clients, because the leader answers a single one itself.
        s.client(CALLER).begin_many(4, Add(1, 1));
        burst(&mut s, 4);
        s.client(CALLER).end_within(PROMPT, 4);
        answers_within(&mut s, PROMPT);

        let time = s.between(2 * TICK..=4 * TICK);
        load(&mut s, BUSY, time);
        answers_within(&mut s, PROMPT);
        s
    }
}

/// Waits for a leader, and opens both clients' sessions.
pub(super) fn open(s: &mut Scenario) {
    if s.config().node.mode != Mode::Unreplicated {
        s.elect();
    }
    // After one heartbeat, the leader has heard from all followers.
    let heartbeat = 3 * s.config().node.timing.tick;
    s.run_for(heartbeat);

    for client in [LOADER, CALLER] {
        s.client(client).value(Add(1, 1));
    }
}
