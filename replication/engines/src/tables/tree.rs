//! The state that the threads of one LSM tree share: [`Tree`].

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::storage::StorageError;
use hovercraft_core::table::{Batch, TableId, TableSize};

use super::directory::{Directory, Purpose};
use super::file::{ENTRY_OVERHEAD, FileWriter, SortedFile};
use super::runs::{Live, PREFIX_LEN, Run, Runs, prefixed};

/// Ratio of the size of all live data to the target size of one file of the LSM tree. A merge needs
/// free disk space of one file for each of its sorted runs.
const FILES_PER_DATA: u64 = 256;
/// Ratio of the disk's floor to the largest file, so that two runs can always be merged in half of
/// it.
const LARGE_FILES_PER_FLOOR: u64 = 8;
/// The same for the files of a small tree, so that a small disk usually merges all runs in one
/// pass.
const SMALL_FILES_PER_FLOOR: u64 = 32;

/// Pause of the compaction when it has no work, no disk space or no write budget (credit). Work can
/// arise without a commit, because other processes take space too.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes that LSM compaction may write for each byte committed to the tables. This write budget
/// applies while reads are waiting for the disk. It also gains `CREDIT_PER_PAUSE` bytes each time
/// the compaction pauses. Without the budget, a large merge would occupy the disk for minutes.
const CREDIT_PER_BYTE: i64 = 4;
const CREDIT_PER_PAUSE: i64 = 1 << 20;

/// The state that commits, reads and the compaction share.
pub(super) struct Tree {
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

impl Tree {
    /// Creates the state of a tree that has these `runs`. `file_bytes` bounds the size of its
    /// files.
    pub(super) fn new(
        directory: Arc<Directory>,
        runs: Runs,
        file_bytes: RangeInclusive<u64>,
        is_read_only: bool,
    ) -> Self {
        Self {
            newest: RwLock::new(Arc::new(runs)),
            directory,
            file_bytes,
            updating: Mutex::default(),
            replaced: Mutex::default(),
            progress: Mutex::new(Progress {
                is_compacting: !is_read_only,
                ..Progress::default()
            }),
            changed: Condvar::new(),
            failure: OnceLock::new(),
            is_closing: AtomicBool::new(false),
        }
    }

