//! Errors of operator commands.

use std::io;
use std::time::Duration;

use hovercraft_core::admin::{Refusal, RefusalReason};
use hovercraft_core::id::{ClusterId, GroupId, NodeId};
use hovercraft_core::storage::StorageError;
use r2p2::Address;
use r2p2::client::SubmitError;

use super::overview::LeaderError;

/// An operator command or query failed.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// No node answered.
    #[error(
        "no node answers at {}; check their logs or `/readyz`. If they are running and report no \
         fault, check that these addresses are correct and that this client has the cluster's key",
        asked.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoReply {
        /// The addresses asked.
        asked: Vec<Address>,
    },
    /// Only nodes still waiting to join a cluster answered. Holds the reason that one of them gave.
    #[error("{0}")]
    Waiting(String),
    /// The reply couldn't be decoded.
    #[error(
        "cannot decode the reply from {address}; check that this is a node's `requests` address, \
         and that the node runs the same version as this client"
    )]
    Unreadable {
        /// The address asked.
        address: Address,
    },
    /// The node has lost its leadership.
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
    /// The client's key is expired, revoked, or not permitted to run operator commands.
    #[error("{0}")]
    Forbidden(String),
    /// A node refused the command.
    #[error("the group refused the command: {}", .0.text)]
    Refused(Refusal),
    /// The node isn't in the configured group.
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
    /// The node isn't in the cluster that the command chose.
    #[error(
        "the node at {address} belongs to another cluster ({found}) than this command's target \
         ({chosen}); `hovercraft status` lists the nodes of each cluster"
    )]
    OtherCluster {
        /// The address asked.
        address: Address,
        /// The node's cluster.
        found: ClusterId,
        /// The chosen cluster.
        chosen: ClusterId,
    },
    /// Two clusters have a leader. Holds each cluster and its leader's address.
    #[error(
        "two clusters have a leader: {} at {}, and {} at {}. `hovercraft status` lists their \
         nodes. Stop the nodes of the unwanted cluster, or use a configuration that lists only the \
         other one",
        .0[0].0, .0[0].1, .0[1].0, .0[1].1
    )]
    TwoClusters([(ClusterId, Address); 2]),
    /// The node to add or remove got a new incarnation while the command was running.
    #[error(
        "the group has added or removed {0} in the meantime; check `hovercraft status` before \
         retrying"
    )]
    OtherIncarnation(NodeId),
    /// A skip was refused because a member got further than the leader.
    #[error(
        "nothing was skipped: n{node} has executed the operation of entry {index} on which the \
         leader panicked, so its client may have a reply. Restart the other nodes one at a time \
         with the build that n{node} runs, then try again"
    )]
    PartlyExecuted {
        /// The member's node id.
        node: u32,
        /// Index of the entry.
        index: u64,
    },
    /// Recovery was refused because a node reports a leader.
    #[error(
        "the node at {address} reports that {leader} leads, so there is nothing to recover and \
         nothing was changed. Recovering would split the cluster in two; remove lost nodes with \
         `hovercraft cluster remove`"
    )]
    HasLeader {
        /// The reporting node.
        address: Address,
        /// The leader.
        leader: NodeId,
    },
    /// The leader started adding the node but hasn't committed the change.
    #[error(
        "the leader started adding the node but could not commit the change; a majority of the \
         voters must be running"
    )]
    NotCommitted,
    /// The change started but didn't complete in time.
    #[error(
        "the change has started but is not complete yet (membership epoch {epoch}); `hovercraft \
         status` shows its progress"
    )]
    NotYet {
        /// Epoch of the newest known membership.
        epoch: u64,
    },
    /// The command timed out, but the change may have begun and may still take effect.
    #[error("the change was not confirmed in time, and may still take effect: {0}")]
    Undecided(Box<Self>),
    /// Some members are not ready yet.
    #[error("not ready after {timeout:?}: {}", reasons.join("; "))]
    Unready {
        /// How long the operator waited.
        timeout: Duration,
        /// Why each of them isn't ready.
        reasons: Vec<String>,
    },
    /// The client rejected the request.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The socket failed.
    #[error("the client's socket failed: {0}")]
    Socket(#[source] io::Error),
}

