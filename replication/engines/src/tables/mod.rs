//! The table [`Engine`]: a log-structured merge tree built on `lsm-tree`'s file format.
//!
//! The engine needs no log or memtable of its own, because the node already has a WAL and keeps
//! recent changes in memory. A commit just writes those changes as a new sorted *run*, and replaces
//! the *manifest*, which lists the current files. See
//! docs/internals/architecture/storage.md#tables.
//!
//! # Invariants
//! 1. The manifest lists only synced files, and a file is deleted only once a synced manifest omits
//!    it.
//! 2. Files are immutable and live as long as any [`Version`] uses them. Reads never wait for
//!    writes.
//! 3. Once a write, sync or compaction fails, other than for lack of space, all writing stops.
//!
//! # Working space
//! A node exits when its free disk space falls below a minimum, called the *floor*. Checkpoints and
//! merges need some space only temporarily, so they may write below the floor. They report those
//! bytes to [`Activity`] until compaction is idle, which keeps the node from exiting. If free space
//! is below a second threshold, the *reserve*, a checkpoint first waits for compaction to become
//! idle.

mod compaction;
mod compactor;
mod directory;
mod extent;
mod file;
mod prefetched;
mod read_ahead;
mod readers;
mod row_cache;
mod run;
mod runs;
mod scrub;
#[cfg(test)]
mod tests;
mod tree;
mod warm_up;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, Thread};
use std::{fmt, fs};

use hovercraft_core::service::table::{Batch, Engine, TableId, Version};
use hovercraft_core::storage::{StorageError, io_error, io_error_at};
use hovercraft_runtime::storage::Activity;

use self::directory::Directory;
use self::runs::Runs;
use self::scrub::Scrub;
use self::tree::Tree;

pub(super) const FILE_BYTES: RangeInclusive<u64> = 4 << 20..=32 << 20;

pub(super) struct Lsm {
    tree: Arc<Tree>,
    /// The threads for compaction and the warm-up.
    threads: Mutex<Vec<JoinHandle<()>>>,
    scrub: Mutex<Scrub>,
}

impl Lsm {
    /// Opens the tree at `path`.
    pub(super) fn open(
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
        file_bytes: RangeInclusive<u64>,
    ) -> Result<Self, StorageError> {
        let directory = Arc::new(Directory::open(path, activity, is_read_only)?);
        let loaded = Runs::load(&directory)?;
        if let Some(runs) = &loaded
            && !is_read_only
        {
            // A killed process may have replaced the manifest without syncing the directory.
            directory.sync()?;
            remove_unlisted_files(&directory, runs)?;
        }

        let runs = loaded.unwrap_or_else(|| Runs::empty(&directory));
        let tree = Arc::new(Tree::new(directory, runs, file_bytes, is_read_only));
        let engine = Self {
            tree,
            threads: Mutex::default(),
            scrub: Mutex::default(),
        };
        if !is_read_only {
            let extents = warm_up::plan(&engine.tree.newest(), activity.warm_up_bytes_max());
            if !extents.is_empty() {
                let thread = engine.spawn("warm-up", |tree| warm_up::run(tree, extents))?;
                engine.tree.directory().wake_on_slow_reads(thread);
            }
            engine.spawn("compaction", compactor::run)?;
        }
        Ok(engine)
    }

    fn spawn(
        &self,
        name: &str,
        run: impl FnOnce(&Tree) + Send + 'static,
    ) -> Result<Thread, StorageError> {
        let tree = Arc::clone(&self.tree);
        let handle = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(&tree))
            .map_err(io_error)?;
        let thread = handle.thread().clone();
        self.threads().push(handle);
        Ok(thread)
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stop_threads(&self) {
        self.tree.close();
        for handle in self.threads().drain(..) {
            handle.thread().unpark();
            _ = handle.join();
        }
        self.tree.directory().stop_background_reads();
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
        let commit_bytes = tree.last_commit_bytes();
        tree.await_compaction(|steps_done| {
            let space = tree.directory().space();
            steps_done >= compaction::steps_before_commit(&tree.newest(), space, commit_bytes)
        });
        tree.commit(write)
    }

    fn is_unfinished_import(&self) -> bool {
        let runs = self.tree.newest();
        runs.live.is_none() && !runs.runs.is_empty()
    }

    fn reclaim(&self) {
        // Merging a large tree is slow, so wait only until the WAL has space to grow.
        self.tree.await_compaction(|_| {
            let space = self.tree.directory().space();
            space.shortfall_for(space.floor() / 2) == 0
        });
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.tree.check_not_failed()?;
        self.scrub
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .step(&self.tree)
    }

    fn release(&self) {
        self.stop_threads();
        self.tree.directory().release();
    }

    fn is_cold(&self) -> bool {
        self.tree.directory().activity().is_cold()
    }

    fn prefetch(&self, table: TableId, key: &[u8]) {
        let directory = self.tree.directory();
        let runs = self.tree.newest();
        if let Some(lookup) = runs.register_prefetch(table, key) {
            // Errors are ignored, because the real read repeats the lookup.
            directory.read_in_background(move || _ = runs.resolve_prefetch(&lookup));
        }
    }
}

impl Drop for Lsm {
    fn drop(&mut self) {
        self.stop_threads();
        self.tree.directory().reset_working_space();
    }
}

impl fmt::Debug for Lsm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lsm").finish_non_exhaustive()
    }
}

fn remove_unlisted_files(directory: &Directory, runs: &Runs) -> Result<(), StorageError> {
    let listed = BTreeSet::from_iter(runs.files().map(|file| file.info().number));
    for number in directory.list_file_numbers()? {
        if !listed.contains(&number) {
            let path = directory.file_path(number);
            fs::remove_file(&path).map_err(|error| io_error_at(&path, error))?;
        }
    }
    Ok(())
}
