use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

use crate::mixing::{mix, mix_bytes};

thread_local! {
    static LOCATION: Cell<u64> = const { Cell::new(0) };
}

/// Remembers where this thread has panicked. A panic hook that doesn't call the previous one should
/// call this, or else a failed call waits for every member.
pub fn note_panic_location(info: &PanicHookInfo<'_>) {
    LOCATION.set(info.location().map_or(0, |at| {
        let file = mix_bytes(at.file().as_bytes());
        mix(&[file, at.line().into(), at.column().into()]) | 1
    }));
}

/// Only a hook learns where a panic comes from, so this adds one to the process.
pub(crate) fn watch_locations() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = take_hook();
        set_hook(Box::new(move |info| {
            note_panic_location(info);
            previous(info);
        }));
    });
}

/// Returns a hash of where this thread has last panicked, or 0 if that is unknown.
pub(crate) fn take_location() -> u64 {
    LOCATION.take()
}

/// Runs service code, returning the message of any panic.
#[inline(always)]
pub(crate) fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    // Unwind safety: a partial reply is discarded, and a service that panics in `apply` is rolled
    // back or replaced.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(&*panic))
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "(no message)".to_owned()
    }
}