    pub(super) fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    pub(super) fn newest(&self) -> Arc<Runs> {
        Arc::clone(&self.newest.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Returns the total size of entries, in bytes, at which a new file is full.
    pub(super) fn file_bytes(&self) -> u64 {
        let floor = self.directory.space().floor();
        let smallest = (floor / SMALL_FILES_PER_FLOOR).min(*self.file_bytes.start());
        let largest = (floor / LARGE_FILES_PER_FLOOR).min(*self.file_bytes.end());
        (self.newest().live_weight() / FILES_PER_DATA).clamp(smallest, largest)
    }

    /// Returns the size of the last commit in bytes.
    pub(super) fn commit_bytes(&self) -> u64 {
        self.progress().commit_bytes
    }

    /// Writes the changes of a commit, and gives the compaction the write budget for them.
    pub(super) fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.check()?;

        self.note(|progress| {
            progress.is_committing = true;
            // Under constant load the compaction is never idle, and new data must not pass as
            // working space.
            self.directory.reset_working_space();
        });
        let written = self.add_run(write);
        self.note(|progress| {
            progress.is_committing = false;
            progress.request_compaction();
            if let Ok(bytes) = written {
                progress.commit_bytes = bytes;
                progress.credit = progress.credit.min(0) + CREDIT_PER_BYTE * bytes as i64;
            }
        });
        written.map(drop)
    }

    /// Writes the changes of a commit as a new run, and returns its size in bytes.
    fn add_run(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<u64, StorageError> {
        let mut batch = NewRun {
            tree: self,
            file_bytes: self.file_bytes(),
            files: Vec::new(),
            writer: None,
            live: None,
        };
        write(&mut batch)?;
        let NewRun {
            mut files,
            writer,
            live,
            ..
        } = batch;
        files.extend(writer.map(FileWriter::finish).transpose()?);
        let bytes = files.iter().map(|file| file.info().len).sum();

        self.update(|runs| {
            match (&mut runs.runs[..], files.first()) {
                (_, None) => {}
                // A snapshot arrives in the order of its keys, and so needs no merge.
                ([only], Some(first))
                    if runs.live.is_none()
                        && only
                            .files
                            .iter()
                            .all(|file| file.info().keys.1 < first.info().keys.0) =>
                {
                    only.files.extend(files);
                }
                _ => runs
                    .runs
                    .insert(0, Run::new(self.directory.new_number(), files)),
            }
            runs.live = live.or(runs.live.take());
        })?;
        Ok(bytes)
    }

    pub(super) fn take_replaced(&self) -> Vec<Weak<Runs>> {
        std::mem::take(&mut self.replaced.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Applies `change` to the sorted runs, and returns once the new manifest is durable.
    pub(super) fn update(&self, change: impl FnOnce(&mut Runs)) -> Result<(), StorageError> {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        let before = self.newest();
        let mut after = Runs::clone(&self.newest());
        change(&mut after);
        let written = self.directory.put_manifest(&after.manifest());
        if let Err(StorageError::Full(_)) = written {
            return written;
        }
        // After a failure either manifest may count, so the files of both stay.
        after.files().for_each(|file| file.set_obsolete(false));
        written.inspect_err(|error| _ = self.failure.set(error.clone()))?;
        let named = BTreeSet::from_iter(after.files().map(|file| file.info().number));
        before
            .files()
            .filter(|file| !named.contains(&file.info().number))
            .for_each(|file| file.set_obsolete(true));
        *self.newest.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(after);
        self.replaced
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Arc::downgrade(&before));
        Ok(())
    }

    /// Calls `check` with the bytes that the manifest on the disk should have. No thread can
    /// replace the manifest during the call.
    pub(super) fn with_manifest(
        &self,
        check: fn(&Self, &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        self.check()
            .and_then(|()| check(self, &self.newest().manifest()))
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
    pub(super) fn await_compaction(&self, is_enough: impl Fn(u64) -> bool) {
        let mut progress = self.progress();
        // A pin or a lack of space that has paused the compaction may be gone by now.
        progress.request_compaction();
        let first = progress.steps;
        progress.is_awaited = true;
        self.changed.notify_all();
        while progress.is_compacting
            && self.failure.get().is_none()
            && !is_enough(progress.steps - first)
        {
            progress = self
                .changed
                .wait(progress)
                .unwrap_or_else(PoisonError::into_inner);
        }
        progress.is_awaited = false;
    }

    /// Notes that the compaction is looking for work.
    pub(super) fn begin_step(&self) {
        self.note(|progress| {
            progress.has_news = false;
            progress.is_compacting = true;
        });
    }

    /// Notes that the compaction has completed a step.
    pub(super) fn count_step(&self) {
        self.note(|progress| progress.steps += 1);
    }

    /// Notes that the compaction cannot run a step, and waits until it should try again. It keeps
    /// its working space while it `is_paused`.
    pub(super) fn rest(&self, is_paused: bool) {
        self.note(|progress| {
            progress.is_compacting = progress.has_news;
            if !progress.has_news && !progress.is_committing && !is_paused {
                self.directory.reset_working_space();
            }
        });
        let is_idle = |progress: &mut Progress| !progress.has_news && !self.is_closing();
        drop(
            self.changed
                .wait_timeout_while(self.progress(), PAUSE, is_idle),
        );
    }

    /// Records that the compaction has failed, so that nothing is written any more.
    pub(super) fn fail(&self, error: StorageError) {
        self.note(|_| _ = self.failure.set(error));
    }

    /// Tells the compaction to end.
    pub(super) fn close(&self) {
        self.note(|_| self.is_closing.store(true, Ordering::Relaxed));
    }

    /// Throttles the compaction: while reads are waiting for the disk, blocks until its write
    /// budget permits the next step. It does not block while a commit or the disk needs the merge.
    pub(super) fn await_credit(&self, crowds_disk: impl Fn() -> bool) {
        let mut progress = self.progress();
        while progress.credit < 0
            && !progress.is_awaited
            && self.directory.activity().was_cold_within(PAUSE)
            && !crowds_disk()
            && !self.is_closing()
        {
            progress = self
                .changed
                .wait_timeout(progress, PAUSE)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
            progress.credit += CREDIT_PER_PAUSE;
        }
    }

    /// Deducts a written file of `len` bytes from the compaction's write budget.
    pub(super) fn charge(&self, len: u64) {
        let mut progress = self.progress();
        // The steps of an idle time leave no debt.
        progress.credit = progress.credit.max(0) - len as i64;
    }

    /// Returns the number of steps of the compaction so far.
    #[cfg(test)]
    pub(super) fn steps(&self) -> u64 {
        self.progress().steps
    }

    /// Waits for at most `timeout` while `is_pending`, without asking the compaction for work.
    #[cfg(test)]
    pub(super) fn observe(&self, timeout: Duration, is_pending: impl Fn() -> bool) {
        drop(
            self.changed
                .wait_timeout_while(self.progress(), timeout, |_| is_pending()),
        );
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
    /// Tells a checkpoint from an import, as
    /// [`Engine::commit`](hovercraft_core::table::Engine::commit) describes.
    fn purpose(&self) -> Purpose {
        let runs = self.tree.newest();
        let is_first_checkpoint = self.live.is_some() && runs.runs.is_empty();
        if runs.live.is_some() || is_first_checkpoint {
            Purpose::Working
        } else {
            Purpose::Import
        }
    }
}

impl Batch for NewRun<'_> {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        for (key, value) in changes {
            let mut writer = self.writer.take().map_or_else(
                || FileWriter::create(&self.tree.directory, self.purpose()),
                Ok,
            )?;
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
        let weight = tables
            .iter()
            .map(|table| table.bytes + table.len * (PREFIX_LEN as u64 + ENTRY_OVERHEAD))
            .sum();
        let tables = BTreeSet::from_iter(tables.iter().map(|table| table.id))
            .into_iter()
            .collect();
        self.live = Some(Live { tables, weight });
    }
}
