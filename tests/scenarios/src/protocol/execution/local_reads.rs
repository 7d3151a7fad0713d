//! A process reads its own node's replica while it lags, restarts, halts or diverges.
//!
//! See docs/internals/protocol/services.md#local-reads.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Class;
use hovercraft_core::applier::{LocalAnswer, LocalQuery, LocalReadError, Unavailable};
use hovercraft_core::node::LOCAL_READS_MAX;
use hovercraft_core::{ClusterId, Context, Position, Reply, StateMachine};
use lab::Scenario;
use simulator::Registers;
use simulator::registers::Request::{self, Add, Get, Set};
use simulator::registers::decode_reply;

use crate::common::{Hooked, Hooks, MS, SECOND, halts_in_format_1};

/// The write on which [`Faulty`] panics.
const POISON: Request = Set(13, 13);

#[test]
fn a_node_that_is_cut_off_answers_stale_reads_and_waits_for_a_position() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, lagging, _] = warm_up(&mut s);
    s.network_mut().isolate(lagging, &[]);
    assert_eq!(s.add(1, 1), 2);
    let written = position(&s);

    let before = (s.last(leader), s.host(lagging).packets().sent);
    assert_eq!(read(&mut s, lagging), Ok(1));
    assert_eq!(
        (s.last(leader), s.host(lagging).packets().sent),
        before,
        "no entry and no datagram"
    );

    begin(&mut s, lagging, Get(1), written, 10 * MS);
    s.run_for(9 * MS);
    assert_eq!(results(&mut s, lagging), []);
    s.run_for(2 * MS);
    assert_eq!(
        results(&mut s, lagging),
        [Err(LocalReadError::PositionNotReached(written))]
    );

    begin(&mut s, lagging, Get(1), written, 10 * SECOND);
    s.run_for(SECOND);
    assert_eq!(
        read(&mut s, lagging),
        Ok(1),
        "a waiting read doesn't block others"
    );
    s.network_mut().heal();
    s.converge();
    assert_eq!(results(&mut s, lagging), [Ok(2)]);
}

#[test]
fn a_foreign_position_a_write_and_an_oversized_request_fail_immediately() {
    let mut s = Scenario::cluster(3).registers();
    let [_, node, _] = warm_up(&mut s);
    let foreign = Position::new(ClusterId(!position(&s).cluster().0), 1);
    let limit = s.config().node.settings.request_max;

    begin(&mut s, node, Get(1), foreign, SECOND);
    begin(&mut s, node, Add(1, 1), Position::default(), SECOND);
    s.node_mut(node).read_locally(
        LocalQuery::Request(vec![0; limit + 1].into()),
        Position::default(),
        SECOND,
    );

    let errors = [
        LocalReadError::ForeignPosition(foreign),
        LocalReadError::NotARead,
        LocalReadError::TooLarge { limit },
    ];
    assert_eq!(results(&mut s, node), errors.map(Err));
    assert_eq!(read(&mut s, node), Ok(1));
}

#[test]
fn forged_positions_fill_only_their_share_of_the_queue() {
    let mut s = Scenario::cluster(3).registers();
    let [_, node, _] = warm_up(&mut s);
    let forged = Position::new(position(&s).cluster(), u64::MAX);

    for _ in 0..=LOCAL_READS_MAX / 2 {
        begin(&mut s, node, Get(1), forged, MS);
    }
    assert_eq!(results(&mut s, node), [Err(LocalReadError::QueueFull)]);
    assert_eq!(s.counters(node).local_reads_refused_full, 1);
    assert_eq!(read(&mut s, node), Ok(1));

    // A real position is closer, so its read evicts a forged one.
    let next = Position::new(position(&s).cluster(), position(&s).index() + 50);
    begin(&mut s, node, Get(1), next, MS);
    assert_eq!(results(&mut s, node), [Err(LocalReadError::QueueFull)]);

    s.run_for(2 * MS);
    let expired = results(&mut s, node);
    assert_eq!(expired.len(), LOCAL_READS_MAX / 2);
    assert!(expired.contains(&Err(LocalReadError::PositionNotReached(next))));
}

