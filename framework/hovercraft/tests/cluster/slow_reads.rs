//! Slow reads on real threads and sockets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClusterConfig, FanOut, Threads};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Context, QueryContext, Reply, StateMachine};
use hovercraft_runtime::client::{Class, PipelinedClient};

use crate::harness::{Cluster, GUARD, counter};

/// A service whose only read takes 300 ms.
struct Reports {
    executions: Arc<AtomicU64>,
}

impl StateMachine for Reports {
    const OPERATIONS: &'static [(u8, &'static str)] = &[(b'r', "report"), (b'w', "write")];

    fn classify(request: &[u8]) -> Class {
        if request == b"report" {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    #[expect(clippy::disallowed_methods, reason = "the read has to be slow")]
    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {
        self.executions.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(300));
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

fn start(threads: Threads) -> (Cluster<Reports>, Arc<AtomicU64>) {
    let executions = Arc::new(AtomicU64::new(0));
    let shared = Arc::clone(&executions);
    let adapt = |config: &mut ClusterConfig| {
        config.fan_out = FanOut::Unicast;
        config.threads = threads;
    };
    let cluster = Cluster::with_service(3, adapt, move || Reports {
        executions: Arc::clone(&shared),
    });
    (cluster, executions)
}

/// A node that a busy machine stalls is rightly taken for dead, so we wait for three undisturbed
/// reads rather than judge each one.
#[test]
fn a_slow_read_runs_once_and_keeps_the_leader() {
    for threads in [Threads::One, Threads::Two] {
        let (cluster, executions) = start(threads);
        let totals = || {
            let statuses = cluster.statuses();
            let notices: u64 = statuses
                .iter()
                .map(|status| counter(status, "node.in_progress_sent"))
                .sum();
            let term = statuses.iter().map(|status| status.term).max();
            (notices, term)
        };

        let mut client = cluster.client();
        let mut undisturbed = 0;
        cluster.until(|| {
            // Short operations bring the retransmission timeout back down.
            for _ in 0..20 {
                client.call(b"write").unwrap();
            }
            let (notices_before, term_before) = totals();
            executions.store(0, Ordering::Relaxed);
            client.call_as(Class::Read, b"report").unwrap();

            let (notices, term) = totals();
            let runs = executions.load(Ordering::Relaxed);
            println!("{threads:?}: {runs} executions, {notices} notices so far, term {term:?}");
            if runs == 1 && notices > notices_before && term == term_before {
                undisturbed += 1;
            }
            undisturbed == 3
        });
    }
}

#[test]
fn the_status_has_the_calls_and_time_of_each_method() {
    for threads in [Threads::One, Threads::Two] {
        let (cluster, _) = start(threads);
        let mut client = cluster.client();
        client.call(b"write").unwrap();
        client.call_as(Class::Read, b"report").unwrap();

        cluster.until(|| {
            let statuses = cluster.statuses();
            // A node whose applier is busy sends its previous report, which is empty at first.
            let total = |name: &str| -> u64 {
                let counters = statuses.iter().flat_map(|status| &status.counters);
                let named = counters.filter(|counter| counter.name == name);
                named.map(|counter| counter.value).sum()
            };
            total("method.calls.write") == 3
                && total("method.answered_calls.write") == 1
                && total("method.execution_us.report") > 0
        });
    }
}

/// The HTTP and Redis front ends submit their callers' operations in this way too.
#[test]
fn slow_reads_that_are_submitted_together_run_once_each() {
    for threads in [Threads::One, Threads::Two] {
        let (cluster, executions) = start(threads);
        let mut client = PipelinedClient::<Bytes>::connect(&cluster.options()).unwrap();
        let mut run = |class: Class, request: &'static [u8]| {
            for _ in 0..4 {
                client.submit_as(class, request).unwrap();
            }
            while client.outstanding() > 0 {
                for done in client.wait(GUARD).unwrap() {
                    assert!(done.result.is_ok(), "{done:?}");
                }
            }
        };

        cluster.until(|| {
            executions.store(0, Ordering::Relaxed);
            run(Class::Read, b"report");
            // Any leftover copies start meanwhile, and the retransmission timeout comes back down.
            for _ in 0..20 {
                run(Class::Write, b"write");
            }
            let runs = executions.load(Ordering::Relaxed);
            println!("{threads:?}: {runs} executions");
            let statuses = cluster.statuses();
            runs == 4
                && statuses
                    .iter()
                    .any(|status| counter(status, "node.reads_withdrawn") > 0)
        });
    }
}
