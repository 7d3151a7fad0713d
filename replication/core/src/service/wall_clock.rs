//! The wall-clock time that a group agrees on (docs/internals/protocol/clusters.md#time-of-day).

use std::fmt;
use std::ops::Add;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use r2p2::Instant;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Largest clock jump accepted without an operator's confirmation.
///
/// An erroneous jump of this size freezes the agreed time for just as long.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(30);

/// A wall-clock time, in nanoseconds since the Unix epoch and ignoring leap seconds.
///
/// It covers the years 1970 to 2554, and converting any other time is an error, so it suits
/// timestamps and deadlines but not dates of birth.
///
/// The text form is RFC 3339. Human-readable serde formats such as JSON use it too, because
/// JavaScript would round the number. Binary formats store the number, so table keys sort by time.
///
/// ```
/// # use hovercraft_core as hovercraft;
/// use hovercraft::UnixTime;
///
/// let time: UnixTime = "2027-01-15T09:00:00+01:00".parse()?;
/// assert_eq!(time.to_string(), "2027-01-15T08:00:00Z");
/// assert!("1969-07-20T20:17:00Z".parse::<UnixTime>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct UnixTime(u64);

impl UnixTime {
    /// Midnight UTC on 1 January 1970.
    pub const EPOCH: Self = Self(0);

    /// Returns the time `nanos` nanoseconds after the Unix epoch.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the epoch.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the whole seconds since the epoch.
    pub const fn as_secs(self) -> u64 {
        self.0 / 1_000_000_000
    }

    /// Returns the time elapsed since `earlier`, or zero if that is later.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for UnixTime {
    type Output = Self;

    /// Saturates at the latest representable time, in the year 2554.
    fn add(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

impl From<UnixTime> for SystemTime {
    fn from(time: UnixTime) -> Self {
        UNIX_EPOCH + Duration::from_nanos(time.0)
    }
}

/// The error returned when converting a string or [`SystemTime`] to a [`UnixTime`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnixTimeError {
    /// The string is not an RFC 3339 timestamp.
    #[error("invalid time: expected an RFC 3339 timestamp such as 2027-01-15T08:00:00Z")]
    Invalid,
    /// The date does not exist, or is before 1970 or after 2554.
    #[error("the time is out of range: expected a valid date from 1970 to 2554")]
    OutOfRange,
}

impl TryFrom<SystemTime> for UnixTime {
    type Error = UnixTimeError;

    fn try_from(time: SystemTime) -> Result<Self, UnixTimeError> {
        let since_epoch = time
            .duration_since(UNIX_EPOCH)
            .map_err(|_| UnixTimeError::OutOfRange)?;
        since_epoch
            .as_nanos()
            .try_into()
            .map(Self)
            .map_err(|_| UnixTimeError::OutOfRange)
    }
}

impl fmt::Display for UnixTime {
    /// Writes RFC 3339 in UTC, with nine fractional digits unless they are all zero.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339((*self).into()).fmt(f)
    }
}

impl FromStr for UnixTime {
    type Err = UnixTimeError;

    /// Parses RFC 3339 with any UTC offset, truncating to nanoseconds.
    fn from_str(text: &str) -> Result<Self, UnixTimeError> {
        // `humantime` only parses UTC, so we apply the offset ourselves.
        let (local, offset_s) = split_offset(text).ok_or(UnixTimeError::Invalid)?;
        let local = humantime::parse_rfc3339(&format!("{}Z", local.to_ascii_uppercase()));
        let local = local.map_err(|error| match error {
            humantime::TimestampError::OutOfRange => UnixTimeError::OutOfRange,
            _ => UnixTimeError::Invalid,
        })?;

        let offset = Duration::from_secs(offset_s.unsigned_abs());
        let utc = if offset_s < 0 {
            local.checked_add(offset)
        } else {
            local.checked_sub(offset)
        };
        utc.ok_or(UnixTimeError::OutOfRange)?.try_into()
    }
}

/// Splits an RFC 3339 timestamp into its local time and UTC offset in seconds.
fn split_offset(text: &str) -> Option<(&str, i64)> {
    let (local, offset_s) = match text.strip_suffix(['Z', 'z']) {
        Some(local) => (local, 0),
        None => {
            let (local, offset) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
            (local, parse_offset(offset)?)
        }
    };

    // `humantime` is lenient, so reject a second offset or any stray character here.
    let is_well_formed = local
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b"-:.Tt".contains(&byte));
    if !is_well_formed {
        return None;
    }
    Some((local, offset_s))
}

/// Parses an offset such as `+01:30` into seconds.
fn parse_offset(offset: &str) -> Option<i64> {
    let &[
        sign @ (b'+' | b'-'),
        h1 @ b'0'..=b'2',
        h2 @ b'0'..=b'9',
        b':',
        m1 @ b'0'..=b'5',
        m2 @ b'0'..=b'9',
    ] = offset.as_bytes()
    else {
        return None;
    };

    let two_digits = |tens: u8, ones: u8| i64::from((tens - b'0') * 10 + (ones - b'0'));
    let seconds = two_digits(h1, h2) * 3600 + two_digits(m1, m2) * 60;
    Some(if sign == b'-' { -seconds } else { seconds })
}

/// The binary form of a [`UnixTime`]. Schemas and backups depend on its name and layout.
#[derive(Serialize, Deserialize)]
#[serde(rename = "UnixTime")]
struct Nanos(u64);

impl Serialize for UnixTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            Nanos(self.0).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for UnixTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(de::Error::custom)
        } else {
            Nanos::deserialize(deserializer).map(|Nanos(nanos)| Self(nanos))
        }
    }
}

