//! The aggregator dies, restarts, is cut off, runs twice, or comes back from an earlier term.
//!
//! See docs/internals/protocol/aggregator.md and
//! docs/internals/protocol/invariants.md#the-aggregator-only-repeats.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::message::{AggCommit, Envelope, MemberProgress, Message};
use hovercraft_core::{GroupId, Incarnation, MemberId, Mode, NodeId};
use lab::Scenario;
use lab::scenario::Setup;
use simulator::Party;
use simulator::registers::Request::{Add, Get, Set};
use simulator::world::{DiskConfig, aggregator_address, peer_address};

use crate::common::{MS, US, begin_pair, call_pair, read_pairs_at_once};
use crate::protocol::operator::{admit, lead, settle};

/// A group with one aggregator, and a spare slot for a second.
///
/// In a group of three, followers commit early, so only larger groups depend on the aggregator's
/// commit index.
fn cluster(nodes: u16) -> Setup {
    Scenario::cluster(nodes).with(|config| {
        config.node.mode = Mode::HovercraftPlusPlus;
        config.aggregators = 2;
        read_pairs_at_once(config);
    })
}

/// Waits until the current leader has armed an aggregator more than `before` times.
#[track_caller]
fn until_armed(s: &mut Scenario, before: u64) {
    s.until("the aggregator is armed", |world| {
        world
            .leader()
            .and_then(|id| world.node(id))
            .is_some_and(|node| node.counters().aggregator_arms_confirmed > before)
    });
}

/// Waits until a new group's aggregator is armed, and runs one pair of operations.
#[track_caller]
fn begin(s: &mut Scenario) {
    until_armed(s, 0);
    assert_eq!(call_pair(s, 0, Add(1, 1)), 1);
}

/// The aggregator ignores a follower until the leader has sent it that follower's boot id.
#[test]
fn the_leader_arms_again_if_it_first_hears_of_a_follower_through_a_read() {
    let setup = cluster(4).with(|config| {
        config.spares = 1;
        config.client.direct_reads = true;
    });
    let mut s = setup.registers();
    let [_, leader, ..] = s.cast::<4>();

    let unheard = 5;
    let queries = s.hold("read_ack").from(unheard).to(leader);
    let others = s.lose("*").from(unheard).to(leader);
    admit(&mut s, unheard);
    settle(&mut s);
    lead(&mut s, leader);
    begin(&mut s);

    s.client(0).begin_many(40, Get(1));
    s.client(0).values(40);
    s.node_mut(unheard).pause();
    s.run_for(100 * MS);
    s.stop(&others);

    let before = s.counters(leader).aggregator_arms_sent;
    assert!(queries.hits() > 0);
    s.release(&queries);
    s.run_for(100 * US);
    assert!(s.counters(leader).aggregator_arms_sent > before);
}

/// Once entries overlap, even single ones go through the aggregator, and half of the heartbeats
/// need no reply.
#[test]
fn under_load_the_leader_hears_little_from_its_followers() {
    let mut s = cluster(9).registers();
    let [leader, ..] = s.cast::<9>();
    begin(&mut s);

    let entries = s.watch("append_ack").to(leader).which(is_no_heartbeat);
    let replies = s.watch("append_ack").to(leader);
    let follower = s.followers()[0];
    let heartbeats = s.watch("heartbeat").to(follower);
    while heartbeats.hits() < 20 {
        call_pair(&mut s, 0, Add(1, 1));
        s.add(1, 1);
    }

    assert_eq!(entries.hits(), 0);
    assert!(
        (8 * 8..=8 * 12).contains(&replies.hits()),
        "{} replies to 20 heartbeats",
        replies.hits()
    );
}

