//! Pluggable databases for durable nodes.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use hovercraft_core::file_system::Database;
use hovercraft_core::service::table::Engine;
use hovercraft_core::storage::StorageError;

use super::Activity;

static INSTALLED: OnceLock<&'static dyn Engines> = OnceLock::new();

/// The databases that hold a durable node's manifest and tables.
///
/// The implementation is in the separate `hovercraft-engines` crate, so that the crates above this
/// one needn't wait for the databases to compile.
pub trait Engines: Sync {
    /// See [`FileSystem::open_database`](hovercraft_core::file_system::FileSystem::open_database).
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// See [`FileSystem::copy_database`](hovercraft_core::file_system::FileSystem::copy_database).
    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// Opens or creates the table database at `path`. With `is_read_only`, nothing on disk changes.
    fn open_tables(
        &self,
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Result<Arc<dyn Engine>, StorageError>;
}

/// Sets this process's storage engines, unless some are already installed.
pub fn install(engines: &'static dyn Engines) {
    INSTALLED.get_or_init(|| engines);
}

/// Returns the installed storage engines.
pub fn installed() -> Result<&'static dyn Engines, NoEngines> {
    INSTALLED.get().copied().ok_or(NoEngines)
}

/// A database is needed, but no [`Engines`] are installed.
#[derive(Debug, thiserror::Error)]
#[error(
    "this build has no storage engines, so its nodes can only be in memory; use the `hovercraft` \
     binary"
)]
pub struct NoEngines;

impl From<NoEngines> for StorageError {
    fn from(error: NoEngines) -> Self {
        Self::Io(error.to_string().into())
    }
}
