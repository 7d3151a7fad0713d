//! Merges runs, so that reads search few of them and deleted data frees its space.
//!
//! The policy is size-tiered. Runs of similar size are merged when there are ten of them. All runs
//! are merged when they weigh one and a half times as much as the live entries. So an entry is
//! written about five times, and the files stay below twice the data. On a disk without space for
//! that, they are merged earlier: when the garbage exceeds its [share of the free
//! space](garbage_max).
//!
//! Tombstones slow scans down long before they take much space. So the newest runs are also merged
//! once scans have [wasted](Run::wasted) as much on their tombstones as the merge costs, as in
//! LevelDB's seek compaction. Any merge drops the tombstones that hide nothing in an older run, so
//! a queue never has to be merged with the large data below it.
//!
//! A merge goes through the keys in *steps*, like the incremental compaction of ScyllaDB. Each step
//! writes one file, and removes the input files that it has passed. So a merge needs little space,
//! a crash loses only one step, and a long merge does not delay short ones.

use std::ops::{Bound, Range};

use hovercraft_core::storage::{DiskSpace, StorageError};

use super::directory::Purpose;
use super::file::{FileWriter, SortedFile, weight};
use super::runs::{Merged, Run, Runs};
use super::tree::Tree;

/// Minimum number of sorted runs in a merge of runs of similar size.
const SIMILAR_RUNS_MIN: usize = 10;
/// Threshold for size-tiered compaction. Sorted runs count as similar in size if their total size
/// is at least this many times that of the largest one.
const GROWTH_MIN: u64 = 5;
/// Limit on the number of sorted runs. At this number, runs are merged even if their sizes differ.
/// Above it, commits wait for the compaction.
const RUNS_MAX: usize = 32;

/// Thresholds for the total size of the LSM tree's sorted runs, in per cent of the size of the live
/// entries. Above `MERGED_AT`, all runs are merged. Above `DELAYED_AT`, commits also wait for the
/// compaction.
const MERGED_AT: u64 = 150;
const DELAYED_AT: u64 = 170;
/// Bytes of overwritten or deleted entries that are too few to be worth a merge.
const GARBAGE_IGNORED: u64 = 256 << 10;

/// Lower bound on the size at which a step cuts its file early, because the disk is almost full.
const STEP_BYTES_MIN: u64 = 64 << 10;

/// Maximum number of tombstones that a merge keeps unchecked after it has found a needed one.
const UNCHECKED_MAX: u32 = 255;

/// Returns the space amplification: the size of all runs, less `GARBAGE_IGNORED`, in per cent of
/// the size of the live entries. It is 0 if the live size is unknown, or if there is at most one
/// run.
fn amplification(runs: &Runs) -> u64 {
    let all = runs.weight().saturating_sub(GARBAGE_IGNORED);
    runs.live
        .as_ref()
        .filter(|_| runs.runs.len() > 1)
        .map_or(0, |live| all * 100 / live.weight.max(1))
}

/// Returns how much garbage the disk tolerates: a third of the free space above the reserve. The
/// rest is for the commits and the WAL that are written until a merge has freed it.
fn garbage_max(space: DiskSpace) -> u64 {
    let above_reserve = space.available.saturating_sub(space.reserve());
    // Without a little of this, every checkpoint below the reserve would rewrite all data.
    let within_reserve = space
        .available
        .min(space.reserve())
        .saturating_sub(space.floor());
    above_reserve / 3 + within_reserve / 8
}

fn garbage(runs: &Runs) -> u64 {
    runs.weight().saturating_sub(runs.live_weight())
}

/// Whether all runs must be merged because the disk needs the space of their garbage.
pub(super) fn crowds_disk(runs: &Runs, space: DiskSpace) -> bool {
    runs.runs.len() > 1 && garbage(runs) > garbage_max(space)
}

/// Returns the number of compaction steps for which a commit of about `commit_bytes` must wait. The
/// number rises with the backlog of the compaction, so writes slow down gradually.
pub(super) fn debt(runs: &Runs, space: DiskSpace, commit_bytes: u64) -> u64 {
    if space.available < space.reserve() {
        return u64::MAX;
    }

    let mut by_space = 0;
    if crowds_disk(runs, space) {
        // At this pace, all files are merged before the commits have added `tolerated` again.
        // Narrowed merges need several passes, so the pace also drops as the garbage grows.
        let tolerated = garbage_max(space) as f64;
        let pace = runs.files().count() as f64 * commit_bytes as f64 / tolerated;
        by_space = (pace * garbage(runs) as f64 / tolerated) as u64;
    }
    let by_garbage = amplification(runs)
        .saturating_sub(DELAYED_AT)
        .div_ceil(4)
        .min(8);
    let by_runs = runs.runs.len().saturating_sub(RUNS_MAX) as u64;
    by_space.max(by_garbage).max(by_runs)
}

