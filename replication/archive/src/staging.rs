//! Atomic publication of backups.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::UnixTime;
use hovercraft_core::file_system::Files;
use hovercraft_core::node::{cluster_of_snapshot, service_of_snapshot};
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{StorageError, io_error_at};
use hovercraft_storage::backups::Backup;
use hovercraft_storage::directory::{names_in, remove_file};
use hovercraft_storage::snapshot_store::{FileSnapshotStore, RECEIVING, file_name};

use crate::{ArchiveError, Signer};

const STAGING_DIRECTORY: &str = ".staging";

/// A hidden subdirectory where a backup is labeled and signed, so that a crash can't leave an
/// unsigned backup that looks forged.
#[derive(Debug)]
pub struct Staging {
    files: Files,
    destination: PathBuf,
    path: PathBuf,
    store: FileSnapshotStore,
}

impl Staging {
    /// Starts a backup in `destination`, resuming any partial download. The caller must hold the
    /// directory lock.
    pub fn open(files: &Files, destination: &Path) -> Result<Self, StorageError> {
        let path = destination.join(STAGING_DIRECTORY);
        for name in &names_in(files, &path)? {
            if name != RECEIVING {
                remove_file(files, &path.join(name))?;
            }
        }

        let store = FileSnapshotStore::open_backups(files, &path, true)?;
        Ok(Self {
            files: Arc::clone(files),
            destination: destination.to_owned(),
            path,
            store,
        })
    }

    /// Deletes any unfinished backup. The caller must hold the directory lock.
    pub fn discard(files: &Files, destination: &Path) -> Result<(), StorageError> {
        let staging = destination.join(STAGING_DIRECTORY);
        for name in &names_in(files, &staging)? {
            remove_file(files, &staging.join(name))?;
        }
        // A one-off backup downloads straight into the destination.
        for path in [staging, destination.join(RECEIVING)] {
            if files.kind(&path).is_some() {
                remove_file(files, &path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn can_resume(files: &Files, destination: &Path) -> bool {
        let partial = destination.join(STAGING_DIRECTORY).join(RECEIVING);
        files.kind(&partial).is_some()
    }

    /// The store that receives the snapshot.
    pub fn store(&mut self) -> &mut FileSnapshotStore {
        &mut self.store
    }

    /// Labels and signs the snapshot, then moves it to the destination, replacing any existing copy
    /// because that one may be unusable.
    pub fn publish(
        mut self,
        info: &SnapshotInfo,
        now: UnixTime,
        signer: &dyn Signer,
    ) -> Result<Backup, ArchiveError> {
        let files = &self.files;
        let snapshot_name = file_name(info);
        let staged = self.path.join(&snapshot_name);

        let service = self
            .store
            .open(info.id)?
            .and_then(|opened| service_of_snapshot(&opened.meta));
        let service = service.ok_or_else(|| ArchiveError::Format(staged.clone()))?;

        Backup::open(files, &staged)?.write_label(files, service.name(), now.as_nanos() / 1000)?;
        signer.sign_backup(&self.path, info)?;

        for name in &names_in(files, &self.path)? {
            if *name != snapshot_name {
                self.move_to_destination(name)?;
            }
        }
        files.sync_directory(&self.destination)?;
        self.move_to_destination(&snapshot_name)?;
        files.sync_directory(&self.destination)?;

        remove_file(files, &self.path)?;
        Ok(Backup::open(files, &self.destination.join(snapshot_name))?)
    }

    /// Like [`publish`](Self::publish), but rejects the snapshot that a cluster was restored from.
    ///
    /// That snapshot has only half of the new cluster id, so no entries would follow it, and
    /// pruning would mistake it for the current cluster.
    pub fn publish_base(
        mut self,
        info: &SnapshotInfo,
        now: UnixTime,
        signer: &dyn Signer,
    ) -> Result<Backup, ArchiveError> {
        let cluster = self
            .store
            .open(info.id)?
            .and_then(|opened| cluster_of_snapshot(&opened.meta));
        if cluster.is_some_and(|cluster| !cluster.is_complete()) {
            return Err(ArchiveError::ClusterWithoutId);
        }

        self.publish(info, now, signer)
    }

    fn move_to_destination(&self, name: &str) -> Result<(), StorageError> {
        let to = self.destination.join(name);
        self.files
            .rename(&self.path.join(name), &to)
            .map_err(|error| io_error_at(&to, error))
    }
}
