//! Immutable sorted files, in `lsm-tree`'s format.
//!
//! If the disk loses a write, a later read may return a block that a deleted file left in the same
//! place. That block's checksum is still valid, because it doesn't cover where the block belongs.
//! To detect such blocks, we number each file's entries consecutively from a random start, and
//! every read checks these sequence numbers.
//!
//! Index and filter blocks have no sequence numbers. However, a leftover block passes its checksum
//! only if it starts at exactly the expected offset. Each file begins with *padding* of random
//! length to make that unlikely.

use std::ops::{Bound, Range};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{cmp, fs, io};

use hovercraft_core::file_system::PAGE;
use hovercraft_core::snapshot::RECEIVED_SYNC_BYTES;
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_platform::entropy;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{Checksum, InternalValue, Metrics, SeqNo, Slice, Table, ValueType};
use serde::{Deserialize, Serialize};

use super::directory::{Directory, Purpose, catch_read_errors};

/// Key bytes beyond this are stored with the value, because the format limits keys to 64 KiB and
/// long ones bloat the index.
const LONG_KEY_LEN: usize = 1024;

/// Approximate stored bytes per entry, beyond key and value.
pub(super) const ENTRY_OVERHEAD: u64 = 16;

/// Sorts before all real keys.
const PADDING_KEY: &[u8] = &[0];
const PADDING_MAX: u64 = 4096;

/// Bytes at the end of a file that we checksum ourselves. `lsm-tree` allocates based on a count in
/// there before verifying it, so a flipped bit would abort the process.
const FOOTER_LEN: u64 = 512;

/// Bytes between syncs and free-space checks, so that a WAL sync never waits for a whole file. An
/// import syncs only every [`RECEIVED_SYNC_BYTES`], because its node is serving no writes yet.
const SYNC_INTERVAL_BYTES: u64 = 256 << 10;

pub(super) struct Entry {
    pub(super) key: Slice,
    /// `None` for a tombstone.
    pub(super) value: Option<Slice>,
}

impl Entry {
    /// Approximate stored size in bytes.
    pub(super) fn weight(&self) -> u64 {
        let value_len = self.value.as_ref().map_or(0, |value| value.len());
        (self.key.len() + value_len) as u64 + ENTRY_OVERHEAD
    }
}

pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry, StorageError>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Reverse,
}

