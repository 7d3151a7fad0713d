//! Handles with which other threads stop the network thread, or check that it still runs.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use r2p2_udp::Waker;

use super::role_watch::RoleWatch;

/// Handle that tells whether the network thread of a node still runs.
#[derive(Debug)]
pub struct Pulse {
    role_watch: RoleWatch,
    stopper: Stopper,
    turns: u64,
}

impl Pulse {
    /// Creates the handle for the node to which both arguments belong.
    pub fn new(role_watch: RoleWatch, stopper: Stopper) -> Self {
        Self { role_watch, stopper, turns: 0 }
    }

    /// Whether the node is ready, as `RunningNode::caught_up` defines it.
    pub fn is_ready(&self) -> bool {
        self.role_watch.caught_up()
    }

    /// Whether the network thread has finished a loop iteration since the last call. Also wakes
    /// that thread, so that even an idle node finishes an iteration before the next call.
    pub fn has_beaten(&mut self) -> bool {
        let before = std::mem::replace(&mut self.turns, self.role_watch.turns());
        self.stopper.waker.wake();
        self.turns != before
    }
}

/// Handle that stops a node from any thread. Repeated calls have no further effect.
#[derive(Clone)]
pub struct Stopper {
    stop: Arc<AtomicBool>,
    waker: Waker,
}

impl Stopper {
    /// Creates the handle for the network thread that `waker` wakes.
    #[doc(hidden)]
    pub fn new(waker: Waker) -> Self {
        Self { stop: Arc::default(), waker }
    }

    /// Whether the node was asked to stop.
    #[doc(hidden)]
    pub fn is_requested(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Asks the node to stop, and returns at once.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.waker.wake();
    }
}

impl fmt::Debug for Stopper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stopper").field(&self.stop).finish()
    }
}
