use crate::admin::{InvalidCommand, RefusalReason};
use crate::id::{LogIndex, NodeId};
use crate::log::settings::SettingError;
use crate::membership::ChangeError;

/// The reason a node rejected an operator command.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// The command requires the leader.
    #[error(
        "this node is not the leader; {}",
        match leader {
            Some(leader) => format!("node {leader} is"),
            None => "no leader is known, try again".to_owned(),
        }
    )]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader can't run the command yet, e.g. because it was just elected, is transferring
    /// leadership or has uncommitted settings.
    #[error("this node has only just been elected, or is transferring leadership; try again")]
    NotNow,
    /// The entry at this index, or the snapshot or tables ending there, can't be read from disk.
    #[error(
        "this node's disk is damaged at entry {0} and has not been repaired from another member \
         yet; use another node, or restore a backup"
    )]
    Damaged(LogIndex),
    /// The node is still reading its damaged WAL to find where the intact part ends.
    #[error("this node is still reading its damaged WAL, so nothing was changed; try again")]
    Reading,
    /// The membership does not permit the change.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The settings change is invalid.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The entry cannot be skipped.
    #[error("entry {index} cannot be skipped: {reason}")]
    CannotSkip {
        /// Index of the entry.
        index: LogIndex,
        /// Explanation for the operator.
        reason: String,
    },
    /// The upgrade can't proceed without the given nodes, for the reason stated.
    #[error(
        "{0}. An upgrade can skip only nodes that are down and listed explicitly, and only if the \
         remaining members form a majority and all run the same newer build"
    )]
    CannotRelease(String),
    /// Recovery is refused, because the group still has a majority.
    #[error(
        "node {leader} is the leader, so this group has a majority and there is nothing to \
         recover. Requests that the other nodes acknowledge would be lost. Remove the lost nodes \
         with `hovercraft cluster remove`"
    )]
    NotLost {
        /// The current leader.
        leader: NodeId,
    },
    /// The node is unreplicated, so it has no group or log.
    #[error(
        "this command needs a replicated cluster, but the node runs with `mode = \"unreplicated\"`"
    )]
    Unreplicated,
    /// The command's precondition no longer holds. The string names what has changed.
    #[error(
        "{0} has changed since the command was sent, so it had no effect; check the cluster \
         before you repeat it"
    )]
    Outdated(&'static str),
    /// An argument is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidCommand),
    /// The node's state doesn't allow the command.
    #[error("{text}")]
    Refused {
        /// The reason code.
        reason: RefusalReason,
        /// Explanation for the operator.
        text: String,
    },
}

impl CommandError {
    pub(crate) fn refused(reason: RefusalReason, text: impl Into<String>) -> Self {
        Self::Refused {
            reason,
            text: text.into(),
        }
    }
}
