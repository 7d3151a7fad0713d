//! The rows that a table keeps in memory after a checkpoint.

use std::ops::Range;

use super::{Disk, Holder, LOOKUPS, Replica};

fn write(replica: &Replica, keys: Range<u8>, value: u8) {
    keys.for_each(|key| replica.table().set(&[key], &[value]));
}

fn file_lookups(action: impl FnOnce()) -> u64 {
    let before = LOOKUPS.get();
    action();
    LOOKUPS.get() - before
}

/// Returns a replica that has written each of 100 rows twice, and has then saved them.
fn with_hot_rows(disk: &Disk) -> Replica {
    let replica = Replica::start(disk, Holder::default());
    write(&replica, 0..100, 1);
    write(&replica, 0..100, 2);
    replica.checkpoint();
    replica
}

#[test]
fn rows_that_are_written_repeatedly_are_never_read_from_the_file() {
    let disk = Disk::default();
    let replica = with_hot_rows(&disk);
    for value in 3..6 {
        let lookups = file_lookups(|| {
            assert_eq!(replica.table().get(&[7]).unwrap(), [value - 1][..]);
            write(&replica, 0..100, 0);
            write(&replica, 0..100, value);
        });
        assert_eq!(lookups, 0);
        replica.checkpoint();
    }

    let restarted = Replica::start(&disk, Holder::default());
    assert_eq!(restarted.table(), replica.table());
    assert_eq!(restarted.table().size(), 200);
}

#[test]
fn rows_that_were_written_once_leave_memory() {
    let replica = with_hot_rows(&Disk::default());
    write(&replica, 0..50, 3);
    replica.checkpoint();

    assert_eq!(file_lookups(|| write(&replica, 0..100, 4)), 100);
}

#[test]
fn the_cache_is_released_before_a_checkpoint_writes() {
    let disk = Disk::default();
    let replica = with_hot_rows(&disk);
    disk.engine().is_full.store(true, std::sync::atomic::Ordering::Relaxed);
    replica.save(replica.applier.freeze());

    assert_eq!(file_lookups(|| write(&replica, 0..100, 3)), 100);
}

#[test]
fn deleting_a_cached_row_deletes_it_from_the_file() {
    let disk = Disk::default();
    let replica = with_hot_rows(&disk);
    write(&replica, 0..50, 3);
    for key in 0..100 {
        assert!(replica.table().delete(&[key]).is_some());
        assert_eq!(replica.table().get(&[key]), None);
    }
    replica.checkpoint();

    assert_eq!(Replica::start(&disk, Holder::default()).table().iter().count(), 0);
}
