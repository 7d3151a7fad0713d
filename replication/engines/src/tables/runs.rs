//! One version of a tree: its sorted runs, and the manifest that lists them.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use bytes::Bytes;
use hovercraft_core::service::table::{Scan, StoredValue, TableId, Version, Visit};
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_runtime::storage::Wait;
use lsm_tree::Slice;
use serde::{Deserialize, Serialize};

use super::directory::Directory;
use super::file::{
    Direction, ENTRY_OVERHEAD, Entries, Entry, FileInfo, SortedFile, bloom_hash, concat,
};
use super::prefetched::{Lookup, Prefetched};
use super::read_ahead::ReadAhead;
use super::row_cache::RowCache;
use super::run::{KeyRange, Run};

const FORMAT: u16 = 1;

/// Cost of scanning a tombstone relative to merging it. It is higher because a scan also reads the
/// old value, and blocks requests.
const TOMBSTONE_SCAN_COST_FACTOR: u64 = 4;

/// Bytes that a merge can read and write for the cost of one seek on the disk. A cloud disk moves
/// about 40 kB in the time of one I/O.
const SEEK_COST: u64 = 16 << 10;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Live {
    pub(super) tables: Vec<TableId>,
    pub(super) weight: u64,
}

/// One version of the tree. Newer runs shadow older ones.
pub(super) struct Runs {
    directory: Arc<Directory>,
    /// Newest first.
    pub(super) runs: Vec<Run>,
    /// `None` until a commit has supplied it.
    pub(super) live: Option<Live>,
    pub(super) rows: Arc<RowCache>,
    prefetched: Prefetched,
    read_ahead: ReadAhead,
    recent: OnceLock<usize>,
}

#[derive(Serialize, Deserialize)]
struct Manifest {
    format: u16,
    live: Option<Live>,
    runs: Vec<ManifestRun>,
}

#[derive(Serialize, Deserialize)]
struct ManifestRun {
    moved: Vec<u8>,
    files: Vec<FileInfo>,
}

