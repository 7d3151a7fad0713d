use std::collections::BTreeMap;
use std::fmt;

use hovercraft_core::SessionEnd;

use super::executed::{Logs, Record, lock};
use super::plan::Plan;
use crate::probe::{Action, CallResult};

const TIMER: &str = "timer";
const SESSION_OPENED: &str = "session_opened";
const SESSION_CLOSED: &str = "session_closed";
const SESSION_EXPIRED: &str = "session_closed(Expired)";

/// The parts of a service that were executed. A clean run says nothing about the rest.
///
/// Displays as a list of the parts that never ran.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exercised {
    /// Empty unless the request type is an enum.
    variants: BTreeMap<String, bool>,
    /// `timer` is only listed once the service has set one.
    callbacks: BTreeMap<&'static str, bool>,
}

impl Exercised {
    pub(crate) fn of(plan: &Plan, logs: &Logs) -> Self {
        let declared = plan.new.versions().own().request_variants();
        let mut has_run = vec![false; declared.len()];
        let mut callbacks = BTreeMap::from(
            [SESSION_OPENED, SESSION_CLOSED, SESSION_EXPIRED].map(|name| (name, false)),
        );
        // After an interface change, the variants of earlier requests mean something else.
        let first_version = if plan.changes_interface() {
            plan.new.version()
        } else {
            0
        };

        for log in logs.all() {
            let log = lock(&log);
            if log.has_set_timer {
                callbacks.entry(TIMER).or_default();
            }
            for Record {
                call, output: done, ..
            } in log.calls.values().chain(log.reads.values().flatten())
            {
                let callback = match &call.action {
                    Action::Upgrade => continue,
                    Action::Timer(_) => TIMER,
                    Action::SessionOpened(_) => SESSION_OPENED,
                    Action::SessionClosed(_, SessionEnd::Expired) => SESSION_EXPIRED,
                    Action::SessionClosed(..) => SESSION_CLOSED,
                    Action::Write(request) | Action::Read(request) => {
                        let is_executed = !matches!(done.result, CallResult::Refused(_));
                        let flag = variant_of(request).and_then(|variant| has_run.get_mut(variant));
                        if let Some(has_run) = flag {
                            *has_run |= is_executed && call.context.version() >= first_version;
                        }
                        continue;
                    }
                };
                callbacks.insert(callback, true);
            }
        }

        let names = declared
            .iter()
            .map(|variant| variant.names.first().to_owned());
        Self {
            variants: names.zip(has_run).collect(),
            callbacks,
        }
    }

    /// Merges in the results of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (name, has_run) in &other.variants {
            *self.variants.entry(name.clone()).or_default() |= has_run;
        }
        for (name, has_run) in &other.callbacks {
            *self.callbacks.entry(name).or_default() |= has_run;
        }
    }

    /// Returns the request variants and callbacks that never ran.
    pub fn never_ran(&self) -> Vec<&str> {
        let variants = self
            .variants
            .iter()
            .map(|(name, has_run)| (name.as_str(), has_run));
        let callbacks = self
            .callbacks
            .iter()
            .map(|(name, has_run)| (*name, has_run));
        variants
            .chain(callbacks)
            .filter(|(_, has_run)| !**has_run)
            .map(|(name, _)| name)
            .collect()
    }

    /// Returns whether a request variant or a timer never ran. Session callbacks don't count,
    /// because the service may not implement them.
    pub fn has_gaps(&self) -> bool {
        self.variants.values().any(|has_run| !has_run) || self.callbacks.get(TIMER) == Some(&false)
    }
}

impl fmt::Display for Exercised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.never_ran().as_slice() {
            [] => write!(f, "every request variant and callback ran"),
            parts => write!(
                f,
                "never ran: {}; add runs, or generate requests that reach them",
                parts.join(", ")
            ),
        }
    }
}

/// Decodes the variant number, which postcard writes first as a varint.
fn variant_of(request: &[u8]) -> Option<usize> {
    match *request {
        [low @ ..0x80, ..] => Some(low.into()),
        [low, high @ ..0x80, ..] => Some(usize::from(low & 0x7f) | usize::from(high) << 7),
        _ => None,
    }
}
