//! Tracks how a query's reply depends on time
//! (docs/internals/protocol/normal-case.md#direct-reads).
//!
//! This is thread-local because [`QueryContext`](super::QueryContext) is `Copy`.

use std::cell::Cell;

use r2p2::Instant;

thread_local! {
    static EXPIRY: Cell<Option<Instant>> = const { Cell::new(None) };
}

#[inline]
pub(super) fn expire_at(at: Instant) {
    EXPIRY.set(Some(EXPIRY.get().map_or(at, |earlier| earlier.min(at))));
}

/// Runs `call`, and returns its result with the log time at which that expires.
///
/// The expiry is `None` if the result doesn't depend on time, and [`Instant::ZERO`] if it depends
/// on the exact time.
#[inline]
pub fn observe<R>(call: impl FnOnce() -> R) -> (R, Option<Instant>) {
    EXPIRY.set(None);
    let result = call();
    (result, EXPIRY.get())
}
