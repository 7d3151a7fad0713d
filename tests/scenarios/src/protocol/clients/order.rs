//! A client's ordered writes never overtake each other. See docs/internals/protocol/order.md.

use std::ops::Range;

use bytes::Bytes;
use hovercraft_core::{Class, Mode};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::client::{NotExecuted, Outcome};
use r2p2::wire::{Header, Packet};
use simulator::registers::Request::{Add, Get, Set};
use simulator::registers::{Registers, decode_reply};
use simulator::world::Program;
use simulator::{Flight, Latency, WorldConfig};

use crate::common::{MS, SECOND, halts_in_format_1};

fn start(setup: Setup) -> Scenario {
    let mut s = setup.clients(2).registers();
    s.client_mut(0).set_ordered();
    s.client(0).value(Set(1, 0));
    s
}

fn bundling(bundle_max: usize) -> Setup {
    Scenario::cluster(3).with(|config| {
        config.client.bundle_max = bundle_max;
        config.client.congestion_control = true;
    })
}

/// Matches the requests whose first operation has this seq.
fn starts_with(seq: u64) -> impl FnMut(&Flight<'_>) -> bool {
    move |flight| {
        let packet = Packet::new_checked(&flight.packet[..]).unwrap();
        let session = Header::parse(&packet).unwrap().extensions.session;
        session.is_some_and(|session| session.seq == seq)
    }
}

/// Sets register 1 to each of `values`, and returns the previous values in the order of submission.
fn set_all(s: &mut Scenario, values: impl Iterator<Item = u64>, len: fn(u64) -> usize) -> Vec<u64> {
    let writes = values.map(|value| {
        let mut body = Set(1, value).encode().to_vec();
        body.resize(len(value), 0);
        (Class::Write, Bytes::from(body))
    });
    let count = s.client_mut(0).submit_together(writes).len();
    let mut completions = s.client(0).end(count);
    completions.sort_by_key(|completion| completion.ticket);
    let previous = |outcome| match outcome {
        Outcome::Ok(reply) => decode_reply(&reply).unwrap(),
        other => panic!("{other:?}"),
    };
    (completions.into_iter().map(|it| previous(it.outcome))).collect()
}

#[test]
fn writes_keep_their_order_when_datagrams_are_lost() {
    let unreplicated = Scenario::cluster(1).with(|config| config.node.mode = Mode::Unreplicated);
    let gateway = bundling(1).with(|config| config.gateway = Some(Default::default()));
    let sealed = bundling(8).durable().with(|config| config.seals = true);
    for (number, setup) in [bundling(1), bundling(8), sealed, gateway, unreplicated]
        .into_iter()
        .enumerate()
    {
        let mut s = start(setup);
        s.lose("request").every(13);
        s.lose("drop").every(7);
        s.lose("response").every(11);
        let len = |value| if value % 40 == 0 { 5000 } else { 24 };
        let previous = set_all(&mut s, 1..=200, len);
        assert!(previous.into_iter().eq(0..200), "setup {number}");
    }
}

#[test]
fn a_lost_write_is_repaired_without_a_timeout() {
    for bundle_max in [1, 4] {
        let mut s = start(bundling(bundle_max).clients_send_once());
        let lost = s.lose("request").which(starts_with(2)).first(3);
        assert!(set_all(&mut s, 1..=20, |_| 24).into_iter().eq(0..20));
        assert!(lost.hits() > 0 && s.client_mut(0).take_completions().is_empty());
    }
}

#[test]
fn writes_keep_their_order_through_a_failover() {
    let mut s = start(bundling(4));
    let leader = s.elect();
    s.lose("request").every(5);
    let tickets = s.client(0).begin_together((1..=100).map(|it| Set(1, it)));
    s.run_for(MS);
    s.node_mut(leader).kill();
    for completion in s.client(0).end(100) {
        let position = tickets.binary_search(&completion.ticket).unwrap() as u64;
        let Outcome::Ok(reply) = completion.outcome else {
            panic!("{completion:?}");
        };
        assert_eq!(decode_reply(&reply), Some(position));
    }
}

#[test]
fn order_costs_no_round_trips() {
    let [concurrent, ordered] = [false, true].map(|is_ordered| {
        let distant = |config: &mut WorldConfig| config.network.latency = Latency::Constant(MS / 2);
        let mut s = bundling(32).with(distant).registers();
        if is_ordered {
            s.client_mut(0).set_ordered();
        }
        s.client(0).value(Set(1, 0));
        let start = s.now();
        set_all(&mut s, 1..=1000, |_| 24);
        s.now().since(start)
    });
    assert!(
        ordered * 95 <= concurrent * 100,
        "{ordered:?}, {concurrent:?}"
    );
}

