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
/// Displays as a list of the methods that never succeeded, and the parts that never ran.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exercised {
    methods: BTreeMap<String, Reached>,
    /// `timer` is only listed once the service has set one.
    callbacks: BTreeMap<&'static str, bool>,
}

/// The best result of any call of a method.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Reached {
    #[default]
    Nothing,
    /// It returned `Err`, was refused, or its reply couldn't be sent.
    Failure,
    Success,
}

impl Exercised {
    pub(crate) fn of(plan: &Plan, logs: &Logs) -> Self {
        let methods = plan.new.methods();
        let mut reached = vec![Reached::Nothing; methods.names().len()];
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
                        let result = match &done.result {
                            CallResult::Reply(reply) if !methods.is_error(reply) => {
                                Reached::Success
                            }
                            _ => Reached::Failure,
                        };
                        if call.context.version() >= first_version
                            && let Some(method) = methods.method_of(request)
                        {
                            reached[method] = reached[method].max(result);
                        }
                        continue;
                    }
                };
                callbacks.insert(callback, true);
            }
        }

        Self {
            methods: methods.names().iter().cloned().zip(reached).collect(),
            callbacks,
        }
    }

    /// Merges in the results of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (name, reached) in &other.methods {
            let best = self.methods.entry(name.clone()).or_default();
            *best = (*best).max(*reached);
        }
        for (name, has_run) in &other.callbacks {
            *self.callbacks.entry(name).or_default() |= has_run;
        }
    }

    /// Returns the methods and callbacks that never ran.
    pub fn never_ran(&self) -> Vec<&str> {
        let mut names = self.methods_that_reached(Reached::Nothing);
        for (&name, has_run) in &self.callbacks {
            if !has_run {
                names.push(name);
            }
        }
        names
    }

    /// Returns the methods that were called, but always returned `Err` or failed otherwise.
    pub fn never_succeeded(&self) -> Vec<&str> {
        self.methods_that_reached(Reached::Failure)
    }

    /// Returns whether a method never succeeded, or a timer never fired. Session callbacks don't
    /// count, because the service may not implement them.
    pub fn has_gaps(&self) -> bool {
        self.methods.values().any(|best| *best != Reached::Success)
            || self.callbacks.get(TIMER) == Some(&false)
    }

    fn methods_that_reached(&self, reached: Reached) -> Vec<&str> {
        let methods = self.methods.iter().filter(|(_, best)| **best == reached);
        methods.map(|(name, _)| name.as_str()).collect()
    }
}

impl fmt::Display for Exercised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.never_succeeded();
        let unused = self.never_ran();
        if failed.is_empty() && unused.is_empty() {
            return f.write_str("every method succeeded, and every callback ran");
        }

        if !failed.is_empty() {
            write!(f, "never succeeded: {}; ", failed.join(", "))?;
        }
        if !unused.is_empty() {
            write!(f, "never ran: {}; ", unused.join(", "))?;
        }
        f.write_str("add runs, or generate requests that reach them")
    }
}
