//! Options for network partitions.

use std::time::Duration;

use super::limits::LimitOptions;
use super::random::Draw;
use super::sessions::SessionOptions;
use crate::WorldConfig;

/// Minimum value of the window and queue limits in runs with `tails`. It lets a leader that is cut
/// off build a divergent log tail of this many entries.
const TAIL_MAX: usize = 64;

/// The kinds of network partitions.
#[derive(Clone, PartialEq, Debug)]
pub struct PartitionOptions {
    /// Whether there are partitions into two sides.
    pub splits: bool,
    /// Whether there are one-way partitions.
    pub one_way: bool,
    /// Whether some pairs of nodes cannot reach each other.
    pub partial: bool,
    /// Whether leaders are cut off from the other nodes, for at least the shortest election
    /// timeout, while clients still reach them.
    pub isolations: bool,
    /// Whether a minority is cut off at times, until it needs snapshots.
    pub laggards: bool,
    /// If set, the run has a long outage, and this is the maximum time without a leader that counts
    /// as log time; see [`Options::outage_min`](super::Options::outage_min).
    pub outage: Option<Duration>,
    /// Whether leaders are cut off together with all clients, which then send a burst.
    pub tails: bool,
    /// Time for which the first of those faults has the cluster to itself. Other faults would
    /// interrupt most of the elections and transfers that replace its tail.
    pub tail_alone: Duration,
}

impl PartitionOptions {
    pub(super) fn draw(draw: Draw, limits: &LimitOptions, sessions: &SessionOptions) -> Self {
        let has_outage = draw.chance(
            "outage",
            if sessions.short_expiry().is_some() {
                0.2
            } else {
                0.03
            },
        );
        Self {
            splits: draw.chance("splits", 0.3),
            one_way: draw.chance("one-way", 0.3),
            partial: draw.chance("partial", 0.3),
            isolations: draw.chance("isolations", 0.35),
            laggards: limits.has_short_log() && draw.chance("laggards", 0.4),
            outage: has_outage.then(|| {
                Duration::from_millis(*draw.pick("leaderless time", &[10, 10, 10, 1_000]))
            }),
            tails: draw.chance("tails", 0.25),
            tail_alone: Duration::ZERO,
        }
    }

    /// Raises the limits that would keep a divergent tail short, if the run has `tails`.
    pub(super) fn make_room_for_tails(&self, config: &mut WorldConfig) {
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
