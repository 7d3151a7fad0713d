//! Corruption is detected, and repaired if only records were lost.

use super::*;

/// Asserts that loading reports corruption mentioning `expected`.
#[track_caller]
fn assert_damaged(directory: &TestStore, expected: &str) {
    let found = directory.try_load();
    assert!(
        matches!(&found, Err(StorageError::Damaged(what)) if what.contains(expected)),
        "{found:?}"
    );
}

/// Appends `batch` to the first segment of a closed store, as a record with a valid checksum.
fn append_record(directory: &TestStore, number: u64, batch: &Persist) {
    let (salt, offsets) = records_in(&directory.segment(1));
    let payload = crate::contents::Contents::default().payload(batch);
    change_file(&directory.segment(1), |bytes| {
        bytes.truncate(*offsets.last().unwrap());
        record::append(bytes, salt, number, number, &payload).unwrap();
    });
}

#[test]
fn a_segment_of_another_store_is_damage() {
    let directory = TestStore::new();
    let other = TestStore::with_seed(1);
    three_segments(&directory);
    three_segments(&other);
    directory.segment(2).write(other.segment(2).read());
    assert_damaged(&directory, "another store");
}

#[test]
fn any_changed_byte_costs_at_most_the_records_of_one_batch() {
    let directory = TestStore::new();
    three_segments(&directory);
    let expected = directory.load().1;
    assert_eq!(
        (expected.log.base(), terms(&expected)),
        ((1, 1), vec![1, 1, 2, 2, 3, 3])
    );

    for number in 1..=3 {
        let path = directory.segment(number);
        let end = *records_in(&path).1.last().unwrap();
        for at in (0..end)
            .step_by(if end > 1000 { 37 } else { 5 })
            .chain([end - 1])
        {
            let copy = directory.copy();
            change_file(&copy.segment(number), |bytes| bytes[at] ^= 1);
            let lost = expected.repair(&copy).unwrap();
            assert!(
                [&[][..], &[2, 3], &[4], &[5, 6], &[7]].contains(&&lost[..]),
                "{number} {at} of {end}: {lost:?}"
            );
        }
    }

    let database = directory.database();
    for key in ["first", "identity", "last", "safe", "secret"] {
        let good = database.get(key).unwrap().unwrap();
        for at in (0..good.len()).step_by(3) {
            database
                .put(&[(
                    key,
                    [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat(),
                )])
                .unwrap();
            let found = directory.try_load();
            assert!(
                matches!(found, Err(StorageError::Damaged(_))),
                "{key} {at}: {found:?}"
            );
        }
        database.put(&[(key, good)]).unwrap();

        let copy = directory.copy();
        copy.file("registers/db").remove();
        for other in ["first", "identity", "last", "safe", "secret"]
            .into_iter()
            .filter(|other| *other != key)
        {
            copy.database()
                .put(&[(other, database.get(other).unwrap().unwrap())])
                .unwrap();
        }
        assert!(
            matches!(copy.try_load(), Err(StorageError::Damaged(_))),
            "without {key}"
        );
    }
    assert_eq!(directory.load().1, expected);
}

#[test]
fn a_missing_segment_is_repaired_unless_it_is_the_last() {
    for (missing, lost) in [(1, Some(vec![2, 3])), (2, Some(vec![4, 5, 6])), (3, None)] {
        let directory = TestStore::new();
        three_segments(&directory);
        let expected = directory.load().1;
        directory.segment(missing).remove();
        assert_eq!(expected.repair(&directory).ok(), lost);
        if lost.is_some() {
            let (mut store, _) = directory.load();
            store.write(&compaction(7, 3)).unwrap();
            store.sync().unwrap();
            await_removal(store.removal_task.take()).unwrap();
        }
    }
}

/// The node must not start with an older vote, but a later summary can supply the new one.
#[test]
fn a_damaged_vote_fails_the_load_until_a_summary_follows() {
    for (appended, is_known) in [(2, false), (40, true)] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        resize(&mut store, u64::MAX);
        let plain = |first| Persist {
            boot_ids: Vec::new(),
            hard_state: None,
            ..batch(first, &[1], 200)
        };
        store.write(&batch(1, &[1], 0)).unwrap();
        let at = store.current_mut().len() as usize;
        let vote = HardState {
            term: 2,
            vote: Some(N1),
        };
        store
            .write(&Persist {
                hard_state: Some(vote),
                first: 2,
                ..Persist::default()
            })
            .unwrap();
        for first in 2..2 + appended {
            store.write(&plain(first)).unwrap();
            store.sync().unwrap();
        }

        let copy = directory.copy();
        change_file(&copy.segment(1), |bytes| bytes[at + 50] ^= 1);
        assert_eq!(
            copy.try_load().ok().map(|found| found.hard_state),
            is_known.then_some(vote)
        );
    }
}

