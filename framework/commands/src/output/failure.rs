//! The error of a command: what happened, what that means, what to do, and the exit code.

use std::fmt;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use hovercraft_config::text;
use hovercraft_control::admin::OperatorError;
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::reasons::KEYS_FULL;
use hovercraft_runtime::client::{CallError, CallErrorKind, ConnectError, Executed};

use super::{HAS_OUTPUT, say, tell};

/// The exit code for a failed command or check.
pub const EXIT_FAILED: u8 = 1;
/// Invalid arguments or configuration. Matches clap's code.
pub(crate) const EXIT_USAGE: u8 = 2;
/// `EX_TEMPFAIL` in sysexits.h. A supervisor should keep restarting the node, with a backoff.
const EXIT_DISK_FULL: u8 = 75;
/// `EX_CONFIG` in sysexits.h. The systemd unit doesn't restart the node.
const EXIT_INCOMPATIBLE: u8 = 78;

/// A command's error: what happened, what it means, and what to do.
#[derive(Clone, Debug)]
pub struct Failure {
    code: u8,
    what: String,
    /// Whether `what` may contain a client's text. It's escaped for people, but not for `--json`.
    is_quoting: bool,
    note: Option<String>,
    advice: Option<String>,
    ends_stream: bool,
    is_interrupted: bool,
}

impl Failure {
    /// Creates an error with the message `what` and exit code 1.
    pub fn new(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_FAILED,
            what: what.to_string(),
            is_quoting: false,
            note: None,
            advice: None,
            ends_stream: false,
            is_interrupted: false,
        }
    }

    /// Creates an error for invalid arguments or configuration, with exit code 2.
    pub fn usage(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_USAGE,
            ..Self::new(what)
        }
    }

    /// Creates an error for a command that was stopped by a signal such as Ctrl-C, with exit
    /// code 1.
    pub fn interrupted() -> Self {
        Self {
            is_interrupted: true,
            ..Self::new("interrupted")
        }
    }

    /// For a binary that's incompatible with its data or cluster, which a restart won't fix.
    pub(crate) fn incompatible(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_INCOMPATIBLE,
            ..Self::new(what)
        }
    }

    pub(crate) fn disk_full(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_DISK_FULL,
            ..Self::new(what)
        }
    }

    /// Marks the message as one line that may contain a client's text, as a panic message does.
    pub(crate) fn quoting(self) -> Self {
        Self {
            is_quoting: true,
            ..self
        }
    }

    /// Adds the consequence, such as whether the command was executed.
    #[must_use]
    pub fn means(mut self, note: impl fmt::Display) -> Self {
        self.note = Some(note.to_string());
        self
    }

    /// Adds advice on what to do.
    #[must_use]
    pub fn todo(mut self, advice: impl fmt::Display) -> Self {
        self.advice = Some(advice.to_string());
        self
    }

    /// Puts `subject` in front of the message.
    pub(crate) fn about(self, subject: impl fmt::Display) -> Self {
        Self {
            what: format!("{subject}: {}", self.what),
            ..self
        }
    }

    /// Adds an alternative to the advice.
    pub(crate) fn or_else(self, alternative: impl fmt::Display) -> Self {
        let advice = match &self.advice {
            Some(advice) => format!("{advice} {alternative}"),
            None => alternative.to_string(),
        };
        self.todo(advice)
    }

    /// Makes `--json` print the failure even after earlier output, so that the reader of a stream
    /// can tell that it was cut short.
    #[doc(hidden)]
    #[must_use]
    pub fn ending_stream(self) -> Self {
        Self {
            ends_stream: true,
            ..self
        }
    }

    /// Returns the first line of the message, which says what happened.
    pub fn what(&self) -> &str {
        &self.what
    }

    /// Returns whether this error was created by [`interrupted`](Self::interrupted).
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    /// Prints the failure for `--json`, unless the command has already printed its result.
    pub(crate) fn say_as_json(&self) {
        if self.ends_stream || !HAS_OUTPUT.load(Ordering::Relaxed) {
            say(serde_json::json!({ "error": self.what }));
        }
    }

    /// Prints the failure to stderr and returns its exit code.
    pub fn report(&self) -> ExitCode {
        tell(self);
        ExitCode::from(self.code)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        Self::new(format!("cannot create a client: {error}"))
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        use CallErrorKind as Kind;

        let reason = error.reason();
        let failure = match error.kind() {
            Kind::Refused | Kind::PermissionDenied | Kind::OverQuota => {
                Self::new(format!("the cluster refused the command: {reason}"))
            }
            Kind::Service => Self::new(format!("the service reported an error: {reason}")),
            _ => Self::new(reason),
        };
        let failure = failure.quoting().means(match error.executed() {
            Executed::No => "The command was not executed.",
            Executed::Maybe => {
                "The outcome is unknown: the command may have been executed, or may still be."
            }
            Executed::Yes => "The command was executed.",
        });

        if let Some(diagnosis) = error.diagnosis() {
            return failure.todo(format!("Observed: {diagnosis}."));
        }
        let advice = match error.kind() {
            // This reason includes its remedy.
            Kind::Overloaded if error.reason() == KEYS_FULL => return failure,
            Kind::Overloaded => "`hovercraft doctor` shows whether the cluster is overloaded.",
            Kind::PermissionDenied => "Ask an operator for a key with write permission.",
            Kind::OverQuota => {
                "Try again once `hovercraft cluster quota` shows that usage is below the quota."
            }
            Kind::Refused => {
                "Check that this binary matches the service and version shown by `hovercraft \
                 status`."
            }
            Kind::SessionExpired | Kind::ClusterReplaced => {
                "Read the state before retrying a write."
            }
            Kind::ReplyLost => "Read the state instead of retrying the command.",
            _ => return failure,
        };
        failure.todo(advice)
    }
}