#[test]
fn the_leader_receives_acknowledgements_as_one_message() {
    let mut s = cluster(5).registers();
    let [leader, ..] = s.cast::<5>();
    begin(&mut s);

    let direct = s.watch("append_ack").to(leader).which(is_no_heartbeat);
    let folded = s.watch("append_ack");
    let _ = folded.clone().to(Party::Aggregator(0));
    let commits = s.watch("agg_commit").to(leader);
    let notices = s.watch("commit_notice");
    for expected in 2..=50 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }

    assert_eq!(
        direct.hits(),
        0,
        "only replies to heartbeats go directly to the leader"
    );
    // A few notices remain, for entries that a heartbeat reply commits before the AggCommit
    // arrives.
    assert!(
        notices.hits() <= 10,
        "nodes that receive AggCommits need no commit notices: {}",
        notices.hits()
    );
    assert!(
        folded.hits() >= 4 * 49,
        "all four followers acknowledge every entry: {}",
        folded.hits()
    );
    // One AggCommit once a majority has an entry, and at most one more for later acknowledgements.
    assert!(
        (49..=2 * 49 + 10).contains(&commits.hits()),
        "{}",
        commits.hits()
    );
    assert_eq!(s.counters(leader).agg_commits_missed, 0);
    s.converge();
}

fn is_no_heartbeat(flight: &simulator::Flight<'_>) -> bool {
    !matches!(flight.message(), Some(Message::AppendAck(ack)) if ack.heartbeat)
}

/// A dead aggregator delays only one Append, and a new one is armed as soon as it starts.
///
/// 1. The aggregator dies. The next operation must succeed without the client retransmitting.
/// 2. The leader sends later Appends without an arm id, so no other operation waits.
/// 3. Another aggregator starts. The leader must arm it and use it.
#[test]
fn the_group_works_without_a_dead_aggregator_and_arms_the_next() {
    let mut s = cluster(5).clients_send_once().registers();
    let [leader, ..] = s.cast::<5>();
    begin(&mut s);

    s.aggregator_mut(0).kill();
    let began = s.now();
    assert_eq!(
        call_pair(&mut s, 0, Add(1, 1)),
        2,
        "the write succeeds without a retransmission"
    );
    let took = s.now().since(began);
    // Round trips are short, so the first Append is retransmitted without an arm id within 1 ms.
    assert!(took < 5 * MS, "{took:?}");

    s.until("the leader stops using the aggregator", |world| {
        world.node(leader).unwrap().counters().agg_commits_missed == 1
    });
    let without = s.now().since(began);
    assert!(
        without <= 3 * hovercraft_core::Timing::default().aggregate_min,
        "{without:?}"
    );

    for expected in 3..=20 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }
    assert_eq!(
        s.counters(leader).agg_commits_missed,
        1,
        "Appends without an arm id do not wait for the aggregator"
    );

    let armings = s.counters(leader).aggregator_arms_confirmed;
    s.aggregator_mut(0).start();
    until_armed(&mut s, armings);
    let before = s.counters(leader).agg_commits_received;
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 21);
    assert!(s.counters(leader).agg_commits_received > before);
}

/// When a busy group's aggregator dies, the leader falls back within a few milliseconds, and no
/// client retransmits.
#[test]
fn doing_without_a_dead_aggregator_begins_within_three_deadlines() {
    let deadline = hovercraft_core::Timing::default().aggregate_min;
    println!("deadline of an AggCommit: {deadline:?}");
    println!("nodes  copies by   leader falls back in  longest operation");
    for (nodes, unicast) in [(3, false), (5, false), (9, false), (3, true), (9, true)] {
        let mut s = cluster(nodes)
            .with(|config| config.unicast = unicast)
            .clients(8)
            .clients_send_once()
            .registers();
        let leader = s.elect();
        until_armed(&mut s, 0);
        for client in 0..8 {
            s.client(client).begin(Add(1, 1));
        }
        for client in 0..8 {
            s.client(client).end(1);
        }
        assert!(
            s.counters(leader).agg_commits_received > 0,
            "the group is idle"
        );

        let began = s.now();
        s.aggregator_mut(0).kill();
        for client in 0..8 {
            s.client(client).begin(Add(1, 1));
        }
        s.until("the leader stops using the aggregator", |world| {
            world.node(leader).unwrap().counters().agg_commits_missed > 0
        });
        let without = s.now().since(began);

        let mut longest = Duration::ZERO;
        for client in 0..8 {
            let ended = s.client(client).end(1);
            assert!(
                matches!(ended[0].outcome, r2p2::client::Outcome::Ok(_)) && ended[0].attempts == 1
            );
            longest = longest.max(s.now().since(began));
        }

        let copies = if unicast { "aggregator" } else { "network" };
        println!("{nodes:>5}  {copies:<10} {without:>19.1?} {longest:>18.1?}");
        assert!(without <= 3 * deadline, "{without:?}");
        s.converge();
    }
}

