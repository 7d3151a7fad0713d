//! Durability `os`, where batches are written but not synced.

use prerequisites::sample;

use super::*;

fn load(directory: &TestStore) -> Result<(DiskStorage, Contents), StorageError> {
    let mut store = directory.open_as(Safety::Written)?;
    let stored = Contents::load(&mut store)?;
    Ok((store, stored))
}

/// Writes a batch as the disk thread would.
fn write(store: &mut DiskStorage, batch: &Persist) {
    store.write(batch).unwrap();
    store.sync().unwrap();
    store.mark_safe().unwrap();
}

#[test]
fn a_crash_at_any_moment_preserves_written_batches() {
    let batches = [
        batch(1, &[1, 1], 300),
        batch(3, &[1], 700),
        // Replaces entries.
        batch(2, &[2, 2], 10),
        compaction(2, 2),
        batch(4, &[2], 0),
        // Exceeds the length of a segment.
        batch(5, &[3], 5000),
        compaction(4, 2),
        batch(6, &[3, 3], 100),
    ];
    crash_everywhere(Safety::Written, &batches, |store, batch| {
        store.write(batch)?;
        store.sync()?;
        store.mark_safe()
    });
}

/// The safety marker after the batch proves that it was persisted.
#[test]
fn a_damaged_last_batch_is_detected() {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    write(&mut store, &batch(1, &[1], 100));
    write(&mut store, &batch(2, &[1], 100));
    let copy = directory.copy();
    assert_eq!(terms(&load(&copy.copy()).unwrap().1), [1, 1]);
    drop(store);
    let [.., last, _, _] = records_in(&copy.segment(1)).1[..] else {
        panic!("the segment has records")
    };
    change_file(&copy.segment(1), |bytes| bytes[last + 99] ^= 1);
    assert!(matches!(load(&copy), Err(StorageError::Damaged(_))));
}

/// An unclosed store with two batches, its segment before and after the second, and that batch's
/// offsets.
fn second_batch() -> (TestStore, [Vec<u8>; 2], usize, usize) {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    write(&mut store, &batch(1, &[1], 100));
    let before = directory.segment(1).read();
    write(&mut store, &batch(2, &[2], 100));
    let copy = directory.copy();
    let [.., begin, end, _] = records_in(&copy.segment(1)).1[..] else {
        panic!("the segment has records")
    };
    let after = copy.segment(1).read();
    (copy, [before, after], begin, end)
}

/// An incomplete batch leaves nothing behind, and its parts never reappear.
#[test]
fn a_truncated_batch_never_reappears() {
    let (directory, [before, after], begin, end) = second_batch();
    for cut in sample((begin..end).step_by(8), 8) {
        let copy = directory.copy();
        copy.segment(1)
            .write([&after[..cut], &before[cut..]].concat());
        let (mut store, stored) = load(&copy).unwrap();
        assert_eq!(terms(&stored), [1], "cut at {cut}");
        write(&mut store, &batch(2, &[3], 0));
        drop(store);
        assert_eq!(terms(&load(&copy).unwrap().1), [1, 3], "cut at {cut}");
    }
}

/// Power fails after the page with the new safety marker is written, but not the one where the
/// batch starts. The older marker there must not be mistaken for the batch.
#[test]
fn a_missing_safe_batch_is_damage() {
    let (directory, [before, after], begin, end) = second_batch();
    // Both versions begin with the same eight bytes.
    for cut in (begin + 16..=end).step_by(8) {
        let copy = directory.copy();
        copy.segment(1)
            .write([&before[..cut], &after[cut..]].concat());
        assert!(
            matches!(load(&copy), Err(StorageError::Damaged(_))),
            "cut at {cut}"
        );
    }
}

/// Batches that span several segments, remove some, and leave a bookmark.
fn history() -> Vec<Persist> {
    vec![
        batch(1, &[1, 1], 2100),
        batch(3, &[2], 4200),
        Persist {
            follows_checkpoint: true,
            ..compaction(2, 1)
        },
        batch(4, &[3], 4200),
        batch(4, &[4], 700),
        batch(5, &[4], 700),
    ]
}

fn is_stale(directory: &TestStore, safety: Safety) -> bool {
    directory
        .open_as(safety)
        .unwrap()
        .load()
        .unwrap()
        .may_have_lost_writes
}

/// Returns a store whose process was killed after writing [`history`].
fn killed() -> TestStore {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    for batch in history() {
        write(&mut store, &batch);
    }
    directory.0.end_process();
    directory
}

