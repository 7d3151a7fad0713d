//! Tests snapshots of multi-partition timers, and delegation. The simulator covers timer order
//! across threads.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use super::{Needs, Parallel, ParallelMachine, ParallelService, Parts};
use crate::service::{
    BoxError, Bytewise, Class, Context, Effects, QueryContext, Reply, Service, StateMachine, Typed,
};

const DUE: Instant = Instant::from_nanos(500);
const ID: u64 = 7;

#[test]
fn a_timer_gets_the_partitions_of_its_write_also_after_a_snapshot() {
    let bytewise: Parallel<Fired, Bytewise> = fire_after_a_snapshot();
    let valuewise = fire_after_a_snapshot::<Typed<Parallel<Fired>>>().service;
    assert!(bytewise.iter().eq(valuewise.iter()));
    assert!(bytewise.iter().map(|fired| fired.0).eq([0, ID, 0, ID]));
}

#[test]
fn a_snapshot_is_refused_if_a_timer_declares_impossible_partitions() {
    let snapshot = with_timer::<Parallel<Fired, Bytewise>>().0.snapshot();
    let timer = [DUE.as_nanos(), ID, 0b1010].map(u64::to_be_bytes).concat();
    let start = snapshot
        .windows(timer.len())
        .position(|bytes| bytes == timer)
        .unwrap();
    let last_byte = start + timer.len() - 1;

    for partitions in [0b1_0010, 0b1011, 0b1000] {
        let mut damaged = snapshot.clone();
        damaged[last_byte] = partitions;
        let error = Parallel::<Fired, Bytewise>::default()
            .restore(&damaged)
            .unwrap_err()
            .to_string();
        assert!(error.contains("invalid partitions"), "{error}");
    }
}

fn with_timer<M: StateMachine + Default>() -> (M, Effects) {
    let mut machine = M::default();
    let mut effects = Effects::default();
    let request = Bytes::from_static(&[0]);
    machine.apply(
        &request,
        &mut Context::new(QueryContext::at(1), &mut effects),
        &mut Reply::new(8),
    );
    (machine, effects)
}

fn fire_after_a_snapshot<M: StateMachine + Default>() -> M {
    let (original, mut effects) = with_timer::<M>();
    let mut restored = M::default();
    restored.restore(&original.snapshot()).unwrap();

    let count = |machine: &mut M| machine.partitions().unwrap().timer_count();
    assert_eq!(count(&mut restored), 1);

    let partition = effects.timers.take_due(DUE).unwrap();
    restored.timer(
        partition,
        &mut Context::new(QueryContext::at(2).with_time(DUE), &mut effects),
    );
    assert_eq!(count(&mut restored), 0);
    restored
}

/// Records the id of the timer that fired. Every request sets one on partitions 1 and 3.
#[derive(Default, PartialEq, serde::Serialize, serde::Deserialize)]
struct Fired(u64);

impl Service for Fired {
    type Request = u8;
    type Reply = ();
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: u8, _: &mut Context<'_>) {}

    fn query(&self, _: u8, _: &QueryContext) {}
}

impl ParallelService for Fired {
    const PARTITIONS: usize = 4;

    fn cost(_: &u8) -> Duration {
        Duration::ZERO
    }

    fn needs(_: &u8) -> Needs {
        Needs::several([1, 3])
    }

    fn apply_across(parts: &mut Parts<Self>, _: u8, context: &mut Context<'_>) {
        parts.set_timer(context, ID, DUE).unwrap();
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, _: &mut Context<'_>) {
        parts.iter_mut().for_each(|fired| fired.0 = id);
    }
}

impl StateMachine for Fired {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn engine(&self) -> String {
        "Engine 7.0".to_owned()
    }
}

#[test]
fn a_partitioned_machine_keeps_the_name_of_its_engine() {
    assert_eq!(
        Parallel::<Fired, Bytewise>::default().engine(),
        "Engine 7.0"
    );
}

impl ParallelMachine for Fired {
    const PARTITIONS: usize = 4;

    fn cost(_: &[u8]) -> Duration {
        Duration::ZERO
    }

    fn needs(_: &[u8]) -> Needs {
        Needs::several([1, 3])
    }

    fn apply_across(parts: &mut Parts<Self>, _: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        <Self as ParallelService>::apply_across(parts, 0, context);
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        <Self as ParallelService>::timer_across(parts, id, context);
    }
}
