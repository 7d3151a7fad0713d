//! Failures of the product that are not mended yet. No tier runs these tests; see docs/testing.md.

use std::time::Duration;

use lab::overload::{Experiment, Flow, Pace, Setup};
use r2p2::client::Kind;

const INTERVAL: Duration = Duration::from_millis(600);

/// Lets 32 clients offer ten times as much as the processors can do without bundles.
fn overloaded_processors(seed: u64, kind: Kind, datagram_micros: u64, rate: f64) -> (Experiment, [Flow; 1]) {
    let datagram_time = Duration::from_micros(datagram_micros);
    let mut setup = Setup { kind, datagram_time, ..Setup::new(seed, 32, Duration::ZERO) }.as_shipped();
    let world = &mut setup.world;
    (world.read_at_once, world.client.give_up, world.client.direct_reads) = (8, INTERVAL, false);
    world.client.session_expiry = Some(Duration::from_secs(1));
    (Experiment::new(&setup), [setup.flow(Pace::Rate(rate))])
}

/// §9: equal clients get equal shares. The swarm found this with the seeds 18442242781727721216 and
/// 62404375474.
#[test]
#[ignore = "fails: some clients keep full bundles, and the others send their operations one by one"]
fn clients_do_not_split_into_those_with_bundles_and_those_without() {
    for (kind, datagram_micros, rate) in [(Kind::Read, 179, 23_250.0), (Kind::Write, 224, 17_070.0)] {
        let (mut experiment, flows) = overloaded_processors(1, kind, datagram_micros, rate);
        experiment.offer(&flows, 5 * INTERVAL);
        let span = experiment.offer(&flows, 2 * INTERVAL);
        let measured = experiment.measure(&span, 0);
        assert!(measured.fairness() >= 0.8, "{measured}");
    }
}

/// §9: a sudden overload never stops all answers. The same seeds have 0.6 s without any.
#[test]
#[ignore = "fails: first windows and copies fill the sockets for longer than clients wait"]
fn a_sudden_overload_does_not_stop_all_answers() {
    let (mut experiment, flows) = overloaded_processors(1, Kind::Read, 179, 23_250.0);
    for _ in 0..10 {
        let span = experiment.offer(&flows, INTERVAL / 3);
        assert!(experiment.measure(&span, 0).answered() > 0, "no operation is answered in {span:?}");
    }
}
