//! Tracks how a query's reply depends on time
//! (docs/internals/protocol/normal-case.md#direct-reads).
//!
//! A [`QueryContext`] is `Copy`, and a query may pass it to other threads. It therefore refers to
//! a cell that belongs to the thread that started the query.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use r2p2::Instant;

use super::QueryContext;
use crate::panics::lock;

const NEVER: u64 = u64::MAX;

/// The earliest expiry in nanoseconds, on a cache line of its own.
///
/// Relaxed ordering is enough, because a query must wait for another thread to use its result.
#[repr(align(128))]
struct Expiry(AtomicU64);

/// The cells of threads that have exited. A copy of a context may outlive its thread, so cells are
/// reused instead of freed.
static UNUSED: Mutex<Vec<&'static Expiry>> = Mutex::new(Vec::new());

struct OwnCell(&'static Expiry);

impl OwnCell {
    fn new() -> Self {
        let unused = lock(&UNUSED).pop();
        Self(unused.unwrap_or_else(|| Box::leak(Box::new(Expiry(AtomicU64::new(NEVER))))))
    }
}

impl Drop for OwnCell {
    fn drop(&mut self) {
        lock(&UNUSED).push(self.0);
    }
}

thread_local! {
    static OWN: OwnCell = OwnCell::new();
}

/// Where a context reports its uses of the time. This is not part of the context's value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Observer(Option<&'static Expiry>);

impl Observer {
    pub(crate) const NONE: Self = Self(None);

    #[inline]
    pub(super) fn expire_at(self, at: Instant) {
        // Loading first saves the locked instruction for all but a few calls.
        if let Some(Expiry(earliest)) = self.0
            && at.as_nanos() < earliest.load(Relaxed)
        {
            earliest.fetch_min(at.as_nanos(), Relaxed);
        }
    }
}

impl PartialEq for Observer {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Observer {}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("_")
    }
}

/// Runs `call`, and returns its result with the log time at which that expires.
///
/// The expiry is `None` if the result doesn't depend on time, and [`Instant::ZERO`] if it depends
/// on the exact time.
#[inline]
pub fn observe<R>(
    context: &mut QueryContext,
    call: impl FnOnce(&QueryContext) -> R,
) -> (R, Option<Instant>) {
    let cell = OWN.with(|own| own.0);
    cell.0.store(NEVER, Relaxed);
    context.observer = Observer(Some(cell));

    let result = call(context);
    let expiry = cell.0.load(Relaxed);
    (
        result,
        (expiry != NEVER).then(|| Instant::from_nanos(expiry)),
    )
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a service may start threads")]
    fn a_use_of_the_time_counts_for_its_own_query_on_any_thread() {
        let at = Instant::from_nanos;
        let expiry_of = |query: &(dyn Fn(&QueryContext) + Sync)| {
            let on_thread = |context: &QueryContext| {
                thread::scope(|scope| _ = scope.spawn(|| query(context)));
            };
            observe(&mut QueryContext::at(1), on_thread).1
        };

        assert_eq!(expiry_of(&|it| _ = it.now()), Some(Instant::ZERO));
        assert_eq!(
            expiry_of(&|it| _ = [9, 7, 8].map(|nanos| it.has_passed(at(nanos)))),
            Some(at(7))
        );
        let other_query = |_: &QueryContext| _ = observe(&mut QueryContext::at(1), |it| it.now());
        assert_eq!(expiry_of(&other_query), None);
    }
}
