//! Stores a table as layers of in-memory changes on top of an optional file.
//!
//! A copy of a table, such as the one that a checkpoint takes, shares the original's layers. Shared
//! layers are immutable, so the next write starts a new layer on top. Once the copy is dropped,
//! each write also merges a few changes into a lower layer.

use std::collections::BTreeMap;
use std::collections::btree_map::{Entry, IntoIter};
use std::fmt;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::file::{Base, UNREADABLE};
use super::gaps::{Gaps, Span};
use super::key::Key;
use super::page::Page;
use super::pair_hash::pair_hash;
use super::{Scan, scope};
use crate::panics::lock;
use crate::service::read_view::ViewRefusal;
use crate::small_bytes::SmallBytes;

/// Changes merged downwards per write. Must exceed 1 so that merging catches up.
const MERGES_PER_CHANGE: usize = 4;

/// A copy duplicates a top layer up to this size instead of sharing it, so that overlapping copies
/// don't pile up layers.
const COPIED_CHANGES_MAX: usize = 128;

/// Layers at which a table refuses further views, because each lookup searches all layers.
const VIEW_DEPTH_MAX: usize = 4;

const CHANGE_OVERHEAD: usize = 128;

/// Extra growth, in bytes, for changing an [old](super::StoredValue::is_old) row.
///
/// Replaying that change after a reboot takes a disk read, however small the row is. Growth makes
/// checkpoints due, so this limits a replay to about 4,000 such reads per 8 MiB of the threshold.
const OLD_ROW_GROWTH: usize = 2 << 10;

const REPORTED_GAPS_MAX: usize = 16;

type KeyCallback<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;

/// Changes by key, with `None` for a tombstone.
type Layer = BTreeMap<Key, Option<Value>>;

/// A value with its row's hash, so that the next write to the key needn't rehash the old row.
#[derive(Clone)]
struct Value {
    bytes: SmallBytes,
    hash: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) len: u64,
    /// Keys plus values.
    pub(crate) bytes: u64,
    pub(crate) hash: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> u64 {
        let hash = pair_hash(key, value);
        self.len += 1;
        self.bytes += (key.len() + value.len()) as u64;
        self.hash = self.hash.wrapping_add(hash);
        hash
    }

    fn remove(&mut self, key: &[u8], value: &Value) {
        self.len -= 1;
        self.bytes -= (key.len() + value.bytes.len()) as u64;
        self.hash = self.hash.wrapping_sub(value.hash);
    }
}

#[derive(Default)]
pub(crate) struct Layers {
    /// Oldest first.
    layers: Vec<Arc<Layer>>,
    base: Option<Base>,
    totals: Totals,
    /// Copy-on-write, and `None` until a scan finds a gap.
    gaps: Mutex<Option<Arc<Gaps>>>,
    /// Gaps found by [views](Self::view), which share this list with the table.
    reported_gaps: Arc<Mutex<Vec<Span>>>,
    is_view: bool,
    is_closed: bool,
}

