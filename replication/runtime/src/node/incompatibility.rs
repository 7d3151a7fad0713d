//! Checks a build against the service versions in a node's data.

use std::sync::Arc;

use hovercraft_core::service::{Descriptor, Incompatibility, Versions};

/// This build can't execute a service version found in the node's data.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DataIncompatibility {
    /// The build is incompatible with the latest version in the data.
    #[error(transparent)]
    Latest(Incompatibility),
    /// The build supports the latest version, but not an earlier one that must be replayed first.
    #[error(
        "the node has no snapshot of version {latest} yet, and must first execute its log with \
         version {earlier}. Run it with the previous build until `hovercraft cluster upgrade` \
         shows that no member needs version {earlier}. This build cannot execute that version: \
         {incompatibility}"
    )]
    Earlier {
        /// The latest version in the data.
        latest: u32,
        /// The unsupported version.
        earlier: u32,
        /// Why it is unsupported.
        incompatibility: Incompatibility,
    },
}

impl DataIncompatibility {
    /// Checks that `versions` can execute all the `stored` versions, which are listed oldest first.
    pub fn check(versions: &Versions, stored: &[Arc<Descriptor>]) -> Result<(), Self> {
        let Some((latest, earlier_versions)) = stored.split_last() else {
            return Ok(());
        };

        versions.check(latest).map_err(Self::Latest)?;
        for earlier in earlier_versions {
            if let Err(incompatibility) = versions.check(earlier) {
                return Err(Self::Earlier {
                    latest: latest.version(),
                    earlier: earlier.version(),
                    incompatibility,
                });
            }
        }
        versions.check_log(stored).map_err(Self::Latest)
    }
}
