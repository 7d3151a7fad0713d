//! Adaptive limit on the requests in flight, for a target delay.
//!
//! By Little's law the delay of a reply is the number of requests in flight divided by the rate of
//! replies. The limit is therefore the rate times the target delay. The rate is the highest of the
//! last [`WINDOWS`] windows, as in BBR. In a window without refusals the load may have been low, so
//! it counts only if its rate exceeds the known one.
//!
//! If the limit is too low, each window has a higher rate than the one before, and the limit rises.
//! This requires a target above the minimum delay of a reply. If the group gets slower, its earlier
//! rates are forgotten after [`WINDOWS`] windows.

use std::time::Duration;

use r2p2::Instant;

/// Length of one window in which the reply rate is measured.
const WINDOW: Duration = Duration::from_millis(10);
/// Number of measurement windows whose reply rates are remembered.
const WINDOWS: usize = 10;
/// Lowest value of the adaptive limit on requests in flight, unless the configured maximum is
/// lower. With 0 no request would ever be answered.
const FLOOR: usize = 16;

/// Limit on the requests in flight: the measured rate of replies times a target delay.
#[derive(Debug)]
pub(super) struct Pace {
    target: Duration,
    ceiling: usize,
    /// Start of the current interval over which the gateway measures the rate of replies, or `None`
    /// before the first request.
    began: Option<Instant>,
    completed: u64,
    /// Whether the gateway has refused a request in the current measurement interval, which means
    /// that the nodes had as many requests in flight as permitted.
    saturated: bool,
    /// Ring buffer of the reply rates, in replies per second, of the last measuring intervals.
    rates: [f64; WINDOWS],
    next: usize,
    limit: usize,
}

impl Pace {
    /// Creates an adaptive limit on the requests in flight that aims at the reply delay `target`.
    /// It starts at `ceiling` and never exceeds it.
    pub(super) fn new(target: Duration, ceiling: usize) -> Self {
        Self {
            target,
            ceiling,
            began: None,
            completed: 0,
            saturated: false,
            rates: [0.0; WINDOWS],
            next: 0,
            limit: ceiling,
        }
    }

    /// Returns the limit on the requests in flight.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Records that a client request arrived at the gateway, and whether admission control refused
    /// it. A refusal marks the current measurement interval as saturated.
    pub(super) fn wanted(&mut self, now: Instant, refused: bool) {
        self.roll(now);
        self.saturated |= refused;
    }

    /// Records that a request was answered.
    pub(super) fn completed(&mut self, now: Instant) {
        self.roll(now);
        self.completed += 1;
    }

    fn roll(&mut self, now: Instant) {
        let began = *self.began.get_or_insert(now);
        let elapsed = now.since(began);
        if elapsed < WINDOW {
            return;
        }
        let rate = self.completed as f64 / elapsed.as_secs_f64();
        // A long window replaces as many windows as fit into it.
        let windows = (elapsed.as_nanos() / WINDOW.as_nanos()).min(WINDOWS as u128) as usize;
        if self.saturated || rate > self.highest() {
            for _ in 0..windows {
                self.rates[self.next] = rate;
                self.next = (self.next + 1) % WINDOWS;
            }
            let limit = self.highest() * self.target.as_secs_f64();
            self.limit = (limit as usize).clamp(FLOOR.min(self.ceiling), self.ceiling);
        }
        (self.began, self.completed, self.saturated) = (Some(now), 0, false);
    }

    fn highest(&self) -> f64 {
        self.rates.iter().copied().fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Simulates a server that answers one request every `service`, and none earlier than after
    /// `least`. A request arrives every `interval` for `duration`. Returns the replies per second
    /// and the longest delay in the second half.
    fn run(
        pace: &mut Pace,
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
                pace.completed(done);
                if done >= begin + duration / 2 {
                    answered += 1;
                    longest = longest.max(done.since(sent));
                }
            }
            let refused = in_flight.len() >= pace.limit();
            pace.wanted(now, refused);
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
        let mut pace = Pace::new(target, 100_000);
        // The server can answer 100 000 requests per second, and 300 000 arrive.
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
        let mut pace = Pace::new(target, 100_000);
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
            rate < 510.0 && pace.limit() == FLOOR,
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
        let mut pace = Pace::new(Duration::from_millis(5), 8);
        run(
            &mut pace,
            Duration::ZERO,
            MICRO,
            MICRO,
            MICRO,
            Duration::from_millis(100),
        );
        assert_eq!(pace.limit(), 8);
        // The group answers no request.
        let mut pace = Pace::new(Duration::from_millis(5), 1000);
        for ms in 0..300 {
            pace.wanted(Instant::ZERO + Duration::from_millis(ms), true);
        }
        assert_eq!(pace.limit(), FLOOR);
    }
}
