//! The failures of an operator's commands.

use std::io;
use std::time::Duration;

use hovercraft_core::admin::{Refusal, RefusalReason};
use hovercraft_core::id::{ClusterId, GroupId, NodeId};
use hovercraft_core::storage::StorageError;
use r2p2::Address;
use r2p2::client::SubmitError;

/// Reason why an operator's command or query failed.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// No node answered.
    #[error(
        "no node answers at {}; read their logs or `/readyz` for the reason. If they run and \
         report no fault, check that these are their addresses, and that this program has the key \
         of the cluster",
        asked.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoReply {
        /// The addresses asked.
        asked: Vec<Address>,
    },
    /// Only nodes that are not yet members of a cluster answered. The text is the reason that one
    /// of them gave for waiting.
    #[error("{0}")]
    Waiting(String),
    /// The reply cannot be decoded.
    #[error(
        "the reply from {address} is not from a node of this version; check that it is the \
         `requests` address of a node, and that the node runs the same version of this program"
    )]
    Unreadable {
        /// The address asked.
        address: Address,
    },
    /// The node that was asked as the leader has another role now.
    #[error("the node at {address} is no longer the leader")]
    NotLeader {
        /// The address asked.
        address: Address,
    },
    /// The group has no leader, so nothing can be changed.
    #[error(
        "the group (membership epoch {epoch}) has no leader; a majority of its voters must be \
         running, see `hovercraft status`"
    )]
    NoLeader {
        /// Epoch of the newest known membership.
        epoch: u64,
    },
    /// The key of this program has expired, is revoked, or lacks the right to run operator
    /// commands.
    #[error("{0}")]
    Forbidden(String),
    /// A node refused the command.
    #[error("the group refused the command: {}", .0.text)]
    Refused(Refusal),
    /// The node belongs to another group than the configuration names.
    #[error(
        "the node at {address} belongs to group {}, but this configuration is for group {}; check \
         `group` and the addresses",
        found.0,
        configured.0
    )]
    OtherGroup {
        /// The address asked.
        address: Address,
        /// The node's group.
        found: GroupId,
        /// The group in the operator's configuration.
        configured: GroupId,
    },
    /// The node belongs to another cluster than the one that the command has chosen.
    #[error(
        "the node at {address} belongs to another cluster ({found}) than the one this command is \
         for ({chosen}); `hovercraft status` lists the nodes of each cluster"
    )]
    OtherCluster {
        /// The address asked.
        address: Address,
        /// The node's cluster.
        found: ClusterId,
        /// The chosen cluster.
        chosen: ClusterId,
    },
    /// Two clusters have a leader. Each is given with the address of its leader.
    #[error(
        "two clusters have a leader: {} at {}, and {} at {}. `hovercraft status` lists their \
         nodes. Stop those of the one that you do not want, or use a configuration that only lists \
         the other",
        .0[0].0, .0[0].1, .0[1].0, .0[1].1
    )]
    TwoClusters([(ClusterId, Address); 2]),
    /// The node that a command was to add or remove has had another incarnation since it started.
    #[error(
        "the group has added or removed {0} meanwhile; check `hovercraft status` before you \
         repeat the command"
    )]
    OtherIncarnation(NodeId),
    /// Recovery is refused, because a node knows a leader.
    #[error(
        "the node at {address} reports that {leader} leads, so there is nothing to recover, and \
         nothing was changed. Recovering would split it into two clusters; remove lost nodes with \
         `hovercraft cluster remove`"
    )]
    HasLeader {
        /// The node that has reported the leader.
        address: Address,
        /// The leader.
        leader: NodeId,
    },
    /// The leader has started to add the node, but has not committed the membership change.
    #[error(
        "the leader has started to add the node, but could not commit that; a majority of the \
         voters must be running"
    )]
    NotCommitted,
    /// The membership change has started, but is not complete within the time limit.
    #[error(
        "the change has started but is not complete yet (membership epoch {epoch}); `hovercraft \
         status` shows its progress"
    )]
    NotYet {
        /// Epoch of the newest known membership.
        epoch: u64,
    },
    /// The command timed out after a leader may have begun the requested change, so the change may
    /// still take effect.
    #[error("the change was not confirmed in time, and may still take effect: {0}")]
    Undecided(Box<Self>),
    /// Some members are not ready yet.
    #[error("not ready after {timeout:?}: {}", reasons.join("; "))]
    Unready {
        /// Time for which the operator has waited.
        timeout: Duration,
        /// For each member that is not ready, the reason.
        reasons: Vec<String>,
    },
    /// The client did not accept the request.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The socket has failed.
    #[error("the client's socket has failed: {0}")]
    Socket(#[source] io::Error),
}

