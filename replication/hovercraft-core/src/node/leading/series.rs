//! Decides which requests take the fast path (protocol.md §5.13).
//!
//! The leader sees no answers, only the time until a client's next request. The first requests of a
//! series take the normal path, and show how long that time is without the fast path.

use std::time::Duration;

use r2p2::Instant;

use crate::id::LogIndex;

/// Number of requests of a series that take the normal path.
const NORMAL: u32 = 8;
/// Time without a request that ends a series, beyond the think time of clients.
const GAP_MAX: Duration = Duration::from_millis(1);
/// Gaps that differ by less than this part of the think time count as equal, because a client's
/// work varies.
const JITTER_DIVISOR: u32 = 8;
/// The fast path has failed when it was slower so many times more often than it was faster.
const SLOWER_MAX: u32 = 16;
/// It has also failed if a series times out within so many fast requests. A heartbeat may save the
/// first ones.
const TRIAL: u32 = 4;
/// Number of fast requests without a failure after which pauses are short again.
const PROVEN: u32 = 64;
/// Time without the fast path after it has failed. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The present series, and the pause after a failure.
#[derive(Debug, Default)]
pub(super) struct SeriesWatch {
    think_time: Duration,
    series: Series,
    /// The first fast entry of the latest series that has one, and when it was ordered.
    first_fast: (LogIndex, Instant),
    /// Number of fast requests since the last failure.
    fast: u32,
    /// Rises with each gap that is longer than on the normal path, and falls with each other one.
    slower: u32,
    pause: Duration,
    paused_until: Instant,
}

/// Consecutive entries of one client, each of which was ordered soon after the answer to the one
/// before.
#[derive(Debug, Default)]
struct Series {
    client: u64,
    /// Index of the last entry, and when it was ordered.
    last: (LogIndex, Instant),
    /// Number of measured gaps on the normal path, and their sum.
    normal: (u32, Duration),
    /// Number of entries that took the fast path.
    fast: u32,
}

impl SeriesWatch {
    pub(super) fn new(think_time: Duration) -> Self {
        Self { think_time, ..Self::default() }
    }

    /// Time without a request that ends a series.
    pub(super) fn gap_max(&self) -> Duration {
        GAP_MAX + self.think_time
    }

    /// Notes an entry whose client has all earlier answers. Returns whether it may take the fast
    /// path.
    pub(super) fn admits(&mut self, now: Instant, client: u64, index: LogIndex) -> bool {
        let (gap_max, series) = (self.gap_max(), &mut self.series);
        let (before, at) = std::mem::replace(&mut series.last, (index, now));
        let gap = now.since(at);
        let has_ended = gap >= gap_max || (series.client, before + 1) != (client, index);
        if series.normal.0 < NORMAL {
            series.normal = (series.normal.0 + 1, series.normal.1 + gap);
        } else if series.fast > 0 && !has_ended {
            let is_slower = gap.saturating_sub(self.think_time / JITTER_DIVISOR) * NORMAL > series.normal.1;
            self.slower = if is_slower { self.slower + 1 } else { self.slower.saturating_sub(1) };
        }
        if self.slower >= SLOWER_MAX || (1..=TRIAL).contains(&series.fast) && gap >= gap_max {
            self.fail(at);
        }
        if has_ended || now < self.paused_until {
            self.series = Series { client, last: (index, now), ..Series::default() };
        }
        self.series.normal.0 == NORMAL
    }

    /// Notes that the last entry has taken the fast path.
    pub(super) fn sent_fast(&mut self) {
        self.series.fast = self.series.fast.saturating_add(1);
        self.fast = self.fast.saturating_add(1);
        if self.series.fast == 1 {
            self.first_fast = self.series.last;
        }
    }

    /// Notes that a client has sent the request of an entry again.
    pub(super) fn retransmitted(&mut self, now: Instant, index: LogIndex) {
        // An earlier copy is a duplicate, and no sign of a timeout.
        if index == self.first_fast.0 && now >= self.first_fast.1 + GAP_MAX {
            self.fail(now);
        }
    }

    fn fail(&mut self, at: Instant) {
        if at >= self.paused_until && !mutated!(FastPathNeverPaused) {
            self.pause = if self.fast >= PROVEN { PAUSE_MIN } else { (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX) };
            (self.paused_until, self.fast, self.slower) = (at + self.pause, 0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 10 000 requests take the fast path, if one takes 100 µs on the normal
    /// path.
    fn fast_requests(
        fast_us: fn(LogIndex) -> u64,
        mut after_fast: impl FnMut(&mut SeriesWatch, Instant, LogIndex),
    ) -> u32 {
        let (mut watch, mut now, mut count) = (SeriesWatch::default(), Instant::ZERO, 0);
        for index in 1..=10_000 {
            let is_fast = watch.admits(now, 7, index);
            if is_fast {
                count += 1;
                watch.sent_fast();
                after_fast(&mut watch, now, index);
            }
            now += Duration::from_micros(if is_fast { fast_us(index) } else { 100 });
        }
        count
    }

    #[test]
    fn single_delays_and_duplicates_do_not_pause_the_fast_path() {
        assert_eq!(fast_requests(|_| 70, SeriesWatch::retransmitted), 10_000 - NORMAL);
        assert_eq!(fast_requests(|index| if index % 5 == 0 { 900 } else { 70 }, |_, _, _| {}), 10_000 - NORMAL);
    }

    #[test]
    fn a_think_time_permits_longer_gaps_that_vary() {
        for (think_us, fast_us, stays) in [(0, 1500, false), (3000, 1875, true), (3000, 1876, false)] {
            let (mut watch, mut now) = (SeriesWatch::new(Duration::from_micros(think_us)), Instant::ZERO);
            for index in 1..40 {
                let is_fast = watch.admits(now, 7, index);
                if is_fast {
                    watch.sent_fast();
                }
                now += Duration::from_micros(if is_fast { fast_us } else { 1500 });
            }
            assert_eq!(watch.admits(now, 7, 40), stays, "{think_us} µs, {fast_us} µs");
        }
    }

    /// The attempts begin after 0, 0.1, 0.3 and 0.7 s.
    #[test]
    fn a_slower_fast_path_is_tried_less_and_less() {
        assert_eq!(fast_requests(|_| 150, |_, _, _| {}), 4 * SLOWER_MAX);
        assert_eq!(fast_requests(|_| 1000, |_, _, _| {}), 4);
    }

    #[test]
    fn a_retransmission_pauses_the_fast_path_after_the_end_of_its_series() {
        let interrupt = |watch: &mut SeriesWatch, now: Instant, index| {
            watch.admits(now, 8, index + 1);
            watch.retransmitted(now + GAP_MAX, index);
        };
        assert_eq!(fast_requests(|_| 70, interrupt), 4);
    }
}
