//! A second cluster with the same group id, node ids and multicast addresses. Neither cluster may
//! notice the other. See docs/internals/protocol/clusters.md#cluster-id.

use std::time::Duration;

use r2p2::Instant;
use r2p2::client::{Class, Outcome};

use crate::checkers::Violation;
use crate::registers::{Request, decode_reply};
use crate::streams::scramble;
use crate::swarm::options::Options;
use crate::{Registers, World, WorldConfig};

/// Each write must be answered within this interval.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// An increment that no client of the cluster under test uses.
const INCREMENT: u64 = 1_000;

pub(crate) struct Neighbour {
    world: World,
    head_start: Duration,
    writes: u64,
    next_write_at: Instant,
}

impl Neighbour {
    pub(crate) fn start(options: &Options) -> Option<Self> {
        if !options.cluster.neighbour || !options.requires_cluster_id() {
            return None;
        }

        let mut config = WorldConfig::new(scramble(options.seed), 3);
        config.collect = true;
        config.client.needs_cluster = true;
        config.node.sessionless_clients = false;
        config.seals = options.security.seals;

        let mut world = World::new(config, Registers::default);
        world.elect();
        world.run_for(WRITE_INTERVAL);
        Some(Self {
            head_start: world.now().since(Instant::ZERO),
            writes: 0,
            next_write_at: Instant::ZERO,
            world,
        })
    }

    /// Catches up with the cluster under test, `other`, and exchanges datagrams with it.
    pub(crate) fn act(&mut self, other: &mut World) {
        other.network_mut().pass_to(self.world.network_mut());
        while self.world.step(other.now() + self.head_start) {}
        self.world.network_mut().pass_to(other.network_mut());
        if other.now() < self.next_write_at {
            return;
        }

        if let Some(what) = self.find_interference() {
            other.report(Violation::ClustersMix { what });
        }
        self.writes += 1;
        self.next_write_at = other.now() + WRITE_INTERVAL;
        self.world
            .client_mut(0)
            .submit(Class::Write, Request::Add(0, INCREMENT).encode());
    }

    /// Describes any sign of interference: a violation, a stopped node, or a wrong or missing reply
    /// to the last write.
    fn find_interference(&mut self) -> Option<String> {
        if let Some(violation) = self.world.observer().violation() {
            return Some(violation.to_string());
        }
        if let Some(reason) = (1..=self.world.hosts()).find_map(|id| self.world.host(id).stopped())
        {
            return Some(format!("a node has stopped: {reason}"));
        }

        let completion = self.world.client_mut(0).take_completions().pop();
        match completion.map(|(_, completion)| completion.outcome) {
            None if self.writes == 0 => None,
            Some(Outcome::Ok(reply)) if decode_reply(&reply) == Some(self.writes * INCREMENT) => {
                None
            }
            other => Some(format!("write {} completed with {other:?}", self.writes)),
        }
    }
}
