//! `hovercraft cluster log`: the audit trail in an archive.

use std::ops::{ControlFlow, RangeInclusive};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use hovercraft_archive::{ArchiveError, Executed, History, Observer, Target};
use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::{ClusterId, LogIndex, Membership, Settings, UnixTime};
use serde::Serialize;
use serde_json::{Value, json};

use super::archive::{ArchiveArgs, Point, Reader, range_table, replay_failure};
use crate::any_app::AnyApp;
use crate::output::{Failure, has_stdout_failed, say, say_bytes, tell, to_hex};

/// List what an archive can recover, or print its writes.
///
/// Without a filter, the command lists the ranges of entries that `hovercraft cluster replay` can
/// reach. With one, it prints each write and each change of settings or members as a line of JSON.
///
/// Only execution shows whether a write took effect, so the command replays the entries. It needs no
/// cluster, but the binary of the nodes.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if some of the requested entries are missing or cannot be replayed.\n\n\
    Examples:\n  \
        hovercraft cluster log ./archive\n  \
        hovercraft cluster log ./archive --since 2027-01-04T09:00:00Z\n  \
        hovercraft cluster log ./archive --until end --client-key 7")]
pub(super) struct Args {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// The first entry to print: its number, or a time in RFC 3339.
    #[arg(long, value_name = "ENTRY|TIME")]
    since: Option<Point>,
    /// The last entry to print: its number, a time in RFC 3339, or `end`.
    #[arg(long, value_name = "ENTRY|TIME|end")]
    until: Option<Point>,
    /// Print only the writes of the client key with this number.
    #[arg(long, value_name = "NUMBER")]
    client_key: Option<u32>,
    /// List the ranges as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let archive = args.archive.list()?;
    let histories = args.archive.select(&archive)?;
    if args.since.is_none() && args.until.is_none() && args.client_key.is_none() {
        list_ranges(histories, args.json);
        return Ok(ExitCode::SUCCESS);
    }

    let reader = args.archive.reader()?;
    let mut first_gap = None;
    for history in histories {
        let gap = print_history(history, &Filter::new(args, history), &reader).map_err(Failure::ending_stream)?;
        first_gap = first_gap.or(gap);
    }
    first_gap.map_or(Ok(ExitCode::SUCCESS), |gap| Err(gap.ending_stream()))
}

fn list_ranges(histories: &[History], as_json: bool) {
    let mut ranges = Vec::new();
    for history in histories {
        let cluster = history.cluster().to_string();
        let of_history = history.ranges();
        if of_history.last().is_none_or(|range| range.last < history.last()) {
            let last = history.last();
            tell(format_args!("warning: cluster {cluster} has entries up to {last} that no base backup reaches"));
        }
        ranges.extend(of_history.iter().map(|range| {
            json!({ "cluster": cluster, "first": range.first, "last": range.last, "from": range.from, "until": range.until })
        }));
    }

    if as_json { say(json!({ "ranges": ranges })) } else { say(range_table(histories)) }
}

/// Prints the selected entries that can be replayed. Returns the failure for the first gap among them.
fn print_history(history: &History, filter: &Filter, reader: &Reader) -> Result<Option<Failure>, Failure> {
    let ranges = history.ranges();
    let mut first_gap = None;
    for (position, range) in ranges.iter().enumerate() {
        // A base contains the effect of its last entry, but not the request.
        let selected = filter.among(range.first + 1..=range.last);
        if !selected.is_empty() && !has_stdout_failed() {
            print_entries(history, selected, filter, reader)?;
        }

        let gap_end = ranges.get(position + 1).map_or(history.last(), |next| next.first);
        if !filter.among(range.last + 1..=gap_end).is_empty() {
            let means = format!("The last entry that can be reached before them is {}.", range.last);
            first_gap.get_or_insert(Failure::new(history.gap_after(range.last)).means(means));
        }
    }
    Ok(first_gap)
}

fn print_entries(
    history: &History,
    entries: RangeInclusive<LogIndex>,
    filter: &Filter,
    reader: &Reader,
) -> Result<(), Failure> {
    let base = history.base_for(Target::Entry(entries.start() - 1)).map_err(Failure::new)?;
    reader.with_base(base, |app, mut replay| {
        let mut printer = Printer { app, cluster: history.cluster(), filter, lines: Vec::new(), stop: &reader.stop };
        let replayed = replay.run(history, Target::Entry(*entries.end()), &reader.trust, &mut printer);
        printer.flush();

        match replayed {
            // The reader of a closed pipe has all that it wants.
            Err(ArchiveError::Interrupted) if has_stdout_failed() => Ok(()),
            replayed => replayed.map_err(|error| replay_failure(&error, &replay)),
        }
    })
}

/// The lines that the user has asked for.
struct Filter {
    entries: RangeInclusive<LogIndex>,
    times: RangeInclusive<UnixTime>,
    client_key: Option<u32>,
}

