//! Messages between a leader and its aggregator: Arm, Armed and AggCommit
//! (docs/internals/protocol/aggregator.md).

use r2p2::Address;

use super::{MessageError, Reader, Writer};
use crate::id::{Incarnation, LogIndex, MemberId, NodeId};

/// Limit on the members of a group that an aggregator serves.
pub const MEMBERS_MAX: usize = 16;

/// A leader's request that the aggregator collect the group's acknowledgements from now on. The
/// envelope has the leader's term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arm {
    /// The leader's number for this request. The reply echoes it, so that the leader does not
    /// mistake a late reply for the current one.
    pub request: u64,
    /// Version number (epoch) of the latest membership in the leader's log. That membership is
    /// committed, and is not a joint configuration.
    pub epoch: u64,
    /// Index of the first entry of the term. The aggregator never announces a lower index.
    pub first: LogIndex,
    /// Whether the aggregator must send its messages to each member by unicast, because multicast
    /// does not work.
    pub unicast: bool,
    /// All members, including the leader.
    pub members: Vec<ArmMember>,
}

/// A member of the group, as the leader describes it in the Arm message that sets up the aggregator
/// of acknowledgements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArmMember {
    /// Identity of the member.
    pub id: MemberId,
    /// Whether the member votes. The aggregator forwards the acknowledgements of learners without
    /// counting them.
    pub voter: bool,
    /// The random id that the member drew when it started without data
    /// (docs/internals/protocol/restart.md). If the leader has not heard from the member, it is 0,
    /// and the aggregator ignores the member.
    pub boot_id: u64,
    /// Source address of the member's internal messages. Without multicast, the aggregator also
    /// sends to this address.
    pub address: Address,
}

/// The aggregator's reply to an [`Arm`], with which a leader asks it to collect the followers'
/// acknowledgements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Armed {
    /// Request number copied from the leader's `Arm` message, which asks the aggregator to collect
    /// acknowledgements. The leader uses the number to recognize late replies.
    pub request: u64,
    /// Id of this activation of the aggregator. The leader puts it into an Append to make followers
    /// acknowledge to the aggregator. It is never 0, and never reused.
    pub arm: u64,
}

/// The aggregator's message with the commit index and the acknowledged indexes of all members. The
/// envelope has the term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AggCommit {
    /// The id that the aggregator assigned when the leader set it up. All values in this message
    /// refer to that setup.
    pub arm: u64,
    /// Epoch (version number) of the cluster membership to which the indexes in this message refer.
    pub epoch: u64,
    /// The commit index: the highest log index that a majority of the voters has persisted. It is 0
    /// until a majority has persisted the first entry of the current term.
    pub commit: LogIndex,
    /// For each member of the group, the log indexes that it has acknowledged.
    pub members: Vec<Figures>,
}

/// Acknowledged indexes of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Figures {
    /// Identity of the member.
    pub id: MemberId,
    /// Highest acknowledged index. For the leader it is the highest persisted index.
    pub matched: LogIndex,
    /// Highest log index that the member has applied. For the leader it is 0 until the leader
    /// reports it.
    pub applied: LogIndex,
    /// [Authentication tag](super::AppendAck::tag) that proves that this member has acknowledged
    /// the log up to `matched`; 0 if its acknowledgement had none.
    pub tag: u64,
}

/// Encoded length in bytes of one member in an Arm message, with which a leader sets up the
/// aggregator.
const ARM_MEMBER_LEN: usize = 36;

/// Length in bytes of one member's record in an AggCommit, the aggregator's summary of the members'
/// acknowledgements.
const FIGURES_LEN: usize = 32;

impl Arm {
    /// Writes the fields.
    pub fn emit(&self, to: &mut Writer) {
        for number in [self.request, self.epoch, self.first] {
            to.u64(number);
        }
        to.u8(self.unicast.into());
        to.u32(self.members.len() as u32);
        for member in &self.members {
            to.u16(member.id.node().0);
            to.u16(u16::from(member.voter));
            to.u32(member.id.incarnation().0);
            to.u64(member.boot_id);
            to.bytes(&member.address.to_bytes());
            to.u16(0);
        }
    }

    /// Parses the fields.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid, or if a member occurs twice.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let request = from.u64()?;
        let epoch = from.u64()?;
        let first = from.number()?;
        if first == 0 {
            return Err(MessageError::BadValue("first index of the term"));
        }
        let unicast = from.bool()?;
        let count = from.count(MEMBERS_MAX, ARM_MEMBER_LEN, "number of members")?;
        let mut members: Vec<ArmMember> = Vec::with_capacity(count);
        for _ in 0..count {
            let node = node(from)?;
            let voter = match from.u16()? {
                0 => false,
                1 => true,
                _ => return Err(MessageError::BadValue("flag")),
            };
            let id = MemberId::new(node, Incarnation(from.u32()?));
            let boot_id = from.u64()?;
            let address = Address::from_bytes(from.array()?);
            if from.u16()? != 0 {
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
    /// Appends the wire encoding of this message's fields to `to`.
    pub fn emit(&self, to: &mut Writer) {
        to.u64(self.request);
        to.u64(self.arm);
    }

    /// Parses the fields of an `Armed` message, the aggregator's reply to a leader that sets it up.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            request: from.u64()?,
            arm: arm_id(from)?,
        })
    }
}

impl AggCommit {
    /// Encodes the fields of this message into `to`.
    pub fn emit(&self, to: &mut Writer) {
        for number in [self.arm, self.epoch, self.commit] {
            to.u64(number);
        }
        to.u32(self.members.len() as u32);
        for figures in &self.members {
            to.u16(figures.id.node().0);
            to.u16(0);
            to.u32(figures.id.incarnation().0);
            to.u64(figures.matched);
            to.u64(figures.applied);
            to.u64(figures.tag);
        }
    }

    /// Parses the fields.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let arm = arm_id(from)?;
        let epoch = from.u64()?;
        let commit = from.number()?;
        let count = from.count(MEMBERS_MAX, FIGURES_LEN, "number of members")?;
        let mut members = Vec::with_capacity(count);
        for _ in 0..count {
            let node = node(from)?;
            if from.u16()? != 0 {
                return Err(MessageError::BadValue("reserved field"));
            }
            let id = MemberId::new(node, Incarnation(from.u32()?));
            members.push(Figures {
                id,
                matched: from.number()?,
                applied: from.number()?,
                tag: from.u64()?,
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

fn node(from: &mut Reader<'_>) -> Result<NodeId, MessageError> {
    let node = NodeId(from.u16()?);
    let good = node != NodeId::NONE && node.0 <= NodeId::MAX;
    if good {
        Ok(node)
    } else {
        Err(MessageError::BadValue("node id"))
    }
}

fn arm_id(from: &mut Reader<'_>) -> Result<u64, MessageError> {
    match from.u64()? {
        0 => Err(MessageError::BadValue("arm id")),
        id => Ok(id),
    }
}
