//! Congestion control schedules that the swarm rarely or never generates.
//!
//! Clients time out, pause, or run into their own bursts and copies. See
//! docs/internals/protocol/flow-control.md.

use std::time::Duration;

use hovercraft_core::Mode;
use lab::Scenario;
use lab::overload::{Experiment, Flow, Pace, SHORT, Setup};
use prerequisites::sample;
use r2p2::client::{Class, Outcome, Route};
use simulator::registers::Request::{Add, Get};
use simulator::{Party, Registers};

use crate::common::{MS, SECOND, US};

/// The leader drops a request whose client has timed out, but an entry that is already ordered
/// still runs.
///
/// 1. The first write fills the leader's window, and takes longer to execute than the client waits.
/// 2. The second write stays in the leader's queue until the client abandons it.
#[test]
fn the_leader_orders_no_request_that_was_given_up_in_its_queue() {
    let setup = Scenario::cluster(3).with(|config| {
        config.client.timeout = 20 * MS;
        config.node.limits.window_entries_max = 1;
    });
    let mut s = setup.registers();
    let [leader, ..] = s.cast::<3>();
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    for id in 1..=3 {
        s.host_mut(id).settings_mut().service_time = 80 * MS;
    }
    s.client(0).begin_many(2, Add(1, 1));
    assert!(
        s.client(0)
            .end(2)
            .iter()
            .all(|completion| completion.outcome == Outcome::Unknown)
    );

    s.run_for(400 * MS);
    assert_eq!(s.service::<Registers>(leader).value(1), 2);
    assert!(s.counters(leader).requests_refused_abandoned > 0);
}

/// None of a client's writes are answered, as if the cluster were far behind, so it pauses for
/// longer than its session's expiry. Keep-alives must not wait for the pause, or a lock holder
/// would lose its locks.
#[test]
fn a_client_that_pauses_keeps_its_session() {
    let setup = Scenario::cluster(3).with(|config| {
        config.client.timeout = 600 * MS;
        config.client.session_expiry = Some(200 * MS);
    });
    let mut s = setup.registers();
    let [leader, ..] = s.cast::<3>();
    assert_eq!(s.add(1, 1), 1);

    let write = Add(1, 1).encode();
    s.lose("request")
        .which(move |flight| flight.packet.ends_with(&write));
    // The first timeout doesn't cause a pause yet.
    for _ in 0..2 {
        assert_eq!(s.client(0).call(Add(1, 1)), Outcome::Unknown);
    }
    assert!(
        s.clients()
            .iter()
            .all(|client| client.core().window() < 1.0),
        "the client does not pause"
    );

    s.run_for(1_000 * MS);
    assert_eq!(
        s.applier(leader)
            .expect("the leader runs")
            .sessions()
            .counters()
            .expired,
        0
    );
}

/// Keep-alives take effect, but their replies are lost. The client must not discard its session,
/// and its locks with it.
#[test]
fn a_client_keeps_a_session_whose_keep_alives_get_no_replies() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.client.session_expiry = Some(200 * MS))
        .registers();
    let [leader, ..] = s.cast::<3>();
    assert_eq!(s.add(1, 1), 1);

    let lost = s.lose("response");
    s.run_for(300 * MS);
    s.client(0).begin(Add(1, 1));
    s.run_for(300 * MS);
    s.stop(&lost);

    assert_eq!(s.client(0).values(1), [2]);
    assert!(
        s.clients()
            .iter()
            .all(|client| client.core().counters().sessions_opened == 1)
    );
    assert_eq!(
        s.applier(leader)
            .expect("the leader runs")
            .sessions()
            .counters()
            .expired,
        0
    );
}

/// Keeps 200 operations ready in each client, and asserts that they queue there rather than in the
/// cluster.
fn assert_short_queue(mut setup: Setup, goodput_min: f64) {
    // Timeouts also shrink the window, which would hide a missing congestion signal.
    setup.world.client.retransmit_min = 500 * MS;
    let mut experiment = Experiment::new(&setup);
    let flows = [setup.flow(Pace::InFlight(200))];
    experiment.offer(&flows, 800 * MS);
    let span = experiment.offer(&flows, 200 * MS);

    let measured = experiment.measure(&span, 0);
    assert!(
        measured.flight_time(0.5) < 15 * MS && measured.goodput() > goodput_min,
        "{measured}"
    );
}

/// The service is the bottleneck, so requests queue after they commit.
#[test]
fn clients_slow_down_for_a_queue_before_the_service() {
    assert_short_queue(Setup::new(1, 4, MS / 2), 1_500.0);
}

