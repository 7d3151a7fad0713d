use std::net::Ipv4Addr;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::reassembly::{COPY_AGE_MAX, ReassemblyLimits};
use crate::wire::tests::plausible_packet;
use crate::wire::{Forwarded, HEADER_LEN, PAYLOAD_MAX, ReplyStatus, Session};

const NOW: Instant = Instant::ZERO;
const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 1), 5000);
const ROUTER: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 2), 8000);
const C_PACKET_MAX: usize = HEADER_LEN + PAYLOAD_MAX;

#[test]
fn receives_a_request_of_the_c_implementation() {
    let mut world = World::default();
    world.receive(Via::Unicast, b"\xcc\x08\x00\xc0\x12\x34\x00\x01body");
    let request = world.request();
    assert_eq!((request.from, request.via), (CLIENT, Via::Unicast));
    assert_eq!(
        (request.policy, request.rid),
        (Policy::LoadBalanced, 0x1234)
    );
    assert_eq!(
        (request.extensions, &request.body[..]),
        (&Extensions::default(), &b"body"[..])
    );
    world.assert_quiet();
    assert_eq!(world.server.counters().requests_received, 1);
}

#[test]
fn writes_a_reply_for_the_c_implementation() {
    let mut packets = Vec::new();
    write_response(
        0x1234,
        Extensions::default(),
        b"answer",
        C_PACKET_MAX,
        &mut |packet| packets.push(packet),
    )
    .unwrap();
    assert_eq!(packets, [&b"\xcc\x08\x11\xc0\x12\x34\x00\x01answer"[..]]);
}

#[test]
fn multi_packet_requests_by_unicast_are_acknowledged_immediately() {
    let mut world = World::default();
    let (body, packets) = large(7);
    world.receive(Via::Unicast, &packets[0]);
    assert_eq!(
        world.acks(),
        [(CLIENT, b"\xcc\x08\x31\xc0\x00\x07\x00\x01ACK"[..].into())]
    );
    world.assert_quiet();

    for packet in &packets[1..] {
        world.receive(Via::Unicast, packet);
    }
    assert_eq!(world.request().body, body);
    world.assert_quiet();
    assert_eq!(world.server.next_timeout(), None);
}

#[test]
fn a_long_request_counts_as_unicast_although_its_copy_for_the_group_completes_it() {
    let mut world = World::default();
    let (_, packets) = without_handshake(7, numbered(4000));
    world.receive(Via::Unicast, &packets[0]);
    let vias = [(); 2].map(|()| {
        for packet in &packets {
            world.receive(Via::Group, packet);
        }
        world.request().via
    });
    assert_eq!(vias, [Via::Unicast, Via::Group]);
}

/// A second ACK aborts a client of the C implementation.
#[test]
fn a_copy_of_the_first_packet_is_not_acknowledged_again() {
    let mut world = World::default();
    let (_, packets) = large(7);
    world.receive(Via::Unicast, &packets[0]);
    assert_eq!(world.acks().len(), 1);

    world.receive(Via::Unicast, &packets[0]);
    for packet in &packets[1..] {
        world.receive(Via::Unicast, packet);
    }
    world.request();

    world.receive_at(NOW + COPY_AGE_MAX, Via::Unicast, &packets[0]);
    world.assert_quiet();
    assert_eq!(world.server.counters().handshakes_retransmitted, 2);
    assert_eq!(
        world.server.reassembler().held_messages(),
        0,
        "a late copy must not create a slot"
    );
}

