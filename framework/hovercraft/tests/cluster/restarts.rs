//! Restarts with and without stored data, and new members.

use std::fs;
use std::time::Duration;

use hovercraft_config::{ClusterConfig, Durability, FanOut, LocalPorts, Threads};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::StatusReport;
use hovercraft_core::{Class, NodeId};

use crate::harness::{Cluster, counter, number};

#[test]
fn durable_nodes_continue_from_their_stored_data() {
    for (durability, threads) in [
        (Durability::Sync, Threads::One),
        (Durability::Os, Threads::Two),
    ] {
        let mut cluster = Cluster::start(3, |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
            config.durability = Some(durability);
            config.data_dir.clone_from(&config.runtime_dir);
            // About 20 entries.
            config.limits.snapshot_bytes = 1700;
        });

        let mut client = cluster.client();
        let mut expected = 0;
        for _ in 0..3 {
            for node in 0..3 {
                for _ in 0..10 {
                    expected += 1;
                    assert_eq!(number(client.call(b"add a 1")), expected);
                }
                cluster.stop(node);
                cluster.restart(node);
            }
            for node in 0..3 {
                cluster.stop(node);
            }
            for node in 0..3 {
                cluster.restart(node);
            }
        }

        assert_eq!(number(client.call_as(Class::Read, b"get a")), expected);
        cluster.converge();
        let status = cluster.status(0);
        assert_eq!(status.durability, durability.name());
        assert!(
            counter(&status, "snapshot_store.snapshots_installed") >= 1,
            "node 1 must have restored a snapshot"
        );
    }
}

/// A node that loses its data has also lost its vote, so it rejoins as a new incarnation, with the
/// same options. See docs/internals/protocol/restart.md.
#[test]
fn a_node_without_its_data_joins_again_after_its_peers_restarted() {
    let mut cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Os);
        config.data_dir.clone_from(&config.runtime_dir);
    });
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 1")), 1);
    cluster.converge();

    for node in 0..3 {
        cluster.stop(node);
    }
    fs::remove_dir_all(cluster.config.node_dir(NodeId(1)).unwrap()).unwrap();
    for node in 0..3 {
        cluster.restart(node);
    }

    assert_eq!(number(client.call(b"add a 1")), 2);
    cluster.until(|| cluster.voters() == [(1, 2), (2, 1), (3, 1)]);
    cluster.stop(1);
    assert_eq!(
        number(client.call(b"add a 1")),
        3,
        "the new incarnation must count towards the majority"
    );

    cluster.restart(1);
    cluster.stop(0);
    cluster.restart(0);
    assert_eq!(
        number(client.call(b"add a 1")),
        4,
        "after a restart, the node continues as its new incarnation"
    );
    cluster.converge();
    assert_eq!(cluster.voters(), [(1, 2), (2, 1), (3, 1)]);
}

/// An in-memory node loses its data whenever it stops.
#[test]
fn a_memory_mode_node_returns_as_a_new_incarnation() {
    let mut cluster = Cluster::start_unicast(3);
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 1")), 1);
    for (node, voters) in [
        (2, [(1, 1), (2, 1), (3, 2)]),
        (0, [(1, 2), (2, 1), (3, 2)]),
        (2, [(1, 2), (2, 1), (3, 3)]),
    ] {
        cluster.stop(node);
        cluster.restart(node);
        cluster.until(|| cluster.voters() == voters);
    }

    assert_eq!(number(client.call(b"add a 1")), 2);
    cluster.converge();
    // The new incarnation counts towards the majority, so another node may stop.
    cluster.stop(1);
    assert_eq!(number(client.call(b"add a 1")), 3);

    // Two of three nodes have lost their data, so no majority is left to readmit one.
    cluster.stop(2);
    cluster.restart(2);
    cluster.until(|| {
        cluster
            .status(2)
            .unready()
            .is_some_and(|reason| reason.contains("has no leader"))
    });
    assert!(cluster.status(2).is_waiting());
    // A waiting node can still be stopped.
    cluster.stop(2);
}

/// This works as long as the membership has never changed, because the addresses then come from the
/// configuration.
#[test]
fn a_durable_cluster_can_move_to_other_addresses() {
    let mut cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Os);
        config.data_dir.clone_from(&config.runtime_dir);
    });
    assert_eq!(number(cluster.client().call(b"add a 1")), 1);

    for snapshot in [false, true] {
        if snapshot {
            let options = cluster.options();
            let mut operator = Operator::connect(&options).unwrap();
            for (_, address) in &options.nodes {
                operator
                    .command_to(
                        *address,
                        &AdminCommand::Snapshot(0),
                        Duration::from_secs(10),
                    )
                    .unwrap();
            }
            let taken = |status: &StatusReport| {
                status
                    .counters
                    .iter()
                    .any(|counter| counter.name == "node.snapshots_taken" && counter.value > 0)
            };
            cluster.until(|| cluster.statuses().iter().all(taken));
        }

        for node in 0..3 {
            cluster.stop(node);
        }
        let ports = LocalPorts::free(3).unwrap();
        cluster.config.nodes = ClusterConfig::local(3, &ports).nodes;
        for node in 0..3 {
            cluster.restart(node);
        }

        assert_eq!(
            number(cluster.client().call(b"add a 1")),
            2 + u64::from(snapshot)
        );
        cluster.converge();
    }
}

#[test]
fn nodes_join_as_voters_and_as_learners() {
    let mut cluster = Cluster::start(4, |config| {
        config.fan_out = FanOut::Unicast;
        config.nodes[3].join = true;
    });
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 1")), 1);
    cluster.until(|| cluster.voters() == [(1, 1), (2, 1), (3, 1), (4, 1)]);
    cluster.converge();

    cluster.stop(3);
    cluster.config.nodes[3].learner = true;
    cluster.restart(3);
    cluster.until(|| cluster.voters() == [(1, 1), (2, 1), (3, 1)]);
    assert_eq!(number(client.call(b"add a 1")), 2);
    cluster.converge();
}
