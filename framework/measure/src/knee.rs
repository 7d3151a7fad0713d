//! Finds the highest rate that meets a latency objective (SLO), by ramping up and then bisecting.

/// The result of measuring one rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The SLO was met.
    Met,
    /// The SLO was missed, or the system couldn't keep up.
    Missed,
    /// The run was invalid, not necessarily because of the rate.
    Unusable,
}

const TRIES_MAX: usize = 40;
/// The limit while no rate has met the SLO.
const BACK_OFF_TRIES_MAX: usize = TRIES_MAX / 4;

/// A search in progress. Measure at [`Search::next_rate`], then call [`Search::record`].
#[derive(Debug)]
pub struct Search {
    next_rate: Option<f64>,
    factor: f64,
    precision: f64,
    highest_met: Option<f64>,
    lowest_missed: Option<f64>,
    unusable_streak: usize,
    tries: usize,
}

impl Search {
    /// Starts at `first > 0` and multiplies by `factor > 1` until the SLO is missed, then bisects
    /// down to a relative width of `precision > 0`. Panics on other values.
    pub fn new(first: f64, factor: f64, precision: f64) -> Self {
        assert!(
            first > 0.0 && factor > 1.0 && precision > 0.0,
            "a search needs a positive rate, a factor above 1 and a positive precision"
        );
        Self {
            next_rate: Some(first),
            factor,
            precision,
            highest_met: None,
            lowest_missed: None,
            unusable_streak: 0,
            tries: 0,
        }
    }

    /// Returns the next rate to measure, or `None` when done.
    pub fn next_rate(&self) -> Option<f64> {
        self.next_rate
    }

    /// Records the result for the rate from [`Search::next_rate`].
    pub fn record(&mut self, finding: Finding) {
        let Some(rate) = self.next_rate else { return };

        self.tries += 1;
        match finding {
            Finding::Met => {
                self.highest_met = Some(rate);
                self.unusable_streak = 0;
            }
            Finding::Missed => self.lowest_missed = Some(rate),
            // One invalid run may be chance, but two in a row mean the rate is too high.
            Finding::Unusable => {
                self.unusable_streak += 1;
                if self.unusable_streak >= 2 || self.lowest_missed.is_some() {
                    self.lowest_missed = Some(rate);
                }
            }
        }

        self.next_rate = match (self.highest_met, self.lowest_missed) {
            _ if self.tries >= TRIES_MAX => None,
            (_, None) => Some(rate * self.factor),
            (Some(met), Some(missed)) if missed / met <= 1.0 + self.precision => None,
            (Some(met), Some(missed)) => Some(f64::midpoint(met, missed)),
            // Even the first rate was too high, so back off a limited number of times.
            (None, Some(missed)) if self.tries < BACK_OFF_TRIES_MAX => Some(missed / self.factor),
            (None, Some(_)) => None,
        };
    }

    /// Returns the highest rate that met the SLO.
    pub fn knee(&self) -> Option<f64> {
        self.highest_met
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(search: &mut Search, mut finding: impl FnMut(f64) -> Finding) -> usize {
        let mut tries = 0;
        while let Some(rate) = search.next_rate() {
            search.record(finding(rate));
            tries += 1;
        }
        tries
    }

    proptest! {
        #[test]
        fn search_finds_the_knee_within_its_precision(knee in 1000.0..1e7, first in 100.0..1e5) {
            let mut search = Search::new(first, 1.5, 0.05);
            let tries = run(&mut search, |rate| {
                if rate <= knee { Finding::Met } else { Finding::Missed }
            });
            prop_assert!(tries <= TRIES_MAX);
            if let Some(found) = search.knee() {
                prop_assert!(found <= knee && found * 1.06 >= knee, "{} for {}", found, knee);
            } else {
                prop_assert!(first > knee * 30.0);
            }
        }
    }

    #[test]
    fn one_unusable_run_does_not_end_the_ascent() {
        let mut search = Search::new(1000.0, 2.0, 0.05);
        let mut first = true;
        run(&mut search, |rate| {
            if rate == 4000.0 && std::mem::take(&mut first) {
                Finding::Unusable
            } else if rate <= 10_000.0 {
                Finding::Met
            } else {
                Finding::Missed
            }
        });
        assert!(search.knee().is_some_and(|knee| knee > 9500.0));
    }

    #[test]
    fn search_ends_when_no_run_is_usable() {
        let mut search = Search::new(1000.0, 2.0, 0.05);
        assert!(run(&mut search, |_| Finding::Unusable) <= TRIES_MAX);
        assert_eq!(search.knee(), None);
        let mut search = Search::new(1000.0, 2.0, 0.05);
        assert_eq!(run(&mut search, |_| Finding::Met), TRIES_MAX);
    }
}
