//! Routine maintenance on an aging cluster.

#[derive(Clone, Copy, Debug)]
pub(super) enum Chore {
    Backup,
    /// Kills and restarts a node.
    Restart,
    /// Also deletes its data, so that it has to rejoin and fetch the state.
    Replace,
}
