//! How a store uses free disk space, and how it frees some at a start
//! (docs/internals/protocol/snapshots.md#disk-space).
//!
//! Freeing space takes a few writes. So, like CockroachDB, a store keeps a *ballast* file, which a
//! start on a full disk deletes first.

use std::path::Path;

use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::snapshot::SnapshotStore;
use hovercraft_core::storage::{Persist, StorageError, Stored};
use hovercraft_core::table::Store;

use crate::DiskStorage;
use crate::config::derive;
use crate::directory::{remove_file, spare_path};

const BALLAST: &str = "ballast";
/// Size of the ballast, unless half of the floor is less. It suffices to open the manifest and to
/// start a WAL segment.
const BALLAST_BYTES_MAX: u64 = 4 << 20;

/// Frees all the space that a starting node can do without, if its disk is below the reserve.
///
/// That is the WAL and the older snapshots that `stored.snapshot` covers, and the garbage in the
/// tables. Opening the stores has already removed their unfinished files. Updates `stored`, and
/// returns the batch that compacted the WAL, if there was one.
///
/// # Errors
/// The disk has failed, or has no space even for that batch.
pub fn free_at_start(
    wal: &mut DiskStorage,
    snapshots: &mut dyn SnapshotStore,
    tables: &Store,
    stored: &mut Stored,
) -> Result<Option<Persist>, StorageError> {
    if wal
        .space()
        .is_none_or(|space| space.available >= space.reserve())
    {
        return Ok(None);
    }
    // A node that has lost its state keeps all its files.
    if guard!("store-freeing-after-lost-state", stored.has_lost_state()) {
        return Ok(None);
    }
    let Some((newest, _)) = stored.snapshot else {
        return Ok(None);
    };
    snapshots.remove_before(newest.index)?;

    // A received snapshot may replace the whole log. That can change the term, so it is left to the
    // core.
    let mut batch = None;
    if !guard!(
        "store-freeing-of-other-log",
        stored.log.term_at(newest.index) != Some(newest.term)
    ) {
        batch = Some(wal.compact_now((newest.index, newest.term))?);
        stored.log.compact((newest.index, newest.term));
        stored.hashes.remove_up_to(newest.index);
    }

    // This comes last, because a merge needs working space.
    tables.reclaim()?;
    Ok(batch)
}

/// Whether `bytes` may be preallocated. That only saves time, so it stays well clear of the
/// reserve.
pub(crate) fn can_spare(files: &Files, path: &Path, bytes: u64) -> bool {
    files
        .space(path)
        .is_none_or(|space| space.available >= 2 * (space.reserve() + bytes))
}

/// Removes the spare file, an old segment kept for reuse, if disk space is scarce.
pub(crate) fn release_spare(
    files: &Files,
    path: &Path,
    segment_bytes: u64,
) -> Result<(), StorageError> {
    if can_spare(files, path, segment_bytes / 2) {
        Ok(())
    } else {
        remove_file(files, &spare_path(path))
    }
}

/// Removes the ballast if the disk is below the floor.
///
/// Only a start does this. Otherwise a process that is filling the disk would take that space too.
pub(crate) fn release_ballast(files: &Files, path: &Path) -> Result<(), StorageError> {
    let is_full = files
        .space(path)
        .is_some_and(|space| space.available < space.floor());
    if is_full {
        remove_file(files, &path.join(BALLAST))
    } else {
        Ok(())
    }
}

/// Writes the ballast if it is incomplete and fits above the reserve. A failure only leaves the
/// store without it.
pub(crate) fn restore_ballast(files: &Files, path: &Path) {
    let Some(space) = files.space(path) else {
        return;
    };
    let len = BALLAST_BYTES_MAX.min(space.floor() / 2);
    if space.available < space.reserve() + len {
        return;
    }

    let ballast = path.join(BALLAST);
    let found = files
        .open(&ballast, Access::Read)
        .and_then(|file| file.size());
    if !found.is_ok_and(|found| found >= len) {
        // Zeros would take no space on a file system that compresses.
        let bytes =
            Vec::from_iter((0..len.div_ceil(8)).flat_map(|word| derive(len, word).to_le_bytes()));
        _ = files
            .open(&ballast, Access::Replace)
            .and_then(|file| file.write_all_at(&bytes, 0));
    }
}

/// Checks that the disk of `directory` stays above its floor if a file grows by `bytes`.
///
/// # Errors
/// [`StorageError::Full`], with the missing bytes.
pub fn check_growth(files: &Files, directory: &Path, bytes: u64) -> Result<(), StorageError> {
    require(
        directory,
        files
            .space(directory)
            .map_or(0, |space| space.missing_for(bytes)),
    )
}

/// Checks that a backup can grow by `bytes` and leave the disk's reserve free, because a node may
/// share that disk.
///
/// # Errors
/// [`StorageError::Full`] if it cannot.
pub fn check_reserve(files: &Files, directory: &Path, bytes: u64) -> Result<(), StorageError> {
    require(
        directory,
        files
            .space(directory)
            .map_or(0, |space| space.missing_above_reserve(bytes)),
    )
}

fn require(directory: &Path, missing: u64) -> Result<(), StorageError> {
    match missing {
        0 => Ok(()),
        missing => Err(StorageError::Full(
            format!(
                "{} needs at least {missing} more free bytes",
                directory.display()
            )
            .into(),
        )),
    }
}
