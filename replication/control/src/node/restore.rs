use std::path::Path;

use hovercraft_core::backup::RestoreRefusal;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore};
use hovercraft_core::storage::StorageError;
use hovercraft_storage::directory::SNAPSHOTS;
use hovercraft_storage::restore::{RestoreError, has_data};

use hovercraft_config::{ClusterConfig, ConfigError};
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{
    self, DiskTooSmall, NoEngines, Safety, Tables, check_disk_size, files, store_config,
};

/// A node's data could not be restored from a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreNodeError {
    /// This build has no storage engines.
    #[error(transparent)]
    NoEngines(#[from] NoEngines),
    /// The configuration is invalid or has no data directory.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Reading the backup or writing the node's data failed.
    #[error("{}", describe_storage_error(.0))]
    Storage(#[from] StorageError),
    /// The disk is too small for a new data directory.
    #[error(transparent)]
    DiskTooSmall(#[from] DiskTooSmall),
    /// The backup has no snapshot.
    #[error(
        "the backup contains no snapshot; check that it is a directory written by `hovercraft \
         cluster backup`, and complete an interrupted one with `--resume`"
    )]
    Empty,
    /// There are several snapshots, possibly from different timelines.
    #[error("the snapshot store contains several backups; choose one with `backups::latest`")]
    MultipleBackups,
    /// The backup was written by a different version.
    #[error("the backup was written by a different version; restore it with that version")]
    Version,
    /// The node isn't an initial member of the new cluster.
    #[error(
        "node {0} has `join = true`, and only initial members are restored; start it without data \
         so that it joins the restored cluster, or remove `join` in every node's configuration"
    )]
    Joins(NodeId),
    /// The node already has data.
    #[error(
        "node {0} already has data, and restoring would overwrite it; choose a new `data_dir`. If \
         an earlier restore was interrupted, delete the node's directory first"
    )]
    HasData(NodeId),
}

/// Replaces the error's usual advice, which only applies to a running node.
fn describe_storage_error(error: &StorageError) -> String {
    match error {
        StorageError::Full(what) => {
            format!("the disk is full: {what}. Free some disk space and restore again")
        }
        StorageError::Damaged(what) => {
            format!("the backup is damaged: {what}. Name the .snapshot file of another one")
        }
        StorageError::Io(what) => format!("disk I/O failed: {what}"),
        other => other.detail(),
    }
}

/// Checks the preconditions of [`restore`]: `node` must be an initial member without data.
pub fn check_restore(config: &ClusterConfig, node: NodeId) -> Result<(), RestoreNodeError> {
    config.validate()?;
    let entry = config
        .entry(node)
        .ok_or_else(|| config.no_such_node(node))?;
    if entry.join {
        return Err(RestoreNodeError::Joins(node));
    }
    // Check now, because a restore copies the snapshot before it needs an engine.
    storage::engines()?;

    let path = config.node_dir(node)?;
    if has_data(&files(), &path, GroupId(config.group), node)? {
        return Err(RestoreNodeError::HasData(node));
    }
    Ok(check_disk_size(&path)?)
}

/// Creates `node`'s data from the single snapshot in `backup`.
///
/// Call this for each initial node in `config`. Together they form a new cluster that starts from
/// the snapshot, without its sessions or any later writes. See
/// docs/internals/protocol/clusters.md#timelines.
///
/// # Errors
/// On failure, an incomplete copy of the backup is removed. Nodes refuse to start from a partly
/// written directory, such as one left by a crash.
pub fn restore(
    config: &ClusterConfig,
    node: NodeId,
    backup: &mut FileSnapshotStore,
) -> Result<SnapshotInfo, RestoreNodeError> {
    check_restore(config, node)?;
    let path = config.node_dir(node)?;
    let group = GroupId(config.group);

    if backup.list().len() > 1 {
        return Err(RestoreNodeError::MultipleBackups);
    }
    let newest = backup
        .list()
        .last()
        .copied()
        .ok_or(RestoreNodeError::Empty)?;
    let backup = backup.open(newest.id)?.ok_or(RestoreNodeError::Empty)?;

    let membership = config.initial_membership();
    let store = store_config(Safety::Synced);
    let engines = storage::engines()?;
    let tables = |directory: &Path| Tables::files(engines, directory, &Default::default(), false);
    let restored = hovercraft_storage::restore::restore(
        &path,
        (group, node),
        &membership,
        backup,
        (&store, &tables),
    );

    restored.map_err(|error| match error {
        RestoreError::HasData => RestoreNodeError::HasData(node),
        RestoreError::Refused(RestoreRefusal::Damaged) => {
            StorageError::Damaged("the backup has an invalid index or term".to_owned()).into()
        }
        RestoreError::Refused(RestoreRefusal::Version) => RestoreNodeError::Version,
        RestoreError::Refused(RestoreRefusal::NotMember) => config.no_such_node(node).into(),
        RestoreError::Storage(error) => {
            remove_partial_copy(&path, &error);
            error.into()
        }
    })
}

/// Removes a copied snapshot that has no WAL and so belongs to no node, unless another restore has
/// it locked.
fn remove_partial_copy(path: &Path, error: &StorageError) {
    let is_orphan = files().list(path).is_ok_and(|names| names == [SNAPSHOTS]);
    if is_orphan && !matches!(error, StorageError::InUse(_)) {
        _ = std::fs::remove_dir_all(path.join(SNAPSHOTS));
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_config::LocalPorts;

    use super::*;

    #[test]
    fn a_joining_node_is_not_reported_as_unlisted() {
        let mut config = ClusterConfig::local(4, &LocalPorts::default());
        config.nodes[3].join = true;

        let joining = check_restore(&config, NodeId(4)).unwrap_err();
        assert!(
            matches!(joining, RestoreNodeError::Joins(NodeId(4))),
            "{joining}"
        );

        let unlisted = check_restore(&config, NodeId(5)).unwrap_err().to_string();
        assert!(unlisted.contains("there is no node n5"), "{unlisted}");
    }
}
