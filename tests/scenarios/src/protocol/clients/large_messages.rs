//! Multi-packet requests and replies on slow or lossy links.
//!
//! See docs/internals/protocol/wire.md#multi-packet-messages.

use std::cell::Cell;
use std::time::Duration;

use lab::overload::{Experiment, Flow, Measurement, Pace, Setup};
use r2p2::client::{Class, ClientCounters};
use simulator::{NetworkConfig, Party};

use crate::common::SECOND;

/// Puts the clients on 20 Mbit/s links with 160 ms of queue.
fn narrow(clients: usize) -> Setup {
    let mut setup = Setup::new(1, clients, Duration::ZERO);
    setup.world.network.bandwidth = Some(20_000_000);
    setup.world.network.queue_max = 400_000;
    setup.world.node.limits.reply_max = 1 << 20;
    setup.world.checks = true;
    setup
}

/// Offers the load for `time`, and asserts that it causes no violation or election.
fn run(experiment: &mut Experiment, setup: &Setup, pace: Pace, time: Duration) -> Measurement {
    let span = experiment.offer(&[setup.flow(pace)], time);
    assert_eq!(
        (
            experiment.world().observer().violation(),
            experiment.elections()
        ),
        (None, 0)
    );
    experiment.measure(&span, 0)
}

fn sum(experiment: &Experiment, counter: fn(&ClientCounters) -> u64) -> u64 {
    experiment
        .world()
        .clients()
        .iter()
        .map(|client| counter(client.counters()))
        .sum()
}

/// A reply that is larger than the link's queue must not be retransmitted forever. Such replies
/// should use most of the link, while another client's small requests stay fast.
#[test]
fn a_long_reply_does_not_fill_the_queue_of_a_link() {
    let setup = narrow(2);
    let long = Flow {
        clients: 0..1,
        class: Class::Read,
        reply_len: 1_000_000,
        ..setup.flow(Pace::InFlight(1))
    };
    let short = Flow {
        clients: 1..2,
        class: Class::Read,
        ..setup.flow(Pace::Rate(200.0))
    };

    let mut experiment = Experiment::new(&setup);
    let span = experiment.offer(&[long, short], 3 * SECOND);
    let [long, short] = [0, 1].map(|flow| experiment.measure(&span, flow));
    assert!(
        long.answered() >= 6 && short.flight_time(0.99) < SECOND / 20,
        "{long}; {short}"
    );
}

/// Hardly any reply arrives intact, but a lost packet must not cause the read to be executed again.
#[test]
fn only_the_lost_packets_of_a_reply_are_sent_again() {
    let setup = Setup {
        class: Class::Read,
        reply_len: 300_000,
        ..narrow(1)
    };
    let mut experiment = Experiment::new(&setup);
    experiment
        .world_mut()
        .network_mut()
        .set_config(NetworkConfig {
            loss: 0.02,
            ..setup.world.network
        });

    let measured = run(&mut experiment, &setup, Pace::InFlight(1), 2 * SECOND);
    let received = sum(&experiment, |counters| counters.packets_received);
    assert!(
        measured.answered() >= 8 && received < (measured.answered() + 1) * 280,
        "{measured}, {received} packets"
    );
}

/// The node that started a reply goes silent, so the client must get the reply from another node.
#[test]
fn a_client_retransmits_its_request_when_its_pulls_get_no_reply() {
    let setup = Setup {
        class: Class::Read,
        reply_len: 100_000,
        ..narrow(1)
    };
    let mut experiment = Experiment::new(&setup);

    let first = Cell::new(None);
    experiment
        .world_mut()
        .network_mut()
        .lose_when(move |flight| {
            let is_long = flight.what == "response" && flight.packet.len() > 1000;
            let (replier, sent) = first.get().unwrap_or((flight.from, 0));
            let is_from_first = is_long && flight.from == replier;
            if is_from_first {
                first.set(Some((replier, sent + 1)));
            }
            is_from_first && sent >= 40
        });

    let measured = run(&mut experiment, &setup, Pace::InFlight(1), SECOND);
    assert!(
        measured.answered() > 0 && sum(&experiment, |counters| counters.pulls_retransmitted) > 0,
        "{measured}"
    );
}

/// At 80% load, retransmissions of requests that are merely queued could saturate the link. Each
/// client has measured its round trip with a small request, so it times out early.
#[test]
fn long_requests_that_wait_on_a_link_are_not_repeated() {
    let mut setup = Setup {
        len: 8_000,
        ..narrow(512)
    };
    setup.world.checks = false;
    let mut experiment = Experiment::new(&setup);
    let measured = run(&mut experiment, &setup, Pace::Rate(250.0), 2 * SECOND);
    assert!(measured.goodput() > 230.0, "{measured}");
}

/// Nodes report which packets are missing, and the client retransmits only those.
#[test]
fn only_the_lost_packets_of_a_request_are_sent_again() {
    let setup = Setup {
        len: 60_000,
        ..narrow(1)
    };
    let mut experiment = Experiment::new(&setup);
    experiment
        .world_mut()
        .network_mut()
        .set_config(NetworkConfig {
            loss: 0.01,
            ..setup.world.network
        });

    let measured = run(&mut experiment, &setup, Pace::InFlight(1), 2 * SECOND);
    let sent = sum(&experiment, |counters| counters.packets_sent);
    assert!(
        measured.answered() >= 30 && sent < (measured.answered() + 1) * 60,
        "{measured}, {sent} packets"
    );
}

/// No follower hears the client, and every 31st packet between nodes is lost, so a fetch never
/// arrives intact. Even with random loss of 5%, only one in ten 60 kB bodies would. See
/// docs/internals/protocol/loss.md#missing-body.
#[test]
fn a_long_body_is_fetched_although_one_of_its_packets_is_always_lost() {
    let setup = Setup {
        len: 60_000,
        ..Setup::new(1, 1, Duration::ZERO)
    };
    let mut experiment = Experiment::new(&setup);
    let leader = Party::Node(experiment.world_mut().elect());

    let mut packets = [0; 4];
    experiment
        .world_mut()
        .network_mut()
        .lose_when(move |flight| match flight.to {
            Party::Node(id) if flight.to != leader && flight.what == "fragment" => {
                packets[usize::from(id)] += 1;
                packets[usize::from(id)] % 31 == 0
            }
            Party::Node(_) => flight.to != leader && flight.what == "request",
            _ => false,
        });

    let measured = run(&mut experiment, &setup, Pace::InFlight(1), SECOND);
    assert!(measured.answered() >= 5, "{measured}");
}
