//! The contents of a tree at one moment: [`Runs`] of sorted files, and the manifest that names
//! them.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::{fs, io};

use bytes::Bytes;
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_core::table::{Scan, TableId, Version, Visit};
use lsm_tree::Slice;
use serde::{Deserialize, Serialize};

use super::directory::Directory;
use super::file::{ENTRY_OVERHEAD, Entries, Entry, FileInfo, SortedFile, hash_of, joined};
use super::prefetched::{Lookup, Prefetched};

/// Version of the format of the manifest and of the files. It is the first field of the manifest.
const FORMAT: u16 = 1;

/// Cost of a deleted key that a scan visits, as a multiple of the cost of merging its tombstone.
/// The scan also reads the old value, and unlike a merge it makes requests wait.
const SCAN_COST: u64 = 4;

/// Files whose keys do not overlap, in the order of their keys.
#[derive(Clone)]
pub(super) struct Run {
    /// Identifies the run while merges change its files. The id is not stored in the manifest.
    pub(super) id: u64,
    /// Keys up to this one no longer belong to this sorted run, because a compaction has moved them
    /// to another run.
    pub(super) moved: Vec<u8>,
    pub(super) files: Vec<Arc<SortedFile>>,
    /// Weight of the deleted keys that scans have visited and whose oldest entry is in this run.
    /// All versions of the run share it.
    wasted: Arc<AtomicU64>,
}

impl Run {
    pub(super) fn new(id: u64, files: Vec<Arc<SortedFile>>) -> Self {
        Self {
            id,
            moved: Vec::new(),
            files,
            wasted: Arc::default(),
        }
    }

    /// The work of scans that merging this run with all newer ones would have saved, as a weight.
    pub(super) fn wasted(&self) -> u64 {
        self.wasted.load(Relaxed)
    }

    pub(super) fn weight(&self) -> u64 {
        self.files.iter().map(|file| file.info().weight).sum()
    }

    /// Returns the entries of this run that lie within `keys`. `open` returns the entries of one
    /// file.
    pub(super) fn entries(
        &self,
        keys: (Bound<Slice>, Bound<Slice>),
        is_reversed: bool,
        open: impl Fn(&Arc<SortedFile>) -> Result<Entries, StorageError> + 'static,
    ) -> Entries {
        let (lower, upper) = keys;
        let is_moved = !matches!(&lower, Bound::Included(key) | Bound::Excluded(key) if key[..] > self.moved[..]);
        let lower = if is_moved {
            Bound::Excluded(self.moved[..].into())
        } else {
            lower
        };
        let from_lower = (lower, Bound::Unbounded);
        let to_upper = (Bound::Unbounded, upper);
        let has = |keys: &(Bound<Slice>, Bound<Slice>), key: &[u8]| {
            let keys = (
                keys.0.as_ref().map(|key| &key[..]),
                keys.1.as_ref().map(|key| &key[..]),
            );
            RangeBounds::<[u8]>::contains(&keys, key)
        };
        let start = self
            .files
            .partition_point(|file| !has(&from_lower, &file.info().keys.1));
        let end = self
            .files
            .partition_point(|file| has(&to_upper, &file.info().keys.0));
        let mut files = self.files[start..end.max(start)].to_vec();
        let (near, far) = if is_reversed {
            (to_upper, from_lower)
        } else {
            (from_lower, to_upper)
        };
        if is_reversed {
            files.reverse();
        }
        let all = files.into_iter().flat_map(move |file| {
            open(&file).unwrap_or_else(|error| Box::new([Err(error)].into_iter()))
        });
        let begun = all.skip_while(move |entry| matches!(entry, Ok((key, _)) if !has(&near, key)));
        Box::new(begun.take_while(move |entry| !matches!(entry, Ok((key, _)) if !has(&far, key))))
    }
}

/// The tables that are still in use, and the approximate size of their entries in bytes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Live {
    pub(super) tables: Vec<TableId>,
    pub(super) weight: u64,
}

/// The sorted runs of an LSM tree at one moment, see the [module](self). If two runs have the same
/// key, the entry in the newer run is valid.
#[derive(Clone)]
pub(super) struct Runs {
    directory: Arc<Directory>,
    /// The sorted runs, newest first.
    pub(super) runs: Vec<Run>,
    /// Ids of the service's tables that are still in use, and their approximate total size in
    /// bytes. `None` until a commit to this LSM tree has supplied that list.
    pub(super) live: Option<Live>,
    prefetched: Prefetched,
}

