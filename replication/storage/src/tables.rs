//! The files of a node's tables, which lie beside its snapshots: [`TableFiles`].

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::file_system::Files;
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_core::table::{Engine, EngineFiles};

use crate::directory::{names_in, remove_file};

/// End of the name of a file of tables. A number precedes it.
pub const SUFFIX: &str = ".tables";
/// Name to which a node renames tables that it could not read. They stay until it has new ones.
pub const DAMAGED: &str = "damaged-tables";

/// A function that opens the storage engine at a path, or creates it.
type Open = dyn Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync;

/// Manages the files of a node's tables in one directory: it chooses their names, and syncs the
/// directory so that the names survive a crash.
pub struct TableFiles {
    files: Files,
    directory: PathBuf,
    open: Box<Open>,
    is_read_only: bool,
}

impl TableFiles {
    /// Creates the manager of the table files in `directory`. `open` opens the storage engine at a
    /// path.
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

    /// Sets whether the files are only inspected, so that none may be renamed or removed.
    #[must_use]
    pub fn with_read_only(mut self: Box<Self>, is_read_only: bool) -> Box<Self> {
        self.is_read_only = is_read_only;
        self
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}{SUFFIX}"))
    }

    fn sync_names(&self) -> Result<(), StorageError> {
        if mutated!(TablesNameUnsynced) {
            Ok(())
        } else {
            self.files.sync_directory(&self.directory)
        }
    }
}

impl EngineFiles for TableFiles {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        let names = names_in(&self.files, &self.directory)?;
        Ok(names
            .iter()
            .filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok())
            .collect())
    }

    /// Opens the storage engine's file with this `number`, which holds the service's tables, and
    /// syncs the directory. Every call syncs, because a killed process may have created the file
    /// without doing so.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError> {
        let engine = (self.open)(&self.path(number))?;
        self.sync_names().map(|()| engine)
    }

    fn remove(&self, number: u64) -> Result<(), StorageError> {
        if self.is_read_only {
            return Err(io_error(ErrorKind::ReadOnlyFilesystem.into()));
        }
        remove_file(&self.files, &self.path(number))
    }

    fn set_aside(&self, number: u64) -> Result<String, StorageError> {
        if self.is_read_only {
            return Err(io_error(ErrorKind::ReadOnlyFilesystem.into()));
        }
        let path = self.directory.join(DAMAGED);
        self.remove_set_aside()?;
        self.files
            .rename(&self.path(number), &path)
            .map_err(io_error)?;
        self.files
            .sync_directory(&self.directory)
            .map(|()| path.display().to_string())
    }

    fn remove_set_aside(&self) -> Result<(), StorageError> {
        let path = self.directory.join(DAMAGED);
        self.files
            .kind(&path)
            .map_or(Ok(()), |_| remove_file(&self.files, &path))
    }
}

impl fmt::Debug for TableFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableFiles")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}
