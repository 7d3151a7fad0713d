//! Request forwarding.

use bytes::{Bytes, BytesMut};

use crate::Address;
use crate::wire::{
    Extensions, Forwarded, HEADER_LEN, HEADER_LEN_MAX, Header, MessageType, Packet, Policy,
};

const CHUNK_LEN: usize = 64 << 10;

/// Bytes that forwarding adds to a packet.
pub const FORWARDED_LEN: usize = Extensions::FORWARDED_LEN;

/// Builds the forwarded requests and DROP packets that a gateway or router sends.
#[derive(Debug, Default)]
pub struct Forwarder {
    buffer: BytesMut,
}

impl Forwarder {
    /// Creates a forwarder without allocating.
    pub fn new() -> Self {
        Self::default()
    }

    /// Prepends the *forwarded* extension to `packet`'s extensions, so that the server replies to
    /// `client`.
    ///
    /// Returns `None` if the packet was already forwarded or its header has no room.
    pub fn forward(
        &mut self,
        packet: &Packet<&[u8]>,
        header: &Header,
        client: Address,
    ) -> Option<Bytes> {
        let header_len = packet.header_len() + FORWARDED_LEN;
        if header.extensions.forwarded.is_some() || header_len > HEADER_LEN_MAX {
            return None;
        }

        let forwarded = Some(Forwarded { client, hop: 1 });
        let prefix = Header {
            extensions: Extensions {
                forwarded,
                ..Extensions::default()
            },
            ..*header
        };

        let bytes = packet.bytes();
        let buffer = self.reserve(bytes.len() + FORWARDED_LEN);
        buffer.resize(HEADER_LEN + FORWARDED_LEN, 0);
        prefix.emit(buffer);
        // The header size must also cover the original extensions, which follow.
        buffer[1] = header_len as u8;
        buffer.extend_from_slice(&bytes[HEADER_LEN..]);
        Some(buffer.split().freeze())
    }

    /// Like [`write_drop_for`](crate::wire::write_drop_for), but uses the shared buffer.
    pub fn write_drop(&mut self, rid: u16, request: &Extensions) -> Bytes {
        let header = Header {
            kind: MessageType::Drop,
            policy: Policy::Fixed,
            first: true,
            last: true,
            rid,
            order: 1,
            extensions: request.echo(),
        };

        let header_len = header.header_len();
        let buffer = self.reserve(header_len + DROP.len());
        buffer.resize(header_len, 0);
        header.emit(buffer);
        buffer.extend_from_slice(DROP);
        buffer.split().freeze()
    }

    fn reserve(&mut self, len: usize) -> &mut BytesMut {
        if self.buffer.capacity() < len {
            self.buffer = BytesMut::with_capacity(CHUNK_LEN.max(len));
        }
        &mut self.buffer
    }
}

const DROP: &[u8] = b"DROP";

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::wire::{ClientKey, Session, write_drop, write_drop_for};

    const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 1), 8080);

    fn packet(extensions: Extensions, body: &[u8]) -> Vec<u8> {
        let header = Header {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            first: true,
            last: false,
            rid: 7,
            order: 9,
            extensions,
        };
        let mut packet = vec![0xa5; header.header_len()];
        header.emit(&mut packet);
        packet.extend_from_slice(body);
        packet
    }

    fn forward(bytes: &[u8]) -> Option<Bytes> {
        let packet = Packet::new_checked(bytes).unwrap();
        Forwarder::new().forward(&packet, &Header::parse(&packet).unwrap(), CLIENT)
    }

    #[test]
    fn forwarding_only_adds_the_extension() {
        let session = Some(Session {
            client: 1,
            seq: 2,
            first_unacked: 1,
        });
        for extensions in [
            Extensions::default(),
            Extensions {
                session,
                no_handshake: true,
                ..Extensions::default()
            },
        ] {
            for body in [&b""[..], b"body"] {
                let forwarded = forward(&packet(extensions, body)).unwrap();
                let expected = Extensions {
                    forwarded: Some(Forwarded {
                        client: CLIENT,
                        hop: 1,
                    }),
                    ..extensions
                };
                let view = Packet::new_checked(&forwarded[..]).unwrap();
                let header = Header::parse(&view).unwrap();
                assert_eq!((header.extensions, view.payload()), (expected, body));
                assert_eq!(
                    (
                        header.kind,
                        header.first,
                        header.last,
                        header.rid,
                        header.order
                    ),
                    (MessageType::Request, true, false, 7, 9)
                );
                assert_eq!(
                    forwarded.len(),
                    packet(extensions, body).len() + FORWARDED_LEN
                );
            }
        }
    }

    #[test]
    fn refuses_a_second_forwarding_and_too_long_headers() {
        let already = Extensions {
            forwarded: Some(Forwarded {
                client: CLIENT,
                hop: 1,
            }),
            ..Extensions::default()
        };
        assert_eq!(forward(&packet(already, b"")), None);

        // Padding can extend a header to any length.
        for (padding, fits) in [
            (HEADER_LEN_MAX - HEADER_LEN - FORWARDED_LEN, true),
            (247 - FORWARDED_LEN + 1, false),
        ] {
            let mut bytes = packet(Extensions::default(), b"");
            bytes.resize(HEADER_LEN + padding, 0);
            bytes[1] = bytes.len() as u8;
            assert_eq!(forward(&bytes).is_some(), fits, "{padding}");
        }
    }

    #[test]
    fn packets_share_one_allocation() {
        let mut forwarder = Forwarder::new();
        assert_eq!(
            forwarder.write_drop(0x1234, &Extensions::default()),
            write_drop(0x1234)
        );

        let request = Extensions {
            key: ClientKey::of_reply(7, 1),
            entry_index: Some(9),
            ..Extensions::default()
        };
        assert_eq!(
            forwarder.write_drop(0x1234, &request),
            write_drop_for(0x1234, &request)
        );

        let first = forwarder.write_drop(1, &Extensions::default());
        let second = forwarder.write_drop(2, &Extensions::default());
        assert_eq!(first.as_ptr().wrapping_add(first.len()), second.as_ptr());
    }
}