/// A lost ACK must not stop a client that retransmits.
#[test]
fn a_retransmitted_first_packet_is_acknowledged_again() {
    let session = Some(Session {
        client: 3,
        seq: 4,
        first_unacked: 4,
    });
    let with_session = MessageHead {
        extensions: Extensions {
            session,
            ..Extensions::default()
        },
        ..plain(7)
    };

    for head in [plain(7), with_session] {
        let mut world = World::default();
        let body = numbered(4000);
        let packets = cut(&head, &body);
        let mut now = NOW;
        for _ in 0..3 {
            world.receive_at(now, Via::Unicast, &packets[0]);
            assert_eq!(world.acks().len(), 1);
            now += COPY_AGE_MAX + Duration::from_nanos(1);
        }
        for packet in &packets[1..] {
            world.receive_at(now, Via::Unicast, packet);
        }
        assert_eq!(world.request().body, body);
        world.assert_quiet();
    }
}

#[test]
fn the_caller_decides_on_handshakes_through_the_group() {
    let mut world = World::default();
    let (body, packets) = large(7);
    world.receive(Via::Group, &packets[0]);
    assert_eq!(
        world.events.pop_front(),
        Some(ServerEvent::Handshake {
            from: CLIENT,
            rid: 7,
            extensions: &Extensions::default()
        })
    );
    world.assert_quiet();

    world.server.acknowledge(CLIENT, 7, &Extensions::default());
    world.server.acknowledge(CLIENT, 7, &Extensions::default());
    assert_eq!(world.acks(), [(CLIENT, write_ack(7))]);
    world.receive(Via::Group, &packets[0]);
    world.assert_quiet();

    for packet in &packets[1..] {
        world.receive(Via::Unicast, packet);
    }
    let request = world.request();
    assert_eq!(
        (request.via, request.body),
        (Via::Unicast, Bytes::from(body))
    );
    world.assert_quiet();
    assert_eq!(
        (
            world.server.counters().handshakes_received,
            world.server.counters().acks_sent
        ),
        (1, 1)
    );
}

#[test]
fn an_unanswered_group_handshake_is_reported_again() {
    let mut world = World::default();
    let (_, packets) = large(7);
    for _ in 0..2 {
        world.receive(Via::Group, &packets[0]);
        assert_eq!(
            world.events.pop_front(),
            Some(ServerEvent::Handshake {
                from: CLIENT,
                rid: 7,
                extensions: &Extensions::default()
            })
        );
    }
}

#[test]
fn a_server_that_does_not_acknowledge_stores_no_first_packets() {
    let mut world = World::default();
    world.server.set_acknowledging(false);
    let (_, packets) = large(7);
    world.receive(Via::Group, &packets[0]);
    world.assert_quiet();
    assert_eq!(world.server.reassembler().held_messages(), 0);
    assert_eq!(world.server.counters().handshakes_unacknowledged, 1);

    // It still accepts unicast requests, and requests that need no ACK.
    world.receive(Via::Unicast, &packets[0]);
    assert_eq!(world.acks().len(), 1);
    let (body, packets) = without_handshake(8, numbered(4000));
    for packet in &packets {
        world.receive(Via::Group, packet);
    }
    assert_eq!(world.request().body, body);
}

#[test]
fn requests_without_handshake_are_not_acknowledged() {
    for via in [Via::Unicast, Via::Group] {
        let mut world = World::default();
        let (body, packets) = without_handshake(7, numbered(4000));
        for packet in packets.iter().rev() {
            world.receive(via, packet);
        }
        let request = world.request();
        assert_eq!((request.via, request.body), (via, Bytes::from(body)));
        assert!(request.extensions.session.is_some());
        world.assert_quiet();
    }
}

#[test]
fn a_multi_packet_request_has_the_extensions_of_its_first_packet() {
    let mut world = World::default();
    let extensions = Extensions {
        no_handshake: true,
        admin: true,
        ..Extensions::default()
    };
    for packet in cut(
        &MessageHead {
            extensions,
            ..plain(7)
        },
        &numbered(4000),
    ) {
        world.receive(Via::Unicast, &packet);
    }
    assert_eq!(world.request().extensions, &extensions);
}