pub(super) fn concat(start: &[u8], end: &[u8]) -> Slice {
    [start, end].concat().into()
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct FileInfo {
    pub(super) number: u64,
    /// File size, or the claimed space while it is being written.
    pub(super) len: u64,
    /// XXH3 of the whole file.
    pub(super) checksum: u128,
    footer: u32,
    pub(super) weight: u64,
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    seqnos: Range<SeqNo>,
}

impl FileInfo {
    /// Estimates where the rows end, and the index and filter begin. It errs towards the start.
    pub(super) fn index_offset(&self) -> u64 {
        const BLOCK_LEN: u64 = 4096;
        const FILTER_BYTES_PER_ENTRY: u64 = 2;
        /// For the top-level indexes and the metadata.
        const TRAILER_LEN: u64 = 16 << 10;

        let entries = self.seqnos.end - self.seqnos.start;
        let blocks = entries.min(self.weight / BLOCK_LEN + 1);
        let key_len = self.last_key.len().min(LONG_KEY_LEN) as u64;
        let index_len = blocks * (key_len + ENTRY_OVERHEAD);
        self.len
            .saturating_sub(index_len + entries * FILTER_BYTES_PER_ENTRY + TRAILER_LEN)
    }
}

pub(super) struct SortedFile {
    info: FileInfo,
    directory: Arc<Directory>,
    table: OnceLock<Table>,
    metrics: Arc<Metrics>,
    /// Not in the manifest, so it is deleted on drop.
    is_obsolete: AtomicBool,
}

impl SortedFile {
    pub(super) fn new(directory: &Arc<Directory>, info: FileInfo) -> Self {
        Self {
            info,
            directory: Arc::clone(directory),
            table: OnceLock::new(),
            metrics: Arc::default(),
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

    /// `key` must be within the file's key range.
    pub(super) fn get(
        self: &Arc<Self>,
        key: &[u8],
        hash: u64,
    ) -> Result<Option<Entry>, StorageError> {
        if key.len() < LONG_KEY_LEN {
            let loads_before = self.metrics.data_block_load_count();
            match self.try_read(|| self.table()?.get(key, SeqNo::MAX, hash))? {
                Some(item) => return self.decode(item).map(Some),
                // No data block was loaded, so the filter or index ruled the key out.
                None if self.metrics.data_block_load_count() == loads_before => return Ok(None),
                None => {}
            }
        }

        // A scan checks the sequence numbers, which proves that a missing key is really absent.
        for entry in self.entries_from(Bound::Included(key.into()), Direction::Forward)? {
            let entry = entry?;
            match entry.key[..].cmp(key) {
                cmp::Ordering::Less => {}
                cmp::Ordering::Equal => return Ok(Some(entry)),
                cmp::Ordering::Greater => break,
            }
        }
        Ok(None)
    }

    /// May also yield some entries before `start`.
    pub(super) fn entries_from(
        self: &Arc<Self>,
        start: Bound<Slice>,
        direction: Direction,
    ) -> Result<Entries, StorageError> {
        let seqnos = &self.info.seqnos;
        let table = self.try_read(|| self.table())?;
        let (Bound::Included(key) | Bound::Excluded(key)) = &start else {
            return Ok(match direction {
                Direction::Forward => {
                    self.decode_consecutive(Box::new(table.iter()), seqnos.start, direction)
                }
                Direction::Reverse => {
                    self.decode_consecutive(Box::new(table.iter().rev()), seqnos.end - 1, direction)
                }
            });
        };

        // A forward scan needs the stored keys from `split_key` up, a reverse scan those below it.
        let split_key: Slice = match direction {
            Direction::Forward => key[..key.len().min(LONG_KEY_LEN)].into(),
            Direction::Reverse if key.len() < LONG_KEY_LEN => concat(key, &[0]),
            Direction::Reverse => concat(&key[..LONG_KEY_LEN], &[0xff; 8]),
        };
        let mut below = table.range(..split_key.clone()).rev();
        let mut above = table.range(split_key..);

        // Take the expected sequence number from the entry on the other side of the split.
        // Otherwise, a misplaced block right there could hide entries.
        let neighbor = self.try_read(|| match direction {
            Direction::Forward => below.next().transpose(),
            Direction::Reverse => above.next().transpose(),
        })?;
        let neighbor = neighbor.map(|item| self.check_seqno(&item)).transpose()?;

        Ok(match direction {
            Direction::Forward => {
                let first_seqno = neighbor.map_or(seqnos.start, |seqno| seqno + 1);
                self.decode_consecutive(Box::new(above), first_seqno, direction)
            }
            Direction::Reverse => {
                let first_seqno = neighbor.unwrap_or(seqnos.end) - 1;
                self.decode_consecutive(Box::new(below), first_seqno, direction)
            }
        })
    }

    /// Estimates where the first entry from `key` on is stored, as if all entries had one size.
    pub(super) fn estimate_offset(&self, key: &[u8]) -> Result<u64, StorageError> {
        // This saves opening the file, and includes the padding.
        if key <= &self.info.first_key[..] {
            return Ok(0);
        }

        let seqnos = &self.info.seqnos;
        let start: Slice = key[..key.len().min(LONG_KEY_LEN)].into();
        let seqno = match self.try_read(|| self.table()?.range(start..).next().transpose())? {
            Some(item) => self.check_seqno(&item)?,
            None => seqnos.end,
        };
        Ok(self.info.index_offset() * (seqno - seqnos.start) / (seqnos.end - seqnos.start))
    }

    pub(super) fn all_entries(self: &Arc<Self>) -> Result<Entries, StorageError> {
        let scanner = self.try_read(|| self.table()?.scan())?;
        Ok(self.decode_consecutive(
            Box::new(scanner),
            self.info.seqnos.start,
            Direction::Forward,
        ))
    }

    /// Decodes `items` and skips the padding, checking that the sequence numbers are consecutive.
    fn decode_consecutive(
        self: &Arc<Self>,
        mut items: Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>,
        mut next_seqno: SeqNo,
        direction: Direction,
    ) -> Entries {
        let file = Arc::clone(self);
        let entries = std::iter::from_fn(move || {
            if !file.info.seqnos.contains(&next_seqno) {
                return None;
            }
            let item = match file.try_read(|| items.next().transpose()) {
                Ok(item) => item,
                Err(error) => return Some(Err(error)),
            };

            let expected = next_seqno;
            next_seqno = match direction {
                Direction::Forward => next_seqno + 1,
                Direction::Reverse => next_seqno - 1,
            };
            Some(match item {
                Some(item) if item.key.seqno == expected => file.decode(item),
                _ => Err(file.misplaced_block_error()),
            })
        });
        Box::new(entries.filter(|entry| !matches!(entry, Ok(entry) if *entry.key == *PADDING_KEY)))
    }

    fn check_seqno(&self, item: &InternalValue) -> Result<SeqNo, StorageError> {
        if !self.info.seqnos.contains(&item.key.seqno) {
            return Err(self.misplaced_block_error());
        }
        Ok(item.key.seqno)
    }

    fn decode(&self, item: InternalValue) -> Result<Entry, StorageError> {
        self.check_seqno(&item)?;

        if item.key.user_key.len() < LONG_KEY_LEN {
            let value = if item.is_tombstone() {
                None
            } else {
                Some(item.value)
            };
            return Ok(Entry {
                key: item.key.user_key,
                value,
            });
        }

        let decode_long = || {
            let (suffix_len, rest) = item.value.split_first_chunk()?;
            let (suffix, rest) = rest.split_at_checked(u32::from_be_bytes(*suffix_len) as usize)?;
            Some(Entry {
                key: concat(&item.key.user_key[..LONG_KEY_LEN], suffix),
                value: rest.split_first().map(|(_marker, value)| value.into()),
            })
        };
        decode_long().ok_or_else(|| self.misplaced_block_error())
    }

    /// Opens and validates the file on first use.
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
        let global_seqno = 0;
        let tree_id = 0;
        let pin_filter = false;
        let pin_index = false;
        let table = Table::recover(
            self.path(),
            checksum,
            global_seqno,
            tree_id,
            self.directory.cache(),
            Some(Arc::clone(self.directory.descriptors())),
            pin_filter,
            pin_index,
            metrics,
        )?;

        // The caches are keyed by the id stored in the file.
        if table.id() != self.info.number || table.get_highest_seqno() + 1 != self.info.seqnos.end {
            return Err(lsm_tree::Error::InvalidHeader(
                "its contents belong to a different file",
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

    fn try_read<T>(&self, read: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, StorageError> {
        catch_read_errors(read).map_err(|error| match error {
            StorageError::Damaged(what) => {
                StorageError::Damaged(format!("{}: {what}", self.path().display()))
            }
            other => other,
        })
    }

    fn misplaced_block_error(&self) -> StorageError {
        StorageError::Damaged(format!(
            "{} contains a misplaced block",
            self.path().display()
        ))
    }
}

impl Drop for SortedFile {
    fn drop(&mut self) {
        // A cached descriptor would keep the deleted file's space allocated.
        self.directory
            .descriptors()
            .remove_for_table(&(0, self.info.number).into());

        if *self.is_obsolete.get_mut() && !self.directory.is_released() {
            // If this fails, the next startup cleans up.
            _ = fs::remove_file(self.path());
            self.directory
                .release_working_space(self.info.len.next_multiple_of(PAGE));
        }
    }
}

pub(super) fn bloom_hash(key: &[u8]) -> u64 {
    standard_bloom::Builder::get_hash(key)
}

/// Converts an entry to its stored form.
///
/// A long key is truncated, with the sequence number appended to preserve the order. The stored
/// value then holds the suffix length, the suffix and, unless deleted, a marker byte and the value.
fn encode(Entry { key, value }: Entry, seqno: SeqNo) -> InternalValue {
    let Some((prefix, suffix)) = key.split_at_checked(LONG_KEY_LEN) else {
        let kind = if value.is_some() {
            ValueType::Value
        } else {
            ValueType::Tombstone
        };
        let value = value.unwrap_or_else(Slice::empty);
        return InternalValue::from_components(key, value, seqno, kind);
    };

    let mut stored = [&(suffix.len() as u32).to_be_bytes(), suffix].concat();
    if let Some(value) = &value {
        stored.extend([&[1], &value[..]].concat());
    }
    let truncated = concat(prefix, &seqno.to_be_bytes());
    InternalValue::from_components(truncated, stored, seqno, ValueType::Value)
}

/// Writes a new sorted file, which is [obsolete](SortedFile::set_obsolete) until the manifest lists
/// it.
pub(super) struct FileWriter {
    writer: Writer,
    handle: fs::File,
    /// Dropped after the descriptors, so that an unfinished file's space is freed immediately.
    file: SortedFile,
    purpose: Purpose,
    next_check_weight: u64,
    synced_weight: u64,
}

impl FileWriter {
    pub(super) fn create(
        directory: &Arc<Directory>,
        purpose: Purpose,
    ) -> Result<Self, StorageError> {
        // 42 bits encode in six bytes, and still make collisions between files unlikely.
        let first_seqno = (entropy::random_u64() >> 23) + 1;
        let info = FileInfo {
            number: directory.allocate_number(),
            seqnos: first_seqno..first_seqno + 1,
            ..FileInfo::default()
        };
        let file = SortedFile::new(directory, info);
        file.set_obsolete(true);

        let writer = directory.try_write(|| Writer::new(file.path(), file.info.number, 0))?;
        // Partitioned blocks live only in the cache, so memory use doesn't grow with the data.
        let mut writer = writer.use_partitioned_index().use_partitioned_filter();
        let padding = Entry {
            key: PADDING_KEY.into(),
            value: Some(vec![0; (first_seqno % PADDING_MAX) as usize].into()),
        };
        directory.try_write(|| writer.write(encode(padding, first_seqno)))?;

        let handle = directory.try_write(|| Ok(fs::File::open(file.path())?))?;
        Ok(Self {
            writer,
            handle,
            file,
            purpose,
            next_check_weight: 0,
            synced_weight: 0,
        })
    }

    pub(super) fn weight(&self) -> u64 {
        self.file.info.weight
    }

    /// Appends `entry`, periodically checking for space and syncing.
    pub(super) fn push(&mut self, entry: Entry) -> Result<(), StorageError> {
        let SortedFile {
            info, directory, ..
        } = &mut self.file;
        let is_first = info.weight == 0;
        assert!(
            is_first || info.last_key[..] < entry.key[..],
            "keys must be pushed in ascending order"
        );

        if is_first {
            info.first_key = entry.key.to_vec();
        }
        entry.key[..].clone_into(&mut info.last_key);
        info.weight += entry.weight();

        if info.weight >= self.next_check_weight {
            // Leave room for the index and filter, which exceed `ENTRY_OVERHEAD` with large keys.
            let claimed = (info.weight + SYNC_INTERVAL_BYTES) / 4 * 5;
            let written = self.handle.metadata().map_err(io_error)?.len();
            directory.check_space(claimed.saturating_sub(written), self.purpose)?;
            if self.purpose == Purpose::Working {
                directory.claim_working_space(claimed - info.len);
                info.len = claimed;
            }
            let sync_interval = match self.purpose {
                Purpose::Working => SYNC_INTERVAL_BYTES,
                Purpose::Import => RECEIVED_SYNC_BYTES as u64,
            };
            if !is_first && info.weight - self.synced_weight >= sync_interval {
                directory.try_write(|| Ok(self.handle.sync_data()?))?;
                self.synced_weight = info.weight;
            }
            self.next_check_weight = info.weight + SYNC_INTERVAL_BYTES;
        }

        let seqno = info.seqnos.end;
        info.seqnos.end += 1;
        directory.try_write(|| self.writer.write(encode(entry, seqno)))
    }

    /// Syncs the file and its directory entry. The file must not be empty.
    pub(super) fn finish(self) -> Result<Arc<SortedFile>, StorageError> {
        let Self {
            writer,
            handle,
            mut file,
            ..
        } = self;
        let (checksum, len) = file.directory.try_write(|| {
            let checksum = match writer.finish() {
                Ok(written) => Some(written.expect("the file has an entry").1),
                // `lsm-tree` ends by syncing the directory, which some file systems can't do.
                Err(lsm_tree::Error::Io(error)) if error.raw_os_error() == Some(libc::EINVAL) => {
                    None
                }
                Err(error) => return Err(error),
            };
            Ok((checksum, handle.metadata()?.len()))
        })?;

        let unused = file.info.len.saturating_sub(len.next_multiple_of(PAGE));
        file.directory.release_working_space(unused);

        file.info.len = len;
        file.info.footer = file.directory.try_write(|| file.footer_checksum())?;
        if let Some(checksum) = checksum {
            file.info.checksum = checksum.into_u128();
        } else {
            // The error took the checksum's place, and doesn't say which call failed. So check that
            // the file is durable and complete.
            file.info.checksum = file.directory.try_write(|| {
                handle.sync_all()?;
                let mut hash = ChecksummedWriter::new(io::sink());
                io::copy(&mut &handle, &mut hash)?;
                Ok(hash.checksum().into_u128())
            })?;
            file.directory.try_write(|| file.table())?;
        }
        file.directory.activity().count_written(len);
        Ok(Arc::new(file))
    }
}
