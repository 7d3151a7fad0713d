//! The [`Engine`] of tables: a log-structured merge tree whose files are those of `lsm-tree`.
//!
//! # Contract
//! The node's journal is the write-ahead log, and the changes in memory are the memtable. So a
//! commit only writes its sorted changes as a new run of files, and then replaces the manifest. A
//! thread merges runs in the background. docs/internals/architecture/tables.md says why manifest
//! and compaction are our own.
//!
//! # Invariants
//! 1. The manifest names only synced files, and a file is deleted only after a synced manifest
//!    lacks it.
//! 2. A file never changes, and stays as long as a [`Version`] has it. No read waits for a write.
//! 3. After a failed write, sync or compaction that is no lack of space, nothing is written any
//!    more.
//!
//! # Working space
//! A checkpoint and the merges that follow it may use the disk's floor. The bytes that they have
//! added are reported to [`Activity`] until the compaction has nothing left to do, so that they do
//! not make the node exit. Below the reserve the next checkpoint waits for that moment.

mod compaction;
mod compactor;
mod directory;
mod file;
mod prefetched;
mod runs;
mod scrub;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};
use std::{fmt, fs};

use crossbeam_channel::{Sender, bounded};
use hovercraft_core::storage::{StorageError, io_error, io_error_at};
use hovercraft_core::table::{Batch, Engine, TableId, Version};
use hovercraft_runtime::storage::Activity;

use self::directory::Directory;
use self::prefetched::Lookup;
use self::runs::Runs;
use self::scrub::Scrub;
use self::tree::Tree;

/// Bounds on the size in bytes at which the LSM tree cuts its sorted files.
pub(super) const FILE_BYTES: RangeInclusive<u64> = 4 << 20..=32 << 20;

/// Number of threads that prefetch keys from the tables on disk. An SSD serves at least as many
/// reads at once.
const READERS: usize = 8;
/// Maximum number of keys that wait for the prefetch threads. Further keys are not prefetched.
const PREFETCHES_MAX: usize = 1024;

/// A job for a prefetch thread: the version of the tree to search, and the lookup of the key.
type Prefetch = (Arc<Runs>, Arc<Lookup>);

/// The storage engine for a service's tables: an open log-structured merge tree, with its
/// compaction and prefetch threads.
pub(super) struct Lsm {
    tree: Arc<Tree>,
    compactor: Option<JoinHandle<()>>,
    scrub: Mutex<Scrub>,
    readers: OnceLock<Sender<Prefetch>>,
}

impl Lsm {
    /// Opens the LSM tree in the directory `path`, or creates an empty one. With `is_read_only`, no
    /// file is changed. `file_bytes` bounds the size at which the tree cuts its sorted files.
    pub(super) fn open(
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
        file_bytes: RangeInclusive<u64>,
    ) -> Result<Self, StorageError> {
        let directory = Arc::new(Directory::open(path, activity, is_read_only)?);
        let loaded = Runs::load(&directory)?;
        if let Some(runs) = loaded.as_ref().filter(|_| !is_read_only) {
            // A killed process may have replaced the manifest without syncing its name.
            directory.sync()?;
            let named = BTreeSet::from_iter(runs.files().map(|file| file.info().number));
            for number in directory
                .numbers()?
                .into_iter()
                .filter(|number| !named.contains(number))
            {
                let path = directory.file_path(number);
                fs::remove_file(&path).map_err(|error| io_error_at(&path, error))?;
            }
        }
        let runs = loaded.unwrap_or_else(|| Runs::empty(&directory));
        let tree = Arc::new(Tree::new(directory, runs, file_bytes, is_read_only));
        let own = Arc::clone(&tree);
        let spawn = || {
            thread::Builder::new()
                .name("compaction".to_owned())
                .spawn(move || compactor::run(&own))
        };
        let compactor = (!is_read_only).then(spawn).transpose().map_err(io_error)?;
        Ok(Self {
            tree,
            compactor,
            scrub: Mutex::default(),
            readers: OnceLock::new(),
        })
    }
}

impl Engine for Lsm {
    fn version(&self) -> Arc<dyn Version> {
        self.tree.newest()
    }

    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let tree = &*self.tree;
        let commit_bytes = tree.commit_bytes();
        tree.await_compaction(|steps| {
            steps >= compaction::debt(&tree.newest(), tree.directory().space(), commit_bytes)
        });
        tree.commit(write)
    }

    fn is_unfinished_import(&self) -> bool {
        let runs = self.tree.newest();
        runs.live.is_none() && !runs.runs.is_empty()
    }

    fn reclaim(&self) {
        // Merging a large tree takes long, so the node starts as soon as its WAL has space to grow.
        self.tree.await_compaction(|_| {
            let space = self.tree.directory().space();
            space.missing_for(space.floor() / 2) == 0
        });
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.tree.check()?;
        self.scrub
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .step(&self.tree)
    }

    fn is_cold(&self) -> bool {
        self.tree.directory().activity().is_cold()
    }

    fn prefetch(&self, table: TableId, key: &[u8]) {
        let readers = self.readers.get_or_init(|| {
            let (readers, keys) = bounded::<Prefetch>(PREFETCHES_MAX);
            for keys in std::iter::repeat_n(keys, READERS) {
                // The read that needs the key reports an error, and does the work of a missing
                // thread.
                let read = move || {
                    keys.iter()
                        .for_each(|(runs, lookup)| _ = runs.look_up(&lookup))
                };
                _ = thread::Builder::new()
                    .name("prefetch".to_owned())
                    .spawn(read);
            }
            readers
        });
        let runs = self.tree.newest();
        let Some(lookup) = runs.announce(table, key) else {
            return;
        };
        let is_queued = readers.try_send((runs, lookup)).is_ok();
        self.tree.directory().activity().count_prefetch(is_queued);
    }
}

impl Drop for Lsm {
    fn drop(&mut self) {
        self.tree.close();
        _ = self.compactor.take().map(JoinHandle::join);
        self.tree.directory().reset_working_space();
    }
}

impl fmt::Debug for Lsm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lsm").finish_non_exhaustive()
    }
}
