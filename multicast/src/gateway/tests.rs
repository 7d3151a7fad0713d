//! Tests of admission and credit accounting.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use bytes::Bytes;
use proptest::prelude::*;
use r2p2::feedback::Outbox;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{
    Extensions, Feedback, Forwarded, NodeAddresses, Session, write_drop, write_feedback,
    write_nodes,
};

use super::*;

const NODE: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 1), 7400);
const OTHER_NODE: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 2), 7400);
const OUTSIDER: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 3), 7400);
const GROUP: Address = Address::v4(Ipv4Addr::new(239, 0, 0, 1), 7000);
const DEADLINE: Duration = Duration::from_millis(100);
const REMEMBER: Duration = Duration::from_secs(1);
const LIMIT: usize = 3;

fn client(number: u8) -> Address {
    Address::v4(Ipv4Addr::new(10, 0, 1, number), 1000)
}

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

fn config() -> GatewayConfig {
    GatewayConfig {
        receivers: [GROUP].into(),
        nodes: [NODE, OTHER_NODE].into(),
        in_flight_max: LIMIT,
        credit_deadline: DEADLINE,
        remember: REMEMBER,
        remembered_max: 100,
        ..GatewayConfig::default()
    }
}

fn gateway() -> Gateway {
    Gateway::new(config(), 1)
}

/// `number` counts from 0, and is offset because seq 0 is a session update.
fn session(client: u64, number: u64) -> Option<Session> {
    Some(Session {
        client,
        seq: number + 1,
        first_unacked: 0,
    })
}

fn request(rid: u16, session: Option<Session>, len: usize) -> Vec<Bytes> {
    let extensions = Extensions {
        session,
        no_handshake: len > 1400,
        ..Extensions::default()
    };
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid,
        extensions,
    };
    head.packets(&vec![7; len], 1472).unwrap()
}

/// What the gateway did with a packet.
#[derive(PartialEq, Eq, Debug)]
enum Fate {
    Passed,
    Dropped,
    Ignored,
}

fn deliver(gateway: &mut Gateway, now: Instant, from: Address, packet: &[u8]) -> Fate {
    gateway.handle_packet(now, from, packet);
    let output = gateway.poll_output(now);
    let Output::Send { to, packet: sent } = output else {
        return Fate::Ignored;
    };
    assert!(
        matches!(gateway.poll_output(now), Output::Timeout(_)),
        "each packet causes at most one output"
    );

    let before = Packet::new_checked(packet).unwrap();
    let after = Packet::new_checked(&sent[..]).unwrap();
    if after.kind() == MessageType::Drop {
        assert_eq!(
            (to.addresses(), &sent),
            (&[from][..], &write_drop(before.rid()))
        );
        return Fate::Dropped;
    }

    assert_eq!(to.addresses(), gateway.config().receivers.as_ref());
    let before = (Header::parse(&before).unwrap(), before.payload());
    let after = (Header::parse(&after).unwrap(), after.payload());
    assert_eq!(
        after.0.extensions.forwarded,
        Some(Forwarded {
            client: from,
            hop: 1
        })
    );
    let extensions = Extensions {
        forwarded: None,
        ..after.0.extensions
    };
    assert_eq!(
        (
            Header {
                extensions,
                ..after.0
            },
            after.1
        ),
        before
    );
    Fate::Passed
}

fn one(gateway: &mut Gateway, now: Instant, number: u8, rid: u16) -> Fate {
    deliver(gateway, now, client(number), &request(rid, None, 5)[0])
}

fn feedback(number: u8, rid: u16) -> Feedback {
    Feedback {
        rid,
        client: client(number),
    }
}

