//! Options for the faults of node processes.

use std::fmt;
use std::time::Duration;

use super::cluster::{ClusterOptions, is_routed};
use super::disks::DiskOptions;
use super::limits::LimitOptions;
use super::random::{Draw, percent};
use crate::WorldConfig;
use crate::world::{ExitDetectionConfig, Launch};

/// How the processes of nodes start, hang and exit.
#[derive(Clone, PartialEq, Debug)]
pub struct ProcessOptions {
    /// Maximum number of nodes killed for good; always less than a majority.
    pub kills: u16,
    /// Whether durable nodes, or a router's workers, crash between any two outputs and restart.
    pub crashes: bool,
    /// Whether nodes are paused.
    pub pauses: bool,
    /// Whether single snapshot steps, journal reads, node starts and the clients' applications are
    /// sometimes slow.
    pub slow_steps: bool,
    /// How reliably nodes learn that the process of another node has ended.
    pub ends: ExitDetectionConfig,
    /// Whether connections between nodes break although both processes live.
    pub breaks: bool,
    /// Whether the initial members start at different times.
    pub late_starts: bool,
    /// Probability that a starting process dies, before each write and after the last one; see
    /// [`Launch::crashes`].
    pub launch_crashes: f64,
}

impl ProcessOptions {
    pub(super) fn draw(
        draw: Draw,
        cluster: &ClusterOptions,
        limits: &LimitOptions,
        disks: &DiskOptions,
    ) -> Self {
        let kills = if is_routed(draw) {
            cluster.minority()
        } else if draw.chance("may kill", 0.5) {
            draw.range("kills", 0..=cluster.minority())
        } else {
            0
        };
        let needs_snapshots = limits.has_short_log() || disks.is_durable();
        Self {
            kills,
            crashes: draw.chance("crashes", 0.7),
            pauses: draw.chance("pauses", 0.4),
            slow_steps: draw.chance("slow steps", if needs_snapshots { 0.5 } else { 0.1 }),
            ends: ExitDetectionConfig {
                late: draw.share("late ends", 1.0),
                never: draw.share("unknown ends", 1.0),
            },
            breaks: draw.chance("breaks", 0.3),
            late_starts: draw.chance("late starts", 0.15),
            launch_crashes: draw.share("launch crashes", 0.3),
        }
    }

    pub(super) fn configure(
        &self,
        config: &mut WorldConfig,
        cluster: &ClusterOptions,
        disks: &DiskOptions,
        fault_time: Duration,
    ) {
        config.ends = self.ends;
        if self.late_starts && cluster.is_replicated() {
            // An initial member in memory mode that dies during its start is lost to its group.
            let crashes = if disks.is_durable() {
                self.launch_crashes
            } else {
                0.0
            };
            config.launch = Launch {
                delay_max: fault_time / 4,
                crashes,
                ..Launch::default()
            };
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "exits      noticed late by {}, never by {}; connections break {}",
            percent(self.ends.late),
            percent(self.ends.never),
            self.breaks
        )
    }
}
