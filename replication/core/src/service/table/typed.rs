//! Tables of serde values: [`Table`].

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::key_codec::{REMEDY, decode_key, encode_key, with_key};
use super::layout::{Layouts, TableType, decode_row, is_older_in_force};
use super::range::{Decode, Source};
use super::scope::{self, Read};
use super::{ByteTable, Pairs, Range, StartsWith};
use crate::service::audit::{self, Mistake};
use crate::service::schema::Mapping;
use crate::service::{Message, encode, encode_behind, type_name};

/// An ordered map in the state of a service, which may be larger than memory.
///
/// `docs/guide/tables.md` in the source repository explains indexes, transactions and disk space.
///
/// Make it a field of your [`Service`](crate::Service). A node with a data directory keeps the
/// pairs on its disk, and saves them together with the other fields, the sessions and the timers.
/// Other nodes, tests and the simulator keep them in memory. The results are the same.
///
/// Keys sort as their `Ord` does. They may consist of numbers, strings, bytes, UUIDs, addresses,
/// lists, options, tuples, structs and enums. A program refuses to start if made-up keys sort
/// otherwise in their stored form, as times, decimals and `Reverse` do. The value of a key is its
/// *row*, and may get new fields in a later version.
///
/// ```
/// # use hovercraft_core::table::Table;
/// let mut balances: Table<String, u64> = Table::new();
/// balances.put("ada", &100);
/// balances.put("bob", &5);
/// assert_eq!(balances.get("ada"), Some(100));
/// assert_eq!(balances.range("b".to_owned()..).next(), Some(("bob".to_owned(), 5)));
/// ```
///
/// # Errors of the disk
/// No method returns one. If the disk fails, the call of the service is abandoned and the node
/// stops. Its next start fetches the state from another member.
///
/// # Panics
/// If a type fails to serialize a value, or cannot deserialize what it has serialized.
pub struct Table<K, V> {
    /// The rows that are encoded with the schema of the cluster's active service version.
    pairs: ByteTable,
    layouts: Option<Box<Layouts>>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Message + Ord, V: Message> Table<K, V> {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the row of a key. To change the row, [`put`](Self::put) it back.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        match with_key(key, |key| self.pairs.get_pinned(key)) {
            Some(row) => Some(decode_row(
                &row,
                self.layouts.as_deref().and_then(Layouts::mapping),
            )),
            None => self
                .layouts
                .as_ref()
                .and_then(|layouts| with_key(key, |key| layouts.get_earlier(key))),
        }
    }

