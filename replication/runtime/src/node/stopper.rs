//! The request to stop a node, which any thread can make.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use r2p2_udp::Waker;

/// Handle that stops a node from any thread. It outlives restarts of the node.
#[derive(Clone, Debug, Default)]
pub struct Stopper(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_requested: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Stopper {
    /// Sets the waker of the thread that acts on a request. That thread must check
    /// [`is_requested`](Self::is_requested) afterwards, before it blocks.
    pub fn attach(&self, waker: Waker) {
        *self.0.waker.lock().unwrap_or_else(PoisonError::into_inner) = Some(waker);
    }

    /// Whether the node was asked to stop.
    pub fn is_requested(&self) -> bool {
        self.0.is_requested.load(Ordering::Acquire)
    }

    /// Asks the node to stop, and returns immediately. Repeated calls have no further effect.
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
