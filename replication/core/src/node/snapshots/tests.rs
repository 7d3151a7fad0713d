use super::*;
use crate::node::context::context;
use crate::node::fixture::*;
use crate::node::output::{Output, StopReason};
use crate::snapshot::{MemorySnapshotStore, SnapshotStoreEvent};

/// A snapshot of entry 3, with four chunks.
const INFO: SnapshotInfo = SnapshotInfo {
    id: 9,
    index: 3,
    term: 1,
    len: 30_000,
};
const CHECKPOINT: SnapshotInfo = SnapshotInfo { id: 0, ..INFO };
const DISK: DiskSpace = DiskSpace {
    available: 0,
    size: DiskSpace::SIZE_MIN,
};

#[test]
fn one_save_starts_when_the_wal_has_grown_and_the_next_after_a_backoff_if_it_fails() {
    assert!(!saves(&mut executed(2), START));
    for error in [
        StorageError::Full(String::new().into()),
        StorageError::State(String::new()),
    ] {
        let mut parts = executed(3);
        assert_eq!(
            [START, START].map(|now| saves(&mut parts, now)),
            [true, false]
        );
        parts
            .snapshots
            .handle_not_saved(START, Some(error), &mut parts.out);
        assert_eq!(
            [9999, 10_000].map(|millis| saves(&mut parts, at(millis))),
            [false, true]
        );
    }
}

#[test]
fn a_save_that_did_not_fit_is_repeated_as_soon_as_space_is_freed() {
    let mut parts = executed(3);
    measure(&mut parts, DISK.reserve());
    assert!(saves(&mut parts, START));
    measure(&mut parts, DISK.floor());
    let error = StorageError::Full(String::new().into());
    parts
        .snapshots
        .handle_not_saved(START, Some(error), &mut parts.out);

    // The first of these only returns the space of the abandoned file.
    for (freed, is_enough) in [(0, false), (DISK.floor() - 1, false), (DISK.floor(), true)] {
        measure(&mut parts, DISK.reserve() + freed);
        assert_eq!(saves(&mut parts, START), is_enough, "{freed} bytes");
    }
}

#[test]
fn a_save_that_was_dropped_without_an_error_is_repeated_immediately() {
    let mut parts = executed(3);
    assert!(saves(&mut parts, START));
    parts
        .snapshots
        .handle_not_saved(START, None, &mut parts.out);
    assert!(saves(&mut parts, START));
}

#[test]
fn a_state_that_cannot_be_written_does_not_stop_the_node() {
    struct Unwritable;
    impl crate::SnapshotView for Unwritable {
        fn write(self: Box<Self>, _: &mut dyn std::io::Write) -> std::io::Result<()> {
            Err(std::io::Error::other("a new variant"))
        }
    }

    let wanted = SnapshotRequest {
        index: 3,
        term: 1,
        meta: Bytes::new(),
    };
    let event = crate::snapshot::save_snapshot(
        &mut MemorySnapshotStore::new(),
        &wanted,
        Box::new(Unwritable),
    );

    assert_eq!(
        event,
        Ok(SnapshotStoreEvent::NotSaved(Some(StorageError::State(
            "a new variant".to_owned()
        ))))
    );
}

#[test]
fn high_wanted_indexes_do_not_hide_a_low_one() {
    let mut parts = executed(2);
    parts.snapshots.request_snapshot(100);
    assert!(!saves(&mut parts, START));

    for index in 2..50 {
        parts.snapshots.request_snapshot(index);
    }
    assert_eq!(
        parts.snapshots.requested_indexes.len(),
        REQUESTED_INDEXES_MAX
    );
    assert_eq!(parts.snapshots.requested_indexes.last(), Some(&100));
    assert!(saves(&mut parts, START));
}

#[test]
fn the_wal_is_compacted_once_and_only_after_the_store_has_the_snapshot() {
    let mut parts = executed(3);
    assert!(saves(&mut parts, START));
    assert_eq!(compaction(&mut parts, 3), None);
    parts
        .snapshots
        .handle_saved(START, INFO, 0, 0, &mut parts.out);
    assert_eq!(
        [2, 3, 3].map(|persisted| compaction(&mut parts, persisted)),
        [None, Some((3, 1)), None]
    );
}

#[test]
fn the_wal_is_not_compacted_up_to_a_damaged_snapshot() {
    let mut parts = executed(3);
    parts.snapshots.register(START, INFO);
    parts.snapshots.replace_damaged(INFO, &mut parts.out);
    assert_eq!(compaction(&mut parts, 3), None);
}

