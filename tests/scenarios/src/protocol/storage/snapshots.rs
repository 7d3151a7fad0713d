//! Taking snapshots, starting from them, and transferring them to other nodes.
//!
//! See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;

use crate::common::{
    Cluster, MS, SECOND, begin, call, cluster_of, converge, counters, drain, jitter, value,
};
use prerequisites::sample;
use r2p2::wire::{Extensions, MessageType, Policy};
use r2p2::{Address, MessageHead};
use simulator::Registers;
use simulator::registers::Request::{Add, Get};
use simulator::world::request_address;
use simulator::{Party, WorldConfig};

/// Like [`short_log`], but the nodes have disks.
fn durable(seed: u64, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Cluster {
    short_log(seed, nodes, |config| {
        config.node.durable = true;
        change(config);
    })
}

/// A cluster whose nodes retain few entries and take snapshots often.
fn short_log(seed: u64, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Cluster {
    cluster_of(seed, nodes, |config| {
        let limits = &mut config.node.limits;
        limits.retention.entries_max = 20;
        limits.snapshots.after_entries = 50;
        limits.snapshots.chunks_in_flight_max = 4;
        limits.snapshots.keep_after_use = 200 * MS;
        limits.snapshots.retry_after = 50 * MS;
        change(config);
    })
}

/// Writes `registers` registers, 50 at a time, with pauses that leave time for snapshots.
fn fill(world: &mut Cluster, client: usize, registers: u64) {
    for from in (0..registers).step_by(50) {
        let keys = from..registers.min(from + 50);
        for key in keys.clone() {
            begin(world, client, Add(1000 + key, 1));
        }
        drain(world, client, keys.count());
        world.run_for(3 * MS);
    }
}

#[test]
fn a_durable_node_takes_snapshots_and_restarts_from_the_newest() {
    let mut world = durable(1, 3, |_| {});
    let leader = world.elect();
    fill(&mut world, 0, 300);
    converge(&mut world);
    for id in 1..=3 {
        let node = world.node(id).unwrap();
        assert!(
            node.counters().snapshots_taken >= 4,
            "{:?}",
            node.counters()
        );
        assert_eq!(node.snapshots().count(), 1, "older ones are removed");
    }

    let follower = leader % 3 + 1;
    let applied = world.node(follower).unwrap().applied();
    world.node_mut(follower).kill();
    world.node_mut(follower).start();
    let node = world.node(follower).unwrap();
    assert!(
        node.applied() > 100 && node.applied() <= applied,
        "the snapshot is loaded at startup: {node:?}"
    );

    converge(&mut world);
    assert_eq!(call(&mut world, 0, Add(1000, 1)), 2);
    converge(&mut world);
}

#[test]
fn a_group_that_loses_power_continues_from_snapshots() {
    for seed in sample(0..10, 1) {
        let mut world = durable(seed, 3, |config| config.clients = 2);
        world.elect();
        for round in 1..=5 {
            fill(&mut world, 0, 70);
            assert_eq!(call(&mut world, 1, Add(1, 1)), round);
            for id in 1..=3 {
                world.node_mut(id).kill();
            }
            for id in 1..=3 {
                world.node_mut(id).start();
            }
            world.elect();
        }

        converge(&mut world);
        assert_eq!(call(&mut world, 1, Get(1000)), 5);
        assert!(
            world.applier(1).unwrap().counters().writes_applied < 200,
            "most writes come from the snapshot and are not executed again"
        );
    }
}

/// Isolates a node while the others order more entries than their logs retain.
fn leave_behind(world: &mut Cluster, id: u16) {
    world.network_mut().isolate(id, &[]);
    fill(world, 0, 300);
}

fn chunks_given_by(world: &Cluster, ids: impl IntoIterator<Item = u16>) -> u64 {
    ids.into_iter()
        .filter_map(|id| world.node(id))
        .map(|node| node.counters().snapshot_chunks_sent)
        .sum()
}

#[test]
fn a_node_far_behind_catches_up_with_a_snapshot_from_a_follower() {
    for is_durable in [false, true] {
        for seed in sample(0..5, 1) {
            let mut world = short_log(seed, 3, |config| config.node.durable = is_durable);
            let leader = world.elect();
            let behind = leader % 3 + 1;
            leave_behind(&mut world, behind);

            world.network_mut().heal();
            converge(&mut world);

            let leader = world.leader().unwrap();
            assert_eq!(
                counters(&world, behind).snapshots_installed,
                1,
                "{:?}",
                counters(&world, behind)
            );
            let follower = 6 - leader - behind;
            assert!(
                chunks_given_by(&world, [follower]) > 0,
                "a follower sends the snapshot"
            );
            assert_eq!(
                chunks_given_by(&world, [leader]),
                0,
                "the leader sends none of it"
            );

            assert_eq!(call(&mut world, 0, Add(1000, 1)), 2);
            converge(&mut world);

            // Once the transfer is over, only durable nodes keep the snapshot, because they need it
            // to restart.
            world.run_for(SECOND);
            for id in 1..=3 {
                assert_eq!(
                    world.node(id).unwrap().snapshots().count(),
                    usize::from(is_durable),
                    "n{id}"
                );
            }
        }
    }
}

#[test]
fn a_node_catches_up_under_load_on_a_lossy_network() {
    for seed in sample(0..10, 1) {
        let mut world = short_log(seed, 5, |config| {
            config.node.durable = seed % 2 == 0;
            config.clients = 2;
            config.network.loss = 0.05;
            config.network.duplicate = 0.05;
            config.network.corrupt = 0.02;
            config.network.reorder = 0.1;
            config.network.latency = jitter(300);
        });
        let leader = world.elect();
        let behind = leader % 5 + 1;
        leave_behind(&mut world, behind);

        world.network_mut().heal();
        // Keep 20 operations in flight, so that the log grows while the node catches up.
        let mut outstanding = 0;
        let caught_up = world.run_until(20 * SECOND, |world| {
            outstanding -= world.client_mut(1).take_completions().len();
            while outstanding < 20 {
                begin(world, 1, Add(1, 1));
                outstanding += 1;
            }
            let last = world
                .leader()
                .and_then(|id| world.node(id))
                .map_or(0, |node| node.consensus().log().last());
            counters(world, behind).snapshots_installed > 0
                && world.node(behind).unwrap().applied() + 200 > last
        });
        assert!(
            caught_up,
            "seed {seed}: {world:?} {:?}",
            counters(&world, behind)
        );

        world
            .network_mut()
            .set_config(simulator::NetworkConfig::default());
        converge(&mut world);
    }
}

#[test]
fn a_snapshot_transfer_continues_from_another_node_if_its_source_dies() {
    let mut world = durable(3, 5, |_| {});
    let leader = world.elect();
    let behind = leader % 5 + 1;
    leave_behind(&mut world, behind);
    fill(&mut world, 0, 2000);
    converge_except(&mut world, behind);

    world.network_mut().heal();
    let source = Rc::new(Cell::new(0));
    let seen = Rc::clone(&source);
    world.network_mut().lose_when(move |flight| {
        if let (Party::Node(from), "snapshot_chunk", Party::Node(to)) =
            (flight.from, flight.what, flight.to)
            && to == behind
        {
            seen.set(from);
        }
        false
    });

    assert!(world.run_until(
        5 * SECOND,
        |world| counters(world, behind).snapshot_chunks_received > 2
    ));
    let source = source.get();
    assert_eq!(
        counters(&world, behind).snapshots_received,
        0,
        "the transfer is still incomplete"
    );

    world.node_mut(source).kill();
    let done = |world: &mut Cluster| counters(world, behind).snapshots_installed == 1;
    assert!(
        world.run_until(10 * SECOND, done),
        "{:?}",
        counters(&world, behind)
    );
    assert!(
        counters(&world, behind).snapshot_sources_changed > 0,
        "{:?}",
        counters(&world, behind)
    );

    world.node_mut(source).start();
    converge(&mut world);
}

#[test]
fn a_receiver_that_crashes_at_any_point_of_a_transfer_catches_up_after_a_restart() {
    for outputs in sample(0..60, 4) {
        let mut world = durable(7, 3, |_| {});
        let leader = world.elect();
        let behind = leader % 3 + 1;
        leave_behind(&mut world, behind);

        world.network_mut().heal();
        assert!(world.run_until(
            5 * SECOND,
            |world| counters(world, behind).snapshot_chunks_received > 0
        ));

        world.host_mut(behind).crash_after(outputs);
        world.run_for(20 * MS);
        if world.node(behind).is_some() {
            world.host_mut(behind).disarm_faults();
            world.node_mut(behind).kill();
        }

        world.node_mut(behind).start();
        converge(&mut world);
        assert_eq!(call(&mut world, 0, Add(1000, 1)), 2);
        converge(&mut world);
    }
}

#[test]
fn a_snapshot_transfer_survives_changes_of_the_leader() {
    for seed in sample(0..10, 1) {
        let mut world = durable(seed, 5, |config| {
            config.node.limits.snapshots.chunks_in_flight_max = 1
        });
        let leader = world.elect();
        let behind = leader % 5 + 1;
        leave_behind(&mut world, behind);
        fill(&mut world, 0, 1000);

        world.network_mut().heal();
        assert!(world.run_until(
            5 * SECOND,
            |world| counters(world, behind).snapshot_chunks_received > 0
        ));

        for _ in 0..3 {
            let Some(leader) = world.leader() else { break };
            world.node_mut(leader).kill();
            world.run_for(2 * MS);
            world.node_mut(leader).start();
            world.elect();
        }

        converge(&mut world);
        assert_eq!(call(&mut world, 0, Add(1000, 1)), 3);
        converge(&mut world);
    }
}

/// A request that is retransmitted after a snapshot gets its original reply, and isn't executed
/// again.
///
/// 1. Client 1 writes, and the reply is lost.
/// 2. The group orders 200 more entries, and all nodes take snapshots.
/// 3. All nodes restart from their snapshots.
/// 4. Client 1 sends the request again.
#[test]
fn sessions_survive_snapshots() {
    let mut world = durable(1, 3, |config| {
        config.clients = 2;
        config.client.retransmit_min = 300 * MS;
        config.client.retransmit_max = 300 * MS;
    });
    world.elect();
    assert_eq!(call(&mut world, 1, Add(7, 1)), 1);

    // Lose the reply. Later, the session exists only in the snapshots.
    world
        .network_mut()
        .lose_when(|flight| flight.what == "response" && flight.to == Party::Client(1));
    let ticket = begin(&mut world, 1, Add(7, 1));
    world.run_for(20 * MS);
    fill(&mut world, 0, 200);

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }
    world.elect();

    world.network_mut().heal();
    let completions = drain(&mut world, 1, 1);
    assert_eq!(value(&completions[0]), 2, "{ticket:?}");
    assert_eq!(call(&mut world, 1, Get(7)), 2);
    converge(&mut world);
}

/// A leader that started from a snapshot must not execute a delayed duplicate of a sessionless
/// request.
///
/// 1. The request is executed, and snapshots then remove its entry from every log.
/// 2. All nodes restart from their snapshots.
/// 3. A copy of the request arrives.
#[test]
fn sessionless_requests_are_remembered_across_snapshots() {
    let mut world = durable(1, 3, |_| {});
    world.elect();

    let from = Address::v4(Ipv4Addr::new(10, 9, 0, 1), 1000);
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid: 7,
        extensions: Extensions::default(),
    };
    let packets = head.packets(&Add(5, 1).encode(), 1472).unwrap();
    let send = |world: &mut Cluster| {
        for id in 1..=3 {
            world
                .network_mut()
                .send_raw(from, request_address(id), packets[0].clone());
        }
        world.run_for(5 * MS);
    };

    send(&mut world);
    fill(&mut world, 0, 200);
    converge(&mut world);
    assert_eq!(world.service::<Registers>(1).value(5), 1);

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
        assert!(
            world.node(id).unwrap().consensus().log().first() > 100,
            "the request's entry has left the log"
        );
    }

    world.elect();
    send(&mut world);
    world.run_for(SECOND);
    converge(&mut world);
    assert_eq!(
        world.service::<Registers>(1).value(5),
        1,
        "the late copy must not be executed"
    );
}