/// An aggregator that restarts under load doesn't recognize the arm id in the messages it receives.
#[test]
fn a_restarted_aggregator_counts_nothing_until_it_is_armed() {
    let mut s = cluster(5).registers();
    let [leader, ..] = s.cast::<5>();
    begin(&mut s);

    s.aggregator_mut(0).kill();
    s.aggregator_mut(0).start();
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 2);
    let counters = *s.aggregator(0).expect("the process runs").totals();
    assert!(
        counters.appends_ignored_other_arm > 0 && counters.acks_ignored_other_arm > 0,
        "{counters:?}"
    );
    assert_eq!(counters.acks_counted, 0);

    let armings = s.counters(leader).aggregator_arms_confirmed;
    until_armed(&mut s, armings);
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 3);
    assert!(
        s.aggregator(0)
            .expect("the process runs")
            .totals()
            .acks_counted
            > 0
    );
}

/// An AggCommit that overtakes its Append must not commit anything on a follower whose log has
/// diverged. See docs/internals/protocol/invariants.md#notices-commit-only-verified-entries.
///
/// 1. Only follower F receives an entry from the old leader.
/// 2. Another leader is elected without F and the old leader, and commits other entries.
/// 3. F hears the new leader's term and the AggCommits, but receives none of the Appends.
/// 4. F's commit index must not move.
#[test]
fn an_agg_commit_commits_nothing_in_a_divergent_log() {
    let mut s = cluster(5).clients(2).registers();
    let [old, f, ..] = s.cast::<5>();
    begin(&mut s);

    s.lose("append").from(old).not_to(f);
    let last = s.last(f);
    begin_pair(&mut s, 0, Set(1, 100));
    s.until("only F has the entry", |world| {
        world.node(f).unwrap().consensus().log().last() > last
    });

    s.network_mut().heal();
    s.network_mut().isolate(old, &[]);
    s.network_mut().isolate(f, &[]);
    s.until("one of the other three nodes leads", |world| {
        world
            .leader()
            .is_some_and(|leader| leader != old && leader != f)
    });

    let new = s.leader().unwrap();
    until_armed(&mut s, 0);
    s.network_mut().heal();
    s.network_mut().isolate(old, &[]);
    let appends = s.lose("append").to(f);
    // Wait until F is in the new term, with the old leader's entry still in its log.
    s.until("F knows the new leader's term", |world| {
        world.node(f).unwrap().consensus().term() == term_of(world, new)
    });

    let quiet = s.lose("heartbeat|commit_notice").to(f);
    let heard = s.watch("agg_commit").to(f);
    let commit = s.commit(f);
    assert!(s.last(f) > commit);

    call_pair(&mut s, 1, Add(1, 10));
    call_pair(&mut s, 1, Add(1, 10));
    s.run_for(2 * MS);
    assert!(heard.hits() > 0);
    assert_eq!(
        s.commit(f),
        commit,
        "F must not commit an entry that it cannot have verified"
    );

    s.stop(&appends);
    s.stop(&quiet);
    s.network_mut().heal();
    s.converge();
}

fn term_of(world: &simulator::World, id: u16) -> u64 {
    world.node(id).unwrap().consensus().term()
}

/// Two aggregators share an address and receive the same messages. The leader must use the one that
/// answered first.
#[test]
fn a_second_aggregator_at_the_same_address_does_no_harm() {
    let mut s = cluster(5).registers();
    let [leader, ..] = s.cast::<5>();
    begin(&mut s);

    s.aggregator_mut(1).start();
    for expected in 2..=20 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }
    let second = *s.aggregator(1).expect("the process runs").totals();
    assert!(
        second.acks_ignored_other_arm > 0 && second.acks_counted == 0,
        "{second:?}"
    );

    // Both aggregators answer the next leader.
    s.node_mut(leader).kill();
    let next = s.until_another_leads(leader);
    until_armed(&mut s, 0);
    for expected in 21..=40 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }

    let counters = s.counters(next);
    assert!(counters.aggregator_arms_confirmed_late >= 1, "{counters:?}");
    assert!(counters.agg_commits_received > 0);
    s.converge();
}

