//! Nodes whose data was rolled back to an old copy.
//!
//! See docs/internals/protocol/restart.md and docs/internals/protocol/clusters.md#timelines.

use std::time::Duration;

use hovercraft_core::node::StopReason;
use hovercraft_core::storage::starts::STARTS_MAX;
use lab::Scenario;
use lab::scenario::Rule;
use prerequisites::sample;
use simulator::registers::Request::{Add, Get};

use crate::common::{MS, SECOND};

fn cluster() -> Scenario {
    Scenario::cluster(3).durable().registers()
}

fn is_outdated(s: &Scenario, id: u16) -> bool {
    s.node(id).is_some_and(|node| node.stale_store().is_some())
        || matches!(s.host(id).stopped(), Some(StopReason::StaleStore { .. }))
}

/// A node comes back with a stale store while the cluster is running. It joins as a new member and
/// receives everything again.
#[test]
fn a_node_with_a_stale_store_joins_as_a_new_member() {
    let mut s = cluster();
    let [_, other, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    s.node_mut(other).kill();
    let copy = s.host(other).volume().copy();
    s.node_mut(other).start();

    // The copy is missing only this write.
    assert_eq!(s.add(1, 1), 2);
    s.converge();

    s.node_mut(other).kill();
    s.disk_mut(other).roll_back(copy);
    s.node_mut(other).start();
    s.until("the node stops", |world| {
        matches!(
            world.host(other).stopped(),
            Some(StopReason::StaleStore { .. })
        )
    });

    s.node_mut(other).start();
    s.until("the node is admitted", |world| world.node(other).is_some());
    assert_eq!(s.node(other).unwrap().me().incarnation().0, 2);
    s.until("it votes again", |world| {
        world.nodes().members_settled()
            && world
                .nodes()
                .members()
                .is_some_and(|all| all.voters().count() == 3)
    });
    s.converge();
    assert_eq!(s.get(1), 2);
}

/// How [`lose_a_write_after_a_start`] copies a node's data.
#[derive(Clone, Copy, Debug)]
struct Copying {
    nodes: u16,
    of_leader: bool,
    while_running: bool,
}

const OF_STOPPED_FOLLOWER: Copying = Copying {
    nodes: 3,
    of_leader: false,
    while_running: false,
};

/// Rolls a node back to before a restart and a committed write.
///
/// The node's data is copied while the cluster is idle, and the node restarts. A minority crashes
/// as soon as it has accepted the new process, and the other nodes commit a write. Then all nodes
/// stop, and the copy is restored. Returns the rolled-back node and the minority.
fn lose_a_write_after_a_start(copying: Copying) -> (Scenario, u16, Vec<u16>) {
    let mut s = Scenario::cluster(copying.nodes).durable().registers();
    let leader = s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(300 * MS);

    let mut followers = (1..=copying.nodes).filter(|id| *id != leader);
    let forgets = if copying.of_leader {
        leader
    } else {
        followers.next().unwrap()
    };
    let absent: Vec<u16> = followers.take(usize::from(copying.nodes / 2)).collect();
    let running = s.host(forgets).volume().copy();
    s.node_mut(forgets).kill();
    let copy = if copying.while_running {
        running
    } else {
        s.host(forgets).volume().copy()
    };

    let peer_hello_acks: Vec<Rule> = absent
        .iter()
        .map(|id| s.watch("peer_hello_ack").from(*id).to(forgets))
        .collect();
    s.node_mut(forgets).start();
    s.until("the minority accepts the process", |_| {
        peer_hello_acks
            .iter()
            .all(|peer_hello_ack| peer_hello_ack.hits() > 0)
    });

    for id in &absent {
        s.node_mut(*id).kill();
    }
    assert_eq!(s.add(1, 1), 2);
    for id in s.running() {
        s.node_mut(id).kill();
    }
    s.disk_mut(forgets).roll_back(copy);
    (s, forgets, absent)
}

/// Starts the node with the stale store and the nodes that missed the write. They form a majority,
/// but must wait for the others.
#[track_caller]
fn the_write_survives(s: &mut Scenario, forgets: u16, absent: &[u16]) {
    for id in absent.iter().chain([&forgets]) {
        s.node_mut(*id).start();
    }
    s.run_for(500 * MS);
    assert_eq!(s.leader(), None, "nodes without the write must not lead");

    s.network_mut().heal();
    s.until("the stale store is noticed", |world| {
        world
            .node(forgets)
            .is_some_and(|node| node.stale_store().is_some())
    });

    for id in (1..=s.hosts()).filter(|id| *id != forgets && !absent.contains(id)) {
        s.node_mut(id).start();
    }
    assert_eq!(s.get(1), 2);
    s.until("the stale store is abandoned", |world| {
        matches!(
            world.host(forgets).stopped(),
            Some(StopReason::StaleStore { .. })
        )
    });
}

/// The cluster is idle between the copy and the next start, so that start is all that the witnesses
/// know of.
#[test]
fn a_stale_store_that_is_missing_only_a_start_is_noticed() {
    for nodes in sample([3, 5], 1) {
        for (of_leader, while_running) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let (mut s, forgets, absent) = lose_a_write_after_a_start(Copying {
                nodes,
                of_leader,
                while_running,
            });
            the_write_survives(&mut s, forgets, &absent);
        }
    }
}

