//! The [`Engine`] of tables: a log-structured merge tree whose files are those of `lsm-tree`.
//!
//! # Contract
//! The node's journal is the write-ahead log, and the changes in memory are the memtable. So a commit
//! only writes its sorted changes as a new run of files, and then replaces the manifest. A thread
//! merges runs in the background. docs/internals/architecture/tables.md says why manifest and compaction are
//! our own.
//!
//! # Invariants
//! 1. The manifest names only synced files, and a file is deleted only after a synced manifest lacks it.
//! 2. A file never changes, and stays as long as a [`Version`] has it. No read waits for a write.
//! 3. After a failed write, sync or compaction that is no lack of space, nothing is written any more.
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

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fmt, fs};

use bytes::Bytes;
use crossbeam_channel::{Sender, bounded};
use hovercraft_core::storage::{StorageError, io_error, io_error_at};
use hovercraft_core::table::{Batch, Engine, TableId, TableSize, Version};
use hovercraft_runtime::storage::Activity;

use self::compactor::Compactor;
use self::directory::{Directory, Purpose};
use self::file::{ENTRY_OVERHEAD, FileWriter, SortedFile};
use self::prefetched::Lookup;
use self::runs::{Live, PREFIX_LEN, Run, Runs, prefixed};
use self::scrub::Scrub;

/// Bounds on the size in bytes at which the LSM tree cuts its sorted files.
pub(super) const FILE_BYTES: RangeInclusive<u64> = 4 << 20..=32 << 20;
/// Ratio of the size of all live data to the target size of one file of the LSM tree. A merge needs
/// free disk space of one file for each of its sorted runs.
const FILES_PER_DATA: u64 = 256;
/// Ratio of the disk's floor to the largest file, so that two runs can always be merged in half of it.
const LARGE_FILES_PER_FLOOR: u64 = 8;
/// The same for the files of a small tree, so that a small disk usually merges all runs in one pass.
const SMALL_FILES_PER_FLOOR: u64 = 32;

/// Pause of the compaction when it has no work, no disk space or no write budget (credit). Work can
/// arise without a commit, because other processes take space too.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes that LSM compaction may write for each byte committed to the tables. This write budget
/// applies while reads are waiting for the disk. It also gains `CREDIT_PER_PAUSE` bytes each time
/// the compaction pauses. Without the budget, a large merge would occupy the disk for minutes.
const CREDIT_PER_BYTE: i64 = 4;
const CREDIT_PER_PAUSE: i64 = 1 << 20;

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

/// The state that commits, reads and the compaction share.
struct Tree {
    directory: Arc<Directory>,
    file_bytes: RangeInclusive<u64>,
    newest: RwLock<Arc<Runs>>,
    /// Lock that is held while the manifest, which lists the files of the LSM tree, is replaced.
    updating: Mutex<()>,
    /// The versions that were replaced since the compactor last asked.
    replaced: Mutex<Vec<Weak<Runs>>>,
    progress: Mutex<Progress>,
    /// Signals a change of `progress`.
    changed: Condvar,
    failure: OnceLock<StorageError>,
    is_closing: AtomicBool,
}

#[derive(Default)]
struct Progress {
    /// Number of steps of the compaction so far.
    steps: u64,
    /// Whether the compaction may have work, and has the disk space for it.
    is_compacting: bool,
    /// Whether a commit has come since the compaction has last looked for work.
    has_news: bool,
    /// Bytes that the compaction may still write while reads wait for the disk, see
    /// [`CREDIT_PER_BYTE`]. One compaction step may overdraw it, which makes it negative.
    credit: i64,
    /// Whether a commit or a start waits for the compaction.
    is_awaited: bool,
    /// Whether a commit is writing its files.
    is_committing: bool,
    /// Size of the last commit in bytes, which is the estimate for the next one.
    commit_bytes: u64,
}

impl Progress {
    fn request_compaction(&mut self) {
        self.has_news = true;
        self.is_compacting = true;
    }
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
            for number in directory.numbers()?.into_iter().filter(|number| !named.contains(number)) {
                let path = directory.file_path(number);
                fs::remove_file(&path).map_err(|error| io_error_at(&path, &error))?;
            }
        }
        let tree = Arc::new(Tree {
            newest: RwLock::new(Arc::new(loaded.unwrap_or_else(|| Runs::empty(&directory)))),
            directory,
            file_bytes,
            updating: Mutex::default(),
            replaced: Mutex::default(),
            progress: Mutex::new(Progress { is_compacting: !is_read_only, ..Progress::default() }),
            changed: Condvar::new(),
            failure: OnceLock::new(),
            is_closing: AtomicBool::new(false),
        });
        let own = Arc::clone(&tree);
        let spawn = || thread::Builder::new().name("compaction".to_owned()).spawn(move || own.compact());
        let compactor = (!is_read_only).then(spawn).transpose().map_err(io_error)?;
        Ok(Self { tree, compactor, scrub: Mutex::default(), readers: OnceLock::new() })
    }
}

