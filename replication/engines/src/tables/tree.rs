//! State shared by commits, reads and compaction.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::table::{Batch, TableId, TableSize};
use hovercraft_core::storage::StorageError;

use super::directory::{Directory, Purpose};
use super::file::{ENTRY_OVERHEAD, Entry, FileWriter, SortedFile};
use super::row_cache::RowCacheBuilder;
use super::run::Run;
use super::runs::{Live, PREFIX_LEN, Runs, prefixed};

/// Target number of files for the live data. They are kept small because a merge needs free space
/// for one file per run.
const TARGET_FILE_COUNT: u64 = 256;
/// Caps the file size, so that two runs can always be merged within half the disk's floor.
const LARGE_FILES_PER_FLOOR: u64 = 8;
/// Caps the minimum file size, so that a small disk usually merges all runs in one pass.
const SMALL_FILES_PER_FLOOR: u64 = 32;

/// The compactor has to poll while idle or blocked, because other processes use disk space too.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes that compaction may write per committed byte while reads are waiting on the disk.
/// Otherwise a large merge would hog it for minutes.
const CREDIT_PER_BYTE: i64 = 4;
/// Bytes that it may write in any case, after each pause of [`POLL_INTERVAL`]. With its reads,
/// that's less than a quarter of a cloud disk's bandwidth.
const CREDIT_PER_POLL: i64 = 16 << 20;

pub(super) struct Tree {
    directory: Arc<Directory>,
    file_bytes: RangeInclusive<u64>,
    newest: RwLock<Arc<Runs>>,
    update_lock: Mutex<()>,
    replaced: Mutex<Vec<Weak<Runs>>>,
    progress: Mutex<CompactionState>,
    progress_changed: Condvar,
    failure: OnceLock<StorageError>,
    is_closing: AtomicBool,
}

#[derive(Default)]
struct CompactionState {
    steps: u64,
    /// Compaction may have work, and the space for it.
    is_compacting: bool,
    /// Compaction was requested since it last looked for work.
    is_requested: bool,
    /// Write budget in bytes; see [`CREDIT_PER_BYTE`]. A step may overdraw it.
    credit: i64,
    has_waiter: bool,
    is_committing: bool,
    /// Size of the last commit, as an estimate for the next.
    commit_bytes: u64,
}

impl CompactionState {
    fn request_compaction(&mut self) {
        self.is_requested = true;
        self.is_compacting = true;
    }
}

impl Tree {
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
            update_lock: Mutex::default(),
            replaced: Mutex::default(),
            progress: Mutex::new(CompactionState {
                is_compacting: !is_read_only,
                ..CompactionState::default()
            }),
            progress_changed: Condvar::new(),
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

    pub(super) fn file_bytes(&self) -> u64 {
        let floor = self.directory.space().floor();
        let smallest = (floor / SMALL_FILES_PER_FLOOR).min(*self.file_bytes.start());
        let largest = (floor / LARGE_FILES_PER_FLOOR).min(*self.file_bytes.end());
        (self.newest().live_weight() / TARGET_FILE_COUNT).clamp(smallest, largest)
    }

    pub(super) fn last_commit_bytes(&self) -> u64 {
        self.progress().commit_bytes
    }

    pub(super) fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.check_not_failed()?;

        self.update_progress(|progress| {
            progress.is_committing = true;
            // Compaction never idles under constant load, so reset here too. Otherwise, new data
            // would count as working space indefinitely.
            self.directory.reset_working_space();
        });

        let result = self.add_run(write);

