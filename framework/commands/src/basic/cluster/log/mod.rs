mod printer;

use std::ops::RangeInclusive;
use std::process::ExitCode;

use hovercraft_archive::{ArchiveError, Executed, History, Target};
use hovercraft_core::{LogIndex, UnixTime};
use serde_json::json;

use self::printer::Printer;
use super::archive::{ArchiveArgs, ArchiveReader, range_table, replay_failure};
use super::point::Point;
use crate::output::{Failure, has_stdout_failed, say, tell};

/// List what an archive can recover, or print its writes.
///
/// Without a filter, lists the ranges of entries that `hovercraft cluster replay` can reach. The
/// list is based on file names; only a replay verifies the contents.
///
/// With a filter, prints each write and each settings or membership change as a line of JSON.
///
/// The entries are replayed to find out which writes took effect, so use the same binary as the
/// nodes. The cluster does not have to be running.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if any of the requested entries are missing or cannot be \
    replayed.\n\n\
    Examples:\n  \
    hovercraft cluster log ./archive\n  \
    hovercraft cluster log ./archive --since 2027-01-04T09:00:00Z\n  \
    hovercraft cluster log ./archive --since 2027-01-04 --until 2027-01-04\n  \
    hovercraft cluster log ./archive --since 2027-01-04 --effects\n  \
    hovercraft cluster log ./archive --until end --client-key 7"
)]
pub(super) struct Args {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// First entry to print, as an entry number, a time with its offset, or a date. A date means
    /// the start of that day in UTC.
    #[arg(long, value_name = "ENTRY|TIME", value_parser = Point::since)]
    since: Option<Point>,
    /// Last entry to print, as an entry number, a time with its offset, a date or `end`. A date
    /// includes that whole day in UTC.
    #[arg(long, value_name = "ENTRY|TIME|end", value_parser = Point::until)]
    until: Option<Point>,
    /// Print only the writes made with this client key.
    #[arg(long, value_name = "NUMBER")]
    client_key: Option<u64>,
    /// Also print timers, alarms and session callbacks, and add the events that were sent.
    #[arg(long)]
    effects: bool,
    /// List the ranges as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let archive = args.archive.list()?;
    let histories = args.archive.select(&archive)?;
    for (option, point) in [("--since", args.since), ("--until", args.until)] {
        point.map_or(Ok(()), |point| point.check(option, histories))?;
    }

    let is_reversed = match (args.since, args.until) {
        (Some(Point::Entry(since)), Some(Point::Entry(until))) => since > until,
        (Some(Point::Time(since)), Some(Point::Time(until))) => since > until,
        _ => false,
    };
    if is_reversed {
        return Err(Failure::usage("--since is after --until"));
    }

    if args.since.is_none() && args.until.is_none() && args.client_key.is_none() && !args.effects {
        return list_ranges(histories, args.json);
    }

    let reader = args.archive.reader()?;
    let mut first_gap = None;
    for history in histories {
        let filter = Filter::new(args, history, &reader).map_err(Failure::new)?;
        let gap = print_history(history, &filter, &reader).map_err(Failure::ending_stream)?;
        first_gap = first_gap.or(gap);
    }

    match first_gap {
        Some(gap) => Err(gap.ending_stream()),
        None => Ok(ExitCode::SUCCESS),
    }
}

