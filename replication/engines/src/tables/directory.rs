//! An LSM tree's directory, with its lock and shared caches.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use hovercraft_core::file_system::PAGE;
use hovercraft_core::storage::{DiskSpace, StorageError, io_error, io_error_at};
use hovercraft_platform::file::counts_blocks_read;
use hovercraft_runtime::storage::{Activity, files};
use lsm_tree::{Cache, DescriptorTable};

use super::readers::Readers;

pub(super) const MANIFEST: &str = "manifest";
const NEXT_MANIFEST: &str = "manifest.part";
const SUFFIX: &str = ".sst";

/// Many systems limit a process to 1,024 descriptors.
const OPEN_FILES_MAX: usize = 400;

/// We retry because a worker of a node that just stopped may still hold the lock.
const LOCK_ATTEMPTS_MAX: u32 = 500;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes left for the WAL, which must write in order to free space. Smaller than the ballast, so
/// that a node starting on a full disk can still merge.
const WAL_MARGIN_MAX: u64 = 1 << 20;

/// Only `Working` writes (checkpoints and merges) may use the [floor](DiskSpace::floor).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Working,
    Import,
}

pub(super) struct Directory {
    path: PathBuf,
    handle: File,
    activity: Arc<Activity>,
    counts_blocks_read: AtomicBool,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    readers: Readers,
    warm_up: OnceLock<Thread>,
    last_number: AtomicU64,
    working_space: Mutex<u64>,
    is_released: AtomicBool,
}

