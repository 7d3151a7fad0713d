//! Store configuration.

use std::hash::Hasher;
use std::path::Path;

use hovercraft_core::file_system::Files;
use hovercraft_core::storage::DiskSpace;
use siphasher::sip::SipHasher13;

use crate::Safety;

/// Default size of a WAL segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// Configuration for a [`DiskStorage`](crate::DiskStorage).
#[derive(Clone, Debug)]
pub struct StoreConfig {
    files: Files,
    safety: Safety,
    seed: u64,
    segment_bytes: u64,
}

impl StoreConfig {
    /// Creates a configuration with 64 MiB segments.
    ///
    /// Segment salts and a restored store's boot id derive from `seed`, so it must be fresh for
    /// each process and unguessable by clients.
    pub fn new(files: Files, safety: Safety, seed: u64) -> Self {
        Self {
            files,
            safety,
            seed,
            segment_bytes: SEGMENT_BYTES,
        }
    }

    /// Sets the segment size, so that short tests can fill many segments.
    #[must_use]
    pub fn with_segment_bytes(self, segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            ..self
        }
    }

    pub(crate) fn for_disk(&self, path: &Path) -> Self {
        let disk_limit = self
            .files
            .space(path)
            .map_or(u64::MAX, DiskSpace::segment_max);
        self.clone()
            .with_segment_bytes(self.segment_bytes.min(disk_limit))
    }

    /// The store's file system.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// The sync policy.
    pub fn safety(&self) -> Safety {
        self.safety
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    pub(crate) fn boot_id(&self) -> u64 {
        derive(self.seed, 0)
    }

    /// Source of a new store's salts. It can't be inferred from the public boot id.
    pub(crate) fn salt_secret(&self) -> u64 {
        derive(self.seed, 1)
    }
}

/// A keyed PRF, whose output doesn't reveal `secret`.
pub(crate) fn derive(secret: u64, number: u64) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(secret, 0);
    hasher.write(&number.to_be_bytes());
    hasher.finish()
}
