//! Tests of batches that are written without blocking.

use super::super::window::WINDOW_BYTES;
use super::*;

/// Opens or creates the store of a node with durability `os`, and loads it.
fn load(directory: &TempStore) -> Result<(DiskStorage, Contents), StorageError> {
    let store = DiskStorage::open(&directory.0, GroupId(1), N1.node(), Safety::Written)?;
    let mut store = match store {
        Some(store) => store,
        None => DiskStorage::create(&directory.0, GroupId(1), N1, &membership(), Safety::Written)?,
    };
    let stored = Contents::load(&mut store)?;
    Ok((store, stored))
}

fn open_window(store: &mut DiskStorage) {
    store.sync().unwrap();
    store.current_mut().open_lasting_window();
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
    let (states, after) = model(&batches);
    let directory = TempStore::new();
    let (mut store, _) = load(&directory).unwrap();
    store.segment_bytes = 4 << 10;
    let (copies, progress) = copy_around_changes(&directory, &mut store);
    let mut at_once = 0;
    for (n, batch) in batches.iter().enumerate() {
        open_window(&mut store);
        *progress.lock().unwrap() = (after[n], after[n + 1]);
        at_once += usize::from(write(&mut store, batch));
    }
    *progress.lock().unwrap() = (after[batches.len()], after[batches.len()]);
    store.steps.step();
    assert_eq!((at_once, store.number), (6, 2), "all batches except the compactions");
    drop(store);
    for (at, (copy, safe, written)) in copies.lock().unwrap().iter().enumerate() {
        let (again, stored) = load(copy).unwrap();
        let found = (*safe..=*written).any(|state| states[state] == stored);
        assert!(found, "copy {at}, between {safe} and {written}: {stored:?}");
        drop(again);
        assert_eq!(load(copy).unwrap().1, stored, "copy {at}");
    }
    assert_eq!(load(&directory).unwrap().1, states[states.len() - 1]);
}

/// The safety marker behind the batch states that it was safe.
#[test]
fn a_damaged_last_batch_is_detected() {
    let directory = TempStore::new();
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
fn second_batch() -> (TempStore, [Vec<u8>; 2], usize, usize) {
    let directory = TempStore::new();
    let (mut store, _) = load(&directory).unwrap();
    open_window(&mut store);
    assert!(write(&mut store, &batch(1, &[1], 100)));
    let before = fs::read(directory.segment(1)).unwrap();
    assert!(write(&mut store, &batch(2, &[2], 100)));
    let copy = directory.copy();
    let [.., begin, end, _] = records_in(&copy.segment(1)).1[..] else { panic!("the segment has records") };
    let after = fs::read(copy.segment(1)).unwrap();
    (copy, [before, after], begin, end)
}

/// An incomplete batch leaves nothing behind, and its parts never reappear.
#[test]
fn a_truncated_batch_never_reappears() {
    let (directory, [before, after], begin, end) = second_batch();
    for cut in (begin..end).step_by(8) {
        let copy = directory.copy();
        fs::write(copy.segment(1), [&after[..cut], &before[cut..]].concat()).unwrap();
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
        fs::write(copy.segment(1), [&before[..cut], &after[cut..]].concat()).unwrap();
        assert!(matches!(load(&copy), Err(StorageError::Damaged(_))), "cut at {cut}");
    }
}

#[test]
fn a_batch_that_does_not_fit_is_not_written() {
    let directory = TempStore::new();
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
    store.write(&batch(2, &[1], 10)).unwrap();
    store.sync().unwrap();
    let copy = directory.copy();
    assert_eq!(terms(&load(&copy).unwrap().1), [1, 1]);
}

/// Under load, one window follows another. With `sync` there are none.
#[test]
fn windows_are_opened_under_load() {
    for safety in [Safety::Written, Safety::Synced] {
        let directory = TempStore::new();
        let mut store = DiskStorage::create(&directory.0, GroupId(1), N1, &membership(), safety).unwrap();
        store.load().unwrap();
        let mut at_once = 0;
        for n in 1..=1000 {
            at_once += u32::from(write(&mut store, &batch(n, &[1], 1000)));
        }
        // The number of such batches depends on the current speed of the machine.
        assert!(safety == Safety::Written || at_once == 0);
        let copy = directory.copy();
        drop(store);
        assert_eq!(load(&copy).unwrap().1.records().len(), 1000);
    }
}
