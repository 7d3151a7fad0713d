//! Message-by-message tests of the aggregator.

use std::net::Ipv4Addr;

use super::*;
use crate::message::Reader;

const GROUP: GroupId = GroupId(7);
const TERM: u64 = 3;
const EPOCH: u64 = 2;
/// Index of the first entry of the term.
const FIRST: u64 = 11;

#[test]
fn a_new_commit_index_is_announced_immediately_with_all_acknowledgements() {
    let mut harness = Harness::armed(3);
    harness.append(20, 20);
    assert_eq!(harness.next_commit(), None, "only the leader has the entry");

    harness.ack(2, 20, 15);
    let sent = harness
        .next_commit()
        .expect("two of three have acknowledged");
    assert_eq!(
        (sent.arm, sent.epoch, sent.commit),
        (harness.arm, EPOCH, 20)
    );
    let figures: Vec<(u16, u64, u64)> = sent
        .members
        .iter()
        .map(|of| (of.id.node().0, of.matched, of.applied))
        .collect();
    assert_eq!(figures, [(1, 20, 0), (2, 20, 15), (3, 0, 0)]);
    assert_eq!(harness.next_commit(), None, "an index is announced once");
}

#[test]
fn other_changes_are_forwarded_later_in_one_message() {
    let mut harness = Harness::armed(5);
    harness.append(20, 20);
    harness.ack(2, 20, 11);
    harness.ack(3, 20, 11);
    assert_eq!(
        harness
            .next_commit()
            .expect("three of five have acknowledged")
            .commit,
        20
    );

    harness.ack(4, 20, 12);
    harness.advance(60);
    harness.ack(5, 20, 13);
    assert_eq!(harness.next_commit(), None, "the time has not passed");
    harness.advance(39);
    assert_eq!(harness.next_commit(), None, "one microsecond is missing");
    harness.advance(1);
    let sent = harness
        .next_commit()
        .expect("the time since the first change has passed");
    assert_eq!(sent.commit, 20);
    assert_eq!((sent.members[3].applied, sent.members[4].applied), (12, 13));

    harness.advance(1_000);
    assert_eq!(harness.next_commit(), None, "there are no changes since");
    harness.ack(5, 20, 13);
    harness.advance(1_000);
    assert_eq!(
        harness.next_commit(),
        None,
        "a retransmitted acknowledgement is not a change"
    );
    assert_eq!(
        (
            harness.core.counters.commits_announced,
            harness.core.counters.changes_forwarded
        ),
        (1, 1)
    );
}

#[test]
fn a_batch_of_acknowledgements_gives_one_message() {
    let mut harness = Harness::armed(3);
    for index in FIRST..FIRST + 5 {
        harness.append(index, index);
        harness.ack(2, index, 0);
        harness.ack(3, index, 0);
    }
    assert_eq!(
        harness
            .next_commit()
            .expect("a majority has acknowledged")
            .commit,
        FIRST + 4
    );
    assert_eq!(harness.next_commit(), None);
}

#[test]
fn the_leader_counts_with_its_persisted_index() {
    let mut harness = Harness::armed(3);
    harness.append(20, 15);
    harness.ack(2, 20, 0);
    assert_eq!(
        harness
            .next_commit()
            .expect("two members have persisted 15")
            .commit,
        15
    );

    // The leader's disk catches up while there's no Append to send.
    harness.ack(1, 20, 0);
    assert_eq!(
        harness
            .next_commit()
            .expect("two members have persisted 20")
            .commit,
        20
    );
}

#[test]
fn learners_are_forwarded_but_not_counted() {
    let mut harness = Harness::new(3);
    harness.arm_with(1, |members| members[2].voter = false);
    harness.append(20, 20);
    harness.ack(3, 20, 20);
    assert_eq!(harness.next_commit(), None);
    harness.advance(100);
    let sent = harness.next_commit().expect("the time has passed");
    assert_eq!((sent.commit, sent.members[2].matched), (0, 20));

    harness.ack(2, 20, 0);
    assert_eq!(
        harness
            .next_commit()
            .expect("both voters have acknowledged")
            .commit,
        20
    );
}