/// The node restarts several times on its own, until it has written as many batches as it lost.
#[test]
fn a_stale_store_is_noticed_after_several_starts() {
    let (mut s, forgets, absent) = lose_a_write_after_a_start(OF_STOPPED_FOLLOWER);
    for _ in 0..5 {
        s.node_mut(forgets).start();
        s.run_for(10 * MS);
        s.node_mut(forgets).kill();
    }
    the_write_survives(&mut s, forgets, &absent);
}

/// The stale store's PeerHello is lost, but its vote arrives.
#[test]
fn a_stale_store_is_not_heard_before_its_peer_hello() {
    let (mut s, forgets, absent) = lose_a_write_after_a_start(OF_STOPPED_FOLLOWER);
    s.lose("members_query").from(forgets);
    the_write_survives(&mut s, forgets, &absent);
}

/// A single lost query must not let a stale store vote while its witness is running.
#[test]
fn a_stale_store_is_refused_before_it_votes_although_datagrams_are_lost() {
    let (mut s, forgets, absent) = lose_a_write_after_a_start(OF_STOPPED_FOLLOWER);
    // Any other message would make the stale node introduce itself immediately.
    s.lose("vote|vote_reply|members|state_hash|probe|locate|peer_hello_ack");
    s.lose("members_query").from(absent[0]);
    s.node_mut(absent[0]).start();

    let queries = s.lose("members_query").from(forgets);
    s.node_mut(forgets).start();
    // The stale store withholds its vote for 20 ticks of 1 ms.
    s.run_for(10 * MS);
    s.stop(&queries);
    s.run_for(8 * MS);
    assert!(queries.hits() > 0 && is_outdated(&s, forgets));
}

/// A follower restarts, and its log doesn't list the leader as a member yet. The leader must not
/// ignore it forever.
#[test]
fn a_restarted_follower_is_heard_by_a_leader_that_its_log_does_not_name() {
    let mut s = Scenario::cluster(3)
        .with(|config| {
            config.node.durable = true;
            config.spares = 1;
        })
        .registers();
    let [_, lags, _] = s.cast();
    let appends = s.lose("append|bodies").to(lags);

    s.repeat("the node is admitted", |world| {
        world.cluster_mut().admit(4, true)
    });
    s.until("it votes", |world| {
        world.nodes().members_settled()
            && world
                .nodes()
                .members()
                .is_some_and(|all| all.voters().count() == 4)
    });

    s.cluster_mut().request_transfer(Some(4)).unwrap();
    s.until("it leads", |world| world.leader() == Some(4));
    s.run_for(300 * MS);

    s.node_mut(lags).kill();
    // The follower first learns the membership from the old members.
    let queries = s.lose("members_query").from(lags).to(4);
    s.node_mut(lags).start();
    s.run_for(50 * MS);
    assert_eq!(s.node(lags).unwrap().membership().voters().count(), 3);

    s.stop(&queries);
    s.stop(&appends);
    assert_eq!(s.add(1, 1), 1);
    s.converge();
}