impl Runs {
    /// Also checks that the listed files exist.
    pub(super) fn load(directory: &Arc<Directory>) -> Result<Option<Self>, StorageError> {
        let path = directory.manifest_path();
        let damaged = |what: &str| StorageError::Damaged(format!("{} {what}", path.display()));
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                return Err(damaged("cannot be read"));
            }
            read => read.map_err(io_error)?,
        };

        let (bytes, _) = bytes
            .split_last_chunk()
            .filter(|(contents, checksum)| crc32fast::hash(contents).to_be_bytes() == **checksum)
            .ok_or_else(|| damaged("does not match its checksum"))?;
        if let Ok((found, _)) = postcard::take_from_bytes::<u16>(bytes)
            && found != FORMAT
        {
            return Err(StorageError::Version {
                found,
                known: FORMAT,
            });
        }

        let Manifest { live, runs, .. } =
            postcard::from_bytes(bytes).map_err(|_| damaged("cannot be parsed"))?;
        let load_run = |ManifestRun {
                            moved: merged_through,
                            files,
                        }| {
            let files = files
                .into_iter()
                .map(|info| Arc::new(SortedFile::new(directory, info)));
            let mut run = Run::new(directory.allocate_number(), files.collect());
            run.merged_through = merged_through;
            run
        };
        let runs = Self {
            runs: runs.into_iter().map(load_run).collect(),
            live,
            ..Self::empty(directory)
        };

        let has_expected_size = |file: &SortedFile| {
            fs::metadata(file.path()).is_ok_and(|metadata| metadata.len() == file.info().len)
        };
        if let Some(file) = runs.files().find(|file| !has_expected_size(file)) {
            return Err(StorageError::Damaged(format!(
                "{} is missing or has the wrong size",
                file.path().display()
            )));
        }
        Ok(Some(runs))
    }

    pub(super) fn empty(directory: &Arc<Directory>) -> Self {
        Self {
            directory: Arc::clone(directory),
            runs: Vec::new(),
            live: None,
            rows: Arc::default(),
            prefetched: Prefetched::default(),
            read_ahead: ReadAhead::default(),
            recent: OnceLock::new(),
        }
    }

    /// Returns a copy to change into the next version.
    pub(super) fn successor(&self) -> Self {
        Self {
            runs: self.runs.clone(),
            live: self.live.clone(),
            rows: Arc::clone(&self.rows),
            ..Self::empty(&self.directory)
        }
    }

    /// Returns how many of the newest runs a warm-up reads first. The values in
    /// all others are [old](StoredValue::is_old).
    pub(super) fn recent(&self) -> usize {
        *self.recent.get_or_init(|| {
            // The other half of the warm-up is for the indexes and filters of the older runs.
            let bytes_max = self.directory.activity().warm_up_bytes_max() / 2;
            let mut bytes = 0;
            let fitting = self.runs.iter().take_while(|run| {
                bytes += run.weight();
                bytes <= bytes_max
            });
            fitting.count()
        })
    }

    /// The row cache can't tell which rows are old, so it's only used while none is.
    pub(super) fn may_cache_rows(&self) -> bool {
        self.recent() == self.runs.len()
    }

    fn cached(&self, key: &[u8], hash: u64) -> Option<&[u8]> {
        self.rows.get(key, hash).filter(|_| self.may_cache_rows())
    }

    pub(super) fn encode_manifest(&self) -> Vec<u8> {
        let to_manifest_run = |run: &Run| ManifestRun {
            moved: run.merged_through.clone(),
            files: run.files.iter().map(|file| file.info().clone()).collect(),
        };
        let manifest = Manifest {
            format: FORMAT,
            live: self.live.clone(),
            runs: self.runs.iter().map(to_manifest_run).collect(),
        };

        let mut bytes = postcard::to_vec(&manifest).expect("a manifest can be encoded");
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    pub(super) fn weight(&self) -> u64 {
        self.runs.iter().map(Run::weight).sum()
    }

    /// `u64::MAX` while unknown.
    pub(super) fn live_weight(&self) -> u64 {
        self.live.as_ref().map_or(u64::MAX, |live| live.weight)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<SortedFile>> {
        self.runs.iter().flat_map(|run| &run.files)
    }

    pub(super) fn older_than(&self, ids: &[u64]) -> Self {
        let oldest = self.runs.iter().rposition(|run| ids.contains(&run.id));
        let runs = self.runs[oldest.map_or(0, |position| position + 1)..].to_vec();
        Self {
            runs,
            ..Self::empty(&self.directory)
        }
    }

    pub(super) fn has_value(&self, key: &[u8]) -> Result<bool, StorageError> {
        Ok(self.find(key, bloom_hash(key))?.is_some())
    }

    /// Returns `None` if no file's range covers `key`, or its row is cached.
    pub(super) fn register_prefetch(&self, table: TableId, key: &[u8]) -> Option<Arc<Lookup>> {
        let key = prefixed(table, key);
        self.candidates(&key).next()?;
        let hash = bloom_hash(&key);
        self.cached(&key, hash)
            .is_none()
            .then(|| self.prefetched.insert(key, hash))
    }

    /// Runs or awaits a prefetch.
    ///
    /// Returns `None` if the prefetch failed or the value is too large to cache.
    pub(super) fn resolve_prefetch(&self, lookup: &Lookup) -> Option<Option<StoredValue>> {
        lookup.get_or_find(|key, hash| self.timed_find(key, hash))
    }

    fn timed_find(&self, key: &[u8], hash: u64) -> Result<Option<StoredValue>, StorageError> {
        let (result, _) = self.directory.time_read(|| self.find(key, hash));
        result
    }

    /// Yields the files whose range covers `key`, each with the position of its run.
    fn candidates(&self, key: &[u8]) -> impl Iterator<Item = (usize, &Arc<SortedFile>)> {
        self.runs
            .iter()
            .enumerate()
            .filter(move |(_, run)| key > &run.merged_through[..])
            .filter_map(move |(position, run)| {
                let before = run
                    .files
                    .partition_point(|file| &file.info().last_key[..] < key);
                let file = run.files.get(before)?;
                (&file.info().first_key[..] <= key).then_some((position, file))
            })
    }

    fn find(&self, key: &[u8], hash: u64) -> Result<Option<StoredValue>, StorageError> {
        for (position, file) in self.candidates(key) {
            if let Some(Entry { value, .. }) = file.get(key, hash)? {
                return Ok(value.map(|value| StoredValue {
                    // Copy, because a slice would pin its whole block in memory.
                    bytes: Bytes::copy_from_slice(&value),
                    is_old: position >= self.recent(),
                }));
            }
        }
        Ok(None)
    }

    /// Starts a scan in every run. Also returns whether that waited for the disk.
    ///
    /// The runs are sought in turn until one has to wait. The older ones probably aren't cached
    /// either, so other threads then seek them all at once, and this thread finds their blocks
    /// cached or on their way.
    fn seek(&self, keys: &KeyRange, direction: Direction) -> (Vec<Entries>, bool) {
        let mut sources = Vec::with_capacity(self.runs.len());
        let mut is_cold = false;
        for (position, run) in self.runs.iter().enumerate() {
            let (entries, has_waited) = self
                .directory
                .time_read(|| run.seek(keys.clone(), direction));
            sources.push(entries);

            if has_waited && !is_cold {
                is_cold = true;
                for older in &self.runs[position + 1..] {
                    self.seek_in_background(older.clone(), keys.clone(), direction);
                }
            }
        }
        (sources, is_cold)
    }

    fn seek_in_background(&self, run: Run, keys: KeyRange, direction: Direction) {
        let directory = Arc::clone(&self.directory);
        self.directory.read_in_background(move || {
            let (_, has_waited) = directory.time_read(|| run.seek(keys, direction));
            // A newer run has needed a disk read too, and after a merge one would do for both.
            if has_waited {
                run.add_wasted(SEEK_COST);
            }
        });
    }

    fn visit(
        &self,
        sources: Vec<Entries>,
        direction: Direction,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let mut merged = MergeIterator::new(sources, direction)?;
        while let Some(Entry { key, value }) = merged.next()? {
            if value.is_none() {
                // Count the wasted work, so that compaction can decide to drop the tombstone.
                let weight = key.len() as u64 + ENTRY_OVERHEAD;
                self.runs[merged.oldest_source].add_wasted(weight * TOMBSTONE_SCAN_COST_FACTOR);
            }
            if !each(&key[PREFIX_LEN..], value.as_deref()) {
                break;
            }
        }
        Ok(())
    }
}

pub(super) const PREFIX_LEN: usize = size_of::<TableId>();

pub(super) fn prefixed(table: TableId, key: &[u8]) -> Slice {
    concat(&table.to_be_bytes(), key)
}

impl Version for Runs {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.get_with_age(table, key)?.map(|value| value.bytes))
    }

    fn get_with_age(
        &self,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<StoredValue>, StorageError> {
        let key = prefixed(table, key);
        let hash = bloom_hash(&key);

        if let Some(value) = self.cached(&key, hash) {
            return Ok(Some(StoredValue {
                bytes: Bytes::copy_from_slice(value),
                is_old: false,
            }));
        }
        if let Some(lookup) = self.prefetched.get(&key, hash)
            && let Some(value) = self
                .directory
                .activity()
                .time_wait(Wait::Prefetched, || self.resolve_prefetch(&lookup))
        {
            return Ok(value);
        }
        self.timed_find(&key, hash)
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let Scan { keys, is_reversed } = scan;
        let direction = if is_reversed {
            Direction::Reverse
        } else {
            Direction::Forward
        };
        let prefix_bound = |bound: Bound<&[u8]>, table_edge| match bound {
            Bound::Unbounded => table_edge,
            bound => bound.map(|key| prefixed(table, key)),
        };
        let (start_key, end_key) = keys;
        let lower = prefix_bound(start_key, Bound::Included(prefixed(table, &[])));
        let upper = prefix_bound(end_key, Bound::Excluded(prefixed(table + 1, &[])));

        let (sources, is_cold) = self.seek(&(lower, upper), direction);
        let visit = || self.visit(sources, direction, each);
        // Timing each block would slow down cached scans. After a cold seek, the rest of the scan
        // consists mostly of disk reads too.
        if is_cold {
            self.directory.activity().time_wait(Wait::OnDemand, visit)
        } else {
            visit()
        }
    }

    /// Counts neither misses nor wasted work. A merge or a warm-up wouldn't save an export any
    /// reads, and would compete with it for the disk.
    fn export(
        &self,
        table: TableId,
        from: Option<&[u8]>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let start = prefixed(table, from.unwrap_or_default());
        self.read_ahead
            .start(&self.directory, &self.runs, start.clone());

        let end = prefixed(table + 1, &[]);
        let keys = (Bound::Included(start), Bound::Excluded(end));
        let seek = |run: &Run| run.seek(keys.clone(), Direction::Forward);
        let mut merged =
            MergeIterator::new(self.runs.iter().map(seek).collect(), Direction::Forward)?;
        while let Some(Entry { key, value }) = merged.next()? {
            if !each(&key[PREFIX_LEN..], value.as_deref()) {
                break;
            }
        }
        Ok(())
    }
}