#[test]
fn indexes_before_the_term_are_never_announced() {
    let mut harness = Harness::armed(3);
    harness.append(FIRST, FIRST - 1);
    harness.ack(2, FIRST, 0);
    assert_eq!(
        harness.next_commit(),
        None,
        "the majority has only entries of an earlier term"
    );

    harness.ack(1, FIRST, 0);
    assert_eq!(
        harness
            .next_commit()
            .expect("a majority has the first entry of the term")
            .commit,
        FIRST
    );
}

#[test]
fn acknowledgements_that_do_not_match_the_arming_are_only_counted() {
    let mut harness = Harness::armed(3);
    harness.append(20, 20);
    let good = harness.good_ack(20);
    let arm = harness.arm;
    let from = address(2);
    let envelope = envelope(2);
    let wrong: [(&str, Wrong); 9] = [
        (
            "acks_ignored_not_armed",
            (
                from,
                envelope,
                AppendAck {
                    arm: 0,
                    epoch: 0,
                    ..good
                },
            ),
        ),
        (
            "acks_ignored_other_arm",
            (
                from,
                envelope,
                AppendAck {
                    arm: arm ^ 1,
                    ..good
                },
            ),
        ),
        (
            "acks_ignored_other_term",
            (
                from,
                Envelope {
                    term: TERM + 1,
                    ..envelope
                },
                good,
            ),
        ),
        (
            "acks_ignored_other_epoch",
            (
                from,
                envelope,
                AppendAck {
                    epoch: EPOCH + 1,
                    ..good
                },
            ),
        ),
        (
            "acks_ignored_unknown_sender",
            (
                from,
                Envelope {
                    from: member(9),
                    ..envelope
                },
                good,
            ),
        ),
        ("acks_ignored_unknown_sender", (address(3), envelope, good)),
        (
            "acks_ignored_other_boot_id",
            (
                from,
                Envelope {
                    boot_id: 99,
                    ..envelope
                },
                good,
            ),
        ),
        (
            "messages_ignored_other_group",
            (
                from,
                Envelope {
                    group: GroupId(8),
                    ..envelope
                },
                good,
            ),
        ),
        (
            "messages_ignored_other_cluster",
            (
                from,
                Envelope {
                    cluster: ClusterId(9 << 32 | 9),
                    ..envelope
                },
                good,
            ),
        ),
    ];

    for (reason, (from, envelope, ack)) in wrong {
        let before = harness.count(reason);
        harness.receive(from, &envelope, kind::APPEND_ACK, |to| ack.emit(to));
        assert_eq!(harness.count(reason), before + 1, "{reason}");
        assert_eq!(harness.next_commit(), None, "{reason}");
    }

    harness.ack(2, 20, 0);
    assert!(
        harness.next_commit().is_some(),
        "the valid acknowledgement counts"
    );
}

#[test]
fn another_incarnation_is_another_member() {
    let mut harness = Harness::armed(3);
    harness.append(20, 20);
    let again = Envelope {
        from: MemberId::new(NodeId(2), Incarnation(2)),
        ..envelope(2)
    };
    let ack = harness.good_ack(20);
    harness.receive(address(2), &again, kind::APPEND_ACK, |to| ack.emit(to));
    assert_eq!(
        (
            harness.next_commit(),
            harness.count("acks_ignored_unknown_sender")
        ),
        (None, 1)
    );
}

#[test]
fn an_early_acknowledgement_waits_for_its_append() {
    let mut harness = Harness::armed(3);
    harness.ack(2, 20, 0);
    assert_eq!(
        (harness.next_commit(), harness.count("acks_early")),
        (None, 1)
    );

    harness.advance(999);
    harness.append(20, 20);
    assert_eq!(
        harness
            .next_commit()
            .expect("the Append has arrived")
            .commit,
        20
    );

    harness.ack(2, 30, 0);
    harness.advance(1_000);
    assert_eq!(
        harness.count("acks_ignored_without_append"),
        1,
        "the early acknowledgement was dropped"
    );
    harness.append(30, 30);
    assert_eq!(harness.next_commit(), None);

    // An expired acknowledgement doesn't count, even before it's removed.
    harness.ack(2, 40, 0);
    harness.now += Duration::from_millis(1);
    harness.append(40, 40);
    assert_eq!(harness.next_commit(), None);
}

