use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use super::sys;
use crate::datapath::{Signal, WakeState, Waker};

#[derive(Debug)]
struct Shared {
    state: WakeState,
    event: File,
}

impl Signal for Shared {
    fn wake(&self) {
        if self.state.notify() {
            // This only fails if the counter is full, in which case the eventfd is already
            // readable.
            let _ = (&self.event).write(&1_u64.to_ne_bytes());
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.event.as_fd())
    }
}

#[derive(Debug)]
pub(super) struct Sleeper {
    shared: Arc<Shared>,
}

impl Sleeper {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            shared: Arc::new(Shared {
                state: WakeState::new(),
                event: sys::eventfd()?,
            }),
        })
    }

    pub(super) fn waker(&self) -> Waker {
        Waker::of(self.shared.clone())
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.shared.event.as_fd()
    }

    pub(super) fn take_wake_up(&self) -> bool {
        self.shared.state.take()
    }

    pub(super) fn fall_asleep(&self) -> bool {
        self.shared.state.fall_asleep()
    }

    /// Returns whether the waker was used. `readable` is the eventfd's readiness.
    pub(super) fn end_sleep(&self, readable: bool) -> bool {
        let notified = self.shared.state.take();
        if readable {
            // If the notifier's write lands after this, a later wait wakes spuriously once.
            let _ = (&self.shared.event).read(&mut [0; 8]);
        }
        notified || readable
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_late_write_causes_one_spurious_wake_up() {
        let sleeper = Sleeper::new().expect("an eventfd can be created");
        assert!(sleeper.fall_asleep());
        assert!(sleeper.shared.state.notify());
        assert!(sleeper.end_sleep(false), "notified before the write");
        let _ = (&sleeper.shared.event).write(&1_u64.to_ne_bytes());
        assert!(sleeper.fall_asleep());
        assert!(sleeper.end_sleep(true));
        assert!(sleeper.fall_asleep());
        assert!(!sleeper.end_sleep(false));
        assert!(
            (&sleeper.shared.event).read(&mut [0; 8]).is_err(),
            "the event was read"
        );
    }
}