impl Layers {
    pub(crate) fn on_disk(base: Base, totals: Totals) -> Self {
        Self {
            base: Some(base),
            totals,
            ..Self::default()
        }
    }

    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) fn base(&self) -> Option<&Base> {
        self.base.as_ref()
    }

    /// Unwinds out of the service if the file was [closed](Self::close), like any failed read.
    #[inline]
    fn base_for_read(&self) -> Option<&Base> {
        if self.is_closed {
            resume_unwind(Box::new(UNREADABLE));
        }
        self.base.as_ref()
    }

    /// Releases the file of a view whose node has stopped.
    pub(crate) fn close(&mut self) {
        self.base = None;
        self.is_closed = true;
    }

    pub(super) fn is_deep(&self) -> bool {
        self.layers.len() >= VIEW_DEPTH_MAX
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<SmallBytes> {
        match find_change(&self.layers, &Key::new(key)) {
            Some(change) => change.map(|value| value.bytes.clone()),
            None => Some(SmallBytes::Long(self.base_for_read()?.get(key)?.bytes)),
        }
    }

    pub(super) fn prefetch(&self, key_bytes: &[u8]) {
        // Handing a cached key to another thread costs more than reading it.
        if let Some(base) = &self.base
            && base.is_cold()
            && find_change(&self.layers, &Key::new(key_bytes)).is_none()
        {
            base.prefetch(key_bytes);
        }
    }

    /// Sets or deletes a key and updates the totals, passing any old value to `on_old` first.
    #[inline(always)]
    pub(super) fn change(
        &mut self,
        key_bytes: &[u8],
        value: Option<&[u8]>,
        mut on_old: impl FnMut(&SmallBytes),
    ) {
        if let Some(gaps) = self.gaps.get_mut().unwrap_or_else(PoisonError::into_inner)
            && value.is_some()
        {
            split_gap_around(gaps, key_bytes);
        }

        // Layers that haven't been merged down yet would shadow this write, so remove the key from
        // them.
        let key = Key::new(key_bytes);
        let index = self.prepare_writable_layer();
        let (lower, unshared_layers) = self.layers.split_at_mut(index);
        let (layer, upper) = unshared_layers
            .split_first_mut()
            .expect("there is a writable layer");
        let upper_change = if upper.is_empty() {
            None
        } else {
            take_newest(upper, &key)
        };

        let len = value.map_or(0, <[u8]>::len);
        let hash = match value {
            Some(value) => self.totals.add(key_bytes, value),
            None => 0,
        };
        let new_change = || {
            value.map(|value| Value {
                bytes: SmallBytes::new(value),
                hash,
            })
        };
        // The old row is the one from the upper layers, if they had a change, or else `fallback`.
        let mut retire_old_row = |fallback: Option<&Value>| {
            if let Some(old) = upper_change.as_ref().map_or(fallback, Option::as_ref) {
                on_old(&old.bytes);
                self.totals.remove(key_bytes, old);
            }
        };

        match unshared_mut(layer).entry(key) {
            Entry::Occupied(mut entry) => {
                retire_old_row(entry.get().as_ref());
                let old_len = entry.get().as_ref().map_or(0, |old| old.bytes.len());
                scope::count_growth(len.saturating_sub(old_len));

                match (entry.get_mut(), value) {
                    (Some(old), Some(value)) => {
                        old.bytes.overwrite(value);
                        old.hash = hash;
                    }
                    // A deletion needs no tombstone if there is no row beneath it.
                    (_, None)
                        if !guard!(
                            "deletion-uncovers-older-row",
                            has_row(lower, self.base.as_ref(), key_bytes)
                        ) =>
                    {
                        _ = entry.remove()
                    }
                    (change, _) => *change = new_change(),
                }
            }
            Entry::Vacant(entry) => {
                let lower_change = find_change(lower, entry.key());
                let on_disk = match &self.base {
                    Some(base) if lower_change.is_none() => base.get(key_bytes),
                    _ => None,
                };
                if on_disk.as_ref().is_some_and(|stored| stored.is_old) {
                    scope::count_growth(OLD_ROW_GROWTH);
                }
                let on_disk = on_disk.map(|stored| Value {
                    hash: pair_hash(key_bytes, &stored.bytes),
                    bytes: SmallBytes::Long(stored.bytes),
                });
                let lower_row = lower_change.unwrap_or(on_disk.as_ref());

                retire_old_row(lower_row);
                if value.is_some() || lower_row.is_some() {
                    scope::count_growth(key_bytes.len() + len + CHANGE_OVERHEAD);
                    entry.insert(new_change());
                }
            }
        }
    }

    #[inline]
    fn prepare_writable_layer(&mut self) -> usize {
        if matches!(&self.layers[..], [only] if Arc::strong_count(only) == 1) {
            0
        } else {
            self.add_or_merge_layer()
        }
    }

    /// Slow path of [`prepare_writable_layer`](Self::prepare_writable_layer).
    ///
    /// Adds a layer if the top one is shared, or else merges a few changes into the writable one.
    #[inline(never)]
    fn add_or_merge_layer(&mut self) -> usize {
        let index = self.first_unshared();
        match self.layers.len() - index {
            0 => self.layers.push(Arc::default()),
            1 => {}
            _ => _ = self.merge_down(index + 1, MERGES_PER_CHANGE),
        }
        index
    }

    /// Moves up to `changes_max` changes from layer `index` into the one below, and returns how
    /// many. Neither layer may be shared.
    fn merge_down(&mut self, index: usize, changes_max: usize) -> usize {
        let is_bottom = index == 1 && self.base.is_none();
        let (lower, upper) = self.layers.split_at_mut(index);
        let lower = unshared_mut(&mut lower[index - 1]);
        let upper = unshared_mut(&mut upper[0]);

        let count = upper.len().min(changes_max);
        for (key, value) in std::iter::from_fn(|| upper.pop_first()).take(count) {
            // A tombstone in the bottom layer has nothing to hide.
            if is_bottom && value.is_none() {
                lower.remove(&key);
            } else {
                lower.insert(key, value);
            }
        }

        if upper.is_empty() {
            self.layers.remove(index);
        }
        count
    }

    /// The index above the highest layer that a copy shares.
    fn first_unshared(&self) -> usize {
        let is_shared = |layer: &Arc<Layer>| Arc::strong_count(layer) > 1;
        let highest_shared = self.layers.iter().rposition(is_shared);
        highest_shared.map_or(0, |shared| shared + 1)
    }

    /// Merges up to `budget` changes, until the table is no longer [deep](Self::is_deep).
    ///
    /// Leaving this to later writes isn't enough, because there may be none between two views.
    pub(super) fn make_room_for_view(&mut self, mut budget: usize) -> Result<(), ViewRefusal> {
        while self.is_deep() {
            let candidates = self.first_unshared() + 1..self.layers.len();
            let Some(smallest) = candidates.min_by_key(|index| self.layers[*index].len()) else {
                // If only checkpoints or clones share the layers, waiting for a read wouldn't help.
                let has_views = Arc::strong_count(&self.reported_gaps) > 1;
                return if has_views {
                    Err(ViewRefusal::Busy)
                } else {
                    Ok(())
                };
            };
            if budget == 0 {
                return Err(ViewRefusal::Merging);
            }
            budget -= self.merge_down(smallest, budget);
        }
        Ok(())
    }

    /// Reads at least one row if the range has any. Remembers a run of leading tombstones as a gap.
    pub(super) fn read_page(&self, scan: Scan<'_>, mut page: Page) -> Page {
        let known_gaps = self.gaps().clone();
        match known_gaps {
            Some(gaps) => self.fill_page_skipping_gaps(&gaps, scan, &mut page),
            None => _ = self.visit(scan, &mut |key, value| page.visit(key, value)),
        }

        if let Some(key) = page.gap_end() {
            let gap = Span::from_scan(scan).truncate_after(key, scan.is_reversed);
            if self.is_view {
                self.report_gap(&gap);
            }
            Arc::make_mut(self.gaps().get_or_insert_default()).insert(gap);
        }
        page
    }

    fn fill_page_skipping_gaps(&self, gaps: &Gaps, scan: Scan<'_>, page: &mut Page) {
        let mut remaining = Span::from_scan(scan);
        let mut gap_to_skip = gaps.at_start_of(&remaining, scan.is_reversed);
        loop {
            if let Some(gap) = gap_to_skip.take() {
                remaining = remaining.remainder_after(gap, scan.is_reversed);
            }
            if remaining.is_empty() {
                return;
            }

            _ = self.visit(remaining.to_scan(scan.is_reversed), &mut |key, value| {
                page.visit(key, value)?;
                if page.should_look_for_gap() {
                    gap_to_skip = gaps.containing(key);
                }
                if gap_to_skip.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            if gap_to_skip.is_none() {
                return;
            }
        }
    }

    /// Scans the file merged with the in-memory layers, until `callback` breaks.
    fn visit(&self, scan: Scan<'_>, callback: &mut KeyCallback<'_>) -> ControlFlow<()> {
        let mut buffer = Vec::new();
        let mut visit_change =
            |callback: &mut KeyCallback<'_>, (key, value): (&Key, &Option<Value>)| {
                key.copy_to(&mut buffer);
                callback(&buffer, value.as_ref().map(|value| &value.bytes[..]))
            };

        // A table in memory usually has one layer, which needs no merging.
        if let ([layer], None) = (&self.layers[..], self.base_for_read()) {
            let keys = (scan.keys.0.map(Key::new), scan.keys.1.map(Key::new));
            let mut changes = scan.in_scan_order(layer.range(keys));
            return changes.try_for_each(|change| visit_change(callback, change));
        }

        let mut changes = self.newest_changes(scan).peekable();
        if let Some(base) = self.base_for_read() {
            // Visit the changes that precede a stored row, and then the row or the change that
            // overrides it.
            let mut visit_stored = |key_bytes: &[u8], value: Option<&[u8]>| {
                let stored_key = Key::new(key_bytes);
                while let Some(change) =
                    changes.next_if(|(key, _)| scan.compare(*key, &stored_key).is_lt())
                {
                    visit_change(callback, change)?;
                }
                match changes.next_if(|(key, _)| **key == stored_key) {
                    Some(change) => visit_change(callback, change),
                    None => callback(key_bytes, value),
                }
            };

            let mut flow = ControlFlow::Continue(());
            base.scan(scan, &mut |key, value| {
                flow = visit_stored(key, value);
                flow.is_continue()
            });
            flow?;
        }

        changes.try_for_each(|change| visit_change(callback, change))
    }

    /// Iterates over the latest in-memory change to each key in the range.
    fn newest_changes(&self, scan: Scan<'_>) -> impl Iterator<Item = (&Key, &Option<Value>)> {
        let (lower, upper) = scan.keys;
        let keys = (lower.map(Key::new), upper.map(Key::new));
        let mut layers = Vec::from_iter(
            self.layers
                .iter()
                .map(|layer| scan.in_scan_order(layer.range(keys.clone())).peekable()),
        );

        std::iter::from_fn(move || {
            let heads = layers.iter_mut().filter_map(|layer| Some(layer.peek()?.0));
            let next_key = heads.min_by(|one, other| scan.compare(one, other))?;

            // Advance every layer that has this key. The last of them is the newest.
            let changes = layers
                .iter_mut()
                .filter_map(|layer| layer.next_if(|(key, _)| *key == next_key));
            changes.last()
        })
    }

    fn gaps(&self) -> MutexGuard<'_, Option<Arc<Gaps>>> {
        lock(&self.gaps)
    }

    /// Returns a copy for a slow read, which reports the gaps it finds to this table.
    pub(super) fn view(&self) -> Self {
        // Rows may have been inserted into the gaps that earlier views reported, so rescan them.
        // This records the parts that are still empty.
        let reported = std::mem::take(&mut *lock(&self.reported_gaps));
        for gap in reported {
            self.read_page(gap.to_scan(false), Page::new(1));
        }

        Self {
            reported_gaps: Arc::clone(&self.reported_gaps),
            is_view: true,
            ..self.copy()
        }
    }

    fn report_gap(&self, gap: &Span) {
        let mut reported = lock(&self.reported_gaps);
        if reported.len() < REPORTED_GAPS_MAX {
            reported.push(gap.clone());
        }
    }

    pub(crate) fn copy(&self) -> Self {
        let mut copy = self.share();
        if let Some(top) = copy.layers.last_mut()
            && top.len() <= COPIED_CHANGES_MAX
        {
            *top = Arc::new(Layer::clone(top));
        }
        copy
    }

    /// Like `copy`, but always shares the top layer, so that `rebase` can recognize it.
    pub(crate) fn share(&self) -> Self {
        Self {
            layers: self.layers.clone(),
            base: self.base.as_ref().map(Base::pin),
            totals: self.totals,
            is_closed: self.is_closed,
            gaps: Mutex::new(self.gaps().clone()),
            ..Self::default()
        }
    }

    /// Overrides the totals after a test load of a snapshot, which keeps only some of the rows.
    pub(crate) fn set_totals(&mut self, totals: Totals) {
        self.totals = totals;
    }

    /// Pins the file's current version. Call this before a checkpoint that removes this table from
    /// the file.
    pub(crate) fn pin(&mut self) {
        self.base = self.base.as_ref().map(Base::pin);
    }

    /// Releases the pinned file version, leaving only the changes and totals valid.
    pub(crate) fn drop_base(&mut self) {
        self.base = None;
    }

    /// Takes the changes of a table that will never be read again.
    pub(super) fn discard_changes(&mut self) -> Discarded {
        // A layer that a copy shares is freed with that copy.
        let unshared = self.layers.drain(..).filter_map(Arc::into_inner);
        Discarded(unshared.map(Layer::into_iter).collect())
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Option<Bytes>)> {
        let changes = self.newest_changes(Scan::ascending_from(None));
        changes.map(|(key, value)| {
            (
                key.to_vec(),
                value.as_ref().map(|value| value.bytes.to_bytes()),
            )
        })
    }

    /// Drops the layers shared with the copy `saved`, after a checkpoint has written it to `base`.
    pub(crate) fn rebase(&mut self, saved: &Self, base: Base) {
        let is_saved =
            |layer: &Arc<Layer>| saved.layers.iter().any(|shared| Arc::ptr_eq(shared, layer));
        self.layers
            .retain(|layer| !is_saved(layer) && !mutated!(LaterChangesDropped));
        self.base = Some(base);
    }
}

