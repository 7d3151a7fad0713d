//! Keys are rotated while a client keeps its old one. Every process here uses real packet
//! protectors.
//!
//! See docs/internals/protocol/keys.md.

use std::time::Duration;

use hovercraft_core::Revocation;
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::wire::KeyEpochs;
use simulator::registers::Request;
use simulator::world::{Rotation, client_number};
use simulator::{Party, World};

use crate::common::{begin, call, cluster, converge};

/// Three durable nodes behind a gateway, with a client that has written once.
fn sealed() -> World {
    let mut world = cluster(3, |config| {
        config.seals = true;
        config.node.durable = true;
        config.gateway = Some(GatewayConfig::default());
        config.clients = 2;
        config.client.fan_out = r2p2::client::Route::Group;
    });
    world.elect();
    assert_eq!(call(&mut world, 1, Request::Add(0, 1)), 1);
    world
}

/// Performs one step of a key rotation, and restarts the nodes in turn.
fn rotate(world: &mut World, step: Rotation) {
    begin_step(world, step);
    for id in 1..=3 {
        restart(world, id);
    }
}

fn begin_step(world: &mut World, step: Rotation) {
    world
        .seals_mut()
        .expect("the world has seals")
        .rotate(step)
        .expect("the steps are in order");
    world.cluster_mut().install_keys(Party::Gateway);
}

fn restart(world: &mut World, id: u16) {
    world.cluster_mut().install_keys(Party::Node(id));
    world.node_mut(id).kill();
    world.node_mut(id).start();
    world.elect();
    converge(world);
}

/// Long enough for the leader to hear from every running member, and to commit new settings.
const SETTLE: Duration = Duration::from_millis(300);

fn revoke_client_1(world: &mut World) {
    let key = client_number("client-1");
    world.run_for(SETTLE);
    world
        .cluster_mut()
        .command(|node, now| node.revoke_key(now, key))
        .expect("the leader accepts");
}

/// Returns the epochs in which client 1 is revoked, or `None` if it isn't listed.
fn revoked_epochs(world: &mut World) -> Option<KeyEpochs> {
    world.run_for(SETTLE);
    let leader = world.elect();
    let log = world
        .node(leader)
        .expect("the leader runs")
        .consensus()
        .log();
    log.settings().revoked.first().map(Revocation::epochs)
}

#[test]
fn a_revocation_lasts_until_the_last_member_has_dropped_its_epoch() {
    let mut world = sealed();
    revoke_client_1(&mut world);
    assert_eq!(revoked_epochs(&mut world), Some(KeyEpochs::only(1)));
    rotate(&mut world, Rotation::Add);
    rotate(&mut world, Rotation::Use);

    begin_step(&mut world, Rotation::Drop);
    restart(&mut world, 1);
    restart(&mut world, 2);
    // The leader has dropped the epoch, but node 3 is silent, and then returns with its old file.
    world.node_mut(3).kill();
    world.elect();
    assert_eq!(revoked_epochs(&mut world), Some(KeyEpochs::only(1)));
    world.node_mut(3).start();
    assert_eq!(revoked_epochs(&mut world), Some(KeyEpochs::only(1)));

    restart(&mut world, 3);
    assert_eq!(revoked_epochs(&mut world), None);
}

#[test]
fn a_revocation_covers_an_epoch_that_only_a_follower_accepts() {
    let mut world = sealed();
    let follower = world.elect() % 3 + 1;
    begin_step(&mut world, Rotation::Add);
    restart(&mut world, follower);

    revoke_client_1(&mut world);
    let both = KeyEpochs::only(1).union(KeyEpochs::only(2));
    assert_eq!(revoked_epochs(&mut world), Some(both));
}

#[test]
fn the_session_of_an_idle_client_moves_to_its_new_key() {
    let mut world = sealed();
    let session = world
        .client(1)
        .core()
        .session()
        .expect("the client has written");
    rotate(&mut world, Rotation::Add);
    rotate(&mut world, Rotation::Use);
    world.cluster_mut().install_keys(Party::Client(1));
    world.run_for(10 * SETTLE);

    let owner = world.applier(1).unwrap().sessions().owner(session).unwrap();
    assert_eq!(
        (owner.key(), owner.key_epoch()),
        (client_number("client-1"), 2)
    );
}

#[test]
fn a_client_is_served_during_a_replacement_of_keys_only_if_it_gets_a_new_key() {
    let mut world = sealed();
    rotate(&mut world, Rotation::Add);
    assert_eq!(call(&mut world, 1, Request::Add(0, 1)), 2);

    rotate(&mut world, Rotation::Use);
    assert_eq!(call(&mut world, 0, Request::Add(0, 1)), 3);

    world.cluster_mut().install_keys(Party::Client(1));
    rotate(&mut world, Rotation::Drop);
    begin(&mut world, 0, Request::Add(0, 100));
    world.run_for(Duration::from_millis(300));
    assert!(
        !world.clients().has_completions_of(0)
            && world.counter_totals()["protector_refused_unknown_key"] > 0
    );
    assert_eq!(call(&mut world, 1, Request::Add(0, 1)), 4);
}
