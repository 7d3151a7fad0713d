//! An operator that moves the quota above and below the size of the tables. See
//! docs/internals/protocol/upgrades.md#quota.

use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::World;
use crate::streams::stream;
use crate::swarm::options::Options;

const RUN_SHARE: f64 = 0.5;

pub(crate) struct QuotaOperator {
    rng: SmallRng,
    next_change_at: Instant,
}

impl QuotaOperator {
    pub(crate) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "quota", 0);
        // A sessionless client isn't told about a refusal, so it would look like a lost request.
        let is_checkable =
            options.cluster.mode != Mode::Unreplicated && options.sessionless_clients() == 0;
        if options.service.tables.is_none() || !is_checkable || !rng.random_bool(RUN_SHARE) {
            return None;
        }

        Some(Self {
            rng,
            next_change_at: Instant::ZERO,
        })
    }

    pub(crate) fn act(&mut self, world: &mut World) {
        if world.now() < self.next_change_at {
            return;
        }

        // The small quota fits a few rows, so that deletes can get back under it.
        let quotas = [None, Some(0), Some(self.rng.random_range(0..400))];
        let bytes = quotas[self.rng.random_range(0..quotas.len())];

        // There may be no leader, or it may be busy with another change.
        let result = world
            .cluster_mut()
            .command(|node, now| node.set_quota(now, bytes));
        if result.is_ok() {
            self.next_change_at =
                world.now() + Duration::from_millis(self.rng.random_range(10..200));
        }
    }
}
