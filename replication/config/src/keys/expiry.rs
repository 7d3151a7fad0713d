use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use r2p2_udp::wall_time;

const MINUTES_PER_DAY: u64 = 24 * 60;
/// How many minutes before expiry the warnings start.
const WARNING_PERIOD: u64 = 14 * MINUTES_PER_DAY;

pub(super) fn now_minutes() -> u64 {
    wall_time() / 60_000_000
}

/// A key's expiry time and the current time, in minutes since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry {
    pub(super) expires_at: u64,
    pub(super) now: u64,
}

impl Expiry {
    pub(super) const fn has_passed(self) -> bool {
        self.now >= self.expires_at
    }

    pub(super) const fn is_near(self) -> bool {
        self.now + WARNING_PERIOD >= self.expires_at
    }

    /// The time until or since expiry, such as `3 days`.
    pub(super) fn format_distance(self) -> String {
        let minutes = self.now.abs_diff(self.expires_at);
        let (minutes_per_unit, unit) = if minutes >= 2 * MINUTES_PER_DAY {
            (MINUTES_PER_DAY, "day")
        } else if minutes >= 2 * 60 {
            (60, "hour")
        } else {
            (1, "minute")
        };

        let count = (minutes + minutes_per_unit / 2) / minutes_per_unit;
        let plural = if count == 1 { "" } else { "s" };
        format!("{count} {unit}{plural}")
    }

    /// Returns `true` once a day for each key, because a process may have thousands of clients that
    /// share one.
    pub(super) fn claim_daily_warning(self, key_id: u64) -> bool {
        static LAST_WARNING_DAY: Mutex<BTreeMap<(u64, u64), i64>> = Mutex::new(BTreeMap::new());

        // Count days from the expiry, so that the expiry itself is reported immediately.
        let day = (self.now as i64 - self.expires_at as i64).div_euclid(MINUTES_PER_DAY as i64);
        let mut last_warning_day = LAST_WARNING_DAY
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        last_warning_day.insert((key_id, self.expires_at), day) != Some(day)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_warns_once_a_day_from_two_weeks_before_its_expiry() {
        let before = |minutes| Expiry {
            expires_at: 100 * MINUTES_PER_DAY,
            now: 100 * MINUTES_PER_DAY - minutes,
        };
        assert!(
            !before(14 * MINUTES_PER_DAY + 1).is_near() && before(14 * MINUTES_PER_DAY).is_near()
        );
        assert!(!before(1).has_passed() && before(0).has_passed());
        assert_eq!(
            [3 * MINUTES_PER_DAY - 1, MINUTES_PER_DAY, 1]
                .map(|left| before(left).format_distance()),
            ["3 days", "24 hours", "1 minute"]
        );
        assert_eq!(
            [
                MINUTES_PER_DAY + 2,
                MINUTES_PER_DAY + 1,
                MINUTES_PER_DAY,
                1,
                0
            ]
            .map(|left| before(left).claim_daily_warning(7)),
            [true, false, true, false, true]
        );
    }
}
