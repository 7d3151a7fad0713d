//! Nodes that lose their tables or run out of disk space.
//!
//! See docs/internals/protocol/snapshots.md#tables and
//! docs/internals/protocol/snapshots.md#disk-space.

use bytes::Bytes;
use hovercraft_core::node::StopReason;
use hovercraft_core::service::table::ByteTable;
use hovercraft_core::service::{BoxError, decode, encode};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use r2p2::Instant;
use simulator::World;
use simulator::world::Squeeze;

use crate::common::{MS, SECOND, config_of, converge, counters, drain};

/// Entries between checkpoints. The WAL retains eight times as many.
const CHECKPOINT_AFTER: usize = 5;

/// Counts how often it has seen each request.
#[derive(Default)]
struct Tally(ByteTable);

impl StateMachine for Tally {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, _: &mut Reply) {
        let count = self.0.get(request).map_or(0, |count| count[0]);
        self.0.set(request, &[count + 1]);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        encode(&self.0).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = decode(snapshot)?;
        Ok(())
    }
}

/// Three durable nodes with small disks, whose WALs have already been compacted.
fn cluster() -> World {
    let mut config = config_of(1, 3);
    config.node.durable = true;
    config.storage.is_small = true;
    config.spares = 2;
    config.node.limits.retention.entries_max = CHECKPOINT_AFTER;
    config.node.limits.snapshots = config
        .node
        .limits
        .snapshots
        .with_checkpoints_after(1 << 20, CHECKPOINT_AFTER as u64);

    let mut world = World::new(config, Tally::default);
    world.elect();
    write(&mut world, 12 * CHECKPOINT_AFTER);
    world
}

fn write(world: &mut World, count: usize) {
    for key in 0..count {
        world
            .client_mut(0)
            .submit(Class::Write, vec![key as u8; 20]);
        drain(world, 0, 1);
        world.run_for(2 * MS);
    }
}

/// Corrupts the tables of `ids`, and waits until their scrubbers notice and they restart without
/// them.
fn lose_tables(world: &mut World, ids: &[u16]) {
    for id in ids {
        assert!(world.host_mut(*id).volume_mut().damage_snapshot(0));
    }

    let is_lost = |world: &World, id: &u16| {
        world
            .node(*id)
            .is_some_and(|node| node.damaged_at().is_some())
    };
    assert!(world.run_until(20 * SECOND, |world| ids.iter().all(|id| is_lost(world, id))));
}

#[test]
fn two_nodes_without_tables_continue_from_the_older_tables_of_the_third() {
    let mut world = cluster();
    world.node_mut(3).kill();
    write(&mut world, 4 * CHECKPOINT_AFTER);

    world.network_mut().isolate(1, &[]);
    lose_tables(&mut world, &[1, 2]);
    world.network_mut().heal();
    assert!(
        !world.run_until(5 * SECOND, |world| world.leader().is_some()),
        "they are passive"
    );
    assert!(
        [1, 2]
            .iter()
            .all(|id| world.applier(*id).unwrap().applied() == 0)
    );

    world.node_mut(3).start();
    write(&mut world, 1);
    converge(&mut world);
    assert_eq!(
        [1, 2, 3].map(|id| counters(&world, id).snapshots_received),
        [1, 1, 0]
    );
    assert_eq!(world.service::<Tally>(1).0.get(&[0; 20]).unwrap()[..], [3]);
}

#[test]
fn nodes_without_tables_elect_no_leader_by_an_outdated_membership() {
    let mut world = cluster();
    for id in [4, 5] {
        assert!(world.run_until(5 * SECOND, |world| matches!(
            world.cluster_mut().admit(id, true),
            Ok(Some(_))
        )));
        assert!(world.run_until(5 * SECOND, |world| world.nodes().members_settled()));
    }
    write(&mut world, 12 * CHECKPOINT_AFTER);

    for id in 1..=5 {
        world.network_mut().isolate(id, &[]);
    }
    lose_tables(&mut world, &[1, 2]);
    for id in 3..=5 {
        world.node_mut(id).kill();
    }
    world.network_mut().heal();
    assert!(
        !world.run_until(3 * SECOND, |world| world.leader().is_some()),
        "two of five are not a majority"
    );

    world.node_mut(5).start();
    write(&mut world, 1);
    converge(&mut world);
}

