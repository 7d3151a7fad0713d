//! The contents of one table: [`Layers`] of changes in memory, on top of a file or of nothing.
//!
//! A copy of the table shares its layers, and a shared layer never changes. So the next write
//! begins a new one. When the copy is gone, each write merges a few changes downwards. A checkpoint
//! takes a copy too, and afterwards replaces the shared layers by the file.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::file::Base;
use super::gaps::{Gaps, Span};
use super::key::Key;
use super::page::Page;
use super::pair_hash::pair_hash;
use super::{Scan, scope};
use crate::panics::lock;
use crate::small_bytes::SmallBytes;

/// Number of changes that each write to a table moves from one in-memory layer into the layer
/// below. It must exceed 1, so that merging catches up with the writes.
const MERGES_PER_CHANGE: usize = 4;

/// Maximum size, in changes, up to which a copy of a table duplicates the newest in-memory layer of
/// changes instead of sharing it. Sharing makes the next write start another layer, so this keeps a
/// series of overlapping copies from adding many layers.
const COPIED_CHANGES_MAX: usize = 128;

/// Memory overhead in bytes of one write or deletion that a table holds in memory, in addition to
/// its key and value.
const CHANGE_OVERHEAD: usize = 128;

/// Maximum number of gaps that views have found, and that their table has not confirmed yet.
const REPORTED_GAPS_MAX: usize = 16;

/// Receives each key of a scan, with `None` for a deleted row.
type KeyCallback<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;

/// Changes by key; `None` for a deleted key.
type Layer = BTreeMap<Key, Option<Value>>;

/// A value in a table, with the cached hash of its key-value pair. The next change of that key then
/// need not hash the old pair again.
#[derive(Clone)]
struct Value {
    bytes: SmallBytes,
    hash: u64,
}

/// The number, the size and the combined hash of all pairs of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) len: u64,
    /// Length of all keys and values in bytes.
    pub(crate) bytes: u64,
    pub(crate) hash: u64,
}

