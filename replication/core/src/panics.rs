//! Turns a panic of the service into an error, and keeps mutexes usable after one.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Runs code of the service. Returns the message of a panic as an error.
pub(crate) fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    // A panic can leave data half changed. A reply is then discarded, and a service is not used
    // again after a panic in `apply`.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| message(&*panic))
}

/// Locks a mutex, even if a panic has poisoned it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("(no message)").to_owned()
}