/// Seed 18442242775009222898: the node offered the removed view forever, and no majority could be
/// repaired.
#[test]
fn the_end_of_a_repair_keeps_the_view_for_another_node() {
    let mut parts = executed(0);
    parts.snapshots = Snapshots::new(START, &parts.config, Some(CHECKPOINT));
    assert!(promises(&mut parts, 3));
    assert_eq!(store_work(&mut parts, START), [SnapshotStoreWork::Export]);

    parts
        .snapshots
        .remove_leftovers(SnapshotInfo { index: 5, ..INFO }, &mut parts.out);
    assert_eq!(
        store_work(&mut parts, START),
        [SnapshotStoreWork::RemoveBefore(3)]
    );
}

/// Seed 18442243912744855613: no process listed the file, so none ever removed it.
#[test]
fn a_start_from_a_checkpoint_removes_the_snapshot_of_the_same_index() {
    let mut parts = executed(0);
    parts.snapshots = Snapshots::new(START, &parts.config, Some(CHECKPOINT));

    parts.snapshots.remove_leftovers(CHECKPOINT, &mut parts.out);
    assert_eq!(
        store_work(&mut parts, START),
        [SnapshotStoreWork::RemoveBefore(CHECKPOINT.index + 1)]
    );

    // At the end of a repair, a peer may be fetching a view of the checkpoint.
    parts.snapshots.register(START, INFO);
    parts.snapshots.pin(START, INFO.id, PinOwner::Peer, 1);
    parts.snapshots.remove_leftovers(CHECKPOINT, &mut parts.out);
    assert_eq!(
        store_work(&mut parts, START),
        [SnapshotStoreWork::RemoveBefore(CHECKPOINT.index)]
    );
}

#[test]
fn a_peer_is_promised_a_snapshot_only_of_committed_entries() {
    for (min, soon) in [(2, true), (3, false)] {
        let mut parts = executed(2);
        assert_eq!(promises(&mut parts, min), soon);
        assert_eq!(saves(&mut parts, START), soon);
    }
}

#[test]
fn below_the_reserve_a_node_drops_its_holds_and_views_and_grants_none_for_a_while() {
    let mut parts = exporting();
    parts.snapshots.handle_exported(START, INFO, &mut parts.out);
    parts
        .snapshots
        .handle_hold(START, member(3), Hold { after: Some(1) });
    measure(&mut parts, DISK.reserve());
    assert_eq!(store_work(&mut parts, START), []);
    assert_eq!(compaction(&mut parts, 3), None);

    measure(&mut parts, DISK.reserve() - 1);
    assert_eq!(
        store_work(&mut parts, START),
        [SnapshotStoreWork::Remove(INFO.id)]
    );
    assert_eq!(compaction(&mut parts, 3), Some((3, 1)));

    measure(&mut parts, DISK.size);
    for (millis, is_granted) in [(9999, false), (10_000, true)] {
        store_work(&mut parts, at(millis));
        assert_eq!(promises(&mut parts, 3), is_granted);
    }
}

#[test]
fn an_export_that_is_cancelled_below_the_reserve_does_not_restart_by_itself() {
    let mut parts = exporting();
    measure(&mut parts, DISK.reserve() - 1);
    parts.snapshots.handle_exporting(1, &mut parts.out);
    assert_eq!(
        store_work(&mut parts, START),
        [SnapshotStoreWork::CancelExport]
    );

    measure(&mut parts, DISK.size);
    assert_eq!(store_work(&mut parts, at(10_000)), []);
}

#[test]
fn a_snapshot_file_starts_only_if_it_fits_above_the_floor() {
    let mut parts = executed(4);
    parts.snapshots.resume(WalTracker::default());
    parts.snapshots.register(START, INFO);
    parts.snapshots.request_snapshot(4);
    for missing in [1, 0] {
        measure(
            &mut parts,
            DISK.floor() + transfer::estimated_disk_usage(INFO) - missing,
        );
        assert_eq!(parts.snapshots.shortfall_for_file(), missing);
        assert_eq!(saves(&mut parts, START), missing == 0);
    }
}

#[test]
fn the_size_of_an_old_snapshot_never_keeps_the_wal_from_being_freed() {
    let mut parts = executed(4);
    parts.snapshots.register(START, INFO);
    measure(&mut parts, DISK.floor() + INFO.len / 2);
    assert!(saves(&mut parts, START));
}

#[test]
fn a_checkpoint_starts_at_the_floor_and_the_node_stops_below_it() {
    let mut parts = executed(3);
    parts.snapshots.handle_table_growth(1, 0);
    measure(&mut parts, DISK.floor());
    assert!(saves(&mut parts, START));

    measure(&mut parts, DISK.floor() - 1);
    assert!(matches!(
        parts.outputs()[..],
        [Output::Stop(StopReason::Storage(StorageError::Full(_)))]
    ));
}

