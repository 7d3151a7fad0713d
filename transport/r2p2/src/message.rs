//! Messages and their fragmentation. See docs/internals/protocol/wire.md#multi-packet-messages.

use bytes::{Bytes, BytesMut};

use crate::wire::{Extensions, FIRST_BODY_LEN, Header, MessageType, Policy, SEAL_GROWTH};

/// Size of the chunk that a client's requests are sliced from. Kept small because a front end has
/// one client per session, and a single retained packet pins its whole chunk.
const CHUNK_LEN: usize = 2048;

/// A complete message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// Message type.
    pub kind: MessageType,
    /// Routing policy.
    pub policy: Policy,
    /// Request id, chosen by the client.
    pub rid: u16,
    /// Extensions of the first packet.
    pub extensions: Extensions,
    /// Application payload.
    pub body: Bytes,
}

/// A [`Message`] without its body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MessageHead {
    /// Message type.
    pub kind: MessageType,
    /// Routing policy.
    pub policy: Policy,
    /// Request id, chosen by the client.
    pub rid: u16,
    /// Extensions of the first packet. See also [`Extensions::of_later_packets`].
    pub extensions: Extensions,
}

/// The body is too large for one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("message body of {len} bytes exceeds the limit of {limit}")]
pub struct TooLong {
    /// Body length in bytes.
    pub len: usize,
    /// Maximum body length in bytes.
    pub limit: usize,
}

impl MessageHead {
    /// Like [`write_packets`], but collects the packets.
    pub fn packets(&self, body: &[u8], packet_max: usize) -> Result<Vec<Bytes>, TooLong> {
        let mut packets = Vec::new();
        write_packets(self, body, packet_max, &mut |packet| packets.push(packet))?;
        Ok(packets)
    }

    /// Encodes the message if it fits in one packet.
    ///
    /// The whole call chain is inlined so that a freshly built head is written straight into the
    /// packet, without copying [`Extensions`].
    #[inline(always)]
    pub(crate) fn single_packet(&self, body: &[u8], packet_max: usize) -> Option<Bytes> {
        match Layout::new(self, body, packet_max) {
            Ok(layout) if layout.packets == 1 => Some(layout.first_packet()),
            _ => None,
        }
    }

    /// Slices the packet from `chunk`, so that creating and cloning it rarely allocates.
    ///
    /// Unsuitable for responses, because [`stamp`](crate::wire::stamp) can't modify such a packet
    /// in place.
    #[inline(always)]
    pub(crate) fn single_packet_in(
        &self,
        chunk: &mut BytesMut,
        body: &[u8],
        packet_max: usize,
    ) -> Option<Bytes> {
        let layout = Layout::new(self, body, packet_max).ok()?;
        if layout.packets != 1 {
            return None;
        }
        let mut header = [0; Extensions::HEADER_LEN_MAX];
        layout.first_header().emit(&mut header);

        let len = layout.first_header_len + body.len();
        if chunk.capacity() < len && !chunk.try_reclaim(len) {
            *chunk = BytesMut::with_capacity(CHUNK_LEN.max(len));
        }
        chunk.extend_from_slice(&header[..layout.first_header_len]);
        chunk.extend_from_slice(body);
        Some(chunk.split().freeze())
    }

    /// Adds a digest of `body` if the message spans several packets, so that a client can't mix
    /// fragments of two different replies to the same request.
    ///
    /// A head without extensions is left alone, because its client wouldn't understand the digest.
    #[inline]
    #[must_use]
    pub fn with_digest(mut self, body: &[u8], packet_max: usize) -> Self {
        let may_be_fragmented = body.len() + Extensions::HEADER_LEN_MAX + SEAL_GROWTH > packet_max;
        if may_be_fragmented
            && self.extensions != Extensions::default()
            && Layout::new(&self, body, packet_max).is_ok_and(|layout| layout.packets > 1)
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

/// Splits a message into packets and passes them to `emit` in order.
///
/// `packet_max` includes the header. For clients and the C implementation it is
/// [`HEADER_LEN`](crate::wire::HEADER_LEN) + [`PAYLOAD_MAX`](crate::wire::PAYLOAD_MAX).
///
/// Unless `no_handshake` is set, the first packet of a multi-packet request carries only
/// [`FIRST_BODY_LEN`] bytes. Send it with [`write_first_packet`], and call [`write_later_packets`]
/// once the server ACKs.
///
/// # Errors
///
/// Returns [`TooLong`] without emitting anything if the body doesn't fit.
pub fn write_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 0..u16::MAX, emit).map(drop)
}

