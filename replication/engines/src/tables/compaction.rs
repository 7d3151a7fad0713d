//! Size-tiered compaction of the table files.
//!
//! Every commit adds a sorted *run* of entries, and a read may have to search all runs. Compaction
//! merges runs to limit their number and to reclaim the space of deleted data.
//!
//! Ten runs of similar size are merged into one, and all runs are merged once they take 1.5 times
//! the space of the live data. Each entry is thus written about five times, and the files stay
//! under twice the data size.
//!
//! That suits writes and lookups, but a scan has to seek in every run, and to skip the tombstones
//! of deleted keys. So the newest runs are also merged once scans have [wasted](Run::wasted) more
//! work than the merge would cost.
//!
//! A merge advances in *steps*. Each step writes one output file and removes the input files that
//! have been fully merged. As a result, a merge needs little extra space, and a long merge doesn't
//! hold up short ones.

use std::ops::{Bound, Range};
use std::sync::Arc;

use hovercraft_core::storage::{DiskSpace, StorageError};

use super::directory::Purpose;
use super::file::{Direction, FileWriter, SortedFile};
use super::run::Run;
use super::runs::{MergeIterator, Runs};
use super::tree::Tree;

const SIMILAR_RUNS_MIN: usize = 10;
/// Runs are similar in size if their total is at least this many times the largest.
const GROWTH_MIN: u64 = 5;
/// At this many runs, we merge even dissimilar ones. Above it, commits wait.
const RUNS_MAX: usize = 32;

const FULL_MERGE_AMPLIFICATION_PERCENT: u64 = 150;
const THROTTLE_AMPLIFICATION_PERCENT: u64 = 170;
const NEGLIGIBLE_GARBAGE_BYTES: u64 = 256 << 10;

const STEP_OUTPUT_BYTES_MIN: u64 = 64 << 10;

const UNCHECKED_TOMBSTONES_MAX: u32 = 255;

/// Total weight as a percentage of the live weight; 0 if that is unknown or there is nothing to
/// merge.
fn amplification_percent(runs: &Runs) -> u64 {
    let all = runs.weight().saturating_sub(NEGLIGIBLE_GARBAGE_BYTES);
    match &runs.live {
        Some(live) if runs.runs.len() > 1 => all * 100 / live.weight.max(1),
        _ => 0,
    }
}

/// Returns the garbage tolerated before a full merge: about a third of the free space above the
/// reserve. The rest absorbs commits and WAL writes during the merge.
fn garbage_max(space: DiskSpace) -> u64 {
    let above_reserve = space.available.saturating_sub(space.reserve());
    // Without some allowance here, every checkpoint below the reserve would rewrite all data.
    let within_reserve = space
        .available
        .min(space.reserve())
        .saturating_sub(space.floor());
    above_reserve / 3 + within_reserve / 8
}

fn garbage(runs: &Runs) -> u64 {
    runs.weight().saturating_sub(runs.live_weight())
}

pub(super) fn has_excess_garbage(runs: &Runs, space: DiskSpace) -> bool {
    runs.runs.len() > 1 && garbage(runs) > garbage_max(space)
}

/// Returns how many compaction steps a commit must wait for. This grows with the backlog, for
/// gradual backpressure.
pub(super) fn steps_before_commit(runs: &Runs, space: DiskSpace, commit_bytes: u64) -> u64 {
    if space.available < space.reserve() {
        return u64::MAX;
    }

    let mut steps_for_space = 0;
    if has_excess_garbage(runs, space) {
        // At this pace, all files are merged before commits add another `tolerated` bytes. Narrowed
        // merges take several passes, so we also scale with the garbage.
        let tolerated = garbage_max(space) as f64;
        let pace = runs.files().count() as f64 * commit_bytes as f64 / tolerated;
        steps_for_space = (pace * garbage(runs) as f64 / tolerated) as u64;
    }

    let excess_percent = amplification_percent(runs).saturating_sub(THROTTLE_AMPLIFICATION_PERCENT);
    let steps_for_garbage = excess_percent.div_ceil(4).min(8);
    let steps_for_runs = runs.runs.len().saturating_sub(RUNS_MAX) as u64;
    steps_for_space.max(steps_for_garbage).max(steps_for_runs)
}

