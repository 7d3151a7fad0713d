//! The contents of one table: [`Layers`] of changes in memory, on top of a file or of nothing.
//!
//! A copy of the table shares its layers, and a shared layer never changes. So the next write
//! begins a new one. When the copy is gone, each write merges a few changes downwards. A checkpoint
//! takes a copy too, and afterwards replaces the shared layers by the file.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::file::Base;
use super::key::Key;
use super::pair_hash::pair_hash;
use super::{Scan, scope};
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

/// Size in bytes at which one page of a range scan stops reading pairs from the file.
const PAGE_BYTES_MAX: usize = 1 << 20;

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

/// One batch of a range scan: the first pairs in the direction of the scan.
pub(super) struct Page {
    /// The keys and values, ordered in the direction of the scan.
    pub(super) pairs: Vec<(Bytes, Bytes)>,
    /// The last key of the scanned range that this batch of results covers; `None` if it covers the
    /// whole range.
    pub(super) until: Option<Vec<u8>>,
}

/// The contents of one table: layers of changes in memory, on top of an optional file. See the
/// [module](self).
#[derive(Default)]
pub(crate) struct Layers {
    /// The layers of changes in memory, the newest last.
    layers: Vec<Arc<Layer>>,
    base: Option<Base>,
    totals: Totals,
}

impl Layers {
    /// A table that is completely in a file.
    pub(crate) fn stored(base: Base, totals: Totals) -> Self {
        Self { layers: Vec::new(), base: Some(base), totals }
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
        if let Some(base) = self.base.as_ref().filter(|_| self.layers.iter().all(|layer| !layer.contains_key(&key))) {
            base.prefetch(bytes);
        }
    }