/// The fault model doesn't promise progress here, so the operator has to choose what to lose.
#[test]
fn without_recent_tables_there_are_no_elections_until_the_operator_recovers_the_intact_node() {
    let mut world = cluster();
    world.node_mut(3).kill();
    write(&mut world, 12 * CHECKPOINT_AFTER);
    world.network_mut().isolate(1, &[]);
    lose_tables(&mut world, &[1, 2]);
    world.network_mut().heal();
    world.node_mut(3).start();

    let terms = |world: &World| [1, 2, 3].map(|id| world.node(id).unwrap().consensus().term());
    let before = terms(&world);
    assert!(!world.run_until(10 * SECOND, |world| world.leader().is_some()));
    assert_eq!(terms(&world), before);

    assert!(
        world.node_mut(1).recover().is_err(),
        "a node without tables has no state to continue from"
    );
    world.node_mut(1).kill();
    world.node_mut(2).kill();
    world.cluster_mut().begin_recovery(3);
    world.node_mut(3).recover().unwrap();
    assert!(world.run_until(5 * SECOND, |world| world.leader() == Some(3)));
    world.run_for(SECOND);
    assert_eq!(world.service::<Tally>(3).0.get(&[0; 20]).unwrap()[..], [1]);
}

#[test]
fn a_node_without_space_for_a_transfer_keeps_its_tables_and_holds_no_log() {
    let mut world = cluster();
    let checkpoint = world
        .node(3)
        .unwrap()
        .snapshots()
        .map(|info| info.index)
        .max();
    world.node_mut(3).kill();
    write(&mut world, 12 * CHECKPOINT_AFTER);

    world
        .host_mut(3)
        .volume_mut()
        .squeeze(Squeeze::Tight, Instant::FAR_FUTURE);
    world.node_mut(3).start();
    world.run_for(2 * SECOND);

    let status = world.node(3).unwrap().status(world.now());
    assert_eq!(status.missing_space.unwrap().bytes, 1);
    assert!(
        world
            .node(3)
            .unwrap()
            .snapshots()
            .map(|info| info.index)
            .max()
            >= checkpoint
    );

    let last = world.node(1).unwrap().applied();
    write(&mut world, 12 * CHECKPOINT_AFTER);
    assert!(
        [1, 2]
            .iter()
            .all(|id| world.node(*id).unwrap().consensus().log().oldest() > last)
    );

    world.host_mut(3).volume_mut().free_space();
    converge(&mut world);
    assert_eq!(counters(&world, 3).snapshots_received, 1);
}

#[test]
fn a_leader_below_its_floor_exits_and_catches_up_when_there_is_space() {
    let mut world = cluster();
    let full = world.leader().unwrap();
    world
        .host_mut(full)
        .volume_mut()
        .squeeze(Squeeze::Leaves(15), Instant::FAR_FUTURE);
    world.run_for(SECOND / 10);
    assert!(matches!(
        world.host(full).stopped(),
        Some(StopReason::Storage(StorageError::Full(_)))
    ));
    write(&mut world, 10);

    world.host_mut(full).volume_mut().free_space();
    world.node_mut(full).start();
    converge(&mut world);
}

#[test]
fn idle_restarts_keep_the_entries_that_a_follower_has_missed() {
    let mut world = cluster();
    world.node_mut(3).kill();
    write(&mut world, 5 * CHECKPOINT_AFTER);
    for _ in 0..3 {
        for id in [1, 2] {
            world.node_mut(id).kill();
            world.node_mut(id).start();
        }
        world.elect();
    }

    world.node_mut(3).start();
    converge(&mut world);
    assert_eq!(counters(&world, 3).snapshots_received, 0);
}
