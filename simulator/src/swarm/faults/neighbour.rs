//! A second complete cluster, with the same group number, node ids and multicast addresses. Neither
//! cluster may notice the other one (docs/internals/protocol/clusters.md#cluster-id).

use std::time::Duration;

use r2p2::Instant;
use r2p2::client::{Class, Outcome};

use crate::checkers::Violation;
use crate::registers::{Request, decode_reply};
use crate::streams::scramble;
use crate::swarm::options::Options;
use crate::{Registers, World, WorldConfig};

/// Interval between two writes of the neighbour cluster's client. Each write must be answered
/// before the next one.
const WRITE_EVERY: Duration = Duration::from_millis(20);
/// Amount that the neighbour cluster's client adds to its register. No client of the cluster under
/// test sends this amount.
const STEP: u64 = 1_000;

/// A second cluster, with three nodes and no faults, on the same multicast addresses as the cluster
/// under test. Its client increments a register.
pub(crate) struct Neighbour {
    world: World,
    /// How long this cluster had already run when the cluster under test started.
    ahead: Duration,
    writes: u64,
    write_at: Instant,
}

impl Neighbour {
    /// Starts the neighbour cluster. `None` if the run has none.
    pub(crate) fn start(options: &Options) -> Option<Self> {
        if !options.cluster.neighbour || !options.names_cluster() {
            return None;
        }
        let mut config = WorldConfig::new(scramble(options.seed), 3);
        (
            config.collect,
            config.client.needs_cluster,
            config.node.sessionless_clients,
        ) = (true, true, false);
        config.seals = options.security.seals;
        let mut world = World::new(config, Registers::default);
        world.elect();
        world.run_for(WRITE_EVERY);
        Some(Self {
            ahead: world.now().since(Instant::ZERO),
            writes: 0,
            write_at: Instant::ZERO,
            world,
        })
    }

    /// Runs this cluster up to the current time of the cluster under test, `other`, and exchanges
    /// datagrams with it.
    pub(crate) fn act(&mut self, other: &mut World) {
        other.network_mut().pass_to(self.world.network_mut());
        while self.world.step(other.now() + self.ahead) {}
        self.world.network_mut().pass_to(other.network_mut());
        if other.now() < self.write_at {
            return;
        }
        if let Some(what) = self.disturbance() {
            other.report(Violation::ClustersMix { what });
        }
        (self.writes, self.write_at) = (self.writes + 1, other.now() + WRITE_EVERY);
        self.world
            .client_mut(0)
            .submit(Class::Write, Request::Add(0, STEP).encode());
    }

    fn disturbance(&mut self) -> Option<String> {
        if let Some(violation) = self.world.observer().violation() {
            return Some(violation.to_string());
        }
        if let Some(reason) = (1..=self.world.hosts()).find_map(|id| self.world.host(id).stopped())
        {
            return Some(format!("a node has stopped: {reason}"));
        }
        match self
            .world
            .client_mut(0)
            .take_completions()
            .pop()
            .map(|(_, completion)| completion.outcome)
        {
            None if self.writes == 0 => None,
            Some(Outcome::Ok(reply)) if decode_reply(&reply) == Some(self.writes * STEP) => None,
            other => Some(format!("write {} has ended as {other:?}", self.writes)),
        }
    }
}
