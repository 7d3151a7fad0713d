//! Tracks the total size of a replica's tables, which the leader compares with the quota.
//!
//! Searching the service's state for tables after every write would be too slow. Instead, each
//! table attaches itself to the meter of the thread that first changes it, and then reports its
//! size there.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static CURRENT: RefCell<Option<Meter>> = const { RefCell::new(None) };
}

/// The total usage of all attached tables. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(Arc<AtomicU64>);

impl Meter {
    #[inline]
    pub(crate) fn enter(&self) -> MeterGuard {
        MeterGuard {
            outer: CURRENT.replace(Some(self.clone())),
        }
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn update(&self, before: u64, after: u64) {
        // Skip no-op updates, because worker threads contend for the counter.
        if before != after {
            self.0
                .fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

pub(crate) struct MeterGuard {
    outer: Option<Meter>,
}

impl Drop for MeterGuard {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(self.outer.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::table::{ByteTable, UndoLog};

    #[test]
    fn the_meter_follows_writes_rollbacks_clones_and_drops() {
        let meter = Meter::default();
        let mut table = ByteTable::new();
        table.set(b"a", b"initial");

        let guard = meter.enter();
        table.set(b"b", b"written");
        assert_eq!(meter.bytes(), 80, "two rows of 8 bytes, and their overhead");

        let transaction = UndoLog::begin();
        table.delete(b"a");
        assert_eq!(meter.bytes(), 40);
        transaction.undo();
        let copy = table.clone();
        assert_eq!(meter.bytes(), 160);
        drop(guard);

        let _view = table.read_view();
        drop(copy);
        assert_eq!(
            meter.bytes(),
            80,
            "a view for a reader is no part of the state"
        );
        drop(table);
        assert_eq!(meter.bytes(), 0);
    }
}
