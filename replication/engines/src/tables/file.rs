//! One immutable file of sorted entries: [`SortedFile`]. `lsm-tree` has its format, with blocks,
//! checksums, index and Bloom filter.
//!
//! The checksum of a block does not cover its place. After a lost write, the disk may show an
//! intact block of a deleted file there. So the entries of a file have consecutive sequence numbers
//! from a random start, and every read checks them. A key counts as missing only between two
//! consecutive entries, or if index or filter lack it. Their blocks have no such numbers, but match
//! their checksums only at the exact offset. So each file begins with a *padding* of random length.

use std::fs;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use hovercraft_core::file_system::PAGE;
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_platform::entropy;
use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{Checksum, InternalValue, Metrics, SeqNo, Slice, Table, ValueType};
use serde::{Deserialize, Serialize};

use super::directory::{Directory, Purpose, guarded};

/// Length in bytes at which a key is split: the rest of the key is stored with the value. The file
/// format permits keys of only 64 KiB, and long keys would bloat the index.
const LONG_KEY: usize = 1024;

/// Bytes that an entry takes beside its key and its value, roughly.
pub(super) const ENTRY_OVERHEAD: u64 = 16;

/// Key of the padding entry that begins each file. It sorts before all other keys. The padding is
/// shorter than `PADDING_MAX` bytes.
const PADDING_KEY: &[u8] = &[0];
const PADDING_MAX: u64 = 4096;

/// Length in bytes of the *footer*, the end of a file with its table of contents. The `lsm-tree`
/// library allocates memory according to a count in the footer before it verifies the checksum. So
/// a flipped bit there would abort the process.
const FOOTER_LEN: u64 = 512;

/// Number of bytes after which a writer syncs its file, and checks the free disk space again. A
/// sync of the journal would otherwise wait until a whole file is written.
const SYNCED_EVERY: u64 = 256 << 10;

/// A key with its value, or without one if it is deleted.
pub(super) type Entry = (Slice, Option<Slice>);
/// Entries in the order of their keys, or in the reverse order.
pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry, StorageError>>>;

/// Returns the concatenation of `start` and `end`.
pub(super) fn joined(start: &[u8], end: &[u8]) -> Slice {
    [start, end].concat().into()
}

/// Returns the *weight* of an entry: its approximate stored size in bytes. Compactions are planned
/// by weight.
pub(super) fn weight((key, value): &Entry) -> u64 {
    (key.len() + value.as_ref().map_or(0, |value| value.len())) as u64 + ENTRY_OVERHEAD
}

/// The description of a file in the manifest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct FileInfo {
    pub(super) number: u64,
    /// Length of the file in bytes. While it is being written, the space claimed for it.
    pub(super) len: u64,
    /// XXH3 of the whole file.
    pub(super) checksum: u128,
    /// CRC-32 of the [footer](FOOTER_LEN).
    footer: u32,
    /// Sum of the [weights](weight) of the file's entries: their approximate size in bytes.
    pub(super) weight: u64,
    /// The lowest and the highest key.
    pub(super) keys: (Vec<u8>, Vec<u8>),
    /// Sequence number of the first entry, and that of the last entry plus one.
    seqnos: (SeqNo, SeqNo),
}

/// An immutable file of sorted entries, see the [module](self). The first read opens the file.
pub(super) struct SortedFile {
    info: FileInfo,
    directory: Arc<Directory>,
    table: OnceLock<Table>,
    metrics: Arc<Metrics>,
    /// Whether the LSM tree's manifest does not list this file. If so, the file is deleted once its
    /// last reader has finished.
    is_obsolete: AtomicBool,
}

impl SortedFile {
    /// Creates the handle of the file that `info` describes, without opening the file.
    pub(super) fn new(directory: &Arc<Directory>, info: FileInfo) -> Self {
        let directory = Arc::clone(directory);
        let table = OnceLock::new();
        let metrics = Arc::default();
        Self {
            info,
            directory,
            table,
            metrics,
            is_obsolete: AtomicBool::new(false),
        }
    }