impl Totals {
    /// Adds a key-value pair to a table's totals (number of pairs, bytes and hash). Returns the
    /// hash of the pair.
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

/// The contents of one table: layers of changes in memory, on top of an optional file. See the
/// [module](self).
#[derive(Default)]
pub(crate) struct Layers {
    /// The layers of changes in memory, the newest last.
    layers: Vec<Arc<Layer>>,
    base: Option<Base>,
    totals: Totals,
    /// Shared with the copies of this table until one of them changes it. `None` until a scan has
    /// found a gap.
    gaps: Mutex<Option<Arc<Gaps>>>,
    /// The gaps that [views](Self::view) have found. A table shares this list with its views.
    reported: Arc<Mutex<Vec<Span>>>,
    is_view: bool,
}

impl Layers {
    /// A table that is completely in a file.
    pub(crate) fn stored(base: Base, totals: Totals) -> Self {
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

    /// Number of layers that a read may have to search.
    pub(super) fn depth(&self) -> usize {
        self.layers.len()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<SmallBytes> {
        match find(&self.layers, &Key::new(key)) {
            Some(change) => change.map(|value| value.bytes.clone()),
            None => self.base.as_ref()?.get(key).map(SmallBytes::Long),
        }
    }

    pub(super) fn prefetch(&self, bytes: &[u8]) {
        let key = Key::new(bytes);
        if let Some(base) = self
            .base
            .as_ref()
            .filter(|_| self.layers.iter().all(|layer| !layer.contains_key(&key)))
        {
            base.prefetch(bytes);
        }
    }

    /// Sets the value of the key `bytes`, or deletes it if `value` is `None`. `see_old` is called
    /// with the old value before that is overwritten.
    #[inline(always)]
    pub(super) fn change(
        &mut self,
        bytes: &[u8],
        value: Option<&[u8]>,
        mut see_old: impl FnMut(&SmallBytes),
    ) {
        if let Some(gaps) = self.gaps.get_mut().unwrap_or_else(PoisonError::into_inner)
            && value.is_some()
        {
            fill_gap(gaps, bytes);
        }

        let key = Key::new(bytes);
        let at = self.writable();
        let (lower, own) = self.layers.split_at_mut(at);
        let (layer, upper) = own.split_first_mut().expect("there is a writable layer");
        let above = if upper.is_empty() {
            None
        } else {
            take_newest(upper, &key)
        };
        let (len, hash) =
            value.map_or((0, 0), |value| (value.len(), self.totals.add(bytes, value)));
        let new = || {
            value.map(|value| Value {
                bytes: SmallBytes::new(value),
                hash,
            })
        };
        let mut replace = |here: Option<&Value>| {
            if let Some(old) = above.as_ref().map_or(here, Option::as_ref) {
                see_old(&old.bytes);
                self.totals.remove(bytes, old);
            }
        };
        match unshared(layer).entry(key) {
            Entry::Occupied(mut entry) => {
                replace(entry.get().as_ref());
                scope::count_growth(
                    len.saturating_sub(entry.get().as_ref().map_or(0, |old| old.bytes.len())),
                );
                match (entry.get_mut(), value) {
                    (Some(old), Some(value)) => {
                        old.bytes.overwrite(value);
                        old.hash = hash;
                    }
                    (_, None)
                        if !guard!(
                            "deletion-uncovers-older-row",
                            has_row(lower, self.base.as_ref(), bytes)
                        ) =>
                    {
                        _ = entry.remove()
                    }
                    (change, _) => *change = new(),
                }
            }
            Entry::Vacant(entry) => {
                let in_layer = find(lower, entry.key());
                let stored = self
                    .base
                    .as_ref()
                    .filter(|_| in_layer.is_none())
                    .and_then(|base| base.get(bytes));
                let stored = stored.map(|old| Value {
                    hash: pair_hash(bytes, &old),
                    bytes: SmallBytes::Long(old),
                });
                let below = in_layer.unwrap_or(stored.as_ref());
                replace(below);
                if value.is_some() || below.is_some() {
                    scope::count_growth(bytes.len() + len + CHANGE_OVERHEAD);
                    entry.insert(new());
                }
            }
        }
    }

    /// Returns the index of the layer that takes the next write. A table is a stack of in-memory
    /// layers of changes, and layers shared with a copy of the table are immutable. So the result
    /// is the lowest layer above all shared ones. Each call also merges a few changes into that
    /// layer from the one above it, if any.
    #[inline]
    fn writable(&mut self) -> usize {
        if matches!(&self.layers[..], [only] if Arc::strong_count(only) == 1) {
            0
        } else {
            self.merge()
        }
    }

    /// The slow path of [`writable`](Self::writable): returns the index of the in-memory layer that
    /// takes the table's next write, for any number of layers. Adds a layer if a copy of the table
    /// shares the top one.
    #[inline(never)]
    fn merge(&mut self) -> usize {
        let at = self
            .layers
            .iter()
            .rposition(|layer| Arc::strong_count(layer) > 1)
            .map_or(0, |shared| shared + 1);
        let is_bottom = at == 0 && self.base.is_none();
        match &mut self.layers[at..] {
            [] => self.layers.push(Arc::default()),
            [_] => {}
            [layer, next, ..] => {
                let layer = unshared(layer);
                let next = unshared(next);
                for (key, value) in std::iter::from_fn(|| next.pop_first()).take(MERGES_PER_CHANGE)
                {
                    _ = if is_bottom && value.is_none() {
                        layer.remove(&key)
                    } else {
                        layer.insert(key, value)
                    };
                }
                if next.is_empty() {
                    self.layers.remove(at + 1);
                }
            }
        }
        at
    }

    /// Returns the first rows of a range: at most `rows_max`, and at least one if there is any.
    pub(super) fn page(&self, scan: Scan<'_>, rows_max: usize) -> Page {
        let mut page = Page::new(rows_max);
        let known = self.gaps().clone();
        match known {
            Some(gaps) => self.fill_page_around(&gaps, scan, &mut page),
            None => _ = self.visit(scan, &mut |key, value| page.visit(key, value)),
        }

        if let Some(key) = page.gap_end() {
            let gap = Span::of(scan).through(key, scan.is_reversed);
            if self.is_view {
                self.report_gap(&gap);
            }
            Arc::make_mut(self.gaps().get_or_insert_default()).insert(gap);
        }
        page
    }

    /// Fills `page`, and jumps over the `gaps` that precede its first row.
    fn fill_page_around(&self, gaps: &Gaps, scan: Scan<'_>, page: &mut Page) {
        let mut rest = Span::of(scan);
        let mut jump = gaps.at_start_of(&rest, scan.is_reversed);
        loop {
            if let Some(gap) = jump.take() {
                rest = rest.after(gap, scan.is_reversed);
            }
            if rest.is_empty() {
                return;
            }

            _ = self.visit(rest.scan(scan.is_reversed), &mut |key, value| {
                page.visit(key, value)?;
                if page.should_jump() {
                    jump = gaps.containing(key);
                }
                if jump.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            if jump.is_none() {
                return;
            }
        }
    }

    /// Merges the file with the changes in memory, and passes each key to `each` until that breaks.
    fn visit(&self, scan: Scan<'_>, each: &mut KeyCallback<'_>) -> ControlFlow<()> {
        let mut changes = self.newest_changes(scan).peekable();
        let mut buffer = Vec::new();
        let mut visit_change =
            |each: &mut KeyCallback<'_>, (key, value): (&Key, &Option<Value>)| {
                key.copy_to(&mut buffer);
                each(&buffer, value.as_ref().map(|value| &value.bytes[..]))
            };

        if let Some(base) = &self.base {
            let mut visit_stored = |bytes: &[u8], value: Option<&[u8]>| {
                let stored = Key::new(bytes);
                while let Some(change) =
                    changes.next_if(|(key, _)| scan.order(*key, &stored).is_lt())
                {
                    visit_change(each, change)?;
                }
                match changes.next_if(|(key, _)| **key == stored) {
                    Some(change) => visit_change(each, change),
                    None => each(bytes, value),
                }
            };
            let mut flow = ControlFlow::Continue(());
            base.scan(scan, &mut |key, value| {
                flow = visit_stored(key, value);
                flow.is_continue()
            });
            flow?;
        }
        changes.try_for_each(|change| visit_change(each, change))
    }

    /// Iterates over the newest change in memory of each key in the range.
    fn newest_changes(&self, scan: Scan<'_>) -> impl Iterator<Item = (&Key, &Option<Value>)> {
        let keys = (scan.keys.0.map(Key::new), scan.keys.1.map(Key::new));
        let mut layers = Vec::from_iter(
            self.layers
                .iter()
                .map(|layer| scan.direct(layer.range(keys.clone())).peekable()),
        );
        std::iter::from_fn(move || {
            let heads = layers.iter_mut().filter_map(|layer| Some(layer.peek()?.0));
            let next = heads.min_by(|one, other| scan.order(one, other))?;
            let of_key = layers
                .iter_mut()
                .filter_map(|layer| layer.next_if(|(key, _)| *key == next));
            of_key.last()
        })
    }

    fn gaps(&self) -> MutexGuard<'_, Option<Arc<Gaps>>> {
        lock(&self.gaps)
    }

    /// Returns a [copy](Self::copy) for one long read, which tells this table of the gaps that it
    /// finds.
    pub(super) fn view(&self) -> Self {
        // Rows may have been inserted since, so only a scan of this table can confirm these gaps.
        let reported = std::mem::take(&mut *lock(&self.reported));
        for gap in reported {
            self.page(gap.scan(false), 1);
        }
        Self {
            reported: Arc::clone(&self.reported),
            is_view: true,
            ..self.copy()
        }
    }

    fn report_gap(&self, gap: &Span) {
        let mut reported = lock(&self.reported);
        if reported.len() < REPORTED_GAPS_MAX {
            reported.push(gap.clone());
        }
    }

    /// Returns a copy of the table's contents. Later writes to the table, and saving it to disk, do
    /// not affect the copy.
    pub(crate) fn copy(&self) -> Self {
        let mut copy = self.share();
        if let Some(top) = copy
            .layers
            .last_mut()
            .filter(|top| top.len() <= COPIED_CHANGES_MAX)
        {
            *top = Arc::new(Layer::clone(top));
        }
        copy
    }

    /// Returns a copy of the table that shares all in-memory layers of changes with the original.
    /// The sharing lets [`settle`](Self::settle) recognise and drop these layers once they are
    /// saved on disk. In contrast, [`copy`](Self::copy) may duplicate the top layer.
    pub(crate) fn share(&self) -> Self {
        Self {
            layers: self.layers.clone(),
            base: self.base.as_ref().map(Base::pin),
            totals: self.totals,
            gaps: Mutex::new(self.gaps().clone()),
            ..Self::default()
        }
    }

    /// Overwrites the table's row count, size and hash. A test load of a snapshot needs this,
    /// because it keeps only some of the rows.
    pub(crate) fn set_totals(&mut self, totals: Totals) {
        self.totals = totals;
    }

    /// Pins the current version of this table's file, so that the table's contents stay readable.
    /// Call it before saving the tables to disk if that save will remove these contents from the
    /// file.
    pub(crate) fn pin(&mut self) {
        self.base = self.base.as_ref().map(Base::pin);
    }

    /// Releases the version of the file that this copy pins. Only its changes and totals stay
    /// valid.
    pub(crate) fn drop_base(&mut self) {
        self.base = None;
    }

    /// Returns the newest in-memory change of each key of the table, in key order. `None` stands
    /// for a deletion.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Option<Bytes>)> {
        let changes = self.newest_changes(Scan::from(None));
        changes.map(|(key, value)| {
            (
                key.to_vec(),
                value.as_ref().map(|value| value.bytes.to_bytes()),
            )
        })
    }

    /// Drops the in-memory layers of changes that this table shares with `saved`, a copy of it that
    /// has been written to disk. The file `base` now has the contents of `saved`, and replaces
    /// those layers.
    pub(crate) fn settle(&mut self, saved: &Self, base: Base) {
        let is_saved =
            |layer: &Arc<Layer>| saved.layers.iter().any(|shared| Arc::ptr_eq(shared, layer));
        self.layers
            .retain(|layer| !is_saved(layer) && !mutated!(LaterChangesDropped));
        self.base = Some(base);
    }
}

/// Looks up `key` in `layers`, a table's in-memory sets of changes, from the newest to the oldest.
/// Returns `Some(None)` for a deletion, and `None` if no layer has changed the key.
fn find<'a>(layers: &'a [Arc<Layer>], key: &Key) -> Option<Option<&'a Value>> {
    layers
        .iter()
        .rev()
        .find_map(|layer| layer.get(key))
        .map(Option::as_ref)
}

/// Whether these layers or the file have a row for `key`, so that deleting it needs a tombstone.
#[inline(never)]
fn has_row(layers: &[Arc<Layer>], base: Option<&Base>, key: &[u8]) -> bool {
    match find(layers, &Key::new(key)) {
        Some(change) => change.is_some(),
        None => base.is_some_and(|base| base.get(key).is_some()),
    }
}

#[inline(never)]
fn fill_gap(gaps: &mut Arc<Gaps>, key: &[u8]) {
    if gaps.containing(key).is_some() {
        guard!("row-hidden-by-gap");
        Arc::make_mut(gaps).fill(key);
    }
}

/// Removes all changes of a key from these layers, and returns the newest one.
#[inline(never)]
fn take_newest(layers: &mut [Arc<Layer>], key: &Key) -> Option<Option<Value>> {
    layers
        .iter_mut()
        .filter_map(|layer| unshared(layer).remove(key))
        .reduce(|_, newer| newer)
}

#[inline]
fn unshared(layer: &mut Arc<Layer>) -> &mut Layer {
    Arc::get_mut(layer).expect("only the table itself can share a layer that no copy has")
}
