//! Why a node can't start, or can't start yet.

use hovercraft_core::service::{BoxError, Incompatibility};
use r2p2::Address;

use crate::operator::OperatorError;

/// Why a node must not run.
#[derive(Debug)]
pub enum Refusal {
    /// This build can't execute the cluster's service at its active version.
    Incompatible(Incompatibility),
    /// The data directory is unreadable, and has no mark that would allow setting it aside.
    Unreadable,
    /// The data is damaged, and no other node is configured that could add this one back.
    Alone {
        /// A description of the damage.
        what: String,
    },
    /// The node was asked to stop while waiting.
    Stopped,
    /// The `Host` failed to write a file.
    Host(BoxError),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WaitReason {
    #[error("no node with data is responding")]
    NoNode,
    #[error(
        "the cluster has no leader to add it. Check the logs of the nodes that are down and \
         restart them; if a majority has lost its data, see `hovercraft cluster recover --help`"
    )]
    NoLeader,
    #[error(
        "the group has a newer incarnation of this node at {0}. To replace it with this machine, \
         set `join = true` in this node's entry in `nodes` and restart it"
    )]
    Successor(Address),
    #[error("the cluster refused to add it: {0}")]
    Refused(String),
    #[error("{0}")]
    NotAdded(OperatorError),
}

impl From<OperatorError> for WaitReason {
    fn from(error: OperatorError) -> Self {
        match error {
            OperatorError::NoReply { .. } | OperatorError::Waiting(_) => Self::NoNode,
            OperatorError::NoLeader { .. } => Self::NoLeader,
            OperatorError::Undecided(cause) => (*cause).into(),
            OperatorError::Refused(refusal) => Self::Refused(refusal.text),
            error => Self::NotAdded(error),
        }
    }
}
