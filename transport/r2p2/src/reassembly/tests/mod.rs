mod limits;
mod properties;

use std::net::Ipv4Addr;

use bytes::Bytes;

use super::*;
use crate::Digest;
use crate::wire::{Extensions, MessageType, ParseError, Policy, Session};

/// Leaves 10 bytes of body per packet of a [`plain`] message.
const PACKET_MAX: usize = 18;
const NOW: Instant = Instant::ZERO;

#[test]
fn single_packet_messages_take_no_slot() {
    let mut world = World::default();
    let packets = cut(&plain(1), b"body", PACKET_MAX);
    let message = world.accept(&packets[0]).unwrap().unwrap();
    assert_eq!(message, whole(&plain(1), b"body"));
    assert_eq!((world.0.held_messages(), world.0.held_bytes()), (0, 0));
    assert_eq!(world.0.next_expiry(), None);
    // Deduplicating complete messages is up to the caller.
    assert!(world.accept(&packets[0]).unwrap().is_some());
}

#[test]
fn packets_in_order() {
    for len in [11, 20, 21, 995] {
        let mut world = World::default();
        world.complete_all(
            &plain(1),
            &numbered(len),
            &cut(&plain(1), &numbered(len), PACKET_MAX),
        );
        world.assert_empty();
    }
}

#[test]
fn packets_in_reverse_order() {
    let mut world = World::default();
    let mut packets = cut(&plain(1), &numbered(995), PACKET_MAX);
    packets.reverse();
    world.complete_all(&plain(1), &numbered(995), &packets);
    world.assert_empty();
}

#[test]
fn requests_after_a_handshake() {
    let head = MessageHead {
        kind: MessageType::Request,
        ..plain(1)
    };
    let body = numbered(14 + 3 * 20 + 1);
    let packets = cut(&head, &body, 28);
    assert_eq!(packets.len(), 5);
    World::default().complete_all(&head, &body, &packets);
}

#[test]
fn messages_with_the_most_packets() {
    let mut world = World::new(ReassemblyLimits {
        bytes_max: 1 << 30,
        ..ReassemblyLimits::default()
    });
    let body = numbered(2 * 65_535);
    for reversed in [false, true] {
        let mut packets = cut(&plain(1), &body, 10);
        assert_eq!(packets.len(), 65_535);
        if reversed {
            packets.reverse();
        }
        world.complete_all(&plain(1), &body, &packets);
        world.assert_empty();
    }
}

#[test]
fn repeated_packets_are_ignored() {
    let mut world = World::default();
    let packets = cut(&session(1, 1), &numbered(30), 46);
    let packets: Vec<_> = [0, 0, 2, 2, 0]
        .into_iter()
        .map(|at: usize| packets[at].clone())
        .collect();

    for packet in &packets {
        assert_eq!(world.accept(packet), Ok(None));
    }
    assert_eq!(world.0.counters().copies, 3);
    assert_eq!(world.0.held_messages(), 1);
}

#[test]
fn a_first_packet_allocates_only_its_own_body() {
    let mut world = World::default();
    let packets = cut(&plain(1), &numbered(65_535), 9);
    assert_eq!(packets.len(), 65_535);
    assert_eq!(world.accept(&packets[0]), Ok(None));
    assert_eq!(world.0.held_bytes(), SLOT_COST + 1);
}

/// Messages are keyed by source, rid, session, seq and entry index, never by rid alone.
#[test]
fn packets_of_different_messages_do_not_mix() {
    let here = PEER;
    let there = Address::v4(Ipv4Addr::LOCALHOST, 2);
    let mut at_index = session(1, 1);
    at_index.kind = MessageType::Response;
    at_index.extensions.entry_index = Some(5);
    let mut at_later_index = at_index;
    at_later_index.extensions.entry_index = Some(6);
    let mut raft = plain(1);
    raft.kind = MessageType::RaftReply;
    let all = [
        (here, plain(1)),
        (there, plain(1)),
        (here, plain(2)),
        (here, raft),
        (here, session(1, 1)),
        (here, session(1, 2)),
        (here, session(2, 1)),
        (here, at_index),
        (here, at_later_index),
    ];

    let mut world = World::default();
    let bodies: Vec<_> = (0..all.len()).map(|at| vec![at as u8; 30]).collect();
    let packets: Vec<_> = all
        .iter()
        .zip(&bodies)
        .map(|((_, head), body)| cut(head, body, head.extensions.header_len() + 8))
        .collect();

    let rounds = packets.iter().map(Vec::len).max().unwrap();
    let mut messages = vec![None; all.len()];
    for round in 0..rounds {
        for (at, (from, _)) in all.iter().enumerate() {
            if let Some(packet) = packets[at].get(round) {
                messages[at] = world.0.accept(NOW, *from, packet).unwrap();
            }
        }
    }

    for (at, (_, head)) in all.iter().enumerate() {
        assert!(packets[at].len() > 2);
        assert_eq!(messages[at], Some(whole(head, &bodies[at])));
    }
    world.assert_empty();
}

