mod at_once;
mod crashes;
mod damage;
mod histories;
mod reading;
mod versions;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hovercraft_core::id::{GroupId, Incarnation, NodeId};
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::storage::{Journal, MemoryJournal, StoredRecord};

use super::directory::{names_in, registers_path, segments_in};
use super::record::SEGMENT_HEADER_LEN;
use super::registers::{LOG_FILE, open_database};
use super::*;
use hovercraft_core::storage::starts::Start;

const N1: MemberId = MemberId::new(NodeId(1), Incarnation(1));

/// The contents of a store with all its records.
#[derive(Clone, PartialEq, Debug, Default)]
struct Contents {
    stored: Stored,
    journal: MemoryJournal,
}

impl Contents {
    /// Loads a store and reads its records.
    fn load(store: &mut DiskStorage) -> Result<Self, StorageError> {
        let (stored, mut reader, mut journal) = (store.load()?, store.journal(), MemoryJournal::default());
        journal.put_compacted(stored.log.base());
        while let records @ [_, ..] = &reader.read(journal.terms().last() + 1, 4000)?[..] {
            records.iter().for_each(|record| journal.put_record(journal.terms().last() + 1, record.clone()));
        }
        assert_eq!(journal.terms(), &stored.log);
        Ok(Self { stored, journal })
    }

    fn records(&self) -> Vec<StoredRecord> {
        self.journal.clone().read(self.log.base().0 + 1, usize::MAX).unwrap()
    }

    fn put_compacted(&mut self, compacted: (LogIndex, u64)) {
        self.journal.put_compacted(compacted);
        self.stored.log.compact(compacted);
    }

    fn put_record(&mut self, index: LogIndex, record: StoredRecord) {
        self.stored.log.put(index, [record.term]);
        self.journal.put_record(index, record);
    }
}

impl std::ops::Deref for Contents {
    type Target = Stored;

    fn deref(&self) -> &Stored {
        &self.stored
    }
}

impl std::ops::DerefMut for Contents {
    fn deref_mut(&mut self) -> &mut Stored {
        &mut self.stored
    }
}

/// A directory that is removed when this value is dropped.
pub(super) struct TempStore(pub(super) PathBuf);

impl TempStore {
    pub(super) fn new() -> Self {
        Self(std::env::temp_dir().join(format!("hovercraft-store-{:016x}", entropy::draw())))
    }

    fn open(&self) -> Result<DiskStorage, StorageError> {
        match DiskStorage::open(&self.0, GroupId(1), N1.node(), Safety::Synced)? {
            Some(store) => Ok(store),
            None => DiskStorage::create(&self.0, GroupId(1), N1, &membership(), Safety::Synced),
        }
    }

    /// Opens the store with small segments and loads it.
    fn load(&self) -> (DiskStorage, Contents) {
        let mut store = self.open().unwrap();
        store.segment_bytes = 4 << 10;
        let stored = Contents::load(&mut store).unwrap();
        (store, stored)
    }

    /// Opens and loads the store, or returns the error.
    fn try_load(&self) -> Result<Contents, StorageError> {
        self.open().and_then(|mut store| Contents::load(&mut store))
    }

    pub(super) fn segment(&self, number: u64) -> PathBuf {
        segment_path(&self.0, number)
    }

    /// Copies the directory as it is now, as if the process had died.
    fn copy(&self) -> Self {
        let copy = Self::new();
        copy_all(&self.0, &copy.0);
        copy
    }

    fn names(&self) -> Vec<String> {
        let mut names = names_in(&self.0).unwrap();
        names.sort();
        names
    }
}

