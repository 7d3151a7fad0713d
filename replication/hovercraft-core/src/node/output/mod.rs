//! Outputs of the node core: the work that it gives to its driver.

mod admin_request;
mod changed_replies;
mod counters;
mod outbox;

use bytes::Bytes;
use r2p2::{Address, Instant};

pub use self::admin_request::AdminRequest;
pub use self::changed_replies::ChangedReplies;
pub use self::counters::Counters;
pub(super) use self::outbox::Outbox;
use crate::applier::Work;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::membership::Membership;
use crate::service::Incompatibility;
use crate::snapshot::SnapshotStoreWork;
use crate::storage::{Persist, StorageError};

/// Work for the driver. [`super`] describes the order in which outputs must be carried out.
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
    /// Execute a piece of work, after all earlier ones.
    Apply(Work),
    /// Let the snapshot store do a piece of work, after all earlier ones; see
    /// [`SnapshotStoreWork`].
    SnapshotStore(SnapshotStoreWork),
    /// The membership of the group has changed. If the network does not make copies of a datagram
    /// for [`Destination::Group`], the driver sends one to each of these members.
    Members(Membership),
    /// Answer a request about the node or its group, by handing it to `serve_admin` of the node.
    Admin(AdminRequest),
    /// Stop this node, and report the reason.
    Stop(StopReason),
    /// Wait for input, at most until this time. The text names what is due then.
    Timeout(Instant, &'static str),
}

impl Output {
    /// Whether this is a heartbeat, a request for a vote, or the reply to one. Such a datagram must
    /// not wait behind others, because its delay can cause or prolong an election (protocol.md
    /// §7.3).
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
    /// A peer remembers another process with this node's identity (protocol.md §7.5).
    #[error(
        "node {by} has already heard {me:?} with other data, as after a second restore of this node. This data lacks \
         the votes and acknowledgements of the first (protocol.md §7.5). If the first data directory still exists, \
         start the node with that. Otherwise start it with an empty one: the group then adds it as a new member, which \
         receives a copy of everything. Keep the present data until you know that nothing is missing"
    )]
    OtherProcess {
        /// The member that knows this node with a different data directory. That happens, for
        /// example, if this node is restored from a backup a second time.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The node's data directory has returned to an earlier state, and the other members have a
    /// leader.
    #[error(
        "node {by} knows that {me:?} had stored batch {stored}, but its data ({loaded} batches at its start) lacks \
         that one: it is a stale store, or a power failure has taken its end. So the node has forgotten votes and \
         acknowledgements (protocol.md §7.5). Start it again: it keeps its old data aside, and joins the group as a \
         new member"
    )]
    StaleStore {
        /// The peer that remembers a later journal batch of this node than its data contains.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
        /// Number of the last journal batch in this node's data when the process started.
        loaded: u64,
        /// Number of the last journal batch that this node had stored, according to the peer.
        stored: u64,
    },
    /// The group has admitted this node again as a later incarnation (a new generation of its
    /// storage), so this identity is obsolete.
    #[error(
        "node {by} says that this node has gone on as another incarnation than {me:?}: the group has admitted it again \
         since then, or was restored from a backup. If the new incarnation is not running as another process, start \
         this node with an empty data directory (protocol.md §7.5)"
    )]
    OtherIncarnation {
        /// The node that has reported the change of the membership.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The node has been removed from the group.
    #[error(
        "node {by} says that {me:?} has been removed from the group. If that was a mistake, add it again with an empty \
         data directory (`hovercraft cluster add`)"
    )]
    Removed {
        /// The node that has reported the change of the membership.
        by: NodeId,
        /// The identity of this node.
        me: MemberId,
    },
    /// The group executes a version of the service with which this program is incompatible
    /// (protocol.md §7.11).
    #[error(transparent)]
    Incompatible(Incompatibility),
    /// The group skips an entry on which the service has panicked here, but this node can no longer
    /// restore the state before that entry.
    #[error(
        "the group skips entry {index}, on which the service has panicked, but this node has no snapshot from before \
         it. Start the node again: with durability `os` or `sync` it executes its log without the entry, and with \
         `memory` it receives the state of another node"
    )]
    CannotSkip {
        /// Index of the log entry that the group skips, because the service has panicked on it.
        index: LogIndex,
    },
    /// The cluster has decided to skip a log entry that this node has already executed, so this
    /// node's state differs from that of the other replicas.
    #[error(
        "the group skips entry {index}, but this node has executed it, so its state differs from that of the others. \
         Keep its data directory for an investigation, and start it with another directory, so that it \
         joins as a new member"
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

    /// Whether the node needs data that its disk has damaged. Its next start repairs that
    /// (protocol.md §7.5), so its driver starts it again.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Damaged(_)))
    }
}
