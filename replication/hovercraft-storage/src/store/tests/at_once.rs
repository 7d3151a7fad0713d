//! Tests of batches that are written without blocking.

use super::*;
use crate::file_system::WINDOW_BYTES;

/// Opens or creates the store of a node with durability `os`, and loads it.
fn load(directory: &TestStore) -> Result<(DiskStorage, Contents), StorageError> {
    let mut store = directory.open_as(Safety::Written)?;
    let stored = Contents::load(&mut store)?;
    Ok((store, stored))
}

fn open_window(store: &mut DiskStorage) {
    store.sync().unwrap();
    store.current_mut().open_window().unwrap();
    assert!(store.prepare_nonblocking().unwrap());
}

/// Writes a batch like the disk thread.
fn write(store: &mut DiskStorage, batch: &Persist) -> bool {
    let at_once = store.write_nonblocking(batch).unwrap();
    if !at_once {
        store.write(batch).unwrap();
        store.sync().unwrap();
    }
    at_once
}

#[test]
fn a_crash_at_any_moment_preserves_batches_written_without_blocking() {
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
        let end = store.current_mut().len();
        store.current_mut().open_window()?;
        store.prepare_nonblocking()?;
        if store.write_nonblocking(batch)? {
            assert!(store.current_mut().len() > end);
            return Ok(());
        }
        store.write(batch).and_then(|()| store.sync())?;
        assert!(batch.compacted.is_some(), "all other batches are written through the window");
        Ok(())
    });
}

/// The safety marker behind the batch states that it was safe.
#[test]
fn a_damaged_last_batch_is_detected() {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    write(&mut store, &batch(1, &[1], 100));
    open_window(&mut store);
    assert!(write(&mut store, &batch(2, &[1], 100)));
    let copy = directory.copy();
    assert_eq!(terms(&load(&copy.copy()).unwrap().1), [1, 1]);
    drop(store);
    let [.., last, _, _] = records_in(&copy.segment(1)).1[..] else { panic!("the segment has records") };
    change_file(&copy.segment(1), |bytes| bytes[last + 99] ^= 1);
    assert!(matches!(load(&copy), Err(StorageError::Damaged(_))));
}

/// Creates a store with two batches written without blocking, and does not close it. Returns its
/// segment before and after the second batch, and the offsets of that batch.
fn second_batch() -> (TestStore, [Vec<u8>; 2], usize, usize) {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    open_window(&mut store);
    assert!(write(&mut store, &batch(1, &[1], 100)));
    let before = directory.segment(1).read();
    assert!(write(&mut store, &batch(2, &[2], 100)));
    let copy = directory.copy();
    let [.., begin, end, _] = records_in(&copy.segment(1)).1[..] else { panic!("the segment has records") };
    let after = copy.segment(1).read();
    (copy, [before, after], begin, end)
}

/// An incomplete batch leaves nothing behind, and its parts never reappear.
#[test]
fn a_truncated_batch_never_reappears() {
    let (directory, [before, after], begin, end) = second_batch();
    for cut in (begin..end).step_by(8) {
        let copy = directory.copy();
        copy.segment(1).write([&after[..cut], &before[cut..]].concat());
        let (mut store, stored) = load(&copy).unwrap();
        assert_eq!(terms(&stored), [1], "cut at {cut}");
        write(&mut store, &batch(2, &[3], 0));
        drop(store);
        assert_eq!(terms(&load(&copy).unwrap().1), [1, 3], "cut at {cut}");
    }
}

/// The machine fails after the disk has received the page with the safety marker, but not the page
/// in which the batch begins. The older safety marker in that page must not be taken for the batch.
#[test]
fn a_missing_safe_batch_is_damage() {
    let (directory, [before, after], begin, end) = second_batch();
    // Both versions begin with the same eight bytes.
    for cut in (begin + 16..=end).step_by(8) {
        let copy = directory.copy();
        copy.segment(1).write([&before[..cut], &after[cut..]].concat());
        assert!(matches!(load(&copy), Err(StorageError::Damaged(_))), "cut at {cut}");
    }
}

#[test]
fn a_window_takes_at_most_a_quarter_of_the_floor_and_of_the_free_space() {
    let (size, free) = (64 * WINDOW_BYTES, 4 * WINDOW_BYTES);
    for (size, free, opens) in [(size, free, true), (size - 1, free, false), (size, free - 1, false)] {
        let directory = TestStore::new();
        let (mut store, _) = load(&directory).unwrap();
        directory.0.set_size(size, directory.0.sizes(|_| true).iter().sum::<u64>() + free);
        // The simulated file system finds a window worthwhile only now and then.
        assert_eq!((0..1000).any(|_| store.prepare_nonblocking().unwrap()), opens, "{free} bytes of {size}");
    }
}

#[test]
fn a_batch_that_does_not_fit_is_not_written() {
    let directory = TestStore::new();
    let (mut store, _) = load(&directory).unwrap();
    assert!(!store.write_nonblocking(&batch(1, &[1], 0)).unwrap());
    for len in [WINDOW_BYTES - 100, WINDOW_BYTES + 1] {
        open_window(&mut store);
        assert!(!store.write_nonblocking(&batch(1, &[1], len as usize)).unwrap());
        assert!(
            !store.write_nonblocking(&batch(1, &[1], 0)).unwrap(),
            "a thread that may block has to open a new window first"
        );
    }
    // Batches must not overtake an earlier one that is written but not safe yet.
    open_window(&mut store);
    store.write(&batch(1, &[1], 10)).unwrap();
    assert!(!store.write_nonblocking(&batch(2, &[1], 10)).unwrap());
    write_synced(&mut store, 2, &[1], 10);
    let copy = directory.copy();
    assert_eq!(terms(&load(&copy).unwrap().1), [1, 1]);
}
