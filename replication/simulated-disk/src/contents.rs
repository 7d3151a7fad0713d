//! Cached and durable contents of simulated files and databases.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use hovercraft_core::file_system;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::faults::Loss;

const PAGE: usize = file_system::PAGE as usize;
/// The unit of atomic writes.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    cached: Vec<u8>,
    /// Never longer than `cached`.
    durable: Vec<u8>,
    dirty_pages: BTreeSet<usize>,
    flipped: BTreeMap<usize, u8>,
    unreadable_pages: BTreeSet<usize>,
}

impl Contents {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.cached
    }

    pub(super) fn make_unreadable(&mut self, at: usize) {
        self.unreadable_pages.insert(at / PAGE);
    }

    pub(super) fn is_readable(&self, offsets: Range<usize>) -> bool {
        self.unreadable_pages
            .iter()
            .all(|page| offsets.end <= page * PAGE || (page + 1) * PAGE <= offsets.start)
    }

    pub(super) fn write(&mut self, bytes: &[u8], at: usize, rng: &mut SmallRng) {
        if bytes.is_empty() {
            return;
        }

        let end = at + bytes.len();
        self.flipped.retain(|offset, _| !(at..end).contains(offset));
        for page in at / PAGE..end.div_ceil(PAGE) {
            // The OS may write a page back at any time, so any version of it may survive.
            let was_dirty = !self.dirty_pages.insert(page);
            if was_dirty && rng.random_ratio(1, 8) {
                self.write_back(page_range(page));
            }
        }

        self.cached.resize(self.cached.len().max(end), 0);
        self.cached[at..end].copy_from_slice(bytes);
    }

    pub(super) fn sync(&mut self) {
        self.durable.resize(self.cached.len(), 0);
        while let Some(page) = self.dirty_pages.pop_first() {
            self.write_back(page_range(page));
        }
    }

    /// Writes only some dirty pages but, like Linux, marks them all clean and keeps them cached.
    pub(super) fn fail_sync(&mut self, rng: &mut SmallRng) {
        self.dirty_pages.retain(|_| rng.random_ratio(1, 4));
        self.sync();
    }

    /// Evicts the clean pages that end within `offsets`, exposing what is really on disk.
    pub(super) fn drop_cache(&mut self, offsets: Range<usize>) {
        let end = (offsets.end / PAGE).min(self.durable.len().div_ceil(PAGE));
        for page in offsets.start / PAGE..end {
            if !self.dirty_pages.contains(&page) {
                let bytes = page * PAGE..self.durable.len().min((page + 1) * PAGE);
                self.cached[bytes.clone()].copy_from_slice(&self.durable[bytes]);
            }
        }
    }

    /// Discards the cache.
    pub(super) fn lose_power(&mut self, loss: Loss, rng: &mut SmallRng) {
        let dirty = std::mem::take(&mut self.dirty_pages);
        if loss == Loss::Random && !dirty.is_empty() {
            // The new length may persist without the new data.
            if rng.random() {
                self.durable.resize(self.cached.len(), 0);
            }

            let survival_rate = [0.0, 0.5, 0.5, 0.9, 1.0][rng.random_range(0..5)];
            for page in dirty {
                for offset in page_range(page).step_by(SECTOR) {
                    if rng.random_bool(survival_rate) {
                        self.write_back(offset..offset + SECTOR);
                    }
                }
            }
        }
        self.cached.clone_from(&self.durable);
    }

    pub(super) fn flip(&mut self, at: usize, mask: u8) -> bool {
        if at >= self.cached.len() || self.flipped.contains_key(&at) {
            return false;
        }

        self.write_back(page_range(at / PAGE));
        self.flipped.insert(at, mask);
        self.cached[at] ^= mask;
        self.durable[at] ^= mask;
        true
    }

    pub(super) fn edit(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        change(&mut self.cached);
        self.durable.clone_from(&self.cached);
        self.dirty_pages.clear();
        self.flipped.clear();
    }

    pub(super) fn has_flips(&self) -> bool {
        !self.flipped.is_empty()
    }

    pub(super) fn keep_flips(&mut self) {
        self.flipped.clear();
    }

    pub(super) fn undo_flips(&mut self) {
        for (at, mask) in std::mem::take(&mut self.flipped) {
            self.cached[at] ^= mask;
            self.durable[at] ^= mask;
        }
    }

    fn write_back(&mut self, offsets: Range<usize>) {
        let offsets = offsets.start..offsets.end.min(self.cached.len());
        if !offsets.is_empty() {
            self.durable.resize(self.durable.len().max(offsets.end), 0);
            self.durable[offsets.clone()].copy_from_slice(&self.cached[offsets]);
        }
    }
}

fn page_range(page: usize) -> Range<usize> {
    page * PAGE..(page + 1) * PAGE
}

#[derive(Clone, Debug, Default)]
pub(super) struct Values {
    durable: BTreeMap<String, Vec<u8>>,
    unsynced: Vec<BTreeMap<String, Vec<u8>>>,
}

impl Values {
    pub(super) fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.unsynced
            .iter()
            .rev()
            .chain([&self.durable])
            .find_map(|values| values.get(key))
            .cloned()
    }

    pub(super) fn put(&mut self, values: &[(&str, Vec<u8>)]) {
        let batch = values
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()));
        self.unsynced.push(batch.collect());
    }

    pub(super) fn sync(&mut self) {
        self.durable.extend(self.unsynced.drain(..).flatten());
    }

    pub(super) fn edit<T>(
        &mut self,
        change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> T,
    ) -> T {
        self.sync();
        change(&mut self.durable)
    }

    /// A database is log-structured, so only a prefix of the unsynced changes can survive.
    pub(super) fn lose_power(&mut self, loss: Loss, rng: &mut SmallRng) {
        let kept = match loss {
            Loss::Random => rng.random_range(0..=self.unsynced.len()),
            Loss::Everything => 0,
        };
        self.unsynced.truncate(kept);
        self.sync();
    }
}
