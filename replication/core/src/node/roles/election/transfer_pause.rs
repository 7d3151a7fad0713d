//! Keeps leadership from being passed around continuously when no leader receives the clients'
//! requests.
//!
//! A leader is *deaf* if it hears its followers but not the clients, and it then transfers
//! leadership to another node. If the leader's network is at fault, a single transfer solves the
//! problem. But clients that send only to followers make every leader look deaf, and a leader can't
//! tell the two cases apart. The first transfer is therefore immediate, and the pause before each
//! further one doubles.
//!
//! See docs/internals/protocol/loss.md#missing-body.

use std::time::Duration;

use r2p2::Instant;

/// Length of the first pause, in multiples of `deaf_window`.
const FIRST_PAUSE_WINDOWS: u32 = 16;
/// Number of transfers after which the pause stops doubling.
const COUNT_MAX: u8 = 7;

#[derive(Debug, Default)]
pub(crate) struct TransferPause {
    count: u8,
    /// When this node last started or heard of a transfer.
    last_transfer_at: Instant,
}

impl TransferPause {
    pub(crate) fn remaining(&self, now: Instant, window: Duration) -> Duration {
        pause_after_transfers(self.count, window).saturating_sub(now.since(self.last_transfer_at))
    }

    /// Returns the count to send to the other members.
    pub(crate) fn begin_transfer(&mut self, now: Instant, window: Duration) -> u8 {
        self.record(now, window, self.recent_transfers(now, window) + 1);
        self.count
    }

    /// Records the start of a transfer.
    ///
    /// `count` is the number of recent transfers, including this one.
    pub(crate) fn record(&mut self, now: Instant, window: Duration, count: u8) {
        *self = Self {
            count: count.max(self.recent_transfers(now, window)).min(COUNT_MAX),
            last_transfer_at: now,
        };
    }

    /// Number of recent transfers.
    ///
    /// The count resets only after twice the longest pause, so clients can't provoke more frequent
    /// transfers by waiting it out.
    fn recent_transfers(&self, now: Instant, window: Duration) -> u8 {
        if now.since(self.last_transfer_at)
            < pause_after_transfers(COUNT_MAX, window).saturating_mul(2)
        {
            self.count
        } else {
            0
        }
    }
}

fn pause_after_transfers(count: u8, window: Duration) -> Duration {
    match count {
        0 => Duration::ZERO,
        _ => window.saturating_mul(FIRST_PAUSE_WINDOWS << (count - 1)),
    }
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
        let mut pause = TransferPause::default();
        let mut now = at(0);
        for seconds in [0, 8, 16, 32, 64, 128, 256, 512, 512] {
            assert_eq!(pause.remaining(now, WINDOW), Duration::from_secs(seconds));
            now += Duration::from_secs(seconds);
            assert!(pause.remaining(now, WINDOW).is_zero());
            pause.begin_transfer(now, WINDOW);
        }
    }

    #[test]
    fn transfers_of_other_leaders_count_once() {
        let mut pause = TransferPause::default();
        for count in [2, 2, 1] {
            pause.record(at(5), WINDOW, count);
        }
        assert_eq!(pause.remaining(at(6), WINDOW), Duration::from_secs(15));
        assert_eq!(pause.begin_transfer(at(21), WINDOW), 3);
        pause.record(at(22), WINDOW, u8::MAX);
        assert_eq!(pause.remaining(at(22), WINDOW), Duration::from_secs(512));
    }

    #[test]
    fn transfers_are_forgotten_after_twice_the_longest_pause() {
        for (later, count) in [(1023, 4), (1024, 1)] {
            let mut pause = TransferPause::default();
            pause.record(at(0), WINDOW, 3);
            assert_eq!(pause.begin_transfer(at(later), WINDOW), count);
        }
    }
}