#[test]
fn a_greedy_key_leaves_credits_for_others() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            in_flight_max: 80,
            ..GatewayConfig::default()
        },
        1,
    );
    for (number, seqs, in_flight) in [(2, 0..1, 1), (3, 0..200, 70), (2, 1..5, 74)] {
        for seq in seqs {
            let session = session(1, seq);
            let key = r2p2::wire::ClientKey::of_reply(number, 1);
            let extensions = Extensions {
                session,
                key,
                ..Extensions::default()
            };
            let head = MessageHead {
                kind: MessageType::Request,
                policy: Policy::Replicated,
                rid: seq as u16,
                extensions,
            };
            let from = Address::v4(Ipv4Addr::LOCALHOST, number as u16);
            write_packets(&head, b"", 1400, &mut |packet| {
                gateway.handle_packet(Instant::ZERO, from, &packet)
            })
            .unwrap();
        }
        assert_eq!(gateway.in_flight(), in_flight);
    }
}

#[test]
fn requests_in_flight_at_the_limit_and_one_past_it() {
    let mut gateway = gateway();
    for rid in 0..3 {
        assert_eq!(one(&mut gateway, at(0), 1, rid), Fate::Passed);
    }
    assert_eq!(one(&mut gateway, at(0), 1, 3), Fate::Dropped);

    assert_eq!(
        deliver(&mut gateway, at(1), NODE, &write_feedback(&feedback(1, 0))),
        Fate::Ignored
    );
    assert_eq!(one(&mut gateway, at(1), 1, 3), Fate::Passed);
    assert_eq!(one(&mut gateway, at(1), 1, 4), Fate::Dropped);

    let counters = gateway.gateway_counters();
    assert_eq!(
        (
            counters.requests_admitted,
            counters.requests_refused,
            gateway.in_flight()
        ),
        (4, 2, 3)
    );
}

#[test]
fn credits_of_unanswered_requests_return_at_the_deadline() {
    let mut gateway = gateway();
    for rid in 0..3 {
        assert_eq!(one(&mut gateway, at(0), 1, rid), Fate::Passed);
    }

    assert!(
        matches!(gateway.poll_output(at(0)), Output::Timeout(due) if due == at(100) + TIMER_SLACK)
    );
    gateway.handle_timeout(at(99));
    assert_eq!(one(&mut gateway, at(99), 1, 3), Fate::Dropped);
    gateway.handle_timeout(at(100));
    assert_eq!(
        (gateway.in_flight(), one(&mut gateway, at(100), 1, 3)),
        (0, Fate::Passed)
    );

    // A late reply must not release another credit.
    deliver(
        &mut gateway,
        at(101),
        NODE,
        &write_feedback(&feedback(1, 0)),
    );
    assert_eq!(
        (
            gateway.in_flight(),
            gateway.credits().feedback_ignored_without_credit
        ),
        (1, 1)
    );
}

#[test]
fn a_copy_after_a_pause_gets_a_new_credit() {
    let mut gateway = gateway();
    assert_eq!(
        [0, 500].map(|ms| one(&mut gateway, at(ms), 1, 0)),
        [Fate::Passed, Fate::Passed]
    );
    gateway.handle_timeout(at(500));
    assert_eq!(gateway.in_flight(), 1);
}

#[test]
fn retransmissions_of_admitted_requests_need_no_credit() {
    let mut gateway = gateway();
    let packets: Vec<Bytes> = (0..4)
        .map(|seq| request(seq, session(9, seq.into()), 5).remove(0))
        .collect();
    for packet in &packets[..3] {
        assert_eq!(
            deliver(&mut gateway, at(0), client(1), packet),
            Fate::Passed
        );
    }
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &packets[3]),
        Fate::Dropped
    );

    for packet in &packets[..3] {
        assert_eq!(
            deliver(&mut gateway, at(1), client(1), packet),
            Fate::Passed
        );
    }
    assert_eq!(
        (
            gateway.in_flight(),
            gateway.gateway_counters().requests_admitted
        ),
        (3, 3)
    );

    // The reply was lost, but the group has it cached.
    deliver(&mut gateway, at(2), NODE, &write_feedback(&feedback(1, 0)));
    assert_eq!(
        deliver(&mut gateway, at(2), client(1), &packets[3]),
        Fate::Passed
    );
    assert_eq!(
        deliver(&mut gateway, at(2), client(1), &packets[0]),
        Fate::Passed
    );
    assert_eq!(gateway.in_flight(), 3);

    // This one went unanswered, so the group will execute it now and it needs a new credit.
    gateway.handle_timeout(at(150));
    assert_eq!(
        deliver(&mut gateway, at(150), client(1), &packets[1]),
        Fate::Passed
    );
    assert_eq!(
        deliver(&mut gateway, at(150), client(1), &packets[0]),
        Fate::Passed
    );
    assert_eq!(
        (
            gateway.in_flight(),
            gateway.gateway_counters().credits_charged_again
        ),
        (1, 1)
    );

    // Once forgotten, the operation is treated as new.
    gateway.handle_timeout(at(1002));
    for rid in 10..13 {
        assert_eq!(one(&mut gateway, at(1002), 2, rid), Fate::Passed);
    }
    assert_eq!(
        deliver(&mut gateway, at(1003), client(1), &packets[0]),
        Fate::Dropped
    );
}

