//! The normal case and its repair mechanisms, in whole simulated clusters.
//!
//! See docs/internals/protocol/normal-case.md.

use crate::common::{
    MS, SECOND, US, begin, call, class_of, cluster, cluster_of, converge, counters, drain, jitter,
    value,
};
use hovercraft_core::{Mode, Timing};
use prerequisites::sample;
use r2p2::client::{Class, Outcome};
use simulator::NetworkConfig;
use simulator::Registers;
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;

#[test]
fn clusters_of_every_size_elect_order_and_answer() {
    for nodes in 1..=9 {
        for mode in [Mode::Hovercraft, Mode::Raft] {
            let mut world = cluster(nodes, |config| config.node.mode = mode);
            world.elect();
            assert_eq!(call(&mut world, 0, Add(1, 5)), 5, "{nodes} nodes, {mode:?}");
            assert_eq!(call(&mut world, 0, Get(1)), 5, "{nodes} nodes, {mode:?}");
            converge(&mut world);
        }
    }
}

#[test]
fn an_unreplicated_node_answers_without_a_log() {
    let mut world = cluster(1, |config| config.node.mode = Mode::Unreplicated);
    assert_eq!(call(&mut world, 0, Add(1, 5)), 5);
    assert_eq!(call(&mut world, 0, Get(1)), 5);
}

#[test]
fn nodes_share_the_replies_evenly_and_each_read_runs_once() {
    let mut world = cluster(3, |_| {});
    world.elect();

    let operations = 900;
    let mut tickets = 0;
    while tickets < operations {
        for _ in 0..30 {
            let request = if tickets % 2 == 0 { Get(1) } else { Add(1, 1) };
            world
                .client_mut(0)
                .submit(class_of(request), request.encode());
            tickets += 1;
        }
        world.run_for(2 * MS);
    }
    drain(&mut world, 0, operations);
    converge(&mut world);

    let shares: Vec<u64> = (1..=3)
        .map(|id| counters(&world, id).replies_assigned)
        .collect();
    assert!(
        shares.iter().all(|share| *share > operations as u64 / 6),
        "{shares:?}"
    );

    let queries: u64 = (1..=3)
        .map(|id| world.service::<Registers>(id).queries())
        .sum();
    assert_eq!(
        queries,
        operations as u64 / 2,
        "each read runs on one node only"
    );
}

#[test]
fn one_shared_append_serves_all_followers() {
    let mut packets = Vec::new();
    for nodes in [3, 5, 9] {
        let mut world = cluster(nodes, |_| {});
        let leader = world.elect();
        call(&mut world, 0, Add(1, 1));

        let before = counters(&world, leader);
        for _ in 0..50 {
            call(&mut world, 0, Add(1, 1));
        }

        let after = counters(&world, leader);
        assert_eq!(
            after.appends_unicast, before.appends_unicast,
            "{nodes} nodes"
        );
        packets.push(after.appends_shared - before.appends_shared);
    }
    assert_eq!(packets, [50, 50, 50]);
}

/// A leader that is about to stop hands over first, so clients wait a few round trips instead of an
/// election timeout. See docs/internals/protocol/membership.md#membership.
#[test]
fn a_stopping_leader_transfers_leadership_without_an_election_timeout() {
    for nodes in [2, 3, 5] {
        let mut world = cluster(nodes, |_| {});
        let leader = world.elect();
        for n in 1..=20 {
            assert_eq!(call(&mut world, 0, Add(1, 1)), n);
        }

        begin(&mut world, 0, Add(1, 1));
        let began = world.now();
        assert!(world.node_mut(leader).resign());
        let follower = leader % nodes + 1;
        assert!(
            !world.node_mut(follower).resign(),
            "only a leader can resign"
        );

        let over = world.run_until(SECOND, |world| {
            world.leader().is_some_and(|now| now != leader)
        });
        assert!(over, "{nodes} nodes");
        assert_eq!(value(&drain(&mut world, 0, 1)[0]), 21);

        let election_min = Timing {
            tick: MS,
            ..Timing::default()
        }
        .election_min();
        assert!(
            world.now().since(began) < election_min,
            "{:?}",
            world.now().since(began)
        );
        converge(&mut world);
    }
}

