//! Splits bundles (requests or replies that carry several operations), so that the checkers judge
//! each operation as if it had been sent alone (docs/internals/protocol/bundles.md).

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, Header, Items, MessageType, Packet, Session};

/// Returns the header and the payload that each operation in a packet would have if it were sent
/// alone.
///
/// A packet that is not a valid bundle counts as one operation. A malformed packet yields nothing.
pub fn operations(packet: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    let parsed = Packet::new_checked(packet)
        .and_then(|packet| Ok((Header::parse(&packet)?, packet.payload())));
    parsed.into_iter().flat_map(|(header, payload)| {
        let items = Items::of_packet(&header, payload);
        let whole = items.is_none().then_some((header, payload));
        whole
            .into_iter()
            .chain(items.into_iter().flatten().map(move |item| {
                let session = header.extensions.session.map(|of| Session {
                    seq: of.seq + u64::from(item.offset),
                    ..of
                });
                let extensions = Extensions {
                    session,
                    status: item.status,
                    bundle: None,
                    ..header.extensions
                };
                (
                    Header {
                        rid: item.rid,
                        extensions,
                        ..header
                    },
                    &payload[item.body],
                )
            }))
    })
}

/// Splits a bundle into one packet for each of its operations. Returns any other packet unchanged.
pub fn packets(packet: Bytes) -> Vec<Bytes> {
    if header(&packet).is_none_or(|header| header.extensions.bundle.is_none()) {
        return vec![packet];
    }
    let mut all = Vec::new();
    for (
        Header {
            kind,
            policy,
            rid,
            extensions,
            ..
        },
        body,
    ) in operations(&packet)
    {
        let head = MessageHead {
            kind,
            policy,
            rid,
            extensions,
        };
        write_packets(&head, body, usize::from(u16::MAX), &mut |alone| {
            all.push(alone)
        })
        .expect("it had one packet");
    }
    all
}

/// Returns whether a packet that an applier has flushed is a response to a client, and not a
/// FEEDBACK message.
pub(crate) fn has_replies(packet: &[u8]) -> bool {
    header(packet).is_some_and(|header| header.kind == MessageType::Response)
}

fn header(packet: &[u8]) -> Option<Header> {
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