/// The lost majority may have replaced the entry. If that was a claim on a lock, they could have
/// granted it to another client.
#[test]
fn a_node_that_continues_alone_answers_no_uncommitted_entry() {
    let mut s = cluster();
    let [leader, first, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    let appends = s.lose("append").from(leader);
    s.client(0).begin(Add(1, 1));
    s.until("the write is ordered", |_| appends.hits() > 0);

    for id in [first, second] {
        s.node_mut(id).kill();
    }
    s.until("the leader steps down", |world| world.leader().is_none());

    s.node_mut(leader).recover().unwrap();
    let outcome = s.client(0).end_within(20 * SECOND, 1).remove(0).outcome;
    assert!(
        !matches!(outcome, r2p2::client::Outcome::Ok(_)),
        "{outcome:?}"
    );
}

/// The read could see an entry that the lost majority has replaced.
#[test]
fn a_node_that_continues_alone_answers_no_read_of_the_old_cluster() {
    let mut s = Scenario::cluster(3)
        .durable()
        .with(|config| config.client.direct_reads = true)
        .registers();
    let [leader, first, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    for id in [first, second] {
        s.node_mut(id).kill();
    }
    s.client(0).begin(Add(1, 1));
    s.run_for(MS);
    // Reads rotate among the nodes.
    s.client(0).begin_many(6, Get(1));
    s.until("the leader steps down", |world| world.leader().is_none());
    assert!(s.counters(leader).direct_reads_received > 0);

    s.node_mut(leader).recover().unwrap();
    for ended in s.client(0).end_within(20 * SECOND, 7) {
        assert!(
            !matches!(ended.outcome, r2p2::client::Outcome::Ok(_)),
            "{:?}",
            ended.outcome
        );
    }
}

/// The request could belong to a session that only the lost entries know about.
#[test]
fn a_node_that_continues_alone_orders_no_request_of_the_old_cluster() {
    let mut s = cluster();
    let [leader, first, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    for id in [first, second] {
        s.node_mut(id).kill();
    }
    s.until("the leader steps down", |world| world.leader().is_none());
    s.client(0).begin(Add(1, 1));
    s.until("the write waits", |world| {
        !world.node(leader).unwrap().unordered().is_empty()
    });

    s.node_mut(leader).recover().unwrap();
    assert!(s.node(leader).unwrap().unordered().is_empty());
}

/// An uncommitted entry is assigned to a lost node, which then joins the survivor.
#[test]
fn a_node_that_joins_a_survivor_answers_no_uncommitted_entry() {
    let mut s = cluster();
    let [leader, first, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    let appends = s.lose("append").from(leader);
    for _ in 0..3 {
        s.client(0).begin(Add(1, 1));
    }
    s.run_for(5 * MS);
    assert!(appends.hits() > 0);

    for id in [first, second] {
        s.node_mut(id).kill();
    }
    s.until("the leader steps down", |world| world.leader().is_none());
    s.node_mut(leader).recover().unwrap();
    s.network_mut().heal();

    for id in [first, second] {
        s.disk_mut(id).replace();
        s.node_mut(id).join();
        s.until("the node has joined", |world| {
            world.node(id).is_some() && world.nodes().members_settled()
        });
    }

    for ended in s.client(0).end_within(20 * SECOND, 3) {
        assert!(
            !matches!(ended.outcome, r2p2::client::Outcome::Ok(_)),
            "{:?}",
            ended.outcome
        );
    }
}

/// The copy predates the leader's current process. The node must still hear the leader, or it would
/// never find out that it's stale.
#[test]
fn a_stale_store_hears_members_that_have_restarted_since() {
    let mut s = cluster();
    let [first, forgets, second] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let copy = s.host(forgets).volume().copy();
    for id in [first, second] {
        s.node_mut(id).kill();
        s.node_mut(id).start();
        s.run_for(200 * MS);
    }

    s.node_mut(forgets).kill();
    assert_eq!(s.add(1, 1), 2);
    s.disk_mut(forgets).roll_back(copy);
    s.node_mut(forgets).start();
    s.until("the stale store is abandoned", |world| {
        matches!(
            world.host(forgets).stopped(),
            Some(StopReason::StaleStore { .. })
        )
    });
}

/// A node is away while a peer restarts more often than its data records. It must still accept that
/// peer.
#[test]
fn many_restarts_of_complete_data_are_no_stale_store() {
    let mut s = cluster();
    let [_, restarts, away] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(away).kill();
    for n in 0..STARTS_MAX as u64 + 5 {
        s.node_mut(restarts).kill();
        s.node_mut(restarts).start();
        // Some processes die before their start is stored, or before they're accepted.
        s.run_for(Duration::from_micros(100 * (n % 8)));
    }

    s.node_mut(away).start();
    assert_eq!(s.add(1, 1), 2);
    s.run_for(200 * MS);
    assert!((1..=3).all(|id| !is_outdated(&s, id)));
    s.converge();
}

/// Nodes 1 and 2 have a write that node 3 missed, and node 2 forgets it. Its vote would let node 3
/// lead.
#[test]
fn a_node_with_a_stale_store_elects_no_leader() {
    let mut s = cluster();
    let [leader, forgets, absent] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    let copy = s.host(forgets).volume().copy();
    s.node_mut(absent).kill();
    assert_eq!(s.add(1, 1), 2);

    s.node_mut(forgets).kill();
    s.disk_mut(forgets).roll_back(copy);
    s.node_mut(forgets).start();
    s.run_for(5 * MS);

    s.node_mut(leader).kill();
    s.node_mut(absent).start();
    s.run_for(2 * SECOND);
    assert!(is_outdated(&s, forgets));
    assert_eq!(s.leader(), None, "nodes without the write must not lead");

    s.node_mut(leader).start();
    assert_eq!(s.get(1), 2);
}

/// The refusal is delayed for so long that the node already asks for votes.
#[test]
fn a_candidate_stops_asking_for_votes_when_its_store_turns_out_stale() {
    let mut s = cluster();
    let [_, forgets, _] = s.cast();
    let copy = s.host(forgets).volume().copy();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(300 * MS);

    s.node_mut(forgets).kill();
    s.disk_mut(forgets).roll_back(copy);
    s.lose("heartbeat|append").to(forgets);
    let refusals = s.hold("refused").to(forgets);
    let requests = s.lose("vote").from(forgets);
    s.node_mut(forgets).start();
    s.until("it asks for votes", |_| requests.hits() > 0);

    s.release(&refusals);
    s.until("it is refused", |world| {
        world
            .node(forgets)
            .is_some_and(|node| node.stale_store().is_some())
    });
    let asked = requests.hits();
    s.run_for(SECOND);
    assert_eq!(requests.hits(), asked);
}

/// A follower saves a pre-vote request, to answer it as soon as it suspects its leader too.
#[test]
fn a_saved_vote_request_is_not_answered_once_the_store_is_stale() {
    let mut s = cluster();
    let [leader, forgets, candidate] = s.cast();
    let copy = s.host(forgets).volume().copy();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(300 * MS);

    s.node_mut(forgets).kill();
    s.disk_mut(forgets).roll_back(copy);
    let refusals = s.hold("refused").to(forgets);
    s.node_mut(forgets).start();
    s.run_for(100 * MS);

    // The candidate suspects the leader a moment earlier.
    s.lose("heartbeat|append").to(candidate);
    let tick = s.config().node.timing.tick;
    s.run_for(2 * tick);
    s.lose("heartbeat|append").to(forgets);
    let requests = s.watch("vote").to(forgets);
    s.until("it has saved a request", |_| requests.hits() > 0);
    s.run_for(MS / 10);
    let follows = s.node(forgets).unwrap().consensus().leader();
    assert_eq!(follows.map(|id| id.node().0), Some(leader));

    s.release(&refusals);
    s.until("it is refused", |world| {
        world.node(forgets).unwrap().stale_store().is_some()
    });
    let replies = s.watch("vote_reply").from(forgets);
    s.run_for(SECOND);
    assert_eq!(replies.hits(), 0);
}

/// Delayed votes for a node's first process must not elect its second process in the same term,
/// even though both have the same boot id.
#[test]
fn a_node_with_a_stale_store_inherits_no_votes() {
    let mut s = cluster();
    let copy = s.host(1).volume().copy();
    s.lose("vote").not_from(1);
    s.lose("refused");
    let votes = s.hold("vote_reply").to(1);

    s.until("a pre-vote for n1 is in flight", |_| votes.hits() > 0);
    s.node_mut(1).kill();
    s.disk_mut(1).roll_back(copy);
    s.node_mut(1).start();

    let asked = s.lose("vote").from(1);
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

/// Members store what they know about each other on disk, and that includes what followers know
/// about other followers.
#[test]
fn a_stale_store_is_found_after_a_restart_of_all_nodes() {
    let mut s = cluster();
    let [leader, forgets, witness] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    let copy = s.host(forgets).volume().copy();
    // The witness learns how much the other follower has stored, but doesn't get the write itself.
    let appends = s.lose("append|bodies").to(witness);
    assert_eq!(s.add(1, 1), 2);
    s.run_for(300 * MS);

    for id in 1..=3 {
        s.node_mut(id).kill();
    }
    s.stop(&appends);
    s.disk_mut(forgets).roll_back(copy);
    s.node_mut(witness).start();
    s.node_mut(forgets).start();
    s.run_for(2 * SECOND);
    assert!(is_outdated(&s, forgets) && s.leader().is_none());

    s.node_mut(leader).start();
    assert_eq!(s.get(1), 2);
    s.until("the stale store is abandoned", |world| {
        world.host(forgets).stopped().is_some()
    });
}

/// With `os` durability, a power failure loses the tail of every log. If no majority can be
/// trusted, the operator recovers the most recent node.
#[test]
fn after_a_power_failure_an_operator_decides() {
    let mut s = cluster();
    let all = s.cast::<3>();

    let mut copies = Vec::new();
    for (id, n) in all.into_iter().zip(1..) {
        assert_eq!(s.add(1, 1), n);
        s.run_for(300 * MS);
        copies.push((id, s.host(id).volume().copy()));
    }

    for (id, copy) in copies {
        s.node_mut(id).kill();
        s.disk_mut(id).roll_back(copy);
    }
    for id in all {
        s.node_mut(id).start();
    }
    s.run_for(5 * SECOND);

    let [oldest, older, newest] = all;
    assert_eq!(
        [oldest, older, newest].map(|id| is_outdated(&s, id)),
        [true, true, false]
    );
    assert_eq!(s.leader(), None);

    s.node_mut(newest).recover().unwrap();
    // Sessions don't survive the old timeline.
    assert_eq!(s.client(0).call(Get(1)), r2p2::client::Outcome::Expired);
    assert_eq!(s.get(1), 3);
}

/// Delayed messages from an earlier process aren't evidence against the current one.
#[test]
fn late_messages_of_an_earlier_process_stop_no_node() {
    let mut s = cluster();
    let [leader, other, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let held = s.hold("append_ack|members_query|state_hash").from(other);
    for n in 2..=5 {
        assert_eq!(s.add(1, 1), n);
    }

    s.stop(&held);
    s.node_mut(other).kill();
    s.node_mut(other).start();
    for n in 6..=9 {
        assert_eq!(s.add(1, 1), n);
    }
    s.run_for(300 * MS);

    s.release(&held);
    s.run_for(300 * MS);
    assert!(s.counters(leader).peer_messages_ignored_no_peer_hello > 0);
    assert_eq!(
        (s.host(other).stopped(), is_outdated(&s, other)),
        (None, false)
    );
    s.converge();
}

/// The member that knows about newer data may be slow to answer.
#[test]
fn a_restarted_node_votes_when_all_members_have_confirmed_its_data() {
    let mut s = cluster();
    let [leader, other, third] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(leader).kill();
    s.node_mut(other).kill();
    let replies = s.lose("peer_hello_ack").to(other);
    s.node_mut(other).start();
    s.run_for(10 * MS);
    let early = s.counters(other);

    s.stop(&replies);
    s.until("the others elect a leader", |world| {
        world.leader().is_some()
    });
    assert!(early.votes_unconfirmed > 0, "n{third} has asked for a vote");
    assert_eq!(s.get(1), 1);
}
