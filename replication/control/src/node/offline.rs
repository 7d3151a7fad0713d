//! Reads a backup without a cluster: [`read_backup`].

use std::fs::{self, DirBuilder};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_config::ClusterConfig;
use hovercraft_core::applier::{Applier, LocalAnswer, LocalQuery, LocalReadId, RestoreError, Work};
use hovercraft_core::client::CallError;
use hovercraft_core::id::NodeId;
use hovercraft_core::node::service_of_snapshot;
use hovercraft_core::service::{Class, Fit, Incompatibility, Machine};
use hovercraft_core::snapshot::{Opened, SnapshotWanted};
use hovercraft_core::storage::{StorageError, io_error_at};
use hovercraft_core::table::{Store, has_tables};
use hovercraft_platform::entropy;
use hovercraft_runtime::storage::{Tables, engines};

use super::factory::ServiceFactory;
use super::stored_state::on_service_stack;

/// The reason why a request to a backup has no reply.
#[derive(Debug, thiserror::Error)]
pub enum ReadBackupError {
    /// The service cannot be created, or cannot acquire its resources.
    #[error("{0}")]
    Service(String),
    /// The backup's metadata has an unknown format.
    #[error("another release of HovercRaft wrote the backup; read it with that release")]
    Format,
    /// This build cannot execute the version of the service that the backup has.
    #[error("{0}")]
    Incompatible(Incompatibility),
    /// The backup is from before a migration that has changed requests or replies.
    #[error("the backup's version of the service has other requests or replies: {0}; use a build of that version")]
    OtherMessages(String),
    /// The service classifies the request as a write.
    #[error("the request is a write, and a backup can only be read")]
    NotARead,
    /// The backup is damaged, or its tables cannot be unpacked.
    #[error("{}", .0.detail())]
    Storage(#[from] StorageError),
    /// The service cannot load the state.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The service has refused the request, or has panicked.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The system does not permit another thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

/// Loads `backup` into a new copy of the service `name`, and returns its reply to the read `request`.
///
/// The service sees the context of a local read at the backup's last entry. Tables are unpacked into
/// the system's temporary directory, so they may be larger than memory. That needs the
/// [storage engines](hovercraft_runtime::storage::Engines) to be installed.
///
/// # Errors
/// See [`ReadBackupError`]. The request is checked before the state is loaded.
pub fn read_backup(
    config: &ClusterConfig,
    name: &str,
    factory: &ServiceFactory,
    backup: Opened,
    request: Bytes,
) -> Result<Bytes, ReadBackupError> {
    let read = || {
        let service = factory.create(config).map_err(ReadBackupError::Service)?;
        check_request(&*service, name, &backup, &request)?;

        let directory = TemporaryDirectory::create()?;
        let applier = load(Applier::new(service, config.applier_config(NodeId(1))), backup, &directory)?;
        query(applier, request)
    };
    on_service_stack(read).map_err(ReadBackupError::Thread)?
}

fn check_request(service: &dyn Machine, name: &str, backup: &Opened, request: &[u8]) -> Result<(), ReadBackupError> {
    let versions = service.versions(name).map_err(ReadBackupError::Service)?;
    let active = service_of_snapshot(&backup.meta).ok_or(ReadBackupError::Format)?;
    versions.check(&active).map_err(ReadBackupError::Incompatible)?;
    if let Fit::Foreign(difference) = versions.own().client_hello().fit(&active) {
        return Err(ReadBackupError::OtherMessages(difference));
    }

    match service.classifier()(active.version(), request) {
        Class::Read => Ok(()),
        Class::Write => Err(ReadBackupError::NotARead),
    }
}

/// Loads `backup` into a new `applier`. Its tables go into files in `directory`.
fn load(mut applier: Applier, backup: Opened, directory: &TemporaryDirectory) -> Result<Applier, ReadBackupError> {
    let Opened { info, meta, mut state } = backup;
    let mut format = [0; size_of::<u16>()];
    let unreadable = |error| StorageError::Damaged(format!("the backup cannot be read: {error}"));
    state.read_exact(&mut format).map_err(unreadable)?;
    let mut state = format.chain(state);

    if !has_tables(&format) {
        applier.restore(&mut state)?;
        return Ok(applier);
    }

    let engines = engines().map_err(StorageError::from)?;
    // No journal owns these tables, so any id will do.
    let open_store = || Store::open(Tables::files(engines, &directory.0, &Arc::default(), false), 0);
    let wanted = SnapshotWanted { index: info.index, term: info.term, meta };
    let checkpoint = open_store()?.restore(&wanted, &mut state)?;

    // A store finds restored tables when it is opened, as it does at the first start of a node.
    let mut applier = applier.with_store(open_store()?);
    applier.resume(&checkpoint)?;
    Ok(applier)
}

fn query(mut applier: Applier, request: Bytes) -> Result<Bytes, ReadBackupError> {
    let work = Work::LocalRead { id: LocalReadId(0), query: LocalQuery::Request(request) };
    applier.handle(work, &mut |_, _| {}).expect("only a log entry can halt the service");
    // A failed read of a table looks like a panic of the service.
    if let Some(store) = applier.store() {
        store.check()?;
    }

    let reply = applier.take_local_replies().next().expect("a local read always has a result");
    match reply.result.map_err(CallError::from)? {
        LocalAnswer::Reply(reply) => Ok(reply),
        LocalAnswer::Metrics(_) => unreachable!("a request is answered with a reply"),
    }
}

/// A new directory that only this user can read. Dropping the value removes it.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn create() -> Result<Self, StorageError> {
        let path = std::env::temp_dir().join(format!("hovercraft-backup-{:016x}", entropy::draw()));
        DirBuilder::new().mode(0o700).create(&path).map_err(|error| io_error_at(&path, error))?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}
