//! Notices that a key file was replaced while a process runs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{KeyError, KeySource, Keys};

/// Device, inode, time of the last change and length of a file. Each way to replace the file
/// changes one of them, and so does `chmod`.
type Version = (u64, u64, i64, i64, u64);

/// Notices that a key file was replaced.
#[derive(Debug)]
pub struct KeyWatch {
    path: PathBuf,
    version: Option<Version>,
    /// Whether the last attempt to read the file has failed. The cause may lie outside the file, as
    /// with the permissions of its directory, so the watch tries again.
    is_outdated: bool,
}

impl KeyWatch {
    /// Reads the keys, and begins to watch their file. `None` if nothing is to be authenticated.
    ///
    /// # Errors
    /// Why the key file cannot be used.
    pub fn load(source: &KeySource) -> Result<Option<(Self, Keys)>, KeyError> {
        // The version comes first, so that no change is missed. But loading may create the file.
        let before = source.path().and_then(version);
        let watch =
            |path: &Path| Self { path: path.to_owned(), version: before.or_else(|| version(path)), is_outdated: false };
        Ok(source.load()?.map(|keys| (watch(&keys.path), keys)))
    }

    /// Returns the keys if the file has changed since the last call, and what `adopt` makes of them.
    /// It takes one system call otherwise.
    ///
    /// A file that cannot be read or adopted is logged once, and the caller keeps its old keys.
    pub fn replaced<T>(&mut self, adopt: impl FnOnce(&Keys) -> Result<T, KeyError>) -> Option<(Keys, T)> {
        let path = &self.path;
        let present = version(path)?;
        let has_changed = self.version.replace(present) != Some(present);
        if !has_changed && !self.is_outdated {
            return None;
        }
        let adopted = Keys::read(path).and_then(|keys| adopt(&keys).map(|adopted| (keys, adopted)));
        self.is_outdated = adopted.is_err();
        match &adopted {
            Ok(_) => tracing::info!(path = %path.display(), "the key file has changed, and was read again"),
            Err(_) if !has_changed => {}
            Err(error) => tracing::warn!("the key file has changed, but this process keeps its old key: {error}"),
        }
        adopted.ok()
    }
}

/// `None` for a missing file, and for a pipe, which can be read only once.
fn version(path: &Path) -> Option<Version> {
    let file = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    Some((file.dev(), file.ino(), file.ctime(), file.ctime_nsec(), file.len()))
}
