//! Tests that run against both the file-backed and in-memory [`SnapshotStore`].

mod file;

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use hovercraft_core::checkpoint::execute_work;
use hovercraft_core::id::NodeId;
use hovercraft_core::snapshot::{
    CHUNK_LEN, ChunkRequester, MemorySnapshotStore, SnapshotStoreEvent, SnapshotStoreWork,
};
use hovercraft_core::storage::MemoryWal;
use hovercraft_simulated_disk::SimulatedDisk;
use proptest::prelude::*;

use super::*;
use crate::fixture::TestFile;

/// A simulated disk with a snapshot store in its root directory.
struct TestSnapshotStore(SimulatedDisk);

impl TestSnapshotStore {
    fn new() -> Self {
        Self(SimulatedDisk::new(0))
    }

    fn try_open(&self) -> Result<FileSnapshotStore, StorageError> {
        FileSnapshotStore::open(&self.0.files(), Path::new("/"))
    }

    fn open(&self) -> FileSnapshotStore {
        self.try_open().unwrap()
    }

    fn file(&self, info: &SnapshotInfo) -> TestFile {
        TestFile(self.0.files(), Path::new("/").join(file_name(info)))
    }

    fn count_files(&self) -> usize {
        self.0.files().list(Path::new("/")).unwrap().len()
    }
}

/// `len` bytes, each different from its neighbors.
pub(super) fn state(len: usize) -> Vec<u8> {
    (0..len as u32)
        .map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8)
        .collect()
}

pub(super) fn content(
    snapshot_store: &mut dyn SnapshotStore,
    id: u64,
) -> Result<(Bytes, Vec<u8>), StorageError> {
    let mut opened = snapshot_store
        .open(id)?
        .expect("the snapshot store has the snapshot");
    let mut bytes = Vec::new();
    opened
        .state
        .read_to_end(&mut bytes)
        .map_err(|error| StorageError::Damaged(error.to_string()))?;
    Ok((opened.meta, bytes))
}

fn both(directory: &TestSnapshotStore) -> [Box<dyn SnapshotStore>; 2] {
    [
        Box::new(MemorySnapshotStore::new()),
        Box::new(directory.open()),
    ]
}

fn all_chunks(snapshot_store: &mut dyn SnapshotStore, info: &SnapshotInfo) -> Vec<Chunk> {
    (0..info.chunks())
        .map(|number| snapshot_store.read(info.id, number).unwrap().unwrap())
        .collect()
}

#[test]
fn a_snapshot_name_is_parsed_back() {
    let info = SnapshotInfo {
        id: 1,
        index: 2,
        term: 3,
        len: u64::MAX,
    };
    assert_eq!(SnapshotInfo::parse(&info.emit()), info);
    assert_eq!(info.emit()[7..16], [1, 0, 0, 0, 0, 0, 0, 0, 2]);
    assert_eq!((info.chunks(), info.chunk_len(u64::MAX)), (1 << 51, 0));
}

