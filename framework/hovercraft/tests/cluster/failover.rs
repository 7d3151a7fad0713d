//! Leader and majority failures, and heartbeats while the service is blocked.

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_config::{ClientOptions, FanOut, Threads};
use hovercraft_core::Mode;
use hovercraft_core::node::StatusReport;
use hovercraft_runtime::client::{Class, Client, Executed};

use crate::harness::{Cluster, GUARD, counter, number};
use crate::ledger::{Gate, Ledger};

#[test]
fn nodes_with_one_thread_survive_a_leader_failure_with_unicast() {
    let cluster = Cluster::start_unicast(3);
    check_failover(cluster);
}

#[test]
fn nodes_with_one_thread_survive_a_leader_failure_with_multicast() {
    let Some(cluster) = Cluster::start_multicast(3, |_| {}) else {
        return;
    };
    check_failover(cluster);
}

#[test]
fn nodes_with_two_threads_survive_a_leader_failure_with_unicast() {
    let cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.threads = Threads::Two;
    });
    check_failover(cluster);
}

#[test]
fn nodes_with_two_threads_survive_a_leader_failure_with_multicast() {
    let Some(cluster) = Cluster::start_multicast(3, |config| config.threads = Threads::Two) else {
        return;
    };
    check_failover(cluster);
}

#[test]
fn mode_raft_survives_a_leader_failure() {
    let cluster = Cluster::start(3, |config| {
        config.mode = Mode::Raft;
        config.fan_out = FanOut::Unicast;
    });
    check_failover(cluster);
}

#[test]
fn five_nodes_survive_two_failures() {
    let mut cluster = Cluster::start_unicast(5);
    let mut client = cluster.client();
    for expected in 1..=5 {
        assert_eq!(number(client.call(b"add a 1")), expected);
    }

    cluster.stop(cluster.leader());
    assert_eq!(number(client.call(b"add a 1")), 6);
    cluster.stop(cluster.leader());
    assert_eq!(number(client.call(b"add a 1")), 7);
    assert_eq!(number(client.call_as(Class::Read, b"get a")), 7);
}

#[test]
fn no_write_is_acknowledged_without_a_majority() {
    let mut cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.client.operation_timeout_ms = 300;
    });
    let mut long_timeout = Client::<Bytes>::connect(&ClientOptions {
        timeout: GUARD,
        ..cluster.options()
    })
    .unwrap();
    assert_eq!(number(long_timeout.call(b"add a 1")), 1);

    cluster.stop(0);
    cluster.stop(1);
    let mut client = cluster.client();
    for request in ["add a 1", "get a"] {
        assert_ne!(
            client.call(request.as_bytes()).unwrap_err().executed(),
            Executed::Yes
        );
    }
}

#[test]
#[ignore = "second tier"]
fn heartbeats_do_not_wait_for_the_service() {
    let gate = Arc::new(Gate::default());
    let mut cluster = Cluster::with_service(
        3,
        |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = Threads::Two;
            config.timing.tolerate_stalls();
        },
        Ledger::behind(&gate),
    );

    let mut client = cluster.pipelined();
    client.submit(b"add a 1").unwrap();
    assert_eq!(client.wait(GUARD).unwrap().len(), 1);
    let term = cluster.status(cluster.leader()).term;

    client.submit(b"wait").unwrap();
    client.flush().unwrap();
    // All nodes now block in `apply` for many election timeouts.
    gate.until_waiting(3);

    let leader = cluster.leader();
    let sent = |cluster: &Cluster| counter(&cluster.status(leader), "node.heartbeats_sent");
    let before = sent(&cluster);
    cluster.until(|| sent(&cluster) >= before + 100);
    for status in cluster.statuses() {
        assert_eq!(
            status.term, term,
            "node {} has seen an election",
            status.node
        );
        assert_eq!(
            status.state_hash, None,
            "a blocked apply thread cannot report a state hash"
        );
        assert!(counter(&status, "runtime.admin_requests_without_report") > 0);
    }

    gate.open();
    let completions = client.wait(GUARD).unwrap();
    assert_eq!(number(completions[0].result.clone()), 1);
    // A stopping node waits for its current operation, but not for the rest of its queue.
    cluster.stop(0);
}

#[test]
fn an_idle_node_blocks_instead_of_polling() {
    let cluster = Cluster::start_unicast(3);
    assert_eq!(number(cluster.client().call(b"add a 1")), 1);
    cluster.converge();

    let turns = |status: &StatusReport| {
        (
            counter(status, "runtime.iterations"),
            counter(status, "runtime.sleeps"),
        )
    };

    let before = cluster.status(0);
    cluster.until(|| {
        counter(&cluster.status(0), "node.peer_packets_received")
            > counter(&before, "node.peer_packets_received") + 20
    });

    let (turns_before, sleeps_before) = turns(&before);
    let (turns_after, sleeps_after) = turns(&cluster.status(0));
    // The loop may only skip sleeping if there is work left.
    assert!(
        turns_after - turns_before <= 2 * (sleeps_after - sleeps_before) + 10,
        "{turns_before} {turns_after}"
    );
}

/// Checks that writes execute once and reads see them, before and after the leader stops.
fn check_failover(mut cluster: Cluster) {
    let mut client = cluster.client();
    let mut expected = 0;
    for _ in 0..50 {
        expected += 1;
        assert_eq!(number(client.call(b"add a 1")), expected);
        assert_eq!(number(client.call_as(Class::Read, b"get a")), expected);
    }
    cluster.converge();

    cluster.stop(cluster.leader());
    for _ in 0..50 {
        expected += 1;
        assert_eq!(number(client.call(b"add a 1")), expected);
        assert_eq!(number(client.call_as(Class::Read, b"get a")), expected);
    }
    cluster.converge();
}
