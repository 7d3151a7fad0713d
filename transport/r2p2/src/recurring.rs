use std::time::Duration;

use crate::Instant;

const OCCURRENCE_GAP_MIN: Duration = Duration::from_millis(500);
const REPORT_THRESHOLD: u32 = 4;
const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// Decides when to report a failure that only matters if it persists.
///
/// It's reported once, and not again until it has stopped and recurred.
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
    last_observed_count: u64,
    last: Option<LastSeen>,
    distinct_occurrences: u32,
}

#[derive(Clone, Copy, Debug)]
struct LastSeen {
    seen_at: Instant,
    counted_at: Instant,
}

impl Recurring {
    /// Records an occurrence, and returns whether to report the failure now.
    pub fn occurs(&mut self, now: Instant) -> bool {
        let last = match &mut self.last {
            Some(last) if now.since(last.seen_at) < RESET_TIMEOUT => last,
            _ => {
                self.distinct_occurrences = 1;
                self.last = Some(LastSeen {
                    seen_at: now,
                    counted_at: now,
                });
                return false;
            }
        };

        last.seen_at = now;
        if now.since(last.counted_at) < OCCURRENCE_GAP_MIN {
            return false;
        }

        last.counted_at = now;
        self.distinct_occurrences = self.distinct_occurrences.saturating_add(1);
        self.distinct_occurrences == REPORT_THRESHOLD
    }

    /// Calls [`occurs`](Self::occurs) if `count` has increased. Call this regularly.
    pub fn observe(&mut self, now: Instant, count: u64) -> bool {
        let is_new = count > self.last_observed_count;
        self.last_observed_count = count;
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
