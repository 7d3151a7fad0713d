//! A sorted run: one level of a tree.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hovercraft_core::storage::StorageError;
use lsm_tree::Slice;

use super::file::{Direction, Entries, SortedFile};

/// Non-overlapping files in key order.
#[derive(Clone)]
pub(super) struct Run {
    /// Stable while merges change the files. Not persisted.
    pub(super) id: u64,
    /// A merge has moved the keys up to this one to another run.
    pub(super) merged_through: Vec<u8>,
    pub(super) files: Vec<Arc<SortedFile>>,
    wasted: Arc<AtomicU64>,
}

impl Run {
    pub(super) fn new(id: u64, files: Vec<Arc<SortedFile>>) -> Self {
        Self {
            id,
            merged_through: Vec::new(),
            files,
            wasted: Arc::default(),
        }
    }

    /// The work that scans have spent on deleted keys and on seeks, and that merging this run with
    /// all newer ones would have saved. The unit is the work of merging one byte.
    pub(super) fn wasted(&self) -> u64 {
        self.wasted.load(Relaxed)
    }

    pub(super) fn add_wasted(&self, work: u64) {
        self.wasted.fetch_add(work, Relaxed);
    }

    pub(super) fn weight(&self) -> u64 {
        self.files.iter().map(|file| file.info().weight).sum()
    }

    pub(super) fn entries(
        &self,
        keys: KeyRange,
        direction: Direction,
        open: impl Fn(&Arc<SortedFile>) -> Result<Entries, StorageError> + 'static,
    ) -> Entries {
        let (lower, upper) = keys;
        let lower = match &lower {
            Bound::Included(key) | Bound::Excluded(key) if key[..] > self.merged_through[..] => {
                lower
            }
            _ => Bound::Excluded(self.merged_through[..].into()),
        };
        let from_lower = (lower, Bound::Unbounded);
        let to_upper = (Bound::Unbounded, upper);

        let start = self
            .files
            .partition_point(|file| !contains(&from_lower, &file.info().last_key));
        let end = self
            .files
            .partition_point(|file| contains(&to_upper, &file.info().first_key));
        let mut files = self.files[start..end.max(start)].to_vec();
        let (start_bound, end_bound) = match direction {
            Direction::Forward => (from_lower, to_upper),
            Direction::Reverse => {
                files.reverse();
                (to_upper, from_lower)
            }
        };

        let entries = files
            .into_iter()
            .flat_map(move |file| {
                open(&file).unwrap_or_else(|error| Box::new([Err(error)].into_iter()))
            })
            .skip_while(
                move |entry| matches!(entry, Ok(entry) if !contains(&start_bound, &entry.key)),
            )
            .take_while(
                move |entry| !matches!(entry, Ok(entry) if !contains(&end_bound, &entry.key)),
            );
        Box::new(entries)
    }

    /// Starts a scan of `keys`, and reads its first entry.
    pub(super) fn seek(&self, (lower, upper): KeyRange, direction: Direction) -> Entries {
        let start = match (direction, &lower) {
            (Direction::Reverse, _) => upper.clone(),
            (_, Bound::Included(key) | Bound::Excluded(key))
                if key[..] < self.merged_through[..] =>
            {
                Bound::Excluded(self.merged_through[..].into())
            }
            _ => lower.clone(),
        };
        let open = move |file: &Arc<SortedFile>| file.entries_from(start.clone(), direction);

        let mut entries = self.entries((lower, upper), direction, open).peekable();
        entries.peek();
        Box::new(entries)
    }
}

pub(super) type KeyRange = (Bound<Slice>, Bound<Slice>);

fn contains((lower, upper): &KeyRange, key: &[u8]) -> bool {
    let lower = lower.as_ref().map(|key| &key[..]);
    let upper = upper.as_ref().map(|key| &key[..]);
    RangeBounds::<[u8]>::contains(&(lower, upper), key)
}