/// The contents of the manifest file, without the CRC-32 that follows them.
#[derive(Serialize, Deserialize)]
struct Manifest {
    format: u16,
    live: Option<Live>,
    runs: Vec<(Vec<u8>, Vec<FileInfo>)>,
}

impl Runs {
    /// Reads the manifest, and checks that its files exist. Returns `None` if there is no manifest.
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
        let intact = bytes
            .split_last_chunk()
            .filter(|(bytes, sum)| crc32fast::hash(bytes).to_be_bytes() == **sum);
        let (bytes, _) = intact.ok_or_else(|| damaged("does not match its checksum"))?;
        if let Some((found, _)) = postcard::take_from_bytes::<u16>(bytes)
            .ok()
            .filter(|(found, _)| *found != FORMAT)
        {
            return Err(StorageError::Version {
                found,
                known: FORMAT,
            });
        }
        let Manifest { live, runs, .. } =
            postcard::from_bytes(bytes).map_err(|_| damaged("cannot be parsed"))?;
        let run = |(moved, files): (_, Vec<_>)| {
            let files = files
                .into_iter()
                .map(|info| Arc::new(SortedFile::new(directory, info)));
            Run {
                moved,
                ..Run::new(directory.new_number(), files.collect())
            }
        };
        let runs = Self {
            runs: runs.into_iter().map(run).collect(),
            live,
            ..Self::empty(directory)
        };
        let is_whole = |file: &&Arc<SortedFile>| {
            fs::metadata(file.path()).is_ok_and(|it| it.len() == file.info().len)
        };
        if let Some(file) = runs.files().find(|file| !is_whole(file)) {
            return Err(StorageError::Damaged(format!(
                "{} is missing or has another length",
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
            prefetched: Prefetched::default(),
        }
    }

    /// Encodes the manifest, the file that lists the LSM tree's sorted runs and their files,
    /// followed by a CRC-32.
    pub(super) fn manifest(&self) -> Vec<u8> {
        let run = |run: &Run| {
            (
                run.moved.clone(),
                run.files.iter().map(|file| file.info().clone()).collect(),
            )
        };
        let manifest = Manifest {
            format: FORMAT,
            live: self.live.clone(),
            runs: self.runs.iter().map(run).collect(),
        };
        let mut bytes = postcard::to_allocvec(&manifest).expect("a manifest can be encoded");
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    pub(super) fn weight(&self) -> u64 {
        self.runs.iter().map(Run::weight).sum()
    }

    /// The weight of the live entries, or `u64::MAX` while it is unknown.
    pub(super) fn live_weight(&self) -> u64 {
        self.live.as_ref().map_or(u64::MAX, |live| live.weight)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<SortedFile>> {
        self.runs.iter().flat_map(|run| &run.files)
    }

    /// Returns only the runs that are older than all runs with these ids.
    pub(super) fn older_than(&self, ids: &[u64]) -> Self {
        let oldest = self.runs.iter().rposition(|run| ids.contains(&run.id));
        let runs = self.runs[oldest.map_or(0, |at| at + 1)..].to_vec();
        Self {
            runs,
            ..Self::empty(&self.directory)
        }
    }

    /// Whether `key`, which includes the id of its table, has a value.
    pub(super) fn has_value(&self, key: &[u8]) -> Result<bool, StorageError> {
        Ok(self.find(key, hash_of(key))?.is_some())
    }

    /// Registers a lookup of `key` for prefetching, and returns it. `None` if the key is outside
    /// the range of every file.
    pub(super) fn announce(&self, table: TableId, key: &[u8]) -> Option<Arc<Lookup>> {
        let key = prefixed(table, key);
        self.candidates(&key).next()?;
        let hash = hash_of(&key);
        Some(self.prefetched.insert(key, hash))
    }

    /// Returns the value of a key that was queued for prefetching. Reads it now, or waits if
    /// another thread is already reading it. `Some(None)` means that the key has no value. `None`
    /// means that the read has failed, or that the value is too long to keep.
    pub(super) fn look_up(&self, lookup: &Lookup) -> Option<Option<Bytes>> {
        lookup.run(|key, hash| self.timed_find(key, hash))
    }

    fn timed_find(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, StorageError> {
        self.directory.activity().time_read(|| self.find(key, hash))
    }

    /// Iterates over the files whose range of keys includes `key`, newest first.
    fn candidates(&self, key: &[u8]) -> impl Iterator<Item = &Arc<SortedFile>> {
        self.runs
            .iter()
            .filter(move |run| key > &run.moved[..])
            .filter_map(move |run| {
                let at = run
                    .files
                    .partition_point(|file| &file.info().keys.1[..] < key);
                run.files
                    .get(at)
                    .filter(|file| &file.info().keys.0[..] <= key)
            })
    }

    fn find(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, StorageError> {
        for file in self.candidates(key) {
            if let Some((_, value)) = file.get(key, hash)? {
                // A slice would keep its whole block in memory.
                return Ok(value.map(|value| Bytes::copy_from_slice(&value)));
            }
        }
        Ok(None)
    }
}

/// Length of the id of a table, with which each key in a file begins.
pub(super) const PREFIX_LEN: usize = size_of::<TableId>();

/// Returns `key` as the files store it: prefixed with the id of its table.
pub(super) fn prefixed(table: TableId, key: &[u8]) -> Slice {
    joined(&table.to_be_bytes(), key)
}

impl Version for Runs {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let key = prefixed(table, key);
        let hash = hash_of(&key);
        let prefetched = self
            .prefetched
            .get(&key, hash)
            .and_then(|lookup| self.look_up(&lookup));
        prefetched.map_or_else(|| self.timed_find(&key, hash), Ok)
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let Scan { keys, is_reversed } = scan;
        let within = |bound: Bound<&[u8]>, end| match bound {
            Bound::Unbounded => end,
            bound => bound.map(|key| prefixed(table, key)),
        };
        let lower = within(keys.0, Bound::Included(prefixed(table, &[])));
        let upper = within(keys.1, Bound::Excluded(prefixed(table + 1, &[])));
        let of_run = |run: &Run| {
            let mut start = if is_reversed {
                upper.clone()
            } else {
                lower.clone()
            };
            if !is_reversed
                && matches!(&start, Bound::Included(key) | Bound::Excluded(key) if key[..] < run.moved[..])
            {
                start = Bound::Excluded(run.moved[..].into());
            }
            let open = move |file: &Arc<SortedFile>| file.entries_from(start.clone(), is_reversed);
            run.entries((lower.clone(), upper.clone()), is_reversed, open)
        };
        let mut merged = Merged::new(self.runs.iter().map(of_run).collect(), is_reversed)?;
        while let Some((key, value)) = merged.next()? {
            if value.is_none() {
                let weight = key.len() as u64 + ENTRY_OVERHEAD;
                self.runs[merged.oldest_source]
                    .wasted
                    .fetch_add(weight * SCAN_COST, Relaxed);
            }
            if !each(&key[PREFIX_LEN..], value.as_deref()) {
                break;
            }
        }
        Ok(())
    }
}

/// Merges the entries of several sorted runs of an LSM tree in key order, with only the newest
/// entry of each key.
pub(super) struct Merged {
    /// The entries of each run, with the newest run first.
    sources: Vec<Entries>,
    heads: BinaryHeap<Head>,
    is_reversed: bool,
    /// The oldest source that had the key which was returned last.
    oldest_source: usize,
}

/// The next entry of one of the merged runs. Heads are ordered so that the greatest is the next
/// entry of the merge.
struct Head {
    entry: Entry,
    source: usize,
    is_reversed: bool,
}

impl Merged {
    pub(super) fn new(sources: Vec<Entries>, is_reversed: bool) -> Result<Self, StorageError> {
        let mut merged = Self {
            heads: BinaryHeap::with_capacity(sources.len()),
            sources,
            is_reversed,
            oldest_source: 0,
        };
        (0..merged.sources.len()).try_for_each(|source| merged.advance(source))?;
        Ok(merged)
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, StorageError> {
        let Some(Head { entry, source, .. }) = self.heads.pop() else {
            return Ok(None);
        };
        self.advance(source)?;
        self.oldest_source = source;
        while let Some(older) = self
            .heads
            .peek()
            .filter(|head| head.entry.0 == entry.0)
            .map(|head| head.source)
        {
            self.heads.pop();
            self.advance(older)?;
            self.oldest_source = older;
        }
        Ok(Some(entry))
    }

    fn advance(&mut self, source: usize) -> Result<(), StorageError> {
        let entry = self.sources[source].next().transpose()?;
        self.heads.extend(entry.map(|entry| Head {
            entry,
            source,
            is_reversed: self.is_reversed,
        }));
        Ok(())
    }
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = self.entry.0[..].cmp(&other.entry.0[..]);
        if self.is_reversed {
            by_key
        } else {
            by_key.reverse()
        }
        .then(other.source.cmp(&self.source))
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
