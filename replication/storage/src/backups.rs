//! Listing, labeling and choosing backups.

use std::io;
use std::path::{Path, PathBuf};

use hovercraft_core::backup::{self, BackupMetadata};
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::id::ClusterId;
use hovercraft_core::node::cluster_of_snapshot;
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{StorageError, io_error};
use serde::{Deserialize, Serialize};

use crate::directory::{parent, remove_file};
use crate::snapshot_store::FileSnapshotStore;

const LABEL_LEN_MAX: u64 = 4096;

/// Backup metadata that the snapshot doesn't contain, stored as TOML for scripts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Label {
    /// The cluster id, in hex.
    pub cluster: String,
    /// The service name.
    pub service: String,
    /// Microseconds since the Unix epoch.
    pub written_us: u64,
}

/// A snapshot file and the label file next to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backup {
    /// Path of the snapshot file.
    pub path: PathBuf,
    /// Index and id of the snapshot.
    pub info: SnapshotInfo,
    /// `ClusterId::UNKNOWN` if another release wrote the snapshot.
    pub cluster: ClusterId,
    /// `None` for backups from releases that predate labels.
    pub label: Option<Label>,
}

impl Backup {
    /// Lists the backups at `path`, a snapshot file or a directory, in index order. Read-only.
    pub fn list(files: &Files, path: &Path) -> Result<Vec<Self>, StorageError> {
        let mut snapshot_store = FileSnapshotStore::inspect(files, path)?;
        let mut backups = Vec::new();
        for info in snapshot_store.list() {
            let cluster = snapshot_store
                .open(info.id)?
                .and_then(|opened| cluster_of_snapshot(&opened.meta));
            let path = snapshot_store.path_of(&info);
            backups.push(Self {
                info,
                cluster: cluster.unwrap_or(ClusterId::UNKNOWN),
                label: read_label(files, &path)?,
                path,
            });
        }
        Ok(backups)
    }

    /// Reads the backup in the snapshot file `path`.
    pub fn open(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Self::list(files, path)?.pop().ok_or_else(|| missing(path))
    }

    /// Opens the snapshot's metadata and state for reading.
    pub fn read(&self, files: &Files) -> Result<Opened, StorageError> {
        FileSnapshotStore::inspect(files, &self.path)?
            .open(self.info.id)?
            .ok_or_else(|| missing(&self.path))
    }

    /// Reads the whole snapshot from the disk, and verifies its checksums.
    pub fn scrub(&self, files: &Files) -> Result<(), StorageError> {
        let mut store = FileSnapshotStore::inspect(files, &self.path)?;
        if store.list().is_empty() {
            return Err(missing(&self.path));
        }
        store.scrub(self.info.id, 0, self.info.chunks())
    }

    /// Deletes the snapshot, then its label and signatures.
    pub fn remove(&self, files: &Files) -> Result<(), StorageError> {
        remove_backup(files, &self.path)
    }

    /// Atomically writes the backup's [`Label`].
    pub fn write_label(
        &mut self,
        files: &Files,
        service: &str,
        written_us: u64,
    ) -> Result<(), StorageError> {
        let label = Label {
            cluster: self.cluster.to_string(),
            service: service.to_owned(),
            written_us,
        };

        let path = label_path(&self.path);
        let temporary = self.path.with_extension("label.part");
        let write = || {
            let file = files.open(&temporary, Access::Replace)?;
            let text = toml::to_string(&label).map_err(io::Error::other)?;
            file.write_all_at(text.as_bytes(), 0)?;
            file.sync_all()?;
            files.rename(&temporary, &path)
        };
        write().map_err(io_error)?;
        files.sync_directory(parent(&path))?;

        self.label = Some(label);
        Ok(())
    }

    /// When the backup was written, in microseconds since the Unix epoch, if it has a label.
    pub fn written_us(&self) -> Option<u64> {
        self.label.as_ref().map(|label| label.written_us)
    }

