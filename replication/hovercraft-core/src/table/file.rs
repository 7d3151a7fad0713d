//! One file of the engine, and the place of a table in it.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::{Engine, EngineFiles, Scan, TableId, Version};
use crate::storage::StorageError;

/// The message with which a failed read unwinds through the service.
pub const UNREADABLE: &str = "the file of the tables cannot be read";

/// The files of a node's tables, and the first failure to read one.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) files: Box<dyn EngineFiles>,
    pub(super) failure: OnceLock<StorageError>,
}

/// An open file of the engine.
#[derive(Debug)]
pub(super) struct TableFile {
    directory: Arc<Directory>,
    number: u64,
    engine: Arc<dyn Engine>,
    last_id: AtomicU64,
}

impl TableFile {
    /// Opens or creates the file with this number.
    pub(super) fn open(directory: &Arc<Directory>, number: u64) -> Result<Arc<Self>, StorageError> {
        let engine = directory.files.open(number)?;
        Ok(Arc::new(Self { directory: Arc::clone(directory), number, engine, last_id: AtomicU64::new(0) }))
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    /// Returns an id above 0 that no table of this file has.
    pub(super) fn new_id(&self) -> TableId {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Notes that the file has a table with this id.
    pub(super) fn reserve(&self, id: TableId) {
        self.last_id.fetch_max(id, Ordering::Relaxed);
    }

    /// Records a failed read, and returns the error with which the node stops. A damaged file
    /// is set aside, because the next start would otherwise open it and fail in the same way.
    #[cold]
    pub(super) fn fail(&self, error: &StorageError) -> StorageError {
        let describe = || {
            // An engine may refuse reads after a failed write, although its last commit is intact.
            let StorageError::Damaged(what) = error else { return error.clone() };
            let mut what = format!("{UNREADABLE}: {what}");
            if let Ok(path) = self.directory.files.set_aside(self.number) {
                what += &format!("; it is now {path}");
            }
            StorageError::Damaged(what)
        };
        self.directory.failure.get_or_init(describe).clone()
    }
}

/// The part of a table that is in a file.
#[derive(Clone)]
pub(super) struct Base {
    file: Arc<TableFile>,
    id: TableId,
    /// The contents that a copy of a table reads. The table itself reads the newest ones, because
    /// an old version keeps the engine from using its pages again.
    pinned: Option<Arc<dyn Version>>,
}

impl Base {
    /// The table `id` in the newest contents of `file`.
    pub(super) fn new(file: &Arc<TableFile>, id: TableId) -> Self {
        Self { file: Arc::clone(file), id, pinned: None }
    }

    /// The table `id` in a `version` of `file`.
    pub(super) fn pinned(file: &Arc<TableFile>, id: TableId, version: &Arc<dyn Version>) -> Self {
        Self { pinned: Some(Arc::clone(version)), ..Self::new(file, id) }
    }

    /// Returns the present contents, which later checkpoints do not change.
    pub(super) fn pin(&self) -> Self {
        Self::pinned(&self.file, self.id, &self.version())
    }

    /// The id of the table, if the checkpoints in `file` keep it up to date.
    pub(super) fn id_in(&self, file: &Arc<TableFile>) -> Option<TableId> {
        (Arc::ptr_eq(&self.file, file) && self.pinned.is_none()).then_some(self.id)
    }

    /// Returns the value of a key. Unwinds if the file cannot be read.
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.or_unwind(self.version().get(self.id, key))
    }

    /// Passes the pairs of a range to `each`, until that returns false. Unwinds if the file cannot
    /// be read.
    pub(super) fn scan(&self, scan: Scan<'_>, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.or_unwind(self.version().scan(self.id, scan, each));
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        self.file.engine.prefetch(self.id, key);
    }

    fn version(&self) -> Arc<dyn Version> {
        self.pinned.clone().unwrap_or_else(|| self.file.engine.version())
    }

    /// A service that saw the error could answer differently from the other replicas. The unwinding
    /// bypasses the panic hook, because the service has no bug.
    fn or_unwind<T>(&self, read: Result<T, StorageError>) -> T {
        read.unwrap_or_else(|error| {
            self.file.fail(&error);
            resume_unwind(Box::new(UNREADABLE))
        })
    }
}