/// Returns the positions of consecutive sorted runs of the LSM tree to merge, or `None` if no merge
/// should begin now. `busy` has the ids of the runs that are pinned, or that other merges use.
pub(super) fn choose(runs: &Runs, busy: &[u64], space: DiskSpace) -> Option<Range<usize>> {
    let count = runs.runs.len();
    let has_garbage = amplification(runs) > MERGED_AT || crowds_disk(runs, space);
    if has_garbage && (busy.is_empty() || count < RUNS_MAX) && !is_bottom_busy(runs, busy) {
        // No further merge begins meanwhile, or this one would never find all runs free.
        return busy.is_empty().then_some(0..count);
    }
    let weights: Vec<u64> = runs.runs.iter().map(Run::weight).collect();
    let sum = |window: &Range<usize>| weights[window.clone()].iter().sum::<u64>();
    let windows = (0..count)
        .flat_map(|start| (start + SIMILAR_RUNS_MIN..=count).map(move |end| start..end))
        .filter(|window| {
            runs.runs[window.clone()]
                .iter()
                .all(|run| !busy.contains(&run.id))
        });
    let is_similar = |window: &Range<usize>| {
        weights[window.clone()]
            .iter()
            .all(|one| one * GROWTH_MIN <= sum(window))
    };
    let cheapest = || {
        windows
            .clone()
            .min_by_key(sum)
            .filter(|_| count >= RUNS_MAX)
    };
    windows
        .clone()
        .filter(is_similar)
        .max_by_key(Range::len)
        .or_else(cheapest)
        .or_else(|| slowing_scans(runs, busy))
}

/// Returns the newest runs, if scans have wasted more on their tombstones than merging them costs.
fn slowing_scans(runs: &Runs, busy: &[u64]) -> Option<Range<usize>> {
    let mut cost = GARBAGE_IGNORED;
    let mut wasted = 0;
    let mut window = None;
    for (at, run) in runs
        .runs
        .iter()
        .enumerate()
        .take_while(|(_, run)| !busy.contains(&run.id))
    {
        cost += run.weight();
        wasted += run.wasted();
        if run.wasted() > 0 && wasted > cost {
            window = Some(0..at + 1);
        }
    }
    window
}

/// Returns the working space that all merges together may need: what is free above the reserve, but
/// at least their half of the floor.
pub(super) fn merge_budget(space: DiskSpace) -> u64 {
    space
        .available
        .saturating_sub(space.reserve())
        .max(space.floor() / 2)
}

/// Returns the maximum extra disk space, in bytes, that a merge of the runs at `window` needs. That
/// is the file of one step, and one of each run, because a file is deleted only after its last key.
pub(super) fn working_space(runs: &Runs, window: Range<usize>, file_bytes: u64) -> u64 {
    let largest = runs.runs[window]
        .iter()
        .filter_map(|run| run.files.iter().map(|file| file.info().len).max());
    (file_bytes + largest.sum::<u64>()).min(runs.live_weight())
}

/// Shrinks `window` from its heavier end until its merge fits into `budget`, or has only two runs.
/// Each such merge leaves fewer runs, so the whole window fits eventually.
pub(super) fn narrow(
    runs: &Runs,
    mut window: Range<usize>,
    file_bytes: u64,
    budget: u64,
) -> Range<usize> {
    while window.len() > 2 && working_space(runs, window.clone(), file_bytes) > budget {
        if runs.runs[window.start].weight() > runs.runs[window.end - 1].weight() {
            window.start += 1;
        } else {
            window.end -= 1;
        }
    }
    window
}

fn is_bottom_busy(runs: &Runs, busy: &[u64]) -> bool {
    runs.runs.last().is_some_and(|run| busy.contains(&run.id))
}

/// A merge of sorted runs that is in progress. Its output run directly follows the input runs in
/// the list of runs, and shares no key with them.
pub(super) struct Merge {
    inputs: Vec<u64>,
    output: u64,
    entries: Merged,
    working_space: u64,
}

