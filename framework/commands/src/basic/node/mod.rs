mod watchdog;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_control::log_output;
use hovercraft_control::node::{NodeError, NodeErrorKind, OnFailure, Supervisor};
use hovercraft_core::NodeId;
use hovercraft_platform::child::execute_again;
use hovercraft_runtime::node::block_on;
use hovercraft_runtime::storage::describe_full_disk;
use r2p2_udp::{Clock, Provider};

use self::watchdog::Watchdog;
use super::bypass;
use crate::args::ServiceArgs;
use crate::logging;
use crate::output::Failure;
use crate::signals::StopSignals;

const DNS_TIMEOUT: Duration = Duration::from_secs(30);
/// Less than the 30 s after which Kubernetes kills a pod.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Run one node in the foreground, until Ctrl-C.
///
/// All nodes and clients of a cluster share one configuration. A node with stored data resumes from
/// it. A node without any, such as one restarted in memory mode, waits for the cluster to add it
/// again (see docs/internals/protocol/restart.md). Only `hovercraft cluster init` creates a new
/// cluster.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Logs go to stderr. Set the level with RUST_LOG, for example RUST_LOG=debug \
    [default: info].\n\n\
    Exit code 75 if the disk is full. Restart the node with a backoff, because each start frees \
    what space it can.\n\
    Exit code 78 if this binary is incompatible with the stored data or the cluster, or replays \
    the log with different replies.\n\n\
    Examples:\n  \
    hovercraft node --config cluster.toml --id 1\n  \
    hovercraft node --config cluster.toml --id 3 --join    a new node, or one that has moved\n  \
    RUST_LOG=hovercraft=debug hovercraft node --config cluster.toml --id 2"
)]
pub(crate) struct Args {
    /// Cluster configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// This node's id in the configuration, from 1 to 255.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
    id: u16,
    /// If the node has no data, ask to join even if the cluster does not list it at this address.
    /// The node receives a copy of the state, and becomes a voter once it has caught up. Equivalent
    /// to `join = true` in the node's configuration.
    #[arg(long)]
    join: bool,
    /// Start even though replaying the log produces different replies than before, for example
    /// after a bug fix. INDEX is the log entry that the node reported when it stopped; a difference
    /// at any other entry still stops it. The node then takes a snapshot, so later starts do not
    /// need this option, and rolling back to the previous binary no longer restores the previous
    /// state. Equivalent to `accept_changed_replies` in the node's configuration.
    #[arg(long, value_name = "INDEX")]
    accept_changed_replies: Option<u64>,
    /// Record all writes, for `demo`.
    #[arg(long, hide = true)]
    record: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start();
    let id = NodeId(args.id);
    let mut signals = StopSignals::listen()?;
    let mut config = signals
        .exit_during(|| ClusterConfig::load_for_node(&args.config, id, DNS_TIMEOUT))
        .map_err(Failure::usage)?;
    for entry in config.nodes.iter_mut().filter(|entry| entry.id == args.id) {
        entry.join |= args.join;
        entry.accept_changed_replies = args.accept_changed_replies.or(entry.accept_changed_replies);
    }

    let app = args.service.app()?;
    (app.configure)(&mut config);
    let factory = match &app.recording_factory {
        Some(recording) if args.record => recording,
        _ => &app.factory,
    };

    let to_failure = |error| node_failure(&config, id, &error);
    if let Some(entry) = config.entry(id) {
        bypass::attach_and_drop_capabilities(&config, &entry.advertised())?;
    }
    let started = Arc::new(OnceLock::new());
    signals.forward({
        let started = Arc::clone(&started);
        move || stop_in_time(&started)
    })?;
    let node = Supervisor::spawn(&config, id, &app.name, factory.clone(), OnFailure::Stop)
        .map_err(to_failure)?;
    _ = started.set(node.clone());
    let _watchdog = Watchdog::start(node.clone())?;

    let outcome = block_on(node.stopped());
    // A kernel bypass needs the capabilities that this process has dropped for good.
    if node.needs_new_process() && !Provider::is_bypassing(&config.datapath) {
        tracing::warn!(node = %id, "restarting the program, to end the hung thread");
        log_output::flush(LOG_TIMEOUT);
        let error = execute_again();
        tracing::error!(node = %id, %error, "cannot restart the program");
    }
    outcome.map_err(to_failure)?;
    Ok(ExitCode::SUCCESS)
}

/// Stops the node once it has started, and ends the process if that takes too long. The node limits
/// its wait for a method, but the service can also hang while it's loaded, saved or dropped.
fn stop_in_time(node: &OnceLock<Supervisor>) {
    let clock = Clock::new();
    let deadline = clock.now() + STOP_TIMEOUT;
    let mut is_requested = false;
    while clock.now() < deadline {
        if !is_requested && let Some(node) = node.get() {
            node.stop();
            is_requested = true;
        }
        std::thread::park_timeout(Duration::from_millis(10));
    }

    tracing::error!(
        "the node has not stopped within {STOP_TIMEOUT:?}, so the process exits without waiting \
         for it; no acknowledged request is lost"
    );
    log_output::flush(LOG_TIMEOUT);
    std::process::exit(1);
}

/// The exit code tells a process supervisor whether a restart can help.
fn node_failure(config: &ClusterConfig, id: NodeId, error: &NodeError) -> Failure {
    let message = format!("{error:#}");
    match error.kind() {
        NodeErrorKind::Config => Failure::usage(message),
        NodeErrorKind::Incompatible => Failure::incompatible(message),
        NodeErrorKind::DiskFull => {
            let disk = config
                .node_dir(id)
                .map(|directory| describe_full_disk(&directory));
            Failure::disk_full(message)
                .means(disk.unwrap_or_default())
                .todo(
                    "Enlarge the disk or delete other files on it, but none in the data directory. \
                     After the restart, run `hovercraft doctor` to check that the quota fits the \
                     disk.",
                )
        }
        _ => Failure::new(message).quoting(),
    }
}
