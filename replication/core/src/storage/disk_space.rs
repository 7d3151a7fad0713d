//! [`DiskSpace`], and every limit that follows from the size of a disk.

const MIB: u64 = 1 << 20;

/// Upper bound on [`DiskSpace::floor`], so that a node can run on a large disk that is nearly full.
const FLOOR_MAX: u64 = 256 * MIB;
/// Upper bound on the space that [`DiskSpace::quota`] sets aside for the WAL and the reserve.
const OVERHEAD_MAX: u64 = 1024 * MIB;
/// Lower bound on [`DiskSpace::segment_max`], because starting a segment costs several syncs.
const SEGMENT_MIN: u64 = MIB / 4;

/// A measurement of a file system, in bytes (docs/internals/protocol/snapshots.md#disk-space).
///
/// The limits depend only on `size`, so they are equal on equal disks and do not move with the
/// load.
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

    /// The *floor*: the free space below which a node exits.
    ///
    /// Only checkpoints and merges may use it, as their working space, because they free space.
    pub fn floor(self) -> u64 {
        FLOOR_MAX.min(self.size / 16)
    }

    /// The *reserve*: the free space below which a node keeps nothing for other nodes or backups.
    /// It includes the [floor](Self::floor).
    pub fn reserve(self) -> u64 {
        2 * self.floor()
    }

    /// Returns how many bytes are missing to write `bytes` and stay above the floor.
    pub fn missing_for(self, bytes: u64) -> u64 {
        self.floor()
            .saturating_add(bytes)
            .saturating_sub(self.available)
    }

    /// Returns how many bytes are missing to write `bytes` and stay above the reserve.
    pub fn missing_above_reserve(self, bytes: u64) -> u64 {
        self.reserve()
            .saturating_add(bytes)
            .saturating_sub(self.available)
    }

    /// Maximum size of a WAL segment, which is the unit in which the WAL frees space.
    pub fn segment_max(self) -> u64 {
        SEGMENT_MIN.max(self.size / 64)
    }

    /// Upper bound on the WAL that is retained for followers after a checkpoint has covered it.
    pub fn retained_max(self) -> u64 {
        self.size / 16
    }

    /// Upper bound on the changes after which a checkpoint is due.
    ///
    /// A checkpoint can have four times as many, plus a [backlog](Self::backlog_max). That leaves
    /// half of the floor to a merge.
    pub fn checkpoint_bytes_max(self) -> u64 {
        self.floor() / 16
    }

    /// Upper bound on the entries that are in the WAL but not executed, and so cannot be compacted.
    pub fn backlog_max(self) -> u64 {
        self.size / 128
    }

    /// Upper bound on `limits.snapshot_bytes`, so that the WAL alone never fills the disk.
    pub fn snapshot_bytes_max(self) -> u64 {
        self.size / 8
    }

    /// The logical size of the tables that this disk can hold.
    ///
    /// Tables take up to twice their logical size, and a transfer or a backup pins a third copy.
    pub fn quota(self) -> u64 {
        (self.size - OVERHEAD_MAX.min(self.size / 4)) / 3
    }
}
