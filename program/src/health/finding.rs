//! The result of a check.

use std::fmt::Display;

use serde::Serialize;

use crate::words::own;

/// Urgency of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// The cluster does not serve, its data is in danger, or a node cannot start.
    Critical,
    /// The cluster serves, but is slower or survives fewer failures than it should.
    Warning,
    /// A setting could be better.
    Advice,
    Ok,
}

/// The result of a check.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// Name of the check, or of the entry in the runbook.
    pub(crate) check: &'static str,
    /// The observation, with its values.
    pub(crate) what: String,
    /// The remedy. Empty if there is none, or if `what` contains it.
    pub(crate) todo: String,
}

impl Severity {
    pub(crate) fn of(self, check: &'static str, what: impl Display) -> Finding {
        Finding { severity: self, check, what: own(&what.to_string()).into_owned(), todo: String::new() }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Critical => "CRITICAL",
            Self::Warning => "WARNING",
            Self::Advice => "advice",
            Self::Ok => "ok",
        }
    }
}

impl Finding {
    pub(crate) fn todo(self, todo: impl Display) -> Self {
        Self { todo: own(&todo.to_string()).into_owned(), ..self }
    }
}
