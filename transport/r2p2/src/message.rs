//! Complete messages, and their division into packets
//! (docs/internals/protocol/wire.md#multi-packet-messages).

use bytes::{Bytes, BytesMut};

use crate::wire::{Extensions, FIRST_BODY_LEN, Header, MessageType, Policy, SEAL_GROWTH};

/// Size in bytes of an allocation that consecutive requests of a client share. It is small, because
/// a front end has a client for each session, and one retained packet keeps its whole chunk alive.
const CHUNK_LEN: usize = 2048;

/// A complete message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// Type of the message.
    pub kind: MessageType,
    /// How the network may route the message.
    pub policy: Policy,
    /// The client's number for the request.
    pub rid: u16,
    /// Extensions of the first packet.
    pub extensions: Extensions,
    /// The bytes that the application sees.
    pub body: Bytes,
}

/// All fields of a message except its body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MessageHead {
    /// Type of the message.
    pub kind: MessageType,
    /// How the network may route the message.
    pub policy: Policy,
    /// The client's number for the request.
    pub rid: u16,
    /// Extensions of the first packet. Later packets repeat only those that distinguish messages
    /// ([`Extensions::of_later_packets`]).
    pub extensions: Extensions,
}

/// Error: the body does not fit into the packets of one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the body has {len} bytes, but the packets of one message hold at most {limit}")]
pub struct TooLong {
    /// Length of the body in bytes.
    pub len: usize,
    /// Longest body that fits, in bytes.
    pub limit: usize,
}

impl MessageHead {
    /// Divides a message with this header and `body` into packets of at most `packet_max` bytes, as
    /// [`write_packets`] does, and returns them.
    ///
    /// # Errors
    ///
    /// [`TooLong`] if the body is too long for one message.
    pub fn packets(&self, body: &[u8], packet_max: usize) -> Result<Vec<Bytes>, TooLong> {
        let mut packets = Vec::new();
        write_packets(self, body, packet_max, &mut |packet| packets.push(packet))?;
        Ok(packets)
    }

    /// Returns the message as one packet, or `None` if `body` does not fit into one.
    ///
    /// This and the functions that it calls are inlined so that a caller which has just built the
    /// head writes its fields straight into the packet, without copying [`Extensions`].
    #[inline(always)]
    pub(crate) fn single_packet(&self, body: &[u8], packet_max: usize) -> Option<Bytes> {
        match Cut::new(self, body, packet_max) {
            Ok(cut) if cut.packets == 1 => Some(cut.first_packet()),
            _ => None,
        }
    }

    /// Like [`single_packet`](Self::single_packet), but the packet is a slice of `chunk`, so that
    /// most packets need no allocation, not even when they are cloned. Such a packet cannot be
    /// modified in place, which rules it out for a response (see [`stamp`](crate::wire::stamp)).
    #[inline(always)]
    pub(crate) fn single_packet_in(
        &self,
        chunk: &mut BytesMut,
        body: &[u8],
        packet_max: usize,
    ) -> Option<Bytes> {
        let cut = Cut::new(self, body, packet_max)
            .ok()
            .filter(|cut| cut.packets == 1)?;
        let mut header = [0; Extensions::HEADER_LEN_MAX];
        cut.first_header().emit(&mut header);

        let len = cut.header_len + body.len();
        if chunk.capacity() < len && !chunk.try_reclaim(len) {
            *chunk = BytesMut::with_capacity(CHUNK_LEN.max(len));
        }
        chunk.extend_from_slice(&header[..cut.header_len]);
        chunk.extend_from_slice(body);
        Some(chunk.split().freeze())
    }

    /// Returns this message header with a hash of `body` added, if the message needs several
    /// packets of `packet_max` bytes (docs/internals/protocol/wire.md#multi-packet-messages). A
    /// header without any extensions stays unchanged, because a client that has sent no extensions
    /// cannot read the hash.
    ///
    /// Two replies to one request may have the same identifying header fields but different bodies.
    /// The hash keeps a client from mixing their packets.
    #[inline]
    #[must_use]
    pub fn with_digest(mut self, body: &[u8], packet_max: usize) -> Self {
        let may_be_cut = body.len() + Extensions::HEADER_LEN_MAX + SEAL_GROWTH > packet_max;
        if may_be_cut
            && self.extensions != Extensions::default()
            && Cut::new(&self, body, packet_max).is_ok_and(|cut| cut.packets > 1)
            && !mutated!(RepliesMixed)
        {
            let session = self
                .extensions
                .session
                .map(|session| (session.client, session.seq));
            self.extensions.digest =
                Some(crate::digest(&crate::DigestKey::default(), session, body));
        }
        self
    }
}

