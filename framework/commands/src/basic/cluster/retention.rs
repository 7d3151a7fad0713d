//! The period that `cluster backup --keep` takes, and the report of what it deleted.

use std::time::Duration;

use hovercraft_archive::Deleted;

use crate::output::pluralize;

const DAY_S: u64 = 86_400;

pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    let units: Vec<_> = text
        .split(|c: char| !c.is_alphabetic())
        .filter(|unit| !unit.is_empty())
        .collect();
    if text.trim().parse::<f64>().is_ok() {
        return Err("the number has no unit; write, for example, 14d or 12h".to_owned());
    }
    for (position, unit) in units.iter().enumerate() {
        // Only after hours, as in 1h30m, is it clear what is meant.
        let follows_hours = units[..position]
            .last()
            .is_some_and(|it| it.starts_with('h'));
        if *unit == "M" || (*unit == "m" && !follows_hours) {
            return Err(format!(
                "`{unit}` could mean minutes or months; write `min` or `months`"
            ));
        }
    }

    let period = humantime::parse_duration(text).ok();
    period
        .filter(|period| !period.is_zero())
        .ok_or_else(|| "expected a duration such as 14d or 12h".to_owned())
}

/// Counts in days, because months and years have no fixed length.
pub(super) fn describe_period(period: Duration) -> String {
    let days = period.as_secs() / DAY_S;
    let rest = period - Duration::from_secs(days * DAY_S);
    let parts = [
        (days, "day"),
        (rest.as_secs() / 3600, "hour"),
        (rest.as_secs() / 60 % 60, "minute"),
        (rest.as_secs() % 60, "second"),
        (rest.subsec_millis().into(), "millisecond"),
    ];
    let words: Vec<_> = parts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| pluralize(count, unit))
        .collect();
    if words.is_empty() {
        return format!("{period:?}");
    }
    words.join(" ")
}

/// Returns a line for each backup, and one for all log files, of which there are thousands a day.
pub(super) fn describe_deleted(Deleted { bases, segments }: &Deleted) -> Vec<String> {
    let mut lines: Vec<_> = bases
        .iter()
        .map(|path| format!("deleted the backup {}", path.display()))
        .collect();
    if let Some((first, last)) = segments.first().zip(segments.last()) {
        lines.push(format!(
            "deleted {}, from {} to {}",
            pluralize(segments.len() as u64, "log file"),
            first.display(),
            last.display()
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_repeated_in_words() {
        for (text, words) in [
            ("14d", "14 days"),
            ("2w", "14 days"),
            ("3min", "3 minutes"),
            ("1h30m", "1 hour 30 minutes"),
            ("3months", "91 days 7 hours 40 minutes 48 seconds"),
            ("1ms", "1 millisecond"),
        ] {
            assert_eq!(describe_period(parse_period(text).unwrap()), words);
        }
    }

    #[test]
    fn an_ambiguous_period_is_refused_with_its_cause() {
        for text in ["3m", "3M", "3 m", "1y6m", "1h30M"] {
            let error = parse_period(text).unwrap_err();
            assert!(error.contains("minutes or months"), "{text}: {error}");
        }
        assert!(parse_period("14").unwrap_err().contains("no unit"));
        for text in ["", "0s", "d", "-1d"] {
            assert!(parse_period(text).is_err(), "{text}");
        }
    }
}