/// The CPU is the bottleneck, so requests queue in the node's sockets.
#[test]
fn clients_slow_down_for_a_queue_in_the_socket() {
    let mut setup = Setup {
        datagram_time: MS / 5,
        ..Setup::new(1, 4, Duration::ZERO)
    };
    setup.world.nodes = 1;
    setup.world.read_batch_max = 8;
    assert_short_queue(setup, 1_500.0);
}

/// A link is the bottleneck, and its queue is too long to drop anything. No request is marked.
#[test]
fn clients_slow_down_for_a_queue_in_the_network() {
    let mut setup = Setup {
        len: 1_200,
        ..Setup::new(1, 4, Duration::ZERO)
    };
    setup.world.nodes = 1;
    setup.world.network.bandwidth = Some(20_000_000);
    assert_short_queue(setup, 1_200.0);
}

/// Changes `setup` to a single unreplicated node.
fn alone(mut setup: Setup) -> Setup {
    setup.world.nodes = 1;
    setup.world.node.mode = Mode::Unreplicated;
    setup.world.client.fan_out = Route::Sticky;
    setup
}

/// If every request were ordered just before its deadline, none would be answered in time.
///
/// The service takes 25 ms, and 300 clients offer 18 times its capacity. They time out after a
/// second, so even their longest pauses leave it overloaded. The nodes learn how slow the service
/// is from the first requests.
#[test]
fn a_slow_service_answers_hundreds_of_clients_in_time() {
    let mut writes = Setup::new(1, 300, 25 * MS);
    writes.world.client.timeout = 1000 * MS;
    let mut direct_reads = Setup {
        class: Class::Read,
        ..writes.clone()
    };
    direct_reads.world.client.direct_reads = true;
    let unreplicated = alone(Setup {
        class: Class::Read,
        ..writes.clone()
    });

    for (setup, capacity) in sample(
        [(writes, 40.0), (direct_reads, 120.0), (unreplicated, 40.0)],
        1,
    ) {
        let mut experiment = Experiment::new(&setup);
        let flows = [setup.flow(Pace::Rate(18.0 * capacity))];
        experiment.offer(&[setup.flow(Pace::Rate(capacity / 2.0))], 2000 * MS);
        experiment.offer(&flows, 2500 * MS);

        let start = experiment.world().now();
        let mut unready = None;
        for _ in 0..15 {
            experiment.offer(&flows, 100 * MS);
            let world = experiment.world();
            let status = |id| Some(world.node(id)?.status(world.local_now(Party::Node(id))));
            unready = unready.or((1..=world.hosts()).find_map(|id| status(id)?.unready()));
        }

        let measured = experiment.measure(&(start..experiment.world().now()), 0);
        println!("{measured}");
        assert!(measured.goodput() > 0.7 * capacity, "{measured}");
        assert_eq!((unready, experiment.elections()), (None, 0));
    }
}

/// A read takes several of its client's retransmission timeouts, and its first reply is lost. If
/// every copy were executed, a queue of reads would multiply itself. See
/// docs/internals/protocol/loss.md#retransmission.
#[test]
fn an_unreplicated_node_executes_a_waiting_read_once() {
    let setup = Scenario::cluster(1).with(|config| {
        config.node.mode = Mode::Unreplicated;
        config.client.fan_out = Route::Sticky;
    });
    let mut s = setup.registers();
    assert_eq!(s.add(1, 1), 1);

    s.host_mut(1).settings_mut().service_time = 100 * MS;
    let copies = s.watch("request");
    let lost = s.lose("*").from(1);
    s.client(0).begin(Get(1));
    s.run_for(110 * MS);
    s.stop(&lost);
    s.client(0).end(1);
    s.run_for(1000 * MS);

    assert!(copies.hits() > 2, "{}", copies.hits());
    assert_eq!(
        s.applier(1)
            .expect("the node runs")
            .counters()
            .reads_executed,
        2
    );
}

/// A single client with 4 kB requests, on 22 Mbit/s links with distant followers.
fn narrow_and_distant(seed: u64) -> Setup {
    let follower_distance = 6_654 * US;
    let mut setup = Setup {
        len: 4_000,
        follower_distance,
        ..Setup::new(seed, 1, Duration::ZERO)
    };
    setup.world.network.bandwidth = Some(22_000_000);
    setup.world.network.queue_max = 300_000;
    setup.datagram_time = Duration::ZERO;
    setup.world.client.timeout = 600 * MS;
    setup.as_shipped()
}