    /// Whether a key has a row.
    pub fn contains<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        with_key(key, |key| {
            self.parts().any(|rows| rows.get_pinned(key).is_some())
        })
    }

    /// Sets the row of a key.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, row: &V) {
        self.store(key, row);
        if audit::is_on() {
            self.audit_order(&key.to_owned());
        }
    }

    #[inline]
    pub(super) fn store<Q: Serialize + ?Sized>(&mut self, key: &Q, row: &V) {
        with_key(key, |buffer| {
            if self.layouts.is_none() && is_older_in_force() && self.pairs.is_empty() {
                self.layouts = Layouts::of_new(TableType::of::<K, V>());
            }
            if let Some(layouts) = &mut self.layouts {
                if self
                    .pairs
                    .put(buffer, &layouts.encode((key, buffer), row))
                    .is_none()
                {
                    let was_earlier = layouts.delete_earlier(buffer).is_some();
                    guard!("row-stays-in-earlier-layout", was_earlier);
                }
            } else {
                let key_len = buffer.len();
                encode_behind(buffer, row);
                self.pairs.set(&buffer[..key_len], &buffer[key_len..]);
            }
        });
    }

    /// Checks that a newly stored key survives encoding and decoding, and that its `Ord` puts it
    /// between its stored neighbours.
    #[cold]
    fn audit_order(&self, key: &K) {
        let stored = encode_key(key);
        let all = || self.iter().map(|(key, _)| key);
        let below = self
            .select(|rows| rows.between(Bound::Unbounded, Bound::Excluded(stored.clone())))
            .next_back();
        let above = self
            .select(|rows| rows.between(Bound::Excluded(stored.clone()), Bound::Unbounded))
            .next();
        let is_between = below.is_none_or(|(below, _)| below < *key)
            && above.is_none_or(|(above, _)| *key < above);
        if !is_between || decode_key::<K>(&stored) != *key {
            let rank = all()
                .take_while(|other| encode_key(other) != stored)
                .count()
                + 1;
            audit::report(Mistake::KeyOrder(format!(
                "a new key of a `Table<{}, {}>` is number {rank} of {} in its stored form, which \
                 contradicts its `Ord`. {REMEDY}",
                type_name::<K>(),
                type_name::<V>(),
                self.len()
            )));
        }
    }

    /// Deletes the row of a key, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<V> {
        with_key(key, |key| {
            self.remove(key)
                .map(|(row, mapping)| decode_row(&row, mapping))
        })
    }

    /// Deletes the row of an encoded key. Returns the encoded row, and the mapping needed to decode
    /// it.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(Bytes, Option<&Mapping>)> {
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

    /// Iterates over the pairs in a range of keys.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Range<'_, K, V> {
        self.select(between(keys))
    }

    /// Iterates over all pairs, in the order of their keys.
    pub fn iter(&self) -> Range<'_, K, V> {
        self.range(..)
    }

    /// Iterates over the pairs whose keys [begin with](StartsWith) `prefix`, such as the orders of
    /// one customer. Use [`Range::after`] to continue after a given key.
    pub fn with_prefix<Q: ToOwned + Serialize + ?Sized>(&self, prefix: &Q) -> Range<'_, K, V>
    where
        K: StartsWith<Q::Owned>,
    {
        let prefix = encode_key(prefix);
        self.select(|rows| rows.with_prefix(&prefix))
    }

    pub(super) fn select<'a>(
        &'a self,
        select: impl Fn(&'a ByteTable) -> Pairs<'a>,
    ) -> Range<'a, K, V> {
        Range::new(self.sources(&select, decode_row))
    }

    /// Returns one row iterator for each encoding in which this table has stored rows, since
    /// service versions encode rows differently. `select` chooses the key range of each iterator,
    /// and `decode` converts its rows to `T`.
    pub(super) fn sources<'a, T>(
        &'a self,
        select: &impl Fn(&'a ByteTable) -> Pairs<'a>,
        decode: Decode<T>,
    ) -> impl Iterator<Item = Source<'a, T>> {
        let earlier = self
            .layouts
            .iter()
            .flat_map(|layouts| layouts.earlier())
            .map(|(rows, of)| (rows, Some(of)));
        let all = [(
            &self.pairs,
            self.layouts.as_deref().and_then(Layouts::mapping),
        )]
        .into_iter()
        .chain(earlier);
        all.map(move |(rows, mapping)| Source::new(select(rows), mapping, decode))
    }

    /// Number of pairs.
    pub fn len(&self) -> u64 {
        self.parts().map(ByteTable::len).sum()
    }

    /// Whether the table contains no key-value pairs.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Length of all encoded keys and rows in bytes, as they were written. It is equal on all
    /// replicas.
    pub fn size(&self) -> u64 {
        self.parts().map(ByteTable::size).sum()
    }

    /// Returns a hash of all key-value pairs in this table. A service can use it in its own
    /// implementation of [`state_hash`](crate::Service::state_hash).
    pub fn state_hash(&self) -> u64 {
        let others = self.layouts.iter().flat_map(|layouts| layouts.hashed());
        others.fold(self.pairs.state_hash(), |hash, other| {
            crate::mixing::mix(&[hash, other.state_hash()])
        })
    }

    /// Asks another thread to read a key from the disk, so that a later call finds it in memory. It
    /// returns at once, and changes no result. Call it in
    /// [`Service::prefetch`](crate::Service::prefetch).
    pub fn prefetch<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) {
        with_key(key, |key| self.parts().for_each(|rows| rows.prefetch(key)));
    }

    /// Returns a copy of the table, made in constant time, for a [long
    /// read](crate::service::ParallelService::read_view). Copies make the table keep its changes in
    /// additional layers. Returns `None` while there are so many layers that the table is slow.
    pub fn read_view(&self) -> Option<Self> {
        let layouts = self.layouts.as_ref().map_or(Some(None), |layouts| {
            Some(Some(Box::new(layouts.read_view()?)))
        })?;
        Some(Self::of(self.pairs.read_view()?, layouts))
    }

    /// The byte tables that hold the rows: one for the current encoding of the row type, and one
    /// for each encoding of an earlier service version.
    #[inline]
    fn parts(&self) -> impl Iterator<Item = &ByteTable> {
        let earlier = self.layouts.iter().flat_map(|layouts| layouts.earlier());
        std::iter::once(&self.pairs).chain(earlier.map(|(rows, _)| rows))
    }
}

impl<K, V> Table<K, V> {
    fn of(pairs: ByteTable, layouts: Option<Box<Layouts>>) -> Self {
        Self {
            pairs,
            layouts,
            types: PhantomData,
        }
    }
}

/// Returns a closure that takes a table and iterates over its rows whose keys lie in the range
/// `keys`.
pub(super) fn between<'a, K: Serialize>(
    keys: impl RangeBounds<K>,
) -> impl Fn(&'a ByteTable) -> Pairs<'a> {
    move |rows| {
        rows.between(
            keys.start_bound().map(encode_key),
            keys.end_bound().map(encode_key),
        )
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self::of(ByteTable::new(), None)
    }
}

/// A clone shares memory and the file with the original, so cloning takes constant time. If the
/// clone becomes part of the service's state, the next save to disk (checkpoint) writes all its
/// rows.
impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self::of(self.pairs.clone(), self.layouts.clone())
    }
}

/// Tables are equal if their keys and rows have equal encodings.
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
        rows.into_iter()
            .for_each(|(key, row)| self.store(&key, &row));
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
        let number = match &self.layouts {
            Some(layouts) => layouts.register(&self.pairs),
            None => scope::register(&self.pairs, &[], None),
        };
        scope::serialize(number, self.len(), || self.iter(), serializer)
    }
}

impl<'de, K: Message + Ord, V: Message> Deserialize<'de> for Table<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let table = TableType::of::<K, V>();
        match scope::deserialize(
            Some(table),
            |to: &mut Self, key: K, row: V| to.store(&key, &row),
            deserializer,
        )? {
            Read::Map(table) => Ok(table),
            Read::Parts(parts) => Layouts::restore(table, parts)
                .map(|(pairs, layouts)| Self::of(pairs, layouts))
                .map_err(scope::refuse),
        }
    }
}
