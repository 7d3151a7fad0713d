//! Runs a service on a backup, without a cluster: [`Offline`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_archive::{ArchiveError, Replay};
use hovercraft_config::ClusterConfig;
use hovercraft_core::applier::Applier;
use hovercraft_core::client::CallError;
use hovercraft_core::id::NodeId;
use hovercraft_core::node::service_of_snapshot;
use hovercraft_core::service::{Fit, Machine, is_read};
use hovercraft_core::snapshot::Opened;
use hovercraft_core::storage::{StorageError, io_error_at};
use hovercraft_core::table::peek_tables;
use hovercraft_platform::file::TemporaryDirectory;
use hovercraft_runtime::storage::{Tables, engines};

use super::factory::ServiceFactory;
use super::stored_state::on_service_stack;

/// The reason why a service cannot run on a backup.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The service cannot be created, or cannot acquire its resources.
    #[error("{0}")]
    Service(String),
    /// The backup cannot be loaded.
    #[error(transparent)]
    Load(#[from] ArchiveError),
    /// The backup is from before a migration that has changed requests or replies.
    #[error(
        "the backup's version of the service has other requests or replies: {0}; use a build of \
         that version"
    )]
    OtherMessages(String),
    /// The service does not classify the request as a read.
    #[error("the request is a write, and a backup can only be read")]
    NotARead,
    /// The service has refused the request, or has panicked.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The system does not permit another thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

impl From<StorageError> for OfflineError {
    fn from(error: StorageError) -> Self {
        Self::Load(error.into())
    }
}

/// Loads backups into new copies of a service.
///
/// If the [storage engines](hovercraft_runtime::storage::Engines) are installed, tables are
/// unpacked into the system's temporary directory, so they may be larger than memory.
#[derive(Debug)]
pub struct Offline {
    config: ClusterConfig,
    name: String,
    factory: ServiceFactory,
}

impl Offline {
    /// Prepares to run the service `name`, which `factory` creates with `config`.
    pub fn new(config: ClusterConfig, name: &str, factory: &ServiceFactory) -> Self {
        Self {
            config,
            name: name.to_owned(),
            factory: factory.clone(),
        }
    }

    /// Loads `backup`, read from the file `path`, and passes it to `work` on a thread with a node's
    /// stack.
    ///
    /// # Errors
    /// The service cannot be created, or cannot load the backup.
    pub fn replay<T: Send>(
        &self,
        path: &Path,
        backup: Opened,
        work: impl FnOnce(Replay) -> T + Send,
    ) -> Result<T, OfflineError> {
        let replay = || {
            // Later entries may fill tables that the backup does not have yet.
            let directory = directory_for_tables()?;
            Ok(work(self.load(
                self.create()?,
                path,
                backup,
                directory.as_ref(),
            )?))
        };
        on_service_stack(replay).map_err(OfflineError::Thread)?
    }

    /// Loads `backup`, read from the file `path`, and returns the reply to the read `request`. The
    /// service sees an operator without a session, at the backup's last entry.
    ///
    /// # Errors
    /// See [`OfflineError`]. The request is checked before the state is loaded.
    pub fn read(
        &self,
        path: &Path,
        mut backup: Opened,
        request: Bytes,
    ) -> Result<Bytes, OfflineError> {
        let read = || {
            let service = self.create()?;
            self.check_request(&*service, &backup, &request)?;

            let directory = if peek_tables(&mut backup)? {
                directory_for_tables()?
            } else {
                None
            };
            query(
                self.load(service, path, backup, directory.as_ref())?
                    .into_applier(),
                &request,
            )
        };
        on_service_stack(read).map_err(OfflineError::Thread)?
    }

    fn create(&self) -> Result<Box<dyn Machine>, OfflineError> {
        self.factory
            .create(&self.config)
            .map_err(OfflineError::Service)
    }

    fn check_request(
        &self,
        service: &dyn Machine,
        backup: &Opened,
        request: &[u8],
    ) -> Result<(), OfflineError> {
        // Loading reports a backup of another release.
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

    fn load(
        &self,
        service: Box<dyn Machine>,
        path: &Path,
        backup: Opened,
        directory: Option<&TemporaryDirectory>,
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

fn directory_for_tables() -> Result<Option<TemporaryDirectory>, StorageError> {
    if engines().is_err() {
        return Ok(None);
    }
    TemporaryDirectory::create("hovercraft-backup-")
        .map(Some)
        .map_err(|error| io_error_at(&std::env::temp_dir(), error))
}

fn query(mut applier: Applier, request: &Bytes) -> Result<Bytes, OfflineError> {
    let reply = applier.read_as_operator(request);
    // A failed read of a table looks like a panic of the service.
    if let Some(store) = applier.store() {
        store.check()?;
    }
    Ok(reply.map_err(CallError::from)?)
}
