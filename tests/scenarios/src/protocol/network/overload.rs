//! Nodes report overload and outages, and where requests wait.
//!
//! Most scenarios make one resource scarce. Under light load, no node may report overload. Under
//! heavy load, the leader must report it continuously while all nodes stay ready, and stop within
//! three seconds after the load ends. See docs/internals/protocol/flow-control.md.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Mode;
use hovercraft_core::consensus::Role;
use hovercraft_core::node::{STALL_MAX, StatusReport, Waits};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::client::{Class, Route};
use simulator::registers::Request::Add;
use simulator::world::DiskConfig;
use simulator::{Latency, Party};

use crate::common::MS;

const CLIENTS: usize = 16;
/// Size of a request that fits in one datagram.
const SHORT: usize = 24;

fn cluster(nodes: u16) -> Setup {
    Scenario::cluster(nodes).clients(CLIENTS).with(|config| {
        config.node.timing.tick = 10 * MS;
        config.read_batch_max = 4;
        // Few entries in flight are enough for a stall, which keeps the runs short.
        config.node.limits.replier_queue_max = 8;
    })
}

fn alone() -> Setup {
    cluster(1).with(|config| {
        config.node.mode = Mode::Unreplicated;
        config.client.fan_out = Route::Sticky;
    })
}

fn status(s: &Scenario, id: u16) -> StatusReport {
    s.node(id)
        .expect("the node runs")
        .status(s.local_now(Party::Node(id)))
}

/// Returns the leader, or the unreplicated node.
fn leader(s: &Scenario) -> u16 {
    let leads = |id: &u16| s.node(*id).is_some_and(|node| node.role() == Role::Leader);
    s.running().into_iter().find(leads).expect("a node leads")
}

/// Keeps `each` requests of `len` bytes in flight on each of the first `clients`, for `tenths` of a
/// second. Returns whether the leader reports overload after each tenth.
fn offer(
    s: &mut Scenario,
    (clients, each): (usize, usize),
    len: usize,
    tenths: usize,
) -> Vec<bool> {
    let mut body = Add(1, 1).encode().to_vec();
    body.resize(len, 0);
    let body = Bytes::from(body);
    let first = leader(s);

    let verdict = |_| {
        for _ in 0..100 {
            for client in 0..clients {
                s.client_mut(client).take_completions();
                let missing = each.saturating_sub(s.client(client).outstanding());
                s.client(client)
                    .begin_many(missing, (Class::Write, body.clone()));
            }
            s.run_for(MS);
        }

        assert_eq!(leader(s), first);
        for report in s.running().into_iter().map(|id| status(s, id)) {
            assert_eq!(report.unready(), None);
            assert!(report.is_serving);
            assert!(
                report.node == u32::from(first) || !report.is_overloaded,
                "only the leader reports overload"
            );
        }

        let counters = s.counters(first);
        let counts = [
            counters.requests_received,
            counters.requests_marked,
            counters.requests_over_full_link,
        ];
        println!("received, marked, over a full link: {counts:?}");
        status(s, first).is_overloaded
    };
    (0..tenths).map(verdict).collect()
}

/// Overloads the cluster, and returns each node's waits under that load, leader first.
#[track_caller]
fn overload(mut s: Scenario, len: usize) -> Vec<Waits> {
    assert_eq!(s.add(1, 1), 1);
    s.run_for(100 * MS);
    assert_eq!(
        offer(&mut s, (1, 1), len, 10),
        [false; 10],
        "one request at a time"
    );

    let heavy = offer(&mut s, (CLIENTS, 16), len, 40);
    // Clients only report a full link once they stop retransmitting, which can take a second.
    assert_eq!(heavy[25..], [true; 15], "{heavy:?}");

    let mut ids = s.running();
    ids.sort_by_key(|id| *id != leader(&s));
    let waits = ids.into_iter().map(|id| status(&s, id).waits).collect();

    s.until("the clients have sent everything", |world| {
        world
            .clients()
            .iter()
            .all(|client| client.outstanding() == 0)
    });
    assert_eq!(offer(&mut s, (1, 1), len, 30).last(), Some(&false));
    waits
}

fn with_slow_services(setup: Setup) -> Scenario {
    let mut s = setup.registers();
    for id in s.running() {
        s.host_mut(id).settings_mut().service_time = MS / 2;
    }
    s
}

#[test]
fn slow_services_show_in_the_service_wait() {
    let waits = overload(with_slow_services(cluster(3)), SHORT);
    assert!(
        waits[0].service_us >= 1000 && waits[0].disk_us == 0,
        "{waits:?}"
    );
}

#[test]
fn a_leader_that_cannot_read_its_socket_shows_a_socket_wait() {
    let setup = cluster(3).with(|config| {
        config.node.durable = true;
        config.disk.latency = 6 * MS;
        config.node.limits.replier_queue_max = 256;
    });
    let mut s = setup.registers();
    let leader = s.elect();
    s.host_mut(leader).settings_mut().processing = Some(MS / 2);
    let waits = overload(s, SHORT);
    assert!(waits[0].socket_us >= 1000, "{waits:?}");
}

/// The leader's own disk is fast, so all it sees is late acknowledgements.
#[test]
fn slow_disks_of_the_followers_show_in_their_disk_waits() {
    let mut s = cluster(3).durable().registers();
    let [_, followers @ ..] = s.cast::<3>();
    for id in followers {
        s.host_mut(id).volume_mut().set_speed(DiskConfig {
            latency: 10 * MS,
            jitter: MS,
        });
    }
    let waits = overload(s, SHORT);
    assert!(
        waits[0].disk_us < 5000 && waits[1].disk_us >= 9000,
        "{waits:?}"
    );
}

