//! The rising pause between leader transfers for deafness (protocol.md §7.1).
//!
//! Clients that send only to followers make every leader seem deaf, and no node can tell that from
//! a real fault. A real fault needs one transfer, because the successor has heard the clients. So
//! the first transfer begins at once, and each further one waits twice as long as the one before.

use std::time::Duration;

use r2p2::Instant;

/// Length of the first pause, in windows in which a leader judges whether it is deaf.
const FIRST_WINDOWS: u32 = 16;
/// Number of transfers from which the pause does not rise any more.
const COUNT_MAX: u8 = 7;

/// The recent transfers for deafness of all leaders, as far as this node knows them.
#[derive(Debug, Default)]
pub(crate) struct TransferPause {
    /// Number of transfers, at most [`COUNT_MAX`].
    count: u8,
    /// When this node began the last transfer, or heard of it.
    last: Instant,
}

impl TransferPause {
    /// Returns the time until the next transfer may begin. `window` is the time after which a
    /// leader judges whether it is deaf.
    pub(crate) fn remaining(&self, now: Instant, window: Duration) -> Duration {
        pause(self.count, window).saturating_sub(now.since(self.last))
    }

    /// Counts a transfer that this node begins. Returns the count for the other members.
    pub(crate) fn begin(&mut self, now: Instant, window: Duration) -> u8 {
        self.note(now, window, self.recent(now, window) + 1);
        self.count
    }

    /// Notes that a leader has begun the transfer with the number `count`.
    pub(crate) fn note(&mut self, now: Instant, window: Duration, count: u8) {
        *self = Self { count: count.max(self.recent(now, window)).min(COUNT_MAX), last: now };
    }

    /// Returns the number of transfers that still count. They are forgotten only after twice the
    /// longest pause, so that clients gain nothing by waiting for that.
    fn recent(&self, now: Instant, window: Duration) -> u8 {
        if now.since(self.last) < pause(COUNT_MAX, window).saturating_mul(2) { self.count } else { 0 }
    }
}

/// Returns the pause that follows `count` transfers.
fn pause(count: u8, window: Duration) -> Duration {
    count.checked_sub(1).map_or(Duration::ZERO, |doublings| window.saturating_mul(FIRST_WINDOWS << doublings))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(500);

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn the_pause_doubles_up_to_its_limit() {
        let (mut pause, mut now) = (TransferPause::default(), at(0));
        for seconds in [0, 8, 16, 32, 64, 128, 256, 512, 512] {
            assert_eq!(pause.remaining(now, WINDOW), Duration::from_secs(seconds));
            now += Duration::from_secs(seconds);
            assert!(pause.remaining(now, WINDOW).is_zero());
            pause.begin(now, WINDOW);
        }
    }

    #[test]
    fn transfers_of_other_leaders_count_once() {
        let mut pause = TransferPause::default();
        for count in [2, 2, 1] {
            pause.note(at(5), WINDOW, count);
        }
        assert_eq!(pause.remaining(at(6), WINDOW), Duration::from_secs(15));
        assert_eq!(pause.begin(at(21), WINDOW), 3);
        pause.note(at(22), WINDOW, u8::MAX);
        assert_eq!(pause.remaining(at(22), WINDOW), Duration::from_secs(512));
    }

    #[test]
    fn transfers_are_forgotten_after_twice_the_longest_pause() {
        for (later, count) in [(1023, 4), (1024, 1)] {
            let mut pause = TransferPause::default();
            pause.note(at(0), WINDOW, 3);
            assert_eq!(pause.begin(at(later), WINDOW), count);
        }
    }
}
