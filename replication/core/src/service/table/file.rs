//! An open file of the storage engine, and the part of a table that is stored in it.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;

use super::{Engine, EngineFiles, Scan, TableId, Version, Visit};
use crate::storage::StorageError;

/// The panic payload used to unwind out of the service's code when a table cannot be read from
/// disk.
pub const UNREADABLE: &str = "the file of the tables cannot be read";

/// The files of a node's tables, and the first failure to read one.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) files: Box<dyn EngineFiles>,
    pub(crate) failure: OnceLock<StorageError>,
    /// Lock held from the renaming of an unusable table file until `failure` records the reason.
    /// The removal of renamed files also takes it.
    pub(crate) setting_aside: Mutex<()>,
}

/// An open file of the storage engine, which holds the service's key-value tables.
#[derive(Debug)]
pub(crate) struct TableFile {
    engine: Arc<dyn Engine>,
    last_id: AtomicU64,
    /// Guard that identifies the file, and deletes it on drop if the file is obsolete. It must be
    /// the last field, so that the storage engine closes the file first.
    name: Name,
}

/// Identifies an open file by its directory and number, and removes the file on drop if it is
/// obsolete.
#[derive(Debug)]
struct Name {
    directory: Arc<Directory>,
    number: u64,
    is_obsolete: AtomicBool,
}

impl Drop for Name {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut() {
            // After a failure, the next process removes it.
            _ = self.directory.files.remove(self.number);
        }
    }
}

impl TableFile {
    /// Opens or creates the file with this number.
    pub(crate) fn open(directory: &Arc<Directory>, number: u64) -> Result<Arc<Self>, StorageError> {
        let engine = directory.files.open(number)?;
        let name = Name {
            directory: Arc::clone(directory),
            number,
            is_obsolete: AtomicBool::new(false),
        };
        Ok(Arc::new(Self {
            engine,
            last_id: AtomicU64::new(0),
            name,
        }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.name.number
    }

    /// Sets whether the file is to be deleted once its last reader is dropped.
    pub(crate) fn set_obsolete(&self, is_obsolete: bool) {
        self.name.is_obsolete.store(is_obsolete, Ordering::Relaxed);
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    /// Returns an id above 0 that no table of this file has.
    pub(crate) fn new_id(&self) -> TableId {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The highest table id used in this file so far.
    pub(crate) fn last_id(&self) -> TableId {
        self.last_id.load(Ordering::Relaxed)
    }

    /// Notes that the table ids up to `id` have been used, so that `new_id` returns none of them.
    pub(crate) fn reserve(&self, id: TableId) {
        self.last_id.fetch_max(id, Ordering::Relaxed);
    }

    /// Records a failed read of the file with the service's tables, and returns the error with
    /// which the node stops. A damaged file is renamed, because the next start would otherwise open
    /// it and fail in the same way.
    #[cold]
    pub(crate) fn fail(&self, error: &StorageError) -> StorageError {
        match error {
            StorageError::Damaged(what) => self.set_aside(format!("{UNREADABLE}: {what}")),
            // An engine may refuse reads after a failed write, although its last commit is intact.
            _ => self
                .name
                .directory
                .failure
                .get_or_init(|| error.clone())
                .clone(),
        }
    }

    fn set_aside(&self, mut what: String) -> StorageError {
        let Name {
            directory, number, ..
        } = &self.name;
        let _setting_aside = directory.setting_aside.lock();
        let describe = || {
            if let Ok(path) = directory.files.set_aside(*number) {
                what += &format!("; it is now {path}");
            }
            StorageError::Damaged(what)
        };
        directory.failure.get_or_init(describe).clone()
    }
}

/// The part of a key-value table that is stored in a file, beneath the table's changes in memory.
#[derive(Clone)]
pub(crate) struct Base {
    id: TableId,
    /// The fixed version of the file that a copy of a table reads. It is `None` for the table
    /// itself, which reads the newest version, because an old version keeps its disk space
    /// occupied.
    pinned: Option<Arc<dyn Version>>,
    file: Arc<TableFile>,
}

impl Base {
    /// Creates a handle for reading the table `id` from `file`. The handle always sees the file's
    /// newest contents.
    pub(crate) fn new(file: &Arc<TableFile>, id: TableId) -> Self {
        Self {
            file: Arc::clone(file),
            id,
            pinned: None,
        }
    }

    /// Returns a handle to the table's current on-disk contents. Reads through the handle do not
    /// see changes that are saved later.
    pub(super) fn pin(&self) -> Self {
        Self {
            pinned: Some(self.version()),
            ..Self::new(&self.file, self.id)
        }
    }

    /// Returns the table's id in `file`, if this table reads the newest contents of that file.
    /// `None` if it is in another file, or is pinned to an earlier version.
    pub(crate) fn id_in(&self, file: &Arc<TableFile>) -> Option<TableId> {
        (Arc::ptr_eq(&self.file, file) && self.pinned.is_none()).then_some(self.id)
    }

    /// Returns the value of a key. Unwinds if the file cannot be read.
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.or_unwind(self.version().get(self.id, key))
    }

    /// Passes the entries of a range to `each`, until that returns false. Unwinds if the file
    /// cannot be read.
    pub(super) fn scan(&self, scan: Scan<'_>, each: &mut Visit<'_>) {
        self.or_unwind(self.version().scan(self.id, scan, each));
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        self.file.engine.prefetch(self.id, key);
    }

    fn version(&self) -> Arc<dyn Version> {
        self.pinned
            .clone()
            .unwrap_or_else(|| self.file.engine.version())
    }

    /// Returns the result of a read, or unwinds if it has failed. A service that saw the error
    /// could answer differently from the other replicas. The unwinding bypasses the panic hook,
    /// because the service has no bug.
    fn or_unwind<T>(&self, read: Result<T, StorageError>) -> T {
        read.unwrap_or_else(|error| {
            self.file.fail(&error);
            resume_unwind(Box::new(UNREADABLE))
        })
    }
}
