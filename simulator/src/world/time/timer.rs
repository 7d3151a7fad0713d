//! Wakes a simulated process at its deadline, using a single scheduled event.
//!
//! A process's deadline changes often, and usually moves later, because each reply postpones the
//! next retransmission. The timer doesn't schedule a new event for each such change. It lets the
//! existing event fire early, and only then schedules another for the current deadline.

use r2p2::Instant;

use super::clock::Clock;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timer {
    clock: Clock,
    deadline: Instant,
    /// The scheduled event's world time, or `FAR_FUTURE` if there is none.
    wakes_at: Instant,
    /// Identifies the scheduled event, so that older ones are ignored.
    wake_up_number: u64,
}

impl Default for Timer {
    fn default() -> Self {
        Self {
            clock: Clock::default(),
            deadline: Instant::FAR_FUTURE,
            wakes_at: Instant::FAR_FUTURE,
            wake_up_number: 0,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WakeUp {
    pub(crate) at: Instant,
    pub(crate) number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WakeUpOutcome {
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

    /// Returns an event if an earlier one is needed for the local `deadline`.
    pub(crate) fn set_deadline(&mut self, deadline: Instant, now: Instant) -> Option<WakeUp> {
        self.deadline = deadline;
        let at = self.clock.world(deadline).max(now);
        if at >= self.wakes_at {
            return None;
        }
        Some(self.new_wake_up(at))
    }

    pub(crate) fn change_clock(
        &mut self,
        now: Instant,
        change: impl FnOnce(&mut Clock, Instant),
    ) -> Option<WakeUp> {
        change(&mut self.clock, now);
        self.set_deadline(self.deadline, now)
    }

    pub(crate) fn handle_wake_up(&mut self, number: u64, now: Instant) -> WakeUpOutcome {
        if number != self.wake_up_number {
            return WakeUpOutcome::NotDue(None);
        }

        self.wakes_at = Instant::FAR_FUTURE;
        if self.deadline > self.clock.local(now) {
            return WakeUpOutcome::NotDue(self.set_deadline(self.deadline, now));
        }
        self.deadline = Instant::FAR_FUTURE;
        WakeUpOutcome::Due
    }

    pub(crate) fn clear(&mut self) {
        *self = Self {
            clock: self.clock,
            wake_up_number: self.wake_up_number + 1,
            ..Self::default()
        };
    }

    fn new_wake_up(&mut self, at: Instant) -> WakeUp {
        self.wakes_at = at;
        self.wake_up_number += 1;
        WakeUp {
            at,
            number: self.wake_up_number,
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
            timer.set_deadline(at(10), at(0)),
            Some(WakeUp {
                at: at(10),
                number: 1
            })
        );
        assert_eq!(timer.set_deadline(at(20), at(5)), None);
        assert_eq!(
            timer.handle_wake_up(1, at(10)),
            WakeUpOutcome::NotDue(Some(WakeUp {
                at: at(20),
                number: 2
            }))
        );
        assert_eq!(timer.handle_wake_up(2, at(20)), WakeUpOutcome::Due);
        assert_eq!(
            timer.handle_wake_up(2, at(30)),
            WakeUpOutcome::NotDue(None),
            "only after it is set again"
        );
    }

    #[test]
    fn an_earlier_deadline_needs_a_new_event() {
        let mut timer = Timer::default();
        assert_eq!(
            timer.set_deadline(at(20), at(0)),
            Some(WakeUp {
                at: at(20),
                number: 1
            })
        );
        assert_eq!(
            timer.set_deadline(at(10), at(5)),
            Some(WakeUp {
                at: at(10),
                number: 2
            })
        );
        assert_eq!(timer.handle_wake_up(2, at(10)), WakeUpOutcome::Due);
        assert_eq!(
            timer.handle_wake_up(1, at(20)),
            WakeUpOutcome::NotDue(None),
            "the event is stale"
        );
    }

    #[test]
    fn an_overdue_deadline_is_due_now_and_far_future_is_never_due() {
        let mut timer = Timer::default();
        assert_eq!(timer.set_deadline(Instant::FAR_FUTURE, at(3)), None);
        assert_eq!(
            timer.set_deadline(at(1), at(3)),
            Some(WakeUp {
                at: at(3),
                number: 1
            })
        );
        timer.clear();
        assert_eq!(timer.handle_wake_up(1, at(3)), WakeUpOutcome::NotDue(None));
    }

    #[test]
    fn a_clock_that_jumps_ahead_wakes_its_process_earlier() {
        let mut timer = Timer::default();
        timer.set_deadline(at(20), at(0));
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
