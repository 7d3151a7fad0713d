use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_config::ClusterConfig;
use hovercraft_control::roles::{self, RoleStartError, StartedRole};
use r2p2::Address;

use super::bypass;
use crate::command::load_when_resolved;
use crate::logging;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Run a cluster's gateway in the foreground, until Ctrl-C.
///
/// If the configuration has a [gateway] section, clients send their requests through the gateway.
/// It admits only as many as the nodes can handle and immediately rejects the rest, which their
/// clients retry later. Clients with sessions throttle themselves, so you only need a gateway for
/// sessionless clients, such as the C implementation, or as protection against floods (see
/// docs/internals/protocol/flow-control.md).
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The gateway keeps no durable state and can be restarted at any time. While \
    it is down, clients fall back to sending directly to the nodes after about a second.\n\n\
    Example:\n  \
    hovercraft gateway --config cluster.toml"
)]
pub(crate) struct GatewayArgs {
    /// Cluster configuration file (TOML), with a `[gateway]` section.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Run the aggregator for hovercraft++ mode in the foreground, until Ctrl-C.
///
/// Followers send their acknowledgements to the aggregator, which announces each commit to all
/// nodes in a single message, so the leader's work does not grow with the number of nodes (see
/// docs/internals/protocol/aggregator.md).
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The aggregator keeps no durable state and can be restarted at any time. \
    While it is down, the cluster falls back to hovercraft mode.\n\n\
    Examples:\n  \
    hovercraft aggregator --config cluster.toml\n  \
    hovercraft aggregator --config one.toml --config two.toml    serve two groups"
)]
pub(crate) struct AggregatorArgs {
    /// Cluster configuration file (TOML). Repeat the option to serve several groups.
    #[arg(long, value_name = "FILE", required = true)]
    config: Vec<PathBuf>,
}

/// Run a router in the foreground, until Ctrl-C.
///
/// The router balances requests over independent servers, which are the nodes of a configuration
/// with mode = "unreplicated" and a [router] section. The servers register with the router and
/// reply directly to clients (see docs/internals/protocol/flow-control.md).
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  hovercraft router --config workers.toml")]
pub(crate) struct RouterArgs {
    /// Configuration file (TOML), with a `[router]` section.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

pub(crate) fn gateway(args: &GatewayArgs) -> Result<ExitCode, Failure> {
    run(NetworkRole::Gateway, std::slice::from_ref(&args.config))
}

pub(crate) fn aggregator(args: &AggregatorArgs) -> Result<ExitCode, Failure> {
    run(NetworkRole::Aggregator, &args.config)
}

pub(crate) fn router(args: &RouterArgs) -> Result<ExitCode, Failure> {
    run(NetworkRole::Router, std::slice::from_ref(&args.config))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NetworkRole {
    Gateway,
    Aggregator,
    Router,
}

impl NetworkRole {
    /// Returns `None` if the role isn't configured, leaving `start` to report that.
    fn address(self, config: &ClusterConfig) -> Option<Address> {
        match self {
            Self::Gateway => Some(config.gateway?.address),
            Self::Aggregator => config.aggregator(),
            Self::Router => Some(config.router.as_ref()?.address),
        }
    }

    /// A router needs a raw socket to forward requests to plain servers as if from their clients.
    fn needs_raw_socket(self, config: &ClusterConfig) -> bool {
        let router = config.router.as_ref();
        self == Self::Router && router.is_some_and(|router| !router.servers.is_empty())
    }

    fn start(self, configs: &[ClusterConfig]) -> Result<StartedRole, RoleStartError> {
        match self {
            Self::Gateway => roles::gateway(&configs[0]),
            Self::Aggregator => roles::aggregator(configs),
            Self::Router => roles::router(&configs[0]),
        }
    }
}

fn run(kind: NetworkRole, config_paths: &[PathBuf]) -> Result<ExitCode, Failure> {
    logging::start();
    let mut signals = StopSignals::listen()?;
    let configs: Vec<ClusterConfig> = config_paths
        .iter()
        .map(|path| load_when_resolved(path, &mut signals))
        .collect::<Result<_, _>>()?;

    // A role with a raw socket drops its capabilities once it has opened that. Validation rules out
    // kernel bypass for it, so there is no datapath to attach.
    if let Some(address) = kind.address(&configs[0])
        && !kind.needs_raw_socket(&configs[0])
    {
        bypass::attach_and_drop_capabilities(&configs[0], &[address])?;
    }

    let role = kind.start(&configs).map_err(|error| match error {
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

#[cfg(test)]
mod tests {
    use hovercraft_config::RouterSection;

    use super::*;

    #[test]
    fn only_a_router_with_plain_servers_needs_a_raw_socket() {
        let mut config = ClusterConfig::default();
        let mut router = RouterSection::default();
        config.router = Some(router.clone());
        assert!(!NetworkRole::Router.needs_raw_socket(&config));

        router.servers.push("10.0.0.1:8000".parse().unwrap());
        config.router = Some(router);
        assert!(NetworkRole::Router.needs_raw_socket(&config));
        assert!(!NetworkRole::Gateway.needs_raw_socket(&config));
        assert!(!NetworkRole::Aggregator.needs_raw_socket(&config));
    }
}
