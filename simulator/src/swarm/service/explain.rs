//! Explanations of what a service does wrong: the request, the replicas, the first difference, and
//! the probable cause.

use std::fmt::Write;

use bytes::Bytes;
use history::subject::{Difference, Value, shorten};
use hovercraft_core::service::audit::Mistake;

use super::age::Age;
use super::executed::{Executed, Finding, Place, Replica};
use super::plan::Plan;
use super::replay::ServiceCopy;
use super::shortest::shortest;
use crate::checkers::Violation;
use crate::probe::{Action, Call, CallResult, Done};

/// Number of service copies that execute the same calls, to detect non-determinism. Each copy
/// iterates over two items of a hash map in the first copy's order with a probability of one half.
const COPIES: usize = 32;

/// Maximum number of calls that [`last_calls`] returns.
const CALLS_MAX: usize = 50;

/// Explains a finding. Where possible, adds a short list of calls that reproduces it.
pub(super) fn explain(plan: &Plan, log: &Executed, finding: &Finding) -> Violation {
    let mut violation = describe(plan, log, finding);
    if let Violation::InvariantBroken { what }
    | Violation::ServicePanicked { what }
    | Violation::NotDeterministic { what }
    | Violation::UpgradeUnsafe { what } = &mut violation
    {
        what.extend(shortest(plan, log, finding));
    }
    violation
}