#[test]
fn forwarded_requests_belong_to_the_client() {
    let mut world = World::new(ServerConfig {
        forwarders: [ROUTER].into(),
        ..ServerConfig::default()
    });
    let forwarded = Some(Forwarded {
        client: CLIENT,
        hop: 1,
    });
    let head = MessageHead {
        extensions: Extensions {
            forwarded,
            ..Extensions::default()
        },
        ..plain(7)
    };

    for body in [numbered(5), numbered(4000)] {
        for packet in cut(&head, &body) {
            world.receive_from(NOW, Via::Unicast, ROUTER, &packet);
        }
        let request = world.request();
        assert_eq!((request.from, request.body), (CLIENT, Bytes::from(body)));
    }
    assert_eq!(
        world.acks(),
        [(CLIENT, write_ack(7))],
        "the ACK goes to the client, not to the forwarder"
    );

    // A request without the extension belongs to the forwarder itself.
    world.receive_from(NOW, Via::Unicast, ROUTER, &cut(&plain(1), b"x")[0]);
    assert_eq!(world.request().from, ROUTER);
}

#[test]
fn packets_of_two_clients_behind_one_forwarder_do_not_mix() {
    let mut world = World::new(ServerConfig {
        forwarders: [ROUTER].into(),
        ..ServerConfig::default()
    });
    let other = Address::new(CLIENT.ip(), 5001);
    let [packets, others] = [(CLIENT, 1), (other, 2)].map(|(client, byte)| {
        let extensions = Extensions {
            forwarded: Some(Forwarded { client, hop: 1 }),
            no_handshake: true,
            ..Extensions::default()
        };
        cut(
            &MessageHead {
                extensions,
                ..plain(7)
            },
            &[byte; 3000],
        )
    });

    for packet in [
        &packets[0],
        &others[0],
        &packets[1],
        &others[1],
        &others[2],
        &packets[2],
    ] {
        world.receive_from(NOW, Via::Unicast, ROUTER, packet);
    }

    let requests = [world.request(), world.request()];
    assert_eq!(
        requests.each_ref().map(|request| request.from),
        [other, CLIENT]
    );
    assert_eq!(
        requests.each_ref().map(|request| request.body[2999]),
        [2, 1]
    );
}

#[test]
fn forwarded_requests_from_other_addresses_are_dropped() {
    let mut world = World::new(ServerConfig {
        forwarders: [ROUTER].into(),
        ..ServerConfig::default()
    });
    let forwarded = Some(Forwarded {
        client: CLIENT,
        hop: 1,
    });
    let head = MessageHead {
        extensions: Extensions {
            forwarded,
            ..Extensions::default()
        },
        ..plain(7)
    };
    let sources = [
        CLIENT,
        Address::new(ROUTER.ip(), 8001),
        Address::new(CLIENT.ip(), ROUTER.port()),
    ];
    for source in sources {
        world.receive_from(NOW, Via::Unicast, source, &cut(&head, b"x")[0]);
    }
    world.assert_quiet();
    assert_eq!(world.server.counters().packets_refused_unknown_forwarder, 3);
}

#[test]
fn requests_from_unusable_sources_are_dropped() {
    let mut world = World::new(ServerConfig {
        forwarders: [ROUTER].into(),
        ..ServerConfig::default()
    });
    let sources = [
        Address::new(CLIENT.ip(), 0),
        Address::v4(Ipv4Addr::UNSPECIFIED, 1),
        Address::v4(Ipv4Addr::BROADCAST, 1),
        Address::v4(Ipv4Addr::new(239, 1, 1, 1), 1),
    ];

    for source in sources {
        world.receive_from(NOW, Via::Unicast, source, &large(7).1[0]);
        let forwarded = Some(Forwarded {
            client: source,
            hop: 1,
        });
        let head = MessageHead {
            extensions: Extensions {
                forwarded,
                ..Extensions::default()
            },
            ..plain(7)
        };
        world.receive_from(NOW, Via::Unicast, ROUTER, &cut(&head, b"x")[0]);
    }
    world.assert_quiet();
    assert_eq!(world.server.counters().packets_refused_unusable_source, 8);
}

