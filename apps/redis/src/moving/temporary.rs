//! Temporary files that only this user can read.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// A private directory in `TMPDIR`. Dropping it removes its files.
#[derive(Debug)]
pub struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    /// Creates an empty directory.
    ///
    /// # Errors
    /// Why there is none, and what to do.
    pub fn new() -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("hovercraft-rdb-{:016x}", RandomState::new().hash_one(0)));
        let explain = |error| io::Error::other(format!("cannot create {}: {error}; set TMPDIR", path.display()));
        DirBuilder::new().mode(0o700).create(&path).map_err(explain)?;
        Ok(Self(path))
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

/// Creates a file in `TMPDIR` that has no name, so that no crash leaves it behind.
pub(crate) fn unnamed_file() -> io::Result<File> {
    File::create_new(TemporaryDirectory::new()?.path().join("file"))
}