#[test]
fn a_reused_rid_without_a_session_is_a_new_request() {
    let mut gateway = gateway();
    assert_eq!(one(&mut gateway, at(0), 1, 7), Fate::Passed);
    assert_eq!(
        one(&mut gateway, at(0), 1, 7),
        Fate::Passed,
        "a copy of the request"
    );
    assert_eq!(gateway.in_flight(), 1);

    deliver(&mut gateway, at(1), NODE, &write_feedback(&feedback(1, 7)));
    for rid in 0..3 {
        assert_eq!(one(&mut gateway, at(1), 2, rid), Fate::Passed);
    }
    assert_eq!(one(&mut gateway, at(1), 1, 7), Fate::Dropped);
}

#[test]
fn all_packets_of_a_message_are_admitted_or_refused() {
    let mut gateway = gateway();
    for reversed in [false, true] {
        let seq = u64::from(reversed);
        let mut packets = request(seq as u16, session(9, seq), 4000);
        assert_eq!(packets.len(), 3);
        if reversed {
            packets.reverse();
        }
        for packet in &packets {
            assert_eq!(
                deliver(&mut gateway, at(0), client(1), packet),
                Fate::Passed
            );
        }
    }
    assert_eq!(gateway.in_flight(), 2);
    assert_eq!(one(&mut gateway, at(0), 2, 1), Fate::Passed);

    let refused = request(7, session(9, 7), 4000);
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &refused[0]),
        Fate::Dropped
    );

    // A credit freed after the refusal only helps once the message is retransmitted.
    deliver(&mut gateway, at(0), NODE, &write_feedback(&feedback(2, 1)));
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &refused[1]),
        Fate::Ignored
    );
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &refused[2]),
        Fate::Ignored
    );

    let later = at(0) + COPY_AGE_MAX;
    gateway.handle_timeout(later);
    for packet in &refused {
        assert_eq!(
            deliver(&mut gateway, later, client(1), packet),
            Fate::Passed
        );
    }
}

#[test]
fn refused_messages_at_the_limit_and_one_past_it() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            in_flight_max: 1,
            ..config()
        },
        1,
    );
    assert_eq!(one(&mut gateway, at(0), 2, 1), Fate::Passed);

    let message = |seq: u64| request(seq as u16, session(9, seq), 2000);
    for seq in 0..REFUSED_MAX as u64 {
        assert_eq!(
            deliver(&mut gateway, at(0), client(1), &message(seq)[0]),
            Fate::Dropped
        );
    }
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &message(0)[1]),
        Fate::Ignored
    );

    assert_eq!(
        deliver(
            &mut gateway,
            at(0),
            client(1),
            &message(REFUSED_MAX as u64)[0]
        ),
        Fate::Dropped
    );
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &message(0)[1]),
        Fate::Dropped,
        "the oldest refused message was forgotten"
    );
}

