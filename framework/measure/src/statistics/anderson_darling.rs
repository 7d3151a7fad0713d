//! The Anderson-Darling test for an exponential distribution with unknown mean.

/// The modified statistic's critical value at 1% (Stephens, "EDF statistics for goodness of fit and
/// some comparisons", 1974, table 1.3).
pub const CRITICAL: f64 = 1.957;

/// The minimum sample size.
pub const GAPS_MIN: usize = 20;

/// Returns the modified statistic A² (1 + 0.6 / n), or `None` if there are fewer than [`GAPS_MIN`]
/// gaps or all are zero.
pub fn statistic(gaps: &[f64]) -> Option<f64> {
    let count = gaps.len();
    let mean = gaps.iter().sum::<f64>() / count as f64;
    if count < GAPS_MIN || mean.is_nan() || mean <= 0.0 {
        return None;
    }

    let mut sorted = gaps.to_vec();
    sorted.sort_by(f64::total_cmp);
    // With F as the exponential CDF, ln(1 - F(x)) is -x / mean. Clamp F(x), or a zero gap would
    // make ln(F(x)) infinite.
    let ln_cdf = |gap: f64| (-(-gap / mean).exp_m1()).max(f64::MIN_POSITIVE).ln();
    let sum: f64 = (0..count)
        .map(|i| (2 * i + 1) as f64 * (ln_cdf(sorted[i]) - sorted[count - 1 - i] / mean))
        .sum();
    let statistic = -(count as f64) - sum / count as f64;
    Some(statistic * (1.0 + 0.6 / count as f64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::known;

    #[test]
    fn exact_quantiles_fit_almost_perfectly() {
        // The n quantiles of an exponential distribution at (i - 1/2) / n fit as well as n values
        // can.
        let gaps: Vec<f64> = (0..50)
            .map(|i| -(1.0 - (f64::from(i) + 0.5) / 50.0).ln())
            .collect();
        assert!(statistic(&gaps).expect("there are enough gaps") < 0.1);
    }

    #[test]
    fn exponential_gaps_fail_once_in_a_hundred_times() {
        let failures = (0..1000)
            .filter(|&seed| {
                statistic(&known::exponential(300, seed)).expect("there are enough gaps") > CRITICAL
            })
            .count();
        // We expect 10, and allow four standard deviations.
        assert!((1..=23).contains(&failures), "{failures}");
    }

    #[test]
    fn gaps_of_other_distributions_fail() {
        let equal = vec![1.0; 200];
        let mut bursts = known::exponential(200, 1);
        for gap in bursts.iter_mut().step_by(2) {
            *gap = 0.0;
        }
        let uniform: Vec<f64> = (0..200).map(f64::from).collect();
        for (name, gaps) in [("equal", equal), ("bursts", bursts), ("uniform", uniform)] {
            assert!(
                statistic(&gaps).expect("there are enough gaps") > CRITICAL,
                "{name}"
            );
        }
    }

    #[test]
    fn the_unit_does_not_matter_and_too_few_gaps_give_no_result() {
        let gaps = known::exponential(100, 9);
        let scaled: Vec<f64> = gaps.iter().map(|gap| gap * 1e6).collect();
        let one = statistic(&gaps).expect("there are enough gaps");
        let two = statistic(&scaled).expect("there are enough gaps");
        assert!((one - two).abs() < 1e-9);
        assert_eq!(statistic(&gaps[..GAPS_MIN - 1]), None);
        assert_eq!(statistic(&[0.0; GAPS_MIN]), None);
    }
}
