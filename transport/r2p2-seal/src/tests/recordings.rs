//! Replay attacks.

use super::*;

/// Attack 2: heartbeats replayed to a restarted follower, while the leader keeps running.
#[test]
fn a_restarted_member_ignores_recorded_messages() {
    let mut leader = node(1, 1, START);
    let mut follower = node(2, 2, START);
    let from = node_address(1, PEERS);
    let to = node_address(2, PEERS);

    let old = leader
        .seal(at(NOW), PEERS, to, &message(b"old"), true)
        .unwrap();
    assert_eq!(
        open(&mut follower, NOW, PEERS, from, &old),
        Some(message(b"old"))
    );
    assert_eq!(open(&mut follower, NOW, PEERS, from, &old), None, "a copy");

    let restart = NOW + SECOND;
    let mut follower = node(2, 3, restart);
    let now = restart + SECOND / 2;
    assert_eq!(open(&mut follower, now, PEERS, from, &old), None);

    let (_, _, challenge) = follower
        .poll_control(at(now))
        .expect("the follower demands a proof");
    assert_eq!(open(&mut leader, now, PEERS, to, &challenge), None);
    let (_, _, proof) = leader
        .poll_control(at(now))
        .expect("the leader proves itself");
    assert_eq!(open(&mut follower, now, PEERS, from, &proof), None);

    assert_eq!(
        open(&mut follower, now, PEERS, from, &old),
        None,
        "the proof does not cover what came before"
    );

    let new = leader
        .seal(at(now), PEERS, to, &message(b"new"), true)
        .unwrap();
    assert_eq!(
        open(&mut follower, now, PEERS, from, &new),
        Some(message(b"new"))
    );

    // A recorded proof is useless for the next process.
    let mut follower = node(2, 4, now);
    assert_eq!(open(&mut follower, now, PEERS, from, &proof), None);
    assert_eq!(open(&mut follower, now, PEERS, from, &new), None);
}

/// Attack 3: requests replayed after all nodes have restarted.
#[test]
fn restarted_nodes_ignore_recorded_requests() {
    let mut before = node(1, 1, START);
    let mut client = settled_client(5, &mut before);
    let opening = carry(&mut client, CLIENT, &mut before, &request(Some(0), b"")).1;
    let write = carry(
        &mut client,
        CLIENT,
        &mut before,
        &request(Some(3), b"add 1"),
    )
    .1;
    for restart in [NOW, NOW + 60 * SECOND, NOW + 7200 * SECOND] {
        for later in [0, SECOND / 2, 5 * SECOND, 100 * SECOND] {
            let mut after = node(1, 2, restart);
            for recorded in [&opening, &write] {
                assert_eq!(
                    open(&mut after, restart + later, REQUESTS, CLIENT, recorded),
                    None
                );
            }
        }
    }
}

/// This costs the client one round trip.
#[test]
fn a_running_client_proves_itself_to_a_restarted_node() {
    let mut client = settled_client(5, &mut node(1, 1, START));
    let mut node = node(1, 2, NOW);
    let write = request(Some(3), b"add 1");
    assert_eq!(carry(&mut client, CLIENT, &mut node, &write).0, None);
    settle(&mut client, &mut node, NOW);
    assert!(carry(&mut client, CLIENT, &mut node, &write).0.is_some());
}

/// A new client is served even if the node has only just started.
#[test]
fn the_first_query_of_a_client_is_retransmitted_by_its_protector() {
    for (now, needs_proof) in [(START + SECOND / 2, true), (NOW, false)] {
        let mut node = node(1, 1, START);
        let admin = Extensions {
            admin: true,
            ..Extensions::default()
        };
        for (query, needs_token) in [(&b"members"[..], false), (b"status", true)] {
            let mut client = client_with(name(5, ALL), now + query.len() as u64);
            let packet = packet(MessageType::Request, admin, query);
            let sealed = client
                .seal(at(now), 0, node_address(1, REQUESTS), &packet, false)
                .unwrap();
            let opened = open(&mut node, now, REQUESTS, CLIENT, &sealed);
            assert_eq!(opened.is_none(), needs_proof || needs_token, "{query:?}");
            let repeated = settle(&mut client, &mut node, now);
            let received: Vec<_> = opened.into_iter().chain(repeated).collect();
            assert_eq!(received.len(), 1, "{query:?}");
            assert!(received[0].ends_with(query));
        }
    }
}

/// Replays each packet from the victim's address, and returns the number of bytes sent back.
fn replay(protector: &mut PacketProtector, now: WallTime, recorded: &[Bytes]) -> usize {
    let returned = recorded.iter().map(|packet| {
        assert_eq!(open(protector, now, REQUESTS, VICTIM, packet), None);
        protector
            .poll_control(at(now))
            .map_or(0, |(.., challenge)| challenge.len())
    });
    returned.sum()
}

