//! Changes of the node addresses while operations are in flight.

use super::*;

const NEW: [Address; 3] = [
    Address::v4(Ipv4Addr::new(10, 0, 0, 4), 9000),
    Address::v4(Ipv4Addr::new(10, 0, 0, 5), 9000),
    Address::v4(Ipv4Addr::new(10, 0, 0, 6), 9000),
];

fn set_nodes(world: &mut World, nodes: &[Address]) {
    world.client.set_nodes(world.now, nodes);
    world.drain();
}

#[test]
fn operations_in_flight_are_resent_with_the_same_rid_and_seq() {
    let mut world = World::open(config());
    world.submit("a");
    world.submit("b");
    let before = world.sent();

    set_nodes(&mut world, &NEW);
    let again = world.sent();
    let names = |sent: &[Sent]| {
        sent.iter()
            .map(|sent| (sent.head.rid, sent.session()))
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&again), names(&before), "oldest first");
    assert!(again.iter().all(|sent| sent.target == Target::Group));

    for sent in &again {
        world.answer(sent, NEW[1], b"");
    }
    assert!(
        world
            .done()
            .iter()
            .all(|done| done.attempts == 2 && done.from == Some(NEW[1]))
    );

    let counters = world.client.counters();
    assert_eq!(
        (
            counters.nodes_changed,
            counters.redirected,
            counters.retransmissions
        ),
        (1, 2, 2)
    );
    assert_eq!(counters.timeouts, 0, "a change of nodes is not a timeout");
}

#[test]
fn a_reply_to_an_earlier_copy_completes_the_operation() {
    let mut world = World::open(config());
    world.submit("a");
    let before = world.only_sent();
    set_nodes(&mut world, &NEW);
    world.sent();
    world.client_has_reply(&before, b"A");
}

#[test]
fn setting_the_same_nodes_has_no_effect() {
    let mut world = World::open(config());
    world.submit("a");
    world.sent();
    set_nodes(&mut world, &NODES);
    assert_eq!(world.sent().len(), 0);
    assert_eq!(world.client.counters().nodes_changed, 0);
}

#[test]
fn unicast_copies_go_to_the_new_nodes() {
    let mut world = World::open(config());
    world.submit("a");
    set_nodes(&mut world, &NEW);
    world.sent();
    let mut nodes = Vec::new();
    for _ in 0..4 {
        world.fire("retransmit request");
        nodes.extend(
            world
                .targets()
                .into_iter()
                .filter(|target| *target != Target::Group),
        );
    }
    nodes.sort_by_key(|target| format!("{target:?}"));
    assert_eq!(nodes, NEW.map(Target::Address));
}

#[test]
fn a_removed_node_is_no_longer_sticky() {
    let sticky = ClientConfig {
        fan_out: Route::Sticky,
        ..config()
    };
    let mut world = World::open(sticky);
    world.submit("a");
    assert_eq!(world.targets(), [Target::Address(NODES[0])]);

    set_nodes(&mut world, &[NODES[0], NODES[1], NEW[0]]);
    assert_eq!(
        world.targets(),
        [Target::Address(NODES[0])],
        "the sticky node is still a member"
    );

    set_nodes(&mut world, &[NODES[1], NEW[0], NEW[1]]);
    assert_eq!(world.targets(), [Target::Group]);
    world.submit("b");
    let sent = world.only_sent();
    assert_eq!(
        sent.target,
        Target::Group,
        "the group is the target until a node answers"
    );

    world.answer(&sent, NEW[0], b"");
    world.submit("c");
    assert_eq!(world.targets(), [Target::Address(NEW[0])]);
}

#[test]
fn a_session_request_is_resent_and_held_operations_stay_held() {
    let mut world = World::new(config());
    world.submit("a");
    let before = world.only_sent();
    set_nodes(&mut world, &NEW);
    let again = world.only_sent();
    assert_eq!(
        (again.head.rid, again.session()),
        (before.head.rid, before.session())
    );
    world.answer_with(&again, NEW[0], open_reply(&again, SESSION), b"");
    assert_eq!(world.only_sent().session(), session(SESSION, 1, 1));
}

