//! The sync policy.

/// What a store guarantees for a persisted batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safety {
    /// Handed to the OS. Survives process crashes. After a power loss, the store loads a prefix of
    /// its batches and reports that it may have lost the rest.
    Written,
    /// Synced to disk.
    Synced,
}
