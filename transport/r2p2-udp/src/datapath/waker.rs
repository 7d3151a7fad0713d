//! Waking the network thread from another thread.

use std::fmt;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

#[cfg(all(loom, test))]
use loom::sync::atomic::{AtomicU8, Ordering};
#[cfg(not(all(loom, test)))]
use std::sync::atomic::{AtomicU8, Ordering};

/// Handle for ending the [`wait`](super::Datapath::wait) of a datapath from any thread.
///
/// First put the work for the waiting thread into a queue, then call [`wake`](Self::wake). No
/// wake-up is lost: if the thread is not waiting, its next wait returns immediately. Several
/// wake-ups may end a single wait.
#[derive(Clone)]
pub struct Waker(Arc<dyn Signal>);

impl Waker {
    /// Creates a waker that calls `wake`. The function must not block for long, and may be called
    /// after its datapath is gone. Busy threads call it often, so it should make a system call only
    /// if the other thread is blocked.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(wake))
    }

    pub(crate) fn of(signal: Arc<dyn Signal>) -> Self {
        Self(signal)
    }

    /// Ends the current or the next wait of the thread.
    pub fn wake(&self) {
        self.0.wake();
    }

    /// Returns the only file descriptor that a wake-up uses, or `None` if a wake-up may use any
    /// descriptor. A thread that closes its copies of all other descriptors must keep this one
    /// open.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.0.descriptor()
    }
}

impl fmt::Debug for Waker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waker")
    }
}

/// The part of a [`Waker`] that depends on the datapath.
pub(crate) trait Signal: Send + Sync {
    fn wake(&self);

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

impl<F: Fn() + Send + Sync> Signal for F {
    fn wake(&self) {
        self();
    }
}

/// State shared by a waiting thread and the threads that wake it.
///
/// - `AWAKE`: no wake-up is pending.
/// - `ASLEEP`: the waiter is blocked, so the next notifier must signal its kernel event (an
///   eventfd, for example).
/// - `NOTIFIED`: the waiter must check its queues.
#[derive(Debug)]
pub(crate) struct WakeState(AtomicU8);

const AWAKE: u8 = 0;
const ASLEEP: u8 = 1;
const NOTIFIED: u8 = 2;

// All operations modify the same atomic variable, so they have a total order. The notifier's
// release and the waiter's acquire make everything visible that was queued before the notification.
impl WakeState {
    pub(crate) fn new() -> Self {
        Self(AtomicU8::new(AWAKE))
    }

    /// Records a wake-up. Returns whether the waiter is asleep, in which case the caller must
    /// signal the kernel event on which it blocks.
    pub(crate) fn notify(&self) -> bool {
        self.0.swap(NOTIFIED, Ordering::AcqRel) == ASLEEP
    }

    /// Records that the waiting thread is awake, and consumes any pending wake-up. Returns whether
    /// a wake-up was pending.
    pub(crate) fn take(&self) -> bool {
        // The relaxed load avoids taking the cache line exclusively in every iteration of a
        // spinning waiter.
        self.0.load(Ordering::Relaxed) != AWAKE && self.0.swap(AWAKE, Ordering::AcqRel) == NOTIFIED
    }

    /// Announces that the thread is about to block, and returns `true` if it may. If a wake-up is
    /// pending, consumes it and returns `false`.
    pub(crate) fn fall_asleep(&self) -> bool {
        if self
            .0
            .compare_exchange(AWAKE, ASLEEP, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            return true;
        }
        // This must be a swap and not a store, so that data queued between the two operations
        // becomes visible.
        self.0.swap(AWAKE, Ordering::AcqRel);
        false
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_a_sleeping_thread_needs_a_write() {
        let state = WakeState::new();
        assert!(!state.take());
        assert!(!state.notify());
        assert!(!state.notify());
        assert!(state.take());
        assert!(!state.take());

        assert!(state.fall_asleep());
        assert!(state.notify());
        assert!(!state.notify());
        assert!(state.take());

        assert!(state.fall_asleep());
        assert!(!state.take(), "the thread woke up without a notification");
        assert!(!state.notify());
        assert!(!state.fall_asleep(), "a wake-up is pending");
        assert!(state.fall_asleep(), "the pending wake-up was consumed");
    }
}

/// Run with `RUSTFLAGS="--cfg loom" cargo test -p r2p2-udp --lib loom`.
#[cfg(all(test, loom))]
mod loom_tests {
    use std::sync::Arc;

    use loom::sync::atomic::{AtomicUsize, Ordering};
    use loom::sync::{Condvar, Mutex};
    use loom::thread;

    use super::WakeState;

    /// Two threads queue an item with a relaxed write, which only the wake-up makes visible, and
    /// wake the waiter. In every interleaving the waiter must find both items. If it missed a
    /// wake-up, loom would report a deadlock.
    #[test]
    fn loom_no_wake_up_is_lost() {
        loom::model(|| {
            let state = Arc::new(WakeState::new());
            // Model of the kernel's event: a notifier sets it, and the sleeper waits for it and
            // resets it.
            let event = Arc::new((Mutex::new(false), Condvar::new()));
            let queues: Arc<[AtomicUsize; 2]> =
                Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
            let notifiers: Vec<_> = (0..2)
                .map(|i| {
                    let state = Arc::clone(&state);
                    let event = Arc::clone(&event);
                    let queues = Arc::clone(&queues);
                    thread::spawn(move || {
                        queues[i].store(1, Ordering::Relaxed);
                        if state.notify() {
                            *event.0.lock().expect("no thread panics") = true;
                            event.1.notify_one();
                        }
                    })
                })
                .collect();

            let complete = || {
                queues
                    .iter()
                    .all(|queue| queue.load(Ordering::Relaxed) == 1)
            };
            while !complete() {
                if state.take() || !state.fall_asleep() {
                    continue;
                }
                let mut written = event.0.lock().expect("no thread panics");
                while !*written {
                    written = event.1.wait(written).expect("no thread panics");
                }
                *written = false;
                drop(written);
                state.take();
            }
            for notifier in notifiers {
                notifier.join().expect("no thread panics");
            }
        });
    }
}
