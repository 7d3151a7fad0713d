//! The entry or time that `--since` and `--until` take.

use std::ops::RangeInclusive;
use std::time::Duration;

use hovercraft_archive::{History, Target};
use hovercraft_core::service::UnixTimeError;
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
    /// Parses a lower bound, where a date means the first moment of that day in UTC.
    pub(super) fn since(text: &str) -> Result<Self, &'static str> {
        Self::parse(text, "00:00:00Z")
    }

    /// Parses an inclusive upper bound, where a date means the last moment of that day in UTC.
    pub(super) fn until(text: &str) -> Result<Self, &'static str> {
        Self::parse(text, "23:59:59.999999999Z")
    }

    fn parse(text: &str, default_time: &str) -> Result<Self, &'static str> {
        if text == "end" {
            return Ok(Self::End);
        }
        if let Ok(index) = text.parse() {
            return Ok(Self::Entry(index));
        }

        let (date, time) = text
            .split_once(['T', 't', ' '])
            .unwrap_or((text, default_time));
        match parse_time(date, time) {
            Ok(time) => Ok(Self::Time(time)),
            Err(UnixTimeError::OutOfRange) => Err("there is no such time from 1970 to 2554"),
            // Guessing the zone could silently replay hours too much.
            Err(_) if parse_time(date, &format!("{time}Z")).is_ok() => {
                Err("this time has no time zone; append Z for UTC, or an offset such as +01:00")
            }
            Err(_) => Err(
                "expected an entry number, a date such as 2027-01-15, a time such as \
                 2027-01-15T08:00:00+01:00, or `end`",
            ),
        }
    }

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

/// Parses the forms that `date`, git and databases print, by completing them to RFC 3339.
fn parse_time(date: &str, time: &str) -> Result<UnixTime, UnixTimeError> {
    let zone_start = time.find(['+', '-', 'Z', 'z', 'U']);
    let (clock, zone) = time.split_at(zone_start.ok_or(UnixTimeError::Invalid)?);

    let clock = clock.trim_end().replace(',', ".");
    let omitted = match clock.matches(':').count() {
        0 => ":00:00",
        1 => ":00",
        _ => "",
    };
    let zone = match zone.split_at_checked("+02".len()) {
        Some(("UTC", "")) => "Z".to_owned(),
        Some((hours, "")) => format!("{hours}:00"),
        Some((hours, minutes)) if !minutes.starts_with(':') => format!("{hours}:{minutes}"),
        _ => zone.to_owned(),
    };
    format!("{date}T{clock}{omitted}{zone}").parse()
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

    fn at(time: &str) -> Result<Point, &'static str> {
        Ok(Point::Time(time.parse().unwrap()))
    }

    #[test]
    fn a_point_is_an_entry_a_time_or_the_end() {
        assert_eq!(Point::since("8811"), Ok(Point::Entry(8811)));
        assert_eq!(Point::until("end"), Ok(Point::End));
        for wrong in [
            "",
            "-1",
            "yesterday",
            "01/02/2027",
            "2027-02-30",
            "2027-01-15T",
            "2027-01-15T08:00+2",
            "2027-01-15T08:00+é0",
            "2027-01-15T08:00.5Z",
            "2027-01-15T08:00:00Z+01:00",
            "2027-01-15 08:00:00 CET",
            "2027-01-15 08:00:00 UTC+2",
        ] {
            assert!(Point::since(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_usual_offsets_give_the_same_time() {
        for text in [
            "2027-01-05T08:00:00Z",
            "2027-01-05t08:00z",
            "2027-01-05 08:00:00 UTC",
            "2027-01-05T10:00:00+02:00",
            "2027-01-05T10:00:00+0200",
            "2027-01-05 10:00:00+02",
            "2027-01-05 10:00:00 +0200",
            "2027-01-05T10+02:00",
            "2027-01-05T13:30+0530",
            "2027-01-04 23:00-09",
            "2027-01-05T10:00:00,000000000+02:00",
        ] {
            assert_eq!(Point::since(text), at("2027-01-05T08:00:00Z"), "{text}");
            assert_eq!(Point::until(text), Point::since(text), "{text}");
        }
        assert_eq!(
            Point::since("2027-01-05T10:00:00,25+02"),
            at("2027-01-05T08:00:00.25Z")
        );
    }

    #[test]
    fn a_date_covers_its_whole_day() {
        assert_eq!(Point::since("2027-01-05"), at("2027-01-05T00:00:00Z"));
        assert_eq!(
            Point::until("2027-01-05"),
            at("2027-01-05T23:59:59.999999999Z")
        );
    }

    #[test]
    fn a_time_without_a_zone_is_refused() {
        for text in ["2027-01-15 08:00:00", "2027-01-15T08:00"] {
            assert!(Point::until(text).unwrap_err().contains("has no time zone"));
        }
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
