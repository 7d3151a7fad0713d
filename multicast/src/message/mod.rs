//! Messages between nodes, as far as the aggregator reads or writes them
//! (docs/internals/protocol/messages.md, docs/internals/protocol/aggregator.md). They have fixed
//! layouts in network byte order, with 64-bit terms and indexes. Crate `hovercraft-core` has the
//! messages that only nodes read.
//!
//! Every message is one R2P2 message of type RAFT_MSG and starts with an [`Envelope`]. An
//! aggregator receives [`Arm`], the head of an Append ([`AppendHead`]) and [`AppendAck`], and sends
//! [`Armed`] and [`AggCommit`]. Parsing never panics, and never allocates more than the length of
//! the message.

mod acknowledgement;
mod append;
mod arming;
mod audience;
mod codec;

pub use acknowledgement::{AppendAck, Reject};
pub use append::{APPEND_LEN, AppendHead};
pub use arming::{AggCommit, Arm, ArmMember, Armed, Figures, MEMBERS_MAX};
pub(crate) use audience::whole_message;
pub use audience::{is_for_aggregator, may_come_from_aggregator};
pub use codec::{MessageError, Reader, Writer};

use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId, Term};

/// Version of the layouts of all messages, also of those in `hovercraft-core`. Nodes refuse
/// messages of other versions.
///
/// A changed layout needs a new version, and a new [`Format`](crate::Format) in which nodes write
/// it.
pub const VERSION: u8 = 9;

/// Length in bytes of the envelope, the header of every message between nodes.
pub const ENVELOPE_LEN: usize = 48;

/// Exclusive upper bound on terms and indexes in messages. Arithmetic on smaller numbers cannot
/// overflow (docs/internals/protocol/raft-crate.md).
pub const NUMBER_MAX: u64 = 1 << 62;

/// Numbers of the message kinds that the aggregator reads or writes.
pub mod kind {
    /// Kind number of an [`Append`](super::AppendHead) message.
    pub const APPEND: u8 = 1;
    /// Kind number of an [`AppendAck`](super::AppendAck) message.
    pub const APPEND_ACK: u8 = 2;
    /// Kind number of an [`Arm`](super::Arm) message, with which a leader activates the aggregator.
    pub const ARM: u8 = 20;
    /// Kind number of an [`Armed`](super::Armed) message, with which the aggregator confirms a
    /// leader's request to use it.
    pub const ARMED: u8 = 21;
    /// Kind number of an [`AggCommit`](super::AggCommit) message, with which the aggregator
    /// announces the commit index.
    pub const AGG_COMMIT: u8 = 22;
}

/// Header of every internal message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Envelope {
    /// Id of the replication group.
    pub group: GroupId,
    /// Sender. Node 0 with incarnation 0 means an aggregator, which is not a member.
    pub from: MemberId,
    /// Cluster of the sender, as far as it is known
    /// (docs/internals/protocol/clusters.md#cluster-id).
    pub cluster: ClusterId,
    /// Random number that the sender drew when it started without data; a durable node keeps it
    /// across restarts. It distinguishes two processes with the same member id
    /// (docs/internals/protocol/restart.md).
    pub boot_id: u64,
    /// Raft term of the sender. In a vote request and its reply, it is the term of the election.
    /// The aggregator, a process that merges the followers' acknowledgements, sends [`Armed`] and
    /// [`AggCommit`] with the term of the leader that set it up.
    pub term: Term,
    /// Number of the last batch of writes that the sender has stored on its disk; 0 if it stores
    /// nothing.
    pub stored: u64,
    /// Random number that the sending process chose when it started. It changes with every restart,
    /// unlike `boot_id`, which a node with a disk keeps across restarts.
    pub process: u32,
}

