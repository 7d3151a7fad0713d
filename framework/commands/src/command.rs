//! Building blocks for your own commands: output, errors, and a client for the running cluster.
//!
//! Add such a command to your application with `hovercraft::Program::command`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClientOptions, ClusterConfig, ConfigErrorKind, limit_look_ups};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::QuotaStatus;
use hovercraft_runtime::client::{Class, Client, Executed, LastError, Notification};
use humantime::format_duration;
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::any_app::AnyApp;
pub use crate::basic::bypass::drop_granted_capabilities;
use crate::cluster_files::find_config;
pub use crate::logging::start as start_logging;
pub use crate::output::{
    EXIT_FAILED, Failure, Table, from_hex, has_stdout_failed, read_stdin, say, say_bytes,
    say_value, say_verbatim, tell, tell_progress, to_hex,
};
pub use crate::signals::{StopSignals, is_ignored};

/// The `--config` option, which selects a cluster.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterArgs {
    /// Cluster configuration file [default: the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
}

/// Options for a command that sends requests.
#[derive(clap::Args, Clone, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How long to wait for a reply, in seconds (at most 3600). After a timeout, the outcome is
    /// unknown.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "3",
        value_parser = parse_timeout,
        global = true
    )]
    timeout: Duration,
}

/// A client whose errors are [`Failure`]s, ready to show to the user.
#[derive(Debug)]
pub struct Connection {
    client: Client,
}

impl ClusterArgs {
    /// Loads the file given by `--config`, or the configuration of the cluster started by `up`.
    pub fn load(&self) -> Result<ClusterConfig, Failure> {
        load_config(&find_config(self.config.as_deref())?)
    }

    /// Like [`load`](Self::load), but waits until a node's name resolves. Use it in a server, which
    /// may start before the nodes do.
    ///
    /// If SIGINT or SIGTERM arrives first, the process exits with code 0, without running
    /// destructors.
    pub fn load_when_resolved(&self, signals: &mut StopSignals) -> Result<ClusterConfig, Failure> {
        load_when_resolved(&find_config(self.config.as_deref())?, signals)
    }

    /// Like [`load`](Self::load), but spends at most `timeout` resolving host names.
    pub fn load_within(&self, timeout: Duration) -> Result<ClusterConfig, Failure> {
        limit_look_ups(timeout, || self.load())
    }
}

impl ClientArgs {
    /// Loads the configuration and returns client options for the cluster.
    pub fn options(&self) -> Result<ClientOptions, Failure> {
        Ok(self.options_for(&self.cluster.load_within(self.timeout)?))
    }

    /// Like [`options`](Self::options), but [waits](ClusterArgs::load_when_resolved) until a node's
    /// name resolves.
    pub fn options_when_resolved(
        &self,
        signals: &mut StopSignals,
    ) -> Result<ClientOptions, Failure> {
        Ok(self.options_for(&self.cluster.load_when_resolved(signals)?))
    }

    fn options_for(&self, config: &ClusterConfig) -> ClientOptions {
        ClientOptions {
            timeout: self.timeout,
            ..config.client_options().without_bypass()
        }
    }

    pub(crate) fn config_or_default(&self) -> Result<ClusterConfig, Failure> {
        config_or_default(self.cluster.config.as_deref())
    }

    /// Connects to the cluster.
    ///
    /// # Errors
    /// Fails if there is no cluster, its configuration is invalid, or a socket can't be opened.
    pub fn connect(&self) -> Result<Connection, Failure> {
        self.connect_with(|_| {})
    }

    /// Connects to the cluster after letting `change` adjust the client options.
    pub fn connect_with(
        &self,
        change: impl FnOnce(&mut ClientOptions),
    ) -> Result<Connection, Failure> {
        let (mut options, remaining) = run_with_dns_timeout(self.timeout, || self.options())?;
        options.timeout = remaining;
        change(&mut options);
        Connection::open(&options)
    }

    /// Connects as a client of `app`. A cluster that runs a different service rejects it.
    pub(crate) fn connect_as(&self, app: &AnyApp) -> Result<Connection, Failure> {
        Connection::open(&self.options_as(app)?)
    }

