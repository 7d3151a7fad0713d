//! The traits that a storage engine implements for tables. The runtime has one engine, and the
//! simulator another.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::storage::StorageError;

/// Number of a table within one engine file, where it is never reused. Other nodes have other
/// numbers for the same table.
pub type TableId = u64;

/// A directory of numbered files in which a storage [`Engine`] keeps its data. An engine may
/// implement each of these files as a subdirectory.
pub trait EngineFiles: Debug + Send + Sync {
    /// Returns the numbers of all files, in any order.
    fn list(&self) -> Result<Vec<u64>, StorageError>;

    /// Opens a file, or creates an empty one whose name survives a power loss.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError>;

    /// Removes a file that no engine has open.
    fn remove(&self, number: u64) -> Result<(), StorageError>;

    /// Sets a file aside: renames it durably, so that [`list`](Self::list) no longer returns it.
    /// Returns its new path.
    fn set_aside(&self, number: u64) -> Result<String, StorageError>;

    /// Removes the file that `set_aside` has renamed to hide it from the list of table files, if
    /// there is one.
    fn remove_set_aside(&self) -> Result<(), StorageError>;
}

/// Ordered maps from bytes to bytes in one file. A map that was never written is empty.
pub trait Engine: Debug + Send + Sync {
    /// Returns the contents after the last commit. Later commits do not change the result.
    fn version(&self) -> Arc<dyn Version>;

    /// Applies the changes that `write` makes atomically, and syncs them.
    ///
    /// A checkpoint calls [`Batch::retain`] first, and may use the disk's
    /// [floor](crate::storage::DiskSpace::floor). An import fills a new file with commits of which
    /// only the last calls it, and none of them may take the disk below the floor.
    ///
    /// # Errors
    /// After [`StorageError::Full`] nothing has changed, and the call may be retried.
    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError>;

    /// Verifies the checksums of the next
    /// [`SCRUB_STEP_BYTES`](crate::storage::journal::SCRUB_STEP_BYTES) on the disk, bypassing all
    /// caches. Returns whether this step has completed a pass over all contents.
    fn scrub(&self) -> Result<bool, StorageError>;

    /// Whether the file has commits, but none of them has called [`Batch::retain`].
    fn is_unfinished_import(&self) -> bool {
        false
    }

    /// Frees the space of garbage, and blocks until the disk is clear of its floor or nothing more
    /// can be freed.
    fn reclaim(&self) {}

    /// Whether recent reads have waited for the disk, so that reading ahead is worth its cost.
    fn is_cold(&self) -> bool {
        false
    }

    /// Starts loading the entry for `key` into the cache, without blocking. This is only a hint,
    /// which an engine may ignore.
    fn prefetch(&self, table: TableId, key: &[u8]) {
        let _ = (table, key);
    }
}

/// The contents of an [`Engine`] after one commit. A read returns what was written, or an error.
pub trait Version: Send + Sync {
    /// Returns the value of a key.
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Passes the entries of a range to `each` in order, until that returns false.
    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError>;
}

/// Receives one key of a [scan](Version::scan) with its value, and returns whether to continue.
///
/// The value is `None` for a deleted key that the engine still stores. Reporting such tombstones
/// lets the caller avoid them next time.
pub type Visit<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> bool + 'a;

/// The changes of one [commit](Engine::commit).
pub trait Batch {
    /// Writes `changes` to `table`: a key with `Some` value is set, and a key with `None` is
    /// deleted. Within one commit, the caller must pass the tables in ascending order, and likewise
    /// the keys of each table.
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError>;

    /// Tells the storage engine which tables exist after this commit. The engine may drop the
    /// key-value pairs of all other tables.
    fn retain(&mut self, tables: &[TableSize]);
}

/// The size of a key-value table after a commit. The storage engine uses it to work out how much of
/// its file is garbage.
#[derive(Clone, Copy, Debug)]
pub struct TableSize {
    /// Id of the table whose size this is.
    pub id: TableId,
    /// Number of key-value pairs in the table.
    pub len: u64,
    /// Total length in bytes of all keys and values in the table.
    pub bytes: u64,
}

/// A range of keys, and the direction in which it is read. The start is never greater than the end.
#[derive(Clone, Copy, Debug)]
pub struct Scan<'a> {
    /// The lower and the upper bound.
    pub keys: (Bound<&'a [u8]>, Bound<&'a [u8]>),
    /// Whether the highest key comes first.
    pub is_reversed: bool,
}

impl<'a> Scan<'a> {
    /// An ascending scan of all keys from `key` on, or of all keys if it is `None`.
    pub(crate) fn from(key: Option<&'a [u8]>) -> Self {
        Self {
            keys: (
                key.map_or(Bound::Unbounded, Bound::Included),
                Bound::Unbounded,
            ),
            is_reversed: false,
        }
    }

    /// Compares two keys in the direction of this scan.
    pub(super) fn order<K: Ord>(self, one: &K, other: &K) -> Ordering {
        if self.is_reversed {
            other.cmp(one)
        } else {
            one.cmp(other)
        }
    }

    /// Iterates over `pairs`, which are in ascending order, in the direction of this scan.
    pub fn direct<I: DoubleEndedIterator>(
        self,
        mut pairs: I,
    ) -> impl Iterator<Item = I::Item> + use<I> {
        let is_reversed = self.is_reversed;
        std::iter::from_fn(move || {
            if is_reversed {
                pairs.next_back()
            } else {
                pairs.next()
            }
        })
    }
}

/// An engine's contents, held in memory. The simulated engine builds on it, and it is the reference
/// model for the real engine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryVersion(BTreeMap<TableId, Arc<BTreeMap<Bytes, Bytes>>>);

impl Version for MemoryVersion {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.0.get(&table).and_then(|pairs| pairs.get(key)).cloned())
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        if let Some(pairs) = self.0.get(&table) {
            scan.direct(pairs.range::<[u8], _>(scan.keys))
                .all(|(key, value)| each(key, Some(value)));
        }
        Ok(())
    }
}

impl Batch for MemoryVersion {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        let pairs = Arc::make_mut(self.0.entry(table).or_default());
        for (key, value) in changes {
            match value {
                Some(value) => pairs.insert(key.into(), value),
                None => pairs.remove(&key[..]),
            };
        }
        Ok(())
    }

    fn retain(&mut self, tables: &[TableSize]) {
        self.0
            .retain(|id, _| tables.iter().any(|table| table.id == *id));
    }
}
