//! Nodes whose data directory was replaced by an old copy. See docs/internals/protocol/restart.md.

use std::fs;
use std::process::Command;

use hovercraft_config::{ClusterConfig, Durability, FanOut};
use system_tests::nodes::Nodes;
use system_tests::{local_config, run, until};

fn kv(cluster: &Nodes, arguments: &[&str]) -> (Option<i32>, String) {
    let config = cluster.path();
    let config = config.to_str().expect("the path is valid UTF-8");
    let finished = run(["kv", "--config", config, "--timeout", "15"]
        .iter()
        .chain(arguments));
    (finished.code, finished.stdout.trim().to_owned())
}

/// Node 1 acknowledged a write that is missing from the copy. If it voted, node 3 could become
/// leader without that write.
#[test]
fn a_stale_store_of_the_data_loses_no_acknowledged_write() {
    let config = local_config(3);
    let mut cluster = Nodes::new(ClusterConfig {
        fan_out: FanOut::Unicast,
        durability: Some(Durability::Sync),
        ..config
    });
    cluster.start_each(1..=3);
    until("the cluster serves", || {
        kv(&cluster, &["set", "x", "old"]).0 == Some(0)
    });

    let data = cluster
        .config
        .node_dir(hovercraft_core::NodeId(1))
        .expect("the nodes are durable");
    let monday = cluster.directory().join("monday");
    cluster.stop(1);
    assert!(
        Command::new("cp")
            .arg("-r")
            .arg(&data)
            .arg(&monday)
            .status()
            .is_ok_and(|copied| copied.success())
    );
    cluster.start(1);
    cluster.cluster(&["wait", "1", "--timeout", "60"]).good();

    assert_eq!(kv(&cluster, &["set", "x", "new"]).0, Some(0));
    cluster.signal(1, libc::SIGKILL);
    cluster.wait_for_exit(1);
    fs::remove_dir_all(&data).expect("the data can be removed");
    fs::rename(&monday, &data).expect("the copy can be moved");

    cluster.start(1);
    until("node 1 has joined as a new member", || {
        cluster.role(1).as_deref() == Some("voter") && cluster.log(1).contains("is no longer used")
    });
    assert!(data.join("old-copy-of-incarnation-1/registers").exists());

    // Node 1 has received the write again.
    cluster.cluster(&["wait", "1", "--timeout", "60"]).good();
    cluster.signal(2, libc::SIGKILL);
    cluster.wait_for_exit(2);
    until("the others serve", || {
        kv(&cluster, &["get", "x"]).0 == Some(0)
    });
    assert_eq!(kv(&cluster, &["get", "x"]).1, "new");
    assert!(cluster.is_running(1));
}
