//! Failures that hit a whole bundle or just one of its operations.
//!
//! An operation times out, is cancelled, panics or has a huge reply; the shared reply is lost; or
//! the leader dies. See docs/internals/protocol/bundles.md.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::storage::DiskSpace;
use hovercraft_core::{Class, Context, Node, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::scenario::Rule;
use prerequisites::sample;
use r2p2::client::{Completion, NotExecuted, Outcome};
use r2p2::wire::BUNDLE_MAX;
use simulator::registers::Request::{self, Add, Get};
use simulator::registers::decode_reply;
use simulator::{Flight, Party, Registers, WorldConfig, bundles};

use crate::common::{MS, halts_in_format_1};

/// Writing to this register panics in `apply`.
const FATAL: u64 = 13;

/// Operations on this register panic in `classify`, before they're ordered.
const UNCLASSIFIED: u64 = 14;

/// Once this register is set, `state_hash` panics.
const UNHASHED: u64 = 15;

/// Registers that panic on [`FATAL`], [`UNCLASSIFIED`] and [`UNHASHED`].
#[derive(Default)]
struct Fragile(Registers);

impl StateMachine for Fragile {
    fn classify(request: &[u8]) -> Class {
        let is_fatal = matches!(
            Request::decode(request),
            Some(Add(UNCLASSIFIED, _) | Get(UNCLASSIFIED))
        );
        assert!(!is_fatal, "the scenario asks for a panic");
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.0.apply(request, context, reply);
        assert_eq!(self.0.value(FATAL), 0, "the scenario asks for a panic");
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.0.query(request, context, reply);
    }

    fn state_hash(&self) -> Option<u64> {
        assert_eq!(self.0.value(UNHASHED), 0, "the scenario asks for a panic");
        self.0.state_hash()
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

/// Returns a cluster whose client has seen enough shared replies to bundle up to eight operations.
fn bundling(change: impl FnOnce(&mut WorldConfig)) -> Scenario {
    let setup = Scenario::cluster(3).with(|config| config.client.bundle_max = BUNDLE_MAX.into());
    let mut s = setup.with(change).of(Fragile::default);
    s.elect();
    s.run_for(1000 * MS);

    for (request, count) in [Add(0, 1), Get(0)]
        .into_iter()
        .flat_map(|request| [(request, 2), (request, 4)])
    {
        s.client(0).begin_together(vec![request; count]);
        s.client(0).values(count);
    }
    s
}

fn operations_in(flight: &Flight<'_>) -> usize {
    bundles::operations(flight.packet).count()
}

/// Counts the datagrams of kind `what` that carry `count` operations.
fn watch(s: &mut Scenario, what: &'static str, count: usize) -> Rule {
    s.watch(what)
        .which(move |flight| operations_in(flight) == count)
}

/// Waits for `count` operations, and returns their completions in submission order.
fn ends(s: &mut Scenario, count: usize) -> Vec<Completion> {
    let mut ends = s.client(0).end(count);
    ends.sort_by_key(|end| end.ticket);
    ends
}

/// Like [`ends`], but returns the number in each reply.
fn replies(s: &mut Scenario, count: usize) -> Vec<Option<u64>> {
    let value = |end: Completion| {
        if let Outcome::Ok(reply) = end.outcome {
            decode_reply(&reply)
        } else {
            None
        }
    };
    ends(s, count).into_iter().map(value).collect()
}

/// Writes whose sum reveals which of them took effect.
const WRITES: [Request; 4] = [Add(1, 1), Add(1, 10), Add(1, 100), Add(1, 1000)];

#[test]
fn operations_of_one_turn_share_a_request_an_entry_and_a_reply() {
    let mut s = bundling(|_| {});
    let [leader, _, _] = s.cast();
    let requests = watch(&mut s, "request", 4).to(leader);
    let answers = watch(&mut s, "response", 4);
    let last = s.last(leader);

    s.client(0).begin_together(WRITES);
    assert_eq!(replies(&mut s, 4), [1, 11, 111, 1111].map(Some));
    assert_eq!(
        (requests.hits(), s.last(leader) - last, answers.hits()),
        (1, 1, 1)
    );
}

#[test]
fn operations_on_which_classify_panics_are_refused_and_the_rest_takes_effect() {
    // The checkers also call the service, and would report its panics.
    let mut s = bundling(|config| config.checks = false);
    let is_refused =
        |end: &Completion| matches!(end.outcome, Outcome::NotExecuted(NotExecuted::Refused(_)));
    let requests = watch(&mut s, "request", 4);

    s.client(0).begin_together([
        Add(UNCLASSIFIED, 1),
        Add(1, 1),
        Add(UNCLASSIFIED, 1),
        Add(1, 10),
    ]);
    assert_eq!(
        ends(&mut s, 4).iter().map(is_refused).collect::<Vec<_>>(),
        [true, false, true, false]
    );
    assert!(requests.hits() > 0);

    for request in [Get(UNCLASSIFIED), Add(UNCLASSIFIED, 1)] {
        s.client(0).begin(request);
        assert!(is_refused(&ends(&mut s, 1)[0]));
    }

    s.converge();
    for id in 1..=3 {
        assert_eq!(
            [1, UNCLASSIFIED].map(|register| s.service::<Fragile>(id).0.value(register)),
            [11, 0]
        );
    }
}

#[test]
fn a_panic_of_the_state_hash_ends_no_node() {
    // The checkers also call the service, and would report its panics.
    let mut s = bundling(|config| config.checks = false);
    s.add(UNHASHED, 1);
    s.run_for(1000 * MS);
    assert_eq!((s.add(UNHASHED, 1), s.running().len()), (2, 3));
}

#[test]
fn one_operation_times_out_and_the_others_are_answered() {
    let mut s = bundling(|config| config.client.timeout = 1000 * MS);
    let lost = s.lose("request");
    // The client isn't polled in between, so the writes still share a bundle.
    for (write, pause) in WRITES.into_iter().zip([400, 0, 0, 0]) {
        s.client_mut(0)
            .enqueue(Class::Write, write.encode())
            .unwrap();
        s.run_for(pause * MS);
    }

    s.client_mut(0).drive();
    assert_eq!(
        s.client(0).end_within(601 * MS, 1)[0].outcome,
        Outcome::Unknown
    );

    s.stop(&lost);
    s.client(0).values(3);
    assert_eq!(s.get(1), 1110);
}

/// A cancelled write must not be retransmitted, or executed after a later write when a delayed copy
/// of its bundle arrives.
#[test]
fn a_cancelled_operation_is_not_repeated_and_a_late_bundle_cannot_execute_it() {
    let mut s = bundling(|_| {});
    let held = s.hold("request").which(|flight| operations_in(flight) == 4);
    let tickets = s.client(0).begin_together(WRITES);
    s.client(0).cancel(tickets[1]);
    assert_eq!(
        replies(&mut s, 4)
            .iter()
            .map(Option::is_some)
            .collect::<Vec<_>>(),
        [true, false, true, true]
    );

    // This write fences the cancelled one.
    assert_eq!(s.add(1, 0), 1101);
    assert_eq!(held.hits(), 3, "each node was sent the bundle once");

    s.release(&held);
    s.run_for(10 * MS);
    assert_eq!(s.get(1), 1101);
}

#[test]
fn only_the_operations_that_panic_are_skipped() {
    for fatal in [&[0][..], &[2], &[3], &[1, 3], &[0, 1]] {
        let mut s = bundling(halts_in_format_1);
        let [leader, _, _] = s.cast();
        let index = s.last(leader) + 1;
        s.client(0).begin_together((0..4).map(|at| {
            if fatal.contains(&at) {
                Add(FATAL, 1)
            } else {
                Add(1, 1)
            }
        }));

        let skip = |position| move |node: &mut Node, now| node.skip_entry(now, index, position);
        for (earlier, &position) in fatal.iter().enumerate() {
            s.until("all services have panicked", |world| {
                (1..=3).all(|id| {
                    world
                        .applier(id)
                        .unwrap()
                        .halt()
                        .is_some_and(|halt| halt.position == position)
                })
            });

            s.run_for(10 * MS);
            let before = s.last(leader);
            // Neither a delayed copy of an earlier command nor a command for another operation has
            // any effect.
            for other in (0..4).filter(|other| *other != position) {
                assert_eq!(
                    s.cluster_mut().command(skip(other)).is_ok(),
                    fatal[..earlier].contains(&other)
                );
            }
            assert_eq!(s.last(leader), before);

            s.repeat("the skip is accepted", |world| {
                world.cluster_mut().command(skip(position)).map(Some)
            });
        }

        let mut sums = 1..;
        for (at, end) in (0..).zip(ends(&mut s, 4)) {
            match end.outcome {
                Outcome::NotExecuted(NotExecuted::Refused(reason)) if fatal.contains(&at) => {
                    assert_eq!(reason, hovercraft_core::reasons::SKIPPED);
                }
                Outcome::Ok(reply) if !fatal.contains(&at) => {
                    assert_eq!(decode_reply(&reply), sums.next())
                }
                other => panic!("operation {at} completed as {other:?}; fatal: {fatal:?}"),
            }
        }
        s.converge();
    }
}

#[test]
fn a_huge_reply_goes_alone_and_the_others_share_a_packet() {
    let mut s = bundling(|_| {});
    let requests = watch(&mut s, "request", 4);
    let replies = watch(&mut s, "response", 3);

    s.client(0)
        .begin_together([Get(0), Get(40_000 << 32), Get(100 << 32), Get(0)]);
    let len = |end: Completion| {
        if let Outcome::Ok(reply) = end.outcome {
            Some(reply.len())
        } else {
            None
        }
    };
    let lengths: Vec<_> = ends(&mut s, 4).into_iter().map(len).collect();
    assert_eq!(lengths, [8, 40_000, 100, 8].map(Some));
    assert_eq!((requests.hits(), replies.hits()), (3, 1));
}

#[test]
fn a_lost_shared_answer_costs_one_repetition_and_no_second_effect() {
    let mut s = bundling(|_| {});
    let lost = s
        .lose("response")
        .to(Party::Client(0))
        .which(|flight| operations_in(flight) == 4)
        .first(1);

    s.client(0).begin_together(WRITES);
    assert_eq!(replies(&mut s, 4), [1, 11, 111, 1111].map(Some));
    assert_eq!(
        (lost.hits(), (*s).client(0).counters().retransmissions),
        (1, 1)
    );
    assert_eq!(s.get(1), 1111);
}

#[test]
fn a_bundle_takes_effect_once_whenever_its_leader_dies() {
    for micros in sample((0..200).step_by(10), 4) {
        let mut s = bundling(|_| {});
        let [leader, _, _] = s.cast();

        s.client(0).begin_together(WRITES);
        s.run_for(Duration::from_micros(micros));
        s.node_mut(leader).kill();

        s.client(0).values(4);
        assert_eq!(s.get(1), 1111, "the leader died after {micros} µs");
        s.converge();
    }
}

#[test]
fn nodes_that_restart_between_two_skips_of_one_bundle_wait_for_the_second() {
    let mut s = bundling(|config| {
        halts_in_format_1(config);
        config.node.durable = true;
        config.node.limits.retention.entries_max = 2;
    });
    let [leader, _, _] = s.cast();
    let index = s.last(leader) + 1;
    s.client(0)
        .begin_together([Add(1, 1), Add(FATAL, 1), Add(1, 1), Add(FATAL, 1)]);

    let halt_at = |s: &mut Scenario, position| {
        s.until("all services have panicked", |world| {
            let halt = |id| world.applier(id).and_then(|applier| applier.halt());
            (1..=3).all(|id| halt(id).is_some_and(|halt| halt.position == position))
        });
        s.run_for(1000 * MS);
    };

    halt_at(&mut s, 1);
    s.repeat("the skip is accepted", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 1))
            .map(Some)
    });
    s.run_for(1000 * MS);

    for _ in 0..2 {
        for id in 1..=3 {
            s.node_mut(id).kill();
        }
        for id in 1..=3 {
            s.node_mut(id).start();
        }
        halt_at(&mut s, 3);
        assert!(s.nodes().stopped().is_empty());
    }

    s.repeat("the skip is accepted", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 3))
            .map(Some)
    });

    // A node without a snapshot restarts when it learns of the skip. Once must be enough.
    let restarts = s.observer().faults().restarts;
    s.run_for(4000 * MS);
    assert!(s.observer().faults().restarts <= restarts + 3);

    s.converge();
    assert!((1..=3).all(|id| s.applier(id).unwrap().halt().is_none()));
}

/// The leader fills its window after the entry that panics. Followers must accept all of those
/// entries, because the skip comes after them, and no node can drop its oldest entries yet. See
/// docs/internals/protocol/panics.md#obeying-a-verdict.
#[test]
fn a_panic_is_skipped_on_small_disks_while_large_writes_wait() {
    let mut s = bundling(|config| {
        halts_in_format_1(config);
        config.node.durable = true;
        config.node.limits = config.node.limits.within_disk(DiskSpace {
            available: 0,
            size: 4 << 20,
        });
    });
    let write_large = |s: &mut Scenario| {
        let mut request = Add(1, 1).encode().to_vec();
        request.resize(8_000, 0);
        for _ in 0..40 {
            s.client_mut(0).submit(Class::Write, request.clone());
        }
    };
    write_large(&mut s);
    s.client(0).values(40);

    let [leader, _, _] = s.cast();
    let index = s.last(leader) + 1;
    s.client(0).begin(Add(FATAL, 1));
    s.run_for(10 * MS);
    write_large(&mut s);
    s.run_for(200 * MS);
    s.repeat("the skip is accepted", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .map(Some)
    });

    s.client(0).end(41);
    assert_eq!((s.get(1), s.nodes().stopped()), (80, vec![]));
}
