//! Checks exactly-once execution by counting increments: no acknowledged increment is lost, and
//! none takes effect twice.
//!
//! This is weaker than linearizability. But the verdict is a number, it needs no search, and it
//! works for any number of operations with an unknown outcome.

use std::fmt;

/// One increment and its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Increment {
    /// The increment was acknowledged, and its reply has the new value of the counter.
    Answered {
        /// Amount added.
        delta: u64,
        /// Value directly after the increment.
        value: i128,
    },
    /// Certainly executed, but the value after it is not known.
    Executed {
        /// Amount added.
        delta: u64,
    },
    /// Outcome unknown: it may have been executed, may still be executed, or may never be.
    Unknown {
        /// Amount to add.
        delta: u64,
    },
}

/// Sums over all increments of one counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Totals {
    /// Sum of all increments that were acknowledged or are otherwise known to have been executed.
    pub acknowledged: i128,
    /// Sum of all increments with an unknown outcome.
    pub unknown: i128,
    /// Difference between the last and the initial value of the counter.
    pub counted: i128,
    /// Part of the acknowledged sum that is missing from the counter. Either two replies cover the
    /// same range of counter values, or the counter ended too low. The counter must grow by the
    /// acknowledged sum, and reach every value that a reply reported.
    pub lost_acknowledged: i128,
    /// Amount by which the counter moved beyond all requested increments.
    pub duplicated: i128,
}

/// A violation of exactly-once execution.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// An acknowledged increment is missing.
    #[error("{0}: {missing} of the acknowledged sum is lost", missing = .0.lost_acknowledged)]
    LostAcknowledged(Totals),
    /// An increment took effect more than once.
    #[error("{0}: {excess} more than was requested", excess = .0.duplicated)]
    Duplicated(Totals),
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            acknowledged,
            unknown,
            counted,
            ..
        } = self;
        write!(
            f,
            "the counter moved by {counted}, with {acknowledged} acknowledged and {unknown} \
             unknown"
        )
    }
}

impl Totals {
    /// Adds up all increments of one counter whose value was `initial` before them and `last` after
    /// them. Nothing else may have changed the counter.
    ///
    /// Every reply claims the steps from `value - delta` to `value`. So a lost increment is found
    /// even if a duplicated one makes up for it in the sum.
    pub fn new(initial: i128, last: i128, increments: impl IntoIterator<Item = Increment>) -> Self {
        let mut acknowledged = 0;
        let mut unknown = 0;
        let mut answered = 0;
        let mut claims = Vec::new();
        for increment in increments {
            match increment {
                Increment::Answered { delta, value } => {
                    acknowledged += i128::from(delta);
                    answered += i128::from(delta);
                    claims.push((value - i128::from(delta), value));
                }
                Increment::Executed { delta } => acknowledged += i128::from(delta),
                Increment::Unknown { delta } => unknown += i128::from(delta),
            }
        }
        claims.sort_unstable();
        let mut claimed = 0;
        let mut end = i128::MIN;
        for (from, to) in claims {
            claimed += (to - from.max(end)).max(0);
            end = end.max(to);
        }

        let counted = last - initial;
        let claimed_twice = answered - claimed;
        // A lost increment does not move the counter, so it cannot hide a duplicated one.
        let duplicated = (counted - (acknowledged - claimed_twice) - unknown).max(0);
        // The counter must not end below a value that a reply reported, even if little of that
        // value was acknowledged.
        let behind = if end == i128::MIN { 0 } else { end - last };
        let lost_acknowledged = claimed_twice.max(acknowledged - counted).max(behind);
        Self {
            acknowledged,
            unknown,
            counted,
            lost_acknowledged,
            duplicated,
        }
    }

    /// Checks that acknowledged <= counted <= acknowledged + unknown, and that no two replies cover
    /// the same range of counter values. No reply may report more than the counter's last value.
    ///
    /// # Errors
    /// The violation found. A loss is reported before a duplicate.
    pub fn check(self) -> Result<Self, Violation> {
        if self.lost_acknowledged > 0 {
            Err(Violation::LostAcknowledged(self))
        } else if self.duplicated > 0 {
            Err(Violation::Duplicated(self))
        } else {
            Ok(self)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Increment::{Answered, Executed, Unknown};
    use super::*;

    #[test]
    fn balanced_increments_pass() {
        let increments = [
            Answered { delta: 1, value: 3 },
            Answered { delta: 2, value: 2 },
            Executed { delta: 1 },
        ];
        let totals = Totals::new(0, 4, increments).check();
        let expected = Totals {
            acknowledged: 4,
            unknown: 0,
            counted: 4,
            lost_acknowledged: 0,
            duplicated: 0,
        };
        assert_eq!(totals, Ok(expected));
        assert!(Totals::new(-5, -5, []).check().is_ok());
    }

    #[test]
    fn an_unknown_increment_may_or_may_not_take_effect() {
        let increments = [
            Answered { delta: 1, value: 1 },
            Unknown { delta: 1 },
            Unknown { delta: 1 },
        ];
        for (last, good) in [(0, false), (1, true), (2, true), (3, true), (4, false)] {
            assert_eq!(
                Totals::new(0, last, increments).check().is_ok(),
                good,
                "{last}"
            );
        }
    }

    #[test]
    fn a_lost_increment_is_found() {
        let increments = [
            Answered { delta: 1, value: 1 },
            Answered { delta: 1, value: 2 },
            Unknown { delta: 5 },
        ];
        let violation = Totals::new(0, 1, increments).check().unwrap_err();
        assert!(matches!(
            violation,
            Violation::LostAcknowledged(Totals {
                lost_acknowledged: 1,
                duplicated: 0,
                ..
            })
        ));
        assert_eq!(
            violation.to_string(),
            "the counter moved by 1, with 2 acknowledged and 5 unknown: 1 of the acknowledged sum \
             is lost"
        );
    }

    #[test]
    fn a_counter_below_an_answered_value_has_lost_increments() {
        let totals = Totals::new(
            0,
            4,
            [Answered { delta: 1, value: 5 }, Unknown { delta: 4 }],
        );
        assert_eq!((totals.lost_acknowledged, totals.duplicated), (1, 0));
    }

    #[test]
    fn a_duplicated_increment_is_found() {
        let violation = Totals::new(0, 7, [Executed { delta: 2 }, Unknown { delta: 3 }])
            .check()
            .unwrap_err();
        assert!(matches!(
            violation,
            Violation::Duplicated(Totals {
                lost_acknowledged: 0,
                duplicated: 2,
                ..
            })
        ));
        assert_eq!(
            violation.to_string(),
            "the counter moved by 7, with 2 acknowledged and 3 unknown: 2 more than was requested"
        );
    }

    #[test]
    fn a_loss_and_a_duplicate_do_not_cancel_out() {
        let increments = [
            Answered { delta: 1, value: 1 },
            Answered { delta: 1, value: 1 },
        ];
        let totals = Totals::new(0, 2, increments);
        assert_eq!((totals.lost_acknowledged, totals.duplicated), (1, 1));
        assert!(totals.check().is_err());
    }
}
