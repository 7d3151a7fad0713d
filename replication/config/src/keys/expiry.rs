//! Client key expiry.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// Minutes in a day.
const DAY: u64 = 24 * 60;
/// How many minutes before expiry the warnings start.
const WARNING_PERIOD: u64 = 14 * DAY;

/// A key's expiry time and the current time, in minutes since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry {
    pub(super) at: u64,
    pub(super) now: u64,
}

impl Expiry {
    pub(super) const fn has_passed(self) -> bool {
        self.now >= self.at
    }

    pub(super) const fn is_near(self) -> bool {
        self.now + WARNING_PERIOD >= self.at
    }

    /// The time until or since expiry, such as `3 days`.
    pub(super) fn distance(self) -> String {
        let minutes = self.now.abs_diff(self.at);
        let (length, unit) = [(DAY, "day"), (60, "hour")]
            .into_iter()
            .find(|(length, _)| minutes >= 2 * length)
            .unwrap_or((1, "minute"));
        let count = (minutes + length / 2) / length;
        let plural = if count == 1 { "" } else { "s" };
        format!("{count} {unit}{plural}")
    }

    /// Returns `true` once a day for each key, because a process may have thousands of clients that
    /// share one.
    pub(super) fn claim_daily_warning(self, number: u32) -> bool {
        static WARNED: Mutex<BTreeMap<(u32, u64), i64>> = Mutex::new(BTreeMap::new());

        // Count days from the expiry, so that the expiry itself is reported immediately.
        let day = (self.now as i64 - self.at as i64).div_euclid(DAY as i64);
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        warned.insert((number, self.at), day) != Some(day)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_warns_once_a_day_from_two_weeks_before_its_expiry() {
        let before = |minutes| Expiry {
            at: 100 * DAY,
            now: 100 * DAY - minutes,
        };
        assert!(!before(14 * DAY + 1).is_near() && before(14 * DAY).is_near());
        assert!(!before(1).has_passed() && before(0).has_passed());
        assert_eq!(
            [3 * DAY - 1, DAY, 1].map(|left| before(left).distance()),
            ["3 days", "24 hours", "1 minute"]
        );
        assert_eq!(
            [DAY + 2, DAY + 1, DAY, 1, 0].map(|left| before(left).claim_daily_warning(7)),
            [true, false, true, false, true]
        );
    }
}
