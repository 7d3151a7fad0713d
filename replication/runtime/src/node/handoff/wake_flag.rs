//! A flag that prevents lost wakeups.

use super::sync::{AtomicU8, Ordering};

/// Lets a thread sleep in the kernel, while wakers make a system call only if it's really asleep.
///
/// The sleeping thread runs this loop, where `process_queues` drains every queue that the wakers
/// fill:
///
/// ```
/// # use hovercraft_runtime::node::handoff::WakeFlag;
/// # fn process_queues() {} fn wait_for_sockets_or_event() {}
/// # let flag = WakeFlag::new();
/// # for _ in 0..2 {
/// process_queues();
/// if flag.prepare_sleep(false) {
///     wait_for_sockets_or_event(); // ppoll on the sockets and an eventfd, with a deadline
///     flag.awake();
/// }
/// # }
/// ```
///
/// A waker queues its item, calls [`wake`](Self::wake), and writes to the eventfd if that returns
/// `true`. This relies on the eventfd remembering a write that precedes the wait.
///
/// No wakeup is lost, because all calls are read-modify-writes on one byte and so are totally
/// ordered. If `wake` comes first, `prepare_sleep` returns `false` and the thread finds the item on
/// its next pass. If `prepare_sleep` comes first, `wake` returns `true`. If the thread has woken
/// for another reason by then, its next sleep ends early, which is harmless.
#[derive(Debug)]
pub struct WakeFlag(AtomicU8);

/// The thread is asleep or about to be.
const ASLEEP: u8 = 1;
/// The sleeper wants `signal_progress` to wake it.
const AWAITS_PROGRESS: u8 = 2;
/// `wake` was called since the thread last processed its queues.
const WOKEN: u8 = 4;
/// `signal_progress` was called since the thread last processed its queues.
const PROGRESS: u8 = 8;

impl WakeFlag {
    /// Creates a flag in the awake state.
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "a flag belongs to a particular thread, so no code should create one by default"
    )]
    pub fn new() -> Self {
        Self(AtomicU8::new(0))
    }

    /// Returns whether the thread may sleep now, or must process its queues again first.
    ///
    /// With `awaits_progress`, `signal_progress` also counts as a wakeup. Only the sleeping thread
    /// may call this.
    #[must_use = "sleeping after `false` misses a wake-up"]
    pub fn prepare_sleep(&self, awaits_progress: bool) -> bool {
        let (sleep_bits, wake_bits) = if awaits_progress {
            (ASLEEP | AWAITS_PROGRESS, WOKEN | PROGRESS)
        } else {
            (ASLEEP, WOKEN)
        };

        // Relaxed suffices, because `awake` makes the items visible.
        let previous = self.0.fetch_or(sleep_bits, Ordering::Relaxed);
        debug_assert_eq!(
            previous & ASLEEP,
            0,
            "`awake` must be called after each sleep"
        );

        if previous & wake_bits != 0 {
            self.awake();
        }
        previous & wake_bits == 0
    }

    /// Records that the thread is awake and about to process its queues. Only the sleeping thread
    /// may call this.
    pub fn awake(&self) {
        // Acquire makes visible whatever was queued before the wakeups that this clears.
        self.0.swap(0, Ordering::Acquire);
    }

    /// Requests a wakeup, and returns whether the caller must write to the eventfd. At most one
    /// caller per sleep gets `true`.
    #[must_use = "if this returns `true`, the thread sleeps on without a write to the eventfd"]
    pub fn wake(&self) -> bool {
        // Release publishes the item queued before this call.
        self.0.fetch_or(WOKEN, Ordering::Release) & (ASLEEP | WOKEN) == ASLEEP
    }

    /// Like [`wake`](Self::wake), but only wakes a thread that is awaiting progress.
    #[must_use = "if this returns `true`, the thread sleeps on without a write to the eventfd"]
    pub fn signal_progress(&self) -> bool {
        self.0.fetch_or(PROGRESS, Ordering::Release) == ASLEEP | AWAITS_PROGRESS
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_wake_up_before_the_sleep_prevents_one_sleep() {
        let flag = WakeFlag::new();
        assert!(!flag.wake(), "the thread is awake");
        assert!(
            !flag.prepare_sleep(false),
            "the thread must process its queues again"
        );
        assert!(flag.prepare_sleep(false), "there was no further wake-up");
    }

    #[test]
    fn only_one_caller_wakes_the_thread() {
        let flag = WakeFlag::new();
        assert!(flag.prepare_sleep(false));
        assert!(flag.wake());
        assert!(!flag.wake(), "another caller already wakes the thread");
        flag.awake();
        assert!(
            flag.prepare_sleep(false),
            "`awake` has cleared the earlier wake-ups"
        );
        assert!(flag.wake());
    }

    #[test]
    fn progress_wakes_only_a_thread_that_awaits_it() {
        let flag = WakeFlag::new();
        assert!(!flag.signal_progress() && flag.prepare_sleep(false) && !flag.signal_progress());
        assert!(flag.wake(), "progress hides no wake-up");
        flag.awake();
        assert!(
            !flag.signal_progress() && !flag.prepare_sleep(true),
            "the awaited progress has come already"
        );
        assert!(flag.prepare_sleep(true) && flag.signal_progress() && !flag.signal_progress());
    }

    #[test]
    fn a_thread_that_woke_by_itself_needs_no_wake_up() {
        let flag = WakeFlag::new();
        assert!(flag.prepare_sleep(false));
        flag.awake();
        assert!(!flag.wake());
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use std::sync::Arc;

    use loom::sync::Notify;
    use loom::sync::atomic::AtomicU64;
    use loom::thread;

    use super::*;

    struct Shared {
        flag: WakeFlag,
        /// Like an eventfd, this remembers a notification. Like a timed wait, it may return without
        /// one.
        event: Notify,
        // One per waker. They're relaxed, so only the flag's ordering makes the items visible.
        queues: [AtomicU64; 2],
    }

    /// A lost wakeup shows up as a deadlock.
    fn all_items_arrive(items_per_waker: [u64; 2]) {
        let shared = Arc::new(Shared {
            flag: WakeFlag::new(),
            event: Notify::new(),
            queues: [AtomicU64::new(0), AtomicU64::new(0)],
        });
        let mut wakers = Vec::new();
        for (waker, items) in items_per_waker.into_iter().enumerate() {
            if items == 0 {
                continue;
            }
            let shared = Arc::clone(&shared);
            wakers.push(thread::spawn(move || {
                for _ in 0..items {
                    // Each queue has a single writer, so a separate load and store is fine.
                    let before = shared.queues[waker].load(Ordering::Relaxed);
                    shared.queues[waker].store(before + 1, Ordering::Relaxed);
                    let must_write = if waker == 0 {
                        shared.flag.signal_progress()
                    } else {
                        shared.flag.wake()
                    };
                    if must_write {
                        shared.event.notify();
                    }
                }
            }));
        }
        let expected: u64 = items_per_waker.iter().sum();
        loop {
            let seen: u64 = shared
                .queues
                .iter()
                .map(|queue| queue.load(Ordering::Relaxed))
                .sum();
            if seen == expected {
                break;
            }
            if shared.flag.prepare_sleep(true) {
                shared.event.wait();
                shared.flag.awake();
            }
        }
        for waker in wakers {
            waker.join().unwrap();
        }
    }

    #[test]
    fn wake_ups_of_one_thread_are_not_missed() {
        loom::model(|| all_items_arrive([2, 0]));
    }

    #[test]
    fn wake_ups_of_two_threads_are_not_missed() {
        loom::model(|| all_items_arrive([1, 1]));
    }
}
