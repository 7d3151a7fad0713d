use std::fmt;

use hovercraft_core::file_system::PAGE;

use super::random::Sampler;
use super::service::ServiceOptions;
use crate::WorldConfig;
use crate::world::{DiskConfig, SMALL_DISK, StorageConfig};

/// Disks and their faults.
#[derive(Clone, PartialEq, Debug)]
pub struct DiskOptions {
    /// Disk speed, or `None` if nodes aren't durable.
    pub speed: Option<DiskConfig>,
    /// Storage configuration of durable nodes.
    pub storage: StorageConfig,
    /// Nodes crash between file operations, or in the middle of a write.
    pub file_crashes: bool,
    /// Nodes keep few entries in memory, so that followers need the WAL or a snapshot.
    pub evicts_early: bool,
    /// All nodes lose power together.
    pub blackouts: bool,
    /// Single machines lose power. See [`Options::loses_power`](super::Options::loses_power).
    pub power_losses: bool,
    /// Disks or snapshot stores fill up, disks or syncs fail, and bits flip.
    pub failures: bool,
    /// Disks slow down.
    pub slowdowns: bool,
    /// Bits flip in the WAL batches that hold the term and vote.
    pub vote_rot: bool,
    /// Data directories are replaced by old copies.
    pub rollbacks: bool,
}

impl DiskOptions {
    pub(super) fn generate(sampler: Sampler, service: &ServiceOptions) -> Self {
        let segment_sizes = &[1 << 10, 4 << 10, 4 << 10, 16 << 10, 64 << 10];
        let small_disk_share = if service.tables.is_some() { 0.6 } else { 0.25 };
        let is_small = sampler.chance("small disks", small_disk_share);
        // A file takes at least a page, so on a small disk, smaller segments would multiply the
        // WAL's size. Real ones are far larger.
        let segment_min = if is_small { PAGE } else { 0 };

        Self {
            speed: sampler.chance("durable", 0.4).then(|| DiskConfig {
                latency: sampler.micros("sync", 1..=1_000),
                jitter: sampler.micros("sync jitter", 0..=2_000),
            }),
            storage: StorageConfig {
                segment_bytes: segment_min.max(*sampler.pick("segment", segment_sizes)),
                syncs: sampler.chance("syncs", 0.75),
                overwrites_in_place: sampler.chance("overwrites in place", 0.5),
                start_crashes: sampler.chance("start crashes", 0.7),
                is_small,
            },
            file_crashes: sampler.chance("file crashes", 0.6),
            evicts_early: sampler.chance("install crashes", 0.4),
            blackouts: sampler.chance("blackouts", 0.3),
            power_losses: sampler.chance("power losses", 0.8),
            failures: sampler.chance("disk faults", 0.3),
            slowdowns: sampler.chance("slow disks", 0.3),
            vote_rot: sampler.chance("vote rot", 0.3),
            rollbacks: sampler.chance("rollbacks", 0.4),
        }
    }

    /// Returns whether the nodes have disks.
    pub fn is_durable(&self) -> bool {
        self.speed.is_some()
    }

    /// Must be called after the limits are set, because small disks lower them.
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

        let size = if self.storage.is_small {
            "small disks, "
        } else {
            ""
        };
        let durability = if self.storage.syncs { "sync" } else { "os" };
        writeln!(
            f,
            "files      {size}durability {durability}, segments of {} B, in place {}, crashes at \
             changes {}, starts {}",
            self.storage.segment_bytes,
            self.storage.overwrites_in_place,
            self.file_crashes,
            self.storage.start_crashes
        )
    }
}
