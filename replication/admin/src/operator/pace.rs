//! Rate limiting for commands that poll the nodes.

use std::time::Duration;

use r2p2::Instant;

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Limits polling to about 400 kbit/s. A status report is about 10 kB, and operators tend to poll a
/// node just when it needs its bandwidth to catch up.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(20);
/// Burst allowance, so that commands that wait only briefly aren't slowed down.
const BURST_MAX: Duration = Duration::from_secs(2);

/// A leaky bucket that lengthens the pauses between polls in proportion to the reply size.
#[derive(Debug, Default)]
pub(super) struct PollPacer {
    level: Duration,
    updated_at: Instant,
}

impl PollPacer {
    pub(super) fn record_reply(&mut self, now: Instant, len: usize) {
        let cost = PAUSE_PER_BYTE.saturating_mul(u32::try_from(len).unwrap_or(u32::MAX));
        let remaining = self.level.saturating_sub(now.since(self.updated_at));
        self.level = (remaining + cost).min(BURST_MAX + PAUSE_MAX);
        self.updated_at = now;
    }

    pub(super) fn next_pause(&self, now: Instant) -> Duration {
        self.level
            .saturating_sub(now.since(self.updated_at) + BURST_MAX)
            .max(PAUSE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_prompt_at_first_and_then_uses_little_bandwidth() {
        let mut pace = PollPacer::default();
        let mut now = Instant::ZERO;
        let mut pauses = Vec::new();
        for _ in 0..20 {
            pace.record_reply(now, 10_000);
            pauses.push(pace.next_pause(now).as_millis());
            now += pace.next_pause(now);
        }
        assert_eq!(
            (&pauses[..10], &pauses[12..]),
            (&[10; 10][..], &[200; 8][..])
        );
        pace.record_reply(now, usize::MAX);
        assert_eq!(
            [now, now + BURST_MAX].map(|now| pace.next_pause(now)),
            [PAUSE_MAX, PAUSE_MIN]
        );
    }
}
