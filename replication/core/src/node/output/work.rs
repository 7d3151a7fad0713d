//! Outputs of the node core: the work that it gives to its driver.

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

/// Work for the driver. [`crate::node`] describes the order in which outputs must be carried out.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram to other nodes, from the socket on which this node receives their unicast.
    Peers {
        /// The receivers.
        to: Destination,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Send a datagram to a client, from the socket on which this node receives unicast requests.
    Client {
        /// The client's address.
        to: Address,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Persist a batch, after all earlier batches.
    Persist(Persist),
    /// Run this work item on the replicated state machine, after the work of all earlier `Apply`
    /// outputs.
    Apply(Work),
    /// Let the snapshot store do a piece of work, after all earlier ones; see
    /// [`SnapshotStoreWork`].
    SnapshotStore(SnapshotStoreWork),
    /// The membership of the group has changed. If the network does not make copies of a datagram
    /// for [`Destination::Group`], the driver sends one to each of these members.
    Members(Membership),
    /// An administrative request about the node or its cluster has arrived. The caller must pass it
    /// to the node's `serve_admin` method to have it answered.
    Admin(AdminRequest),
    /// Fail a local read. If the applier already has it, ignore its result.
    LocalReadFailed {
        /// The read that has failed.
        id: LocalReadId,
        /// The error for its caller.
        error: LocalReadError,
    },
    /// Stop this node, and report the reason.
    Stop(StopReason),
    /// Wait for input, at most until this time. The text names what is due then.
    Timeout(Instant, &'static str),
}

impl Output {
    /// Whether this is a heartbeat, a request for a vote, or the reply to one. Such a datagram must
    /// not wait behind others, because its delay can cause or prolong an election
    /// (docs/internals/protocol/elections.md#leader-dies).
    #[inline]
    pub fn is_urgent(&self) -> bool {
        matches!(self, Self::Peers { packet, .. } if crate::message::is_urgent(packet))
    }
}

/// The receivers of a datagram between nodes. The core chooses them, and the driver decides how to
/// reach them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Destination {
    /// The datagram goes to a single node.
    Peer {
        /// Id of the node.
        node: NodeId,
        /// Address at which the node receives the messages of other nodes.
        at: Address,
    },
    /// All other nodes and, if there is one, the aggregator: by IP multicast, or one copy each.
    Group,
    /// The datagram goes to the aggregator, the process that merges the followers' acknowledgements
    /// for the leader.
    Aggregator {
        /// Address of the aggregator.
        at: Address,
    },
}

/// Reason why a node must stop.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopReason {
    /// A peer has already heard from a process with this node's member id but different stored
    /// data. This can happen if the node was restored twice (docs/internals/protocol/restart.md).
    #[error(
        "node {by} has already heard {me:?} with other data, as after a second restore of this \
         node. This data lacks the votes and acknowledgements of the first \
         (docs/internals/protocol/restart.md). If the first data directory still exists, start \
         the node with that. Otherwise start it with an empty one: the group then adds it as a \
         new member, which receives a copy of everything. Keep the present data until you know \
         that nothing is missing"
    )]
    OtherProcess {
        /// The member that has already heard from this node when it had different data. That
        /// happens, for example, if this node is restored from a backup a second time.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The node's data directory has been rolled back, so the node has forgotten votes and
    /// acknowledgements. The other members have a leader, so the node can rejoin as a new member
    /// after a restart.
    #[error(
        "node {by} knows that {me:?} had stored batch {stored}, but its data ({loaded} batches at \
         its start) lacks that one: it is a stale store, or a power failure has taken its end. So \
         the node has forgotten votes and acknowledgements (docs/internals/protocol/restart.md). \
         At its next start, it keeps its old data aside, and joins the group as a new member"
    )]
    StaleStore {
        /// The peer that detected the loss. It remembers that this node had persisted a write batch
        /// which is now missing from this node's storage.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
        /// Sequence number of the last batch of writes that this node's write-ahead log contained
        /// at startup.
        loaded: u64,
        /// Sequence number of the last batch of writes that this node had stored in its write-ahead
        /// log, as the peer `by` remembers it.
        stored: u64,
    },
    /// The group has admitted this node again as a later incarnation (a new generation of its
    /// storage), so this identity is obsolete.
    #[error(
        "node {by} says that this node has gone on as another incarnation than {me:?}: the group \
         has admitted it again since then. If that incarnation is no longer running, this node's \
         next start sets its old data aside and rejoins (docs/internals/protocol/restart.md)"
    )]
    OtherIncarnation {
        /// The node that has reported the change of the membership.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The node has been removed from the group.
    #[error(
        "node {by} says that {me:?} has been removed from the group. If that was a mistake, add \
         it again with an empty data directory (`hovercraft cluster add`)"
    )]
    Removed {
        /// The node that has reported the change of the membership.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The group executes a version of the service with which this program is incompatible
    /// (docs/internals/protocol/upgrades.md#rolling-upgrade).
    #[error(transparent)]
    Incompatible(Incompatibility),
    /// The service has panicked on a log entry on this node, and the cluster is now skipping that
    /// entry. This node cannot roll back, because it has no snapshot from before the entry.
    #[error(
        "the group skips entry {index}, on which the service has panicked, but this node has no \
         snapshot from before it. Its next start resolves that: with durability `os` or `sync` it \
         executes its log without the entry, and with `memory` it receives the state of another \
         node"
    )]
    CannotSkip {
        /// Index of the log entry that the group skips, because the service has panicked on it.
        index: LogIndex,
    },
    /// The cluster has decided to skip a log entry that this node has already executed, so this
    /// node's state differs from that of the other replicas.
    #[error(
        "the group skips entry {index}, but this node has executed it, so its state differs from \
         that of the others. Keep its data directory for an investigation, and start it with \
         another directory, so that it joins as a new member"
    )]
    HasExecuted {
        /// Index of the log entry that the group skips, but that this node has already executed.
        index: LogIndex,
    },
    /// The replay of the log gives other results than before the restart.
    #[error(transparent)]
    ChangedReplies(ChangedReplies),
    /// The storage has failed, so the node could break promises that it has made.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl StopReason {
    /// Whether this program is incompatible with the node's data or its cluster, so that only
    /// another program can continue.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Incompatible(_) | Self::ChangedReplies(_) => true,
            Self::Storage(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Whether the node stopped because data that it needs is damaged on disk. The node repairs
    /// such damage at startup (docs/internals/protocol/restart.md), so the code that runs the node
    /// restarts it.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Damaged(_)))
    }
}
