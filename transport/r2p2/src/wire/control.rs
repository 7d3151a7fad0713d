use std::fmt;
use std::net::IpAddr;

use bytes::Bytes;

use super::{Extensions, HEADER_LEN, Header, MessageType, ParseError, Policy};
use crate::Address;

/// A server's report to a gateway or router that it has answered a request.
///
/// | Bytes | Field |
/// |---|---|
/// | 0..2 | rid |
/// | 2..4 | client port |
/// | 4..20 | client IP address (4..8 in the IPv4-only C implementation) |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Feedback {
    /// The request id.
    pub rid: u16,
    /// The client's address.
    pub client: Address,
}

impl Feedback {
    /// Encoded length in bytes.
    pub const LEN: usize = 2 + Address::LEN;
    /// Length of the C implementation's FEEDBACK packet, in bytes.
    pub const PACKET_LEN: usize = HEADER_LEN + 8;

    /// Parses a single item, which must be 8 or [`LEN`](Self::LEN) bytes long.
    pub fn parse(payload: &[u8]) -> Result<Self, ParseError> {
        let malformed = ParseError::BadFeedback { len: payload.len() };
        let (&[rid_high, rid_low, port_high, port_low], ip) =
            payload.split_first_chunk().ok_or(malformed)?;
        let ip = match *ip {
            [a, b, c, d] => IpAddr::from([a, b, c, d]),
            _ => IpAddr::from(<[u8; 16]>::try_from(ip).map_err(|_| malformed)?),
        };

        let rid = u16::from_be_bytes([rid_high, rid_low]);
        let port = u16::from_be_bytes([port_high, port_low]);
        Ok(Self {
            rid,
            client: Address::new(ip, port),
        })
    }

    /// Encodes the item.
    pub fn emit(&self, payload: &mut [u8; Self::LEN]) {
        payload[0..2].copy_from_slice(&self.rid.to_be_bytes());
        payload[2..4].copy_from_slice(&self.client.port().to_be_bytes());
        payload[4..].copy_from_slice(&self.client.ipv6().octets());
    }
}

impl fmt::Display for Feedback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "feedback for rid {} of {}", self.rid, self.client)
    }
}

/// Builds an ACK, which asks a client for the remaining packets of request `rid`.
pub fn write_ack(rid: u16) -> Bytes {
    write_ack_for(rid, &Extensions::default())
}

/// Like [`write_ack`], but [echoes](Extensions::echo) the `request`'s extensions.
pub fn write_ack_for(rid: u16, request: &Extensions) -> Bytes {
    write_control(MessageType::Ack, Policy::Fixed, rid, request.echo(), b"ACK")
}

/// Builds a DROP, which tells a client that request `rid` was refused.
pub fn write_drop(rid: u16) -> Bytes {
    write_drop_for(rid, &Extensions::default())
}

/// Like [`write_drop`], but [echoes](Extensions::echo) the `request`'s extensions.
pub fn write_drop_for(rid: u16, request: &Extensions) -> Bytes {
    write_control(
        MessageType::Drop,
        Policy::Fixed,
        rid,
        request.echo(),
        b"DROP",
    )
}

/// Builds the DROP for an ordered write that has arrived before the one that it must follow.
pub fn write_early_drop(rid: u16, request: &Extensions) -> Bytes {
    let extensions = Extensions {
        session: request.session,
        after: Some(0),
        ..request.echo()
    };
    write_control(MessageType::Drop, Policy::Fixed, rid, extensions, b"DROP")
}

/// Builds a single-item FEEDBACK packet, in the C implementation's format if the client is IPv4.
pub fn write_feedback(feedback: &Feedback) -> Bytes {
    let mut payload = [0; Feedback::LEN];
    feedback.emit(&mut payload);
    let payload = match feedback.client.ipv4() {
        Some(ip) => [&payload[..4], &ip.octets()].concat(),
        None => payload.to_vec(),
    };
    write_control(
        MessageType::Feedback,
        Policy::LoadBalanced,
        feedback.rid,
        Extensions::default(),
        &payload,
    )
}

/// Builds a FEEDBACK packet with one extension and a zeroed body for the caller to fill in.
pub(super) fn feedback_packet_with_extension(kind: u8, value: &[u8], body_len: usize) -> Vec<u8> {
    let header = Header {
        kind: MessageType::Feedback,
        policy: Policy::LoadBalanced,
        first: true,
        last: true,
        rid: 0,
        order: 1,
        extensions: Extensions::default(),
    };

    let header_len = HEADER_LEN + 2 + value.len();
    let mut packet = vec![0; header_len + body_len];
    header.emit(&mut packet);
    packet[1] = header_len as u8;
    packet[HEADER_LEN] = kind;
    packet[HEADER_LEN + 1] = value.len() as u8;
    packet[HEADER_LEN + 2..header_len].copy_from_slice(value);
    packet
}

pub(super) fn write_control(
    kind: MessageType,
    policy: Policy,
    rid: u16,
    extensions: Extensions,
    payload: &[u8],
) -> Bytes {
    let header = Header {
        kind,
        policy,
        first: true,
        last: true,
        rid,
        order: 1,
        extensions,
    };

    let mut packet = vec![0; header.header_len() + payload.len()];
    header.emit(&mut packet);
    packet[header.header_len()..].copy_from_slice(payload);
    packet.into()
}