impl Envelope {
    /// Creates the envelope (common header) of a message between nodes. It states that the sender
    /// does not know the cluster id, and has stored nothing on disk.
    pub const fn new(group: GroupId, from: MemberId, boot_id: u64, term: Term) -> Self {
        Self {
            group,
            from,
            cluster: ClusterId::UNKNOWN,
            boot_id,
            term,
            stored: 0,
            process: 0,
        }
    }

    /// Starts encoding a message of type `kind` with this envelope as its header. Returns a writer
    /// for the remaining fields.
    pub fn emit(&self, kind: u8) -> Writer {
        let mut to = Writer::behind(0, 128);
        self.write(kind, &mut to);
        to
    }

    /// Writes the header (envelope) with which every message between nodes begins. `kind` is the
    /// message type.
    pub fn write(&self, kind: u8, to: &mut Writer) {
        to.u8(VERSION);
        to.u8(kind);
        to.u16(self.from.node().0);
        to.u32(self.from.incarnation().0);
        to.u64(self.cluster.0);
        to.u64(self.boot_id);
        to.u64(self.term);
        to.u64(self.stored);
        to.u32(self.group.0);
        to.u32(self.process);
    }

    /// Parses the envelope, the header of every message between nodes. Returns it together with the
    /// numeric code of the message type.
    ///
    /// # Errors
    /// [`MessageError`] if the bytes are not a valid envelope. For example, the sender's node id
    /// must be from 1 to [`NodeId::MAX`], or 0 if the sender is an aggregator.
    pub fn parse(from: &mut Reader<'_>) -> Result<(Self, u8), MessageError> {
        let version = from.u8()?;
        if version != VERSION {
            return Err(MessageError::Version {
                theirs: version,
                ours: VERSION,
            });
        }
        let kind = from.u8()?;
        let node = NodeId(from.u16()?);
        let is_aggregator = matches!(kind, kind::ARMED | kind::AGG_COMMIT);
        if (node == NodeId::NONE) != is_aggregator || node.0 > NodeId::MAX {
            return Err(MessageError::BadValue("node id"));
        }
        let from_member = MemberId::new(node, Incarnation(from.u32()?));
        let cluster = ClusterId(from.u64()?);
        let boot_id = from.u64()?;
        let term = from.number()?;
        let stored = from.u64()?;
        let group = GroupId(from.u32()?);
        let process = from.u32()?;
        Ok((
            Self {
                group,
                from: from_member,
                cluster,
                boot_id,
                term,
                stored,
                process,
            },
            kind,
        ))
    }
}

/// A message between nodes, decoded only as far as the aggregator needs it. The aggregator is the
/// process that merges the followers' acknowledgements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Seen {
    /// A leader's Append, without its entries.
    Append(AppendHead),
    /// A member's acknowledgement of the leader's Append or Heartbeat.
    AppendAck(AppendAck),
    /// A leader's request to set up (arm) the aggregator, so that it merges the followers'
    /// acknowledgements in this term.
    Arm(Arm),
    /// Any other message between nodes.
    Other,
}

impl Seen {
    /// Parses the part of a message that an aggregator needs.
    ///
    /// # Errors
    /// [`MessageError`] if this part is malformed.
    pub fn parse(bytes: &[u8]) -> Result<(Envelope, Self), MessageError> {
        let mut from = Reader::new(bytes);
        let (envelope, kind) = Envelope::parse(&mut from)?;
        let seen = match kind {
            // The entries follow. An aggregator does not need them.
            kind::APPEND => Self::Append(AppendHead::parse(&mut from)?),
            kind::APPEND_ACK => {
                let ack = AppendAck::parse(&mut from)?;
                from.end()?;
                Self::AppendAck(ack)
            }
            kind::ARM => {
                let arm = Arm::parse(&mut from)?;
                from.end()?;
                Self::Arm(arm)
            }
            _ => Self::Other,
        };
        if envelope.term == 0 && seen != Self::Other {
            return Err(MessageError::BadValue("term"));
        }
        Ok((envelope, seen))
    }
}

#[cfg(test)]
mod tests;