impl Message {
    /// Returns the message whose first packet has `header`.
    #[inline]
    pub(crate) const fn of(header: &Header, body: Bytes) -> Self {
        Self {
            kind: header.kind,
            policy: header.policy,
            rid: header.rid,
            extensions: header.extensions,
            body,
        }
    }

    /// Returns all fields except the body.
    pub const fn head(&self) -> MessageHead {
        MessageHead {
            kind: self.kind,
            policy: self.policy,
            rid: self.rid,
            extensions: self.extensions,
        }
    }
}

/// Divides a message into packets and passes them to `emit` in order, each as a whole UDP payload.
///
/// `packet_max` is the length limit of a packet in bytes, header included. For clients and for the
/// C implementation it is [`HEADER_LEN`](crate::wire::HEADER_LEN) +
/// [`PAYLOAD_MAX`](crate::wire::PAYLOAD_MAX).
///
/// If a request has several packets and does not say `no_handshake`, its first packet carries
/// [`FIRST_BODY_LEN`] bytes of the body. Send that packet with [`write_first_packet`], and the rest
/// with [`write_later_packets`] after the server's ACK.
///
/// # Errors
///
/// [`TooLong`] if the body does not fit. Then `emit` is never called.
pub fn write_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 0..u16::MAX, emit).map(drop)
}

/// Writes only those packets of a message whose numbers are in `chosen`, which must be ascending.
/// Returns the total number of packets in the message. The other arguments and the errors are those
/// of [`write_packets`].
#[inline]
pub(crate) fn write_chosen_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    chosen: impl Iterator<Item = u16> + Clone,
    emit: &mut dyn FnMut(Bytes),
) -> Result<u16, TooLong> {
    let cut = Cut::new(head, body, packet_max)?;
    if chosen.clone().next() == Some(0) {
        emit(cut.first_packet());
    }
    if cut.packets > 1 {
        cut.write_later(
            chosen
                .skip_while(|order| *order == 0)
                .take_while(|order| *order < cut.packets),
            emit,
        );
    }
    Ok(cut.packets)
}

/// Writes only the first packet of a message. Arguments and errors are those of [`write_packets`].
pub fn write_first_packet(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 0..1, emit).map(drop)
}

/// Writes all packets of a message except the first. Arguments and errors are those of
/// [`write_packets`], and the arguments must equal those of the call of [`write_first_packet`].
pub fn write_later_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 1..u16::MAX, emit).map(drop)
}

/// Division of a message into packets.
struct Cut<'a> {
    head: &'a MessageHead,
    /// Length of the header of the first packet.
    header_len: usize,
    first: &'a [u8],
    later: &'a [u8],
    /// Body bytes in each later packet except the last.
    later_len: usize,
    /// Number of packets, the first one included.
    packets: u16,
}

