//! The summary of a figure over several rounds.

use hovercraft_measure::statistics::median;
use serde::Serialize;

/// Median and range over the rounds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

impl Spread {
    /// Summarizes these values. `None` if there are none.
    pub(crate) fn of(values: &[f64]) -> Option<Self> {
        if values.is_empty() {
            return None;
        }
        let (least, most) = values
            .iter()
            .fold((f64::MAX, f64::MIN), |(least, most), &v| {
                (least.min(v), most.max(v))
            });
        Some(Self {
            median: median(values),
            least,
            most,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spread_has_median_and_range() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(
            Spread::of(&[3.0, 1.0, 2.0]),
            Some(Spread {
                median: 2.0,
                least: 1.0,
                most: 3.0
            })
        );
    }
}