#[test]
fn feedback_is_reported_or_counted_as_malformed() {
    let mut world = World::default();
    let feedback = Feedback {
        rid: 3,
        client: CLIENT,
    };
    world.receive_from(NOW, Via::Unicast, ROUTER, &write_feedback(&feedback));
    assert_eq!(
        world.events.pop_front(),
        Some(ServerEvent::Feedback {
            from: ROUTER,
            feedback
        })
    );
    assert_eq!(world.server.counters().feedback_received, 1);

    world.receive(Via::Unicast, b"\xcc\x08\x20\xc0\0\0\0\x01short");
    world.assert_quiet();
    assert_eq!(world.rejected("packets_refused_bad_feedback"), 1);
}

#[test]
fn other_message_types_are_counted() {
    let mut world = World::default();
    let kinds = [
        MessageType::Response,
        MessageType::Ack,
        MessageType::Drop,
        MessageType::RaftRequest,
        MessageType::RaftReply,
        MessageType::RaftMessage,
    ];
    for kind in kinds {
        world.receive(
            Via::Unicast,
            &cut(&MessageHead { kind, ..plain(1) }, b"x")[0],
        );
    }
    world.assert_quiet();
    assert_eq!(world.server.counters().packets_refused_unexpected_type, 6);
}

#[test]
fn malformed_packets_are_counted_by_reason() {
    let mut world = World::default();
    world.receive(Via::Unicast, b"");
    world.receive(Via::Group, b"GET / HTTP/1.1");
    world.receive(Via::Unicast, b"\xcc\x09\x00\xc0\0\0\0\x01\x07");
    world.assert_quiet();
    for reason in [
        "packets_refused_truncated",
        "packets_refused_bad_magic",
        "packets_refused_bad_extension",
    ] {
        assert_eq!(world.rejected(reason), 1);
    }
    assert_eq!(
        world
            .server
            .counters()
            .rejected
            .iter()
            .map(|(_, count)| count)
            .sum::<u64>(),
        3
    );
    assert_eq!(world.server.counters().packets_received, 3);
}

#[test]
fn request_length_at_the_limit_and_one_past_it() {
    let reassembly = ReassemblyLimits {
        message_max: 3000,
        ..ReassemblyLimits::default()
    };
    for small in [false, true] {
        let limit = if small { 100 } else { 3000 };
        let reassembly = ReassemblyLimits {
            message_max: limit,
            ..reassembly
        };
        let mut world = World::new(ServerConfig {
            reassembly,
            ..ServerConfig::default()
        });
        let (body, packets) = without_handshake(7, numbered(limit));
        for packet in &packets {
            world.receive(Via::Group, packet);
        }
        assert_eq!(world.request().body, body);
        world.assert_quiet();

        let (_, packets) = without_handshake(8, numbered(limit + 1));
        for packet in &packets {
            world.receive(Via::Group, packet);
        }
        let Some(ServerEvent::TooLong(too_long)) = world.events.pop_front() else {
            panic!("expected a refusal")
        };
        assert_eq!(
            (too_long.from, too_long.via, too_long.limit),
            (CLIENT, Via::Group, limit)
        );
        assert_eq!(
            (too_long.rid, too_long.extensions.session.unwrap().seq),
            (8, 8)
        );
        // A request is reported once.
        world.assert_quiet();
        assert_eq!(world.server.counters().requests_refused_too_long, 1);
    }
}

#[test]
fn transmits_at_the_limit_and_one_past_it() {
    let mut world = World::new(ServerConfig {
        transmits_max: 2,
        ..ServerConfig::default()
    });
    for rid in 1..=3 {
        assert_eq!(world.server.counters().packets_dropped_full, 0);
        world.receive(Via::Unicast, &large(rid).1[0]);
    }
    assert_eq!(
        world.acks(),
        [(CLIENT, write_ack(1)), (CLIENT, write_ack(2))]
    );
    assert_eq!(world.server.counters().packets_dropped_full, 1);

    // The third request was not acknowledged, so its copy is.
    world.receive(Via::Unicast, &large(3).1[0]);
    assert_eq!(world.acks(), [(CLIENT, write_ack(3))]);
}

