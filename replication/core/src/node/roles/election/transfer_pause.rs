//! Exponential backoff between the transfers of *deaf* leaders, which do not receive the clients'
//! requests (docs/internals/protocol/loss.md#missing-body).
//!
//! Clients that send only to followers make every leader seem deaf, and no node can tell that from
//! a real fault. A real fault needs one transfer, because the successor has received the requests.
//! So the first transfer begins at once, and each further one waits twice as long as the one
//! before.

use std::time::Duration;

use r2p2::Instant;

/// Length of the first pause between leader transfers, as a multiple of `deaf_window`. That setting
/// is the interval over which a leader checks whether client requests fail to reach it.
const FIRST_WINDOWS: u32 = 16;
/// Number of leader transfers after which the pause between them stops doubling.
const COUNT_MAX: u8 = 7;

/// State of the exponential backoff between leader transfers. A leader hands over its leadership
/// when the clients' requests do not reach it. This struct tracks the recent transfers of that kind
/// that this node knows of.
#[derive(Debug, Default)]
pub(crate) struct TransferPause {
    /// Number of recent leader transfers, at most [`COUNT_MAX`].
    count: u8,
    /// When this node last began, or heard of, a leader transfer whose cause was that the leader
    /// did not receive the clients' requests.
    last: Instant,
}

impl TransferPause {
    /// Returns the remaining backoff before a leader that does not receive the clients' requests
    /// may transfer its leadership. The backoff scales with `window`, the period over which a
    /// leader counts the requests that it has missed.
    pub(crate) fn remaining(&self, now: Instant, window: Duration) -> Duration {
        pause(self.count, window).saturating_sub(now.since(self.last))
    }

    /// Counts a leader transfer that this node begins. Returns the number of recent transfers, to
    /// be sent to the other members.
    pub(crate) fn begin(&mut self, now: Instant, window: Duration) -> u8 {
        self.note(now, window, self.recent(now, window) + 1);
        self.count
    }

    /// Records that a leader has begun to transfer its leadership because it does not receive the
    /// clients' requests. `count` is the number of such recent transfers, including this one. The
    /// backoff before the next transfer is a multiple of `window`, and doubles with each transfer.
    pub(crate) fn note(&mut self, now: Instant, window: Duration, count: u8) {
        *self = Self {
            count: count.max(self.recent(now, window)).min(COUNT_MAX),
            last: now,
        };
    }

    /// Returns the number of recent leader transfers, which determines the exponential backoff
    /// before the next one. The count resets to 0 only after twice the maximum backoff has passed
    /// without a transfer. So clients cannot provoke more frequent transfers by waiting for the
    /// reset.
    fn recent(&self, now: Instant, window: Duration) -> u8 {
        if now.since(self.last) < pause(COUNT_MAX, window).saturating_mul(2) {
            self.count
        } else {
            0
        }
    }
}

/// Returns the backoff before the next leader transfer. `count` is the number of transfers so far
/// that happened because the leader was not receiving client requests. The backoff is a multiple of
/// `window`, and doubles with each transfer.
fn pause(count: u8, window: Duration) -> Duration {
    count.checked_sub(1).map_or(Duration::ZERO, |doublings| {
        window.saturating_mul(FIRST_WINDOWS << doublings)
    })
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
