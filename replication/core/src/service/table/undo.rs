//! The undo log for transactions. It can be thread-local because a write never changes threads.

use std::cell::{Cell, RefCell};

use super::ByteTable;
use crate::small_bytes::SmallBytes;

thread_local! {
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    static LOG: RefCell<Vec<Change>> = const { RefCell::new(Vec::new()) };
}

struct Change {
    table: ByteTable,
    key: SmallBytes,
    old: Option<SmallBytes>,
}

const RETAINED_CAPACITY_MAX: usize = 1024;

/// Records this thread's table changes until dropped. A nested log hands its changes to the
/// enclosing one.
pub(crate) struct UndoLog {
    start: usize,
    is_nested: bool,
}

impl UndoLog {
    pub(crate) fn begin() -> Self {
        Self {
            start: LOG.with_borrow(Vec::len),
            is_nested: IS_RECORDING.replace(true),
        }
    }

    pub(crate) fn undo(self) {
        IS_RECORDING.set(false);

        while let Some(mut change) = self.pop_change() {
            guard!("rollback-of-changed-row", change.old.is_some());
            guard!("rollback-of-inserted-row", change.old.is_none());
            match change.old {
                Some(old) => change.table.set(&change.key, &old),
                None => _ = change.table.delete(&change.key),
            }
        }
    }

    fn pop_change(&self) -> Option<Change> {
        LOG.with_borrow_mut(|log| {
            if log.len() > self.start {
                log.pop()
            } else {
                None
            }
        })
    }
}

impl Drop for UndoLog {
    fn drop(&mut self) {
        IS_RECORDING.set(self.is_nested);
        if !self.is_nested {
            LOG.with_borrow_mut(|log| {
                log.clear();
                log.shrink_to(RETAINED_CAPACITY_MAX);
            });
        }
    }
}

#[inline]
pub(super) fn is_recording() -> bool {
    IS_RECORDING.get()
}

pub(super) fn record(table: &ByteTable, key: &[u8], old: Option<SmallBytes>) {
    let change = Change {
        table: table.clone_handle(),
        key: SmallBytes::new(key),
        old,
    };
    LOG.with_borrow_mut(|log| log.push(change));
}
