//! Corruption that nodes discover at startup.
//!
//! See docs/internals/protocol/repair.md.

use std::time::Duration;

use hovercraft_core::{Incarnation, LogIndex};
use r2p2::client::Class;
use simulator::registers::Request::{Add, Get, Set};
use simulator::world::{DiskConfig, StoreDamage};
use simulator::{Registers, World};

use super::disks::{add, confirm, durable, take_snapshot};
use crate::common::{
    Cluster, MS, SECOND, begin, call, cluster, config_of, converge, counters, drain, last,
};

fn others(id: u16) -> (u16, u16) {
    (id % 3 + 1, (id + 1) % 3 + 1)
}

/// Writes an entry in its own batch, and returns its index.
fn write(world: &mut Cluster, len: usize) -> LogIndex {
    let mut request = Add(1, 1).encode().to_vec();
    request.resize(len.max(request.len()), 0);
    world.client_mut(0).submit(Class::Write, request);
    drain(world, 0, 1);
    world.run_for(30 * MS);
    last(world, world.leader().expect("there is a leader"))
}

/// Shuts a node down cleanly, and flips a bit in the batch that holds entry `index`.
fn damage(world: &mut Cluster, id: u16, index: LogIndex) {
    world.host_mut(id).volume_mut().close_at_next_kill();
    assert!(world.host_mut(id).volume_mut().damage_record(index));
    world.node_mut(id).kill();
}

fn start_damaged(world: &mut Cluster, id: u16, index: LogIndex) {
    world.node_mut(id).start();
    assert_eq!(
        world.node(id).expect("the node runs").damaged_at(),
        Some(index)
    );
}

/// Makes the leader append an entry that no other node receives, and returns its index.
fn append_alone(world: &mut Cluster, leader: u16) -> LogIndex {
    let before = last(world, leader);
    let (one, two) = others(leader);
    for id in [one, two] {
        world.node_mut(id).kill();
    }

    begin(world, 0, Add(2, 1));
    world.run_for(30 * MS);
    world.client_mut(0).abandon();
    assert!(last(world, leader) > before);
    before + 1
}

/// Each node still has entries after its own damage, and must not report them as missing.
#[test]
fn all_nodes_are_damaged_at_different_entries() {
    // Repairing a large entry takes several requests.
    for len in [0, 20_000] {
        let (mut world, _) = durable();
        let entries = [(); 3].map(|()| write(&mut world, len));

        for (id, index) in (1..=3).zip(entries) {
            damage(&mut world, id, index);
        }
        for (id, index) in (1..=3).zip(entries) {
            start_damaged(&mut world, id, index);
        }

        assert_eq!(call(&mut world, 0, Get(1)), 3);
        converge(&mut world);
        for id in 1..=3 {
            assert!(
                counters(&world, id).entries_repaired > 0
                    && counters(&world, id).snapshots_received == 0
            );
            world.node_mut(id).kill();
            world.node_mut(id).start();
            assert_eq!(
                world.node(id).unwrap().damaged_at(),
                None,
                "the repair is durable"
            );
        }
    }
}

/// The node is killed right after its acknowledgement, so only the safety marker follows the entry.
/// If it treated the damaged batch as a torn write, it would forget an acknowledged entry.
#[test]
fn a_damaged_last_entry_is_not_taken_for_an_incomplete_write() {
    let mut config = config_of(1, 3);
    // There is no power loss, so the marker survives.
    config.node.durable = true;
    config.storage.syncs = false;
    let mut world = World::new(config, Registers::default);
    let leader = world.elect();
    let (damaged, behind) = others(leader);
    write(&mut world, 0);

    world.node_mut(behind).kill();
    call(&mut world, 0, Add(1, 1));
    let index = last(&world, leader);

    world.node_mut(leader).kill();
    assert!(world.host_mut(damaged).volume_mut().damage_record(index));
    world.node_mut(damaged).kill();

    world.node_mut(behind).start();
    start_damaged(&mut world, damaged, index);
    world.node_mut(leader).start();
    assert_eq!(call(&mut world, 0, Get(1)), 2);
}

