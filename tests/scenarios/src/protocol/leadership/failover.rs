//! Leaders that die, pause, stop receiving, or come back.
//!
//! See docs/internals/protocol/elections.md#leader-dies and
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

use std::time::Duration;

use hovercraft_core::consensus::Role;
use lab::Scenario;
use lab::scenario::Rule;
use prerequisites::sample;
use simulator::Party;
use simulator::registers::Request::{Add, Get, Set};

use crate::common::{MS, SECOND};

/// Longer than an election, but shorter than the time that nodes keep unordered requests.
const SOON: Duration = Duration::from_millis(500);

/// The leader doesn't receive client multicast, and only learns of requests from the followers'
/// ForwardIds. It must hand over to a node that receives them directly. See
/// docs/internals/protocol/loss.md#missing-body.
#[test]
fn a_leader_deaf_to_client_multicast_transfers_leadership() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.client.unicast_after = 1_000_000)
        .registers();
    let [deaf, _, _] = s.cast();

    s.lose("request").to(deaf);
    for round in 1..=40 {
        assert_eq!(s.add(1, 1), round);
        s.client(0).begin_many(2, Get(1));
        s.client(0).end(2);
    }
    for _ in 0..1000 {
        if s.leader().is_some_and(|leader| leader != deaf) {
            break;
        }
        s.get(1);
    }

    assert_ne!(
        s.leader(),
        Some(deaf),
        "the deaf leader has transferred leadership"
    );
    let counters = s.counters(deaf);
    assert!(
        counters.requests_ordered_by_forward_ids > 0
            && counters.leadership_transferred_multicast_lost > 0,
        "{counters:?}"
    );
}

/// The leader dies before it receives a request. The new leader must order it without the client
/// retransmitting.
#[test]
fn a_new_leader_orders_requests_that_the_old_one_never_received() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [old, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(old).kill();
    s.client(0).begin(Add(1, 1));
    s.client(0).end_within(SOON, 1);
    assert_eq!(s.get(1), 2);
    s.converge();
}

/// Requests must survive a change of leader, and take effect exactly once.
///
/// 1. All nodes receive 50 requests. The leader orders them, but its Appends are lost, so it cannot
///    commit them.
/// 2. The next leader orders and commits the same requests.
/// 3. The old leader comes back, and its entries move from its log to its unordered set. They must
///    not be executed again.
#[test]
fn requests_survive_a_change_of_leader_and_take_effect_once() {
    for seed in sample(0..4, 1) {
        let setup = Scenario::cluster(5).with(|config| config.client.congestion_control = false);
        let mut s = setup.seed(seed).clients_send_once().registers();
        let [old, _, _, _, _] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        s.lose("append").from(old);
        let last = s.last(old);
        s.client(0).begin_many(50, Add(1, 1));
        s.until("the old leader has ordered the requests", |world| {
            world.node(old).unwrap().consensus().log().last() == last + 50
        });

        s.network_mut().isolate(old, &[]);
        s.client(0).end_within(SOON, 50);
        assert_eq!(s.get(1), 51, "seed {seed}");

        s.network_mut().heal();
        // Wait until the requests have expired from the unordered set.
        s.run_for(4 * SECOND);
        assert_eq!(s.counters(old).entries_replaced, 50, "seed {seed}");
        assert_eq!(s.get(1), 51, "seed {seed}");
        s.converge();
    }
}

/// A node that lost its state must not vote twice in one term. See
/// docs/internals/protocol/restart.md.
///
/// 1. An in-memory node votes for the leader of a term, and dies.
/// 2. Another process starts under the same node id, without any state.
/// 3. A candidate that hasn't seen that term asks it for a vote. That vote must not count.
#[test]
fn a_restarted_in_memory_node_does_not_vote_again() {
    let mut s = Scenario::cluster(3).registers();
    let [first, _, _] = s.cast();

    // First let every node hear from the others, so that it knows their processes.
    s.network_mut().isolate(first, &[]);
    let second = s.until_another_leads(first);
    s.network_mut().heal();
    s.converge();

    s.network_mut().isolate(second, &[]);
    let third = s.until_another_leads(second);
    let voter = (1..=3).find(|id| ![second, third].contains(id)).unwrap();
    let term = s.term(third);
    assert!(
        s.term(second) < term,
        "this candidate does not know the latest term"
    );

    s.node_mut(voter).kill();
    s.network_mut().heal();
    s.network_mut().isolate(third, &[]);
    s.node_mut(voter).start();
    s.until(
        "the voter is refused, because its process is a new one",
        |world| world.host(voter).stopped().is_some(),
    );

    s.run_for(500 * MS);
    assert_ne!(
        s.node(second).unwrap().consensus().role(),
        Role::Leader,
        "the second vote in one term must not count"
    );
}

