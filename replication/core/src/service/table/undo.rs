//! The undo log for [transactions](crate::Context::transaction). It can be thread-local because a
//! write never changes threads.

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

/// Capacity retained between transactions.
const KEPT_MAX: usize = 1024;

/// Records this thread's table changes until dropped. A nested log hands its changes to the
/// enclosing one.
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

    /// Reverts all changes since [`Self::begin`].
    pub(crate) fn undo(self) {
        IS_RECORDING.set(false);
        let pop = |log: &mut Vec<Change>| {
            if log.len() > self.start {
                log.pop()
            } else {
                None
            }
        };
        while let Some(Change {
            mut table,
            key,
            old,
        }) = LOG.with_borrow_mut(pop)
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
    let change = Change {
        table: table.alias(),
        key: SmallBytes::new(key),
        old,
    };
    LOG.with_borrow_mut(|log| log.push(change));
}
