//! Lets a spare thread take over the work of a thread that is stuck in a call.

use std::sync::PoisonError;
use std::time::Duration;

use super::sync::{Condvar, Mutex, MutexGuard};

/// A value that its owner puts down during a call that might not return, and that one spare thread
/// takes if it stays down for a whole period.
///
/// The spare thread looks once per period rather than being told of each call, so a short call
/// costs two uncontended locks and no system call.
#[derive(Debug)]
pub struct Baton<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

#[derive(Debug)]
struct State<T> {
    value: Option<T>,
    /// How often the value has been put down, which tells one long call from many short ones.
    calls: u64,
    is_spare_parked: bool,
    is_closed: bool,
}

impl<T> Default for Baton<T> {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                value: None,
                calls: 0,
                is_spare_parked: false,
                is_closed: false,
            }),
            changed: Condvar::new(),
        }
    }
}

impl<T> Baton<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Offers `value` to the spare thread, until [`pick_up`](Self::pick_up).
    ///
    /// After a takeover, the new owner must not call this until the old one's `pick_up` has
    /// returned.
    #[inline]
    pub fn put_down(&self, value: T) {
        let mut state = self.lock();
        state.value = Some(value);
        state.calls += 1;
        let is_spare_parked = std::mem::take(&mut state.is_spare_parked);
        drop(state);
        if is_spare_parked {
            self.changed.notify_one();
        }
    }

    /// Returns `None` if the spare thread has taken over.
    #[inline]
    pub fn pick_up(&self) -> Option<T> {
        self.lock().value.take()
    }

    /// Waits until a call has lasted between one and two periods, and takes the value. Returns
    /// `None` once the baton is closed.
    pub fn take_over(&self, period: Duration) -> Option<T> {
        let mut state = self.lock();
        while !state.is_closed {
            let calls = state.calls;
            state = self.sleep(state, period);
            if state.calls != calls {
                continue;
            }
            if let Some(value) = state.value.take() {
                return Some(value);
            }

            // There was no call for a period, so don't keep waking an idle machine.
            state.is_spare_parked = true;
            while state.is_spare_parked && !state.is_closed {
                state = self
                    .changed
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner);
            }
        }
        None
    }

    /// Waking early only makes a takeover earlier, which is always safe.
    #[cfg(not(loom))]
    fn sleep<'a>(
        &'a self,
        state: MutexGuard<'a, State<T>>,
        period: Duration,
    ) -> MutexGuard<'a, State<T>> {
        let woken = self.changed.wait_timeout(state, period);
        woken.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Loom's waits never time out, so let a period end at any point.
    #[cfg(loom)]
    fn sleep<'a>(
        &'a self,
        state: MutexGuard<'a, State<T>>,
        _: Duration,
    ) -> MutexGuard<'a, State<T>> {
        drop(state);
        self.lock()
    }

    /// Dismisses the spare thread, and any thread that becomes spare later.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use std::sync::Arc;

    use loom::sync::mpsc;
    use loom::thread;

    use super::*;

    /// A lost wakeup shows up as a deadlock.
    #[test]
    fn a_call_that_hangs_is_taken_over_after_any_number_of_short_ones() {
        for short_calls in 0..3 {
            loom::model(move || {
                let baton = Arc::new(Baton::default());
                let spare = Arc::clone(&baton);
                let spare = thread::spawn(move || spare.take_over(Duration::ZERO));

                let mut call = 0;
                baton.put_down(call);
                while call < short_calls && baton.pick_up().is_some() {
                    call += 1;
                    baton.put_down(call);
                }
                assert_eq!(spare.join().unwrap(), Some(call));
                assert_eq!(baton.pick_up(), None);
            });
        }
    }

    /// Stands for the driver. The next call can start only once the last one has come back.
    struct Turns {
        calls: u32,
        returned: Option<mpsc::Receiver<()>>,
    }

    /// Follows the driver's loop, and returns whether this thread finished the work.
    fn serve(baton: &Baton<Turns>, mut first: Option<Turns>) -> bool {
        while let Some(mut turns) = first.take().or_else(|| baton.take_over(Duration::ZERO)) {
            if let Some(returned) = turns.returned.take() {
                returned.recv().unwrap();
            }
            if turns.calls == 2 {
                baton.close();
                return true;
            }

            let (home, returned) = mpsc::channel();
            let calls = turns.calls + 1;
            baton.put_down(Turns {
                calls,
                returned: Some(returned),
            });
            first = baton.pick_up();
            assert!(first.as_ref().is_none_or(|turns| turns.calls == calls));
            home.send(()).unwrap();
        }
        false
    }

    #[test]
    fn the_threads_swap_roles_and_exactly_one_finishes() {
        let mut model = loom::model::Builder::new();
        model.preemption_bound = Some(4);
        model.check(|| {
            let baton = Arc::new(Baton::default());
            let spare = Arc::clone(&baton);
            let spare = thread::spawn(move || serve(&spare, None));
            let turns = Turns {
                calls: 0,
                returned: None,
            };
            assert_ne!(serve(&baton, Some(turns)), spare.join().unwrap());
        });
    }
}
