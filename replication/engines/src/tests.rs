//! Tests of a store on real files. Crashes and corruption are covered in `hovercraft-storage`.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use hovercraft_core::ClusterId;
use hovercraft_core::id::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::snapshot::SnapshotStore;
use hovercraft_core::storage::{Identity, Persist, Storage, Stored, StoredRecord, Wal};

use hovercraft_platform::entropy;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{DiskStorage, Safety, files, store_config};
use hovercraft_storage::directory::{self, create_directory, names_in};

use super::database::LOG_FILE;
use super::*;

const N1: MemberId = MemberId::new(NodeId(1), Incarnation(1));

struct TempStore(PathBuf);

impl TempStore {
    fn new() -> Self {
        install();
        Self(std::env::temp_dir().join(format!("hovercraft-store-{:016x}", entropy::random_u64())))
    }

    fn load(
        &self,
        safety: Safety,
        segment_bytes: u64,
    ) -> Result<(DiskStorage, Stored), StorageError> {
        let config = store_config(safety).with_segment_bytes(segment_bytes);
        let address = "127.0.0.1:1".parse().unwrap();
        let addresses = Addresses {
            peers: address,
            requests: address,
            group_requests: None,
        };
        let identity = Identity {
            group: GroupId(1),
            member: N1,
            boot_id: 1,
            cluster: ClusterId::UNKNOWN,
            membership: Membership::from_voters([(N1, addresses)]),
        };

        let mut store = match DiskStorage::open(&self.0, GroupId(1), N1.node(), &config)? {
            Some(store) => store,
            None => DiskStorage::create(&self.0, identity, &config)?,
        };
        store.load().map(|stored| (store, stored))
    }

    fn inspect(&self) -> Result<Stored, StorageError> {
        let inspected = DiskStorage::inspect(&files(), &self.0, GroupId(1), N1.node())?;
        let (_, stored, _) = inspected.expect("the store exists");
        Ok(stored)
    }
}

impl Drop for TempStore {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

/// A batch with one entry, whose index and term are both `index`.
fn batch(index: u64, len: usize) -> Persist {
    let record = StoredRecord {
        term: index,
        entry: [0; ENTRY_LEN],
        body: Bytes::from(vec![7; len]),
    };
    Persist {
        number: index,
        first: index,
        records: vec![record],
        ..Persist::default()
    }
}

#[test]
fn a_store_in_use_is_refused() {
    let directory = TempStore::new();
    let first = directory.load(Safety::Synced, 4096).unwrap();
    assert!(matches!(
        directory.load(Safety::Synced, 4096),
        Err(StorageError::InUse(_))
    ));
    drop(first);
    assert!(directory.load(Safety::Synced, 4096).is_ok());
}

#[test]
fn missing_directories_are_created_once() {
    let root = TempStore::new();
    let path = root.0.join("a/b");
    for _ in 0..2 {
        create_directory(&files(), &path, Safety::Synced).unwrap();
        assert!(path.is_dir());
    }
    fs::write(path.join("file"), "").unwrap();
    assert!(create_directory(&files(), &path.join("file"), Safety::Synced).is_err());
}

#[test]
fn an_open_snapshot_can_be_read_after_its_removal() {
    let directory = TempStore::new();
    let mut snapshot_store = FileSnapshotStore::open(&files(), &directory.0).unwrap();
    let info = snapshot_store
        .put(7, 3, b"meta", Box::new(vec![5; 100_000]))
        .unwrap();
    let mut opened = snapshot_store.open(info.id).unwrap().unwrap();
    let mut state = Vec::new();
    snapshot_store.remove(info.id).unwrap();
    opened.state.read_to_end(&mut state).unwrap();
    assert_eq!(
        (state, names_in(&files(), &directory.0)),
        (vec![5; 100_000], Ok(Vec::new()))
    );
}

/// After damage to sled's log, the store is either complete or reported as damaged.
#[test]
fn registers_with_missing_values_are_damage() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load(Safety::Synced, 4096).unwrap();
    for index in 1..=5 {
        store.write(&batch(index, 2000)).unwrap();
    }
    drop(store);

    let expected = directory.inspect().unwrap();
    let log = directory.0.join("registers").join(LOG_FILE);
    let good = fs::read(&log).unwrap();
    let len = good.iter().rposition(|byte| *byte != 0).unwrap();

    let mut refused = 0;
    for at in (0..len).step_by(len / 60) {
        fs::write(
            &log,
            [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat(),
        )
        .unwrap();
        match directory.inspect() {
            Ok(stored) => assert_eq!(stored, expected, "byte {at}"),
            Err(error) => {
                assert!(
                    matches!(error, StorageError::Damaged(_)),
                    "byte {at}: {error}"
                );
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
}

#[test]
fn segments_that_are_removed_and_reused_beside_a_reader_are_no_damage() {
    use std::sync::atomic::{AtomicU64, Ordering};

    let directory = TempStore::new();
    let (mut store, _) = directory.load(Safety::Written, 4096).unwrap();
    let mut wal = store.wal();
    let written = AtomicU64::new(1);

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 2..150 {
                store
                    .write(&Persist {
                        compacted: Some((n - 1, n - 1)),
                        ..batch(n, 3000)
                    })
                    .unwrap();
                store.sync().unwrap();
                written.store(n, Ordering::Relaxed);
            }
        });
        while !writer.is_finished() {
            wal.scrub().unwrap();
            let n = written.load(Ordering::Relaxed);
            let records = wal.read(n, usize::MAX).unwrap();
            assert!(records.iter().all(|record| record.term == n));
        }
    });

    drop(store);
    assert!(!directory::segment_path(&directory.0, 50).exists() && directory.inspect().is_ok());
}