#[test]
fn refused_operations_keep_their_retry_time() {
    let mut world = World::open(config());
    world.submit("a");
    let sent = world.only_sent();
    world.drop_packet(&sent);
    let timeout = world.timeout();
    set_nodes(&mut world, &NEW);
    assert_eq!(world.sent().len(), 0);
    assert_eq!(world.timeout(), timeout);
}

#[test]
fn requests_without_a_session_are_not_resent() {
    let mut world = World::new(ClientConfig {
        sessions: false,
        ..config()
    });
    world.submit("a");
    world.sent();
    set_nodes(&mut world, &NEW);
    assert_eq!(world.sent().len(), 0);
}

#[test]
fn resending_respects_the_limit_of_waiting_packets() {
    let mut world = World::open(ClientConfig {
        transmits_max: 4,
        ..config()
    });
    for _ in 0..4 {
        world.submit("a");
    }
    world.submit("b");
    world.sent();

    world.client.set_nodes(world.now, &NEW);
    assert_eq!(world.sent().len(), 4);
    assert_eq!(world.client.counters().retransmissions_skipped, 1);
    world.fire("retransmit request");
    assert!(
        !world.sent().is_empty(),
        "the skipped operation is sent later"
    );
}

#[test]
fn newest_epoch_is_the_highest_in_any_answer() {
    let mut world = World::open(config());
    assert_eq!(world.client.newest_epoch(), None);
    let mut answer = |epoch, from| {
        world.submit("a");
        let sent = world.only_sent();
        let mut head = reply(&sent);
        head.extensions.epoch = epoch;
        world.answer_with(&sent, from, head, b"");
        world
            .client
            .newest_epoch()
            .map(|newest| (newest.epoch, newest.node))
    };

    assert_eq!(answer(Some(3), NODES[1]), Some((3, NODES[1])));
    assert_eq!(
        answer(Some(2), NODES[2]),
        Some((3, NODES[1])),
        "a lower epoch does not count"
    );
    assert_eq!(answer(None, NODES[2]), Some((3, NODES[1])));
    assert_eq!(
        answer(Some(3), NODES[0]),
        Some((3, NODES[0])),
        "the last node to report it counts"
    );
    assert_eq!(answer(Some(4), NODES[2]), Some((4, NODES[2])));
}

#[test]
fn an_epoch_in_an_unrelated_answer_is_ignored() {
    let mut world = World::open(config());
    world.submit("a");
    let sent = world.only_sent();
    let mut head = reply(&sent);
    head.extensions.epoch = Some(9);
    head.extensions.session = Some(session(SESSION, 77, 1));
    world.receive_message(NODES[0], &head, b"");
    assert_eq!(world.client.newest_epoch(), None);
}

#[test]
fn silence_starts_with_an_operation_and_ends_with_a_reply() {
    let mut world = World::new(config());
    world.pass(ms(5));
    assert_eq!(world.client.silent_since(), None, "no request was sent");
    world
        .client
        .submit_admin(world.now, NODES[0], "status".into())
        .unwrap();
    assert_eq!(
        world.client.silent_since(),
        None,
        "admin requests do not count"
    );
    world.sent();

    let start = world.now;
    world.submit("a");
    let open = world.only_sent();
    world.pass(ms(1));
    assert_eq!(world.client.silent_since(), Some(start));

    world.answer_with(&open, NODES[0], open_reply(&open, SESSION), b"");
    let answered = world.now;
    assert_eq!(
        world.client.silent_since(),
        Some(answered),
        "the held operation is in flight now"
    );

    let sent = world.only_sent();
    world.pass(ms(1));
    world.submit("b");
    assert_eq!(world.client.silent_since(), Some(answered));
    world.drop_packet(&sent);
    assert_eq!(
        world.client.silent_since(),
        Some(world.now),
        "a DROP is a reply too"
    );

    world.answer(&sent, NODES[0], b"");
    let other = world.only_sent();
    world.answer(&other, NODES[0], b"");
    assert_eq!(world.client.silent_since(), None);
}