impl Merge {
    /// Begins to merge the runs at the positions `window` into a new run with the id `output`.
    pub(super) fn new(
        runs: &Runs,
        window: Range<usize>,
        output: u64,
        working_space: u64,
    ) -> Result<Self, StorageError> {
        let inputs = &runs.runs[window];
        let all = |run: &Run| {
            run.entries(
                (Bound::Unbounded, Bound::Unbounded),
                false,
                SortedFile::all_entries,
            )
        };
        let entries = Merged::new(inputs.iter().map(all).collect(), false)?;
        Ok(Self {
            inputs: inputs.iter().map(|run| run.id).collect(),
            output,
            entries,
            working_space,
        })
    }

    pub(super) fn working_space(&self) -> u64 {
        self.working_space
    }

    pub(super) fn input_count(&self) -> usize {
        self.inputs.len()
    }

    pub(super) fn reads_any(&self, runs: &[u64]) -> bool {
        self.inputs.iter().any(|id| runs.contains(id))
    }

    /// The ids of this merge's input and output runs (sorted sequences of files), which no other
    /// merge may use.
    pub(super) fn runs(&self) -> impl Iterator<Item = u64> {
        self.inputs.iter().copied().chain([self.output])
    }

    /// Merges the next range of keys into at most one new file. Returns whether the merge is
    /// complete. After an error, the caller must drop the merge.
    pub(super) fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        let live = tree.newest().live.clone();
        let file_bytes = tree.file_bytes();
        let written_max = file_bytes
            .min(tree.directory().usable(Purpose::Working) / 2)
            .max(STEP_BYTES_MIN.min(file_bytes));
        let is_live = |key: &[u8]| {
            let table = u64::from_be_bytes(*key.first_chunk().expect("each key names its table"));
            live.as_ref()
                .is_none_or(|live| live.tables.binary_search(&table).is_ok())
        };
        let mut tombstones =
            Tombstones::above(tree.newest().older_than(&Vec::from_iter(self.runs())));
        let mut writer = None::<FileWriter>;
        let mut read = 0;
        let mut last = None;
        let is_complete = loop {
            let Some(entry) = self.entries.next()? else {
                break true;
            };
            (read, last) = (read + weight(&entry), Some(entry.0.clone()));
            if is_live(&entry.0) && (entry.1.is_some() || tombstones.must_keep(&entry.0)?) {
                let writer = match &mut writer {
                    Some(writer) => writer,
                    None => writer.insert(FileWriter::create(tree.directory(), Purpose::Working)?),
                };
                writer.push(entry)?;
            }
            if tree.is_closing() {
                return Ok(true);
            }
            if writer
                .as_ref()
                .is_some_and(|writer| writer.weight() >= written_max)
                || read >= 4 * file_bytes
            {
                break false;
            }
        };
        let file = writer.map(FileWriter::finish).transpose()?;
        file.iter().for_each(|file| tree.charge(file.info().len));
        tree.update(|runs| {
            let runs = &mut runs.runs;
            if runs.iter().all(|run| run.id != self.output) {
                let oldest = runs.iter().rposition(|run| self.inputs.contains(&run.id));
                let output = Run::new(self.output, Vec::new());
                runs.insert(oldest.map_or(runs.len(), |at| at + 1), output);
            }
            for run in runs.iter_mut() {
                if run.id == self.output {
                    run.files.extend(file.clone());
                } else if self.inputs.contains(&run.id) {
                    if let Some(last) = last.as_ref().filter(|last| last[..] > run.moved[..]) {
                        run.moved = last.to_vec();
                    }
                    run.files
                        .retain(|file| !is_complete && file.info().keys.1 > run.moved);
                }
            }
            runs.retain(|run| !run.files.is_empty());
        })?;
        Ok(is_complete)
    }
}

/// Decides which tombstones a merge must keep, because they hide a value in an older run.
///
/// The Bloom filters rule out most other keys, but confirming a value reads the disk. Needed
/// tombstones come in runs, so each one doubles the number that is kept without a lookup.
struct Tombstones {
    older: Runs,
    unchecked_left: u32,
    backoff: u32,
}

impl Tombstones {
    fn above(older: Runs) -> Self {
        Self {
            older,
            unchecked_left: 0,
            backoff: 0,
        }
    }

    fn must_keep(&mut self, key: &[u8]) -> Result<bool, StorageError> {
        if self.unchecked_left > 0 {
            self.unchecked_left -= 1;
            return Ok(true);
        }

        let is_needed = self.older.has_value(key)?;
        if is_needed {
            self.unchecked_left = self.backoff;
            self.backoff = (2 * self.backoff + 1).min(UNCHECKED_MAX);
        } else {
            self.backoff = 0;
        }
        Ok(is_needed)
    }
}
