//! Latency histogram that records every operation.

use std::time::Duration;

use hdrhistogram::Histogram;
use r2p2::Instant;
use serde::Serialize;

/// Histogram of durations of any length in nanoseconds, accurate to 0.1 %. Merging histograms loses
/// no information.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

/// Summary of a histogram for reports.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Summary {
    /// Number of operations.
    pub count: u64,
    /// Mean in µs.
    pub mean_us: f64,
    /// Median in µs.
    pub p50_us: f64,
    /// 90th percentile in µs.
    pub p90_us: f64,
    /// 99th percentile in µs.
    pub p99_us: f64,
    /// 99.9th percentile in µs.
    pub p999_us: f64,
    /// Longest duration in µs.
    pub max_us: f64,
}

impl Default for Latencies {
    fn default() -> Self {
        let mut histogram = Histogram::new(3).expect("a precision of three digits is valid");
        // The histogram grows as needed, so it neither truncates nor rejects a value.
        histogram.auto(true);
        Self(histogram)
    }
}

impl Latencies {
    /// Adds a duration.
    pub fn record(&mut self, latency: Duration) {
        self.record_times(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), 1);
    }

    /// Records the duration `nanos`, in nanoseconds, `times` times.
    fn record_times(&mut self, nanos: u64, times: u64) {
        self.0
            .record_n(nanos, times)
            .expect("the histogram grows as needed");
    }

    /// Adds all durations of another histogram.
    pub fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("the histogram grows as needed");
    }

    /// Number of durations.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Duration that the given share of operations did not exceed; zero if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_quantile(share))
    }

    /// Summary for reports.
    pub fn summary(&self) -> Summary {
        let us = |share| self.quantile(share).as_nanos() as f64 / 1e3;
        Summary {
            count: self.count(),
            mean_us: self.0.mean() / 1e3,
            p50_us: us(0.5),
            p90_us: us(0.9),
            p99_us: us(0.99),
            p999_us: us(0.999),
            max_us: us(1.0),
        }
    }

    /// Upper bound in µs and count of every non-empty bucket, which is the complete content of the
    /// histogram.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        self.0
            .iter_recorded()
            .map(|bucket| {
                (
                    bucket.value_iterated_to() as f64 / 1e3,
                    bucket.count_at_value(),
                )
            })
            .collect()
    }
}

/// A run of equal durations that are recorded in the histogram together. Such runs are common,
/// because operations that share one request (a bundle) begin and end at the same time.
#[derive(Debug, Default)]
pub(super) struct Run {
    nanos: u64,
    times: u64,
}

impl Run {
    /// Adds the time from `begin` to `end` to the run. If that time differs from the run's
    /// duration, first flushes the run to `latencies`.
    #[inline]
    pub(super) fn record(&mut self, begin: Instant, end: Instant, latencies: &mut Latencies) {
        let nanos = end.as_nanos().saturating_sub(begin.as_nanos());
        if nanos != self.nanos {
            self.flush(latencies);
        }
        (self.nanos, self.times) = (nanos, self.times + 1);
    }

    /// Records the durations of this run in `latencies`, and empties the run.
    pub(super) fn flush(&mut self, latencies: &mut Latencies) {
        if self.times > 0 {
            latencies.record_times(self.nanos, std::mem::take(&mut self.times));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zero_and_very_long_durations_are_recorded() {
        let mut latencies = Latencies::default();
        latencies.record(Duration::ZERO);
        latencies.record(Duration::from_secs(10_000));
        let summary = latencies.summary();
        assert_eq!(summary.count, 2);
        assert!((summary.max_us / 1e10 - 1.0).abs() < 1e-3);
        assert_eq!(
            latencies
                .buckets()
                .iter()
                .map(|(_, count)| count)
                .sum::<u64>(),
            2
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(256, 32)))]

        #[test]
        fn a_merged_histogram_equals_one_that_recorded_all_values(one in durations(), two in durations()) {
            let mut a = Latencies::default();
            let mut b = Latencies::default();
            let mut both = Latencies::default();
            one.iter().for_each(|&latency| a.record(latency));
            two.iter().for_each(|&latency| b.record(latency));
            one.iter().chain(&two).for_each(|&latency| both.record(latency));
            a.merge(&b);
            prop_assert_eq!(a.buckets(), both.buckets());
        }

        #[test]
        fn quantiles_match_the_sorted_values(mut all in prop::collection::vec(1..1_000_000_000_u64, 1..300), share in 0.0..=1.0_f64) {
            let mut latencies = Latencies::default();
            all.iter().for_each(|&nanos| latencies.record(Duration::from_nanos(nanos)));
            all.sort_unstable();
            let place = ((share * all.len() as f64).ceil() as usize).clamp(1, all.len()) - 1;
            let found = latencies.quantile(share).as_nanos() as f64;
            prop_assert!((found / all[place] as f64 - 1.0).abs() <= 1e-3, "{} for {}", found, all[place]);
        }
    }

    fn durations() -> impl Strategy<Value = Vec<Duration>> {
        prop::collection::vec((0..u64::MAX / 2).prop_map(Duration::from_nanos), 0..20)
    }
}