#[test]
fn a_node_starts_again_if_the_snapshot_that_it_installs_is_damaged() {
    let (mut world, leader) = durable();
    let id = others(leader).0;
    add(&mut world, 100, 0);
    take_snapshot(&mut world, id);
    world.run_for(SECOND);

    world.node_mut(id).kill();
    world.host_mut(id).volume_mut().corrupt_after_start(0);
    world.node_mut(id).start();

    assert!(world.run_until(SECOND, |world| counters(world, id).snapshots_received > 0));
    converge(&mut world);
    assert_eq!(
        (
            world.counter_totals()["restarts_for_damage"],
            world.running().len()
        ),
        (1, 3)
    );
}

#[test]
fn a_node_starts_again_if_an_entry_of_its_replay_is_damaged() {
    let (mut world, leader) = durable();
    let id = others(leader).0;
    add(&mut world, 1000, 0);
    confirm(&mut world);

    world.node_mut(id).kill();
    world.node_mut(id).start();
    assert!(
        world.node(id).unwrap().applied() < 500
            && world.host_mut(id).volume_mut().damage_record(500)
    );

    assert!(world.run_until(SECOND, |world| counters(world, id).entries_repaired > 0));
    converge(&mut world);
    assert_eq!(
        (
            world.counter_totals()["restarts_for_damage"],
            world.running().len()
        ),
        (1, 3)
    );
}

/// The damaged node and the lagging one would form a majority that is missing the last entry.
#[test]
fn a_node_without_its_vote_waits_for_a_leader_and_joins_as_a_new_incarnation() {
    for damage in [StoreDamage::Wal, StoreDamage::Registers, StoreDamage::Files] {
        let (mut world, leader) = durable();
        let (damaged, behind) = others(leader);
        write(&mut world, 0);
        world.node_mut(behind).kill();
        write(&mut world, 0);

        for id in [leader, damaged] {
            world.node_mut(id).kill();
        }
        world.disk_mut(damaged).break_store(damage);
        for id in [behind, damaged] {
            world.node_mut(id).start();
        }

        world.run_for(2 * SECOND);
        assert_eq!(
            (world.leader(), world.running()),
            (None, vec![behind]),
            "{damage:?}"
        );

        world.node_mut(leader).start();
        assert!(
            world.run_until(5 * SECOND, |world| world.running().len() == 3
                && world.nodes().members_settled())
        );

        assert_eq!(
            world.node(damaged).unwrap().me().incarnation(),
            Incarnation(2)
        );
        assert_eq!(call(&mut world, 0, Get(1)), 2);
    }
}

/// The only other running node is missing the entry, so the two must not elect a leader.
#[test]
fn a_node_waits_for_the_only_intact_copy() {
    let (mut world, leader) = durable();
    let (damaged, behind) = others(leader);
    write(&mut world, 0);
    world.node_mut(behind).kill();
    let index = write(&mut world, 0);

    world.node_mut(leader).kill();
    damage(&mut world, damaged, index);
    world.node_mut(behind).start();
    world.node_mut(damaged).start();

    world.run_for(2 * SECOND);
    assert_eq!(
        (world.leader(), world.node(damaged).unwrap().damaged_at()),
        (None, Some(index))
    );

    world.node_mut(leader).start();
    assert_eq!(call(&mut world, 0, Get(1)), 2);
    converge(&mut world);
}

