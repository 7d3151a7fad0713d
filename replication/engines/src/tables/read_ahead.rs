//! Keeps the disk ahead of an export.
//!
//! An export reads all runs in key order, a little at a time. The kernel's readahead is too short
//! to keep the disk busy while the node sends what it has read, and it starts over in every file.
//! So another thread reads the next few megabytes into the page cache. It makes one read at a time,
//! because the WAL and other requests would have to wait behind a longer queue.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex};

use hovercraft_core::storage::StorageError;
use lsm_tree::Slice;

use super::directory::Directory;
use super::extent::{Extent, READ_LEN};
use super::run::Run;

/// How far to read ahead, in all runs together. This takes a cloud disk about 70 ms.
const AHEAD_BYTES: u64 = 8 << 20;

/// For each run of a version, the position up to which it has been read. A *position* is an offset
/// into the concatenation of the run's files.
#[derive(Default)]
pub(super) struct ReadAhead(Arc<Mutex<Vec<u64>>>);

impl ReadAhead {
    /// Starts reading what follows `key` in `runs`, which must be the same in every call.
    pub(super) fn start(&self, directory: &Directory, runs: &[Run], key: Slice) {
        if runs.iter().map(Run::weight).sum::<u64>() <= AHEAD_BYTES {
            return;
        }

        let positions = Arc::clone(&self.0);
        let runs = runs.to_vec();
        directory.read_in_background(move || {
            // If an earlier call is still reading, the next one makes up for this one.
            let Ok(mut positions) = positions.try_lock() else {
                return;
            };
            // Errors are ignored, because the export reads the same data and reports them.
            let extents = plan(&runs, &key, AHEAD_BYTES, &mut positions).unwrap_or_default();
            for extent in &extents {
                _ = read(extent);
            }
        });
    }
}

/// Lists the parts of about `bytes` after `key` that lie beyond `positions`, and advances those.
pub(super) fn plan(
    runs: &[Run],
    key: &[u8],
    bytes: u64,
    positions: &mut Vec<u64>,
) -> Result<Vec<Extent>, StorageError> {
    let total_weight: u64 = runs.iter().map(Run::weight).sum();
    positions.resize(runs.len(), 0);

    let mut extents = Vec::new();
    for (run, position) in runs.iter().zip(positions) {
        let share = run.weight() as f64 / total_weight as f64;
        let start = position_of(run, key)?;
        // Rounding up avoids many small reads in a small run.
        let end = (start + (bytes as f64 * share) as u64).next_multiple_of(READ_LEN);
        // The export has overtaken us, or another pass has started.
        if !(start..=end).contains(position) {
            *position = start;
        }
        add_extents(run, *position..end, &mut extents);
        *position = end;
    }
    Ok(extents)
}

/// Estimates the position at which a scan from `key` starts.
fn position_of(run: &Run, key: &[u8]) -> Result<u64, StorageError> {
    let key = key.max(&run.merged_through[..]);
    let mut position = 0;
    for file in &run.files {
        if key <= &file.info().last_key[..] {
            return Ok(position + file.estimate_offset(key)?);
        }
        position += file.info().len;
    }
    Ok(position)
}

fn add_extents(run: &Run, positions: Range<u64>, extents: &mut Vec<Extent>) {
    let mut file_start = 0;
    for file in &run.files {
        let rows_len = file.info().index_offset();
        let mut add = |offsets: Range<u64>| {
            if !offsets.is_empty() {
                let path = file.path();
                extents.push(Extent { path, offsets });
            }
        };

        // The index is at the end of the file, but a scan needs it first.
        if positions.contains(&file_start) {
            add(rows_len..file.info().len);
        }
        let offset = |position: u64| position.saturating_sub(file_start).min(rows_len);
        add(offset(positions.start)..offset(positions.end));
        file_start += file.info().len;
    }
}

fn read(Extent { path, offsets }: &Extent) -> std::io::Result<()> {
    let file = File::open(path)?;
    let mut buffer = vec![0; READ_LEN as usize];
    for offset in offsets.clone().step_by(READ_LEN as usize) {
        let len = READ_LEN.min(offsets.end - offset);
        file.read_exact_at(&mut buffer[..len as usize], offset)?;
    }
    Ok(())
}
