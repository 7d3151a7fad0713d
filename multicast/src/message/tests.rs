use std::net::Ipv4Addr;

use proptest::prelude::*;
use r2p2::Address;
use r2p2::wire::KeyEpochs;

use super::*;

#[test]
fn armed_has_the_documented_layout() {
    let envelope = Envelope {
        cluster: ClusterId(0x5555_6666_7777_8888),
        stored: 9,
        process: 10,
        ..Envelope::new(GroupId(0x0102_0304), AGGREGATOR, 0x1111_2222_3333_4444, 7)
    };
    let mut to = envelope.emit(kind::ARMED);
    Armed {
        request: 8,
        arm: 0x99,
    }
    .emit(&mut to);
    let expected: [u8; ENVELOPE_LEN + 16] = [
        13, 21, 0, 0, 0, 0, 0, 0, 0x55, 0x55, 0x66, 0x66, 0x77, 0x77, 0x88, 0x88, 0x11, 0x11, 0x22,
        0x22, 0x33, 0x33, 0x44, 0x44, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9, 1, 2, 3, 4,
        0, 0, 0, 10, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0x99,
    ];
    assert_eq!(to.finish(), expected);
}

#[test]
fn only_aggregators_send_as_node_0() {
    for (kind, from, good) in [
        (kind::APPEND, MEMBER, true),
        (kind::APPEND, AGGREGATOR, false),
        (kind::AGG_COMMIT, AGGREGATOR, true),
        (kind::AGG_COMMIT, MEMBER, false),
        (kind::ARMED, MEMBER, false),
    ] {
        let bytes = Envelope { from, ..envelope() }.emit(kind).finish();
        let parsed = Envelope::parse(&mut Reader::new(&bytes));
        assert_eq!(parsed.is_ok(), good, "{kind} {from:?}");
    }
}

#[test]
fn an_acknowledgement_with_an_arm_id_has_no_other_purpose() {
    let reject = Reject {
        index: 1,
        hint: 1,
        hint_term: 1,
    };
    for (arm, heartbeat, reject, good) in [
        (0, true, Some(reject), true),
        (1, false, None, true),
        (1, true, None, false),
        (1, false, Some(reject), false),
    ] {
        let ack = AppendAck {
            arm,
            heartbeat,
            reject,
            ..AppendAck::default()
        };
        let bytes = emit(kind::APPEND_ACK, |to| ack.emit(to));
        assert_eq!(AggregatorInput::parse(&bytes).is_ok(), good, "{ack:?}");
    }
}

#[test]
fn member_count_at_the_limit_and_one_past_it() {
    for (count, good) in [(MEMBERS_MAX, true), (MEMBERS_MAX + 1, false)] {
        let members = (1..=count as u16)
            .map(|node| ArmMember {
                id: member(node),
                ..any_of(node)
            })
            .collect();
        let arm = Arm {
            request: 1,
            epoch: 1,
            first: 1,
            unicast: false,
            members,
        };
        let bytes = emit(kind::ARM, |to| arm.emit(to));
        assert_eq!(AggregatorInput::parse(&bytes).is_ok(), good, "{count}");

        let members = (1..=count as u16)
            .map(|node| MemberProgress {
                id: member(node),
                matched: 1,
                applied: 1,
                tag: 7,
            })
            .collect();
        let commit = AggCommit {
            arm: 1,
            epoch: 1,
            commit: 1,
            members,
        };
        let mut to = Writer::with_headroom(0, 0);
        commit.emit(&mut to);
        assert_eq!(
            AggCommit::parse(&mut Reader::new(&to.finish())).is_ok(),
            good,
            "{count}"
        );
    }
}

#[test]
fn an_arm_lists_each_member_once() {
    let arm = Arm {
        request: 1,
        epoch: 1,
        first: 1,
        unicast: false,
        members: vec![any_of(1), any_of(2), any_of(1)],
    };
    let bytes = emit(kind::ARM, |to| arm.emit(to));
    assert_eq!(
        AggregatorInput::parse(&bytes),
        Err(MessageError::BadValue("member list"))
    );
}

