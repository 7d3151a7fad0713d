//! Tables of bytes: [`ByteTable`].

use std::collections::VecDeque;
use std::fmt;
use std::ops::{Bound, Deref, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::layers::Layers;
use super::scope::{self, Read};
use super::{Meter, Scan, undo};
use crate::small_bytes::SmallBytes;

/// Number of pairs in the first page that an iterator reads. Most ranges are short, or are not read
/// to the end.
const PAGE_MIN: usize = 4;
/// Factor by which the pages of an iterator grow. Each page costs a seek in every run on the disk.
const PAGE_GROWTH: usize = 4;
/// Maximum number of pairs that an iterator reads at a time.
const PAGE_MAX: usize = 256;

/// Number of in-memory layers of changes at which a table stops offering a [copy for long
/// reads](ByteTable::read_view).
const VIEW_DEPTH_MAX: usize = 4;

/// Bytes that each row adds to the [usage](ByteTable::usage), for its header, index and filter on
/// disk.
const ROW_OVERHEAD: u64 = 32;

/// A [`Table`](super::Table) whose keys and values are bytes, and whose keys sort byte by byte.
///
/// A [`StateMachine`](crate::StateMachine) passes its tables to [`encode`](crate::service::encode)
/// within its `snapshot` or `view` method, and gets them from [`decode`](crate::service::decode)
/// within `restore`. When a node calls these methods, a table is encoded as only a few bytes. The
/// node stores the key-value pairs separately.
#[derive(Default)]
pub struct ByteTable(Arc<Shared>);

/// The contents of a table, shared by all its handles, including those of checkpoints.
#[derive(Default)]
struct Shared {
    layers: RwLock<Layers>,
    /// Number of pairs. This field and `size` duplicate the totals in `layers`, so that a service
    /// can read them without the lock.
    len: AtomicU64,
    size: AtomicU64,
    meter: OnceLock<Meter>,
}

impl Shared {
    #[inline]
    fn usage(&self) -> u64 {
        self.size.load(Ordering::Relaxed) + ROW_OVERHEAD * self.len.load(Ordering::Relaxed)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(meter) = self.meter.get() {
            meter.update(self.usage(), 0);
        }
    }
}

/// The start or the end of a range of keys.
type End = Bound<Vec<u8>>;

/// Refers to a table without keeping it in memory.
pub(crate) struct WeakTable(Weak<Shared>);

impl ByteTable {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.read().get(key).as_ref().map(SmallBytes::to_bytes)
    }

    /// Like [`get`](Self::get), but needs no allocation for a value in memory. Later changes of the
    /// table do not affect the result.
    pub fn get_pinned(&self, key: &[u8]) -> Option<impl Deref<Target = [u8]> + use<>> {
        self.read().get(key)
    }

    /// Sets the value of a key. The old value is overwritten in place, unless a caller or a frozen
    /// copy of the table still refers to it. Saving the table to disk uses such a copy.
    pub fn set(&mut self, key: &[u8], value: &[u8]) {
        self.change(key, Some(value), |_| ());
    }

    /// Sets the value of a key, and returns the old one.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        self.replace(key, Some(value))
    }

    /// Deletes the value of a key, and returns it.
    pub fn delete(&mut self, key: &[u8]) -> Option<Bytes> {
        self.replace(key, None)
    }

    fn replace(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let mut replaced = None;
        self.change(key, value, |old| replaced = Some(old.to_bytes()));
        replaced
    }

    #[inline(always)]
    fn change(&mut self, key: &[u8], value: Option<&[u8]>, mut see_old: impl FnMut(&SmallBytes)) {
        if undo::is_recording() {
            return self.change_undoably(key, value, &mut see_old);
        }
        self.change_layers(key, value, see_old);
    }

    #[inline(never)]
    fn change_undoably(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        see_old: &mut dyn FnMut(&SmallBytes),
    ) {
        let mut replaced = None;
        self.change_layers(key, value, |old| see_old(replaced.insert(old.clone())));
        undo::record(self, key, replaced);
    }

    #[inline(always)]
    fn change_layers(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        see_old: impl FnMut(&SmallBytes),
    ) {
        let mut layers = self.write();
        layers.change(key, value, see_old);

        let before = self.usage();
        self.0.len.store(layers.totals().len, Ordering::Relaxed);
        self.0.size.store(layers.totals().bytes, Ordering::Relaxed);
        match self.0.meter.get() {
            Some(meter) => meter.update(before, self.usage()),
            None => self.attach_to_meter(),
        }
    }

    /// Counts this table in the thread's [`Meter`] from now on, unless it is counted already.
    #[cold]
    pub(crate) fn attach_to_meter(&self) {
        if let Some(meter) = Meter::current()
            && self.0.meter.set(meter.clone()).is_ok()
        {
            meter.update(0, self.usage());
        }
    }

    /// Iterates over the pairs in a range of keys, such as `&b"a"[..]..&b"b"[..]`. A range that
    /// ends before its start is empty.
    pub fn range<'k>(&self, keys: impl RangeBounds<&'k [u8]>) -> Pairs<'_> {
        self.between(
            keys.start_bound().map(|key| key.to_vec()),
            keys.end_bound().map(|key| key.to_vec()),
        )
    }

    /// Iterates over the pairs whose keys begin with `prefix`.
    pub fn with_prefix(&self, prefix: &[u8]) -> Pairs<'_> {
        let raised = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = raised.map_or(Bound::Unbounded, |at| {
            Bound::Excluded([&prefix[..at], &[prefix[at] + 1]].concat())
        });
        self.between(Bound::Included(prefix.to_vec()), end)
    }

    /// Iterates over all pairs.
    pub fn iter(&self) -> Pairs<'_> {
        self.range(..)
    }

    /// Number of pairs.
    #[inline]
    pub fn len(&self) -> u64 {
        self.0.len.load(Ordering::Relaxed)
    }

    /// Whether there is no pair.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Length of all keys and values in bytes. It is equal on all replicas.
    #[inline]
    pub fn size(&self) -> u64 {
        self.0.size.load(Ordering::Relaxed)
    }

    /// Bytes that count against the cluster's quota: the [size](Self::size), plus 32 for each row.
    #[inline]
    pub fn usage(&self) -> u64 {
        self.0.usage()
    }

    /// Hash of all pairs, for a [`state_hash`](crate::StateMachine::state_hash). It takes constant
    /// time.
    pub fn state_hash(&self) -> u64 {
        self.read().totals().hash
    }

    /// Asks another thread to read a key from the disk; see
    /// [`Table::prefetch`](super::Table::prefetch).
    pub fn prefetch(&self, key: &[u8]) {
        self.read().prefetch(key);
    }

    /// Returns a copy for a long read; see [`Table::read_view`](super::Table::read_view).
    pub fn read_view(&self) -> Option<Self> {
        let layers = self.read();
        (layers.depth() < VIEW_DEPTH_MAX).then(|| Self::of(layers.view()))
    }

    pub(crate) fn between(&self, start: End, end: End) -> Pairs<'_> {
        Pairs {
            table: self,
            unread: Some((start, end)),
            front: VecDeque::new(),
            back: VecDeque::new(),
            count: PAGE_MIN,
        }
    }

    pub(crate) fn of(layers: Layers) -> Self {
        let totals = layers.totals();
        Self(Arc::new(Shared {
            layers: RwLock::new(layers),
            len: totals.len.into(),
            size: totals.bytes.into(),
            meter: OnceLock::new(),
        }))
    }

    /// Returns another handle of this same table.
    pub(crate) fn alias(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Whether `self` and `other` are handles of the same table.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn downgrade(&self) -> WeakTable {
        WeakTable(Arc::downgrade(&self.0))
    }

    /// Locks the table for reading. Poisoning is ignored: only a failed disk read unwinds while
    /// holding the lock, and the node then stops.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Layers> {
        self.0.layers.read().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Layers> {
        self.0
            .layers
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl WeakTable {
    pub(crate) fn upgrade(&self) -> Option<ByteTable> {
        self.0.upgrade().map(ByteTable)
    }
}

/// Cloning takes constant time, because the clone shares its memory and its file with the original.
/// If the clone becomes part of the service's state, all its key-value pairs are written the next
/// time the tables are saved to disk.
impl Clone for ByteTable {
    fn clone(&self) -> Self {
        let copy = Self::of(self.read().copy());
        copy.attach_to_meter();
        copy
    }
}

impl PartialEq for ByteTable {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl Eq for ByteTable {}

impl fmt::Debug for ByteTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByteTable")
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

impl Serialize for ByteTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs = || {
            self.iter()
                .map(|(key, value)| (key.to_vec(), value.to_vec()))
        };
        scope::serialize(
            scope::register(self, &[], None),
            self.len(),
            pairs,
            serializer,
        )
    }
}

impl<'de> Deserialize<'de> for ByteTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let put = |table: &mut Self, key: Vec<u8>, value: Vec<u8>| table.set(&key, &value);
        Ok(match scope::deserialize(None, put, deserializer)? {
            Read::Map(table) => table,
            Read::Parts(parts) => parts.pairs,
        })
    }
}