impl Engine for Lsm {
    fn version(&self) -> Arc<dyn Version> {
        self.tree.newest()
    }

    fn commit(&self, write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>) -> Result<(), StorageError> {
        let tree = &*self.tree;
        let commit_bytes = tree.progress().commit_bytes;
        tree.await_compaction(|steps| steps >= compaction::debt(&tree.newest(), tree.directory.space(), commit_bytes));
        tree.check()?;

        tree.note(|progress| {
            progress.is_committing = true;
            // Under constant load the compaction is never idle, and new data must not pass as working space.
            tree.directory.reset_working_space();
        });
        let written = tree.add_run(write);
        tree.note(|progress| {
            progress.is_committing = false;
            progress.request_compaction();
            if let Ok(bytes) = written {
                progress.commit_bytes = bytes;
                progress.credit = progress.credit.min(0) + CREDIT_PER_BYTE * bytes as i64;
            }
        });
        written.map(drop)
    }

    fn is_unfinished_import(&self) -> bool {
        let runs = self.tree.newest();
        runs.live.is_none() && !runs.runs.is_empty()
    }

    fn reclaim(&self) {
        // Merging a large tree takes long, so the node starts as soon as its WAL has space to grow.
        self.tree.await_compaction(|_| {
            let space = self.tree.directory.space();
            space.missing_for(space.floor() / 2) == 0
        });
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.tree.check()?;
        self.scrub.lock().unwrap_or_else(PoisonError::into_inner).step(&self.tree)
    }

    fn is_cold(&self) -> bool {
        self.tree.directory.activity().is_cold()
    }

    fn prefetch(&self, table: TableId, key: &[u8]) {
        let readers = self.readers.get_or_init(|| {
            let (readers, keys) = bounded::<Prefetch>(PREFETCHES_MAX);
            for keys in std::iter::repeat_n(keys, READERS) {
                // The read that needs the key reports an error, and does the work of a missing
                // thread.
                let read = move || keys.iter().for_each(|(runs, lookup)| _ = runs.look_up(&lookup));
                _ = thread::Builder::new().name("prefetch".to_owned()).spawn(read);
            }
            readers
        });
        let runs = self.tree.newest();
        let Some(lookup) = runs.announce(table, key) else { return };
        let is_queued = readers.try_send((runs, lookup)).is_ok();
        self.tree.directory.activity().count_prefetch(is_queued);
    }
}

impl Drop for Lsm {
    fn drop(&mut self) {
        self.tree.note(|_| self.tree.is_closing.store(true, Ordering::Relaxed));
        _ = self.compactor.take().map(JoinHandle::join);
        self.tree.directory.reset_working_space();
    }
}

impl fmt::Debug for Lsm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lsm").finish_non_exhaustive()
    }
}