    pub(super) fn info(&self) -> &FileInfo {
        &self.info
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.file_path(self.info.number)
    }

    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.is_obsolete.store(is_obsolete, Ordering::Relaxed);
    }

    /// Returns the entry of `key`, which must lie within the file's range of keys. `hash` is the
    /// result of [`hash_of`] for `key`.
    pub(super) fn get(
        self: &Arc<Self>,
        key: &[u8],
        hash: u64,
    ) -> Result<Option<Entry>, StorageError> {
        if key.len() < LONG_KEY {
            let blocks = self.metrics.data_block_load_count();
            match self.call(|| self.table()?.get(key, SeqNo::MAX, hash))? {
                Some(item) => return self.decode(item).map(Some),
                // The filter lacks the key. A read of another thread only costs the search below.
                None if self.metrics.data_block_load_count() == blocks => return Ok(None),
                None => {}
            }
        }
        let mut entries = self.entries_from(Bound::Included(key.into()), false)?;
        Ok(entries
            .find(|entry| !matches!(entry, Ok((found, _)) if **found < *key))
            .transpose()?
            .filter(|it| it.0 == key))
    }

    /// Returns the entries from `start` to the end of the file, or reversed to its beginning. Some
    /// entries from before `start` may come first.
    pub(super) fn entries_from(
        self: &Arc<Self>,
        start: Bound<Slice>,
        is_reversed: bool,
    ) -> Result<Entries, StorageError> {
        let (first, end) = self.info.seqnos;
        let table = self.call(|| self.table())?;
        // Stored keys below `cut` come before a forward scan, or are all that a reversed one needs.
        let cut: Slice = match (&start, is_reversed) {
            (Bound::Unbounded, false) => {
                return Ok(self.checked(Box::new(table.iter()), first, false));
            }
            (Bound::Unbounded, true) => {
                return Ok(self.checked(Box::new(table.iter().rev()), end - 1, true));
            }
            (Bound::Included(key) | Bound::Excluded(key), false) => {
                key[..key.len().min(LONG_KEY)].into()
            }
            (Bound::Included(key) | Bound::Excluded(key), true) if key.len() < LONG_KEY => {
                joined(key, &[0])
            }
            (Bound::Included(key) | Bound::Excluded(key), true) => {
                joined(&key[..LONG_KEY], &[0xff; 8])
            }
        };
        let mut below = table.range(..cut.clone()).rev();
        let mut above = table.range(cut..);
        // A foreign block at the cut would otherwise hide the entries that belong there.
        let neighbour = self.call(|| {
            if is_reversed {
                above.next()
            } else {
                below.next()
            }
            .transpose()
        })?;
        let neighbour = neighbour.map(|item| self.seqno_of(&item)).transpose()?;
        Ok(match is_reversed {
            false => self.checked(
                Box::new(above),
                neighbour.map_or(first, |seqno| seqno + 1),
                false,
            ),
            true => self.checked(Box::new(below), neighbour.unwrap_or(end) - 1, true),
        })
    }

    /// Returns all entries of this sorted file, for a compaction. Reading them bypasses the block
    /// cache.
    pub(super) fn all_entries(self: &Arc<Self>) -> Result<Entries, StorageError> {
        let scanner = self.call(|| self.table()?.scan())?;
        Ok(self.checked(Box::new(scanner), self.info.seqnos.0, false))
    }

    /// Decodes `items`, and checks that they have consecutive sequence numbers from `next` to the
    /// end of the file, or to its start if `is_reversed`.
    fn checked(
        self: &Arc<Self>,
        mut items: Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>,
        mut next: SeqNo,
        is_reversed: bool,
    ) -> Entries {
        let file = Arc::clone(self);
        let entries = std::iter::from_fn(move || {
            (file.info.seqnos.0..file.info.seqnos.1)
                .contains(&next)
                .then(|| {
                    let item = file
                        .call(|| items.next().transpose())?
                        .filter(|item| item.key.seqno == next);
                    next = if is_reversed { next - 1 } else { next + 1 };
                    file.decode(item.ok_or_else(|| file.foreign())?)
                })
        });
        Box::new(entries.filter(|entry| !matches!(entry, Ok((key, _)) if **key == *PADDING_KEY)))
    }

    fn seqno_of(&self, item: &InternalValue) -> Result<SeqNo, StorageError> {
        let is_own = (self.info.seqnos.0..self.info.seqnos.1).contains(&item.key.seqno);
        is_own
            .then_some(item.key.seqno)
            .ok_or_else(|| self.foreign())
    }

    /// Converts a stored item back into an entry: the inverse of [`encode`].
    fn decode(&self, item: InternalValue) -> Result<Entry, StorageError> {
        self.seqno_of(&item)?;
        let key = &item.key.user_key;
        let value = &item.value;
        if key.len() < LONG_KEY {
            let value = (!item.is_tombstone()).then_some(item.value);
            return Ok((item.key.user_key, value));
        }
        let split = || {
            let (len, rest) = value.split_first_chunk()?;
            let (end, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
            Some((
                joined(&key[..LONG_KEY], end),
                rest.split_first().map(|(_, value)| value.into()),
            ))
        };
        split().ok_or_else(|| self.foreign())
    }

    fn table(&self) -> lsm_tree::Result<&Table> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        if self.footer_checksum()? != self.info.footer {
            return Err(lsm_tree::Error::InvalidHeader(
                "its footer does not match its checksum",
            ));
        }
        let checksum = Checksum::from_raw(self.info.checksum);
        let metrics = Arc::clone(&self.metrics);
        let (cache, descriptors) = self.directory.caches();
        let table = Table::recover(
            self.path(),
            checksum,
            0,
            0,
            cache,
            Some(descriptors),
            false,
            false,
            metrics,
        )?;
        // The caches know a file by the number in it.
        if table.id() != self.info.number || table.get_highest_seqno() + 1 != self.info.seqnos.1 {
            return Err(lsm_tree::Error::InvalidHeader(
                "it is another file than its name says",
            ));
        }
        Ok(self.table.get_or_init(|| table))
    }

    fn footer_checksum(&self) -> lsm_tree::Result<u32> {
        let start = self.info.len.saturating_sub(FOOTER_LEN);
        let mut footer = vec![0; (self.info.len - start) as usize];
        fs::File::open(self.path())?.read_exact_at(&mut footer, start)?;
        Ok(crc32fast::hash(&footer))
    }

    /// Runs `read`, a call of `lsm-tree` on this file. Every failure counts as damage of the file,
    /// except a lack of resources or of permission.
    fn call<T>(&self, read: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, StorageError> {
        guarded(read).map_err(|error| match error {
            StorageError::Damaged(what) => {
                StorageError::Damaged(format!("{}: {what}", self.path().display()))
            }
            other => other,
        })
    }

    fn foreign(&self) -> StorageError {
        StorageError::Damaged(format!(
            "{} has a block that does not belong at its place",
            self.path().display()
        ))
    }
}

