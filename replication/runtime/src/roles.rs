//! Runs a gateway, router or aggregator on a thread.
//!
//! [`shell::start`] is generic, so a role's event loop is compiled in the calling crate. These
//! wrappers make sure that it is compiled here, with optimizations.

use std::net::UdpSocket;

use hovercraft_multicast::aggregator::{Aggregator, AggregatorConfig, GroupConfig};
use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
use hovercraft_multicast::router::{Router, RouterConfig};
use hovercraft_multicast::shell::{self, RoleOptions, RoleStartError, RunningRole};
use hovercraft_platform::entropy;
use r2p2_udp::Clock;

/// Runs a gateway on `socket`.
pub fn run_gateway(
    config: GatewayConfig,
    socket: UdpSocket,
    options: RoleOptions,
) -> Result<RunningRole, RoleStartError> {
    shell::start(
        Gateway::new(config, entropy::random_u64()),
        Clock::new(),
        socket,
        Vec::new(),
        options,
    )
}

/// Runs a router on `socket`.
pub fn run_router(
    config: RouterConfig,
    socket: UdpSocket,
    options: RoleOptions,
) -> Result<RunningRole, RoleStartError> {
    shell::start(
        Router::new(config, entropy::random_u64()),
        Clock::new(),
        socket,
        Vec::new(),
        options,
    )
}

/// Runs an aggregator for `groups` on `socket`, also reading the `joined` multicast sockets.
pub fn run_aggregator(
    groups: Vec<GroupConfig>,
    socket: UdpSocket,
    joined: Vec<UdpSocket>,
    options: RoleOptions,
) -> Result<RunningRole, RoleStartError> {
    let core = Aggregator::new(AggregatorConfig::new(entropy::random_u64(), groups));
    shell::start(core, Clock::new(), socket, joined, options)
}