#[test]
fn first_unacked_is_not_part_of_the_key_and_the_highest_counts() {
    let mut world = World::default();
    let mut again = session(1, 9);
    again.extensions.session.as_mut().unwrap().first_unacked = 7;
    let body = numbered(90);
    let packets = cut(&session(1, 9), &body, 58);
    let copies = cut(&again, &body, 58);
    assert_eq!(packets.len(), 4);

    assert_eq!(world.accept(&packets[0]), Ok(None));
    assert_eq!(world.accept(&copies[0]), Ok(None));
    assert_eq!(world.accept(&packets[2]), Ok(None));
    assert_eq!(world.accept(&copies[1]), Ok(None));
    assert_eq!(world.accept(&packets[3]), Ok(Some(whole(&again, &body))));
}

#[test]
fn messages_with_a_wrong_digest_are_refused() {
    for session in [None, Some((3, 4))] {
        for body in [&b"short"[..], &numbered(100)] {
            let mut head = plain(1);
            head.extensions.session = session.map(|(client, seq)| Session {
                client,
                seq,
                first_unacked: 1,
            });
            head.extensions.digest = Some(digest(&DigestKey::default(), session, body));
            let mut world = World::default();
            world.complete_all(&head, body, &cut(&head, body, 80));

            head.extensions.digest = Some(Digest(head.extensions.digest.unwrap().0 ^ 1));
            let packets = cut(&head, body, 80);
            let (last, others) = packets.split_last().unwrap();
            for packet in others {
                assert_eq!(world.accept(packet), Ok(None));
            }
            assert_eq!(world.accept(last), Err(Reject::DigestMismatch));
            world.assert_empty();
        }
    }
}

#[test]
fn contradicting_packets_are_refused_without_effect() {
    // Four packets with 8, 10, 10 and 5 bytes of body.
    let packets = cut(&session(1, 1), &numbered(33), 44);
    assert_eq!(packets.len(), 4);
    let with = |at: usize, order: u16, flags: u8, len: usize| {
        let mut packet = packets[at].to_vec();
        packet[3] = flags;
        packet[6..8].copy_from_slice(&order.to_be_bytes());
        packet.resize(len, 0);
        packet
    };
    let full = packets[1].len();
    let cases: &[(&[usize], Vec<u8>, Reject)] = &[
        // More packets than announced: stated by another first packet, an index, and a last packet.
        (
            &[0],
            with(0, 5, 0x80, full),
            Reject::TotalMismatch {
                stated: 5,
                known: 4,
            },
        ),
        (
            &[0],
            with(1, 4, 0, full),
            Reject::IndexBeyondTotal { index: 4, total: 4 },
        ),
        (
            &[0],
            with(3, 4, 0x40, full),
            Reject::TotalMismatch {
                stated: 5,
                known: 4,
            },
        ),
        // The last packet without its flag, and the flag on an earlier packet.
        (
            &[0],
            with(1, 3, 0, full),
            Reject::TotalMismatch {
                stated: 5,
                known: 4,
            },
        ),
        (
            &[0],
            with(1, 2, 0x40, full),
            Reject::TotalMismatch {
                stated: 3,
                known: 4,
            },
        ),
        // The same contradictions without the first packet.
        (
            &[2],
            with(0, 2, 0x80, full),
            Reject::TotalMismatch {
                stated: 2,
                known: 4,
            },
        ),
        (
            &[2],
            with(0, 3, 0x80, full),
            Reject::TotalMismatch {
                stated: 3,
                known: 4,
            },
        ),
        (
            &[2],
            with(1, 1, 0x40, full),
            Reject::TotalMismatch {
                stated: 2,
                known: 4,
            },
        ),
        (
            &[3],
            with(1, 3, 0, full),
            Reject::TotalMismatch {
                stated: 5,
                known: 4,
            },
        ),
        // An index beyond what a first packet can announce.
        (
            &[0],
            with(1, u16::MAX, 0x40, full),
            Reject::TotalMismatch {
                stated: 65_536,
                known: 4,
            },
        ),
        // All packets between first and last have the same length, and the last is not longer.
        (
            &[1],
            with(2, 2, 0, full - 1),
            Reject::LengthMismatch { len: 9, others: 10 },
        ),
        (
            &[1],
            with(3, 3, 0x40, full + 1),
            Reject::LengthMismatch {
                len: 11,
                others: 10,
            },
        ),
        (
            &[3],
            with(1, 1, 0, full - 6),
            Reject::LengthMismatch { len: 4, others: 5 },
        ),
    ];

    for (earlier, packet, reject) in cases {
        let mut world = World::default();
        for &at in *earlier {
            assert_eq!(world.accept(&packets[at]), Ok(None));
        }

        let bytes = world.0.held_bytes();
        assert_eq!(
            world.accept(packet),
            Err(*reject),
            "{packet:x?} after {earlier:?}"
        );
        assert_eq!(world.0.held_bytes(), bytes);

        // The message can still be completed.
        let rest: Vec<_> = (0..4)
            .filter(|at| !earlier.contains(at))
            .map(|at| packets[at].clone())
            .collect();
        world.complete_all(&session(1, 1), &numbered(33), &rest);
    }
}

