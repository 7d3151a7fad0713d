//! The result of a check.

use std::fmt::Display;

use serde::Serialize;

use crate::naming::own;

/// Urgency of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster does not serve, its data is in danger, or a node cannot start.
    Critical,
    /// The cluster serves, but is slower or survives fewer failures than it should.
    Warning,
    /// Nothing has failed, but a setting could be better, or the cluster needs more capacity.
    Advice,
    /// The check has found nothing wrong.
    Ok,
}

/// The result of a check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// How urgently an operator must act.
    pub severity: Severity,
    /// Name of the check, or of the entry in the runbook.
    pub check: &'static str,
    /// The observation, with its values.
    pub what: String,
    /// The remedy. Empty if there is none, or if `what` contains it.
    pub todo: String,
}

impl Severity {
    /// Creates a finding of this severity. `check` is the name of the check, and `what` is its
    /// observation.
    pub fn of(self, check: &'static str, what: impl Display) -> Finding {
        Finding {
            severity: self,
            check,
            what: own(&what.to_string()).into_owned(),
            todo: String::new(),
        }
    }

    /// Returns the word with which the output of `doctor` and `top` marks this severity.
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
    /// Adds the remedy to the finding.
    pub fn todo(self, todo: impl Display) -> Self {
        Self {
            todo: own(&todo.to_string()).into_owned(),
            ..self
        }
    }
}
