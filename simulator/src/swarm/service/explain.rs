//! Turns a service bug into a report with its probable cause.

use std::fmt::Write;

use bytes::Bytes;
use history::subject::{Difference, Value, shorten};
use hovercraft_core::service::audit::{self, Mistake};

use super::age::Age;
use super::executed::{CallPosition, Executed, Finding, Record, Replica, State};
use super::plan::Plan;
use super::replay::{NONDETERMINISM_PROBES, ServiceCopy, replays_differ};
use super::shortest::shortest_reproduction;
use crate::checkers::Violation;
use crate::probe::{Action, Call, CallOutput, CallResult};

const LISTED_CALLS_MAX: usize = 50;

pub(super) fn explain(plan: &Plan, log: &Executed, finding: &Finding) -> Violation {
    let mut violation = describe(plan, log, finding, || replays_differ(plan, log));
    if let Violation::InvariantBroken { what }
    | Violation::ServicePanicked { what }
    | Violation::NotDeterministic { what }
    | Violation::UpgradeUnsafe { what } = &mut violation
    {
        what.extend(shortest_reproduction(plan, log, finding));
    }
    violation
}

/// Describes `finding`. A difference between replicas is only blamed on the service if
/// `differs_without_cluster`.
pub(super) fn describe(
    plan: &Plan,
    log: &Executed,
    finding: &Finding,
    differs_without_cluster: impl FnOnce() -> bool,
) -> Violation {
    let index = finding.index().unwrap_or_default();
    let texts_of = |call: &Call| plan.formatters(call.context.version());
    let old = plan.first_version();
    let new = plan.new.version();
    let mut what = String::new();
    match finding {
        Finding::Results { call, by, found } => {
            describe_results(plan, log, call, *by, found, differs_without_cluster)
        }
        Finding::States { at, by, found } => {
            describe_states(plan, log, *at, *by, found, differs_without_cluster)
        }
        Finding::Invariant {
            call,
            done,
            name,
            state,
        } => {
            _ = write!(
                what,
                "{name} does not hold after index {index}{}",
                describe_outcome(plan, call, done)
            );
            if let Some(state) = state.as_deref().and_then(texts_of(call).state) {
                _ = write!(what, "\n  state: {}", state.to_short_string());
            }
            Violation::InvariantBroken { what }
        }
        Finding::Audited {
            call,
            done,
            mistake: Mistake::Table(why),
        } => {
            _ = write!(
                what,
                "at index {index}, {why}{}",
                describe_outcome(plan, call, done)
            );
            Violation::InvariantBroken { what }
        }
        Finding::Audited {
            call,
            done,
            mistake: Mistake::NotUndone,
        } => describe_not_undone(plan, log, call, done),
        Finding::Panicked { call, message } => {
            _ = write!(
                what,
                "at index {index}: {message}\n  {}",
                plan.call_text(call)
            );
            Violation::ServicePanicked { what }
        }
        Finding::WrongView {
            call,
            found: [expected, found],
        } => {
            _ = write!(
                what,
                "at index {index}, a read has another result on its view than on the state{}\n  on \
                 the view: {}\n  `read_view` must copy everything that the request reads, and \
                 later writes must not change the copy.",
                describe_outcome(plan, call, expected),
                texts_of(call).output(found)
            );
            Violation::InvariantBroken { what }
        }
        Finding::Unwritable { at, by, error } => {
            _ = write!(
                what,
                "{by} cannot write a snapshot after index {index}: {error}"
            );
            let record = log.calls.get(at);
            if let Some(Record {
                call, output: done, ..
            }) = record
            {
                what += &describe_outcome(plan, call, done);
            }
            let is_upgraded = record.is_none_or(|record| record.call.context.version() == new);
            if by.age() == Age::Old || is_upgraded {
                return Violation::SnapshotFails { what };
            }

            _ = write!(
                what,
                "\n  Until version {new} is active, the state must fit in a version {old} \
                 snapshot. Store new variants only when `Context::version` is at least {new}."
            );
            Violation::UpgradeUnsafe { what }
        }
        Finding::Unrestorable { from, by, error } => {
            let writer = from.map_or_else(|| "the cluster".to_owned(), |from| from.to_string());
            let reader = Replica {
                is_restored: false,
                ..*by
            };
            _ = write!(
                what,
                "{reader} cannot restore a snapshot of {writer}: {error}"
            );
            if plan.old.is_none() || from.is_some_and(|from| from.age() == by.age()) {
                return Violation::SnapshotFails { what };
            }

            what += "\n  Until the version changes, each binary must be able to read the other's \
                     snapshots. Write the old format until a call has seen the new \
                     `Context::version`.";
            Violation::UpgradeUnsafe { what }
        }
        Finding::MigrationFailed { by, error } => {
            _ = write!(
                what,
                "{by} cannot migrate its state from version {old} to version {new}: {error}\n  \
                 Every node would stop there. The migration and `upgraded` must accept every state \
                 of version {old}."
            );
            Violation::UpgradeUnsafe { what }
        }
        Finding::Migrated {
            by: [one, other],
            found: [known, found],
        } => {
            _ = write!(
                what,
                "{one} and {other} have different states right after the change to version \
                 {new}{}",
                difference_text(find_difference(plan.formatters(new).state, known, found).as_ref())
            );
            if !differs_without_cluster() {
                return Violation::UnexplainedDifference { what };
            }

            what += "\n  A migration, `upgraded` and the defaults of new fields must be \
                     deterministic, like `apply`. The usual causes are the order of a HashMap or \
                     HashSet, random numbers, a clock, and global variables.";
            Violation::UpgradeUnsafe { what }
        }
        Finding::Versions {
            by: [one, other],
            found: [known, found],
            ..
        } => {
            _ = write!(
                what,
                "{one} executed index {index} under version {known}, and {other} under version \
                                 {found}"
            );
            Violation::WrongVersion { what }
        }
        Finding::Refused { call, done, by } => {
            let version = call.context.version();
            _ = match &call.action {
                Action::Read(request) if !plan.build_of(version).can_decode(request) => {
                    write!(
                        what,
                        "{by} received a write that version {version} does not know as a read"
                    )
                }
                _ => write!(what, "{by} refused a request that version {version} knows"),
            };
            _ = write!(
                what,
                ", at index {index}{}",
                describe_outcome(plan, call, done)
            );
            Violation::WrongVersion { what }
        }
    }
}