#[test]
fn index_0_and_arm_id_0_are_invalid() {
    let arm = Arm {
        request: 1,
        epoch: 1,
        first: 0,
        unicast: false,
        members: vec![any_of(1)],
    };
    let bytes = emit(kind::ARM, |to| arm.emit(to));
    assert_eq!(
        AggregatorInput::parse(&bytes),
        Err(MessageError::BadValue("first index of the term"))
    );

    let mut to = Writer::with_headroom(0, 0);
    Armed { request: 1, arm: 0 }.emit(&mut to);
    assert_eq!(
        Armed::parse(&mut Reader::new(&to.finish())),
        Err(MessageError::BadValue("arm id"))
    );
}

proptest! {
    #[test]
    fn parse_inverts_emit(envelope in any_envelope(), seen in any_seen()) {
        let bytes = emit_seen(&envelope, &seen);
        prop_assert_eq!(AggregatorInput::parse(&bytes), Ok((envelope, seen)));
    }

    #[test]
    fn parse_inverts_emit_for_messages_of_the_aggregator(
        request in any::<u64>(),
        commit in any_commit(),
    ) {
        let mut to = Writer::with_headroom(0, 0);
        let armed = Armed { request, arm: commit.arm };
        armed.emit(&mut to);
        commit.emit(&mut to);
        let bytes = to.finish();
        let mut from = Reader::new(&bytes);
        prop_assert_eq!(Armed::parse(&mut from), Ok(armed));
        prop_assert_eq!(AggCommit::parse(&mut from), Ok(commit));
        prop_assert_eq!(from.expect_end(), Ok(()));
    }

    #[test]
    fn parsing_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = AggregatorInput::parse(&bytes);
        let _ = Armed::parse(&mut Reader::new(&bytes));
        let _ = AggCommit::parse(&mut Reader::new(&bytes));
    }

    #[test]
    fn parsing_damaged_messages_does_not_panic(
        seen in any_seen(),
        at in any::<prop::sample::Index>(),
        value in any::<u8>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = emit_seen(&envelope(), &seen);
        let len = bytes.len();
        bytes[at.index(len)] = value;
        let _ = AggregatorInput::parse(&bytes);
        bytes = emit_seen(&envelope(), &seen);
        bytes.truncate(cut.index(len));
        prop_assert!(AggregatorInput::parse(&bytes).is_err());
    }
}

const AGGREGATOR: MemberId = MemberId::new(NodeId::NONE, Incarnation(0));
const MEMBER: MemberId = MemberId::new(NodeId(1), Incarnation(1));

fn member(node: u16) -> MemberId {
    MemberId::new(NodeId(node), Incarnation(1))
}

fn any_of(node: u16) -> ArmMember {
    ArmMember {
        id: member(node),
        voter: true,
        boot_id: 1,
        address: Address::v4(Ipv4Addr::LOCALHOST, node),
    }
}

fn envelope() -> Envelope {
    Envelope::new(GroupId(1), MEMBER, 1, 1)
}

fn emit(kind: u8, write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut to = envelope().emit(kind);
    write(&mut to);
    to.finish()
}

fn emit_seen(envelope: &Envelope, seen: &AggregatorInput) -> Vec<u8> {
    match seen {
        AggregatorInput::Append(head) => {
            let mut to = envelope.emit(kind::APPEND);
            head.emit(&mut to);
            to.finish()
        }
        AggregatorInput::AppendAck(ack) => {
            let mut to = envelope.emit(kind::APPEND_ACK);
            ack.emit(&mut to);
            to.finish()
        }
        AggregatorInput::Arm(arm) => {
            let mut to = envelope.emit(kind::ARM);
            arm.emit(&mut to);
            to.finish()
        }
        // A heartbeat.
        AggregatorInput::Other => envelope.emit(3).finish(),
    }
}

