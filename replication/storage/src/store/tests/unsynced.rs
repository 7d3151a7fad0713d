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
