//! A process's deadline, and the single event that wakes it.
//!
//! Deadlines mostly move later, as each reply postpones the next retransmission. Rather than
//! schedule an event per deadline, we let the early event fire and reschedule from there.

use r2p2::Instant;

use super::clock::Clock;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timer {
    clock: Clock,
    deadline: Instant,
    /// The scheduled event's world time, or `FAR_FUTURE` if there is none.
    wakes_at: Instant,
    /// Identifies the scheduled event, so that older ones are ignored.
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WakeUp {
    pub(crate) at: Instant,
    pub(crate) number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fired {
    Due,
    /// The event was stale or early, in which case it may need a successor.
    NotDue(Option<WakeUp>),
}

impl Timer {
    pub(crate) fn local(&self, now: Instant) -> Instant {
        self.clock.local(now)
    }

    pub(crate) fn start(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// Sets the local deadline, and returns an event if an earlier one is needed.
    pub(crate) fn set(&mut self, deadline: Instant, now: Instant) -> Option<WakeUp> {
        self.deadline = deadline;
        let at = self.clock.world(deadline).max(now);
        if at >= self.wakes_at {
            return None;
        }
        Some(self.wake_up(at))
    }

    pub(crate) fn change_clock(
        &mut self,
        now: Instant,
        change: impl FnOnce(&mut Clock, Instant),
    ) -> Option<WakeUp> {
        change(&mut self.clock, now);
        self.set(self.deadline, now)
    }

    /// Handles wake-up event `number`, consuming the deadline if it has passed.
    pub(crate) fn fired(&mut self, number: u64, now: Instant) -> Fired {
        if number != self.number {
            return Fired::NotDue(None);
        }

        self.wakes_at = Instant::FAR_FUTURE;
        if self.deadline > self.clock.local(now) {
            return Fired::NotDue(self.set(self.deadline, now));
        }
        self.deadline = Instant::FAR_FUTURE;
        Fired::Due
    }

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
            Fired::NotDue(Some(WakeUp {
                at: at(20),
                number: 2
            }))
        );
        assert_eq!(timer.fired(2, at(20)), Fired::Due);
        assert_eq!(
            timer.fired(2, at(30)),
            Fired::NotDue(None),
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
        assert_eq!(timer.fired(2, at(10)), Fired::Due);
        assert_eq!(
            timer.fired(1, at(20)),
            Fired::NotDue(None),
            "the event is stale"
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
        assert_eq!(timer.fired(1, at(3)), Fired::NotDue(None));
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
