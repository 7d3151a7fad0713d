use std::fmt;
use std::time::Duration;

use hovercraft_core::in_flight::repliers::ReplierChoice;
use hovercraft_core::{Mode, Timing};
use r2p2::client::Route;

use super::random::Sampler;
use crate::WorldConfig;

/// Cluster size, mode and timing.
#[derive(Clone, PartialEq, Debug)]
pub struct ClusterOptions {
    /// Initial group size, from 1 to 9.
    pub nodes: u16,
    /// Number of empty hosts on which nodes can be added.
    pub spares: u16,
    /// Replication mode.
    pub mode: Mode,
    /// How leaders choose repliers.
    pub replier_choice: ReplierChoice,
    /// Raft tick interval.
    pub tick: Duration,
    /// How long a leader's disk or service may hang before it transfers leadership.
    pub stuck_after: Duration,
    /// Requests carry the cluster id. See
    /// [`Options::requires_cluster_id`](super::Options::requires_cluster_id).
    pub cluster_ids: bool,
    /// A second cluster shares the multicast addresses. Requires `cluster_ids`.
    pub neighbour: bool,
}

impl ClusterOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        Self {
            nodes: *sampler.pick("nodes", &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7, 8, 9]),
            spares: if has_changing_members(sampler) {
                sampler.range("spares", 0..=3)
            } else {
                0
            },
            mode: if is_routed(sampler) {
                Mode::Unreplicated
            } else {
                random_mode(sampler)
            },
            replier_choice: *sampler.pick(
                "replier choice",
                &[
                    ReplierChoice::Jbsq,
                    ReplierChoice::Jbsq,
                    ReplierChoice::Random,
                ],
            ),
            tick: sampler.micros("tick", 1_000..=5_000),
            stuck_after: Duration::from_millis(*sampler.pick("stuck after", &[50, 200, 1_000])),
            cluster_ids: sampler.chance("cluster ids", 0.5),
            neighbour: sampler.chance("neighbour", 0.25),
        }
    }

    /// Returns whether the nodes share a log.
    pub fn is_replicated(&self) -> bool {
        self.mode != Mode::Unreplicated
    }

    /// Returns the number of aggregator hosts.
    pub fn aggregators(&self) -> u16 {
        if self.mode == Mode::HovercraftPlusPlus {
            2
        } else {
            0
        }
    }

    pub(super) fn minority(&self) -> u16 {
        (self.nodes - 1) / 2
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.spares = self.spares;
        config.aggregators = self.aggregators();
        config.node.mode = self.mode;
        config.node.replier_choice = self.replier_choice;
        config.node.timing = Timing {
            tick: self.tick,
            stuck_after: self.stuck_after,
            scrub_pause: self.tick * 50,
            ..Timing::default()
        };
        if !self.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>, direct_reads: bool) -> fmt::Result {
        let Self {
            nodes,
            replier_choice,
            tick,
            stuck_after,
            ..
        } = self;
        writeln!(
            f,
            "cluster    {nodes} {}, mode {}, replier choice {replier_choice:?}, direct reads \
             {direct_reads}, tick {tick:?}, leader transfer after a hang of {stuck_after:?}",
            if *nodes == 1 { "node" } else { "nodes" },
            self.mode.name()
        )
    }
}

/// Forces a router in front of independent nodes. Such runs are cheap, and no others cover that
/// code.
pub(super) fn is_routed(sampler: Sampler) -> bool {
    sampler.chance("routed", 0.05)
}

pub(super) fn has_changing_members(sampler: Sampler) -> bool {
    sampler.chance("members", 0.4)
}

fn random_mode(sampler: Sampler) -> Mode {
    match *sampler.pick("mode", &MODES) {
        // A separate stream, so that adding this mode didn't change other seeds.
        Mode::Hovercraft if sampler.chance("aggregator", 0.4) => Mode::HovercraftPlusPlus,
        mode => mode,
    }
}

/// Repeated for weight. `random_mode` derives `hovercraft++` from `hovercraft`.
const MODES: [Mode; 12] = {
    let mut modes = [Mode::Hovercraft; 12];
    modes[9] = Mode::Raft;
    modes[10] = Mode::Raft;
    modes[11] = Mode::Unreplicated;
    modes
};
