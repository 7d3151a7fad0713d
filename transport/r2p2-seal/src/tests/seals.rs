//! Forged and modified packets, and senders that exceed their permissions.

use super::*;
use r2p2::message::write_packets;

#[test]
fn the_core_receives_the_packet_with_the_proved_key() {
    let mut node = node(1, 1, START);
    let mut client = settled_client(5, &mut node);
    for body in [&b""[..], b"set k v", &[7; 1380]] {
        let packet = request(Some(3), body);
        let (opened, sealed) = carry(&mut client, CLIENT, &mut node, &packet);
        let opened = opened.expect("the request is genuine");
        assert!(
            body.len() < 4 || !sealed.windows(body.len()).any(|window| window == body),
            "the body is encrypted"
        );
        assert_eq!(sealed.len(), packet.len() + SEAL_LEN);
        let view = Packet::new_checked(&opened[..]).unwrap();
        let extensions = Header::parse(&view).unwrap().extensions;
        assert_eq!(view.payload(), body);
        assert_eq!(
            extensions.key,
            Some(ClientKey {
                number: 5,
                rights: ALL,
                epoch: 1
            })
        );
        assert_eq!(extensions.session.map(|session| session.client), Some(3));
    }
}

#[test]
fn a_reply_has_the_length_that_the_core_has_reserved() {
    let mut node = node(1, 1, START);
    let head = MessageHead {
        kind: MessageType::Response,
        policy: Policy::Fixed,
        rid: 1,
        extensions: Extensions {
            key: ClientKey::of_reply(5, 1),
            ..Extensions::default()
        },
    };
    let mut longest = 0;
    write_packets(&head, &[1; 5000], 1472, &mut |packet| {
        let sealed = node
            .seal(at(NOW), REQUESTS, CLIENT, &packet, false)
            .expect("the node can answer");
        longest = longest.max(sealed.len());
    })
    .unwrap();
    assert_eq!(longest, 1472);
}

/// Attack 1: forged member messages.
#[test]
fn only_members_can_write_messages_of_members() {
    let mut node = node(1, 1, START);
    let vote = message(b"vote for me");
    assert_eq!(
        open(&mut node, NOW, PEERS, VICTIM, &vote),
        None,
        "without a seal"
    );

    let foreign = Source::new(&secret("another cluster")).key(KeyName::shared(Purpose::Members, 1));
    let mut attacker = PacketProtector::new(ProtectorConfig {
        messages: Some(foreign),
        ..ProtectorConfig::new(seed(2), START)
    });
    let sealed = attacker
        .seal(at(NOW), 0, node_address(1, PEERS), &vote, false)
        .unwrap();
    assert_eq!(
        open(&mut node, NOW, PEERS, VICTIM, &sealed),
        None,
        "under another secret"
    );

    // The client seals a message of a member with its own key.
    let own = ProtectorConfig {
        messages: Some(clients().key(name(5, ALL))),
        ..ProtectorConfig::new(seed(3), START)
    };
    let sealed = PacketProtector::new(own)
        .seal(at(NOW), 0, node_address(1, PEERS), &vote, false)
        .unwrap();
    assert_eq!(
        open(&mut node, NOW, PEERS, CLIENT, &sealed),
        None,
        "under the key of a client"
    );

    let counters = node.counters();
    assert_eq!(
        (
            counters.packets_refused_unsealed,
            counters.packets_refused_forged,
            counters.packets_refused_wrong_purpose,
            counters.packets_opened
        ),
        (1, 1, 1, 0)
    );
}

/// A vote for one candidate must not reach another one.
#[test]
fn a_message_for_one_member_is_useless_to_others() {
    let mut voter = node(1, 1, START);
    let mut other = node(3, 3, START);
    let vote = voter
        .seal(
            at(NOW),
            PEERS,
            node_address(2, PEERS),
            &message(b"granted"),
            false,
        )
        .unwrap();
    assert_eq!(
        open(&mut other, NOW, PEERS, node_address(1, PEERS), &vote),
        None
    );
    assert_eq!(
        open(
            &mut node(2, 2, START),
            NOW,
            PEERS,
            node_address(1, PEERS),
            &vote
        ),
        Some(message(b"granted"))
    );
}

