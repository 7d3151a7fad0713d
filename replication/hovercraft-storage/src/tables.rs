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
/// Name of the last file that a running node could not read. No program reads it again.
pub const DAMAGED: &str = "damaged-tables";

/// Opens the file of an engine, or creates it.
type Open = dyn Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync;

/// Names the files of an engine in a directory, and makes these names safe.
pub struct TableFiles {
    files: Files,
    directory: PathBuf,
    open: Box<Open>,
}

impl TableFiles {
    /// Takes the files in `directory`, which `open` turns into engines.
    pub fn new(
        files: &Files,
        directory: &Path,
        open: impl Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync + 'static,
    ) -> Box<Self> {
        Box::new(Self { files: Arc::clone(files), directory: directory.to_owned(), open: Box::new(open) })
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

    /// A killed process may have created the file without syncing the directory, so every call syncs.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError> {
        let engine = (self.open)(&self.path(number))?;
        if !mutated!(TablesNameUnsynced) {
            self.files.sync_directory(&self.directory)?;
        }
        Ok(engine)
    }

    fn remove(&self, number: u64) -> Result<(), StorageError> {
        let removed = self.files.remove(&self.path(number));
        removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(io_error(&error)) })
    }

    fn set_aside(&self, number: u64) -> Result<String, StorageError> {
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