fn describe(plan: &Plan, log: &Executed, finding: &Finding) -> Violation {
    let index = finding.index().unwrap_or_default();
    let texts_of = |call: &Call| plan.texts(call.context.version());
    let outcome = |call: &Call, done: &Done| {
        let texts = texts_of(call);
        format!("\n  {}\n  result: {}", texts.call(call), texts.done(done))
    };
    let [old, new] = [plan.first_version(), plan.new.version()];
    let mut what = String::new();
    // Writing to a string does not fail.
    match finding {
        Finding::Results {
            call,
            by: by @ [one, other],
            found: [known, found],
        } => {
            let texts = texts_of(call);
            let difference = match (&known.answer, &found.answer) {
                (CallResult::Reply(known), CallResult::Reply(found)) => {
                    difference(texts.reply_value, known, found)
                }
                _ => None,
            };
            _ = write!(
                what,
                "{one} and {other} have executed the same log, but differ at index {index}"
            );
            _ = write!(what, "\n  {}", texts.call(call));
            _ = write!(
                what,
                "\n  {one}: {}\n  {other}: {}",
                texts.done(known),
                texts.done(found)
            );
            what += &difference_text(difference.as_ref());
            let first = first_difference(plan, log, (index, u32::MAX), *by);
            let of_upgrade = || cause_in_upgrade(plan, log, call, *by, &[known, found]);
            with_cause(what, *by, difference.as_ref(), first.is_some(), of_upgrade)
        }
        Finding::States {
            at,
            by: by @ [one, other],
            found: [known, found],
        } => {
            let difference = if known.service == found.service {
                let timers =
                    [&known.timers, &found.timers].map(|timers| shorten(&format!("{timers:?}")));
                Some(Difference {
                    path: "the timers".to_owned(),
                    found: timers,
                    is_order: false,
                })
            } else {
                difference(
                    plan.texts(known.version).state,
                    &known.service,
                    &found.service,
                )
            };
            let first = first_difference(plan, log, *at, *by);
            let at = first.unwrap_or(*at);
            _ = write!(
                what,
                "{one} and {other} have executed the same log, but differ in their state"
            );
            if let Some((call, done, _)) = log.calls.get(&at) {
                _ = write!(what, " after index {}{}", at.0, outcome(call, done));
            }
            what += &difference_text(difference.as_ref());
            let of_upgrade = || cause_in_upgrade(plan, log, &log.calls.get(&at)?.0, *by, &[]);
            with_cause(what, *by, difference.as_ref(), first.is_some(), of_upgrade)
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
                outcome(call, done)
            );
            if let Some(state) = state.as_deref().and_then(texts_of(call).state) {
                _ = write!(what, "\n  state: {}", state.short());
            }
            Violation::InvariantBroken { what }
        }
        Finding::Audited {
            call,
            done,
            mistake: Mistake::KeyOrder(why),
        } => {
            _ = write!(what, "at index {index}, {why}{}", outcome(call, done));
            Violation::InvariantBroken { what }
        }
        Finding::Audited {
            call,
            done,
            mistake: Mistake::NotUndone,
        } => {
            let mut copy = copy_before(plan, log, call, Age::New);
            let states = [copy.state(), (copy.call(call), copy.state()).1]
                .map(|state| Some(state.ok()?.service));
            let change = states[0].as_ref().zip(states[1].as_ref());
            let change =
                change.and_then(|(before, after)| difference(texts_of(call).state, before, after));
            _ = write!(
                what,
                "at index {index}, a transaction has failed, but it has changed a field that is \
                 not undone{}{}\n  Only pairs of tables, timers and messages are undone, and no \
                 replacement of a whole table. Change other fields after the last step that can \
                 fail, or keep them in a table.",
                outcome(call, done),
                difference_text(change.as_ref())
            );
            Violation::InvariantBroken { what }
        }
        Finding::Panicked { call, message } => {
            _ = write!(
                what,
                "at index {index}: {message}\n  {}",
                texts_of(call).call(call)
            );
            Violation::ServicePanicked { what }
        }
        Finding::Unwritable { at, by, error } => {
            _ = write!(
                what,
                "{by} cannot write a snapshot after index {index}: {error}"
            );
            let call = log.calls.get(at);
            what.extend(call.map(|(call, done, _)| outcome(call, done)));
            if by.age() == Age::Old || call.is_none_or(|(call, ..)| call.context.version() == new) {
                return Violation::SnapshotFails { what };
            }
            _ = write!(
                what,
                "\n  Until version {new} is in force, the state must fit a snapshot of version \
                 {old}. Store new variants only when `Context::version` is at least {new}."
            );
            Violation::UpgradeUnsafe { what }
        }
        Finding::Unrestorable { from, by, error } => {
            let of = from.map_or_else(|| "the cluster".to_owned(), |from| from.to_string());
            _ = write!(
                what,
                "{} cannot restore a snapshot of {of}: {error}",
                Replica {
                    is_restored: false,
                    ..*by
                }
            );
            if plan.old.is_none() || from.is_some_and(|from| from.age() == by.age()) {
                return Violation::SnapshotFails { what };
            }
            what += "\n  Until the version changes, each program must read the snapshots of the \
                     other one. Write the old format until a call has seen the new \
                     `Context::version`.";
            Violation::UpgradeUnsafe { what }
        }
        Finding::MigrationFailed { by, error } => {
            _ = write!(
                what,
                "{by} cannot migrate its state from version {old} to version {new}: {error}\n  \
                 Every node would stop there. The migration must accept every state of version \
                 {old}."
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
                 {new}{}\n  A migration and the defaults of new fields must be deterministic, \
                 like `apply`. The usual causes are the order of a HashMap or HashSet, random \
                 numbers, a clock, and global variables.",
                difference_text(difference(plan.texts(new).state, known, found).as_ref())
            );
            Violation::UpgradeUnsafe { what }
        }
        Finding::Versions {
            by: [one, other],
            found: [known, found],
            ..
        } => {
            _ = write!(
                what,
                "{one} executes index {index} by version {known}, and {other} by version {found}"
            );
            Violation::WrongVersion { what }
        }
        Finding::Refused { call, done, by } => {
            let version = call.context.version();
            _ = match &call.action {
                Action::Read(request) if !plan.build_of(version).knows(request) => {
                    write!(
                        what,
                        "{by} gets a write that version {version} does not know as a read"
                    )
                }
                _ => write!(what, "{by} refuses a request that version {version} knows"),
            };
            _ = write!(what, ", at index {index}{}", outcome(call, done));
            Violation::WrongVersion { what }
        }
    }
}

