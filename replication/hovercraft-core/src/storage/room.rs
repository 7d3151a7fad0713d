//! The free room on a node's disk: [`Room`].

/// Upper bound on [`Room::floor`] in bytes.
const FLOOR_MAX: u64 = 8 << 20;

/// A measurement of a file system, in bytes (protocol.md §7.19).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// Bytes that this process can still write.
    pub available: u64,
    /// Size of the file system.
    pub size: u64,
}

impl Room {
    /// The room below which a node takes no new entries. The rest is for the writes that free room,
    /// and for a start.
    pub fn floor(self) -> u64 {
        FLOOR_MAX.min(self.size / 16)
    }

    /// Upper bound on a segment of the journal on this disk. Only whole segments are freed, so a larger one
    /// would take the room that the tables need for a checkpoint or a repair.
    pub fn segment_max(self) -> u64 {
        self.size / 16
    }
}
