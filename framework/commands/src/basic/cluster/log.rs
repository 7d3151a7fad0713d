use std::fmt::Display;
use std::io::Write as _;
use std::ops::{ControlFlow, RangeInclusive};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use hovercraft_archive::{ArchiveError, Executed, History, Observer, Target};
use hovercraft_config::text;
use hovercraft_core::applier::{Committed, Effect};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::service::trail::{Callback, Trigger};
use hovercraft_core::service::{Reply, is_alarm_timer};
use hovercraft_core::{ClientId, ClusterId, LogIndex, Membership, Revocation, Settings, UnixTime};
use serde_json::{Value, json};

use super::archive::{ArchiveArgs, ArchiveReader, range_table, replay_failure};
use super::point::Point;
use crate::any_app::AnyApp;
use crate::audit::Auditor;
use crate::output::{Failure, has_stdout_failed, say, say_bytes, tell};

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
        let auditor = app.auditor(&replay.applier().settings().service);
        let mut printer = Printer {
            app,
            auditor,
            cluster: history.cluster(),
            filter,
            lines: Vec::new(),
            stop: &reader.stop,
        };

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

/// Writes a one-line JSON object, keeping the field order and accepting preformatted values.
struct JsonLine<'a>(&'a mut Vec<u8>);

impl<'a> JsonLine<'a> {
    fn start(buffer: &'a mut Vec<u8>, cluster: ClusterId, executed: &Executed<'_>) -> Self {
        _ = write!(buffer, r#"{{"cluster":"{cluster}""#);
        let mut line = Self(buffer);
        line.json_field("entry", executed.operation.index);
        line.json_field("time", json!(executed.time));
        line
    }

    fn json_field(&mut self, name: &str, json: impl Display) {
        _ = write!(self.0, r#","{name}":{json}"#);
    }

    fn string_field(&mut self, name: &str, text: &str) {
        self.json_field(name, Value::from(text));
    }

    fn end_with_events(mut self, events: &[(ClientId, Bytes)], auditor: &Auditor) {
        if !events.is_empty() {
            self.json_field("events", auditor.format_events(events));
        }
        self.0.extend_from_slice(b"}\n");
    }
}

struct Printer<'a> {
    app: &'a AnyApp,
    /// Replaced whenever the replay reaches a settings entry, which may change the active version.
    auditor: Auditor,
    cluster: ClusterId,
    filter: &'a Filter,
    lines: Vec<u8>,
    stop: &'a AtomicBool,
}

impl Printer<'_> {
    fn print_write(&mut self, executed: &Executed<'_>) {
        let Executed {
            operation,
            effect,
            reply,
            ..
        } = *executed;
        let request = self.auditor.format_request(&operation.body);

        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.json_field("key", operation.entry.request.key);
        line.string_field("from", &operation.entry.request.client.to_string());
        line.string_field("effect", effect_name(effect, reply));
        if let Some(key) = &request.idempotency_key {
            line.string_field("idempotency_key", key);
        }
        line.json_field("request", request.json);

        // For any other effect, `reply` is left over from an earlier operation.
        if matches!(effect, Effect::Wrote | Effect::Refused | Effect::Skipped) {
            if reply.failed() || reply.refused() {
                line.string_field("error", &String::from_utf8_lossy(reply.as_bytes()));
            } else {
                line.json_field("reply", self.auditor.format_reply(reply.as_bytes()));
            }
        }
        if let Some(session) = operation
            .entry
            .request
            .session
            .filter(|_| self.filter.has_effects)
        {
            line.json_field("client", session.client);
        }
        line.end_with_events(&executed.trail.events, &self.auditor);
    }

    fn print_callback(&mut self, executed: &Executed<'_>, callback: &Callback) {
        let Callback {
            alarms,
            events,
            has_failed,
            ..
        } = callback;
        let effect = match callback.trigger {
            // The timer behind the alarms also fires for one that was moved or cancelled.
            Trigger::Timer(id, _) if is_alarm_timer(id) => {
                if alarms.is_empty() && events.is_empty() && !has_failed {
                    return;
                }
                "alarms"
            }
            Trigger::Timer(..) => "timer",
            Trigger::SessionOpened(_) => "session_opened",
            Trigger::SessionClosed(..) => "session_closed",
        };

        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.string_field("effect", effect);
        match callback.trigger {
            Trigger::Timer(id, partition) => {
                if is_alarm_timer(id) {
                    let format = |(key, at): &(String, UnixTime)| {
                        format!(r#"{{"key":{key},"at":{}}}"#, json!(at))
                    };
                    let alarms = Vec::from_iter(alarms.iter().map(format));
                    line.json_field("alarms", format_args!("[{}]", alarms.join(",")));
                } else {
                    line.json_field("timer", id);
                }
                if let Some(partition) = partition {
                    line.json_field("partition", partition);
                }
            }
            Trigger::SessionOpened(ClientId(client)) => line.json_field("client", client),
            Trigger::SessionClosed(ClientId(client), reason) => {
                line.json_field("client", client);
                line.json_field("reason", json!(reason));
            }
        }
        if *has_failed {
            line.string_field(
                "error",
                "the call failed and was undone; it runs again later",
            );
        }
        line.end_with_events(events, &self.auditor);
    }

    fn print_change(&mut self, executed: &Executed<'_>, name: &str, value: &Value) {
        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.string_field("effect", name);
        line.json_field(name, value);
        line.end_with_events(&executed.trail.events, &self.auditor);
    }

    fn flush(&mut self) {
        if !self.lines.is_empty() {
            say_bytes(text::escape_output(&self.lines).as_bytes());
            self.lines.clear();
        }
    }
}

impl Observer for Printer<'_> {
    fn wants_trail(&self) -> bool {
        self.filter.has_effects
    }