fn list_ranges(histories: &[History], as_json: bool) -> Result<ExitCode, Failure> {
    let mut ranges = Vec::new();
    for history in histories {
        let cluster = history.cluster().to_string();
        let recoverable = history.ranges();
        let last = history.last();
        if recoverable.last().is_none_or(|range| range.last < last) {
            tell(format_args!(
                "warning: cluster {cluster} has entries up to {last} that no base backup reaches"
            ));
        }
        if let Some(error) = history.format_error() {
            tell(format_args!(
                "warning: this binary cannot replay all entries of cluster {cluster}: {error}"
            ));
        }

        for range in &recoverable {
            ranges.push(json!({
                "cluster": cluster,
                "first": range.first,
                "last": range.last,
                "from": range.from,
                "until": range.until,
            }));
        }
    }

    if ranges.is_empty() {
        return Err(Failure::new(
            "nothing can be recovered, because the archive has no base backup",
        ));
    }

    if as_json {
        say(json!({ "ranges": ranges }));
    } else {
        say(range_table(histories));
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the selected entries that can be replayed.
///
/// A gap in the archive doesn't stop the output, so the failure for the first gap is returned as
/// `Ok(Some(_))`.
fn print_history(
    history: &History,
    filter: &Filter,
    reader: &ArchiveReader,
) -> Result<Option<Failure>, Failure> {
    let cluster = history.cluster();
    let ranges = history.ranges();
    let Some(oldest) = ranges.first() else {
        return Ok(Some(Failure::new(format!(
            "cluster {cluster} has no base backup to replay its entries on"
        ))));
    };

    if filter.starts_before(oldest.first + 1) {
        tell(format_args!(
            "note: the archived writes of cluster {cluster} start at entry {}",
            oldest.first + 1
        ));
    }
    if filter.reaches_past(history.last()) {
        tell(format_args!(
            "note: the archive of cluster {cluster} ends at entry {}",
            history.last()
        ));
    }

    let mut first_gap = None;
    for (position, range) in ranges.iter().enumerate() {
        // A base includes the effect of its last entry, but not the request itself.
        let selected = filter.intersect(range.first + 1..=range.last);
        if !selected.is_empty() && !has_stdout_failed() {
            print_entries(history, selected, filter, reader)?;
        }

        let gap_end = ranges
            .get(position + 1)
            .map_or(history.last(), |next| next.first);
        if !filter.intersect(range.last + 1..=gap_end).is_empty() {
            let note = format!("The last reachable entry before them is {}.", range.last);
            first_gap.get_or_insert(Failure::new(history.gap_error(range.last)).means(note));
        }
    }
    Ok(first_gap)
}

/// Replays `entries` on top of the nearest base backup, and prints those that `filter` accepts.
fn print_entries(
    history: &History,
    entries: RangeInclusive<LogIndex>,
    filter: &Filter,
    reader: &ArchiveReader,
) -> Result<(), Failure> {
    let base = history
        .base_for(Target::Entry(entries.start() - 1))
        .map_err(Failure::new)?;
    let base = history.base_or_fallback(base, &reader.trust);
    reader.with_base(base, |app, mut replay| {
        let active = &replay.applier().settings().service;
        let mut printer = Printer::new((app, active), history.cluster(), filter, &reader.stop);

        let replayed = replay.run(
            history,
            Target::Entry(*entries.end()),
            &reader.trust,
            &mut printer,
        );
        printer.flush();

        match replayed {
            // A closed pipe means that the reader has seen enough.
            Err(ArchiveError::Interrupted) if has_stdout_failed() => Ok(()),
            replayed => replayed.map_err(|error| replay_failure(&error, &replay)),
        }
    })
}

struct Filter {
    entries: RangeInclusive<LogIndex>,
    times: RangeInclusive<UnixTime>,
    client_key: Option<u64>,
    has_effects: bool,
    has_start: bool,
    has_end: bool,
}

impl Filter {
    /// Converts the command's options into ranges of entries and times within `history`.
    fn new(args: &Args, history: &History, reader: &ArchiveReader) -> Result<Self, ArchiveError> {
        const LATEST: UnixTime = UnixTime::from_nanos(u64::MAX);

        let since = args.since.map(|point| point.target_in(history));
        let until = args.until.map(|point| point.target_in(history));
        let index_of = |target| match target {
            Some(Target::Entry(index_of)) => Some(index_of),
            _ => None,
        };
        let time_of = |target| match target {
            Some(Target::Time(time_of)) => Some(time_of),
            _ => None,
        };

        let mut filter = Self {
            entries: index_of(since).unwrap_or(0)..=index_of(until).unwrap_or(LogIndex::MAX),
            times: time_of(since).unwrap_or(UnixTime::EPOCH)..=time_of(until).unwrap_or(LATEST),
            client_key: args.client_key,
            has_effects: args.effects,
            has_start: since.is_some(),
            has_end: args.until.is_some_and(|point| point != Point::End),
        };
        if time_of(since).is_some() || time_of(until).is_some() {
            // Narrow the entries to the time range, to avoid replaying more than necessary.
            filter.entries =
                filter.intersect(history.entries_during(&filter.times, &reader.trust)?);
        }
        Ok(filter)
    }

    /// Whether an explicit `--since` may precede entry `first`.
    fn starts_before(&self, first: LogIndex) -> bool {
        self.has_start && *self.entries.start() < first && !self.entries.is_empty()
    }

    /// Whether `--since` or an explicit `--until` may follow entry `last`.
    fn reaches_past(&self, last: LogIndex) -> bool {
        *self.entries.start() > last || (self.has_end && *self.entries.end() >= last)
    }

    fn intersect(&self, entries: RangeInclusive<LogIndex>) -> RangeInclusive<LogIndex> {
        *entries.start().max(self.entries.start())..=*entries.end().min(self.entries.end())
    }

    fn accepts(&self, executed: &Executed<'_>) -> bool {
        let operation = executed.operation;
        let time = executed.time.unwrap_or(UnixTime::EPOCH);
        let is_sent_with = |key| operation.entry.is_request() && operation.entry.request.key == key;

        self.entries.contains(&operation.index)
            && self.times.contains(&time)
            && self.client_key.is_none_or(is_sent_with)
    }
}
