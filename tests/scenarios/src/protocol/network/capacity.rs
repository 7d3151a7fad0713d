//! Networks and hosts with limited capacity, where load fills queues and sockets until they drop
//! datagrams.

use std::time::Duration;

use crate::common::{
    Cluster, MS, SECOND, US, begin, call, cluster, converge, drain, last, term_of, value,
};
use r2p2::client::Class;
use simulator::registers::Request;
use simulator::{Latency, NetworkConfig};

/// Submits `count` increments at once, and returns how long it takes to answer them all.
fn burst(world: &mut Cluster, count: u64) -> Duration {
    let before = world.now();
    for _ in 0..count {
        begin(world, 0, Request::Add(1, 1));
    }

    let mut replies: Vec<u64> = drain(world, 0, count as usize).iter().map(value).collect();
    replies.sort_unstable();
    let first = replies[0];
    assert_eq!(
        replies,
        (first..first + count).collect::<Vec<u64>>(),
        "each increment takes effect once"
    );
    world.now().since(before)
}

/// An operation takes four one-way trips: the request, the Append, the acknowledgement and the
/// reply. Nothing else takes any time.
#[test]
fn with_constant_latency_an_operation_takes_four_times_that() {
    let mut world = cluster(3, |config| {
        config.network.latency = Latency::Constant(7 * US)
    });
    let leader = world.elect();
    call(&mut world, 0, Request::Add(1, 1));

    for _ in 0..20 {
        let time = burst(&mut world, 1);
        assert!(time >= 4 * 7 * US, "{time:?}");
        // A follower that replies must first wait for the commit notice, which is one more trip.
        assert!(time <= 6 * 7 * US, "{time:?}");
    }

    assert_eq!(world.leader(), Some(leader));
    converge(&mut world);
}

/// A slow link delays a request in proportion to its size.
#[test]
fn a_slow_link_delays_long_requests() {
    let mut world = cluster(3, |config| {
        config.network.bandwidth = Some(100_000_000);
        config.network.latency = Latency::Constant(10 * US);
    });
    world.elect();
    call(&mut world, 0, Request::Add(1, 1));

    let time_of = |world: &mut Cluster, len: usize| {
        let mut body = Request::Add(1, 1).encode().to_vec();
        body.resize(len, 0);
        let before = world.now();
        world.client_mut(0).submit(Class::Write, body);
        drain(world, 0, 1);
        world.now().since(before)
    };

    let short = time_of(&mut world, 100);
    let long = time_of(&mut world, 10_100);
    // 10,000 bytes take 800 µs on the client's link, and the last packet takes 80 to 120 µs on the
    // receiver's.
    assert!(long > short + 800 * US, "{short:?} and {long:?}");
    assert!(long < short + 2 * 800 * US, "{short:?} and {long:?}");
    assert_eq!(world.observer().faults().overflowed, 0);
    converge(&mut world);
}

/// A burst overflows the sender's queue. The excess is dropped and counted, then retransmitted and
/// executed once.
#[test]
fn a_burst_overflows_a_short_queue_and_ends_all_the_same() {
    let mut world = cluster(3, |config| {
        config.network.bandwidth = Some(100_000_000);
        config.network.queue_max = 8 << 10;
    });
    world.elect();

    burst(&mut world, 500);
    assert!(world.observer().faults().overflowed > 0);
    assert_eq!(
        world.observer().faults().lost + world.observer().faults().cut,
        0,
        "overflows are counted separately from other losses"
    );
    assert_eq!(world.network().lost(), world.observer().faults().overflowed);
    converge(&mut world);
}

/// Nodes need 50 µs per datagram, so requests overflow their client sockets. Peer messages use a
/// separate socket, so the leader stays.
#[test]
fn overload_fills_the_sockets_of_slow_nodes() {
    let mut world = cluster(3, |config| {
        config.network.processing = 50 * US;
        config.network.socket_max = 64 << 10;
        config.client.timeout = 60 * SECOND;
        config.client.congestion_control = false;
    });
    let leader = world.elect();
    let term = term_of(&world, leader);

    burst(&mut world, 1);
    assert_eq!(world.observer().faults().overflowed, 0);

    burst(&mut world, 1000);
    assert!(world.observer().faults().overflowed > 0);
    assert_eq!(
        term_of(&world, leader),
        term,
        "overload by clients causes no election"
    );
    converge(&mut world);
}

/// When one node is slow, the others answer instead.
#[test]
fn a_slow_node_does_not_slow_down_the_others() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();
    let fast = burst(&mut world, 300);

    let slow = (1..=3).find(|id| *id != leader).unwrap();
    world.host_mut(slow).settings_mut().processing = Some(100 * US);
    let behind = burst(&mut world, 300);
    assert!(last(&world, slow) <= last(&world, leader));
    assert!(behind < 20 * fast + 40 * MS, "{fast:?} and {behind:?}");

    world.host_mut(slow).settings_mut().processing = None;
    converge(&mut world);
}

/// Datagrams for a paused node queue up in its sockets until they're full.
#[test]
fn a_paused_nodes_sockets_fill_up() {
    let mut world = cluster(3, |config| config.network.socket_max = 16 << 10);
    let leader = world.elect();
    let paused = (1..=3).find(|id| *id != leader).unwrap();

    world.node_mut(paused).pause();
    for _ in 0..5 {
        burst(&mut world, 30);
    }
    let overflowed = world.observer().faults().overflowed;
    assert!(overflowed > 0);

    world.node_mut(paused).resume();
    converge(&mut world);
    assert_eq!(world.node(paused).unwrap().applied(), last(&world, leader));
}

#[test]
fn every_kind_of_latency_is_survived() {
    let max = 30 * MS;
    let latencies = [
        Latency::Constant(500 * US),
        Latency::jittered(10 * US, 3 * MS),
        Latency::LogNormal {
            median: 100 * US,
            sigma: 1.5,
            max,
        },
        Latency::HeavyTail { min: 20 * US, max },
    ];
    for latency in latencies {
        for in_order in [false, true] {
            let network = NetworkConfig {
                latency,
                in_order,
                spikes: 0.01,
                spike: 20 * MS,
                reorder: 0.05,
                reorder_by: 2 * MS,
                ..NetworkConfig::default()
            };
            let mut world = cluster(5, |config| config.network = network);
            world.elect();
            burst(&mut world, 200);
            converge(&mut world);
            assert_eq!(world.network().lost(), 0, "{network}");
        }
    }
}