        self.update_progress(|progress| {
            progress.is_committing = false;
            progress.request_compaction();
            if let Ok(bytes) = result {
                progress.commit_bytes = bytes;
                progress.credit = progress.credit.min(0) + CREDIT_PER_BYTE * bytes as i64;
            }
        });
        result.map(drop)
    }

    /// Returns the size of the new run in bytes.
    fn add_run(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<u64, StorageError> {
        let newest = self.newest();
        let continues_import = newest.live.is_none() && !newest.runs.is_empty();
        let is_cached = !continues_import && newest.may_cache_rows();
        let cache_bytes = if is_cached {
            self.directory.activity().row_cache_bytes()
        } else {
            0
        };
        drop(newest);
        let mut batch = NewRun {
            tree: self,
            rows: RowCacheBuilder::new(cache_bytes),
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
            rows,
            ..
        } = batch;
        let rows = Arc::new(rows.finish(&self.newest().rows));
        files.extend(writer.map(FileWriter::finish).transpose()?);
        let bytes = files.iter().map(|file| file.info().len).sum();

        self.update(|runs| {
            if let Some(first) = files.first() {
                let precedes_batch =
                    |file: &Arc<SortedFile>| file.info().last_key < first.info().first_key;
                // A snapshot is imported in key order, so its batches can extend a single run.
                if let [only_run] = &mut runs.runs[..]
                    && runs.live.is_none()
                    && only_run.files.iter().all(precedes_batch)
                {
                    only_run.files.extend(files);
                } else {
                    let run = Run::new(self.directory.allocate_number(), files);
                    runs.runs.insert(0, run);
                }
            }
            runs.rows = rows;
            runs.live = live.or(runs.live.take());
        })?;
        Ok(bytes)
    }

    pub(super) fn take_replaced(&self) -> Vec<Weak<Runs>> {
        std::mem::take(&mut self.replaced.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn check_not_failed(&self) -> Result<(), StorageError> {
        match self.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Publishes a new version with `change` applied, once its manifest is durable.
    pub(super) fn update(&self, change: impl FnOnce(&mut Runs)) -> Result<(), StorageError> {
        let _updating = self
            .update_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.check_not_failed()?;

        let before = self.newest();
        let mut after = before.successor();
        change(&mut after);

        let result = self.directory.put_manifest(&after.encode_manifest());
        if let Err(StorageError::Full(_)) = result {
            return result;
        }

        // After a failure either manifest may be on disk, so keep the files of both.
        for file in after.files() {
            file.set_obsolete(false);
        }
        if let Err(error) = result {
            _ = self.failure.set(error.clone());
            return Err(error);
        }

        let listed = BTreeSet::from_iter(after.files().map(|file| file.info().number));
        for file in before.files() {
            if !listed.contains(&file.info().number) {
                file.set_obsolete(true);
            }
        }

        *self.newest.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(after);
        self.replaced
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Arc::downgrade(&before));
        Ok(())
    }

    pub(super) fn with_manifest(
        &self,
        check: fn(&Self, &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let _updating = self
            .update_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.check_not_failed()?;
        check(self, &self.newest().encode_manifest())
    }

    fn progress(&self) -> MutexGuard<'_, CompactionState> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_progress(&self, change: impl FnOnce(&mut CompactionState)) {
        change(&mut self.progress());
        self.progress_changed.notify_all();
    }

    /// Waits until compaction stalls, or `is_enough` accepts the number of steps since this call.
    pub(super) fn await_compaction(&self, is_enough: impl Fn(u64) -> bool) {
        let mut progress = self.progress();
        // The pin or space shortage that paused compaction may be gone by now.
        progress.request_compaction();
        let initial_steps = progress.steps;
        progress.has_waiter = true;
        self.progress_changed.notify_all();

        while progress.is_compacting
            && self.failure.get().is_none()
            && !is_enough(progress.steps - initial_steps)
        {
            progress = self
                .progress_changed
                .wait(progress)
                .unwrap_or_else(PoisonError::into_inner);
        }
        progress.has_waiter = false;
    }

    pub(super) fn begin_step(&self) {
        self.update_progress(|progress| {
            progress.is_requested = false;
            progress.is_compacting = true;
        });
    }

    pub(super) fn count_step(&self) {
        self.update_progress(|progress| progress.steps += 1);
    }

    /// Idles until there may be work again. A paused compactor keeps its working space.
    pub(super) fn wait_for_work(&self, is_paused: bool) {
        self.update_progress(|progress| {
            progress.is_compacting = progress.is_requested;
            if !progress.is_requested && !progress.is_committing && !is_paused {
                self.directory.reset_working_space();
            }
        });

        let is_idle = |progress: &mut CompactionState| !progress.is_requested && !self.is_closing();
        let wait =
            self.progress_changed
                .wait_timeout_while(self.progress(), POLL_INTERVAL, is_idle);
        drop(wait);
    }

    pub(super) fn fail(&self, error: StorageError) {
        self.update_progress(|_| _ = self.failure.set(error));
    }

    pub(super) fn close(&self) {
        self.update_progress(|_| self.is_closing.store(true, Ordering::Relaxed));
    }

    /// Throttles compaction while reads are waiting on the disk, unless the merge is urgent.
    pub(super) fn await_credit(&self, is_urgent: impl Fn() -> bool) {
        let mut progress = self.progress();
        while progress.credit < 0
            && !progress.has_waiter
            && self.directory.activity().has_recent_miss()
            && !is_urgent()
            && !self.is_closing()
        {
            let wait;
            (progress, wait) = self
                .progress_changed
                .wait_timeout(progress, POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner);
            // A commit that wakes us early brings its own credit.
            if wait.timed_out() {
                progress.credit += CREDIT_PER_POLL;
            }
        }
    }

    pub(super) fn charge_credit(&self, len: u64) {
        let mut progress = self.progress();
        // Debt from unthrottled steps doesn't accumulate.
        progress.credit = progress.credit.max(0) - len as i64;
    }

    #[cfg(test)]
    pub(super) fn steps(&self) -> u64 {
        self.progress().steps
    }

    /// Waits while `is_pending`, without requesting compaction.
    #[cfg(test)]
    pub(super) fn observe(&self, timeout: Duration, is_pending: impl Fn() -> bool) {
        drop(
            self.progress_changed
                .wait_timeout_while(self.progress(), timeout, |_| is_pending()),
        );
    }
}

struct NewRun<'a> {
    tree: &'a Tree,
    file_bytes: u64,
    files: Vec<Arc<SortedFile>>,
    writer: Option<FileWriter>,
    rows: RowCacheBuilder,
    live: Option<Live>,
}

impl NewRun<'_> {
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
            let key = prefixed(table, &key);
            self.rows.push(&key, value.as_deref());
            let mut writer = match self.writer.take() {
                Some(writer) => writer,
                None => FileWriter::create(&self.tree.directory, self.purpose())?,
            };
            writer.push(Entry {
                key,
                value: value.map(|value| value[..].into()),
            })?;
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
