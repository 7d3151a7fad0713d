//! An operator that moves the quota above and below the size of the tables. See
//! docs/internals/protocol/upgrades.md#quota.

use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::World;
use crate::streams::stream;
use crate::swarm::options::Options;

/// Fraction of eligible runs that have this operator.
const SHARE: f64 = 0.5;

pub(crate) struct QuotaOperator {
    rng: SmallRng,
    next: Instant,
}

impl QuotaOperator {
    pub(crate) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "quota", 0);
        // A sessionless client isn't told about a refusal, so it would look like a lost request.
        let is_checkable =
            options.cluster.mode != Mode::Unreplicated && options.without_sessions() == 0;
        if options.service.tables.is_none() || !is_checkable || !rng.random_bool(SHARE) {
            return None;
        }

        Some(Self {
            rng,
            next: Instant::ZERO,
        })
    }

    pub(crate) fn act(&mut self, world: &mut World) {
        if world.now() < self.next {
            return;
        }

        // The small quota fits a few rows, so that deletes can get back under it.
        let bytes =
            [None, Some(0), Some(self.rng.random_range(0..400))][self.rng.random_range(0..3)];
        // There may be no leader, or it may be busy with another change.
        if world
            .cluster_mut()
            .command(|node, now| node.set_quota(now, bytes))
            .is_ok()
        {
            self.next = world.now() + Duration::from_millis(self.rng.random_range(10..200));
        }
    }
}
