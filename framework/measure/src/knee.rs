//! Search for the highest rate that meets a latency objective (SLO). It raises the rate in steps,
//! then bisects.

/// Result of measuring one rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The SLO was met.
    Kept,
    /// The SLO was missed, or the system could not keep up with the rate.
    Broken,
    /// The run was not valid. The rate is not necessarily the cause.
    Unusable,
}

/// Maximum number of rates to try. The usual steps never reach it.
const TRIES_MAX: usize = 40;

/// A search. The caller measures at [`Search::next`] and reports the result to [`Search::found`].
#[derive(Debug)]
pub struct Search {
    next: Option<f64>,
    factor: f64,
    precision: f64,
    kept: Option<f64>,
    broken: Option<f64>,
    unusable: usize,
    tries: usize,
}

impl Search {
    /// Starts at rate `first` and multiplies it by `factor` until the SLO is missed. Then bisects
    /// until the remaining interval is at most `precision` of the rate.
    ///
    /// # Panics
    /// If the rate is not positive, the factor is not above 1, or the precision is not above 0.
    pub fn new(first: f64, factor: f64, precision: f64) -> Self {
        assert!(
            first > 0.0 && factor > 1.0 && precision > 0.0,
            "a search needs a positive rate, a factor above 1 and a positive precision"
        );
        Self {
            next: Some(first),
            factor,
            precision,
            kept: None,
            broken: None,
            unusable: 0,
            tries: 0,
        }
    }

    /// Rate to measure next; `None` once the search is complete.
    pub fn next(&self) -> Option<f64> {
        self.next
    }

    /// Reports the result at the rate that [`Search::next`] returned.
    pub fn found(&mut self, finding: Finding) {
        let Some(rate) = self.next else { return };
        self.tries += 1;
        match finding {
            Finding::Kept => {
                self.kept = Some(rate);
                self.unusable = 0;
            }
            Finding::Broken => self.broken = Some(rate),
            // One invalid run may be chance. After two in a row, the rate counts as too high.
            Finding::Unusable => {
                self.unusable += 1;
                if self.unusable >= 2 || self.broken.is_some() {
                    self.broken = Some(rate);
                }
            }
        }
        self.next = match (self.kept, self.broken) {
            _ if self.tries >= TRIES_MAX => None,
            (_, None) => Some(rate * self.factor),
            (Some(kept), Some(broken)) if broken / kept <= 1.0 + self.precision => None,
            (Some(kept), Some(broken)) => Some(f64::midpoint(kept, broken)),
            // Even the first rate was too high: lower the rate, a limited number of times.
            (None, Some(broken)) if self.tries < TRIES_MAX / 4 => Some(broken / self.factor),
            (None, Some(_)) => None,
        };
    }

    /// Highest rate that met the SLO.
    pub fn knee(&self) -> Option<f64> {
        self.kept
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(search: &mut Search, mut finding: impl FnMut(f64) -> Finding) -> usize {
        let mut tries = 0;
        while let Some(rate) = search.next() {
            search.found(finding(rate));
            tries += 1;
        }
        tries
    }

    proptest! {
        #[test]
        fn search_finds_the_knee_within_its_precision(knee in 1000.0..1e7, first in 100.0..1e5) {
            let mut search = Search::new(first, 1.5, 0.05);
            let tries = run(&mut search, |rate| if rate <= knee { Finding::Kept } else { Finding::Broken });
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
                Finding::Kept
            } else {
                Finding::Broken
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
        assert_eq!(run(&mut search, |_| Finding::Kept), TRIES_MAX);
    }
}
