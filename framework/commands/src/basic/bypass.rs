//! The privileged part of the start of a node or a network role.

use hovercraft_config::ClusterConfig;
use hovercraft_platform::capabilities::{self, were_granted_for_bypass};
use r2p2::Address;
use r2p2_udp::{Provider, SetupError};

use crate::output::Failure;

/// If the datapath bypasses the kernel, attaches it for the process at the address `own`, and then
/// drops the capabilities that this needs. They are dropped with other datapaths too if they were
/// granted for that purpose, because a systemd drop-in or file capabilities apply to all nodes of a
/// host.
///
/// Capabilities belong to a thread, so this must come before any thread starts. The exceptions are
/// those for logs, traces and host names, which drop them by themselves.
pub(super) fn attach_and_drop_capabilities(
    config: &ClusterConfig,
    own: Address,
) -> Result<(), Failure> {
    if !Provider::is_bypassing(&config.datapath) {
        let needs_raw_socket = config
            .router
            .as_ref()
            .is_some_and(|router| !router.servers.is_empty());
        return if were_granted_for_bypass() && !needs_raw_socket {
            drop_capabilities()
        } else {
            Ok(())
        };
    }

    config
        .attach_datapath_at(Some(own))
        .map_err(|error| match error {
            SetupError::Unknown(_) => Failure::usage(error),
            // As with a port that is in use, the same configuration may work at the next attempt.
            _ => Failure::new(error),
        })?;
    drop_capabilities()
}

fn drop_capabilities() -> Result<(), Failure> {
    capabilities::drop_capabilities().map_err(|error| {
        Failure::new(format!(
            "cannot drop the capabilities for kernel bypass: {error}"
        ))
        .todo(
            "Permit capget, capset and prctl in the sandbox. The systemd drop-in `xdp.conf` does.",
        )
    })
}