#[test]
fn reads_behind_a_slow_service_are_limited_and_time_out() {
    let mut s = Scenario::cluster(3).registers();
    let [_, slow, _] = warm_up(&mut s);
    s.host_mut(slow).settings_mut().service_time = SECOND;
    for _ in 0..2 {
        s.client(0).begin(Add(1, 1));
        s.run_for(10 * MS);
    }

    for _ in 0..=LOCAL_READS_MAX {
        begin(&mut s, slow, Get(1), Position::default(), MS);
    }
    assert_eq!(results(&mut s, slow), [Err(LocalReadError::QueueFull)]);
    s.run_for(2 * MS);
    assert_eq!(
        results(&mut s, slow),
        vec![Err(LocalReadError::Timeout); LOCAL_READS_MAX]
    );

    s.converge();
    let executed = s.applier(slow).unwrap().counters().local_reads_executed;
    assert_eq!(executed, 16, "the other reads never delayed an entry");
    assert_eq!(read(&mut s, slow), Ok(3));
}

#[test]
fn a_restarted_node_answers_only_after_it_has_caught_up() {
    let mut s = Scenario::cluster(3).durable().registers();
    let [_, node, _] = warm_up(&mut s);
    assert!(s.node_mut(node).take_snapshot());
    s.run_for(SECOND);
    assert_eq!(s.add(1, 1), 2);
    s.converge();
    assert_eq!(read(&mut s, node), Ok(2));

    s.node_mut(node).kill();
    s.network_mut().isolate(node, &[]);
    s.node_mut(node).start();
    s.run_for(SECOND);
    assert_eq!(
        read(&mut s, node),
        Err(LocalReadError::Unavailable(Unavailable::CatchingUp))
    );

    s.network_mut().heal();
    s.run_for(SECOND);
    assert_eq!(read(&mut s, node), Ok(2));
}

#[test]
fn a_halted_replica_answers_again_after_the_entry_is_skipped() {
    let mut s = Scenario::cluster(3)
        .with(halts_in_format_1)
        .of(Hooked::<Faulty>::default);
    let [_, node, _] = warm_up(&mut s);
    let future = Position::new(position(&s).cluster(), u64::MAX);
    begin(&mut s, node, Get(1), future, 10 * SECOND);

    s.client(0).begin(POISON);
    s.until("all replicas halt", |world| {
        (1..=3).all(|id| world.applier(id).unwrap().halted().is_some())
    });
    let index = s.applier(node).unwrap().halted().unwrap();
    let halted = Err(LocalReadError::Unavailable(Unavailable::Halted(index)));
    assert_eq!(
        results(&mut s, node),
        std::slice::from_ref(&halted),
        "the waiting read fails too"
    );
    assert_eq!(read(&mut s, node), halted);

    s.repeat("the entry is skipped", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .map(Some)
    });
    s.client(0).end(1);
    s.converge();
    assert_eq!(read(&mut s, node), Ok(1));
}

/// The decision to skip comes after the leader's full window, and after any ticks that follow it.
#[test]
fn a_skip_commits_behind_a_window_that_is_full_of_bytes() {
    const BYTES: usize = 20_000;
    let setup = Scenario::cluster(3).clients(2).durable().with(|config| {
        halts_in_format_1(config);
        config.node.limits.retention.bytes_max = BYTES;
        config.node.limits.window_bytes_max = BYTES;
        config.client.session_expiry = Some(6 * SECOND);
        config.client.timeout = 100 * SECOND;
    });
    let mut s = setup.of(Hooked::<Faulty>::default);
    let [leader, ..] = warm_up(&mut s);
    s.client(1).value(Get(1));

    s.client(0).begin(POISON);
    s.run_for(SECOND / 10);
    let mut large = Set(2, 1).encode().to_vec();
    large.resize(1_000, 0);
    for _ in 0..30 {
        s.client_mut(0).submit(Class::Write, large.clone());
        s.run_for(SECOND / 100);
    }
    let ticks = s.counters(leader).tick_entries_proposed;
    s.until("a keep-alive is in the log", |world| {
        world.node(leader).unwrap().counters().tick_entries_proposed > ticks
    });

    let index = s.applier(leader).unwrap().halted().unwrap();
    s.repeat("the entry is skipped", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .map(Some)
    });
    s.until("the decision is committed", |world| {
        let consensus = world.node(leader).unwrap().consensus();
        !consensus.committed_settings().skipped.is_empty()
    });
}

