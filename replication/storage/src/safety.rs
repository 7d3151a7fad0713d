//! The sync policy.

/// What a store guarantees for a persisted batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safety {
    /// Handed to the OS. Survives process crashes, but not power loss.
    Written,
    /// Synced to disk.
    Synced,
}
