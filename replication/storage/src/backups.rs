//! The backups in a directory, and which of them is the latest.
//!
//! A backup is a snapshot file with a label beside it.

use std::io;
use std::path::{Path, PathBuf};

use hovercraft_core::backup::{self, BackupPlace};
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::id::ClusterId;
use hovercraft_core::node::cluster_of_snapshot;
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{StorageError, io_error};
use serde::{Deserialize, Serialize};

use crate::directory::{parent, remove_file};
use crate::snapshot_store::FileSnapshotStore;

/// Maximum length in bytes of a label, the file that describes a backup.
const LABEL_LEN_MAX: u64 = 4096;

/// Facts about a backup that its snapshot does not contain. The file is TOML, for scripts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Label {
    /// Id of the cluster, in hexadecimal digits.
    pub cluster: String,
    /// Name of the service.
    pub service: String,
    /// Time at which the backup was written, in microseconds since 1970.
    pub written_us: u64,
}

/// A backup in a directory: a snapshot file, and the label file that describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backup {
    /// Path of the snapshot file.
    pub path: PathBuf,
    /// Index and id of the snapshot.
    pub info: SnapshotInfo,
    /// Id of the cluster that took the snapshot. It is `ClusterId::UNKNOWN` if a different version
    /// of the program wrote the snapshot.
    pub cluster: ClusterId,
    /// The contents of the label file beside the snapshot file: the backup's cluster, service and
    /// time of writing. `None` for backups of earlier program versions, which wrote no label.
    pub label: Option<Label>,
}

impl Backup {
    /// Reads the backup in the snapshot file `path`, or all backups in the directory `path`,
    /// ordered by index. Changes no file.
    ///
    /// # Errors
    /// If a file cannot be read or is damaged.
    pub fn list(files: &Files, path: &Path) -> Result<Vec<Self>, StorageError> {
        let mut snapshot_store = FileSnapshotStore::inspect(files, path)?;
        let mut all = Vec::new();
        for info in snapshot_store.list() {
            let cluster = snapshot_store
                .open(info.id)?
                .and_then(|opened| cluster_of_snapshot(&opened.meta));
            let path = snapshot_store.path_of(&info);
            all.push(Self {
                info,
                cluster: cluster.unwrap_or(ClusterId::UNKNOWN),
                label: read_label(files, &path)?,
                path,
            });
        }
        Ok(all)
    }

    /// Reads the backup in the snapshot file `path`.
    ///
    /// # Errors
    /// As for [`list`](Self::list), and if the file is missing.
    pub fn open(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Self::list(files, path)?
            .pop()
            .ok_or_else(|| StorageError::Damaged(format!("{} is missing", path.display())))
    }

    /// Deletes the snapshot, and then its label and signatures.
    ///
    /// # Errors
    /// If a file cannot be deleted.
    pub fn remove(&self, files: &Files) -> Result<(), StorageError> {
        remove_file(files, &self.path)?;
        // After a crash, a snapshot without its signature would look forged.
        files.sync_directory(parent(&self.path))?;

        let label = label_path(&self.path);
        [signature_path(&self.path), signature_path(&label), label]
            .iter()
            .try_for_each(|path| remove_file(files, path))
    }

    /// Writes the label file that describes a new backup of `service`. `written_us` is the time of
    /// the backup, in microseconds since 1970.
    ///
    /// # Errors
    /// If the file cannot be written.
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
        let part = self.path.with_extension("label.part");
        let write = || {
            let file = files.open(&part, Access::Replace)?;
            file.write_all_at(
                toml::to_string(&label)
                    .map_err(io::Error::other)?
                    .as_bytes(),
                0,
            )?;
            file.sync_all()?;
            files.rename(&part, &path)
        };
        write().map_err(io_error)?;
        files.sync_directory(parent(&path))?;
        self.label = Some(label);
        Ok(())
    }

    /// Time at which the backup was written, in microseconds since 1970. `None` if the backup has
    /// no label, the metadata stored beside its snapshot file.
    pub fn written_us(&self) -> Option<u64> {
        self.label.as_ref().map(|label| label.written_us)
    }

    fn place(&self) -> BackupPlace {
        let SnapshotInfo { index, term, .. } = self.info;
        BackupPlace {
            cluster: self.cluster,
            index,
            term,
            written_us: self.written_us(),
        }
    }
}

/// Returns the path of the label file that describes the backup in `snapshot`.
pub fn label_path(snapshot: &Path) -> PathBuf {
    snapshot.with_extension("label")
}

/// Returns the path of the file with the signature of a snapshot or a label.
pub fn signature_path(signed: &Path) -> PathBuf {
    let mut name = signed.as_os_str().to_owned();
    name.push(".signature");
    name.into()
}

fn read_label(files: &Files, snapshot: &Path) -> Result<Option<Label>, StorageError> {
    let path = label_path(snapshot);
    let mut bytes = Vec::new();
    files.check_trusted(&path)?;
    let read = files.open(&path, Access::Read).and_then(|file| {
        bytes.resize(file.size()?.min(LABEL_LEN_MAX) as usize, 0);
        file.read_exact_at(&mut bytes, 0)
    });
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(io_error)?,
    };
    let label = std::str::from_utf8(&bytes)
        .ok()
        .and_then(|text| toml::from_str(text).ok());
    label.map(Some).ok_or_else(|| {
        StorageError::Damaged(format!("the label {} cannot be parsed", path.display()))
    })
}

/// Returns the latest backup of each timeline (the part of a log that one cluster has written).
/// They are ordered by the time at which they were written; see [`backup::latest`].
pub fn latest(all: &[Backup]) -> Vec<&Backup> {
    backup::latest(all, Backup::place)
}

/// Chooses the backup that a restore takes; see [`backup::choose`].
///
/// # Errors
/// If the choice is ambiguous, returns the backups among which the operator has to choose.
pub fn choose(all: &[Backup], takes_last: bool) -> Result<&Backup, Vec<&Backup>> {
    backup::choose(all, takes_last, Backup::place)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Positions of the latest among backups with this cluster, index and time; 0 for no label.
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
