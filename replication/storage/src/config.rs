//! [`StoreConfig`]: what a store needs from its caller.

use std::hash::Hasher;
use std::path::Path;

use hovercraft_core::file_system::Files;
use hovercraft_core::storage::DiskSpace;
use siphasher::sip::SipHasher13;

use crate::Safety;

/// Size at which a segment is full, in bytes.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// The file system, the sync policy and the random seed of a [`DiskStorage`](crate::DiskStorage).
#[derive(Clone, Debug)]
pub struct StoreConfig {
    files: Files,
    safety: Safety,
    seed: u64,
    segment_bytes: u64,
}

impl StoreConfig {
    /// Returns the configuration of a store with journal segments of 64 MiB.
    ///
    /// `seed` determines the random identifier (boot id) of a restored store, and the salts for the
    /// checksums of segments. So each process needs a new seed, which clients cannot guess.
    pub fn new(files: Files, safety: Safety, seed: u64) -> Self {
        Self {
            files,
            safety,
            seed,
            segment_bytes: SEGMENT_BYTES,
        }
    }

    /// Sets the size at which a segment is full. With small segments, a short test fills many.
    #[must_use]
    pub fn with_segment_bytes(self, segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            ..self
        }
    }

    /// Returns this configuration with the segment size reduced, if necessary, to suit the size of
    /// the disk that holds `path`.
    pub(crate) fn for_disk(&self, path: &Path) -> Self {
        let fitting = self
            .files
            .space(path)
            .map_or(u64::MAX, DiskSpace::segment_max);
        self.clone()
            .with_segment_bytes(self.segment_bytes.min(fitting))
    }

    /// The file system of the store.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// The sync policy: whether a persisted batch must be on the disk, or only handed to the
    /// operating system.
    pub fn safety(&self) -> Safety {
        self.safety
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the boot id (the random id of a store) for a store that this process restores from a
    /// backup.
    pub(crate) fn boot_id(&self) -> u64 {
        derive(self.seed, 0)
    }

    /// Returns the secret from which a new store derives the salts of its log segments. The store's
    /// public random id (boot id) is derived from the same seed, but does not reveal this secret.
    pub(crate) fn secret(&self) -> u64 {
        derive(self.seed, 1)
    }
}

/// Derives a pseudorandom value from `secret` and `number`. The result does not reveal the secret.
pub(crate) fn derive(secret: u64, number: u64) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(secret, 0);
    hasher.write(&number.to_be_bytes());
    hasher.finish()
}
