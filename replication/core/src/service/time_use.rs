//! Detects whether a query has asked for the time (protocol.md §5.8).
//!
//! A [`QueryContext`](super::QueryContext) is `Copy`, so the flag lives in the thread instead.

use std::cell::Cell;

thread_local! {
    static IS_USED: Cell<bool> = const { Cell::new(false) };
}

/// Records that the running call of the service depends on the log time.
#[inline]
pub(super) fn record() {
    IS_USED.set(true);
}

/// Runs a call of the service. Returns its result, and whether it has asked for the time.
#[inline]
pub fn observe<R>(call: impl FnOnce() -> R) -> (R, bool) {
    IS_USED.set(false);
    let result = call();
    (result, IS_USED.get())
}