/// The changes of a dropped table, which can be freed a few at a time.
#[derive(Default)]
pub(crate) struct Discarded(Vec<IntoIter<Key, Option<Value>>>);

impl Discarded {
    /// Frees up to `count` changes, which must be at least 1.
    #[inline]
    pub(crate) fn free(&mut self, count: usize) {
        if let Some(layer) = self.0.last_mut()
            && layer.nth(count - 1).is_none()
        {
            self.0.pop();
        }
    }
}

impl fmt::Debug for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discarded").finish_non_exhaustive()
    }
}

/// Returns the latest change to `key`, which is `Some(None)` for a deletion.
fn find_change<'a>(layers: &'a [Arc<Layer>], key: &Key) -> Option<Option<&'a Value>> {
    layers
        .iter()
        .rev()
        .find_map(|layer| layer.get(key))
        .map(Option::as_ref)
}

#[inline(never)]
fn has_row(layers: &[Arc<Layer>], base: Option<&Base>, key: &[u8]) -> bool {
    match find_change(layers, &Key::new(key)) {
        Some(change) => change.is_some(),
        None => base.is_some_and(|base| base.get(key).is_some()),
    }
}

#[inline(never)]
fn split_gap_around(gaps: &mut Arc<Gaps>, key: &[u8]) {
    if gaps.containing(key).is_some() {
        guard!("row-hidden-by-gap");
        Arc::make_mut(gaps).split_around(key);
    }
}

#[inline(never)]
fn take_newest(layers: &mut [Arc<Layer>], key: &Key) -> Option<Option<Value>> {
    layers
        .iter_mut()
        .filter_map(|layer| unshared_mut(layer).remove(key))
        .reduce(|_, newer| newer)
}

#[inline]
fn unshared_mut(layer: &mut Arc<Layer>) -> &mut Layer {
    Arc::get_mut(layer).expect("no copy shares this layer")
}
