//! Nodes without stored data after all of them have stopped (protocol.md §7.5).

use hovercraft_core::config::Mode;
use hovercraft_runtime::config::{ClusterConfig, FanOut, LocalPorts};
use system_tests::nodes::Nodes;
use system_tests::{run, until};

fn config(nodes: usize) -> ClusterConfig {
    let ports = LocalPorts::free(nodes).expect("there are free ports");
    ClusterConfig { fan_out: FanOut::Unicast, ..ClusterConfig::local(nodes, &ports) }
}

fn kv(cluster: &Nodes, arguments: &[&str]) -> Option<i32> {
    let config = cluster.path();
    let config = config.to_str().expect("the path is valid UTF-8");
    run(["kv", "--config", config, "--timeout", "15"].iter().chain(arguments)).code
}

#[test]
fn an_unreplicated_node_starts_again() {
    let mut cluster = Nodes::new(ClusterConfig { mode: Mode::Unreplicated, ..config(1) });
    for _ in 0..3 {
        cluster.start(1);
        until("the node serves", || kv(&cluster, &["set", "x", "1"]) == Some(0));
        cluster.kill_all();
    }
}

#[test]
fn a_memory_mode_cluster_starts_again_after_all_nodes_have_stopped() {
    let mut cluster = Nodes::new(config(3));
    let all_vote = |cluster: &Nodes| (1..=3).all(|id| cluster.role(id).as_deref() == Some("voter"));
    (1..=3).for_each(|id| cluster.start(id));
    for _ in 0..2 {
        until("the cluster serves", || kv(&cluster, &["set", "x", "1"]) == Some(0));
        cluster.kill_all();
        (1..=3).for_each(|id| cluster.start(id));
        cluster.cluster(&["wait", "--timeout", "60"]).good();
        until("all nodes vote", || all_vote(&cluster));
        assert_eq!(kv(&cluster, &["get", "x"]), Some(1), "the cluster must be empty");
        assert!(cluster.log(1).contains("the cluster starts again, empty"), "{}", cluster.log(1));
    }
}

#[test]
fn an_operator_starts_an_empty_cluster_without_a_lost_node() {
    let mut config = config(3);
    config.timing.join_timeout_ms = 5000;
    let mut cluster = Nodes::new(config);
    (1..=3).for_each(|id| cluster.start(id));
    until("the cluster serves", || kv(&cluster, &["set", "x", "1"]) == Some(0));
    cluster.kill_all();
    // Node 1 may still have the state.
    (2..=3).for_each(|id| cluster.start(id));
    for id in 2..=3 {
        assert_eq!(cluster.ended(id), Some(1), "{}", cluster.log(id));
        let log = cluster.log(id);
        assert!(log.contains("n1 at") && log.contains("hovercraft node --new"), "{log}");
    }
    cluster.start_with_options(2, "--new");
    cluster.start_with_options(3, "--new");
    until("the cluster serves again", || kv(&cluster, &["set", "y", "1"]) == Some(0));
    until("both nodes vote", || [2, 3].iter().all(|id| cluster.role(*id).as_deref() == Some("voter")));
    // A late node joins the running cluster, also with `--new`.
    cluster.start_with_options(1, "--new");
    until("the late node votes", || cluster.role(1).as_deref() == Some("voter"));
    assert_eq!(kv(&cluster, &["get", "x"]), Some(1), "the cluster must be empty");
    assert_eq!(kv(&cluster, &["get", "y"]), Some(0));
}
