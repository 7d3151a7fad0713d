//! The layout and locking of a store's directory.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};

use hovercraft_core::file_system::{Files, Kind};
use hovercraft_core::storage::{StorageError, io_error};

use super::Safety;

/// The snapshot subdirectory.
pub const SNAPSHOTS: &str = "snapshots";
const SEGMENT_PREFIX: &str = "segment-";
/// A retired segment, kept for its allocated blocks.
const SPARE: &str = "spare";
/// The manifest subdirectory.
pub const MANIFEST: &str = "registers";

/// Path of a WAL segment.
pub fn segment_path(path: &Path, number: u64) -> PathBuf {
    path.join(format!("{SEGMENT_PREFIX}{number:010}"))
}

pub(crate) fn spare_path(path: &Path) -> PathBuf {
    path.join(SPARE)
}

pub(crate) fn manifest_path(path: &Path) -> PathBuf {
    path.join(MANIFEST)
}

pub(crate) fn list_segments(files: &Files, path: &Path) -> Result<Vec<u64>, StorageError> {
    let mut numbers: Vec<u64> = names_in(files, path)?
        .into_iter()
        .filter_map(|name| name.strip_prefix(SEGMENT_PREFIX)?.parse().ok())
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

pub(crate) fn remove_segment(files: &Files, path: &Path, number: u64) -> Result<(), StorageError> {
    remove_file(files, &segment_path(path, number))
}

/// Removes a file or a whole directory, if it exists.
pub fn remove_file(files: &Files, path: &Path) -> Result<(), StorageError> {
    match files.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(io_error),
    }
}

/// Non-hidden names that file systems and storage appliances create at the root of a volume.
const VOLUME_NAMES: [&str; 8] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    "@eaDir",
    "$RECYCLE.BIN",
    "System Volume Information",
];

/// Prefix of directories holding data that a node has set aside.
pub const STALE_STORE: &str = "old-copy-of-incarnation-";

/// The subdirectory with the state that a replica last gave up in a dispute.
pub const DISPUTED_STATE: &str = "disputed-state";

/// Whether this name can appear in a directory that is otherwise unused.
pub fn is_volume_metadata(name: &str) -> bool {
    name.starts_with('.')
        || name.starts_with(STALE_STORE)
        || name == DISPUTED_STATE
        || VOLUME_NAMES.contains(&name)
}

/// Lists a directory, which may be missing, skipping hidden files and the likes of `lost+found`.
pub fn names_in(files: &Files, path: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = match files.list(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(io_error)?,
    };
    names.retain(|name| !is_volume_metadata(name));
    Ok(names)
}

/// Creates a directory and any missing parents.
///
/// With [`Safety::Synced`], each is synced into its parent.
pub fn create_directory(files: &Files, path: &Path, safety: Safety) -> Result<(), StorageError> {
    let parent = parent(path);
    let existed = files.kind(path) == Some(Kind::Directory);
    if !existed && parent != path {
        create_directory(files, parent, safety)?;
    }
    files.create_directory(path)?;

    // An existing directory may not be durable yet, so sync it too. A failure is then ignored,
    // because we may not have permission to open its parent.
    let sync_result = if safety == Safety::Synced {
        files.sync_directory(parent)
    } else {
        Ok(())
    };
    if existed { Ok(()) } else { sync_result }
}

/// Like [`Path::parent`], but returns `.` for a bare name.
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

pub(crate) fn lock(files: &Files, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
    files.check_trusted(path)?;
    files.lock(path)
}

pub(crate) fn lock_for_reading(
    files: &Files,
    path: &Path,
) -> Result<Box<dyn Debug + Send>, StorageError> {
    files.check_trusted(path)?;
    files.lock_for_reading(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_contents_of_a_volume_do_not_count() {
        for name in ["lost+found", ".snapshot", ".Trash-0", "@eaDir"] {
            assert!(is_volume_metadata(name), "{name}");
        }
        for name in ["registers", "segment-0000000001", "thesis.txt", "lost"] {
            assert!(!is_volume_metadata(name), "{name}");
        }
    }

    #[test]
    fn a_bare_name_is_in_the_current_directory() {
        assert_eq!(parent(Path::new("monday")), Path::new("."));
        assert_eq!(parent(Path::new("a/b")), Path::new("a"));
        assert_eq!(parent(Path::new("/")), Path::new("/"));
    }
}
