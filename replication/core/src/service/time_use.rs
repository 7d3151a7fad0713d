//! Detects how the reply to a query depends on the time
//! (docs/internals/protocol/normal-case.md#direct-reads).
//!
//! A [`QueryContext`](super::QueryContext) is `Copy`, so the record lives in the thread instead.

use std::cell::Cell;

use r2p2::Instant;

thread_local! {
    static EXPIRY: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Records that the running call of the service could have another result from the log time `at`
/// on.
#[inline]
pub(super) fn expire_at(at: Instant) {
    EXPIRY.set(Some(EXPIRY.get().map_or(at, |earlier| earlier.min(at))));
}

/// Runs a call of the service. Returns its result, and the log time at which that result expires.
///
/// A result that does not depend on the time has no expiry. One that depends on the exact time
/// expires at [`Instant::ZERO`].
#[inline]
pub fn observe<R>(call: impl FnOnce() -> R) -> (R, Option<Instant>) {
    EXPIRY.set(None);
    let result = call();
    (result, EXPIRY.get())
}