#[test]
fn appends_with_another_arm_id_or_sender_are_ignored() {
    let mut harness = Harness::armed(3);
    harness.ack(2, 20, 0);
    let head = AppendHead {
        prev: 19,
        prev_term: TERM,
        persisted: 20,
        arm: harness.arm,
        entries_term: TERM,
        count: 1,
        commit: 0,
    };
    let plain = AppendHead { arm: 0, ..head };
    let other = AppendHead {
        arm: harness.arm ^ 1,
        ..head
    };

    harness.receive(address(1), &envelope(1), kind::APPEND, |to| plain.emit(to));
    harness.receive(address(1), &envelope(1), kind::APPEND, |to| other.emit(to));
    harness.receive(address(2), &envelope(2), kind::APPEND, |to| head.emit(to));
    harness.receive(address(2), &envelope(1), kind::APPEND, |to| head.emit(to));

    let seen = [
        "appends_ignored_not_armed",
        "appends_ignored_other_arm",
        "appends_ignored_not_leader",
        "appends_accepted",
    ]
    .map(|name| harness.count(name));
    assert_eq!((seen, harness.next_commit()), ([1, 1, 2, 0], None));
}

#[test]
fn a_new_arming_has_no_acknowledgements() {
    let mut harness = Harness::armed(3);
    harness.append(20, 20);
    harness.ack(2, 20, 0);
    assert!(harness.next_commit().is_some());

    let before = harness.arm;
    harness.arm_with(2, |_| {});
    assert_ne!(harness.arm, before);
    harness.append(21, 21);
    assert_eq!(
        harness.next_commit(),
        None,
        "acknowledgements of the previous arming do not count"
    );

    harness.ack(3, 21, 0);
    let sent = harness
        .next_commit()
        .expect("two of three have acknowledged");
    assert_eq!((sent.commit, sent.members[1].matched), (21, 0));
}

#[test]
fn a_repeated_arm_gets_the_same_answer_and_a_late_one_none() {
    let mut harness = Harness::armed(3);
    let first = harness.arm;
    harness.arm_with(1, |_| {});
    assert_eq!(
        (harness.arm, harness.count("arms_accepted")),
        (first, 1),
        "a copy of the request"
    );

    harness.arm_with(2, |_| {});
    let second = harness.arm;
    harness.send_arm(1, TERM, 1, |_| {});
    harness.send_arm(1, TERM - 1, 9, |_| {});
    harness.send_arm(2, TERM, 9, |_| {});
    assert_eq!(
        (harness.next_armed(), harness.count("arms_refused_stale")),
        (None, 3)
    );
    assert_eq!(harness.core.arm_id(GROUP), Some(second));

    harness.send_arm(2, TERM + 1, 1, |_| {});
    assert!(
        harness.next_armed().is_some(),
        "the leader of the next term may arm"
    );
}

#[test]
fn only_known_voters_may_arm() {
    let mut harness = Harness::new(3);
    harness.send_arm(1, TERM, 1, |members| members[0].voter = false);
    harness.send_arm(1, TERM, 1, |members| members[0].boot_id = 99);
    harness.send_arm(1, TERM, 1, |members| members[0].address = address(2));
    harness.send_arm(1, TERM, 1, |members| members.clear());
    assert_eq!(
        (
            harness.next_armed(),
            harness.count("arms_refused_not_voter")
        ),
        (None, 4)
    );

    // Node 9 is not in the configuration.
    harness.send_arm(9, TERM, 1, |members| members.push(armed_member(9)));
    assert_eq!(
        (
            harness.next_armed(),
            harness.count("arms_refused_unknown_sender")
        ),
        (None, 1)
    );

    // A known leader may add it to the members.
    harness.send_arm(1, TERM, 1, |members| members.push(armed_member(9)));
    assert!(harness.next_armed().is_some());
    harness.send_arm(9, TERM + 1, 1, |members| members.push(armed_member(9)));
    assert!(harness.next_armed().is_some());
}