/// Appends the probable cause to `what`, the description of a difference between two replicas.
/// `copies_differ` says whether copies of the same program differ too. `of_upgrade` returns the
/// cause if it lies in a difference between the old and the new program.
fn with_cause(
    what: String,
    by: [Replica; 2],
    difference: Option<&Difference>,
    copies_differ: bool,
    of_upgrade: impl FnOnce() -> Option<String>,
) -> Violation {
    if let Some(cause) = (!copies_differ).then(of_upgrade).flatten() {
        return Violation::UpgradeUnsafe {
            what: format!("{what}\n  {cause}"),
        };
    }
    let cause = if difference.is_some_and(|difference| difference.is_order) {
        "Only the order differs. The usual cause is a HashMap or HashSet: use a BTreeMap or \
         BTreeSet."
    } else if copies_differ {
        "Copies that start with the same state differ too. The usual causes are the order of a \
         HashMap or HashSet, random numbers, a clock, and global variables."
    } else if by[0].is_restored != by[1].is_restored {
        "One of them was restored from a snapshot. So a part of the state is probably missing in \
         snapshots, such as a field with #[serde(skip)]."
    } else {
        "The usual causes are a clock, global variables, and the environment of the process."
    };
    Violation::NotDeterministic {
        what: format!("{what}\n  {cause}"),
    }
}

/// Returns the cause of different `results` or states after a call, if it lies in the upgrade.
fn cause_in_upgrade(
    plan: &Plan,
    log: &Executed,
    call: &Call,
    by: [Replica; 2],
    results: &[&Done],
) -> Option<String> {
    let [old, new] = [plan.first_version(), plan.new.version()];
    let are_mixed = by[0].age() != by[1].age();
    if !plan.is_before_change(call.context.version()) {
        return None;
    }
    if old == new {
        return are_mixed.then(|| {
            format!(
                "The programs behave differently, but both have version {old}: raise VERSION, and \
                 keep the old behaviour while `Context::version` is {old}."
            )
        });
    }
    let before = plan.build(Age::Old);
    let is_unreadable = |done: &&Done| {
        matches!(&done.answer, CallResult::Reply(reply) if (before.texts.reply_value)(reply).is_none())
            || done
                .messages
                .iter()
                .any(|(_, event)| (before.texts.event_value)(event).is_none())
    };
    let when = format!("only when `Context::version` is at least {new}");
    if before.is_typed() && results.iter().any(is_unreadable) {
        Some(format!(
            "Version {old} cannot decode this result. Use new variants of replies and events \
             {when}."
        ))
    } else if needs_more_than_snapshot(plan, log, call, Age::New)
        && !needs_more_than_snapshot(plan, log, call, Age::Old)
    {
        Some(format!(
            "The result depends on state that a snapshot of version {old} lacks, such as a new \
             field. That field differs between nodes until the version changes. Read it {when}."
        ))
    } else {
        are_mixed.then(|| {
            format!(
                "Until version {new} is in force, the new program must behave exactly like the \
                 old one. Use the new behaviour, and read new fields, {when}."
            )
        })
    }
}

/// Returns whether the program `age` executes `call` differently right after it has restored its
/// own snapshot. The call is from before the change of the service version.
fn needs_more_than_snapshot(plan: &Plan, log: &Executed, call: &Call, age: Age) -> bool {
    let mut copy = copy_before(plan, log, call, age);
    let restored = copy
        .state()
        .and_then(|state| ServiceCopy::restored(plan, age, &state));
    restored.is_ok_and(|mut restored| {
        (restored.call(call), restored.state()) != (copy.call(call), copy.state())
    })
}