#[test]
fn snapshots_stay_until_they_are_removed() {
    let directory = TestSnapshotStore::new();
    for mut snapshot_store in both(&directory) {
        let lens = [0, 1, CHUNK_LEN - 8, CHUNK_LEN - 7, 5 * CHUNK_LEN];
        let infos: Vec<SnapshotInfo> = (1..)
            .zip(lens)
            .map(|(index, len)| {
                snapshot_store
                    .put(index, 9, b"meta", Box::new(state(len)))
                    .unwrap()
            })
            .collect();
        assert_eq!(
            infos.iter().map(SnapshotInfo::chunks).collect::<Vec<_>>(),
            [1, 1, 1, 2, 6]
        );
        assert_eq!(snapshot_store.list(), infos);

        for (info, len) in infos.iter().zip(lens) {
            assert_eq!(info.len, 8 + len as u64);
            assert_eq!(
                content(&mut *snapshot_store, info.id),
                Ok((Bytes::from_static(b"meta"), state(len)))
            );
            assert_eq!(snapshot_store.read(info.id, info.chunks()), Ok(None));
        }

        assert_eq!(
            snapshot_store.put(2, 9, b"meta", Box::new(state(1))),
            Ok(infos[1]),
            "an identical snapshot is not stored twice"
        );
        assert_eq!(snapshot_store.list(), infos);

        let ids = [
            infos[1].id,
            snapshot_store
                .put(2, 8, b"meta", Box::new(state(1)))
                .unwrap()
                .id,
        ];
        assert_ne!(ids[0], ids[1], "a snapshot of another term has another id");

        let mut opened = snapshot_store.open(infos[0].id).unwrap().unwrap();
        snapshot_store.remove_before(3).unwrap();
        assert_eq!(snapshot_store.list(), infos[2..]);
        assert!(snapshot_store.open(infos[0].id).unwrap().is_none());
        assert_eq!(snapshot_store.read(infos[0].id, 0), Ok(None));
        assert_eq!(
            opened.state.read_to_end(&mut Vec::new()).unwrap(),
            0,
            "an open snapshot can be read after its removal"
        );
    }
    assert_eq!(directory.open().list().len(), 3);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Chunks arrive in any order, repeatedly, from two sources, and some of them are invalid.
    #[test]
    fn a_received_snapshot_equals_the_sent_one(
        len in 0..6 * CHUNK_LEN,
        order in prop::collection::vec((any::<prop::sample::Index>(), 0..8u8), 0..40),
    ) {
        let directory = TestSnapshotStore::new();
        for mut snapshot_store in both(&directory) {
            let mut source = MemorySnapshotStore::new();
            let info = source.put(7, 3, &[5; 40], Box::new(state(len))).unwrap();
            let chunks = all_chunks(&mut source, &info);
            let refused = Received::Refused(Refusal::NotReceiving);
            prop_assert_eq!(snapshot_store.receive(&chunks[0]), Ok(refused));
            prop_assert_eq!(snapshot_store.seal(), Ok(Sealed::NotReceiving));

            snapshot_store.begin(info).unwrap();
            let mut received_numbers = BTreeMap::new();
            for (which, what) in &order {
                let mut chunk = chunks[which.index(chunks.len())].clone();
                let expected = match what {
                    0 => {
                        chunk.checksum ^= 1 << 40;
                        if received_numbers.contains_key(&chunk.number) {
                            Received::Duplicate
                        } else {
                            Received::Refused(Refusal::Checksum)
                        }
                    }
                    1 => {
                        chunk.number = info.chunks();
                        Received::Refused(Refusal::Mismatch)
                    }
                    2 => {
                        // Another source starts to send the same snapshot again.
                        snapshot_store.begin(info).unwrap();
                        continue;
                    }
                    _ if received_numbers.insert(chunk.number, ()).is_some() => Received::Duplicate,
                    _ => Received::New,
                };
                prop_assert_eq!(snapshot_store.receive(&chunk), Ok(expected));
                let missing = (0..info.chunks()).find(|n| !received_numbers.contains_key(n));
                prop_assert_eq!(snapshot_store.next_missing(0), missing);
                prop_assert!(snapshot_store.list().is_empty());
            }

            while let Some(number) = snapshot_store.next_missing(0) {
                prop_assert_eq!(snapshot_store.seal(), Ok(Sealed::Missing(number)));
                let chunk = &chunks[number as usize];
                prop_assert_eq!(snapshot_store.receive(chunk), Ok(Received::New));
            }

            prop_assert_eq!(snapshot_store.receiving(), Some(info));
            prop_assert_eq!(snapshot_store.seal(), Ok(Sealed::Complete(info)));
            prop_assert_eq!(snapshot_store.receiving(), None);
            prop_assert_eq!(snapshot_store.list(), vec![info]);
            let expected = (Bytes::from_static(&[5; 40]), state(len));
            prop_assert_eq!(content(&mut *snapshot_store, info.id), Ok(expected));
            prop_assert_eq!(all_chunks(&mut *snapshot_store, &info), chunks);
        }
    }
}

#[test]
fn a_snapshot_is_not_sealed_while_a_chunk_is_missing() {
    let directory = TestSnapshotStore::new();
    for mut snapshot_store in both(&directory) {
        let mut source = MemorySnapshotStore::new();
        let info = source
            .put(7, 3, b"meta", Box::new(state(CHUNK_LEN)))
            .unwrap();
        let chunks = all_chunks(&mut source, &info);
        snapshot_store.begin(info).unwrap();
        snapshot_store.receive(&chunks[1]).unwrap();
        assert_eq!(snapshot_store.seal(), Ok(Sealed::Missing(0)));

        snapshot_store.receive(&chunks[0]).unwrap();
        assert_eq!(snapshot_store.seal(), Ok(Sealed::Complete(info)));
    }
}