impl OperatorError {
    /// Whether no member has answered, so that a later attempt may succeed.
    pub(super) fn is_silence(&self) -> bool {
        matches!(self, Self::NoReply { .. } | Self::Waiting(_))
    }
}

/// Reason why `cluster init` failed. Only after [`Incomplete`](Self::Incomplete) may a cluster have
/// begun.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A node has data, so a cluster has begun before.
    #[error(
        "{0} has data, so this cluster has begun already, and nothing was changed. A node without \
         data joins by itself while a majority runs; `hovercraft status` says what it waits for"
    )]
    HasData(NodeId),
    /// The given node has no data itself, but receives messages from another node that does.
    /// `cluster init` did not query that other node, and has changed nothing.
    #[error(
        "{0} has no data, but hears a node that has, so nothing was changed; `hovercraft status` \
         says more"
    )]
    HearsData(NodeId),
    /// These nodes have not answered, so `cluster init` cannot rule out that they already have
    /// data.
    #[error(
        "these nodes do not answer, so nothing was changed: {}. Read their logs, and start those \
         that do not run. If they report no fault, check addresses and key file. `hovercraft \
         cluster init --without ID` begins without a node that has never run or is lost for good",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Silent(Vec<NodeId>),
    /// The command, the configuration and the running nodes contradict each other. The text says
    /// how.
    #[error("{0}; nothing was changed")]
    Mismatch(String),
    /// The nodes cannot be asked, or have refused the command.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The command `cluster init` was sent to the nodes, but the cluster does not serve requests
    /// yet.
    #[error(
        "a cluster may have begun, but does not serve yet: {0}. `hovercraft status` shows the \
         state of each node. If too few of them have data for a majority, stop all, empty their \
         data directories, and repeat the command"
    )]
    Incomplete(OperatorError),
}

/// Reason why a leader transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The leader does not answer or refuses.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// No node has named a leader within the time limit.
    #[error("the nodes that answer have no leader")]
    NoLeader,
    /// The command names no successor, and the leader is the only voter.
    #[error("the leader is the only voter, so no other node can lead")]
    OnlyVoter,
    /// The replicated state of the chosen successor differs from the majority's. If it became
    /// leader, it would immediately give up leadership again.
    #[error("the state of {0} differs from that of the majority, so it cannot lead")]
    Diverged(NodeId),
}

/// Reason why a backup failed. The snapshot store discards the partial copy, unless it keeps it for
/// `--resume`.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The node that should supply the backup does not answer, or it refuses the request.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The backup cannot be stored, for example because the disk is full.
    #[error("cannot store the backup: {}. If room is missing, make some, and go on with `--resume`", .0.detail())]
    Storage(#[from] StorageError),
    /// The requested node is no member.
    #[error("there is no such node in this cluster; `hovercraft status` lists the nodes")]
    NoSuchNode,
    /// No node is known to have all acknowledged writes.
    #[error(
        "{0}, so no node is known to have all acknowledged writes; start the missing nodes, or \
         choose a node with --from"
    )]
    NoLeader(String),
    /// The node has not taken a snapshot in time.
    #[error(
        "the node at {0} has not taken a snapshot in time; read its log, or wait longer with \
         --timeout SECONDS"
    )]
    NotTaken(Address),
    /// The time limit has passed during the copy. The value is the percentage that was copied.
    #[error("only {0} % of the backup were copied in time; wait longer with --timeout SECONDS")]
    Incomplete(u64),
    /// The backup received from the node at this address differs from the snapshot that the node
    /// announced.
    #[error(
        "the copy received from {0} differs from the snapshot that the node announced; try again"
    )]
    Damaged(Address),
}

impl BackupError {
    /// Whether this backup error may be temporary: a change of the leader or a restart of the node
    /// may have caused it.
    pub(super) fn may_pass(&self) -> bool {
        match self {
            Self::Operator(OperatorError::Refused(refusal)) => {
                use RefusalReason::{Busy, Other, Outdated, Waiting};
                matches!(refusal.reason, Busy | Other | Outdated | Waiting)
            }
            Self::Operator(error) => error.is_silence(),
            Self::NoLeader(_) | Self::NotTaken(_) => true,
            _ => false,
        }
    }
}