/// This happens if all nodes are replaced while the aggregator is down, or if an in-memory group
/// restarts from term 1.
#[test]
fn unknown_leaders_may_arm_after_a_silence() {
    let silence = 1_000_000;
    let outsider = |harness: &mut Harness, term| {
        harness.send_arm(9, term, 1, |members| *members = vec![armed_member(9)]);
        harness.next_armed().is_some()
    };
    let mut harness = Harness::new(3);
    assert!(!outsider(&mut harness, TERM));
    harness.advance(silence - 1);
    assert!(!outsider(&mut harness, TERM));
    harness.advance(1);
    assert!(outsider(&mut harness, TERM), "no other leader was heard");

    let mut harness = Harness::armed(3);
    for _ in 0..5 {
        harness.advance(silence / 2);
        // A heartbeat from the leader.
        harness.receive(address(1), &envelope(1), 3, |_| {});
        assert!(!outsider(&mut harness, TERM + 1));
        harness.send_arm(2, 1, 1, |_| {});
        assert_eq!(harness.next_armed(), None, "the term is lower");
    }

    harness.advance(silence);
    harness.send_arm(2, 1, 1, |_| {});
    assert!(
        harness.next_armed().is_some(),
        "the restarted group has lower terms"
    );
}

#[test]
fn arm_ids_are_unique() {
    let mut ids: Vec<u64> = (0..50)
        .flat_map(|boot_id| (1..50).map(move |count| arm_id(boot_id, count)))
        .collect();
    assert!(!ids.contains(&0));
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), count);
}

#[test]
fn groups_are_independent() {
    let other = GroupId(8);
    let mut harness = Harness::of(AggregatorConfig::new(
        5,
        vec![group(GROUP, 3), group(other, 3)],
    ));
    harness.arm_with(1, |_| {});
    let first = harness.arm;
    harness.group = other;
    harness.arm_with(1, |_| {});
    assert_ne!(harness.arm, first);

    harness.append(20, 20);
    harness.ack(2, 20, 0);
    let (to, envelope, sent) = harness
        .next_output()
        .expect("two of three members of this group have acknowledged");
    assert_eq!(
        (
            envelope.group,
            envelope.term,
            envelope.from,
            envelope.boot_id
        ),
        (other, TERM, AGGREGATOR_SENDER_ID, 5)
    );
    assert_eq!((sent.commit, to), (20, To::One(multicast_of(other))));
    assert_eq!(
        harness.next_commit(),
        None,
        "the first group has no acknowledgements"
    );
}

#[test]
fn without_multicast_every_member_gets_a_copy() {
    let config = GroupConfig {
        multicast: None,
        ..group(GROUP, 3)
    };
    let mut harness = Harness::of(AggregatorConfig::new(5, vec![config]));
    harness.arm_with(1, |_| {});
    harness.append(20, 20);
    harness.ack(3, 20, 0);

    // The leader's Append is relayed first, unchanged.
    let Output::Send { to, packet } = harness.core.poll_output(harness.now) else {
        panic!("the Append must be forwarded")
    };
    assert_eq!(to.addresses(), [address(2), address(3)]);
    let (_, body) = parse_single_packet_message(&packet).expect("the message has one packet");
    let (head, seen) = AggregatorInput::parse(body).expect("the message is valid");
    assert!(
        head == envelope(1) && matches!(seen, AggregatorInput::Append(head) if head.last() == 20)
    );
    let (to, ..) = harness
        .next_output()
        .expect("two of three have acknowledged");
    assert_eq!(to.addresses(), [address(1), address(2), address(3)]);

    // Appends without the current arm id aren't relayed.
    let arm = std::mem::replace(&mut harness.arm, 0);
    harness.append(21, 21);
    harness.arm = arm ^ 1;
    harness.append(21, 21);
    assert_eq!(harness.next_commit(), None);
}

