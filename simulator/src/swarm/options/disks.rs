//! Options of the disks.

use std::fmt;

use super::random::Draw;
use super::service::ServiceOptions;
use crate::WorldConfig;
use crate::world::{DiskConfig, SMALL_DISK, StorageConfig};

/// The disks of the nodes, and their faults.
#[derive(Clone, PartialEq, Debug)]
pub struct DiskOptions {
    /// Speed of the nodes' disks; `None` if the nodes are not durable.
    pub speed: Option<DiskConfig>,
    /// How durable nodes keep their files.
    pub storage: StorageConfig,
    /// Whether durable nodes crash between any two changes of their files, or within a write.
    pub file_crashes: bool,
    /// Whether durable nodes fall behind, and crash while they store the snapshot that they
    /// receive.
    pub install_crashes: bool,
    /// Whether all durable nodes lose power at once.
    pub blackouts: bool,
    /// Whether single machines lose their power with durability `os`; see
    /// [`Options::loses_power`](super::Options::loses_power).
    pub power_losses: bool,
    /// Whether disks or snapshot stores are full, disks or syncs fail, and stored bits flip.
    pub failures: bool,
    /// Whether disks become slow.
    pub slowdowns: bool,
    /// Whether bits flip in the journal batches that hold the term and the vote.
    pub vote_rot: bool,
    /// Whether the data of durable nodes is replaced by old copies.
    pub rollbacks: bool,
}

impl DiskOptions {
    pub(super) fn draw(draw: Draw, service: &ServiceOptions) -> Self {
        Self {
            speed: draw.chance("durable", 0.4).then(|| DiskConfig {
                latency: draw.micros("sync", 1..=1_000),
                jitter: draw.micros("sync jitter", 0..=2_000),
            }),
            storage: StorageConfig {
                segment_bytes: *draw
                    .pick("segment", &[1 << 10, 4 << 10, 4 << 10, 16 << 10, 64 << 10]),
                syncs: draw.chance("syncs", 0.75),
                overwrites_in_place: draw.chance("overwrites in place", 0.5),
                start_crashes: draw.chance("start crashes", 0.7),
                is_small: draw.chance(
                    "small disks",
                    if service.tables.is_some() { 0.6 } else { 0.25 },
                ),
            },
            file_crashes: draw.chance("file crashes", 0.6),
            install_crashes: draw.chance("install crashes", 0.4),
            blackouts: draw.chance("blackouts", 0.3),
            power_losses: draw.chance("power losses", 0.8),
            failures: draw.chance("disk faults", 0.3),
            slowdowns: draw.chance("slow disks", 0.3),
            vote_rot: draw.chance("vote rot", 0.3),
            rollbacks: draw.chance("rollbacks", 0.4),
        }
    }

    /// Returns whether the nodes have disks. Otherwise they keep all data in memory.
    pub fn is_durable(&self) -> bool {
        self.speed.is_some()
    }

    /// On small disks, this lowers the limits that `config` already has.
    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.disk = self.speed.unwrap_or_default();
        config.storage = self.storage;
        config.node.durable = self.is_durable();
        if self.storage.is_small && self.is_durable() {
            config.node.limits = config.node.limits.within_disk(SMALL_DISK);
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>, crashes: bool) -> fmt::Result {
        let Some(speed) = self.speed else {
            return writeln!(f, "disks      none, all data in memory");
        };
        writeln!(
            f,
            "disks      sync {:?} + up to {:?}, crashes {crashes}, blackouts {}, full or failing \
             {}, slow {}",
            speed.latency, speed.jitter, self.blackouts, self.failures, self.slowdowns
        )?;
        writeln!(
            f,
            "files      {}durability {}, segments of {} B, in place {}, crashes at changes {}, \
             installs {}, starts {}",
            if self.storage.is_small {
                "small disks, "
            } else {
                ""
            },
            if self.storage.syncs { "sync" } else { "os" },
            self.storage.segment_bytes,
            self.storage.overwrites_in_place,
            self.file_crashes,
            self.install_crashes,
            self.storage.start_crashes
        )
    }
}
