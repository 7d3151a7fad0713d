//! Reading and scrubbing the WAL, bookmarks, and starting on a full disk.

use hovercraft_core::checkpoint::Store;
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotInfo};
use hovercraft_core::storage::wal::SCRUB_STEP_BYTES;

use super::*;
use crate::tables::TableFiles;

fn write(store: &mut DiskStorage, batches: &[Persist]) {
    for batch in batches {
        store.write(batch).unwrap();
    }
    store.sync().unwrap();
    await_removal(store.removal_task.take()).unwrap();
}

fn terms_from(wal: &mut DiskWal, first: LogIndex) -> Vec<u64> {
    wal.read(first, usize::MAX)
        .unwrap()
        .iter()
        .map(|record| record.term)
        .collect()
}

/// Scrubs until a pass ends, and returns the number of steps.
fn pass(wal: &mut DiskWal) -> Result<usize, StorageError> {
    let mut steps = 1;
    while !wal.scrub()? {
        steps += 1;
    }
    Ok(steps)
}

#[test]
fn only_safe_records_that_are_not_compacted_are_read() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let mut wal = store.wal();
    write(&mut store, &[batch(1, &[1, 1, 1], 10)]);
    store.write(&batch(2, &[2], 10)).unwrap();
    assert_eq!(terms_from(&mut wal, 1), [1, 1, 1]);
    store.sync().unwrap();
    assert_eq!(terms_from(&mut wal, 1), [1, 2]);
    write(&mut store, &[compaction(1, 1)]);
    assert_eq!(
        [1, 2, 3].map(|first| terms_from(&mut wal, first)),
        [vec![], vec![2], vec![]]
    );
}

#[test]
fn long_and_short_batches_are_read_in_pieces_of_any_length() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    resize(&mut store, 1 << 20);
    let mut batches = Vec::new();
    let mut first = 1;
    for n in 0..150 {
        let count = if n % 50 == 20 { 400 } else { 3 };
        batches.push(batch(
            first,
            &(0..count).map(|at| 1000 * n + at).collect::<Vec<_>>(),
            900,
        ));
        first += count - n % 7 / 6;
    }
    write(&mut store, &batches);

    let mut expected = model(&batches).0.pop().unwrap().wal;
    let mut wal = store.wal();
    for bytes_max in [0, 5000, 100_000, 1 << 20] {
        let mut first = 1;
        while first <= expected.terms().last() {
            let found = wal.read(first, bytes_max).unwrap();
            assert!(
                !found.is_empty() && expected.read(first, bytes_max).unwrap().starts_with(&found),
                "{first}"
            );
            first += found.len() as u64;
        }
    }
    assert!(pass(&mut wal).unwrap() >= (1 << 20) / SCRUB_STEP_BYTES);
}

#[test]
fn damage_ends_a_read_early_and_fails_only_the_read_that_begins_there() {
    let directory = TestStore::new();
    let mut store = three_segments(&directory);
    store.sync().unwrap();

    let [.., last, _] = records_in(&directory.segment(2)).1[..] else {
        panic!("the segment has records")
    };
    change_file(&directory.segment(2), |bytes| bytes[last + 500] ^= 1);
    let mut wal = store.wal();
    assert_eq!(terms_from(&mut wal, 2), [1, 1, 2]);
    assert!(matches!(wal.read(5, 1), Err(StorageError::Damaged(_))));
    assert_eq!(terms_from(&mut wal, 7), [3]);
}

#[test]
fn a_scrub_finds_damage_anywhere_in_the_safe_part() {
    let directory = TestStore::new();
    let mut store = three_segments(&directory);
    store.sync().unwrap();
    let mut wal = store.wal();
    for path in (1..=3).map(|number| directory.segment(number)) {
        let file = directory.files().open(&path.1, Access::Write).unwrap();
        let good = path.read();
        let end = *records_in(&path).1.last().unwrap();
        for at in (0..end).filter(|at| *at < 200 && at % 4 == 0 || at % 211 == 0 || at + 1 == end) {
            let put = |byte| file.write_all_at(&[byte], at as u64).unwrap();
            put(good[at] ^ 4);
            assert!(
                matches!(pass(&mut wal), Err(StorageError::Damaged(_))),
                "byte {at} of {:?}",
                path.1
            );
            put(good[at]);
        }

        path.write(&good[..end - 8]);
        assert!(pass(&mut wal).is_err());
        path.remove();
        assert!(pass(&mut wal).is_err());
        path.write(good);
        assert_eq!(pass(&mut wal), Ok(3));
    }
}