/// Covers creating, loading, writing and closing.
#[test]
fn a_power_loss_at_any_moment_leaves_a_prefix_and_no_loss_goes_unreported() {
    let batches = history();
    let (states, after) = model(&batches);
    let mut losses = 0;
    for changes in 0.. {
        for variant in sample(0..32, 4) {
            let directory = TestStore::with_seed(u64::from(changes) << 8 | variant);
            directory.0.set_trap(Some((Trap::Crash, changes)));
            let done = load(&directory).map_or(0, |(mut store, _)| {
                let mut write = |batch| {
                    store.write(batch)?;
                    store.sync()?;
                    store.mark_safe()?;
                    store.on_idle()
                };
                batches
                    .iter()
                    .take_while(|batch| write(*batch).is_ok())
                    .count()
            });
            let is_closed = !directory.0.has_crashed();
            directory.0.lose_power(Loss::Random);

            let context = format!("variant {variant} after {changes} changes");
            let (_store, mut found) = load(&directory).expect(&context);
            let again = load(&directory.copy()).expect(&context).1;
            assert_eq!(again, found, "{context}");

            let is_stale = std::mem::take(&mut found.may_have_lost_writes);
            let is_complete = states[after[done]..].contains(&found);
            assert!(
                is_complete || (is_stale && states.contains(&found)),
                "{context}"
            );
            losses += u32::from(!is_complete);
            if is_closed {
                assert!(!is_stale && losses > 0);
                return;
            }
        }
    }
}

#[test]
fn the_verdict_survives_interrupted_starts_and_clean_stops_with_any_durability() {
    for safety in [Safety::Written, Safety::Synced] {
        let lost = killed();
        lost.0.lose_power(Loss::Random);
        for changes in 0.. {
            let directory = lost.copy();
            directory.0.set_trap(Some((Trap::Crash, changes)));
            _ = directory.open_as(safety).and_then(|mut store| store.load());
            let has_crashed = directory.0.has_crashed();
            assert!(is_stale(&directory.copy(), safety), "{changes}");
            directory.0.lose_power(Loss::Random);
            assert!(is_stale(&directory, safety), "{changes}");
            if !has_crashed {
                break;
            }
        }
    }
}

#[test]
fn a_start_with_syncs_makes_the_batches_of_a_killed_process_safe() {
    let directory = killed();
    let (_store, found) = directory.load();
    assert!(found.log.last() == 5 && !found.may_have_lost_writes);
    directory.0.lose_power(Loss::Everything);
    assert_eq!(directory.try_load(), Ok(found));
}

#[test]
fn a_start_without_syncs_removes_the_clean_mark() {
    for earlier in [Safety::Written, Safety::Synced] {
        let directory = killed();
        assert!(!is_stale(&directory, earlier));
        let _running = load(&directory).unwrap();
        directory.0.lose_power(Loss::Everything);
        assert!(is_stale(&directory, Safety::Written));
    }
}

#[test]
fn a_batch_by_the_only_member_is_synced_and_ends_the_verdict() {
    for safety in [Safety::Written, Safety::Synced] {
        let directory = killed();
        directory.0.lose_power(Loss::Everything);
        let mut store = directory.open_as(safety).unwrap();
        let next = store.load().unwrap().log.last() + 1;
        let alone = Persist {
            is_by_sole_member: true,
            ..batch(next, &[9], 10)
        };
        write(&mut store, &alone);

        assert!(!is_stale(&directory.copy(), safety));
        directory.0.lose_power(Loss::Everything);
        assert_eq!(directory.load().1.log.term_at(next), Some(9));
    }
}

/// The next sync would succeed without writing what this one dropped.
#[test]
fn a_failed_sync_of_acknowledged_batches_counts_as_a_power_loss() {
    let directory = killed();
    directory.0.set_trap(Some((Trap::FailedSync, 0)));
    assert!(load(&directory).is_err());
    assert!(is_stale(&directory, Safety::Written));
}

#[test]
fn neither_a_stop_nor_a_start_vouches_for_what_a_background_sync_has_dropped() {
    for seed in 0..8 {
        let directory = TestStore::with_seed(seed);
        let (mut store, _) = load(&directory).unwrap();
        write(&mut store, &batch(1, &[1], 4200));
        write(&mut store, &batch(2, &[1], 2000));
        directory.0.set_trap(Some((Trap::FailedSync, 0)));
        write(&mut store, &compaction(1, 1));
        drop(store);

        let (store, found) = load(&directory).unwrap();
        assert!(found.may_have_lost_writes, "seed {seed}");
        drop(store);
        directory.0.lose_power(Loss::Everything);
        assert_eq!(directory.try_load(), Ok(found), "seed {seed}");
    }
}
