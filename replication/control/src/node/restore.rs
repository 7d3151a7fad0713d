//! Creation of a node's data from a backup, before the node is started for the first time.

use std::path::Path;

use hovercraft_core::backup::RestoreRefusal;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore};
use hovercraft_core::storage::StorageError;
use hovercraft_storage::directory::SNAPSHOTS;
use hovercraft_storage::restore::{RestoreError, has_data};

use hovercraft_config::{ClusterConfig, ConfigError, Durability};
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{
    self, DiskTooSmall, NoEngines, Safety, Tables, check_disk_size, files, store_config,
};

/// Reason why a node's data cannot be restored from a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreNodeError {
    /// The program includes no storage engines.
    #[error(transparent)]
    NoEngines(#[from] NoEngines),
    /// The configuration is invalid or has no data directory.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The backup cannot be read, or the node's data cannot be written.
    #[error("{}", explain(.0))]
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
    /// The snapshot store has several snapshots, which may belong to different timelines (log
    /// histories of different clusters).
    #[error("the snapshot store contains several backups; choose one with `backups::latest`")]
    Several,
    /// Another version of the program wrote the backup.
    #[error("another version of this program wrote the backup; restore it with that version")]
    Version,
    /// The node already has data.
    #[error(
        "node {0} already has data, and restoring would overwrite it; choose a new `data_dir`. \
         After an interrupted restore, delete the directory of the node first"
    )]
    HasData(NodeId),
}

/// Describes a storage error during a restore. The error's usual message has advice that applies
/// only to a running node.
fn explain(error: &StorageError) -> String {
    match error {
        StorageError::Full(what) => {
            format!("the disk is full: {what}. Free disk space, and restore again")
        }
        StorageError::Damaged(what) => {
            format!("the backup is damaged: {what}. Restore another one")
        }
        StorageError::Io(what) => format!("the disk fails: {what}"),
        other => other.detail(),
    }
}

/// Checks that `node` can get the data of a backup: it is an initial node, and has no data yet.
///
/// # Errors
/// Why [`restore`] would refuse the node.
pub fn check_restore(config: &ClusterConfig, node: NodeId) -> Result<(), RestoreNodeError> {
    config.validate()?;
    // A restore copies the snapshot before it opens a database, and must not stop half-way.
    storage::engines()?;
    config
        .entry(node)
        .filter(|entry| !entry.join)
        .ok_or_else(|| config.no_such_node(node))?;
    let path = config.node_dir(node)?;
    if has_data(&files(), &path, GroupId(config.group), node)? {
        return Err(RestoreNodeError::HasData(node));
    }
    Ok(check_disk_size(&path)?)
}

/// Creates the data of `node` from the only snapshot in `backup`.
///
/// The node then starts in the state of that snapshot, as a member of a new group that consists of
/// all initial nodes of `config`. Call this function for each of them.
///
/// Writes after the snapshot are lost. The new group is another cluster, whose first entry ends all
/// sessions (docs/internals/protocol/clusters.md#timelines).
///
/// # Errors
/// Why the data cannot be restored. An incomplete copy of the backup is removed. If a partly
/// written data directory remains, as after a crash, a node refuses to start with it.
pub fn restore(
    config: &ClusterConfig,
    node: NodeId,
    backup: &mut FileSnapshotStore,
) -> Result<SnapshotInfo, RestoreNodeError> {
    check_restore(config, node)?;
    let path = config.node_dir(node)?;
    let safety = if config.durability() == Durability::Os {
        Safety::Written
    } else {
        Safety::Synced
    };
    let group = GroupId(config.group);
    if backup.list().len() > 1 {
        return Err(RestoreNodeError::Several);
    }
    let newest = backup
        .list()
        .last()
        .copied()
        .ok_or(RestoreNodeError::Empty)?;
    let backup = backup.open(newest.id)?.ok_or(RestoreNodeError::Empty)?;
    let first = config.first_membership();
    let store = store_config(safety);
    let engines = storage::engines()?;
    let tables = |directory: &Path| Tables::files(engines, directory, &Default::default(), false);
    hovercraft_storage::restore::restore(&path, (group, node), &first, backup, (&store, &tables))
        .map_err(|error| {
            match error {
                RestoreError::HasData => RestoreNodeError::HasData(node),
                RestoreError::Refused(RestoreRefusal::Damaged) => StorageError::Damaged(
                    "the backup names an index or a term that no log has".to_owned(),
                )
                .into(),
                RestoreError::Refused(RestoreRefusal::Version) => RestoreNodeError::Version,
                RestoreError::Refused(RestoreRefusal::NoMember) => config.no_such_node(node).into(),
                RestoreError::Storage(error) => {
                    // Without a journal beside it, the copy belongs to no node. Another restore may
                    // hold its lock.
                    let is_alone = files().list(&path).is_ok_and(|names| names == [SNAPSHOTS]);
                    if is_alone && !matches!(error, StorageError::InUse(_)) {
                        _ = std::fs::remove_dir_all(path.join(SNAPSHOTS));
                    }
                    error.into()
                }
            }
        })
}
