//! [`Safety`]: what a sync of the store guarantees.

/// How safe a synced batch is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safety {
    /// The operating system has the batch. It survives the end of the process, but not reliably
    /// that of the machine.
    Written,
    /// The disk has reported the batch as safe.
    Synced,
}