#[test]
fn execution_waits_for_a_running_save_at_the_limit_of_the_wal() {
    for (entries, is_permitted) in [(3, true), (4, false)] {
        let mut parts = Parts::following(|config| {
            config.durable = true;
            config.limits.snapshots.after_entries = 3;
            config.limits.snapshots.unsaved_wal_max = 4 * crate::log::entry::ENTRY_LEN as u64;
        });
        parts.extend(blanks(entries));
        parts.persist();
        parts.commit();
        assert!(saves(&mut parts, START));
        assert_eq!(
            parts
                .snapshots
                .permits_execution(&parts.execution, &mut parts.out),
            is_permitted
        );
    }
}

#[test]
fn chunks_that_are_read_at_the_limit_and_one_past_it() {
    for (count, refused) in [(2, 0), (3, 1)] {
        let mut parts = executed(3);
        parts.snapshots.register(START, INFO);
        fetch(&mut parts, 3, count);
        assert!(matches!(
            parts.outputs()[..],
            [Output::SnapshotStore(_), Output::SnapshotStore(_)]
        ));
        assert_eq!(parts.out.counters().snapshot_chunks_refused, refused);
    }
}

#[test]
fn a_chunk_that_is_still_being_read_is_promised_and_not_read_again() {
    let mut parts = executed(3);
    parts.snapshots.register(START, INFO);
    fetch(&mut parts, 3, 1);
    assert!(matches!(parts.outputs()[..], [Output::SnapshotStore(_)]));

    assert!(promises(&mut parts, 3));
    assert_eq!(parts.snapshots.reads.len(), 1);
}

#[test]
fn check_finds_a_snapshot_of_uncommitted_entries() {
    let mut parts = executed(3);
    assert!(saves(&mut parts, START));
    assert_eq!(parts.snapshots.check(parts.replica.raft()), Ok(()));
    assert_broken(
        parts.snapshots.check(executed(2).replica.raft()),
        "not committed",
    );
}

/// A durable follower that has executed `entries` entries, and takes a snapshot after three.
fn executed(entries: usize) -> Parts {
    let mut parts = Parts::following(|config| {
        config.durable = true;
        config.limits.snapshots.after_entries = 3;
        config.limits.snapshots.reads_in_flight_max = 2;
    });
    parts.extend(blanks(entries));
    parts.persist();
    parts.commit();
    parts
}

/// A node that has started to export its checkpoint of entry 3.
fn exporting() -> Parts {
    let mut parts = executed(3);
    parts.snapshots.register(START, CHECKPOINT);
    assert!(promises(&mut parts, 3));
    assert_eq!(store_work(&mut parts, START), [SnapshotStoreWork::Export]);
    parts
}

fn tick(parts: &mut Parts, now: Instant) {
    parts.snapshots.tick(now, &parts.execution, &mut parts.out);
    parts
        .snapshots
        .advance(&parts.execution, &parts.bodies, context!(parts, now));
}

/// Whether a save starts at this time.
fn saves(parts: &mut Parts, now: Instant) -> bool {
    tick(parts, now);
    matches!(parts.work()[..], [Work::Snapshot(_)])
}

fn store_work(parts: &mut Parts, now: Instant) -> Vec<SnapshotStoreWork> {
    tick(parts, now);
    let work = |output| match output {
        Output::SnapshotStore(work) => Some(work),
        _ => None,
    };
    parts.outputs().into_iter().filter_map(work).collect()
}

fn fetch(parts: &mut Parts, min: LogIndex, count: u32) {
    let fetch = SnapshotFetch {
        id: 0,
        min,
        first: 0,
        count,
    };
    parts.snapshots.handle_fetch(
        member(3),
        &fetch,
        START,
        &parts.execution,
        context!(parts, START),
    );
}

/// Whether the node promises a peer a snapshot that covers `min`.
fn promises(parts: &mut Parts, min: LogIndex) -> bool {
    fetch(parts, min, 1);
    match parts.sent()[..] {
        [
            (
                To::Member(3),
                Message::SnapshotMissing(SnapshotMissing {
                    is_in_progress: soon,
                    ..
                }),
            ),
        ] => soon,
        ref other => panic!("{other:?}"),
    }
}

fn measure(parts: &mut Parts, available: u64) {
    parts
        .snapshots
        .handle_disk_space(START, DiskSpace { available, ..DISK }, &mut parts.out);
}

fn compaction(parts: &mut Parts, limit: LogIndex) -> Option<(LogIndex, Term)> {
    parts
        .snapshots
        .advance_compaction(limit, parts.replica.raft().log())
}
