use std::fmt::Display;

use serde::Serialize;

use crate::naming::with_binary_name;

/// Urgency of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster isn't serving, its data is at risk, or a node can't start.
    Critical,
    /// The cluster is serving, but is slower or less fault tolerant than it should be.
    Warning,
    /// Nothing has failed, but a setting could be better, or the cluster needs more capacity.
    Advice,
    /// Nothing is wrong.
    Ok,
}

/// The result of a check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// How urgently an operator must act.
    pub severity: Severity,
    /// Name of the check or runbook entry.
    pub check: &'static str,
    /// The observation, with its values.
    pub what: String,
    /// The remedy. Empty if there is none, or if `what` contains it.
    pub todo: String,
}

impl Severity {
    /// Creates a finding with this severity.
    pub fn of(self, check: &'static str, what: impl Display) -> Finding {
        Finding {
            severity: self,
            check,
            what: with_binary_name(&what.to_string()).into_owned(),
            todo: String::new(),
        }
    }

    /// Returns the label that `doctor` and `top` print.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "CRITICAL",
            Self::Warning => "WARNING",
            Self::Advice => "advice",
            Self::Ok => "ok",
        }
    }
}

impl Finding {
    /// Sets the remedy.
    pub fn todo(self, todo: impl Display) -> Self {
        Self {
            todo: with_binary_name(&todo.to_string()).into_owned(),
            ..self
        }
    }
}
