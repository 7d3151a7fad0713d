//! `hovercraft aggregator`, `hovercraft gateway` and `hovercraft router`: run the processes between
//! clients and nodes in the foreground.

use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_config::ClusterConfig;
use hovercraft_control::roles::{self, RoleStartError, StartedRole};
use r2p2::Address;

use super::bypass;
use crate::logging;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Run the gateway of a cluster in the foreground, until Ctrl-C.
///
/// If the configuration has a section [gateway], clients send their requests to the gateway. It
/// admits as many requests as the nodes can process, and refuses the others at once; their clients
/// retry later. Clients with sessions slow down by themselves, so the gateway is for those without,
/// such as the C implementation, and for floods (docs/internals/protocol/flow-control.md).
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The gateway keeps no durable state and can be restarted at any time. While it \
                  is down, clients send to the nodes directly after about a second.\n\nExample:\n  \
                  hovercraft gateway --config cluster.toml"
)]
pub(crate) struct GatewayArgs {
    /// The cluster's configuration file (TOML). It must have a section for the process that this
    /// command runs.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Run the aggregator of a cluster in mode hovercraft++ in the foreground, until Ctrl-C.
///
/// Followers send their acknowledgements to the aggregator, which announces commits to all nodes
/// with one message. So the work of the leader does not grow with the number of nodes
/// (docs/internals/protocol/aggregator.md).
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The aggregator keeps no durable state and can be restarted at any time. While \
                  it is down, the cluster works as in mode hovercraft.\n\nExamples:\n  hovercraft \
                  aggregator --config cluster.toml\n  hovercraft aggregator --config one.toml \
                  --config two.toml    for two groups"
)]
pub(crate) struct AggregatorArgs {
    /// Configuration of the cluster (TOML); repeat the option for several groups.
    #[arg(long, value_name = "FILE", required = true)]
    config: Vec<PathBuf>,
}

/// Run the router of a configuration in the foreground, until Ctrl-C.
///
/// The router distributes requests over independent servers: the nodes of a configuration with mode
/// = "unreplicated" and a section [router]. The servers register with the router, and reply to the
/// clients directly (docs/internals/protocol/flow-control.md).
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  hovercraft router --config workers.toml")]
pub(crate) struct RouterArgs {
    /// Configuration with the section of this process (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

pub(crate) fn gateway(args: &GatewayArgs) -> Result<ExitCode, Failure> {
    let address = |config: &ClusterConfig| Some(config.gateway?.address);
    run(std::slice::from_ref(&args.config), address, |configs| {
        roles::gateway(&configs[0])
    })
}

pub(crate) fn aggregator(args: &AggregatorArgs) -> Result<ExitCode, Failure> {
    run(&args.config, ClusterConfig::aggregator, roles::aggregator)
}

pub(crate) fn router(args: &RouterArgs) -> Result<ExitCode, Failure> {
    let address = |config: &ClusterConfig| Some(config.router.as_ref()?.address);
    run(std::slice::from_ref(&args.config), address, |configs| {
        roles::router(&configs[0])
    })
}

/// `address` returns `None` if the configuration does not have the role, which `start` then
/// reports.
fn run(
    configs: &[PathBuf],
    address: fn(&ClusterConfig) -> Option<Address>,
    start: impl FnOnce(&[ClusterConfig]) -> Result<StartedRole, RoleStartError>,
) -> Result<ExitCode, Failure> {
    logging::start();
    let configs: Vec<ClusterConfig> = configs
        .iter()
        .map(ClusterConfig::load)
        .collect::<Result<_, _>>()
        .map_err(Failure::usage)?;
    let signals = StopSignals::listen()?;
    if let Some(address) = address(&configs[0]) {
        bypass::attach_and_drop_capabilities(&configs[0], address)?;
    }
    let role = start(&configs).map_err(|error| match error {
        RoleStartError::Config(_)
        | RoleStartError::NoSection { .. }
        | RoleStartError::NoAggregator { .. }
        | RoleStartError::DifferentAddresses { .. }
        | RoleStartError::SameGroup { .. }
        | RoleStartError::DifferentInterfaces { .. } => Failure::usage(error),
        error => Failure::new(error.to_string()),
    })?;
    let name = role.name();
    let stopper = role.stopper();
    signals.forward(move || stopper.stop())?;
    match role.wait() {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) => Err(Failure::new(format!(
            "the {name} stopped because of an error: {error}"
        ))),
    }
}
