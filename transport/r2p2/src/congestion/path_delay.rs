//! Separates the queues on a path from its length.

use std::time::Duration;

use super::StandingQueue;
use crate::Instant;

/// Time after which a delay that has not fallen counts as distance. Senders have slowed down for so
/// long in vain, so the route is longer now, or the queue is that of other traffic.
const PATIENCE: Duration = Duration::from_secs(1);
/// Minimum number of samples for that conclusion. A sender that pauses has few.
const SAMPLES_MIN: u32 = 6;

/// Watches the round trips of one path. The shortest one is its *base*, and the rest is queueing.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathDelay {
    base: Option<Duration>,
    queue: StandingQueue,
    /// Number of the samples since the queue has last drained, and the shortest of them.
    above: (u32, Duration),
}

impl PathDelay {
    /// Records a round trip. If the path has a [`StandingQueue`], returns its excess.
    ///
    /// `round_trip` may be too long now and then, for example after a retransmission. It must never
    /// be too short, because the base would then be wrong for a second.
    #[inline]
    pub fn observe(&mut self, now: Instant, round_trip: Duration) -> Option<Duration> {
        let base = self.base.map_or(round_trip, |base| base.min(round_trip));
        self.base = Some(base);
        // A long path has more hops, and so more jitter.
        let excess = self.queue.observe(now, (round_trip - base).saturating_sub(base / 8));
        let Some(since) = self.queue.since() else {
            self.above.0 = 0;
            return None;
        };
        let (samples, least) = self.above;
        let least = if samples == 0 { round_trip } else { least.min(round_trip) };
        self.above = (samples.saturating_add(1), least);
        if self.above.0 >= SAMPLES_MIN && now.since(since) >= PATIENCE {
            *self = Self { base: Some(least), ..Self::default() };
            return None;
        }
        excess
    }

    /// Returns the round trip of the empty path, or `None` before the first sample.
    pub const fn base(&self) -> Option<Duration> {
        self.base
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
        assert!((0..100).all(|step| path.observe(Instant::ZERO + ms(10 * step), ms(80 + step.min(12))).is_none()));
        let excess = [1000, 1020].map(|at| path.observe(Instant::ZERO + ms(at), ms(95)));
        assert_eq!((excess, path.base()), ([None, Some(ms(3))], Some(ms(80))));
    }

    #[test]
    fn a_delay_that_stays_for_a_second_becomes_the_base() {
        let mut path = PathDelay::default();
        path.observe(Instant::ZERO, ms(1));
        let queued = (1..200).filter(|step| path.observe(Instant::ZERO + ms(10 * step), ms(30 + step % 2)).is_some());
        assert_eq!(queued.last(), Some(100));
        assert_eq!(path.base(), Some(ms(30)));
    }
}