fn describe_outcome(plan: &Plan, call: &Call, done: &CallOutput) -> String {
    let texts = plan.formatters(call.context.version());
    format!(
        "\n  {}\n  result: {}",
        plan.call_text(call),
        texts.output(done)
    )
}

fn describe_results(
    plan: &Plan,
    log: &Executed,
    call: &Call,
    by: [Replica; 2],
    [known, found]: &[CallOutput; 2],
    differs_without_cluster: impl FnOnce() -> bool,
) -> Violation {
    let index = call.context.index();
    let texts = plan.formatters(call.context.version());
    let difference = match (&known.result, &found.result) {
        (CallResult::Reply(known), CallResult::Reply(found)) => {
            find_difference(texts.reply_value, known, found)
        }
        _ => None,
    };

    let [one, other] = by;
    let mut what = format!("{one} and {other} executed the same log, but differ at index {index}");
    _ = write!(what, "\n  {}", plan.call_text(call));
    _ = write!(what, "\n  {one}: {}", texts.output(known));
    _ = write!(what, "\n  {other}: {}", texts.output(found));
    what += &difference_text(difference.as_ref());

    let first = first_nondeterministic_call(plan, log, (index, u32::MAX), by);
    if first.is_none() && !differs_without_cluster() {
        return Violation::UnexplainedDifference { what };
    }

    let upgrade_cause = || cause_in_upgrade(plan, log, call, by, &[known, found]);
    with_cause(
        what,
        by,
        difference.as_ref(),
        first.is_some(),
        upgrade_cause,
    )
}

fn describe_states(
    plan: &Plan,
    log: &Executed,
    at: CallPosition,
    by: [Replica; 2],
    [known, found]: &[State; 2],
    differs_without_cluster: impl FnOnce() -> bool,
) -> Violation {
    let difference = if known.service == found.service {
        let timers = [&known.timers, &found.timers].map(|timers| shorten(&format!("{timers:?}")));
        Some(Difference {
            path: "the timers".to_owned(),
            found: timers,
            is_reordering: false,
        })
    } else {
        find_difference(
            plan.formatters(known.version).state,
            &known.service,
            &found.service,
        )
    };
    let first = first_nondeterministic_call(plan, log, at, by);
    let at = first.unwrap_or(at);

    let [one, other] = by;
    let mut what = format!("{one} and {other} executed the same log, but their states differ");
    if let Some(Record {
        call, output: done, ..
    }) = log.calls.get(&at)
    {
        _ = write!(
            what,
            " after index {}{}",
            at.0,
            describe_outcome(plan, call, done)
        );
    }
    what += &difference_text(difference.as_ref());
    if first.is_none() && !differs_without_cluster() {
        return Violation::UnexplainedDifference { what };
    }

    let upgrade_cause = || cause_in_upgrade(plan, log, &log.calls.get(&at)?.call, by, &[]);
    with_cause(
        what,
        by,
        difference.as_ref(),
        first.is_some(),
        upgrade_cause,
    )
}

