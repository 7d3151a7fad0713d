//! Spearman's rank autocorrelation, a test for independence. Ranks keep the long tail of latencies
//! from dominating the result.

/// Number of lags to test.
pub const LAGS: usize = 10;

/// In standard deviations, for a 1% significance level across all [`LAGS`].
const DEVIATIONS: f64 = 3.29;

/// Returns the strongest autocorrelation among lags 1 to [`LAGS`], or 0 if the series is constant
/// or too short.
pub fn autocorrelation(series: &[f64]) -> f64 {
    let ranks = ranks(series);
    let mean = (series.len() as f64 + 1.0) / 2.0;
    let variance: f64 = ranks.iter().map(|rank| (rank - mean).powi(2)).sum();
    if variance == 0.0 {
        return 0.0;
    }

    let mut strongest = 0.0_f64;
    for lag in 1..=LAGS.min(series.len().saturating_sub(1)) {
        let covariance: f64 = ranks
            .iter()
            .zip(&ranks[lag..])
            .map(|(a, b)| (a - mean) * (b - mean))
            .sum();
        let correlation = covariance / variance;
        if correlation.abs() > strongest.abs() {
            strongest = correlation;
        }
    }
    strongest
}

/// Returns the limit on the absolute [`autocorrelation`] of `count` independent values.
pub fn critical_value(count: usize) -> f64 {
    DEVIATIONS / (count.max(1) as f64).sqrt()
}

/// Returns each value's rank.
///
/// Ranks start at 1, and ties share their mean rank.
fn ranks(series: &[f64]) -> Vec<f64> {
    let mut order: Vec<usize> = (0..series.len()).collect();
    order.sort_by(|&a, &b| series[a].total_cmp(&series[b]));

    let mut ranks = vec![0.0; series.len()];
    let mut ranked = 0;
    for ties in order.chunk_by(|&a, &b| series[a] == series[b]) {
        let rank = ranked as f64 + (ties.len() as f64 + 1.0) / 2.0;
        for &index in ties {
            ranks[index] = rank;
        }
        ranked += ties.len();
    }
    ranks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::known;

    #[test]
    fn equal_values_share_their_mean_rank() {
        assert_eq!(ranks(&[10.0, 30.0, 10.0, 20.0]), [1.5, 4.0, 1.5, 3.0]);
    }

    #[test]
    fn independent_values_fail_once_in_a_hundred_times() {
        let dependent = |seed: &u64| {
            autocorrelation(&known::exponential(500, *seed)).abs() > critical_value(500)
        };
        let failures = (0..1000).filter(dependent).count();
        // We expect 10, and allow four standard deviations.
        assert!(failures <= 23, "{failures}");
    }

    #[test]
    fn dependence_is_found_despite_a_long_tail() {
        let series: Vec<f64> = known::autoregressive(1000, 0.5, 3)
            .iter()
            .map(|value| value.exp())
            .collect();
        let found = autocorrelation(&series);
        // Rank correlation of normally distributed values with a correlation of 0.5.
        assert!((found - 0.48).abs() < 0.1, "{found}");
        assert!(found > critical_value(1000));
    }

    #[test]
    fn alternating_values_are_dependent() {
        let series: Vec<f64> = (0..100).map(|at| f64::from(at % 2)).collect();
        assert!(autocorrelation(&series).abs() > 0.9);
    }

    #[test]
    fn short_and_constant_series_have_no_correlation() {
        assert_eq!(autocorrelation(&[]), 0.0);
        assert_eq!(autocorrelation(&[1.0]), 0.0);
        assert_eq!(autocorrelation(&[2.0; 50]), 0.0);
    }
}
