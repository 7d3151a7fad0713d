use std::fmt;

use super::packet::field;
use super::{Extensions, HEADER_LEN, HEADER_LEN_MAX, MAGIC, Packet, ParseError};

/// Message type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum MessageType {
    /// Request from a client to a server.
    Request = 0,
    /// Reply from a server to a client.
    Response,
    /// Tells a gateway or router that a request was answered.
    Feedback,
    /// Asks a client for the remaining or missing packets of a request.
    Ack,
    /// Tells a client that its request was refused.
    Drop,
    /// Message between servers that expects a [`RaftReply`](Self::RaftReply).
    RaftRequest,
    /// Reply to a [`RaftRequest`](Self::RaftRequest).
    RaftReply,
    /// Message between servers that expects no reply.
    RaftMessage,
    /// Unsolicited message from the service to a client.
    Event,
    /// Tells a client that its read is being executed.
    ///
    /// No single bit flip turns 13 into another type that clients accept, as it would with 9.
    InProgress = 13,
}

/// How gateways and routers handle a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Policy {
    /// A router chooses the server.
    LoadBalanced = 0,
    /// Goes straight to its destination. Used by all responses, ACKs and DROPs.
    Fixed,
    /// Goes to a replica group, which orders it in its log.
    Replicated,
    /// Like `Replicated`, with a read-only hint that servers never rely on
    /// (docs/internals/protocol/invariants.md#the-service-classifies-requests).
    ReplicatedNoSideEffects,
}

/// A parsed packet header, including extensions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Message type.
    pub kind: MessageType,
    /// Routing policy.
    pub policy: Policy,
    /// Whether this is the first packet of its message.
    pub first: bool,
    /// Whether this is the last packet of its message.
    pub last: bool,
    /// Request id, chosen by the client.
    pub rid: u16,
    /// The packet count in a first packet, otherwise the packet's index.
    pub order: u16,
    /// Optional fields.
    pub extensions: Extensions,
}

impl Header {
    /// Parses a packet's header. Fails if an extension is malformed or repeated.
    #[inline(always)]
    pub fn parse<T: AsRef<[u8]>>(packet: &Packet<T>) -> Result<Self, ParseError> {
        if packet.header_len() == HEADER_LEN {
            return Ok(Self::of_packet(packet, Extensions::default()));
        }

        match Extensions::parse_common(packet.raw_extensions()) {
            Some(extensions) => Ok(Self::of_packet(packet, extensions)),
            None => Self::parse_uncommon(packet),
        }
    }

    // Out of line, so that the common path doesn't have to keep its values across this call.
    #[inline(never)]
    fn parse_uncommon<T: AsRef<[u8]>>(packet: &Packet<T>) -> Result<Self, ParseError> {
        let extensions = Extensions::parse(packet.raw_extensions())?;
        Ok(Self::of_packet(packet, extensions))
    }

    #[inline(always)]
    fn of_packet<T: AsRef<[u8]>>(packet: &Packet<T>, extensions: Extensions) -> Self {
        Self {
            kind: packet.kind(),
            policy: packet.policy(),
            first: packet.is_first(),
            last: packet.is_last(),
            rid: packet.rid(),
            order: packet.order(),
            extensions,
        }
    }

    /// Returns the number of bytes that [`emit`](Self::emit) writes.
    #[inline]
    pub fn header_len(&self) -> usize {
        self.extensions.header_len()
    }

    /// Writes the header to the front of `buffer`.
    ///
    /// # Panics
    ///
    /// Panics if `buffer` is shorter than [`header_len`](Self::header_len).
    #[inline(always)]
    pub fn emit(&self, buffer: &mut [u8]) {
        let len = self.header_len();
        let (fixed, extensions) = buffer[..len].split_at_mut(HEADER_LEN);
        let first = if self.first { field::FIRST } else { 0 };
        let last = if self.last { field::LAST } else { 0 };

        fixed[field::MAGIC] = MAGIC;
        fixed[field::HEADER_SIZE] = len as u8; // `HEADER_LEN_MAX` fits in a byte.
        fixed[field::TYPE_POLICY] = (self.kind as u8) << 4 | self.policy as u8;
        fixed[field::FLAGS] = first | last;
        fixed[field::RID].copy_from_slice(&self.rid.to_be_bytes());
        fixed[field::ORDER].copy_from_slice(&self.order.to_be_bytes());

        if !extensions.is_empty() {
            self.extensions.emit(extensions);
        }
    }

    /// Returns whether the client is waiting for an ACK before sending the rest of this request.
    pub const fn wants_ack(&self) -> bool {
        matches!(self.kind, MessageType::Request)
            && self.first
            && !self.last
            && !self.extensions.no_handshake
    }
}

const _: () = assert!(Extensions::HEADER_LEN_MAX <= HEADER_LEN_MAX);

impl MessageType {
    pub(super) const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::Request,
            1 => Self::Response,
            2 => Self::Feedback,
            3 => Self::Ack,
            4 => Self::Drop,
            5 => Self::RaftRequest,
            6 => Self::RaftReply,
            7 => Self::RaftMessage,
            8 => Self::Event,
            13 => Self::InProgress,
            _ => return None,
        })
    }

    /// Returns whether this is a control message, which is always a single packet.
    pub const fn is_control(self) -> bool {
        matches!(
            self,
            Self::Feedback | Self::Ack | Self::Drop | Self::InProgress
        )
    }
}

impl Policy {
    pub(super) const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::LoadBalanced,
            1 => Self::Fixed,
            2 => Self::Replicated,
            3 => Self::ReplicatedNoSideEffects,
            _ => return None,
        })
    }
}

impl fmt::Display for MessageType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Request => "REQUEST",
            Self::Response => "RESPONSE",
            Self::Feedback => "FEEDBACK",
            Self::Ack => "ACK",
            Self::Drop => "DROP",
            Self::RaftRequest => "RAFT_REQ",
            Self::RaftReply => "RAFT_REP",
            Self::RaftMessage => "RAFT_MSG",
            Self::Event => "EVENT",
            Self::InProgress => "IN_PROGRESS",
        })
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LoadBalanced => "load-balanced",
            Self::Fixed => "fixed",
            Self::Replicated => "replicated",
            Self::ReplicatedNoSideEffects => "replicated-no-se",
        })
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "R2P2 {} {} rid {}", self.kind, self.policy, self.rid)?;
        if self.first && !self.last {
            write!(f, ", first of {}", self.order)?;
        } else if !self.first {
            let suffix = if self.last { " last" } else { "" };
            write!(f, ", packet {}{suffix}", self.order)?;
        }
        write!(f, "{}", self.extensions)
    }
}
