use hovercraft_core::checkpoint::execute_work;
use hovercraft_core::snapshot::{
    CHUNK_LEN, MemorySnapshotStore, SnapshotStoreEvent, SnapshotStoreWork,
};
use hovercraft_core::storage::MemoryWal;
use hovercraft_simulated_disk::{Loss, Trap};

use super::super::format::VERSION;
use super::super::*;
use super::{TestSnapshotStore, content, state};
use crate::codec::checksum;

/// The index and state of every snapshot in `directory`.
fn read_all(directory: &TestSnapshotStore) -> Result<Vec<(LogIndex, Vec<u8>)>, StorageError> {
    let mut snapshot_store = directory.try_open()?;
    if let Some(name) = snapshot_store.damaged.first() {
        return Err(StorageError::Damaged(name.clone()));
    }
    snapshot_store
        .list()
        .iter()
        .map(|info| Ok((info.index, content(&mut snapshot_store, info.id)?.1)))
        .collect()
}

#[test]
fn an_interrupted_backup_continues_only_if_that_is_wanted() {
    let mut source = MemorySnapshotStore::new();
    let info = source
        .put(7, 3, b"meta", Box::new(state(2 * CHUNK_LEN)))
        .unwrap();
    let mut chunk = |number| source.read(info.id, number).unwrap().unwrap();
    let files = hovercraft_simulated_disk::SimulatedDisk::new(1).files();
    let open =
        |resumes| FileSnapshotStore::open_backups(&files, Path::new("/backup"), resumes).unwrap();
    let mut interrupted = open(true);
    interrupted.begin(info).unwrap();
    interrupted.receive(&chunk(1)).unwrap();
    interrupted.abandon().unwrap();

    let mut resumed = open(true);
    assert_eq!(
        (
            resumed.receiving(),
            resumed.next_missing(0),
            resumed.next_missing(1)
        ),
        (Some(info), Some(0), Some(2))
    );
    for number in [0, 2] {
        resumed.receive(&chunk(number)).unwrap();
    }
    assert_eq!(resumed.seal(), Ok(Sealed::Complete(info)));
    resumed.begin(info).unwrap();
    assert_eq!(open(false).receiving(), None);
}

#[test]
fn every_flipped_bit_is_detected() {
    let directory = TestSnapshotStore::new();
    // Two chunks, the second one short.
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(state(CHUNK_LEN + 20)))
        .unwrap();
    let file = directory.file(&info);
    let good = file.read();

    // Within the first chunk, every 61st byte is enough.
    let first = HEADER_LEN + 9..HEADER_LEN + CHUNK_LEN;
    for at in (0..good.len()).filter(|at| !first.contains(at) || at % 61 == 0) {
        let mut bytes = good.clone();
        bytes[at] ^= 1 << (at % 8);
        file.write(&bytes);
        let found = read_all(&directory);
        assert!(
            matches!(found, Err(StorageError::Damaged(_))),
            "byte {at}: {found:?}"
        );
    }

    for len in [0, HEADER_LEN, good.len() / 2, good.len() - 1] {
        file.write(&good[..len]);
        assert!(
            matches!(read_all(&directory), Err(StorageError::Damaged(_))),
            "{len} bytes"
        );
    }
    file.write([&good[..], &[0]].concat());
    assert!(matches!(
        read_all(&directory),
        Err(StorageError::Damaged(_))
    ));

    file.write(&good);
    assert_eq!(read_all(&directory), Ok(vec![(7, state(CHUNK_LEN + 20))]));

    let misnamed = directory.file(&SnapshotInfo { index: 8, ..info });
    directory.0.files().rename(&file.1, &misnamed.1).unwrap();
    assert!(
        matches!(read_all(&directory), Err(StorageError::Damaged(_))),
        "a file with the name of another snapshot"
    );

    directory
        .open()
        .put(9, 3, b"meta", Box::new(state(1)))
        .unwrap();
    assert_eq!(
        read_all(&directory),
        Ok(vec![(9, state(1))]),
        "the next snapshot replaces the damaged file"
    );
}

