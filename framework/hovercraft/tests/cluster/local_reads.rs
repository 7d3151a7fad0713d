//! Local reads on an embedded node, and service metrics.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use bytes::Bytes;
use hovercraft::Node;
use hovercraft_config::{ClusterConfig, Durability, FanOut, Threads};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::service::{Bytewise, Parallel};
use hovercraft_core::{ClusterId, Mode, Position};
use hovercraft_runtime::client::{CallError, CallErrorKind, Executed};
use r2p2::Address;

use crate::harness::{Cluster, GUARD, counter, failure, number};
use crate::ledger::Ledger;

#[test]
fn every_node_reads_a_clients_writes_without_an_entry_or_a_request() {
    for threads in [Threads::One, Threads::Two] {
        let adapt = |config: &mut ClusterConfig| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
        };
        let plain = Cluster::start(3, adapt);
        read_your_writes(&plain);
        drop(plain);

        // Requests for `a` are expensive, so they run on workers.
        let parallel = Cluster::with_service(3, adapt, Parallel::<Ledger, Bytewise>::default);
        read_your_writes(&parallel);
        parallel.until(|| {
            parallel
                .node(0)
                .blocking_metrics()
                .contains(",name=\"a\",partition=\"1\"} 20\n")
        });
    }
}

fn read_your_writes<S>(cluster: &Cluster<S>) {
    until_readable(cluster);
    let mut client = cluster.client();
    for expected in 1..=20 {
        client.call(b"add a 1").unwrap();
        for at in 0..3 {
            assert_eq!(
                number(read(cluster, at, client.position(), b"get a")),
                expected
            );
        }
    }

    // Closing the session, a late retransmission or an election may still bump these numbers, but
    // not once per read.
    drop(client);
    let before = cluster.status(0);
    for _ in 0..1000 {
        assert_eq!(number(read(cluster, 0, Position::default(), b"get a")), 20);
    }
    let after = cluster.status(0);
    let growth = |name| counter(&after, name) - counter(&before, name);
    assert_eq!(growth("node.local_reads_received"), 1000);
    assert!(after.last - before.last < 100 && growth("node.requests_received") < 100);
    assert_eq!(growth("applier.reads_executed"), 0);
}

#[test]
fn a_failing_local_read_affects_only_its_caller() {
    for mode in [Mode::Unreplicated, ClusterConfig::default().mode] {
        let cluster = Cluster::start(1, |config| {
            config.fan_out = FanOut::Unicast;
            config.mode = mode;
        });
        until_readable(&cluster);
        let mut client = cluster.client();
        client.call(b"add a 1").unwrap();
        let position = client.position();
        let foreign = Position::new(ClusterId(!position.cluster().0), 1);

        for (after, request, kind) in [
            (position, &b"get panic"[..], CallErrorKind::QueryPanicked),
            (position, b"add a 1", CallErrorKind::Misclassified),
            (foreign, b"get a", CallErrorKind::ClusterReplaced),
        ] {
            assert_eq!(
                failure(read(&cluster, 0, after, request)),
                (kind, Executed::No)
            );
            assert_eq!(number(read(&cluster, 0, position, b"get a")), 1);
        }
    }
}

#[test]
fn a_node_without_a_majority_answers_and_times_out_by_itself() {
    let mut cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Os);
        config.data_dir.clone_from(&config.runtime_dir);
    });
    let mut client = cluster.client();
    client.call(b"add a 1").unwrap();
    let position = client.position();
    drop(client);

    // Only the restarted node gets the short timeout.
    cluster.stop(0);
    let timeout = std::mem::replace(&mut cluster.config.client.operation_timeout_ms, 200);
    cluster.restart(0);
    cluster.config.client.operation_timeout_ms = timeout;
    cluster.until(|| read(&cluster, 0, position, b"get a").is_ok());
    cluster.stop(1);
    cluster.stop(2);

    cluster.until(|| read(&cluster, 0, position, b"get a").is_ok_and(|reply| reply == "1"));
    let unreached = Position::new(position.cluster(), u64::MAX);
    assert_eq!(
        failure(read(&cluster, 0, unreached, b"get a")),
        (CallErrorKind::Timeout, Executed::No)
    );
}

