//! The databases of a durable node: [`Engines`].

use std::path::Path;
use std::sync::{Arc, OnceLock};

use hovercraft_core::file_system::Database;
use hovercraft_core::storage::StorageError;
use hovercraft_core::table::Engine;

use super::Activity;

/// The storage engines of this process, once `install` has set them.
static INSTALLED: OnceLock<&'static dyn Engines> = OnceLock::new();

/// The databases in which a durable node keeps its manifest and its tables.
///
/// The crate `hovercraft-engines` implements this trait. It is a crate of its own, so that a
/// program whose nodes are in memory, such as the demo, does not compile any database.
pub trait Engines: Sync {
    /// See [`FileSystem::open_database`](hovercraft_core::file_system::FileSystem::open_database).
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// See [`FileSystem::copy_database`](hovercraft_core::file_system::FileSystem::copy_database).
    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// Opens the database of tables at `path`, or creates it. With `is_read_only`, nothing on the
    /// disk is changed.
    fn open_tables(
        &self,
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Result<Arc<dyn Engine>, StorageError>;
}

/// Sets the storage engines of this process. Does nothing if engines are already installed.
pub fn install(engines: &'static dyn Engines) {
    INSTALLED.get_or_init(|| engines);
}

/// Returns the database implementations that this process has installed for durable nodes, or an
/// error if it has installed none.
pub fn installed() -> Result<&'static dyn Engines, NoEngines> {
    INSTALLED.get().copied().ok_or(NoEngines)
}

/// The error of a program that needs a database and has installed no [`Engines`].
#[derive(Debug, thiserror::Error)]
#[error(
    "this program has no storage engines, so its nodes can only be in memory; use the program \
     `hovercraft`"
)]
pub struct NoEngines;

impl From<NoEngines> for StorageError {
    fn from(error: NoEngines) -> Self {
        Self::Io(error.to_string().into())
    }
}
