//! [`Safety`]: what a sync of the store guarantees.

/// The sync policy of a store: what is guaranteed for a batch that counts as persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safety {
    /// The operating system has the batch. It survives the end of the process, but not reliably
    /// that of the machine.
    Written,
    /// The batch is synced: the disk has reported it as durable.
    Synced,
}
