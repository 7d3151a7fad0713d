//! Schedules merge steps within the available disk space.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Weak;
use std::thread;
use std::time::Duration;

use hovercraft_core::storage::{DiskSpace, StorageError};

use super::compaction::{self, Merge};
use super::runs::{Run, Runs};
use super::tree::Tree;

/// Bounds the wait for reads of a replaced version. Anything longer-lived is a view.
const READ_POLLS_MAX: u32 = 200;
const READ_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Merges runs until the tree is closed or fails.
pub(super) fn run(tree: &Tree) {
    let mut compactor = Compactor::default();
    while !tree.is_closing() {
        tree.await_credit(|| compaction::crowds_disk(&tree.newest(), tree.directory().space()));
        tree.begin_step();
        match compactor.step(tree) {
            Ok(true) => tree.count_step(),
            Ok(false) | Err(StorageError::Full(_)) => tree.rest(compactor.is_paused()),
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
    /// Whether releasing a pin might unblock more work.
    fn is_paused(&self) -> bool {
        !self.merges.is_empty() || !self.views.is_empty()
    }

    /// Starts a merge if needed and advances the next one. Returns `false` if none can run.
    fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        self.find_views(tree);
        let runs = tree.newest();
        let space = tree.directory().space();
        let pinned = self.pinned_runs(&runs, space);

        // Another process may have taken the space these merges counted on. Finished steps are
        // kept.
        let budget = compaction::merge_budget(space);
        let inputs: usize = self.merges.iter().map(Merge::input_count).sum();
        if space.available < space.reserve() && self.working_space() > budget && inputs > 2 {
            self.merges.clear();
        }

        let merging = self.merges.iter().flat_map(Merge::runs);
        let busy: Vec<_> = merging.chain(pinned.iter().copied()).collect();
        if let Some(wanted) = compaction::choose(&runs, &busy, space) {
            let file_bytes = tree.file_bytes();
            let left = budget.saturating_sub(self.working_space());
            let window = compaction::narrow(&runs, wanted, file_bytes, left);
            let needed = compaction::working_space(&runs, window.clone(), file_bytes);
            if needed <= left || self.merges.is_empty() {
                let output = tree.directory().new_number();
                self.merges
                    .push_front(Merge::new(&runs, window, output, needed)?);
            }
        }
        // This version would pin the files that the step replaces.
        drop(runs);

        let next = self
            .merges
            .iter()
            .position(|merge| !merge.reads_any(&pinned));
        let Some(mut merge) = next.and_then(|at| self.merges.remove(at)) else {
            return Ok(false);
        };
        if !merge.step(tree)? {
            self.merges.push_back(merge);
        }
        Ok(true)
    }

    fn working_space(&self) -> u64 {
        self.merges.iter().map(Merge::working_space).sum()
    }

    /// Updates `views`. If space is tight, first waits for ordinary reads to release the files that
    /// the last step replaced.
    fn find_views(&mut self, tree: &Tree) {
        let replaced = tree.take_replaced();
        let is_used = |version: &Weak<Runs>| version.strong_count() > 0;
        if !fits_copy(tree.directory().space(), tree.newest().weight()) {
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

    /// Ids of the runs to leave alone. Merging pinned files only duplicates them, so it has to wait
    /// unless the copy fits.
    fn pinned_runs(&self, runs: &Runs, space: DiskSpace) -> Vec<u64> {
        let mut numbers = BTreeSet::new();
        for view in self.views.iter().filter_map(Weak::upgrade) {
            numbers.extend(view.files().map(|file| file.info().number));
        }

        let is_pinned = |run: &&Run| {
            run.files
                .iter()
                .any(|file| numbers.contains(&file.info().number))
        };
        let pinned = runs.runs.iter().filter(is_pinned);

        let pinned_weight: u64 = pinned.clone().map(Run::weight).sum();
        let copy = pinned_weight.min(runs.live_weight());
        if fits_copy(space, copy) {
            Vec::new()
        } else {
            pinned.map(|run| run.id).collect()
        }
    }
}

/// Whether `bytes` more stay clear of the reserve, below which the node drops its views.
fn fits_copy(space: DiskSpace, bytes: u64) -> bool {
    space.available >= space.reserve() + space.floor() + bytes
}
