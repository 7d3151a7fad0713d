use std::fmt;
use std::time::Duration;

use super::cluster::{ClusterOptions, is_routed};
use super::disks::DiskOptions;
use super::limits::LimitOptions;
use super::random::{Sampler, percent};
use crate::WorldConfig;
use crate::world::{ExitDetectionConfig, Launch};

/// How node processes start, hang and exit.
#[derive(Clone, PartialEq, Debug)]
pub struct ProcessOptions {
    /// Maximum number of permanent kills, always a minority.
    pub kills: u16,
    /// Durable nodes or a router's workers crash between two outputs, and restart.
    pub crashes: bool,
    /// Nodes are paused.
    pub pauses: bool,
    /// Snapshot steps, WAL reads and client applications are sometimes slow.
    pub slow_steps: bool,
    /// Faults are aimed at critical moments, such as the installation of a snapshot.
    pub ambushes: bool,
    /// How reliably nodes detect that a peer has exited.
    pub exit_detection: ExitDetectionConfig,
    /// Connections break although both processes are alive.
    pub breaks: bool,
    /// The initial members start at different times.
    pub late_starts: bool,
    /// Probability of a crash around each write during startup. See [`Launch::crashes`].
    pub launch_crashes: f64,
}

impl ProcessOptions {
    pub(super) fn generate(
        sampler: Sampler,
        cluster: &ClusterOptions,
        limits: &LimitOptions,
        disks: &DiskOptions,
    ) -> Self {
        let kills = if is_routed(sampler) {
            cluster.minority()
        } else if sampler.chance("may kill", 0.5) {
            sampler.range("kills", 0..=cluster.minority())
        } else {
            0
        };

        let needs_snapshots = limits.has_short_log() || disks.is_durable();
        Self {
            kills,
            crashes: sampler.chance("crashes", 0.7),
            pauses: sampler.chance("pauses", 0.4),
            slow_steps: sampler.chance("slow steps", if needs_snapshots { 0.5 } else { 0.1 }),
            ambushes: sampler.chance("ambushes", 0.6),
            exit_detection: ExitDetectionConfig {
                late: sampler.share("late ends", 1.0),
                never: sampler.share("unknown ends", 1.0),
            },
            breaks: sampler.chance("breaks", 0.3),
            late_starts: sampler.chance("late starts", 0.15),
            launch_crashes: sampler.share("launch crashes", 0.3),
        }
    }

    pub(super) fn configure(
        &self,
        config: &mut WorldConfig,
        cluster: &ClusterOptions,
        disks: &DiskOptions,
        fault_time: Duration,
    ) {
        config.exit_detection = self.exit_detection;
        if self.late_starts && cluster.is_replicated() {
            // A diskless initial member that dies during startup is lost to its group.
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
            percent(self.exit_detection.late),
            percent(self.exit_detection.never),
            self.breaks
        )
    }
}
