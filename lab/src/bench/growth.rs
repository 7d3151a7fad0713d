//! Trend of a quantity that rises and falls periodically, such as the disk usage of a log that is
//! truncated after each snapshot.

use hovercraft_bench::measure::statistics::median;

/// Number of consecutive intervals into which a series is divided. Growth is estimated from their
/// maxima.
const STRETCHES: usize = 8;

/// Growth of a quantity from the first to the last of these points (time, value), relative to its
/// median; negative if it shrinks.
///
/// The points are divided into eight stretches, and only the maximum of each one counts. So a
/// quantity that rises and falls at least eight times does not seem to grow. The slope is the
/// median of the slopes between any two maxima (Theil-Sen estimator), so a single spike has no
/// effect.
pub(super) fn growth(points: &[(f64, f64)]) -> f64 {
    let level = median(&points.iter().map(|(_, value)| *value).collect::<Vec<_>>());
    let (Some((first, _)), Some((last, _))) = (points.first(), points.last()) else { return 0.0 };
    if level <= 0.0 {
        return 0.0;
    }
    let highest = |stretch: &[(f64, f64)]| stretch.iter().copied().max_by(|a, b| a.1.total_cmp(&b.1));
    let peaks: Vec<(f64, f64)> = points.chunks(points.len().div_ceil(STRETCHES)).filter_map(highest).collect();
    let slope = |one: &(f64, f64), two: &(f64, f64)| (two.1 - one.1) / (two.0 - one.0);
    let slopes: Vec<f64> =
        peaks.iter().enumerate().flat_map(|(at, one)| peaks[at + 1..].iter().map(move |two| slope(one, two))).collect();
    median(&slopes) * (last - first) / level
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: impl Fn(usize) -> f64) -> f64 {
        growth(&(0..300).map(|at| (at as f64 * 2.0, value(at))).collect::<Vec<_>>())
    }

    #[test]
    fn a_sawtooth_has_no_growth_unless_its_level_rises() {
        let saw = |teeth: usize| move |at: usize| 100.0 + (at * teeth % 300) as f64 / 3.0;
        for teeth in [8, 11, 30] {
            assert!(of(saw(teeth)).abs() < 0.05, "{teeth}: {}", of(saw(teeth)));
            let rising = of(|at| saw(teeth)(at) + at as f64 / 5.0);
            assert!((0.25..0.5).contains(&rising), "{teeth}: {rising}");
        }
    }

    #[test]
    fn a_single_spike_has_no_effect() {
        assert_eq!(of(|at| if at == 100 { 1e6 } else { 7.0 }), 0.0);
    }

    #[test]
    fn too_few_points_and_zeros_have_no_growth() {
        assert_eq!(growth(&[]), 0.0);
        assert_eq!(growth(&[(1.0, 5.0)]), 0.0);
        assert_eq!(of(|_| 0.0), 0.0);
    }
}
