//! The internal messages that the aggregator reads or writes. The rest are in `hovercraft-core`.
//!
//! Each message is an R2P2 RAFT_MSG that starts with an [`Envelope`], and is encoded in network
//! byte order. Parsing never panics or allocates more than the message's length. See
//! docs/internals/protocol/messages.md.

mod acknowledgement;
mod append;
mod arming;
mod audience;
mod codec;

pub use acknowledgement::{AppendAck, Reject};
pub use append::{APPEND_LEN, AppendHead};
pub use arming::{AggCommit, Arm, ArmMember, Armed, MEMBERS_MAX, MemberProgress};
pub(crate) use audience::parse_single_packet_message;
pub use audience::{is_for_aggregator, may_come_from_aggregator};
pub use codec::{MessageError, Reader, Writer};

use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId, Term};

/// The wire version of all internal messages, including those in `hovercraft-core`. Nodes reject
/// other versions.
///
/// Changing a layout requires a new version and a new [`Format`](crate::Format).
pub const VERSION: u8 = 13;

/// Encoded length of an [`Envelope`], in bytes.
pub const ENVELOPE_LEN: usize = 48;

/// Exclusive bound on terms and indexes, so that arithmetic on them can't overflow. See
/// docs/internals/protocol/raft-crate.md.
pub const NUMBER_MAX: u64 = 1 << 62;

/// Message kind codes.
pub mod kind {
    /// An [`Append`](super::AppendHead).
    pub const APPEND: u8 = 1;
    /// An [`AppendAck`](super::AppendAck).
    pub const APPEND_ACK: u8 = 2;
    /// An [`Arm`](super::Arm).
    pub const ARM: u8 = 20;
    /// An [`Armed`](super::Armed).
    pub const ARMED: u8 = 21;
    /// An [`AggCommit`](super::AggCommit).
    pub const AGG_COMMIT: u8 = 22;
}

/// The header of every internal message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Envelope {
    /// The sender's group.
    pub group: GroupId,
    /// The sender. An aggregator uses node 0, incarnation 0.
    pub from: MemberId,
    /// The sender's cluster, as far as it knows.
    pub cluster: ClusterId,
    /// Distinguishes processes with the same member id. Durable nodes keep it across restarts.
    pub boot_id: u64,
    /// The sender's term. Vote requests and replies use the election's term, and an aggregator uses
    /// its leader's.
    pub term: Term,
    /// Number of the last write batch that the sender stored on disk, or 0 if it stores nothing.
    pub stored: u64,
    /// A random number that, unlike `boot_id`, changes on every restart.
    pub process: u32,
}

impl Envelope {
    /// Creates an envelope for a sender with no known cluster and nothing on disk.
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

    /// Starts a message with this envelope, and returns a writer for the rest.
    pub fn emit(&self, kind: u8) -> Writer {
        let mut writer = Writer::with_headroom(0, 128);
        self.write(kind, &mut writer);
        writer
    }

    /// Encodes the envelope for a message of the given `kind`.
    pub fn write(&self, kind: u8, writer: &mut Writer) {
        writer.u8(VERSION);
        writer.u8(kind);
        writer.u16(self.from.node().0);
        writer.u32(self.from.incarnation().0);
        writer.u64(self.cluster.0);
        writer.u64(self.boot_id);
        writer.u64(self.term);
        writer.u64(self.stored);
        writer.u32(self.group.0);
        writer.u32(self.process);
    }

    /// Parses an envelope and the message's kind.
    pub fn parse(reader: &mut Reader<'_>) -> Result<(Self, u8), MessageError> {
        let version = reader.u8()?;
        if version != VERSION {
            return Err(MessageError::Version {
                theirs: version,
                ours: VERSION,
            });
        }

        let kind = reader.u8()?;
        let node = NodeId(reader.u16()?);
        let is_aggregator = matches!(kind, kind::ARMED | kind::AGG_COMMIT);
        if (node == NodeId::NONE) != is_aggregator || node.0 > NodeId::MAX {
            return Err(MessageError::BadValue("node id"));
        }

        let envelope = Self {
            from: MemberId::new(node, Incarnation(reader.u32()?)),
            cluster: ClusterId(reader.u64()?),
            boot_id: reader.u64()?,
            term: reader.term_or_index()?,
            stored: reader.u64()?,
            group: GroupId(reader.u32()?),
            process: reader.u32()?,
        };
        Ok((envelope, kind))
    }
}

/// An internal message, decoded only as far as the aggregator needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AggregatorInput {
    /// An Append, without its entries.
    Append(AppendHead),
    /// An acknowledgement of an Append or Heartbeat.
    AppendAck(AppendAck),
    /// A request to arm the aggregator.
    Arm(Arm),
    /// Any other message.
    Other,
}

impl AggregatorInput {
    /// Parses the envelope and the relevant part of a message.
    pub fn parse(bytes: &[u8]) -> Result<(Envelope, Self), MessageError> {
        let mut reader = Reader::new(bytes);
        let (envelope, kind) = Envelope::parse(&mut reader)?;
        let input = match kind {
            kind::APPEND => Self::Append(AppendHead::parse(&mut reader)?),
            kind::APPEND_ACK => {
                let ack = AppendAck::parse(&mut reader)?;
                reader.expect_end()?;
                Self::AppendAck(ack)
            }
            kind::ARM => {
                let arm = Arm::parse(&mut reader)?;
                reader.expect_end()?;
                Self::Arm(arm)
            }
            _ => Self::Other,
        };

        if envelope.term == 0 && input != Self::Other {
            return Err(MessageError::BadValue("term"));
        }
        Ok((envelope, input))
    }
}

#[cfg(test)]
mod tests;
