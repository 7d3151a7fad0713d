//! `hovercraft node`: runs one node in the foreground.

mod watchdog;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_control::node::{NodeError, NodeErrorKind, OnFailure, Supervisor};
use hovercraft_core::NodeId;
use hovercraft_runtime::node::block_on;
use hovercraft_runtime::storage::describe_full_disk;

use self::watchdog::Watchdog;
use super::bypass;
use crate::args::ServiceArgs;
use crate::logging;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Time to wait until the host names in the configuration can be looked up.
const NAMES_TIMEOUT: Duration = Duration::from_secs(30);

/// Run one node of a cluster in the foreground, until Ctrl-C.
///
/// All nodes and clients of a cluster use the same configuration. A node with data continues from
/// it. A node without data, as after every restart in memory mode, waits until its cluster adds it
/// again (docs/internals/protocol/restart.md). A new cluster begins only with
/// `hovercraft cluster init`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Logs go to stderr. RUST_LOG sets the level, such as RUST_LOG=debug [default: \
                  info].\n\nExit code 75 if the disk is full: restart the node with a backoff, \
                  because each start frees what it can.\nExit code 78 if this program does not \
                  fit the stored data or the cluster, or has changed replies.\n\nExamples:\n  \
                  hovercraft node --config cluster.toml --id 1\n  hovercraft node --config \
                  cluster.toml --id 3 --join    a new node, or one on another machine\n  \
                  RUST_LOG=hovercraft=debug hovercraft node --config cluster.toml --id 2"
)]
pub(crate) struct Args {
    /// Configuration of the cluster (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Id of this node in the configuration, 1 to 255.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
    id: u16,
    /// If the node has no data, ask to be added even if the cluster does not list it at this
    /// address. The node receives a copy of the state, and becomes a voter when it has caught up.
    /// The same as `join = true` for the node in the configuration.
    #[arg(long)]
    join: bool,
    /// Continue although replaying the log gives different replies than before, for example after a
    /// deliberate bug fix. INDEX is the log entry that the node reported when it stopped; a
    /// difference at other entries still stops the node. The node takes a snapshot, so later starts
    /// do not need this option. Going back to the previous program then no longer restores the
    /// previous state. The same as `accept_changed_replies` for the node in the configuration.
    #[arg(long, value_name = "INDEX")]
    accept_changed_replies: Option<u64>,
    /// Remember all writes, for `demo`.
    #[arg(long, hide = true)]
    record: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start();
    let id = NodeId(args.id);
    let mut config =
        ClusterConfig::load_for_node(&args.config, id, NAMES_TIMEOUT).map_err(Failure::usage)?;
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

    let failed = |error| failure(&config, id, &error);
    let signals = StopSignals::listen()?;
    if let Some(entry) = config.entry(id) {
        bypass::attach_and_drop_capabilities(&config, entry.peers)?;
    }
    let node = Supervisor::spawn(&config, id, &app.name, factory.clone(), OnFailure::Stop)
        .map_err(failed)?;
    let stopped_by_signals = node.clone();
    signals.forward(move || stopped_by_signals.stop())?;
    let _watchdog = Watchdog::start(node.clone())?;

    block_on(node.stopped()).map_err(failed)?;
    Ok(ExitCode::SUCCESS)
}

/// Chooses the exit code, which tells a process supervisor whether a restart can help.
fn failure(config: &ClusterConfig, id: NodeId, error: &NodeError) -> Failure {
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
                    "Enlarge the disk or delete other files on it. Delete no other files in the \
                     data directory. After the restart, `hovercraft doctor` checks whether the \
                     quota fits the disk.",
                )
        }
        _ => Failure::new(message),
    }
}
