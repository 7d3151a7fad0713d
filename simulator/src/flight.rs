//! Datagrams in flight, as seen by the rules that selectively drop them.

use std::fmt;

use bytes::Bytes;
use hovercraft_core::message::{Envelope, Message};
use r2p2::Instant;
use r2p2::message::MessageHead;
use r2p2::server::Via;
use r2p2::wire::{Extensions, Header, MessageType, Packet, Policy};

/// Every value of [`Flight::what`], with the codes of internal messages (see
/// docs/internals/protocol/messages.md).
///
/// A datagram with a flipped bit is `garbage`, whatever it looks like. `protector` covers the
/// encryption layer's challenges and proofs, and the packets it retransmits after a proof.
pub const KINDS: [(&str, &[u8]); 44] = [
    ("request", &[]),
    ("response", &[]),
    ("event", &[]),
    ("ack", &[]),
    ("drop", &[]),
    ("in_progress", &[]),
    ("feedback", &[]),
    ("append", &[1]),
    ("append_ack", &[2]),
    ("heartbeat", &[3]),
    ("commit_notice", &[4]),
    ("read_round", &[36]),
    ("read_ack", &[37]),
    ("vote", &[5]),
    ("vote_reply", &[6]),
    ("timeout_now", &[7]),
    ("fetch", &[8]),
    ("bodies", &[9]),
    ("forward_ids", &[10]),
    ("refused", &[11]),
    ("members_query", &[12]),
    ("members", &[13]),
    ("peer_hello_ack", &[33]),
    ("behind", &[14]),
    ("snapshot_fetch", &[15]),
    ("snapshot_chunk", &[16]),
    ("snapshot_missing", &[17]),
    ("hold", &[18]),
    ("installed", &[19]),
    ("arm", &[20]),
    ("armed", &[21]),
    ("agg_commit", &[22]),
    ("state_hash", &[25]),
    ("locate", &[26]),
    ("located", &[27]),
    ("probe", &[30, 31]),
    ("deaf", &[40]),
    ("slow_service", &[41]),
    ("execution_report", &[42]),
    ("occupation", &[43]),
    ("stands", &[44]),
    ("protector", &[]),
    ("fragment", &[]),
    ("garbage", &[]),
];

/// A sender or receiver of datagrams.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Party {
    /// A node, by id.
    Node(u16),
    /// A client, by number.
    Client(usize),
    /// An aggregator, by number.
    Aggregator(u16),
    /// The gateway or router.
    Gateway,
    /// An address used by the test itself.
    Raw,
}

impl From<u16> for Party {
    fn from(id: u16) -> Self {
        Self::Node(id)
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "n{id}"),
            Self::Client(number) => write!(f, "c{number}"),
            Self::Aggregator(number) => write!(f, "a{number}"),
            Self::Gateway => write!(f, "gateway"),
            Self::Raw => write!(f, "raw"),
        }
    }
}

/// A datagram on its way to one receiver.
#[derive(Clone, Copy, Debug)]
pub struct Flight<'a> {
    /// When it was sent.
    pub at: Instant,
    /// Sender.
    pub from: Party,
    /// Receiver.
    pub to: Party,
    /// Unicast or multicast.
    pub via: Via,
    /// A name from `KINDS`, such as `request` or `append`, or `garbage` if it doesn't parse.
    pub what: &'static str,
    /// The plaintext packet, as written by the sender's core.
    pub packet: &'a Bytes,
    /// The UDP payload, which is sealed if the run protects packets.
    pub wire: &'a Bytes,
}

impl Flight<'_> {
    /// Parses the datagram as an unfragmented internal message.
    pub fn message(&self) -> Option<Message> {
        message(self.packet).map(|(_, message)| message)
    }
}

/// Parses `datagram` as an unfragmented internal message.
pub fn message(datagram: &Bytes) -> Option<(Envelope, Message)> {
    let packet = Packet::new_checked(&datagram[..]).ok()?;
    let header = Header::parse(&packet).ok()?;
    let body = datagram.slice_ref(packet.payload());
    if header.kind != MessageType::RaftMessage || !header.first || !header.last {
        return None;
    }
    Message::parse(&body).ok()
}

/// Builds the [`Flight`] for a plaintext packet, naming its kind from the header.
pub(crate) fn describe<'a>(
    at: Instant,
    from: Party,
    to: Party,
    via: Via,
    packet: &'a Bytes,
) -> Flight<'a> {
    let header = Packet::new_checked(&packet[..]).and_then(|packet| Header::parse(&packet));
    let what = match header.map(|header| header.kind) {
        Err(_) => "garbage",
        Ok(MessageType::Request) => "request",
        Ok(MessageType::Response) => "response",
        Ok(MessageType::Feedback) => "feedback",
        Ok(MessageType::Ack) => "ack",
        Ok(MessageType::Drop) => "drop",
        Ok(MessageType::InProgress) => "in_progress",
        Ok(MessageType::Event) => "event",
        Ok(MessageType::RaftRequest | MessageType::RaftReply | MessageType::RaftMessage) => {
            internal_kind(packet)
        }
    };

    Flight {
        at,
        from,
        to,
        via,
        what,
        packet,
        wire: packet,
    }
}

/// Looks up an internal message's kind without parsing it, since most rules need nothing else.
pub(crate) fn internal_kind(packet: &Bytes) -> &'static str {
    let Ok(view) = Packet::new_checked(&packet[..]) else {
        return "garbage";
    };
    if !view.is_first() {
        return "fragment";
    }
    // The second byte of an internal message is its kind code.
    let Some(code) = view.payload().get(1) else {
        return "fragment";
    };

    KINDS
        .iter()
        .find(|(_, codes)| codes.contains(code))
        .map_or("fragment", |(name, _)| name)
}

pub(crate) fn internal_packets(body: &[u8]) -> Vec<Bytes> {
    const DATAGRAM_MAX: usize = 1472;

    let extensions = Extensions::default();
    let head = MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid: 1,
        extensions,
    };
    head.packets(body, DATAGRAM_MAX).unwrap_or_default()
}
