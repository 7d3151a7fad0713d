//! Reasons why a node does not start or stops by itself.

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

use super::incompatibility::DataIncompatibility;
use crate::client::ConnectError;
use crate::metrics::MetricsError;
use crate::storage::{DiskTooSmall, NoEngines};

/// Reason why a node cannot be started. Every message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The key file cannot be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A socket cannot be opened at its configured address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The node cannot receive from a multicast group.
    #[error("`{field}`: {error}")]
    Join {
        /// Configuration key of the multicast address.
        field: &'static str,
        /// Why the node cannot join the multicast group.
        error: JoinError,
    },
    /// The node cannot send to a multicast group.
    #[error("`{field}`: {error}")]
    Sender {
        /// Configuration key of the multicast address.
        field: &'static str,
        /// Why the node cannot send to the multicast group.
        error: SenderError,
    },
    /// The service cannot acquire its resources.
    #[error("{0}")]
    Service(String),
    /// A type of the service cannot be encoded.
    #[error("{0}")]
    Types(String),
    /// This program is incompatible with the service, or the version of it, that the cluster
    /// currently runs.
    #[error("{0}")]
    Incompatible(Incompatibility),
    /// The program cannot execute a version of the service that the node's stored data contains.
    #[error(transparent)]
    Data(#[from] DataIncompatibility),
    /// The program has changed since the last start, and cannot load the node's snapshot.
    #[error(
        "cannot restore the service from a snapshot: {0}. No file was changed; start the previous \
         program again"
    )]
    Restore(RestoreError),
    /// The sockets cannot be configured.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The node cannot open a socket to contact the members.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The node's data is damaged, and the configuration names no other node from which it could
    /// get a fresh copy.
    #[error(
        "the stored data is damaged: {0}. The configuration names no other node from which this \
         one could get the data. Repair the disk, or restore a backup"
    )]
    DamagedAlone(String),
    /// The data directory was empty, but data appeared in it while the node was waiting. The next
    /// start uses it.
    #[error("{} has got data while the node waited", .0.display())]
    DataAppeared(PathBuf),
    /// The node's stored data cannot be used.
    #[error("cannot use the node's stored data: {0}")]
    Storage(#[from] StorageError),
    /// The disk is too small for a new data directory.
    #[error(transparent)]
    DiskTooSmall(#[from] DiskTooSmall),
    /// The node is durable, but the program includes no storage engines.
    #[error(transparent)]
    NoEngines(#[from] NoEngines),
    /// The node's metrics cannot be served.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// The system does not permit another thread.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[source] io::Error),
}

impl StartError {
    /// Whether the node's disk is full, even after the node has freed what it could.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Full(_)))
    }

    /// Whether this program is incompatible with the node's data, its cluster or the encoding.
    /// Starting the same program again then fails too.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Types(_) | Self::Incompatible(_) | Self::Data(_) => true,
            Self::Storage(error) => error.is_incompatible(),
            // The same service fails again on the same snapshot.
            Self::Restore(RestoreError::Service(_) | RestoreError::StateHash { .. }) => true,
            Self::Restore(error) => error.is_incompatible(),
            _ => false,
        }
    }
}

/// Reason why one run of a node ended without a request to stop. The supervisor in
/// `hovercraft-control` decides whether another run follows.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The node had to wait until a cluster made it a member, and then failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The service panicked while it executed a write. It would do so on every replica.
    #[error(transparent)]
    Apply(#[from] ApplyPanic),
    /// The service cannot be restored from a snapshot. The snapshot store has verified the
    /// snapshot, so either the service cannot read its own format, or the nodes have different
    /// configurations.
    #[error("cannot restore the service from a snapshot: {0}")]
    Restore(#[from] RestoreError),
    /// The replication protocol requires this node to stop, for example because its storage has
    /// reverted to an earlier state.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The node can no longer send or receive.
    #[error(
        "the node's sockets have failed: {0}; either the system is out of resources or this is a \
         bug"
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
        /// Name of the thread.
        thread: &'static str,
    },
}

impl RunError {
    /// Whether the node stopped because its disk is full. Start it again after a pause: a start
    /// frees what it can, and succeeds once there is enough space.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Start(error) => error.is_disk_full(),
            Self::Stopped(StopReason::Storage(StorageError::Full(_))) => true,
            _ => false,
        }
    }

    /// Whether this executable is incompatible with the node's data or its cluster, so that the
    /// node can continue only with a different executable.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Start(error) => error.is_incompatible(),
            Self::Stopped(reason) => reason.is_incompatible(),
            Self::Restore(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Whether the node stopped because data that it needed is damaged on its disk. Start the node
    /// again: it then gets that data from the other members.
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

    /// A supervisor does not restart a node after an incompatibility, so trouble with a disk must
    /// not be one.
    #[test]
    fn a_snapshot_of_a_later_program_is_an_incompatibility_and_a_damaged_one_is_not() {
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
