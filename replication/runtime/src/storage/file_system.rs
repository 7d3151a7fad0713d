//! [`FileSystem`] implemented with system calls.

use std::cell::Cell;
use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use hovercraft_config::trusted::{self, Untrusted};
use hovercraft_core::file_system::{Access, Background, Database, File, FileSystem, Files, Kind};
use hovercraft_core::storage::{DiskSpace, StorageError, io_error, io_error_in};
use hovercraft_platform::file::{disk_space, drop_cache, read_from_disk, sync_directory};
use hovercraft_platform::lock::DirectoryLock;

use super::engines;

/// Returns the file system of this machine.
pub fn files() -> Files {
    Arc::new(OsFileSystem)
}

#[derive(Debug)]
struct OsFileSystem;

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
            bypasses_cache: Cell::new(false),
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

    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        sync_directory(path).map_err(io_error)
    }

    fn check_trusted(&self, path: &Path) -> Result<(), StorageError> {
        trusted::check_tree(path).map_err(path_error)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        lock_with(path, DirectoryLock::exclusive)
    }

    fn lock_for_reading(&self, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        lock_with(path, DirectoryLock::shared)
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

fn lock_with(
    path: &Path,
    lock: fn(fs::File) -> io::Result<DirectoryLock>,
) -> Result<Box<dyn Debug + Send>, StorageError> {
    match fs::File::open(path).and_then(lock) {
        Ok(lock) => Ok(Box::new(lock)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(StorageError::InUse(path.to_owned()))
        }
        Err(error) => Err(io_error_in(
            format_args!("cannot lock {}", path.display()),
            error,
        )),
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
    bypasses_cache: Cell<bool>,
}

impl File for OsFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.bypasses_cache.get() {
            read_from_disk(&self.file, buffer, offset)
        } else {
            self.file.read_exact_at(buffer, offset)
        }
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

    fn bypass_cache(&self, _: Range<u64>) {
        self.bypasses_cache.set(true);
    }

    fn evict(&self) -> io::Result<()> {
        drop_cache(&self.file, 0..self.size()?);
        Ok(())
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
