use std::fmt;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

#[cfg(all(loom, test))]
use loom::sync::atomic::{AtomicU8, Ordering};
#[cfg(not(all(loom, test)))]
use std::sync::atomic::{AtomicU8, Ordering};

/// Interrupts a datapath's [`wait`](super::Datapath::wait) from any thread.
///
/// Queue the work first, then call [`wake`](Self::wake). Wake-ups may be coalesced but are never
/// lost: if the thread isn't waiting, its next wait returns immediately.
#[derive(Clone)]
pub struct Waker(Arc<dyn Signal>);

impl Waker {
    /// Creates a waker that calls `wake`, possibly after the datapath is gone.
    ///
    /// It's called often, so it must not block for long, and should only make a system call if the
    /// other thread is asleep.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(wake))
    }

    pub(crate) fn of(signal: Arc<dyn Signal>) -> Self {
        Self(signal)
    }

    /// Ends the current or next wait.
    pub fn wake(&self) {
        self.0.wake();
    }

    /// Returns the descriptor that must stay open for wake-ups to work, or `None` if they may use
    /// any.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.0.descriptor()
    }
}

impl fmt::Debug for Waker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waker")
    }
}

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

/// Lets notifiers skip the system call unless the waiter is blocked.
#[derive(Debug)]
pub(crate) struct WakeState(AtomicU8);

const AWAKE: u8 = 0;
const ASLEEP: u8 = 1;
const NOTIFIED: u8 = 2;

// All operations are on one atomic, so they're totally ordered. Release/acquire publishes
// everything queued before a notification.
impl WakeState {
    pub(crate) fn new() -> Self {
        Self(AtomicU8::new(AWAKE))
    }

    /// Records a wake-up.
    ///
    /// Returns `true` if the waiter is asleep, so the caller must signal its kernel event.
    pub(crate) fn notify(&self) -> bool {
        self.0.swap(NOTIFIED, Ordering::AcqRel) == ASLEEP
    }

    /// Also marks the waiter as awake.
    pub(crate) fn take(&self) -> bool {
        // The relaxed load keeps a spinning waiter from taking the cache line exclusively.
        self.0.load(Ordering::Relaxed) != AWAKE && self.0.swap(AWAKE, Ordering::AcqRel) == NOTIFIED
    }

    /// Marks the waiter as asleep, or returns `false` after consuming a pending wake-up.
    pub(crate) fn fall_asleep(&self) -> bool {
        if self
            .0
            .compare_exchange(AWAKE, ASLEEP, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            return true;
        }

        // A swap rather than a store, to acquire anything queued since the failed exchange.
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

    /// Two threads each publish an item with a relaxed write and then notify. The waiter must see
    /// both; loom would report a lost wake-up as a deadlock.
    #[test]
    fn loom_no_wake_up_is_lost() {
        loom::model(|| {
            let state = Arc::new(WakeState::new());
            // Stands in for the kernel event.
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
