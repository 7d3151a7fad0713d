//! Refills the page cache after a reboot.
//!
//! A cloud disk reads a file about 30 times as fast as it reads the same rows one by one. REAP
//! (Ustiugov et al., ASPLOS 2021) exploits this by recording a working set and loading it in bulk.
//! We need no recording, because the newest runs consist of the recently written rows.
//!
//! The warm-up only proceeds while reads wait for the disk, so it reads nothing after a restart
//! that finds its working set in the page cache.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::thread;

use super::extent::{Extent, READ_LEN};
use super::runs::Runs;
use super::tree::Tree;

/// How much the warm-up may read for each read that has waited for the disk. A few stray misses
/// after an ordinary restart then don't make it go through gigabytes that are already cached.
pub(super) const BYTES_PER_MISS: u64 = 1 << 20;

/// Lists up to `bytes_max` bytes of `runs`, the most useful ones first.
///
/// A replay needs the [recent runs](Runs::recent). Next come the indexes and filters of the older
/// runs, which every lookup needs wherever its row is, and then their rows.
pub(super) fn plan(runs: &Runs, bytes_max: u64) -> Vec<Extent> {
    let (recent, older) = runs.runs.split_at(runs.recent());
    let recent = recent.iter().flat_map(|run| &run.files);
    let older = older.iter().flat_map(|run| &run.files);

    let whole_files = recent.map(|file| (file, 0..file.info().len));
    let indexes = older
        .clone()
        .map(|file| (file, file.info().index_offset()..file.info().len));
    let rows = older.map(|file| (file, 0..file.info().index_offset()));

    let mut bytes_left = bytes_max;
    let mut extents = Vec::new();
    for (file, Range { start, end }) in whole_files.chain(indexes).chain(rows) {
        let len = (end - start).min(bytes_left);
        bytes_left -= len;
        if len > 0 {
            extents.push(Extent {
                path: file.path(),
                offsets: start..start + len,
            });
        }
    }
    extents
}

/// Reads `extents`. The thread must be unparked after a slow read, and when the tree closes.
pub(super) fn run(tree: &Tree, extents: Vec<Extent>) {
    let activity = tree.directory().activity();
    let is_wanted = || {
        let counters = activity.counters();
        activity.has_recent_miss()
            && counters.warm_up_bytes < counters.slow_reads.saturating_mul(BYTES_PER_MISS)
    };
    let mut buffer = vec![0; READ_LEN as usize];

    for Extent { path, offsets } in extents {
        for offset in offsets.clone().step_by(READ_LEN as usize) {
            while !is_wanted() && !tree.is_closing() {
                thread::park();
            }
            if tree.is_closing() {
                return;
            }

            // Keeping the file open while parked would keep its space allocated after a merge.
            let len = READ_LEN.min(offsets.end - offset);
            let read = File::open(&path)
                .and_then(|file| file.read_exact_at(&mut buffer[..len as usize], offset));
            // A merge has replaced the file, or else a lookup or the scrubber reports the error.
            if read.is_err() {
                break;
            }
            activity.count_warm_up(len);
        }
    }
}
