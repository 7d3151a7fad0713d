//! Retransmissions: their times, destinations and headers.

use super::*;

#[test]
fn a_copy_keeps_rid_and_seq_but_updates_first_unacked() {
    let mut world = World::open(config());
    world.submit("a");
    world.submit("b");
    let sent = world.sent();
    world.answer(&sent[0], NODES[0], b"");
    world.fire("retransmit request");
    let again = world.only_sent();
    assert_eq!(again.head.rid, sent[1].head.rid);
    assert_eq!(sent[1].session(), session(SESSION, 2, 1));
    assert_eq!(again.session(), session(SESSION, 2, 2));
    world.answer(&again, NODES[0], b"");
    assert_eq!(world.done().last().unwrap().attempts, 2);
}

/// Lets four requests time out once. Returns them and the seqs that were retransmitted.
fn stall(world: &mut World) -> (Vec<Sent>, Vec<u64>) {
    for _ in 0..4 {
        world.submit("a");
    }
    let flight = world.sent();
    (flight, seqs_after(world, config().retransmit_min * 5 / 4))
}

/// Advances by `time` and returns the sorted seqs that are then sent to the group.
fn seqs_after(world: &mut World, time: Duration) -> Vec<u64> {
    world.pass(time);
    world.client.handle_timeout(world.now);
    let to_group = world
        .sent()
        .into_iter()
        .filter(|sent| sent.target == Target::Group);
    let mut seqs: Vec<_> = to_group.map(|sent| sent.session().seq).collect();
    seqs.sort_unstable();
    seqs
}

#[test]
fn a_stall_costs_one_copy() {
    let mut world = World::open(config());
    let (flight, copies) = stall(&mut world);
    assert_eq!(copies, [1]);

    world.pass(ms(1));
    for request in &flight {
        // The node held the first transmission all along.
        let mut head = reply(request);
        head.extensions.timing = Some(Timing {
            micros: 7250,
            mark: Mark::NONE,
        });
        world.answer_with(request, NODES[0], head, b"");
        assert_eq!(seqs_after(&mut world, Duration::ZERO), []);
    }
    assert_eq!(
        (world.done().len(), world.client.counters().retransmissions),
        (4, 1)
    );
}

#[test]
fn the_reply_to_a_later_copy_releases_the_overtaken_requests_immediately() {
    for (answered, released) in [(0, vec![2, 3, 4]), (2, vec![2])] {
        let mut world = World::open(config());
        let (flight, _) = stall(&mut world);
        world.answer(&flight[answered], NODES[0], b"");
        assert_eq!(seqs_after(&mut world, Duration::ZERO), released);
        assert_eq!(
            world.client.counters().timeouts,
            4,
            "a released copy does not count as another timeout"
        );
    }
}

#[test]
fn the_second_timeout_retransmits_all_requests_on_time() {
    let mut world = World::open(config());
    stall(&mut world);
    assert_eq!(
        seqs_after(&mut world, config().retransmit_min * 5 / 2),
        [1, 2, 3, 4]
    );
}

#[test]
fn no_copy_waits_for_an_oldest_request_that_has_timed_out_twice() {
    let mut world = World::open(config());
    world.submit("a");
    world.sent();
    for _ in 0..4 {
        world.fire("retransmit request");
        world.sent();
    }

    let wait = world.client.retransmit_timeout();
    world.submit("b");
    world.sent();
    assert_eq!(seqs_after(&mut world, wait * 5 / 4), [1, 2]);
}

#[test]
fn a_reply_that_has_needed_a_single_node_sends_the_withheld_copies_to_single_nodes() {
    let mut world = World::open(config());
    let (flight, _) = stall(&mut world);
    let mut to_nodes = Vec::new();
    while !to_nodes.contains(&1) {
        world.fire("retransmit request");
        to_nodes.extend(
            world
                .sent()
                .iter()
                .filter(|sent| sent.target != Target::Group)
                .map(|sent| sent.session().seq),
        );
    }
    assert!(to_nodes.len() < 4, "some copy is still withheld");

    world.answer(&flight[0], NODES[0], b"");
    world.client.handle_timeout(world.now);
    to_nodes.extend(
        world
            .sent()
            .iter()
            .filter(|sent| sent.target != Target::Group)
            .map(|sent| sent.session().seq),
    );
    to_nodes.sort_unstable();
    assert_eq!(to_nodes, [1, 2, 3, 4]);
}

#[test]
fn a_keep_alive_is_retransmitted_at_its_first_timeout() {
    let mut world = World::open(config());
    world.pass(ms(1));
    world.submit("a");
    world.client.renew(world.now);
    world.sent();
    assert_eq!(
        seqs_after(
            &mut world,
            (config().retransmit_min + UPDATE_BATCH_DELAY) * 5 / 4
        ),
        [0, 1]
    );
}

#[test]
fn the_timeout_doubles_up_to_its_limit_plus_jitter() {
    let mut world = World::open(config());
    world.submit("a");
    world.sent();
    let mut expected = world.client.retransmit_timeout();
    for _ in 0..10 {
        let (at, why) = world.timeout();
        assert_eq!(why, "retransmit request");
        let waited = at.since(world.now);
        assert!(
            waited >= expected && waited <= expected * 5 / 4,
            "{waited:?}, expected {expected:?}"
        );
        world.fire("retransmit request");
        world.sent();
        expected = (expected * 2).min(config().retransmit_max);
    }
}

