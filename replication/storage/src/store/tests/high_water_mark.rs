//! A stale high-water mark must not hide the safety marker after a corrupt batch.

use super::*;

/// Offset of the last page of the segment, which holds the mark.
const MARK_AT: usize = 7 * PAGE as usize;

/// Returns a closed store with one entry, whose mark is 512 bytes after the first page.
fn marked() -> TestStore {
    let directory = TestStore::new();
    drop(directory.open().unwrap());
    change_file(&directory.segment(1), |bytes| {
        bytes.resize(MARK_AT + PAGE as usize, 0)
    });

    let (mut store, _) = directory.load();
    write_synced(&mut store, 1, &[1], 100);
    drop(store);
    directory
}

/// Writes entry `index` and a safety marker, and returns a copy with that batch corrupted.
fn write_damaged(
    directory: &TestStore,
    store: &mut DiskStorage,
    index: LogIndex,
    len: usize,
) -> TestStore {
    let at = store.current_mut().len() as usize;
    write_synced(store, index, &[1], len);
    store.mark_safe().unwrap();

    let copy = directory.copy();
    change_file(&copy.segment(1), |bytes| bytes[at + 50] ^= 1);
    copy
}

#[test]
fn a_mark_before_the_last_intact_batch_is_ignored() {
    let directory = marked();
    let old = directory.segment(1).read();
    let (mut store, _) = directory.load();
    resize(&mut store, u64::MAX);
    write_synced(&mut store, 2, &[1], 5000);

    let copy = write_damaged(&directory, &mut store, 3, 100);
    change_file(&copy.segment(1), |bytes| {
        bytes[MARK_AT..].copy_from_slice(&old[MARK_AT..])
    });
    assert_eq!(copy.open().unwrap().load().unwrap().log.last(), 3);
}

#[test]
fn a_start_without_syncs_lifts_the_mark_of_an_earlier_process() {
    let directory = marked();
    let mut store = directory.open_as(Safety::Written).unwrap();
    store.load().unwrap();
    resize(&mut store, u64::MAX);

    let copy = write_damaged(&directory, &mut store, 2, 5000);
    assert_eq!(copy.open().unwrap().load().unwrap().log.last(), 2);
}
