//! Tables of serde values: [`Table`].

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ByteTable, scope};
use crate::service::{Message, decode, encode, encode_behind};

/// An ordered map in the state of a service, which may be larger than memory (docs/tables.md).
///
/// Make it a field of your [`Service`](crate::Service). A node with a data directory keeps the
/// pairs on its disk, and saves them together with the other fields, the sessions and the timers.
/// Other nodes, tests and the simulator keep them in memory. The results are the same.
///
/// Keys sort as `#[derive(Ord)]` would sort them. They may be numbers, strings, lists, options,
/// tuples, structs and enums, but no maps.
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
/// If a key contains a map, or if a type cannot deserialize what it has serialized.
pub struct Table<K, V> {
    pairs: ByteTable,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Message, V: Message> Table<K, V> {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the value of a key. To change the value, [`put`](Self::put) it back.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        with_key(key, |key| self.pairs.get_pinned(key)).map(|value| decode_value(&value))
    }

    /// Whether a key has a value.
    pub fn contains<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        with_key(key, |key| self.pairs.get_pinned(key)).is_some()
    }

    /// Sets the value of a key.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, value: &V) {
        with_key(key, |buffer| {
            let key_len = buffer.len();
            encode_behind(buffer, value);
            self.pairs.set(&buffer[..key_len], &buffer[key_len..]);
        });
    }

    /// Deletes the value of a key, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<V> {
        with_key(key, |key| self.pairs.delete(key)).map(|value| decode_value(&value))
    }

    /// Iterates over the pairs in a range of keys. It reads only as many as are taken from it.
    pub fn range(&self, keys: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (K, V)> {
        self.pairs.between(keys.start_bound().map(encode_key), keys.end_bound().map(encode_key)).map(decode_pair)
    }

    /// Iterates over all pairs, in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, V)> {
        self.range(..)
    }

    /// Number of pairs.
    pub fn len(&self) -> u64 {
        self.pairs.len()
    }

    /// Whether there is no pair.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Length of all encoded keys and values in bytes. It is equal on all replicas, so it can
    /// enforce a quota.
    pub fn size(&self) -> u64 {
        self.pairs.size()
    }

    /// Hash of all pairs, for a service that overrides [`state_hash`](crate::Service::state_hash).
    pub fn state_hash(&self) -> u64 {
        self.pairs.state_hash()
    }

    /// Asks another thread to read a key from the disk, so that a later call finds it in memory. It
    /// returns at once, and changes no result. Call it in
    /// [`Service::prefetch`](crate::Service::prefetch).
    pub fn prefetch<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) {
        self.pairs.prefetch(&encode_key(key));
    }

    /// Returns a copy for a [long read](crate::service::ParallelService::read_view) in constant
    /// time. It returns `None` while earlier copies have slowed the table down.
    pub fn read_view(&self) -> Option<Self> {
        self.pairs.read_view().map(Self::of)
    }
}

impl<A: Message, B: Message, V: Message> Table<(A, B), V> {
    /// Iterates over the pairs whose keys begin with `first`, such as the orders of one customer.
    pub fn with_prefix<Q>(&self, first: &Q) -> impl DoubleEndedIterator<Item = ((A, B), V)> + use<'_, A, B, V, Q>
    where
        Q: ToOwned<Owned = A> + Serialize + ?Sized,
    {
        self.pairs.with_prefix(&encode_key(first)).map(decode_pair)
    }
}

impl<K, V> Table<K, V> {
    fn of(pairs: ByteTable) -> Self {
        Self { pairs, types: PhantomData }
    }

    pub(super) fn bytes(&self) -> &ByteTable {
        &self.pairs
    }

    pub(super) fn bytes_mut(&mut self) -> &mut ByteTable {
        &mut self.pairs
    }
}

pub(super) fn encode_key<K: Serialize + ?Sized>(key: &K) -> Vec<u8> {
    with_key(key, |key| key.clone())
}

/// Calls `using` with an encoded key, in a buffer that the thread keeps for its next call.
fn with_key<K: Serialize + ?Sized, R>(key: &K, using: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    /// Maximum size in bytes of a buffer that is kept.
    const KEPT_MAX: usize = 64 << 10;
    thread_local! {
        static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    let mut buffer = BUFFER.take();
    buffer.clear();
    key.serialize(&mut memcomparable::Serializer::new(&mut buffer))
        .unwrap_or_else(|error| panic!("this type cannot be the key of a table: {error}"));
    let result = using(&mut buffer);
    if buffer.capacity() <= KEPT_MAX {
        BUFFER.set(buffer);
    }
    result
}

pub(super) fn decode_value<V: Message>(bytes: &[u8]) -> V {
    decode(bytes).unwrap_or_else(|why| panic!("a value of a table cannot be decoded: {why}"))
}

pub(super) fn decode_pair<K: Message, V: Message>((key, value): (Bytes, Bytes)) -> (K, V) {
    let key = memcomparable::from_slice(&key);
    (key.unwrap_or_else(|error| panic!("a key of a table cannot be decoded: {error}")), decode_value(&value))
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self::of(ByteTable::new())
    }
}

/// A clone shares memory and the file with the original, so it takes constant time. If it becomes a
/// part of the state, the next checkpoint writes all its pairs.
impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self::of(self.pairs.clone())
    }
}

impl<K, V> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.pairs == other.pairs
    }
}

impl<K, V> Eq for Table<K, V> {}

impl<K: Message + fmt::Debug, V: Message + fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Message, V: Message> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let mut table = ByteTable::new();
        pairs.into_iter().for_each(|(key, value)| put(&mut table, key, value));
        Self::of(table)
    }
}

fn put<K: Message, V: Message>(table: &mut ByteTable, key: K, value: V) {
    table.set(&encode_key(&key), &encode(&value));
}

impl<K: Message, V: Message> Serialize for Table<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        scope::serialize(&self.pairs, decode_pair::<K, V>, serializer)
    }
}

impl<'de, K: Message, V: Message> Deserialize<'de> for Table<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        scope::deserialize(put::<K, V>, deserializer).map(Self::of)
    }
}