#[test]
fn incomplete_requests_expire() {
    let mut world = World::default();
    let (_, packets) = large(7);
    world.receive(Via::Unicast, &packets[0]);
    let at = world.server.next_timeout().unwrap();
    assert_eq!(at, NOW + ReassemblyLimits::default().age_max);

    world.server.handle_timeout(at - Duration::from_nanos(1));
    assert_eq!(world.server.counters().requests_dropped_incomplete, 0);
    world.server.handle_timeout(at);
    assert_eq!(world.server.counters().requests_dropped_incomplete, 1);
    assert_eq!(world.server.next_timeout(), None);
}

#[test]
fn response_heads_have_policy_fixed_and_the_given_extensions() {
    let extensions = Extensions {
        status: Some(ReplyStatus::Expired),
        ..Extensions::default()
    };
    let expected = MessageHead {
        kind: MessageType::Response,
        policy: Policy::Fixed,
        rid: 9,
        extensions,
    };
    assert_eq!(response_head(9, extensions), expected);
}

#[test]
fn long_replies_to_two_copies_of_a_request_are_not_joined() {
    let answer = |extensions, body: &[u8]| {
        let mut packets = Vec::new();
        Responses::new(C_PACKET_MAX)
            .send(9, extensions, body, &mut |packet| packets.push(packet))
            .unwrap();
        packets
    };
    let receive = |packets: [&Bytes; 2]| {
        let mut client = Reassembler::new(ReassemblyLimits::default(), DigestKey::default());
        assert_eq!(client.accept(NOW, ROUTER, packets[0]), Ok(None));
        client
            .accept(NOW, ROUTER, packets[1])
            .map(|answer| answer.unwrap().body)
    };
    let nonce = Extensions {
        entry_index: Some(77),
        ..Extensions::default()
    };
    let session = Extensions {
        session: Some(Session {
            client: 3,
            seq: 1,
            first_unacked: 1,
        }),
        ..nonce
    };

    for name in [nonce, session] {
        let first = answer(name, &[1; 2000]);
        let second = answer(name, &[2; 2000]);
        assert_eq!(receive([&first[0], &first[1]]), Ok(vec![1; 2000].into()));
        assert_eq!(
            receive([&first[0], &second[1]]),
            Err(Reject::DigestMismatch)
        );
        assert_eq!(
            receive([&first[1], &second[0]]),
            Err(Reject::DigestMismatch)
        );
    }

    // One packet needs no digest, and the C implementation would take it for a part of the body.
    let header_len = |packets: Vec<Bytes>| usize::from(packets[0][1]);
    assert_eq!(
        header_len(answer(nonce, &vec![1; C_PACKET_MAX - nonce.header_len()])),
        nonce.header_len()
    );
    assert_eq!(
        header_len(answer(Extensions::default(), &[1; 2000])),
        HEADER_LEN
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(prerequisites::sample_size(256, 32))
    })]

    #[test]
    fn any_datagrams_are_safe_and_memory_stays_bounded(
        packets in prop::collection::vec(
            (
                any::<bool>(),
                0..4u16,
                prop_oneof![plausible_packet(), prop::collection::vec(any::<u8>(), 0..40)],
                0..9_000_000u64,
            ),
            0..200,
        )
    ) {
        let reassembly = ReassemblyLimits {
            opening_max: 0,
            message_max: 200,
            slots_per_peer: 4,
            slots_max: 8,
            bytes_max: 4096,
            age_max: Duration::from_millis(100),
        };
        let config = ServerConfig {
            reassembly,
            transmits_max: 8,
            acknowledged_max: 8,
            forwarders: [Address::new(CLIENT.ip(), 3)].into(),
            ..ServerConfig::default()
        };
        let mut server = Server::new(config);
        let mut now = NOW;

        for (group, port, packet, wait) in packets {
            now += Duration::from_nanos(wait);
            let via = if group { Via::Group } else { Via::Unicast };
            let mut datagram = Datagram::parse(&packet);
            let from = Address::new(CLIENT.ip(), port);
            let event = server.handle_datagram(now, via, from, &mut datagram);
            if let Some(ServerEvent::Handshake { from, rid, extensions }) = event {
                server.acknowledge(from, rid, extensions);
            }
            prop_assert!(server.reassembler.held_messages() <= 8);
            prop_assert!(server.reassembler.held_bytes() <= 4096);
            prop_assert!(server.transmits.len() <= 8);
            if wait.is_multiple_of(7) {
                server.handle_timeout(now);
                while server.poll_transmit().is_some() {}
            }
        }

        let received = server.counters().packets_received;
        let refused: u64 = server.counters().rejected.iter().map(|(_, count)| count).sum();
        prop_assert!(refused <= received);
    }
}

