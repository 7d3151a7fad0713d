//! A minimal executor for the blocking versions of async methods.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use r2p2::Instant;
use r2p2_udp::Clock;

/// Blocks until `future` completes. The future must not need an async runtime.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        match poll_on_thread(future.as_mut()) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

/// Like [`block_on`], but drops the future and returns `None` at `deadline`.
pub(super) fn block_on_until<F: Future>(
    future: F,
    clock: Clock,
    deadline: Instant,
) -> Option<F::Output> {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = poll_on_thread(future.as_mut()) {
            return Some(output);
        }
        let now = clock.now();
        if now >= deadline {
            return None;
        }
        thread::park_timeout(deadline.since(now));
    }
}

pub(super) fn poll_on_thread<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    future.poll(&mut Context::from_waker(&waker))
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