#[test]
fn a_received_chunk_that_the_disk_has_damaged_is_not_sealed() {
    let mut source = MemorySnapshotStore::new();
    let info = source.put(7, 3, b"meta", Box::new(state(20))).unwrap();
    let directory = TestSnapshotStore::new();
    let mut snapshot_store = directory.open();
    snapshot_store.begin(info).unwrap();
    snapshot_store
        .receive(&source.read(info.id, 0).unwrap().unwrap())
        .unwrap();

    assert!(
        directory
            .0
            .flip(&Path::new("/").join(RECEIVING), HEADER_LEN as u64 + 10, 1)
    );
    assert!(matches!(
        snapshot_store.seal(),
        Err(StorageError::Damaged(_))
    ));
    assert_eq!(directory.count_files(), 0);
}

#[test]
fn a_snapshot_with_the_name_of_a_damaged_file_is_not_removed() {
    let directory = TestSnapshotStore::new();
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(state(20)))
        .unwrap();
    directory.file(&info).write("damaged");

    assert_eq!(
        directory.open().put(7, 3, b"meta", Box::new(state(20))),
        Ok(info)
    );
    assert_eq!(read_all(&directory), Ok(vec![(7, state(20))]));
}

/// A service with tables saves checkpoints, so no later snapshot would remove the file.
#[test]
fn a_start_from_another_state_removes_an_unidentifiable_file() {
    let directory = TestSnapshotStore::new();
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(state(20)))
        .unwrap();
    directory.file(&info).write("damaged");

    let mut snapshot_store = directory.open();
    assert_eq!(directory.count_files(), 1);
    snapshot_store.remove_before(5).unwrap();
    assert_eq!(directory.count_files(), 0);
}

#[test]
fn a_new_backup_removes_no_file_of_the_operator() {
    let directory = TestSnapshotStore::new();
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(state(20)))
        .unwrap();
    let files = directory.0.files();
    let file = directory.file(&info).1;
    let others = ["before-upgrade.snapshot", "download.part"].map(|name| file.with_file_name(name));
    files.rename(&file, &others[0]).unwrap();
    files.open(&others[1], Access::Replace).unwrap();
    FileSnapshotStore::open_backups(&files, parent(&file), false)
        .unwrap()
        .put(9, 3, b"meta", Box::new(state(1)))
        .unwrap();
    assert_eq!(others.map(|path| files.kind(&path)), [Some(Kind::File); 2]);
}

#[test]
fn a_newer_format_is_reported_with_its_version() {
    let directory = TestSnapshotStore::new();
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(state(20)))
        .unwrap();
    let file = directory.file(&info);
    let mut bytes = file.read();
    bytes[9] = 9;
    let sum = checksum(&bytes[..HEADER_LEN - 8]).to_be_bytes();
    bytes[HEADER_LEN - 8..HEADER_LEN].copy_from_slice(&sum);
    file.write(bytes);
    assert_eq!(
        read_all(&directory),
        Err(StorageError::Version {
            found: 9,
            known: VERSION
        })
    );
}

#[test]
fn damaged_chunks_are_not_sent_to_other_nodes() {
    let directory = TestSnapshotStore::new();
    let mut snapshot_store = directory.open();
    let info = snapshot_store
        .put(7, 3, b"meta", Box::new(state(3 * CHUNK_LEN)))
        .unwrap();
    let file = directory
        .0
        .files()
        .open(&directory.file(&info).1, Access::Write)
        .unwrap();
    file.write_all_at(&[0xff; 2], HEADER_LEN as u64 + SLOT_LEN + 100)
        .unwrap();
    assert!(snapshot_store.read(info.id, 0).is_ok());
    assert!(matches!(
        snapshot_store.read(info.id, 1),
        Err(StorageError::Damaged(_))
    ));
    directory.file(&info).remove();
    assert!(matches!(
        snapshot_store.open(info.id),
        Err(StorageError::Damaged(_))
    ));
}