/// Picks consecutive runs to merge, avoiding the `busy` ids (pinned or already being merged).
pub(super) fn choose_window(runs: &Runs, busy: &[u64], space: DiskSpace) -> Option<Range<usize>> {
    let count = runs.runs.len();
    let needs_full_merge = amplification_percent(runs) > FULL_MERGE_AMPLIFICATION_PERCENT
        || has_excess_garbage(runs, space);
    if needs_full_merge {
        if busy.is_empty() {
            return Some(0..count);
        }
        // Let the other merges finish first, or the runs would never all be free.
        if count < RUNS_MAX && !is_oldest_run_busy(runs, busy) {
            return None;
        }
    }

    let weights: Vec<u64> = runs.runs.iter().map(Run::weight).collect();
    let total_weight = |window: &Range<usize>| weights[window.clone()].iter().sum::<u64>();
    let is_free = |window: &Range<usize>| {
        runs.runs[window.clone()]
            .iter()
            .all(|run| !busy.contains(&run.id))
    };
    let is_similar = |window: &Range<usize>| {
        weights[window.clone()]
            .iter()
            .all(|weight| weight * GROWTH_MIN <= total_weight(window))
    };
    let windows = (0..count)
        .flat_map(|start| (start + SIMILAR_RUNS_MIN..=count).map(move |end| start..end))
        .filter(is_free);

    if let Some(window) = windows.clone().filter(is_similar).max_by_key(Range::len) {
        return Some(window);
    }
    if count >= RUNS_MAX
        && let Some(cheapest) = windows.min_by_key(total_weight)
    {
        return Some(cheapest);
    }
    choose_window_for_scans(runs, busy)
}

/// Picks the newest runs if scans have wasted more work on them than a merge costs.
fn choose_window_for_scans(runs: &Runs, busy: &[u64]) -> Option<Range<usize>> {
    let mut cost = NEGLIGIBLE_GARBAGE_BYTES;
    let mut wasted = 0;
    let mut window = None;
    for (position, run) in runs.runs.iter().enumerate() {
        if busy.contains(&run.id) {
            break;
        }
        cost += run.weight();
        wasted += run.wasted();
        if run.wasted() > 0 && wasted > cost {
            window = Some(0..position + 1);
        }
    }
    window
}

pub(super) fn merge_budget(space: DiskSpace) -> u64 {
    space
        .available
        .saturating_sub(space.reserve())
        .max(space.floor() / 2)
}

/// Peak extra disk space for merging `window`: one output file, plus one file per input run, since
/// a file is deleted only after its last key.
pub(super) fn working_space(runs: &Runs, window: Range<usize>, file_bytes: u64) -> u64 {
    let largest_files = runs.runs[window]
        .iter()
        .filter_map(|run| run.files.iter().map(|file| file.info().len).max());
    (file_bytes + largest_files.sum::<u64>()).min(runs.live_weight())
}

