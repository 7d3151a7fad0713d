//! Parts for commands of your own: output, failures, and a client of the running cluster.
//!
//! `hovercraft::Program::command` adds such a command to a program.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClientOptions, ClusterConfig, limit_look_ups};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::QuotaStatus;
use hovercraft_runtime::client::{Class, Client, Event, Executed, LastError};
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::any_app::AnyApp;
pub use crate::logging::start as start_logging;
pub use crate::output::{
    EXIT_FAILED, Failure, Table, from_hex, has_stdout_failed, read_stdin, say, say_bytes,
    say_value, tell, tell_progress, to_hex,
};
use crate::place::find_config;
pub use crate::signals::{StopSignals, is_ignored};

/// The cluster that a command uses.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterArgs {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
}

/// Options of a command that sends requests.
#[derive(clap::Args, Clone, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit for a reply in seconds, at most 3600; then the outcome is unknown.
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = parse_timeout, global = true)]
    timeout: Duration,
}

/// A client for commands. It turns every error into a [`Failure`] that explains it to the user.
#[derive(Debug)]
pub struct Connection {
    client: Client,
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
        let config = self.cluster.load_within(self.timeout)?;
        Ok(ClientOptions {
            timeout: self.timeout,
            ..config.client_options().without_bypass()
        })
    }

    /// See [`config_or_default`].
    pub(crate) fn config_or_default(&self) -> Result<ClusterConfig, Failure> {
        config_or_default(self.cluster.config.as_deref())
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
    pub fn connect_with(
        &self,
        change: impl FnOnce(&mut ClientOptions),
    ) -> Result<Connection, Failure> {
        let (mut options, left) = within(self.timeout, || self.options())?;
        options.timeout = left;
        change(&mut options);
        Connection::open(&options)
    }

    /// Connects to the cluster as a client of the service `app`. A cluster that runs a different
    /// service refuses this client.
    pub(crate) fn connect_as(&self, app: &AnyApp) -> Result<Connection, Failure> {
        let (mut config, left) = within(self.timeout, || self.cluster.load_within(self.timeout))?;
        // The nodes do the same, which may raise the size limits of requests and replies.
        (app.configure)(&mut config);

        let mut options = ClientOptions {
            timeout: left,
            ..config.client_options().without_bypass()
        };
        app.introduce(&mut options)?;
        Connection::open(&options)
    }
}

impl Connection {
    fn open(options: &ClientOptions) -> Result<Self, Failure> {
        if options.trace_one_in != 0 {
            crate::logging::subscribe(tracing::Level::WARN.into());
        }
        Ok(Self {
            client: Client::connect(options)?,
        })
    }

    /// Sends a request, and waits for the reply.
    ///
    /// # Errors
    /// The request got no successful reply. The failure says what that means, and whether it is
    /// safe to retry.
    pub fn call_as(&mut self, class: Class, request: &[u8]) -> Result<Bytes, Failure> {
        self.client.call_as(class, request).map_err(|error| {
            let mut failure = Failure::from(error.clone());
            if class == Class::Read && error.executed() == Executed::Maybe {
                failure = failure.means("The command only reads, so nothing was changed.");
            }
            match error.diagnosis() {
                Some(diagnosis) => failure.todo(format!(
                    "Observed: {diagnosis}.\nTo wait longer, use --timeout SECONDS."
                )),
                None => failure,
            }
        })
    }

    /// Waits for at most `timeout` for an event (a message from the service to this client).
    /// Returns `None` if no event arrives in time.
    ///
    /// # Errors
    /// The socket has failed.
    pub fn next_event(&mut self, timeout: Duration) -> Result<Option<Event>, Failure> {
        self.client
            .next_event(timeout)
            .map_err(|error| Failure::new(format!("the socket has failed: {error}")))
    }

    /// Why the client gets no replies, as far as it can see.
    pub fn last_error(&self) -> LastError {
        self.client.last_error()
    }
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
    operator.settle(
        &bytes.map_or(AdminCommand::DefaultQuota(()), AdminCommand::Quota),
        timeout,
        |status| {
            quota = status.quota.unwrap_or_default();
            quota.is_explicit.then_some(quota.bytes) == bytes
        },
    )?;
    Ok(quota)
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
    let spent =
        Duration::from_millis(clock.now().since(Instant::ZERO).as_millis() as u64 / 100 * 100);
    Ok((
        result,
        timeout.saturating_sub(spent).max(Duration::from_millis(1)),
    ))
}

/// Reads the configuration for work that needs no cluster. Without a `path` and without a cluster
/// of `up`, returns the default.
pub(crate) fn config_or_default(path: Option<&Path>) -> Result<ClusterConfig, Failure> {
    match find_config(path) {
        Ok(path) => load_config(&path),
        Err(_) => Ok(ClusterConfig::default()),
    }
}

/// Reads the configuration of a command that acts as a client, and warns if its key expires soon.
pub fn load_config(path: &Path) -> Result<ClusterConfig, Failure> {
    let config = ClusterConfig::load(path).map_err(Failure::usage)?;
    // A pipe can be read only once. The client reports all errors, including an expired key.
    let source = config.key_source();
    let keys = source
        .path()
        .filter(|path| path.is_file())
        .and_then(|_| source.load().ok().flatten());
    if let Some(warning) = keys
        .filter(|keys| keys.check_expiry().is_ok())
        .and_then(|keys| keys.take_warning())
    {
        tell(format_args!("warning: {warning}"));
    }
    Ok(config)
}

/// Parses a timeout in seconds.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| "expected seconds, such as 3 or 0.5")?;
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
    let share = number
        .trim()
        .parse::<f64>()
        .map_err(|_| "expected a percentage such as 1%, or a share such as 0.01")?
        * unit;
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
