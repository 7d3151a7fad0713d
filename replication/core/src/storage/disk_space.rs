//! Limits derived from a disk's size (docs/internals/protocol/snapshots.md#disk-space).

const MIB: u64 = 1 << 20;

/// Caps the floor so that a node can run on a large, nearly full disk.
const FLOOR_MAX: u64 = 256 * MIB;
const OVERHEAD_MAX: u64 = 1024 * MIB;
/// Starting a segment costs several syncs, so segments can't be tiny.
const SEGMENT_MIN: u64 = MIB / 4;

/// A file system's size and free space, in bytes.
///
/// Limits depend only on `size`, so they're the same on equal disks and don't vary with load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Bytes that this process can still write.
    pub available: u64,
    /// Size of the file system.
    pub size: u64,
}

impl DiskSpace {
    /// The smallest file system on which a node creates its data directory.
    pub const SIZE_MIN: u64 = 256 * MIB;

    /// The free space below which a node exits. Only checkpoints and merges may dip into it,
    /// because they end up freeing space.
    pub fn floor(self) -> u64 {
        FLOOR_MAX.min(self.size / 16)
    }

    /// The free space below which a node stops retaining data for peers and backups.
    pub fn reserve(self) -> u64 {
        2 * self.floor()
    }

    /// Additional space needed to write `bytes` and stay above the floor.
    pub fn shortfall_for(self, bytes: u64) -> u64 {
        self.floor()
            .saturating_add(bytes)
            .saturating_sub(self.available)
    }

    /// Additional space needed to write `bytes` and stay above the reserve.
    pub fn reserve_shortfall_for(self, bytes: u64) -> u64 {
        self.reserve()
            .saturating_add(bytes)
            .saturating_sub(self.available)
    }

    /// Maximum size of a WAL segment, the unit in which the WAL frees space.
    pub fn segment_max(self) -> u64 {
        SEGMENT_MIN.max(self.size / 64)
    }

    /// Maximum size of the checkpointed WAL retained for followers.
    pub fn retained_max(self) -> u64 {
        self.size / 16
    }

    /// Maximum size of the changes that trigger a checkpoint.
    ///
    /// A checkpoint can hold four times this plus a [backlog](Self::backlog_max), which leaves half
    /// the floor for a merge.
    pub fn checkpoint_bytes_max(self) -> u64 {
        self.floor() / 16
    }

    /// Maximum size of the unapplied entries in the WAL, which can't be compacted.
    pub fn backlog_max(self) -> u64 {
        self.size / 128
    }

    /// Upper bound on `limits.snapshot_bytes`, so that the WAL alone never fills the disk.
    pub fn snapshot_bytes_max(self) -> u64 {
        self.size / 8
    }

    /// The logical size of the tables that this disk can hold.
    ///
    /// Tables occupy up to twice their logical size, and a transfer or backup pins a third copy.
    pub fn quota(self) -> u64 {
        (self.size - OVERHEAD_MAX.min(self.size / 4)) / 3
    }
}
