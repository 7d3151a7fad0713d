//! Polls a file's metadata.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Detects changes to a file, such as a key file or certificate.
///
/// Create the watch before reading the file, or a change could be missed.
#[derive(Debug)]
pub struct FileWatch {
    path: PathBuf,
    version: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    Missing,
    /// A pipe or device, which can only be read once and so never counts as changed.
    Special,
    /// Any way of replacing the file changes one of these, as does `chmod`.
    Regular {
        dev: u64,
        ino: u64,
        ctime: i64,
        ctime_nsec: i64,
        len: u64,
    },
}

impl FileWatch {
    /// Starts watching `path`, which need not exist.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            version: Version::of(path),
        }
    }

    /// Returns the watched path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file was modified, created or removed since the last call. Costs one system
    /// call.
    pub fn has_changed(&mut self) -> bool {
        let previous = self.version;
        self.version = Version::of(&self.path);
        self.version != previous
    }

    /// Whether the path was a regular file when last checked.
    pub fn is_regular(&self) -> bool {
        matches!(self.version, Version::Regular { .. })
    }
}

impl Version {
    fn of(path: &Path) -> Self {
        match fs::metadata(path) {
            Ok(file) if file.is_file() => Self::Regular {
                dev: file.dev(),
                ino: file.ino(),
                ctime: file.ctime(),
                ctime_nsec: file.ctime_nsec(),
                len: file.len(),
            },
            Ok(_) => Self::Special,
            Err(_) => Self::Missing,
        }
    }
}