impl Drop for SortedFile {
    fn drop(&mut self) {
        // An open descriptor would keep the space of a deleted file.
        self.directory
            .caches()
            .1
            .remove_for_table(&(0, self.info.number).into());
        if *self.is_obsolete.get_mut() {
            // After a failure, the next process deletes it.
            _ = fs::remove_file(self.path());
            self.directory.release(self.info.len.next_multiple_of(PAGE));
        }
    }
}

/// Returns the hash of `key` that the Bloom filters use.
pub(super) fn hash_of(key: &[u8]) -> u64 {
    standard_bloom::Builder::get_hash(key)
}

/// Converts an entry into its stored form.
///
/// A long key is truncated, and its sequence number is appended to keep the order. The stored value
/// then has the length of the rest of the key, and that rest. Unless the entry is a deletion, a
/// marker byte and the real value follow.
fn encode((key, value): Entry, seqno: SeqNo) -> InternalValue {
    let Some((start, end)) = key.split_at_checked(LONG_KEY) else {
        let kind = if value.is_some() {
            ValueType::Value
        } else {
            ValueType::Tombstone
        };
        return InternalValue::from_components(
            key,
            value.unwrap_or_else(Slice::empty),
            seqno,
            kind,
        );
    };
    let mut stored = [&(end.len() as u32).to_be_bytes(), end].concat();
    value
        .iter()
        .for_each(|value| stored.extend([&[1], &value[..]].concat()));
    InternalValue::from_components(
        joined(start, &seqno.to_be_bytes()),
        stored,
        seqno,
        ValueType::Value,
    )
}