#[test]
fn forwarded_appends_at_the_limit_and_one_past_it() {
    let mut harness = Harness::of(AggregatorConfig::new(
        5,
        vec![GroupConfig {
            multicast: None,
            ..group(GROUP, 3)
        }],
    ));
    harness.arm_with(1, |_| {});
    for _ in 0..RELAYED_MAX + 1 {
        harness.append(20, 20);
    }
    assert_eq!(
        (
            harness.count("appends_forwarded"),
            harness.count("appends_dropped_full")
        ),
        (RELAYED_MAX as u64, 1)
    );
}

#[test]
fn answers_at_the_limit_and_one_past_it() {
    let mut harness = Harness::new(3);
    for _ in 0..REPLIES_MAX + 1 {
        harness.send_arm(1, TERM, 1, |_| {});
    }
    assert_eq!(harness.count("replies_dropped"), 1);
    for _ in 0..REPLIES_MAX {
        assert!(harness.next_armed().is_some());
    }
    assert_eq!(harness.next_armed(), None);
}

#[test]
fn malformed_and_unneeded_messages_are_counted() {
    let mut harness = Harness::armed(3);
    harness.core.handle_packet(harness.now, address(1), b"");
    harness
        .core
        .handle_packet(harness.now, address(1), &[0xCC; 40]);
    assert_eq!(harness.count("packets_malformed"), 2);

    harness.receive(address(1), &envelope(1), kind::ARM, |_| {});
    assert_eq!(harness.count("messages_ignored_malformed"), 1);

    // A heartbeat.
    harness.receive(address(1), &envelope(1), 3, |_| {});
    assert_eq!(harness.count("messages_ignored_not_needed"), 1);
}

type Wrong = (Address, Envelope, AppendAck);

pub(super) fn member(node: u16) -> MemberId {
    MemberId::new(NodeId(node), Incarnation(1))
}

pub(super) fn address(node: u16) -> Address {
    Address::v4(Ipv4Addr::new(10, 0, 0, node as u8), 9100)
}

fn multicast_of(group: GroupId) -> Address {
    Address::v4(Ipv4Addr::new(239, 0, 0, group.0 as u8), 9100)
}

fn boot_id(node: u16) -> u64 {
    1_000 + u64::from(node)
}

fn armed_member(node: u16) -> ArmMember {
    ArmMember {
        id: member(node),
        voter: true,
        boot_id: boot_id(node),
        address: address(node),
    }
}

pub(super) fn envelope(node: u16) -> Envelope {
    Envelope {
        cluster: ClusterId(5 << 32 | 5),
        ..Envelope::new(GROUP, member(node), boot_id(node), TERM)
    }
}

fn group(group: GroupId, nodes: u16) -> GroupConfig {
    GroupConfig {
        group,
        nodes: (1..=nodes).map(address).collect(),
        multicast: Some(multicast_of(group)),
    }
}

pub(super) fn datagram(envelope: &Envelope, kind: u8, write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut to = envelope.emit(kind);
    write(&mut to);
    let extensions = Extensions::default();
    let head = MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid: 1,
        extensions,
    };
    head.packets(&to.finish(), 1472)
        .expect("the message fits into one packet")
        .remove(0)
}

/// Drives an aggregator with messages from simulated nodes.
pub(super) struct Harness {
    pub(super) core: Aggregator,
    pub(super) now: Instant,
    nodes: u16,
    group: GroupId,
    pub(super) arm: u64,
}

impl Harness {
    pub(super) fn new(nodes: u16) -> Self {
        Self {
            nodes,
            ..Self::of(AggregatorConfig::new(5, vec![group(GROUP, nodes)]))
        }
    }

    fn of(config: AggregatorConfig) -> Self {
        Self {
            core: Aggregator::new(config),
            now: Instant::ZERO,
            nodes: 3,
            group: GROUP,
            arm: 0,
        }
    }

