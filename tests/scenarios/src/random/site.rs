//! The clusters of random scenarios: their configurations, and their start.

use std::ops::RangeInclusive;
use std::time::Duration;

use hovercraft_core::Mode;
use rand::Rng;
use rand::rngs::SmallRng;

use super::load::{BUSY, CALLER, LOADER, PROMPT, answers_within, burst, load};
use super::service::Bugs;
use crate::common::{MS, SECOND, US};
use lab::Scenario;
use simulator::registers::Request::Add;
use simulator::streams::stream;
use simulator::{Latency, WorldConfig};

/// The default tick, which clusters have unless their scenario is long.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// Draws the configuration of a scenario from a seed, and starts its cluster.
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

    /// Returns the bugs of the services that this site starts.
    pub(super) fn bugs(&self) -> &Bugs {
        &self.bugs
    }

    /// Returns the next of these values for each seed, so that a few seeds cover them all.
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

    /// Draws a cluster of one of these sizes, on a fast network without faults. No checker runs,
    /// because the swarm checks Raft.
    pub(super) fn config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = WorldConfig::new(self.rng.random(), self.pick(sizes));
        config.checks = false;
        (config.clients, config.loopback, config.network.in_order) = (2, false, true);
        (config.node.durable, config.client.timeout) = (self.rng.random_bool(0.2), 100 * SECOND);
        config
    }

    /// Draws a [configuration](Self::config) whose clients send each request once and at once. So
    /// no retransmission hides a mistake of the nodes.
    pub(super) fn send_once_config(&mut self, sizes: &[u16]) -> WorldConfig {
        let mut config = self.config(sizes);
        let client = &mut config.client;
        let never = 3_600 * SECOND;
        (
            client.retransmit_initial,
            client.retransmit_min,
            client.retransmit_max,
        ) = (never, never, never);
        (
            client.timeout,
            client.session_idle,
            client.congestion_control,
        ) = (4 * never, 4 * never, false);
        config
    }

    /// Draws a [configuration](Self::send_once_config) with an aggregator. Its nodes read the
    /// requests of a burst together, because only an Append of several entries uses the aggregator.
    pub(super) fn aggregated_config(&mut self) -> WorldConfig {
        let mut config = self.send_once_config(&[5, 5, 7]);
        (config.node.mode, config.aggregators, config.node.durable) =
            (Mode::HovercraftPlusPlus, 1, false);
        config.network.latency =
            Latency::jittered(self.between(MS / 100..=MS / 50), Duration::ZERO);
        (config.network.processing, config.read_at_once) = (US, 64);
        config
    }

    /// Starts the nodes of a cluster, with or without a state hash.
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

    /// Starts a cluster, and returns it when it has a leader and both clients have had a reply.
    pub(super) fn start(&self, config: WorldConfig) -> Scenario {
        let mut s = self.launch(config, true);
        open(&mut s);
        s
    }

    /// [Starts](Self::start) a cluster, which must answer a burst and a short load promptly.
    pub(super) fn start_busy(&self, config: WorldConfig) -> Scenario {
        let mut s = self.start(config);
        let phase = s.between(Duration::ZERO..=2 * TICK);
        s.run_for(phase);
        // The leader answers a lone client itself.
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

/// Waits for a leader, and lets both clients open their sessions.
pub(super) fn open(s: &mut Scenario) {
    if s.config().node.mode != Mode::Unreplicated {
        s.elect();
    }
    // The leader has heard all followers after one heartbeat.
    let heartbeat = 3 * s.config().node.timing.tick;
    s.run_for(heartbeat);
    for client in [LOADER, CALLER] {
        s.client(client).value(Add(1, 1));
    }
}
