//! Nodes detect a dead leader, elect the next one, and answer on behalf of dead repliers.
//!
//! See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use hovercraft_core::MemberId;
use hovercraft_core::consensus::Role;
use hovercraft_core::message::Message;
use lab::scenario::Scenario;
use simulator::registers::Request::{Add, Get};
use simulator::{Flight, Party};

use crate::common::{MS, SECOND, US};

/// Enough for the OS to report a process exit, plus a few round trips, but far below any timeout.
const AT_ONCE: Duration = Duration::from_millis(2);

fn leader_and_term(s: &Scenario) -> (Option<u16>, u64) {
    let leader = s.leader();
    (leader, leader.map_or(0, |id| s.term(id)))
}

/// Leaders die one after another. The OS closes their connections, so the other nodes notice
/// immediately. They take turns asking for votes, so one election is enough in a group of any size.
#[test]
fn a_dead_leader_is_replaced_by_one_election_within_2_ms() {
    for nodes in [3, 5, 9] {
        let mut s = Scenario::cluster(nodes).clients_send_once().registers();
        s.elect();
        for round in 1..=u64::from(nodes - 1) / 2 {
            assert_eq!(s.add(1, 1), 2 * round - 1);
            s.run_for(10 * MS);

            let (leader, term) = leader_and_term(&s);
            s.node_mut(leader.unwrap()).kill();
            s.client(0).begin(Add(1, 1));
            s.client(0).end_within(AT_ONCE, 1);
            assert_eq!(
                leader_and_term(&s).1,
                term + 1,
                "one election in a group of {nodes} nodes"
            );
        }
        assert_eq!(s.observer().failovers().len(), usize::from(nodes - 1) / 2);
    }
}

/// The leader dies, and both followers ask each other for a pre-vote. If both granted it, they
/// would campaign in the same term and split the vote, so one must yield.
#[test]
fn of_two_possible_candidates_one_gives_way() {
    // Messages take 500 µs, which is longer than a node waits for its turn.
    let slow = |config: &mut simulator::WorldConfig| {
        config.network.latency = simulator::Latency::jittered(500 * US, Duration::ZERO);
    };
    for seed in 0..10 {
        let mut s = Scenario::cluster(3).seed(seed).with(slow).registers();
        let [old, _, _] = s.cast();
        s.add(1, 1);
        s.run_for(10 * MS);

        let (_, term) = leader_and_term(&s);
        s.node_mut(old).kill();
        assert_eq!(
            s.until_another_leads(old),
            if old == 1 { 2 } else { 1 },
            "the node whose turn comes first wins"
        );
        assert_eq!(leader_and_term(&s).1, term + 1);
    }
}

/// A node must campaign immediately when a node with a shorter log asks for its vote.
///
/// 1. One follower misses an entry.
/// 2. The leader dies, and that follower asks first.
/// 3. The other follower must campaign without waiting for its turn, and win.
#[test]
fn a_node_with_a_longer_log_campaigns_immediately() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [old, first, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let lost = s.lose("append").to(first);
    s.client(0).begin(Add(1, 1));
    s.client(0).end(1);

    s.node_mut(old).kill();
    s.stop(&lost);
    s.client(0).begin(Add(1, 1));
    s.client(0).end_within(AT_ONCE, 1);

    assert_eq!(s.leader(), Some(second));
    assert_eq!(s.get(1), 3);
}

/// A connection to the leader breaks while both processes are alive, so one follower suspects the
/// leader. The other must not go along with it, and the suspicion must be withdrawn.
#[test]
fn a_broken_connection_causes_no_election() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    s.run_for(10 * MS);
    let before = leader_and_term(&s);

    s.node_mut(other).break_connection(leader);
    assert_eq!(s.add(1, 1), 1);
    s.run_for(100 * MS);

    assert_eq!(leader_and_term(&s), before);
    let counters = s.counters(other);
    assert_eq!(
        (
            counters.leader_suspected_process_ended,
            counters.leader_suspicions_withdrawn
        ),
        (1, 1)
    );
    s.converge();
}

/// The connection to an earlier process closes while a newer process runs with the same node id.
/// Nodes must not suspect the running one.
#[test]
fn the_end_of_an_earlier_process_causes_no_election() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, n2, n3] = s.cast();
    s.run_for(10 * MS);
    let before = leader_and_term(&s);

    let member: MemberId = s.host(leader).member().unwrap();
    for id in [n2, n3] {
        s.node_mut(id).notify_exit(member, 7);
        assert_eq!(
            (
                s.counters(id).process_exits_outdated,
                s.counters(id).leader_suspected_process_ended
            ),
            (1, 0)
        );
    }

    s.run_for(100 * MS);
    assert_eq!(leader_and_term(&s), before);
}

