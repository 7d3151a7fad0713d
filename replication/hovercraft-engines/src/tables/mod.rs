//! The [`Engine`] of tables, in redb: a copy-on-write B-tree with one writer and many readers.

mod pages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Sender, bounded};
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_core::table::{Batch, Engine, Scan, TableId, Version};
use hovercraft_runtime::storage::Activity;
use redb::{Database, ReadOnlyTable, ReadTransaction, TableDefinition, TableError, WriteTransaction};

use self::pages::{CheckedPages, Condition};

/// Size of redb's cache in bytes. The system's page cache is the larger one behind it, and takes
/// whatever memory is free.
const CACHE_BYTES: usize = 64 << 20;

/// Number of threads that read ahead. An SSD serves at least as many reads at once.
const READERS: usize = 8;
/// Maximum number of keys that wait for these threads. Further ones are not read ahead.
const PREFETCHES_MAX: usize = 1024;

/// Number of attempts to lock the file, and the pause between them. A worker of a node that has
/// just stopped may still have it open.
const LOCK_ATTEMPTS_MAX: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

type Pairs = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// A key to read ahead, with its table.
type Prefetch = (Arc<Contents>, TableId, Vec<u8>);

/// An open file of redb.
pub(super) struct Redb {
    newest: RwLock<Arc<Contents>>,
    database: Arc<Open>,
    activity: Arc<Activity>,
    readers: OnceLock<Sender<Prefetch>>,
}

/// The database, until its last reader has ended.
struct Open(Option<Database>, Arc<Condition>);

/// The contents after one commit.
struct Contents {
    /// The tables that were read so far; `None` for one that was never written.
    tables: RwLock<BTreeMap<TableId, Option<Arc<Pairs>>>>,
    transaction: ReadTransaction,
    database: Arc<Open>,
}

impl Redb {
    /// Opens a file, or creates it. A file that `is_read_only` stays as it is.
    pub(super) fn open(path: &Path, activity: &Arc<Activity>, is_read_only: bool) -> Result<Self, StorageError> {
        let file = File::options().read(true).write(!is_read_only).create(!is_read_only).mode(0o600).open(path);
        let file = file.map_err(|error| io_error(&error))?;
        lock(&file, path, is_read_only)?;
        let condition = Arc::default();
        let pages = CheckedPages::new(file, activity, is_read_only, &condition);
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).create_with_file_format_v3(true);
        let database =
            Arc::new(Open(Some(guarded(&condition, || Ok(builder.create_with_backend(pages)?))?), condition));
        database.1.set_open(true);
        let newest = RwLock::new(guarded(&database.1, || Contents::newest(&database))?);
        Ok(Self { newest, database, activity: Arc::clone(activity), readers: OnceLock::new() })
    }

    fn contents(&self) -> Arc<Contents> {
        Arc::clone(&self.newest.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Engine for Redb {
    fn version(&self) -> Arc<dyn Version> {
        self.contents()
    }

    fn commit(&self, write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>) -> Result<(), StorageError> {
        let mut commit = || {
            let mut transaction = self.database.get().begin_write()?;
            // Otherwise the first start after a crash would read the whole file.
            transaction.set_quick_repair(true);
            let mut changes = Changes(transaction, &self.database.1);
            write(&mut changes).map_err(Failure)?;
            changes.0.commit()?;
            Contents::newest(&self.database)
        };
        // The pages wait while the disk is full. So that error comes from a sync, and redb cannot
        // go on.
        let newest = guarded(&self.database.1, &mut commit).map_err(|error| match error {
            StorageError::Full(what) => StorageError::Io(what),
            error => error,
        })?;
        *self.newest.write().unwrap_or_else(PoisonError::into_inner) = newest;
        Ok(())
    }

    fn is_cold(&self) -> bool {
        self.activity.is_cold()
    }

    fn prefetch(&self, table: TableId, key: &[u8]) {
        let readers = self.readers.get_or_init(|| {
            let (readers, keys) = bounded::<Prefetch>(PREFETCHES_MAX);
            for keys in std::iter::repeat_n(keys, READERS) {
                // The read that needs the key reports an error, and does the work of a missing
                // thread.
                let read = move || keys.iter().for_each(|(contents, table, key)| _ = contents.get(table, &key));
                _ = thread::Builder::new().name("prefetch".to_owned()).spawn(read);
            }
            readers
        });
        self.activity.count_prefetch(readers.try_send((self.contents(), table, key.to_vec())).is_ok());
    }
}

impl fmt::Debug for Redb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redb").finish_non_exhaustive()
    }
}