/// It's sent only once, but must not be bound to one receiver.
#[test]
fn a_multicast_packet_is_for_all_members() {
    let group = Address::v4(Ipv4Addr::new(239, 0, 0, 1), 7404);
    let sealed = node(1, 1, START)
        .seal(at(NOW), PEERS, group, &message(b"append"), false)
        .unwrap();
    for number in [2, 3] {
        let mut other = node(number, number.into(), START);
        assert_eq!(
            open(&mut other, NOW, PEERS, node_address(1, PEERS), &sealed),
            Some(message(b"append"))
        );
    }
}

/// Attack 5: modified permissions or expiry.
#[test]
fn the_name_of_a_key_cannot_be_changed() {
    let mut node = node(1, 1, START);
    let mut client = client_with(
        KeyName {
            expiry: (NOW / 60 / SECOND) as u32 + 1,
            ..name(5, 0)
        },
        9,
    );
    let sealed = client
        .seal(
            at(NOW),
            0,
            node_address(1, REQUESTS),
            &request(Some(0), b""),
            true,
        )
        .unwrap();

    let value = sealed
        .windows(2)
        .position(|prefix| prefix == [8, 56])
        .unwrap()
        + 2;
    for at in (value..value + 16).filter(|at| *at != value + 11) {
        let mut changed = sealed.to_vec();
        changed[at] ^= 1;
        assert_eq!(
            open(&mut node, NOW, REQUESTS, CLIENT, &changed),
            None,
            "byte {}",
            at - value
        );
    }
    assert!(open(&mut node, NOW, REQUESTS, CLIENT, &sealed).is_some());
    let expired = node.counters().packets_refused_expired;

    // The same client, a minute later.
    let late = NOW + 60 * SECOND;
    let sealed = client
        .seal(
            at(late),
            0,
            node_address(1, REQUESTS),
            &request(Some(0), b""),
            true,
        )
        .unwrap();
    assert_eq!(open(&mut node, late, REQUESTS, CLIENT, &sealed), None);
    assert_eq!(node.counters().packets_refused_expired, expired + 1);
}

/// Attack 6: a gateway claims a victim's address. The victim gets at most one short packet.
#[test]
fn a_gateway_cannot_direct_answers_to_a_victim() {
    let mut node = node(1, 1, START);
    let mut client = settled_client(5, &mut node);
    let packet = request(Some(3), b"scan everything");
    let sealed = client.seal(at(NOW), 0, GATEWAY, &packet, true).unwrap();
    let forward = |to| {
        let view = Packet::new_checked(&sealed[..]).unwrap();
        r2p2::Forwarder::new()
            .forward(&view, &Header::parse(&view).unwrap(), to)
            .unwrap()
    };

    assert_eq!(
        open(&mut node, NOW, REQUESTS, GATEWAY, &forward(VICTIM)),
        None
    );
    let (_, to, challenge) = node
        .poll_control(at(NOW))
        .expect("the node asks the victim");
    assert_eq!(to, VICTIM);
    assert!(challenge.len() <= sealed.len());
    assert_eq!(node.poll_control(at(NOW)).map(|control| control.1), None);

    let sealed = client.seal(at(NOW), 0, GATEWAY, &packet, true).unwrap();
    let view = Packet::new_checked(&sealed[..]).unwrap();
    let honest = r2p2::Forwarder::new()
        .forward(&view, &Header::parse(&view).unwrap(), CLIENT)
        .unwrap();
    let opened =
        open(&mut node, NOW, REQUESTS, GATEWAY, &honest).expect("an honest gateway is no obstacle");
    let header = Header::parse(&Packet::new_checked(&opened[..]).unwrap()).unwrap();
    assert_eq!(
        header.extensions.forwarded,
        Some(Forwarded {
            client: CLIENT,
            hop: 1
        })
    );
}

/// Attack 7: a flood of random salts must cost neither key derivations nor memory.
#[test]
fn random_salts_are_refused_by_the_gate_tag() {
    let mut node = node(1, 1, START);
    let sealed = client(5)
        .seal(
            at(NOW),
            0,
            node_address(1, REQUESTS),
            &request(Some(0), b""),
            true,
        )
        .unwrap();
    let value = sealed
        .windows(2)
        .position(|prefix| prefix == [8, 56])
        .unwrap()
        + 2;
    for salt in 0..10_000_u64 {
        let mut forged = sealed.to_vec();
        forged[value + 20..value + 28].copy_from_slice(&salt.to_be_bytes());
        assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &forged), None);
    }
    assert_eq!(
        (node.salts(), node.counters().packets_refused_forged),
        (0, 10_000)
    );
    assert_eq!(node.counters().keys_derived, 0);
    assert!(
        node.poll_control(at(NOW)).is_none(),
        "an unauthenticated peer gets no reply"
    );
}

