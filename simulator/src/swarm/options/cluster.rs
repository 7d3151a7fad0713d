//! Options of the cluster as a whole.

use std::fmt;
use std::time::Duration;

use hovercraft_core::requests::repliers::ReplierChoice;
use hovercraft_core::{Mode, Timing};
use r2p2::client::Route;

use super::random::Draw;
use crate::WorldConfig;

/// The size, mode and timing of the cluster.
#[derive(Clone, PartialEq, Debug)]
pub struct ClusterOptions {
    /// Number of nodes with which the group starts, 1 to 9.
    pub nodes: u16,
    /// Number of hosts without a node, on which nodes may be added.
    pub spares: u16,
    /// Replication mode.
    pub mode: Mode,
    /// Strategy by which leaders choose the replier (the node that replies to the client) of each
    /// request.
    pub replier_choice: ReplierChoice,
    /// Interval between two ticks of the Raft clock.
    pub tick: Duration,
    /// Time after which a leader whose disk or service hangs transfers leadership.
    pub stuck_after: Duration,
    /// Whether requests must name their cluster; see
    /// [`Options::names_cluster`](super::Options::names_cluster).
    pub cluster_ids: bool,
    /// Whether a second cluster uses the same multicast addresses. Only if requests name their
    /// cluster.
    pub neighbour: bool,
}

impl ClusterOptions {
    pub(super) fn draw(draw: Draw) -> Self {
        Self {
            nodes: *draw.pick("nodes", &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7, 8, 9]),
            spares: if has_changing_members(draw) {
                draw.range("spares", 0..=3)
            } else {
                0
            },
            mode: if is_routed(draw) {
                Mode::Unreplicated
            } else {
                mode(draw)
            },
            replier_choice: *draw.pick(
                "replier choice",
                &[
                    ReplierChoice::Jbsq,
                    ReplierChoice::Jbsq,
                    ReplierChoice::Random,
                ],
            ),
            tick: draw.micros("tick", 1_000..=5_000),
            stuck_after: Duration::from_millis(*draw.pick("stuck after", &[50, 200, 1_000])),
            cluster_ids: draw.chance("cluster ids", 0.5),
            neighbour: draw.chance("neighbour", 0.25),
        }
    }

    /// Returns whether the nodes share a log.
    pub fn is_replicated(&self) -> bool {
        self.mode != Mode::Unreplicated
    }

    /// Returns the number of hosts for aggregators.
    pub fn aggregators(&self) -> u16 {
        if self.mode == Mode::HovercraftPlusPlus {
            2
        } else {
            0
        }
    }

    /// Returns the largest number of nodes that is less than a majority.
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

/// Returns whether the seed asks for a router in front of independent nodes. Such a run costs
/// little, and no other run tests that code.
pub(super) fn is_routed(draw: Draw) -> bool {
    draw.chance("routed", 0.05)
}

/// Returns whether the seed allows spare hosts and membership changes.
pub(super) fn has_changing_members(draw: Draw) -> bool {
    draw.chance("members", 0.4)
}

fn mode(draw: Draw) -> Mode {
    match *draw.pick("mode", &MODES) {
        // The aggregator has its own stream, so adding this mode changed no other draw.
        Mode::Hovercraft if draw.chance("aggregator", 0.4) => Mode::HovercraftPlusPlus,
        mode => mode,
    }
}

/// The modes, weighted by their probability. `hovercraft++` is missing, because a separate draw
/// derives it from `hovercraft`.
const MODES: [Mode; 12] = {
    let mut modes = [Mode::Hovercraft; 12];
    modes[9] = Mode::Raft;
    modes[10] = Mode::Raft;
    modes[11] = Mode::Unreplicated;
    modes
};
