//! A table whose values change their type step by step: [`MigratingTable`].

use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::key_codec::{decode_key, encode_key};
use super::layout::decode_row;
use super::typed::between;
use super::{ByteTable, Pairs, Range, StartsWith, Table, undo};
use crate::mixing::mix;
use crate::service::{Context, MIGRATION_TIMER, Message, encode};

/// Maximum number of pairs that one migration step converts.
const STEP_PAIRS_MAX: usize = 128;
/// Size in bytes at which a migration step stops converting further pairs.
const STEP_BYTES_MAX: usize = 128 << 10;
/// Pause between two steps of converting a table's values to their new type, measured by the
/// timestamps of log entries. The service executes requests meanwhile.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// A [`Table`] whose values are changing from the type `Old` to the type `New`.
///
/// `docs/guide/tables.md` in the source repository has an example.
///
/// A [migration](crate::Service::migration) runs within one log entry, so it must not read a large
/// table. It wraps the table in this type instead, which takes no time. From then on all values
/// appear as `New`, and [`migrate`](Self::migrate) converts the stored ones in steps. The progress
/// is a part of the replicated state, so it survives a restart. A new field with a default needs
/// none of this.
#[derive(Serialize, Deserialize)]
#[serde(bound = "K: Message + Ord, Old: Message, New: Message")]
pub struct MigratingTable<K, Old, New> {
    /// The key-value pairs whose values are still to be converted from `Old` to `New`. No key is in
    /// both `old` and `new`.
    old: Table<K, Old>,
    new: Table<K, New>,
    /// The last converted key, from which the next step searches.
    last: Option<Vec<u8>>,
}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> MigratingTable<K, Old, New> {
    /// Creates a table from `old`, the table of the service's previous version. Its values are
    /// converted from `Old` to `New` later, step by step.
    pub fn new(old: Table<K, Old>) -> Self {
        Self {
            old,
            new: Table::new(),
            last: None,
        }
    }

    /// Runs one step of the migration if one is due: converts up to 128 values from the old type to
    /// the new one. Then sets [`MIGRATION_TIMER`] for the next step.
    ///
    /// Call it in [`apply`](crate::Service::apply) to start the migration, and in
    /// [`timer`](crate::Service::timer) to continue it. It does nothing while that timer is
    /// pending, or once the migration is complete. All tables share the timer, so they migrate one
    /// after the other.
    pub fn migrate<E>(&mut self, context: &mut Context<'_, E>) {
        if self.is_complete() || context.effects().timers.get(MIGRATION_TIMER).is_some() {
            return;
        }
        self.step();
        if !self.is_complete() {
            // Without room for a timer, each write takes a step.
            _ = context.set_any_timer(MIGRATION_TIMER, context.now() + STEP_PAUSE);
        }
    }

    fn step(&mut self) {
        let start = self.last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self
            .old
            .select(|rows| rows.between(start.clone(), Bound::Unbounded));
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while pairs.len() < STEP_PAIRS_MAX
            && bytes < STEP_BYTES_MAX
            && let Some((key, len, row)) = rest.next_from(false)
        {
            bytes += key.len() + len;
            pairs.push((key, row));
        }
        for (key, row) in pairs {
            self.old.remove(&key);
            self.new.store(&decode_key::<K>(&key), &New::from(row));
            // A failed transaction would bring the pair back, and leave this field as it is.
            if !guard!("migration-step-in-transaction", undo::is_recording()) {
                self.last = Some(key.into());
            }
        }
    }

    /// Number of pairs that are still to be converted.
    pub fn remaining(&self) -> u64 {
        self.old.len()
    }

    /// Whether all rows of the table have been converted from the `Old` value type to the `New`
    /// one.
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
        self.new
            .get(key)
            .or_else(|| self.old.get(key).map(New::from))
    }

    /// Sets the value of a key.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, value: &New) {
        self.old.delete(key);
        self.new.put(key, value);
    }

    /// Deletes the value of a key, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<New> {
        self.new
            .delete(key)
            .or_else(|| self.old.delete(key).map(New::from))
    }

    /// Whether a key has a value.
    pub fn contains<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        self.new.contains(key) || self.old.contains(key)
    }

    /// Iterates over the pairs in a range of keys, in their order.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Range<'_, K, New> {
        self.select(between(keys))
    }

    /// Iterates over all pairs, in the order of their keys.
    pub fn iter(&self) -> Range<'_, K, New> {
        self.range(..)
    }

    /// Iterates over the pairs whose keys begin with `prefix`; see [`Table::with_prefix`].
    pub fn with_prefix<Q: ToOwned + Serialize + ?Sized>(&self, prefix: &Q) -> Range<'_, K, New>
    where
        K: StartsWith<Q::Owned>,
    {
        let prefix = encode_key(prefix);
        self.select(|rows| rows.with_prefix(&prefix))
    }

    fn select<'a>(&'a self, select: impl Fn(&'a ByteTable) -> Pairs<'a>) -> Range<'a, K, New> {
        let old = self.old.sources(&select, |bytes, mapping| {
            decode_row::<Old>(bytes, mapping).into()
        });
        Range::new(self.new.sources(&select, decode_row).chain(old))
    }

    /// Length of all encoded keys and values in bytes, whether they still have the old value type
    /// or the new one; see [`Table::size`].
    pub fn size(&self) -> u64 {
        self.old.size() + self.new.size()
    }

    /// Hash of all pairs; see [`Table::state_hash`].
    pub fn state_hash(&self) -> u64 {
        mix(&[self.old.state_hash(), self.new.state_hash()])
    }

    /// Returns a frozen copy of this table for a long-running read, or `None` while earlier copies
    /// are slowing the table down. See [`Table::read_view`].
    pub fn read_view(&self) -> Option<Self> {
        Some(Self {
            old: self.old.read_view()?,
            new: self.new.read_view()?,
            last: self.last.clone(),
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
        Self {
            old: Table::default(),
            new: Table::default(),
            last: None,
        }
    }
}

impl<K, Old, New> Clone for MigratingTable<K, Old, New> {
    fn clone(&self) -> Self {
        Self {
            old: self.old.clone(),
            new: self.new.clone(),
            last: self.last.clone(),
        }
    }
}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> FromIterator<(K, New)>
    for MigratingTable<K, Old, New>
{
    fn from_iter<I: IntoIterator<Item = (K, New)>>(pairs: I) -> Self {
        Self {
            new: pairs.into_iter().collect(),
            ..Self::default()
        }
    }
}

impl<'a, K: Message + Ord, Old: Message, New: Message + From<Old>> IntoIterator
    for &'a MigratingTable<K, Old, New>
{
    type Item = (K, New);
    type IntoIter = Range<'a, K, New>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Tables are equal if their keys and converted values have equal encodings.
impl<K: Message + Ord, Old: Message, New: Message + From<Old>> PartialEq
    for MigratingTable<K, Old, New>
{
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .map(|pair| encode(&pair))
            .eq(other.iter().map(|pair| encode(&pair)))
    }
}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> Eq for MigratingTable<K, Old, New> {}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> fmt::Debug
    for MigratingTable<K, Old, New>
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MigratingTable")
            .field("len", &self.len())
            .field("remaining", &self.remaining())
            .finish()
    }
}