/// A client with a valid key cannot use up the memory for senders.
#[test]
fn one_key_gets_only_its_share_of_the_salts() {
    let mut node = node(1, 1, START);
    let opening = request(Some(0), b"");
    // Each key gets half of what is left, until nothing is.
    let keys = CLIENT_SALTS_MAX.ilog2() + 1;
    for (number, share) in (0..keys).map(|taken| {
        (
            u64::from(taken) + 5,
            (CLIENT_SALTS_MAX >> (taken + 1)).max(1),
        )
    }) {
        let mut sealer = crate::sealer::Sealer::new(clients().key(name(number, ALL)), 0, u32::MAX);
        let accepted = (0..=share).filter(|_| {
            sealer.retire_salt();
            let sealed = sealer.seal(at(NOW), &opening, Default::default()).unwrap();
            open(&mut node, NOW, REQUESTS, CLIENT, &sealed).is_some()
        });
        assert_eq!(accepted.count(), share);
    }
    assert_eq!(
        (node.salts(), node.counters().packets_refused_full),
        (CLIENT_SALTS_MAX, keys.into())
    );

    let vote = self::node(2, 2, START)
        .seal(
            at(NOW),
            PEERS,
            node_address(1, PEERS),
            &message(b"vote"),
            false,
        )
        .unwrap();
    assert!(
        open(&mut node, NOW, PEERS, node_address(2, PEERS), &vote).is_some(),
        "members have a limit of their own"
    );

    let later = NOW + 41 * SECOND;
    let mut client = client_with(name(5, ALL), 1 << 40);
    let sealed = client
        .seal(
            at(later),
            0,
            node_address(1, REQUESTS),
            &request(Some(0), b""),
            true,
        )
        .unwrap();
    assert!(
        open(&mut node, later, REQUESTS, CLIENT, &sealed).is_some(),
        "salts are forgotten"
    );
    assert_eq!(node.salts(), 1);
}

/// Attack 9: nonce reuse, across threads or after clock jumps.
#[test]
fn no_salt_and_number_occur_twice() {
    let mut seen = BTreeSet::new();
    for thread in 0..3 {
        let mut sender = node(1, thread, START);
        let mut now = NOW;
        for step in 0..2000_u64 {
            now = if step % 3 == 0 {
                now - 29 * SECOND
            } else {
                now + 31 * SECOND * (step % 2)
            };
            let copies = [message(b"same"), message(b"same"), answer(5, b"same")];
            for packet in copies {
                let sealed = sender.seal(at(now), PEERS, CLIENT, &packet, true).unwrap();
                let value = sealed
                    .windows(2)
                    .position(|prefix| prefix == [8, 56])
                    .unwrap()
                    + 2;
                assert!(
                    seen.insert(sealed[value + 16..value + 40].to_vec()),
                    "thread {thread} step {step}"
                );
            }
        }
    }
}

/// Wrong clocks cost round trips, not access.
#[test]
fn a_client_with_a_wrong_clock_is_served() {
    for wrong in [
        NOW - 3600 * SECOND,
        NOW - 40 * SECOND,
        NOW + 40 * SECOND,
        NOW + 3600 * SECOND,
    ] {
        let mut client = client(5);
        let mut node = node(1, 1, START);
        let opening = request(Some(0), b"");
        let mut received = 0;
        for _ in 0..3 {
            let sealed = client
                .seal(at(wrong), 0, node_address(1, REQUESTS), &opening, true)
                .unwrap();
            received += usize::from(open(&mut node, NOW, REQUESTS, CLIENT, &sealed).is_some());
            while let Some((_, _, challenge)) = node.poll_control(at(NOW)) {
                open(&mut client, wrong, 0, node_address(1, REQUESTS), &challenge);
            }
            while let Some((_, _, packet)) = client.poll_control(at(wrong)) {
                received += usize::from(open(&mut node, NOW, REQUESTS, CLIENT, &packet).is_some());
            }
        }
        assert!(received >= 2, "{received} requests of a clock at {wrong}");
    }
}

