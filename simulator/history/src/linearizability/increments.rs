//! Checks exactly-once execution by counting increments.
//!
//! This is weaker than linearizability, but it needs no search, quantifies the damage, and copes
//! with any number of unknown outcomes.

use std::fmt;

/// An increment and its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Increment {
    /// Acknowledged with the counter's new value.
    Answered {
        /// Amount added.
        delta: u64,
        /// The value right after the increment.
        value: i128,
    },
    /// Executed, but the resulting value is unknown.
    Executed {
        /// Amount added.
        delta: u64,
    },
    /// May have executed, may yet execute, or may never.
    Unknown {
        /// Amount to add.
        delta: u64,
    },
}

/// Totals for one counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Totals {
    /// Sum of the increments known to have executed.
    pub acknowledged: i128,
    /// Sum of the increments with an unknown outcome.
    pub unknown: i128,
    /// How far the counter actually moved.
    pub counted: i128,
    /// How much of the acknowledged sum is missing. Either two replies cover the same values, or
    /// the counter ended below that sum or below a value in a reply.
    pub lost_acknowledged: i128,
    /// How far the counter moved beyond all requested increments.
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
    /// Totals the increments that took a counter from `initial` to `last`. Nothing else may have
    /// changed it.
    ///
    /// Each reply accounts for the range from `value - delta` to `value`, so a lost increment is
    /// detected even if a duplicate makes up for it in the sum.
    pub fn new(initial: i128, last: i128, increments: impl IntoIterator<Item = Increment>) -> Self {
        let mut acknowledged = 0;
        let mut unknown = 0;
        let mut answered_sum = 0;
        let mut ranges = Vec::new();
        for increment in increments {
            match increment {
                Increment::Answered { delta, value } => {
                    acknowledged += i128::from(delta);
                    answered_sum += i128::from(delta);
                    ranges.push((value - i128::from(delta), value));
                }
                Increment::Executed { delta } => acknowledged += i128::from(delta),
                Increment::Unknown { delta } => unknown += i128::from(delta),
            }
        }

        // Where the ranges of two replies overlap, one of the increments was lost.
        let highest_reply = ranges.iter().map(|&(_, value)| value).max();
        let overlap = answered_sum - union_len(ranges);

        // A lost increment doesn't move the counter, so it can't account for any excess.
        let counted = last - initial;
        let explained_max = acknowledged - overlap + unknown;
        let duplicated = (counted - explained_max).max(0);

        // The counter must cover the acknowledged sum, and reach every value in a reply.
        let short_of_sum = acknowledged - counted;
        let short_of_reply = highest_reply.map_or(0, |highest| highest - last);
        let lost_acknowledged = overlap.max(short_of_sum).max(short_of_reply);

        Self {
            acknowledged,
            unknown,
            counted,
            lost_acknowledged,
            duplicated,
        }
    }

    /// Checks that nothing was lost or duplicated. If both happened, reports the loss.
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

fn union_len(mut ranges: Vec<(i128, i128)>) -> i128 {
    ranges.sort_unstable();

    let mut len = 0;
    let mut covered_to = i128::MIN;
    for (start, end) in ranges {
        if end > covered_to {
            len += end - start.max(covered_to);
            covered_to = end;
        }
    }
    len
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
