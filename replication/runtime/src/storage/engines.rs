//! The databases of a durable node: [`Engines`].

use std::path::Path;
use std::sync::{Arc, OnceLock};

use hovercraft_core::storage::StorageError;
use hovercraft_core::table::Engine;
use hovercraft_storage::file_system::Database;

use super::Activity;

/// The storage engines of this process, once `install` has set them.
static INSTALLED: OnceLock<&'static dyn Engines> = OnceLock::new();

/// The databases in which a durable node keeps its manifest and its tables.
///
/// The crate `hovercraft-engines` implements this trait. It is a crate of its own, so that a program
/// whose nodes are in memory, such as the demo, does not compile any database.
pub trait Engines: Sync {
    /// See [`FileSystem::open_database`](hovercraft_storage::file_system::FileSystem::open_database).
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// See [`FileSystem::copy_database`](hovercraft_storage::file_system::FileSystem::copy_database).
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
pub(crate) fn installed() -> Result<&'static dyn Engines, NoEngines> {
    INSTALLED.get().copied().ok_or(NoEngines)
}

/// The error of a program that needs a database and has installed no [`Engines`].
#[derive(Debug, thiserror::Error)]
#[error("this program has no storage engines, so its nodes can only be in memory; use the program `hovercraft`")]
pub struct NoEngines;

impl From<NoEngines> for StorageError {
    fn from(error: NoEngines) -> Self {
        Self::Io(error.to_string())
    }
}

/// Tests of a node for which no database engines are available, as is the case in all unit tests of
/// this crate.
#[cfg(test)]
mod tests {
    use hovercraft_core::{Class, Context, NodeId, QueryContext, Service};

    use crate::config::{ClusterConfig, Durability};
    use crate::{entropy, node};

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Idle;

    impl Service for Idle {
        type Request = ();
        type Reply = ();
        type Event = ();

        fn classify((): &()) -> Class {
            Class::Write
        }
        fn apply(&mut self, (): (), _: &mut Context<'_>) {}
        fn query(&self, (): (), _: &QueryContext) {}
    }

    #[test]
    fn without_engines_a_start_and_a_restore_fail_before_they_write() {
        let directory = std::env::temp_dir().join(format!("hovercraft-engines-{:016x}", entropy::draw()));
        let mut config = ClusterConfig::default();
        (config.durability, config.data_dir) = (Some(Durability::Os), Some(directory.clone()));
        let start = node::start(&config, NodeId(1), "idle", Idle).unwrap_err().to_string();
        let restore = node::check_restore(&config, NodeId(1)).unwrap_err().to_string();
        assert_eq!([start, restore], [super::NoEngines.to_string(), super::NoEngines.to_string()]);
        assert!(!directory.exists());
    }
}
