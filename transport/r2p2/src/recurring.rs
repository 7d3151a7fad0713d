//! Decides when a failure that recurs is reported.

use std::time::Duration;

use crate::Instant;

/// Occurrences that are closer to each other than this count as one.
const APART: Duration = Duration::from_millis(500);
/// Number of separate occurrences from which a failure counts as persistent.
const TIMES_MIN: u32 = 4;
/// Time without an occurrence after which a failure counts as over.
const OVER_AFTER: Duration = Duration::from_secs(30);

/// A failure that is harmless once, but needs attention if it persists. It is reported once, and
/// again only after it has stopped and returned.
///
/// ```
/// use std::time::Duration;
/// use r2p2::{Instant, Recurring};
///
/// let mut refused = Recurring::default();
/// let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
/// let reported: Vec<u64> = (0..100).filter(|second| refused.occurs(at(*second))).collect();
/// assert_eq!(reported, [3]);
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Recurring {
    /// Last value passed to `observe`, for a failure that is detected by a rising counter.
    count: u64,
    /// The time of the failure's latest occurrence, and the time of its latest counted occurrence.
    /// An occurrence is counted only if it comes at least `APART` after the previous counted one.
    last: Option<(Instant, Instant)>,
    /// Number of times that the failure has occurred since it began. An occurrence counts only if
    /// it is at least `APART` after the last counted one.
    times: u32,
}

impl Recurring {
    /// Notes an occurrence. Returns whether the failure must be reported now.
    pub fn occurs(&mut self, now: Instant) -> bool {
        let separate = match self.last {
            Some((last, separate)) if now.since(last) < OVER_AFTER => separate,
            _ => {
                self.times = 1;
                self.last = Some((now, now));
                return false;
            }
        };
        let is_separate = now.since(separate) >= APART;
        self.last = Some((now, if is_separate { now } else { separate }));
        self.times = self.times.saturating_add(is_separate.into());
        is_separate && self.times == TIMES_MIN
    }

    /// Like [`occurs`](Self::occurs), for a failure that shows as an increase of the counter
    /// `count`. Call it regularly.
    pub fn observe(&mut self, now: Instant, count: u64) -> bool {
        let is_new = count > self.count;
        self.count = count;
        is_new && self.occurs(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_short_failure_is_not_reported() {
        let mut failure = Recurring::default();
        assert!(
            !(0..1499).any(|millis| failure.occurs(at(millis))),
            "three separate occurrences"
        );
        assert!(failure.occurs(at(1500)), "the fourth");
    }

    #[test]
    fn a_failure_is_reported_again_after_it_has_stopped() {
        let mut failure = Recurring::default();
        let mut reported = |from: u64, to: u64| {
            (from..to)
                .filter(|second| failure.occurs(at(second * 1000)))
                .count()
        };
        assert_eq!(reported(0, 500), 1);
        assert_eq!(
            reported(528, 600),
            0,
            "it has paused for less than the limit"
        );
        assert_eq!(reported(629, 700), 1);
    }

    #[test]
    fn a_counter_that_does_not_rise_is_no_occurrence() {
        let mut failure = Recurring::default();
        assert!(!(0..100).any(|second| failure.observe(at(second * 1000), 7)));
        let reported: Vec<u64> = (100..110)
            .filter(|second| failure.observe(at(second * 1000), *second))
            .collect();
        assert_eq!(reported, [103]);
    }
}
