//! The time of day on which the members of a group have agreed (protocol.md §3.6).

use std::fmt;
use std::ops::Add;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use r2p2::Instant;
use serde::{Deserialize, Serialize};

/// A time of day: nanoseconds since 1 January 1970, 0:00 UTC, without leap seconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct UnixTime(u64);

impl UnixTime {
    /// 1 January 1970.
    pub const EPOCH: Self = Self(0);

    /// Returns the time `nanos` nanoseconds after the Unix epoch.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the epoch.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Full seconds since the epoch.
    pub const fn as_secs(self) -> u64 {
        self.0 / 1_000_000_000
    }

    /// Time that has passed since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for UnixTime {
    type Output = Self;

    /// Adds a duration. Saturates at the latest representable time, in the year 2554.
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl From<UnixTime> for SystemTime {
    fn from(time: UnixTime) -> Self {
        UNIX_EPOCH + Duration::from_nanos(time.0)
    }
}

impl From<SystemTime> for UnixTime {
    /// Times before the epoch become the epoch.
    fn from(time: SystemTime) -> Self {
        Self::EPOCH + time.duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

impl fmt::Debug for UnixTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}s since 1970", self.as_secs(), self.0 % 1_000_000_000)
    }
}

/// Converts the monotonic timestamps of log entries to the time of day on which the group has
/// agreed.
///
/// This clock advances with those timestamps, and log entries can correct it. After a backward
/// correction, the clock stands still until the corrected time has caught up. Only an operator can
/// make the clock go back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AgreedClock {
    /// The wall-clock time that corresponds to zero on the monotonic clock that timestamps log
    /// entries.
    pub zero: UnixTime,
    /// Lower bound on this clock's readings: its time of day just before a log entry last corrected
    /// it. It is the epoch if that entry first set the clock, or let it go back.
    pub floor: UnixTime,
}

impl AgreedClock {
    /// Returns the cluster's agreed wall-clock time at `now`, a time on the monotonic clock that
    /// timestamps log entries.
    pub fn at(&self, now: Instant) -> UnixTime {
        self.floor.max(self.zero + now.since(Instant::ZERO))
    }

    /// Whether the members have agreed on a time.
    pub fn is_set(&self) -> bool {
        self.zero > UnixTime::EPOCH
    }

    /// Corrects the cluster's agreed time of day, which is an offset from the monotonic timestamps
    /// of log entries. `now` is the current timestamp, and `zero` is the new time of day at
    /// timestamp 0. A clock that is set back stands still until it has caught up, unless
    /// `goes_back` is set.
    pub(crate) fn correct(&mut self, now: Instant, zero: UnixTime, goes_back: bool) {
        let floor = if goes_back || mutated!(TimeOfDayGoesBack) { UnixTime::EPOCH } else { self.at(now) };
        *self = Self { zero, floor: if self.is_set() { floor } else { UnixTime::EPOCH } };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_stands_still() {
        let [at, time] = [|nanos| Instant::from_nanos(nanos), |nanos| Instant::from_nanos(nanos)];
        let mut clock = AgreedClock::default();
        assert!(!clock.is_set());
        clock.correct(at(10), UnixTime(1000), false);
        assert_eq!(clock.at(time(15)), UnixTime(1015));
        clock.correct(at(20), UnixTime(990), false);
        assert_eq!([20, 30, 31].map(|nanos| clock.at(time(nanos))), [1020, 1020, 1021].map(UnixTime));
        clock.correct(at(40), UnixTime(2000), false);
        assert_eq!(clock.at(time(41)), UnixTime(2041));
        clock.correct(at(50), UnixTime(1000), true);
        assert_eq!(clock.at(time(51)), UnixTime(1051));
    }

    #[test]
    fn times_of_the_system_are_converted() {
        let time = UnixTime::from_nanos(1_800_000_000_123_456_789);
        assert_eq!(UnixTime::from(SystemTime::from(time)), time);
        assert_eq!(UnixTime::from(UNIX_EPOCH - Duration::from_secs(1)), UnixTime::EPOCH);
        assert_eq!(
            (time.as_secs(), time.since(UnixTime::from_nanos(1_800_000_000_000_000_000)).as_nanos()),
            (1_800_000_000, 123_456_789)
        );
    }
}