/// The damaged segment holds replaced entries past the end of the log, which nothing compacts.
#[test]
fn a_damaged_segment_is_gone_after_a_fresh_start_and_a_compaction() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write(&mut store, &[batch(1, &[1, 1, 1, 1], 10)]);
    change_file(&directory.segment(1), |bytes| {
        bytes[SEGMENT_HEADER_LEN + 40] ^= 1
    });
    let mut wal = store.wal();
    let afresh = Persist {
        isolates_damage: true,
        ..batch(2, &[2, 2], 10)
    };
    write(&mut store, &[afresh]);
    assert!(pass(&mut wal).is_err());
    write(&mut store, &[compaction(2, 2)]);
    assert_eq!(pass(&mut wal), Ok(1));
    let stored = directory.copy().load().1;
    assert_eq!((stored.log.base(), terms(&stored)), ((2, 2), vec![2]));
}

/// Returns a killed store with 30 entries in two segments, whose checkpoint came after entry 25.
fn bookmarked() -> (TestStore, Contents) {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    for first in 1..=30 {
        store
            .write(&Persist {
                follows_checkpoint: first == 25,
                ..batch(first, &[1], 40)
            })
            .unwrap();
        store.sync().unwrap();
    }
    directory.0.run_background();
    (directory.copy(), directory.copy().try_load().unwrap())
}

#[test]
fn a_start_reads_nothing_before_its_bookmark_and_a_reader_skips_damage_there() {
    let (directory, contents) = bookmarked();
    let (path, offsets) = directory.copy().load().0.wal().locate(3).unwrap();
    let whole = directory.copy();
    whole.file("bookmark").remove();
    assert_eq!(whole.try_load().as_ref(), Ok(&contents));

    // Without its bookmark, this store couldn't tell that the lost batch changed nothing else.
    let unreadable = directory.copy();
    unreadable.segment(1).remove();
    assert_eq!(
        unreadable.open().unwrap().load().as_ref(),
        Ok(&contents.stored)
    );
    directory.0.flip(&path, offsets.start + 50, 1);
    assert_eq!(contents.repair(&directory), Ok(vec![3]));
}

#[test]
fn a_bookmark_behind_the_end_of_the_wal_is_removed() {
    let (directory, _) = bookmarked();
    let (path, offsets) = directory.copy().load().0.wal().locate(25).unwrap();
    let segment = TestFile(directory.files(), path);
    segment.write(&segment.read()[..offsets.start as usize]);
    assert_eq!(directory.load().1.log.last(), 24);
    assert!(!directory.file("bookmark").exists());
}

#[test]
fn a_start_on_a_full_disk_gives_up_its_ballast_until_it_fits_above_the_reserve() {
    let directory = TestStore::new();
    for (usable, has_ballast) in [
        (1 << 20, true),
        (100_000, false),
        (130_000, false),
        (150_000, false),
        (200_000, true),
    ] {
        directory.0.set_size(1 << 20, usable);
        drop(directory.load());
        assert_eq!(
            directory.file("ballast").exists(),
            has_ballast,
            "{usable} bytes"
        );
    }
}

#[test]
fn a_compaction_at_the_start_removes_all_covered_segments_and_keeps_the_batch_number() {
    for covered in [5, 6] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        for index in 1..=6 {
            write_synced(&mut store, index, &[1], 1000);
        }
        let current = store.current_segment_number;
        drop(store);

        let mut store = directory.open().unwrap();
        let before = store.load().unwrap();
        store.compact_now((covered, 1)).unwrap();
        assert!(!directory.segment(1).exists());
        assert_eq!(directory.segment(current).exists(), covered < 6);

        let after = directory.copy().open().unwrap().load().unwrap();
        assert_eq!(
            (after.number, after.log.base(), after.log.last()),
            (before.number, (covered, 1), 6)
        );
    }
}

#[test]
fn a_start_on_a_full_disk_compacts_only_a_log_that_has_the_entry_of_the_snapshot() {
    for (term, base) in [(1, (2, 1)), (2, (0, 0))] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        write_synced(&mut store, 1, &[1, 1, 1], 10);
        let no_tables = TableFiles::new(&directory.files(), data(), |_| {
            unreachable!("the directory has no tables")
        });
        let tables = Store::open(no_tables, 0).unwrap();
        let info = SnapshotInfo {
            id: 1,
            index: 2,
            term,
            len: 9,
        };
        let mut stored = Stored {
            snapshot: Some((info, Bytes::new())),
            ..store.contents.stored().clone()
        };

        directory.0.set_size(1 << 20, 100_000);
        space::free_at_start(
            &mut store,
            &mut MemorySnapshotStore::new(),
            &tables,
            &mut stored,
        )
        .unwrap();
        assert_eq!(
            (store.log().base(), stored.log.base()),
            (base, base),
            "snapshot of term {term}"
        );
    }
}