fn any_envelope() -> impl Strategy<Value = Envelope> {
    let sender = (1..=NodeId::MAX, any::<u32>())
        .prop_map(|(node, number)| MemberId::new(NodeId(node), Incarnation(number)));
    (any::<[u32; 2]>(), sender, any::<[u64; 3]>(), 1..NUMBER_MAX).prop_map(
        |([group, process], from, [cluster, boot_id, stored], term)| Envelope {
            group: GroupId(group),
            from,
            cluster: ClusterId(cluster),
            boot_id,
            term,
            stored,
            process,
        },
    )
}

fn any_commit() -> impl Strategy<Value = AggCommit> {
    let number = || 0..NUMBER_MAX;
    let figures = (1..=NodeId::MAX, any::<u32>(), number(), number()).prop_map(
        |(node, incarnation, matched, applied)| MemberProgress {
            tag: !matched,
            id: MemberId::new(NodeId(node), Incarnation(incarnation)),
            matched,
            applied,
        },
    );
    (
        1..=u64::MAX,
        any::<u64>(),
        number(),
        prop::collection::vec(figures, 0..=MEMBERS_MAX),
    )
        .prop_map(|(arm, epoch, commit, members)| AggCommit {
            arm,
            epoch,
            commit,
            members,
        })
}

fn any_seen() -> impl Strategy<Value = AggregatorInput> {
    let number = || 0..NUMBER_MAX;
    let append = (
        1..NUMBER_MAX,
        1..1000u64,
        number(),
        number(),
        any::<u64>(),
        any::<u32>(),
    )
        .prop_map(|(prev, prev_term, commit, persisted, arm, count)| {
            let entries_term = prev_term + 1;
            let count = count >> 8;
            AggregatorInput::Append(AppendHead {
                prev,
                prev_term,
                commit,
                persisted,
                arm,
                entries_term,
                count,
            })
        });

    let reject = (number(), number(), number()).prop_map(|(index, hint, hint_term)| Reject {
        index,
        hint,
        hint_term,
    });
    let ack = (
        number(),
        number(),
        number(),
        any::<u64>(),
        any::<bool>(),
        prop::option::of(reject),
    )
        .prop_map(|(matched, applied, commit, arm, heartbeat, reject)| {
            let plain = heartbeat || reject.is_some();
            let (arm, epoch) = if plain || arm == 0 {
                (0, 0)
            } else {
                (arm, arm ^ 5)
            };
            let clock = if arm == 0 { matched } else { 0 };
            let version = 7;
            let of_copy = heartbeat && matched > applied;
            AggregatorInput::AppendAck(AppendAck {
                tag: arm.rotate_left(7),
                matched,
                applied,
                commit,
                arm,
                epoch,
                clock,
                version,
                format: crate::Format::new(clock as u8 % 64 + 1).unwrap(),
                fingerprint: clock.rotate_left(3),
                heartbeat,
                answers_unicast_copy: of_copy,
                disk_wait_us: if heartbeat { applied as u32 } else { 0 },
                service_wait_us: if heartbeat { commit as u32 } else { 0 },
                disk_size: (heartbeat && commit % 2 == 1).then_some(commit),
                key_epochs: KeyEpochs::from_bits(if heartbeat { commit as u16 } else { u16::MAX }),
                arrived: if heartbeat { applied } else { 0 },
                reject,
            })
        });

    let members = prop::collection::btree_map(
        1..=NodeId::MAX,
        (
            any::<u32>(),
            any::<bool>(),
            any::<u64>(),
            any::<u32>(),
            any::<u16>(),
        ),
        0..=MEMBERS_MAX,
    );
    let arm = (any::<u64>(), any::<u64>(), 1..NUMBER_MAX, members).prop_map(
        |(request, epoch, first, members)| {
            let members =
                members
                    .into_iter()
                    .map(
                        |(node, (incarnation, voter, boot_id, ip, port))| ArmMember {
                            id: MemberId::new(NodeId(node), Incarnation(incarnation)),
                            voter,
                            boot_id,
                            address: Address::v4(Ipv4Addr::from_bits(ip), port),
                        },
                    );
            AggregatorInput::Arm(Arm {
                request,
                epoch,
                first,
                unicast: false,
                members: members.collect(),
            })
        },
    );
    prop_oneof![append, ack, arm, Just(AggregatorInput::Other)]
}
