//! The free room on a node's disk: [`DiskSpace`].

/// Upper bound in bytes on [`DiskSpace::floor`], the free disk space below which a node accepts no new
/// log entries.
const FLOOR_MAX: u64 = 8 << 20;

/// A measurement of the free space and the size of a file system, in bytes (protocol.md §7.19).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Bytes that this process can still write.
    pub available: u64,
    /// Size of the file system.
    pub size: u64,
}

impl DiskSpace {
    /// The free space in bytes below which a node accepts no new entries. The remainder is reserved
    /// for the writes that free space, and for a restart.
    pub fn floor(self) -> u64 {
        FLOOR_MAX.min(self.size / 16)
    }

    /// Maximum size in bytes of a journal segment on this disk. Only whole segments are freed, so a
    /// larger one would take the space that the tables need for a checkpoint or a repair.
    pub fn segment_max(self) -> u64 {
        self.size / 16
    }
}