/// Delayed votes for a node's first process must not elect its second process in the same term.
#[test]
fn a_restarted_in_memory_node_inherits_no_votes() {
    let mut s = Scenario::cluster(3).registers();
    s.lose("vote").not_from(1);
    s.lose("refused");
    let votes = s.hold("vote_reply").to(1);
    s.until("a pre-vote for n1 is in flight", |_| votes.hits() > 0);
    s.run_for(MS);

    s.node_mut(1).kill();
    s.node_mut(1).start();
    let asked = s.watch("vote").from(1);
    s.until("the second process asks for pre-votes", |_| {
        asked.hits() > 0
    });

    s.release(&votes);
    s.run_for(MS);
    assert_eq!(
        s.term(1),
        0,
        "the second process must not become a candidate"
    );
}

/// A follower acknowledges an entry, loses its state, and is asked to vote for a node that missed
/// the entry. The group has only ever had one leader, so the followers never had a reason to talk
/// to each other. See docs/internals/protocol/restart.md.
#[test]
fn a_follower_that_forgot_its_acknowledgements_elects_no_leader() {
    for seed in 1..=5 {
        let mut s = Scenario::cluster(3).seed(seed).registers();
        // State hashes would also introduce the followers to each other, once they have executed
        // entries.
        s.lose("state_hash");
        let [leader, forgets, other] = s.cast();
        s.run_for(100 * MS);

        s.network_mut().isolate(other, &[]);
        assert_eq!(s.add(1, 1), 1);

        s.node_mut(forgets).kill();
        s.network_mut().heal();
        s.network_mut().isolate(leader, &[]);
        s.node_mut(forgets).start();
        s.until(
            "the follower is refused, because its process is a new one",
            |world| world.host(forgets).stopped().is_some(),
        );

        s.run_for(500 * MS);
        assert_ne!(
            s.node(other).unwrap().consensus().role(),
            Role::Leader,
            "seed {seed}: a node without its old state must not elect a leader"
        );

        s.network_mut().heal();
        assert_eq!(s.get(1), 1, "seed {seed}");
    }
}

/// A deposed leader must not answer a read from its stale state.
///
/// 1. The leader pauses. Another leader is elected and commits a write.
/// 2. A read arrives in the socket of the paused leader.
/// 3. The old leader resumes, but doesn't hear the other nodes yet. The read must return the latest
///    write.
#[test]
fn a_deposed_leader_serves_no_stale_read_after_a_pause() {
    let mut s = Scenario::cluster(3).clients(2).registers();
    let [old, n2, n3] = s.cast();
    assert_eq!(s.client(1).value(Set(1, 10)), 0);
    assert_eq!(s.get(1), 10);

    s.node_mut(old).pause();
    // The old leader doesn't hear the other nodes, even after it resumes.
    let news: Vec<Rule> = [n2, n3].map(|id| s.lose("*").from(id).to(old)).into();
    s.until_another_leads(old);
    assert_eq!(s.client(0).value(Set(1, 20)), 10);

    // At first only the paused node receives the read.
    let requests = s.hold("request").from(Party::Client(1)).not_to(old);
    s.client(1).begin(Get(1));
    s.run_for(MS);
    s.node_mut(old).resume();
    s.run_for(MS);
    s.release(&requests);
    for rule in &news {
        s.stop(rule);
    }

    assert_eq!(s.client(1).values(1), [20]);
    s.converge();
}

/// The leader's heartbeats reach its followers, but no acknowledgements come back. Those heartbeats
/// must not stop the followers from electing a leader that has a quorum.
#[test]
fn a_leader_that_receives_no_acknowledgements_is_replaced() {
    let mut s = Scenario::cluster(5).registers();
    let [old, n2, n3, n4, n5] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    for id in [n2, n3, n4, n5] {
        s.network_mut().block(Party::Node(id), Party::Node(old));
    }
    s.until_another_leads(old);
    assert_eq!(s.add(1, 1), 2);
}

/// The leader reaches only one node of an otherwise connected majority, which must elect another
/// leader.
#[test]
fn a_connected_majority_replaces_a_leader_that_reaches_one_of_its_nodes() {
    for seed in 1..=5 {
        let mut s = Scenario::cluster(5).seed(seed).registers();
        let [old, a, b, both, alone] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        for (one, other) in [
            (old, a),
            (old, b),
            (alone, old),
            (alone, a),
            (alone, b),
            (alone, both),
        ] {
            s.network_mut().block(Party::Node(one), Party::Node(other));
            s.network_mut().block(Party::Node(other), Party::Node(one));
        }

        s.until_another_leads(old);
        for expected in 2..=9 {
            assert_eq!(s.add(1, 1), expected, "seed {seed}");
        }
    }
}

/// The link between two of three nodes is cut. The leader may change at most once, and all
/// operations must succeed.
#[test]
fn a_cut_link_causes_one_election_at_most() {
    for seed in sample(1..=5, 1) {
        let mut s = Scenario::cluster(3).seed(seed).registers();
        let [leader, cut, _] = s.cast();
        let term = s.term(leader);

        s.network_mut().block(Party::Node(leader), Party::Node(cut));
        s.network_mut().block(Party::Node(cut), Party::Node(leader));
        for expected in 1..=15 {
            assert_eq!(s.add(1, 1), expected, "seed {seed}");
            s.run_for(200 * MS);
        }

        let last = (1..=3).map(|id| s.term(id)).max().expect("there are nodes");
        assert!(last <= term + 1, "seed {seed}: {} elections", last - term);
    }
}