/// Returns a new copy of the service that has executed all calls of `log` before `call`.
fn copy_before<'a>(plan: &'a Plan, log: &Executed, call: &Call, age: Age) -> ServiceCopy<'a> {
    let mut copy = ServiceCopy::new(plan, age);
    let earlier = log
        .calls
        .range(..=(call.context.index(), u32::MAX))
        .map(|(_, (earlier, ..))| earlier);
    for earlier in earlier.take_while(|earlier| *earlier != call) {
        _ = copy.advance(earlier, log).map(|()| copy.call(earlier));
    }
    _ = copy.advance(call, log);
    copy
}

/// Replays the last calls up to `end` on several copies of each program that the replicas `by` run.
/// The copies start from the last recorded state before that entry. Returns the position of the
/// first call at which copies of the same program differ.
fn first_difference(plan: &Plan, log: &Executed, end: Place, by: [Replica; 2]) -> Option<Place> {
    let start = log.states.range(..end).rfind(|(at, _)| at.0 < end.0);
    let first = start.map_or((0, 0), |((index, _), _)| (index + 1, 0));
    plan.ages()
        .iter()
        .filter(|age| by.iter().any(|replica| replica.age() == **age))
        .find_map(|&age| {
            let copy = |_| match start {
                Some((_, state)) => ServiceCopy::restored(plan, age, state),
                None => Ok(ServiceCopy::new(plan, age)),
            };
            let mut copies: Vec<_> = (0..COPIES).map(copy).collect::<Result<_, _>>().ok()?;
            log.calls.range(first..=end).find_map(|(at, (call, ..))| {
                // Every copy must execute the call.
                let execute = |copy: &mut ServiceCopy<'_>| {
                    copy.advance(call, log)
                        .ok()
                        .map(|()| (copy.call(call), copy.state()))
                };
                let results: Vec<_> = copies.iter_mut().map(execute).collect();
                results
                    .iter()
                    .any(|result| *result != results[0])
                    .then_some(*at)
            })
        })
}

fn difference(
    value: fn(&[u8]) -> Option<Value>,
    known: &Bytes,
    found: &Bytes,
) -> Option<Difference> {
    let is_order = match value(known)
        .zip(value(found))
        .map(|(known, found)| known.difference(&found))
    {
        // Decoding puts the items of a hash map into a new order, which may be equal by chance.
        Some(None) if known != found => true,
        Some(difference) => return difference,
        None => false,
    };
    let at = known
        .iter()
        .zip(found.iter())
        .take_while(|(one, other)| one == other)
        .count();
    let rest = |bytes: &Bytes| {
        bytes[at..]
            .iter()
            .take(8)
            .map(|byte| format!("{byte:02x}"))
            .collect()
    };
    Some(Difference {
        path: format!("byte {at}"),
        found: [rest(known), rest(found)],
        is_order,
    })
}

fn difference_text(difference: Option<&Difference>) -> String {
    let Some(Difference {
        path,
        found: [one, other],
        is_order,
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

/// Returns the last calls of a log with their results, one line for each. They end with the mistake
/// of the service, if there is one.
pub(super) fn last_calls(plan: &Plan, log: &Executed) -> Vec<String> {
    let end = log
        .finding
        .as_ref()
        .and_then(Finding::index)
        .unwrap_or(u64::MAX);
    let line = |((index, _), (call, done, _)): (&Place, &(Call, Done, Replica))| {
        let version = call.context.version();
        let texts = plan.texts(version);
        let of = plan.old.as_ref().map(|_| format!(", version {version}"));
        format!(
            "index {index}{}: {} -> {}",
            of.unwrap_or_default(),
            texts.call(call),
            texts.done(done)
        )
    };
    let mut lines: Vec<String> = log
        .calls
        .range(..=(end, u32::MAX))
        .rev()
        .take(CALLS_MAX)
        .map(line)
        .collect();
    lines.reverse();
    lines
}
