//! Compares the service versions of a program with those in a node's data
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).

use std::sync::Arc;

use hovercraft_core::service::{Descriptor, Incompatibility, Versions};

/// The program cannot execute a version of the service that a node's stored data contains.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DataIncompatibility {
    /// The program is incompatible with the latest version of the service in the data.
    #[error(transparent)]
    Latest(Incompatibility),
    /// The program is compatible with the latest version of the service, but not with an earlier
    /// one that the node has to execute first.
    #[error(
        "the node has no snapshot of version {latest} yet, and must first execute its log with \
         version {earlier}. Run it with the previous program until `hovercraft cluster upgrade` \
         shows that no member needs version {earlier}. This program cannot execute that version: \
         {incompatibility}"
    )]
    Earlier {
        /// The latest version of the service that the node's stored data contains.
        latest: u32,
        /// The earlier version of the service, which the program cannot execute.
        earlier: u32,
        /// Why the program cannot execute the earlier version.
        incompatibility: Incompatibility,
    },
}

impl DataIncompatibility {
    /// Checks that this program, which supports `versions`, can execute every service version
    /// recorded in the node's data. `stored` lists the recorded versions, with the latest one last.
    pub fn find(versions: &Versions, stored: &[Arc<Descriptor>]) -> Result<(), Self> {
        let Some((latest, earlier)) = stored.split_last() else {
            return Ok(());
        };
        versions.check(latest).map_err(Self::Latest)?;
        earlier.iter().try_for_each(|earlier| {
            let numbers = (latest.version(), earlier.version());
            versions
                .check(earlier)
                .map_err(|incompatibility| Self::Earlier {
                    latest: numbers.0,
                    earlier: numbers.1,
                    incompatibility,
                })
        })?;
        versions.check_log(stored).map_err(Self::Latest)
    }
}
