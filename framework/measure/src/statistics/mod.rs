//! The statistical tests that a run must pass.
//!
//! The method follows Lancet (Kogias, Mallon, Bugnion, USENIX ATC 2019): percentiles are meaningful
//! only if the arrivals were as requested, the system was in a steady state, and the samples are
//! independent.

pub mod anderson_darling;
pub mod dickey_fuller;
pub mod interval;
pub mod spearman;

/// Returns the median, or 0 if there are no values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        len if len % 2 == 1 => sorted[len / 2],
        len => f64::midpoint(sorted[len / 2 - 1], sorted[len / 2]),
    }
}

#[cfg(test)]
pub(crate) mod known {
    //! Data with known properties.

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    pub(crate) fn rng(seed: u64) -> SmallRng {
        SmallRng::seed_from_u64(seed)
    }

    /// Independent, exponentially distributed values with a mean of 1.
    pub(crate) fn exponential(count: usize, seed: u64) -> Vec<f64> {
        let mut rng = rng(seed);
        (0..count)
            .map(|_| -(1.0 - rng.random::<f64>()).ln())
            .collect()
    }

    /// Each value is `memory` times the previous one, plus independent noise.
    pub(crate) fn autoregressive(count: usize, memory: f64, seed: u64) -> Vec<f64> {
        let mut rng = rng(seed);
        let mut last = 0.0;
        let mut next = || {
            // The sum of 12 uniform values is close enough to a normal distribution.
            let noise = (0..12).map(|_| rng.random::<f64>()).sum::<f64>() - 6.0;
            last = memory * last + noise;
            last
        };
        (0..count).map(|_| next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_even_and_empty_lists() {
        assert_eq!(median(&[]), 0.0);
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }
}