#[doc(hidden)]
impl From<OperatorError> for Failure {
    fn from(error: OperatorError) -> Self {
        let failure = Self::new(&error);
        match error {
            OperatorError::NoReply { .. } => failure
                .means("The nodes are not running, do not know this key, or have left the cluster.")
                .todo("Start the cluster, or add a current member to the configuration."),
            OperatorError::Refused(refusal) => match refusal.reason {
                RefusalReason::InvalidCommand => Self::usage(failure.what()),
                RefusalReason::NoQuorum => failure.todo(
                    "Read the logs of the nodes that are down, bring them back, and try again.",
                ),
                RefusalReason::Busy | RefusalReason::NotLeader => failure
                    .means("The command was retried until it timed out.")
                    .todo("Check `hovercraft status`, and try again later."),
                _ => failure,
            },
            OperatorError::Unready { .. } => failure.todo(
                "If these nodes are catching up, raise --timeout. `hovercraft status` shows their \
                 progress under `applied`, and snapshot transfers with --counters. Otherwise, read \
                 their logs.",
            ),
            OperatorError::NotYet { .. } | OperatorError::Undecided(_) => {
                failure.todo("Check `hovercraft status`, or try again. It is safe to retry.")
            }
            _ => failure,
        }
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_quoting {
            write!(f, "error: {}", text::escape(&self.what))?;
        } else {
            // Indented, a newline in a file name can't start what looks like another message.
            write!(f, "error: {}", self.what.trim_end().replace('\n', "\n  "))?;
        }
        for detail in [&self.note, &self.advice].into_iter().flatten() {
            write!(f, "\n  {}", detail.replace('\n', "\n  "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_error_is_escaped_for_people_only() {
        let failure = Failure::from(CallError::from_failure(b"a\nb\\n"));
        assert!(failure.what().ends_with("a\nb\\n"));
        let shown = failure.to_string();
        assert!(
            shown.lines().next().unwrap().ends_with(r"a\nb\\n"),
            "{shown}"
        );
    }

    #[test]
    fn a_failure_prints_what_happened_its_meaning_and_what_to_do() {
        let failure = Failure::new("it broke")
            .means("nothing was written")
            .todo("try again");
        assert_eq!(
            failure.to_string(),
            "error: it broke\n  nothing was written\n  try again"
        );
    }
}
