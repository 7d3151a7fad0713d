//! Parts for commands of your own: output, failures, and a client of the running cluster.
//!
//! `hovercraft::Program::command` adds such a command to a program.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClientOptions, ClusterConfig, limit_look_ups};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::applier::{ONLY_READS, OVER_QUOTA};
use hovercraft_core::node::QuotaStatus;
use hovercraft_runtime::client::{Client, Event, Kind, LastError, NotExecuted, Outcome, SubmitError};
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::any_app::AnyApp;
pub use crate::logging::start as start_logging;
pub use crate::output::{
    EXIT_FAILED, Failure, Table, from_hex, has_stdout_failed, read_stdin, say, say_bytes, say_value, tell,
    tell_progress, to_hex,
};
use crate::place::find_config;
pub use crate::signals::{StopSignals, is_ignored};

/// The cluster that a command uses.
#[derive(clap::Args, Debug)]
pub struct ClusterArgs {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
}

/// Options of a command that sends requests.
#[derive(clap::Args, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit for a reply in seconds, at most 3600; then the outcome is unknown.
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = parse_timeout, global = true)]
    timeout: Duration,
}

/// A client for commands. It turns every outcome other than a reply into a `Failure` that explains
/// it to the user.
#[derive(Debug)]
pub struct Connection {
    client: Client,
    timeout: Duration,
}

impl ClusterArgs {
    /// Reads the configuration that `--config` names, or that of the cluster started by `up`.
    ///
    /// # Errors
    /// There is no cluster, or its configuration is invalid.
    pub fn load(&self) -> Result<ClusterConfig, Failure> {
        load_config(&find_config(self.config.as_deref())?)
    }

    /// Reads the configuration, and looks up its host names for at most `timeout`.
    ///
    /// # Errors
    /// As for [`load`](Self::load).
    pub fn load_within(&self, timeout: Duration) -> Result<ClusterConfig, Failure> {
        limit_look_ups(timeout, || self.load())
    }
}

impl ClientArgs {
    /// Options of a client of the cluster.
    pub fn options(&self) -> Result<ClientOptions, Failure> {
        Ok(ClientOptions { give_up: self.timeout, ..self.cluster.load_within(self.timeout)?.client_options() })
    }

    /// Connects to the cluster.
    ///
    /// # Errors
    /// There is no cluster, its configuration is invalid, or no socket can be opened.
    pub fn connect(&self) -> Result<Connection, Failure> {
        self.connect_with(|_| {})
    }

    /// Connects to the cluster, after letting `change` modify the client options.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub fn connect_with(&self, change: impl FnOnce(&mut ClientOptions)) -> Result<Connection, Failure> {
        self.try_connect_with(|options| {
            change(options);
            Ok(())
        })
    }

    /// Connects to the cluster as a client of the service `app`. A cluster that runs a different
    /// service refuses this client.
    pub(crate) fn connect_as(&self, app: &AnyApp) -> Result<Connection, Failure> {
        self.try_connect_with(|options| app.introduce(options))
    }

    fn try_connect_with(
        &self,
        change: impl FnOnce(&mut ClientOptions) -> Result<(), Failure>,
    ) -> Result<Connection, Failure> {
        let (mut options, left) = within(self.timeout, || self.options())?;
        options.give_up = left;
        change(&mut options)?;
        if options.trace_one_in != 0 {
            crate::logging::subscribe(tracing::Level::WARN.into());
        }
        Ok(Connection { client: Client::connect(&options)?, timeout: self.timeout })
    }
}

impl Connection {
    /// Sends a request, and waits for the reply.
    ///
    /// # Errors
    /// The request got no successful reply. The failure says what that means, and whether it is
    /// safe to retry.
    pub fn send(&mut self, kind: Kind, request: Bytes) -> Result<Bytes, Failure> {
        const LOOK: &str = "Read the state before you repeat the command.";
        let outcome = match self.client.run(kind, &request) {
            Ok(completion) => completion.outcome,
            Err(SubmitError::TooLarge { limit, .. }) => Outcome::TooLarge { limit },
            Err(error) => return Err(Failure::new(error)),
        };
        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => Failure::new(refusal).means("The command was not sent."),
            Outcome::Unknown if kind == Kind::Read => {
                self.unknown("The command only reads, so nothing was changed.")
            }
            Outcome::Unknown => {
                self.unknown("The command may or may not have been executed, and may still be executed later.")
            }
            Outcome::NotExecuted(NotExecuted::NeverSent) => self.no_reply(
                "the command was not executed",
                "The cluster did not open a session, so the command was not sent. It is safe to repeat it.",
            ),
            Outcome::NotExecuted(NotExecuted::Dropped | NotExecuted::Overloaded) => overloaded(),
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => refused(&reason),
            Outcome::NotExecuted(other) => refused(&format!("{other:?}")),
            Outcome::Expired => Failure::new("the session of this client has expired: the outcome is unknown")
                .means("The command may or may not have been executed.")
                .todo(LOOK),
            Outcome::ClusterReplaced => {
                Failure::new("another cluster has taken the place of the former one: the outcome is unknown")
                    .means("The former cluster may have executed the command. The new one was restored from a backup, or continues with one node.")
                    .todo(LOOK)
            }
            Outcome::TooLarge { limit } => Failure::new(format!("the request exceeds the limit of {limit} bytes"))
                .means("The command was not executed.")
                .todo("Send a shorter request, or raise `limits.request_max` in the configuration of the cluster."),
            Outcome::ReplyGone => Failure::new("the command was executed, but its reply is lost")
                .means("The cluster had already evicted the reply from its cache.")
                .todo("Read the state; do not repeat the command."),
            Outcome::ServiceError(why) => {
                Failure::new(format!("the service reported an error: {}", String::from_utf8_lossy(&why)))
            }
        })
    }

    /// Waits for at most `timeout` for an event (a message from the service to this client).
    /// Returns `None` if no event arrives in time.
    ///
    /// # Errors
    /// The socket has failed.
    pub fn next_event(&mut self, timeout: Duration) -> Result<Option<Event>, Failure> {
        self.client.next_event(timeout).map_err(|error| Failure::new(format!("the socket has failed: {error}")))
    }

    /// Why the client gets no replies, as far as it can see.
    pub fn last_error(&self) -> LastError {
        self.client.last_error()
    }

    fn unknown(&self, means: &str) -> Failure {
        self.no_reply("the outcome is unknown", means)
    }

    fn no_reply(&self, outcome: &str, means: &str) -> Failure {
        match self.last_error() {
            LastError::Key(refusal) => Failure::new(refusal).means(means),
            last_error => Failure::new(format!("no reply within {:?}: {outcome}", self.timeout))
                .means(means)
                .todo(format!("Observed: {last_error}.\nTo wait longer, use --timeout SECONDS.")),
        }
    }
}

