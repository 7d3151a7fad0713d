//! Expensive requests on worker threads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClusterConfig, FanOut, Threads};
use hovercraft_core::service::{Bytewise, Needs, Parallel, ParallelMachine};
use hovercraft_runtime::client::{CallErrorKind, Class, Executed, PipelinedClient};

use crate::harness::{Cluster, counter, failure, number};
use crate::ledger::{Gate, Ledger};

/// Partitions by the first letter of the second word. Requests for `a` are expensive.
impl ParallelMachine for Ledger {
    const PARTITIONS: usize = 2;

    fn cost(request: &[u8]) -> Duration {
        Duration::from_millis((Self::needs(request) == Needs::one(b'a'.into())).into())
    }

    fn needs(request: &[u8]) -> Needs {
        let name = request.split(|byte| *byte == b' ').nth(1);
        Needs::one(name.map_or(b'a', |name| name[0]).into())
    }
}

#[test]
fn a_slow_read_delays_neither_writes_nor_the_shutdown() {
    for (threads, stops) in [
        (Threads::One, false),
        (Threads::One, true),
        (Threads::Two, false),
        (Threads::Two, true),
    ] {
        let adapt = |config: &mut ClusterConfig| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
        };
        let gate = Arc::new(Gate::default());
        let mut cluster = Cluster::with_service(1, adapt, Ledger::behind(&gate));
        let mut writer = cluster.client();
        assert_eq!(number(writer.call(b"add audited 1")), 1);

        let mut reader = cluster.pipelined();
        reader.submit(b"get audited").unwrap();
        cluster.until(|| {
            assert_eq!(reader.wait(Duration::from_millis(1)).unwrap(), []);
            counter(&cluster.status(0), "applier.reads_on_views") > 0
        });
        gate.until_waiting(1);
        assert_eq!(number(writer.call(b"add audited 1")), 2);

        if stops {
            cluster.stop(0);
            // Panics if the read has left the gate by timing out.
            gate.open();
            continue;
        }
        let measured = || {
            let mut histograms = cluster.status(0).histograms.into_iter();
            let total = histograms.find(|histogram| histogram.name == "operation.duration");
            total.unwrap().count()
        };
        let measured_before = measured();
        gate.open();
        let mut replies = Vec::new();
        cluster.until(|| {
            replies.extend(reader.wait(Duration::from_millis(10)).unwrap());
            !replies.is_empty()
        });
        assert_eq!(number(replies.remove(0).result), 1, "{threads:?}");
        assert!(
            measured() > measured_before,
            "a read is measured when it ends"
        );
    }
}

/// A periodic barrier can come at any time here, so we only check results. The simulator and the
/// applier's tests cover which requests overtake others.
#[test]
fn workers_execute_long_requests_and_only_the_one_that_panics_fails() {
    for threads in [Threads::One, Threads::Two] {
        let adapt = |config: &mut ClusterConfig| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
        };
        let cluster = Cluster::with_service(3, adapt, Parallel::<Ledger, Bytewise>::default);
        let mut pipelined = cluster.pipelined();
        let finish = |client: &mut PipelinedClient<Bytes>, count| {
            let mut outcomes = Vec::new();
            cluster.until(|| {
                outcomes.extend(
                    client
                        .wait(Duration::from_millis(10))
                        .unwrap()
                        .into_iter()
                        .map(|done| done.result),
                );
                outcomes.len() == count
            });
            outcomes
        };

        for request in [b"add a 1", b"add b 1"].repeat(200) {
            pipelined.submit(request).unwrap();
        }
        assert_eq!(
            finish(&mut pipelined, 400)
                .into_iter()
                .map(number)
                .sum::<u64>(),
            200 * 201
        );
        let mut client = cluster.client();
        assert_eq!(number(client.call_as(Class::Read, b"get a")), 200);
        cluster.until(|| counter(&cluster.status(0), "applier.requests_on_workers") > 0);

        pipelined.submit(b"panic a").unwrap();
        assert_eq!(
            failure(finish(&mut pipelined, 1).remove(0)),
            (CallErrorKind::WriteFailed, Executed::No)
        );
        assert_eq!(number(client.call(b"add a 1")), 201);

        // The timer's tick lands among the additions. Its failure must not lose any of them.
        pipelined.submit(b"doom a").unwrap();
        let mut outcomes = Vec::new();
        for _ in 0..20 {
            outcomes.extend(pipelined.wait(Duration::from_micros(50)).unwrap());
            pipelined.submit(b"add b 1").unwrap();
        }

        cluster.until(|| {
            outcomes.extend(pipelined.wait(Duration::from_millis(10)).unwrap());
            counter(&cluster.status(0), "applier.callbacks_failed") > 0
        });
        finish(&mut pipelined, 21 - outcomes.len());
        assert_eq!(number(client.call_as(Class::Read, b"get b")), 220);
    }
}
