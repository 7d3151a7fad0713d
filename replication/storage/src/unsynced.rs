//! Power loss under a store that doesn't sync its batches. See
//! docs/internals/protocol/restart.md#power-loss-without-syncs.
//!
//! The page cache outlives a process, but not the kernel. So before a store writes unsynced
//! batches, it records the kernel's boot id, and it removes the id once it has synced them all. If
//! it finds another kernel's id, any part of those batches may be missing.

use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::path::Path;

use hovercraft_core::file_system::{Access, File, Files};
use hovercraft_core::storage::{StorageError, io_error};

use crate::config::derive;
use crate::cursor::Cursor;
use crate::directory::segment_path;
use crate::manifest::{Manifest, ManifestKey};
use crate::record::SegmentHeader;
use crate::writer::Writer;

/// Syncs the contents and names of `segments`.
pub(crate) fn sync_segments(
    files: &Files,
    path: &Path,
    manifest: &Manifest,
    segments: RangeInclusive<u64>,
) -> Result<(), StorageError> {
    let result = for_each_segment(files, path, segments, |file| file.sync_data())
        .and_then(|()| files.sync_directory(path));

    // The OS may have dropped acknowledged batches, and the next sync would succeed anyway.
    let has_failed = !matches!(result, Ok(()) | Err(StorageError::OpenFiles(_)));
    if has_failed
        && manifest.writer() != Ok(Writer::NONE)
        && let Err(error) = manifest.put_lost()
    {
        tracing::warn!(
            %error,
            "cannot record that a sync of the WAL has failed; reboot the machine before you start \
             this node again, so that it treats its store as stale"
        );
    }
    result
}

/// Syncs `segments` and evicts them from the page cache, which after a failed sync may hold batches
/// that will never be written.
pub(crate) fn evict_segments(
    files: &Files,
    path: &Path,
    segments: RangeInclusive<u64>,
) -> Result<(), StorageError> {
    for_each_segment(files, path, segments, |file| {
        file.sync_data()?;
        file.evict()
    })
}

fn for_each_segment(
    files: &Files,
    path: &Path,
    segments: RangeInclusive<u64>,
    action: impl Fn(&dyn File) -> io::Result<()>,
) -> Result<(), StorageError> {
    for number in segments {
        match files.open(&segment_path(path, number), Access::Read) {
            // Loading and scrubbing report that as damage.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            file => file.and_then(|file| action(&*file)).map_err(io_error)?,
        }
    }
    Ok(())
}

/// Returns the last of the `listed` segments that the unsynced batches reach without a gap.
pub(crate) fn last_reached_segment(
    files: &Files,
    path: &Path,
    manifest: &Manifest,
    boot_id: u64,
    listed: RangeInclusive<u64>,
) -> Result<u64, StorageError> {
    let secret = manifest.number(ManifestKey::Secret)?;
    // A segment is synced before it becomes the first.
    let start = manifest
        .number(ManifestKey::SyncedSegment)?
        .max(*listed.start());
    // The disk may have kept any subset of the unsynced pages. If it has lost the end of segment 4
    // but kept segment 5, the WAL has to end in 4 to remain a prefix.
    let mut next = manifest.synced_point()?.next;
    let mut reached = start;

    for number in start..=*listed.end() {
        let mut cursor = match Cursor::open(files, path, number, 0..u64::MAX) {
            Err(StorageError::Damaged(_)) => break,
            cursor => cursor?,
        };
        let header = SegmentHeader::parse(&cursor.read_segment_header()?, number, boot_id);
        let first_batch = header.map_or(0, |header| header.first_batch);
        if number == start {
            next = next.max(first_batch);
        } else if first_batch != next {
            break;
        }

        let salt = derive(secret, number);
        while let Some(record) = cursor.find_next_record(salt)? {
            if record.number == next {
                next += 1;
                reached = number;
            }
        }
    }
    Ok(reached)
}