impl Directory {
    /// Opens and locks the directory, even if read-only, so that a running node's files aren't
    /// read.
    pub(super) fn open(
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Result<Self, StorageError> {
        if path.is_file() {
            return Err(StorageError::Damaged(format!(
                "{} is not a directory",
                path.display()
            )));
        }
        if !is_read_only {
            files().create_directory(path)?;
        }

        let directory = Self {
            path: path.to_owned(),
            handle: File::open(path).map_err(|error| io_error_at(path, error))?,
            activity: Arc::clone(activity),
            counts_blocks_read: AtomicBool::new(false),
            cache: Arc::new(Cache::with_capacity_bytes(activity.block_cache_bytes())),
            descriptors: Arc::new(DescriptorTable::new(OPEN_FILES_MAX)),
            readers: Readers::default(),
            warm_up: OnceLock::new(),
            last_number: AtomicU64::new(0),
            working_space: Mutex::new(0),
            is_released: AtomicBool::new(false),
        };
        directory.lock(is_read_only)?;
        directory.examine_file_system();

        let last_number = directory
            .list_file_numbers()?
            .into_iter()
            .max()
            .unwrap_or(0);
        directory.last_number.store(last_number, Ordering::Relaxed);
        Ok(directory)
    }

    /// Other hosts are kept out by the lock of the node's directory. A lock file in here would keep
    /// NFS from removing replaced tables that a reader still has open.
    fn lock(&self, is_shared: bool) -> Result<(), StorageError> {
        let (mode, attempts) = if is_shared {
            (libc::LOCK_SH, 1)
        } else {
            (libc::LOCK_EX, LOCK_ATTEMPTS_MAX)
        };

        for _ in 0..attempts {
            // SAFETY: the call accesses no memory, and the descriptor is open.
            if unsafe { libc::flock(self.handle.as_raw_fd(), mode | libc::LOCK_NB) } == 0 {
                return Ok(());
            }
            let error = io::Error::last_os_error();
            if error.kind() != ErrorKind::WouldBlock {
                return Err(io_error(error));
            }
            thread::park_timeout(LOCK_RETRY_INTERVAL);
        }
        Err(StorageError::InUse(self.path.clone()))
    }

    /// Finds out how to recognize a read from the disk. The manifest may be missing, and reading it
    /// may fail for a passing reason, so only a success is final.
    fn examine_file_system(&self) {
        if !self.counts_blocks_read.load(Ordering::Relaxed)
            && File::open(self.manifest_path()).is_ok_and(|file| counts_blocks_read(&file))
        {
            self.counts_blocks_read.store(true, Ordering::Relaxed);
        }
    }

    /// Gives up the lock, after which a file's number may mean another tree's file.
    pub(super) fn release(&self) {
        self.is_released.store(true, Ordering::SeqCst);
        _ = self.handle.unlock();
    }

    pub(super) fn is_released(&self) -> bool {
        self.is_released.load(Ordering::SeqCst)
    }

    pub(super) fn activity(&self) -> &Activity {
        &self.activity
    }

    pub(super) fn cache(&self) -> Arc<Cache> {
        Arc::clone(&self.cache)
    }

    pub(super) fn descriptors(&self) -> &Arc<DescriptorTable> {
        &self.descriptors
    }

    /// Calls `read`, and returns its result and whether it waited for the disk.
    ///
    /// Tests slow the disk down here.
    pub(super) fn time_read<T>(&self, read: impl FnOnce() -> T) -> (T, bool) {
        let is_counted = self.counts_blocks_read.load(Ordering::Relaxed);
        let (result, has_waited) = self.activity.time_read(is_counted, || {
            #[cfg(test)]
            super::tests::cold::delay(&self.path);
            read()
        });
        if has_waited && let Some(warm_up) = self.warm_up.get() {
            warm_up.unpark();
        }
        (result, has_waited)
    }

    pub(super) fn wake_on_slow_reads(&self, warm_up: Thread) {
        _ = self.warm_up.set(warm_up);
    }

    /// Runs `read` on another thread, unless too many reads are queued.
    pub(super) fn read_in_background(&self, read: impl FnOnce() + Send + 'static) {
        self.activity.count_prefetch(self.readers.submit(read));
    }

    pub(super) fn stop_background_reads(&self) {
        self.readers.close();
    }

    pub(super) fn manifest_path(&self) -> PathBuf {
        self.path.join(MANIFEST)
    }

    pub(super) fn file_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number:010}{SUFFIX}"))
    }

    pub(super) fn list_file_numbers(&self) -> Result<Vec<u64>, StorageError> {
        let names = files()
            .list(&self.path)
            .map_err(|error| io_error_at(&self.path, error))?;
        let parse_number = |name: &String| {
            let number: u64 = name.strip_suffix(SUFFIX)?.parse().ok()?;
            // No tree gets near this limit, which keeps the next number from overflowing.
            if !self.file_path(number).ends_with(name) || number > u64::MAX / 2 {
                return None;
            }
            Some(number)
        };
        Ok(names.iter().filter_map(parse_number).collect())
    }

    pub(super) fn allocate_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Measures the disk space, treating a disk that reports no size as unlimited.
    pub(super) fn space(&self) -> DiskSpace {
        #[cfg(test)]
        if let Some(space) = super::tests::space::measure(&self.path) {
            return space;
        }
        files().space(&self.path).unwrap_or(DiskSpace {
            available: u64::MAX,
            size: u64::MAX,
        })
    }

    pub(super) fn usable_bytes(&self, purpose: Purpose) -> u64 {
        let space = self.space();
        let reserved = match purpose {
            Purpose::Working => WAL_MARGIN_MAX.min(space.floor() / 16),
            Purpose::Import => space.floor(),
        };
        space.available.saturating_sub(reserved)
    }

    pub(super) fn check_space(&self, bytes: u64, purpose: Purpose) -> Result<(), StorageError> {
        if self.usable_bytes(purpose) < bytes {
            self.activity.count_full_disk();
            let detail = format!(
                "there is no space for the tables in {}",
                self.path.display()
            );
            return Err(StorageError::Full(detail.into()));
        }
        Ok(())
    }

    pub(super) fn claim_working_space(&self, bytes: u64) {
        self.change_working_space(|used| used + bytes);
    }

    pub(super) fn release_working_space(&self, bytes: u64) {
        self.change_working_space(|used| used.saturating_sub(bytes));
    }

    pub(super) fn reset_working_space(&self) {
        self.change_working_space(|_| 0);
    }

    fn change_working_space(&self, change: impl FnOnce(u64) -> u64) {
        let mut used = self
            .working_space
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let before = *used;
        *used = change(before);
        self.activity.replace_working_space(before, *used);
    }

    /// Runs a write operation and converts its error.
    ///
    /// Tests inject faults here.
    pub(super) fn try_write<T>(
        &self,
        write: impl FnOnce() -> lsm_tree::Result<T>,
    ) -> Result<T, StorageError> {
        #[cfg(test)]
        super::tests::fault(&self.path).map_err(io_error)?;
        write().map_err(|error| match error {
            lsm_tree::Error::Io(error) => io_error_at(&self.path, error),
            other => StorageError::Io(other.to_string().into()),
        })
    }

    /// Atomically and durably replaces the manifest. After [`StorageError::Full`] the old one is
    /// intact; after other errors, either may be on disk.
    pub(super) fn put_manifest(&self, bytes: &[u8]) -> Result<(), StorageError> {
        let len = (bytes.len() as u64).next_multiple_of(PAGE);
        self.claim_working_space(len);
        let result = self.replace_manifest(bytes);
        self.release_working_space(len);
        self.examine_file_system();
        result
    }

    fn replace_manifest(&self, bytes: &[u8]) -> Result<(), StorageError> {
        let next = self.path.join(NEXT_MANIFEST);
        let mut file = self.try_write(|| Ok(File::create(&next)?))?;
        self.try_write(|| Ok(file.write_all(bytes)?))?;
        self.try_write(|| Ok(file.sync_all()?))?;
        self.try_write(|| Ok(fs::rename(&next, self.manifest_path())?))?;

        self.activity.count_written(bytes.len() as u64);
        self.sync()
            .map_err(|error| StorageError::Io(error.detail().into()))
    }

    pub(super) fn sync(&self) -> Result<(), StorageError> {
        // An empty write lets tests inject a fault.
        self.try_write(|| Ok(()))?;
        files().sync_directory(&self.path)
    }
}

/// Maps `lsm-tree` errors to [`StorageError`], including its panics on unparsable files.
pub(super) fn catch_read_errors<T>(
    read: impl FnOnce() -> lsm_tree::Result<T>,
) -> Result<T, StorageError> {
    let damaged = |what: &str| StorageError::Damaged(what.to_owned());
    catch_unwind(AssertUnwindSafe(read))
        .map_err(|_| damaged("it cannot be parsed"))?
        .map_err(|error| match error {
            // These don't indicate corruption, so the file must not be set aside.
            lsm_tree::Error::Io(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EACCES)
                ) =>
            {
                io_error(error)
            }
            lsm_tree::Error::Io(error) => damaged(&error.to_string()),
            lsm_tree::Error::ChecksumMismatch { .. } => {
                damaged("a block does not match its checksum")
            }
            other => damaged(&format!("it has an invalid format ({other:?})")),
        })
}