impl fmt::Debug for UnixTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:09}s since 1970",
            self.as_secs(),
            self.0 % 1_000_000_000
        )
    }
}

/// Converts log time to the wall-clock time that the group has agreed on.
///
/// The clock advances with log time, and log entries can correct it. After a backward correction it
/// pauses until the corrected time catches up; only an operator can make it go back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AgreedClock {
    /// The wall-clock time at log time zero.
    pub zero: UnixTime,
    /// A lower bound on readings: the time just before the last correction. It is the epoch if that
    /// correction first set the clock or let it go back.
    pub floor: UnixTime,
}

impl AgreedClock {
    /// Returns the wall-clock time at the log time `now`.
    pub fn at(&self, now: Instant) -> UnixTime {
        self.floor.max(self.zero + now.since(Instant::ZERO))
    }

    /// Returns whether the members have agreed on a time yet.
    pub fn is_set(&self) -> bool {
        self.zero > UnixTime::EPOCH
    }

    /// Moves `zero` at the log time `now`.
    ///
    /// A clock that is set back pauses until it catches up, unless `may_go_back`. A correction that
    /// would pause it for longer than [`CLOCK_JUMP_MAX`] is ignored.
    pub(crate) fn correct(&mut self, now: Instant, zero: UnixTime, may_go_back: bool) {
        // A leader may propose a correction before it knows the agreed time.
        let pause = self.at(now).since(zero + now.since(Instant::ZERO));
        if guard!(
            "correction-freezes-clock",
            pause > CLOCK_JUMP_MAX && !may_go_back
        ) {
            return;
        }

        self.floor = if may_go_back || mutated!(TimeOfDayGoesBack) || !self.is_set() {
            UnixTime::EPOCH
        } else {
            self.at(now)
        };
        self.zero = zero;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::table::key_codec::encode_key;
    use crate::service::{Schema, decode, encode};

    #[test]
    fn a_clock_that_is_set_back_stands_still() {
        let at = Instant::from_nanos;
        let mut clock = AgreedClock::default();
        assert!(!clock.is_set());
        clock.correct(at(10), UnixTime(1000), false);
        assert_eq!(clock.at(at(15)), UnixTime(1015));
        clock.correct(at(20), UnixTime(990), false);
        assert_eq!(
            [20, 30, 31].map(|nanos| clock.at(at(nanos))),
            [1020, 1020, 1021].map(UnixTime)
        );
        clock.correct(at(40), UnixTime(2000), false);
        assert_eq!(clock.at(at(41)), UnixTime(2041));
        clock.correct(at(50), UnixTime(1000), true);
        assert_eq!(clock.at(at(51)), UnixTime(1051));
    }

    #[test]
    fn times_of_the_system_are_converted() {
        let time = UnixTime::from_nanos(1_800_000_000_123_456_789);
        assert_eq!(UnixTime::try_from(SystemTime::from(time)), Ok(time));
        assert_eq!(
            UnixTime::try_from(UNIX_EPOCH - Duration::from_secs(1)),
            Err(UnixTimeError::OutOfRange)
        );
        assert_eq!(
            (
                time.as_secs(),
                time.since(UnixTime::from_nanos(1_800_000_000_000_000_000))
                    .as_nanos()
            ),
            (1_800_000_000, 123_456_789)
        );
    }

    #[test]
    fn the_text_form_is_rfc_3339() {
        let time = UnixTime::from_nanos(1_709_210_096_500_000_000);
        assert_eq!(time.to_string(), "2024-02-29T12:34:56.500000000Z");
        for text in [
            "2024-02-29T12:34:56.5Z",
            "2024-02-29t14:04:56.500+01:30",
            "2024-02-28T23:34:56.5-13:00",
        ] {
            assert_eq!(text.parse(), Ok(time), "{text}");
        }
        for limit in [UnixTime::EPOCH, UnixTime::from_nanos(u64::MAX)] {
            assert_eq!(limit.to_string().parse(), Ok(limit));
        }

        for text in [
            "1969-12-31T23:59:59Z",
            "1970-01-01T00:00:00+00:01",
            "2555-01-01T00:00:00Z",
        ] {
            assert_eq!(
                text.parse::<UnixTime>(),
                Err(UnixTimeError::OutOfRange),
                "{text}"
            );
        }
        for text in [
            "",
            "Z",
            "1709210096",
            "2024-02-29T12:34:56",
            "2024-02-29T12:34:56Z+01:00",
            "ääääZ",
            "äää0",
        ] {
            assert_eq!(
                text.parse::<UnixTime>(),
                Err(UnixTimeError::Invalid),
                "{text}"
            );
        }
    }

    /// Backups from before the text form existed must stay readable.
    #[test]
    fn stored_forms_are_those_of_a_derived_newtype() {
        mod old {
            #[derive(serde::Serialize, serde::Deserialize)]
            pub(super) struct UnixTime(pub(super) u64);
        }

        let nanos = 1_709_210_096_500_000_000;
        let time = UnixTime::from_nanos(nanos);
        assert_eq!(encode(&time), encode(&old::UnixTime(nanos)));
        assert_eq!(decode(&encode(&old::UnixTime(nanos))), Ok(time));
        assert_eq!(encode_key(&time), encode_key(&old::UnixTime(nanos)));
        assert_eq!(Schema::of::<UnixTime>(), Schema::of::<old::UnixTime>());
        assert_eq!(Schema::of_text::<UnixTime>(), Schema::of_text::<String>());
    }
}
