//! The entry or time that `--since` and `--until` take.

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use hovercraft_archive::{History, Target};
use hovercraft_core::{LogIndex, UnixTime};

use crate::output::{Failure, tell};

/// The years 2020 to 2096, in Unix seconds. Round numbers that stand for "no limit" lie outside.
const PLAUSIBLE_SECONDS: RangeInclusive<u64> = 1_577_836_800..=3_999_999_999;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Point {
    Entry(LogIndex),
    Time(UnixTime),
    End,
}

impl Point {
    pub(super) fn target_in(self, history: &History) -> Target {
        match self {
            Self::Entry(index) => Target::Entry(index),
            Self::Time(time) => Target::Time(time),
            Self::End => Target::Entry(history.last()),
        }
    }

    /// Refuses a number that reads as a time, unless one of `histories` has such an entry.
    pub(super) fn check(self, option: &str, histories: &[History]) -> Result<(), Failure> {
        let Self::Entry(number) = self else {
            return Ok(());
        };
        let Some((kind, time)) = as_time(number) else {
            return Ok(());
        };

        let has_entry = |history: &History| {
            let first = history.bases().first().map_or(0, |base| base.info.index);
            (first..=history.last()).contains(&number)
        };
        if histories.iter().any(has_entry) {
            tell(format_args!(
                "note: {option} {number} means entry {number}; for the time, write {time}"
            ));
            return Ok(());
        }
        Err(Failure::usage(format!(
            "{option} {number} looks like {kind}, but a number means a log entry, and the archive \
             has no such entry"
        ))
        .todo(format!(
            "For that time in UTC, write `{option} {time}`. `hovercraft cluster log` without a \
             filter lists the archived entries."
        )))
    }
}

impl FromStr for Point {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "end" {
            return Ok(Self::End);
        }
        // `date --rfc-3339` separates the date and the time with a space.
        let point = text
            .parse()
            .map(Self::Entry)
            .or_else(|_| text.replacen(' ', "T", 1).parse().map(Self::Time));
        point.map_err(|_| {
            let is_time_with = |suffix| {
                let completed = format!("{}{suffix}", text.replacen(' ', "T", 1));
                completed.parse::<UnixTime>().is_ok()
            };
            if is_time_with("Z") {
                "this time has no time zone; append Z for UTC, or an offset such as +01:00"
            } else if is_time_with("T00:00:00Z") {
                "this date has no time of day or time zone; append them, as in T00:00:00Z"
            } else {
                "expected an entry number, a time such as 2027-01-15T08:00:00Z, or `end`"
            }
        })
    }
}

/// Reads `number` as `date +%Y%m%d%H%M%S` or a prefix of that, or as a Unix time in seconds,
/// milliseconds, microseconds or nanoseconds.
fn as_time(number: u64) -> Option<(&'static str, UnixTime)> {
    let is_plausible =
        |time: &UnixTime| PLAUSIBLE_SECONDS.contains(&time.since(UnixTime::EPOCH).as_secs());

    let digits = number.to_string();
    if matches!(digits.len(), 8 | 10 | 12 | 14) {
        let digits = format!("{digits:0<14}");
        let [month, day, hour, minute, second] = [4, 6, 8, 10, 12].map(|at| &digits[at..at + 2]);
        let date = format!("{}-{month}-{day}T{hour}:{minute}:{second}Z", &digits[..4]);
        if let Some(time) = date.parse().ok().filter(is_plausible) {
            return Some(("a date", time));
        }
    }

    let units = [
        Duration::from_secs,
        Duration::from_millis,
        Duration::from_micros,
        Duration::from_nanos,
    ];
    let since_epoch = units
        .map(|unit| unit(number))
        .into_iter()
        .find(|time| PLAUSIBLE_SECONDS.contains(&time.as_secs()))?;
    Some(("a Unix time", UnixTime::EPOCH + since_epoch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_an_entry_a_time_or_the_end() {
        assert_eq!("8811".parse(), Ok(Point::Entry(8811)));
        assert_eq!(
            "1970-01-01 01:00:02+01:00".parse(),
            Ok(Point::Time(UnixTime::from_nanos(2_000_000_000)))
        );
        assert_eq!("end".parse(), Ok(Point::End));
        for wrong in ["", "-1", "yesterday", "2027-01-15", "2027-01-15T08:00:00"] {
            assert!(wrong.parse::<Point>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_incomplete_time_is_refused_with_what_it_lacks() {
        let error = |text: &str| text.parse::<Point>().unwrap_err();
        assert!(error("2027-01-15 08:00:00").contains("has no time zone"));
        assert!(error("2027-01-15").contains("has no time of day"));
    }

    #[test]
    fn dates_and_unix_times_are_recognized_among_numbers() {
        for (number, kind, time) in [
            (20_270_105, "a date", "2027-01-05T00:00:00Z"),
            (2_027_010_509, "a date", "2027-01-05T09:00:00Z"),
            (20_270_105_093_001, "a date", "2027-01-05T09:30:01Z"),
            (1_800_000_000, "a Unix time", "2027-01-15T08:00:00Z"),
            (1_800_000_000_000, "a Unix time", "2027-01-15T08:00:00Z"),
            (
                1_800_000_000_000_000_000,
                "a Unix time",
                "2027-01-15T08:00:00Z",
            ),
        ] {
            assert_eq!(as_time(number), Some((kind, time.parse().unwrap())));
        }
        for entry in [
            0,
            2027,
            20_271_305,
            10_000_101,
            1_000_000_000,
            u32::MAX.into(),
            u64::MAX,
        ] {
            assert_eq!(as_time(entry), None, "{entry}");
        }
    }
}
