use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::key_codec::{KEY_TYPE_ADVICE, decode_key, encode_key, guard_key, with_encoded_key};
use super::layout::{Layouts, TableType, decode_row, is_older_active};
use super::range::{Decode, Source};
use super::scope::{self, Deserialized};
use super::{ByteTable, Pairs, Range, StartsWith};
use crate::service::audit::{self, Mistake};
use crate::service::codec::panic_unencodable;
use crate::service::data::ShownTable;
use crate::service::schema::Mapping;
use crate::service::{Message, decode, encode, encode_row, type_name};

/// An ordered map in a service's state, which may be larger than memory.
///
/// Make it a field of your [`Service`](crate::Service). A node with a data directory keeps the rows
/// on disk, and saves them together with the other fields, sessions and timers. Other nodes, tests
/// and the simulator keep them in memory, with the same results.
///
/// Keys sort by their `Ord`, and may be built from numbers, strings, bytes, UUIDs, addresses,
/// lists, options, tuples, structs and enums. The application checks this at startup with generated
/// keys, and refuses to run if their encoding sorts differently, as it does for times, decimals and
/// `Reverse`. Values are called *rows*, and may gain fields in later versions.
///
/// See `docs/guide/tables.md` in the source repository for indexes, queues and the quota.
///
/// ```
/// # use hovercraft_core::service::table::Table;
/// let mut balances: Table<String, u64> = Table::new();
/// balances.put("ada", &100);
/// balances.put("bob", &5);
/// assert_eq!(balances.get("ada"), Some(100));
/// assert_eq!(balances.range("b".to_owned()..).next(), Some(("bob".to_owned(), 5)));
/// ```
///
/// # Disk errors
/// Table methods never return I/O errors. If the disk fails, the node abandons the call and stops,
/// then fetches the state from another member on its next start.
///
/// # Panics
/// Methods panic if a key or row fails to serialize, or can't be deserialized again.
/// [`put`](Self::put) panics before it changes anything if a serde attribute makes the row
/// unreadable. It and [`delete`](Self::delete) also refuse a key that would share its row with a
/// different one.
pub struct Table<K, V> {
    /// The rows in the active version's layout.
    pairs: ByteTable,
    layouts: Option<Box<Layouts>>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Message + Ord, V: Message> Table<K, V> {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the row for `key`. To modify the row, [`put`](Self::put) it back.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        if let Some(row) = with_encoded_key(key, |key| self.pairs.get_pinned(key)) {
            return Some(decode_row(&row, self.mapping()));
        }

        let layouts = self.layouts.as_ref()?;
        with_encoded_key(key, |key| layouts.get_earlier(key))
    }

