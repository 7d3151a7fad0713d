//! The messages that tell a slow read from a lost one. See
//! docs/internals/protocol/slow-reads.md.

use bytes::Bytes;

use super::control::write_control;
use super::{Extensions, Mark, MessageType, Policy};

/// Which nodes may start a read that was retransmitted after a timeout. Writes ignore it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Retry {
    /// Only the node that was given the original, because it may still be executing that.
    SameNode = 1,
    /// Any node that receives this copy.
    AnyNode,
    /// None. This is the rest of a partly answered bundle, which the leader can't find in its log
    /// and would take for a new request.
    NoNode,
    /// The one node that the leader chooses, because the first has stayed silent.
    LeadersChoice,
}

impl Retry {
    /// The lower bits of a request's mark hold its [`Pressure`](super::Pressure).
    const SHIFT: u8 = 2;

    /// Decodes a request's mark. Returns `None` if the request hasn't timed out yet.
    #[inline]
    pub const fn of(mark: Mark) -> Option<Self> {
        match mark.to_bits() >> Self::SHIFT {
            0 => None,
            1 => Some(Self::SameNode),
            3 => Some(Self::NoNode),
            4 => Some(Self::LeadersChoice),
            _ => Some(Self::AnyNode),
        }
    }

    /// Whether the copy asks about the read, as opposed to moving it to another node.
    pub const fn is_question(self) -> bool {
        matches!(self, Self::SameNode | Self::NoNode)
    }

    /// Encodes this value in a request's `mark`.
    pub const fn added_to(self, mark: Mark) -> Mark {
        Mark::from_bits(mark.to_bits() | ((self as u8) << Self::SHIFT))
    }
}

/// Why a node sends IN_PROGRESS. Encoded in the *entry index* extension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The node has queued a retransmitted read, or a pull for its reply, for the service's thread.
    Queued,
    /// The node received a retransmission of a read that it is executing.
    Retransmission,
    /// The node received the poll with this number, which starts at 1.
    Poll(u64),
    /// The read was stuck in the node's queue. It won't start there, so the client must move it or
    /// give it up.
    Withdrawn,
}

impl Notice {
    /// Polls from this number on are a *last call*: the node must withdraw the read unless it has
    /// begun, because its client is unlikely to wait until it would end.
    pub const LAST_CALL: u64 = 1 << 62;

    /// Whether this answers a [last call](Self::LAST_CALL).
    pub const fn is_last_call(self) -> bool {
        matches!(self, Self::Poll(Self::LAST_CALL..))
    }

    /// Decodes the header of an IN_PROGRESS packet.
    pub const fn of(extensions: &Extensions) -> Self {
        match extensions.entry_index {
            None => Self::Queued,
            Some(0) => Self::Retransmission,
            Some(u64::MAX) => Self::Withdrawn,
            Some(number) => Self::Poll(number),
        }
    }
}

/// Builds an IN_PROGRESS packet. `read` must have the read's session, cluster and reply key.
pub fn write_in_progress(rid: u16, read: Extensions, notice: Notice) -> Bytes {
    let entry_index = match notice {
        Notice::Queued => None,
        Notice::Retransmission => Some(0),
        Notice::Poll(number) => Some(number),
        Notice::Withdrawn => Some(u64::MAX),
    };
    let extensions = Extensions {
        entry_index,
        ..read
    };
    write_control(MessageType::InProgress, Policy::Fixed, rid, extensions, &[])
}

/// Builds a poll, which asks whether a read is still in progress. It has no body, so it can never
/// start another execution.
pub(crate) fn write_poll(policy: Policy, rid: u16, read: Extensions, number: u64) -> Bytes {
    let extensions = Extensions {
        entry_index: Some(number),
        ..read
    };
    write_control(MessageType::Request, policy, rid, extensions, &[])
}
