//! Disk space checks, and freeing space at startup. See
//! docs/internals/protocol/snapshots.md#disk-space.
//!
//! Freeing space takes a few writes, so we keep a *ballast* file to delete when starting on a full
//! disk.

use std::path::Path;

use hovercraft_core::checkpoint::Store;
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::snapshot::SnapshotStore;
use hovercraft_core::storage::{Persist, StorageError, Stored};

use crate::DiskStorage;
use crate::config::derive;
use crate::directory::{remove_file, spare_path};

const BALLAST: &str = "ballast";
/// Enough to open the manifest and start a WAL segment.
const BALLAST_BYTES_MAX: u64 = 4 << 20;

/// If the disk is below its reserve, frees table garbage and whatever `stored.snapshot` covers.
/// Returns the batch that compacted the WAL, if any.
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
    // The newest intact snapshot doesn't reach the log, so the node keeps all its files until it
    // has been repaired.
    if guard!("store-freeing-after-lost-state", stored.has_lost_state()) {
        return Ok(None);
    }
    let Some((newest, _)) = stored.snapshot else {
        return Ok(None);
    };
    tracing::debug!(
        snapshot = newest.index,
        "the disk is below its reserve; freeing what the newest snapshot covers"
    );
    snapshots.remove_before(newest.index)?;

    // If the snapshot doesn't match the log, it replaces the whole log. That can change the term,
    // so leave it to the core.
    let mut batch = None;
    let conflicts_with_log = stored.log.term_at(newest.index) != Some(newest.term);
    if !guard!("store-freeing-of-other-log", conflicts_with_log) {
        batch = Some(wal.compact_now((newest.index, newest.term))?);
        stored.log.compact((newest.index, newest.term));
        stored.hashes.remove_up_to(newest.index);
    }

    // Last, because merging needs working space.
    tables.reclaim()?;
    Ok(batch)
}

/// Whether there is space to preallocate `bytes` while staying well clear of the reserve.
pub(crate) fn can_preallocate(files: &Files, path: &Path, bytes: u64) -> bool {
    files
        .space(path)
        .is_none_or(|space| space.available >= 2 * (space.reserve() + bytes))
}

pub(crate) fn release_spare(
    files: &Files,
    path: &Path,
    segment_bytes: u64,
) -> Result<(), StorageError> {
    if can_preallocate(files, path, segment_bytes / 2) {
        Ok(())
    } else {
        remove_file(files, &spare_path(path))
    }
}

/// Removes the ballast if the disk is below the floor. This is done only at startup, or another
/// process that is filling the disk would take that space too.
pub(crate) fn release_ballast(files: &Files, path: &Path) -> Result<(), StorageError> {
    let is_full = files
        .space(path)
        .is_some_and(|space| space.available < space.floor());
    if is_full {
        tracing::debug!("the disk is full; removing the ballast file, if there is one");
        remove_file(files, &path.join(BALLAST))
    } else {
        Ok(())
    }
}

/// Recreates the ballast, on a best-effort basis, if it fits above the reserve.
pub(crate) fn restore_ballast(files: &Files, path: &Path) {
    let Some(space) = files.space(path) else {
        return;
    };
    let len = BALLAST_BYTES_MAX.min(space.floor() / 2);
    if space.available < space.reserve() + len {
        return;
    }

    let ballast = path.join(BALLAST);
    let current_len = files
        .open(&ballast, Access::Read)
        .and_then(|file| file.size());
    if current_len.is_ok_and(|current_len| current_len >= len) {
        return;
    }

    // Zeros would take no space on a compressing file system.
    let bytes =
        Vec::from_iter((0..len.div_ceil(8)).flat_map(|word| derive(len, word).to_le_bytes()));
    if let Ok(file) = files.open(&ballast, Access::Replace) {
        _ = file.write_all_at(&bytes, 0);
    }
}

/// Fails with [`StorageError::Full`] if writing `bytes` would take the disk below its floor.
pub fn check_growth(files: &Files, directory: &Path, bytes: u64) -> Result<(), StorageError> {
    let missing = files
        .space(directory)
        .map_or(0, |space| space.shortfall_for(bytes));
    fail_if_missing(directory, missing)
}

/// Like [`check_growth`], but keeps the whole reserve free, since a backup may share its disk with
/// a node.
pub fn check_reserve(files: &Files, directory: &Path, bytes: u64) -> Result<(), StorageError> {
    let missing = files
        .space(directory)
        .map_or(0, |space| space.reserve_shortfall_for(bytes));
    fail_if_missing(directory, missing)
}

fn fail_if_missing(directory: &Path, missing: u64) -> Result<(), StorageError> {
    if missing == 0 {
        return Ok(());
    }
    let detail = format!(
        "{} needs at least {missing} more free bytes",
        directory.display()
    );
    Err(StorageError::Full(detail.into()))
}