struct World {
    server: Server,
    events: VecDeque<ServerEvent<'static>>,
}

impl Default for World {
    fn default() -> Self {
        Self::new(ServerConfig::default())
    }
}

impl World {
    fn new(config: ServerConfig) -> Self {
        Self {
            server: Server::new(config),
            events: VecDeque::new(),
        }
    }

    fn receive(&mut self, via: Via, packet: &[u8]) {
        self.receive_at(NOW, via, packet);
    }

    fn receive_at(&mut self, now: Instant, via: Via, packet: &[u8]) {
        self.receive_from(now, via, CLIENT, packet);
    }

    fn receive_from(&mut self, now: Instant, via: Via, from: Address, packet: &[u8]) {
        // Leak the datagram so that tests can keep the events that borrow it.
        let datagram = Box::leak(Box::new(Datagram::parse(packet.to_vec().leak())));
        self.events
            .extend(self.server.handle_datagram(now, via, from, datagram));
    }

    fn request(&mut self) -> IncomingRequest<'static> {
        match self.events.pop_front() {
            Some(ServerEvent::Request(request)) => request,
            other => panic!("expected a request, got: {other:?}"),
        }
    }

    fn acks(&mut self) -> Vec<(Address, Bytes)> {
        std::iter::from_fn(|| self.server.poll_transmit()).collect()
    }

    fn rejected(&self, name: &str) -> u64 {
        self.server
            .counters()
            .iter()
            .find_map(|(counter, count)| (counter == name).then_some(count))
            .unwrap()
    }

    fn assert_quiet(&mut self) {
        assert_eq!(self.events.pop_front(), None);
        assert_eq!(self.server.poll_transmit(), None);
    }
}

fn plain(rid: u16) -> MessageHead {
    MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid,
        extensions: Extensions::default(),
    }
}

/// A multi-packet request that needs an ACK.
fn large(rid: u16) -> (Vec<u8>, Vec<Bytes>) {
    let body = numbered(4000);
    let packets = cut(&plain(rid), &body);
    assert_eq!(packets.len(), 4);
    (body, packets)
}

/// A request with a session and `no_handshake`.
fn without_handshake(rid: u16, body: Vec<u8>) -> (Vec<u8>, Vec<Bytes>) {
    let session = Some(Session {
        client: 3,
        seq: rid.into(),
        first_unacked: 1,
    });
    let extensions = Extensions {
        session,
        no_handshake: true,
        ..Extensions::default()
    };
    let packets = cut(
        &MessageHead {
            extensions,
            ..plain(rid)
        },
        &body,
    );
    (body, packets)
}

fn cut(head: &MessageHead, body: &[u8]) -> Vec<Bytes> {
    head.packets(body, C_PACKET_MAX).unwrap()
}

fn numbered(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}
