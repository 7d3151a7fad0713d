use std::time::Duration;

use super::{StandingQueue, TARGET_DELAY};
use crate::Instant;

const MEASUREMENT_PERIOD: Duration = Duration::from_millis(50);
/// Periods after which a steady extra delay is treated as propagation delay.
const STEADY_PERIODS: u32 = 4;
/// Periods after which even a fluctuating extra delay is treated as propagation delay.
const PERIODS_MAX: u32 = 24;

/// Splits a path's round-trip time into propagation delay (the *base*) and queueing delay.
///
/// The base is the minimum RTT. Delay that persists although senders back off becomes the new base,
/// since it comes from a longer route or from other traffic. Otherwise a competing TCP flow would
/// starve the sender.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathDelay {
    base: Option<Duration>,
    queue: StandingQueue,
    /// RTTs since the queue last drained, or `None` if there is no queue.
    trend: Option<Trend>,
}

#[derive(Clone, Copy, Debug)]
struct Trend {
    period_start: Instant,
    period_min: Duration,
    completed_periods: u32,
    overall_min: Duration,
    /// Consecutive periods whose minimum RTT was close to `steady_rtt`.
    steady_periods: u32,
    steady_rtt: Duration,
}

impl PathDelay {
    /// Creates a path with the `base` of a similar one, so that a first sample inflated by queueing
    /// isn't mistaken for the base.
    pub fn with_base(base: Option<Duration>) -> Self {
        Self {
            base,
            ..Self::default()
        }
    }

    /// Records an RTT sample. If there is a [`StandingQueue`], returns its delay in excess of the
    /// target.
    ///
    /// `round_trip` may occasionally be an overestimate, for example after a retransmission. An
    /// underestimate would lower the base and slow the sender down until the base recovers.
    #[inline]
    pub fn observe(&mut self, now: Instant, round_trip: Duration) -> Option<Duration> {
        let base = self.base.map_or(round_trip, |base| base.min(round_trip));
        self.base = Some(base);

        // Longer paths have more hops, and therefore more jitter.
        let queueing = (round_trip - base).saturating_sub(base / 8);
        let excess = self.queue.observe(now, queueing);
        if self.queue.since().is_none() {
            self.trend = None;
            return None;
        }

        let trend = self.trend.get_or_insert(Trend::new(now, round_trip));
        let Some(new_base) = trend.observe(now, round_trip) else {
            return excess;
        };
        *self = Self {
            base: Some(new_base),
            ..Self::default()
        };
        None
    }

    /// Returns whether the latest sample's queueing delay exceeded the target, even if only due to
    /// a burst.
    pub const fn is_queueing(&self) -> bool {
        self.queue.since().is_some()
    }

    /// Returns the RTT without queueing delay, or `None` before the first sample.
    pub const fn base(&self) -> Option<Duration> {
        self.base
    }
}

impl Trend {
    fn new(now: Instant, round_trip: Duration) -> Self {
        Self {
            period_start: now,
            period_min: round_trip,
            completed_periods: 0,
            overall_min: round_trip,
            steady_periods: 0,
            steady_rtt: round_trip,
        }
    }

    /// Records an RTT sample.
    ///
    /// Returns a new base delay once the extra delay has lasted too long to be a queue.
    fn observe(&mut self, now: Instant, round_trip: Duration) -> Option<Duration> {
        let min_rtt = self.period_min;
        if now.since(self.period_start) < MEASUREMENT_PERIOD {
            self.period_min = min_rtt.min(round_trip);
            return None;
        }

        self.period_start = now;
        self.period_min = round_trip;
        self.completed_periods += 1;
        self.overall_min = self.overall_min.min(min_rtt);

        let tolerance = TARGET_DELAY / 4 + min_rtt / 32;
        if min_rtt.abs_diff(self.steady_rtt) <= tolerance {
            self.steady_periods += 1;
        } else {
            self.steady_periods = 1;
            self.steady_rtt = min_rtt;
        }

        if self.steady_periods < STEADY_PERIODS && self.completed_periods < PERIODS_MAX {
            return None;
        }
        Some(self.overall_min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn distance_is_no_queue() {
        let mut path = PathDelay::default();
        assert!((0..100).all(|step| {
            path.observe(Instant::ZERO + ms(10 * step), ms(80 + step.min(12)))
                .is_none()
        }));
        let excess = [1000, 1020].map(|at| path.observe(Instant::ZERO + ms(at), ms(95)));
        assert_eq!((excess, path.base()), ([None, Some(ms(3))], Some(ms(80))));
    }

    #[test]
    fn a_steady_delay_soon_becomes_the_base_and_a_changing_one_later() {
        let last_queue = |delay: fn(u64) -> u64| {
            let mut path = PathDelay::default();
            path.observe(Instant::ZERO, ms(1));
            let has_queue = |at: &u64| {
                path.observe(Instant::ZERO + ms(*at), ms(delay(*at)))
                    .is_some()
            };
            ((0..1250).step_by(10).filter(has_queue).last(), path.base())
        };
        assert_eq!(last_queue(|at| 30 + at % 20), (Some(190), Some(ms(30))));
        assert_eq!(
            last_queue(|at| 30 + at / 50 % 2 * 5),
            (Some(1190), Some(ms(30)))
        );
    }
}
