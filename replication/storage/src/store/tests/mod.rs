mod crashes;
mod damage;
mod high_water_mark;
mod histories;
mod races;
mod reading;
mod unsynced;
mod versions;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hovercraft_core::MemberId;
use hovercraft_core::id::{GroupId, Incarnation, NodeId};
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::storage::starts::{Start, Starts};
use hovercraft_core::storage::{HardState, MemoryWal, PeerStorage, StoredRecord, Wal};
use hovercraft_simulated_disk::{Loss, SimulatedDisk, Trap};
use prerequisites::sample;

use super::*;
use crate::fixture::TestFile;
use crate::record::SEGMENT_HEADER_LEN;

const N1: MemberId = MemberId::new(NodeId(1), Incarnation(1));

/// The contents of a store with all its records.
#[derive(Clone, PartialEq, Debug, Default)]
struct Contents {
    stored: Stored,
    wal: MemoryWal,
}

impl Contents {
    /// Loads a store and reads its records.
    fn load(store: &mut DiskStorage) -> Result<Self, StorageError> {
        let stored = store.load()?;
        let mut reader = store.wal();
        let mut wal = MemoryWal::default();
        wal.put_compacted(stored.log.base());
        while let records @ [_, ..] = &reader.read(wal.terms().last() + 1, 4000)?[..] {
            for record in records {
                wal.put_record(wal.terms().last() + 1, record.clone());
            }
        }
        if wal.terms() != &stored.log {
            return Err(StorageError::Damaged("entries are missing".to_owned()));
        }
        Ok(Self { stored, wal })
    }

    /// Loads a store that should have these contents, rewrites its lost records, and returns their
    /// indexes.
    fn repair(&self, directory: &TestStore) -> Result<Vec<LogIndex>, StorageError> {
        let mut store = directory.open()?;
        assert_eq!(store.load()?, self.stored);

        let mut reader = store.wal();
        let mut lost = Vec::new();
        for (record, first) in self.records().into_iter().zip(self.log.base().0 + 1..) {
            if !reader
                .read(first, 1)
                .is_ok_and(|found| found.first().is_some_and(|found| found.term == record.term))
            {
                store.write(&Persist {
                    is_repair: true,
                    first,
                    records: vec![record],
                    ..Persist::default()
                })?;
                store.sync()?;
                lost.push(first);
            }
        }

        for (record, first) in self.records().into_iter().zip(self.log.base().0 + 1..) {
            assert_eq!(
                reader.read(first, 1),
                Ok(vec![record]),
                "entry {first} after the repair of {lost:?}"
            );
        }

        assert_eq!(
            directory.copy().try_load().as_ref(),
            Ok(self),
            "after the repair of {lost:?} and a crash"
        );
        Ok(lost)
    }

    fn records(&self) -> Vec<StoredRecord> {
        self.wal
            .clone()
            .read(self.log.base().0 + 1, usize::MAX)
            .unwrap()
    }

    fn put_compacted(&mut self, compacted: (LogIndex, u64)) {
        self.wal.put_compacted(compacted);
        self.stored.log.compact(compacted);
    }

    fn put_record(&mut self, index: LogIndex, record: StoredRecord) {
        self.stored.log.put(index, [record.term]);
        self.wal.put_record(index, record);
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

fn data() -> &'static Path {
    Path::new("/data")
}

/// A simulated disk for one store, and the seed of its next process.
struct TestStore(SimulatedDisk, AtomicU64);

impl TestStore {
    fn new() -> Self {
        Self::with_seed(0)
    }

    fn with_seed(seed: u64) -> Self {
        Self(SimulatedDisk::new(seed), AtomicU64::new(seed << 32))
    }

    fn files(&self) -> Files {
        self.0.files()
    }

    fn config(&self, safety: Safety) -> StoreConfig {
        StoreConfig::new(self.files(), safety, self.1.fetch_add(1, Ordering::Relaxed))
            .with_segment_bytes(4 << 10)
    }

    fn open(&self) -> Result<DiskStorage, StorageError> {
        self.open_as(Safety::Synced)
    }

    fn open_as(&self, safety: Safety) -> Result<DiskStorage, StorageError> {
        match DiskStorage::open(data(), GroupId(1), N1.node(), &self.config(safety))? {
            Some(store) => Ok(store),
            None => {
                let boot_id = self.1.load(Ordering::Relaxed);
                DiskStorage::create(
                    data(),
                    Identity {
                        boot_id,
                        ..identity()
                    },
                    &self.config(safety),
                )
            }
        }
    }

