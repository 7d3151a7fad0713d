use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use libc::epoll_event;
use r2p2::Instant;

use super::alarm::{Alarm, DeadlinePlan};
use super::sys;
use crate::Clock;

const TIMER_TOKEN: u64 = u64::MAX;
/// The kernel's default timer slack.
const LATENESS_MAX: Duration = Duration::from_micros(50);

/// Tracks which descriptors are readable.
///
/// Uses epoll, which with five sockets is at least twice as fast as `ppoll`.
#[derive(Debug)]
pub(super) struct Poller {
    epoll: OwnedFd,
    events: Vec<epoll_event>,
    readable: Vec<bool>,
    /// Descriptors removed from the epoll set, whose readiness is unknown.
    ignored: Vec<bool>,
    alarm: Alarm,
    timer: Option<OwnedFd>,
}

#[derive(PartialEq, Eq)]
enum Event {
    Readable,
    TimedOut,
    Alarm,
}

impl Poller {
    /// The descriptors must stay open, and are indexed from 0.
    pub(super) fn new<'a>(watched: impl Iterator<Item = BorrowedFd<'a>>) -> io::Result<Self> {
        let mut poller = Self {
            epoll: sys::epoll()?,
            events: vec![epoll_event {
                events: 0,
                u64: TIMER_TOKEN,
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

    /// `fd` must stay open. Returns its index.
    pub(super) fn add(&mut self, fd: BorrowedFd<'_>) -> io::Result<usize> {
        let index = self.readable.len();
        sys::watch(self.epoll.as_fd(), fd, index as u64)?;
        self.events.push(epoll_event { events: 0, u64: 0 });
        self.readable.push(false);
        self.ignored.push(false);
        Ok(index)
    }

    /// Sets whether waits ignore `fd`.
    ///
    /// A failure only affects when waits end, because the caller reads every socket afterwards
    /// anyway.
    pub(super) fn set_ignored(&mut self, index: usize, fd: BorrowedFd<'_>, ignored: bool) {
        if self.ignored[index] == ignored {
            return;
        }

        let epoll = self.epoll.as_fd();
        let result = if ignored {
            sys::unwatch(epoll, fd)
        } else {
            sys::watch(epoll, fd, index as u64)
        };
        match result {
            Ok(()) => self.ignored[index] = ignored,
            Err(error) => {
                tracing::debug!(socket = index, ignored, %error, "cannot update the epoll set")
            }
        }
    }

    pub(super) fn poll(&mut self) -> io::Result<bool> {
        Ok(self.wait_once(Some(Duration::ZERO))? == Event::Readable)
    }

    /// Waits for a readable descriptor.
    ///
    /// Returns `false` if `deadline` passes first.
    pub(super) fn wait(
        &mut self,
        clock: Clock,
        mut now: Instant,
        deadline: Option<Instant>,
    ) -> io::Result<bool> {
        loop {
            let timeout = match deadline {
                Some(deadline) if deadline > now && self.try_use_alarm(clock, now, deadline) => {
                    None
                }
                Some(deadline) => Some(deadline.since(now)),
                None => None,
            };
            match self.wait_once(timeout)? {
                Event::Readable => return Ok(true),
                Event::TimedOut => return Ok(false),
                Event::Alarm => now = clock.now(),
            }
        }
    }

    /// Returns whether the alarm will fire by `deadline`.
    fn try_use_alarm(&mut self, clock: Clock, now: Instant, deadline: Instant) -> bool {
        match self.alarm.plan(now, deadline) {
            DeadlinePlan::Timeout => false,
            DeadlinePlan::ExistingAlarm => true,
            DeadlinePlan::NewAlarm => {
                // A sandbox may forbid timers, or we may be out of descriptors.
                let is_set = self.set_timer(deadline.since(now)).is_ok();
                // If we were preempted, the timer is late and later waits can't rely on it.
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
            None => self
                .timer
                .insert(sys::create_timer(self.epoll.as_fd(), TIMER_TOKEN)?),
        };
        sys::set_timer(timer.as_fd(), after)
    }

    fn wait_once(&mut self, timeout: Option<Duration>) -> io::Result<Event> {
        let ready = sys::wait(self.epoll.as_fd(), &mut self.events, timeout)?;

        // Ignored descriptors count as readable, because we can't tell.
        self.readable.copy_from_slice(&self.ignored);
        let mut is_readable = false;
        for event in &self.events[..ready] {
            match event.u64 {
                TIMER_TOKEN => self.alarm.clear(),
                index => {
                    self.readable[index as usize] = true;
                    is_readable = true;
                }
            }
        }

        Ok(if is_readable {
            Event::Readable
        } else if ready == 0 {
            Event::TimedOut
        } else {
            Event::Alarm
        })
    }

    pub(super) fn readable(&self, index: usize) -> bool {
        self.readable[index]
    }

    pub(super) fn mark_all_readable(&mut self) {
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
            assert!((0..20).any(|_| poller.try_use_alarm(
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
