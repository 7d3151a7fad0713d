//! The failure of the disk thread or the snapshot thread, as the network thread learns of it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use hovercraft_core::storage::StorageError;
use r2p2_udp::Waker;

/// Whether a thread that stores data has failed, and with which error.
#[derive(Default)]
pub(super) struct Failure {
    has_failed: AtomicBool,
    /// The error with which a storage thread has failed. `None` if there was no failure, if the
    /// thread has panicked instead, or once the error has been taken for reporting.
    error: Mutex<Option<StorageError>>,
}

impl Failure {
    /// Runs the work of a thread. If it ends with an error or a panic, records that and wakes the
    /// network thread.
    pub(super) fn watch(&self, waker: &Waker, work: impl FnOnce() -> Result<(), StorageError>) {
        let _guard = PanicGuard(self, waker);
        if let Err(error) = work() {
            *self.error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            self.has_failed.store(true, Ordering::Release);
            waker.wake();
        }
    }

    /// Returns an error if the thread has failed. `thread` names it in the message about a panic.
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

/// Records a panic of its thread, and wakes the network thread.
struct PanicGuard<'a>(&'a Failure, &'a Waker);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.has_failed.store(true, Ordering::Release);
            self.1.wake();
        }
    }
}
