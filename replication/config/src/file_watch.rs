//! Notices that an operator has replaced a file while a process runs: [`FileWatch`].

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Notices that a file has changed, such as a key file or a certificate.
///
/// Create the watch before you read the file, so that no change is missed.
#[derive(Debug)]
pub struct FileWatch {
    path: PathBuf,
    version: Version,
}

/// The state of a watched path, which is compared with an earlier one to detect that the file was
/// replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    Missing,
    /// A pipe or a device. It can be read only once, so it never counts as changed.
    Special,
    /// Device, inode, time of the last change and length of a regular file. Each way to replace the
    /// file changes one of them, and so does `chmod`.
    Regular(u64, u64, i64, i64, u64),
}

impl FileWatch {
    /// Begins to watch the file at `path`, which need not exist.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            version: Version::of(path),
        }
    }

    /// Returns the path of the watched file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file was changed, created or removed since the last call. It takes one
    /// system call.
    pub fn has_changed(&mut self) -> bool {
        let present = Version::of(&self.path);
        std::mem::replace(&mut self.version, present) != present
    }

    /// Returns whether the path was a regular file when the watch last looked at it.
    pub fn is_regular(&self) -> bool {
        matches!(self.version, Version::Regular(..))
    }
}

impl Version {
    fn of(path: &Path) -> Self {
        match fs::metadata(path) {
            Ok(file) if file.is_file() => Self::Regular(
                file.dev(),
                file.ino(),
                file.ctime(),
                file.ctime_nsec(),
                file.len(),
            ),
            Ok(_) => Self::Special,
            Err(_) => Self::Missing,
        }
    }
}
