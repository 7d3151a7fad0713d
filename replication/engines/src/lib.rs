//! Storage engines for a durable node: sled for the manifest and an LSM tree for tables.

mod database;
mod tables;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use hovercraft_core::file_system::Database;
use hovercraft_core::service::table::Engine;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::{self, Activity, Engines};

use self::database::Sled;
use self::tables::{FILE_BYTES, Lsm};

/// Enables on-disk storage for the nodes in this process. Idempotent.
pub fn install() {
    storage::install(&SledAndLsm);
}

struct SledAndLsm;

impl Engines for SledAndLsm {
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        Ok(Arc::new(Sled::open(directory)?))
    }

    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        Ok(Arc::new(Sled::open_copy(directory)?))
    }

    fn open_tables(
        &self,
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Result<Arc<dyn Engine>, StorageError> {
        let lsm = Lsm::open(path, activity, is_read_only, FILE_BYTES)?;
        Ok(Arc::new(lsm))
    }
}