    /// Opens the store with small segments and loads it.
    fn load(&self) -> (DiskStorage, Contents) {
        let mut store = self.open().unwrap();
        let stored = Contents::load(&mut store).unwrap();
        (store, stored)
    }

    fn try_load(&self) -> Result<Contents, StorageError> {
        self.open().and_then(|mut store| Contents::load(&mut store))
    }

    fn file(&self, name: &str) -> TestFile {
        TestFile(self.files(), data().join(name))
    }

    fn segment(&self, number: u64) -> TestFile {
        TestFile(self.files(), segment_path(data(), number))
    }

    fn database(&self) -> Arc<dyn hovercraft_core::file_system::Database> {
        self.files().open_database(&manifest_path(data())).unwrap()
    }

    /// Copies the disk as if the process had just died.
    fn copy(&self) -> Self {
        let seed = self.1.fetch_add(1 << 16, Ordering::Relaxed);
        Self(self.0.copy(seed), AtomicU64::new(seed + 1))
    }

    fn names(&self) -> Vec<String> {
        names_in(&self.files(), data()).unwrap()
    }
}

fn resize(store: &mut DiskStorage, segment_bytes: u64) {
    store.config = store.config.clone().with_segment_bytes(segment_bytes);
}

fn identity() -> Identity {
    let cluster = hovercraft_core::ClusterId::UNKNOWN;
    Identity {
        group: GroupId(1),
        member: N1,
        boot_id: 7,
        cluster,
        membership: membership(),
    }
}

fn membership() -> Membership {
    let address = "127.0.0.1:1".parse().unwrap();
    Membership::from_voters([(
        N1,
        Addresses {
            peers: address,
            requests: address,
            group_requests: None,
        },
    )])
}

fn batch(first: u64, terms: &[u64], len: usize) -> Persist {
    let record = |term: &u64| StoredRecord {
        term: *term,
        entry: [*term as u8; ENTRY_LEN],
        body: Bytes::from(vec![*term as u8; len]),
    };
    let hard_state = terms.last().map(|term| HardState {
        term: *term,
        vote: Some(N1),
    });
    let records = terms.iter().map(record).collect();
    Persist {
        number: 7,
        hard_state,
        boot_ids: vec![(N1, first)],
        peers: Vec::new(),
        starts: Default::default(),
        hashes: Default::default(),
        compacted: None,
        isolates_damage: false,
        follows_checkpoint: false,
        is_by_sole_member: false,
        is_repair: false,
        first,
        records,
    }
}

/// Writes a [`batch`] and persists it.
#[track_caller]
fn write_synced(store: &mut DiskStorage, first: u64, terms: &[u64], len: usize) {
    store.write(&batch(first, terms, len)).unwrap();
    store.sync().unwrap();
}

fn compaction(index: LogIndex, term: u64) -> Persist {
    Persist {
        compacted: Some((index, term)),
        hard_state: None,
        boot_ids: Vec::new(),
        ..batch(index + 1, &[], 0)
    }
}

fn terms(stored: &Contents) -> Vec<u64> {
    stored.records().iter().map(|record| record.term).collect()
}

fn change_file(path: &TestFile, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = path.read();
    change(&mut bytes);
    path.write(bytes);
}

/// A segment's salt, and the offsets of its records followed by their end.
fn records_in(path: &TestFile) -> (u64, Vec<usize>) {
    let bytes = path.read();
    let number = u64::from_be_bytes(bytes[12..20].try_into().unwrap());
    let header =
        SegmentHeader::parse(&bytes, number, SegmentHeader::peek_boot_id(&bytes).unwrap()).unwrap();
    let mut starts = vec![SEGMENT_HEADER_LEN];
    while let Some(record) = record::Record::parse(&bytes[starts[starts.len() - 1]..], header.salt)
    {
        starts.push(starts[starts.len() - 1] + record.len());
    }
    (header.salt, starts)
}

#[test]
fn synced_batches_are_there_after_reopening() {
    let directory = TestStore::new();
    let (mut store, stored) = directory.load();
    assert_eq!(stored, Contents::default());
    let boot_id = store.identity().boot_id;
    for batch in [
        batch(1, &[1, 1, 1], 10),
        batch(2, &[2, 2], 30_000),
        batch(4, &[2], 0),
    ] {
        store.write(&batch).unwrap();
    }
    store.sync().unwrap();
    drop(store);

    let (mut store, stored) = directory.load();
    assert_eq!(
        (terms(&stored), store.identity().boot_id),
        (vec![1, 2, 2, 2], boot_id)
    );
    assert_eq!(
        stored.hard_state,
        HardState {
            term: 2,
            vote: Some(N1)
        }
    );
    assert_eq!(stored.records()[1].body.len(), 30_000);
    assert_eq!(stored.boot_ids, [(N1, 1), (N1, 2), (N1, 4)]);

    write_synced(&mut store, 5, &[3], 0);
    drop(store);
    assert_eq!(terms(&directory.load().1), [1, 2, 2, 2, 3]);
}

#[test]
fn a_full_buffer_is_written_before_the_sync() {
    let directory = TestStore::new();
    let mut store = directory.open().unwrap();
    store.load().unwrap();
    for n in 0..40 {
        store.write(&batch(1 + 8 * n, &[1; 8], 64 << 10)).unwrap();
        let current = store.current_mut();
        assert!(current.len() - current.written() <= 4096);
    }
    store.sync().unwrap();
    let copy = directory.copy();
    drop(store);
    assert_eq!(terms(&copy.load().1), [1; 320]);
}

#[test]
fn a_store_in_use_and_foreign_files_are_refused() {
    let directory = TestStore::new();
    let store = directory.open().unwrap();
    assert!(matches!(directory.open(), Err(StorageError::InUse(_))));
    drop(store);

    let other = DiskStorage::open(
        data(),
        GroupId(1),
        NodeId(2),
        &directory.config(Safety::Synced),
    );
    let error = other.unwrap_err();
    assert!(
        matches!(error, StorageError::Foreign { .. }) && error.to_string().contains("n1.1"),
        "{error}"
    );
    assert!(
        DiskStorage::open(
            data(),
            GroupId(2),
            NodeId(1),
            &directory.config(Safety::Synced)
        )
        .is_err()
    );

    let somewhere = TestStore::new();
    somewhere.files().create_directory(data()).unwrap();
    somewhere.file("letter").write("dear");
    assert!(matches!(somewhere.open(), Err(StorageError::NotAStore(_))));
}

/// A three-segment store that covers every kind of batch.
fn three_segments(directory: &TestStore) -> DiskStorage {
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1, 1, 1], 2000)).unwrap();
    store.write(&compaction(1, 1)).unwrap();
    store.write(&batch(4, &[2], 10)).unwrap();
    store.write(&batch(5, &[2, 3], 2000)).unwrap();
    store.write(&batch(7, &[3], 10)).unwrap();
    assert_eq!(store.current_segment_number, 3);
    store
}

