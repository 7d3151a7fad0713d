//! Helpers shared by the cluster tests.

mod hooks;

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::node::Counters;
use hovercraft_core::{LogIndex, Term, Timing};
use r2p2::client::{Class, Completion, Outcome, Ticket};
use simulator::registers::{Request, decode_reply};
use simulator::{Latency, Registers, World, WorldConfig};

pub(crate) use self::hooks::{Hooked, Hooks};

pub(crate) type Cluster = World;

pub(crate) const US: Duration = Duration::from_micros(1);
pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns a configuration with a 1 ms tick, so that elections take little virtual time.
pub(crate) fn config_of(seed: u64, nodes: u16) -> WorldConfig {
    let mut config = WorldConfig::new(seed, nodes);
    config.node.timing = Timing {
        tick: Duration::from_millis(1),
        ..Timing::default()
    };
    config
}

pub(crate) fn cluster(nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Cluster {
    cluster_of(1, nodes, change)
}

pub(crate) fn cluster_of(seed: u64, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Cluster {
    let mut config = config_of(seed, nodes);
    change(&mut config);
    World::new(config, Registers::default)
}

/// Like [`cluster_of`], but the nodes have disks.
pub(crate) fn durable(seed: u64, nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Cluster {
    cluster_of(seed, nodes, |config| {
        config.node.durable = true;
        change(config);
    })
}

/// Lets a panic halt the nodes until an operator skips its entry.
pub(crate) fn halts_in_format_1(config: &mut WorldConfig) {
    config.may_halt = true;
    config.previous_release = true;
}

/// Last index of a running node's log.
#[track_caller]
pub(crate) fn last(world: &Cluster, id: u16) -> LogIndex {
    world
        .node(id)
        .expect("the node runs")
        .consensus()
        .log()
        .last()
}

#[track_caller]
pub(crate) fn term_of(world: &Cluster, id: u16) -> Term {
    world.node(id).expect("the node runs").consensus().term()
}

#[track_caller]
pub(crate) fn counters(world: &Cluster, id: u16) -> Counters {
    *world.node(id).expect("the node runs").counters()
}

/// Latency of 10 µs plus a random delay of up to `micros` µs.
pub(crate) fn jitter(micros: u64) -> Latency {
    Latency::jittered(Duration::from_micros(10), Duration::from_micros(micros))
}

pub(crate) fn class_of(request: Request) -> Class {
    if matches!(request, Request::Get(_)) {
        Class::Read
    } else {
        Class::Write
    }
}

/// Submits an operation without waiting for its result.
pub(crate) fn begin(world: &mut Cluster, client: usize, request: Request) -> Ticket {
    world
        .client_mut(client)
        .submit(class_of(request), request.encode())
}

/// Runs one operation to completion and returns the value in its reply.
pub(crate) fn call(world: &mut Cluster, client: usize, request: Request) -> u64 {
    begin(world, client, request);
    value(&drain(world, client, 1)[0])
}

/// Makes nodes read two back-to-back requests in the same turn, so that one Append orders both.
///
/// When nothing else is uncommitted, only such an Append carries an arm id. See
/// docs/internals/protocol/aggregator.md.
pub(crate) fn read_pairs_at_once(config: &mut WorldConfig) {
    config.network.latency = jitter(0);
    config.network.processing = Duration::from_micros(1);
    config.read_batch_max = 64;
}

/// Submits `request` along with a write to an unused register, and returns the ticket for
/// `request`.
///
/// With [`read_pairs_at_once`], their acknowledgements go through the aggregator.
pub(crate) fn begin_pair(world: &mut Cluster, client: usize, request: Request) -> Ticket {
    let ticket = begin(world, client, request);
    begin(world, client, Request::Add(u64::MAX, 1));
    ticket
}

/// Like [`call`], but submits the request with [`begin_pair`].
pub(crate) fn call_pair(world: &mut Cluster, client: usize, request: Request) -> u64 {
    let ticket = begin_pair(world, client, request);
    let mut values: BTreeMap<Ticket, u64> = drain(world, client, 2)
        .iter()
        .map(|completion| (completion.ticket, value(completion)))
        .collect();
    values
        .remove(&ticket)
        .expect("both operations have completed")
}

/// Runs until `count` of a client's operations have completed, and returns them.
pub(crate) fn drain(world: &mut Cluster, client: usize, count: usize) -> Vec<Completion> {
    let mut done = Vec::new();
    let all = world.run_until(Duration::from_secs(2000), |world| {
        done.extend(
            world
                .client_mut(client)
                .take_completions()
                .into_iter()
                .map(|(_, completion)| completion),
        );
        done.len() >= count
    });
    assert!(
        all,
        "{} of {count} operations completed; {world:?}",
        done.len()
    );
    done
}

pub(crate) fn value(completion: &Completion) -> u64 {
    match &completion.outcome {
        Outcome::Ok(reply) => decode_reply(reply).expect("the reply is a number"),
        other => panic!("{other:?}"),
    }
}

/// Runs until all running nodes have applied the same log and reached the same state. Returns
/// `false` if that takes more than 5 s.
pub(crate) fn converged(world: &mut Cluster) -> bool {
    world.run_until(Duration::from_secs(5), |world| {
        let ids = world.running();
        let view = |id: &u16| {
            let node = world.node(*id).unwrap();
            (
                node.consensus().log().last(),
                node.applied(),
                world.applier(*id).unwrap().state_hash(),
            )
        };
        let first = view(&ids[0]);
        first.0 == first.1 && ids.iter().all(|id| view(id) == first)
    })
}

/// Asserts that the running nodes converge on the same log and state.
pub(crate) fn converge(world: &mut Cluster) {
    assert!(converged(world), "{world:?}");
}
