//! Lets a store start and free disk space even after other programs have filled the disk
//! (protocol.md §7.19).
//!
//! The [floor](DiskSpace::floor) is the free space that a node keeps in reserve. While twice that much
//! is free, the store creates the file `ballast` with half that size, as CockroachDB does. If the
//! disk is full at a start, the store removes the file and uses the freed space.

use std::path::Path;

use hovercraft_core::storage::{DiskSpace, StorageError, io_error};

use crate::config::derive;
use crate::directory::{remove_file, spare_path};
use crate::file_system::{Access, Files};

const BALLAST: &str = "ballast";

/// Whether the disk has enough free space to preallocate `bytes`. That requires twice `bytes`, plus
/// four times `DiskSpace::floor`, the free space below which a node accepts no new log entries.
pub(crate) fn can_spare(files: &Files, path: &Path, bytes: u64) -> bool {
    files.room(path).is_none_or(|room| room.available >= 4 * room.floor() + 2 * bytes)
}

/// Removes the spare file, an old segment kept for reuse, if disk space is scarce.
pub(crate) fn release_spare(files: &Files, path: &Path, segment_bytes: u64) -> Result<(), StorageError> {
    if can_spare(files, path, segment_bytes / 2) { Ok(()) } else { remove_file(files, &spare_path(path)) }
}

/// Frees disk space in the store's directory `path`. Removes the spare segment file if space is
/// scarce. If the disk is full, also removes the ballast, a file that only reserves space for this
/// case.
///
/// This is done only at startup. If it were done as soon as the disk fills, the program that is
/// filling the disk would take the freed space too.
pub(crate) fn release(files: &Files, path: &Path, segment_bytes: u64) -> Result<(), StorageError> {
    release_spare(files, path, segment_bytes)?;
    let is_full = files.room(path).is_some_and(|room| room.available < room.floor());
    if is_full { remove_file(files, &path.join(BALLAST)) } else { Ok(()) }
}

/// Writes the ballast file, which reserves disk space for emergencies, if it is missing or too
/// short and the disk has enough space. A failure only leaves the store without it.
pub(crate) fn replenish(files: &Files, path: &Path) {
    let Some(room) = files.room(path).filter(|room| room.available >= 2 * room.floor()) else { return };
    let (len, ballast) = ((room.floor() / 2).min(4 << 20), path.join(BALLAST));
    let found = files.open(&ballast, Access::Read).and_then(|file| file.size());
    if !found.is_ok_and(|found| found >= len) {
        // A file system that compresses would store zeros in no room.
        let bytes = Vec::from_iter((0..len.div_ceil(8)).flat_map(|word| derive(len, word).to_le_bytes()));
        _ = files.open(&ballast, Access::Replace).and_then(|file| file.write_all_at(&bytes, 0));
    }
}

/// Checks whether a file in `directory`, now `len` bytes long, may keep growing. Fails with
/// [`StorageError::Full`] if the remaining disk space must be kept for the journal (write-ahead
/// log). A small snapshot may use half of the space reserved for the journal (`DiskSpace::floor`),
/// because it allows the journal to be compacted.
pub(crate) fn check_growth(files: &Files, directory: &Path, len: u64) -> Result<(), StorageError> {
    let left = |room: DiskSpace| room.floor() / 2 + if len > room.floor() / 4 { room.floor() } else { 0 };
    let is_full = files.room(directory).is_some_and(|room| room.available < left(room));
    if is_full { Err(io_error(std::io::ErrorKind::StorageFull.into())) } else { Ok(()) }
}
