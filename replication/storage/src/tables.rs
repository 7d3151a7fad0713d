//! Names and manages a node's table files, which live next to its snapshots.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::file_system::Files;
use hovercraft_core::service::table::{Engine, EngineFiles};
use hovercraft_core::storage::{StorageError, io_error};

use crate::directory::{names_in, remove_file};

/// The extension of table files.
pub const SUFFIX: &str = ".tables";
/// Where unreadable tables are kept until the node has new ones.
pub const DAMAGED: &str = "damaged-tables";

type Open = dyn Fn(&Path) -> Result<Arc<dyn Engine>, StorageError> + Send + Sync;

/// The [`EngineFiles`] in one directory.
pub struct TableFiles {
    files: Files,
    directory: PathBuf,
    open: Box<Open>,
    is_read_only: bool,
}

impl TableFiles {
    /// Manages `directory`, using `open` to open or create an engine.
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

    /// Forbids renaming and removing files.
    #[must_use]
    pub fn with_read_only(mut self: Box<Self>, is_read_only: bool) -> Box<Self> {
        self.is_read_only = is_read_only;
        self
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}{SUFFIX}"))
    }

    fn sync_directory(&self) -> Result<(), StorageError> {
        if mutated!(TablesNameUnsynced) {
            return Ok(());
        }
        self.files.sync_directory(&self.directory)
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

    /// Always syncs, because a killed process may have created the file without doing so.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError> {
        let engine = (self.open)(&self.path(number))?;
        self.sync_directory()?;
        Ok(engine)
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
        self.files.sync_directory(&self.directory)?;
        Ok(path.display().to_string())
    }

    fn remove_set_aside(&self) -> Result<(), StorageError> {
        let path = self.directory.join(DAMAGED);
        if self.files.kind(&path).is_some() {
            remove_file(&self.files, &path)?;
        }
        Ok(())
    }
}

impl fmt::Debug for TableFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableFiles")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}
