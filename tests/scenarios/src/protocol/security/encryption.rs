//! Keys are rotated while a client keeps its old one. Every process here uses real packet
//! protectors.
//!
//! See docs/internals/protocol/keys.md.

use std::time::Duration;

use hovercraft_multicast::gateway::GatewayConfig;
use simulator::registers::Request;
use simulator::world::Rotation;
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
    world
        .seals_mut()
        .expect("the world has seals")
        .rotate(step)
        .expect("the steps are in order");
    world.cluster_mut().install_keys(Party::Gateway);
    for id in 1..=3 {
        world.cluster_mut().install_keys(Party::Node(id));
        world.node_mut(id).kill();
        world.node_mut(id).start();
        world.elect();
        converge(world);
    }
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