/// A paused aggregator that was armed in an earlier term must be ignored when it resumes.
///
/// 1. The aggregator pauses. Acknowledgements wait in its socket.
/// 2. The leader dies. The next leader arms a second aggregator.
/// 3. The first aggregator resumes and sends AggCommits from the earlier term.
#[test]
fn an_aggregator_armed_in_an_earlier_term_is_ignored() {
    let mut s = cluster(5).clients(2).registers();
    let [old, ..] = s.cast::<5>();
    begin(&mut s);

    // Acknowledgements sent from now on wait in its socket.
    s.aggregator_mut(0).pause();
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 2);

    s.aggregator_mut(1).start();
    s.node_mut(old).kill();
    let new = s.until_another_leads(old);
    until_armed(&mut s, 0);
    assert_eq!(call_pair(&mut s, 1, Add(1, 1)), 3);

    let before = s.counters(new);
    s.aggregator_mut(0).resume();
    s.run_for(5 * MS);
    assert_eq!(call_pair(&mut s, 1, Add(1, 1)), 4);

    let counters = s.counters(new);
    let refused = |counters: &hovercraft_core::node::Counters| {
        counters.agg_commits_ignored_other_term
            + counters.agg_commits_ignored_other_arm
            + counters.aggregator_arms_confirmed_late
    };
    assert!(refused(&counters) > refused(&before), "{counters:?}");
    s.converge();
}

/// The aggregator can't hear one member, and another member can't hear it. The rest are still a
/// majority, so the leader must keep using it.
#[test]
fn an_aggregator_cut_off_from_two_members_still_works() {
    let mut s = cluster(5).registers();
    let [leader, a, b, ..] = s.cast::<5>();
    begin(&mut s);

    s.network_mut().block(Party::Node(a), Party::Aggregator(0));
    s.network_mut().block(Party::Aggregator(0), Party::Node(b));
    for expected in 2..=20 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }
    assert_eq!(s.counters(leader).agg_commits_missed, 0);
    s.converge();
}

/// The link between the aggregator and the leader is cut in one direction. The group must work
/// without the aggregator, and use it again once the network heals.
#[test]
fn the_group_works_while_leader_and_aggregator_are_cut_off() {
    for hears in [true, false] {
        let mut s = cluster(5).registers();
        let [leader, ..] = s.cast::<5>();
        begin(&mut s);

        let node = Party::Node(leader);
        let aggregator = Party::Aggregator(0);
        if hears {
            s.network_mut().block(aggregator, node)
        } else {
            s.network_mut().block(node, aggregator)
        }
        for expected in 2..=20 {
            assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
        }
        assert!(s.counters(leader).agg_commits_missed > 0);

        let armings = s.counters(leader).aggregator_arms_confirmed;
        s.network_mut().heal();
        until_armed(&mut s, armings);
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 21);
    }
}

/// If the aggregator counted the leader before its sync, a power loss could undo a commit.
///
/// 1. Two followers are cut off. The other two are fast, while the leader's disk takes 20 ms.
/// 2. The fast followers acknowledge an entry.
/// 3. The entry must not commit before the leader has synced it.
#[test]
fn the_aggregator_counts_only_what_the_leader_has_synced() {
    let mut s = cluster(5).durable().registers();
    let [leader, f, _, one, other] = s.cast::<5>();
    begin(&mut s);

    s.network_mut().isolate(one, &[]);
    s.network_mut().isolate(other, &[]);
    s.host_mut(leader).volume_mut().set_speed(DiskConfig {
        latency: 20 * MS,
        jitter: Duration::ZERO,
    });

    let commit = s.commit(f);
    begin_pair(&mut s, 0, Set(1, 7));
    let last = s.last(f);
    s.until("F has the entry on disk", |world| {
        world.node(f).unwrap().consensus().persisted() > last
    });

    s.run_for(5 * MS);
    assert_eq!(
        s.commit(f),
        commit,
        "only two of five nodes have synced the entry"
    );

    s.client(0).values(2);
    s.network_mut().heal();
    s.converge();
}

