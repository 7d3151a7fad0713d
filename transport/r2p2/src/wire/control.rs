//! Control packets: ACK, DROP and FEEDBACK.

use std::fmt;
use std::net::IpAddr;

use bytes::Bytes;

use super::{Extensions, HEADER_LEN, Header, MessageType, ParseError, Policy};
use crate::Address;

/// Body of a FEEDBACK: a server tells a gateway or router that it has answered a request, which
/// frees room for another one.
///
/// | offset in the body | field |
/// |---|---|
/// | 0..2 | rid |
/// | 2..4 | client port |
/// | 4..20 | client IP address; 4..8 in a packet of the C implementation, which has only IPv4 |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Feedback {
    /// The client's number for the answered request.
    pub rid: u16,
    /// Address of the client.
    pub client: Address,
}

impl Feedback {
    /// Length in bytes of one item of a FEEDBACK packet: the request id and the client address of a
    /// finished request.
    pub const LEN: usize = 2 + Address::LEN;
    /// Length of a FEEDBACK packet of the C implementation, in bytes.
    pub const PACKET_LEN: usize = HEADER_LEN + 8;

    /// Parses the body of a FEEDBACK with one item.
    ///
    /// # Errors
    ///
    /// [`ParseError::BadFeedback`] unless `payload` has 8 or [`LEN`](Self::LEN) bytes.
    pub fn parse(payload: &[u8]) -> Result<Self, ParseError> {
        let bad = ParseError::BadFeedback { len: payload.len() };
        let (&[rid_high, rid_low, port_high, port_low], ip) =
            payload.split_first_chunk().ok_or(bad)?;
        let ip = match *ip {
            [a, b, c, d] => IpAddr::from([a, b, c, d]),
            _ => IpAddr::from(<[u8; 16]>::try_from(ip).map_err(|_| bad)?),
        };
        let rid = u16::from_be_bytes([rid_high, rid_low]);
        let port = u16::from_be_bytes([port_high, port_low]);
        Ok(Self {
            rid,
            client: Address::new(ip, port),
        })
    }

    /// Writes the body of a FEEDBACK packet, which reports a finished request: the request id, and
    /// the client's port and IP address.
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

/// Returns an ACK, which asks a client for the remaining packets of the request `rid`.
pub fn write_ack(rid: u16) -> Bytes {
    write_ack_for(rid, &Extensions::default())
}

/// Returns an ACK packet for the request with the id `rid`. `request` holds that request's header
/// extensions; the ACK echoes those that identify the request.
pub fn write_ack_for(rid: u16, request: &Extensions) -> Bytes {
    write_control(MessageType::Ack, Policy::Fixed, rid, request.echo(), b"ACK")
}

/// Returns a DROP, which tells a client that the request `rid` was not accepted.
pub fn write_drop(rid: u16) -> Bytes {
    write_drop_for(rid, &Extensions::default())
}

/// Returns a DROP packet, which tells a client that its request with the id `rid` was refused.
/// `request` has the header extensions of that request. The packet echoes those that identify the
/// request.
pub fn write_drop_for(rid: u16, request: &Extensions) -> Bytes {
    write_control(
        MessageType::Drop,
        Policy::Fixed,
        rid,
        request.echo(),
        b"DROP",
    )
}

/// Returns a FEEDBACK packet with one item. For an IPv4 client it has the format of the C
/// implementation.
pub fn write_feedback(feedback: &Feedback) -> Bytes {
    let mut payload = [0; Feedback::LEN];
    feedback.emit(&mut payload);
    let payload = feedback.client.ipv4().map_or_else(
        || payload.to_vec(),
        |ip| [&payload[..4], &ip.octets()].concat(),
    );
    write_control(
        MessageType::Feedback,
        Policy::LoadBalanced,
        feedback.rid,
        Extensions::default(),
        &payload,
    )
}

/// Returns a FEEDBACK packet with one extension and `body_len` zero bytes, which the caller
/// overwrites with the body.
pub(super) fn feedback_with(kind: u8, value: &[u8], body_len: usize) -> Vec<u8> {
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
    (packet[HEADER_LEN], packet[HEADER_LEN + 1]) = (kind, value.len() as u8);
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
