//! Waiting for several sockets at once.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use libc::epoll_event;
use r2p2::Instant;

use super::alarm::{Alarm, Limit};
use super::sys;
use crate::Clock;

/// Number under which epoll reports the timer.
const TIMER: u64 = u64::MAX;
/// Time by which the timer may be late. It is the kernel's default slack for timeouts.
const LATENESS_MAX: Duration = Duration::from_micros(50);

/// Tracks which of its file descriptors are readable.
///
/// It uses epoll, which is faster than `ppoll`. With five sockets it takes half the time if no
/// socket is readable, and less than that otherwise.
#[derive(Debug)]
pub(super) struct Poller {
    epoll: OwnedFd,
    events: Vec<epoll_event>,
    readable: Vec<bool>,
    /// For each file descriptor, whether it is currently removed from the epoll set. It is then
    /// unknown whether the file descriptor is readable.
    ignored: Vec<bool>,
    alarm: Alarm,
    /// The timerfd that wakes the thread from an epoll wait at its deadline. It is created on first
    /// use.
    timer: Option<OwnedFd>,
}

impl Poller {
    /// Creates a poller for `watched`. The descriptors must stay open, and their indexes start
    /// at 0.
    pub(super) fn new<'a>(watched: impl Iterator<Item = BorrowedFd<'a>>) -> io::Result<Self> {
        let mut poller = Self {
            epoll: sys::epoll()?,
            events: vec![epoll_event {
                events: 0,
                u64: TIMER,
            }],
            readable: Vec::new(),
            ignored: Vec::new(),
            alarm: Alarm::default(),
            timer: None,
        };
        for fd in watched {
            poller.add(fd)?;
        }
        Ok(poller)
    }

    /// Adds a descriptor, which must stay open, and returns its index.
    pub(super) fn add(&mut self, fd: BorrowedFd<'_>) -> io::Result<usize> {
        let index = self.readable.len();
        sys::watch(self.epoll.as_fd(), fd, index as u64)?;
        self.events.push(epoll_event { events: 0, u64: 0 });
        self.readable.push(false);
        self.ignored.push(false);
        Ok(index)
    }

    /// Sets whether the descriptor `fd` at `index` is ignored by waits. If the system refuses the
    /// change, nothing changes. Some waits then end too early or too late, but the caller still
    /// reads all datagrams after each wait.
    pub(super) fn ignore(&mut self, index: usize, fd: BorrowedFd<'_>, ignored: bool) {
        if self.ignored[index] == ignored {
            return;
        }
        let epoll = self.epoll.as_fd();
        let changed = if ignored {
            sys::unwatch(epoll, fd)
        } else {
            sys::watch(epoll, fd, index as u64)
        };
        match changed {
            Ok(()) => self.ignored[index] = ignored,
            Err(error) => {
                tracing::debug!(socket = index, ignored, %error, "epoll did not accept the change")
            }
        }
    }

    /// Returns whether any watched descriptor is readable, without waiting.
    pub(super) fn poll(&mut self) -> io::Result<bool> {
        Ok(self.wait_once(Some(Duration::ZERO))?.unwrap_or(false))
    }

    /// Waits from `now` until a descriptor is readable, at most until `deadline`. Returns whether
    /// one is.
    pub(super) fn wait(
        &mut self,
        clock: Clock,
        mut now: Instant,
        deadline: Option<Instant>,
    ) -> io::Result<bool> {
        loop {
            let deadline = deadline
                .filter(|deadline| *deadline <= now || !self.rings_in_time(clock, now, *deadline));
            if let Some(is_readable) =
                self.wait_once(deadline.map(|deadline| deadline.since(now)))?
            {
                return Ok(is_readable);
            }
            now = clock.now();
        }
    }

    /// Sets the alarm timer if that is cheaper than a timeout for this wait. Returns whether the
    /// timer fires by `deadline`, so that the wait needs no timeout.
    fn rings_in_time(&mut self, clock: Clock, now: Instant, deadline: Instant) -> bool {
        match self.alarm.plan(now, deadline) {
            Limit::Timeout => false,
            Limit::OldAlarm => true,
            Limit::NewAlarm => {
                // A sandbox may forbid timers, or the process may have no descriptor left.
                let is_set = self.set_timer(deadline.since(now)).is_ok();
                // If the thread was interrupted, the timer is late. Further waits must not rely on
                // it.
                if !is_set || clock.now().since(now) > LATENESS_MAX {
                    self.alarm.clear();
                }
                is_set
            }
        }
    }

    fn set_timer(&mut self, after: Duration) -> io::Result<()> {
        let timer = match &self.timer {
            Some(timer) => timer,
            None => self.timer.insert(sys::timer(self.epoll.as_fd(), TIMER)?),
        };
        sys::set_timer(timer.as_fd(), after)
    }

    /// Returns whether a descriptor is readable, or `None` if only the alarm has ended the wait.
    fn wait_once(&mut self, timeout: Option<Duration>) -> io::Result<Option<bool>> {
        let ready = sys::wait(self.epoll.as_fd(), &mut self.events, timeout)?;
        self.readable.copy_from_slice(&self.ignored);
        let mut is_readable = false;
        for event in &self.events[..ready] {
            match event.u64 {
                TIMER => self.alarm.clear(),
                index => (self.readable[index as usize], is_readable) = (true, true),
            }
        }
        Ok((is_readable || ready == 0).then_some(is_readable))
    }

    /// Returns whether the descriptor may be readable. It is `false` only if the last wait found
    /// that it is not.
    pub(super) fn readable(&self, index: usize) -> bool {
        self.readable[index]
    }

    /// Discards the result of the last wait, so that every descriptor counts as possibly readable.
    pub(super) fn forget(&mut self) {
        self.readable.fill(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_alarm_neither_ends_a_wait_nor_makes_it_endless() {
        let clock = Clock::new();
        let mut poller = Poller::new(std::iter::empty()).unwrap();
        for deadline_ms in [2, 6] {
            let now = clock.now();
            assert!((0..20).any(|_| poller.rings_in_time(
                clock,
                now,
                now + Duration::from_millis(2)
            )));
            let deadline = now + Duration::from_millis(deadline_ms);
            assert!(!poller.wait(clock, now, Some(deadline)).unwrap());
            assert!(clock.now() >= deadline);
        }
    }
}