#[test]
fn a_committed_entry_that_is_intact_nowhere_stops_the_cluster() {
    // The checkers would report the data loss that the operator accepts at the end.
    let mut world = cluster(3, |config| {
        config.node.durable = true;
        config.checks = false;
    });
    let leader = world.elect();
    let (other, behind) = others(leader);
    write(&mut world, 0);
    world.node_mut(behind).kill();
    let index = write(&mut world, 0);

    for id in [leader, other] {
        damage(&mut world, id, index);
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    world.run_for(5 * SECOND);
    assert_eq!(world.leader(), None);
    let not_ready = world
        .node(other)
        .unwrap()
        .status(world.now())
        .not_ready
        .unwrap();
    assert!(
        not_ready.contains(&format!("cannot read its data at entry {index}")),
        "{not_ready}"
    );

    // The operator accepts losing the entry.
    for id in [leader, behind] {
        world.node_mut(id).kill();
    }
    assert_eq!(world.node_mut(other).recover(), Ok(()));
    assert!(world.run_until(SECOND, |world| world.leader() == Some(other)));
}

/// If the node stayed in the old cluster with a truncated log, it would vote without entries that
/// it has acknowledged.
#[test]
fn a_crash_during_the_recovery_of_a_damaged_node_leaves_the_old_cluster_or_the_new_one() {
    for outputs in 0.. {
        assert!(outputs < 200, "a recovery has few outputs");
        // The checkers would report the data loss that the operator accepts.
        let mut world = cluster(3, |config| {
            config.node.durable = true;
            config.checks = false;
        });
        let id = world.elect();
        let [_, damaged, acknowledged] = [(); 3].map(|()| write(&mut world, 0));
        damage(&mut world, id, damaged);
        for id in 1..=3 {
            world.node_mut(id).kill();
        }
        world.node_mut(id).start();
        world.run_for(30 * MS);
        assert_eq!(world.node(id).unwrap().damaged_at(), Some(damaged));
        let old_cluster = world.node(id).unwrap().cluster();

        world.host_mut(id).crash_after(outputs);
        assert_eq!(world.node_mut(id).recover(), Ok(()));
        world.run_for(10 * MS);
        let has_survived = world.node(id).is_some();
        world.node_mut(id).kill();
        world.node_mut(id).start();
        world.run_for(30 * MS);

        if world.node(id).unwrap().cluster() == old_cluster {
            assert!(!has_survived, "a complete recovery is durable");
            assert_eq!(
                world.node(id).unwrap().damaged_at(),
                Some(damaged),
                "after {outputs} outputs"
            );
            assert!(
                world.host(id).volume().stored().unwrap().log.last() >= acknowledged,
                "after {outputs} outputs"
            );
        } else {
            assert!(
                world.run_until(SECOND, |world| world.leader() == Some(id)),
                "after {outputs} outputs"
            );
        }
        if has_survived {
            break;
        }
    }
}

#[test]
fn an_entry_that_a_later_leader_is_missing_is_dropped() {
    let (mut world, leader) = durable();
    write(&mut world, 0);
    let index = append_alone(&mut world, leader);
    damage(&mut world, leader, index);

    let (one, two) = others(leader);
    for id in [one, two] {
        world.node_mut(id).start();
    }
    let next = world.elect();
    converge(&mut world);

    world.node_mut(next).kill();
    start_damaged(&mut world, leader, index);
    world.elect();
    converge(&mut world);
    assert_eq!(counters(&world, leader).entries_repaired, 0);
}

/// The WAL still contains the record of the old leader's entry.
#[test]
fn a_replaced_entry_does_not_come_back() {
    let (mut world, leader) = durable();
    write(&mut world, 0);
    let index = append_alone(&mut world, leader);
    world.node_mut(leader).kill();

    let (one, two) = others(leader);
    for id in [one, two] {
        world.node_mut(id).start();
    }
    world.elect();
    world.node_mut(leader).start();
    converge(&mut world);

    damage(&mut world, leader, index);
    start_damaged(&mut world, leader, index);
    converge(&mut world);
}

#[test]
fn an_entry_that_no_other_member_has_is_dropped() {
    let (mut world, leader) = durable();
    write(&mut world, 0);
    let index = append_alone(&mut world, leader);
    damage(&mut world, leader, index);

    let (one, two) = others(leader);
    // These two can't reach each other, so they can't elect a leader on their own.
    world
        .network_mut()
        .block(simulator::Party::Node(one), simulator::Party::Node(two));
    world
        .network_mut()
        .block(simulator::Party::Node(two), simulator::Party::Node(one));
    for id in [one, two] {
        world.node_mut(id).start();
    }

    start_damaged(&mut world, leader, index);
    assert!(world.run_until(SECOND, |world| world.leader().is_some()));
    assert_eq!(
        (
            world.node(leader).unwrap().damaged_at(),
            counters(&world, leader).entries_repaired
        ),
        (None, 0)
    );
}

#[test]
fn two_nodes_have_lost_their_snapshots() {
    let (mut world, leader) = durable();
    add(&mut world, 100, 0);
    let (one, two) = others(leader);
    for id in [one, two] {
        take_snapshot(&mut world, id);
    }
    world.run_for(30 * MS);

    assert!(
        [one, two]
            .into_iter()
            .all(|id| world.host_mut(id).volume_mut().damage_snapshot(0))
    );
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    assert!(world.node(one).unwrap().damaged_at().is_some());
    assert_eq!(call(&mut world, 0, Get(1)), 100);
    converge(&mut world);
    assert_eq!(
        [one, two].map(|id| counters(&world, id).snapshots_received),
        [1, 1]
    );
}

/// Returns a cluster whose nodes all have the same four-chunk snapshot.
fn with_equal_snapshots() -> Cluster {
    let (mut world, _) = durable();
    for round in 0..50 {
        for at in 0..32 {
            begin(&mut world, 0, Set(round * 32 + at, 7));
        }
        drain(&mut world, 0, 32);
    }
    for id in 1..=3 {
        take_snapshot(&mut world, id);
    }
    world.run_for(30 * MS);
    world
}

#[test]
fn all_nodes_are_damaged_at_different_chunks_of_one_snapshot() {
    let mut world = with_equal_snapshots();
    for (id, from_middle) in [(1, 0), (2, 6000), (3, 15_000)] {
        assert!(world.host_mut(id).volume_mut().damage_snapshot(from_middle));
    }

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }
    assert!((1..=3).all(|id| world.node(id).unwrap().damaged_at().is_some()));
    assert_eq!(call(&mut world, 0, Get(1599)), 7);
    converge(&mut world);
}