fn describe_not_undone(plan: &Plan, log: &Executed, call: &Call, done: &CallOutput) -> Violation {
    let mut copy = replay_until(plan, log, call, Age::New);
    let before = copy.state();
    copy.call(call);
    let after = copy.state();

    let texts = plan.formatters(call.context.version());
    let change = match (before, after) {
        (Ok(before), Ok(after)) => find_difference(texts.state, &before.service, &after.service),
        _ => None,
    };
    let what = format!(
        "at index {}, {}{}{}\n  {}",
        call.context.index(),
        audit::describe_not_undone(plan.method_name(call)),
        describe_outcome(plan, call, done),
        difference_text(change.as_ref()),
        audit::NOT_UNDONE_ADVICE
    );
    Violation::InvariantBroken { what }
}

/// Appends the probable cause. If copies of the same binary differ, the upgrade isn't a suspect.
fn with_cause(
    what: String,
    by: [Replica; 2],
    difference: Option<&Difference>,
    copies_differ: bool,
    upgrade_cause: impl FnOnce() -> Option<String>,
) -> Violation {
    if !copies_differ && let Some(cause) = upgrade_cause() {
        return Violation::UpgradeUnsafe {
            what: format!("{what}\n  {cause}"),
        };
    }

    let cause = if difference.is_some_and(|difference| difference.is_reordering) {
        "Only the order differs. The usual cause is a HashMap or HashSet: use a BTreeMap or \
         BTreeSet."
    } else if copies_differ {
        "Copies that start with the same state differ too. The usual causes are the order of a \
         HashMap or HashSet, random numbers, a clock, and global variables."
    } else if by[0].is_restored != by[1].is_restored {
        "One of them was restored from a snapshot, so part of the state is probably missing from \
         snapshots, such as a field with #[serde(skip)]."
    } else {
        "The usual causes are a clock, global variables, and the environment of the process."
    };
    Violation::NotDeterministic {
        what: format!("{what}\n  {cause}"),
    }
}

/// Returns the cause of a difference after `call`, if the upgrade is to blame.
fn cause_in_upgrade(
    plan: &Plan,
    log: &Executed,
    call: &Call,
    by: [Replica; 2],
    results: &[&CallOutput],
) -> Option<String> {
    let old = plan.first_version();
    let new = plan.new.version();
    let are_binaries_mixed = by[0].age() != by[1].age();
    if !plan.is_before_change(call.context.version()) {
        return None;
    }
    if old == new {
        if !are_binaries_mixed {
            return None;
        }
        return Some(format!(
            "The binaries behave differently, but both have version {old}: raise VERSION, and \
                     keep the old behavior while `Context::version` is {old}."
        ));
    }

    let old_build = plan.build(Age::Old);
    let is_unreadable = |done: &&CallOutput| {
        let has_unreadable_reply = match &done.result {
            CallResult::Reply(reply) => (old_build.formatters.reply_value)(reply).is_none(),
            _ => false,
        };
        let mut events = done.messages.iter();
        has_unreadable_reply
            || events.any(|(_, event)| (old_build.formatters.event_value)(event).is_none())
    };

    let when = format!("only when `Context::version` is at least {new}");
    if old_build.is_typed() && results.iter().any(is_unreadable) {
        Some(format!(
            "Version {old} cannot decode this result. Use new variants of replies and events \
             {when}."
        ))
    } else if needs_more_than_snapshot(plan, log, call, Age::New)
        && !needs_more_than_snapshot(plan, log, call, Age::Old)
    {
        Some(format!(
            "The result depends on state that is missing from a version {old} snapshot, such as \
             a new field. That field differs between nodes until the version changes. Read it \
             {when}."
        ))
    } else if are_binaries_mixed {
        Some(format!(
            "Until version {new} is active, the new binary must behave exactly like the old one. \
                 Use the new behavior, and read new fields, {when}."
        ))
    } else {
        None
    }
}

