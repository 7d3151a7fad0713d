//! The augmented Dickey-Fuller test with a constant and no trend, which checks that a series
//! reverts to its mean. A growing queue fails it.

/// The critical value at 5% (MacKinnon 2010, with a constant, for 100 values or more). A stationary
/// series falls below it.
pub const CRITICAL: f64 = -2.89;

/// The minimum sample size.
pub const VALUES_MIN: usize = 40;

/// Returns the t statistic of the previous value's coefficient, with
/// [Schwert's](https://doi.org/10.2307/1391432) number of lags.
///
/// This is negative infinity for a constant series, and `None` for fewer than [`VALUES_MIN`]
/// values.
pub fn statistic(series: &[f64]) -> Option<f64> {
    let count = series.len();
    if count < VALUES_MIN {
        return None;
    }

    let lags = (4.0 * (count as f64 / 100.0).powf(0.25)) as usize;
    let differences: Vec<f64> = series.windows(2).map(|pair| pair[1] - pair[0]).collect();
    if differences.iter().all(|&difference| difference == 0.0) {
        return Some(f64::NEG_INFINITY);
    }

    // Regress each difference on the previous value, a constant and the previous differences.
    let steps = lags..differences.len();
    let regressors_at = |step: usize| {
        let mut regressors = vec![series[step], 1.0];
        regressors.extend((1..=lags).map(|lag| differences[step - lag]));
        regressors
    };

    // Solve the normal equations of the least-squares fit, XᵀX b = Xᵀy.
    let width = lags + 2;
    let mut normal_matrix = vec![vec![0.0; width]; width];
    let mut rhs = vec![0.0; width];
    for step in steps.clone() {
        let regressors = regressors_at(step);
        for i in 0..width {
            rhs[i] += regressors[i] * differences[step];
            for j in 0..width {
                normal_matrix[i][j] += regressors[i] * regressors[j];
            }
        }
    }
    let coefficients = solve(normal_matrix.clone(), rhs)?;

    let squared_residual = |step: usize| {
        let fitted: f64 = regressors_at(step)
            .iter()
            .zip(&coefficients)
            .map(|(value, coefficient)| value * coefficient)
            .sum();
        (differences[step] - fitted).powi(2)
    };
    let residual_sum: f64 = steps.clone().map(squared_residual).sum();
    let degrees_of_freedom = steps
        .len()
        .checked_sub(width)
        .filter(|&degrees| degrees > 0)?;

    // Solving for the unit vector yields the first element of the inverse matrix.
    let mut unit = vec![0.0; width];
    unit[0] = 1.0;
    let variance = residual_sum / degrees_of_freedom as f64 * solve(normal_matrix, unit)?[0];
    Some(coefficients[0] / variance.sqrt())
}

/// Gaussian elimination with pivoting. `None` if the matrix is singular.
fn solve(mut matrix: Vec<Vec<f64>>, mut rhs: Vec<f64>) -> Option<Vec<f64>> {
    let width = rhs.len();
    for column in 0..width {
        let pivot_index = (column..width)
            .max_by(|&a, &b| matrix[a][column].abs().total_cmp(&matrix[b][column].abs()))?;
        matrix.swap(column, pivot_index);
        rhs.swap(column, pivot_index);
        if matrix[column][column].abs() < 1e-300 {
            return None;
        }

        let (above, below) = matrix.split_at_mut(column + 1);
        let pivot_row = &above[column];
        for (offset, row) in below.iter_mut().enumerate() {
            let factor = row[column] / pivot_row[column];
            for (value, pivot_value) in row.iter_mut().zip(pivot_row).skip(column) {
                *value -= factor * pivot_value;
            }
            rhs[column + 1 + offset] -= factor * rhs[column];
        }
    }

    for column in (0..width).rev() {
        let solved_terms: f64 = (column + 1..width)
            .map(|other| matrix[column][other] * rhs[other])
            .sum();
        rhs[column] = (rhs[column] - solved_terms) / matrix[column][column];
    }
    Some(rhs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::known;

    #[test]
    fn regular_equations_are_solved_and_singular_ones_are_not() {
        let solution = solve(vec![vec![0.0, 2.0], vec![1.0, 1.0]], vec![4.0, 5.0])
            .expect("the matrix is regular");
        assert!((solution[0] - 3.0).abs() < 1e-12 && (solution[1] - 2.0).abs() < 1e-12);
        assert_eq!(
            solve(vec![vec![1.0, 1.0], vec![1.0, 1.0]], vec![1.0, 2.0]),
            None
        );
    }

    #[test]
    fn series_that_return_to_their_mean_pass() {
        for (memory, passes_min) in [(0.0, 50), (0.5, 48), (0.8, 35)] {
            let passes = |seed: &u64| {
                statistic(&known::autoregressive(200, memory, *seed))
                    .expect("there are enough values")
                    < CRITICAL
            };
            let passed = (0..50).filter(passes).count();
            assert!(
                passed >= passes_min,
                "{passed} of 50 passed with a memory of {memory}"
            );
        }
        assert_eq!(statistic(&[7.0; 100]), Some(f64::NEG_INFINITY));
    }

    #[test]
    fn a_random_walk_passes_about_one_time_in_twenty() {
        let passed = (0..1000)
            .filter(|&seed| {
                statistic(&known::autoregressive(100, 1.0, seed)).expect("there are enough values")
                    < CRITICAL
            })
            .count();
        // We expect 50, with a standard deviation of 7.
        assert!((15..=90).contains(&passed), "{passed}");
    }

    #[test]
    fn a_growing_queue_fails() {
        let noise = known::autoregressive(100, 0.0, 1);
        let growing: Vec<f64> = noise
            .iter()
            .enumerate()
            .map(|(at, noise)| at as f64 + noise)
            .collect();
        assert!(statistic(&growing).expect("there are enough values") > CRITICAL);
    }

    #[test]
    fn too_few_values_give_no_result() {
        assert_eq!(statistic(&known::exponential(VALUES_MIN - 1, 1)), None);
    }
}
