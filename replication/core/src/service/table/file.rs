use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use super::{Engine, EngineFiles, Scan, StoredValue, TableId, Version, Visit};
use crate::panics::lock;
use crate::storage::StorageError;

/// The panic payload that unwinds out of the service when a table can't be read from disk.
pub const UNREADABLE: &str = "the file of the tables cannot be read";

#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) files: Box<dyn EngineFiles>,
    pub(crate) failure: OnceLock<StorageError>,
    /// Held from renaming a damaged file until `failure` is set, and while removing such a file.
    pub(crate) set_aside_lock: Mutex<()>,
    /// The views of slow reads that use these files.
    pub(crate) read_views: Mutex<Vec<Weak<dyn FileReader>>>,
    pub(crate) engines: Mutex<Vec<Weak<dyn Engine>>>,
    /// The files may belong to another store by now.
    pub(crate) is_released: AtomicBool,
}

/// A view that may outlive the store, and so has to give up its file when the node stops.
pub(crate) trait FileReader: Send + Sync {
    fn close(&self);
}

#[derive(Debug)]
pub(crate) struct TableFile {
    engine: Arc<dyn Engine>,
    last_id: AtomicU64,
    /// Must be the last field, so that the engine closes the file before it is deleted.
    guard: FileGuard,
}

#[derive(Debug)]
struct FileGuard {
    directory: Arc<Directory>,
    number: u64,
    is_obsolete: AtomicBool,
}

impl Drop for FileGuard {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut() && !self.directory.is_released.load(Ordering::SeqCst) {
            // If this fails, the next start removes it.
            _ = self.directory.files.remove(self.number);
        }
    }
}

impl TableFile {
    pub(crate) fn open(directory: &Arc<Directory>, number: u64) -> Result<Arc<Self>, StorageError> {
        let engine = directory.files.open(number)?;
        let mut engines = lock(&directory.engines);
        engines.retain(|engine| engine.strong_count() > 0);
        engines.push(Arc::downgrade(&engine));
        drop(engines);

        let name = FileGuard {
            directory: Arc::clone(directory),
            number,
            is_obsolete: AtomicBool::new(false),
        };
        Ok(Arc::new(Self {
            engine,
            last_id: AtomicU64::new(0),
            guard: name,
        }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.guard.number
    }

    /// An obsolete file is deleted once its last reader is dropped.
    pub(crate) fn set_obsolete(&self, is_obsolete: bool) {
        self.guard.is_obsolete.store(is_obsolete, Ordering::Relaxed);
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    /// Allocates an unused, nonzero table id.
    pub(crate) fn new_id(&self) -> TableId {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn last_id(&self) -> TableId {
        self.last_id.load(Ordering::Relaxed)
    }

    pub(crate) fn reserve_ids_through(&self, id: TableId) {
        self.last_id.fetch_max(id, Ordering::Relaxed);
    }

    /// Returns the error to stop the node with. A damaged file is set aside so that the next start
    /// doesn't fail the same way.
    #[cold]
    pub(crate) fn record_failure(&self, error: &StorageError) -> StorageError {
        let failure = &self.guard.directory.failure;
        match error {
            StorageError::Damaged(details) => self.set_aside(format!("{UNREADABLE}: {details}")),
            // An engine may refuse reads after a failed write, even though its last commit is
            // intact.
            _ => failure.get_or_init(|| error.clone()).clone(),
        }
    }

    /// Renames the damaged file and records the failure, unless one has already been recorded.
    fn set_aside(&self, mut message: String) -> StorageError {
        let FileGuard {
            directory, number, ..
        } = &self.guard;
        let _guard = directory.set_aside_lock.lock();

        let failure = directory.failure.get_or_init(|| {
            if let Ok(path) = directory.files.set_aside(*number) {
                message += &format!("; it is now {path}");
            }
            StorageError::Damaged(message)
        });
        failure.clone()
    }
}

/// The on-disk part of a table, beneath its in-memory layers.
#[derive(Clone)]
pub(crate) struct Base {
    id: TableId,
    /// Set in copies only. The table itself reads the latest version, because old ones hold on to
    /// disk space.
    pinned: Option<Arc<dyn Version>>,
    file: Arc<TableFile>,
}

impl Base {
    pub(crate) fn new(file: &Arc<TableFile>, id: TableId) -> Self {
        Self {
            file: Arc::clone(file),
            id,
            pinned: None,
        }
    }

    pub(super) fn pin(&self) -> Self {
        Self {
            pinned: Some(self.version()),
            ..Self::new(&self.file, self.id)
        }
    }

    /// Lets the store take the file away from `view` when the node stops.
    pub(super) fn register_view(&self, view: Weak<dyn FileReader>) {
        let mut views = lock(&self.file.guard.directory.read_views);
        // Pruning only when the vector is full takes amortized constant time.
        if views.len() == views.capacity() {
            views.retain(|view| view.strong_count() > 0);
            let len = views.len();
            views.reserve(len);
        }
        views.push(view);
    }

    /// Returns the table's id if it reads the latest version of `file`.
    pub(crate) fn id_in(&self, file: &Arc<TableFile>) -> Option<TableId> {
        if !Arc::ptr_eq(&self.file, file) || self.pinned.is_some() {
            return None;
        }
        Some(self.id)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<StoredValue> {
        self.or_unwind(self.version().get_with_age(self.id, key))
    }

    pub(super) fn scan(&self, scan: Scan<'_>, each: &mut Visit<'_>) {
        self.or_unwind(self.version().scan(self.id, scan, each));
    }

    pub(super) fn is_cold(&self) -> bool {
        self.file.engine.is_cold()
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        self.file.engine.prefetch(self.id, key);
    }

    fn version(&self) -> Arc<dyn Version> {
        self.pinned
            .clone()
            .unwrap_or_else(|| self.file.engine.version())
    }

    /// Unwraps the result of a read, or unwinds out of the service, which could diverge from the
    /// other replicas if it saw the error. This bypasses the panic hook, since the service isn't at
    /// fault.
    fn or_unwind<T>(&self, result: Result<T, StorageError>) -> T {
        result.unwrap_or_else(|error| {
            self.file.record_failure(&error);
            resume_unwind(Box::new(UNREADABLE))
        })
    }
}