    /// Returns whether there is a row for `key`.
    pub fn contains<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        with_encoded_key(key, |key| {
            self.byte_tables()
                .any(|rows| rows.get_pinned(key).is_some())
        })
    }

    /// Inserts or replaces the row for `key`.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, row: &V) {
        guard_key::<K, _>(|| key.to_owned());
        self.store(key, row);
        if audit::is_enabled() {
            audit_row(row);
            self.audit_order(&key.to_owned());
        }
    }

    /// Inserts or replaces a row in the active version's layout, removing it from any earlier
    /// layout.
    #[inline]
    pub(super) fn store<Q: Serialize + ?Sized>(&mut self, key: &Q, row: &V) {
        with_encoded_key(key, |buffer| {
            if self.layouts.is_none() && is_older_active() && self.pairs.is_empty() {
                self.layouts = Layouts::for_new_table(TableType::of::<K, V>());
            }

            // In the common case, all rows have this binary's layout, so reuse the key's buffer.
            let Some(layouts) = &mut self.layouts else {
                let key_len = buffer.len();
                encode_row(buffer, row).unwrap_or_else(|why| panic_unencodable::<V>(&why));
                self.pairs.set(&buffer[..key_len], &buffer[key_len..]);
                return;
            };

            let encoded = layouts.encode_row(key, buffer, row);
            if self.pairs.put(buffer, &encoded).is_none() {
                let was_earlier = layouts.delete_earlier(buffer).is_some();
                guard!("row-stays-in-earlier-layout", was_earlier);
            }
        });
    }

    /// Checks that a new key round-trips, and that its `Ord` puts it between its stored neighbours.
    #[cold]
    fn audit_order(&self, key: &K) {
        let encoded_key = encode_key(key);
        let below = self
            .select(|rows| {
                rows.range_between(Bound::Unbounded, Bound::Excluded(encoded_key.clone()))
            })
            .next_back();
        let above = self
            .select(|rows| {
                rows.range_between(Bound::Excluded(encoded_key.clone()), Bound::Unbounded)
            })
            .next();
        let is_between = below.is_none_or(|(below, _)| below < *key)
            && above.is_none_or(|(above, _)| *key < above);

        if !is_between || decode_key::<K>(&encoded_key) != *key {
            let lower = self
                .iter()
                .take_while(|(other, _)| encode_key(other) != encoded_key);
            let rank = lower.count() + 1;
            audit::report(Mistake::Table(format!(
                "a new key of a `Table<{}, {}>` is number {rank} of {} in its stored form, which \
                 contradicts its `Ord`. {KEY_TYPE_ADVICE}",
                type_name::<K>(),
                type_name::<V>(),
                self.len()
            )));
        }
    }

    /// Deletes the row for `key`, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<V> {
        guard_key::<K, _>(|| key.to_owned());
        with_encoded_key(key, |key| {
            self.delete_encoded(key)
                .map(|(row, mapping)| decode_row(&row, mapping))
        })
    }

    pub(super) fn delete_encoded(&mut self, key: &[u8]) -> Option<(Bytes, Option<&Mapping>)> {
        let row = self.pairs.delete(key);
        let Some(layouts) = &mut self.layouts else {
            return row.map(|row| (row, None));
        };

        layouts.forget_premature(key);
        match row {
            Some(row) => Some((row, layouts.mapping())),
            None => layouts
                .delete_earlier(key)
                .map(|(row, mapping)| (row, Some(mapping))),
        }
    }

    /// Iterates over the rows in a key range, in key order.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Range<'_, K, V> {
        self.select(range_selector(keys))
    }

    /// Iterates over all rows in key order.
    pub fn iter(&self) -> Range<'_, K, V> {
        self.range(..)
    }

    /// Iterates over the rows whose keys [start with](StartsWith) `prefix`, such as one customer's
    /// orders.
    ///
    /// Use [`Range::after`] to resume after a given key.
    pub fn with_prefix<Q: ToOwned + Serialize + ?Sized>(&self, prefix: &Q) -> Range<'_, K, V>
    where
        K: StartsWith<Q::Owned>,
    {
        let prefix = encode_key(prefix);
        self.select(|rows| rows.with_prefix(&prefix))
    }

    pub(in crate::service) fn select<'a>(
        &'a self,
        select: impl Fn(&'a ByteTable) -> Pairs<'a>,
    ) -> Range<'a, K, V> {
        Range::new(self.sources(&select, decode_row))
    }

    pub(super) fn sources<'a, T>(
        &'a self,
        select: &impl Fn(&'a ByteTable) -> Pairs<'a>,
        decode: Decode<T>,
    ) -> impl Iterator<Item = Source<'a, T>> {
        let earlier = self.layouts.iter().flat_map(|layouts| layouts.earlier());
        std::iter::once((&self.pairs, self.mapping()))
            .chain(earlier.map(|(rows, mapping)| (rows, Some(mapping))))
            .map(move |(rows, mapping)| Source::new(select(rows), mapping, decode))
    }

    /// Returns the number of rows.
    pub fn len(&self) -> u64 {
        self.byte_tables().map(ByteTable::len).sum()
    }

    /// Returns whether the table has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total size of all keys and rows as they were encoded, in bytes. This is the same
    /// on all replicas.
    pub fn size(&self) -> u64 {
        self.byte_tables().map(ByteTable::size).sum()
    }

    /// Returns a hash of all rows, for use in your own [`state_hash`](crate::Service::state_hash).
    pub fn state_hash(&self) -> u64 {
        let others = self
            .layouts
            .iter()
            .flat_map(|layouts| layouts.hashed_tables());
        others.fold(self.pairs.state_hash(), |hash, other| {
            crate::mixing::mix(&[hash, other.state_hash()])
        })
    }

    /// Starts loading `key` from disk in the background, so that a later call finds it in memory.
    ///
    /// This returns immediately and never affects results. Call it from
    /// [`Service::prefetch`](crate::Service::prefetch), or wherever you are about to read several
    /// rows. It does nothing unless a read has waited for the disk within the last second.
    pub fn prefetch<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) {
        with_encoded_key(key, |key| {
            for rows in self.byte_tables() {
                rows.prefetch(key);
            }
        });
    }

    /// Returns a constant-time copy of the table for a [slow
    /// read](crate::Service::read_view).
    ///
    /// Live copies make the table keep its changes in extra layers. Returns `None` while there are
    /// enough of those to slow it down. Pass that on with `?`: the read then waits until an earlier
    /// one has finished, without blocking other requests.
    pub fn read_view(&self) -> Option<Self> {
        let layouts = match &self.layouts {
            Some(layouts) => Some(Box::new(layouts.read_view()?)),
            None => None,
        };
        Some(Self::from_parts(self.pairs.read_view()?, layouts))
    }

    /// Lets the `data` command show this table, with each row passed through `show`. If that is
    /// why the state is being serialized, this returns `true`, and the caller must go on with
    /// `serialize_lent`.
    #[doc(hidden)]
    pub fn lend<W: Serialize + 'static>(&self, show: fn(V) -> W) -> bool {
        scope::offer(|| ShownTable(self.handle(), show))
    }

    /// Unlike a copy, a second handle doesn't make the table start a new layer.
    pub(super) fn handle(&self) -> Self {
        let layouts = self.layouts.as_ref().map(|it| Box::new(it.handle()));
        Self::from_parts(self.pairs.clone_handle(), layouts)
    }

    #[inline]
    fn byte_tables(&self) -> impl Iterator<Item = &ByteTable> {
        let earlier = self.layouts.iter().flat_map(|layouts| layouts.earlier());
        std::iter::once(&self.pairs).chain(earlier.map(|(rows, _)| rows))
    }

    #[inline]
    fn mapping(&self) -> Option<&Mapping> {
        self.layouts.as_deref().and_then(Layouts::mapping)
    }
}

