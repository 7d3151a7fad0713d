//! An operator who moves the quota around the size of the tables during faults (protocol.md §7.20).

use std::time::Duration;

use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use super::options::Options;
use crate::World;
use crate::streams::stream;

/// Share of the runs with tables that have this operator.
const SHARE: f64 = 0.3;

pub(super) struct QuotaOperator {
    rng: SmallRng,
    next: Instant,
}

impl QuotaOperator {
    /// Returns the operator, if the run has one.
    pub(super) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "quota", 0);
        let is_present = options.tables.is_some() && rng.random_bool(SHARE);
        is_present.then_some(Self { rng, next: Instant::ZERO })
    }

    pub(super) fn act(&mut self, world: &mut World) {
        if world.now() < self.next {
            return;
        }
        self.next = world.now() + Duration::from_millis(self.rng.random_range(10..200));

        let leader = world.leader().and_then(|id| world.node(id));
        let used = leader.and_then(|node| node.status(world.now()).quota).map_or(0, |quota| quota.used);
        if used == 0 {
            return;
        }
        let bytes = if self.rng.random_bool(0.3) { None } else { Some(self.rng.random_range(used / 2..used * 2)) };
        // The leader may refuse, for example during a leader transfer.
        _ = world.command(|node, now| node.set_quota(now, bytes));
    }
}
