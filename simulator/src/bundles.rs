//! Splits bundles, so that the checkers can treat each operation as if it had been sent on its own.
//!
//! See docs/internals/protocol/bundles.md.

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, Header, Items, MessageType, Packet, Session};

/// Yields the header and payload that each operation in `packet` would have if sent unbatched.
///
/// Anything but a valid bundle counts as a single operation. A malformed packet yields nothing.
pub fn operations(packet: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    let parsed = Packet::new_checked(packet)
        .and_then(|packet| Ok((Header::parse(&packet)?, packet.payload())));
    parsed.into_iter().flat_map(|(header, payload)| {
        let items = Items::of_packet(&header, payload);
        let unbundled = items.is_none().then_some((header, payload));

        let bundled = items.into_iter().flatten().map(move |item| {
            // The bundle's header holds the seq of its first operation.
            let session = header.extensions.session.map(|first| Session {
                seq: first.seq + u64::from(item.offset),
                ..first
            });
            let extensions = Extensions {
                session,
                status: item.status,
                bundle: None,
                ..header.extensions
            };
            let header = Header {
                rid: item.rid,
                extensions,
                ..header
            };
            (header, &payload[item.body])
        });
        unbundled.into_iter().chain(bundled)
    })
}

/// Splits a bundle into one packet per operation. Other packets are returned unchanged.
pub fn packets(packet: Bytes) -> Vec<Bytes> {
    if parse_header(&packet).is_none_or(|header| header.extensions.bundle.is_none()) {
        return vec![packet];
    }

    let singles = operations(&packet).map(|(header, body)| single_packet(&header, body));
    singles.collect()
}

/// Like [`packets`], but clears the fields that packed events take from the first of them.
pub(crate) fn comparable_packets(packet: Bytes) -> Vec<Bytes> {
    let is_whole_event = |it: Header| it.kind == MessageType::Event && it.first && it.last;
    if !parse_header(&packet).is_some_and(is_whole_event) {
        return packets(packet);
    }

    let events = operations(&packet).map(|(mut header, body)| {
        header.extensions.entry_index = None;
        if let Some(session) = &mut header.extensions.session {
            session.first_unacked = 0;
        }
        single_packet(&header, body)
    });
    events.collect()
}

fn single_packet(header: &Header, body: &[u8]) -> Bytes {
    let head = MessageHead {
        kind: header.kind,
        policy: header.policy,
        rid: header.rid,
        extensions: header.extensions,
    };
    let mut single = Bytes::new();
    write_packets(&head, body, usize::from(u16::MAX), &mut |it| single = it)
        .expect("an operation from a bundle fits in one packet");
    single
}

/// Whether the packet has replies or events.
pub(crate) fn is_for_client(packet: &[u8]) -> bool {
    parse_header(packet)
        .is_some_and(|header| matches!(header.kind, MessageType::Response | MessageType::Event))
}

pub(crate) fn has_events(packet: &[u8]) -> bool {
    parse_header(packet).is_some_and(|header| header.kind == MessageType::Event)
}

fn parse_header(packet: &[u8]) -> Option<Header> {
    Packet::new_checked(packet)
        .and_then(|packet| Header::parse(&packet))
        .ok()
}

#[cfg(test)]
mod tests {
    use r2p2::Address;
    use r2p2::server::{SharedResponse, write_response};
    use r2p2::wire::ReplyStatus;

    use super::*;

    #[test]
    fn a_shared_answer_becomes_the_packets_of_single_answers() {
        let mut shared = SharedResponse::new(1400);
        let mut together = Vec::new();
        let mut alone = Vec::new();
        for (seq, status) in [(3, Some(ReplyStatus::ServiceError)), (5, None)] {
            let session = Some(Session {
                client: 7,
                seq,
                first_unacked: 2,
            });
            let extensions = Extensions {
                session,
                status,
                entry_index: Some(9),
                ..Extensions::default()
            };
            assert!(shared.push(
                (Address::NONE, seq as u16),
                &extensions,
                b"reply",
                &mut |_, _| ()
            ));
            write_response(seq as u16, extensions, b"reply", 1400, &mut |packet| {
                alone.push(packet)
            })
            .unwrap();
        }

        shared.flush(&mut |_, packet| together.push(packet));
        assert_eq!((together.len(), packets(together[0].clone())), (1, alone));
    }
}
