//! A durable node's tables: the core's [`Store`] on the installed engine.

use std::path::Path;
use std::sync::Arc;

use hovercraft_core::checkpoint::Store;
use hovercraft_core::service::table::EngineFiles;
use hovercraft_core::storage::StorageError;
use hovercraft_storage::tables::TableFiles;

use super::activity::Activity;
use super::{Engines, engines, files};
use crate::metrics::TableCounters;

/// A node's table database and its I/O statistics.
#[derive(Clone, Debug)]
pub struct Tables {
    store: Arc<Store>,
    activity: Arc<Activity>,
}

impl Tables {
    /// Opens the tables that belong to the WAL with boot id `owner`.
    pub(crate) fn open(
        directory: &Path,
        owner: u64,
        cache_bytes: u64,
    ) -> Result<Self, StorageError> {
        Self::with_access(directory, owner, Activity::new(cache_bytes), false)
    }

    /// Opens the tables read-only. Fails with [`StorageError::InUse`] while their node is running.
    pub fn inspect(directory: &Path, owner: u64) -> Result<Self, StorageError> {
        Self::with_access(directory, owner, Activity::default(), true)
    }

    fn with_access(
        directory: &Path,
        owner: u64,
        activity: Activity,
        is_read_only: bool,
    ) -> Result<Self, StorageError> {
        let activity = Arc::new(activity);
        let files = Self::files(engines()?, directory, &activity, is_read_only);
        Ok(Self {
            store: Store::open(files, owner)?,
            activity,
        })
    }

    /// Returns the table files in `directory`.
    pub fn files(
        engines: &'static dyn Engines,
        directory: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Box<dyn EngineFiles> {
        let activity = Arc::clone(activity);
        let open = move |path: &Path| engines.open_tables(path, &activity, is_read_only);
        TableFiles::new(&files(), directory, open).with_read_only(is_read_only)
    }

    /// Returns the table database.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    pub(crate) fn counters(&self) -> TableCounters {
        self.activity.counters()
    }
}