impl Drop for TempStore {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

fn membership() -> Membership {
    let address = "127.0.0.1:1".parse().unwrap();
    Membership::of_voters([(N1, Addresses { peers: address, requests: address, group_requests: None })])
}

fn batch(first: u64, terms: &[u64], len: usize) -> Persist {
    let record = |term: &u64| StoredRecord {
        term: *term,
        entry: [*term as u8; ENTRY_LEN],
        body: Bytes::from(vec![*term as u8; len]),
    };
    let hard_state = terms.last().map(|term| HardState { term: *term, vote: Some(N1) });
    let records = terms.iter().map(record).collect();
    Persist {
        number: 7,
        hard_state,
        boot_ids: vec![(N1, first)],
        peers: Vec::new(),
        starts: Default::default(),
        hashes: Default::default(),
        compacted: None,
        starts_afresh: false,
        first,
        records,
    }
}

fn compaction(index: LogIndex, term: u64) -> Persist {
    Persist { compacted: Some((index, term)), hard_state: None, boot_ids: Vec::new(), ..batch(index + 1, &[], 0) }
}

fn terms(stored: &Contents) -> Vec<u64> {
    stored.records().iter().map(|record| record.term).collect()
}

fn change_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Returns the salt of a segment, and the offsets of its records and of their end.
fn records_in(path: &Path) -> (u64, Vec<usize>) {
    let bytes = fs::read(path).unwrap();
    let number = u64::from_be_bytes(bytes[12..20].try_into().unwrap());
    let header = SegmentHeader::parse(&bytes, number, SegmentHeader::boot_id_in(&bytes).unwrap()).unwrap();
    let mut starts = vec![SEGMENT_HEADER_LEN];
    while let Some(record) = record::Record::at(&bytes[starts[starts.len() - 1]..], header.salt) {
        starts.push(starts[starts.len() - 1] + record.len());
    }
    (header.salt, starts)
}

#[test]
fn synced_batches_are_there_after_reopening() {
    let directory = TempStore::new();
    let (mut store, stored) = directory.load();
    assert_eq!(stored, Contents::default());
    let boot_id = store.identity().boot_id;
    for batch in [batch(1, &[1, 1, 1], 10), batch(2, &[2, 2], 30_000), batch(4, &[2], 0)] {
        store.write(&batch).unwrap();
    }
    store.sync().unwrap();
    drop(store);
    let (mut store, stored) = directory.load();
    assert_eq!((terms(&stored), store.identity().boot_id), (vec![1, 2, 2, 2], boot_id));
    assert_eq!(stored.hard_state, HardState { term: 2, vote: Some(N1) });
    assert_eq!(stored.records()[1].body.len(), 30_000);
    assert_eq!(stored.boot_ids, [(N1, 1), (N1, 2), (N1, 4)]);
    store.write(&batch(5, &[3], 0)).unwrap();
    store.sync().unwrap();
    drop(store);
    assert_eq!(terms(&directory.load().1), [1, 2, 2, 2, 3]);
}

#[test]
fn a_full_buffer_is_written_before_the_sync() {
    let directory = TempStore::new();
    let mut store = directory.open().unwrap();
    store.load().unwrap();
    for n in 0..40 {
        store.write(&batch(1 + 8 * n, &[1; 8], 64 << 10)).unwrap();
        let current = store.current_mut();
        assert!(current.len() - current.written() <= BUFFER_MAX as u64);
    }
    store.sync().unwrap();
    let copy = directory.copy();
    drop(store);
    assert_eq!(terms(&copy.load().1), [1; 320]);
}

#[test]
fn a_store_in_use_and_foreign_files_are_refused() {
    let directory = TempStore::new();
    let store = directory.open().unwrap();
    assert!(matches!(directory.open(), Err(StorageError::InUse(_))));
    drop(store);
    let other = DiskStorage::open(&directory.0, GroupId(1), NodeId(2), Safety::Synced);
    let error = other.unwrap_err();
    assert!(matches!(error, StorageError::Foreign { .. }) && error.to_string().contains("n1.1"), "{error}");
    assert!(DiskStorage::open(&directory.0, GroupId(2), NodeId(1), Safety::Synced).is_err());
    let somewhere = TempStore::new();
    fs::create_dir(&somewhere.0).unwrap();
    fs::write(somewhere.0.join("letter"), "dear").unwrap();
    assert!(matches!(somewhere.open(), Err(StorageError::NotAStore(_))));
}

/// Creates a store of three segments whose batches have all possible contents.
fn three_segments(directory: &TempStore) -> DiskStorage {
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1, 1, 1], 2000)).unwrap();
    store.write(&compaction(1, 1)).unwrap();
    store.write(&batch(4, &[2], 10)).unwrap();
    store.write(&batch(5, &[2, 3], 2000)).unwrap();
    store.write(&batch(7, &[3], 10)).unwrap();
    assert_eq!(store.number, 3);
    store
}

#[test]
fn an_endless_log_needs_limited_disk_space() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    let mut most = 0;
    for n in 1..200_u64 {
        store.write(&batch(n, &[n / 50], 500)).unwrap();
        if n % 10 == 0 {
            store.write(&compaction(n - 5, (n - 5) / 50)).unwrap();
        }
        store.sync().unwrap();
        // Wait for the thread that removes segments, however slow it is.
        if let Some(removing) = store.removing.take() {
            removing.join().unwrap().unwrap();
        }
        most = most.max(directory.names().len());
        if n % 20 == 0 {
            // The store reuses files of removed segments together with their contents.
            drop(store);
            let stored;
            (store, stored) = directory.load();
            assert_eq!((stored.log.base().0, stored.records().len()), (n - 5, 5));
        }
    }
    // Segments with the remaining entries, the current segment, a prepared one, a spare file and
    // the registers.
    assert!(most <= 11, "{most} files");
    assert!(store.number > 20);
    drop(store);
    let stored = directory.load().1;
    assert_eq!((stored.log.base(), stored.records().len()), ((185, 3), 14));
    assert_eq!(stored.boot_ids.len(), 199);
}