#[test]
fn lost_bodies_are_fetched_and_each_write_takes_effect_once() {
    for seed in sample(0..20, 2) {
        let mut world = cluster_of(seed, 3, |config| {
            config.clients = 4;
            config.network.loss = 0.05;
            config.network.duplicate = 0.05;
            config.network.latency = jitter(100);
        });
        world.elect();

        let per_client = 50;
        for _ in 0..per_client {
            for client in 0..4 {
                begin(&mut world, client, Add(7, 1));
            }
            world.run_for(300 * US);
        }

        let mut replies = Vec::new();
        for client in 0..4 {
            for completion in drain(&mut world, client, per_client) {
                replies.push(value(&completion));
            }
        }
        replies.sort_unstable();
        assert_eq!(replies, (1..=200).collect::<Vec<u64>>(), "seed {seed}");
        converge(&mut world);

        let fetched: u64 = (1..=3).map(|id| counters(&world, id).bodies_fetched).sum();
        assert!(fetched > 0, "seed {seed}: no body was fetched");
    }
}

#[test]
fn no_write_is_lost_when_the_leader_is_killed() {
    for seed in sample(0..20, 2) {
        let mut world = cluster_of(seed, 3, |config| config.clients = 3);
        let leader = world.elect();

        for round in 0..60 {
            for client in 0..3 {
                begin(&mut world, client, Add(1, 1));
            }
            world.run_for(50 * US);
            if round == 30 {
                world.node_mut(leader).kill();
            }
        }

        let mut replies = Vec::new();
        for client in 0..3 {
            replies.extend(drain(&mut world, client, 60).iter().map(value));
        }
        replies.sort_unstable();
        assert_eq!(replies, (1..=180).collect::<Vec<u64>>(), "seed {seed}");
        assert_ne!(world.leader(), Some(leader));
        converge(&mut world);
    }
}

#[test]
fn without_a_majority_outcomes_are_unknown() {
    let mut world = cluster(3, |config| config.client.timeout = SECOND);
    let leader = world.elect();
    assert_eq!(call(&mut world, 0, Add(1, 1)), 1);

    for id in (1..=3).filter(|id| *id != leader) {
        world.node_mut(id).kill();
    }
    begin(&mut world, 0, Get(1));
    begin(&mut world, 0, Add(1, 1));
    for completion in drain(&mut world, 0, 2) {
        assert_eq!(completion.outcome, Outcome::Unknown);
    }
}

/// A member restarts without its state, and without the file that marks its identity as used, as if
/// that disk were gone. Its peers must refuse it. See docs/internals/protocol/restart.md.
#[test]
fn a_second_process_with_the_identity_of_a_member_is_refused_and_says_why() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();
    call(&mut world, 0, Add(1, 1));

    let victim = (1..=3).find(|id| *id != leader).unwrap();
    world.node_mut(victim).kill();
    world.run_for(50 * MS);
    world.node_mut(victim).start();
    assert!(world.run_until(2 * SECOND, |world| world.host(victim).stopped().is_some()));

    let reason = world.host(victim).stopped().unwrap().to_string();
    assert!(reason.contains("is missing the votes"), "{reason}");
    assert_eq!(call(&mut world, 0, Add(1, 1)), 2);
}

#[test]
fn a_node_that_needs_a_snapshot_is_reported_and_gets_no_replies_to_send() {
    let mut world = cluster(3, |config| config.node.limits.retention.entries_max = 50);
    let leader = world.elect();

    let lagging = (1..=3).find(|id| *id != leader).unwrap();
    world.network_mut().isolate(lagging, &[]);
    for round in 1..=200 {
        assert_eq!(call(&mut world, 0, Add(1, 1)), round);
    }

    world.network_mut().heal();
    // The node never learns that it's behind, so it doesn't ask for a snapshot.
    world
        .network_mut()
        .lose_when(|flight| flight.what == "behind");
    world.run_for(500 * MS);

    let leader = world.leader().unwrap();
    let status = world.node(leader).unwrap().status(world.now());
    let peer = status
        .peers
        .iter()
        .find(|peer| peer.node == u32::from(lagging))
        .unwrap();
    assert!(peer.needs_snapshot, "{peer:?}");
    assert_eq!(peer.owed, 0);
    assert_eq!(call(&mut world, 0, Add(1, 1)), 201);
}

#[test]
fn a_node_catches_up_from_the_leaders_log_under_load() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();
    let lagging = (1..=3).find(|id| *id != leader).unwrap();
    world.network_mut().isolate(lagging, &[]);
    for round in 1..=500 {
        assert_eq!(call(&mut world, 0, Add(1, 1)), round);
    }

    world.network_mut().heal();
    for round in 501..=600 {
        assert_eq!(call(&mut world, 0, Add(1, 1)), round);
    }
    converge(&mut world);
}

