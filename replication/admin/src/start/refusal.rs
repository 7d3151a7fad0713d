//! The reasons why a node does not start, or not yet.

use hovercraft_core::service::{BoxError, Incompatibility};
use r2p2::Address;

use crate::operator::OperatorError;

/// The reason why a node may not run.
#[derive(Debug)]
pub enum Refusal {
    /// This program cannot execute the service, or the version of it, that the cluster currently
    /// runs.
    Incompatible(Incompatibility),
    /// The node's data directory cannot be read. It is also not flagged as stale or damaged, which
    /// would allow the node to set the data aside.
    Unreadable,
    /// The node's data is damaged, and the configuration lists no other node that could add it to
    /// the group again.
    Alone {
        /// A description of the damage.
        what: String,
    },
    /// The node was asked to stop while it waited.
    Stopped,
    /// The node's environment (its `Host`) has failed to change one of the node's files.
    Host(BoxError),
}

/// The reason why a starting process has not become a member of its cluster yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum Wait {
    /// No running member has answered.
    #[error("no node with data answers")]
    NoNode,
    /// Members have answered, but have no leader that could add the node.
    #[error(
        "its cluster has no leader that could add it. Read the logs of the missing nodes, and \
         bring them back; if a majority has lost its data, read `hovercraft cluster recover \
         --help`"
    )]
    NoLeader,
    /// The group expects this node at another address.
    #[error(
        "the group expects it at {0}, without this data. To let this machine take its place, \
         start it with `join = true` in its entry of `nodes`"
    )]
    Successor(Address),
    /// The leader has not added the node.
    #[error("{0}")]
    NotAdded(OperatorError),
}

impl From<OperatorError> for Wait {
    fn from(error: OperatorError) -> Self {
        match error {
            OperatorError::NoReply { .. } | OperatorError::Waiting(_) => Self::NoNode,
            OperatorError::NoLeader { .. } => Self::NoLeader,
            OperatorError::Undecided(cause) => (*cause).into(),
            error => Self::NotAdded(error),
        }
    }
}
