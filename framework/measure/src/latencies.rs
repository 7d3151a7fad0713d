//! Latency histograms.

use std::time::Duration;

use hdrhistogram::Histogram;
use r2p2::Instant;
use serde::Serialize;

/// A histogram of durations with unlimited range and 0.1% precision. Merging is lossless.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

/// A histogram's key figures.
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
        histogram.auto(true);
        Self(histogram)
    }
}

impl Latencies {
    /// Records a duration.
    pub fn record(&mut self, latency: Duration) {
        self.record_n(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), 1);
    }

    fn record_n(&mut self, nanos: u64, count: u64) {
        self.0
            .record_n(nanos, count)
            .expect("the histogram grows as needed");
    }

    /// Merges `other` into this histogram.
    pub fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("the histogram grows as needed");
    }

    /// Number of durations.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the `share` quantile, or zero if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_quantile(share))
    }

    /// Summarizes the histogram.
    pub fn summary(&self) -> Summary {
        let quantile_us = |share| self.quantile(share).as_nanos() as f64 / 1e3;
        Summary {
            count: self.count(),
            mean_us: self.0.mean() / 1e3,
            p50_us: quantile_us(0.5),
            p90_us: quantile_us(0.9),
            p99_us: quantile_us(0.99),
            p999_us: quantile_us(0.999),
            max_us: quantile_us(1.0),
        }
    }

    /// Returns the upper bound in µs and the count of each non-empty bucket.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        self.0
            .iter_recorded()
            .map(|bucket| {
                let upper_us = bucket.value_iterated_to() as f64 / 1e3;
                (upper_us, bucket.count_at_value())
            })
            .collect()
    }
}

/// Batches consecutive equal durations into one histogram update. Equal durations are common,
/// because the operations in a bundle start and end together.
#[derive(Debug, Default)]
pub(super) struct LatencyBatch {
    nanos: u64,
    count: u64,
}

impl LatencyBatch {
    #[inline]
    pub(super) fn record(&mut self, begin: Instant, end: Instant, latencies: &mut Latencies) {
        let nanos = end.as_nanos().saturating_sub(begin.as_nanos());
        if nanos != self.nanos {
            self.flush(latencies);
        }
        self.nanos = nanos;
        self.count += 1;
    }

    pub(super) fn flush(&mut self, latencies: &mut Latencies) {
        if self.count > 0 {
            latencies.record_n(self.nanos, std::mem::take(&mut self.count));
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
        fn a_merged_histogram_equals_one_that_recorded_all_values(
            one in durations(),
            two in durations(),
        ) {
            let mut a = Latencies::default();
            let mut b = Latencies::default();
            let mut both = Latencies::default();
            for &latency in &one {
                a.record(latency);
                both.record(latency);
            }
            for &latency in &two {
                b.record(latency);
                both.record(latency);
            }
            a.merge(&b);
            prop_assert_eq!(a.buckets(), both.buckets());
        }

        #[test]
        fn quantiles_match_the_sorted_values(
            mut all in prop::collection::vec(1..1_000_000_000_u64, 1..300),
            share in 0.0..=1.0_f64,
        ) {
            let mut latencies = Latencies::default();
            for &nanos in &all {
                latencies.record(Duration::from_nanos(nanos));
            }

            all.sort_unstable();
            let index = ((share * all.len() as f64).ceil() as usize).clamp(1, all.len()) - 1;
            let expected = all[index] as f64;
            let found = latencies.quantile(share).as_nanos() as f64;
            prop_assert!((found / expected - 1.0).abs() <= 1e-3, "{} for {}", found, expected);
        }
    }

    fn durations() -> impl Strategy<Value = Vec<Duration>> {
        prop::collection::vec((0..u64::MAX / 2).prop_map(Duration::from_nanos), 0..20)
    }
}
