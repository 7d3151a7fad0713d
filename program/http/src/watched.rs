//! Files that an operator may replace while the server runs.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hovercraft_runtime::trusted;

/// Device, inode, time of the last change and length of a file. `None` if it is missing.
type Version = Option<(u64, u64, i64, i64, u64)>;

/// Notices that one of some files has changed. Create it before they are read, so that no change is
/// missed.
#[derive(Debug)]
pub(crate) struct Watched(Vec<(PathBuf, Version)>);

impl Watched {
    pub(crate) fn new(paths: &[&Path]) -> Self {
        Self(paths.iter().map(|path| (path.to_path_buf(), version(path))).collect())
    }

    /// Whether a file has changed since the last call. It takes one system call for each file.
    pub(crate) fn has_changed(&mut self) -> bool {
        let mut has_changed = false;
        for (path, known) in &mut self.0 {
            let present = version(path);
            has_changed |= std::mem::replace(known, present) != present;
        }
        has_changed
    }
}

fn version(path: &Path) -> Version {
    let file = fs::metadata(path).ok()?;
    // A pipe can be read only once, so it never counts as changed.
    Some(if file.is_file() {
        (file.dev(), file.ino(), file.ctime(), file.ctime_nsec(), file.len())
    } else {
        (0, 0, 0, 0, 0)
    })
}

/// Reads a file that no other user can change. With `is_secret`, they must not be able to read it
/// either.
pub(crate) fn read(path: &Path, is_secret: bool) -> Result<String, String> {
    let unreadable = |error: io::Error| format!("cannot read {}: {error}", path.display());
    let file = trusted::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if is_secret && !trusted::is_secret(&metadata) {
        return Err(format!(
            "other users can access {} (mode {:03o}); run `chmod 600` on it, and replace its secrets if they may have read it",
            path.display(),
            metadata.mode() & 0o777
        ));
    }
    io::read_to_string(file).map_err(unreadable)
}
