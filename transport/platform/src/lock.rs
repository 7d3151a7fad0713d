//! Locks on directories, which also hold between the hosts of a network file system.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;

/// Hidden, so that no release takes it for data.
const LOCK_FILE: &CStr = c".lock";

/// A lock on a directory, released on drop or when the process exits.
///
/// NFS forwards only the locks of regular files to its server, so this locks a hidden file in the
/// directory. It also locks the directory itself, which is all that release 0.1 checks. The file is
/// removed on drop, and one that a killed process has left behind means nothing.
#[derive(Debug)]
pub struct DirectoryLock {
    directory: File,
    file: Option<File>,
    is_exclusive: bool,
}

impl DirectoryLock {
    /// Locks an open directory in order to change it.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::WouldBlock`] if the directory is in use.
    pub fn exclusive(directory: File) -> io::Result<Self> {
        directory.try_lock()?;
        let mut lock = Self::of_directory(directory, true);

        // NFS grants an exclusive lock only on a file that is open for writing.
        let file = match lock.open_file(libc::O_RDWR | libc::O_CREAT) {
            // A node must be able to start on a full disk, because only it can free the space. No
            // other host holds the lock, or the file would exist.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => {
                return Ok(lock);
            }
            file => file?,
        };
        file.try_lock()?;

        // The previous holder may have removed the file since we opened it, and then the next
        // process would lock a new one.
        let inode = |file: &File| file.metadata().map(|metadata| metadata.ino());
        match lock.open_file(libc::O_RDONLY) {
            Ok(current) if inode(&current)? == inode(&file)? => lock.file = Some(file),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => return Err(ErrorKind::WouldBlock.into()),
        }
        Ok(lock)
    }

    /// Locks an open directory in order to read it. This writes nothing, so it doesn't keep out a
    /// process that starts later on another host.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::WouldBlock`] if the directory has an exclusive lock.
    pub fn shared(directory: File) -> io::Result<Self> {
        directory.try_lock_shared()?;
        let mut lock = Self::of_directory(directory, false);
        match lock.open_file(libc::O_RDONLY) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            file => lock.file.insert(file?).try_lock_shared()?,
        }
        Ok(lock)
    }

    const fn of_directory(directory: File, is_exclusive: bool) -> Self {
        Self {
            directory,
            file: None,
            is_exclusive,
        }
    }

    /// Goes through the descriptor, because the directory may be renamed while it's locked.
    fn open_file(&self, flags: libc::c_int) -> io::Result<File> {
        let directory = self.directory.as_raw_fd();
        let flags = flags | libc::O_CLOEXEC | libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let mode: libc::c_uint = 0o600;
        // SAFETY: the descriptor is open, and the name is NUL-terminated.
        match unsafe { libc::openat(directory, LOCK_FILE.as_ptr(), flags, mode) } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new, so nothing else owns it.
            descriptor => Ok(unsafe { File::from_raw_fd(descriptor) }),
        }
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        if self.is_exclusive && self.file.is_some() {
            // SAFETY: the descriptor is open, and the name is NUL-terminated.
            unsafe { libc::unlinkat(self.directory.as_raw_fd(), LOCK_FILE.as_ptr(), 0) };
        }
        // Closing isn't enough, because a child process shares the locks until its `exec`.
        for file in self.file.iter().chain([&self.directory]) {
            _ = file.unlock();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::file::{TempDir, private_directory};

    const IN_USE: Option<ErrorKind> = Some(ErrorKind::WouldBlock);

    fn open(directory: &TempDir) -> File {
        File::open(directory.path()).unwrap()
    }

    /// Returns the errors of an exclusive and of a shared attempt.
    fn attempts(directory: &TempDir) -> [Option<ErrorKind>; 2] {
        [DirectoryLock::exclusive, DirectoryLock::shared]
            .map(|lock| lock(open(directory)).err().map(|error| error.kind()))
    }

    fn entries(directory: &TempDir) -> usize {
        fs::read_dir(directory.path()).unwrap().count()
    }

    #[test]
    fn a_lock_holds_on_a_host_that_cannot_see_the_lock_on_the_directory() {
        let directory = private_directory("hovercraft-lock-").unwrap();
        let held = DirectoryLock::exclusive(open(&directory)).unwrap();
        held.directory.unlock().unwrap();

        assert_eq!(attempts(&directory), [IN_USE; 2]);
        assert_eq!(entries(&directory), 1, "a failed attempt removes nothing");
        drop(held);
        assert_eq!(attempts(&directory), [None; 2]);
    }

    #[test]
    fn a_process_that_locks_only_the_directory_excludes_us_and_is_excluded() {
        let directory = private_directory("hovercraft-lock-").unwrap();
        let old = open(&directory);
        let held = DirectoryLock::exclusive(open(&directory)).unwrap();
        assert!(old.try_lock().is_err());

        drop(held);
        old.try_lock().unwrap();
        assert_eq!(attempts(&directory), [IN_USE; 2]);
    }

    #[test]
    fn a_reader_writes_nothing_and_a_writer_leaves_nothing() {
        let directory = private_directory("hovercraft-lock-").unwrap();
        let reader = DirectoryLock::shared(open(&directory)).unwrap();
        assert_eq!(entries(&directory), 0);
        drop(reader);

        // A killed process has left this behind.
        fs::write(directory.path().join(".lock"), []).unwrap();
        assert_eq!(attempts(&directory), [None; 2]);
        assert_eq!(entries(&directory), 0);
    }
}
