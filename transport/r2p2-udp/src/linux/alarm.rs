//! Avoids the cost of setting a timer for every wait.
//!
//! A wait with a timeout starts a kernel timer and later cancels it. If the deadline is near, both
//! steps reprogram the hardware, which takes microseconds in a VM. A busy thread therefore leaves
//! one timer running, the *alarm*, and waits without a timeout.

use std::time::Duration;

use r2p2::Instant;

/// Maximum gap between the starts of two waits on a busy thread.
const BUSY_GAP: Duration = Duration::from_micros(300);
/// Consecutive close waits before we use the alarm. On an idle thread, the leftover timer would
/// cause a wake-up after every operation.
const BUSY_WAITS: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Alarm {
    fires_at: Option<Instant>,
    last_wait_at: Instant,
    busy_waits: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DeadlinePlan {
    Timeout,
    /// The caller must set the alarm to the deadline.
    NewAlarm,
    /// The alarm is already set to fire by the deadline.
    ExistingAlarm,
}

impl Alarm {
    /// Decides how to enforce the `deadline` of a wait that starts `now`.
    ///
    /// `deadline` must be in the future.
    pub(super) fn plan(&mut self, now: Instant, deadline: Instant) -> DeadlinePlan {
        let is_busy = now.since(self.last_wait_at) <= BUSY_GAP;
        self.last_wait_at = now;
        self.busy_waits = if is_busy {
            self.busy_waits.saturating_add(1)
        } else {
            0
        };

        // Moving an alarm that's about to fire is cheaper than a spurious wake-up.
        let fires_too_soon = self
            .fires_at
            .is_some_and(|fires_at| fires_at <= now + BUSY_GAP && fires_at < deadline);
        let fires_by_deadline = self.fires_at.is_some_and(|fires_at| fires_at <= deadline);
        let is_deadline_distant = deadline > now + BUSY_GAP;

        if fires_by_deadline && !fires_too_soon {
            DeadlinePlan::ExistingAlarm
        } else if is_deadline_distant && (fires_too_soon || self.busy_waits >= BUSY_WAITS) {
            self.fires_at = Some(deadline);
            DeadlinePlan::NewAlarm
        } else {
            DeadlinePlan::Timeout
        }
    }

    pub(super) fn clear(&mut self) {
        self.fires_at = None;
        self.busy_waits = 0;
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
        assert_eq!(count(500, DeadlinePlan::Timeout), 1000);
        assert!(count(50, DeadlinePlan::ExistingAlarm) > 900);
    }

    proptest! {
        #[test]
        fn no_wait_outlasts_its_deadline(
            waits in prop::collection::vec((0..320_u64, 1..3000_u64), 0..200),
        ) {
            let mut alarm = Alarm::default();
            let mut now = 0;
            let mut set = 0;
            for (gap, timeout) in waits {
                now += gap;
                match alarm.plan(at(now), at(now + timeout)) {
                    DeadlinePlan::Timeout => {}
                    DeadlinePlan::NewAlarm => set = now + timeout,
                    DeadlinePlan::ExistingAlarm => prop_assert!(now < set && set <= now + timeout),
                }
            }
        }
    }
}