#[test]
fn session_updates_at_the_limit_and_one_past_it() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            in_flight_max: 1,
            ..config()
        },
        1,
    );
    assert_eq!(one(&mut gateway, at(0), 2, 1), Fate::Passed);

    let session = Some(Session {
        client: 9,
        seq: 0,
        first_unacked: 0,
    });
    let mut update = |now, len| deliver(&mut gateway, now, client(1), &request(1, session, len)[0]);

    assert_eq!(update(at(0), SACK_LEN_MAX + 1), Fate::Ignored);
    assert!((0..UPDATES_MAX).all(|_| update(at(0), SACK_LEN_MAX) == Fate::Passed));
    assert_eq!(
        update(at(0), UPDATE_LEN_MAX + 1),
        Fate::Ignored,
        "a SACK takes no credit, and gets no DROP"
    );

    assert!((0..UPDATES_MAX).all(|_| update(at(0), UPDATE_LEN_MAX) == Fate::Passed));
    assert_eq!(update(at(0), 9), Fate::Dropped);
    assert_eq!(update(at(0) + UPDATES_WINDOW, 9), Fate::Passed);
}

#[test]
fn remembered_operations_at_the_limit_and_one_past_it() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            remembered_max: 3,
            ..config()
        },
        1,
    );
    let pass = |gateway: &mut Gateway, seq: u64| {
        assert_eq!(
            deliver(
                gateway,
                at(0),
                client(1),
                &request(seq as u16, session(9, seq), 5)[0]
            ),
            Fate::Passed
        );
        deliver(
            gateway,
            at(0),
            NODE,
            &write_feedback(&feedback(1, seq as u16)),
        );
    };

    for seq in 0..3 {
        pass(&mut gateway, seq);
    }
    assert_eq!(gateway.gateway_counters().operations_forgotten, 0);
    pass(&mut gateway, 3);
    assert_eq!(gateway.gateway_counters().operations_forgotten, 1);

    pass(&mut gateway, 1);
    assert_eq!(
        gateway.gateway_counters().requests_admitted,
        4,
        "the operation is remembered"
    );

    pass(&mut gateway, 0);
    assert_eq!(
        gateway.gateway_counters().requests_admitted,
        5,
        "the operation was forgotten"
    );
}

#[test]
fn unsuitable_packets_are_counted_and_ignored() {
    let mut gateway = gateway();
    let mut head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::LoadBalanced,
        rid: 1,
        extensions: Extensions::default(),
    };
    let packet = |head: &MessageHead| head.packets(b"", 1472).unwrap().remove(0);
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &packet(&head)),
        Fate::Ignored
    );

    head.policy = Policy::Replicated;
    let nowhere = Address::new(client(1).ip(), 0);
    assert_eq!(
        deliver(&mut gateway, at(0), nowhere, &packet(&head)),
        Fate::Ignored
    );

    head.kind = MessageType::Response;
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &packet(&head)),
        Fate::Ignored
    );
    assert_eq!(
        deliver(
            &mut gateway,
            at(0),
            OUTSIDER,
            &write_feedback(&feedback(1, 1))
        ),
        Fate::Ignored
    );
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), b"noise noise noise"),
        Fate::Ignored
    );

    head.kind = MessageType::Request;
    head.extensions.forwarded = Some(Forwarded {
        client: client(1),
        hop: 1,
    });
    assert_eq!(
        deliver(&mut gateway, at(0), client(1), &packet(&head)),
        Fate::Ignored
    );

    let counters = gateway.gateway_counters();
    assert_eq!(
        [
            counters.packets_refused_wrong_policy,
            counters.packets_refused_unusable_source,
            counters.packets_refused_unexpected_type,
            counters.feedback_ignored_unknown_sender,
            counters.rejected.iter().map(|(_, count)| count).sum(),
            counters.packets_refused_not_forwardable,
        ],
        [1; 6]
    );
}

