//! The reasons why a node does not start, or not yet.

use crate::operator::OperatorError;
use crate::service::Incompatibility;

/// The reason why a node may not run. `E` is the error of its [`Host`](super::Host).
#[derive(Debug)]
pub enum Refusal<E> {
    /// The program cannot execute the service that the cluster has in force.
    Incompatible(Incompatibility),
    /// The data directory cannot be used, and has no mark.
    Unreadable,
    /// The node's data is damaged, and the configuration has no node that could add it.
    Alone {
        /// A description of the damage.
        what: String,
    },
    /// The node was asked to stop while it waited.
    Stopped,
    /// The host cannot change a file.
    Host(E),
}

/// The reason why a process has no identity yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum Wait {
    /// No running member has answered.
    #[error("no node with data answers")]
    NoNode,
    /// Members have answered, but cannot add a node.
    #[error(
        "its cluster has no leader that could add it. Start the missing nodes; if a majority has lost its data, read \
         `hovercraft cluster recover --help`"
    )]
    NoLeader,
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
