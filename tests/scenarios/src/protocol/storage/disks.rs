//! Reading the log back from the WAL, and disk corruption on a running node.
//!
//! See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins and
//! docs/internals/protocol/restart.md.

use r2p2::client::Class;
use simulator::registers::Request;
use simulator::{Registers, World};

use crate::common::{Cluster, SECOND, US, call, config_of, converge, counters, drain};

/// Maximum number of applied entries in memory.
const KEPT: usize = 40;

/// Returns three durable nodes that take no snapshots on their own, and their leader.
pub(super) fn durable() -> (Cluster, u16) {
    let mut config = config_of(1, 3);
    config.node.durable = true;
    config.node.limits.retention.entries_max = KEPT;
    let mut world = World::new(config, Registers::default);
    let leader = world.elect();
    (world, leader)
}

/// Increments register 1 `times` times, with requests of at least `len` bytes.
pub(super) fn add(world: &mut Cluster, times: usize, len: usize) {
    for _ in 0..times / 20 {
        for _ in 0..20 {
            let mut request = Request::Add(1, 1).encode().to_vec();
            request.resize(len.max(request.len()), 0);
            world.client_mut(0).submit(Class::Write, request);
        }
        drain(world, 0, 20);
    }
}

pub(super) fn take_snapshot(world: &mut Cluster, id: u16) {
    converge(world);
    assert!(world.node_mut(id).take_snapshot());
    assert!(world.run_until(SECOND, |world| counters(world, id).snapshots_taken > 0));
}

/// Waits until a quorum has confirmed and stored a hash of everything so far.
pub(super) fn confirm(world: &mut Cluster) {
    world.run_for(2 * SECOND);
    call(world, 0, Request::Add(2, 1));
    world.run_for(SECOND);
}

#[test]
fn a_follower_catches_up_from_the_wal() {
    // Small bodies are sent with their entries, and large ones are fetched.
    for len in [0, 10_000] {
        let (mut world, leader) = durable();
        let away = leader % 3 + 1;
        add(&mut world, 20, len);

        world.node_mut(away).kill();
        add(&mut world, 400, len);
        world.node_mut(away).start();
        converge(&mut world);

        assert_eq!(counters(&world, away).snapshots_received, 0, "{len} bytes");
        assert!(counters(&world, leader).wal_reads > 0);
        assert_eq!(call(&mut world, 0, Request::Get(1)), 420);
    }
}

#[test]
fn a_restart_keeps_no_more_entries_in_memory_than_running() {
    let (mut world, _) = durable();
    add(&mut world, 1000, 0);
    confirm(&mut world);

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        // Replaying the log would also free the memory, so slow it down.
        world.host_mut(id).settings_mut().service_delay = 10 * US;
        world.node_mut(id).start();
        let log = world.node(id).unwrap().consensus().log();
        assert!(
            log.last() > 1000 && log.len() <= KEPT,
            "{} of {} entries are in memory",
            log.len(),
            log.last()
        );
    }

    world.elect();
    assert_eq!(call(&mut world, 0, Request::Get(1)), 1000);
    converge(&mut world);
}

#[test]
fn a_damaged_snapshot_is_found_and_replaced() {
    // An idle node retakes the same snapshot, and a busy one takes a newer one.
    for later in [0, 20] {
        let (mut world, leader) = durable();
        add(&mut world, 100, 0);
        take_snapshot(&mut world, leader);
        add(&mut world, later, 0);

        assert!(world.host_mut(leader).volume_mut().damage_snapshot(0));
        world.run_for(6 * SECOND);
        assert!(!world.host(leader).volume().is_damaged());
        assert_eq!(
            (
                counters(&world, leader).snapshots_damaged,
                world.node(leader).unwrap().snapshots().count()
            ),
            (1, 1)
        );

        world.node_mut(leader).kill();
        world.node_mut(leader).start();
        converge(&mut world);
    }
}

#[test]
fn a_follower_catches_up_although_the_snapshots_of_all_sources_are_damaged() {
    let (mut world, leader) = durable();
    let away = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    world.node_mut(away).kill();
    add(&mut world, 100, 0);

    for id in [leader, other] {
        take_snapshot(&mut world, id);
        assert!(world.host_mut(id).volume_mut().damage_snapshot(0));
    }

    world.node_mut(away).start();
    converge(&mut world);
    assert_eq!(
        (
            world.running().len(),
            counters(&world, other).snapshots_damaged
        ),
        (3, 1)
    );
}

#[test]
fn a_damaged_wal_is_found_and_replaced() {
    let (mut world, leader) = durable();
    add(&mut world, 100, 0);

    assert!(world.host_mut(leader).volume_mut().damage_record(30));
    world.run_for(11 * SECOND);
    assert!(!world.host(leader).volume().is_damaged());
    assert_eq!(
        (
            counters(&world, leader).wal_damaged,
            counters(&world, leader).scrub_passes
        ),
        (1, 2)
    );

    world.node_mut(leader).kill();
    world.node_mut(leader).start();
    converge(&mut world);
}

/// The leader's WAL is damaged and its disk is full. A follower must not wait for it forever while
/// other nodes can provide a snapshot.
#[test]
fn a_follower_gets_a_snapshot_if_the_leader_can_neither_read_nor_replace_its_wal() {
    let (mut world, leader) = durable();
    let away = leader % 3 + 1;
    add(&mut world, 20, 0);
    world.node_mut(away).kill();
    add(&mut world, 200, 0);

    let volume = world.host_mut(leader).volume_mut();
    volume.set_snapshot_store_full(true);
    assert!(volume.damage_record(100));

    world.node_mut(away).start();
    converge(&mut world);
    assert_eq!(
        (
            counters(&world, leader).wal_damaged,
            counters(&world, away).snapshots_installed
        ),
        (1, 1)
    );
}
