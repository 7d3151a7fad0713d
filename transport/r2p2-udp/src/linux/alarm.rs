//! One timer for many short waits.
//!
//! A wait with a timeout starts a timer of the kernel and cancels it. For a near deadline both
//! steps program the hardware, which takes microseconds in a virtual machine. A busy thread
//! therefore sets an alarm that rings at its deadline or earlier, and waits without a timeout.

use std::time::Duration;

use r2p2::Instant;

/// Maximum time between the starts of two waits for which the thread still counts as busy.
const BUSY_GAP: Duration = Duration::from_micros(300);
/// Number of consecutive waits, each within `BUSY_GAP` of the previous one, after which a thread
/// counts as busy. A busy thread shares one kernel timer (the alarm) among its waits, instead of
/// giving each a timeout. An idle thread does not, because the leftover timer would wake it after
/// every operation.
const BUSY_WAITS: u32 = 8;

/// Decides how a thread's blocking wait is timed: with its own timeout, or with the alarm, one
/// kernel timer that many successive waits share. This type does no I/O.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    rings_at: Option<Instant>,
    last_wait: Instant,
    busy_waits: u32,
}

/// The way in which a wait ends at its deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Limit {
    /// The waiting system call gets its own timeout, instead of relying on the kernel timer that
    /// many waits share.
    Timeout,
    /// The caller must set the alarm, a kernel timer that many waits share, to this wait's
    /// deadline.
    NewAlarm,
    /// The kernel timer is already set to fire no later than the deadline, so the wait can reuse
    /// it.
    OldAlarm,
}

impl Alarm {
    /// Decides how a wait ends at `deadline`: by its own timeout, or by the alarm, a kernel timer
    /// that many waits share. `deadline` must be after `now`.
    pub(super) fn plan(&mut self, now: Instant, deadline: Instant) -> Limit {
        let is_soon = now.since(std::mem::replace(&mut self.last_wait, now)) <= BUSY_GAP;
        self.busy_waits = if is_soon {
            self.busy_waits.saturating_add(1)
        } else {
            0
        };
        // Moving an alarm that is about to ring costs less than waking for nothing.
        let is_in_the_way = self
            .rings_at
            .is_some_and(|at| at <= now + BUSY_GAP && at < deadline);
        if !is_in_the_way && self.rings_at.is_some_and(|at| at <= deadline) {
            Limit::OldAlarm
        } else if deadline > now + BUSY_GAP && (is_in_the_way || self.busy_waits >= BUSY_WAITS) {
            self.rings_at = Some(deadline);
            Limit::NewAlarm
        } else {
            Limit::Timeout
        }
    }

    /// Notes that the alarm has rung, or could not be set.
    pub(super) fn clear(&mut self) {
        (self.rings_at, self.busy_waits) = (None, 0);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(us: u64) -> Instant {
        Instant::from_nanos(us * 1000)
    }

    #[test]
    fn only_a_busy_thread_sets_the_alarm_and_it_does_so_rarely() {
        let count = |gap: u64, wanted| {
            let mut alarm = Alarm::default();
            (1..=1000)
                .filter(|wait| alarm.plan(at(wait * gap), at(wait * gap + 1000)) == wanted)
                .count()
        };
        assert_eq!(count(500, Limit::Timeout), 1000);
        assert!(count(50, Limit::OldAlarm) > 900);
    }

    proptest! {
        #[test]
        fn no_wait_outlasts_its_deadline(waits in prop::collection::vec((0..320_u64, 1..3000_u64), 0..200)) {
            let mut alarm = Alarm::default();
            let mut now = 0;
            let mut set = 0;
            for (gap, timeout) in waits {
                now += gap;
                match alarm.plan(at(now), at(now + timeout)) {
                    Limit::Timeout => {}
                    Limit::NewAlarm => set = now + timeout,
                    Limit::OldAlarm => prop_assert!(now < set && set <= now + timeout),
                }
            }
        }
    }
}