/// Offers 1.5 times `capacity` operations per second, and asserts that two thirds of the capacity
/// is used.
fn assert_link_is_used(setup: &Setup, capacity: f64) {
    let mut experiment = Experiment::new(setup);
    let flows = [setup.flow(Pace::Rate(1.5 * capacity))];

    // Small requests give each path a baseline delay that large ones can't match.
    let short = |in_flight| {
        [Flow {
            len: SHORT,
            ..setup.flow(Pace::InFlight(in_flight))
        }]
    };
    experiment.offer(&short(1), 1_000 * MS);
    experiment.offer(&short(49), Duration::ZERO);
    experiment.offer(&flows, 1_000 * MS);
    let span = experiment.offer(&flows, 1_500 * MS);

    let measured = experiment.measure(&span, 0);
    assert!(measured.goodput() > capacity * 2.0 / 3.0, "{measured}");
}

/// Without multicast, a single client that mistook its own copies for a queue would use only a
/// quarter of a slow link.
///
/// The swarm found this with seed 655504125382, where the leader is the first node, and so gets
/// each packet before the followers.
#[test]
fn a_client_does_not_take_its_own_copies_for_a_queue() {
    let mut setup = narrow_and_distant(655504125382);
    setup.world.unicast = true;
    assert_link_is_used(&setup, 220.0);
}

/// Here the leader is the last node to get each packet, so its copy queues behind those for both
/// followers.
#[test]
fn a_client_does_not_take_the_copies_of_its_earlier_requests_for_a_queue() {
    let mut setup = narrow_and_distant(1_040_287_813_045);
    setup.world.unicast = true;
    assert_link_is_used(&setup, 220.0);
}

/// A node answers direct reads in bursts. A client that mistook those for a queue would use only a
/// third of a slow link.
#[test]
fn a_client_does_not_take_its_own_bursts_for_a_queue() {
    assert_link_is_used(
        &Setup {
            class: Class::Read,
            ..narrow_and_distant(1)
        },
        660.0,
    );
}

/// Client timeout in [`overloaded_processors`].
const INTERVAL: Duration = Duration::from_millis(600);

/// Sets up 32 clients that offer ten times as much as the CPUs can handle without bundles.
fn overloaded_processors(
    seed: u64,
    class: Class,
    datagram_micros: u64,
    rate: f64,
) -> (Experiment, [Flow; 1]) {
    let datagram_time = Duration::from_micros(datagram_micros);
    let mut setup = Setup {
        class,
        datagram_time,
        ..Setup::new(seed, 32, Duration::ZERO)
    }
    .as_shipped();
    let world = &mut setup.world;
    world.read_batch_max = 8;
    world.client.timeout = INTERVAL;
    world.client.direct_reads = false;
    world.client.session_expiry = Some(SECOND);
    (Experiment::new(&setup), [setup.flow(Pace::Rate(rate))])
}

/// Identical clients must get equal shares. The swarm found this with seeds 18442242781727721216
/// and 62404375474.
#[test]
#[ignore = "second tier"]
fn clients_do_not_split_into_those_with_bundles_and_those_without() {
    for (class, datagram_micros, rate) in
        [(Class::Read, 179, 23_250.0), (Class::Write, 224, 17_070.0)]
    {
        let (mut experiment, flows) = overloaded_processors(1, class, datagram_micros, rate);
        experiment.offer(&flows, 5 * INTERVAL);

        let bundles = |experiment: &Experiment| -> Vec<u64> {
            experiment
                .world()
                .clients()
                .iter()
                .map(|client| client.counters().bundles_sent)
                .collect()
        };
        let before = bundles(&experiment);
        experiment.offer(&flows, 3 * INTERVAL);
        assert!(
            bundles(&experiment)
                .iter()
                .zip(&before)
                .all(|(after, before)| after > before),
            "{class:?}"
        );

        // A client may pause for 1.5 s after a bundle, so shares only even out over several pauses.
        let span = experiment.offer(&flows, 8 * INTERVAL);
        let measured = experiment.measure(&span, 0);
        assert!(measured.fairness() >= 0.85, "{measured}");
    }
}

/// The seeds from the previous test went 0.6 s without a single reply.
#[test]
fn a_sudden_overload_does_not_stop_all_answers() {
    let (mut experiment, flows) = overloaded_processors(1, Class::Read, 179, 23_250.0);
    for _ in 0..10 {
        let span = experiment.offer(&flows, INTERVAL / 3);
        assert!(
            experiment.measure(&span, 0).answered() > 0,
            "no operation is answered in {span:?}"
        );
    }
}
