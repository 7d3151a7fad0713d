//! The storage engine traits behind tables.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::storage::StorageError;

/// Identifies a table within one engine file. Ids are never reused, and differ between nodes.
pub type TableId = u64;

/// A directory of numbered [`Engine`] files, each of which may really be a subdirectory.
pub trait EngineFiles: Debug + Send + Sync {
    /// Returns the numbers of all files, in any order.
    fn list(&self) -> Result<Vec<u64>, StorageError>;

    /// Opens a file, or durably creates an empty one.
    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError>;

    /// Removes a file that no engine has open.
    fn remove(&self, number: u64) -> Result<(), StorageError>;

    /// Durably renames a file so that [`list`](Self::list) no longer returns it, and returns its
    /// new path.
    fn set_aside(&self, number: u64) -> Result<String, StorageError>;

    /// Removes the file that was set aside, if any.
    fn remove_set_aside(&self) -> Result<(), StorageError>;
}

/// A file of ordered byte maps. A map that was never written is empty.
pub trait Engine: Debug + Send + Sync {
    /// Returns an immutable view of the last commit.
    fn version(&self) -> Arc<dyn Version>;

    /// Atomically applies and syncs the changes made by `write`.
    ///
    /// A checkpoint calls [`Batch::retain`] first, and may use the disk space below the
    /// [floor](crate::storage::DiskSpace::floor). An import, which fills a new file, calls `retain`
    /// only in its last commit and must stay above the floor.
    ///
    /// # Errors
    /// After [`StorageError::Full`], nothing has changed and the call may be retried.
    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError>;

    /// Verifies the checksums of the next
    /// [`SCRUB_STEP_BYTES`](crate::storage::wal::SCRUB_STEP_BYTES) on disk, bypassing all caches.
    /// Returns whether this completed a full pass.
    fn scrub(&self) -> Result<bool, StorageError>;

    /// Returns whether the file has commits, but none that called [`Batch::retain`].
    fn is_unfinished_import(&self) -> bool {
        false
    }

    /// Collects garbage, blocking until free space is above the floor or nothing more can be freed.
    fn reclaim(&self) {}

    /// Lets another engine open the file, although a thread may never drop this one. Afterwards,
    /// this engine changes nothing on disk, and its reads may fail.
    fn release(&self) {}

    /// Returns whether enough reads wait for the disk to make prefetching worthwhile.
    fn is_cold(&self) -> bool {
        false
    }

    /// Hints that `key` should be loaded into the cache. Must not block. It's only called while the
    /// engine [is cold](Self::is_cold).
    fn prefetch(&self, table: TableId, key: &[u8]) {
        let _ = (table, key);
    }
}

/// The contents of an [`Engine`] at one commit. Reads return either what was written or an error.
pub trait Version: Send + Sync {
    /// Returns the value for `key`.
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Returns the value for `key`, and whether it is [old](StoredValue::is_old).
    fn get_with_age(
        &self,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<StoredValue>, StorageError> {
        let value = self.get(table, key)?;
        Ok(value.map(|bytes| StoredValue {
            bytes,
            is_old: false,
        }))
    }

    /// Passes the entries in a range to `each` in order, until it returns `false`.
    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError>;

    /// Scans upwards from the key `from`, as one step of a pass over all tables.
    ///
    /// The next step usually starts where this one stops, so an engine may read ahead.
    fn export(
        &self,
        table: TableId,
        from: Option<&[u8]>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        self.scan(table, Scan::ascending_from(from), each)
    }
}

/// A value in a [`Version`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredValue {
    /// The value.
    pub bytes: Bytes,
    /// Whether it would need a disk read of its own after a reboot, because it isn't among the
    /// recent data that the engine reads in bulk.
    pub is_old: bool,
}

/// Receives each key and value of a [scan](Version::scan), and returns whether to continue.
///
/// The value is `None` for a tombstone, which lets the caller skip it next time.
pub type Visit<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> bool + 'a;

/// The changes in one [commit](Engine::commit).
pub trait Batch {
    /// Writes `changes` to `table`, where `None` deletes a key. Within a commit, both tables and
    /// keys must be passed in ascending order.
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError>;

    /// Declares which tables exist after this commit. The engine may drop all others.
    fn retain(&mut self, tables: &[TableSize]);
}

/// A table's size after a commit, from which the engine estimates its garbage.
#[derive(Clone, Copy, Debug)]
pub struct TableSize {
    /// The table's id.
    pub id: TableId,
    /// The number of rows.
    pub len: u64,
    /// The total size of all keys and values, in bytes.
    pub bytes: u64,
}

/// A key range and the direction to read it in. The start never exceeds the end.
#[derive(Clone, Copy, Debug)]
pub struct Scan<'a> {
    /// The lower and upper bounds.
    pub keys: (Bound<&'a [u8]>, Bound<&'a [u8]>),
    /// Whether the highest key comes first.
    pub is_reversed: bool,
}

impl<'a> Scan<'a> {
    pub(crate) fn ascending_from(key: Option<&'a [u8]>) -> Self {
        let start = key.map_or(Bound::Unbounded, Bound::Included);
        Self {
            keys: (start, Bound::Unbounded),
            is_reversed: false,
        }
    }

    pub(super) fn compare<K: Ord>(self, one: &K, other: &K) -> Ordering {
        if self.is_reversed {
            other.cmp(one)
        } else {
            one.cmp(other)
        }
    }

    /// Iterates over the ascending `pairs` in the direction of this scan.
    pub fn in_scan_order<I: DoubleEndedIterator>(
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

/// An in-memory [`Version`], used by the simulated engine and as the real engine's reference model.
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
        let Some(rows) = self.0.get(&table) else {
            return Ok(());
        };

        for (key, value) in scan.in_scan_order(rows.range::<[u8], _>(scan.keys)) {
            if !each(key, Some(value)) {
                break;
            }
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
        let rows = Arc::make_mut(self.0.entry(table).or_default());
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key.into(), value),
                None => rows.remove(&key[..]),
            };
        }
        Ok(())
    }

    fn retain(&mut self, tables: &[TableSize]) {
        self.0
            .retain(|id, _| tables.iter().any(|table| table.id == *id));
    }
}