/// A dead leader's last heartbeat arrives after the OS has reported its exit.
#[test]
fn a_late_heartbeat_does_not_delay_the_election() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [old, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let last = s.hold("heartbeat").from(old);
    s.until("a heartbeat is in flight", |_| last.hits() > 0);
    s.node_mut(old).kill();
    let suspects = |world: &simulator::World| {
        let mut others = world.running().into_iter().filter_map(|id| world.node(id));
        others.all(|node| node.counters().leader_suspected_process_ended > 0)
    };
    s.until("both followers know that the leader exited", suspects);

    s.release(&last);
    s.client(0).begin(Add(1, 1));
    s.client(0).end_within(AT_ONCE, 1);
}

/// A replier dies before it answers, and the client never retransmits. The leader must answer both
/// writes and reads on its behalf.
#[test]
fn the_leader_answers_for_a_dead_replier() {
    for leader_dies in [false, true] {
        let mut s = Scenario::cluster(3).clients_send_once().registers();
        let [leader, follower, _] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        let dies = if leader_dies { leader } else { follower };
        let lost = s.lose("response").from(dies).to(Party::Client(0));
        s.client(0).begin_many(20, Add(1, 1));
        s.client(0).begin_many(20, Get(1));
        s.run_for(20 * MS);
        assert!(lost.hits() > 0);

        s.node_mut(dies).kill();
        s.run_for(AT_ONCE);
        assert_eq!(s.client(0).outstanding(), 0, "leader dies: {leader_dies}");
    }
}

/// The dead leader still owed some replies, and with a short log, those entries are dropped as soon
/// as they're applied.
#[test]
fn a_leader_with_a_short_log_answers_for_its_predecessor() {
    let setup = Scenario::cluster(5).with(|config| config.node.limits.retention.entries_max = 2);
    let mut s = setup.clients_send_once().registers();
    let [old, ..] = s.cast::<5>();
    assert_eq!(s.add(1, 1), 1);

    s.lose("append_ack").to(old);
    s.client(0).begin_many(10, Add(1, 1));
    s.run_for(2 * MS);
    s.node_mut(old).kill();
    assert_eq!(s.client(0).values(10), (2..=11).collect::<Vec<u64>>());
}

/// Nobody is told that the leader died. The followers must notice its silence, and elect a new
/// leader within 16 ms.
#[test]
fn a_dead_leader_is_replaced_after_silence_alone() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.exit_detection.never = 1.0)
        .clients_send_once()
        .registers();
    let [old, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    // After 5 s without pauses, the nodes expect only short silences.
    s.run_for(5 * SECOND);

    s.node_mut(old).kill();
    s.client(0).begin(Add(1, 1));
    // A tick is 1 ms here.
    s.client(0).end_within(16 * MS, 1);
}

/// A leader hands over, but its successor's vote requests are lost. The successor starts over with
/// a pre-vote, which must not claim the old transfer, or nodes that hear a leader would grant it.
#[test]
fn a_failed_transfer_does_not_let_later_pre_votes_override_a_leader() {
    let mut s = Scenario::cluster(3).registers();
    let [_, successor, _] = s.cast();
    s.add(1, 1);
    s.run_for(10 * MS);

    let is_pre_vote = |transfer| {
        move |flight: &Flight<'_>| {
            let Some(Message::Vote(vote)) = flight.message() else {
                return false;
            };
            vote.pre && vote.transfer == transfer
        }
    };
    let plain = s.watch("vote").from(successor).which(is_pre_vote(false));
    let overriding = s.watch("vote").from(successor).which(is_pre_vote(true));
    s.lose("vote").from(successor);
    s.cluster_mut().request_transfer(Some(successor)).unwrap();
    s.until("the successor campaigns", |world| {
        let node = world.node(successor).unwrap();
        node.consensus().role() == Role::Candidate
    });
    // It must not learn of the next leader.
    s.lose("heartbeat").to(successor);
    s.lose("append").to(successor);
    s.run_for(SECOND);

    assert!(plain.hits() > 2, "the pre-vote is not retransmitted");
    assert_eq!(overriding.hits(), 0);
}
