//! Distinguishes a queue that does not drain from a burst, as CoDel does (RFC 8289).

use std::time::Duration;

use super::TARGET_DELAY;
use crate::Instant;

/// Time for which all waits must exceed the target delay before a queue counts as standing. A busy
/// machine deschedules a thread for about half as long, and the backlog from that pause is no
/// overload.
const INTERVAL: Duration = Duration::from_millis(20);

/// Detects a standing queue, one that does not drain, from the waiting times of its messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandingQueue {
    /// Start of the current unbroken series of waits above the target delay. `None` if the latest
    /// wait was within the target.
    since: Option<Instant>,
}

impl StandingQueue {
    /// Records that a message has waited for `wait`. If all waits of the last 20 ms have exceeded
    /// [`TARGET_DELAY`], returns by how much this one does.
    #[inline]
    pub fn observe(&mut self, now: Instant, wait: Duration) -> Option<Duration> {
        if wait <= TARGET_DELAY {
            self.since = None;
            return None;
        }
        (now.since(*self.since.get_or_insert(now)) >= INTERVAL).then(|| wait - TARGET_DELAY)
    }

    /// Returns the time since which every message has waited in the queue for longer than the
    /// target delay. `None` if the latest wait was within the target.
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