impl Filter {
    fn new(args: &Args, history: &History) -> Self {
        const LATEST: UnixTime = UnixTime::from_nanos(u64::MAX);

        let since = args.since.map(|point| point.target_in(history));
        let until = args.until.map(|point| point.target_in(history));
        let index = |target| if let Some(Target::Entry(index)) = target { Some(index) } else { None };
        let time = |target| if let Some(Target::Time(time)) = target { Some(time) } else { None };

        let mut filter = Self {
            entries: index(since).unwrap_or(0)..=index(until).unwrap_or(LogIndex::MAX),
            times: time(since).unwrap_or(UnixTime::EPOCH)..=time(until).unwrap_or(LATEST),
            client_key: args.client_key,
        };
        if time(since).is_some() || time(until).is_some() {
            filter.entries = filter.among(history.entries_during(&filter.times));
        }
        filter
    }

    /// Returns those of `entries` that may have a selected line.
    fn among(&self, entries: RangeInclusive<LogIndex>) -> RangeInclusive<LogIndex> {
        *entries.start().max(self.entries.start())..=*entries.end().min(self.entries.end())
    }

    fn accepts(&self, executed: &Executed<'_>) -> bool {
        let operation = executed.operation;
        self.entries.contains(&operation.index)
            && self.times.contains(&executed.time)
            && self.client_key.is_none_or(|key| operation.entry.is_request() && operation.entry.request.key == key)
    }
}

/// One line of output. Its fields appear in this order.
#[derive(Serialize)]
struct Line {
    cluster: String,
    entry: LogIndex,
    time: UnixTime,
    #[serde(flatten)]
    event: Event,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Event {
    Write { key: u32, from: String, effect: &'static str, request: Value },
    Settings { effect: &'static str, settings: Value },
    Members { effect: &'static str, members: Value },
}

struct Printer<'a> {
    app: &'a AnyApp,
    cluster: ClusterId,
    filter: &'a Filter,
    lines: Vec<u8>,
    stop: &'a AtomicBool,
}

impl Printer<'_> {
    fn event(&self, Executed { operation, effect, .. }: &Executed<'_>) -> Option<Event> {
        let entry = &operation.entry;
        match entry.kind {
            EntryKind::Request if !entry.read_only => {
                let text = self.app.show_request(&operation.body);
                let request = match text {
                    Some(text) => serde_json::from_str(&text).unwrap_or(Value::String(text)),
                    None => json!({ "hex": to_hex(&operation.body) }),
                };
                let from = entry.request.client.to_string();
                Some(Event::Write { key: entry.request.key, from, effect: name_of(*effect), request })
            }
            EntryKind::Settings => Some(Event::Settings {
                effect: "settings",
                settings: settings_json(&Settings::parse(&operation.body)?),
            }),
            EntryKind::Membership => {
                Some(Event::Members { effect: "members", members: members_json(&Membership::parse(&operation.body)?) })
            }
            _ => None,
        }
    }

    fn flush(&mut self) {
        if !self.lines.is_empty() {
            say_bytes(&self.lines);
            self.lines.clear();
        }
    }
}

impl Observer for Printer<'_> {
    fn executed(&mut self, executed: &Executed<'_>) {
        if self.filter.accepts(executed)
            && let Some(event) = self.event(executed)
        {
            let cluster = self.cluster.to_string();
            let line = Line { cluster, entry: executed.operation.index, time: executed.time, event };
            serde_json::to_writer(&mut self.lines, &line).expect("a line has only strings as keys");
            self.lines.push(b'\n');
        }
    }

    fn progress(&mut self, _: LogIndex) -> ControlFlow<()> {
        self.flush();
        let is_stopped = self.stop.load(Ordering::Relaxed) || has_stdout_failed();
        if is_stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

fn name_of(effect: Effect) -> &'static str {
    match effect {
        Effect::Wrote => "wrote",
        Effect::Duplicate => "duplicate",
        Effect::Refused => "refused",
        Effect::Expired => "expired",
        Effect::Skipped => "skipped",
        _ => "ignored",
    }
}

fn settings_json(settings: &Settings) -> Value {
    let mut all = json!({
        "version": settings.service_version(),
        "upgrade_held": settings.is_upgrade_held,
        "quota": settings.quota.bytes(),
        "revoked": settings.revoked,
        "skipped": settings.skipped.keys().collect::<Vec<_>>(),
    });
    // The seed would let a reader predict the service's random numbers.
    for (name, value) in settings.values().into_iter().filter(|(name, _)| *name != "seed") {
        all[name] = value.into();
    }
    all
}

fn members_json(membership: &Membership) -> Value {
    let members = membership.members.iter().map(|(id, member)| {
        json!({ "node": id.node().0, "role": member.role.name(), "requests": member.addresses.requests.to_string() })
    });
    members.collect()
}