impl<'a> Cut<'a> {
    #[inline(always)]
    fn new(head: &'a MessageHead, body: &'a [u8], packet_max: usize) -> Result<Self, TooLong> {
        let len = body.len();
        // The packets of a client with a key are sealed later, which must not make them too long.
        let packet_max = packet_max.saturating_sub(if head.extensions.key.is_some() {
            SEAL_GROWTH
        } else {
            0
        });
        // Packets of two copies of a response may complete one message, so all copies are cut
        // alike. Failure that this prevents: the copy from the cache has no timing, and its packets
        // put other bytes at the same places.
        let extensions = &head.extensions;
        let header_len = head.extensions.header_len();
        let lacks_timing = head.kind == MessageType::Response
            && extensions.session.is_some()
            && extensions.timing.is_none();
        let Some(first_max) = packet_max.checked_sub(
            header_len
                + if lacks_timing {
                    Extensions::TIMING_LEN
                } else {
                    0
                },
        ) else {
            return Err(TooLong { len, limit: 0 });
        };
        if len <= first_max {
            return Ok(Self {
                head,
                header_len,
                first: body,
                later: &[],
                later_len: 0,
                packets: 1,
            });
        }
        let later_len = packet_max - extensions.of_later_packets().header_len();
        let waits = head.kind == MessageType::Request && !head.extensions.no_handshake;
        let first_len = if waits {
            first_max.min(FIRST_BODY_LEN)
        } else {
            first_max
        };
        let later_packets_max = if head.kind.is_control() {
            0
        } else {
            usize::from(u16::MAX) - 1
        };
        let limit =
            first_max.max(first_len.saturating_add(later_len.saturating_mul(later_packets_max)));
        if len > limit {
            return Err(TooLong { len, limit });
        }
        let (first, later) = body.split_at(first_len);
        // The body is within the limit, so `later_len` is not 0 and the quotient is at most
        // `later_packets_max`.
        let packets = 1 + later.len().div_ceil(later_len) as u16;
        Ok(Self {
            head,
            header_len,
            first,
            later,
            later_len,
            packets,
        })
    }

    #[inline(always)]
    const fn first_header(&self) -> Header {
        Header {
            kind: self.head.kind,
            policy: self.head.policy,
            first: true,
            last: self.packets == 1,
            rid: self.head.rid,
            order: self.packets,
            extensions: self.head.extensions,
        }
    }

    #[inline(always)]
    fn first_packet(&self) -> Bytes {
        // Not `vec![0; len]`: glibc's `calloc` bypasses the cache of the thread.
        let mut packet = Vec::with_capacity(self.header_len + self.first.len());
        packet.resize(self.header_len, 0);
        self.first_header().emit(&mut packet);
        packet.extend_from_slice(self.first);
        packet.into()
    }