impl Tree {
    fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    fn newest(&self) -> Arc<Runs> {
        Arc::clone(&self.newest.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Returns the total size of entries, in bytes, at which a new file is full.
    fn file_bytes(&self) -> u64 {
        let floor = self.directory.space().floor();
        let smallest = (floor / SMALL_FILES_PER_FLOOR).min(*self.file_bytes.start());
        let largest = (floor / LARGE_FILES_PER_FLOOR).min(*self.file_bytes.end());
        (self.newest().live_weight() / FILES_PER_DATA).clamp(smallest, largest)
    }

    /// Writes the changes of a commit as a new run, and returns its size in bytes.
    fn add_run(&self, write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>) -> Result<u64, StorageError> {
        let mut batch =
            NewRun { tree: self, file_bytes: self.file_bytes(), files: Vec::new(), writer: None, live: None };
        write(&mut batch)?;
        let NewRun { mut files, writer, live, .. } = batch;
        files.extend(writer.map(FileWriter::finish).transpose()?);
        let bytes = files.iter().map(|file| file.info().len).sum();

        self.update(|runs| {
            match (&mut runs.runs[..], files.first()) {
                (_, None) => {}
                // A snapshot arrives in the order of its keys, and so needs no merge.
                ([only], Some(first))
                    if runs.live.is_none()
                        && only.files.iter().all(|file| file.info().keys.1 < first.info().keys.0) =>
                {
                    only.files.extend(files);
                }
                _ => runs.runs.insert(0, Run::new(self.directory.new_number(), files)),
            }
            runs.live = live.or(runs.live.take());
        })?;
        Ok(bytes)
    }

    fn take_replaced(&self) -> Vec<Weak<Runs>> {
        std::mem::take(&mut self.replaced.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn check(&self) -> Result<(), StorageError> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Applies `change` to the sorted runs, and returns once the new manifest is durable.
    fn update(&self, change: impl FnOnce(&mut Runs)) -> Result<(), StorageError> {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        let (before, mut after) = (self.newest(), Runs::clone(&self.newest()));
        change(&mut after);
        let written = self.directory.put_manifest(&after.manifest());
        if let Err(StorageError::Full(_)) = written {
            return written;
        }
        // After a failure either manifest may count, so the files of both stay.
        after.files().for_each(|file| file.set_obsolete(false));
        written.inspect_err(|error| _ = self.failure.set(error.clone()))?;
        let named = BTreeSet::from_iter(after.files().map(|file| file.info().number));
        before.files().filter(|file| !named.contains(&file.info().number)).for_each(|file| file.set_obsolete(true));
        *self.newest.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(after);
        self.replaced.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&before));
        Ok(())
    }

    /// Calls `check` with the bytes that the manifest on the disk should have. No thread can
    /// replace the manifest during the call.
    fn with_manifest(&self, check: fn(&Self, &[u8]) -> Result<(), StorageError>) -> Result<(), StorageError> {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        self.check().and_then(|()| check(self, &self.newest().manifest()))
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress());
        self.changed.notify_all();
    }

    /// Waits until `is_enough`, which gets the number of steps since this call, but only while the
    /// compaction makes progress.
    fn await_compaction(&self, is_enough: impl Fn(u64) -> bool) {
        let mut progress = self.progress();
        // A pin or a lack of space that has paused the compaction may be gone by now.
        progress.request_compaction();
        let first = progress.steps;
        progress.is_awaited = true;
        self.changed.notify_all();
        while progress.is_compacting && self.failure.get().is_none() && !is_enough(progress.steps - first) {
            progress = self.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
        progress.is_awaited = false;
    }

    /// Merges runs until the tree is closed or fails.
    fn compact(&self) {
        let mut compactor = Compactor::default();
        while !self.is_closing() {
            self.await_credit();
            self.note(|progress| {
                progress.has_news = false;
                progress.is_compacting = true;
            });
            match compactor.step(self) {
                Ok(true) => {
                    self.note(|progress| progress.steps += 1);
                    continue;
                }
                Ok(false) | Err(StorageError::Full(_)) => {}
                Err(error) => return self.note(|_| _ = self.failure.set(error)),
            }

            self.note(|progress| {
                progress.is_compacting = progress.has_news;
                if !progress.has_news && !progress.is_committing && !compactor.is_paused() {
                    self.directory.reset_working_space();
                }
            });
            let is_idle = |progress: &mut Progress| !progress.has_news && !self.is_closing();
            drop(self.changed.wait_timeout_while(self.progress(), PAUSE, is_idle));
        }
    }

    /// Throttles the compaction: while reads are waiting for the disk, blocks until its write
    /// budget permits the next step. It does not block while a commit or the disk needs the merge.
    fn await_credit(&self) {
        let mut progress = self.progress();
        while progress.credit < 0
            && !progress.is_awaited
            && self.directory.activity().was_cold_within(PAUSE)
            && !compaction::crowds_disk(&self.newest(), self.directory.space())
            && !self.is_closing()
        {
            progress = self.changed.wait_timeout(progress, PAUSE).unwrap_or_else(PoisonError::into_inner).0;
            progress.credit += CREDIT_PER_PAUSE;
        }
    }

    /// Deducts a written file of `len` bytes from the compaction's write budget.
    fn charge(&self, len: u64) {
        let mut progress = self.progress();
        // The steps of an idle time leave no debt.
        progress.credit = progress.credit.max(0) - len as i64;
    }
}

/// The sorted run that a commit is writing, with its files so far.
struct NewRun<'a> {
    tree: &'a Tree,
    file_bytes: u64,
    files: Vec<Arc<SortedFile>>,
    writer: Option<FileWriter>,
    live: Option<Live>,
}

impl NewRun<'_> {
    /// Tells a checkpoint from an import, as [`Engine::commit`] describes.
    fn purpose(&self) -> Purpose {
        let runs = self.tree.newest();
        let is_first_checkpoint = self.live.is_some() && runs.runs.is_empty();
        if runs.live.is_some() || is_first_checkpoint { Purpose::Working } else { Purpose::Import }
    }
}

impl Batch for NewRun<'_> {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        for (key, value) in changes {
            let mut writer =
                self.writer.take().map_or_else(|| FileWriter::create(&self.tree.directory, self.purpose()), Ok)?;
            writer.push((prefixed(table, &key), value.map(|value| value[..].into())))?;
            if writer.weight() < self.file_bytes {
                self.writer = Some(writer);
            } else {
                self.files.push(writer.finish()?);
            }
        }
        Ok(())
    }

    fn retain(&mut self, tables: &[TableSize]) {
        let weight = tables.iter().map(|table| table.bytes + table.len * (PREFIX_LEN as u64 + ENTRY_OVERHEAD)).sum();
        let tables = BTreeSet::from_iter(tables.iter().map(|table| table.id)).into_iter().collect();
        self.live = Some(Live { tables, weight });
    }
}
