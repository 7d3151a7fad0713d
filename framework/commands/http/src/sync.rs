use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex` even if it's poisoned, so that a panic in one request doesn't fail all the others.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