/// A direct read's slot is normally freed when the applier reports it, but a halted applier
/// executes no reads.
#[test]
fn a_halted_replica_keeps_no_slot_of_a_direct_read() {
    let setup = Scenario::cluster(1).clients(2).with(|config| {
        halts_in_format_1(config);
        config.client.direct_reads = true;
        config.node.limits.direct_reads_max = 4;
    });
    let mut s = setup.of(Hooked::<Faulty>::default);
    let [node] = s.cast();
    s.client(0).value(Set(1, 10));
    s.client(1).value(Get(1));

    s.client(0).begin(POISON);
    s.client(1).begin_many(4, Get(1));
    s.until("the replica halts", |world| {
        world.applier(node).unwrap().halted().is_some()
    });
    let index = s.applier(node).unwrap().halted().unwrap();
    s.repeat("the entry is skipped", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .map(Some)
    });
    s.client(0).end(1);
    assert_eq!(s.client(1).values(4), [10; 4]);

    s.run_for(SECOND);
    let before = s.counters(node).direct_reads_received;
    s.client(1).begin_many(4, Get(1));
    assert_eq!(s.client(1).values(4), [10; 4]);
    assert_eq!(s.counters(node).direct_reads_received, before + 4);
}

#[test]
fn a_diverged_replica_answers_again_after_its_repair() {
    let mut s = Scenario::cluster(3).of(Hooked::<Faulty>::default);
    let [_, bad, _] = warm_up(&mut s);
    let chunks = s.lose("snapshot_chunk");
    s.node_mut(bad).exempt_state();
    s.service::<Hooked<Faulty>>(bad).hooks.error.set(100);
    s.add(1, 1);
    s.run_for(SECOND);
    s.add(2, 1);
    s.until("the replica knows that it has diverged", |world| {
        world.node(bad).unwrap().diverged_at().is_some()
    });
    assert_eq!(
        read(&mut s, bad),
        Err(LocalReadError::Unavailable(Unavailable::Diverged))
    );

    s.stop(&chunks);
    s.until("the replica is repaired", |world| {
        world.node(bad).unwrap().counters().states_repaired == 1
    });
    s.run_for(SECOND);
    assert_eq!(read(&mut s, bad), Ok(2));
}

/// Sets register 1 to 1, and waits until all nodes know that they have caught up. Returns their
/// ids, leader first.
fn warm_up(s: &mut Scenario) -> [u16; 3] {
    let nodes = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();
    s.run_for(100 * MS);
    nodes
}

fn position(s: &Scenario) -> Position {
    s.clients().iter().next().unwrap().position()
}

fn begin(s: &mut Scenario, node: u16, request: Request, after: Position, timeout: Duration) {
    s.node_mut(node)
        .read_locally(LocalQuery::Request(request.encode()), after, timeout)
        .unwrap();
}

fn results(s: &mut Scenario, node: u16) -> Vec<Result<u64, LocalReadError>> {
    let value = |answer| match answer {
        LocalAnswer::Reply(reply) => decode_reply(&reply).unwrap(),
        LocalAnswer::Metrics(_) => panic!("no scenario asks for metrics"),
    };
    s.host_mut(node)
        .take_local_replies()
        .into_iter()
        .map(|reply| reply.result.map(value))
        .collect()
}

/// Reads register 1 without a position, which must complete immediately.
#[track_caller]
fn read(s: &mut Scenario, node: u16) -> Result<u64, LocalReadError> {
    begin(s, node, Get(1), Position::default(), SECOND);
    let [result] = results(s, node).try_into().unwrap();
    result
}

/// Registers that panic on [`POISON`], and whose next write also adds `error` to register 1.
#[derive(Default)]
struct Faulty {
    error: Cell<u64>,
}

impl Hooks for Faulty {
    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        assert_ne!(
            Request::decode(request),
            Some(POISON),
            "requested by the test"
        );
        registers.apply(request, context, reply);
        registers.apply(
            &Add(1, self.error.take()).encode(),
            context,
            &mut Reply::new(8),
        );
    }
}