    /// Returns an aggregator armed by node 1.
    pub(super) fn armed(nodes: u16) -> Self {
        let mut harness = Self::new(nodes);
        harness.arm_with(1, |_| {});
        harness
    }

    fn send_arm(
        &mut self,
        leader: u16,
        term: u64,
        request: u64,
        change: impl FnOnce(&mut Vec<ArmMember>),
    ) {
        let mut members = (1..=self.nodes).map(armed_member).collect();
        change(&mut members);
        let arm = Arm {
            request,
            epoch: EPOCH,
            first: FIRST,
            unicast: false,
            members,
        };
        self.receive(
            address(leader),
            &Envelope {
                term,
                ..envelope(leader)
            },
            kind::ARM,
            |to| arm.emit(to),
        );
    }

    fn arm_with(&mut self, request: u64, change: impl FnOnce(&mut Vec<ArmMember>)) {
        self.send_arm(1, TERM, request, change);
        let armed = self.next_armed().expect("the aggregator answers");
        assert_eq!(armed.request, request);
        self.arm = armed.arm;
    }

    fn next_armed(&mut self) -> Option<Armed> {
        let Output::Send { to, packet } = self.core.poll_output(self.now) else {
            return None;
        };
        assert_eq!(to.addresses().len(), 1);
        let (_, body) = parse_single_packet_message(&packet).expect("the message has one packet");
        let mut from = Reader::new(body);
        let (_, kind) = Envelope::parse(&mut from).expect("the envelope is valid");
        assert_eq!(kind, kind::ARMED);
        Some(Armed::parse(&mut from).expect("the reply is valid"))
    }

    pub(super) fn receive(
        &mut self,
        from: Address,
        envelope: &Envelope,
        kind: u8,
        write: impl FnOnce(&mut Writer),
    ) {
        let group = if envelope.group == GROUP {
            self.group
        } else {
            envelope.group
        };
        let packet = datagram(&Envelope { group, ..*envelope }, kind, write);
        self.core.handle_packet(self.now, from, &packet);
    }

    pub(super) fn append(&mut self, last: u64, persisted: u64) {
        let arm = self.arm;
        let prev = last - 1;
        let head = AppendHead {
            prev,
            prev_term: TERM,
            persisted,
            arm,
            entries_term: TERM,
            count: 1,
            commit: 0,
        };
        self.receive(address(1), &envelope(1), kind::APPEND, |to| head.emit(to));
    }

    fn good_ack(&self, matched: u64) -> AppendAck {
        AppendAck {
            matched,
            arm: self.arm,
            epoch: EPOCH,
            ..AppendAck::default()
        }
    }

    pub(super) fn ack(&mut self, node: u16, matched: u64, applied: u64) {
        let ack = AppendAck {
            applied,
            ..self.good_ack(matched)
        };
        self.receive(address(node), &envelope(node), kind::APPEND_ACK, |to| {
            ack.emit(to)
        });
    }

    pub(super) fn advance(&mut self, micros: u64) {
        self.now += Duration::from_micros(micros);
        self.core.handle_timeout(self.now);
    }

    fn next_output(&mut self) -> Option<(To, Envelope, AggCommit)> {
        let Output::Send { to, packet } = self.core.poll_output(self.now) else {
            return None;
        };
        let (_, body) = parse_single_packet_message(&packet).expect("the message has one packet");
        let mut from = Reader::new(body);
        let (envelope, kind) = Envelope::parse(&mut from).expect("the envelope is valid");
        assert_eq!(kind, kind::AGG_COMMIT);
        let sent = AggCommit::parse(&mut from).expect("the message is valid");
        from.expect_end().expect("no bytes follow");
        Some((to, envelope, sent))
    }

    pub(super) fn next_commit(&mut self) -> Option<AggCommit> {
        self.next_output().map(|(_, _, sent)| sent)
    }

    fn count(&self, name: &str) -> u64 {
        let counters: Vec<(&str, u64)> = self.core.counters.iter().collect();
        counters
            .iter()
            .find(|(other, _)| *other == name)
            .map(|(_, value)| *value)
            .expect("the counter exists")
    }
}
