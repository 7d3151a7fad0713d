//! An application that makes local reads during the faults. See
//! docs/internals/protocol/services.md#local-reads.

use std::time::Duration;

use hovercraft_core::Position;
use hovercraft_core::applier::LocalQuery;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::World;
use crate::streams::stream;
use crate::swarm::options::Options;
use crate::swarm::service::operation::Operation;
use crate::swarm::service::plan::Plan;

const RUN_SHARE: f64 = 0.25;

const RECENT_OPERATIONS: usize = 32;

/// Issues local reads, which each process's [checker](crate::checkers::local_reads) verifies.
pub(super) struct LocalReader {
    rng: SmallRng,
}

impl LocalReader {
    pub(super) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "local reads", 0);
        if !rng.random_bool(RUN_SHARE) {
            return None;
        }
        Some(Self { rng })
    }

    /// Sometimes repeats a client's read on a random node. This runs right after replies, so the
    /// client's position is often ahead of that node.
    pub(super) fn act(&mut self, world: &mut World, plan: &Plan, operations: &[Operation]) {
        if !self.rng.random_ratio(1, 4) {
            return;
        }
        let Some(&id) = world.running().choose(&mut self.rng) else {
            return;
        };
        world.host_mut(id).take_local_replies();

        // An application uses the request types of its own build.
        let age = plan.ages()[world.host(id).program()];
        let reads = operations
            .iter()
            .rev()
            .take(RECENT_OPERATIONS)
            .filter(|operation| operation.is_read && operation.age == age);
        let query = match reads.choose(&mut self.rng) {
            Some(read) if self.rng.random_ratio(7, 8) => LocalQuery::Request(read.request.clone()),
            _ => LocalQuery::Metrics,
        };

        let after = match world.clients().iter().choose(&mut self.rng) {
            Some(client) if self.rng.random_ratio(3, 4) => client.position(),
            _ => Position::default(),
        };
        let timeout = Duration::from_micros(self.rng.random_range(1..50_000));
        world.node_mut(id).read_locally(query, after, timeout);
    }
}
