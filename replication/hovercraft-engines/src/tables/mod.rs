//! The [`Engine`] of tables: a log-structured merge tree whose files are those of `lsm-tree`.
//!
//! # Contract
//! The node's journal is the write-ahead log, and the changes in memory are the memtable. So a commit
//! only writes its sorted changes as a new run of files, and then replaces the manifest. A thread
//! merges runs in the background. docs/tables.md says why manifest and compaction are our own.
//!
//! # Invariants
//! 1. The manifest names only synced files, and a file is deleted only after a synced manifest lacks it.
//! 2. A file never changes, and stays as long as a [`Version`] has it. No read waits for a write.
//! 3. After a failed write, sync or compaction that is no lack of room, nothing is written any more.

mod compaction;
mod directory;
mod file;
mod prefetched;
mod runs;
mod scrub;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fmt, fs};

use bytes::Bytes;
use crossbeam_channel::{Sender, bounded};
use hovercraft_core::storage::{StorageError, io_error, io_error_at};
use hovercraft_core::table::{Batch, Engine, TableId, TableSize, Version};
use hovercraft_runtime::storage::Activity;

use self::compaction::Merge;
use self::directory::Directory;
use self::file::{ENTRY_OVERHEAD, FileWriter, SortedFile};
use self::prefetched::Lookup;
use self::runs::{Live, PREFIX_LEN, Run, Runs, prefixed};
use self::scrub::Scrub;

/// Bounds on the size in bytes at which the LSM tree cuts its sorted files.
pub(super) const FILE_BYTES: RangeInclusive<u64> = 4 << 20..=64 << 20;
/// Ratio of the size of all live data to the target size of one file of the LSM tree. A merge needs
/// free disk space of one file for each of its sorted runs.
const FILES_PER_DATA: u64 = 256;

/// Pause of the compaction after it has run out of disk space, or has used up its write budget (its
/// credit).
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
    /// The number of compaction steps (`steps`) that must be reached before a waiting commit can
    /// continue.
    awaited: u64,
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
        tree.await_steps(compaction::debt(&tree.newest()));
        tree.check()?;
        let mut batch = NewRun { tree, files: Vec::new(), writer: None, live: None };
        write(&mut batch)?;
        let NewRun { mut files, writer, live, .. } = batch;
        files.extend(writer.map(FileWriter::finish).transpose()?);
        let credit = CREDIT_PER_BYTE * files.iter().map(|file| file.info().len as i64).sum::<i64>();
        tree.update(|runs| {
            match (&mut runs.runs[..], files.first()) {
                (_, None) => {}
                // A snapshot arrives in the order of its keys, and so needs no merge.
                ([only], Some(first))
                    if runs.live.is_none()
                        && only.files.iter().all(|file| file.info().keys.1 < first.info().keys.0) =>
                {
                    only.files.extend(files);
                }
                _ => runs.runs.insert(0, Run { id: tree.directory.new_number(), moved: Vec::new(), files }),
            }
            runs.live = live.or(runs.live.take());
        })?;
        tree.note(|progress| {
            (progress.has_news, progress.is_compacting, progress.credit) =
                (true, true, progress.credit.min(0) + credit);
        });
        Ok(())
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
        let runs = self.newest();
        let data = runs.live.as_ref().map_or(u64::MAX, |live| live.weight);
        (data / FILES_PER_DATA).clamp(*self.file_bytes.start(), *self.file_bytes.end())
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

    /// Waits until the background compaction of the LSM tree has taken `count` more steps, or
    /// cannot continue.
    fn await_steps(&self, count: u64) {
        let mut progress = self.progress();
        let until = progress.steps.saturating_add(count);
        progress.awaited = until;
        self.changed.notify_all();
        let waits =
            |progress: &mut Progress| progress.steps < until && progress.is_compacting && self.failure.get().is_none();
        drop(self.changed.wait_while(progress, waits));
    }

    /// Runs the compaction of the LSM tree: merges sorted runs of files until the tree is closed or
    /// fails. The merges that are under way take turns.
    fn compact(&self) {
        let mut merges = VecDeque::new();
        while !self.is_closing() {
            self.await_credit();
            self.progress().has_news = false;
            let pause = match self.take_step(&mut merges) {
                Ok(true) => {
                    self.note(|progress| (progress.steps, progress.is_compacting) = (progress.steps + 1, true));
                    continue;
                }
                Ok(false) => Duration::MAX,
                Err(StorageError::Full(_)) => PAUSE,
                Err(error) => return self.note(|_| _ = self.failure.set(error)),
            };
            self.note(|progress| progress.is_compacting = progress.has_news);
            let is_idle = |progress: &mut Progress| !progress.has_news && !self.is_closing();
            drop(self.changed.wait_timeout_while(self.progress(), pause, is_idle));
        }
    }

    /// Throttles the compaction: while reads are waiting for the disk, blocks until its write
    /// budget permits the next step. It does not block while a commit waits for the compaction.
    fn await_credit(&self) {
        let mut progress = self.progress();
        while progress.credit < 0
            && progress.steps >= progress.awaited
            && self.directory.activity().was_cold_within(PAUSE)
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

    /// Begins a merge if one is due, and runs one step of the next merge in `merges`. Returns
    /// `false` if there is no merge to run.
    fn take_step(&self, merges: &mut VecDeque<Merge>) -> Result<bool, StorageError> {
        let runs = self.newest();
        if let Some(window) = compaction::choose(&runs, &Vec::from_iter(merges.iter().flat_map(Merge::runs))) {
            // A merge that runs out of room keeps both its inputs and its result.
            if compaction::room_for(&runs, window.clone()) <= self.directory.room_for_merges() {
                merges.push_front(Merge::new(&runs, window, self.directory.new_number())?);
            } else if merges.is_empty() {
                return Err(self.directory.no_room());
            }
        }
        drop(runs);
        let Some(mut merge) = merges.pop_front() else { return Ok(false) };
        if !merge.step(self)? {
            merges.push_back(merge);
        }
        Ok(true)
    }
}

/// The sorted run that a commit is writing, with its files so far.
struct NewRun<'a> {
    tree: &'a Tree,
    files: Vec<Arc<SortedFile>>,
    writer: Option<FileWriter>,
    live: Option<Live>,
}

impl Batch for NewRun<'_> {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        let file_bytes = self.tree.file_bytes();
        for (key, value) in changes {
            let mut writer = self.writer.take().map_or_else(|| FileWriter::create(&self.tree.directory), Ok)?;
            writer.push((prefixed(table, &key), value.map(|value| value[..].into())))?;
            if writer.weight() < file_bytes {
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