/// The `chosen` indexes must be ascending. Returns the message's packet count.
#[inline]
pub(crate) fn write_chosen_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    chosen: impl Iterator<Item = u16> + Clone,
    emit: &mut dyn FnMut(Bytes),
) -> Result<u16, TooLong> {
    let layout = Layout::new(head, body, packet_max)?;

    if chosen.clone().next() == Some(0) {
        emit(layout.first_packet());
    }
    if layout.packets > 1 {
        let later = chosen
            .skip_while(|order| *order == 0)
            .take_while(|order| *order < layout.packets);
        layout.write_later(later, emit);
    }
    Ok(layout.packets)
}

/// Like [`write_packets`], but only emits the first packet.
pub fn write_first_packet(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 0..1, emit).map(drop)
}

/// Emits the packets that [`write_first_packet`] left out. Both must be given the same arguments.
pub fn write_later_packets(
    head: &MessageHead,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_chosen_packets(head, body, packet_max, 1..u16::MAX, emit).map(drop)
}

struct Layout<'a> {
    head: &'a MessageHead,
    first_header_len: usize,
    first_body: &'a [u8],
    later_body: &'a [u8],
    /// Body bytes in each later packet except the last.
    later_len: usize,
    packets: u16,
}

impl<'a> Layout<'a> {
    /// Computes how to split `body` into packets of at most `packet_max` bytes.
    #[inline(always)]
    fn new(head: &'a MessageHead, body: &'a [u8], packet_max: usize) -> Result<Self, TooLong> {
        let len = body.len();
        let extensions = &head.extensions;

        // Leave room for the seal, which is added later.
        let seal_len = if extensions.key.is_some() {
            SEAL_GROWTH
        } else {
            0
        };
        let packet_max = packet_max.saturating_sub(seal_len);

        // A client may combine fragments from two copies of a response, so both must be split at
        // the same offsets even though the cached copy has no timing extension.
        let header_len = extensions.header_len();
        let omits_timing = head.kind == MessageType::Response
            && extensions.session.is_some()
            && extensions.timing.is_none();
        let reserved = if omits_timing {
            Extensions::TIMING_LEN
        } else {
            0
        };
        let Some(first_max) = packet_max.checked_sub(header_len + reserved) else {
            return Err(TooLong { len, limit: 0 });
        };
        if len <= first_max {
            return Ok(Self {
                head,
                first_header_len: header_len,
                first_body: body,
                later_body: &[],
                later_len: 0,
                packets: 1,
            });
        }

        let later_len = packet_max - extensions.of_later_packets().header_len();
        let needs_handshake = head.kind == MessageType::Request && !extensions.no_handshake;
        let first_len = if needs_handshake {
            first_max.min(FIRST_BODY_LEN)
        } else {
            first_max
        };
        let later_packets_max = if head.kind.is_control() {
            0
        } else {
            usize::from(u16::MAX) - 1
        };
        let multi_packet_max =
            first_len.saturating_add(later_len.saturating_mul(later_packets_max));
        let limit = first_max.max(multi_packet_max);
        if len > limit {
            return Err(TooLong { len, limit });
        }

        let (first, later) = body.split_at(first_len);
        // The limit check ensures that `later_len` is nonzero and that the count fits.
        let packets = 1 + later.len().div_ceil(later_len) as u16;
        Ok(Self {
            head,
            first_header_len: header_len,
            first_body: first,
            later_body: later,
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
        // Avoid `vec![0; len]`, because glibc's `calloc` bypasses the thread cache.
        let mut packet = Vec::with_capacity(self.first_header_len + self.first_body.len());
        packet.resize(self.first_header_len, 0);
        self.first_header().emit(&mut packet);
        packet.extend_from_slice(self.first_body);
        packet.into()
    }

    /// Emits the packets in `orders`, which must lie in `1..self.packets`.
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
        let body_len_max = self.later_body.len().min(count * self.later_len);
        let mut buffer = BytesMut::with_capacity(body_len_max + count * header_len);

        for order in orders {
            let rest = &self.later_body[usize::from(order - 1) * self.later_len..];
            let body = &rest[..rest.len().min(self.later_len)];
            header.order = order;
            header.last = order == self.packets - 1;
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

    /// The expected bytes come from `r2p2_prepare_msg` in the C implementation.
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

        // The extensions fill the first packet, but later ones still have room.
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

    fn numbered(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8).collect()
    }
}