    /// Returns the options of [`connect_as`](Self::connect_as).
    pub(crate) fn options_as(&self, app: &AnyApp) -> Result<ClientOptions, Failure> {
        let (mut config, remaining) =
            run_with_dns_timeout(self.timeout, || self.cluster.load_within(self.timeout))?;
        // Adjust the configuration as the nodes do, since that may raise the request and reply size
        // limits.
        (app.configure)(&mut config);

        let mut options = ClientOptions {
            timeout: remaining,
            ..config.client_options().without_bypass()
        };
        app.add_service_identity(&mut options)?;
        Ok(options)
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

    /// Sends a request and waits for the reply.
    ///
    /// # Errors
    /// Fails unless a successful reply arrives. The error explains whether it's safe to retry.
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

    /// Waits up to `timeout` for an event from the service, returning `None` if none arrives.
    pub fn next_event(&mut self, timeout: Duration) -> Result<Option<Notification>, Failure> {
        self.client
            .next_event(timeout)
            .map_err(|error| Failure::new(format!("socket error: {error}")))
    }

    /// Returns what the client knows about why it isn't getting replies.
    pub fn last_error(&self) -> LastError {
        self.client.last_error()
    }
}

/// Sets the cluster's quota, as `cluster quota` does.
///
/// # Errors
/// Fails if the change isn't committed in time, or the key has no operator permission.
pub fn set_quota(client: &ClientArgs, bytes: u64) -> Result<(), Failure> {
    let mut operator = Operator::connect(&client.options()?).map_err(Failure::new)?;
    commit_quota(&mut operator, Some(bytes), client.timeout).map(drop)
}

/// Sets the quota, or resets it for `None`, and waits for the change to commit.
pub(crate) fn commit_quota(
    operator: &mut Operator,
    bytes: Option<u64>,
    timeout: Duration,
) -> Result<QuotaStatus, Failure> {
    let command = bytes.map_or(AdminCommand::DefaultQuota(()), AdminCommand::Quota);
    let mut quota = QuotaStatus::default();
    operator.command_until_status(&command, timeout, |status| {
        quota = status.quota.unwrap_or_default();
        match bytes {
            Some(bytes) => quota.is_explicit && quota.bytes == bytes,
            None => !quota.is_explicit,
        }
    })?;
    Ok(quota)
}

/// Runs `work` with name resolution limited to `timeout`, and also returns the remaining time.
pub(crate) fn run_with_dns_timeout<T>(
    timeout: Duration,
    work: impl FnOnce() -> Result<T, Failure>,
) -> Result<(T, Duration), Failure> {
    let clock = Clock::new();
    let result = limit_look_ups(timeout, work)?;

    // Round down to 100 ms, so that messages normally quote the timeout that the user gave.
    let elapsed_ms = clock.now().since(Instant::ZERO).as_millis() as u64;
    let spent = Duration::from_millis(elapsed_ms / 100 * 100);
    let remaining = timeout.saturating_sub(spent).max(Duration::from_millis(1));
    Ok((result, remaining))
}

pub(crate) fn config_or_default(path: Option<&Path>) -> Result<ClusterConfig, Failure> {
    match find_config(path) {
        Ok(path) => load_config(&path),
        Err(_) => Ok(ClusterConfig::default()),
    }
}

/// Loads a client's configuration, warning if its key expires soon.
pub fn load_config(path: &Path) -> Result<ClusterConfig, Failure> {
    let config = ClusterConfig::load(path).map_err(Failure::usage)?;
    warn_if_key_expires(&config);
    Ok(config)
}

/// Like [`load_config`], but waits for as long as no node's name resolves.
///
/// Pods are in DNS only while they exist. A server that exited instead would be restarted with a
/// growing backoff, and stay down for minutes after the nodes are back.
#[expect(clippy::disallowed_methods, reason = "DNS has no change notifications")]
pub(crate) fn load_when_resolved(
    path: &Path,
    signals: &mut StopSignals,
) -> Result<ClusterConfig, Failure> {
    const RETRY_DELAY: Duration = Duration::from_millis(500);
    const ATTEMPTS_PER_WARNING: u64 = 60;

    let mut attempts = 0;
    signals.exit_during(|| {
        loop {
            match ClusterConfig::load(path) {
                Ok(config) => {
                    warn_if_key_expires(&config);
                    return Ok(config);
                }
                Err(error) if error.kind() != ConfigErrorKind::LookUp => {
                    return Err(Failure::usage(error));
                }
                Err(error) if attempts % ATTEMPTS_PER_WARNING == 0 => {
                    tracing::warn!("{error}; waiting until the name of a node resolves");
                }
                Err(_) => {}
            }
            attempts += 1;
            std::thread::sleep(RETRY_DELAY);
        }
    })
}

fn warn_if_key_expires(config: &ClusterConfig) {
    // Skip pipes, which can only be read once. Leave errors, including expiry, to the client.
    let source = config.key_source();
    if source.path().is_some_and(|path| path.is_file())
        && let Ok(Some(keys)) = source.load()
        && keys.check_expiry().is_ok()
        && let Some(warning) = keys.take_daily_expiry_warning()
    {
        tell(format_args!("warning: {warning}"));
    }
}

/// The unit of most options that take a duration.
pub const SECOND: Duration = Duration::from_secs(1);

/// Parses a duration within `allowed`, such as `90s`, `1h30m` or a plain number of `unit`s.
pub fn parse_duration(
    text: &str,
    unit: Duration,
    allowed: RangeInclusive<Duration>,
) -> Result<Duration, String> {
    let duration = match text.parse::<f64>() {
        Ok(count) => Duration::try_from_secs_f64(count * unit.as_secs_f64()).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    duration.filter(|it| allowed.contains(it)).ok_or_else(|| {
        let [min, max] = [allowed.start(), allowed.end()].map(|it| format_duration(*it));
        let range = if *allowed.end() == Duration::MAX {
            format!("at least {min}")
        } else {
            format!("{min} to {max}")
        };
        format!("expected {range}, written like 3, 0.5 or 90s")
    })
}

/// Parses a timeout, in seconds unless it has a unit.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_micros(1)..=Duration::from_hours(1);
    parse_duration(text, SECOND, allowed)
}

/// Parses a fraction, such as `1%` or `0.01`.
pub fn parse_share(text: &str) -> Result<f64, String> {
    let (number, scale) = match text.strip_suffix('%') {
        Some(percent) => (percent, 0.01),
        None => (text, 1.0),
    };
    let number: f64 = number
        .trim()
        .parse()
        .map_err(|_| "expected a percentage such as 1%, or a fraction such as 0.01")?;

    let share = number * scale;
    if (0.0..1.0).contains(&share) {
        Ok(share)
    } else {
        Err("the fraction must be at least 0 and less than 1 (100%)".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed() {
        assert_eq!(parse_timeout("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_timeout("1m30s"), Ok(Duration::from_secs(90)));
        let expected = "expected 1us to 1h, written like 3, 0.5 or 90s";
        assert_eq!(parse_timeout("2h"), Err(expected.to_owned()));
        for wrong in ["", "0", "-1", "x", "NaN", "1e9", "1e300"] {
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
