//! Where a node's files are on its simulated disk.

use std::path::{Path, PathBuf};

use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{Identity, StorageError, Stored};
use hovercraft_core::{GroupId, NodeId};
use hovercraft_simulated_disk::SimulatedDisk;
use hovercraft_storage::directory::SNAPSHOTS;
use hovercraft_storage::snapshot_store::{FileSnapshotStore, file_name};
use hovercraft_storage::{DiskStorage, DiskWal};

pub(super) const DATA_DIR: &str = "/data";

/// A snapshot file's trailer: its identity and a checksum.
pub(super) const TRAILER_LEN: u64 = SnapshotInfo::LEN as u64 + 8;

pub(super) fn snapshot_dir() -> PathBuf {
    Path::new(DATA_DIR).join(SNAPSHOTS)
}

pub(super) fn snapshot_path(info: &SnapshotInfo) -> PathBuf {
    snapshot_dir().join(file_name(info))
}

/// Loads the store without changing it.
pub(super) fn inspect(
    disk: &SimulatedDisk,
    (group, node): (GroupId, NodeId),
) -> Result<(Identity, Stored, DiskWal), StorageError> {
    DiskStorage::inspect(&disk.files(), Path::new(DATA_DIR), group, node)?
        .ok_or_else(|| StorageError::Damaged("the store is missing".to_owned()))
}

/// Scrubs a whole snapshot file.
pub(super) fn scrub(disk: &SimulatedDisk, info: &SnapshotInfo) -> Result<(), String> {
    let mut snapshot_store = FileSnapshotStore::inspect(&disk.files(), &snapshot_path(info))
        .map_err(|error| error.detail())?;
    if snapshot_store.list().is_empty() {
        return Err(format!("the snapshot of entry {} is missing", info.index));
    }
    snapshot_store
        .scrub(info.id, 0, u64::MAX)
        .map_err(|error| error.detail())
}
