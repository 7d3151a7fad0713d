use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use super::key_codec::{decode_key, encode_key};
use super::layout::decode_row;
use super::typed::range_selector;
use super::{ByteTable, Pairs, Range, StartsWith, Table, scope};
use crate::mixing::mix;
use crate::service::data::ShownMigration;
use crate::service::{Context, MIGRATION_TIMER, Message, encode};

const STEP_ROWS_MAX: usize = 128;
const STEP_BYTES_MAX: usize = 128 << 10;
/// Log time between steps, during which the service executes requests.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// A [`Table`] whose rows are being converted from `Old` to `New` in the background.
///
/// A [migration](crate::Service::migration) runs within a single log entry, so it can't afford to
/// read a large table. Instead, wrap the table in this type, which is instant. All rows then appear
/// as `New`, while [`migrate`](Self::migrate) converts the stored ones in small steps. Progress is
/// replicated state, so it survives restarts.
///
/// You don't need this just to add a field with a default. For an example, see
/// `docs/guide/migrations.md` in the source repository.
#[derive(Deserialize)]
#[serde(bound = "K: Message + Ord, Old: Message, New: Message")]
pub struct MigratingTable<K, Old, New> {
    /// Rows not converted yet. Disjoint from `new`.
    old: Table<K, Old>,
    new: Table<K, New>,
    /// The last converted key, after which the next step resumes.
    last: Option<Vec<u8>>,
}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> MigratingTable<K, Old, New> {
    /// Wraps a table from the service's previous version, without converting any rows yet.
    pub fn new(old: Table<K, Old>) -> Self {
        Self {
            old,
            new: Table::new(),
            last: None,
        }
    }

    /// Converts up to 128 rows if a step is due, and schedules the next step with
    /// [`MIGRATION_TIMER`].
    ///
    /// Call this from [`upgraded`](crate::Service::upgraded) to start the migration, and from
    /// [`timer`](crate::Service::timer) to continue it. It is a no-op while that timer is pending
    /// and once the migration is complete, so any write may call it too. All tables share the
    /// timer, so they migrate one at a time.
    pub fn migrate<E>(&mut self, context: &mut Context<'_, E>) {
        if self.is_complete() || context.is_timer_pending(MIGRATION_TIMER) {
            return;
        }

        self.convert_batch(context.is_in_transaction());
        if !self.is_complete() {
            // If we're out of timers, the next one to fire calls us again.
            _ = context.set_any_timer(MIGRATION_TIMER, context.now() + STEP_PAUSE);
        }
    }

    fn convert_batch(&mut self, is_in_transaction: bool) {
        let start = self.last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut unconverted = self
            .old
            .select(|rows| rows.range_between(start.clone(), Bound::Unbounded));

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch.len() < STEP_ROWS_MAX && batch_bytes < STEP_BYTES_MAX {
            let Some((key, row_len, row)) = unconverted.next_from(false) else {
                break;
            };
            batch_bytes += key.len() + row_len;
            batch.push((key.to_vec(), row));
        }

        for (key, row) in batch {
            self.old.delete_encoded(&key);
            self.new.store(&decode_key::<K>(&key), &New::from(row));
            // Inside a transaction, leave `last` alone: a rollback may restore the row but not
            // this field, and the row would be skipped.
            if !guard!("migration-step-in-transaction", is_in_transaction) {
                self.last = Some(key);
            }
        }
    }

    /// Returns the number of rows that haven't been converted yet.
    pub fn remaining(&self) -> u64 {
        self.old.len()
    }

    /// Returns whether all rows have been converted.
    pub fn is_complete(&self) -> bool {
        self.old.is_empty()
    }

    /// Converts all [remaining](Self::remaining) rows immediately and returns a plain table, for
    /// use in a later version's migration.
    pub fn into_table(mut self) -> Table<K, New> {
        while !self.is_complete() {
            self.convert_batch(false);
        }
        self.new
    }

    /// Returns a copy of the row for `key`.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<New> {
        self.new
            .get(key)
            .or_else(|| self.old.get(key).map(New::from))
    }

    /// Inserts or replaces the row for `key`.
    pub fn put<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q, value: &New) {
        self.old.delete(key);
        self.new.put(key, value);
    }

    /// Deletes the row for `key`, and returns it.
    pub fn delete<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> Option<New> {
        self.new
            .delete(key)
            .or_else(|| self.old.delete(key).map(New::from))
    }

    /// Returns whether there is a row for `key`.
    pub fn contains<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        self.new.contains(key) || self.old.contains(key)
    }

    /// Iterates over the rows in a key range, in key order.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Range<'_, K, New> {
        self.select(range_selector(keys))
    }

    /// Iterates over all rows in key order.
    pub fn iter(&self) -> Range<'_, K, New> {
        self.range(..)
    }

    /// Iterates over the rows whose keys start with `prefix`. See [`Table::with_prefix`].
    pub fn with_prefix<Q: ToOwned + Serialize + ?Sized>(&self, prefix: &Q) -> Range<'_, K, New>
    where
        K: StartsWith<Q::Owned>,
    {
        let prefix = encode_key(prefix);
        self.select(|rows| rows.with_prefix(&prefix))
    }

    pub(in crate::service) fn select<'a>(
        &'a self,
        select: impl Fn(&'a ByteTable) -> Pairs<'a>,
    ) -> Range<'a, K, New> {
        let old = self.old.sources(&select, |bytes, mapping| {
            decode_row::<Old>(bytes, mapping).into()
        });
        Range::new(self.new.sources(&select, decode_row).chain(old))
    }

    /// Returns the encoded size of all keys and rows, converted or not. See [`Table::size`].
    pub fn size(&self) -> u64 {
        self.old.size() + self.new.size()
    }

    /// Returns a hash of all rows. See [`Table::state_hash`].
    pub fn state_hash(&self) -> u64 {
        mix(&[self.old.state_hash(), self.new.state_hash()])
    }

    /// Returns a copy for a slow read. See [`Table::read_view`].
    pub fn read_view(&self) -> Option<Self> {
        Some(Self {
            old: self.old.read_view()?,
            new: self.new.read_view()?,
            last: self.last.clone(),
        })
    }

    /// Returns the number of rows.
    pub fn len(&self) -> u64 {
        self.old.len() + self.new.len()
    }

    /// Returns whether the table has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts loading `key` from disk in the background. See [`Table::prefetch`].
    pub fn prefetch<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) {
        self.old.prefetch(key);
        self.new.prefetch(key);
    }
}

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> Serialize
    for MigratingTable<K, Old, New>
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let handle = || Self {
            old: self.old.handle(),
            new: self.new.handle(),
            last: None,
        };
        if scope::offer(|| ShownMigration(handle())) {
            return scope::serialize_lent(serializer);
        }

        let mut fields = serializer.serialize_struct("MigratingTable", 3)?;
        fields.serialize_field("old", &self.old)?;
        fields.serialize_field("new", &self.new)?;
        fields.serialize_field("last", &self.last)?;
        fields.end()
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

/// Tables are equal if their keys and converted rows have the same encodings.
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
