//! Stopping a node from any thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use r2p2_udp::Waker;

/// A handle that stops a node from any thread, and outlives its restarts.
#[derive(Clone, Debug, Default)]
pub struct Stopper(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_requested: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Stopper {
    /// Sets the waker of the thread that handles the request.
    ///
    /// That thread must then check [`is_requested`](Self::is_requested) before it blocks.
    pub fn attach(&self, waker: Waker) {
        *self.0.waker.lock().unwrap_or_else(PoisonError::into_inner) = Some(waker);
    }

    /// Returns whether the node was asked to stop.
    pub fn is_requested(&self) -> bool {
        self.0.is_requested.load(Ordering::Acquire)
    }

    /// Asks the node to stop, without waiting. Idempotent.
    pub fn stop(&self) {
        self.0.is_requested.store(true, Ordering::Release);
        self.wake();
    }

    /// Wakes the attached thread.
    pub fn wake(&self) {
        if let Some(waker) = &*self.0.waker.lock().unwrap_or_else(PoisonError::into_inner) {
            waker.wake();
        }
    }
}
