//! Simulated clusters behind a gateway.
//!
//! See docs/internals/protocol/flow-control.md.

use std::time::Duration;

use crate::common::{Cluster, MS, SECOND, US, call, class_of, cluster_of, converge};
use hovercraft_core::client::GATEWAY_BYPASS_TIMEOUTS;
use hovercraft_multicast::gateway::GatewayConfig;
use prerequisites::sample;
use r2p2::client::Outcome;
use simulator::registers::Request::{Add, Get};
use simulator::swarm::{self, Case, Options, Verdict};
use simulator::{Party, WorldConfig};

fn behind_a_gateway(
    seed: u64,
    in_flight_max: usize,
    adapt: impl FnOnce(&mut WorldConfig),
) -> Cluster {
    cluster_of(seed, 3, |config| {
        config.gateway = Some(GatewayConfig {
            in_flight_max,
            ..GatewayConfig::default()
        });
        config.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
        adapt(config);
    })
}

/// Submits `each` operations on every client, and returns how many are answered within 20 s.
fn answered(world: &mut Cluster, clients: usize, each: u64) -> u64 {
    for _ in 0..each {
        for client in 0..clients {
            let request = Add(1, 1);
            world
                .client_mut(client)
                .submit(class_of(request), request.encode());
        }
    }

    let mut sum = 0;
    let total = each * clients as u64;
    world.run_until(20 * SECOND, |world| {
        for client in 0..clients {
            let ended = world.client_mut(client).take_completions();
            sum += ended
                .iter()
                .filter(|(_, ended)| matches!(ended.outcome, Outcome::Ok(_)))
                .count() as u64;
        }
        sum >= total
    });
    sum
}

#[test]
fn every_request_passes_the_gateway_and_returns_its_credit() {
    for unicast in [false, true] {
        let mut world = behind_a_gateway(1, 1024, |config| {
            config.clients = 4;
            config.unicast = unicast;
        });
        world.elect();
        assert_eq!(answered(&mut world, 4, 50), 200);
        converge(&mut world);
        assert_eq!(call(&mut world, 0, Get(1)), 200);
        world.run_for(100 * MS);

        let gateway = world.gateway().unwrap();
        let credits = gateway.credits();
        // 200 writes, one session for each of the 4 clients, and the last read.
        assert_eq!(
            (
                credits.credits_charged,
                credits.credits_expired,
                gateway.in_flight()
            ),
            (205, 0, 0)
        );
        assert_eq!(gateway.gateway_counters().requests_refused, 0);
    }
}

#[test]
fn excess_requests_are_refused_and_succeed_when_retransmitted() {
    let mut world = behind_a_gateway(2, 2, |config| config.clients = 8);
    world.elect();
    assert_eq!(answered(&mut world, 8, 20), 160);
    assert_eq!(call(&mut world, 0, Get(1)), 160);
    assert!(world.gateway().unwrap().gateway_counters().requests_refused > 0);
}

#[test]
fn without_feedback_credits_return_at_the_deadline() {
    let mut world = behind_a_gateway(3, 4, |config| {
        config.gateway.as_mut().unwrap().credit_deadline = 20 * MS;
    });
    world.elect();
    world
        .network_mut()
        .lose_when(|flight| flight.what == "feedback");
    assert_eq!(answered(&mut world, 1, 20), 20);

    world.run_for(100 * MS);
    let gateway = world.gateway().unwrap();
    assert_eq!(
        (gateway.in_flight(), gateway.credits().credits_returned),
        (0, 0)
    );
    assert!(gateway.credits().credits_expired >= 20);
}

#[test]
fn clients_bypass_a_dead_gateway() {
    let mut world = behind_a_gateway(4, 1024, |_| {});
    world.elect();
    assert_eq!(answered(&mut world, 1, 5), 5);
    world.gateway_mut().kill();
    assert_eq!(answered(&mut world, 1, 5), 5);
    world.gateway_mut().start();
    assert_eq!(answered(&mut world, 1, 5), 5);
    assert_eq!(call(&mut world, 0, Get(1)), 15);
}

#[test]
fn credits_held_by_a_dead_replier_return() {
    let mut world = behind_a_gateway(5, 8, |config| config.clients = 4);
    let leader = world.elect();
    assert_eq!(answered(&mut world, 4, 5), 20);

    let victim = (1..=3).find(|id| *id != leader).unwrap();
    world
        .network_mut()
        .lose_when(move |flight| flight.from == Party::Node(victim) && flight.what == "feedback");
    for client in 0..4 {
        world
            .client_mut(client)
            .submit(class_of(Add(1, 1)), Add(1, 1).encode());
    }
    world.run_for(50 * US);
    world.node_mut(victim).kill();
    assert!(
        answered(&mut world, 4, 20) >= 80,
        "operations submitted before the node died are answered too"
    );

    world.run_for(2 * SECOND);
    assert_eq!(world.gateway().unwrap().in_flight(), 0);
}

#[test]
fn swarm_runs_behind_gateways_are_clean() {
    for number in sample(0..20, 2) {
        let mut options = Options::generate(swarm::seed_of(11, number));
        options.frontend.gateway = Some(GatewayConfig {
            in_flight_max: [1, 3, 10, 1024][number as usize % 4],
            credit_deadline: Duration::from_millis([20, 100, 1_000][number as usize % 3]),
            delay_target: number.is_multiple_of(5).then_some(5 * MS),
            ..GatewayConfig::default()
        });
        let report = lab::swarm::registers()
            .run_options(&Case::of(options.seed), &options, None)
            .0;
        assert_eq!(report.verdict, Verdict::Clean, "{options}");
    }
}
