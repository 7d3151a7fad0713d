//! The files of a node's tables, which lie beside its snapshots: [`TableFiles`].

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_core::table::{Engine, EngineFiles};

use crate::directory::names_in;
use crate::file_system::Files;

/// End of the name of a file of tables. A number precedes it.
pub const SUFFIX: &str = ".tables";
/// Name of a file that a running node could not read. It stays until a new file needs its room.
pub const DAMAGED: &str = "damaged-tables";

/// Opens the file of an engine, or creates it.
type Open = dyn Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync;

/// Names the files of an engine in a directory, and makes these names safe.
pub struct TableFiles {
    files: Files,
    directory: PathBuf,
    open: Box<Open>,
    is_read_only: bool,
}

impl TableFiles {
    /// Takes the files in `directory`, which `open` turns into engines.
    pub fn new(
        files: &Files,
        directory: &Path,
        open: impl Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync + 'static,
    ) -> Box<Self> {
        Box::new(Self {
            files: Arc::clone(files),
            directory: directory.to_owned(),
            open: Box::new(open),
            is_read_only: false,
        })
    }

    /// Sets whether no name may change, because the files are only inspected.
    #[must_use]
    pub fn with_read_only(mut self: Box<Self>, is_read_only: bool) -> Box<Self> {
        self.is_read_only = is_read_only;
        self
    }

    fn remove_file(&self, path: &Path) -> Result<(), StorageError> {
        let removed = self.files.remove(path);
        removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(io_error(&error)) })
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}{SUFFIX}"))
    }
}

impl EngineFiles for TableFiles {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        let names = names_in(&self.files, &self.directory)?;
        Ok(names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()).collect())
    }

    /// A killed process may have created the file without syncing the directory, so every call
    /// syncs.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError> {
        if self.files.kind(&self.path(number)).is_none() && self.files.kind(&self.directory.join(DAMAGED)).is_some() {
            self.remove_file(&self.directory.join(DAMAGED))?;
        }
        let engine = (self.open)(&self.path(number))?;
        if !mutated!(TablesNameUnsynced) {
            self.files.sync_directory(&self.directory)?;
        }
        Ok(engine)
    }

    fn remove(&self, number: u64) -> Result<(), StorageError> {
        self.remove_file(&self.path(number))
    }

    fn set_aside(&self, number: u64) -> Result<String, StorageError> {
        if self.is_read_only {
            return Err(io_error(&ErrorKind::ReadOnlyFilesystem.into()));
        }
        let path = self.directory.join(DAMAGED);
        self.files.rename(&self.path(number), &path).map_err(|error| io_error(&error))?;
        Ok(path.display().to_string())
    }
}

impl fmt::Debug for TableFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableFiles").field("directory", &self.directory).finish_non_exhaustive()
    }
}
