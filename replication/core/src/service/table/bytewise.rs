use std::fmt;
use std::iter::Take;
use std::ops::{Bound, Deref, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::file::FileReader;
use super::layers::{Discarded, Layers};
use super::page::{ReadAhead, Row, Rows};
use super::scope::{self, Deserialized};
use super::{Meter, Scan, undo};
use crate::service::data::ShownBytes;
use crate::service::read_view::{is_taking_view, record_refusal};
use crate::small_bytes::SmallBytes;

/// Limits the changes that a table merges while the applier waits for a view, to about 1 ms. A
/// layer can hold all the writes that arrived during a long read.
pub(crate) const MERGES_PER_VIEW_MAX: usize = 4096;

/// Approximates a row's header, index and filter bytes on disk.
const ROW_OVERHEAD: u64 = 32;

/// A [`Table`](super::Table) of raw bytes, whose keys sort lexicographically.
///
/// To use tables in a [`StateMachine`](crate::StateMachine), [`encode`](crate::service::encode)
/// them in `snapshot` or `view`, and [`decode`](crate::service::decode) them in `restore`. When a
/// node calls those methods, each table encodes to just a few bytes, because the node stores the
/// rows separately.
#[derive(Default)]
pub struct ByteTable(Arc<Shared>);

/// Shared by all handles to a table, including those held by checkpoints.
#[derive(Default)]
struct Shared {
    layers: RwLock<Layers>,
    /// `len` and `size` mirror the totals in `layers`, so that they can be read without the lock.
    len: AtomicU64,
    size: AtomicU64,
    meter: OnceLock<Meter>,
    alarm: OnceLock<undo::Alarm>,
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

type KeyBound = Bound<Vec<u8>>;

#[derive(Debug)]
pub(crate) struct WeakTable(Weak<Shared>);

impl ByteTable {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the value for `key`.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.read().get(key).as_ref().map(SmallBytes::to_bytes)
    }

    /// Like [`get`](Self::get), but doesn't allocate if the value is in memory. Later writes don't
    /// affect the result.
    pub fn get_pinned(&self, key: &[u8]) -> Option<impl Deref<Target = [u8]> + use<>> {
        self.read().get(key)
    }

    /// Sets the value for `key`.
    ///
    /// The old value is overwritten in place, unless a caller or a copy of the table, such as a
    /// checkpoint's, still refers to it.
    pub fn set(&mut self, key: &[u8], value: &[u8]) {
        self.change(key, Some(value), |_| ());
    }

    /// Sets the value for `key`, and returns the old one.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        self.replace(key, Some(value))
    }

    /// Deletes `key`, and returns its value.
    pub fn delete(&mut self, key: &[u8]) -> Option<Bytes> {
        self.replace(key, None)
    }

    fn replace(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let mut replaced = None;
        self.change(key, value, |old| replaced = Some(old.to_bytes()));
        replaced
    }

    #[inline(always)]
    fn change(&mut self, key: &[u8], value: Option<&[u8]>, mut on_old: impl FnMut(&SmallBytes)) {
        if undo::is_recording() {
            self.change_in_transaction(key, value, &mut on_old);
        } else {
            self.raise_alarm();
            self.change_layers(key, value, on_old);
        }
    }

    /// Undoes a change, without recording that.
    pub(super) fn revert(&mut self, key: &[u8], old: Option<&[u8]>) {
        self.change_layers(key, old, |_| ());
    }

    #[inline]
    pub(super) fn watch(&self, alarm: &undo::Alarm) {
        self.0.alarm.get_or_init(|| alarm.clone());
    }

    #[inline]
    fn raise_alarm(&self) {
        if let Some(alarm) = self.0.alarm.get() {
            alarm.raise();
        }
    }

    #[inline(never)]
    fn change_in_transaction(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        on_old: &mut dyn FnMut(&SmallBytes),
    ) {
        let mut replaced = None;
        self.change_layers(key, value, |old| {
            on_old(replaced.insert(old.clone()));
        });
        undo::record(self, key, replaced);
    }

    #[inline(always)]
    fn change_layers(&mut self, key: &[u8], value: Option<&[u8]>, on_old: impl FnMut(&SmallBytes)) {
        let mut layers = self.write();
        layers.change(key, value, on_old);

        let old_usage = self.usage();
        self.0.len.store(layers.totals().len, Ordering::Relaxed);
        self.0.size.store(layers.totals().bytes, Ordering::Relaxed);
        match self.0.meter.get() {
            Some(meter) => meter.update(old_usage, self.usage()),
            None => self.attach_to_meter(),
        }
    }

    #[cold]
    pub(crate) fn attach_to_meter(&self) {
        if let Some(meter) = Meter::current()
            && self.0.meter.set(meter.clone()).is_ok()
        {
            meter.update(0, self.usage());
        }
    }

    /// Keeps the table's size out of the quota, unless it has already been counted.
    pub(crate) fn exempt_from_quota(&self) {
        _ = self.0.meter.set(Meter::default());
    }

    /// Drops the table, but leaves it to the caller to free the rows that are in memory.
    pub(crate) fn discard(self) -> Discarded {
        self.write().discard_changes()
    }

    /// Iterates over the rows in a key range, such as `&b"a"[..]..&b"b"[..]`. An inverted range is
    /// empty.
    pub fn range<'k>(&self, keys: impl RangeBounds<&'k [u8]>) -> Pairs<'_> {
        self.range_between(
            keys.start_bound().map(|key| key.to_vec()),
            keys.end_bound().map(|key| key.to_vec()),
        )
    }

    /// Iterates over the rows whose keys start with `prefix`.
    pub fn with_prefix(&self, prefix: &[u8]) -> Pairs<'_> {
        // To get the first key after the range, increment the last byte that isn't 0xff.
        let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(index) => Bound::Excluded([&prefix[..index], &[prefix[index] + 1]].concat()),
            None => Bound::Unbounded,
        };
        self.range_between(Bound::Included(prefix.to_vec()), end)
    }

    /// Iterates over all rows in key order.
    pub fn iter(&self) -> Pairs<'_> {
        self.range(..)
    }

    /// Returns the number of rows.
    #[inline]
    pub fn len(&self) -> u64 {
        self.0.len.load(Ordering::Relaxed)
    }

    /// Returns whether the table has no rows.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total size of all keys and values in bytes, which is the same on all replicas.
    #[inline]
    pub fn size(&self) -> u64 {
        self.0.size.load(Ordering::Relaxed)
    }

    /// Returns the bytes counted against the cluster's quota: the [size](Self::size) plus 32 per
    /// row.
    #[inline]
    pub fn usage(&self) -> u64 {
        self.0.usage()
    }

    /// Returns a hash of all rows in constant time, for use in
    /// [`state_hash`](crate::StateMachine::state_hash).
    pub fn state_hash(&self) -> u64 {
        self.read().totals().hash
    }

    /// Starts loading `key` from disk in the background. See
    /// [`Table::prefetch`](super::Table::prefetch).
    pub fn prefetch(&self, key: &[u8]) {
        self.read().prefetch(key);
    }

    /// Returns a copy for a slow read. See [`Table::read_view`](super::Table::read_view).
    pub fn read_view(&self) -> Option<Self> {
        // Only a node asks again after a partial merge.
        let budget = if is_taking_view() {
            MERGES_PER_VIEW_MAX
        } else {
            usize::MAX
        };
        // Workers may be reading this table, so take the write lock only if necessary.
        let is_deep = self.read().is_deep();
        if is_deep && let Err(refusal) = self.write().make_room_for_view(budget) {
            record_refusal(refusal);
            return None;
        }

        let layers = self.read();
        let view = Self::from_layers(layers.view());
        if let Some(base) = layers.base() {
            base.register_view(Arc::<Shared>::downgrade(&view.0));
        }
        Some(view)
    }

    pub(crate) fn range_between(&self, start: KeyBound, end: KeyBound) -> Pairs<'_> {
        Pairs {
            table: self,
            unread: Some((start, end)),
            front: Rows::default(),
            back: Rows::default(),
            read_ahead: ReadAhead::new(),
        }
    }

    pub(crate) fn from_layers(layers: Layers) -> Self {
        let totals = layers.totals();
        Self(Arc::new(Shared {
            layers: RwLock::new(layers),
            len: totals.len.into(),
            size: totals.bytes.into(),
            meter: OnceLock::new(),
            alarm: OnceLock::new(),
        }))
    }

    /// Returns a copy that shares all layers, and doesn't count against the quota.
    pub(crate) fn share(&self) -> Self {
        Self::from_layers(self.read().share())
    }

    pub(crate) fn clone_handle(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn downgrade(&self) -> WeakTable {
        WeakTable(Arc::downgrade(&self.0))
    }

    /// Ignores poisoning: only a failed disk read unwinds under the lock, and that stops the node.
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

impl Drop for ByteTable {
    #[inline]
    fn drop(&mut self) {
        // Outside of a call, only our own handles are dropped.
        if undo::is_recording() {
            self.raise_alarm();
        }
    }
}

impl FileReader for Shared {
    fn close(&self) {
        let layers = self.layers.write();
        layers.unwrap_or_else(PoisonError::into_inner).close();
    }
}

impl WeakTable {
    pub(crate) fn upgrade(&self) -> Option<ByteTable> {
        self.0.upgrade().map(ByteTable)
    }
}

/// Cloning takes constant time, because the clone shares the original's memory and file. If the
/// clone becomes part of the service's state, the next checkpoint writes all its rows.
impl Clone for ByteTable {
    fn clone(&self) -> Self {
        // A service may return `self.clone()` as its view. That copy must neither count against the
        // quota nor pile up layers. After a refusal, the node discards it.
        if is_taking_view() {
            let view = self.read_view();
            return view.unwrap_or_else(|| self.share());
        }

        let copy = Self::from_layers(self.read().copy());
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
        if scope::offer(|| ShownBytes(self.clone_handle())) {
            return scope::serialize_lent(serializer);
        }
        let pairs = || {
            self.iter()
                .map(|(key, value)| (key.to_vec(), value.to_vec()))
        };
        let number = scope::register(self, &[], None);
        scope::serialize(number, self.len(), pairs, serializer)
    }
}

impl<'de> Deserialize<'de> for ByteTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let put = |table: &mut Self, key: Vec<u8>, value: Vec<u8>| table.set(&key, &value);
        Ok(match scope::deserialize(None, put, deserializer)? {
            Deserialized::Map(table) => table,
            Deserialized::Parts(parts) => parts.pairs,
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

/// Which side of a key remains when a range is cut there.
#[derive(Clone, Copy)]
pub(super) enum Keep {
    Before,
    After,
}

/// A double-ended iterator over the rows of a [`ByteTable`], in key order.
///
/// The keys and values of up to 256 rows share one allocation, so copy those that you keep.
#[derive(Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Pairs<'a> {
    table: &'a ByteTable,
    /// The range between `front` and `back`, or `None` once it is exhausted.
    unread: Option<(KeyBound, KeyBound)>,
    front: Rows,
    /// In descending order.
    back: Rows,
    read_ahead: ReadAhead,
}

impl Pairs<'_> {
    /// Yields at most `rows` rows, and reads no others. See [`Range::take`](super::Range::take).
    pub fn take(self, rows: usize) -> Take<Self> {
        Iterator::take(self.read_ahead(rows), rows)
    }

    /// Hints that about `rows` rows will be consumed. See
    /// [`Range::read_ahead`](super::Range::read_ahead).
    pub fn read_ahead(mut self, rows: usize) -> Self {
        self.expect_rows(rows);
        self
    }

    pub(super) fn expect_rows(&mut self, rows: usize) {
        self.read_ahead.expect(rows);
    }

    /// Shrinks the range to the rows on one side of `key`, excluding `key` itself.
    pub(super) fn shrink_range(&mut self, key: &[u8], keep: Keep) {
        let is_kept = |other: &[u8]| match keep {
            Keep::Before => other < key,
            Keep::After => other > key,
        };
        for Rows { bytes, rows } in [&mut self.front, &mut self.back] {
            rows.retain(|row| is_kept(row.key(bytes)));
        }

        let Some((start, end)) = &mut self.unread else {
            return;
        };
        let bound = match keep {
            Keep::Before => end,
            Keep::After => start,
        };
        let is_already_tighter =
            matches!(bound, Bound::Included(other) | Bound::Excluded(other) if is_kept(other));
        if !is_already_tighter {
            *bound = Bound::Excluded(key.to_vec());
        }
    }

    /// Returns the next key in the given direction, after a call of [`fill`](Self::fill).
    pub(super) fn peek_from(&self, is_reversed: bool) -> Option<&[u8]> {
        let (near, far) = if is_reversed {
            (&self.back, &self.front)
        } else {
            (&self.front, &self.back)
        };
        match near.rows.front() {
            Some(row) => Some(row.key(&near.bytes)),
            None => Some(far.rows.back()?.key(&far.bytes)),
        }
    }

    /// Returns the next row in the given direction, with the page that it is in.
    #[inline]
    pub(super) fn next_from(&mut self, is_reversed: bool) -> Option<(Row, &Bytes)> {
        self.fill(is_reversed);
        let (near, far) = if is_reversed {
            (&mut self.back, &mut self.front)
        } else {
            (&mut self.front, &mut self.back)
        };

        // Once the range has been read, any remaining rows are buffered at the opposite end.
        match near.rows.pop_front() {
            Some(row) => Some((row, &near.bytes)),
            None => Some((far.rows.pop_back()?, &far.bytes)),
        }
    }

    fn next_shared(&mut self, is_reversed: bool) -> Option<(Bytes, Bytes)> {
        let (row, page) = self.next_from(is_reversed)?;
        Some((
            page.slice_ref(row.key(page)),
            page.slice_ref(row.value(page)),
        ))
    }

    /// Reads another page from the table, if no row is buffered in the given direction.
    #[inline]
    pub(super) fn fill(&mut self, is_reversed: bool) {
        let near = if is_reversed { &self.back } else { &self.front };
        if near.rows.is_empty() {
            self.read_page(is_reversed);
        }
    }

    fn read_page(&mut self, is_reversed: bool) {
        let buffer = if is_reversed {
            &mut self.back
        } else {
            &mut self.front
        };

        while buffer.rows.is_empty() {
            let Some((start, end)) = self.unread.take() else {
                break;
            };
            if !can_contain_keys(&start, &end) {
                break;
            }

            let keys = (
                start.as_ref().map(Vec::as_slice),
                end.as_ref().map(Vec::as_slice),
            );
            let scan = Scan { keys, is_reversed };
            let page = self
                .table
                .read()
                .read_page(scan, self.read_ahead.next_page());

            if let Some(last) = page.resume_key() {
                let resume_at = Bound::Excluded(last.to_vec());
                self.unread = Some(if is_reversed {
                    (start, resume_at)
                } else {
                    (resume_at, end)
                });
            }
            *buffer = page.into_rows();
            self.read_ahead.advance(buffer.rows.len());
        }
    }
}

/// Whether the range can contain a key.
///
/// `BTreeMap::range` panics on some empty ranges.
fn can_contain_keys(start: &KeyBound, end: &KeyBound) -> bool {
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
        self.next_shared(false)
    }
}

impl DoubleEndedIterator for Pairs<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.next_shared(true)
    }
}