pub(super) struct MergeIterator {
    /// Newest run first.
    sources: Vec<Entries>,
    heads: BinaryHeap<Head>,
    direction: Direction,
    /// The oldest source containing the last returned key.
    oldest_source: usize,
}

/// The greatest head is yielded first.
struct Head {
    entry: Entry,
    source: usize,
    direction: Direction,
}

impl MergeIterator {
    pub(super) fn new(sources: Vec<Entries>, direction: Direction) -> Result<Self, StorageError> {
        let mut merged = Self {
            heads: BinaryHeap::with_capacity(sources.len()),
            sources,
            direction,
            oldest_source: 0,
        };
        for source in 0..merged.sources.len() {
            merged.advance(source)?;
        }
        Ok(merged)
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, StorageError> {
        let Some(Head { entry, source, .. }) = self.heads.pop() else {
            return Ok(None);
        };
        self.advance(source)?;
        self.oldest_source = source;

        while let Some(head) = self.heads.peek()
            && head.entry.key == entry.key
        {
            let older = head.source;
            self.heads.pop();
            self.advance(older)?;
            self.oldest_source = older;
        }
        Ok(Some(entry))
    }

    fn advance(&mut self, source: usize) -> Result<(), StorageError> {
        if let Some(entry) = self.sources[source].next().transpose()? {
            self.heads.push(Head {
                entry,
                source,
                direction: self.direction,
            });
        }
        Ok(())
    }
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = self.entry.key[..].cmp(&other.entry.key[..]);
        let by_key = match self.direction {
            Direction::Forward => by_key.reverse(),
            Direction::Reverse => by_key,
        };
        by_key.then(other.source.cmp(&self.source))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}
