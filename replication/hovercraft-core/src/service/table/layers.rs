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

/// Number of earlier changes that are merged with every further change. It must exceed 1, so that
/// the merge catches up.
const MERGES_PER_CHANGE: usize = 4;

/// Maximum number of changes in the top layer that a copy duplicates instead of sharing them. A
/// series of overlapping copies thus adds few layers.
const COPIED_CHANGES_MAX: usize = 128;

/// Memory for a change beside its key and its value, in bytes.
const CHANGE_OVERHEAD: usize = 128;

/// Length in bytes after which a page takes no further pair from the file.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Changes by key; `None` for a deleted key.
type Layer = BTreeMap<Key, Option<Value>>;

/// A value with the hash of its pair, so that the next change need not hash it again.
#[derive(Clone)]
struct Value {
    bytes: SmallBytes,
    hash: u64,
}

/// Sums over all pairs of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) len: u64,
    /// Length of all keys and values.
    pub(crate) bytes: u64,
    pub(crate) hash: u64,
}

impl Totals {
    /// Adds a pair, and returns its hash.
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

/// The pairs at one end of a range.
pub(super) struct Page {
    /// In the direction of the scan.
    pub(super) pairs: Vec<(Bytes, Bytes)>,
    /// The last key that the page covers; `None` if it covers the whole range.
    pub(super) until: Option<Vec<u8>>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Layers {
    /// The newest one comes last.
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

    /// Sets or deletes the value of a key. `see_old` gets the old one before it is overwritten.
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

    /// Returns the position of the lowest layer from which on none is shared, and merges a few
    /// changes into that layer.
    #[inline]
    fn writable(&mut self) -> usize {
        if matches!(&self.layers[..], [only] if Arc::strong_count(only) == 1) { 0 } else { self.merge() }
    }

    /// Like [`writable`](Self::writable), for any number of layers.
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

    /// Returns the first pairs of a range, from at most `count` changes of each layer.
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

    /// Returns a copy that later changes and checkpoints do not affect.
    pub(crate) fn copy(&self) -> Self {
        let mut copy = self.share();
        if let Some(top) = copy.layers.last_mut().filter(|top| top.len() <= COPIED_CHANGES_MAX) {
            *top = Arc::new(Layer::clone(top));
        }
        copy
    }

    /// Like [`copy`](Self::copy), but shares all layers, so that [`settle`](Self::settle) finds
    /// them.
    pub(crate) fn share(&self) -> Self {
        Self { layers: self.layers.clone(), base: self.base.as_ref().map(Base::pin), totals: self.totals }
    }

    /// Sets the sums of a table that a trial has loaded in part.
    pub(crate) fn set_totals(&mut self, totals: Totals) {
        self.totals = totals;
    }

    /// Keeps the present contents of the file, because a checkpoint is about to remove them.
    pub(crate) fn pin(&mut self) {
        self.base = self.base.as_ref().map(Base::pin);
    }

    /// The newest change of each key, in the order of the keys.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Vec<u8>, Option<Bytes>)> {
        let mut layers: Vec<_> = self.layers.iter().map(|layer| layer.iter().peekable()).collect();
        std::iter::from_fn(move || {
            let key = layers.iter_mut().filter_map(|layer| Some(layer.peek()?.0)).min()?;
            let of_key = layers.iter_mut().filter_map(|layer| layer.next_if(|(other, _)| *other == key));
            let (_, value) = of_key.reduce(|_, newer| newer)?;
            Some((key.to_vec(), value.as_ref().map(|value| value.bytes.to_bytes())))
        })
    }

    /// Drops the layers that `saved` shares, because `base` now has the contents of `saved`.
    pub(crate) fn settle(&mut self, saved: &Self, base: Base) {
        let is_saved = |layer: &Arc<Layer>| saved.layers.iter().any(|shared| Arc::ptr_eq(shared, layer));
        self.layers.retain(|layer| !is_saved(layer) && !mutated!(LaterChangesDropped));
        self.base = Some(base);
    }
}

/// Returns the newest change of a key, if a layer has one.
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