#[test]
fn malformed_packets_are_refused_with_a_reason() {
    let mut world = World::default();
    assert_eq!(
        world.accept(b""),
        Err(Reject::Parse(ParseError::Truncated { len: 0 }))
    );
    assert_eq!(
        world.accept(b"\xcc\x08\x00\xc0\0\0\0\x02"),
        Err(ParseError::BadOrder {
            flags: 0xc0,
            order: 2
        }
        .into())
    );
    let unknown_status = b"\xcc\x0b\x11\xc0\0\0\0\x01\x03\x01\x09";
    assert_eq!(
        world.accept(unknown_status),
        Err(ParseError::UnknownStatus(9).into())
    );
}

#[test]
fn a_reused_plain_rid_replaces_the_incomplete_message() {
    let body = numbered(30);
    let mut other = body.clone();
    other[0] ^= 1;
    let packets = cut(&plain(1), &body, PACKET_MAX);
    let others = cut(&plain(1), &other, PACKET_MAX);

    let mut world = World::default();
    world.accept(&packets[0]).unwrap();
    world.accept(&packets[1]).unwrap();
    world.complete_all(&plain(1), &other, &others);
    assert_eq!(world.0.counters().restarted, 1);

    let longer = numbered(40);
    world.accept(&packets[0]).unwrap();
    world.complete_all(&plain(1), &longer, &cut(&plain(1), &longer, PACKET_MAX));
    assert_eq!(world.0.counters().restarted, 2);
    world.assert_empty();
}

/// A first packet is lost, and 65,536 messages later the client reuses its rid.
#[test]
fn a_plain_first_packet_does_not_complete_an_old_message() {
    let packets = cut(&plain(1), &[1; 30], PACKET_MAX);
    let others = cut(&plain(1), &[2; 30], PACKET_MAX);
    let past = NOW + COPY_AGE_MAX + Duration::from_nanos(1);
    for (now, mixed) in [(NOW + COPY_AGE_MAX, true), (past, false)] {
        let mut world = World::default();
        world.accept(&packets[1]).unwrap();
        world.accept(&packets[2]).unwrap();
        let message = world.0.accept(now, PEER, &others[0]).unwrap();
        assert_eq!(message.is_some(), mixed);
        assert_eq!(world.0.counters().restarted, u64::from(!mixed));
    }

    // The same for two messages with equal first packets.
    let mut body = numbered(30);
    let mut other = numbered(30);
    body[15] = 1;
    other[15] = 2;
    let packets = cut(&plain(1), &body, PACKET_MAX);
    let others = cut(&plain(1), &other, PACKET_MAX);

    let mut world = World::default();
    world.accept(&packets[0]).unwrap();
    world.accept(&packets[1]).unwrap();
    for (packet, last) in others.iter().zip([false, false, true]) {
        let expected = last.then(|| whole(&plain(1), &other));
        assert_eq!(world.0.accept(past, PEER, packet), Ok(expected));
    }
}