#[test]
fn long_requests_on_a_narrow_link_are_an_overload() {
    let setup = cluster(3).with(|config| config.network.bandwidth = Some(20_000_000));
    overload(setup.registers(), 4000);
}

#[test]
fn distant_followers_are_an_overload() {
    let setup = cluster(3).with(|config| {
        config.node.durable = true;
        config.network.latency = Latency::jittered(5 * MS, MS / 100);
        config.node.limits.window_entries_max = 24;
    });
    overload(setup.registers(), SHORT);
}

#[test]
fn an_unreplicated_node_reports_overload() {
    overload(with_slow_services(alone()), SHORT);
    let narrow = alone().with(|config| config.network.bandwidth = Some(20_000_000));
    overload(narrow.registers(), 4000);
}

#[test]
#[ignore = "second tier"]
fn followers_that_wait_for_a_cpu_are_an_overload() {
    let mut s = cluster(3).registers();
    let [_, followers @ ..] = s.cast::<3>();
    for id in followers {
        s.host_mut(id).settings_mut().processing = Some(MS / 2);
    }
    let verdicts = offer(&mut s, (CLIENTS, 16), SHORT, 25);
    assert_eq!(verdicts[15..], [true; 10], "{verdicts:?}");
}

/// The client holds back most requests, so the leader sees only a few per period.
#[test]
fn a_client_that_holds_long_requests_back_for_a_narrow_link_shows_the_overload() {
    let mut s = cluster(3)
        .with(|config| config.network.bandwidth = Some(5_000_000))
        .registers();
    s.elect();
    let verdicts = offer(&mut s, (1, 16), 50_000, 40);
    assert_eq!(verdicts[25..], [true; 15], "{verdicts:?}");
}

fn set_disk(s: &mut Scenario, id: u16, latency: Duration) {
    s.host_mut(id).volume_mut().set_speed(DiskConfig {
        latency,
        jitter: Duration::ZERO,
    });
}

/// Equally slow disks must not pass leadership around in circles. See
/// docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.
#[test]
fn disks_that_stall_in_turn_move_no_leader_and_a_frozen_one_does() {
    let mut s = cluster(3).durable().registers();
    let [first, a, b] = s.cast();

    for id in [a, b, first] {
        set_disk(&mut s, id, 1300 * MS);
        s.client(0).begin(Add(1, 1));
        s.run_for(100 * MS);
        set_disk(&mut s, id, MS);
        s.run_for(1500 * MS);
    }
    assert_eq!(
        (leader(&s), s.counters(first).leadership_transferred_hang),
        (first, 0)
    );

    set_disk(&mut s, first, 60_000 * MS);
    s.client(0).begin(Add(1, 1));
    s.run_for(3000 * MS);
    assert_ne!(leader(&s), first);
    assert_eq!(s.counters(first).leadership_transferred_hang, 1);
}

/// The disks work for 300 ms between stalls, like a growing WAL on a throttled device.
#[test]
fn disks_that_stall_for_seconds_are_an_overload() {
    let mut s = cluster(3).durable().registers();
    s.elect();

    let mut verdicts = Vec::new();
    for _ in 0..4 {
        for (latency, tenths) in [(10 * MS, 3), (1500 * MS, 1), (10 * MS, 14)] {
            for id in 1..=3 {
                set_disk(&mut s, id, latency);
            }
            verdicts.extend(offer(&mut s, (4, 16), SHORT, tenths));
        }
    }
    assert_eq!(verdicts[42..], [true; 30], "{verdicts:?}");
}

fn serving(s: &Scenario) -> Vec<bool> {
    s.running()
        .into_iter()
        .map(|id| status(s, id).is_serving)
        .collect()
}

#[test]
fn an_idle_cluster_serves_and_one_whose_disks_freeze_does_not() {
    let mut s = cluster(3).durable().registers();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(2 * STALL_MAX);
    assert_eq!(serving(&s), [true; 3]);

    for id in 1..=3 {
        set_disk(&mut s, id, 2 * STALL_MAX);
    }
    s.client(0).begin(Add(1, 1));
    s.run_for(STALL_MAX + 500 * MS);
    assert_eq!(serving(&s), [false; 3]);

    for id in 1..=3 {
        set_disk(&mut s, id, MS);
    }
    s.run_for(3 * STALL_MAX);
    assert_eq!(serving(&s), [true; 3]);
}

#[test]
fn an_idle_leader_serves_only_with_a_majority() {
    let mut s = cluster(3).registers();
    let [_, a, b] = s.cast();
    s.node_mut(a).kill();
    s.run_for(2 * STALL_MAX);
    assert_eq!(serving(&s), [true; 2]);

    s.node_mut(b).kill();
    s.run_for(STALL_MAX);
    assert_eq!(serving(&s), [false]);
}

#[test]
fn an_unreplicated_node_serves_until_its_service_hangs() {
    let mut s = alone().registers();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(2 * STALL_MAX);

    s.host_mut(1).settings_mut().service_time = 2 * STALL_MAX;
    s.client(0).begin(Add(1, 1));
    s.run_for(500 * MS);
    assert_eq!(serving(&s), [true], "idle time is not a stall");
    s.run_for(STALL_MAX);
    assert_eq!(serving(&s), [false]);
}