    fn place(&self) -> BackupMetadata {
        let SnapshotInfo { index, term, .. } = self.info;
        BackupMetadata {
            cluster: self.cluster,
            index,
            term,
            written_us: self.written_us(),
        }
    }
}

/// Like [`Backup::remove`], for a snapshot that may be unreadable or missing.
pub fn remove_backup(files: &Files, snapshot: &Path) -> Result<(), StorageError> {
    remove_file(files, snapshot)?;
    // Sync first, or a crash could leave a snapshot without its signature, which looks forged.
    files.sync_directory(parent(snapshot))?;

    let label = label_path(snapshot);
    for path in [signature_path(snapshot), signature_path(&label), label] {
        remove_file(files, &path)?;
    }
    Ok(())
}

fn missing(snapshot: &Path) -> StorageError {
    StorageError::Damaged(format!("{} is missing", snapshot.display()))
}

/// Path of a snapshot's label.
pub fn label_path(snapshot: &Path) -> PathBuf {
    snapshot.with_extension("label")
}

/// Path of the signature of a snapshot or label.
pub fn signature_path(signed: &Path) -> PathBuf {
    let mut name = signed.as_os_str().to_owned();
    name.push(".signature");
    name.into()
}

/// Reads a snapshot's label, if it has one.
pub fn read_label(files: &Files, snapshot: &Path) -> Result<Option<Label>, StorageError> {
    let path = label_path(snapshot);
    let mut bytes = Vec::new();
    files.check_trusted(&path)?;
    let result = files.open(&path, Access::Read).and_then(|file| {
        bytes.resize(file.size()?.min(LABEL_LEN_MAX) as usize, 0);
        file.read_exact_at(&mut bytes, 0)
    });
    match result {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error(error)),
    }

    let label = std::str::from_utf8(&bytes)
        .ok()
        .and_then(|text| toml::from_str(text).ok())
        .ok_or_else(|| {
            StorageError::Damaged(format!("the label {} cannot be parsed", path.display()))
        })?;
    Ok(Some(label))
}

/// Returns the latest backup of each timeline, ordered by write time; see [`backup::latest`].
pub fn latest(backups: &[Backup]) -> Vec<&Backup> {
    backup::latest(backups, Backup::place)
}

/// Chooses the backup to restore, or returns the candidates if ambiguous; see [`backup::choose`].
pub fn choose(backups: &[Backup], takes_last: bool) -> Result<&Backup, Vec<&Backup>> {
    backup::choose(backups, takes_last, Backup::place)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Positions of the latest backups, given each one's cluster, index and time (0 for no label).
    fn latest_of(all: &[(u64, u64, u64)]) -> Vec<u64> {
        let backup = |(id, &(cluster, index, written_us))| Backup {
            path: PathBuf::new(),
            info: SnapshotInfo {
                id,
                index,
                term: 1,
                len: 1,
            },
            cluster: ClusterId(cluster),
            label: (written_us > 0).then(|| Label {
                cluster: String::new(),
                service: String::new(),
                written_us,
            }),
        };
        let all: Vec<Backup> = (0..).zip(all).map(backup).collect();
        latest(&all).iter().map(|backup| backup.info.id).collect()
    }

    #[test]
    fn an_index_orders_backups_only_within_one_timeline() {
        assert_eq!(latest_of(&[(7, 5, 0), (7, 9, 1), (7, 30, 2)]), [2]);
        assert_eq!(latest_of(&[(7, 5, 0), (7, 9, 0)]), [1], "without labels");
        assert_eq!(
            latest_of(&[(7, 5, 2), (7, 5, 1)]),
            [0],
            "the same entry from two nodes"
        );
        assert_eq!(
            latest_of(&[(7, 5, 1), (8, 9, 3), (7, 30, 2)]),
            [2, 1],
            "after a restore"
        );
        assert_eq!(
            latest_of(&[(7, 5, 1), (8, 9, 2)]),
            [0, 1],
            "another cluster with a longer log"
        );
        assert_eq!(
            latest_of(&[(7, 9, 2), (7, 30, 1)]),
            [1, 0],
            "all machines went back"
        );
    }
}