#[test]
fn the_file_format_does_not_change() {
    // If the format changes, later versions must still read these bytes.
    let directory = TestSnapshotStore::new();
    let info = directory
        .open()
        .put(7, 3, b"meta", Box::new(b"state".to_vec()))
        .unwrap();
    assert_eq!(directory.file(&info).read(), VERSION_1);
}

/// A name, an operation on a store that holds snapshot 1, and the indexes that may survive a crash
/// during it.
type Operation = (
    &'static str,
    fn(&mut FileSnapshotStore) -> Result<(), StorageError>,
    &'static [&'static [LogIndex]],
);

const OPERATIONS: &[Operation] = &[
    (
        "put",
        |snapshot_store| {
            snapshot_store
                .put(2, 1, b"", Box::new(state(2 * CHUNK_LEN)))
                .map(|_| ())
        },
        &[&[1], &[1, 2]],
    ),
    ("receive", receive, &[&[1], &[1, 3]]),
    (
        "put and remove",
        |snapshot_store| {
            snapshot_store.put(2, 1, b"", Box::new(state(CHUNK_LEN)))?;
            snapshot_store.remove_before(2)
        },
        &[&[1], &[1, 2], &[2]],
    ),
    (
        "abandon",
        |snapshot_store| {
            snapshot_store.begin(SnapshotInfo {
                id: 1,
                index: 3,
                term: 1,
                len: 100,
            })?;
            snapshot_store.abandon()
        },
        &[&[1]],
    ),
];

fn receive(snapshot_store: &mut FileSnapshotStore) -> Result<(), StorageError> {
    let mut source = MemorySnapshotStore::new();
    let info = source
        .put(3, 1, b"", Box::new(state(2 * CHUNK_LEN)))
        .unwrap();
    snapshot_store.begin(info)?;
    for number in 0..info.chunks() {
        snapshot_store.receive(&source.read(info.id, number)?.unwrap())?;
    }
    snapshot_store.seal().map(|_| ())
}

/// Fails each change of each operation in turn, calling `check` afterwards.
fn fail_everywhere(trap: Trap, check: fn(&TestSnapshotStore, FileSnapshotStore, Operation)) {
    for operation @ (name, run, _) in OPERATIONS.iter().copied() {
        let mut failed = 0;
        for steps in 0.. {
            let directory = TestSnapshotStore::new();
            directory
                .open()
                .put(1, 1, b"", Box::new(state(100)))
                .unwrap();
            let mut snapshot_store = directory.open();
            directory.0.set_trap(Some((trap, steps)));
            let result = run(&mut snapshot_store);
            let is_done = directory.0.has_trap();
            directory.0.set_trap(None);
            assert_eq!(result.is_ok(), is_done, "{name} after {steps} changes");
            check(&directory, snapshot_store, operation);
            if is_done {
                break;
            }
            failed += 1;
        }
        assert!(failed >= 2, "{name} makes only {failed} changes");
    }
}

#[test]
fn a_crash_at_any_point_leaves_only_complete_snapshots() {
    fail_everywhere(Trap::Crash, |directory, _, (name, _, allowed)| {
        for seed in 0..16 {
            let copy = TestSnapshotStore(directory.0.copy(seed));
            if seed > 0 {
                copy.0.lose_power(Loss::Random);
            }
            let found: Vec<LogIndex> = read_all(&copy)
                .unwrap()
                .into_iter()
                .map(|(index, _)| index)
                .collect();
            assert!(allowed.contains(&&found[..]), "{name}: {found:?}");
            assert_eq!(
                copy.count_files(),
                found.len(),
                "partial files must be removed"
            );
            copy.0.lose_power(Loss::Everything);
            assert_eq!(
                read_all(&copy).unwrap().len(),
                found.len(),
                "{name}: the node relies on what it has found"
            );
        }
    });
}

