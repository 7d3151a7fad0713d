//! The needs of the storage on a machine: files, a small database, and background threads.
//!
//! `hovercraft-storage` calls these traits. They are defined below it, so that its unit tests can
//! use `hovercraft-simulated-disk`, which implements them.
//!
//! # Contract
//! A change is visible as soon as its call returns, and survives the end of the process. It
//! survives a power loss only after a sync:
//!
//! | change | is safe after |
//! |---|---|
//! | contents and length of a file | [`File::sync_data`] |
//! | creation, renaming or removal of a name | [`FileSystem::sync_directory`] of its directory |
//! | values of a database | [`Database::sync`], and a sync of the database's directory once |
//!
//! Of the other changes, a power loss may keep any, in any order. A write may be torn at any
//! multiple of 512 bytes. A renaming and a [`Database::put`] are atomic.
//!
//! After a failed sync, the system may have given up the data and still show it to readers. A later
//! sync then succeeds without writing that data.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::storage::{DiskSpace, StorageError};

/// Size of a memory page in bytes. Everything written to a segment ends at a page boundary.
pub const PAGE: u64 = 4096;

/// A shared handle of a file system.
pub type Files = Arc<dyn FileSystem>;

/// The purpose for which a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Reading an existing file.
    Read,
    /// Reading and writing. A missing file is created.
    Write,
    /// Writing a new, empty file that only this user can access. It replaces an existing one.
    Replace,
}

/// The kind of object that a path names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
}

/// A file system. See the [module](self) for the contract. Errors are those of the system.
pub trait FileSystem: Debug + Send + Sync {
    /// Returns what `path` names, or `None` if it is missing or cannot be reached.
    fn kind(&self, path: &Path) -> Option<Kind>;

    /// Returns the names in a directory, in any order.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Opens a file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>>;

    /// Gives a file or directory another name, and replaces a file of that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes the name of a file, or a directory with its files. An open file remains readable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the free space and the size of the file system that holds `path`. `None` if that
    /// fails, or if it reports no size.
    fn space(&self, path: &Path) -> Option<DiskSpace>;

    /// Creates the directory `path` if it is missing, and makes sure that no other user can change
    /// it. The parent directory must exist.
    fn create_directory(&self, path: &Path) -> Result<(), StorageError>;

    /// Makes the created, renamed and removed names in a directory survive a power loss.
    fn sync_directory(&self, path: &Path) -> Result<(), StorageError>;

    /// Checks that no other user can change a file, or a directory and its contents. A missing path
    /// passes.
    fn check_trusted(&self, path: &Path) -> Result<(), StorageError>;

    /// Locks a directory until the result is dropped or the process ends. Fails with
    /// [`StorageError::InUse`] if it is locked.
    fn lock(&self, directory: &Path) -> Result<Box<dyn Debug + Send>, StorageError>;

    /// Opens the database in a directory, or creates both.
    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// Opens a temporary copy of the database in a directory, and changes no file there.
    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError>;

    /// Starts `job` in the background. An implementation may defer the job until the caller waits
    /// for it, but no longer.
    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>>;
}

/// An open file.
pub trait File: Debug + Send {
    /// Length of the file in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `to` from the offset `at`. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, to: &mut [u8], at: u64) -> io::Result<()>;

    /// Writes all `bytes` at the offset `at`. After an error, any prefix of them may be written.
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Makes the contents and the length of the file survive a power loss.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`File::sync_data`], but includes the other attributes of the file.
    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    /// Asks the system to drop its cached copy of these bytes, so that the next read comes from the
    /// disk. A page that extends beyond `offsets` stays cached, and so may a page that is not
    /// synced.
    fn bypass_cache(&self, offsets: Range<u64>);
}

/// A database of a few small values that are overwritten in place.
pub trait Database: Debug + Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, StorageError>;

    /// Sets the values of these keys, either all or none.
    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError>;

    /// Makes all values survive a power loss.
    fn sync(&self) -> Result<(), StorageError>;
}

/// A job that [`FileSystem::spawn`] has started.
pub trait Background: Debug + Send {
    /// Whether the job has ended.
    fn is_finished(&self) -> bool;

    /// Waits until the job has ended, by returning or by a panic.
    fn wait(self: Box<Self>);
}
