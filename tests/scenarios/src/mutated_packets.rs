//! Captures packets in a running cluster, mutates them, and resends them from the original address.
//!
//! No input from a member, a client or a faulty network may cause a panic. See
//! docs/internals/protocol/invariants.md#no-panics-on-network-input.
//!
//! This covers the node, applier, client, gateway, router and aggregator. [`with_seeds`] explains
//! how to run it for hours.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Mode;
use lab::fuzz::{mutate, with_seeds};
use r2p2::Address;
use r2p2::client::Class;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::registers::Request;
use simulator::world::{
    aggregator_address, client_address, gateway_address, peer_address, request_address,
};
use simulator::{Party, Registers, World, WorldConfig};

/// Number of seeds unless `FUZZ_SECONDS` is set.
const SEEDS: u64 = 6;
/// Number of captured packets to keep.
const SEEN_MAX: usize = 4000;

type Seen = Rc<RefCell<Vec<(Address, Address, Bytes)>>>;

fn address(party: Party, is_internal: bool) -> Option<Address> {
    Some(match party {
        Party::Node(id) if is_internal => peer_address(id),
        Party::Node(id) => request_address(id),
        Party::Client(number) => client_address(number),
        Party::Aggregator(_) => aggregator_address(),
        Party::Gateway => gateway_address(),
        Party::Raw => return None,
    })
}

fn world(rng: &mut SmallRng, seed: u64) -> World {
    let mut config = WorldConfig::new(seed, [1, 3, 3, 3, 5][rng.random_range(0..5)]);
    config.collect = true;
    config.clients = 3;
    config.plain_clients = rng.random_range(0..2);
    config.node.durable = rng.random_bool(0.3);
    config.node.mode =
        [Mode::Hovercraft, Mode::HovercraftPlusPlus, Mode::Raft][rng.random_range(0..3)];
    if config.node.mode == Mode::HovercraftPlusPlus {
        config.aggregators = 1;
    }

    if rng.random_bool(0.3) {
        config.gateway = Some(Default::default());
    } else if rng.random_bool(0.15) {
        config.router = Some(Default::default());
        config.node.mode = Mode::Unreplicated;
        config.aggregators = 0;
        config.plain_clients = 3;
        config.node.durable = false;
    }

    config.client.direct_reads = rng.random_bool(0.3);
    if rng.random_bool(0.5) {
        config.node.digest_key = r2p2::DigestKey::new([7; 16]);
    }
    config.unicast = rng.random_bool(0.3);
    World::new(config, Registers::default)
}

/// Runs one cluster. Its members appear to lie, so it may stop or diverge, but it must not panic.
fn run(seed: u64) {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let mut world = world(rng, seed);

    let seen = Seen::default();
    let heard = Rc::clone(&seen);
    world.network_mut().lose_when(move |flight| {
        let is_internal = flight.packet.get(2).is_some_and(|class| class >> 4 == 7);
        if let (Some(from), Some(to)) = (
            address(flight.from, is_internal),
            address(flight.to, is_internal),
        ) {
            let mut heard = heard.borrow_mut();
            if heard.len() >= SEEN_MAX {
                heard.swap_remove(0);
            }
            heard.push((from, to, flight.packet.clone()));
        }
        false
    });

    world.run_for(Duration::from_millis(150));
    for step in 0..600 {
        // Provoke votes, snapshots and membership changes, so that we can mutate those too.
        let node = rng.random_range(1..=world.hosts());
        match rng.random_range(0..150) {
            0 => _ = world.cluster_mut().request_transfer(None),
            1 => _ = world.node_mut(node).take_snapshot(),
            2 => world.network_mut().isolate(node, &[]),
            3..=5 => world.network_mut().reconnect(),
            6 if step > 300 => _ = world.cluster_mut().remove(node),
            _ => {}
        }

        if step % 3 == 0 {
            for client in 0..3 {
                _ = world.client_mut(client).try_submit(
                    Class::Write,
                    Request::Add(rng.random_range(0..5), 1).encode(),
                );
                _ = world
                    .client_mut(client)
                    .try_submit(Class::Read, Request::Get(1).encode());
                world.client_mut(client).take_completions();
            }
        }

        for _ in 0..4 {
            let seen = seen.borrow();
            if seen.is_empty() {
                break;
            }
            // Recent packets are the most likely to match the nodes' current state.
            let oldest = if rng.random_bool(0.8) {
                seen.len().saturating_sub(60)
            } else {
                0
            };
            let (from, to, packet) = &seen[rng.random_range(oldest..seen.len())];
            let other = &seen[rng.random_range(0..seen.len())].2;
            world
                .network_mut()
                .send_raw(*from, *to, mutate(rng, packet, other));
        }

        world.run_for(Duration::from_micros(rng.random_range(10..1500)));
        if world.observer().violation().is_some() || world.running().is_empty() {
            return;
        }
    }
}

#[test]
fn mutated_packets_cause_no_panic() {
    with_seeds(SEEDS, run);
}
