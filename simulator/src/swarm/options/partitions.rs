use std::time::Duration;

use super::limits::LimitOptions;
use super::random::Sampler;
use super::sessions::SessionOptions;
use crate::WorldConfig;

/// Lower bound on the window and queue limits with `tails`, so that an isolated leader can build a
/// tail this long.
const TAIL_MAX: usize = 64;

/// Enabled kinds of network partitions.
#[derive(Clone, PartialEq, Debug)]
pub struct PartitionOptions {
    /// Partitions into two sides.
    pub splits: bool,
    /// One-way partitions.
    pub one_way: bool,
    /// Partitions between some pairs of nodes.
    pub partial: bool,
    /// Leaders are cut off from other nodes, but not from clients.
    pub isolations: bool,
    /// A minority is cut off until it needs snapshots.
    pub laggards: bool,
    /// Enables a long outage, with this limit on the leaderless time that counts as log time. See
    /// [`Options::outage_min`](super::Options::outage_min).
    pub outage: Option<Duration>,
    /// Leaders are isolated together with all clients, which then send a burst.
    pub tails: bool,
    /// How long the first `Tail` fault runs alone. Other faults would interrupt most of the
    /// elections and transfers that replace the tail.
    pub tail_alone: Duration,
}

impl PartitionOptions {
    pub(super) fn generate(
        sampler: Sampler,
        limits: &LimitOptions,
        sessions: &SessionOptions,
    ) -> Self {
        let outage_share = if sessions.short_expiry().is_some() {
            0.2
        } else {
            0.03
        };
        let has_outage = sampler.chance("outage", outage_share);
        Self {
            splits: sampler.chance("splits", 0.3),
            one_way: sampler.chance("one-way", 0.3),
            partial: sampler.chance("partial", 0.3),
            isolations: sampler.chance("isolations", 0.35),
            laggards: limits.has_short_log() && sampler.chance("laggards", 0.4),
            outage: has_outage.then(|| {
                Duration::from_millis(*sampler.pick("leaderless time", &[10, 10, 10, 1_000]))
            }),
            tails: sampler.chance("tails", 0.25),
            tail_alone: Duration::ZERO,
        }
    }

    pub(super) fn allow_long_tails(&self, config: &mut WorldConfig) {
        if !self.tails {
            return;
        }

        let limits = &mut config.node.limits;
        limits.window_entries_max = limits.window_entries_max.max(TAIL_MAX);
        limits.replier_queue_max = limits.replier_queue_max.max(TAIL_MAX);
        config.client.seq_window = config.client.seq_window.max(TAIL_MAX as u64);
        config.sessions.seq_window = config.client.seq_window;
    }
}