/// The first page also holds the segment header with its salt.
#[test]
fn a_zeroed_or_unreadable_page_costs_only_its_batches() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    resize(&mut store, u64::MAX);
    for first in 1..=12 {
        store.write(&batch(first, &[1], 1800)).unwrap();
    }
    drop(store);

    let expected = directory.load().1;
    let end = *records_in(&directory.segment(1)).1.last().unwrap();
    for at in (0..end).step_by(PAGE as usize) {
        let [zeroed, bad] = [(); 2].map(|()| directory.copy());
        change_file(&zeroed.segment(1), |bytes| {
            bytes[at..at + PAGE as usize].fill(0)
        });
        let lost = expected.repair(&zeroed).unwrap();
        assert!((1..=4).contains(&lost.len()), "{at}: {lost:?}");
        bad.0.make_unreadable(&bad.segment(1).1, at as u64);
        match expected.repair(&bad) {
            Err(StorageError::Io(_)) => {
                assert!(at + 2 * PAGE as usize > end, "only at the end, not at {at}")
            }
            repaired => assert_eq!(repaired, Ok(lost)),
        }
    }
}

/// The vote and the marker after it share a page.
#[test]
fn an_idle_store_keeps_its_vote_without_its_last_page() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let vote = HardState {
        term: 2,
        vote: Some(N1),
    };
    let at = store.current_mut().len() as usize;
    store
        .write(&Persist {
            hard_state: Some(vote),
            first: 1,
            ..Persist::default()
        })
        .unwrap();
    store.sync().and_then(|()| store.on_idle()).unwrap();

    let copy = directory.copy();
    change_file(&copy.segment(1), |bytes| bytes[at..].fill(0));
    assert_eq!(copy.load().1.hard_state, vote);
}

/// Only the safety marker still holds the vote, and the next process's first write overwrites it.
#[test]
fn a_vote_that_a_start_has_recovered_survives_a_power_loss_without_syncs() {
    let directory = TestStore::new();
    let mut store = directory.open_as(Safety::Written).unwrap();
    store.load().unwrap();
    let vote = HardState {
        term: 2,
        vote: Some(N1),
    };
    let at = store.current_mut().len() as usize;
    store
        .write(&Persist {
            hard_state: Some(vote),
            first: 1,
            ..Persist::default()
        })
        .unwrap();
    store.sync().and_then(|()| store.mark_safe()).unwrap();
    let marker = store.current_mut().len() as usize;

    let damaged = directory.copy();
    damaged.0.write_back();
    change_file(&damaged.segment(1), |bytes| bytes[at + 50] ^= 1);
    let mut restarted = damaged.open_as(Safety::Written).unwrap();
    assert_eq!(restarted.load().unwrap().hard_state, vote);

    let torn = damaged.copy();
    torn.0.lose_power(Loss::Everything);
    // A torn write leaves neither the marker nor the next batch.
    change_file(&torn.segment(1), |bytes| bytes[marker + 16..].fill(0));
    assert_eq!(torn.load().1.hard_state, vote);
}

#[test]
fn entries_that_are_given_up_stay_away() {
    let directory = TestStore::new();
    let mut store = three_segments(&directory);
    store
        .write(&Persist {
            is_repair: true,
            first: 4,
            ..Persist::default()
        })
        .unwrap();
    store.sync().unwrap();
    assert_eq!(terms(&directory.copy().load().1), [1, 1]);
    store.write(&batch(4, &[4], 0)).unwrap();
    drop(store);
    assert_eq!(terms(&directory.load().1), [1, 1, 4]);
}