#[test]
fn multi_packet_requests_survive_loss_and_reordering() {
    let mut world = cluster_of(3, 3, |config| {
        config.network = NetworkConfig {
            loss: 0.02,
            latency: jitter(200),
            ..NetworkConfig::default()
        };
    });
    world.elect();

    for round in 1..=30 {
        let mut body = Add(1, 1).encode().to_vec();
        body.resize(20_000, 0xa5);
        world.client_mut(0).submit(Class::Write, body);
        assert_eq!(value(&drain(&mut world, 0, 1)[0]), round);
    }
    converge(&mut world);
}

#[test]
fn a_request_longer_than_the_limit_is_refused() {
    let mut world = cluster(3, |config| {
        config.node.limits.request_max = 3000;
        config.client.request_max = 10_000;
    });
    world.elect();

    for (len, fits) in [(3000, true), (3001, false)] {
        let mut body = Add(1, 1).encode().to_vec();
        body.resize(len, 0);
        world.client_mut(0).submit(Class::Write, body);
        let outcome = drain(&mut world, 0, 1).remove(0).outcome;
        match outcome {
            Outcome::Ok(_) => assert!(fits, "{len}"),
            Outcome::TooLarge { limit } => assert_eq!((fits, limit), (false, 3000)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(call(&mut world, 0, Get(1)), 1);
}

#[test]
fn a_sessionless_client_is_answered_once_in_the_c_format() {
    for (policy, request, copies) in [(2, Add(1, 7), 2), (3, Get(1), 1)] {
        let mut world = cluster(3, |_| {});
        world.elect();
        if policy == 3 {
            call(&mut world, 0, Add(1, 7));
        }

        let me = "10.9.9.9:777".parse().unwrap();
        let mut packet = vec![0xcc, 8, policy, 0xc0, 0xab, 0xcd, 0, 1];
        packet.extend_from_slice(&request.encode());
        // A duplicate write is suppressed, but a duplicate read counts as a new request. See
        // docs/internals/protocol/sessions.md.
        for _ in 0..copies {
            world
                .network_mut()
                .send_raw_to_group(me, packet.clone().into());
        }
        world.run_for(50 * MS);

        let answers = world.network_mut().take_received(me);
        assert_eq!(answers.len(), 1, "{answers:?}");
        assert_eq!(answers[0][..8], [0xcc, 8, 0x11, 0xc0, 0xab, 0xcd, 0, 1]);
        assert_eq!(decode_reply(&answers[0][8..]), Some(7));
        converge(&mut world);
    }
}

/// Every node receives the first packet, but a second ACK would abort the C client. See
/// docs/internals/protocol/wire.md#multi-packet-messages.
#[test]
fn only_the_leader_sends_an_ack_for_a_sessionless_multi_packet_request() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();
    world.run_for(20 * MS);

    let me = "10.9.9.9:777".parse().unwrap();
    let mut body = Add(1, 7).encode().to_vec();
    body.resize(2000, 0);
    let mut first = vec![0xcc, 8, 2, 0x80, 0, 9, 0, 3];
    first.extend_from_slice(&body[..14]);
    world.network_mut().send_raw_to_group(me, first.into());
    world.run_for(MS);

    let acks = world.network_mut().take_received(me);
    assert_eq!(acks.len(), 1, "a second ACK aborts the C client");
    assert_eq!(
        acks[0][..],
        [&[0xcc, 8, 0x31, 0xc0, 0, 9, 0, 1][..], b"ACK"].concat()
    );

    for (order, last, range) in [(1, 0, 14..1478), (2, 0x40, 1478..2000)] {
        let mut packet = vec![0xcc, 8, 2, last, 0, 9, 0, order];
        packet.extend_from_slice(&body[range]);
        world
            .network_mut()
            .send_raw(me, simulator::world::request_address(leader), packet.into());
    }
    world.run_for(50 * MS);

    let replies = world.network_mut().take_received(me);
    assert_eq!(replies.len(), 1);
    assert_eq!(decode_reply(&replies[0][8..]), Some(7));
    converge(&mut world);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| {
        let mut world = cluster_of(seed, 3, |config| config.network.loss = 0.1);
        let leader = world.elect();
        for round in 0..50 {
            begin(&mut world, 0, Add(1, 1));
            world.run_for(200 * US);
            if round == 25 {
                world.node_mut(leader).kill();
            }
        }
        drain(&mut world, 0, 50);
        (
            world.network().trace(),
            world.network().delivered(),
            world.now(),
        )
    };

    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
