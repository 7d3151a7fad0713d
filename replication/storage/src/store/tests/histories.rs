//! Property tests with random batches and random damage.

use proptest::prelude::*;

use super::*;

/// Generates valid sequences of batches, and whether a sync follows each.
fn histories() -> impl Strategy<Value = Vec<(Persist, bool)>> {
    let step = (
        0..10u8,
        0..4u64,
        prop::collection::vec(0..2u64, 1..4),
        0..1200usize,
        any::<bool>(),
    );
    prop::collection::vec(step, 1..14).prop_map(|steps| {
        let mut stored = Contents::default();
        let mut term = 1;
        let one = |(kind, back, rises, len, sync): (u8, u64, Vec<u64>, usize, bool)| {
            let last = stored.log.last();
            let batch = if kind < 8 {
                let first = (last + 1).saturating_sub(back).max(stored.log.base().0 + 1);
                // Index and term identify an entry.
                if first <= last {
                    term += 1;
                }
                let terms: Vec<u64> = rises
                    .iter()
                    .map(|rise| {
                        term += rise;
                        term
                    })
                    .collect();
                batch(first, &terms, len)
            } else {
                let index = if kind == 8 {
                    last.saturating_sub(back)
                } else {
                    last + back
                };
                compaction(
                    index.max(stored.log.base().0),
                    stored.log.term_at(index).unwrap_or(term),
                )
            };
            if let Some(compacted) = batch.compacted {
                stored.put_compacted(compacted);
            }
            for (record, index) in batch.records.iter().zip(batch.first..) {
                stored.put_record(index, record.clone());
            }
            (
                Persist {
                    isolates_damage: len % 11 == 0,
                    follows_checkpoint: len % 5 == 0,
                    ..batch
                },
                sync,
            )
        };
        steps.into_iter().map(one).collect()
    })
}

/// Writes a history. Returns the state after each step, the persisted positions after and before
/// the last group, and an unclosed copy of the store.
fn play(
    directory: &TestStore,
    history: &[(Persist, bool)],
) -> (Vec<Contents>, usize, usize, TestStore) {
    let batches: Vec<Persist> = history.iter().map(|(batch, _)| batch.clone()).collect();
    let (states, after) = model(&batches);
    let (mut store, _) = directory.load();
    let mut safe = 0;
    let mut before = 0;
    let mut wal = store.wal();
    for (n, (batch, sync)) in history.iter().enumerate() {
        store.write(batch).unwrap();
        if *sync {
            store.sync().unwrap();
            before = safe;
            safe = after[n + 1];
            let mut expected = states[safe].wal.clone();
            for first in 1..=expected.terms().last() + 1 {
                assert_eq!(
                    wal.read(first, usize::MAX),
                    expected.read(first, usize::MAX),
                    "from {first}"
                );
            }
            wal.scrub().unwrap();
        }
    }
    let copy = directory.copy();
    (states, safe, before, copy)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Corrupting a closed store loses only records, which can be rewritten.
    #[test]
    fn a_closed_store_can_be_repaired(
        history in histories(),
        segment in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        cut in any::<bool>(),
    ) {
        let directory = TestStore::new();
        let states = play(&directory, &history).0;
        let segments = list_segments(&directory.files(), data()).unwrap();
        let path = directory.segment(*segment.get(&segments));
        change_file(&path, |bytes| {
            let at = at.index(bytes.len().max(1));
            if cut {
                bytes.truncate(at);
            } else if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 0x10;
            }
        });
        if let Err(error) = states.last().unwrap().repair(&directory) {
            prop_assert!(cut && error.detail().contains("the last one, is missing"), "{}", error);
        }
    }

    /// Only the last group may be lost, because nothing records it as persisted.
    #[test]
    fn an_unclosed_store_loses_at_most_its_last_group_or_is_reported_as_damaged(
        history in histories(),
        segment in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
    ) {
        let directory = TestStore::new();
        let (states, _, before, copy) = play(&directory, &history);
        let segments = list_segments(&copy.files(), data()).unwrap();
        change_file(&copy.segment(*segment.get(&segments)), |bytes| {
            // A prepared segment may be empty.
            let at = at.index(bytes.len().max(1));
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 0x10;
            }
        });
        match copy.try_load() {
            Ok(stored) => prop_assert!(states[before..].contains(&stored), "{:?}", stored),
            Err(error) => prop_assert!(matches!(error, StorageError::Damaged(_)), "{}", error),
        }
    }

    /// Power fails while a group is being written, so any of its pages may be missing.
    #[test]
    fn a_crash_of_the_machine_preserves_safe_batches(
        history in histories(),
        last in prop::collection::vec((1..4u64, 0..6000usize), 1..5),
        lost in any::<u32>(),
    ) {
        let directory = TestStore::new();
        let (states, ..) = play(&directory, &history);
        // The store was closed and reopened, so everything is persisted.
        let (mut store, stored) = directory.load();
        prop_assert_eq!(&stored, states.last().unwrap());
        resize(&mut store, u64::MAX);
        store.write(&Persist { boot_ids: vec![(N1, 1000)], ..batch(1, &[], 0) }).unwrap();
        store.sync().unwrap();
        let before = directory.segment(store.current_segment_number).read();
        // The safety marker isn't synced on its own.
        store.mark_safe().unwrap();

        let mut model = stored;
        model.boot_ids.push((N1, 1000));
        model.number = 7;
        let mut may = vec![model.clone()];
        for (count, len) in last {
            let first = model.log.last() + 1;
            let batch = batch(first, &vec![99; count as usize], len);
            let batch = Persist { boot_ids: Vec::new(), hard_state: None, ..batch };
            store.write(&batch).unwrap();
            for (record, index) in batch.records.iter().zip(first..) {
                model.put_record(index, record.clone());
            }
            may.push(model.clone());
        }
        store.sync().unwrap();

        let copy = directory.copy();
        change_file(&copy.segment(store.current_segment_number), |bytes| {
            let sectors = bytes.chunks_mut(512).zip(0..);
            for (page, n) in sectors.filter(|(_, n)| lost >> (n % 32) & 1 == 1) {
                let there = before.get(n * 512..).unwrap_or_default();
                let len = there.len().min(page.len());
                page[..len].copy_from_slice(&there[..len]);
                page[len..].fill(0);
            }
        });
        drop(store);
        let found = copy.try_load();
        prop_assert!(found.as_ref().is_ok_and(|found| may.contains(found)), "{:?}", found);
    }
}