#[cfg(not(loom))]
#[test]
fn concurrent_tasks_read_and_dropped_reads_free_their_slots() {
    use std::task::{Context, Waker};

    use hovercraft_core::node::LOCAL_READS_MAX;

    let cluster = Cluster::start(1, |config| {
        config.fan_out = FanOut::Unicast;
        config.threads = Threads::Two;
    });
    until_readable(&cluster);
    let mut client = cluster.client();
    client.call(b"add a 1").unwrap();
    let position = client.position();
    let unreached = Position::new(position.cluster(), u64::MAX);

    let node = cluster.node(0).with_interface::<Bytes>();
    for _ in 0..LOCAL_READS_MAX {
        let mut waiting = Box::pin(node.read_stale_after(unreached, b"get a"));
        assert!(
            waiting
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        // Once this returns, the core has also received the previous read.
        assert_eq!(number(read(&cluster, 0, position, b"get a")), 1);
    }
    assert_eq!(
        counter(&cluster.status(0), "node.local_reads_refused_full"),
        0
    );

    drop(client);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    let spawn = |_| {
        let node = node.clone();
        runtime.spawn(async move { node.read_stale(b"get a").await })
    };
    let tasks: Vec<_> = (0..500).map(spawn).collect();
    for task in tasks {
        assert_eq!(number(runtime.block_on(task).unwrap()), 1);
    }
}

#[test]
fn the_metrics_of_a_service_survive_a_restart_from_a_snapshot() {
    let mut cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Os);
        config.data_dir.clone_from(&config.runtime_dir);
        config.nodes[0].metrics = Some(Address::v4(Ipv4Addr::LOCALHOST, 0));
    });
    let mut client = cluster.client();
    client.call(b"add a 5").unwrap();
    cluster.converge();

    let options = cluster.options();
    Operator::connect(&options)
        .unwrap()
        .command_to(options.nodes[0].1, &AdminCommand::Snapshot(0), GUARD)
        .unwrap();
    cluster.until(|| counter(&cluster.status(0), "node.snapshots_taken") > 0);
    cluster.stop(0);
    cluster.restart(0);
    client.call(b"add a 2").unwrap();

    let labels = format!("group=\"{}\",node=\"1\"", cluster.config.group);
    let sample = format!("\nledger_number{{{labels},name=\"a\"}} 7\n");
    cluster.until(|| cluster.node(0).blocking_metrics().contains(&sample));
    cluster.until(|| scrape(cluster.node(0)).contains(&sample));
    assert!(counter(&cluster.status(0), "snapshot_store.snapshots_installed") > 0);

    client.call(b"add panic 1").unwrap();
    cluster.until(|| {
        let text = scrape(cluster.node(0));
        text.contains("# The service's metrics are missing: the service panicked in `metrics`")
            && text.contains(&format!("\nhovercraft_service_metrics_up{{{labels}}} 0\n"))
            && text.contains("\nhovercraft_node_term{")
            && !text.contains("ledger_number")
    });
    assert_eq!(number(read(&cluster, 0, client.position(), b"get a")), 7);
}

#[test]
fn a_node_that_is_no_member_yet_refuses_reads_and_reports_that_it_is_not_ready() {
    let mut cluster = Cluster::start_unicast(3);
    for node in 0..3 {
        cluster.stop(node);
    }
    cluster.restart(0);

    assert_eq!(
        failure(read(&cluster, 0, Position::default(), b"get a")),
        (CallErrorKind::Unavailable, Executed::No)
    );
    let metrics = cluster.node(0).blocking_metrics();
    let unready = format!(
        "hovercraft_node_is_ready{{group=\"{}\",node=\"1\"}} 0\n",
        cluster.config.group
    );
    assert!(metrics.contains(&unready), "{metrics}");
}

fn read<S>(
    cluster: &Cluster<S>,
    at: usize,
    after: Position,
    request: &[u8],
) -> Result<Bytes, CallError> {
    cluster
        .node(at)
        .with_interface::<Bytes>()
        .blocking_read_stale_after(after, request)
}

fn until_readable<S>(cluster: &Cluster<S>) {
    cluster.until(|| {
        (0..cluster.nodes.len()).all(|at| read(cluster, at, Position::default(), b"get a").is_ok())
    });
}

/// Scrapes the node's metrics endpoint, which needs no token from this user.
fn scrape(node: &Node<Ledger>) -> String {
    let mut stream = TcpStream::connect(node.metrics_address().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}
