//! Learns how long a commit takes when nothing queues.
//!
//! The fastest commit is a poor guide, because a disk's syncs can vary by a factor of twenty. The
//! current commits are no guide either, and neither are the disk waits that nodes report: on a disk
//! whose bandwidth is exhausted, they grow with the queue and would excuse any length. So only
//! commits with few entries in flight may raise the estimate.

use std::time::Duration;

use r2p2::congestion::TARGET_DELAY;

/// The duration of a slow but ordinary commit, without queueing.
#[derive(Debug, Default)]
pub(super) struct UsualDelay {
    usual: Option<Duration>,
    /// The same estimate over all commits. It lowers `usual` if a disk speeds up under load.
    recent: Option<Duration>,
}

impl UsualDelay {
    pub(super) fn get(&self) -> Duration {
        self.usual.unwrap_or_default()
    }

    pub(super) fn observe(&mut self, delay: Duration, is_queue_short: bool) {
        let recent = follow(self.recent, delay);
        let usual = match self.usual {
            Some(usual) if !is_queue_short => usual,
            usual => follow(usual, delay),
        };
        self.recent = Some(recent);
        self.usual = Some(usual.min(recent));
    }
}

/// A moving average that rises quickly and falls slowly, so that it stays near the longer delays.
fn follow(estimate: Option<Duration>, delay: Duration) -> Duration {
    let estimate = estimate.unwrap_or(delay);
    if delay > estimate {
        // The limit keeps a single stall from hiding a queue for long.
        estimate + ((delay - estimate) / 2).min(estimate + TARGET_DELAY)
    } else {
        estimate - (estimate - delay) / 16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimate in milliseconds after runs of (count, milliseconds, is the queue
    /// short).
    fn after(runs: &[(usize, u64, bool)]) -> u128 {
        let mut usual = UsualDelay::default();
        for &(count, millis, is_queue_short) in runs {
            for _ in 0..count {
                usual.observe(Duration::from_millis(millis), is_queue_short);
            }
        }
        (usual.get().as_micros() + 500) / 1000
    }

    #[test]
    fn a_long_queue_can_lower_the_estimate_but_not_raise_it() {
        assert_eq!(after(&[(1, 10, true), (100, 50, true)]), 50);
        assert_eq!(after(&[(1, 10, true), (100, 50, false)]), 10);
        assert_eq!(after(&[(1, 10, true), (100, 3, false)]), 3);
    }

    #[test]
    fn one_stall_raises_the_estimate_only_a_little() {
        assert_eq!(after(&[(1, 10, true), (1, 5_000, true)]), 22);
    }
}