#[test]
fn a_recording_gets_few_bytes_and_uses_up_no_challenges() {
    let mut before = node(1, 1, START);
    let mut client = settled_client(5, &mut before);
    let write = request(Some(3), b"");
    let recorded: Vec<_> = (0..2000)
        .map(|_| carry(&mut client, CLIENT, &mut before, &write).1)
        .collect();
    let later = NOW + 60 * SECOND;
    let mut node = node(1, 2, later);
    node.set_audience(REQUESTS, 9);

    let sent: usize = recorded.iter().map(Bytes::len).sum();
    assert!(9 * replay(&mut node, later, &recorded) <= 3 * sent);
    assert_eq!(
        (
            replay(&mut node, later, &recorded),
            node.salts(),
            node.counters().keys_derived
        ),
        (0, 0, 0)
    );

    for host in 0..20 {
        open(
            &mut node,
            later,
            REQUESTS,
            node_address(host, REQUESTS),
            &recorded[0],
        );
    }
    assert!(
        !node.has_control(),
        "another source does not make a recording new"
    );

    let sealed = client
        .seal(
            at(later),
            0,
            node_address(1, REQUESTS),
            &request(Some(3), &[0; 300]),
            true,
        )
        .unwrap();
    assert_eq!(open(&mut node, later, REQUESTS, CLIENT, &sealed), None);
    assert_eq!(settle(&mut client, &mut node, later).len(), 1);
}

/// The bound holds from the first packet, even for a salt that's still in use.
#[test]
fn all_nodes_together_return_at_most_three_times_the_bytes() {
    for (nodes, now) in (1..=16).flat_map(|nodes| [(nodes, NOW), (nodes, NOW + 60 * SECOND)]) {
        let mut client = client(5);
        let mut node = node(1, 1, NOW);
        let mut sent = 0;
        let mut returned = 0;
        node.set_audience(REQUESTS, nodes);
        for _ in 0..20 {
            let recorded = client
                .seal(at(NOW), 0, GATEWAY, &request(Some(3), b""), true)
                .unwrap();
            sent += recorded.len();
            returned += nodes * replay(&mut node, now, &[recorded]);
            assert!(
                returned <= 3 * sent && (returned > 0 || nodes > 3),
                "{nodes} nodes: {returned} for {sent}"
            );
        }
        assert!(returned > 0);
    }
}

/// A gateway has the gate keys, so it can write a seal with a client's salt and any number.
#[test]
fn a_high_number_from_the_gateway_does_not_block_a_client() {
    let mut client = client(5);
    let mut node = node(1, 1, NOW);
    let write = request(Some(3), b"add 1");
    let sealed = [(); 100].map(|()| {
        client
            .seal(at(NOW), 0, node_address(1, REQUESTS), &write, false)
            .unwrap()
    });

    node.seal(
        at(NOW),
        REQUESTS,
        VICTIM,
        &r2p2::wire::write_nodes(9, 1, 0, std::iter::empty()),
        false,
    );
    replay(&mut node, NOW, &sealed[99..]);
    assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &sealed[0]), None);
    assert_eq!(settle(&mut client, &mut node, NOW).len(), 1);
}

#[test]
fn a_recorded_seal_costs_one_key_at_most() {
    let mut node = node(1, 1, START);
    let original = client(5)
        .seal(at(NOW), 0, GATEWAY, &request(Some(0), b""), true)
        .unwrap();
    let mut changed = original.to_vec();
    changed[5] ^= 1;
    assert_eq!(replay(&mut node, NOW, &vec![changed.into(); 100]), 0);
    assert_eq!((node.salts(), node.counters().keys_derived), (0, 1));
    assert!(open(&mut node, NOW, REQUESTS, CLIENT, &original).is_some());
}

/// Anyone can join a multicast group. The core ignores heartbeats from unknown addresses, so losing
/// the originals would trigger an election.
#[test]
fn a_copy_that_arrives_first_does_not_displace_the_original() {
    let mut leader = node(2, 2, START);
    let mut follower = node(1, 1, START);
    for turn in 0..5 {
        let sealed = leader
            .seal(at(NOW), PEERS, GATEWAY, &message(b"heartbeat"), true)
            .unwrap();
        let opened = [VICTIM, node_address(2, PEERS)]
            .map(|from| open(&mut follower, NOW, PEERS, from, &sealed));
        assert!(turn == 0 || opened == [None, Some(message(b"heartbeat"))]);
    }

    let mut client = settled_client(5, &mut follower);
    let (copy, sealed) = carry(
        &mut client,
        VICTIM,
        &mut follower,
        &request(Some(3), b"add 1"),
    );
    assert!(copy.is_none() && open(&mut follower, NOW, REQUESTS, CLIENT, &sealed).is_some());
}

