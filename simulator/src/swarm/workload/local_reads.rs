//! An application that reads the replicas of its nodes during the faults
//! (docs/internals/protocol/services.md#local-reads).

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

/// Share of the runs that have local reads.
const SHARE: f64 = 0.25;

/// Number of latest operations from which a local read takes its request.
const RECENT: usize = 32;

/// Makes local reads. The [checker](crate::checkers::local_reads) of each process judges them.
pub(super) struct LocalReader {
    rng: SmallRng,
}

impl LocalReader {
    /// Returns the reader, if the run has one.
    pub(super) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "local reads", 0);
        rng.random_bool(SHARE).then_some(Self { rng })
    }

    /// Sometimes repeats one of the clients' reads on a random node. This runs whenever a client
    /// has received a reply, so the client's position is often ahead of that node.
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
            .take(RECENT)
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