#[test]
fn a_gateway_passes_requests_on_that_it_cannot_read() {
    let key = |purpose| clients().key(KeyName::to_client(purpose, 1, 5));
    let mut gateway = gateway(START);
    let sealed = client(5)
        .seal(at(NOW), 0, GATEWAY, &request(Some(3), b"secret"), true)
        .unwrap();
    assert_eq!(
        open(&mut gateway, NOW, 0, CLIENT, &sealed),
        Some(sealed.clone())
    );
    assert_eq!(
        gateway.seal(at(NOW), 0, CLIENT, &sealed, true),
        Some(sealed.clone()),
        "it is sealed already"
    );

    let mut forged = sealed.to_vec();
    forged[60] ^= 1;
    assert_eq!(open(&mut gateway, NOW, 0, CLIENT, &forged), None);

    // A refusal can't pass for a node's reply.
    let refused = Extensions {
        key: ClientKey::of_reply(5, 1),
        ..Default::default()
    };
    let refusal = r2p2::wire::write_drop_for(7, &refused);
    let refusal = gateway.seal(at(NOW), 0, CLIENT, &refusal, false).unwrap();
    let with = |key| {
        let accepted = vec![Accepted::Key(Box::new(key))];
        PacketProtector::new(ProtectorConfig {
            accepted,
            ..ProtectorConfig::new(seed(4), START)
        })
    };
    assert!(open(&mut with(key(Purpose::Refusal)), NOW, 0, GATEWAY, &refusal).is_some());
    assert_eq!(
        open(&mut with(key(Purpose::Reply)), NOW, 0, GATEWAY, &refusal),
        None
    );
}

/// Both copies of the VM have the same salt and packet number.
#[test]
fn a_resumed_snapshot_repeats_no_key_stream() {
    let [one, other] = [1, 2].map(|random| {
        let mut node = node(1, 1, START);
        let zeros = message(&[0; 32]);
        node.seal(at(NOW), PEERS, CLIENT, &zeros, true).unwrap();
        node.seal(Batch { now: NOW, random }, PEERS, CLIENT, &zeros, true)
            .unwrap()
    });
    assert_eq!(one[..38], other[..38]);
    assert_ne!(one[62..94], other[62..94]);
}

#[test]
fn a_client_opens_events() {
    let mut node = node(1, 1, START);
    let mut client = settled_client(5, &mut node);
    let extensions = Extensions {
        session: Some(Session {
            client: 7,
            seq: 1,
            first_unacked: 1,
        }),
        key: ClientKey::of_reply(5, 1),
        ..Extensions::default()
    };
    let event = packet(MessageType::Event, extensions, b"changed");
    let sealed = node.seal(at(NOW), REQUESTS, CLIENT, &event, false).unwrap();
    assert_eq!(
        open(&mut client, NOW, 0, node_address(1, REQUESTS), &sealed),
        Some(event)
    );
}

#[test]
fn a_gateway_forwards_plain_requests_where_they_are_permitted() {
    let mut gateway = gateway(START);
    let plain = packet(MessageType::Request, Extensions::default(), b"get");
    assert_eq!(
        open(&mut gateway, NOW, 0, CLIENT, &plain),
        Some(plain.clone())
    );
    assert_eq!(
        gateway.seal(at(NOW), 0, node_address(1, REQUESTS), &plain, true),
        Some(plain)
    );
}

#[test]
fn a_command_that_looks_like_a_request_for_a_session_needs_a_token() {
    let session = Some(Session {
        client: 0,
        seq: 1,
        first_unacked: 0,
    });
    let status = packet(
        MessageType::Request,
        Extensions {
            admin: true,
            session,
            ..Extensions::default()
        },
        b"",
    );
    assert_eq!(
        carry(&mut client(5), VICTIM, &mut node(1, 1, START), &status).0,
        None
    );
}

