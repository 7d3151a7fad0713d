//! Events stop when the key behind their session expires.

use super::*;
use crate::recipients::RECIPIENTS_MAX;

const ALICE: u64 = 5;
const EXPIRES_AT: WallTime = START + 60 * SECOND;

fn expiring_client() -> PacketProtector {
    let expiry = (EXPIRES_AT / (60 * SECOND)) as u32;
    let name = KeyName {
        expiry,
        ..name(ALICE, ALL)
    };
    client_with(name, 1)
}

/// Delivers a request in `session`, answering any challenge.
fn send(client: &mut PacketProtector, node: &mut PacketProtector, session: u64) {
    let (opened, _) = carry(client, CLIENT, node, &request(Some(session), b""));
    assert!(opened.is_some() || settle(client, node, NOW).len() == 1);
}

/// Whether `node` sends the event `number`, which is 0 for a probe.
fn sends(node: &mut PacketProtector, now: WallTime, key: u64, session: u64, number: u64) -> bool {
    seals(node, now, &event(key, session, number, 0))
}

fn seals(node: &mut PacketProtector, now: WallTime, event: &Bytes) -> bool {
    node.seal(at(now), REQUESTS, CLIENT, event, false).is_some()
}

fn event(key: u64, session: u64, number: u64, label: u16) -> Bytes {
    let extensions = Extensions {
        session: Some(Session {
            client: session,
            seq: number,
            first_unacked: 1,
        }),
        key: ClientKey::of_reply(key, 1),
        ..Extensions::default()
    };
    let head = MessageHead {
        kind: MessageType::Event,
        policy: Policy::Fixed,
        rid: label,
        extensions,
    };
    head.packets(b"news", 1472).unwrap().remove(0)
}

#[test]
fn events_stop_when_the_key_expires() {
    let mut network = node(1, 1, START);
    let mut apply = node(1, 2, START).sending_for(&network);
    send(&mut expiring_client(), &mut network, 7);

    for thread in [&mut network, &mut apply] {
        assert!(sends(thread, EXPIRES_AT - 1, ALICE, 7, 1));
        assert!(!sends(thread, EXPIRES_AT, ALICE, 7, 2));
    }
}

#[test]
fn a_renewed_key_extends_only_the_sessions_that_use_it() {
    let mut node = node(1, 1, START);
    let [mut old, mut renewed] = [expiring_client(), client(ALICE)];
    send(&mut old, &mut node, 7);
    send(&mut old, &mut node, 8);
    send(&mut renewed, &mut node, 0);
    send(&mut renewed, &mut node, 8);
    // A delayed request doesn't undo the renewal.
    send(&mut old, &mut node, 8);

    assert_eq!(
        [7, 8].map(|session| sends(&mut node, EXPIRES_AT, ALICE, session, 1)),
        [false, true]
    );
}

#[test]
fn a_node_that_has_not_seen_the_key_sends_only_probes_and_requested_events() {
    let mut node = node(1, 1, START);
    assert!(!sends(&mut node, NOW, ALICE, 7, 1));
    assert!(sends(&mut node, NOW, ALICE, 7, 0));
    assert!(seals(&mut node, NOW, &event(ALICE, 7, 1, 0x8001)));
    assert!(sends(&mut node, NOW, ClientKey::OWNER, 8, 1));

    send(&mut client(ALICE), &mut node, 7);
    assert!(sends(&mut node, NOW, ALICE, 7, 1));
}

#[test]
fn a_session_can_get_an_event_as_soon_as_it_opens() {
    let mut node = node(1, 1, START);
    send(&mut expiring_client(), &mut node, 0);
    assert_eq!(
        [NOW, EXPIRES_AT].map(|now| sends(&mut node, now, ALICE, 7, 1)),
        [true, false]
    );
}

#[test]
fn a_key_with_too_many_sessions_delays_only_its_own_events() {
    let mut node = node(1, 1, START);
    let mut greedy = client(6);
    send(&mut client(ALICE), &mut node, 100);
    for session in 1..RECIPIENTS_MAX as u64 {
        send(&mut greedy, &mut node, session);
    }
    assert!(sends(&mut node, NOW, 6, 1, 1));

    send(&mut greedy, &mut node, 99);
    assert!(!sends(&mut node, NOW, 6, 1, 1));
    assert!(sends(&mut node, NOW, ALICE, 100, 1));
}