impl Open {
    fn get(&self) -> &Database {
        self.0.as_ref().expect("only dropping takes the database")
    }
}

impl Drop for Open {
    /// redb writes when it closes a file, which may be a damaged one.
    fn drop(&mut self) {
        self.1.set_open(false);
        _ = catch_unwind(AssertUnwindSafe(|| drop(self.0.take())));
    }
}

impl Contents {
    fn newest(database: &Arc<Open>) -> Result<Arc<Self>, Failure> {
        let transaction = database.get().begin_read()?;
        Ok(Arc::new(Self { tables: RwLock::default(), transaction, database: Arc::clone(database) }))
    }

    fn table(&self, id: TableId) -> Result<Option<Arc<Pairs>>, Failure> {
        if let Some(table) = self.tables.read().unwrap_or_else(PoisonError::into_inner).get(&id) {
            return Ok(table.clone());
        }
        let table = match self.transaction.open_table(definition(&id.to_string())) {
            Err(TableError::TableDoesNotExist(_)) => None,
            table => Some(Arc::new(table?)),
        };
        self.tables.write().unwrap_or_else(PoisonError::into_inner).insert(id, table.clone());
        Ok(table)
    }
}

impl Version for Contents {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        guarded(&self.database.1, || {
            let Some(table) = self.table(table)? else { return Ok(None) };
            Ok(table.get(key)?.map(|value| Bytes::copy_from_slice(value.value())))
        })
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        guarded(&self.database.1, || {
            let Some(table) = self.table(table)? else { return Ok(()) };
            for pair in scan.direct(table.range::<&[u8]>(scan.keys)?) {
                let (key, value) = pair?;
                if !each(key.value(), value.value()) {
                    break;
                }
            }
            Ok(())
        })
    }
}

struct Changes<'a>(WriteTransaction, &'a Condition);

impl Batch for Changes<'_> {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        guarded(self.1, || {
            let mut table = self.0.open_table(definition(&table.to_string()))?;
            for (key, value) in changes {
                match value {
                    Some(value) => table.insert(&key[..], &value[..])?,
                    None => table.remove(&key[..])?,
                };
            }
            Ok(())
        })
    }

    fn clear(&mut self, table: TableId) -> Result<(), StorageError> {
        guarded(self.1, || Ok(self.0.delete_table(definition(&table.to_string())).map(drop)?))
    }
}

fn definition(name: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(name)
}

/// Locks the file until it is closed. A trial of a program must not read the pages of a running
/// node.
fn lock(file: &File, path: &Path, is_read_only: bool) -> Result<(), StorageError> {
    let (mode, attempts) = if is_read_only { (libc::LOCK_SH, 1) } else { (libc::LOCK_EX, LOCK_ATTEMPTS_MAX) };
    for _ in 0..attempts {
        // SAFETY: the call accesses no memory, and the descriptor is open.
        if unsafe { libc::flock(file.as_raw_fd(), mode | libc::LOCK_NB) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != ErrorKind::WouldBlock {
            return Err(io_error(&error));
        }
        thread::park_timeout(LOCK_PAUSE);
    }
    Err(StorageError::InUse(path.to_owned()))
}

/// Any of the error types of redb.
struct Failure(StorageError);

impl<E: Into<redb::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(match error.into() {
            redb::Error::Io(error) if error.kind() == ErrorKind::InvalidData => {
                StorageError::Damaged(error.to_string())
            }
            redb::Error::Io(error) => io_error(&error),
            error @ redb::Error::Corrupted(_) => StorageError::Damaged(error.to_string()),
            error => StorageError::Io(error.to_string()),
        })
    }
}

/// Calls redb, which panics on some pages that it cannot parse.
fn guarded<T>(condition: &Condition, call: impl FnOnce() -> Result<T, Failure>) -> Result<T, StorageError> {
    let result = catch_unwind(AssertUnwindSafe(call));
    result
        .map_err(|_| {
            StorageError::Damaged(
                "the engine has panicked on its contents; the file is too short or damaged".to_owned(),
            )
        })?
        .map_err(|Failure(error)| condition.damage().cloned().map_or(error, StorageError::Damaged))
}
