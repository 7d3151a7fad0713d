//! The undo log of a [transaction](crate::Context::transaction): the old pairs of all tables that
//! its thread changes. One thread executes a write from its start to its end.

use std::cell::{Cell, RefCell};

use super::ByteTable;
use crate::small_bytes::SmallBytes;

thread_local! {
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    static LOG: RefCell<Vec<(ByteTable, SmallBytes, Option<SmallBytes>)>> = const { RefCell::new(Vec::new()) };
}

/// Maximum capacity, in changes, that the undo log keeps allocated between transactions.
const KEPT_MAX: usize = 1024;

/// Guard that records this thread's table changes until it is dropped, so that they can be undone.
/// When a nested guard is dropped, its changes belong to the enclosing one.
pub(crate) struct UndoLog {
    start: usize,
    is_inner: bool,
}

impl UndoLog {
    pub(crate) fn begin() -> Self {
        Self {
            start: LOG.with_borrow(Vec::len),
            is_inner: IS_RECORDING.replace(true),
        }
    }

    /// Restores all pairs that have changed since [`Self::begin`].
    pub(crate) fn undo(self) {
        IS_RECORDING.set(false);
        while let Some((mut table, key, old)) =
            LOG.with_borrow_mut(|log| (log.len() > self.start).then(|| log.pop())?)
        {
            guard!("rollback-of-changed-row", old.is_some());
            guard!("rollback-of-inserted-row", old.is_none());
            match old {
                Some(old) => table.set(&key, &old),
                None => _ = table.delete(&key),
            }
        }
    }
}

impl Drop for UndoLog {
    fn drop(&mut self) {
        IS_RECORDING.set(self.is_inner);
        if !self.is_inner {
            LOG.with_borrow_mut(|log| {
                log.clear();
                log.shrink_to(KEPT_MAX);
            });
        }
    }
}

#[inline]
pub(super) fn is_recording() -> bool {
    IS_RECORDING.get()
}

pub(super) fn record(table: &ByteTable, key: &[u8], old: Option<SmallBytes>) {
    LOG.with_borrow_mut(|log| log.push((table.alias(), SmallBytes::new(key), old)));
}
