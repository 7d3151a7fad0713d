//! Files in the directory of a store, and the lock on it.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};

use hovercraft_core::file_system::{Files, Kind};
use hovercraft_core::storage::{StorageError, io_error};

use super::Safety;

/// Subdirectory of a node's snapshots in its data directory.
pub const SNAPSHOTS: &str = "snapshots";
/// Prefix of the names of segment files.
const SEGMENT_NAME: &str = "segment-";
/// Name of the spare file: the file of a removed segment. The next segment reuses it, because its
/// disk blocks are already allocated.
const SPARE: &str = "spare";
/// Directory of the manifest.
pub const MANIFEST: &str = "registers";

/// Path of the segment `number` of the store in `path`.
pub fn segment_path(path: &Path, number: u64) -> PathBuf {
    path.join(format!("{SEGMENT_NAME}{number:010}"))
}

pub(crate) fn spare_path(path: &Path) -> PathBuf {
    path.join(SPARE)
}

pub(crate) fn manifest_path(path: &Path) -> PathBuf {
    path.join(MANIFEST)
}

/// Returns the numbers of all segment files, in ascending order.
pub(crate) fn segments_in(files: &Files, path: &Path) -> Result<Vec<u64>, StorageError> {
    let named = names_in(files, path)?.into_iter();
    let mut numbers: Vec<u64> = named
        .filter_map(|name| name.strip_prefix(SEGMENT_NAME)?.parse().ok())
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Removes the file of a segment.
pub(crate) fn remove_segment(files: &Files, path: &Path, number: u64) -> Result<(), StorageError> {
    remove_file(files, &segment_path(path, number))
}

/// Removes a file, or a directory with its files, unless it is missing already.
pub fn remove_file(files: &Files, path: &Path) -> Result<(), StorageError> {
    let removed = files.remove(path);
    removed.or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(io_error(error))
        }
    })
}

/// Names, such as `lost+found`, that file systems, storage appliances and tools create in the root
/// directory of a volume. Hidden names are not listed, because they are recognised by their leading
/// dot.
const OF_VOLUMES: [&str; 8] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    "@eaDir",
    "$RECYCLE.BIN",
    "System Volume Information",
];

/// Name prefix of the directories that hold old data which a node no longer uses.
pub const STALE_STORE: &str = "old-copy-of-incarnation-";

/// Whether a file of this name may exist on an empty volume, so that it does not show that its
/// directory is in use.
pub fn is_of_volume(name: &str) -> bool {
    name.starts_with('.') || name.starts_with(STALE_STORE) || OF_VOLUMES.contains(&name)
}

/// Returns the names of all files in a directory, or none if the directory does not exist. Omits
/// names that do not show that the directory is in use, such as `lost+found` and hidden files.
pub fn names_in(files: &Files, path: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = match files.list(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(io_error)?,
    };
    names.retain(|name| !is_of_volume(name));
    Ok(names)
}

/// Creates a directory and all missing directories above it.
///
/// With [`Safety::Synced`] they survive a power loss: each new directory is synced into the one
/// that contains it. Otherwise a node could forget everything that it has promised.
pub fn create_directory(files: &Files, path: &Path, safety: Safety) -> Result<(), StorageError> {
    let parent = parent(path);
    let exists = files.kind(path) == Some(Kind::Directory);
    if !exists && parent != path {
        create_directory(files, parent, safety)?;
    }
    files.create_directory(path)?;
    let synced = if safety == Safety::Synced {
        files.sync_directory(parent)
    } else {
        Ok(())
    };
    // An operator or a killed process may have created the directory just now. But this process may
    // lack the permission to open the one above it.
    if exists { Ok(()) } else { synced }
}

/// Returns the directory that contains `path`. For a bare name, that is the current directory.
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Takes the lock on the directory for this process. Fails if another user could modify the
/// directory.
pub(crate) fn lock(files: &Files, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
    files.check_trusted(path)?;
    files.lock(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_contents_of_a_volume_do_not_count() {
        for name in ["lost+found", ".snapshot", ".Trash-0", "@eaDir"] {
            assert!(is_of_volume(name), "{name}");
        }
        for name in ["registers", "segment-0000000001", "thesis.txt", "lost"] {
            assert!(!is_of_volume(name), "{name}");
        }
    }

    #[test]
    fn a_bare_name_is_in_the_current_directory() {
        assert_eq!(parent(Path::new("monday")), Path::new("."));
        assert_eq!(parent(Path::new("a/b")), Path::new("a"));
        assert_eq!(parent(Path::new("/")), Path::new("/"));
    }
}