/// Explains that flow control has held a request back or dropped it.
pub fn overloaded() -> Failure {
    Failure::new("the cluster did not admit the command in time")
        .means("The command was not executed. It is safe to repeat it.")
        .todo("Repeat the command later. `hovercraft doctor` shows whether the cluster is overloaded.")
}

/// Sets the cluster's quota, as `cluster quota` does.
///
/// # Errors
/// The cluster has not committed the change in time, or the key is not an operator's.
pub fn set_quota(client: &ClientArgs, bytes: u64) -> Result<(), Failure> {
    let mut operator = Operator::connect(&client.options()?).map_err(Failure::new)?;
    commit_quota(&mut operator, Some(bytes), client.timeout).map(drop)
}

/// Sets the quota, or with `None` returns to the default, and waits until that is committed.
pub(crate) fn commit_quota(
    operator: &mut Operator,
    bytes: Option<u64>,
    timeout: Duration,
) -> Result<QuotaStatus, Failure> {
    let mut quota = QuotaStatus::default();
    operator.settle(&bytes.map_or(AdminCommand::DefaultQuota(()), AdminCommand::Quota), timeout, |status| {
        quota = status.quota.unwrap_or_default();
        quota.is_explicit.then_some(quota.bytes) == bytes
    })?;
    Ok(quota)
}

/// Explains that the cluster has refused a request with this reason.
pub fn refused(reason: &str) -> Failure {
    let failure = Failure::new(format!("the cluster has refused the command: {reason}"));
    let todo = if reason.starts_with(ONLY_READS) {
        "Ask an operator for a key that may write."
    } else if reason.starts_with(OVER_QUOTA) {
        "Repeat it when `hovercraft cluster quota` shows a usage below the quota."
    } else {
        "Compare this program with the service and the version that `hovercraft status` shows."
    };
    failure.means("The command was not executed.").todo(todo)
}

/// Runs `work`, the part of a command that resolves host names, within the command's `timeout`.
/// Returns its result and the remaining time.
pub(crate) fn within<T>(
    timeout: Duration,
    work: impl FnOnce() -> Result<T, Failure>,
) -> Result<(T, Duration), Failure> {
    let clock = Clock::new();
    let result = limit_look_ups(timeout, work)?;
    // Whole tenths of a second keep the time limit that messages name the same as the user's.
    let spent = Duration::from_millis(clock.now().since(Instant::ZERO).as_millis() as u64 / 100 * 100);
    Ok((result, timeout.saturating_sub(spent).max(Duration::from_millis(1))))
}

/// Reads the configuration of a command that acts as a client, and warns if its key expires soon.
pub fn load_config(path: &Path) -> Result<ClusterConfig, Failure> {
    let config = ClusterConfig::load(path).map_err(Failure::usage)?;
    // A pipe can be read only once. The client reports all errors, including an expired key.
    let source = config.key_source();
    let keys = source.path().filter(|path| path.is_file()).and_then(|_| source.load().ok().flatten());
    if let Some(warning) = keys.filter(|keys| keys.check_expiry().is_ok()).and_then(|keys| keys.take_warning()) {
        tell(format_args!("warning: {warning}"));
    }
    Ok(config)
}

/// Parses a timeout in seconds.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "expected seconds, such as 3 or 0.5")?;
    if seconds > 0.0 && seconds <= 3600.0 {
        Ok(Duration::from_secs_f64(seconds))
    } else {
        Err("a timeout must be greater than 0 and at most 3600 seconds".to_owned())
    }
}

/// Parses a share, such as `1%` or `0.01`.
pub fn parse_share(text: &str) -> Result<f64, String> {
    let (number, unit) = match text.strip_suffix('%') {
        Some(percent) => (percent, 0.01),
        None => (text, 1.0),
    };
    let share =
        number.trim().parse::<f64>().map_err(|_| "expected a percentage such as 1%, or a share such as 0.01")? * unit;
    if (0.0..1.0).contains(&share) {
        Ok(share)
    } else {
        Err("a share must be at least 0 and less than 1 (100%)".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed() {
        assert_eq!(parse_timeout("0.5"), Ok(Duration::from_millis(500)));
        for wrong in ["0", "-1", "x", "NaN", "1e9"] {
            assert!(parse_timeout(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn shares_are_parsed() {
        assert_eq!(parse_share("1%"), Ok(0.01));
        assert_eq!(parse_share("0.25"), Ok(0.25));
        assert_eq!(parse_share("0"), Ok(0.0));
        for wrong in ["", "x", "100%", "-1%", "1.5", "NaN"] {
            assert!(parse_share(wrong).is_err(), "{wrong}");
        }
    }
}