impl OperatorError {
    /// Whether no member replied, which is worth a retry.
    pub(super) fn is_silence(&self) -> bool {
        matches!(self, Self::NoReply { .. } | Self::Waiting(_))
    }
}

/// `cluster init` failed. Only [`Incomplete`](Self::Incomplete) may leave a cluster behind.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// One of the types in this node's build doesn't survive its encoding.
    #[error("the build on {0} cannot create a cluster: {1}")]
    Flawed(NodeId, String),
    /// A node has data, so the cluster already exists.
    #[error(
        "{0} has data, so this cluster already exists and nothing was changed. A node without \
         data joins automatically while a majority is running; `hovercraft status` shows what it \
         is waiting for"
    )]
    HasData(NodeId),
    /// The node is empty, but receives messages from one with data that `cluster init` didn't
    /// query.
    #[error(
        "{0} has no data, but hears from a node that does, so nothing was changed; see \
         `hovercraft status`"
    )]
    HearsData(NodeId),
    /// These nodes didn't answer, so they might have data.
    #[error(
        "these nodes do not answer, so nothing was changed: {}. Check their logs and start any \
         that are down. If they report no fault, check the addresses and the key file. Use \
         `hovercraft cluster init --without ID` to leave out a node that has never run or is \
         permanently lost",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Silent(Vec<NodeId>),
    /// The command, the configuration and the running nodes disagree.
    #[error("{0}; nothing was changed")]
    Mismatch(String),
    /// The nodes are unreachable or refused the command.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The command was sent, but the cluster isn't serving requests yet.
    #[error(
        "a cluster may have been created, but is not serving yet: {0}. `hovercraft status` shows \
         the state of each node. If fewer than a majority have data, stop all nodes, empty their \
         data directories, and retry"
    )]
    Incomplete(OperatorError),
}

/// A leader transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The leader refused or didn't answer.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// No node reported a leader in time.
    #[error("none of the reachable nodes knows a leader")]
    NoLeader,
    /// No successor was given, and the leader is the only voter.
    #[error("the leader is the only voter, so no other node can lead")]
    OnlyVoter,
    /// The successor's state has diverged, so it would immediately step down again.
    #[error("the state of {0} differs from that of the majority, so it cannot lead")]
    Diverged(NodeId),
}

/// A backup failed. The store discards the partial copy, unless it keeps it for `--resume`.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The source node refused or didn't answer.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The backup couldn't be stored, for example because the disk is full.
    #[error(
        "cannot store the backup: {}. If the disk is full, free some space and continue with \
         `--resume`",
        .0.detail()
    )]
    Storage(#[from] StorageError),
    /// The requested node isn't a member.
    #[error("there is no such node in this cluster; `hovercraft status` lists the nodes")]
    NoSuchNode,
    /// No node is known to have all acknowledged writes.
    #[error(
        "{0}, so no node is known to have all acknowledged writes; start the missing nodes, or \
         choose a node with --from"
    )]
    NoLeader(LeaderError),
    /// The node didn't take a snapshot in time.
    #[error(
        "the node at {0} did not take a snapshot in time; check its log, or wait longer with \
         --timeout SECONDS"
    )]
    NotTaken(Address),
    /// The service failed to write its state, which waiting won't change.
    #[error(
        "the service on the node at {0} cannot write its state; that node's log names the value, \
         and how to fix it"
    )]
    Unwritable(Address),
    /// The copy timed out at this percentage.
    #[error("only {0}% of the backup was copied in time; wait longer with --timeout SECONDS")]
    Incomplete(u64),
    /// The copy doesn't match the snapshot that the node announced.
    #[error(
        "the copy received from {0} differs from the snapshot that the node announced; try again"
    )]
    Damaged(Address),
}

impl BackupError {
    /// Whether a leader change or node restart could have caused this error.
    pub(super) fn is_transient(&self) -> bool {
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