#[test]
fn a_clock_that_is_set_back_makes_no_recorded_packet_new() {
    for started in [START, NOW] {
        let mut client = client(5);
        let mut node = node(1, 1, started);
        let mut recorded = vec![carry(&mut client, CLIENT, &mut node, &request(Some(0), b"")).1];
        if let Some((.., challenge)) = node.poll_control(at(NOW)) {
            open(&mut client, NOW, 0, node_address(1, REQUESTS), &challenge);
            recorded.extend(
                std::iter::from_fn(|| client.poll_control(at(NOW))).map(|(.., packet)| packet),
            );
        }

        for now in [NOW, NOW + 60 * SECOND, NOW] {
            for packet in &recorded {
                open(&mut node, now, REQUESTS, CLIENT, packet);
            }
        }
        assert_eq!(node.counters().packets_opened, 1);
    }
}

/// Each admitted request would take a credit and be sent to all nodes.
#[test]
fn a_gateway_passes_no_recorded_seal() {
    let mut client = client(5);
    let mut before = gateway(START);
    let mut restarted = gateway(NOW);
    let sealed = client
        .seal(at(NOW), 0, GATEWAY, &request(Some(3), b"add 1"), true)
        .unwrap();
    assert!(open(&mut before, NOW, 0, CLIENT, &sealed).is_some());
    for now in [NOW, NOW + 60 * SECOND] {
        replay(&mut before, now, std::slice::from_ref(&sealed));
    }
    assert_eq!(open(&mut restarted, NOW, 0, CLIENT, &sealed), None);
    assert_eq!(
        round_trip(&mut client, (&mut restarted, GATEWAY), NOW).len(),
        1,
        "the client proves itself"
    );
}

#[test]
fn a_network_role_sends_its_status_only_to_a_proved_address() {
    let key = Source::new(&secret("roles")).key(KeyName::shared(Purpose::Roles, 1));
    let accepted = vec![Accepted::Key(Box::new(key.clone()))];
    let mut operator = PacketProtector::new(ProtectorConfig {
        accepted,
        requests: Some(key),
        ..ProtectorConfig::new(seed(1), START)
    });
    let mut gateway = gateway(START);

    let status = packet(
        MessageType::Request,
        Extensions {
            admin: true,
            ..Extensions::default()
        },
        b"status",
    );
    let sealed = operator.seal(at(NOW), 0, GATEWAY, &status, false).unwrap();
    assert_eq!(open(&mut gateway, NOW, 0, CLIENT, &sealed), None);
    assert_eq!(
        round_trip(&mut operator, (&mut gateway, GATEWAY), NOW),
        std::slice::from_ref(&status)
    );

    let sealed = operator.seal(at(NOW), 0, GATEWAY, &status, false).unwrap();
    assert_eq!(open(&mut gateway, NOW, 0, VICTIM, &sealed), None);
    assert_eq!(
        open(&mut gateway, NOW + 60 * SECOND, 0, CLIENT, &sealed),
        None
    );
}

#[test]
fn recorded_replies_cost_a_client_neither_its_token_nor_later_replies() {
    let mut earlier = node(1, 2, START);
    let mut node = node(1, 1, START);
    let answer = answer(5, b"");
    let mut client = settled_client(5, &mut node);
    for minutes in 1..200 {
        let sealed = earlier
            .seal(
                at(NOW - minutes * 60 * SECOND),
                REQUESTS,
                VICTIM,
                &answer,
                false,
            )
            .unwrap();
        assert!(
            open(&mut client, NOW, 0, VICTIM, &sealed).is_some(),
            "a node may have a wrong clock"
        );
    }
    assert_eq!(client.salts(), 1 + 64);
    assert!(
        carry(&mut client, CLIENT, &mut node, &request(Some(3), b"add 1"))
            .0
            .is_some()
    );
}

#[test]
fn the_first_burst_survives_a_router_that_has_just_started() {
    let mut client = client(5);
    let mut router = gateway(NOW);
    for _ in 0..300 {
        let sealed = client
            .seal(at(NOW), 0, GATEWAY, &request(None, b"add 1"), false)
            .unwrap();
        assert_eq!(open(&mut router, NOW, 0, CLIENT, &sealed), None);
    }
    assert_eq!(
        round_trip(&mut client, (&mut router, GATEWAY), NOW).len(),
        300
    );
}

#[test]
fn requests_that_wait_in_a_router_are_repeated_once_after_a_proof() {
    let mut client = settled_client(5, &mut node(1, 1, START));
    let mut node = node(1, 2, NOW);
    for sealed in [(); 3].map(|()| {
        client
            .seal(at(NOW), 0, GATEWAY, &request(None, b"add 1"), false)
            .unwrap()
    }) {
        let view = Packet::new_checked(&sealed[..]).unwrap();
        let forwarded = r2p2::Forwarder::new()
            .forward(&view, &Header::parse(&view).unwrap(), CLIENT)
            .unwrap();
        for repeated in [1, 0] {
            assert_eq!(open(&mut node, NOW, REQUESTS, GATEWAY, &forwarded), None);
            assert_eq!(settle(&mut client, &mut node, NOW).len(), repeated);
        }
    }
}
