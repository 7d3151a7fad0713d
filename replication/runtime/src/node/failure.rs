//! Reports a failure of the disk or snapshot thread to the network thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use hovercraft_core::storage::StorageError;
use r2p2_udp::Waker;

#[derive(Default)]
pub(super) struct ThreadFailure {
    has_failed: AtomicBool,
    /// `None` before a failure, after a panic, or once taken.
    error: Mutex<Option<StorageError>>,
}

impl ThreadFailure {
    /// Runs `work`. On an error or panic, records it and wakes the network thread.
    pub(super) fn run_and_record(
        &self,
        waker: &Waker,
        work: impl FnOnce() -> Result<(), StorageError>,
    ) {
        let _guard = PanicGuard {
            failure: self,
            waker,
        };
        if let Err(error) = work() {
            *self.error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            self.has_failed.store(true, Ordering::Release);
            waker.wake();
        }
    }

    /// Returns the recorded error, or one that names `thread` if it panicked.
    #[inline]
    pub(super) fn check(&self, thread: &str) -> Result<(), StorageError> {
        if !self.has_failed.load(Ordering::Acquire) {
            return Ok(());
        }

        let panicked = || {
            StorageError::Io(
                format!("the {thread} thread panicked; its message is on standard error").into(),
            )
        };
        Err(self
            .error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
            .unwrap_or_else(panicked))
    }
}

struct PanicGuard<'a> {
    failure: &'a ThreadFailure,
    waker: &'a Waker,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.failure.has_failed.store(true, Ordering::Release);
            self.waker.wake();
        }
    }
}