    fn executed(&mut self, executed: &Executed<'_>) {
        const CHECKED: &str = "the replay already parsed this entry";

        let Committed { entry, body, .. } = executed.operation;
        // Callbacks have no key. Those of a request's entry are for sessions that ended before it.
        let prints_callbacks = self.filter.client_key.is_none() && self.filter.accepts(executed);
        for callback in executed.trail.callbacks.iter().filter(|_| prints_callbacks) {
            self.print_callback(executed, callback);
        }

        match entry.kind {
            EntryKind::Request if !entry.read_only && self.filter.accepts(executed) => {
                self.print_write(executed)
            }
            EntryKind::Settings => {
                let settings = Settings::parse(body).expect(CHECKED);
                self.auditor = self.app.auditor(&settings.service);
                if self.filter.accepts(executed) {
                    self.print_change(executed, "settings", &settings_json(&settings));
                }
            }
            EntryKind::Membership if self.filter.accepts(executed) => {
                let membership = Membership::parse(body).expect(CHECKED);
                self.print_change(executed, "members", &members_json(&membership));
            }
            _ => {}
        }
    }

    fn progress(&mut self, _: LogIndex) -> ControlFlow<()> {
        self.flush();
        let is_stopped = self.stop.load(Ordering::Relaxed) || has_stdout_failed();
        if is_stopped {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

fn effect_name(effect: Effect, reply: &Reply) -> &'static str {
    match effect {
        // The applier called the service, but the service didn't execute the request.
        Effect::Wrote if reply.is_repeated() => "duplicate",
        Effect::Wrote if reply.refused() => "refused",
        Effect::Wrote => "wrote",
        Effect::Duplicate => "duplicate",
        Effect::Refused => "refused",
        Effect::Expired => "expired",
        Effect::Skipped => "skipped",
        _ => "ignored",
    }
}

fn settings_json(settings: &Settings) -> Value {
    let mut object = json!({
        "version": settings.service_version(),
        "format": settings.service.format().number(),
        "upgrade_held": settings.is_upgrade_held,
        "quota": settings.table_quota().bytes(),
        "revoked": Vec::from_iter(settings.revoked.iter().map(Revocation::key)),
        "skipped": settings.skipped.keys().collect::<Vec<_>>(),
    });

    for (name, value) in settings.values() {
        // The seed would let a reader predict the service's random numbers.
        if name != "seed" {
            object[name] = value.into();
        }
    }
    object
}

fn members_json(membership: &Membership) -> Value {
    let members = membership.members.iter().map(|(id, member)| {
        json!({
            "node": id.node().0,
            "role": member.role.name(),
            "requests": member.addresses.requests.to_string(),
        })
    });
    members.collect()
}

#[cfg(test)]
mod tests {
    use hovercraft_core::service::{Effects, IntoStateMachine as _, encode, with_key};
    use hovercraft_core::{Class, Context, QueryContext, Service, StateMachine as _};
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    struct Sum(u32);

    impl Service for Sum {
        type Request = u32;
        type Reply = u32;
        type Event = ();

        fn classify(_: &u32) -> Class {
            Class::Write
        }

        fn apply(&mut self, amount: u32, _: &mut Context<'_>) -> u32 {
            self.0 += amount;
            self.0
        }

        fn query(&self, _: u32, _: &QueryContext) -> u32 {
            self.0
        }
    }

    #[test]
    fn a_write_that_the_service_has_not_executed_is_not_reported_as_written() {
        let mut sum = Sum::default().into_state_machine();
        let mut effect_of = |amount: u32, key: &str| {
            let mut effects = Effects::default();
            let mut reply = Reply::new(1000);
            let request = with_key(&encode(&amount), key);
            sum.apply(
                &request,
                &mut Context::new(QueryContext::at(1), &mut effects),
                &mut reply,
            );
            effect_name(Effect::Wrote, &reply)
        };
        assert_eq!(effect_of(3, "a"), "wrote");
        assert_eq!(effect_of(3, "a"), "duplicate");
        assert_eq!(effect_of(4, "a"), "refused");
        assert_eq!(effect_of(3, "b"), "wrote");
    }
}
