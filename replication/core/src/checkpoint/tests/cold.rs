//! Checks what a node does about rows that it has to read from the disk.

use super::*;
use crate::service::table::scope;

#[test]
fn only_the_first_change_of_an_old_row_brings_the_next_checkpoint_closer() {
    let replica = Replica::start(&Disk::default(), Holder::default());
    let mut table = replica.table();
    for key in [b"a", b"b", b"c"] {
        table.set(key, b"1");
    }
    replica.checkpoint();

    let mut growth_of = |key: &[u8], is_old| {
        ARE_ROWS_OLD.set(is_old);
        let before = scope::growth();
        table.get(b"c");
        table.set(key, b"2");
        scope::growth() - before
    };
    let recent_row = growth_of(b"a", false);
    assert_eq!(growth_of(b"new", true), recent_row + 2);
    assert_eq!(growth_of(b"b", true), recent_row + 2048);
    assert_eq!(growth_of(b"b", true), 0);
}