/// While a node joins, acknowledgements go directly to the leader, which then arms the aggregator
/// for the new epoch.
#[test]
fn the_aggregator_is_disarmed_while_the_membership_changes() {
    let mut s = cluster(5).with(|config| config.spares = 1).registers();
    let [leader, ..] = s.cast::<5>();
    begin(&mut s);

    let armings = s.counters(leader).aggregator_arms_confirmed;
    admit(&mut s, 6);
    settle(&mut s);
    let leader = s.leader().expect("there is a leader");
    assert!(s.counters(leader).aggregator_disarmed_for_membership > 0);
    until_armed(&mut s, armings);

    for expected in 2..=20 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
    }
    assert!(
        s.counters(6).acks_sent_to_aggregator > 0,
        "the new member uses the aggregator too"
    );
    s.converge();
}

/// AggCommits are lost for all nodes, or only for the leader. The leader must retransmit the first
/// Append before any client has to.
#[test]
fn lost_agg_commits_cause_no_client_retransmissions() {
    for to_leader in [true, false] {
        let mut s = cluster(5).clients_send_once().registers();
        let [leader, ..] = s.cast::<5>();
        begin(&mut s);

        let lost = s.lose("agg_commit");
        let lost = if to_leader { lost.to(leader) } else { lost };
        for expected in 2..=10 {
            assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
        }
        assert!(lost.hits() > 0);
        s.stop(&lost);
        s.converge();
    }
}

/// An AggCommit must have no effect if its indexes are beyond the leader's log, its arm id is
/// wrong, or it comes from the wrong address.
#[test]
fn forged_agg_commits_are_counted_and_commit_nothing() {
    let mut s = cluster(5).registers();
    let [leader, f, ..] = s.cast::<5>();
    begin(&mut s);

    s.network_mut().isolate(leader, &[]);
    let commit = s.commit(leader);
    let term = s.term(leader);
    let arm = s
        .aggregator(0)
        .and_then(|core| core.arm_id(GroupId(1)))
        .expect("the aggregator is armed");
    let epoch = s.node(leader).unwrap().membership().epoch;

    for (arm, matched, from) in [
        (arm, 1 << 40, aggregator_address()),
        (arm ^ 1, commit + 1, aggregator_address()),
        (arm, commit + 1, peer_address(f)),
    ] {
        let member = |node| MemberId::new(NodeId(node), Incarnation(1));
        let members = vec![MemberProgress {
            id: member(f),
            matched,
            applied: 0,
            tag: 0,
        }];
        let said = Message::AggCommit(AggCommit {
            arm,
            epoch,
            commit: commit + 1,
            members,
        });
        let envelope = Envelope::new(
            GroupId(1),
            MemberId::new(NodeId::NONE, Incarnation(0)),
            1,
            term,
        );
        let mut packet = vec![0xcc, 8, 0x71, 0xc0, 0, 1, 0, 1];
        packet.extend_from_slice(&said.emit(&envelope));
        s.network_mut()
            .send_raw(from, peer_address(leader), Bytes::from(packet));
        s.run_for(100 * US);
    }

    let counters = s.counters(leader);
    assert_eq!(
        (
            counters.agg_commit_indexes_ignored_beyond_log,
            counters.agg_commits_ignored_other_arm
        ),
        (1, 1)
    );
    assert_eq!(counters.peer_messages_ignored_unknown_sender, 1);
    assert_eq!(s.commit(leader), commit);

    s.network_mut().heal();
    assert_eq!(s.get(1), 1);
}