impl<K, V> Table<K, V> {
    fn from_parts(pairs: ByteTable, layouts: Option<Box<Layouts>>) -> Self {
        Self {
            pairs,
            layouts,
            types: PhantomData,
        }
    }
}

/// Checks that a row passes its own type's validation, which is too slow to do in production.
#[cold]
fn audit_row<V: Message>(row: &V) {
    let mut bytes = Vec::new();
    if encode_row(&mut bytes, row).is_ok()
        && let Err(why) = decode::<V>(&bytes)
    {
        audit::report(Mistake::Table(format!(
            "a row that was put in a table cannot be read back: {why}. A service must store only \
             values that their own `Deserialize` accepts"
        )));
    }
}

pub(super) fn range_selector<'a, K: Serialize>(
    keys: impl RangeBounds<K>,
) -> impl Fn(&'a ByteTable) -> Pairs<'a> {
    move |rows| {
        rows.range_between(
            keys.start_bound().map(encode_key),
            keys.end_bound().map(encode_key),
        )
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self::from_parts(ByteTable::new(), None)
    }
}

/// Cloning takes constant time, because the clone shares the original's memory and file. If the
/// clone becomes part of the service's state, the next checkpoint writes all its rows.
impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self::from_parts(self.pairs.clone(), self.layouts.clone())
    }
}

/// Tables are equal if their keys and rows have the same encodings.
impl<K: Message + Ord, V: Message> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len()
            && self
                .iter()
                .map(|pair| encode(&pair))
                .eq(other.iter().map(|pair| encode(&pair)))
    }
}

impl<K: Message + Ord, V: Message> Eq for Table<K, V> {}

impl<K: Message + Ord + fmt::Debug, V: Message + fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Message + Ord, V: Message> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let mut table = Self::new();
        table.extend(pairs);
        table
    }
}

impl<K: Message + Ord, V: Message> Extend<(K, V)> for Table<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, rows: I) {
        for (key, row) in rows {
            guard_key::<K, _>(|| &key);
            self.store(&key, &row);
        }
    }
}

impl<'a, K: Message + Ord, V: Message> IntoIterator for &'a Table<K, V> {
    type Item = (K, V);
    type IntoIter = Range<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Message + Ord, V: Message> Serialize for Table<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.lend(|row| row) {
            return scope::serialize_lent(serializer);
        }
        let number = match &self.layouts {
            Some(layouts) => layouts.register(&self.pairs),
            None => scope::register(&self.pairs, &[], None),
        };
        scope::serialize(number, self.len(), || self.iter(), serializer)
    }
}

impl<'de, K: Message + Ord, V: Message> Deserialize<'de> for Table<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let table_type = TableType::of::<K, V>();
        let put = |table: &mut Self, key: K, row: V| table.store(&key, &row);

        match scope::deserialize(Some(table_type), put, deserializer)? {
            Deserialized::Map(table) => Ok(table),
            Deserialized::Parts(parts) => Layouts::restore(table_type, parts)
                .map(|(pairs, layouts)| Self::from_parts(pairs, layouts))
                .map_err(scope::save_error),
        }
    }
}
