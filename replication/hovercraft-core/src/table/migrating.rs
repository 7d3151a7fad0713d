//! A table whose values change their type step by step: [`MigratingTable`].

use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Table;
use super::typed::{decode_pair, decode_value, encode_key};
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
            self.new.bytes_mut().put(&key, &encode(&New::from(decode_value(&value))));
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

    /// Iterates over the pairs in a range of keys, in ascending order.
    pub fn range(&self, keys: impl RangeBounds<K>) -> impl Iterator<Item = (K, New)> {
        let (start, end) = (keys.start_bound().map(encode_key), keys.end_bound().map(encode_key));
        let mut old = self.old.bytes().between(start.clone(), end.clone()).peekable();
        let mut new = self.new.bytes().between(start, end).peekable();
        std::iter::from_fn(move || match old.next_if(|(key, _)| new.peek().is_none_or(|(other, _)| key < other)) {
            Some(pair) => Some(decode_pair::<K, Old>(pair)).map(|(key, value)| (key, value.into())),
            None => new.next().map(decode_pair),
        })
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