#[test]
fn only_requests_sent_once_are_measured() {
    let mut world = World::open(config());
    world.submit("a");
    let first = world.only_sent();
    world.fire("retransmit request");
    world.sent();
    let backed_off = world.client.retransmit_timeout();
    world.pass(ms(1));
    world.answer(&first, NODES[0], b"");
    assert_eq!(world.client.retransmit_timeout(), backed_off);

    for _ in 0..50 {
        world.submit("b");
        let sent = world.only_sent();
        world.pass(ms(8));
        world.answer(&sent, NODES[0], b"");
    }
    let settled = world.client.retransmit_timeout();
    assert!(settled >= ms(8) && settled < ms(10), "{settled:?}");
}

#[test]
fn after_two_timeouts_copies_also_go_to_the_nodes_in_turn() {
    let mut world = World::open(config());
    world.submit("a");
    assert_eq!(world.targets(), [Target::Group]);
    world.fire("retransmit request");
    assert_eq!(world.targets(), [Target::Group]);

    let mut nodes = Vec::new();
    for _ in 0..3 {
        world.fire("retransmit request");
        let targets = world.targets();
        assert_eq!(targets.len(), 2);
        assert_eq!(targets[0], Target::Group);
        let Target::Address(node) = targets[1] else {
            panic!("{targets:?}")
        };
        nodes.push(node);
    }
    nodes.sort_unstable();
    assert_eq!(nodes, NODES);
}

#[test]
fn without_known_nodes_copies_go_to_the_group_only() {
    let mut world = World::open(ClientConfig {
        nodes: Vec::new(),
        ..config()
    });
    world.submit("a");
    for _ in 0..5 {
        assert_eq!(world.targets(), [Target::Group]);
        world.fire("retransmit request");
    }
}

#[test]
fn a_dropped_operation_is_retried_later_with_the_same_seq() {
    let mut world = World::open(config());
    world.submit("a");
    let first = world.only_sent();
    let before = world.client.retransmit_timeout();

    world.drop_packet(&first);
    world.drop_packet(&first);
    assert_eq!(
        (
            world.client.counters().drops,
            world.client.counters().drops_ignored
        ),
        (1, 1)
    );

    let (at, why) = world.timeout();
    assert_eq!(why, "retry after refusal");
    assert!(
        at >= world.now + before * 2,
        "the wait is twice the timeout"
    );

    world.fire("retry after refusal");
    let second = world.only_sent();
    assert_eq!(
        (second.head.rid, second.session()),
        (first.head.rid, first.session())
    );
    assert_eq!(
        world.client.counters().timeouts,
        0,
        "a DROP is not a timeout"
    );

    world.answer(&second, NODES[0], b"A");
    assert_eq!(world.only_done().outcome, Outcome::Ok("A".into()));
}

#[test]
fn an_operation_that_is_always_dropped_ends_as_unknown() {
    let mut world = World::open(config());
    world.submit("a");
    let end = world.now + config().timeout;
    loop {
        for sent in world.sent() {
            world.drop_packet(&sent);
        }
        let (at, _) = world.timeout();
        world.now = at;
        world.client.handle_timeout(at);
        if at == end {
            break;
        }
    }
    assert_eq!(world.only_done().outcome, Outcome::Unknown);
}

#[test]
fn multi_packet_requests_with_a_session_need_no_ack() {
    let mut world = World::open(config());
    let body: Vec<u8> = (0..4000u32).map(|i| i as u8).collect();
    world
        .client
        .submit(world.now, Class::Read, body.clone().into())
        .unwrap();
    let sent = world.sent();
    assert_eq!(sent.len(), 3);

    let expected = digest(&crate::DigestKey::default(), Some((SESSION, 1)), &body);
    assert!(sent[0].head.extensions.no_handshake);
    assert_eq!(sent[0].head.extensions.digest, Some(expected));
    assert_eq!(sent[1].head.extensions.digest, None::<Digest>);
    assert!(
        sent.iter()
            .all(|packet| packet.session() == session(SESSION, 1, 1))
    );
    assert!(
        sent.iter()
            .all(|packet| packet.head.policy == Policy::ReplicatedNoSideEffects)
    );
    assert!(
        sent.iter()
            .all(|packet| packet.bytes.len() <= config().packet_max)
    );
    let joined: Vec<u8> = sent
        .iter()
        .flat_map(|packet| packet.payload.to_vec())
        .collect();
    assert_eq!(joined, body);

    // A handshake ACK has no effect here, and a timeout triggers only a poll and an inquiry.
    world.receive(NODES[0], &ack_of(&sent[0]));
    assert_eq!(world.sent().len(), 0);
    world.fire("retransmit request");
    assert_eq!(
        Vec::from_iter(world.sent().iter().map(|packet| packet.payload.to_vec())),
        [vec![], vec![0, 3]]
    );
}
