//! The clock and the deadline of a process, and the one event that wakes the process.
//!
//! Most deadlines move to a later time: each reply postpones the next retransmission. An event that
//! is then too early stays in the schedule, and schedules another one when it fires. This avoids
//! one event for every deadline that was ever set.

use r2p2::Instant;

use super::clock::Clock;

/// The clock of a process, with its alarm.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timer {
    clock: Clock,
    /// Time at which the process wants to wake up, on its own clock.
    deadline: Instant,
    /// Time of the scheduled event, in the world's time; `FAR_FUTURE` if there is none.
    wakes_at: Instant,
    /// Number of the scheduled event. Older events of this process have no effect.
    number: u64,
}

impl Default for Timer {
    fn default() -> Self {
        Self {
            clock: Clock::default(),
            deadline: Instant::FAR_FUTURE,
            wakes_at: Instant::FAR_FUTURE,
            number: 0,
        }
    }
}

/// A wake-up event that the caller must add to the world's event queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WakeUp {
    pub(crate) at: Instant,
    pub(crate) number: u64,
}

impl Timer {
    /// Returns the time that the clock shows at the moment `now` of the world.
    pub(crate) fn local(&self, now: Instant) -> Instant {
        self.clock.local(now)
    }

    /// Installs the clock of a new process.
    pub(crate) fn start(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// Sets the time at which the process wants to wake up, on its own clock. Returns an event to
    /// schedule, if a new one is needed.
    pub(crate) fn set(&mut self, deadline: Instant, now: Instant) -> Option<WakeUp> {
        self.deadline = deadline;
        let at = self.clock.world(deadline).max(now);
        (at < self.wakes_at).then(|| self.wake_up(at))
    }

    /// Changes the clock, and adapts the alarm. Returns an event to schedule, if a new one is
    /// needed.
    pub(crate) fn change_clock(
        &mut self,
        now: Instant,
        change: impl FnOnce(&mut Clock, Instant),
    ) -> Option<WakeUp> {
        change(&mut self.clock, now);
        self.set(self.deadline, now)
    }

    /// Handles the wake-up event `number`. Returns whether the process wakes up now, and the next
    /// event to schedule if its deadline is later.
    pub(crate) fn fired(&mut self, number: u64, now: Instant) -> (bool, Option<WakeUp>) {
        if number != self.number {
            return (false, None);
        }
        self.wakes_at = Instant::FAR_FUTURE;
        if self.deadline > self.clock.local(now) {
            return (false, self.set(self.deadline, now));
        }
        self.deadline = Instant::FAR_FUTURE;
        (true, None)
    }

    /// Clears the alarm, because the process has ended.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            clock: self.clock,
            number: self.number + 1,
            ..Self::default()
        };
    }

    fn wake_up(&mut self, at: Instant) -> WakeUp {
        self.wakes_at = at;
        self.number += 1;
        WakeUp {
            at,
            number: self.number,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    #[test]
    fn a_postponed_deadline_needs_no_new_event() {
        let mut timer = Timer::default();
        assert_eq!(
            timer.set(at(10), at(0)),
            Some(WakeUp {
                at: at(10),
                number: 1
            })
        );
        assert_eq!(timer.set(at(20), at(5)), None);
        assert_eq!(
            timer.fired(1, at(10)),
            (
                false,
                Some(WakeUp {
                    at: at(20),
                    number: 2
                })
            )
        );
        assert_eq!(timer.fired(2, at(20)), (true, None));
        assert_eq!(
            timer.fired(2, at(30)),
            (false, None),
            "only after it is set again"
        );
    }

    #[test]
    fn an_earlier_deadline_needs_a_new_event() {
        let mut timer = Timer::default();
        assert_eq!(
            timer.set(at(20), at(0)),
            Some(WakeUp {
                at: at(20),
                number: 1
            })
        );
        assert_eq!(
            timer.set(at(10), at(5)),
            Some(WakeUp {
                at: at(10),
                number: 2
            })
        );
        assert_eq!(timer.fired(2, at(10)), (true, None));
        assert_eq!(
            timer.fired(1, at(20)),
            (false, None),
            "the event is outdated"
        );
    }

    #[test]
    fn an_overdue_deadline_is_due_now_and_far_future_is_never_due() {
        let mut timer = Timer::default();
        assert_eq!(timer.set(Instant::FAR_FUTURE, at(3)), None);
        assert_eq!(
            timer.set(at(1), at(3)),
            Some(WakeUp {
                at: at(3),
                number: 1
            })
        );
        timer.clear();
        assert_eq!(timer.fired(1, at(3)), (false, None));
    }

    #[test]
    fn a_clock_that_jumps_ahead_wakes_its_process_earlier() {
        let mut timer = Timer::default();
        timer.set(at(20), at(0));
        let wake_up = timer.change_clock(at(5), |clock, now| {
            clock.jump(now, std::time::Duration::from_nanos(10))
        });
        assert_eq!(
            (wake_up, timer.local(at(10))),
            (
                Some(WakeUp {
                    at: at(10),
                    number: 2
                }),
                at(20)
            )
        );
    }
}
