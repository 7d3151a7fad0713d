//! Machines that lose power with durability `os`.
//!
//! See docs/internals/protocol/restart.md#power-loss-without-syncs.

use hovercraft_core::node::StopReason;
use lab::Scenario;
use r2p2::client::Outcome;
use simulator::registers::Request::Get;
use simulator::world::{Launch, Loss};

use crate::common::{MS, SECOND};

fn cluster(nodes: u16) -> Scenario {
    seeded_cluster(nodes, 1)
}

/// The OS writes pages back at random, so a test that needs a particular loss tries several seeds.
fn seeded_cluster(nodes: u16, seed: u64) -> Scenario {
    Scenario::cluster(nodes)
        .seed(seed)
        .durable()
        .with(|config| {
            config.storage.syncs = false;
            config.spares = 2;
        })
        .registers()
}

fn reboot(s: &mut Scenario, id: u16) {
    s.disk_mut(id).cut_power(Loss::Everything);
    // Datagrams that are in flight must not reach the next process.
    s.run_for(MS);
    s.node_mut(id).start();
}

fn stop_cleanly(s: &mut Scenario, id: u16) {
    s.host_mut(id).volume_mut().close_at_next_kill();
    s.node_mut(id).kill();
}

fn is_stale(s: &Scenario, id: u16) -> bool {
    s.node(id).is_some_and(|node| node.stale_store().is_some())
}

#[track_caller]
fn rejoin(s: &mut Scenario, id: u16) {
    s.until("the stale node hears a leader", |world| {
        matches!(world.host(id).stopped(), Some(StopReason::Unsynced { .. }))
    });
    s.node_mut(id).start_with(Launch {
        knows_first_only: true,
        ..Launch::default()
    });
    s.until("it is admitted", |world| world.node(id).is_some());
    assert_eq!(s.node(id).unwrap().me().incarnation().0, 2);
}

/// The only witness is cut off, so nothing but the node's own store can keep it from voting.
#[test]
fn one_power_loss_between_two_partitions_loses_no_write() {
    let mut s = cluster(3);
    let [forgets, witness, behind] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();
    s.network_mut().isolate(behind, &[]);
    s.host_mut(forgets).volume_mut().write_back();
    assert_eq!(s.add(1, 1), 2);

    s.network_mut().heal();
    s.network_mut().isolate(witness, &[]);
    reboot(&mut s, forgets);
    s.run_for(SECOND);
    assert_eq!(s.leader(), None, "nodes without the write must not lead");

    // Neither a clean stop nor another power loss ends the verdict.
    stop_cleanly(&mut s, forgets);
    for _ in 0..2 {
        reboot(&mut s, forgets);
        s.run_for(500 * MS);
        assert!(is_stale(&s, forgets) && s.leader().is_none());
    }

    s.network_mut().heal();
    rejoin(&mut s, forgets);
    assert_eq!(s.get(1), 2);
}

/// The node may have lost its term and vote, and the third node has never heard of them.
#[test]
fn a_node_that_has_lost_its_vote_elects_no_second_leader() {
    let mut s = cluster(3);
    s.network_mut().isolate(3, &[]);
    s.until("a leader is elected", |world| world.leader().is_some());
    let leader = s.leader().unwrap();
    let voter = 3 - leader;

    s.network_mut().heal();
    s.network_mut().isolate(leader, &[]);
    reboot(&mut s, voter);
    s.run_for(SECOND);
    assert!(is_stale(&s, voter) && s.leader().is_none());
}

#[test]
fn a_node_that_boots_with_another_address_rejoins() {
    let mut s = cluster(3);
    let [_, moves, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.host_mut(moves).volume_mut().write_back();
    s.disk_mut(moves).cut_power(Loss::Everything);
    s.node_mut(moves).move_host();
    s.node_mut(moves).start();
    rejoin(&mut s, moves);
}

#[test]
fn crashes_and_orderly_reboots_of_all_nodes_need_no_operator() {
    let mut s = cluster(3);
    s.elect();
    assert_eq!(s.add(1, 1), 1);
    for id in 1..=3 {
        s.node_mut(id).kill();
        s.node_mut(id).start();
    }
    assert_eq!(s.add(1, 1), 2);
    for id in 1..=3 {
        stop_cleanly(&mut s, id);
        reboot(&mut s, id);
        assert!(!is_stale(&s, id));
    }
    assert_eq!(s.add(1, 1), 3);
}

/// Cuts the power of all nodes after the leader has taken a snapshot. Returns that node, if its WAL
/// now ends before its snapshot.
fn blackout_after_snapshot(seed: u64) -> Option<(Scenario, u16)> {
    let mut s = seeded_cluster(3, seed);
    let leader = s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.converge();
    assert!(s.node_mut(leader).take_snapshot());
    s.until("the snapshot is stored", |world| {
        world.node(leader).unwrap().counters().snapshots_taken > 0
    });

    for id in 1..=3 {
        s.disk_mut(id).cut_power(Loss::Everything);
    }
    s.run_for(MS);
    for id in 1..=3 {
        s.node_mut(id).start();
    }
    (s.counter_totals()["starts_behind_snapshot"] > 0).then_some((s, leader))
}

#[test]
fn a_stale_majority_waits_and_is_recovered_from_its_files() {
    let (mut s, survivor) = (0..32).find_map(blackout_after_snapshot).unwrap();
    s.run_for(SECOND);
    assert!((1..=3).all(|id| is_stale(&s, id)) && s.leader().is_none());

    s.cluster_mut().begin_recovery(survivor);
    s.node_mut(survivor).recover().unwrap();
    assert_eq!(s.client(0).call(Get(1)), Outcome::Expired);
    assert_eq!(s.get(1), 1);
    assert!(
        !s.host(survivor)
            .volume()
            .stored()
            .unwrap()
            .may_have_lost_writes
    );
}

#[test]
fn the_only_member_continues_with_what_it_has() {
    assert!((0..32).any(|seed| value_of_only_member_after_power_loss(seed) == 1));
}

/// The first of two increments is on disk.
fn value_of_only_member_after_power_loss(seed: u64) -> u64 {
    // The checkers would report the lost write.
    let mut s = Scenario::cluster(1)
        .seed(seed)
        .durable()
        .with(|config| {
            config.storage.syncs = false;
            config.checks = false;
        })
        .registers();
    s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.host_mut(1).volume_mut().write_back();
    assert_eq!(s.add(1, 1), 2);
    reboot(&mut s, 1);
    let value = s.get(1);
    assert!([1, 2].contains(&value));
    value
}

/// Otherwise it would lead a cluster of its own.
#[test]
fn the_first_member_does_not_forget_that_it_is_no_longer_alone() {
    let mut s = cluster(1);
    s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.repeat("a node is admitted", |world| {
        world.cluster_mut().admit(2, true)
    });

    s.network_mut().isolate(1, &[]);
    reboot(&mut s, 1);
    s.run_for(SECOND);
    assert!(is_stale(&s, 1) && s.leader().is_none());
}

#[test]
fn a_node_rejoins_although_its_configuration_lists_no_other_member() {
    let mut s = cluster(1);
    s.elect();
    for id in [2, 3] {
        s.repeat("a node is admitted", |world| {
            world.cluster_mut().admit(id, true)
        });
        s.until("it votes", |world| world.nodes().members_settled());
    }
    s.converge();
    s.host_mut(1).volume_mut().write_back();
    reboot(&mut s, 1);
    rejoin(&mut s, 1);
}