/// Trims the heavier end of `window` until it fits `budget` or is down to two runs.
pub(super) fn narrow_window(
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

fn is_oldest_run_busy(runs: &Runs, busy: &[u64]) -> bool {
    runs.runs.last().is_some_and(|run| busy.contains(&run.id))
}

/// A merge in progress. Its output run sits right after the inputs and shares no keys with them.
pub(super) struct Merge {
    inputs: Vec<u64>,
    output: u64,
    entries: MergeIterator,
    working_space: u64,
}

impl Merge {
    pub(super) fn new(
        runs: &Runs,
        window: Range<usize>,
        output: u64,
        working_space: u64,
    ) -> Result<Self, StorageError> {
        let inputs = &runs.runs[window];
        let entries_of = |run: &Run| {
            let all_keys = (Bound::Unbounded, Bound::Unbounded);
            run.entries(all_keys, Direction::Forward, SortedFile::all_entries)
        };
        let entries =
            MergeIterator::new(inputs.iter().map(entries_of).collect(), Direction::Forward)?;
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

    pub(super) fn run_ids(&self) -> impl Iterator<Item = u64> {
        self.inputs.iter().copied().chain([self.output])
    }

    /// Returns whether the merge is complete. After an error, the merge must be dropped.
    pub(super) fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        let live = tree.newest().live.clone();
        let file_bytes = tree.file_bytes();
        let output_weight_max = file_bytes
            .min(tree.directory().usable_bytes(Purpose::Working) / 2)
            .max(STEP_OUTPUT_BYTES_MIN.min(file_bytes));
        let input_weight_max = 4 * file_bytes;
        let is_table_live = |key: &[u8]| {
            let prefix = key.first_chunk().expect("every key starts with a table id");
            let table = u64::from_be_bytes(*prefix);
            live.as_ref()
                .is_none_or(|live| live.tables.binary_search(&table).is_ok())
        };
        let mut tombstones =
            TombstoneFilter::new(tree.newest().older_than(&Vec::from_iter(self.run_ids())));

        let mut writer = None::<FileWriter>;
        let mut input_weight = 0;
        let mut last_key = None;
        let is_complete = loop {
            let Some(entry) = self.entries.next()? else {
                break true;
            };
            input_weight += entry.weight();
            last_key = Some(entry.key.clone());

            let should_keep = is_table_live(&entry.key)
                && (entry.value.is_some() || tombstones.must_keep(&entry.key)?);
            if should_keep {
                let writer = match &mut writer {
                    Some(writer) => writer,
                    None => writer.insert(FileWriter::create(tree.directory(), Purpose::Working)?),
                };
                writer.push(entry)?;
            }

            if tree.is_closing() {
                return Ok(true);
            }
            let is_full = writer
                .as_ref()
                .is_some_and(|writer| writer.weight() >= output_weight_max);
            if is_full || input_weight >= input_weight_max {
                break false;
            }
        };

        let file = writer.map(FileWriter::finish).transpose()?;
        if let Some(file) = &file {
            tree.charge_credit(file.info().len);
        }

        tree.update(|runs| {
            self.add_output(&mut runs.runs, file.as_ref());
            self.trim_inputs(&mut runs.runs, last_key.as_deref(), is_complete);
        })?;
        Ok(is_complete)
    }

    fn trim_inputs(&self, runs: &mut Vec<Run>, last_key: Option<&[u8]>, is_complete: bool) {
        for run in runs.iter_mut().filter(|run| self.inputs.contains(&run.id)) {
            if let Some(last_key) = last_key
                && last_key > &run.merged_through[..]
            {
                run.merged_through = last_key.to_vec();
            }
            run.files
                .retain(|file| !is_complete && file.info().last_key > run.merged_through);
        }
        runs.retain(|run| !run.files.is_empty());
    }

    fn add_output(&self, runs: &mut Vec<Run>, file: Option<&Arc<SortedFile>>) {
        if let Some(output) = runs.iter_mut().find(|run| run.id == self.output) {
            output.files.extend(file.cloned());
            return;
        }

        let mut output = Run::new(self.output, Vec::new());
        output.files.extend(file.cloned());
        let oldest_input = runs.iter().rposition(|run| self.inputs.contains(&run.id));
        let position = oldest_input.map_or(runs.len(), |oldest| oldest + 1);
        runs.insert(position, output);
    }
}

/// Decides which tombstones still shadow a value in an older run.
///
/// Confirming a Bloom filter hit costs a disk read. Needed tombstones tend to cluster, so each one
/// found doubles the number of following tombstones that are kept without a lookup.
struct TombstoneFilter {
    older: Runs,
    unchecked_left: u32,
    backoff: u32,
}

impl TombstoneFilter {
    fn new(older: Runs) -> Self {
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
            self.backoff = (2 * self.backoff + 1).min(UNCHECKED_TOMBSTONES_MAX);
        } else {
            self.backoff = 0;
        }
        Ok(is_needed)
    }
}