    /// Sets the value of the key `bytes`, or deletes it if `value` is `None`. `see_old` is called
    /// with the old value before that is overwritten.
    #[inline(always)]
    pub(super) fn change(&mut self, bytes: &[u8], value: Option<&[u8]>, mut see_old: impl FnMut(&SmallBytes)) {
        let (key, at) = (Key::new(bytes), self.writable());
        let (lower, own) = self.layers.split_at_mut(at);
        let (layer, upper) = own.split_first_mut().expect("there is a writable layer");
        let above = if upper.is_empty() { None } else { take_newest(upper, &key) };
        let is_bottom = lower.is_empty() && self.base.is_none();
        let (len, hash) = value.map_or((0, 0), |value| (value.len(), self.totals.add(bytes, value)));
        let new = || value.map(|value| Value { bytes: SmallBytes::new(value), hash });
        let mut replace = |here: Option<&Value>| {
            if let Some(old) = above.as_ref().map_or(here, Option::as_ref) {
                see_old(&old.bytes);
                self.totals.remove(bytes, old);
            }
        };
        match unshared(layer).entry(key) {
            Entry::Occupied(mut entry) => {
                replace(entry.get().as_ref());
                scope::count_growth(len.saturating_sub(entry.get().as_ref().map_or(0, |old| old.bytes.len())));
                match (entry.get_mut(), value) {
                    (Some(old), Some(value)) => {
                        old.bytes.overwrite(value);
                        old.hash = hash;
                    }
                    (_, None) if is_bottom => _ = entry.remove(),
                    (change, _) => *change = new(),
                }
            }
            Entry::Vacant(entry) => {
                let in_layer = find(lower, entry.key());
                let stored = self.base.as_ref().filter(|_| in_layer.is_none()).and_then(|base| base.get(bytes));
                let stored = stored.map(|old| Value { hash: pair_hash(bytes, &old), bytes: SmallBytes::Long(old) });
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
        if matches!(&self.layers[..], [only] if Arc::strong_count(only) == 1) { 0 } else { self.merge() }
    }

    /// The slow path of [`writable`](Self::writable): returns the index of the in-memory layer that
    /// takes the table's next write, for any number of layers. Adds a layer if a copy of the table
    /// shares the top one.
    #[inline(never)]
    fn merge(&mut self) -> usize {
        let at = self.layers.iter().rposition(|layer| Arc::strong_count(layer) > 1).map_or(0, |shared| shared + 1);
        let is_bottom = at == 0 && self.base.is_none();
        match &mut self.layers[at..] {
            [] => self.layers.push(Arc::default()),
            [_] => {}
            [layer, next, ..] => {
                let (layer, next) = (unshared(layer), unshared(next));
                for (key, value) in std::iter::from_fn(|| next.pop_first()).take(MERGES_PER_CHANGE) {
                    _ = if is_bottom && value.is_none() { layer.remove(&key) } else { layer.insert(key, value) };
                }
                if next.is_empty() {
                    self.layers.remove(at + 1);
                }
            }
        }
        at
    }

    /// Returns the first key-value pairs of the range `scan`, merged from the table's file and its
    /// layers of changes in memory. Reads at most `count` items from each of these.
    pub(super) fn page(&self, scan: Scan<'_>, count: usize) -> Page {
        // Each source is cut off somewhere. The merged pairs are complete up to the first such key.
        let (mut merged, mut cuts) = (BTreeMap::new(), Vec::new());
        if let Some(base) = &self.base {
            let mut bytes = 0;
            base.scan(scan, &mut |key, value| {
                bytes += key.len() + value.len();
                merged.insert(Key::new(key), Some(SmallBytes::new(value)));
                let has_room = merged.len() < count && bytes < PAGE_BYTES_MAX;
                cuts.extend((!has_room).then(|| Key::new(key)));
                has_room
            });
        }
        for layer in &self.layers {
            let changes = layer.range((scan.keys.0.map(Key::new), scan.keys.1.map(Key::new)));
            for (taken, (key, value)) in (1..=count).zip(scan.direct(changes)) {
                merged.insert(key.clone(), value.as_ref().map(|value| value.bytes.clone()));
                cuts.extend((taken == count).then(|| key.clone()));
            }
        }
        let until = if scan.is_reversed { cuts.into_iter().max() } else { cuts.into_iter().min() };
        let is_covered =
            |key: &Key| until.as_ref().is_none_or(|until| if scan.is_reversed { key >= until } else { key <= until });
        let covered = scan.direct(merged.into_iter()).take_while(|(key, _)| is_covered(key));
        let pairs = covered.filter_map(|(key, value)| Some((key.to_vec().into(), value?.to_bytes()))).collect();
        Page { pairs, until: until.as_ref().map(Key::to_vec) }
    }

    /// Returns a copy of the table's contents. Later writes to the table, and saving it to disk, do
    /// not affect the copy.
    pub(crate) fn copy(&self) -> Self {
        let mut copy = self.share();
        if let Some(top) = copy.layers.last_mut().filter(|top| top.len() <= COPIED_CHANGES_MAX) {
            *top = Arc::new(Layer::clone(top));
        }
        copy
    }

    /// Returns a copy of the table that shares all in-memory layers of changes with the original.
    /// The sharing lets [`settle`](Self::settle) recognise and drop these layers once they are
    /// saved on disk. In contrast, [`copy`](Self::copy) may duplicate the top layer.
    pub(crate) fn share(&self) -> Self {
        Self { layers: self.layers.clone(), base: self.base.as_ref().map(Base::pin), totals: self.totals }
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

    /// Releases the version of the file that this copy pins. Only its changes and totals stay valid.
    pub(crate) fn drop_base(&mut self) {
        self.base = None;
    }

    /// Returns the newest in-memory change of each key of the table, in key order. `None` stands
    /// for a deletion.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Option<Bytes>)> {
        let mut layers: Vec<_> = self.layers.iter().map(|layer| layer.iter().peekable()).collect();
        std::iter::from_fn(move || {
            let key = layers.iter_mut().filter_map(|layer| Some(layer.peek()?.0)).min()?;
            let of_key = layers.iter_mut().filter_map(|layer| layer.next_if(|(other, _)| *other == key));
            let (_, value) = of_key.reduce(|_, newer| newer)?;
            Some((key.to_vec(), value.as_ref().map(|value| value.bytes.to_bytes())))
        })
    }

    /// Drops the in-memory layers of changes that this table shares with `saved`, a copy of it that
    /// has been written to disk. The file `base` now has the contents of `saved`, and replaces
    /// those layers.
    pub(crate) fn settle(&mut self, saved: &Self, base: Base) {
        let is_saved = |layer: &Arc<Layer>| saved.layers.iter().any(|shared| Arc::ptr_eq(shared, layer));
        self.layers.retain(|layer| !is_saved(layer) && !mutated!(LaterChangesDropped));
        self.base = Some(base);
    }
}

/// Looks up `key` in `layers`, a table's in-memory sets of changes, from the newest to the oldest.
/// Returns `Some(None)` for a deletion, and `None` if no layer has changed the key.
fn find<'a>(layers: &'a [Arc<Layer>], key: &Key) -> Option<Option<&'a Value>> {
    layers.iter().rev().find_map(|layer| layer.get(key)).map(Option::as_ref)
}

/// Removes all changes of a key from these layers, and returns the newest one.
#[inline(never)]
fn take_newest(layers: &mut [Arc<Layer>], key: &Key) -> Option<Option<Value>> {
    layers.iter_mut().filter_map(|layer| unshared(layer).remove(key)).reduce(|_, newer| newer)
}

#[inline]
fn unshared(layer: &mut Arc<Layer>) -> &mut Layer {
    Arc::get_mut(layer).expect("only the table itself can share a layer that no copy has")
}