#[test]
fn a_damaged_snapshot_does_not_hide_an_intact_one() {
    let mut world = with_equal_snapshots();
    write(&mut world, 0);
    assert!(world.node_mut(3).take_snapshot());
    world.run_for(SECOND / 10);

    assert!(
        [1, 2]
            .into_iter()
            .all(|id| world.host_mut(id).volume_mut().damage_snapshot(0))
    );
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    assert_eq!(call(&mut world, 0, Get(1599)), 7);
    converge(&mut world);
}

/// Returns a cluster, its leader, a damaged follower, and the damaged index. The other nodes have
/// snapshots past that index.
fn damaged_behind_snapshots() -> (Cluster, u16, u16, LogIndex) {
    let (mut world, leader) = durable();
    let (damaged, other) = others(leader);
    let index = write(&mut world, 0);
    damage(&mut world, damaged, index);
    add(&mut world, 100, 0);
    for id in [leader, other] {
        take_snapshot(&mut world, id);
    }
    world.run_for(30 * MS);
    (world, leader, damaged, index)
}

#[test]
fn a_compacted_entry_is_replaced_by_a_snapshot() {
    let (mut world, leader, damaged, index) = damaged_behind_snapshots();
    world.node_mut(leader).kill();
    start_damaged(&mut world, damaged, index);
    assert_eq!(call(&mut world, 0, Get(1)), 101);
    converge(&mut world);
}

/// The checkers fail if the node reports the snapshot before its WAL has recorded it.
#[test]
fn a_repaired_node_reports_its_snapshot_only_when_its_wal_has_it() {
    let (mut world, leader, damaged, index) = damaged_behind_snapshots();
    // Several heartbeats arrive during each sync, so the leader tells the node again that it's
    // behind.
    let slow = DiskConfig {
        latency: 40 * MS,
        jitter: Duration::ZERO,
    };
    world.host_mut(damaged).volume_mut().set_speed(slow);

    start_damaged(&mut world, damaged, index);
    assert!(world.run_until(SECOND * 5, |world| last(world, damaged)
        == last(world, leader)));
    converge(&mut world);
}