/// A client of raw bytes can't tell, and takes every request for a write.
#[test]
fn reads_that_are_taken_for_writes_cost_a_bounded_number_of_entries() {
    let mut s = start(bundling(1));
    let leader = s.elect();
    let before = s.last(leader);
    let request = |value| {
        if value % 2 == 0 {
            Get(1)
        } else {
            Set(1, value)
        }
    };
    let requests = (0..200).map(|value| (Class::Write, request(value).encode()));
    s.client_mut(0).submit_together(requests);
    s.client(0).end(200);
    let entries = s.last(leader) - before;
    assert!(entries < 6 * 200, "{entries}");
    assert_eq!(s.client(1).value(Get(1)), 199);
}

#[test]
fn in_format_1_the_client_keeps_the_order_by_itself() {
    let mut s = start(bundling(8).with(halts_in_format_1));
    s.lose("request").every(13);
    assert!(set_all(&mut s, 1..=50, |_| 24).into_iter().eq(0..50));
}

#[test]
fn a_session_from_format_1_gets_fast_after_the_switch() {
    let program = || Program::new(Registers::default);
    let programs = vec![program().of_previous_release(), program()];
    let mut s = bundling(8).durable().of_programs(programs);
    s.client_mut(0).set_ordered();
    s.client(0).value(Set(1, 0));
    for id in s.all() {
        s.node_mut(id).restart_with(1);
        s.run_for(SECOND);
    }
    s.run_for(5 * SECOND);

    let mut bundles_for = |values: Range<u64>| {
        let before = s.total(|it| it.bundles_received);
        let previous = set_all(&mut s, values.clone().map(|it| it + 1), |_| 24);
        assert!(previous.into_iter().eq(values));
        s.run_for(SECOND);
        s.total(|it| it.bundles_received) - before
    };
    assert_eq!(bundles_for(0..63), 0);
    assert!(bundles_for(63..100) > 0);
}

/// Seq 2 is lost, and a copy of the cancelled 3 arrives after 4 could have run.
#[test]
fn a_cancelled_write_never_runs_after_a_later_one() {
    let mut s = start(bundling(1));
    let lost = s.lose("request").which(starts_with(2));
    let late = s.hold("request").which(starts_with(3));
    let tickets = s.client(0).begin_together([2, 3, 4].map(|it| Set(1, it)));
    s.run_for(MS);
    s.client(0).cancel(tickets[1]);
    s.run_for(50 * MS);
    assert_eq!(s.client(1).value(Get(1)), 0);

    s.stop(&lost);
    s.client(0).end(3);
    s.release(&late);
    s.run_for(50 * MS);
    assert_eq!(s.client(1).value(Get(1)), 4);
}

#[test]
fn a_bundle_is_split_where_a_write_was_cancelled() {
    let mut s = start(bundling(8));
    // The limit for bundles grows with their replies.
    set_all(&mut s, 1..=40, |_| 24);
    let late = s.hold("request").first(3);
    let tickets = s.client(0).begin_together([2, 3, 4].map(|it| Set(1, it)));
    s.run_for(MS);
    s.client(0).cancel(tickets[1]);

    // Without the first reply, the client can't fence anything.
    let lost = s.lose("response");
    s.run_for(50 * MS);
    s.release(&late);
    s.run_for(50 * MS);
    s.stop(&lost);
    s.client(0).end(3);
    assert_eq!(s.client(1).value(Get(1)), 4);
}

/// The read has the seq between the writes, so an ordinary fence would stop just before the second.
#[test]
fn no_write_runs_in_place_of_one_that_timed_out() {
    let mut s = start(bundling(1));
    s.lose("request").which(starts_with(2));
    s.client(0).begin(Add(1, 1));
    s.run_for(SECOND);
    let slow = s.lose("response");
    s.client(0).begin(Get(2));
    let late = s.hold("request").which(starts_with(4));
    s.client(0).begin(Add(1, 10));

    let failed = s.client(0).end_within(5 * SECOND, 2);
    assert!(failed.iter().all(|it| it.outcome == Outcome::Unknown));
    s.client(0).begin(Get(3));
    s.run_for(10 * MS);
    s.release(&late);
    s.run_for(10 * MS);
    s.stop(&slow);
    s.client(0).end(2);
    assert_eq!(s.client(0).value(Add(1, 100)), 100);
}

#[test]
fn held_writes_fail_with_one_that_timed_out() {
    let mut s = start(bundling(1).with(|config| config.client.outstanding_max = 1));
    let lost = s.lose("request");
    s.client(0).begin(Add(1, 1));
    s.run_for(4 * SECOND);
    s.client(0).begin(Add(1, 10));
    let outcomes: Vec<_> = (s.client(0).end(2).into_iter().map(|it| it.outcome)).collect();
    let not_sent = Outcome::NotExecuted(NotExecuted::EarlierWriteFailed);
    assert_eq!(outcomes, [Outcome::Unknown, not_sent]);

    s.stop(&lost);
    assert_eq!(s.client(0).value(Add(1, 100)), 100);
}