/// Returns whether binary `age` executes `call` differently after restoring its own snapshot.
fn needs_more_than_snapshot(plan: &Plan, log: &Executed, call: &Call, age: Age) -> bool {
    let mut copy = replay_until(plan, log, call, age);
    let restored = copy
        .state()
        .and_then(|state| ServiceCopy::restored(plan, age, &state, call.context.index()));
    restored.is_ok_and(|mut restored| {
        (restored.call(call), restored.state()) != (copy.call(call), copy.state())
    })
}

fn replay_until<'a>(plan: &'a Plan, log: &Executed, call: &Call, age: Age) -> ServiceCopy<'a> {
    let mut copy = ServiceCopy::new(plan, age);
    let earlier = log
        .calls
        .range(..=(call.context.index(), u32::MAX))
        .map(|(_, record)| &record.call);
    for earlier in earlier.take_while(|earlier| *earlier != call) {
        if copy.advance(earlier, log).is_ok() {
            copy.call(earlier);
        }
    }
    _ = copy.advance(call, log);
    copy
}

/// Returns the first call at which copies of the same binary disagree, replaying from the last
/// recorded state before entry `end`.
fn first_nondeterministic_call(
    plan: &Plan,
    log: &Executed,
    end: CallPosition,
    by: [Replica; 2],
) -> Option<CallPosition> {
    let start = log.states.range(..end).rfind(|(at, _)| at.0 < end.0);
    let first = start.map_or((0, 0), |((index, _), _)| (index + 1, 0));
    for &age in plan.ages() {
        if !by.iter().any(|replica| replica.age() == age) {
            continue;
        }
        let new_copy = |_| match start {
            Some((at, state)) => ServiceCopy::restored(plan, age, state, at.0),
            None => Ok(ServiceCopy::new(plan, age)),
        };
        let Ok(mut copies) = (0..NONDETERMINISM_PROBES)
            .map(new_copy)
            .collect::<Result<Vec<_>, _>>()
        else {
            continue;
        };

        for (position, Record { call, .. }) in log.calls.range(first..=end) {
            let execute = |copy: &mut ServiceCopy<'_>| {
                copy.advance(call, log).ok()?;
                Some((copy.call(call), copy.state()))
            };
            // Collect first, because every copy must execute the call.
            let results: Vec<_> = copies.iter_mut().map(execute).collect();
            if results.iter().any(|result| *result != results[0]) {
                return Some(*position);
            }
        }
    }
    None
}

/// Finds the first difference between two encoded values, by structure if they decode, and
/// otherwise by byte.
fn find_difference(
    decode: fn(&[u8]) -> Option<Value>,
    known: &Bytes,
    found: &Bytes,
) -> Option<Difference> {
    let decoded = decode(known).zip(decode(found));
    let is_order = match decoded.map(|(known, found)| known.difference(&found)) {
        // Decoding reorders a hash map's items, so the orders may match by chance.
        Some(None) if known != found => true,
        Some(difference) => return difference,
        None => false,
    };

    let offset = known
        .iter()
        .zip(found.iter())
        .take_while(|(one, other)| one == other)
        .count();
    let hex_excerpt = |bytes: &Bytes| hex::encode(&bytes[offset..bytes.len().min(offset + 8)]);
    Some(Difference {
        path: format!("byte {offset}"),
        found: [hex_excerpt(known), hex_excerpt(found)],
        is_reordering: is_order,
    })
}

fn difference_text(difference: Option<&Difference>) -> String {
    let Some(Difference {
        path,
        found: [one, other],
        is_reordering: is_order,
    }) = difference
    else {
        return String::new();
    };

    let place = if path.is_empty() {
        String::new()
    } else {
        format!(" at {path}")
    };
    let order = if *is_order {
        ", the same items in another order"
    } else {
        ""
    };
    format!("\n  first difference{place}{order}:\n    {one}\n    {other}")
}

pub(super) fn last_calls(plan: &Plan, log: &Executed) -> Vec<String> {
    let end = log
        .finding
        .as_ref()
        .and_then(Finding::index)
        .unwrap_or(u64::MAX);

    let line = |(
        (index, _),
        Record {
            call, output: done, ..
        },
    ): (&CallPosition, &Record)| {
        let version = call.context.version();
        let texts = plan.formatters(version);
        let suffix = plan.old.as_ref().map(|_| format!(", version {version}"));
        format!(
            "index {index}{}: {} -> {}",
            suffix.unwrap_or_default(),
            plan.call_text(call),
            texts.output(done)
        )
    };

    let mut lines: Vec<String> = log
        .calls
        .range(..=(end, u32::MAX))
        .rev()
        .take(LISTED_CALLS_MAX)
        .map(line)
        .collect();
    lines.reverse();
    lines
}