/// Only the manifest still records where the WAL ended.
#[test]
fn a_closed_store_knows_the_entries_of_a_lost_end() {
    let directory = TestStore::new();
    three_segments(&directory);
    let expected = directory.load().1;
    change_file(&directory.segment(3), |bytes| {
        bytes.truncate(SEGMENT_HEADER_LEN + 10)
    });
    assert_eq!(expected.repair(&directory), Ok(vec![7]));
}

/// The manifest directory is created before the first segment, so no crash leaves this state.
#[test]
fn an_unused_segment_without_a_manifest_is_damage() {
    let directory = TestStore::new();
    drop(directory.open().unwrap());
    directory.file("registers").remove();
    assert_damaged(&directory, "manifest");
}

#[test]
fn a_missing_manifest_is_damage() {
    for segments in [1, 3] {
        let directory = TestStore::new();
        three_segments(&directory);
        if segments == 1 {
            for number in 2..=3 {
                directory.segment(number).remove();
            }
        }
        directory.file("registers").remove();
        assert!(matches!(
            directory.try_load(),
            Err(StorageError::Damaged(_))
        ));
        directory
            .files()
            .create_directory(&manifest_path(data()))
            .unwrap();
        assert!(matches!(
            directory.try_load(),
            Err(StorageError::Damaged(_))
        ));
    }
}

/// An incomplete group may be dropped, but this batch was persisted.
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
        write_synced(&mut store, 3, &[3], 100);
        let copy = directory.copy();
        drop(store);

        let (_, starts) = records_in(&copy.segment(1));
        let [.., first, second, _, _] = starts[..] else {
            panic!("{starts:?}")
        };
        change_file(&copy.segment(1), |bytes| bytes[first..second].fill(0));
        let found = copy.try_load();
        assert_eq!(
            matches!(found, Err(StorageError::Damaged(_))),
            synced,
            "{found:?}"
        );
    }
}

/// The replaced entry is still on disk, and only its term gives it away.
#[test]
fn a_lost_batch_does_not_bring_back_the_entry_that_it_has_replaced() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1, 1], 10)).unwrap();
    store.write(&batch(2, &[2], 5000)).unwrap();
    store.write(&batch(3, &[2], 10)).unwrap();
    assert_eq!(store.current_segment_number, 2);
    drop(store);

    let expected = directory.load().1;
    assert_eq!(terms(&expected), [1, 2, 2]);
    let [.., last, end] = records_in(&directory.segment(1)).1[..] else {
        panic!("the segment has records")
    };
    change_file(&directory.segment(1), |bytes| bytes[last..end].fill(0));
    assert_eq!(expected.repair(&directory), Ok(vec![2]));
}

/// Covers both a closed store, whose end is in the manifest, and an unclosed one.
#[test]
fn a_segment_with_batches_that_is_not_in_the_manifest_is_damage() {
    let directory = TestStore::new();
    let mut open = three_segments(&directory);
    open.sync().unwrap();
    let copy = directory.copy();
    drop(open);
    for directory in [directory, copy] {
        Manifest::open(&directory.files(), &manifest_path(data()))
            .unwrap()
            .put(ManifestKey::Last, 2)
            .unwrap();
        assert!(matches!(
            directory.try_load(),
            Err(StorageError::Damaged(_))
        ));
    }
}

/// The safety marker is the only record after the batch.
#[test]
fn a_damaged_last_batch_is_repaired_if_it_is_marked() {
    for (is_marked, expected) in [(false, vec![]), (true, vec![1])] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        write_synced(&mut store, 1, &[1], 100);
        if is_marked {
            store.mark_safe().unwrap();
        }
        let copy = directory.copy();
        assert_eq!(terms(&copy.copy().load().1), [1]);
        drop(store);

        let last = records_in(&copy.segment(1)).1[1];
        change_file(&copy.segment(1), |bytes| bytes[last + 99] ^= 1);
        let log = DiskStorage::inspect(&copy.files(), data(), GroupId(1), N1.node())
            .unwrap()
            .unwrap()
            .1
            .log;
        assert_eq!(Vec::from_iter(log.term_at(1)), expected);
    }
}

