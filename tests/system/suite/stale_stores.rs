//! Nodes whose data directory was replaced by an old copy, or whose machine lost power. See
//! docs/internals/protocol/restart.md.

use std::ffi::OsString;
use std::fs;
use std::process::Command;

use hovercraft_config::{ClusterConfig, Durability, FanOut};
use prerequisites::{require, runs};
use system_tests::nodes::Nodes;
use system_tests::{local_config, run, unicast_config, until};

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

/// The command that gives a process its own mounts.
fn unshare() -> &'static str {
    if runs("unshare --mount true").is_ok() {
        "unshare --mount"
    } else {
        "unshare --map-root-user --mount"
    }
}

/// Starts a node that sees `boot` as its kernel's boot id.
fn start_after_boot(cluster: &mut Nodes, id: u16, boot: &str) {
    let file = cluster.directory().join(format!("boot-{id}-{boot}"));
    fs::write(&file, boot).expect("the file can be written");
    let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
    let words = unshare().split(' ').chain(["sh", "-c", script]);
    let wrapper: Vec<_> = words.map(OsString::from).chain([file.into()]).collect();
    cluster.start_by(id, &wrapper, &cluster.path());
}

#[test]
fn with_durability_os_a_store_is_stale_only_after_a_reboot_without_a_clean_stop() {
    require!("namespaces", runs(&format!("{} true", unshare())));
    let mut cluster = Nodes::new(ClusterConfig {
        durability: Some(Durability::Os),
        ..unicast_config(3)
    });
    let count = |cluster: &Nodes, expected: &str| {
        cluster.cluster(&["wait", "--timeout", "60"]).good();
        assert_eq!(kv(cluster, &["incr", "n"]).1, expected);
    };
    let start_all = |cluster: &mut Nodes, boot| {
        for id in 1..=3 {
            start_after_boot(cluster, id, boot);
        }
    };
    cluster.start_each(1..=3);
    count(&cluster, "1");

    // An orderly reboot of all machines, and a crash of all processes.
    for id in 1..=3 {
        cluster.stop(id);
    }
    start_all(&mut cluster, "second");
    count(&cluster, "2");
    cluster.kill_all();
    start_all(&mut cluster, "second");
    count(&cluster, "3");
    assert!((1..=3).all(|id| !cluster.log(id).contains("is stale")));

    // One machine loses power.
    cluster.signal(1, libc::SIGKILL);
    cluster.wait_for_exit(1);
    start_after_boot(&mut cluster, 1, "third");
    until("node 1 has joined as a new member", || {
        cluster.log(1).contains("is no longer used") && cluster.role(1).as_deref() == Some("voter")
    });
    count(&cluster, "4");
    until("node 2 has the last write", || {
        let newest = cluster.applied(1).max(cluster.applied(3));
        newest.is_some() && cluster.applied(2) >= newest
    });

    // All machines lose power.
    cluster.kill_all();
    start_all(&mut cluster, "fourth");
    until("the log and `doctor` name the remedy", || {
        let config = cluster.path().display().to_string();
        cluster
            .log(2)
            .contains("cluster recover` for the node that")
            && run(["doctor", "--config", &config])
                .stdout
                .contains("3 of 3 voters have stale")
    });
    cluster
        .cluster(&["recover", "2", "--lose-what-others-acknowledged"])
        .good();

    // The only member continues after another power loss.
    cluster.kill_all();
    start_after_boot(&mut cluster, 2, "fifth");
    count(&cluster, "5");
}