#[test]
fn retransmissions_with_a_session_fill_the_gaps() {
    let mut world = World::default();
    let body = numbered(90);
    let packets = cut(&session(1, 1), &body, 58);
    assert_eq!(packets.len(), 4);

    for at in [0, 3] {
        world.accept(&packets[at]).unwrap();
    }

    let later = NOW + COPY_AGE_MAX * 3;
    for (at, expected) in [
        (0, None),
        (1, None),
        (2, Some(whole(&session(1, 1), &body))),
    ] {
        assert_eq!(world.0.accept(later, PEER, &packets[at]), Ok(expected));
    }
}

const PEER: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);

struct World(Reassembler);

impl Default for World {
    fn default() -> Self {
        Self::new(ReassemblyLimits::default())
    }
}

impl World {
    fn new(limits: ReassemblyLimits) -> Self {
        Self(Reassembler::new(limits, DigestKey::default()))
    }

    fn accept(&mut self, packet: &[u8]) -> Result<Option<Message>, Reject> {
        let result = self.0.accept(NOW, PEER, packet);
        self.check();
        result
    }

    /// Feeds in `packets` and expects the last to complete the message.
    fn complete_all(&mut self, head: &MessageHead, body: &[u8], packets: &[Bytes]) {
        let (last, others) = packets.split_last().unwrap();
        for packet in others {
            assert_eq!(self.0.accept(NOW, PEER, packet), Ok(None));
        }
        assert_eq!(self.accept(last), Ok(Some(whole(head, body))));
    }

    fn check(&self) {
        let Reassembler {
            limits,
            slots,
            by_key,
            by_peer,
            bytes_by_client_key: bytes,
            ..
        } = &self.0;
        assert_eq!(
            bytes.total(),
            slots.values().map(Slot::charged_bytes).sum::<usize>()
        );
        assert!(bytes.total() <= limits.bytes_max);
        assert!(slots.len() <= limits.slots_max);
        assert!(
            by_peer
                .values()
                .all(|serials| !serials.is_empty() && serials.len() <= limits.slots_per_peer)
        );
        assert_eq!(
            by_peer.values().map(BTreeSet::len).sum::<usize>(),
            slots.len()
        );
        assert_eq!(by_key.len(), slots.len());
        for (serial, slot) in slots {
            assert_eq!(by_key.get(&slot.key), Some(serial));
            assert!(by_peer[&slot.key.from].contains(serial));
        }
    }

    fn assert_empty(&self) {
        self.check();
        assert_eq!((self.0.held_messages(), self.0.held_bytes()), (0, 0));
        assert_eq!(self.0.next_expiry(), None);
    }
}

fn plain(rid: u16) -> MessageHead {
    MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid,
        extensions: Extensions::default(),
    }
}

fn session(client: u64, seq: u64) -> MessageHead {
    let session = Some(Session {
        client,
        seq,
        first_unacked: 1,
    });
    let extensions = Extensions {
        session,
        no_handshake: true,
        ..Extensions::default()
    };
    MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid: 1,
        extensions,
    }
}

fn whole(head: &MessageHead, body: &[u8]) -> Message {
    let MessageHead {
        kind,
        policy,
        rid,
        extensions,
    } = *head;
    Message {
        kind,
        policy,
        rid,
        extensions,
        body: Bytes::copy_from_slice(body),
    }
}

fn cut(head: &MessageHead, body: &[u8], packet_max: usize) -> Vec<Bytes> {
    head.packets(body, packet_max).unwrap()
}

/// Returns the first of two packets with 10 bytes of body each.
fn start(rid: u16) -> Bytes {
    cut(&plain(rid), &numbered(20), PACKET_MAX).swap_remove(0)
}

/// Returns the second packet of the message of [`start`].
fn finish(rid: u16) -> Bytes {
    cut(&plain(rid), &numbered(20), PACKET_MAX).swap_remove(1)
}

fn numbered(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}
