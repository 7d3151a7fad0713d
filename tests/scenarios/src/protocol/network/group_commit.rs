//! One sync covers all waiting writes, so the leader must not take the wait for a disk for a queue.
//! It must still notice a real one. See docs/internals/protocol/flow-control.md#slow-commits.

use std::time::Duration;

use hovercraft_core::Mode;
use lab::overload::{Experiment, Pace, Setup};
use r2p2::client::Route;
use simulator::Party;
use simulator::world::DiskConfig;

use crate::common::{MS, SECOND, US};

/// Syncs take 0.5 to 10 ms.
const VARYING: DiskConfig = DiskConfig {
    latency: Duration::from_micros(500),
    jitter: Duration::from_micros(9_500),
};

const CALLERS: usize = 512;

fn durable(clients: usize, disk: DiskConfig) -> Setup {
    let mut setup = Setup::new(1, clients, Duration::ZERO);
    setup.datagram_time = 2 * US;
    setup.world.node.durable = true;
    setup.world.disk = disk;
    setup.world.storage.segment_bytes = 4 << 20;
    setup.world.storage.start_crashes = false;
    setup
}

fn set_disks(experiment: &mut Experiment, disk: impl Fn(u32) -> DiskConfig) {
    let world = experiment.world_mut();
    for id in 1..=3 {
        let raft = world.node(id).expect("the node runs").consensus();
        let unsynced = (raft.log().last() - raft.persisted()) as u32;
        world.host_mut(id).volume_mut().set_speed(disk(unsynced));
    }
}

/// Starts the load on `first` disks, and continues it on `disk`. A write has to wait for the
/// running sync and for its own, so two syncs are the ideal.
#[track_caller]
fn assert_three_syncs_per_write(first: DiskConfig, disk: DiskConfig) {
    let setup = durable(CALLERS, first);
    let mut experiment = Experiment::new(&setup);
    let flows = [setup.flow(Pace::InFlight(CALLERS))];
    experiment.offer(&flows, 100 * MS);
    set_disks(&mut experiment, |_| disk);
    experiment.offer(&flows, 1500 * MS);
    let span = experiment.offer(&flows, 500 * MS);

    let measured = experiment.measure(&span, 0);
    let mean_latency = CALLERS as f64 / measured.goodput();
    let syncs = mean_latency / (disk.latency + disk.jitter / 2).as_secs_f64();
    assert!(syncs <= 3.0, "{syncs:.1} syncs per write: {measured}");
}

#[test]
fn many_callers_share_the_syncs_of_slow_disks_that_are_out_of_step() {
    for (latency, jitter) in [(9 * MS, 2 * MS), (7 * MS, 6 * MS)] {
        let disk = DiskConfig { latency, jitter };
        assert_three_syncs_per_write(disk, disk);
    }
}

#[test]
fn many_callers_share_syncs_that_vary_widely() {
    assert_three_syncs_per_write(VARYING, VARYING);
}

#[test]
fn many_callers_share_syncs_that_start_to_vary_under_load() {
    assert_three_syncs_per_write(DiskConfig::default(), VARYING);
}

/// Keeps 2,048 writes ready, and asserts that most of them wait in their clients, where they can
/// still be shed. `adjust` is called every millisecond.
#[track_caller]
fn assert_overload_is_noticed(
    setup: &Setup,
    flight_time_max: Duration,
    goodput_min: f64,
    mut adjust: impl FnMut(&mut Experiment),
) {
    let mut experiment = Experiment::new(setup);
    let flows = [setup.flow(Pace::InFlight(2048))];
    let mut offer = |time: Duration| {
        let start = experiment.world().now();
        while experiment.world().now() < start + time {
            adjust(&mut experiment);
            experiment.offer(&flows, MS);
        }
        start..experiment.world().now()
    };
    offer(3 * SECOND);
    let span = offer(SECOND);

    let measured = experiment.measure(&span, 0);
    assert!(
        measured.flight_time(0.5) < flight_time_max && measured.goodput() > goodput_min,
        "{measured}"
    );
}

/// In `raft` mode, only the commit delay shows the queue, because no client uses these links. They
/// carry about 8,000 writes per second.
#[test]
fn full_links_to_the_followers_are_noticed_although_syncs_vary() {
    let mut setup = durable(16, VARYING);
    setup.world.node.mode = Mode::Raft;
    setup.world.client.fan_out = Route::Sticky;
    setup.len = 1400;
    assert_overload_is_noticed(&setup, 40 * MS, 6_000.0, |experiment| {
        let world = experiment.world_mut();
        let leader = world.leader().expect("a node leads");
        for id in (1..=3).filter(|id| *id != leader) {
            world
                .network_mut()
                .limit_downlink(Party::Node(id), 100_000_000);
        }
    });
}

/// Each write adds 50 µs to its sync, so the disks' own waits grow with the queue.
#[test]
fn exhausted_disk_bandwidth_is_noticed_although_syncs_vary() {
    let setup = durable(16, VARYING);
    assert_overload_is_noticed(&setup, 100 * MS, 6_000.0, |experiment| {
        set_disks(experiment, |unsynced| DiskConfig {
            latency: VARYING.latency + 50 * US * unsynced,
            ..VARYING
        });
    });
}

#[test]
fn a_slow_service_is_noticed_although_syncs_vary() {
    let mut setup = durable(16, VARYING);
    setup.service_time = 200 * US;
    assert_overload_is_noticed(&setup, 40 * MS, 3_500.0, |_| {});
}
