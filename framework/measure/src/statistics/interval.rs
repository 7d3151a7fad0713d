//! Distribution-free confidence intervals for percentiles (Le Boudec, "Performance Evaluation of
//! Computer and Communication Systems", §2.2).
//!
//! Among `n` independent values, the number below the true percentile is binomially distributed, so
//! the percentile lies between the two ranks that enclose 95% of that distribution.

/// The confidence level.
pub const CONFIDENCE: f64 = 0.95;

/// Returns the 1-based ranks that enclose the `share` quantile of `count` independent values, or
/// `None` if there are too few. Panics unless `0 < share < 1`.
pub fn enclosing_ranks(count: usize, share: f64) -> Option<(usize, usize)> {
    assert!(
        share > 0.0 && share < 1.0,
        "the quantile must lie between 0 and 1"
    );

    let tail = (1.0 - CONFIDENCE) / 2.0;
    let ln_below = share.ln();
    let ln_above = (1.0 - share).ln();
    let mut ln_binomial = 0.0;
    // P(at most `k` values lie below the quantile).
    let mut cumulative = 0.0;
    let mut lower = None;

    for k in 0..count {
        if k > 0 {
            ln_binomial += ((count - k + 1) as f64).ln() - (k as f64).ln();
        }
        cumulative += (ln_binomial + k as f64 * ln_below + (count - k) as f64 * ln_above).exp();

        if cumulative <= tail {
            lower = Some(k + 1);
        }
        if cumulative >= 1.0 - tail {
            return Some((lower?, k + 1));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::known;

    #[test]
    fn ranks_match_the_table_in_the_textbook() {
        // Le Boudec, table A.1: 95% confidence intervals for the median.
        assert_eq!(enclosing_ranks(10, 0.5), Some((2, 9)));
        assert_eq!(enclosing_ranks(20, 0.5), Some((6, 15)));
        assert_eq!(enclosing_ranks(70, 0.5), Some((27, 44)));
    }

    #[test]
    fn a_high_percentile_needs_many_values() {
        // 0.99^n must be at most the tail.
        let needed = (0.025_f64.ln() / 0.99_f64.ln()).ceil() as usize;
        assert_eq!(enclosing_ranks(needed - 1, 0.99), None);
        assert!(enclosing_ranks(needed, 0.99).is_some_and(|(_, upper)| upper == needed));
        assert_eq!(enclosing_ranks(0, 0.5), None);
    }

    #[test]
    fn the_interval_contains_the_true_percentile_19_times_in_20() {
        let share = 0.9_f64;
        let truth = -(1.0 - share).ln();
        let (lower, upper) = enclosing_ranks(500, share).expect("there are enough values");
        let held = (0..1000)
            .filter(|&seed| {
                let mut values = known::exponential(500, seed);
                values.sort_by(f64::total_cmp);
                values[lower - 1] <= truth && truth <= values[upper - 1]
            })
            .count();
        assert!((925..=980).contains(&held), "{held}");
    }

    #[test]
    fn ranks_are_exact_for_large_counts() {
        let (lower, upper) = enclosing_ranks(1_000_000, 0.99).expect("there are enough values");
        // Two standard deviations of the binomial distribution, 99.5 each.
        assert!((lower as i64 - (990_000 - 195)).abs() <= 2, "{lower}");
        assert!((upper as i64 - (990_000 + 196)).abs() <= 2, "{upper}");
    }
}
