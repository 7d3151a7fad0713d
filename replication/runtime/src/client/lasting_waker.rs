//! A waker that keeps working when a forked client replaces its datapath.

use std::sync::{Arc, OnceLock};

use r2p2_udp::Waker;

/// The wakers of a connection's datapaths, oldest first.
///
/// It's a list rather than a `Mutex<Waker>`, because a lock that another thread holds during a fork
/// is never released in the child.
#[derive(Debug)]
pub(super) struct LastingWaker {
    waker: Waker,
    successor: OnceLock<Box<Self>>,
}

impl LastingWaker {
    pub(super) const fn new(waker: Waker) -> Self {
        Self {
            waker,
            successor: OnceLock::new(),
        }
    }

    pub(super) fn handle(self: &Arc<Self>) -> Waker {
        let first = Arc::clone(self);
        Waker::new(move || first.last().waker.wake())
    }

    /// Redirects all handles to `waker`.
    pub(super) fn replace(self: &Arc<Self>, waker: Waker) {
        let last = self
            .last()
            .successor
            .get_or_init(|| Self::new(waker).into());
        // A handle may already have woken the old datapath.
        if Arc::strong_count(self) > 1 {
            last.waker.wake();
        }
    }

    fn last(&self) -> &Self {
        self.successor.get().map_or(self, |next| next.last())
    }
}
