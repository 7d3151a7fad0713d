//! [`FileSystem`] implemented with system calls.

use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use hovercraft_config::trusted::{self, Untrusted};
use hovercraft_core::file_system::{
    Access, Background, Database, File, FileSystem, Files, Kind, PAGE,
};
use hovercraft_core::storage::{DiskSpace, StorageError, io_error};
use hovercraft_platform::file::{disk_space, drop_cache};

use super::engines;

/// Returns the file system of this machine.
pub fn files() -> Files {
    Arc::new(OsFileSystem)
}

#[derive(Debug)]
struct OsFileSystem;

/// Unlocks explicitly on drop. Closing isn't enough, because a child process shares the lock until
/// its `exec`.
#[derive(Debug)]
struct DirectoryLock(fs::File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        _ = self.0.unlock();
    }
}

impl FileSystem for OsFileSystem {
    fn kind(&self, path: &Path) -> Option<Kind> {
        let metadata = fs::metadata(path).ok()?;
        Some(if metadata.is_dir() {
            Kind::Directory
        } else {
            Kind::File
        })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        match access {
            Access::Read => options.read(true),
            Access::Write => options.read(true).write(true).create(true).truncate(false),
            Access::Replace => options
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600),
        };
        Ok(Box::new(OsFile {
            file: options.open(path)?,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    }

    fn space(&self, path: &Path) -> Option<DiskSpace> {
        let (available, size) = disk_space(path).ok()?;
        // Some user-space file systems report no size.
        if size == 0 {
            return None;
        }
        Some(DiskSpace { available, size })
    }

    fn create_directory(&self, path: &Path) -> Result<(), StorageError> {
        trusted::create_directory(path).map_err(path_error)
    }

    /// Ignores `EINVAL`, because some network and user-space file systems can't sync directories.
    /// They make name changes durable on their own or not at all.
    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        match fs::File::open(path).and_then(|directory| directory.sync_all()) {
            Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(io_error(error)),
            _ => Ok(()),
        }
    }

    fn check_trusted(&self, path: &Path) -> Result<(), StorageError> {
        trusted::check_tree(path).map_err(path_error)
    }

    /// Takes a non-blocking `flock` on the directory itself, so no lock file can be left behind.
    fn lock(&self, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        let directory = fs::File::open(path).map_err(io_error)?;
        // SAFETY: the descriptor is open.
        if unsafe { libc::flock(directory.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } == 0 {
            Ok(Box::new(DirectoryLock(directory)))
        } else {
            Err(StorageError::InUse(path.to_owned()))
        }
    }

    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        engines()?.open_database(directory)
    }

    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        engines()?.copy_database(directory)
    }

    fn kernel_boot_id(&self) -> Option<String> {
        hovercraft_platform::machine::kernel_boot_id().map(str::to_owned)
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>> {
        let thread = thread::Builder::new().name("wal".to_owned()).spawn(job)?;
        Ok(Box::new(Thread(thread)))
    }
}

fn path_error(error: io::Error) -> StorageError {
    error
        .downcast::<Untrusted>()
        .map_or_else(io_error, |untrusted| {
            StorageError::Untrusted(untrusted.to_string())
        })
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
}

impl File for OsFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn bypass_cache(&self, offsets: Range<u64>) {
        let start = offsets.start - offsets.start % PAGE;
        let end = offsets.end - offsets.end % PAGE;
        drop_cache(&self.file, start..end);
    }
}

#[derive(Debug)]
struct Thread(JoinHandle<()>);

impl Background for Thread {
    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    fn wait(self: Box<Self>) {
        // A panic leaves the job without a result, which the store reports.
        _ = self.0.join();
    }
}
