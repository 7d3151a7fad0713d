//! Calls that don't return, on nodes that execute on their network thread.

use std::sync::{Arc, RwLock};

use bytes::Bytes;
use hovercraft_config::{ClusterConfig, FanOut};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Context, QueryContext, Reply, StateMachine};
use hovercraft_runtime::client::Class;

use crate::harness::{Cluster, GUARD, counter};

/// Counts writes, each of which waits while the test holds the gate.
struct Gated {
    gate: Arc<RwLock<()>>,
    writes: u8,
}

impl StateMachine for Gated {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        drop(self.gate.read());
        self.writes += 1;
        reply.write(&[self.writes]);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        vec![self.writes]
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.writes = snapshot[0];
        Ok(())
    }
}

#[test]
fn heartbeats_go_on_during_each_hung_write_and_none_is_lost_or_repeated() {
    let gate = Arc::new(RwLock::new(()));
    let shared = Arc::clone(&gate);
    let adapt = |config: &mut ClusterConfig| config.fan_out = FanOut::Unicast;
    let cluster = Cluster::with_service(3, adapt, move || Gated {
        gate: Arc::clone(&shared),
        writes: 0,
    });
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
        let held = gate.write().unwrap();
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
