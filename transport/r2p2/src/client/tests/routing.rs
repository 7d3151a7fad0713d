//! Sticky routes, direct reads and admin requests.

use super::*;

fn sticky() -> ClientConfig {
    ClientConfig {
        fan_out: Route::Sticky,
        ..config()
    }
}

#[test]
fn direct_reads_go_to_single_nodes_and_after_two_timeouts_to_the_group() {
    let mut world = World::open(ClientConfig {
        direct_reads: true,
        ..config()
    });
    let mut seen = Vec::new();
    for _ in 0..6 {
        world.read("r");
        let sent = world.only_sent();
        assert_eq!(
            (sent.head.policy, sent.head.extensions.session.is_some()),
            (Policy::Fixed, true)
        );
        let Target::Address(node) = sent.target else {
            panic!("{sent:?}")
        };
        world.answer(&sent, node, b"");
        seen.push(node);
    }

    seen.sort_unstable();
    assert!(
        seen.iter().eq(NODES.iter().flat_map(|node| [node; 2])),
        "{seen:?}"
    );
    world.submit("w");
    assert_eq!(world.targets(), [Target::Group], "writes go to the group");

    let mut world = World::open(ClientConfig {
        direct_reads: true,
        ..config()
    });

    world.read("r");
    let Target::Address(silent) = world.only_sent().target else {
        panic!()
    };
    world.fire("retransmit request");
    assert_eq!(
        world.targets(),
        [Target::Address(silent)],
        "it may only be slow"
    );
    world.fire("retransmit request");
    let again = world.only_sent();
    assert_eq!(
        (again.target, again.head.policy),
        (Target::Group, Policy::ReplicatedNoSideEffects)
    );

    for _ in 0..6 {
        world.read("r");
        assert_ne!(
            world.targets(),
            [Target::Address(silent)],
            "a silent node gets no direct reads for a while"
        );
    }

    let mut world = World::open(ClientConfig {
        direct_reads: true,
        nodes: NODES[..1].to_vec(),
        ..config()
    });
    world.read("r");
    let Target::Address(slow) = world.only_sent().target else {
        panic!()
    };
    world.pass(Duration::from_micros(1));
    world.read("s");
    let other = world.only_sent();
    world.answer(&other, slow, b"");
    world.fire("retransmit request");
    world.only_sent();
    world.read("t");
    assert_eq!(
        world.targets(),
        [Target::Address(slow)],
        "a node that answered another read still gets reads"
    );
}

#[test]
fn a_single_read_goes_to_the_group_unless_the_servers_have_a_queue() {
    let mut world = World::open(ClientConfig {
        direct_reads: true,
        single_reads_to_group: true,
        ..config()
    });
    world.read("r");
    let single = world.only_sent();
    world.read("s");
    let second = world.only_sent();
    assert!(single.target == Target::Group && second.target != Target::Group);

    world.drop_packet(&single);
    world.answer(&single, NODES[0], b"");
    world.answer(&second, NODES[0], b"");

    for (pause, is_direct) in [(ms(500), true), (ms(501), false)] {
        world.pass(pause);
        world.read("t");
        let sent = world.only_sent();
        assert_eq!(sent.target != Target::Group, is_direct);
        world.answer(&sent, NODES[0], b"");
    }
}

#[test]
fn some_reads_use_the_log_to_keep_the_session_alive() {
    let mut world = World::open(ClientConfig {
        direct_reads: true,
        ..config()
    });
    let idle = config().session_idle;
    let mut ordered = 0;
    for _ in 0..40 {
        world.now += idle / 10;
        // An operation is always outstanding here, so the session is never idle.
        world.read("r");
        let sent = world.only_sent();
        ordered += usize::from(sent.target == Target::Group);
        world.answer(&sent, NODES[0], b"");
    }
    assert!((4..=8).contains(&ordered), "{ordered}");
}

#[test]
fn the_sticky_node_is_the_one_that_answered_last() {
    let mut world = World::open(sticky());
    for node in [NODES[2], NODES[1]] {
        world.submit("a");
        let sent = world.only_sent();
        world.answer(&sent, node, b"");
        world.submit("b");
        let sent = world.only_sent();
        assert_eq!(sent.target, Target::Address(node));
        world.answer(&sent, node, b"");
    }
}

