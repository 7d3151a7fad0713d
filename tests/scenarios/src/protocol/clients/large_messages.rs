//! Requests and replies of many packets, on links that are narrow or lose some
//! (docs/internals/protocol/wire.md#multi-packet-messages).

use std::cell::Cell;
use std::time::Duration;

use lab::overload::{Experiment, Flow, Measurement, Pace, Setup};
use r2p2::client::{Class, ClientCounters};
use simulator::{NetworkConfig, Party};

use crate::common::SECOND;

/// Returns clients on links of 20 Mbit/s, whose queues hold 160 ms.
fn narrow(clients: usize) -> Setup {
    let mut setup = Setup::new(1, clients, Duration::ZERO);
    (setup.world.network.bandwidth, setup.world.network.queue_max) = (Some(20_000_000), 400_000);
    (setup.world.node.limits.reply_max, setup.world.checks) = (1 << 20, true);
    setup
}

/// Offers the load of `setup` for a time.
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

/// docs/internals/protocol/wire.md#multi-packet-messages [a reply that is longer than the queue of
/// a link is repeated without end]
///
/// The replies fill most of the link, and another client's short requests stay fast.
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
        long.answered() >= 6 && short.latency(0.99) < SECOND / 20,
        "{long}; {short}"
    );
}

/// docs/internals/protocol/wire.md#multi-packet-messages: a read is not executed again for a lost
/// packet of its reply. Hardly any reply arrives whole.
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

/// docs/internals/protocol/wire.md#multi-packet-messages: the node that has begun a reply is gone,
/// and the client gets the reply from another one.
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

/// docs/internals/protocol/wire.md#multi-packet-messages [copies of requests that only wait keep a
/// link full, at 80 % load]
///
/// Each client has measured its round trip with a short request, and so times out early.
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

/// docs/internals/protocol/wire.md#multi-packet-messages: the nodes name the packets that they
/// lack, and the client repeats only those.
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

/// docs/internals/protocol/loss.md#missing-body [at 5 % loss, one of ten replies with a body of 60
/// kB arrives whole]
///
/// No follower hears the client, and every 31st packet between the nodes is lost.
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