/// Writes a new file of sorted entries for the LSM tree. The file counts as
/// [obsolete](SortedFile::set_obsolete) until the tree's manifest lists it.
pub(super) struct FileWriter {
    writer: Writer,
    /// A second descriptor of the file, because `writer` has no method that syncs.
    handle: fs::File,
    /// Dropped after the descriptors, so that deleting an unfinished file frees its space
    /// immediately.
    file: SortedFile,
    purpose: Purpose,
    /// Total size of the written entries, in bytes, at which the next sync is due.
    check_at: u64,
}

impl FileWriter {
    pub(super) fn create(
        directory: &Arc<Directory>,
        purpose: Purpose,
    ) -> Result<Self, StorageError> {
        // With at most 42 bits a number takes six bytes, and two files hardly ever share one.
        let first = (entropy::draw() >> 23) + 1;
        let info = FileInfo {
            number: directory.new_number(),
            seqnos: (first, first + 1),
            ..FileInfo::default()
        };
        let file = SortedFile::new(directory, info);
        file.set_obsolete(true);
        let writer = directory.writing(|| Writer::new(file.path(), file.info.number, 0))?;
        // Only the cache then holds index and filter, so the memory does not grow with the data.
        let mut writer = writer.use_partitioned_index().use_partitioned_filter();
        let padding = (
            PADDING_KEY.into(),
            Some(vec![0; (first % PADDING_MAX) as usize].into()),
        );
        directory.writing(|| writer.write(encode(padding, first)))?;
        let handle = directory.writing(|| Ok(fs::File::open(file.path())?))?;
        Ok(Self {
            writer,
            handle,
            file,
            purpose,
            check_at: 0,
        })
    }

    /// Approximate stored size in bytes of the key-value entries written to this file so far.
    pub(super) fn weight(&self) -> u64 {
        self.file.info.weight
    }

    /// Adds an entry, whose key must be higher than all before.
    pub(super) fn push(&mut self, entry: Entry) -> Result<(), StorageError> {
        let SortedFile {
            info, directory, ..
        } = &mut self.file;
        let is_first = info.weight == 0;
        assert!(
            is_first || info.keys.1[..] < entry.0[..],
            "the keys of a file ascend"
        );
        if is_first {
            info.keys.0 = entry.0.to_vec();
        }
        entry.0[..].clone_into(&mut info.keys.1);
        info.weight += weight(&entry);
        if info.weight >= self.check_at {
            // Index and filter are written last, and with large keys they exceed the entries'
            // overhead.
            let claimed = (info.weight + SYNCED_EVERY) / 4 * 5;
            let written = self.handle.metadata().map_err(io_error)?.len();
            directory.check_space(claimed.saturating_sub(written), self.purpose)?;
            if self.purpose == Purpose::Working {
                directory.claim(claimed - info.len);
                info.len = claimed;
            }
            if !is_first {
                directory.writing(|| Ok(self.handle.sync_data()?))?;
            }
            self.check_at = info.weight + SYNCED_EVERY;
        }
        info.seqnos.1 += 1;
        directory.writing(|| self.writer.write(encode(entry, info.seqnos.1 - 1)))
    }

    /// Finishes writing the file, and syncs both the file and its directory entry to disk. The file
    /// must contain at least one entry.
    pub(super) fn finish(self) -> Result<Arc<SortedFile>, StorageError> {
        let Self {
            writer, mut file, ..
        } = self;
        let path = file.path();
        let (written, len) = file
            .directory
            .writing(|| Ok((writer.finish()?, fs::metadata(path)?.len())))?;
        file.directory
            .release(file.info.len.saturating_sub(len.next_multiple_of(PAGE)));
        (file.info.checksum, file.info.len) =
            (written.expect("the file has an entry").1.into_u128(), len);
        file.info.footer = file.directory.writing(|| file.footer_checksum())?;
        file.directory.activity().count_written(len);
        Ok(Arc::new(file))
    }
}
