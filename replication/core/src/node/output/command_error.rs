//! The reasons for which a node refuses an operator's command.

use crate::admin::{InvalidCommand, RefusalReason};
use crate::id::{LogIndex, NodeId};
use crate::log::settings::SettingError;
use crate::membership::ChangeError;

/// Reason why a node does not carry out a command about its group.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// Only the leader can carry out the command.
    #[error(
        "this node does not lead; {}",
        leader.map_or("no leader is known, try again".to_owned(), |leader| format!("node {leader} does"))
    )]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The leader cannot carry out the command now. For example, it has only just been elected, is
    /// transferring leadership, or has an uncommitted change of the settings.
    #[error("this node has only just been elected, or is transferring leadership; try again")]
    NotNow,
    /// This node's disk is damaged at the given log index. It has lost that entry, or the snapshot
    /// or on-disk tables that end there.
    #[error(
        "the disk of this node is damaged at entry {0}, and no other member has replaced that \
         yet; use another node, or restore a backup"
    )]
    Damaged(LogIndex),
    /// The node is still reading its damaged on-disk log, and does not know yet where the intact
    /// part ends.
    #[error("this node is still reading its damaged journal, so nothing was changed; try again")]
    Reading,
    /// The membership does not permit the change.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The setting cannot be changed in this way.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The entry cannot be skipped.
    #[error("entry {index} cannot be skipped: {reason}")]
    CannotSkip {
        /// Index of the log entry that cannot be skipped.
        index: LogIndex,
        /// The reason, as a sentence for the operator.
        reason: String,
    },
    /// The operator has asked to upgrade the service without waiting for certain nodes that are
    /// down, but the upgrade is not possible. The string gives the reason.
    #[error(
        "{0}. The version changes only without nodes that are down and named, and only if all \
         other members run the same newer program and are a majority"
    )]
    CannotRelease(String),
    /// Recovery is refused, because the group still has a majority.
    #[error(
        "node {leader} leads, so this group has a majority and there is nothing to recover. \
         Requests that the other nodes acknowledge would be lost. Remove the lost nodes with \
         `hovercraft cluster remove`"
    )]
    NotLost {
        /// The leader that this node follows.
        leader: NodeId,
    },
    /// The node runs in mode `unreplicated`, so it has no group and no log.
    #[error("an unreplicated node has no group")]
    Unreplicated,
    /// The command's precondition does not hold. The string names what differs.
    #[error(
        "{0} has changed since the command was sent, so it had no effect; check the cluster \
         before you repeat it"
    )]
    Outdated(&'static str),
    /// An argument of the command is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidCommand),
    /// The state of this node rules the command out.
    #[error("{text}")]
    Refused {
        /// The reason code.
        reason: RefusalReason,
        /// The reason, as a sentence for the operator.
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
