//! The directory of one LSM tree, with the lock and the caches that its files share.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use hovercraft_core::file_system::PAGE;
use hovercraft_core::storage::{DiskSpace, StorageError, io_error, io_error_at};
use hovercraft_runtime::storage::{Activity, files};
use lsm_tree::{Cache, DescriptorTable};

/// File name of the LSM tree's manifest, which lists its sorted files. While a new manifest is
/// being written, it has the temporary name `NEXT_MANIFEST`.
pub(super) const MANIFEST: &str = "manifest";
const NEXT_MANIFEST: &str = "manifest.part";
/// End of the name of a sorted file. Its number precedes it.
const SUFFIX: &str = ".sst";

/// Maximum number of files that stay open for reads. Many systems permit a process only 1024.
const OPEN_FILES_MAX: usize = 400;

/// Number of attempts to lock the directory, and the pause between them. A worker thread of a node
/// that has just stopped may still hold the lock.
const LOCK_ATTEMPTS_MAX: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Bytes that the tables leave to the WAL, which must write in order to free space. It is less than
/// the ballast, so that a start on a full disk can merge.
const WAL_MARGIN_MAX: u64 = 1 << 20;

/// Why a file is written, which decides whether it may use the [floor](DiskSpace::floor).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A checkpoint or a merge. The floor is their working space.
    Working,
    /// The import of a snapshot, which must stay above the floor.
    Import,
}

/// A locked directory with a manifest and sorted files.
pub(super) struct Directory {
    path: PathBuf,
    /// Open handle to the directory, on which the `flock` lock is held.
    handle: File,
    activity: Arc<Activity>,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    last_number: AtomicU64,
    /// Bytes by which the current checkpoint and merge have grown the directory.
    working_space: Mutex<u64>,
}

impl Directory {
    /// Opens and locks a directory, and creates it unless `is_read_only`. A trial run of a program
    /// opens it read-only, and still takes a lock, because it must not read the files of a running
    /// node.
    pub(super) fn open(
        path: &Path,
        activity: &Arc<Activity>,
        is_read_only: bool,
    ) -> Result<Self, StorageError> {
        if path.is_file() {
            return Err(StorageError::Damaged(format!(
                "{} is no directory",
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
            cache: Arc::new(Cache::with_capacity_bytes(activity.cache_bytes())),
            descriptors: Arc::new(DescriptorTable::new(OPEN_FILES_MAX)),
            last_number: AtomicU64::new(0),
            working_space: Mutex::new(0),
        };
        directory.lock(is_read_only)?;
        directory.last_number.store(
            directory.numbers()?.into_iter().max().unwrap_or(0),
            Ordering::Relaxed,
        );
        Ok(directory)
    }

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
            thread::park_timeout(LOCK_PAUSE);
        }
        Err(StorageError::InUse(self.path.clone()))
    }

    pub(super) fn activity(&self) -> &Activity {
        &self.activity
    }

    /// The caches of blocks and of open files.
    pub(super) fn caches(&self) -> (Arc<Cache>, Arc<DescriptorTable>) {
        (Arc::clone(&self.cache), Arc::clone(&self.descriptors))
    }

    pub(super) fn manifest_path(&self) -> PathBuf {
        self.path.join(MANIFEST)
    }

    pub(super) fn file_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number:010}{SUFFIX}"))
    }

    /// Returns the numbers of all sorted files. Files with other names are left alone.
    pub(super) fn numbers(&self) -> Result<Vec<u64>, StorageError> {
        let names = files()
            .list(&self.path)
            .map_err(|error| io_error_at(&self.path, error))?;
        let own_number = |name: &String| {
            let number: u64 = name.strip_suffix(SUFFIX)?.parse().ok()?;
            // No tree writes that many files, and the next number must not overflow.
            (self.file_path(number).ends_with(name) && number <= u64::MAX / 2).then_some(number)
        };
        Ok(names.iter().filter_map(own_number).collect())
    }

    pub(super) fn new_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Measures the disk. One that reports no size counts as unlimited.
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

    /// Returns how many more bytes may be written for `purpose`.
    pub(super) fn usable(&self, purpose: Purpose) -> u64 {
        let space = self.space();
        let kept = match purpose {
            Purpose::Working => WAL_MARGIN_MAX.min(space.floor() / 16),
            Purpose::Import => space.floor(),
        };
        space.available.saturating_sub(kept)
    }

    /// Fails with [`StorageError::Full`] unless `bytes` more may be written for `purpose`.
    pub(super) fn check_space(&self, bytes: u64, purpose: Purpose) -> Result<(), StorageError> {
        if self.usable(purpose) < bytes {
            self.activity.count_full_disk();
            return Err(StorageError::Full(
                format!(
                    "there is no space for the tables in {}",
                    self.path.display()
                )
                .into(),
            ));
        }
        Ok(())
    }

    /// Counts `bytes` as working space, before they are written.
    pub(super) fn claim(&self, bytes: u64) {
        self.change_working_space(|used| used + bytes);
    }

    /// Accounts for `bytes` after they were deleted, or turned out not to be needed.
    pub(super) fn release(&self, bytes: u64) {
        self.change_working_space(|used| used.saturating_sub(bytes));
    }

    /// Counts everything that was written so far as ordinary data, instead of working space.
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

    /// Runs `write`, which writes a file, and converts its `lsm-tree` error into a `StorageError`.
    pub(super) fn writing<T>(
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

    /// Replaces the manifest atomically, and syncs it.
    ///
    /// # Errors
    /// After [`StorageError::Full`] nothing has changed. After another error, the disk may have
    /// either the old or the new manifest.
    pub(super) fn put_manifest(&self, bytes: &[u8]) -> Result<(), StorageError> {
        // The old manifest stays until the new one is complete.
        let len = (bytes.len() as u64).next_multiple_of(PAGE);
        self.claim(len);
        let replaced = self.replace_manifest(bytes);
        self.release(len);
        replaced
    }

    fn replace_manifest(&self, bytes: &[u8]) -> Result<(), StorageError> {
        let next = self.path.join(NEXT_MANIFEST);
        let mut file = self.writing(|| Ok(File::create(&next)?))?;
        self.writing(|| Ok(file.write_all(bytes)?))?;
        self.writing(|| Ok(file.sync_all()?))?;
        self.writing(|| Ok(fs::rename(&next, self.manifest_path())?))?;
        self.activity.count_written(bytes.len() as u64);
        self.sync()
            .map_err(|error| StorageError::Io(error.detail().into()))
    }

    /// Syncs the directory, so that its file names survive a crash.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.writing(|| Ok(()))
            .and_then(|()| files().sync_directory(&self.path))
    }
}

/// Runs `read`, which reads a file with `lsm-tree`, and converts its errors and panics into a
/// `StorageError`. The library panics on some contents that it cannot parse.
pub(super) fn guarded<T>(read: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, StorageError> {
    let damaged = |what: &str| StorageError::Damaged(what.to_owned());
    catch_unwind(AssertUnwindSafe(read))
        .map_err(|_| damaged("it cannot be parsed"))?
        .map_err(|error| match error {
            // These say nothing about the file, so it must not be set aside.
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
