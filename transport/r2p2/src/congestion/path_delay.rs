//! Separates the queueing delay on a path from its propagation delay.

use std::time::Duration;

use super::{StandingQueue, TARGET_DELAY};
use crate::Instant;

/// Minimum length of a measurement period. The shortest round trip of each period shows the trend
/// of the delay.
const PERIOD: Duration = Duration::from_millis(50);
/// Number of measurement periods after which a steady extra delay counts as propagation delay, and
/// no longer as a queue.
const STEADY_PERIODS: u32 = 4;
/// Number of measurement periods after which any lasting extra delay counts as propagation delay,
/// and no longer as a queue.
const PERIODS_MAX: u32 = 24;

/// Watches the round trips of one path. The shortest one is its *base*, and the rest is queueing.
///
/// A delay that stays although the senders slow down becomes the new base: the route is longer now,
/// or the queue is that of other traffic. Otherwise a sender would yield to a TCP flow until it
/// sends nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathDelay {
    base: Option<Duration>,
    queue: StandingQueue,
    /// Trend of the round trips since the queue last drained; `None` while there is no queue.
    trend: Option<Trend>,
}

#[derive(Clone, Copy, Debug)]
struct Trend {
    /// Start of the current measurement period, and the shortest round trip measured in it.
    period: (Instant, Duration),
    /// Number of complete measurement periods, and the shortest round trip in all of them.
    all: (u32, Duration),
    /// The current streak of measurement periods with about the same minimum round trip: (number of
    /// periods, minimum round trip of the streak's first period).
    steady: (u32, Duration),
}

impl PathDelay {
    /// Creates a path whose base (the round trip without a queue) is assumed to be `base`, from a
    /// similar path. Without this, a first sample that meets a queue would be mistaken for the
    /// base.
    pub fn like(base: Option<Duration>) -> Self {
        Self {
            base,
            ..Self::default()
        }
    }

    /// Records a round-trip time. If the path has a [`StandingQueue`], returns by how much the
    /// queueing delay exceeds the target delay.
    ///
    /// `round_trip` may be too long now and then, for example after a retransmission. It must not
    /// be too short, because the minimum serves as the estimate of the propagation delay. The
    /// sender would slow down until that estimate has risen again.
    #[inline]
    pub fn observe(&mut self, now: Instant, round_trip: Duration) -> Option<Duration> {
        let base = self.base.map_or(round_trip, |base| base.min(round_trip));
        self.base = Some(base);
        // A long path has more hops, and so more jitter.
        let excess = self
            .queue
            .observe(now, (round_trip - base).saturating_sub(base / 8));
        if self.queue.since().is_none() {
            self.trend = None;
            return None;
        }
        let begun = Trend {
            period: (now, round_trip),
            all: (0, round_trip),
            steady: (0, round_trip),
        };
        let Some(base) = self.trend.get_or_insert(begun).distance(now, round_trip) else {
            return excess;
        };
        *self = Self {
            base: Some(base),
            ..Self::default()
        };
        None
    }

    /// Returns whether the latest round trip had a queueing delay above the target delay, whether
    /// from a burst or from a standing queue.
    pub const fn has_waited(&self) -> bool {
        self.queue.since().is_some()
    }

    /// Returns the path's round-trip time without queueing delay, or `None` before the first
    /// sample.
    pub const fn base(&self) -> Option<Duration> {
        self.base
    }
}

impl Trend {
    /// Records a round trip. Returns a new base (round trip without a queue) if the extra delay has
    /// lasted so long that it no longer counts as a queue.
    fn distance(&mut self, now: Instant, round_trip: Duration) -> Option<Duration> {
        let (start, least) = self.period;
        if now.since(start) < PERIOD {
            self.period.1 = least.min(round_trip);
            return None;
        }
        self.period = (now, round_trip);
        self.all = (self.all.0 + 1, self.all.1.min(least));
        let is_steady = least.abs_diff(self.steady.1) <= TARGET_DELAY / 4 + least / 32;
        self.steady = if is_steady {
            (self.steady.0 + 1, self.steady.1)
        } else {
            (1, least)
        };
        (self.steady.0 >= STEADY_PERIODS || self.all.0 >= PERIODS_MAX).then_some(self.all.1)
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
