//! Tests that damage to the files is detected.

use super::*;

#[test]
fn a_segment_of_another_store_is_damage() {
    let (directory, other) = (TestStore::new(), TestStore::with_seed(1));
    three_segments(&directory);
    three_segments(&other);
    directory.segment(2).write(other.segment(2).read());
    let found = directory.try_load();
    assert!(matches!(&found, Err(StorageError::Damaged(what)) if what.contains("another store")), "{found:?}");
}

#[test]
fn any_changed_byte_is_detected() {
    let directory = TestStore::new();
    three_segments(&directory);
    let expected = directory.load().1;
    assert_eq!((expected.log.base(), terms(&expected)), ((1, 1), vec![1, 1, 2, 2, 3, 3]));
    for number in 1..=3 {
        let path = directory.segment(number);
        let end = *records_in(&path).1.last().unwrap();
        for at in (0..end).step_by(if end > 1000 { 37 } else { 5 }).chain([end - 1]) {
            change_file(&path, |bytes| bytes[at] ^= 1);
            let found = directory.try_load();
            assert!(matches!(found, Err(StorageError::Damaged(_))), "{number} {at} of {end}: {found:?}");
            change_file(&path, |bytes| bytes[at] ^= 1);
        }
    }
    let database = directory.database();
    for key in ["first", "identity", "last", "safe"] {
        let good = database.get(key).unwrap().unwrap();
        for at in (0..good.len()).step_by(3) {
            database.put(&[(key, [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat())]).unwrap();
            let found = directory.try_load();
            assert!(matches!(found, Err(StorageError::Damaged(_))), "{key} {at}: {found:?}");
        }
        database.put(&[(key, good)]).unwrap();
        let copy = directory.copy();
        copy.file("registers/db").remove();
        for other in ["first", "identity", "last", "safe"].into_iter().filter(|other| *other != key) {
            copy.database().put(&[(other, database.get(other).unwrap().unwrap())]).unwrap();
        }
        assert!(matches!(copy.try_load(), Err(StorageError::Damaged(_))), "without {key}");
    }
    assert_eq!(directory.load().1, expected);
}

#[test]
fn a_missing_segment_is_damage() {
    for missing in 1..=3 {
        let directory = TestStore::new();
        three_segments(&directory);
        directory.segment(missing).remove();
        let found = directory.try_load();
        assert!(matches!(found, Err(StorageError::Damaged(_))), "{missing}: {found:?}");
    }
}

#[test]
fn missing_registers_are_damage() {
    for segments in [1, 3] {
        let directory = TestStore::new();
        three_segments(&directory);
        if segments == 1 {
            (2..=3).for_each(|number| directory.segment(number).remove());
        }
        directory.file("registers").remove();
        assert!(matches!(directory.try_load(), Err(StorageError::Damaged(_))));
        directory.files().create_directory(&registers_path(data())).unwrap();
        assert!(matches!(directory.try_load(), Err(StorageError::Damaged(_))));
    }
}

/// An incomplete group may be dropped, but this batch was complete and safe.
#[test]
fn a_missing_batch_is_damage_if_a_later_one_states_that_it_was_safe() {
    for synced in [false, true] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        store.write(&batch(1, &[1], 100)).unwrap();
        store.write(&batch(2, &[2], 100)).unwrap();
        if synced {
            store.sync().unwrap();
        }
        store.write(&batch(3, &[3], 100)).unwrap();
        store.sync().unwrap();
        let copy = directory.copy();
        drop(store);
        let (_, starts) = records_in(&copy.segment(1));
        let [.., first, second, _, _] = starts[..] else { panic!("{starts:?}") };
        change_file(&copy.segment(1), |bytes| bytes[first..second].fill(0));
        let found = copy.try_load();
        assert_eq!(matches!(found, Err(StorageError::Damaged(_))), synced, "{found:?}");
    }
}

/// Nothing else would reveal the missing batch: the next segment begins with all state except the
/// log, and its records continue behind the replaced entry.
#[test]
fn a_missing_batch_at_the_end_of_a_segment_is_damage() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1, 1], 10)).unwrap();
    store.write(&batch(2, &[2], 5000)).unwrap();
    store.write(&batch(3, &[2], 10)).unwrap();
    assert_eq!(store.number, 2);
    drop(store);
    assert_eq!(terms(&directory.load().1), [1, 2, 2]);
    let [.., last, end] = records_in(&directory.segment(1)).1[..] else { panic!("the segment has records") };
    change_file(&directory.segment(1), |bytes| bytes[last..end].fill(0));
    assert!(matches!(directory.try_load(), Err(StorageError::Damaged(_))));
}

/// Checks both a closed store, whose end is in a register, and one that was not closed.
#[test]
fn a_segment_with_batches_that_is_not_in_the_registers_is_damage() {
    let directory = TestStore::new();
    let mut open = three_segments(&directory);
    open.sync().unwrap();
    let copy = directory.copy();
    drop(open);
    for directory in [directory, copy] {
        Registers::open(&directory.files(), &registers_path(data()), Safety::Synced)
            .unwrap()
            .put(Register::Last, 2)
            .unwrap();
        assert!(matches!(directory.try_load(), Err(StorageError::Damaged(_))));
    }
}

/// The only record behind the batch is the one that the idle store has written.
#[test]
fn a_damaged_last_batch_is_detected_after_an_idle_period() {
    for rest in [false, true] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        store.write(&batch(1, &[1], 100)).unwrap();
        store.sync().unwrap();
        if rest {
            store.rest().unwrap();
            let next = store.next;
            store.rest().unwrap();
            assert_eq!(store.next, next, "a second idle period writes nothing");
        }
        let copy = directory.copy();
        assert_eq!(terms(&copy.copy().load().1), [1]);
        drop(store);
        let last = records_in(&copy.segment(1)).1[1];
        change_file(&copy.segment(1), |bytes| bytes[last + 99] ^= 1);
        let found = copy.try_load();
        assert_eq!(matches!(found, Err(StorageError::Damaged(_))), rest, "{found:?}");
    }
}