#[test]
fn chunks_of_another_snapshot_are_detected_at_the_end() {
    let directory = TestSnapshotStore::new();
    for mut snapshot_store in both(&directory) {
        let mut source = MemorySnapshotStore::new();
        let right = source
            .put(7, 3, b"", Box::new(state(3 * CHUNK_LEN)))
            .unwrap();
        let mut other = state(3 * CHUNK_LEN);
        other[2 * CHUNK_LEN] ^= 1;
        let wrong = source.put(7, 3, b"", Box::new(other)).unwrap();

        snapshot_store.begin(right).unwrap();
        for chunk in all_chunks(&mut source, &wrong) {
            assert_eq!(snapshot_store.receive(&chunk), Ok(Received::New));
        }
        assert_eq!(snapshot_store.seal(), Ok(Sealed::Invalid));
        assert_eq!(
            (snapshot_store.receiving(), snapshot_store.list()),
            (None, vec![])
        );

        // Chunks of one snapshot aren't reused for another.
        snapshot_store.begin(wrong).unwrap();
        let chunks = all_chunks(&mut source, &right);
        snapshot_store.receive(&chunks[1]).unwrap();
        snapshot_store.begin(right).unwrap();
        assert_eq!(snapshot_store.next_missing(1), Some(1));
        snapshot_store.abandon().unwrap();
        assert_eq!(
            (snapshot_store.receiving(), snapshot_store.next_missing(0)),
            (None, None)
        );
    }
}

#[test]
fn damage_in_the_memory_snapshot_store_is_detected() {
    let mut snapshot_store = MemorySnapshotStore::new();
    let info = snapshot_store
        .put(7, 3, b"meta", Box::new(state(3 * CHUNK_LEN)))
        .unwrap();
    snapshot_store.damage(info.id, 2, 5);
    assert!(snapshot_store.read(info.id, 1).is_ok());
    assert!(matches!(
        snapshot_store.read(info.id, 2),
        Err(StorageError::Damaged(_))
    ));
    assert!(matches!(
        content(&mut snapshot_store, info.id),
        Err(StorageError::Damaged(_))
    ));
}

#[test]
fn work_is_carried_out_and_answered_with_events() {
    let mut source = MemorySnapshotStore::new();
    let mut snapshot_store = MemorySnapshotStore::new();
    let info = source
        .put(7, 3, b"meta", Box::new(state(CHUNK_LEN)))
        .unwrap();
    let work = |snapshot_store: &mut MemorySnapshotStore, work| {
        execute_work(snapshot_store, (&mut MemoryWal::default(), None), work).unwrap()
    };
    let to = NodeId(2);
    assert_eq!(
        work(&mut snapshot_store, SnapshotStoreWork::Begin(info)),
        None
    );

    for number in 0..info.chunks() {
        let Some(SnapshotStoreEvent::Read {
            to: ChunkRequester::Peer(NodeId(2)),
            info: of,
            chunk,
        }) = work(
            &mut source,
            SnapshotStoreWork::Read {
                to: ChunkRequester::Peer(to),
                id: info.id,
                number,
            },
        )
        else {
            panic!("the source has chunk {number}");
        };
        assert_eq!(of, info);
        let event = work(&mut snapshot_store, SnapshotStoreWork::Receive(chunk));
        assert_eq!(
            event,
            Some(SnapshotStoreEvent::Received {
                number,
                received: Received::New
            })
        );
    }

    let not_here = SnapshotStoreEvent::NotFound {
        to: ChunkRequester::Peer(to),
        id: info.id,
        number: 0,
    };
    assert_eq!(
        work(
            &mut snapshot_store,
            SnapshotStoreWork::Read {
                to: ChunkRequester::Peer(to),
                id: info.id,
                number: 0
            }
        ),
        Some(not_here)
    );

    let sealed = SnapshotStoreEvent::Sealed {
        sealed: Sealed::Complete(info),
        meta: Some(Bytes::from_static(b"meta")),
    };
    assert_eq!(
        work(&mut snapshot_store, SnapshotStoreWork::Seal),
        Some(sealed)
    );
    let sealed = SnapshotStoreEvent::Sealed {
        sealed: Sealed::NotReceiving,
        meta: None,
    };
    assert_eq!(
        work(&mut snapshot_store, SnapshotStoreWork::Seal),
        Some(sealed)
    );

    work(&mut snapshot_store, SnapshotStoreWork::Begin(info));
    work(&mut snapshot_store, SnapshotStoreWork::Abandon);
    assert_eq!(snapshot_store.receiving(), None);
    work(&mut snapshot_store, SnapshotStoreWork::RemoveBefore(8));
    assert_eq!(snapshot_store.list(), []);
}
