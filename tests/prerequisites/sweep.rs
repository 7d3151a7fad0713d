//! Sampling of sweeps.

use std::env;

const FULL_TESTS: &str = "HOVERCRAFT_FULL_TESTS";

/// Returns whether sweeps run every case.
///
/// Assertions about a whole sweep, such as "some seed lost an entry", only hold if this is true.
pub fn is_full_sweep() -> bool {
    env::var_os(FULL_TESTS).is_some_and(|value| value == "1")
}

/// Returns `all` in a full sweep, and otherwise `few`.
///
/// Use this for sweeps that take a count, such as the number of cases in a property test.
pub fn sample_size<N>(all: N, few: N) -> N {
    if is_full_sweep() { all } else { few }
}

/// Returns all `cases` in a full sweep, and otherwise `few` of them.
///
/// The sample is deterministic and evenly spaced from the first case to the last. A sample of one
/// is the first case.
pub fn sample<T>(cases: impl IntoIterator<Item = T>, few: usize) -> impl Iterator<Item = T> {
    let cases = Vec::from_iter(cases);
    let count = sample_size(cases.len(), few);
    spread(cases, count)
}

fn spread<T>(cases: Vec<T>, count: usize) -> impl Iterator<Item = T> {
    let last = cases.len().saturating_sub(1);
    let gaps = count.saturating_sub(1).max(1);
    let chosen: Vec<usize> = (0..count).map(|step| step * last / gaps).collect();

    cases
        .into_iter()
        .enumerate()
        .filter(move |(index, _)| chosen.contains(index))
        .map(|(_, case)| case)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_spread_from_the_first_case_to_the_last() {
        let of = |len, count| Vec::from_iter(spread(Vec::from_iter(0..len), count));

        assert_eq!(of(10, 1), [0]);
        assert_eq!(of(10, 2), [0, 9]);
        assert_eq!(of(10, 4), [0, 3, 6, 9]);
        assert_eq!(of(3, 3), [0, 1, 2]);
        assert_eq!(of(3, 8), [0, 1, 2]);
    }
}
