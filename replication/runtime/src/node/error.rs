//! Errors from starting and running a node.

use std::io;
use std::path::PathBuf;

use hovercraft_config::ConfigError;
use hovercraft_config::bind::BindError;
use hovercraft_config::keys::KeyError;
use hovercraft_core::applier::{ApplyPanic, RestoreError};
use hovercraft_core::id::NodeId;
use hovercraft_core::node::StopReason;
use hovercraft_core::service::Incompatibility;
use hovercraft_core::storage::StorageError;
use hovercraft_multicast::fan_out::{JoinError, SenderError};
use r2p2_udp::SetupError;

use super::group::HungCall;
use super::incompatibility::DataIncompatibility;
use crate::client::ConnectError;
use crate::metrics::MetricsError;
use crate::storage::{DiskTooSmall, NoEngines};

/// A node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// With durability `os`, the node couldn't tell a power loss from a crash of its process.
    #[error(
        "durability = \"os\" needs the kernel's boot id to detect a power loss, but this system \
         reports none; set durability = \"sync\" or, on Linux, make \
         /proc/sys/kernel/random/boot_id readable"
    )]
    NoKernelBootId,
    /// The key file is unusable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A socket couldn't be bound to its configured address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The node can't join a multicast group.
    #[error("`{field}`: {error}")]
    Join {
        /// The configuration key of the multicast address, or `interface` if that is unusable.
        field: &'static str,
        /// The underlying error.
        error: JoinError,
    },
    /// The node can't send to a multicast group.
    #[error("`{field}`: {error}")]
    Sender {
        /// The configuration key of the multicast address, or `interface` if that is unusable.
        field: &'static str,
        /// The underlying error.
        error: SenderError,
    },
    /// The service couldn't acquire its resources.
    #[error("{0}")]
    Service(String),
    /// One of the service's types can't be encoded.
    #[error("{0}")]
    Types(String),
    /// This build is incompatible with the cluster's service or its active version.
    #[error("{0}")]
    Incompatible(Incompatibility),
    /// This build can't execute a service version found in the stored data.
    #[error(transparent)]
    Data(#[from] DataIncompatibility),
    /// The binary changed since the last start, and can't load the node's snapshot.
    #[error(
        "cannot restore the service from a snapshot: {0}. No file was changed; start the previous \
         build again"
    )]
    Restore(RestoreError),
    /// The sockets couldn't be configured.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// A socket for contacting the members couldn't be opened.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The data is damaged, and no other node is configured to provide a fresh copy.
    #[error(
        "the stored data is damaged: {0}. The configuration names no other node from which this \
         one could get the data. Repair the disk, or restore a backup"
    )]
    DamagedAlone(String),
    /// Data appeared in the empty data directory while the node was waiting. The next start uses
    /// it.
    #[error("data appeared in {} while the node was waiting", .0.display())]
    DataAppeared(PathBuf),
    /// The stored data is unusable.
    #[error("cannot use the node's stored data: {0}")]
    Storage(#[from] StorageError),
    /// The disk is too small for a new data directory.
    #[error(transparent)]
    DiskTooSmall(#[from] DiskTooSmall),
    /// The node is durable, but the build includes no storage engines.
    #[error(transparent)]
    NoEngines(#[from] NoEngines),
    /// Metrics can't be served.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// A thread couldn't be spawned.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[source] io::Error),
}

impl StartError {
    /// Returns whether the disk is full, even after freeing what was possible.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Full(_)))
    }

    /// Returns whether this build is incompatible with the node's data, its cluster or the
    /// encoding, so that retrying won't help.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Types(_) | Self::Incompatible(_) | Self::Data(_) => true,
            Self::Storage(error) => error.is_incompatible(),
            // The same service would fail on the same snapshot again.
            Self::Restore(RestoreError::Service(_) | RestoreError::StateHash { .. }) => true,
            Self::Restore(error) => error.is_incompatible(),
            _ => false,
        }
    }
}

/// A node stopped without being asked to. The supervisor in `hovercraft-control` decides whether to
/// restart it.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The node waited to become a member, and then failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The service panicked on a write, as it would on every replica.
    #[error(transparent)]
    Apply(#[from] ApplyPanic),
    /// The service couldn't be restored from a snapshot. The snapshot was verified, so either the
    /// service can't read its own format or the nodes' configurations differ.
    #[error("cannot restore the service from a snapshot: {0}")]
    Restore(#[from] RestoreError),
    /// The protocol requires this node to stop, for example because its storage was rolled back.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// A durable node has given up on a call, whose thread may still be running.
    #[error(transparent)]
    Hung(#[from] HungCall),
    /// The node can no longer send or receive.
    #[error(
        "the node's sockets failed: {0}; either the system is out of resources or this is a bug"
    )]
    Sockets(#[source] io::Error),
    /// A thread panicked, which is a bug.
    #[error(
        "the {thread} thread of node {node} panicked; please report this bug with the message on \
         standard error"
    )]
    Panicked {
        /// The node whose thread panicked.
        node: NodeId,
        /// The thread's name.
        thread: &'static str,
    },
}

impl RunError {
    /// Returns whether the disk is full.
    ///
    /// Restart the node after a pause: starting frees what it can, and succeeds once there is
    /// enough space.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Start(error) => error.is_disk_full(),
            Self::Stopped(StopReason::Storage(StorageError::Full(_))) => true,
            _ => false,
        }
    }

    /// Returns whether this build is incompatible with the node's data or cluster, so that only a
    /// different build can continue.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Start(error) => error.is_incompatible(),
            Self::Stopped(reason) => reason.is_incompatible(),
            Self::Restore(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Returns whether the node needed data that is damaged on disk.
    ///
    /// Restart the node, and it will fetch that data from the other members.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Stopped(reason) => reason.is_damage(),
            Self::Restore(error) => error.is_damage(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::session::SnapshotError;

    use super::*;

    /// The supervisor doesn't restart after an incompatibility, so disk errors must not count as
    /// one.
    #[test]
    fn a_snapshot_of_a_later_build_is_an_incompatibility_and_a_damaged_one_is_not() {
        for (error, is_incompatible) in [
            (
                RestoreError::from(Incompatibility::TooOld { has: 1, needed: 2 }),
                true,
            ),
            (
                SnapshotError::Version {
                    found: 9,
                    expected: 7,
                }
                .into(),
                true,
            ),
            (StorageError::Version { found: 2, known: 1 }.into(), true),
            (StorageError::Damaged("a page".into()).into(), false),
            (SnapshotError::Truncated.into(), false),
            (RestoreError::Read("no access".into()), false),
        ] {
            assert_eq!(
                StartError::Restore(error.clone()).is_incompatible(),
                is_incompatible,
                "{error}"
            );
            assert_eq!(
                RunError::Restore(error.clone()).is_incompatible(),
                is_incompatible,
                "{error}"
            );
        }
    }
}
