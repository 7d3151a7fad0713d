//! `hovercraft node`: runs one node in the foreground.

mod watchdog;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::NodeId;
use hovercraft_core::node::StopReason;
use hovercraft_runtime::node::{NodeError, StartError};
use hovercraft_runtime::storage::describe_full_disk;
use r2p2_udp::Clock;

use self::watchdog::Watchdog;
use crate::args::ServiceArgs;
use crate::logging;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Time to wait until the host names in the configuration can be looked up.
const NAMES_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of times within `REPAIRS_WITHIN` that a node restarts to repair damaged data. A
/// disk that damages data more often needs an operator.
const REPAIRS_MAX: usize = 3;
const REPAIRS_WITHIN: Duration = Duration::from_secs(600);

/// Run one node of a cluster in the foreground, until Ctrl-C.
///
/// All nodes and clients of a cluster use the same configuration. A node with data continues from
/// it. A node without data, as after every restart in memory mode, waits until its cluster adds it
/// again (docs/internals/protocol.md §7.5). A new cluster begins only with
/// `hovercraft cluster init`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Logs go to stderr. RUST_LOG sets the level, such as RUST_LOG=debug [default: info].\n\n\
    Exit code 75 if the disk is full: restart the node with a backoff, because each start frees what it can.\n\
    Exit code 78 if this program does not fit the stored data or the cluster, or has changed replies.\n\n\
    Examples:\n  \
        hovercraft node --config cluster.toml --id 1\n  \
        hovercraft node --config cluster.toml --id 3 --join    a new node, or one on another machine\n  \
        RUST_LOG=hovercraft=debug hovercraft node --config cluster.toml --id 2 --app counter")]
pub(crate) struct Args {
    /// Configuration of the cluster (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Id of this node in the configuration, 1 to 255.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
    id: u16,
    /// If the node has no data, ask to be added even if the cluster does not list it at this address.
    /// The node receives a copy of the state, and becomes a voter when it has caught up. The same as
    /// `join = true` for the node in the configuration.
    #[arg(long)]
    join: bool,
    /// Continue although replaying the log gives different replies than before, for example after a
    /// deliberate bug fix. INDEX is the log entry that the node reported when it stopped; a
    /// difference at other entries still stops the node. The node takes a snapshot, so later starts
    /// do not need this option. Going back to the previous program then no longer restores the
    /// previous state.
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
    // Tables keep hundreds of files open, and macOS begins with a limit of 256.
    hovercraft_platform::process::raise_open_files();
    let mut config =
        ClusterConfig::load_for_node(&args.config, NodeId(args.id), NAMES_TIMEOUT).map_err(Failure::usage)?;
    for entry in config.nodes.iter_mut().filter(|entry| entry.id == args.id) {
        entry.join |= args.join;
        entry.accept_changed_replies = args.accept_changed_replies;
    }
    let (app, id) = (args.service.app()?, args.id);
    (app.configure)(&mut config);
    let start = match &app.start_recording {
        Some(start) if args.record => start,
        _ => &app.start,
    };
    let (clock, mut repairs) = (Clock::new(), Vec::new());
    let is_durable = config.durability() != Durability::Memory;
    // Keeps systemd from ending the starts that follow the first one.
    let mut timeout = None;
    loop {
        let signals = StopSignals::listen()?;
        let node = start(&config, NodeId(id)).map_err(|error| not_started(&config, id, error))?;
        let stopper = node.stopper();
        signals.forward(move || stopper.stop())?;
        drop(timeout.take());
        let _watchdog = Watchdog::start(node.pulse())?;
        let stopped = node.wait();
        repairs.retain(|at| clock.now().since(*at) < REPAIRS_WITHIN);
        match stopped {
            Ok(()) => return Ok(ExitCode::SUCCESS),
            // The next start joins as a new member.
            Err(NodeError::Stopped(StopReason::StaleStore { .. })) => {}
            Err(NodeError::Stopped(StopReason::OtherIncarnation { by, .. })) if is_durable => {
                tracing::warn!(node = id, %by, "this data directory is superseded, so the node asks to be admitted again");
                timeout = Some(Watchdog::waiting()?);
            }
            Err(NodeError::Start(StartError::DataAppeared(_))) => {
                tracing::info!(node = id, "the data directory has got data, with which the node starts again");
                timeout = Some(Watchdog::waiting()?);
            }
            Err(NodeError::Start(error)) => return Err(not_started(&config, id, error)),
            Err(error) if error.is_disk_full() => {
                return Err(disk_full(&config, id, format!("node {id} stopped: {error}")));
            }
            Err(error) if error.is_incompatible() => {
                return Err(Failure::incompatible(format!("node {id} stopped: {error}")));
            }
            Err(error) if error.is_damage() && repairs.len() < REPAIRS_MAX => {
                tracing::warn!(node = id, %error, "the node starts again to repair its data. Check the disk");
                repairs.push(clock.now());
                timeout = Some(Watchdog::waiting()?);
            }
            Err(error) => return Err(Failure::new(format!("node {id} stopped because of an error: {error}"))),
        }
    }
}

fn not_started(config: &ClusterConfig, id: u16, error: StartError) -> Failure {
    match error {
        StartError::Config(error) => Failure::usage(error),
        error if error.is_disk_full() => disk_full(config, id, format!("cannot start node {id}: {error}")),
        error if error.is_incompatible() => Failure::incompatible(format!("cannot start node {id}: {error}")),
        error => Failure::new(format!("cannot start node {id}: {error}")),
    }
}

fn disk_full(config: &ClusterConfig, id: u16, what: String) -> Failure {
    let disk = config.node_dir(NodeId(id)).map(|directory| describe_full_disk(&directory));
    Failure::disk_full(what).means(disk.unwrap_or_default()).todo(
        "Enlarge the disk or delete other files on it. Delete no other files in the data directory. After the restart, \
         `hovercraft doctor` checks whether the quota fits the disk.",
    )
}
