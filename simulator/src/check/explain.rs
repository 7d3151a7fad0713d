//! Explanations of what a service does wrong: the request, the replicas, the first difference, and
//! the probable cause.

use std::fmt::Write;
use std::sync::Arc;

use bytes::Bytes;
use subject::{Difference, Value, shorten};

use super::executed::{Answer, Call, Done, Executed, Finding, Place, Replica};
use super::plan::{Plan, Texts};
use super::replay::ServiceCopy;
use crate::checkers::Violation;

/// Number of copies that execute the same calls, to see whether they differ. Each copy orders two
/// items of a hash map like the first copy with a probability of one half.
const COPIES: usize = 32;

/// Number of last calls in [`last_calls`].
const CALLS_MAX: usize = 50;

/// Explains a finding.
pub(super) fn explain(plan: &Arc<Plan>, log: &Executed, finding: &Finding) -> Violation {
    let texts = &plan.texts;
    let index = finding.index();
    let mut what = String::new();
    // Writing to a string does not fail.
    match finding {
        Finding::Results { call, by: [one, other], found: [known, found] } => {
            let difference = match (&known.answer, &found.answer) {
                (Answer::Reply(known), Answer::Reply(found)) => difference(texts.reply_value, known, found),
                _ => None,
            };
            let (cause, _) = cause(plan, log, (index, u32::MAX), [*one, *other], difference.as_ref());
            _ = write!(what, "{one} and {other} have executed the same log, but differ at index {index}");
            _ = write!(what, "\n  {}", texts.call(call));
            _ = write!(what, "\n  {one}: {}\n  {other}: {}", texts.done(known), texts.done(found));
            _ = write!(what, "{}\n  {cause}", difference_text(difference.as_ref()));
            Violation::NotDeterministic { what }
        }
        Finding::States { at, by: [one, other], found: [known, found] } => {
            let difference = if known.service == found.service {
                let timers = [&known.timers, &found.timers].map(|timers| shorten(&format!("{timers:?}")));
                Some(Difference { path: "the timers".to_owned(), found: timers, is_order: false })
            } else {
                difference(texts.state, &known.service, &found.service)
            };
            let (cause, first) = cause(plan, log, *at, [*one, *other], difference.as_ref());
            let at = first.unwrap_or(*at);
            _ = write!(what, "{one} and {other} have executed the same log, but differ in their state");
            if let Some((call, done, _)) = log.calls.get(&at) {
                _ = write!(what, " after index {}\n  {}\n  result: {}", at.0, texts.call(call), texts.done(done));
            }
            _ = write!(what, "{}\n  {cause}", difference_text(difference.as_ref()));
            Violation::NotDeterministic { what }
        }
        Finding::Invariant { call, done, name, state } => {
            _ = write!(what, "{name} does not hold after index {index}");
            _ = write!(what, "\n  {}\n  result: {}", texts.call(call), texts.done(done));
            if let Some(state) = (texts.state)(state) {
                _ = write!(what, "\n  state: {}", state.short());
            }
            Violation::InvariantBroken { what }
        }
        Finding::Panicked { call, message } => {
            _ = write!(what, "at index {index}: {message}\n  {}", texts.call(call));
            Violation::ServicePanicked { what }
        }
        Finding::Unrestorable { error, .. } => {
            _ = write!(what, "it cannot restore the snapshot that it has taken at index {index}: {error}");
            Violation::NotDeterministic { what }
        }
    }
}

/// Returns the probable cause of a difference, and the first call with which copies of the service
/// differ, if they do.
fn cause(
    plan: &Arc<Plan>,
    log: &Executed,
    at: Place,
    by: [Replica; 2],
    difference: Option<&Difference>,
) -> (&'static str, Option<Place>) {
    let first = first_difference(plan, log, at);
    let text = if difference.is_some_and(|difference| difference.is_order) {
        "Only the order differs. The usual cause is a HashMap or HashSet: use a BTreeMap or BTreeSet."
    } else if first.is_some() {
        "Copies that start with the same state differ too. The usual causes are the order of a HashMap or HashSet, \
         random numbers, a clock, and global variables."
    } else if by[0].is_restored != by[1].is_restored {
        "One of them was restored from a snapshot. So a part of the state is probably missing in snapshots, such as a \
         field with #[serde(skip)]."
    } else {
        "The usual causes are a clock, global variables, and the environment of the process."
    };
    (text, first)
}

/// Lets copies of the service execute the last calls up to a place. They begin with the last state
/// that all replicas had. Returns the first call with which the copies differ.
fn first_difference(plan: &Arc<Plan>, log: &Executed, end: Place) -> Option<Place> {
    let start = log.states.range(..end).rfind(|(at, _)| at.0 < end.0);
    let copy = |_| start.map_or_else(|| Ok(ServiceCopy::new(plan)), |(_, state)| ServiceCopy::restored(plan, state));
    let mut copies: Vec<_> = (0..COPIES).map(copy).collect::<Result<_, _>>().ok()?;
    let first = start.map_or((0, 0), |((index, _), _)| (index + 1, 0));
    log.calls.range(first..=end).find_map(|(at, (call, ..))| {
        // Every copy must execute the call.
        let results: Vec<_> = copies.iter_mut().map(|copy| (copy.call(call), copy.state())).collect();
        results.iter().any(|result| *result != results[0]).then_some(*at)
    })
}

fn difference(value: fn(&[u8]) -> Option<Value>, known: &Bytes, found: &Bytes) -> Option<Difference> {
    let is_order = match value(known).zip(value(found)).map(|(known, found)| known.difference(&found)) {
        // Decoding puts the items of a hash map into a new order, which may be equal by chance.
        Some(None) if known != found => true,
        Some(difference) => return difference,
        None => false,
    };
    let at = known.iter().zip(found.iter()).take_while(|(one, other)| one == other).count();
    let rest = |bytes: &Bytes| bytes[at..].iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    Some(Difference { path: format!("byte {at}"), found: [rest(known), rest(found)], is_order })
}

fn difference_text(difference: Option<&Difference>) -> String {
    let Some(Difference { path, found: [one, other], is_order }) = difference else { return String::new() };
    let place = if path.is_empty() { String::new() } else { format!(" at {path}") };
    let order = if *is_order { ", the same items in another order" } else { "" };
    format!("\n  first difference{place}{order}:\n    {one}\n    {other}")
}

/// Returns the last calls of a log with their results, one line for each. They end with the mistake
/// of the service, if there is one.
pub(super) fn last_calls(texts: &Texts, log: &Executed) -> Vec<String> {
    let end = log.finding.as_ref().map_or(u64::MAX, Finding::index);
    let line = |((index, _), (call, done, _)): (&Place, &(Call, Done, Replica))| {
        format!("index {index}: {} -> {}", texts.call(call), texts.done(done))
    };
    let mut lines: Vec<String> = log.calls.range(..=(end, u32::MAX)).rev().take(CALLS_MAX).map(line).collect();
    lines.reverse();
    lines
}