/// The truncation takes the safety marker too, and the batch isn't a revision.
#[test]
fn an_idle_store_knows_the_entries_of_a_truncated_end() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    store
        .write(&batch(1, &[1], 10))
        .and_then(|()| store.sync())
        .and_then(|()| store.on_idle())
        .unwrap();
    let at = store.current_mut().len() as usize;
    store
        .write(&Persist {
            boot_ids: Vec::new(),
            hard_state: None,
            ..batch(2, &[1], 10)
        })
        .unwrap();
    store.sync().and_then(|()| store.on_idle()).unwrap();

    let copy = directory.copy();
    let expected = directory.copy().load().1;
    change_file(&copy.segment(1), |bytes| bytes.truncate(at + 40));
    assert_eq!(expected.repair(&copy), Ok(vec![2]));
}

#[test]
fn a_batch_that_leaves_a_hole_in_the_log_is_damage() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 10);
    drop(store);

    append_record(&directory, 2, &batch(3, &[1], 10));
    assert_damaged(&directory, "batch 2 continues at entry 3");
}

/// A misdirected write may leave such a copy.
#[test]
fn a_later_copy_of_a_batch_does_not_bring_back_a_replaced_entry() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 10);
    write_synced(&mut store, 1, &[2], 10);
    store.roll_segment().unwrap();
    drop(store);

    append_record(&directory, 1, &batch(1, &[1], 10));
    assert_eq!(terms(&directory.load().1), [2]);
}

/// The replay takes the copy for the batch, which puts a replaced entry between it and the next.
#[test]
fn an_earlier_copy_of_a_batch_does_not_hide_the_entries_after_it() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 400);
    write_synced(&mut store, 2, &[1, 1], 10);
    write_synced(&mut store, 2, &[2], 10);
    write_synced(&mut store, 3, &[2], 10);
    drop(store);

    let expected = directory.load().1;
    let [_, first, _, third, fourth, ..] = records_in(&directory.segment(1)).1[..] else {
        panic!("the segment has a summary and four batches")
    };
    change_file(&directory.segment(1), |bytes| {
        bytes.copy_within(third..fourth, first);
    });
    assert_eq!(expected.repair(&directory), Ok(vec![1]));
}

/// Only the second segment's header still proves that the vote was persisted.
#[test]
fn a_lost_vote_is_damage_if_the_summary_of_the_next_segment_is_lost_too() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    let at = store.current_mut().len() as usize;
    write_synced(&mut store, 1, &[2], 10);
    store.roll_segment().unwrap();

    let copy = directory.copy();
    change_file(&copy.segment(1), |bytes| bytes[at..].fill(0));
    change_file(&copy.segment(2), |bytes| {
        bytes[SEGMENT_HEADER_LEN..].fill(0)
    });
    assert_damaged(&copy, "batch 1 of the WAL is missing");
}

/// The store wasn't closed, so nothing else proves that the segment held a persisted batch.
#[test]
fn a_blank_last_segment_is_damage() {
    let directory = TestStore::new();
    let mut store = three_segments(&directory);
    store.sync().unwrap();

    let copy = directory.copy();
    change_file(&copy.segment(3), |bytes| bytes.fill(0));
    assert_damaged(&copy, "segment 3, the last one");
}

/// A start would clear the segment from the marker on, and the next start would find it blank.
#[test]
fn a_misplaced_marker_after_a_damaged_header_is_damage() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 500);
    write_synced(&mut store, 2, &[1], 500);
    store.mark_safe().unwrap();

    let copy = directory.copy();
    let (_, offsets) = records_in(&copy.segment(1));
    let marker = offsets[offsets.len() - 2]..offsets[offsets.len() - 1];
    change_file(&copy.segment(1), |bytes| {
        let to = SEGMENT_HEADER_LEN + 16;
        bytes.copy_within(marker, to);
        bytes[..to].fill(0);
    });
    assert_damaged(&copy, "segment 1, the last one");
}

#[test]
fn an_unreadable_last_batch_is_not_dropped_as_an_incomplete_write() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], PAGE as usize);

    let copy = directory.copy();
    copy.0.make_unreadable(&copy.segment(1).1, PAGE);
    let found = copy.try_load();
    assert!(matches!(found, Err(StorageError::Io(_))), "{found:?}");
}
