//! Clients without sessions.

use super::*;

fn plain() -> ClientConfig {
    ClientConfig {
        sessions: false,
        nodes: Vec::new(),
        ..ClientConfig::default()
    }
}

#[test]
fn requests_have_no_extensions_and_are_sent_once() {
    let mut world = World::new(ClientConfig {
        policy: Some(Policy::LoadBalanced),
        ..plain()
    });
    world.submit("hello");
    let sent = world.only_sent();
    assert_eq!(sent.bytes.len(), wire::HEADER_LEN + 5);
    assert_eq!(sent.bytes[..4], [0xCC, 8, 0x00, 0xC0]);
    assert_eq!(
        world.timeout(),
        (world.now + plain().timeout, "give up operation")
    );
    world.fire("give up operation");
    let done = world.only_done();
    assert_eq!((done.outcome, done.attempts), (Outcome::Unknown, 1));
}

#[test]
fn a_reply_completes_the_operation() {
    let mut world = World::new(plain());
    world.submit("hello");
    let sent = world.only_sent();
    world.answer(&sent, NODES[0], b"world");
    assert_eq!(world.only_done().outcome, Outcome::Ok("world".into()));
}

#[test]
fn a_drop_of_the_only_copy_ends_as_not_executed() {
    let mut world = World::new(plain());
    world.submit("hello");
    let sent = world.only_sent();
    world.drop_packet(&sent);
    assert_eq!(
        world.only_done().outcome,
        Outcome::NotExecuted(NotExecuted::Dropped)
    );
    world.drop_packet(&sent);
    assert_eq!(world.client.counters().drops_ignored, 1);
}

#[test]
fn later_packets_go_to_the_server_that_acknowledges() {
    let mut world = World::new(plain());
    let body: Vec<u8> = (0..3000u32).map(|i| i as u8).collect();
    world
        .client
        .submit(world.now, Class::Write, body.clone().into())
        .unwrap();
    let first = world.only_sent();
    assert_eq!(
        (first.target, first.payload.len()),
        (Target::Group, wire::FIRST_BODY_LEN)
    );
    assert_eq!(first.bytes.len(), wire::HEADER_LEN + wire::FIRST_BODY_LEN);

    world.receive(NODES[1], &ack_of(&first));
    let rest = world.sent();
    assert!(
        rest.iter()
            .all(|packet| packet.target == Target::Address(NODES[1]))
    );
    let mut joined = first.payload.to_vec();
    for packet in &rest {
        joined.extend_from_slice(&packet.payload);
    }
    assert_eq!(joined, body);

    world.receive(NODES[2], &ack_of(&first));
    assert_eq!(world.sent().len(), 0, "a second ACK is ignored");
    let counters = world.client.counters();
    assert_eq!((counters.acks, counters.acks_ignored), (1, 1));
    world.answer(&first, NODES[1], b"done");
    assert_eq!(world.only_done().outcome, Outcome::Ok("done".into()));
}
