//! Process crashes and power losses.

use hovercraft_core::file_system::PAGE;

use super::*;

#[test]
fn a_partly_created_store_is_created_again() {
    let directory = TestStore::new();
    directory.files().create_directory(data()).unwrap();
    directory.database();
    assert_eq!(directory.copy().try_load(), Ok(Contents::default()));
    directory.segment(1).write("half");
    assert_eq!(directory.copy().try_load(), Ok(Contents::default()));

    let whole = TestStore::new();
    drop(whole.open().unwrap());
    directory.segment(1).write(whole.segment(1).read());
    assert_eq!(directory.try_load(), Ok(Contents::default()));
}

/// Without syncs, a power loss may keep a new segment's contents but undo its name and manifest
/// entry.
#[test]
fn batches_in_the_spare_file_never_return() {
    let directory = TestStore::new();
    let other_life = TestStore::new();
    drop(three_segments(&other_life));
    drop(directory.load());
    directory.file("spare").write(other_life.segment(2).read());

    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 3000);
    directory.0.run_background();
    assert!(
        directory.segment(2).exists(),
        "the next segment is prepared"
    );
    assert_eq!(
        directory
            .copy()
            .try_load()
            .map(|contents| contents.log.last()),
        Ok(1)
    );
}

#[test]
fn a_crash_at_any_moment_leaves_a_prefix_of_the_written_batches() {
    let batches = [
        batch(1, &[1, 1], 1500),
        batch(3, &[1], 1500),
        compaction(2, 1),
        batch(4, &[2, 2], 1500),
        batch(5, &[3], 1500),
        compaction(5, 3),
        batch(6, &[3], 1500),
        // Compacts beyond the end of the log, with a new term.
        Persist {
            hard_state: Some(HardState {
                term: 4,
                vote: None,
            }),
            ..compaction(20, 4)
        },
        batch(21, &[4], 1500),
        // Compacts to an entry whose term differs from the log's.
        Persist {
            compacted: Some((21, 5)),
            ..batch(22, &[5], 1500)
        },
        batch(23, &[5], 3000),
        compaction(23, 5),
        batch(24, &[5], 10),
    ];
    let changes = crash_everywhere(Safety::Synced, &batches, |store, batch| {
        store.write(batch).and_then(|()| store.sync())
    });
    assert!(changes > 80, "{changes}");
}

/// A later part of an in-flight group may reach the disk without an earlier one.
#[test]
fn an_incomplete_group_never_reappears() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 100);
    resize(&mut store, u64::MAX);
    let begin = store.current_mut().len();

    // End the batch on a page boundary, so that rewriting it adds no padding.
    let mut empty = Vec::new();
    record::append(
        &mut empty,
        0,
        0,
        0,
        &store.contents.payload(&batch(2, &[2], 0)),
    )
    .unwrap();
    let len = (PAGE - (begin + empty.len() as u64) % PAGE) as usize;
    store.write(&batch(2, &[2], len)).unwrap();
    let end = store.current_mut().len();
    assert_eq!(end % PAGE, 0);
    write_synced(&mut store, 3, &[3], 100);

    let copy = directory.copy();
    drop(store);
    change_file(&copy.segment(1), |bytes| {
        bytes[begin as usize..end as usize].fill(0)
    });

    let (mut store, stored) = copy.load();
    assert_eq!(terms(&stored), [1]);

    // The new batch fills the gap exactly, but must not revive the record after it.
    write_synced(&mut store, 2, &[4], len);
    assert_eq!(store.current_mut().len(), end);
    let copy = copy.copy();
    drop(store);
    assert_eq!(terms(&copy.load().1), [1, 4]);
}

