use bytes::Bytes;
use r2p2::{Address, Instant};

use super::admin_request::AdminRequest;
use super::changed_replies::ChangedReplies;
use crate::applier::{LocalReadError, LocalReadId, Work};
use crate::id::{LogIndex, MemberId, NodeId};
use crate::membership::Membership;
use crate::service::Incompatibility;
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{Persist, StorageError};

/// Work for the driver. See [`crate::node`] for the ordering rules.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram to other nodes from the unicast peer socket.
    Peers {
        /// The receivers.
        to: Destination,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Send a datagram to a client from the unicast request socket.
    Client {
        /// The client's address.
        to: Address,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Persist a batch, after all earlier batches.
    Persist(Persist),
    /// Pass work to the applier, after all earlier work.
    Apply(Work),
    /// Pass work to the snapshot store, after all earlier work.
    SnapshotStore(SnapshotStoreWork),
    /// The membership has changed. Without multicast, send [`Destination::Group`] datagrams to each
    /// of these members.
    Members(Membership),
    /// Answer an admin request by passing it to
    /// [`Node::serve_admin`](crate::node::Node::serve_admin).
    Admin(AdminRequest),
    /// Fail a local read, and ignore any later result from the applier.
    LocalReadFailed {
        /// The read that failed.
        id: LocalReadId,
        /// The error for its caller.
        error: LocalReadError,
    },
    /// Stop the node and report the reason.
    Stop(StopReason),
    /// Wait for input until this time at the latest. The string labels the timer.
    Timeout(Instant, &'static str),
}

impl Output {
    /// Whether this is a heartbeat, a vote request or a reply to either.
    ///
    /// These must be sent ahead of other datagrams, because delaying them can cause or prolong an
    /// election (docs/internals/protocol/elections.md#leader-dies).
    #[inline]
    pub fn is_urgent(&self) -> bool {
        matches!(self, Self::Peers { packet, .. } if crate::message::is_urgent(packet))
    }
}

/// The receivers of a peer datagram. How to reach them is up to the driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Destination {
    /// A single node.
    Peer {
        /// The node's id.
        node: NodeId,
        /// The node's peer address.
        at: Address,
    },
    /// All other nodes and the aggregator, if any, by IP multicast or individual copies.
    Group,
    /// The aggregator.
    Aggregator {
        /// The aggregator's address.
        at: Address,
    },
}

/// The reason a node has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopReason {
    /// A peer has seen this member id with different data, e.g. because the node was restored
    /// twice.
    #[error(
        "node {by} has already seen {me:?} with different data, as happens when a node is restored \
         twice. This copy is missing the votes and acknowledgements of the first \
         (docs/internals/protocol/restart.md). If the first data directory still exists, start the \
         node from it. Otherwise start it with an empty directory, and the group will add it as a \
         new member with a full copy of the data. Keep this directory until you are sure that \
         nothing is missing"
    )]
    OtherProcess {
        /// The peer that detected the conflict.
        by: NodeId,
        /// This node.
        me: MemberId,
    },
    /// The data directory was rolled back, losing votes and acknowledgements.
    ///
    /// The other members have a leader, so the node can restart and rejoin as a new member.
    #[error(
        "node {by} knows that {me:?} had stored batch {stored}, but that batch is missing from its \
         data ({loaded} batches at startup): either this is a stale store, or a power failure \
         truncated it. The node has lost votes and acknowledgements \
         (docs/internals/protocol/restart.md). On its next start, it sets its old data aside and \
         joins the group as a new member"
    )]
    StaleStore {
        /// The peer that detected the rollback.
        by: NodeId,
        /// This node.
        me: MemberId,
        /// The last batch in this node's WAL at startup.
        loaded: u64,
        /// The last batch that the peer knows this node had stored.
        stored: u64,
    },
    /// Like [`Self::StaleStore`], but the store itself reported that it may have lost writes.
    #[error(
        "the store of {me:?} is stale: it had unsynced writes (durability `os`) when its machine \
         stopped or a sync failed, so it may have lost votes and acknowledgements \
         (docs/internals/protocol/restart.md). On its next start, the node sets its old data aside \
         and joins the group as a new member"
    )]
    Unsynced {
        /// This node.
        me: MemberId,
    },
    /// The node has since rejoined as a later incarnation, so this one is obsolete.
    #[error(
        "node {by} reports that {me:?} has been superseded: this node has since rejoined the group \
         as another incarnation. If that incarnation is no longer running, the next start sets the \
         old data aside and rejoins (docs/internals/protocol/restart.md)"
    )]
    OtherIncarnation {
        /// The node that reported the change.
        by: NodeId,
        /// This node.
        me: MemberId,
    },
    /// The node has been removed from the group.
    #[error(
        "node {by} says that {me:?} has been removed from the group. If that was a mistake, add \
         it again with an empty data directory (`hovercraft cluster add`)"
    )]
    Removed {
        /// The node that reported the removal.
        by: NodeId,
        /// This node.
        me: MemberId,
    },
    /// This build is incompatible with the active service version. See
    /// docs/internals/protocol/upgrades.md#rolling-upgrade.
    #[error(transparent)]
    Incompatible(Incompatibility),
    /// The cluster is skipping an entry that panicked the service, but this node has no earlier
    /// snapshot to roll back to.
    #[error(
        "the group skips entry {index}, on which the service panicked, but this node has no \
         earlier snapshot. A restart resolves this: with durability `os` or `sync` the node \
         replays its log without the entry, and with `memory` it receives the state from another \
         node"
    )]
    CannotSkip {
        /// Index of the skipped entry.
        index: LogIndex,
    },
    /// The cluster is skipping an entry that this node has already executed.
    #[error(
        "the group skips entry {index}, but this node has executed it, so its state differs from \
         the other replicas. Keep its data directory for investigation, and start it with another \
         directory so that it joins as a new member"
    )]
    HasExecuted {
        /// Index of the skipped entry.
        index: LogIndex,
    },
    /// Replaying the log didn't reproduce the original results.
    #[error(transparent)]
    ChangedReplies(ChangedReplies),
    /// Storage failed, so the node can no longer guarantee its votes and acknowledgements.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl StopReason {
    /// Whether this build is incompatible with the node's data or cluster, so that a different one
    /// is needed.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Incompatible(_) | Self::ChangedReplies(_) => true,
            Self::Storage(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Whether the node found damage on its disk. The driver should restart it, because damage is
    /// repaired at startup.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Damaged(_)))
    }
}