#[test]
fn a_request_for_another_cluster_is_ignored() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            receivers: [NODE].into(),
            ..config()
        },
        1,
    );
    let node = NodeAddresses {
        requests: NODE,
        group_requests: NODE,
    };
    deliver(
        &mut gateway,
        at(0),
        NODE,
        &write_nodes(7, 1, 0, [node].into_iter()),
    );

    for (cluster, fate) in [(8, Fate::Ignored), (7, Fate::Passed)] {
        let extensions = Extensions {
            session: session(1, 0),
            cluster: Some(cluster),
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid: 1,
            extensions,
        };
        let packets = head.packets(b"write", 1472).unwrap();
        assert_eq!(
            deliver(&mut gateway, at(0), client(1), &packets[0]),
            fate,
            "cluster {cluster}"
        );
    }
    assert_eq!(gateway.gateway_counters().packets_refused_other_cluster, 1);
}

#[test]
fn the_gateway_follows_changes_of_the_members() {
    let mut gateway = Gateway::new(
        GatewayConfig {
            receivers: [NODE, OTHER_NODE].into(),
            ..config()
        },
        1,
    );
    let named = |epoch, nodes: &[Address]| {
        let node = |at: &Address| NodeAddresses {
            requests: *at,
            group_requests: *at,
        };
        write_nodes(0, epoch, 0, nodes.iter().map(node))
    };
    let receivers = |gateway: &mut Gateway, rid| {
        gateway.handle_packet(
            at(0),
            client(1),
            &request(rid, session(1, rid.into()), 10)[0],
        );
        let Output::Send { to, .. } = gateway.poll_output(at(0)) else {
            panic!("the request must be admitted")
        };
        to.addresses().to_vec()
    };

    // Reports from unknown senders are ignored.
    deliver(&mut gateway, at(0), OUTSIDER, &named(9, &[OUTSIDER]));
    assert_eq!(receivers(&mut gateway, 1), [NODE, OTHER_NODE]);

    deliver(
        &mut gateway,
        at(0),
        NODE,
        &named(2, &[OTHER_NODE, OUTSIDER]),
    );
    assert_eq!(
        (receivers(&mut gateway, 2), gateway.epoch()),
        (vec![OTHER_NODE, OUTSIDER], 2)
    );

    deliver(
        &mut gateway,
        at(0),
        OUTSIDER,
        &write_feedback(&feedback(1, 1)),
    );
    assert_eq!(gateway.in_flight(), 1, "the sender is a member now");

    // The previous report made this sender a member.
    deliver(&mut gateway, at(0), OUTSIDER, &named(3, &[OUTSIDER]));
    deliver(
        &mut gateway,
        at(0),
        NODE,
        &named(2, &[OTHER_NODE, OUTSIDER]),
    );
    assert_eq!(receivers(&mut gateway, 3), [OUTSIDER]);

    let counters = gateway.gateway_counters();
    assert_eq!(
        (
            counters.feedback_ignored_unknown_sender,
            counters.nodes_changed,
            counters.nodes_outdated
        ),
        (1, 2, 1)
    );
}

