//! Files in the directory of a store, and the lock on it.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use hovercraft_core::storage::{StorageError, io_error};

use super::Safety;
use super::window::PAGE;
use crate::trusted::{self, Untrusted};

/// Prefix of the names of segment files.
const SEGMENT_NAME: &str = "segment-";
/// File of a removed segment, kept for the next one because its disk blocks are already allocated.
const SPARE: &str = "spare";
/// Directory of the registers.
const REGISTERS: &str = "registers";

pub(super) fn segment_path(path: &Path, number: u64) -> PathBuf {
    path.join(format!("{SEGMENT_NAME}{number:010}"))
}

pub(super) fn spare_path(path: &Path) -> PathBuf {
    path.join(SPARE)
}

pub(super) fn registers_path(path: &Path) -> PathBuf {
    path.join(REGISTERS)
}

/// Returns the numbers of all segment files, in ascending order.
pub(super) fn segments_in(path: &Path) -> Result<Vec<u64>, StorageError> {
    let named = names_in(path)?.into_iter();
    let mut numbers: Vec<u64> = named.filter_map(|name| name.strip_prefix(SEGMENT_NAME)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Removes the file of a segment.
pub(super) fn remove_segment(path: &Path, number: u64) -> Result<(), StorageError> {
    fs::remove_file(segment_path(path, number)).map_err(|error| io_error(&error))
}

/// Files and directories that file systems, storage appliances and tools create at the top of a
/// volume. Hidden ones are recognised by their first character.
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

/// Prefix of directories with data that a node no longer uses.
pub(crate) const OLD_COPY: &str = "old-copy-of-incarnation-";

/// Whether a file of this name may exist on an empty volume, so that it does not show that its
/// directory is in use.
pub(crate) fn is_of_volume(name: &str) -> bool {
    name.starts_with('.') || name.starts_with(OLD_COPY) || OF_VOLUMES.contains(&name)
}

/// Returns the names of all files in a directory, or none if the directory does not exist. Leaves
/// out what an empty volume may contain.
pub(crate) fn names_in(path: &Path) -> Result<Vec<String>, StorageError> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| io_error(&error))?,
    };
    let name = |entry: io::Result<fs::DirEntry>| entry.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let names = entries.map(|entry| name(entry).map_err(|error| io_error(&error)));
    names.filter(|name| !name.as_ref().is_ok_and(|name| is_of_volume(name))).collect()
}

/// Checks that no other user can change a directory or its contents. A missing directory passes.
pub(crate) fn check_trusted(path: &Path) -> Result<(), StorageError> {
    trusted::check_tree(path).map_err(path_error)
}

fn path_error(error: io::Error) -> StorageError {
    error.downcast::<Untrusted>().map_or_else(|error| io_error(&error), |why| StorageError::Untrusted(why.to_string()))
}

/// Creates a directory and all missing directories above it.
///
/// With [`Safety::Synced`] they survive a power loss: each new directory is synced into the one
/// that contains it. Otherwise a node could forget everything that it has promised.
pub(crate) fn create_directory(path: &Path, safety: Safety) -> Result<(), StorageError> {
    if trusted::check(path).map_err(path_error)? && path.is_dir() {
        return Ok(());
    }
    let parent = parent(path);
    if parent != path {
        create_directory(parent, safety)?;
    }
    trusted::create_directory(path).map_err(path_error)?;
    if safety == Safety::Synced { sync_directory(parent) } else { Ok(()) }
}

/// Returns the directory that contains `path`. For a bare name, that is the current directory.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Syncs the directory itself, so that created, renamed and removed files survive a power loss.
///
/// Some network and user-space file systems cannot sync directories (`EINVAL`). They make such
/// changes safe by themselves or not at all.
pub(crate) fn sync_directory(path: &Path) -> Result<(), StorageError> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(io_error(&error)),
        _ => Ok(()),
    }
}

/// Asks the system to drop its copy of these bytes of a file, so that the next read shows what the
/// disk has. A page that continues behind them stays. If the system refuses, the read sees the copy.
pub(super) fn bypass_cache(file: &File, offsets: Range<u64>) {
    let (from, to) = (offsets.start - offsets.start % PAGE, offsets.end - offsets.end % PAGE);
    let (Ok(from), Ok(len @ 1..)) = (from.try_into(), libc::off_t::try_from(to.saturating_sub(from))) else { return };
    // Pages that the system reads ahead would be dropped and read again by the next step.
    for advice in [libc::POSIX_FADV_RANDOM, libc::POSIX_FADV_DONTNEED] {
        // SAFETY: the descriptor is open, and the call accesses no memory.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), from, len, advice) };
    }
}

/// Locks the directory for this process. The lock is on the directory itself, so there is no lock
/// file that could remain.
pub(super) fn lock(path: &Path) -> Result<File, StorageError> {
    check_trusted(path)?;
    let directory = File::open(path).map_err(|error| io_error(&error))?;
    // SAFETY: the descriptor is open.
    if unsafe { libc::flock(directory.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } == 0 {
        Ok(directory)
    } else {
        Err(StorageError::InUse(path.to_owned()))
    }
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

    #[test]
    fn missing_directories_are_created_once() {
        let root = std::env::temp_dir().join(format!("hovercraft-directories-{:016x}", crate::system::entropy::draw()));
        let path = root.join("a/b");
        for _ in 0..2 {
            create_directory(&path, Safety::Synced).unwrap();
            assert!(path.is_dir());
        }
        fs::write(path.join("file"), "").unwrap();
        assert!(create_directory(&path.join("file"), Safety::Synced).is_err());
        fs::remove_dir_all(&root).unwrap();
    }
}
