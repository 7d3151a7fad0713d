use std::io;

use hovercraft_config::ClusterConfig;
use hovercraft_platform::capabilities;
use r2p2::Address;
use r2p2_udp::{Provider, SetupError};

use crate::output::Failure;

/// Attaches a kernel-bypass datapath for the `advertised` addresses, then drops the capabilities
/// that this required.
///
/// Capabilities granted for bypass are dropped with other datapaths too, because a systemd drop-in
/// or file capabilities apply to every node on the host.
///
/// Capabilities are per thread, so call this before spawning any. The logging, tracing and resolver
/// threads are exempt because they drop their own.
///
/// The node or role attaches again when it starts, because library users don't come through here.
/// That needs no capabilities, as it [reuses](Provider::bypassing) what this call set up.
pub(super) fn attach_and_drop_capabilities(
    config: &ClusterConfig,
    advertised: &[Address],
) -> Result<(), Failure> {
    if !Provider::is_bypassing(&config.datapath) {
        return drop_granted_capabilities();
    }

    config
        .attach_datapath(advertised)
        .map_err(|error| match error {
            SetupError::Unknown(_) => Failure::usage(error),
            // Like a port that's in use, this may succeed on the next attempt.
            _ => Failure::new(error),
        })?;
    capabilities::drop_capabilities().map_err(cannot_drop)
}

/// Drops the network capabilities that the binary was granted for its other commands.
///
/// A server calls this before it spawns any thread.
pub fn drop_granted_capabilities() -> Result<(), Failure> {
    capabilities::drop_if_granted().map_err(cannot_drop)
}

fn cannot_drop(error: io::Error) -> Failure {
    Failure::new(format!("cannot drop the network capabilities: {error}")).todo(
        "Allow capget, capset and prctl in the sandbox, as the `xdp.conf` systemd drop-in does.",
    )
}