#[test]
fn an_endless_log_needs_limited_disk_space() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let mut most = 0;
    for n in 1..200_u64 {
        store.write(&batch(n, &[n / 50], 500)).unwrap();
        if n % 10 == 0 {
            store.write(&compaction(n - 5, (n - 5) / 50)).unwrap();
        }
        store.sync().unwrap();
        directory.0.run_background();
        most = most.max(directory.names().len());
        if n % 20 == 0 {
            // Removed segments are recycled with their old contents.
            drop(store);
            let stored;
            (store, stored) = directory.load();
            assert_eq!((stored.log.base().0, stored.records().len()), (n - 5, 5));
        }
    }

    // Segments with live entries, plus the current, prepared and spare ones and the manifest.
    assert!(most <= 11, "{most} files");
    assert!(store.current_segment_number > 20);
    drop(store);
    let stored = directory.load().1;
    assert_eq!((stored.log.base(), stored.records().len()), ((185, 3), 14));
    assert_eq!(stored.boot_ids.len(), 199);
}

/// Every segment repeats the hashes, so an old one must not bring back compacted ones.
#[test]
fn the_hashes_behind_the_snapshot_survive_new_segments_and_restarts() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let hash = |index| hovercraft_core::message::StateHash {
        index,
        replies: !index,
        ..Default::default()
    };

    for n in 1..60_u64 {
        let hashes = (1..n).map(hash).next_back().into_iter().collect();
        let compacted = (n == 50).then_some((40, 1));
        store
            .write(&Persist {
                hashes,
                compacted,
                ..batch(n, &[1], 500)
            })
            .unwrap();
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

/// Only a process's first batch carries the starts, and its segment is eventually removed.
#[test]
fn the_starts_outlive_their_segment() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let starts = Starts::from_iter([
        Start {
            process: 7,
            last_loaded_batch: 0,
        },
        Start {
            process: 8,
            last_loaded_batch: 3,
        },
    ]);
    store
        .write(&Persist {
            starts: starts.clone(),
            ..batch(1, &[1], 500)
        })
        .unwrap();
    for n in 2..60_u64 {
        store
            .write(&Persist {
                compacted: Some((n - 1, 1)),
                ..batch(n, &[1], 500)
            })
            .unwrap();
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

/// With `os`, a sync doesn't wait for the disk; with `sync`, it must.
#[test]
fn a_sync_reaches_the_disk_only_if_the_policy_requires_it() {
    for safety in [Safety::Written, Safety::Synced] {
        let directory = TestStore::new();
        let mut store = DiskStorage::create(data(), identity(), &directory.config(safety)).unwrap();
        store.load().unwrap();
        for n in 1..20 {
            write_synced(&mut store, n, &[1], 500);
            let kept = |copy: TestStore| copy.try_load().is_ok_and(|stored| stored.log.last() == n);
            let without_power = directory.copy();
            without_power.0.lose_power(Loss::Everything);
            assert_eq!(
                (kept(directory.copy()), kept(without_power)),
                (true, safety == Safety::Synced),
                "{n}"
            );
        }
    }
}

/// Only the file of the first segment may grow.
#[test]
fn syncs_do_not_change_the_length_of_files() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let mut number = 0;
    for n in 1..100_u64 {
        store.write(&batch(n, &[1], 500)).unwrap();
        let before = directory.segment(store.current_segment_number).read().len();
        store.sync().unwrap();
        let after = directory.segment(store.current_segment_number).read().len();
        assert!(
            before == after || number != store.current_segment_number || number == FIRST_SEGMENT,
            "{n}: {before} to {after}"
        );
        number = store.current_segment_number;
    }
    assert!(number > 10);
}

/// The valid states after each part of each batch, and the position in that list after each whole
/// batch.
fn model(batches: &[Persist]) -> (Vec<Contents>, Vec<usize>) {
    let mut states = vec![Contents::default()];
    let mut after = vec![0];
    let mut stored = Contents::default();
    for batch in batches {
        stored.hard_state = batch.hard_state.unwrap_or(stored.hard_state);
        let new: Vec<_> = batch
            .boot_ids
            .iter()
            .filter(|boot_id| !stored.boot_ids.contains(boot_id))
            .collect();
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

/// Crashes at every change while creating a store and writing `batches`. With syncs, power also
/// fails, either immediately or after the next load. Returns the number of changes.
fn crash_everywhere(
    safety: Safety,
    batches: &[Persist],
    write: impl Fn(&mut DiskStorage, &Persist) -> Result<(), StorageError>,
) -> u32 {
    let (states, after) = model(batches);
    let load = |directory: &TestStore| {
        directory
            .open_as(safety)
            .and_then(|mut store| Ok((Contents::load(&mut store)?, store)))
    };

    for changes in 0.. {
        for variant in sample(0..8, 2) {
            let directory = TestStore::with_seed(u64::from(changes) << 8 | variant);
            directory.0.set_trap(Some((Trap::Crash, changes)));
            let done = load(&directory).map_or(0, |(_, mut store)| {
                batches
                    .iter()
                    .take_while(|batch| write(&mut store, batch).is_ok())
                    .count()
            });
            if !directory.0.has_crashed() {
                assert_eq!(done, batches.len());
                return changes;
            }

            let lose_power = |loss| {
                if safety == Safety::Synced {
                    directory.0.lose_power(loss)
                } else {
                    directory.0.end_process()
                }
            };
            match variant {
                0 | 1 => directory.0.end_process(),
                2 => lose_power(Loss::Everything),
                _ => lose_power(Loss::Random),
            }

            let context = format!("variant {variant} after {changes} changes and {done} batches");
            let (stored, store) = load(&directory).expect(&context);
            assert!(
                states[after[done]..=after[batches.len().min(done + 1)]].contains(&stored),
                "{context}: {stored:?}"
            );

            lose_power(if variant == 0 {
                Loss::Everything
            } else {
                Loss::Random
            });
            let (again, reopened) = load(&directory).expect(&context);
            assert_eq!(
                (again, reopened.identity()),
                (stored, store.identity()),
                "{context}"
            );
        }
    }
    unreachable!("a store makes a limited number of changes")
}