#[derive(Clone, Debug)]
enum Step {
    /// A client sends or retransmits a request.
    Request {
        client: u8,
        seq: u8,
        long: bool,
        plain: bool,
    },
    /// A node answers one of the latest forwarded requests.
    Reply {
        which: usize,
        node: usize,
    },
    /// An earlier FEEDBACK packet arrives, from its node or from another address.
    Deliver {
        which: usize,
        outsider: bool,
    },
    /// Forged FEEDBACK arrives.
    Invent {
        client: u8,
        rid: u16,
        from: usize,
    },
    Pass(u64),
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3u8, 0..30u8, prop::bool::weighted(0.2), prop::bool::weighted(0.3))
            .prop_map(|(client, seq, long, plain)| Step::Request { client, seq, long, plain }),
        4 => (any::<usize>(), 0..2usize).prop_map(|(which, node)| Step::Reply { which, node }),
        4 => (any::<usize>(), prop::bool::weighted(0.1))
            .prop_map(|(which, outsider)| Step::Deliver { which, outsider }),
        1 => (0..3u8, 0..30u16, 0..3usize)
            .prop_map(|(client, rid, from)| Step::Invent { client, rid, from }),
        1 => (0..80u64).prop_map(Step::Pass),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(400, 32)))]

    /// Even with lost, duplicated, late or forged FEEDBACK, the limit holds, messages are admitted
    /// whole or not at all, and every credit comes back.
    #[test]
    fn credits_are_neither_lost_nor_returned_twice(
        steps in prop::collection::vec(any_step(), 0..300),
    ) {
        let mut gateway = gateway();
        let mut outboxes = [Outbox::new(1), Outbox::new(2)];
        let nodes = [NODE, OTHER_NODE];
        let mut sent: Vec<(usize, Bytes)> = Vec::new();
        let mut passed: Vec<RpcId> = Vec::new();
        // RPC ids that may hold a credit.
        let mut out: BTreeMap<RpcId, Instant> = BTreeMap::new();
        let mut now = at(0);

        for step in steps {
            match step {
                Step::Request { client: number, seq, long, plain } => {
                    let rid = u16::from(seq);
                    let id = 100 + u64::from(number);
                    let session = if plain { None } else { session(id, seq.into()) };
                    let packets = request(rid, session, if long { 2000 } else { 5 });
                    let fates: BTreeSet<bool> = packets
                        .iter()
                        .map(|packet| deliver(&mut gateway, now, client(number), packet))
                        .map(|fate| fate == Fate::Passed)
                        .collect();
                    prop_assert_eq!(fates.len(), 1, "all packets of a message have the same fate");
                    if fates.contains(&true) {
                        let rpc = RpcId { client: client(number), rid };
                        passed.push(rpc);
                        out.entry(rpc).or_insert(now);
                    }
                }
                Step::Reply { which, node } if !passed.is_empty() => {
                    let rpc = passed[passed.len() - 1 - which % passed.len().min(5)];
                    outboxes[node].answered(Feedback { rid: rpc.rid, client: rpc.client });
                    outboxes[node].flush(&mut |packet| sent.push((node, packet)));
                }
                Step::Deliver { which, outsider } if !sent.is_empty() => {
                    let (node, packet) = sent[which % sent.len()].clone();
                    let before = gateway.in_flight();
                    let from = if outsider { OUTSIDER } else { nodes[node] };
                    deliver(&mut gateway, now, from, &packet);
                    prop_assert!(!outsider || gateway.in_flight() == before);
                }
                Step::Invent { client: number, rid, from } => {
                    let from = [NODE, OUTSIDER, client(number)][from];
                    let before = gateway.in_flight();
                    deliver(&mut gateway, now, from, &write_feedback(&feedback(number, rid)));
                    prop_assert!(gateway.in_flight() + usize::from(from == NODE) >= before);
                }
                Step::Reply { .. } | Step::Deliver { .. } => {}
                Step::Pass(ms) => {
                    now += Duration::from_millis(ms);
                    gateway.handle_timeout(now);
                }
            }
            prop_assert!(gateway.in_flight() <= LIMIT);
            prop_assert!(gateway.in_flight() <= out.len());
            let credits = gateway.credits();
            let released = credits.credits_returned + credits.credits_expired;
            prop_assert_eq!(credits.credits_charged, released + gateway.in_flight() as u64);
        }

        gateway.handle_timeout(now + DEADLINE);
        prop_assert_eq!(gateway.in_flight(), 0);
        gateway.handle_timeout(now + REMEMBER);
        let output = gateway.poll_output(now);
        prop_assert!(matches!(output, Output::Timeout(Instant::FAR_FUTURE)), "no state is left");
    }

    #[test]
    fn arbitrary_packets_do_not_panic(
        packets in prop::collection::vec(
            (0..4usize, prop::collection::vec(any::<u8>(), 0..60)),
            0..50,
        ),
    ) {
        let mut gateway = gateway();
        for (from, mut bytes) in packets {
            if let Some(first) = bytes.first_mut() {
                *first = 0xcc;
            }
            gateway.handle_packet(at(0), [NODE, OTHER_NODE, OUTSIDER, client(1)][from], &bytes);
            while let Output::Send { .. } = gateway.poll_output(at(0)) {}
        }
        prop_assert!(gateway.in_flight() <= LIMIT);
    }
}
