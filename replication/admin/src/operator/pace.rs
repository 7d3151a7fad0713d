//! Limits the rate at which an operator command polls the nodes.

use std::time::Duration;

use r2p2::Instant;

/// Shortest pause between two polls, or between two attempts of a command.
const PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two polls.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Delay that each byte of a reply adds before later polls. It limits polling to about 400 kbit/s.
/// A status report has about 10 kB, and operators tend to poll a node just when it needs its
/// bandwidth to catch up.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(20);
/// Burst allowance of the limit on the polling rate. Each reply incurs a delay in proportion to its
/// size, and only accumulated delay beyond this allowance lengthens the pauses between polls. So a
/// command that waits only briefly is not slowed down.
const SAVED_MAX: Duration = Duration::from_secs(2);

/// A rate limiter that lengthens the pauses between polls by the size of their replies.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Level of the leaky bucket that limits polling, as of the time `at`. Each reply adds a delay
    /// in proportion to its size, and the level drains as time passes.
    used: Duration,
    at: Instant,
}

impl Pace {
    /// Notes a reply of `len` bytes.
    pub(super) fn note(&mut self, now: Instant, len: usize) {
        let cost = PAUSE_PER_BYTE.saturating_mul(u32::try_from(len).unwrap_or(u32::MAX));
        (self.used, self.at) = (
            (self.used.saturating_sub(now.since(self.at)) + cost).min(SAVED_MAX + PAUSE_MAX),
            now,
        );
    }

    /// Returns how long an operator's command must pause before it polls the nodes again.
    pub(super) fn pause(&self, now: Instant) -> Duration {
        self.used
            .saturating_sub(now.since(self.at) + SAVED_MAX)
            .max(PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_prompt_at_first_and_then_draws_little() {
        let mut pace = Pace::default();
        let mut now = Instant::ZERO;
        let mut pauses = Vec::new();
        for _ in 0..20 {
            pace.note(now, 10_000);
            pauses.push(pace.pause(now).as_millis());
            now += pace.pause(now);
        }
        assert_eq!(
            (&pauses[..10], &pauses[12..]),
            (&[10; 10][..], &[200; 8][..])
        );
        pace.note(now, usize::MAX);
        assert_eq!(
            [now, now + SAVED_MAX].map(|now| pace.pause(now)),
            [PAUSE_MAX, PAUSE]
        );
    }
}