/// Batches of two processes may share a sector, and either write may be torn.
#[test]
fn a_torn_write_does_not_complete_a_dropped_batch() {
    for lacks_salt in [false, true] {
        let directory = TestStore::new();
        let (mut store, _) = directory.load();
        write_synced(&mut store, 1, &[1], 100);
        resize(&mut store, u64::MAX);
        let begin = store.current_mut().len() as usize;
        write_synced(&mut store, 2, &[2], PAGE as usize);
        let end = store.current_mut().len() as usize;
        let copy = directory.copy();
        drop(store);

        let lost = if lacks_salt {
            begin..begin + 8
        } else {
            PAGE as usize..end
        };
        let mut lacked = Vec::new();
        change_file(&copy.segment(1), |bytes| {
            lacked = bytes[lost.clone()].to_vec();
            bytes[lost.clone()].fill(0);
            bytes[end..].fill(0);
        });

        let (_store, stored) = copy.load();
        assert_eq!(terms(&stored), [1]);
        let copy = copy.copy();
        change_file(&copy.segment(1), |bytes| {
            bytes[lost.clone()].copy_from_slice(&lacked)
        });
        assert_eq!(terms(&copy.load().1), [1], "{lost:?}");
    }
}

/// No batch of the dropped group is complete, and the first has even lost its header.
#[test]
fn a_torn_write_does_not_complete_a_later_batch_of_a_dropped_group() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 100);
    resize(&mut store, u64::MAX);

    // The header of the group's second batch spans two pages.
    let first = store.current_mut().len() as usize;
    let second = PAGE as usize - 8;
    let mut empty = Vec::new();
    record::append(
        &mut empty,
        0,
        0,
        0,
        &store.contents.payload(&batch(2, &[2], 0)),
    )
    .unwrap();
    store
        .write(&batch(2, &[2], second - first - empty.len()))
        .unwrap();
    assert_eq!(store.current_mut().len() as usize, second);
    write_synced(&mut store, 3, &[2], PAGE as usize);
    let end = store.current_mut().len() as usize;
    let copy = directory.copy();
    drop(store);

    let whole = copy.segment(1).read();
    let lost = [first..second, 2 * PAGE as usize..end];
    for offsets in lost.clone() {
        change_file(&copy.segment(1), |bytes| bytes[offsets].fill(0));
    }

    let (_store, stored) = copy.load();
    assert_eq!(terms(&stored), [1]);

    // The next process rewrites the first batch, and the bytes missing from the second.
    let copy = copy.copy();
    for offsets in lost {
        change_file(&copy.segment(1), |bytes| {
            bytes[offsets.clone()].copy_from_slice(&whole[offsets])
        });
    }
    assert_eq!(terms(&copy.load().1), [1, 2]);
}

/// The manifest must not claim batches that are only in the page cache.
#[test]
fn a_start_without_syncs_does_not_turn_a_power_loss_into_damage() {
    let directory = TestStore::new();
    let mut store = directory.open_as(Safety::Written).unwrap();
    store.load().unwrap();
    directory.0.write_back();
    write_synced(&mut store, 1, &[1], 100);

    let killed = directory.copy();
    let mut restarted = killed.open_as(Safety::Written).unwrap();
    assert_eq!(restarted.load().unwrap().log.last(), 1);

    let without_power = killed.copy();
    without_power.0.lose_power(Loss::Everything);
    assert_eq!(without_power.try_load().err(), None);
}

/// The OS may show the next process batches from a failed sync that it will never write.
#[test]
fn a_restart_after_a_failed_sync_loads_only_what_the_disk_has() {
    for seed in 0..16 {
        let directory = TestStore::with_seed(seed);
        let (mut store, _) = directory.load();
        store.write(&batch(1, &[1], 3000)).unwrap();
        directory.0.run_background();
        directory.0.set_trap(Some((Trap::FailedSync, 0)));
        assert!(store.sync().is_err());
        drop(store);

        let (_store, stored) = directory.load();
        directory.0.lose_power(Loss::Everything);
        assert_eq!(directory.try_load(), Ok(stored), "seed {seed}");
    }
}

#[test]
fn a_rest_before_the_sync_records_nothing_in_the_manifest() {
    let directory = TestStore::new();
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1], 10)).unwrap();
    store.on_idle().unwrap();
    assert_eq!(directory.copy().try_load(), Ok(Contents::default()));
}
