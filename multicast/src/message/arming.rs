//! Messages between a leader and its aggregator: Arm, Armed and AggCommit (protocol.md §8).

use r2p2::Address;

use super::{MessageError, Reader, Writer};
use crate::id::{Incarnation, LogIndex, MemberId, NodeId};

/// Limit on the members of a group that an aggregator serves.
pub const MEMBERS_MAX: usize = 16;

/// Request of a leader to collect acknowledgements from now on. The envelope has the leader's term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arm {
    /// The leader's number for this request. The reply repeats it, so that a late reply is not
    /// taken for another.
    pub request: u64,
    /// Epoch of the latest membership in the leader's log. That membership is committed and not
    /// joint.
    pub epoch: u64,
    /// Index of the first entry of the term. The aggregator never announces a lower index.
    pub first: LogIndex,
    /// Whether the aggregator must send copies, because multicast does not work.
    pub unicast: bool,
    /// All members, including the leader.
    pub members: Vec<ArmMember>,
}

/// A member as known to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArmMember {
    /// Identity of the member.
    pub id: MemberId,
    /// Whether the member votes. The aggregator forwards the acknowledgements of learners without
    /// counting them.
    pub voter: bool,
    /// Boot id of the member's process (protocol.md §7.5), or 0 if the leader has not heard from
    /// it. Then this arming ignores the member.
    pub boot_id: u64,
    /// Source address of its internal messages, and their destination if there is no multicast.
    pub address: Address,
}

/// Reply of the aggregator to an [`Arm`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Armed {
    /// Number of the request.
    pub request: u64,
    /// Id of this arming. It is never 0, and no other arming ever has the same id.
    pub arm: u64,
}

/// Commit index and acknowledgements of all members. The envelope has the term.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AggCommit {
    /// Id of the arming to which all values belong.
    pub arm: u64,
    /// Epoch of the membership.
    pub epoch: u64,
    /// Highest index that a majority of the voters has persisted. 0 until this covers the first
    /// entry of the term.
    pub commit: LogIndex,
    /// Acknowledgements of each member.
    pub members: Vec<Figures>,
}

/// Acknowledged indexes of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Figures {
    /// Identity of the member.
    pub id: MemberId,
    /// Highest acknowledged index. For the leader it is the highest persisted index.
    pub matched: LogIndex,
    /// Highest applied index. For the leader it is 0 until the leader states it.
    pub applied: LogIndex,
    /// [Tag](super::AppendAck::tag) of the acknowledgement of `matched`; 0 if there was none.
    pub tag: u64,
}

/// Length of a member in an Arm, in bytes.
const ARM_MEMBER_LEN: usize = 36;

/// Length of a member in an AggCommit, in bytes.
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
        let (request, epoch, first) = (from.u64()?, from.u64()?, from.number()?);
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
            members.push(ArmMember { id, voter, boot_id, address });
        }
        Ok(Self { request, epoch, first, unicast, members })
    }
}

impl Armed {
    /// Writes the fields.
    pub fn emit(&self, to: &mut Writer) {
        to.u64(self.request);
        to.u64(self.arm);
    }

    /// Parses the fields.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self { request: from.u64()?, arm: arm_id(from)? })
    }
}

impl AggCommit {
    /// Writes the fields.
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
        let (arm, epoch, commit) = (arm_id(from)?, from.u64()?, from.number()?);
        let count = from.count(MEMBERS_MAX, FIGURES_LEN, "number of members")?;
        let mut members = Vec::with_capacity(count);
        for _ in 0..count {
            let node = node(from)?;
            if from.u16()? != 0 {
                return Err(MessageError::BadValue("reserved field"));
            }
            let id = MemberId::new(node, Incarnation(from.u32()?));
            members.push(Figures { id, matched: from.number()?, applied: from.number()?, tag: from.u64()? });
        }
        Ok(Self { arm, epoch, commit, members })
    }
}

fn node(from: &mut Reader<'_>) -> Result<NodeId, MessageError> {
    let node = NodeId(from.u16()?);
    let good = node != NodeId::NONE && node.0 <= NodeId::MAX;
    if good { Ok(node) } else { Err(MessageError::BadValue("node id")) }
}

fn arm_id(from: &mut Reader<'_>) -> Result<u64, MessageError> {
    match from.u64()? {
        0 => Err(MessageError::BadValue("arm id")),
        id => Ok(id),
    }
}