/// A node without disk space for a snapshot keeps running, and can take one later.
#[test]
fn a_snapshot_that_failed_on_a_full_disk_can_be_taken_later() {
    let mut world = short_log(1, 3, |_| {});
    let leader = world.elect();
    fill(&mut world, 0, 30);

    world
        .host_mut(leader)
        .volume_mut()
        .set_snapshot_store_full(true);
    assert!(world.node_mut(leader).take_snapshot());
    world.run_for(20 * MS);
    let node = world.node(leader).unwrap();
    assert_eq!(
        (
            node.counters().snapshots_out_of_space,
            node.snapshots().count()
        ),
        (1, 0)
    );
    assert_eq!(call(&mut world, 0, Add(1000, 1)), 2, "the node still works");

    world
        .host_mut(leader)
        .volume_mut()
        .set_snapshot_store_full(false);
    assert!(world.node_mut(leader).take_snapshot());
    world.run_for(20 * MS);
    assert_eq!(world.node(leader).unwrap().snapshots().count(), 1);
    assert!(
        !world.node_mut(leader).take_snapshot(),
        "nothing has changed since the last snapshot"
    );
}

/// Waits until all nodes except `excluded` have executed the whole log.
fn converge_except(world: &mut Cluster, excluded: u16) {
    let same = world.run_until(5 * SECOND, |world| {
        let ids: Vec<u16> = world
            .running()
            .into_iter()
            .filter(|id| *id != excluded)
            .collect();
        let applied = |id: &u16| world.node(*id).unwrap().applied();
        ids.iter()
            .all(|id| applied(id) == world.node(ids[0]).unwrap().consensus().log().last())
    });
    assert!(same, "{world:?}");
}