#[test]
fn the_snapshot_store_remains_usable_after_the_disk_was_full() {
    fail_everywhere(
        Trap::NoSpace,
        |directory, mut snapshot_store, (name, _, allowed)| {
            let listed: Vec<LogIndex> = snapshot_store
                .list()
                .iter()
                .map(|info| info.index)
                .collect();
            assert!(allowed.contains(&&listed[..]), "{name}: {listed:?}");
            snapshot_store.abandon().unwrap();
            assert_eq!(snapshot_store.receiving(), None);
            let info = snapshot_store.put(9, 1, b"", Box::new(state(5))).unwrap();
            assert_eq!(content(&mut snapshot_store, info.id).unwrap().1, state(5));
            let left = directory.count_files();
            assert_eq!(left, snapshot_store.list().len());
        },
    );
}

#[test]
fn a_full_disk_is_reported_as_an_event() {
    let directory = TestSnapshotStore::new();
    let mut snapshot_store = directory.open();
    let mut source = MemorySnapshotStore::new();
    let info = source.put(3, 1, b"", Box::new(state(10))).unwrap();
    directory.0.set_trap(Some((Trap::NoSpace, 0)));
    let begun = execute_work(
        &mut snapshot_store,
        (&mut MemoryWal::default(), None),
        SnapshotStoreWork::Begin(info),
    );
    assert_eq!(begun, Ok(Some(SnapshotStoreEvent::NotReceived(info))));

    snapshot_store.begin(info).unwrap();
    directory.0.set_trap(Some((Trap::NoSpace, 0)));
    let received = execute_work(
        &mut snapshot_store,
        (&mut MemoryWal::default(), None),
        SnapshotStoreWork::Receive(source.read(info.id, 0).unwrap().unwrap()),
    );
    assert_eq!(
        (received, snapshot_store.receiving()),
        (Ok(Some(SnapshotStoreEvent::NotReceived(info))), None)
    );
}

const VERSION_1: &[u8] = b"\
    hcraftsn\0\x01\0\0\0\0\x20\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03w\xbbSvg)\xd5\xbc\
    \0\0\0\x04metastateU\xf3+\xfd\xdcYqj\
    \x87\xb8\x1d\xc3\xd4\x91\xfdK\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03\
    \0\0\0\0\0\0\0\x0d\x0e\xa33(t<\xc1\xbc";

#[test]
fn a_scrub_finds_damage_and_an_equal_snapshot_repairs_it() {
    let directory = TestSnapshotStore::new();
    let mut snapshot_store = directory.open();
    let put = |snapshot_store: &mut FileSnapshotStore| {
        snapshot_store
            .put(7, 3, b"meta", Box::new(state(CHUNK_LEN + 20)))
            .unwrap()
    };
    let info = put(&mut snapshot_store);
    let file = directory.file(&info);
    let good = file.read();

    for at in [3, HEADER_LEN + CHUNK_LEN + 10, good.len() - 1] {
        let mut bytes = good.clone();
        bytes[at] ^= 1;
        file.write(bytes);
        assert!(
            matches!(
                snapshot_store.scrub(info.id, 0, 9),
                Err(StorageError::Damaged(_))
            ),
            "byte {at}"
        );
        assert!(
            snapshot_store.read(info.id, 0).is_ok(),
            "the first chunk is whole, and its file stays open"
        );
        assert_eq!(put(&mut snapshot_store), info);
        assert_eq!(
            (snapshot_store.scrub(info.id, 0, 9), snapshot_store.list()),
            (Ok(()), vec![info])
        );
        assert!(snapshot_store.read(info.id, 1).is_ok());
    }

    assert_eq!(snapshot_store.scrub(info.id, 5, 9), Ok(()));
    file.remove();
    assert!(matches!(
        snapshot_store.scrub(info.id, 1, 1),
        Err(StorageError::Damaged(_))
    ));

    put(&mut snapshot_store);
    snapshot_store.remove(info.id).unwrap();
    assert_eq!(
        (
            snapshot_store.scrub(info.id, 0, 9),
            snapshot_store.list(),
            file.exists()
        ),
        (Ok(()), vec![], false)
    );
}
