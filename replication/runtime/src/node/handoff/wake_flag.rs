//! A flag that prevents missed wake-ups.

use super::sync::{AtomicU8, Ordering};

/// Lets one thread sleep in the kernel, while other threads make a system call to wake it only when
/// it really sleeps.
///
/// This is the loop of the sleeping thread. In `process_queues`, it takes everything from all
/// queues that the waking threads fill.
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
/// A waking thread first adds its item to a queue and then calls [`wake`](Self::wake). If that
/// returns `true`, the thread writes to the eventfd. An eventfd remembers a write that comes before
/// the wait, which is necessary here.
///
/// No wake-up is lost, because all calls are read-modify-write operations on one byte and therefore
/// have a total order. If `wake` comes first, `prepare_sleep` returns `false`, and the thread
/// processes its queues again and finds the item. If `prepare_sleep` comes first, `wake` returns
/// `true`. If the sleeping thread has meanwhile woken for another reason, its next sleep ends
/// early, which is harmless.
#[derive(Debug)]
pub struct WakeFlag(AtomicU8);

/// Flag bit: the thread sleeps or is about to.
const ASLEEP: u8 = 1;
/// Flag bit: the sleeping thread wants to be woken when another thread calls `note_progress`.
const AWAITS_PROGRESS: u8 = 2;
/// `wake` was called since the thread last processed its queues.
const WOKEN: u8 = 4;
/// Flag bit: `note_progress` was called since the thread last processed its queues.
const PROGRESS: u8 = 8;

impl WakeFlag {
    /// Creates the flag of a thread that is awake.
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "a flag belongs to a particular thread, so no code should create one by default"
    )]
    pub fn new() -> Self {
        Self(AtomicU8::new(0))
    }

    /// Returns whether the thread may sleep now. After `false`, it must process its queues again,
    /// because a wake-up was requested since it last did. With `awaits_progress`, a call of
    /// `note_progress` also counts as a wake-up. Only the sleeping thread may call this.
    #[must_use = "sleeping after `false` misses a wake-up"]
    pub fn prepare_sleep(&self, awaits_progress: bool) -> bool {
        let (sleep, ends) = if awaits_progress {
            (ASLEEP | AWAITS_PROGRESS, WOKEN | PROGRESS)
        } else {
            (ASLEEP, WOKEN)
        };
        // Relaxed is sufficient, because `awake` makes the items visible.
        let before = self.0.fetch_or(sleep, Ordering::Relaxed);
        debug_assert_eq!(
            before & ASLEEP,
            0,
            "`awake` must be called after each sleep"
        );
        if before & ends != 0 {
            self.awake();
        }
        before & ends == 0
    }

    /// Notes that the thread has woken for any reason and will process its queues next. Only the
    /// sleeping thread may call this.
    pub fn awake(&self) {
        // Acquire makes the items visible that belong to the erased calls.
        self.0.swap(0, Ordering::Acquire);
    }

    /// Requests a wake-up. Returns `true` if the thread sleeps and the caller must write to the
    /// eventfd. Only one caller per sleep gets that answer.
    #[must_use = "if this returns `true`, the thread sleeps on without a write to the eventfd"]
    pub fn wake(&self) -> bool {
        // Release makes the item visible that was queued before this call.
        self.0.fetch_or(WOKEN, Ordering::Release) & (ASLEEP | WOKEN) == ASLEEP
    }

    /// Signals progress to a thread that may be asleep. This wakes it only if it has passed
    /// `awaits_progress` to `prepare_sleep`. Returns `true` if the caller must write to the eventfd
    /// to wake it.
    #[must_use = "if this returns `true`, the thread sleeps on without a write to the eventfd"]
    pub fn note_progress(&self) -> bool {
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
        assert!(!flag.note_progress() && flag.prepare_sleep(false) && !flag.note_progress());
        assert!(flag.wake(), "progress hides no wake-up");
        flag.awake();
        assert!(
            !flag.note_progress() && !flag.prepare_sleep(true),
            "the awaited progress has come already"
        );
        assert!(flag.prepare_sleep(true) && flag.note_progress() && !flag.note_progress());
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
        /// The event on which the test's sleeping thread blocks. Like an eventfd, it remembers a
        /// notification. Like a wait with a deadline, it may also return without one.
        event: Notify,
        // One queue per waking thread, with the weakest ordering. Without the ordering of the flag,
        // the sleeping thread might not see the item for which it was woken.
        queues: [AtomicU64; 2],
    }

    /// Checks that the sleeping thread receives all items. If it misses a wake-up, loom reports a
    /// deadlock.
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
                    // Each queue has one writer, so load and store need not be atomic together.
                    let before = shared.queues[waker].load(Ordering::Relaxed);
                    shared.queues[waker].store(before + 1, Ordering::Relaxed);
                    let must_write = if waker == 0 {
                        shared.flag.note_progress()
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