#[test]
fn sticky_returns_to_the_group_after_a_timeout() {
    let mut world = World::open(sticky());
    world.submit("a");
    assert_eq!(world.targets(), [Target::Address(NODES[0])]);
    world.fire("retransmit request");
    assert_eq!(world.targets(), [Target::Group]);
    world.submit("b");
    assert_eq!(
        world.targets(),
        [Target::Group],
        "the group is the target until a node answers"
    );
}

#[test]
fn after_not_leader_the_group_gets_the_operation_with_the_same_seq() {
    let mut world = World::open(sticky());
    world.submit("a");
    let first = world.only_sent();
    world.answer_status(&first, NODES[0], ReplyStatus::NotLeader, b"n2");
    assert_eq!(world.done().len(), 0);
    let (at, _) = world.timeout();
    assert!(at.since(world.now) <= config().retransmit_min * 5 / 4);

    world.fire("retry after refusal");
    let second = world.only_sent();
    assert_eq!(second.target, Target::Group);
    assert_eq!(
        (second.head.rid, second.session()),
        (first.head.rid, first.session())
    );

    // The leader has this copy too, so a follower's NOT LEADER is ignored.
    let timeout = world.timeout();
    world.answer_status(&second, NODES[1], ReplyStatus::NotLeader, b"");
    assert_eq!(world.timeout(), timeout);

    world.answer(&second, NODES[2], b"A");
    assert_eq!(world.only_done().outcome, Outcome::Ok("A".into()));
    let counters = world.client.counters();
    assert_eq!((counters.not_leader, counters.not_leader_ignored), (1, 1));
    world.submit("b");
    assert_eq!(world.targets(), [Target::Address(NODES[2])]);
}

#[test]
fn admin_requests_go_only_to_their_node() {
    let mut world = World::new(sticky());
    let ticket = world
        .client
        .submit_admin(world.now, NODES[2], "status".into())
        .unwrap();
    // Nonces count up from the seed.
    let nonce = 8;
    for _ in 0..4 {
        let sent = world.only_sent();
        assert_eq!(sent.target, Target::Address(NODES[2]));
        assert_eq!(sent.head.policy, Policy::Fixed);
        let entry_index = Some(nonce);
        assert_eq!(
            sent.head.extensions,
            Extensions {
                admin: true,
                entry_index,
                ..Extensions::default()
            }
        );
        world.fire("retransmit request");
    }

    let sent = world.only_sent();
    for entry_index in [Some(!nonce), None] {
        let extensions = Extensions {
            entry_index,
            ..sent.head.extensions
        };
        world.answer_with(
            &sent,
            NODES[2],
            MessageHead {
                extensions,
                ..reply(&sent)
            },
            b"recorded answer",
        );
    }

    world.answer_with(
        &sent,
        NODES[2],
        MessageHead {
            extensions: sent.head.extensions,
            ..reply(&sent)
        },
        b"fine",
    );
    let done = world.only_done();
    assert_eq!(
        (done.ticket, done.outcome),
        (ticket, Outcome::Ok("fine".into()))
    );

    assert_eq!(world.client.sender.routing_mut().presumed_leader(), None);
    let settled = world.client.retransmit_timeout();
    assert_eq!(
        settled,
        config().retransmit_initial,
        "timeouts of admin requests do not count"
    );
}

#[test]
fn admin_requests_are_bounded() {
    let mut world = World::new(ClientConfig {
        admin_max: 2,
        request_max: 10,
        ..config()
    });
    let now = world.now;
    let long = world.client.submit_admin(now, NODES[0], vec![0; 11].into());
    assert_eq!(long, Err(SubmitError::TooLarge { len: 11, limit: 10 }));

    let ticket = world
        .client
        .submit_admin(now, NODES[0], Bytes::new())
        .unwrap();
    world
        .client
        .submit_admin(now, NODES[0], Bytes::new())
        .unwrap();
    assert_eq!(
        world.client.submit_admin(now, NODES[0], Bytes::new()),
        Err(SubmitError::Full { limit: 2 })
    );

    world.client.cancel(now, ticket);
    assert!(
        world
            .client
            .submit_admin(now, NODES[0], Bytes::new())
            .is_ok()
    );
}
