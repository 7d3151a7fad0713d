use std::time::Duration;

use super::TARGET_DELAY;
use crate::Instant;

/// How long the delay must stay above target. A busy machine can deschedule a thread for about half
/// this long, and the resulting backlog isn't overload.
const INTERVAL: Duration = Duration::from_millis(20);

/// Distinguishes a queue that doesn't drain from a burst, like CoDel (RFC 8289).
#[derive(Clone, Copy, Debug, Default)]
pub struct StandingQueue {
    since: Option<Instant>,
}

impl StandingQueue {
    /// Records a message's queueing delay. Once the delay has stayed above [`TARGET_DELAY`] for 20
    /// ms, returns the excess.
    #[inline]
    pub fn observe(&mut self, now: Instant, wait: Duration) -> Option<Duration> {
        if wait <= TARGET_DELAY {
            self.since = None;
            return None;
        }

        let since = *self.since.get_or_insert(now);
        if now.since(since) < INTERVAL {
            return None;
        }
        Some(wait - TARGET_DELAY)
    }

    /// Returns when the delay rose above the target, or `None` if it is currently within it.
    pub const fn since(&self) -> Option<Instant> {
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_short_wait_shows_that_the_queue_has_drained() {
        let mut queue = StandingQueue::default();
        let ms = Duration::from_millis;
        let mut excess = |at, wait| {
            queue
                .observe(Instant::ZERO + ms(at), ms(wait))
                .map(|excess| excess.as_millis())
        };
        assert_eq!(
            [excess(0, 9), excess(19, 9), excess(20, 5)],
            [None, None, Some(3)]
        );
        assert_eq!(
            [excess(21, 2), excess(22, 9), excess(41, 9), excess(42, 9)],
            [None, None, None, Some(7)]
        );
    }
}