/// Each segment repeats the hashes, so an old segment must not bring back those of a snapshot.
#[test]
fn the_hashes_behind_the_snapshot_survive_new_segments_and_restarts() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    let hash = |index| hovercraft_core::message::StateHash { index, replies: !index, ..Default::default() };
    for n in 1..60_u64 {
        let (hashes, compacted) = ((1..n).map(hash).next_back().into_iter().collect(), (n == 50).then_some((40, 1)));
        store.write(&Persist { hashes, compacted, ..batch(n, &[1], 500) }).unwrap();
        store.sync().unwrap();
        if n % 20 == 0 {
            drop(store);
            store = directory.load().0;
        }
    }
    drop(store);
    assert!(!directory.segment(FIRST_SEGMENT).exists());
    assert_eq!(directory.load().1.hashes, (41..59).map(hash).collect());
}

/// Only the first batch of a process has the starts, and its segment is removed one day.
#[test]
fn the_starts_outlive_their_segment() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    let starts = Starts::from_iter([Start { process: 7, loaded: 0 }, Start { process: 8, loaded: 3 }]);
    store.write(&Persist { starts: starts.clone(), ..batch(1, &[1], 500) }).unwrap();
    for n in 2..60_u64 {
        store.write(&Persist { compacted: Some((n - 1, 1)), ..batch(n, &[1], 500) }).unwrap();
        store.sync().unwrap();
        if n % 20 == 0 {
            drop(store);
            store = directory.load().0;
        }
    }
    drop(store);
    assert!(!directory.segment(FIRST_SEGMENT).exists());
    assert_eq!(directory.load().1.starts, starts);
}

/// With `os`, a sync does not wait for the disk. With `sync`, nothing is safe before the disk has
/// it.
#[test]
fn a_sync_reaches_the_disk_only_if_the_policy_requires_it() {
    for safety in [Safety::Written, Safety::Synced] {
        let directory = TempStore::new();
        let mut store = DiskStorage::create(&directory.0, GroupId(1), N1, &membership(), safety).unwrap();
        store.segment_bytes = 4 << 10;
        store.load().unwrap();
        for n in 1..20 {
            store.write(&batch(n, &[1], 500)).unwrap();
            store.sync().unwrap();
            let current = store.current_mut();
            assert_eq!(current.len(), current.written());
            assert_eq!(current.synced() == current.written(), safety == Safety::Synced, "{n}");
        }
    }
}

/// Only the file of the first segment may grow.
#[test]
fn syncs_do_not_change_the_length_of_files() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    let mut number = 0;
    for n in 1..100_u64 {
        store.write(&batch(n, &[1], 500)).unwrap();
        let before = fs::metadata(directory.segment(store.number)).unwrap().len();
        store.sync().unwrap();
        let after = fs::metadata(directory.segment(store.number)).unwrap().len();
        assert!(before == after || number != store.number, "{n}: {before} to {after}");
        number = store.number;
    }
    assert!(number > 10);
}

/// Returns the valid contents of a store after each part of each batch, and the position in that
/// list after each whole batch.
fn model(batches: &[Persist]) -> (Vec<Contents>, Vec<usize>) {
    let (mut states, mut after) = (vec![Contents::default()], vec![0]);
    let mut stored = Contents::default();
    for batch in batches {
        stored.hard_state = batch.hard_state.unwrap_or(stored.hard_state);
        let new: Vec<_> = batch.boot_ids.iter().filter(|boot_id| !stored.boot_ids.contains(boot_id)).collect();
        stored.boot_ids.extend(new);
        states.push(stored.clone());
        if let Some(compacted) = batch.compacted {
            stored.put_compacted(compacted);
            states.push(stored.clone());
        }
        for (record, index) in batch.records.iter().zip(batch.first..) {
            stored.put_record(index, record.clone());
            states.push(stored.clone());
        }
        stored.number = stored.number.max(batch.number);
        PeerStorage::update(&mut stored.peers, &batch.peers);
        states.push(stored.clone());
        after.push(states.len() - 1);
    }
    (states, after)
}

/// Copies the store before and after every change from now on. Each copy comes with the positions
/// that were safe and written at that time, which the caller keeps up to date in the second value.
#[expect(clippy::type_complexity, reason = "the caller destructures the result immediately")]
fn copy_around_changes(
    directory: &TempStore,
    store: &mut DiskStorage,
) -> (Arc<Mutex<Vec<(TempStore, usize, usize)>>>, Arc<Mutex<(usize, usize)>>) {
    let (copies, progress) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new((0, 0))));
    let (to, now, from) = (Arc::clone(&copies), Arc::clone(&progress), directory.0.clone());
    store.steps.hook = Some(Box::new(move || {
        let copy = TempStore::new();
        copy_all(&from, &copy.0);
        let (safe, written) = *now.lock().unwrap();
        to.lock().unwrap().push((copy, safe, written));
    }));
    (copies, progress)
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        // The threads of sled rename and remove files at any time.
        if entry.file_type().unwrap().is_dir() {
            copy_all(&entry.path(), &to);
        } else if let Ok(bytes) = fs::read(entry.path()) {
            fs::write(to, bytes).unwrap();
        }
    }
}
