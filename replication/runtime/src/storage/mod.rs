//! The real file system behind the `hovercraft-storage` crate.

mod activity;
mod engines;
mod file_system;
mod space;
mod tables;

use std::path::Path;

use hovercraft_core::storage::StorageError;
use hovercraft_platform::entropy;
pub use hovercraft_storage::LAYOUTS;
use hovercraft_storage::directory;
pub use hovercraft_storage::{DiskStorage, DiskWal, Safety, StoreConfig, backups, snapshot_store};

pub(crate) use self::activity::SeenReads;
pub use self::activity::{Activity, Wait};
pub use self::engines::{Engines, NoEngines, install, installed as engines};
pub use self::file_system::files;
pub(crate) use self::space::describe_set_aside;
pub use self::space::{DiskTooSmall, check_disk_size, describe_full_disk};
pub use self::tables::Tables;

/// Returns a store configuration for this machine, with a fresh random seed.
pub fn store_config(safety: Safety) -> StoreConfig {
    StoreConfig::new(files(), safety, entropy::random_u64())
}

/// Checks that no other user can modify a directory or its contents. A missing directory passes.
pub fn check_trusted(path: &Path) -> Result<(), StorageError> {
    files().check_trusted(path)
}

/// Creates a directory and any missing parents. See [`directory::create_directory`].
pub fn create_directory(path: &Path, safety: Safety) -> Result<(), StorageError> {
    directory::create_directory(&files(), path, safety)
}

/// Lists a directory, ignoring what an empty volume may contain. See [`directory::names_in`].
pub fn data_in(path: &Path) -> Result<Vec<String>, StorageError> {
    directory::names_in(&files(), path)
}

pub(crate) fn sync_directory(path: &Path) -> Result<(), StorageError> {
    files().sync_directory(path)
}
