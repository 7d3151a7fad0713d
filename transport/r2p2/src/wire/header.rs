//! [`Header`]: everything in front of the body, as a value.

use std::fmt;

use super::packet::field;
use super::{Extensions, HEADER_LEN, HEADER_LEN_MAX, MAGIC, Packet, ParseError};

/// Type of a message (docs/internals/protocol/wire.md#header).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum MessageType {
    /// Request from a client to a server.
    Request = 0,
    /// Reply from a server to a client.
    Response,
    /// Notice from a server to a gateway or router that it has answered a request.
    Feedback,
    /// A server asks the client for the remaining or missing packets of a request.
    Ack,
    /// A gateway, router or server did not accept a request.
    Drop,
    /// Message between servers that expects a [`RaftReply`](Self::RaftReply).
    RaftRequest,
    /// Reply to a [`RaftRequest`](Self::RaftRequest).
    RaftReply,
    /// Message between servers that expects no reply.
    RaftMessage,
    /// Message of the service to a client, which has not asked for it
    /// (docs/internals/protocol/services.md#events).
    Event,
}

/// How gateways and routers handle a request (docs/internals/protocol/wire.md#header).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Policy {
    /// A router chooses the server.
    LoadBalanced = 0,
    /// The message goes to its destination address. Responses, ACKs and DROPs always have this
    /// policy.
    Fixed,
    /// The request goes to a group of replicas, which orders it in its log.
    Replicated,
    /// Like `Replicated`, and the client expects the request to be read-only. Servers treat that as
    /// a hint and never rely on it
    /// (docs/internals/protocol/invariants.md#the-service-classifies-requests).
    ReplicatedNoSideEffects,
}

/// The header of an R2P2 packet in parsed form: everything in front of the body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Type of the message.
    pub kind: MessageType,
    /// How the network may route the message.
    pub policy: Policy,
    /// Whether this is the first packet of its message.
    pub first: bool,
    /// Whether this is the last packet of its message.
    pub last: bool,
    /// The client's number for the request.
    pub rid: u16,
    /// In the first packet of a message, the number of packets in that message. In each later
    /// packet, that packet's index.
    pub order: u16,
    /// Extensions. The C implementation understands none.
    pub extensions: Extensions,
}

impl Header {
    /// Parses the header of a packet.
    ///
    /// # Errors
    ///
    /// [`ParseError`] if an extension is malformed, has an unknown value, or occurs twice.
    #[inline]
    pub fn parse<T: AsRef<[u8]>>(packet: &Packet<T>) -> Result<Self, ParseError> {
        let with = |extensions| Self {
            kind: packet.kind(),
            policy: packet.policy(),
            first: packet.is_first(),
            last: packet.is_last(),
            rid: packet.rid(),
            order: packet.order(),
            extensions,
        };
        if packet.header_len() == HEADER_LEN {
            return Ok(with(Extensions::default()));
        }
        let raw = packet.raw_extensions();
        match Extensions::parse_usual(raw.clone()) {
            Some(extensions) => Ok(with(extensions)),
            None => Extensions::parse(raw).map(with),
        }
    }

    /// Returns the number of bytes that [`emit`](Self::emit) writes.
    #[inline]
    pub fn header_len(&self) -> usize {
        self.extensions.header_len()
    }

    /// Writes the header to the front of `buffer` and ignores the previous contents.
    ///
    /// # Panics
    ///
    /// If `buffer` is shorter than [`header_len`](Self::header_len).
    #[inline(always)]
    pub fn emit(&self, buffer: &mut [u8]) {
        let len = self.header_len();
        let buffer = &mut buffer[..len];
        let (fixed, extensions) = buffer.split_at_mut(HEADER_LEN);
        fixed[field::MAGIC] = MAGIC;
        fixed[field::HEADER_SIZE] = len as u8; // `HEADER_LEN_MAX` fits in a byte.
        fixed[field::TYPE_POLICY] = (self.kind as u8) << 4 | self.policy as u8;
        fixed[field::FLAGS] =
            if self.first { field::FIRST } else { 0 } | if self.last { field::LAST } else { 0 };
        fixed[field::RID].copy_from_slice(&self.rid.to_be_bytes());
        fixed[field::ORDER].copy_from_slice(&self.order.to_be_bytes());
        if !extensions.is_empty() {
            self.extensions.emit(extensions);
        }
    }

    /// Returns whether the client waits for an ACK before it sends the remaining packets
    /// (docs/internals/protocol/wire.md#multi-packet-messages). That is the case for the first
    /// packet of a multi-packet request without `no_handshake`.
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
            _ => return None,
        })
    }

    /// Returns whether messages of this type always have a single packet.
    pub const fn is_control(self) -> bool {
        matches!(self, Self::Feedback | Self::Ack | Self::Drop)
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
    /// Writes one line in the style of tcpdump.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "R2P2 {} {} rid {}", self.kind, self.policy, self.rid)?;
        match (self.first, self.last) {
            (true, true) => {}
            (true, false) => write!(f, ", first of {}", self.order)?,
            (false, false) => write!(f, ", packet {}", self.order)?,
            (false, true) => write!(f, ", packet {} last", self.order)?,
        }
        write!(f, "{}", self.extensions)
    }
}
