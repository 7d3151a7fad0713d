//! The undo log for transactions. It can be thread-local because a write never changes threads.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::ByteTable;
use crate::small_bytes::SmallBytes;

thread_local! {
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    static LOG: RefCell<Vec<Change>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
struct Change {
    table: ByteTable,
    key: SmallBytes,
    old: Option<SmallBytes>,
}

impl Change {
    fn undo(mut self) {
        guard!("rollback-of-changed-row", self.old.is_some());
        guard!("rollback-of-inserted-row", self.old.is_none());
        self.table.revert(&self.key, self.old.as_deref());
    }
}

const RETAINED_CAPACITY_MAX: usize = 1024;

/// Records this thread's table changes until dropped. A nested log hands its changes to the
/// enclosing one.
pub(crate) struct UndoLog {
    start: usize,
    is_nested: bool,
}

impl UndoLog {
    #[inline]
    pub(crate) fn begin() -> Self {
        Self {
            start: Self::len(),
            is_nested: IS_RECORDING.replace(true),
        }
    }

    /// The number of changes in this thread's logs.
    #[inline]
    pub(crate) fn len() -> usize {
        LOG.with_borrow(Vec::len)
    }

    #[inline]
    pub(crate) fn undo(self) {
        IS_RECORDING.set(false);
        while let Some(change) = self.pop_change() {
            change.undo();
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
    #[inline(always)]
    fn drop(&mut self) {
        IS_RECORDING.set(self.is_nested);
        if !self.is_nested {
            LOG.with_borrow_mut(|log| {
                if !log.is_empty() || log.capacity() > RETAINED_CAPACITY_MAX {
                    discard(log);
                }
            });
        }
    }
}

#[inline(never)]
fn discard(changes: &mut Vec<Change>) {
    changes.clear();
    changes.shrink_to(RETAINED_CAPACITY_MAX);
}

/// The changes of several calls, which may have run on different threads.
#[derive(Debug, Default)]
pub(crate) struct RowChanges {
    changes: Vec<Change>,
    bytes: usize,
    alarm: Alarm,
}

/// Lets a table say that its recorded changes no longer tell the whole story.
#[derive(Clone, Debug, Default)]
pub(super) struct Alarm(Arc<AtomicBool>);

impl Alarm {
    pub(super) fn raise(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl RowChanges {
    /// Takes over the changes of `log`, which must be the outermost one.
    #[inline(always)]
    pub(crate) fn keep(&mut self, log: UndoLog) {
        debug_assert_eq!(log.start, 0);
        LOG.with_borrow_mut(|changes| {
            if !changes.is_empty() {
                self.append(changes);
            }
        });
    }

    #[inline(never)]
    fn append(&mut self, changes: &mut Vec<Change>) {
        for change in &*changes {
            change.table.watch(&self.alarm);
            let old_len = change.old.as_ref().map_or(0, |old| old.len());
            self.bytes += size_of::<Change>() + change.key.len() + old_len;
        }
        self.changes.append(changes);
    }

    /// Makes [`is_outdated`](Self::is_outdated) cover these tables too.
    pub(crate) fn watch(&self, tables: &[ByteTable]) {
        for table in tables {
            table.watch(&self.alarm);
        }
    }

    /// Whether a table was dropped, or changed on a thread that doesn't record.
    ///
    /// A dropped table must not be kept: it would count against the quota, and the next checkpoint
    /// deletes its file.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.alarm.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn undo(&mut self) {
        self.changes.drain(..).rev().for_each(Change::undo);
        self.bytes = 0;
    }

    pub(crate) fn clear(&mut self) {
        discard(&mut self.changes);
        self.bytes = 0;
        self.alarm.0.store(false, Ordering::Relaxed);
    }
}

#[inline]
pub(super) fn is_recording() -> bool {
    IS_RECORDING.get()
}

#[inline(always)]
pub(super) fn record(table: &ByteTable, key: &[u8], old: Option<SmallBytes>) {
    let change = Change {
        table: table.clone_handle(),
        key: SmallBytes::new(key),
        old,
    };
    LOG.with_borrow_mut(|log| log.push(change));
}
