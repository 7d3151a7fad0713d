use std::time::Duration;

/// Buckets per power of two, which bounds a quantile's error to 25%.
const SUB_BUCKETS: usize = 4;
/// Index of the overflow bucket, for durations above 2^24 µs (16.8 s).
const OVERFLOW_BUCKET: usize = 23 * SUB_BUCKETS;

/// A distribution of durations.
///
/// Buckets are the same across nodes and versions, so histograms can be added and subtracted. One
/// received from the network may contain arbitrary counts.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Histogram {
    /// Name in the form `component.measurement`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Count per bucket, omitting trailing empty buckets.
    #[prost(uint64, repeated, tag = "2")]
    counts: Vec<u64>,
    /// Sum of all durations in nanoseconds. An integer would overflow within a year.
    #[prost(double, tag = "3")]
    pub sum_ns: f64,
}

impl Histogram {
    /// Creates an empty histogram.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// Records a duration in nanoseconds.
    #[inline]
    pub fn record(&mut self, nanos: u64) {
        self.record_many(nanos, 1);
    }

    /// Records a duration in nanoseconds `count` times.
    #[inline(always)]
    pub fn record_many(&mut self, nanos: u64, count: u8) {
        let micros = nanos.saturating_sub(1) / 1000;
        // Each power of two is split into `SUB_BUCKETS` equal buckets that are `1 << shift` µs
        // wide.
        let shift = micros.max(SUB_BUCKETS as u64).ilog2() - SUB_BUCKETS.ilog2();
        let scaled = (micros >> shift) as usize;
        let bucket = (shift as usize * SUB_BUCKETS + scaled).min(OVERFLOW_BUCKET);

        match self.counts.get_mut(bucket) {
            Some(sum) => *sum += u64::from(count),
            None => self.add_bucket(bucket, count),
        }
        // Converting from a signed integer takes one instruction instead of six.
        self.sum_ns += i64::try_from(nanos).unwrap_or(i64::MAX) as f64 * f64::from(count);
    }

    #[cold]
    fn add_bucket(&mut self, bucket: usize, count: u8) {
        self.counts.resize(bucket, 0);
        self.counts.push(count.into());
    }

    /// Returns the number of recorded durations.
    pub fn count(&self) -> u64 {
        self.count_below_bucket(OVERFLOW_BUCKET + 1)
    }

    /// Merges `other` into this histogram.
    pub fn add(&mut self, other: &Self) {
        let len = self.counts.len().max(other.counts.len());
        self.counts.resize(len, 0);
        for (count, added) in self.counts.iter_mut().zip(&other.counts) {
            *count = count.saturating_add(*added);
        }
        self.sum_ns += other.sum_ns;
    }

    /// Subtracts an earlier copy of this histogram.
    pub fn subtract(&mut self, earlier: &Self) {
        for (count, removed) in self.counts.iter_mut().zip(&earlier.counts) {
            *count = count.saturating_sub(*removed);
        }
        self.sum_ns -= earlier.sum_ns;
    }

    /// Returns the upper bound of the bucket containing `quantile` (0 to 1), or `None` if empty.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let rank = ((self.count() as f64 * quantile).ceil() as u64).max(1);
        (0..=OVERFLOW_BUCKET)
            .find(|bucket| self.count_below_bucket(bucket + 1) >= rank)
            .map(upper_bound)
    }

    /// Returns the cumulative count at each power of two from 4 µs to 16.8 s.
    pub fn cumulative(&self) -> impl Iterator<Item = (Duration, u64)> {
        (SUB_BUCKETS..=OVERFLOW_BUCKET)
            .step_by(SUB_BUCKETS)
            .map(|buckets| (upper_bound(buckets - 1), self.count_below_bucket(buckets)))
    }

    fn count_below_bucket(&self, buckets: usize) -> u64 {
        self.counts
            .iter()
            .take(buckets)
            .fold(0, |sum, count| sum.saturating_add(*count))
    }
}

/// The bound is inclusive.
fn upper_bound(bucket: usize) -> Duration {
    let shift = (bucket / SUB_BUCKETS).saturating_sub(1);
    let scaled = (bucket - shift * SUB_BUCKETS) as u64;
    Duration::from_micros((scaled + 1) << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(nanos: impl IntoIterator<Item = u64>) -> Histogram {
        let mut histogram = Histogram::default();
        for nanos in nanos {
            histogram.record(nanos);
        }
        histogram
    }

    #[test]
    fn a_bucket_ends_with_its_bound() {
        for bucket in 0..OVERFLOW_BUCKET {
            let nanos = upper_bound(bucket).as_nanos() as u64;
            assert_eq!(of([nanos]).quantile(1.0), Some(upper_bound(bucket)));
            assert_eq!(of([nanos + 1]).quantile(1.0), Some(upper_bound(bucket + 1)));
        }
        let extremes = of([0, u64::MAX]);
        assert_eq!(
            (extremes.cumulative().last(), extremes.count()),
            (Some((Duration::from_micros(1 << 24), 1)), 2)
        );
    }

    #[test]
    fn quantiles_follow_sums_and_differences() {
        let mut all = of([1_000_000; 2]);
        let fast = of([10_000; 98]);
        all.add(&fast);
        let micros = |histogram: &Histogram| {
            [0.98, 0.99].map(|at| histogram.quantile(at).unwrap().as_micros())
        };
        assert_eq!(micros(&all), [10, 1024]);
        all.subtract(&fast);
        assert_eq!((micros(&all), all.sum_ns), ([1024, 1024], 2e6));
        assert_eq!(of([]).quantile(0.5), None);
    }

    #[test]
    fn any_numbers_are_safe() {
        let mut wild = Histogram {
            counts: vec![u64::MAX; 1000],
            ..Histogram::default()
        };
        wild.add(&wild.clone());
        assert_eq!(wild.quantile(1.0), Some(upper_bound(0)));
    }
}
