//! Adjusts how many requests the gateway allows in flight, so that their delay stays near a target.
//!
//! By Little's law, the right limit is the group's reply rate times the target delay. As in BBR,
//! the gateway estimates that rate as the maximum over the last [`WINDOW_COUNT`] time windows. If
//! no request was refused during a window, the group may have had capacity to spare, so that window
//! can raise the estimate but not lower it.

use std::time::Duration;

use r2p2::Instant;

const WINDOW: Duration = Duration::from_millis(10);
const WINDOW_COUNT: usize = 10;
/// Keeps the limit from reaching 0, where it would stay. A lower `ceiling` takes precedence.
const LIMIT_MIN: usize = 16;

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    target: Duration,
    ceiling: usize,
    /// `None` before the first request.
    window_start: Option<Instant>,
    reply_count: u64,
    /// Whether a request was refused in this window.
    saturated: bool,
    /// Ring buffer of replies per second.
    rates: [f64; WINDOW_COUNT],
    next_slot: usize,
    limit: usize,
}

impl AdaptiveLimit {
    pub(super) fn new(target: Duration, ceiling: usize) -> Self {
        Self {
            target,
            ceiling,
            window_start: None,
            reply_count: 0,
            saturated: false,
            rates: [0.0; WINDOW_COUNT],
            next_slot: 0,
            limit: ceiling,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn record_request(&mut self, now: Instant, refused: bool) {
        self.advance_window(now);
        self.saturated |= refused;
    }

    pub(super) fn record_reply(&mut self, now: Instant) {
        self.advance_window(now);
        self.reply_count += 1;
    }

    /// Starts a new window if the current one has ended, and updates the limit from its reply rate.
    fn advance_window(&mut self, now: Instant) {
        let window_start = *self.window_start.get_or_insert(now);
        let elapsed = now.since(window_start);
        if elapsed < WINDOW {
            return;
        }

        let rate = self.reply_count as f64 / elapsed.as_secs_f64();
        if self.saturated || rate > self.max_rate() {
            // After a long gap, fill in every window that it covered.
            let windows_elapsed = elapsed.as_nanos() / WINDOW.as_nanos();
            for _ in 0..windows_elapsed.min(WINDOW_COUNT as u128) as usize {
                self.rates[self.next_slot] = rate;
                self.next_slot = (self.next_slot + 1) % WINDOW_COUNT;
            }

            let limit = self.max_rate() * self.target.as_secs_f64();
            let floor = LIMIT_MIN.min(self.ceiling);
            self.limit = (limit as usize).clamp(floor, self.ceiling);
        }

        self.window_start = Some(now);
        self.reply_count = 0;
        self.saturated = false;
    }

    fn max_rate(&self) -> f64 {
        self.rates.iter().copied().fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Simulates a server that takes `service` per request, with a latency of at least `least`, and
    /// a request every `interval`. Returns the reply rate and worst delay over the second half.
    fn run(
        pace: &mut AdaptiveLimit,
        start: Duration,
        service: Duration,
        least: Duration,
        interval: Duration,
        duration: Duration,
    ) -> (f64, Duration) {
        let begin = Instant::ZERO + start;
        let mut now = begin;
        let mut free_at = begin;
        let mut in_flight: VecDeque<(Instant, Instant)> = VecDeque::new();
        let mut answered = 0;
        let mut longest = Duration::ZERO;

        while now < begin + duration {
            while let Some(&(sent, done)) = in_flight.front().filter(|(_, done)| *done <= now) {
                in_flight.pop_front();
                pace.record_reply(done);
                if done >= begin + duration / 2 {
                    answered += 1;
                    longest = longest.max(done.since(sent));
                }
            }

            let refused = in_flight.len() >= pace.limit();
            pace.record_request(now, refused);
            if !refused {
                free_at = free_at.max(now) + service;
                in_flight.push_back((now, free_at.max(now + least)));
            }
            now += interval;
        }
        (answered as f64 / (duration / 2).as_secs_f64(), longest)
    }

    const MICRO: Duration = Duration::from_micros(1);

    #[test]
    fn refusing_overload_keeps_the_delay_near_its_target() {
        let target = Duration::from_millis(5);
        let mut pace = AdaptiveLimit::new(target, 100_000);
        // About 300,000 requests per second, for a server that can handle 100,000.
        let (rate, longest) = run(
            &mut pace,
            Duration::ZERO,
            10 * MICRO,
            100 * MICRO,
            3 * MICRO,
            Duration::from_secs(1),
        );
        assert!(rate > 98_000.0, "{rate}");
        assert!(longest < target * 13 / 10, "{longest:?}");
    }

    #[test]
    fn the_limit_adapts_in_both_directions() {
        let target = Duration::from_millis(5);
        let mut pace = AdaptiveLimit::new(target, 100_000);
        let second = Duration::from_secs(1);
        let (rate, _) = run(
            &mut pace,
            Duration::ZERO,
            10 * MICRO,
            100 * MICRO,
            2000 * MICRO,
            second,
        );
        assert!(
            rate < 510.0 && pace.limit() == LIMIT_MIN,
            "{rate} {}",
            pace.limit()
        );

        let (rate, _) = run(
            &mut pace,
            second,
            10 * MICRO,
            100 * MICRO,
            3 * MICRO,
            second,
        );
        assert!(rate > 98_000.0, "{rate}");

        let (rate, longest) = run(
            &mut pace,
            2 * second,
            100 * MICRO,
            200 * MICRO,
            3 * MICRO,
            second,
        );
        assert!(
            rate > 9800.0 && longest < target * 13 / 10,
            "{rate} {longest:?}"
        );
    }

    #[test]
    fn the_limit_stays_within_its_bounds() {
        let mut pace = AdaptiveLimit::new(Duration::from_millis(5), 8);
        run(
            &mut pace,
            Duration::ZERO,
            MICRO,
            MICRO,
            MICRO,
            Duration::from_millis(100),
        );
        assert_eq!(pace.limit(), 8);

        // The group never answers.
        let mut pace = AdaptiveLimit::new(Duration::from_millis(5), 1000);
        for ms in 0..300 {
            pace.record_request(Instant::ZERO + Duration::from_millis(ms), true);
        }
        assert_eq!(pace.limit(), LIMIT_MIN);
    }
}