#[test]
fn a_socket_can_have_several_addresses() {
    let mut sender = node(1, 1, START);
    let mut receiver = node(2, 2, START);
    receiver.set_addresses(PEERS, [7, 8].map(|host| node_address(host, PEERS)));
    for (host, is_own) in [(2, false), (7, true), (8, true)] {
        let sealed = sender
            .seal(
                at(NOW),
                PEERS,
                node_address(host, PEERS),
                &message(b"vote"),
                false,
            )
            .unwrap();
        assert_eq!(
            open(&mut receiver, NOW, PEERS, node_address(1, PEERS), &sealed).is_some(),
            is_own
        );
    }
}

#[test]
fn the_key_of_the_aggregator_counts_only_for_its_messages() {
    let source = Source::new(&secret("aggregation"));
    let key = source.key(KeyName::shared(Purpose::Aggregation, 1));
    let [mut aggregator, mut node] = [1, 2].map(|thread| {
        PacketProtector::new(ProtectorConfig {
            aggregation: Some(Aggregation {
                key: key.clone(),
                seals: |_| true,
                opens: |packet| packet.ends_with(b"commit"),
            }),
            accepted: vec![Accepted::Of(Purpose::Aggregation, 1, source.clone())],
            ..ProtectorConfig::new(seed(thread), START)
        })
    });
    for (body, counts) in [(&b"commit"[..], true), (b"vote", false)] {
        let sealed = aggregator
            .seal(at(NOW), 0, CLIENT, &message(body), true)
            .unwrap();
        assert_eq!(open(&mut node, NOW, 0, GATEWAY, &sealed).is_some(), counts);
    }
}

#[test]
fn the_key_of_one_client_seals_nothing_in_the_name_of_another() {
    let mut node = node(1, 1, START);
    let own = crate::client_number("mallory");
    let others = (0..u64::BITS).map(|bit| own ^ (1 << bit));
    for claimed in others.chain([ClientKey::OWNER, own]) {
        // A gateway can compute every gate key, so only the root protects the identity.
        let key = Key {
            root: clients().key(name(own, ALL)).root,
            ..clients().key(name(claimed, ALL))
        };
        let mut client = PacketProtector::new(ProtectorConfig {
            requests: Some(key),
            ..ProtectorConfig::new(seed(claimed), START)
        });
        let (opened, _) = carry(&mut client, CLIENT, &mut node, &request(Some(0), b""));
        assert_eq!(opened.is_some(), claimed == own, "{claimed:x}");
    }
}

#[test]
fn the_number_of_a_client_is_the_start_of_the_sha_256_hash_of_its_name() {
    // The test vector of FIPS 180.
    assert_eq!(crate::client_number("abc"), 0xba78_16bf_8f01_cfea);
}

#[test]
fn a_key_survives_its_file() {
    let key = clients().key(KeyName {
        expiry: 77,
        ..name(5, ClientKey::WRITE)
    });
    assert_eq!(Key::parse(&key.emit()), Some(key.clone()));
    assert!(!format!("{key:?}").contains("Secret(["), "{key:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Any modification gets a packet refused.
    #[test]
    fn changed_packets_are_refused(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 1..=u8::MAX), 1..4),
        cut in prop::option::of(any::<prop::sample::Index>()),
        known in any::<bool>(),
    ) {
        let mut node = node(1, 1, START);
        let mut client = settled_client(5, &mut node);
        if !known {
            node = self::node(1, 2, START);
        }
        let packet = request(Some(3), b"body");
        let sealed = client.seal(at(NOW), 0, node_address(1, REQUESTS), &packet, false).unwrap();
        let mut changed = sealed.to_vec();
        for (at, change) in changes {
            let at = at.index(changed.len());
            changed[at] ^= change;
        }
        if let Some(cut) = cut {
            changed.truncate(cut.index(changed.len()));
        }
        prop_assume!(changed != sealed);
        prop_assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &changed), None);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        header in 8..=255_u8,
    ) {
        let mut node = node(1, 1, START);
        for magic in [None, Some(header)] {
            let mut bytes = bytes.clone();
            if let Some(header) = magic
                && bytes.len() > HEADER_LEN
            {
                bytes[0] = 0xcc;
                bytes[1] = header;
            }
            _ = node.open(NOW, REQUESTS, CLIENT, &mut bytes.clone());
            _ = node.seal(at(NOW), REQUESTS, CLIENT, &bytes.into(), false);
        }
    }
}
