//! Tests of what a crash of the process or machine leaves behind.

use super::super::window::PAGE;
use super::*;

#[test]
fn a_partly_created_store_is_created_again() {
    let directory = TempStore::new();
    drop(Registers::open(&registers_path(&directory.0), Safety::Synced).unwrap());
    assert_eq!(directory.copy().try_load(), Ok(Contents::default()));
    fs::write(directory.segment(1), "half").unwrap();
    assert_eq!(directory.copy().try_load(), Ok(Contents::default()));
    let whole = TempStore::new();
    drop(whole.open().unwrap());
    fs::copy(whole.segment(1), directory.segment(1)).unwrap();
    assert_eq!(directory.try_load(), Ok(Contents::default()));
}

/// Simulates a crash at any moment with copies of the directory made before and after every change.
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
        Persist { hard_state: Some(HardState { term: 4, vote: None }), ..compaction(20, 4) },
        batch(21, &[4], 1500),
        // Compacts an entry of another term than the one in the log.
        Persist { compacted: Some((21, 5)), ..batch(22, &[5], 1500) },
        batch(23, &[5], 3000),
        compaction(23, 5),
        batch(24, &[5], 10),
    ];
    let (states, after) = model(&batches);
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    let (copies, progress) = copy_around_changes(&directory, &mut store);
    for (n, batch) in batches.iter().enumerate() {
        *progress.lock().unwrap() = (after[n], after[n + 1]);
        store.write(batch).unwrap();
        store.sync().unwrap();
    }
    let removed = directory.names().len();
    assert!(store.number >= 5 && removed <= 5, "{} segments, {removed} left", store.number);
    drop(store);
    let copies = std::mem::take(&mut *copies.lock().unwrap());
    assert!(copies.len() > 40, "{}", copies.len());
    for (at, (copy, safe, written)) in copies.iter().enumerate() {
        let stored = copy.load().1;
        let found = (*safe..=*written).any(|state| states[state] == stored);
        assert!(found, "copy {at}, between {safe} and {written}: {stored:?}");
        let again = copy.load().1;
        assert_eq!(again, stored, "copy {at}");
    }
    assert_eq!(directory.load().1, states[states.len() - 1]);
}

/// In a group that was being written, a later part may be there without an earlier one.
#[test]
fn an_incomplete_group_never_reappears() {
    let directory = TempStore::new();
    let (mut store, _) = directory.load();
    store.write(&batch(1, &[1], 100)).unwrap();
    store.sync().unwrap();
    store.segment_bytes = u64::MAX;
    let begin = store.current_mut().len();
    // The batch ends at a page boundary, so writing another one of the same length does not add
    // zeros behind it.
    let mut empty = Vec::new();
    record::put(&mut empty, 0, 0, 0, &batch(2, &[2], 0)).unwrap();
    let len = (PAGE - (begin + empty.len() as u64) % PAGE) as usize;
    store.write(&batch(2, &[2], len)).unwrap();
    let end = store.current_mut().len();
    assert_eq!(end % PAGE, 0);
    store.write(&batch(3, &[3], 100)).unwrap();
    store.sync().unwrap();
    let copy = directory.copy();
    drop(store);
    change_file(&copy.segment(1), |bytes| bytes[begin as usize..end as usize].fill(0));
    let (mut store, stored) = copy.load();
    assert_eq!(terms(&stored), [1]);
    // The new batch is as long as the missing one. The record behind it must not become valid
    // again.
    store.write(&batch(2, &[4], len)).unwrap();
    store.sync().unwrap();
    assert_eq!(store.current_mut().len(), end);
    let copy = copy.copy();
    drop(store);
    assert_eq!(terms(&copy.load().1), [1, 4]);
}