impl<'a> IntoIterator for &'a ByteTable {
    type Item = <Pairs<'a> as Iterator>::Item;
    type IntoIter = Pairs<'a>;

    fn into_iter(self) -> Pairs<'a> {
        self.iter()
    }
}

/// Iterator over pairs of a [`ByteTable`] in the order of their keys, from either end.
#[derive(Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Pairs<'a> {
    table: &'a ByteTable,
    /// The range of keys that this iterator has not read from the table yet, between the pairs
    /// buffered in `front` and in `back`. `None` if no keys are left.
    unread: Option<(End, End)>,
    front: VecDeque<(Bytes, Bytes)>,
    /// Pairs that were read from the end of the range and are not returned yet, in descending
    /// order.
    back: VecDeque<(Bytes, Bytes)>,
    /// Number of key-value pairs to read from the table when the iterator next refills its buffer.
    count: usize,
}

impl Pairs<'_> {
    /// Narrows the key range that this iterator has yet to return. Excludes `key` and all higher
    /// keys if `is_end`, otherwise `key` and all lower keys.
    pub(super) fn cut(&mut self, key: &[u8], is_end: bool) {
        let is_left = |other: &[u8]| if is_end { other < key } else { other > key };
        [&mut self.front, &mut self.back]
            .into_iter()
            .for_each(|read| read.retain(|(other, _)| is_left(other)));
        let Some((start, end)) = &mut self.unread else {
            return;
        };
        let bound = if is_end { end } else { start };
        if !matches!(bound, Bound::Included(other) | Bound::Excluded(other) if is_left(other)) {
            *bound = Bound::Excluded(key.to_vec());
        }
    }

    /// The key that [`Self::next_from`] returns next.
    pub(super) fn peek_from(&mut self, is_reversed: bool) -> Option<Bytes> {
        let (key, value) = self.next_from(is_reversed)?;
        if is_reversed {
            &mut self.back
        } else {
            &mut self.front
        }
        .push_front((key.clone(), value));
        Some(key)
    }

    pub(super) fn next_from(&mut self, is_reversed: bool) -> Option<(Bytes, Bytes)> {
        let (near, far) = if is_reversed {
            (&mut self.back, &mut self.front)
        } else {
            (&mut self.front, &mut self.back)
        };
        while near.is_empty()
            && let Some((start, end)) = self
                .unread
                .take()
                .filter(|(start, end)| has_keys(start, end))
        {
            let keys = (
                start.as_ref().map(Vec::as_slice),
                end.as_ref().map(Vec::as_slice),
            );
            let page = self
                .table
                .read()
                .page(Scan { keys, is_reversed }, self.count);
            let rest = page.last_key().map(|key| Bound::Excluded(key.to_vec()));
            self.unread = rest.map(|rest| {
                if is_reversed {
                    (start, rest)
                } else {
                    (rest, end)
                }
            });
            *near = page.into_rows().into();
            self.count = (self.count * PAGE_GROWTH).min(PAGE_MAX);
        }
        near.pop_front().or_else(|| far.pop_back())
    }
}

/// Whether the range from `start` to `end` can contain a key. Ordered maps panic on some ranges
/// that cannot.
fn has_keys(start: &End, end: &End) -> bool {
    match (start, end) {
        (Bound::Included(start), Bound::Included(end)) => start <= end,
        (
            Bound::Included(start) | Bound::Excluded(start),
            Bound::Included(end) | Bound::Excluded(end),
        ) => start < end,
        _ => true,
    }
}

impl Iterator for Pairs<'_> {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        self.next_from(false)
    }
}

impl DoubleEndedIterator for Pairs<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.next_from(true)
    }
}
