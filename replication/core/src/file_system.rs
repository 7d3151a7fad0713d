//! What storage needs from the OS. The traits live here so that `hovercraft-storage` can be
//! unit-tested against `hovercraft-simulated-disk`.
//!
//! # Contract
//! Changes are visible immediately and survive a process crash, but survive power loss only once
//! synced:
//!
//! | Change | Durable after |
//! |---|---|
//! | file contents and length | [`File::sync_data`] |
//! | create, rename or remove | [`FileSystem::sync_directory`] on the parent |
//! | database values | [`Database::sync`], plus one initial sync of its directory |
//!
//! Power loss may keep any subset of unsynced changes, and tear writes at 512-byte boundaries.
//! Renames and [`Database::put`] are atomic.
//!
//! After a failed sync, the OS may discard dirty data yet still serve it to readers, and a later
//! sync will succeed without writing it.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::storage::{DiskSpace, StorageError};

/// Page size in bytes. Segment writes always end on a page boundary.
pub const PAGE: u64 = 4096;

/// A shared file system handle.
pub type Files = Arc<dyn FileSystem>;

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Read an existing file.
    Read,
    /// Read and write, creating the file if needed.
    Write,
    /// Write a new, owner-only file, replacing any existing one.
    Replace,
}

/// What a path refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
}

/// A file system that follows the [contract](self).
pub trait FileSystem: Debug + Send + Sync {
    /// Returns `None` if `path` is missing or inaccessible.
    fn kind(&self, path: &Path) -> Option<Kind>;

    /// Lists a directory in arbitrary order.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Opens a file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>>;

    /// Renames a file or directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file, or a directory and its files. Open files remain readable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Free and total space of the file system containing `path`, if available.
    fn space(&self, path: &Path) -> Option<DiskSpace>;

    /// Ensures that a directory exists and other users can't modify it. Its parent must exist.
    fn create_directory(&self, path: &Path) -> Result<(), StorageError>;

    /// Makes a directory's entries durable.
    fn sync_directory(&self, path: &Path) -> Result<(), StorageError>;

    /// Checks that other users can't modify `path` or its contents. A missing path passes.
    fn check_trusted(&self, path: &Path) -> Result<(), StorageError>;

    /// Locks a directory until the guard is dropped, or fails with [`StorageError::InUse`].
    fn lock(&self, directory: &Path) -> Result<Box<dyn Debug + Send>, StorageError>;

    /// Like [`lock`](Self::lock), but writes nothing, and may admit other readers.
    fn lock_for_reading(&self, directory: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        self.lock(directory)
    }

    /// Opens a directory's database, creating both if needed.
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// Opens a temporary copy of a directory's database, leaving the original untouched.
    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// An id that changes whenever the machine boots, and thus whenever a power loss may have
    /// dropped unsynced changes. `None` if the system has no such id.
    fn kernel_boot_id(&self) -> Option<String> {
        None
    }

    /// Runs `job` in the background, at the latest when the caller waits for it.
    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>>;
}

/// An open file.
pub trait File: Debug + Send {
    /// The file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `to` from offset `at`, or fails with `UnexpectedEof`.
    fn read_exact_at(&self, to: &mut [u8], at: u64) -> io::Result<()>;

    /// Writes `bytes` at offset `at`. On error, any prefix may have been written.
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Makes the contents and length durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`File::sync_data`], but includes metadata.
    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    /// Makes this handle's next reads of at least `offsets` come from the disk instead of the page
    /// cache. Partially covered pages and dirty ones may still come from the cache.
    fn bypass_cache(&self, offsets: Range<u64>);

    /// Evicts the whole file from the page cache, for all handles. Dirty pages may stay.
    fn evict(&self) -> io::Result<()> {
        self.bypass_cache(0..self.size()?);
        Ok(())
    }
}

/// A store for a few small values that are overwritten in place.
pub trait Database: Debug + Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, StorageError>;

    /// Sets several values atomically.
    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError>;

    /// Makes all values durable.
    fn sync(&self) -> Result<(), StorageError>;
}

/// A job started by [`FileSystem::spawn`].
pub trait Background: Debug + Send {
    /// Whether the job has finished.
    fn is_finished(&self) -> bool;

    /// Blocks until the job returns or panics.
    fn wait(self: Box<Self>);
}
