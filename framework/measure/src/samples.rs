//! Latency samples in their original order, which the independence and stationarity tests need but
//! a histogram loses.

use r2p2::Instant;

/// The limit on samples per thread, at 16 bytes each.
pub const SAMPLES_MAX: usize = 1 << 20;

/// One operation's latency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Sample {
    /// When the operation was due.
    pub due: Instant,
    /// Nanoseconds from then until it completed.
    pub nanos: u64,
}

/// Samples every `stride`-th operation. To bound memory, a full buffer drops every other sample and
/// doubles the stride.
#[derive(Debug)]
pub struct Samples {
    kept: Vec<Sample>,
    max: usize,
    stride: u64,
    skip: u64,
}

impl Default for Samples {
    fn default() -> Self {
        Self::new(SAMPLES_MAX)
    }
}

impl Samples {
    /// Keeps at most `max` samples. Panics if `max < 2`.
    pub fn new(max: usize) -> Self {
        assert!(max >= 2, "at least two samples must be kept");
        Self {
            kept: Vec::new(),
            max,
            stride: 1,
            skip: 0,
        }
    }

    /// Adds an operation. Call this in completion order.
    pub fn push(&mut self, sample: Sample) {
        if self.skip > 0 {
            self.skip -= 1;
            return;
        }

        if self.kept.len() == self.max {
            let mut position = 0_usize;
            self.kept.retain(|_| {
                position += 1;
                position % 2 == 1
            });
            self.stride *= 2;
        }

        self.kept.push(sample);
        self.skip = self.stride - 1;
    }

    /// Returns the number of operations per sample.
    pub fn stride(&self) -> u64 {
        self.stride
    }

    /// Merges all threads' samples by due time, thinning them to the largest stride.
    pub fn merge(threads: Vec<Self>) -> Vec<Sample> {
        let stride = threads.iter().map(Self::stride).max().unwrap_or(1);
        let mut merged: Vec<Sample> = Vec::new();
        for samples in threads {
            let step = usize::try_from(stride / samples.stride).unwrap_or(usize::MAX);
            merged.extend(samples.kept.into_iter().step_by(step));
        }

        merged.sort_unstable();
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(number: u64) -> Sample {
        Sample {
            due: Instant::from_nanos(number),
            nanos: number,
        }
    }

    #[test]
    fn all_samples_are_kept_up_to_the_limit_and_half_beyond_it() {
        let mut samples = Samples::new(8);
        for number in 0..8 {
            samples.push(sample(number));
        }
        assert_eq!((samples.kept.len(), samples.stride()), (8, 1));
        samples.push(sample(8));
        let kept: Vec<u64> = samples.kept.iter().map(|sample| sample.nanos).collect();
        assert_eq!((kept, samples.stride()), (vec![0, 2, 4, 6, 8], 2));
    }

    #[test]
    fn samples_are_evenly_spaced_however_many_are_added() {
        let mut samples = Samples::new(100);
        for number in 0..100_000 {
            samples.push(sample(number));
        }
        let stride = samples.stride();
        assert!(samples.kept.len() > 40);
        assert!(
            samples
                .kept
                .iter()
                .enumerate()
                .all(|(place, sample)| sample.nanos == place as u64 * stride)
        );
    }

    #[test]
    fn merged_samples_are_ordered_and_have_one_stride() {
        let mut one = Samples::new(4);
        let mut two = Samples::new(4);
        for number in 0..8 {
            one.push(sample(2 * number));
        }
        for number in 0..4 {
            two.push(sample(2 * number + 1));
        }
        let merged: Vec<u64> = Samples::merge(vec![one, two])
            .iter()
            .map(|sample| sample.nanos)
            .collect();
        assert_eq!(merged, [0, 1, 4, 5, 8, 12]);
    }
}
