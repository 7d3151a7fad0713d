//! Shrinks a log to the fewest calls that reproduce a bug of the service on new copies, without a
//! cluster.
//!
//! A smaller cluster run draws other requests, so it rarely gets down to the few that matter. The
//! calls of one log can be removed one by one instead. Timers fire and sessions open automatically,
//! so that a cluster could execute every resulting list of calls.

use std::collections::BTreeSet;

use hovercraft_core::QueryContext;
use hovercraft_core::service::audit::audited;

use super::executed::{Executed, Finding};
use super::plan::Plan;
use super::replay::ServiceCopy;
use crate::panics;
use crate::probe::{Action, Call};

/// Number of copies of each program that are compared, if the bug is a difference in results or
/// states.
const COPIES: usize = 6;
/// Budget of the search, in calls summed over all copies of the service. Creating a copy counts as
/// ten calls.
const CALLS_MAX: usize = 60_000;
/// Maximum number of calls in a list that is worth showing.
const SHOWN_MAX: usize = 30;

/// Describes the shortest list of calls found that reproduces `finding` on new copies of the
/// service.
///
/// Returns `None` if the copies do not reproduce it, or if the list is too long to show. Makes no
/// attempt for a `StateMachine`, a log with skipped entries, or a finding without an index.
pub(super) fn shortest(plan: &Plan, log: &Executed, finding: &Finding) -> Option<String> {
    let end = finding
        .index()
        .filter(|_| plan.new.is_typed() && log.skipped.is_empty())?;
    let mut calls = Vec::from_iter(
        log.calls
            .range(..=(end, u32::MAX))
            .map(|(_, (call, ..))| call),
    );
    if let Some(last) = finding.call() {
        calls.truncate(
            calls
                .iter()
                .position(|call| *call == last)
                .unwrap_or(calls.len()),
        );
        calls.push(last);
    }
    let mut trial = Trial {
        plan,
        log,
        finding,
        cost: 0,
    };
    let mut lines = trial.run(&calls)?;
    // Delta debugging: try without each half, then without each quarter, and so on.
    let mut len = calls.len().div_ceil(2);
    let mut has_removed = false;
    while len > 0 {
        let mut end = calls.len();
        while end > 0 && trial.cost < CALLS_MAX {
            let start = end.saturating_sub(len);
            let rest = [&calls[..start], &calls[end..]].concat();
            if let Some(shown) = trial.run(&rest) {
                (calls, lines, has_removed) = (rest, shown, true);
            }
            end = start;
        }
        len = if len == 1 {
            usize::from(std::mem::take(&mut has_removed))
        } else {
            len.div_ceil(2)
        };
    }
    (lines.len() <= SHOWN_MAX).then(|| {
        format!(
            "\n  From the initial state, this suffices:\n    {}",
            lines.join("\n    ")
        )
    })
}

struct Trial<'a> {
    plan: &'a Plan,
    log: &'a Executed,
    finding: &'a Finding,
    cost: usize,
}

impl Trial<'_> {
    /// Executes `calls` on new copies of the service. If that reproduces the bug, returns one line
    /// of text for each executed call and its result.
    fn run(&mut self, calls: &[&Call]) -> Option<Vec<String>> {
        let count = if matches!(
            self.finding,
            Finding::Results { .. } | Finding::States { .. }
        ) {
            COPIES
        } else {
            1
        };
        let ages = self
            .plan
            .ages()
            .iter()
            .flat_map(|age| std::iter::repeat_n(*age, count));
        let mut copies = Vec::from_iter(ages.map(|age| ServiceCopy::new(self.plan, age)));
        self.cost += (calls.len() + 10) * copies.len();
        let mut lines = Vec::new();
        let mut opened = BTreeSet::new();
        let mut log = Executed::default();
        log.upgrade = self.log.upgrade;
        let mut token = 0;
        for &call in calls {
            copies
                .iter_mut()
                .try_for_each(|copy| copy.advance(call, &log).ok())?;
            let at = call.context;
            let context = QueryContext::at(at.index())
                .with_time(at.now())
                .with_version(at.version());
            let context = context.with_clock(at.clock()).with_timeline(at.timeline());
            // Callbacks take the tokens between those of the recorded calls, as they did in the
            // cluster.
            let mut callback = |action| {
                token += 1;
                Call {
                    action,
                    context: context.with_token(token).with_seed(at.seed() ^ token),
                    reply_max: 0,
                }
            };
            while let Some(id) = copies[0]
                .due_timer(at.now())
                .filter(|_| !matches!(call.action, Action::Read(_)))
            {
                if self.execute(&mut copies, &callback(Action::Timer(id)), &mut lines)? {
                    return Some(lines);
                }
            }
            let client = match call.action {
                Action::Timer(_) => continue,
                Action::SessionOpened(client) | Action::SessionClosed(client, _) => Some(client),
                Action::Write(_) | Action::Read(_) => at.client(),
            };
            if let Some(client) = client.filter(|client| opened.insert(*client))
                && !matches!(call.action, Action::SessionOpened(_))
                && self
                    .log
                    .calls
                    .values()
                    .any(|(other, ..)| other.action == Action::SessionOpened(client))
            {
                self.execute(
                    &mut copies,
                    &callback(Action::SessionOpened(client)),
                    &mut Vec::new(),
                )?;
            }
            if !matches!(call.action, Action::Read(_)) {
                token = at.token();
            }
            if self.execute(&mut copies, call, &mut lines)? {
                return Some(lines);
            }
        }
        let is_shown = match self.finding {
            Finding::Invariant { name, .. } => copies.iter().any(|copy| copy.breaks(name)),
            Finding::Unwritable { .. } => copies.iter().any(|copy| copy.state().is_err()),
            Finding::States { .. } => {
                let first = copies[0].state();
                copies[1..].iter().any(|copy| copy.state() != first)
            }
            _ => false,
        };
        (is_shown && !lines.is_empty()).then_some(lines)
    }

    /// Executes `call` on all copies, and describes it in `lines`. Returns whether it reproduces
    /// the bug, or `None` if it causes an unrelated panic.
    fn execute(
        &self,
        copies: &mut [ServiceCopy<'_>],
        call: &Call,
        lines: &mut Vec<String>,
    ) -> Option<bool> {
        let texts = self.plan.texts(call.context.version());
        let results = copies
            .iter_mut()
            .map(|copy| panics::catch(|| audited(|| copy.call(call))));
        let results = match (results.collect::<Result<Vec<_>, _>>(), self.finding) {
            (Ok(results), _) => results,
            (Err(found), Finding::Panicked { message, .. })
                if place_of(&found) == place_of(message) =>
            {
                lines.push(format!("{} -> panics", texts.call(call)));
                return Some(true);
            }
            (Err(_), _) => return None,
        };
        let version = self
            .plan
            .old
            .as_ref()
            .map(|_| format!("version {}: ", call.context.version()));
        lines.push(format!(
            "{}{} -> {}",
            version.unwrap_or_default(),
            texts.call(call),
            texts.done(&results[0].0)
        ));
        Some(results.iter().any(|(done, found)| match self.finding {
            Finding::Results { .. } => *done != results[0].0,
            Finding::Audited { mistake, .. } => {
                found.as_ref().map(std::mem::discriminant) == Some(std::mem::discriminant(mistake))
            }
            _ => false,
        }))
    }
}

/// Extracts the source location from a panic message. The rest of the message may contain values
/// that differ between executions.
fn place_of(message: &str) -> Option<&str> {
    message.rsplit(" (").next()
}