    /// Writes the packets whose numbers are in `orders`. Each number must be at least 1 and below
    /// `packets`.
    fn write_later(&self, orders: impl Iterator<Item = u16> + Clone, emit: &mut dyn FnMut(Bytes)) {
        let mut header = Header {
            kind: self.head.kind,
            policy: self.head.policy,
            first: false,
            last: false,
            rid: self.head.rid,
            order: 0,
            extensions: self.head.extensions.of_later_packets(),
        };
        let header_len = header.header_len();
        // All packets share one allocation.
        let count = orders.clone().count();
        let mut buffer = BytesMut::with_capacity(
            self.later.len().min(count * self.later_len) + count * header_len,
        );
        for order in orders {
            let rest = &self.later[usize::from(order - 1) * self.later_len..];
            let body = &rest[..rest.len().min(self.later_len)];
            (header.order, header.last) = (order, order == self.packets - 1);
            buffer.resize(header_len, 0);
            header.emit(&mut buffer);
            buffer.extend_from_slice(body);
            emit(buffer.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Digest;
    use crate::wire::{HEADER_LEN, Mark, PAYLOAD_MAX, Packet, Session, Timing};

    const C_PACKET_MAX: usize = HEADER_LEN + PAYLOAD_MAX;

    /// The expected bytes are those that `r2p2_prepare_msg` of the C implementation writes.
    #[test]
    fn a_response_has_the_same_later_packets_with_and_without_a_timing() {
        let later = |timing| {
            let session = Some(Session {
                client: 1,
                seq: 2,
                first_unacked: 2,
            });
            let extensions = Extensions {
                session,
                timing,
                ..Extensions::default()
            };
            let head = MessageHead {
                kind: MessageType::Response,
                policy: Policy::Fixed,
                rid: 7,
                extensions,
            };
            let body = Vec::from_iter(0..=255);
            let mut packets = Vec::new();
            write_later_packets(&head, &body, 128, &mut |packet| packets.push(packet)).unwrap();
            packets
        };
        assert_eq!(
            later(None),
            later(Some(Timing {
                micros: 5,
                mark: Mark::NONE
            }))
        );
    }

    #[test]
    fn single_packet_messages_match_the_c_implementation() {
        let packets = cut(
            &head(MessageType::Request, Policy::Replicated),
            b"set k v",
            C_PACKET_MAX,
        );
        assert_eq!(packets, [&b"\xcc\x08\x02\xc0\x12\x34\x00\x01set k v"[..]]);
        let packets = cut(
            &head(MessageType::Response, Policy::Fixed),
            b"ok",
            C_PACKET_MAX,
        );
        assert_eq!(packets, [&b"\xcc\x08\x11\xc0\x12\x34\x00\x01ok"[..]]);
        let packets = cut(
            &head(MessageType::RaftMessage, Policy::Fixed),
            b"",
            C_PACKET_MAX,
        );
        assert_eq!(packets, [&b"\xcc\x08\x71\xc0\x12\x34\x00\x01"[..]]);
    }

    #[test]
    fn multi_packet_requests_match_the_c_implementation() {
        let body = numbered(14 + 1464 + 1);
        let packets = cut(
            &head(MessageType::Request, Policy::LoadBalanced),
            &body,
            C_PACKET_MAX,
        );
        assert_eq!(packets.len(), 3);
        assert_eq!(packets[0][..8], *b"\xcc\x08\x00\x80\x12\x34\x00\x03");
        assert_eq!(packets[0][8..], body[..14]);
        assert_eq!(packets[0].len() + 42, 64, "the smallest Ethernet frame");
        assert_eq!(packets[1][..8], *b"\xcc\x08\x00\x00\x12\x34\x00\x01");
        assert_eq!(packets[1][8..], body[14..14 + 1464]);
        assert_eq!(packets[2][..8], *b"\xcc\x08\x00\x40\x12\x34\x00\x02");
        assert_eq!(packets[2][8..], body[14 + 1464..]);
    }

    #[test]
    fn multi_packet_responses_match_the_c_implementation() {
        let body = numbered(2 * 1464);
        let packets = cut(
            &head(MessageType::Response, Policy::Fixed),
            &body,
            C_PACKET_MAX,
        );
        assert_eq!(packets.len(), 2);
        assert_eq!(packets[0][..8], *b"\xcc\x08\x11\x80\x12\x34\x00\x02");
        assert_eq!(packets[0][8..], body[..1464]);
        assert_eq!(packets[1][..8], *b"\xcc\x08\x11\x40\x12\x34\x00\x01");
        assert_eq!(packets[1][8..], body[1464..]);
    }

    #[test]
    fn a_body_past_the_packet_limit_needs_two_packets() {
        for kind in [MessageType::Request, MessageType::Response] {
            let head = head(kind, Policy::Fixed);
            assert_eq!(cut(&head, &numbered(PAYLOAD_MAX), C_PACKET_MAX).len(), 1);
            assert_eq!(
                cut(&head, &numbered(PAYLOAD_MAX + 1), C_PACKET_MAX).len(),
                2
            );
        }
    }

    #[test]
    fn packets_that_share_a_chunk_equal_those_with_their_own_memory() {
        let mut head = head(MessageType::Request, Policy::Replicated);
        head.extensions.session = Some(Session {
            client: 7,
            seq: 8,
            first_unacked: 6,
        });
        let packet_max = 2 * CHUNK_LEN;
        let mut chunk = BytesMut::new();

        // Retained packets must survive both the reuse and the replacement of a chunk.
        let mut retained = Vec::new();
        for len in (0..=packet_max).step_by(7) {
            let body = numbered(len);
            let packet = head.single_packet_in(&mut chunk, &body, packet_max);
            let expected = head.single_packet(&body, packet_max);
            assert_eq!(packet, expected);
            if len % 5 == 0 {
                retained.push((packet, expected));
            }
        }
        assert!(retained.iter().all(|(packet, expected)| packet == expected));
        assert_eq!(
            retained.last(),
            Some(&(None, None)),
            "the largest body needs two packets"
        );
    }

    #[test]
    fn first_and_later_packets_equal_write_packets() {
        let head = head(MessageType::Request, Policy::Replicated);
        for len in [0, 14, 1464, 1465, 14 + 1464, 14 + 1464 + 1, 5000] {
            let body = numbered(len);
            let mut parts = Vec::new();
            write_first_packet(&head, &body, C_PACKET_MAX, &mut |packet| parts.push(packet))
                .unwrap();
            assert_eq!(parts.len(), 1);
            write_later_packets(&head, &body, C_PACKET_MAX, &mut |packet| parts.push(packet))
                .unwrap();
            assert_eq!(parts, cut(&head, &body, C_PACKET_MAX));
        }
    }

    #[test]
    fn later_packets_repeat_only_distinguishing_extensions() {
        let mut head = head(MessageType::Request, Policy::Replicated);
        let session = Some(Session {
            client: 7,
            seq: 8,
            first_unacked: 6,
        });
        let digest = Some(Digest(9));
        head.extensions = Extensions {
            session,
            digest,
            no_handshake: true,
            ..Extensions::default()
        };
        let packets = cut(&head, &numbered(4000), C_PACKET_MAX);
        let headers: Vec<_> = packets.iter().map(|packet| parse(packet)).collect();
        assert_eq!(headers[0].extensions, head.extensions);
        for (packet, header) in packets.iter().zip(&headers).skip(1) {
            assert_eq!(
                header.extensions,
                Extensions {
                    session,
                    ..Extensions::default()
                }
            );
            assert!(packet.len() <= C_PACKET_MAX);
        }
        assert_eq!(
            packets[0].len(),
            C_PACKET_MAX,
            "without a handshake the first packet is full"
        );
        assert_eq!(packets[1].len(), C_PACKET_MAX);
    }

    #[test]
    fn packet_count_at_the_limit_and_one_past_it() {
        let head = head(MessageType::RaftMessage, Policy::Fixed);
        let packet_max = HEADER_LEN + 2;
        let limit = 2 * usize::from(u16::MAX);
        let packets = cut(&head, &vec![0; limit], packet_max);
        assert_eq!(packets.len(), usize::from(u16::MAX));
        assert_eq!(parse(&packets[0]).order, u16::MAX);
        assert_eq!(
            (
                parse(packets.last().unwrap()).order,
                parse(packets.last().unwrap()).last
            ),
            (u16::MAX - 1, true)
        );
        let refused = write_packets(&head, &vec![0; limit + 1], packet_max, &mut |_| {
            panic!("an error must emit no packet")
        });
        assert_eq!(
            refused,
            Err(TooLong {
                len: limit + 1,
                limit
            })
        );
    }

    #[test]
    fn packets_too_small_for_a_body() {
        let mut none = |_: Bytes| panic!("an error must emit no packet");
        let mut head = head(MessageType::Response, Policy::Fixed);
        assert_eq!(
            write_packets(&head, b"", HEADER_LEN - 1, &mut none),
            Err(TooLong { len: 0, limit: 0 })
        );
        assert_eq!(cut(&head, b"", HEADER_LEN).len(), 1);
        assert_eq!(
            write_packets(&head, b"x", HEADER_LEN, &mut none),
            Err(TooLong { len: 1, limit: 0 })
        );
        // Extensions fill the first packet but not the later ones.
        head.extensions.digest = Some(Digest(0));
        let packets = cut(&head, b"xyz", head.extensions.header_len());
        assert_eq!(packets.len(), 2);
        assert_eq!(packets[1][HEADER_LEN..], *b"xyz");
    }

    #[test]
    fn control_messages_never_exceed_one_packet() {
        let head = head(MessageType::Drop, Policy::Fixed);
        let refused = write_packets(&head, b"DROP", HEADER_LEN + 3, &mut |_| {
            panic!("an error must emit no packet")
        });
        assert_eq!(refused, Err(TooLong { len: 4, limit: 3 }));
        assert_eq!(cut(&head, b"DROP", HEADER_LEN + 4).len(), 1);
    }

    fn head(kind: MessageType, policy: Policy) -> MessageHead {
        MessageHead {
            kind,
            policy,
            rid: 0x1234,
            extensions: Extensions::default(),
        }
    }

    fn cut(head: &MessageHead, body: &[u8], packet_max: usize) -> Vec<Bytes> {
        head.packets(body, packet_max).unwrap()
    }

    fn parse(packet: &[u8]) -> Header {
        Header::parse(&Packet::new_checked(packet).unwrap()).unwrap()
    }

    /// Returns `len` bytes, each different from its neighbours.
    fn numbered(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8).collect()
    }
}
