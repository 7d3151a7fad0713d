//! A table whose values change their type step by step: [`MigratingTable`].

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::typed::{decode_pair, decode_value, encode_key};
use super::{ByteTable, Pairs, Table};
use crate::service::{Context, Message, encode};

/// Maximum number of pairs in one step.
const STEP_PAIRS_MAX: usize = 256;
/// Length in bytes after which a step takes no further pair.
const STEP_BYTES_MAX: usize = 256 << 10;
/// Log time between two steps, in which the service executes requests.
const STEP_PAUSE: Duration = Duration::from_millis(10);

/// A [`Table`] whose values are changing from the type `Old` to the type `New` (docs/tables.md).
///
/// A [migration](crate::Service::migration) runs within one log entry, so it must not read a large
/// table. It wraps the table in this type instead, which takes no time. From then on all values
/// appear as `New`, and [`migrate`](Self::migrate) converts the stored ones in steps. The progress
/// is a part of the replicated state, so it survives a restart.
#[derive(Serialize, Deserialize)]
#[serde(bound = "K: Message, Old: Message, New: Message")]
pub struct MigratingTable<K, Old, New> {
    /// The pairs that are still to be converted. No key is in both tables.
    old: Table<K, Old>,
    new: Table<K, New>,
    /// The last converted key, from which the next step searches.
    last: Option<Vec<u8>>,
}

impl<K: Message, Old: Message, New: Message + From<Old>> MigratingTable<K, Old, New> {
    /// Takes over the table of the previous version.
    pub fn new(old: Table<K, Old>) -> Self {
        Self { old, new: Table::new(), last: None }
    }

    /// Converts up to 256 pairs if a step is due, and sets the timer `id` for the next step.
    ///
    /// Call it in [`apply`](crate::Service::apply), where it starts the steps, and in
    /// [`timer`](crate::Service::timer). It does nothing while that timer is pending, and after the
    /// last step.
    pub fn migrate<E>(&mut self, context: &mut Context<'_, E>, id: u64) {
        if self.is_complete() || context.effects().timers.get(id).is_some() {
            return;
        }
        self.step();
        if !self.is_complete() {
            // Without room for a timer, each write takes a step.
            _ = context.set_timer(id, context.now() + STEP_PAUSE);
        }
    }

    fn step(&mut self) {
        let (start, mut bytes) = (self.last.take().map_or(Bound::Unbounded, Bound::Excluded), 0);
        let pairs =
            self.old.bytes().between(start, Bound::Unbounded).take(STEP_PAIRS_MAX).take_while(|(key, value)| {
                let has_room = bytes < STEP_BYTES_MAX;
                bytes += key.len() + value.len();
                has_room
            });
        for (key, value) in Vec::from_iter(pairs) {
            self.old.bytes_mut().delete(&key);
            self.new.bytes_mut().set(&key, &encode(&New::from(decode_value(&value))));
            self.last = Some(key.into());
        }
    }

    /// Number of pairs that are still to be converted.
    pub fn remaining(&self) -> u64 {
        self.old.len()
    }

    /// Whether all pairs are converted.
    pub fn is_complete(&self) -> bool {
        self.old.is_empty()
    }

    /// Returns a plain table, for the migration to a later version. It converts the
    /// [remaining](Self::remaining) pairs at once.
    pub fn into_table(mut self) -> Table<K, New> {
        while !self.is_complete() {
            self.step();
        }
        self.new
    }

    /// Returns a copy of the value of a key.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<New> {
        self.new.get(key).or_else(|| self.old.get(key).map(New::from))
    }

    /// Sets the value of a key.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, value: &New) {
        self.old.delete(key);
        self.new.put(key, value);
    }

    /// Deletes the value of a key, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<New> {
        self.new.delete(key).or_else(|| self.old.delete(key).map(New::from))
    }

    /// Iterates over the pairs in a range of keys, in their order.
    pub fn range(&self, keys: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (K, New)> {
        let (start, end) = (keys.start_bound().map(encode_key), keys.end_bound().map(encode_key));
        self.merge(|table| table.between(start.clone(), end.clone()))
    }

    /// Iterates over all pairs, in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, New)> {
        self.range(..)
    }

    fn merge<'a>(&'a self, select: impl Fn(&'a ByteTable) -> Pairs<'a>) -> Merged<'a, K, Old, New> {
        Merged { old: select(self.old.bytes()), new: select(self.new.bytes()), types: PhantomData }
    }

    /// Number of pairs.
    pub fn len(&self) -> u64 {
        self.old.len() + self.new.len()
    }

    /// Whether there is no pair.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Asks another thread to read a key from the disk; see [`Table::prefetch`].
    pub fn prefetch<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) {
        self.old.prefetch(key);
        self.new.prefetch(key);
    }
}

impl<A: Message, B: Message, Old: Message, New: Message + From<Old>> MigratingTable<(A, B), Old, New> {
    /// Iterates over the pairs whose keys begin with `first`.
    pub fn with_prefix<Q>(
        &self,
        first: &Q,
    ) -> impl DoubleEndedIterator<Item = ((A, B), New)> + use<'_, A, B, Old, New, Q>
    where
        Q: ToOwned<Owned = A> + Serialize + ?Sized,
    {
        let prefix = encode_key(first);
        self.merge(|table| table.with_prefix(&prefix))
    }
}

impl<K, Old, New> Default for MigratingTable<K, Old, New> {
    fn default() -> Self {
        Self { old: Table::default(), new: Table::default(), last: None }
    }
}

impl<K, Old, New> Clone for MigratingTable<K, Old, New> {
    fn clone(&self) -> Self {
        Self { old: self.old.clone(), new: self.new.clone(), last: self.last.clone() }
    }
}

impl<K, Old, New> fmt::Debug for MigratingTable<K, Old, New> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MigratingTable").field("old", self.old.bytes()).field("new", self.new.bytes()).finish()
    }
}

/// Iterator over the pairs of both tables of a [`MigratingTable`].
struct Merged<'a, K, Old, New> {
    old: Pairs<'a>,
    new: Pairs<'a>,
    types: PhantomData<fn(Old) -> (K, New)>,
}

impl<K: Message, Old: Message, New: Message + From<Old>> Merged<'_, K, Old, New> {
    fn next_from(&mut self, is_reversed: bool) -> Option<(K, New)> {
        let (old, new) = (self.old.peek_from(is_reversed), self.new.peek_from(is_reversed));
        if old.is_some_and(|old| new.is_none_or(|new| (old < new) != is_reversed)) {
            self.old.next_from(is_reversed).map(decode_pair::<K, Old>).map(|(key, value)| (key, value.into()))
        } else {
            self.new.next_from(is_reversed).map(decode_pair)
        }
    }
}

impl<K: Message, Old: Message, New: Message + From<Old>> Iterator for Merged<'_, K, Old, New> {
    type Item = (K, New);

    fn next(&mut self) -> Option<Self::Item> {
        self.next_from(false)
    }
}

impl<K: Message, Old: Message, New: Message + From<Old>> DoubleEndedIterator for Merged<'_, K, Old, New> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.next_from(true)
    }
}
