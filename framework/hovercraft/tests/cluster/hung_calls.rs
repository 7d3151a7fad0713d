//! Calls that don't return, on nodes that execute on their network thread.

use std::sync::{Arc, RwLock};

use bytes::Bytes;
use hovercraft_config::{ClusterConfig, FanOut};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Context, QueryContext, Reply, StateMachine};
use hovercraft_runtime::client::Class;

use crate::harness::{Cluster, GUARD, counter};

/// A call waits while the test holds its gate.
#[derive(Default)]
struct Gates {
    apply: RwLock<()>,
    hash: RwLock<()>,
}

/// Counts writes.
struct Gated {
    gates: Arc<Gates>,
    writes: u8,
}

impl StateMachine for Gated {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        drop(self.gates.apply.read());
        self.writes += 1;
        reply.write(&[self.writes]);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        vec![self.writes]
    }

    fn state_hash(&self) -> Option<u64> {
        drop(self.gates.hash.read());
        Some(self.writes.into())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.writes = snapshot[0];
        Ok(())
    }
}

fn start() -> (Cluster<Gated>, Arc<Gates>) {
    let gates = Arc::default();
    let shared = Arc::clone(&gates);
    let adapt = |config: &mut ClusterConfig| config.fan_out = FanOut::Unicast;
    let cluster = Cluster::with_service(3, adapt, move || Gated {
        gates: Arc::clone(&shared),
        writes: 0,
    });
    (cluster, gates)
}

#[test]
fn a_node_answers_although_the_hash_for_its_status_hangs() {
    let (cluster, gates) = start();
    cluster.converge();
    let _held = gates.hash.write().unwrap();
    cluster.until(|| {
        let statuses = cluster.statuses();
        statuses
            .iter()
            .all(|it| counter(it, "runtime.takeovers") > 0)
    });
}

#[test]
fn heartbeats_go_on_during_each_hung_write_and_none_is_lost_or_repeated() {
    let (cluster, gates) = start();
    let counts = |name: &str| -> Vec<u64> {
        let statuses = cluster.statuses();
        statuses.iter().map(|it| counter(it, name)).collect()
    };
    let heartbeats = || counts("node.heartbeats_sent").iter().sum::<u64>();
    let mut client = cluster.pipelined();

    // The threads swap roles in each round.
    for round in 0..3 {
        cluster.converge();
        let before = counts("runtime.takeovers");
        let held = gates.apply.write().unwrap();
        client.submit_as(Class::Write, b"first").unwrap();
        cluster.until(|| {
            client.wait(std::time::Duration::ZERO).unwrap();
            let now = counts("runtime.takeovers");
            now.iter().zip(&before).all(|(now, before)| now > before)
        });

        client.submit_as(Class::Write, b"second").unwrap();
        let sent = heartbeats();
        cluster.until(|| {
            client.wait(std::time::Duration::ZERO).unwrap();
            heartbeats() > sent + 10
        });
        drop(held);

        let mut replies = Vec::new();
        while client.outstanding() > 0 {
            let done = client.wait(GUARD).unwrap();
            replies.extend(done.into_iter().map(|it| it.result.unwrap()[0]));
        }
        replies.sort_unstable();
        assert_eq!(replies, [2 * round + 1, 2 * round + 2]);
    }
}
