//! Schedules merge steps within the available disk space.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Weak;
use std::thread;
use std::time::Duration;

use hovercraft_core::storage::{DiskSpace, StorageError};

use super::compaction::{self, Merge};
use super::run::Run;
use super::runs::Runs;
use super::tree::Tree;

const READ_POLLS_MAX: u32 = 200;
const READ_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn run(tree: &Tree) {
    let mut compactor = Compactor::default();
    while !tree.is_closing() {
        tree.await_credit(|| {
            compaction::has_excess_garbage(&tree.newest(), tree.directory().space())
        });
        tree.begin_step();
        match compactor.step(tree) {
            Ok(true) => tree.count_step(),
            Ok(false) | Err(StorageError::Full(_)) => tree.wait_for_work(compactor.is_paused()),
            Err(error) => {
                tree.fail(error);
                return;
            }
        }
    }
}

#[derive(Default)]
struct Compactor {
    /// Unfinished merges, served round-robin.
    merges: VecDeque<Merge>,
    /// Replaced versions that are still in use, and so pin their files.
    views: Vec<Weak<Runs>>,
}

impl Compactor {
    fn is_paused(&self) -> bool {
        !self.merges.is_empty() || !self.views.is_empty()
    }

    /// Advances one merge by a step, or returns `false` if none can run.
    fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        self.update_views(tree);
        let runs = tree.newest();
        let space = tree.directory().space();
        let pinned = self.pinned_runs(&runs, space);

        // Abandon the merges if another process has taken their space. Finished steps are kept.
        let budget = compaction::merge_budget(space);
        let input_count: usize = self.merges.iter().map(Merge::input_count).sum();
        if space.available < space.reserve() && self.working_space() > budget && input_count > 2 {
            self.merges.clear();
        }

        let merging = self.merges.iter().flat_map(Merge::run_ids);
        let busy: Vec<_> = merging.chain(pinned.iter().copied()).collect();
        if let Some(candidate) = compaction::choose_window(&runs, &busy, space) {
            let file_bytes = tree.file_bytes();
            let budget_left = budget.saturating_sub(self.working_space());
            let window = compaction::narrow_window(&runs, candidate, file_bytes, budget_left);
            let needed = compaction::working_space(&runs, window.clone(), file_bytes);
            if needed <= budget_left || self.merges.is_empty() {
                let output = tree.directory().allocate_number();
                self.merges
                    .push_front(Merge::new(&runs, window, output, needed)?);
            }
        }
        // This version would pin the files that the step replaces.
        drop(runs);

        let runnable = self
            .merges
            .iter()
            .position(|merge| !merge.reads_any(&pinned));
        let Some(mut merge) = runnable.and_then(|position| self.merges.remove(position)) else {
            return Ok(false);
        };
        let is_complete = merge.step(tree)?;
        if !is_complete {
            self.merges.push_back(merge);
        }
        Ok(true)
    }

    fn working_space(&self) -> u64 {
        self.merges.iter().map(Merge::working_space).sum()
    }

    /// Records the replaced versions that are still in use.
    ///
    /// If space is tight, waits briefly for ordinary reads to release the replaced versions, so
    /// that they don't count as views.
    fn update_views(&mut self, tree: &Tree) {
        let replaced = tree.take_replaced();
        let is_used = |version: &Weak<Runs>| version.strong_count() > 0;
        if !has_space_for(tree.directory().space(), tree.newest().weight()) {
            for _ in 0..READ_POLLS_MAX {
                if !replaced.iter().any(is_used) {
                    break;
                }
                thread::park_timeout(READ_POLL_INTERVAL);
            }
        }

        self.views.extend(replaced);
        self.views.retain(is_used);
    }

    /// Returns the runs that must not be merged now. Merging files that a view still uses
    /// duplicates them, so it's allowed only if the copy fits.
    fn pinned_runs(&self, runs: &Runs, space: DiskSpace) -> Vec<u64> {
        let mut files_in_use = BTreeSet::new();
        for view in self.views.iter().filter_map(Weak::upgrade) {
            files_in_use.extend(view.files().map(|file| file.info().number));
        }

        let is_pinned = |run: &&Run| {
            run.files
                .iter()
                .any(|file| files_in_use.contains(&file.info().number))
        };
        let pinned = runs.runs.iter().filter(is_pinned);

        let pinned_weight: u64 = pinned.clone().map(Run::weight).sum();
        let copy_bytes = pinned_weight.min(runs.live_weight());
        if has_space_for(space, copy_bytes) {
            Vec::new()
        } else {
            pinned.map(|run| run.id).collect()
        }
    }
}

/// Below the reserve, the node drops its views.
fn has_space_for(space: DiskSpace, bytes: u64) -> bool {
    space.available >= space.reserve() + space.floor() + bytes
}
