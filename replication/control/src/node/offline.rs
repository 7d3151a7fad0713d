use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_archive::{ArchiveError, Replay};
use hovercraft_config::ClusterConfig;
use hovercraft_core::applier::Applier;
use hovercraft_core::checkpoint::peek_tables;
use hovercraft_core::client::CallError;
use hovercraft_core::id::NodeId;
use hovercraft_core::node::service_of_snapshot;
use hovercraft_core::service::{Fit, Machine, is_read};
use hovercraft_core::snapshot::Opened;
use hovercraft_core::storage::{StorageError, io_error_at};
use hovercraft_platform::file::{TempDir, private_directory};
use hovercraft_runtime::storage::{Tables, engines};
use r2p2::wire::ClientKey;

use super::factory::ServiceFactory;
use super::stored_state::on_service_stack;

/// A service could not run against a backup.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The service couldn't be created.
    #[error("{0}")]
    Service(String),
    /// The backup couldn't be loaded.
    #[error(transparent)]
    Load(#[from] ArchiveError),
    /// The backup predates a migration that changed the request or reply types.
    #[error(
        "the backup's version of the service has different request or reply types: {0}; use a \
         build of that version"
    )]
    OtherMessages(String),
    /// The request isn't a read.
    #[error(
        "the request is a write, or is newer than the backup; a backup only answers the reads of \
         the version that wrote it"
    )]
    NotARead,
    /// The service rejected the request or panicked.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A thread couldn't be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

impl From<StorageError> for OfflineError {
    fn from(error: StorageError) -> Self {
        Self::Load(error.into())
    }
}

/// Loads backups into fresh instances of a service.
///
/// With the [storage engines](hovercraft_runtime::storage::Engines) installed, tables are unpacked
/// into a temporary directory and can exceed memory.
#[derive(Debug)]
pub struct Offline {
    config: ClusterConfig,
    name: String,
    factory: ServiceFactory,
}

impl Offline {
    /// Prepares to run the service called `name`.
    pub fn new(config: ClusterConfig, name: &str, factory: &ServiceFactory) -> Self {
        Self {
            config,
            name: name.to_owned(),
            factory: factory.clone(),
        }
    }

    /// Loads `backup`, which was read from `path`, and passes it to `work` on a thread with a
    /// node's stack size.
    pub fn replay<T: Send>(
        &self,
        path: &Path,
        backup: Opened,
        work: impl FnOnce(Replay) -> T + Send,
    ) -> Result<T, OfflineError> {
        let replay = || {
            // Later entries may write to tables even if the backup has none.
            let directory = create_table_directory()?;
            let replay = self.load(self.create_service()?, path, backup, directory.as_ref())?;
            Ok(work(replay))
        };
        on_service_stack(replay).map_err(OfflineError::Thread)?
    }

    /// Loads `backup`, which was read from `path`, and executes the read `request` without a
    /// session, as the holder of `key` or else as an operator. The request is validated first.
    pub fn read(
        &self,
        path: &Path,
        mut backup: Opened,
        key: Option<ClientKey>,
        request: Bytes,
    ) -> Result<Bytes, OfflineError> {
        let read = || {
            let service = self.create_service()?;
            self.check_request(&*service, &backup, &request)?;

            let directory = if peek_tables(&mut backup)? {
                create_table_directory()?
            } else {
                None
            };
            let replay = self.load(service, path, backup, directory.as_ref())?;
            query(replay.into_applier(), key, &request)
        };
        on_service_stack(read).map_err(OfflineError::Thread)?
    }

    fn create_service(&self) -> Result<Box<dyn Machine>, OfflineError> {
        self.factory
            .create(&self.config)
            .map_err(OfflineError::Service)
    }

    /// Checks that `request` is a read, and that this build is compatible with the backup's version
    /// of the service.
    fn check_request(
        &self,
        service: &dyn Machine,
        backup: &Opened,
        request: &[u8],
    ) -> Result<(), OfflineError> {
        // If the backup is from another release, loading will report that.
        let Some(active) = service_of_snapshot(&backup.meta) else {
            return Ok(());
        };

        let versions = service
            .versions(&self.name)
            .map_err(OfflineError::Service)?;
        versions
            .check(&active)
            .map_err(ArchiveError::Incompatible)?;
        if let Fit::Foreign(difference) = versions.own().client_hello().fit(&active) {
            return Err(OfflineError::OtherMessages(difference));
        }

        if is_read(service.classifier(), active.version(), request) {
            Ok(())
        } else {
            Err(OfflineError::NotARead)
        }
    }

    /// Loads `backup` into `service`, keeping its tables in `directory` if there is one.
    fn load(
        &self,
        service: Box<dyn Machine>,
        path: &Path,
        backup: Opened,
        directory: Option<&TempDir>,
    ) -> Result<Replay, OfflineError> {
        let versions = service
            .versions(&self.name)
            .map_err(OfflineError::Service)?;
        let applier = Applier::new(service, self.config.applier_config(NodeId(1)));

        let Some((engines, directory)) = engines().ok().zip(directory) else {
            return Ok(Replay::load(applier, versions, path, backup, None)?);
        };
        let activity = Arc::default();
        let tables = || Tables::files(engines, directory.path(), &activity, false);
        Ok(Replay::load(
            applier,
            versions,
            path,
            backup,
            Some(&tables),
        )?)
    }
}

fn create_table_directory() -> Result<Option<TempDir>, StorageError> {
    if engines().is_err() {
        return Ok(None);
    }
    private_directory("hovercraft-backup-")
        .map(Some)
        .map_err(|error| io_error_at(&std::env::temp_dir(), error))
}

fn query(
    mut applier: Applier,
    key: Option<ClientKey>,
    request: &Bytes,
) -> Result<Bytes, OfflineError> {
    let reply = applier.read_as(key, request);
    // A failed table read would otherwise look like a service panic.
    if let Some(store) = applier.store() {
        store.check()?;
    }
    Ok(reply.map_err(CallError::from)?)
}
