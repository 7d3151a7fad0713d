//! Messages between a leader and its aggregator. See docs/internals/protocol/aggregator.md.

use r2p2::Address;

use super::{MessageError, Reader, Writer};
use crate::id::{Incarnation, LogIndex, MemberId, NodeId};

/// The largest group that an aggregator can serve.
pub const MEMBERS_MAX: usize = 16;

/// Asks the aggregator to collect acknowledgements for the term in the envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arm {
    /// Echoed in the reply, so that the leader can recognize late ones.
    pub request: u64,
    /// The leader's latest membership epoch, which is committed and not joint.
    pub epoch: u64,
    /// The term's first index. The aggregator never announces a lower one.
    pub first: LogIndex,
    /// Whether to unicast to each member because multicast isn't working.
    pub unicast: bool,
    /// All members, including the leader.
    pub members: Vec<ArmMember>,
}

/// A member as listed in an [`Arm`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArmMember {
    /// The member's id.
    pub id: MemberId,
    /// `false` for a learner, whose acknowledgements are forwarded but not counted.
    pub voter: bool,
    /// 0 if the leader hasn't heard from the member, in which case the aggregator ignores it.
    pub boot_id: u64,
    /// The source of the member's internal messages, and its destination for unicast.
    pub address: Address,
}

/// The aggregator's reply to an [`Arm`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Armed {
    /// Copied from the [`Arm`].
    pub request: u64,
    /// The new arm id, for the leader to put in its Appends. Never 0 and never reused.
    pub arm: u64,
}

/// Announces the commit index and each member's progress for the term in the envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AggCommit {
    /// The arming that these values belong to.
    pub arm: u64,
    /// The membership epoch that they were counted for.
    pub epoch: u64,
    /// The highest index persisted by a majority of voters, or 0 until that includes the term's
    /// first entry.
    pub commit: LogIndex,
    /// Each member's progress.
    pub members: Vec<MemberProgress>,
}

/// One member's progress in an [`AggCommit`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberProgress {
    /// The member's id.
    pub id: MemberId,
    /// Highest acknowledged index or, for the leader, highest persisted.
    pub matched: LogIndex,
    /// Highest applied index. 0 for the leader until it reports one.
    pub applied: LogIndex,
    /// The [tag](super::AppendAck::tag) from its acknowledgement of `matched`, or 0 if there was
    /// none.
    pub tag: u64,
}

// Encoded lengths in bytes.
const ARM_MEMBER_LEN: usize = 36;
const MEMBER_PROGRESS_LEN: usize = 32;

impl Arm {
    /// Writes the fields.
    pub fn emit(&self, writer: &mut Writer) {
        for number in [self.request, self.epoch, self.first] {
            writer.u64(number);
        }
        writer.u8(self.unicast.into());

        writer.u32(self.members.len() as u32);
        for member in &self.members {
            writer.u16(member.id.node().0);
            writer.u16(u16::from(member.voter));
            writer.u32(member.id.incarnation().0);
            writer.u64(member.boot_id);
            writer.bytes(&member.address.to_bytes());
            // Reserved.
            writer.u16(0);
        }
    }

    /// Parses the fields.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, MessageError> {
        let request = reader.u64()?;
        let epoch = reader.u64()?;
        let first = reader.term_or_index()?;
        if first == 0 {
            return Err(MessageError::BadValue("first index of the term"));
        }
        let unicast = reader.bool()?;

        let count = reader.list_len(MEMBERS_MAX, ARM_MEMBER_LEN, "number of members")?;
        let mut members: Vec<ArmMember> = Vec::with_capacity(count);
        for _ in 0..count {
            let node = parse_node_id(reader)?;
            let voter = match reader.u16()? {
                0 => false,
                1 => true,
                _ => return Err(MessageError::BadValue("flag")),
            };
            let id = MemberId::new(node, Incarnation(reader.u32()?));
            let boot_id = reader.u64()?;
            let address = Address::from_bytes(reader.array()?);
            if reader.u16()? != 0 {
                return Err(MessageError::BadValue("reserved field"));
            }

            if members.iter().any(|other| other.id.node() == node) {
                return Err(MessageError::BadValue("member list"));
            }
            members.push(ArmMember {
                id,
                voter,
                boot_id,
                address,
            });
        }

        Ok(Self {
            request,
            epoch,
            first,
            unicast,
            members,
        })
    }
}

impl Armed {
    /// Writes the fields.
    pub fn emit(&self, writer: &mut Writer) {
        writer.u64(self.request);
        writer.u64(self.arm);
    }

    /// Parses the fields.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            request: reader.u64()?,
            arm: parse_arm_id(reader)?,
        })
    }
}

impl AggCommit {
    /// Writes the fields.
    pub fn emit(&self, writer: &mut Writer) {
        for number in [self.arm, self.epoch, self.commit] {
            writer.u64(number);
        }

        writer.u32(self.members.len() as u32);
        for progress in &self.members {
            writer.u16(progress.id.node().0);
            // Reserved.
            writer.u16(0);
            writer.u32(progress.id.incarnation().0);
            writer.u64(progress.matched);
            writer.u64(progress.applied);
            writer.u64(progress.tag);
        }
    }

    /// Parses the fields.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, MessageError> {
        let arm = parse_arm_id(reader)?;
        let epoch = reader.u64()?;
        let commit = reader.term_or_index()?;

        let count = reader.list_len(MEMBERS_MAX, MEMBER_PROGRESS_LEN, "number of members")?;
        let mut members = Vec::with_capacity(count);
        for _ in 0..count {
            let node = parse_node_id(reader)?;
            if reader.u16()? != 0 {
                return Err(MessageError::BadValue("reserved field"));
            }
            let id = MemberId::new(node, Incarnation(reader.u32()?));
            members.push(MemberProgress {
                id,
                matched: reader.term_or_index()?,
                applied: reader.term_or_index()?,
                tag: reader.u64()?,
            });
        }

        Ok(Self {
            arm,
            epoch,
            commit,
            members,
        })
    }
}

fn parse_node_id(reader: &mut Reader<'_>) -> Result<NodeId, MessageError> {
    let node = NodeId(reader.u16()?);
    if node == NodeId::NONE || node.0 > NodeId::MAX {
        return Err(MessageError::BadValue("node id"));
    }
    Ok(node)
}

fn parse_arm_id(reader: &mut Reader<'_>) -> Result<u64, MessageError> {
    match reader.u64()? {
        0 => Err(MessageError::BadValue("arm id")),
        id => Ok(id),
    }
}
