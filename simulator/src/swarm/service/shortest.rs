//! Shrinks a log to the fewest calls that reproduce a service bug without a cluster.
//!
//! Shrinking the cluster run itself doesn't work well, because a smaller run generates different
//! requests. This module keeps the log fixed and removes calls from it instead. While a shortened
//! log executes, sessions open automatically and each timer call fires whichever timer is due, so
//! it remains a log that a real cluster could execute.

use std::collections::BTreeSet;

use hovercraft_core::QueryContext;
use hovercraft_core::service::audit::audited;

use super::executed::{Executed, Finding};
use super::plan::Plan;
use super::replay::ServiceCopy;
use crate::panics;
use crate::probe::{Action, Call};

const COPIES: usize = 6;
/// Search budget in calls, summed over all copies. Creating a copy counts as ten.
const CALL_BUDGET: usize = 60_000;
const SHOWN_CALLS_MAX: usize = 30;

/// Describes the shortest list of calls found to reproduce `finding`.
///
/// Returns `None` if the bug doesn't reproduce or needs too many calls.
pub(super) fn shortest_reproduction(
    plan: &Plan,
    log: &Executed,
    finding: &Finding,
) -> Option<String> {
    if !plan.new.is_typed() {
        return None;
    }

    let end = finding.index()?;
    let records = log.calls.range(..=(end, u32::MAX));
    let mut calls: Vec<_> = records.map(|(_, record)| &record.call).collect();
    if let Some(last) = finding.call() {
        if let Some(position) = calls.iter().position(|call| *call == last) {
            calls.truncate(position);
        }
        calls.push(last);
    }

    let mut trial = Trial {
        plan,
        log,
        outline: log.outline(),
        finding,
        cost: 0,
    };
    let mut lines = trial.run(&calls)?;

    minimize(calls, |remaining| {
        if trial.cost >= CALL_BUDGET {
            return None;
        }
        let Some(shorter) = trial.run(remaining) else {
            return Some(false);
        };
        lines = shorter;
        Some(true)
    });

    if lines.len() > SHOWN_CALLS_MAX {
        return None;
    }
    Some(format!(
        "\n  From the initial state, this suffices:\n    {}",
        lines.join("\n    ")
    ))
}

/// Passes ever shorter selections of `items` to `still_fails`, so the last one that it accepts is
/// the shortest. It returns `None` to end the search.
pub(super) fn minimize<T: Clone>(
    mut items: Vec<T>,
    mut still_fails: impl FnMut(&[T]) -> Option<bool>,
) {
    // Delta debugging: try dropping each half, then each quarter, and so on.
    let mut chunk_len = items.len().div_ceil(2);
    let mut has_removed = false;
    while chunk_len > 0 {
        let mut end = items.len();
        while end > 0 {
            let start = end.saturating_sub(chunk_len);
            let remaining = [&items[..start], &items[end..]].concat();
            let Some(fails) = still_fails(&remaining) else {
                return;
            };
            if fails {
                items = remaining;
                has_removed = true;
            }
            end = start;
        }

        // Keep removing single items until that no longer helps.
        if chunk_len > 1 {
            chunk_len = chunk_len.div_ceil(2);
        } else if !std::mem::take(&mut has_removed) {
            break;
        }
    }
}

struct Trial<'a> {
    plan: &'a Plan,
    log: &'a Executed,
    outline: Executed,
    finding: &'a Finding,
    cost: usize,
}

impl<'a> Trial<'a> {
    fn fresh_copies(&self) -> Vec<ServiceCopy<'a>> {
        let count = match self.finding {
            Finding::Results { .. } | Finding::States { .. } => COPIES,
            _ => 1,
        };
        self.plan
            .ages()
            .iter()
            .flat_map(|age| std::iter::repeat_n(*age, count))
            .map(|age| ServiceCopy::new(self.plan, age))
            .collect()
    }

    /// If `calls` reproduce the bug, returns a line for each executed call.
    fn run(&mut self, calls: &[&Call]) -> Option<Vec<String>> {
        let mut copies = self.fresh_copies();
        self.cost += (calls.len() + 10) * copies.len();
        let mut lines = Vec::new();
        let mut opened = BTreeSet::new();
        let mut token = 0;

        for &call in calls {
            for copy in &mut copies {
                copy.advance(call, &self.outline).ok()?;
            }
            let recorded = call.context;
            let context = QueryContext::at(recorded.index())
                .with_time(recorded.now())
                .with_version(recorded.version());
            let context = context
                .with_clock(recorded.clock())
                .with_timeline(recorded.timeline());
            let is_read = matches!(call.action, Action::Read(_));

            // Timers fire only where the log has one, because the bug may need them to be late.
            let mut call = call.clone();
            if let Action::Timer(id) = &mut call.action {
                let Some(due) = copies[0].due_timer(recorded.now()) else {
                    continue;
                };
                *id = due;
            }

            let client = match call.action {
                Action::Timer(_) | Action::Upgrade => None,
                Action::SessionOpened(client) | Action::SessionClosed(client, _) => Some(client),
                Action::Write(_) | Action::Read(_) => recorded.client(),
            };
            if let Some(client) = client
                && opened.insert(client)
                && !matches!(call.action, Action::SessionOpened(_))
                && self
                    .log
                    .calls
                    .values()
                    .any(|record| record.call.action == Action::SessionOpened(client))
            {
                // As in the cluster, it uses a token between those of the recorded calls.
                token += 1;
                let open = Call {
                    action: Action::SessionOpened(client),
                    context: context.with_token(token).with_seed(recorded.seed() ^ token),
                    reply_max: 0,
                };
                self.execute(&mut copies, &open, &mut Vec::new())?;
            }

            if !is_read {
                token = recorded.token();
            }
            if self.execute(&mut copies, &call, &mut lines)? {
                return Some(lines);
            }
        }

        let is_reproduced = match self.finding {
            Finding::Invariant { name, .. } => {
                copies.iter().any(|copy| copy.violates_invariant(name))
            }
            Finding::Unwritable { .. } => copies.iter().any(|copy| copy.state().is_err()),
            Finding::States { .. } => {
                let first = copies[0].state();
                copies[1..].iter().any(|copy| copy.state() != first)
            }
            _ => false,
        };
        (is_reproduced && !lines.is_empty()).then_some(lines)
    }

    /// Executes `call` on all copies. Returns whether it reproduces the bug, or `None` on an
    /// unrelated panic.
    fn execute(
        &self,
        copies: &mut [ServiceCopy<'_>],
        call: &Call,
        lines: &mut Vec<String>,
    ) -> Option<bool> {
        let texts = self.plan.formatters(call.context.version());
        let mut text = self.plan.call_text(call);
        if !matches!(call.action, Action::Timer(_))
            && let Some(id) = copies[0].due_timer(call.context.now())
        {
            text = format!("{text} (while timer {id} is overdue)");
        }

        let results = copies
            .iter_mut()
            .map(|copy| panics::catch(|| audited(|| copy.call(call))));
        let results = match (results.collect::<Result<Vec<_>, _>>(), self.finding) {
            (Ok(results), _) => results,
            (Err(found), Finding::Panicked { message, .. })
                if panic_location(&found) == panic_location(message) =>
            {
                lines.push(format!("{text} -> panics"));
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
            "{}{text} -> {}",
            version.unwrap_or_default(),
            texts.output(&results[0].0)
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

/// Extracts a panic's location, since the rest of the message may vary between executions.
pub(super) fn panic_location(message: &str) -> Option<&str> {
    message.rsplit(" (").next()
}
