//! [`Chore`]: what an operator does to a cluster while it ages.

/// A routine operation on a running cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Chore {
    Backup,
    /// Kills a node and starts it again.
    Restart,
    /// Kills a node and deletes its data, so that it joins again and fetches the state.
    Replace,
}