/// With four voters and a learner, two voters plus the learner are not a majority.
#[test]
fn the_aggregator_does_not_count_learners() {
    let mut s = cluster(4).with(|config| config.spares = 1).registers();
    begin(&mut s);
    s.repeat("the learner is admitted", |world| {
        world.cluster_mut().admit(5, false)
    });
    settle(&mut s);
    let leader = s.leader().expect("there is a leader");

    // A learner that is in step gets the shared Appends, and acknowledges them to the aggregator
    // just like a voter.
    let mut expected = 2;
    while s.counters(5).acks_sent_to_aggregator == 0 {
        assert_eq!(call_pair(&mut s, 0, Add(1, 1)), expected);
        expected += 1;
        assert!(
            expected < 1_000,
            "the learner never acknowledges to the aggregator"
        );
    }

    let others: Vec<u16> = (1..=4).filter(|id| *id != leader).collect();
    // Two voters are cut off.
    s.network_mut().isolate(others[0], &[]);
    s.network_mut().isolate(others[1], &[]);
    let commit = s.commit(others[2]);
    let last = s.last(5);

    begin_pair(&mut s, 0, Set(1, 7));
    s.until("the learner has the entry", |world| {
        world
            .node(5)
            .expect("the process runs")
            .consensus()
            .log()
            .last()
            > last
    });

    s.run_for(3 * MS);
    assert_eq!(
        (s.commit(leader), s.commit(others[2]), s.commit(5)),
        (commit, commit, commit)
    );

    s.network_mut().heal();
    s.client(0).end(2);
    s.converge();
}

/// A new leader's disk is slow, so at first its majority holds only entries from an earlier term.
/// The aggregator must not announce those as committed.
#[test]
fn the_aggregator_announces_no_index_of_an_earlier_term() {
    let mut s = cluster(5).durable().registers();
    let [_, next, ..] = s.cast::<5>();
    begin(&mut s);

    s.host_mut(next).volume_mut().set_speed(DiskConfig {
        latency: 8 * MS,
        jitter: Duration::ZERO,
    });
    lead(&mut s, next);

    let arm = |world: &simulator::World| {
        world
            .node(next)
            .expect("the process runs")
            .counters()
            .aggregator_arms_confirmed
            > 0
    };
    s.until(
        "the aggregator is armed before the leader's first entry is on disk",
        arm,
    );
    let consensus = s.node(next).expect("the process runs").consensus();
    assert!(consensus.persisted() < consensus.log().last());

    let commits = s.watch("agg_commit");
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 2);
    assert!(commits.hits() > 0);
    s.converge();
}

/// An AggCommit arrives before any other message from its term, so it says nothing about the
/// entries that the node got from the previous leader.
///
/// 1. Only follower F receives three entries from the old leader.
/// 2. Another leader is elected without F and the old leader, and commits other entries.
/// 3. F hears only the aggregator, so it does not learn the new term.
/// 4. The AggCommits must not commit the three entries.
#[test]
fn an_agg_commit_of_an_unknown_term_commits_nothing() {
    let mut s = cluster(5).clients(2).registers();
    let [old, f, ..] = s.cast::<5>();
    begin(&mut s);

    s.lose("append").from(old).not_to(f);
    let last = s.last(f);
    s.client(0).begin_many(3, Set(1, 100));
    s.until("only F has the entries", |world| {
        world.node(f).unwrap().consensus().log().last() > last + 2
    });

    s.network_mut().heal();
    s.network_mut().isolate(old, &[]);
    s.network_mut().isolate(f, &[]);
    s.until("one of the other three nodes leads", |world| {
        world
            .leader()
            .is_some_and(|leader| leader != old && leader != f)
    });
    s.until("the aggregator is armed", |world| {
        let leader = world.leader().and_then(|id| world.node(id));
        leader.is_some_and(|node| {
            node.counters().aggregator_arms_confirmed > 0
                && node.consensus().has_committed_in_term()
        })
    });

    s.network_mut().reconnect();
    s.network_mut().isolate(old, &[]);
    let quiet = s.lose("*").to(f).not_from(Party::Aggregator(0));
    let term = s.term(f);
    let heard = s.watch("agg_commit").to(f);

    for _ in 0..3 {
        call_pair(&mut s, 1, Add(1, 10));
    }
    s.run_for(2 * MS);
    assert!(
        heard.hits() > 0 && s.term(f) == term,
        "F receives AggCommits and does not know their term"
    );
    assert!(
        s.commit(f) <= last,
        "F must not commit entries that were replaced"
    );

    s.stop(&quiet);
    s.network_mut().heal();
    s.converge();
}
