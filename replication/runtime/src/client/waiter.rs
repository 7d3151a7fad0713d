//! Turns the reads that a piece of code makes into waiting reads
//! (docs/internals/protocol/waiting-reads.md).
//!
//! The waiter belongs to the thread rather than being an argument. A feed's consumer reads through
//! a closure and a channel that the application has written, and neither could pass it on.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::client::{Completion, Outcome, Waiting};

/// A lost packet or a dead node goes unnoticed for a whole wait, so a stream's wait starts short.
/// It grows while there is no news, because each wait costs a request.
const WAIT_MIN: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(1);

thread_local! {
    static CURRENT: RefCell<Option<Waiter>> = const { RefCell::new(None) };
}

/// The state of a series of waiting reads. Clones share it.
#[derive(Clone, Debug)]
pub struct Waiter(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    next: Waiting,
    is_watching: bool,
    last: Waited,
}

/// How the last read has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Waited {
    /// A node was ready to hold it, and has answered after this long.
    For(Duration),
    /// It was answered like any other read.
    No,
    /// It went to a harness, where nothing happens while its caller waits.
    InVain,
}

impl Waited {
    /// How long to pause before the next read, so that a series without news doesn't spin.
    pub fn pause(self, has_news: bool) -> Duration {
        match self {
            Self::For(_) if has_news => Duration::ZERO,
            Self::For(duration) => WAIT_MIN.saturating_sub(duration),
            Self::No => WAIT_MIN,
            Self::InVain => Duration::ZERO,
        }
    }
}

impl Waiter {
    fn new(duration: Duration, is_watching: bool, last_reply: Option<(u64, Bytes)>) -> Self {
        Self(Arc::new(Mutex::new(State {
            next: Waiting {
                duration,
                last_reply,
            },
            is_watching,
            last: Waited::No,
        })))
    }

    /// For one read, which says itself whether it has news.
    pub fn once() -> Self {
        Self::new(WAIT_MAX, false, None)
    }

    /// For a series of such reads.
    pub fn series() -> Self {
        Self::new(WAIT_MIN, false, None)
    }

    /// For repetitions of one read, which wait until its reply differs from the last one.
    pub fn watching(last_reply: Option<(u64, Bytes)>) -> Self {
        Self::new(WAIT_MIN, true, last_reply)
    }

    /// Returns the waiter whose [`scope`](Self::scope) the thread is in.
    #[inline]
    pub fn current() -> Option<Self> {
        // A client may make a call from another thread-local's destructor.
        CURRENT.try_with(|it| it.borrow().clone()).ok()?
    }

    /// Makes the reads that `call` starts on this thread wait.
    pub fn scope<R>(&self, call: impl FnOnce() -> R) -> R {
        struct Restore(Option<Waiter>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }

        let _restore = Restore(CURRENT.replace(Some(self.clone())));
        call()
    }

    /// Polls `future` within the scope.
    pub async fn drive<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| self.scope(|| future.as_mut().poll(context))).await
    }

    /// Returns how the next read should wait.
    pub fn next(&self) -> Waiting {
        let state = self.state();
        let mut next = state.next.clone();
        // The first result is news even if the service says that it isn't. Hardly any is empty.
        if state.is_watching {
            next.last_reply.get_or_insert_default();
        }
        next
    }

    /// Records the end of a read.
    pub fn record(&self, now: Instant, completion: &Completion) {
        let mut state = self.state();
        let duration = now.since(completion.submitted);
        state.next.duration = (2 * duration).clamp(WAIT_MIN, WAIT_MAX);
        state.next.last_reply = match &completion.outcome {
            Outcome::Ok(body) if state.is_watching => {
                Some((completion.entry_index.unwrap_or(0), body.clone()))
            }
            _ => None,
        };
        state.last = if completion.has_waited {
            Waited::For(duration)
        } else {
            Waited::No
        };
    }

    /// Records that a read went to a harness.
    pub fn record_in_vain(&self) {
        self.state().last = Waited::InVain;
    }

    /// Returns how the read since the last call has ended.
    pub fn take_waited(&self) -> Waited {
        std::mem::replace(&mut self.state().last, Waited::No)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use r2p2::client::Ticket;

    use super::*;

    #[test]
    fn the_wait_grows_to_a_second_without_news_and_shrinks_with_news() {
        let waiter = Waiter::series();
        let finish_after = |duration: Duration| {
            let completion = Completion {
                ticket: Ticket(1),
                outcome: Outcome::Ok(Bytes::new()),
                entry_index: Some(1),
                from: None,
                attempts: 1,
                submitted: Instant::ZERO,
                has_waited: true,
            };
            waiter.record(Instant::ZERO + duration, &completion);
            waiter.next().duration.as_millis()
        };

        let waits = [(); 5].map(|()| finish_after(waiter.next().duration));
        assert_eq!(waits, [200, 400, 800, 1000, 1000]);
        assert_eq!(finish_after(Duration::from_millis(1)), 100);
    }

    #[test]
    fn a_scope_ends_with_a_panic() {
        let waiter = Waiter::once();
        let panicked = std::panic::catch_unwind(|| {
            waiter.scope(|| std::panic::resume_unwind(Box::new(Waiter::current().is_some())))
        });
        assert_eq!(panicked.unwrap_err().downcast_ref(), Some(&true));
        assert!(Waiter::current().is_none());
    }
}
