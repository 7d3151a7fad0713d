//! Nodes without data wait until their cluster adds them or an operator initializes a new one. See
//! docs/internals/protocol/restart.md.

use std::path::{Path, PathBuf};

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::config::Mode;
use system_tests::nodes::Nodes;
use system_tests::{Finished, Scratch, run, unicast_config, until};

fn kv(cluster: &Nodes, arguments: &[&str]) -> Option<i32> {
    let config = cluster.path();
    let config = config.to_str().expect("the path is valid UTF-8");
    run(["kv", "--config", config, "--timeout", "15"]
        .iter()
        .chain(arguments))
    .code
}

#[test]
fn an_unreplicated_node_starts_again() {
    let mut cluster = Nodes::new(ClusterConfig {
        mode: Mode::Unreplicated,
        ..unicast_config(1)
    });
    for _ in 0..3 {
        cluster.start(1);
        until("the node serves", || {
            kv(&cluster, &["set", "x", "1"]) == Some(0)
        });
        cluster.kill_all();
    }
}

/// Writes the cluster's configuration as it would be without `durability`, and returns its path.
fn silent_on_durability(cluster: &Nodes) -> PathBuf {
    let path = cluster.directory().join("silent.toml");
    let config = ClusterConfig {
        durability: None,
        data_dir: None,
        ..cluster.config.clone()
    };
    std::fs::write(&path, config.to_toml()).unwrap();
    path
}

fn init_with(config: &Path) -> Finished {
    let config = config.to_str().expect("the path is valid UTF-8");
    run(["cluster", "init", "--timeout", "60", "--config", config])
}

#[test]
fn nodes_without_a_data_dir_form_a_cluster_only_on_request_but_still_rejoin() {
    let mut cluster = Nodes::new(unicast_config(3)).without_init();
    let silent = silent_on_durability(&cluster);
    for id in 1..=3 {
        cluster.start_by(id, &[], &silent);
    }

    // The nodes' own configuration counts, even if that of the command has a `data_dir`.
    let durable = cluster.directory().join("durable.toml");
    let text = std::fs::read_to_string(&silent).unwrap();
    std::fs::write(&durable, format!("data_dir = '/unused'\n{text}")).unwrap();
    for config in [&silent, &durable] {
        assert!(init_with(config).bad(1).contains("Set `data_dir`"));
    }

    cluster.init(&[]).good();
    assert_eq!(kv(&cluster, &["set", "x", "1"]), Some(0));
    cluster.cluster(&["wait"]).good();
    cluster.stop(1);
    cluster.start_by(1, &[], &silent);
    assert!(init_with(&silent).bad(1).contains("already exists"));
    cluster.cluster(&["wait"]).good();
    assert_eq!(kv(&cluster, &["get", "x"]), Some(0));
}

#[test]
fn the_configuration_of_init_needs_no_data_dir_if_the_nodes_have_one() {
    let mut cluster = Nodes::new(ClusterConfig {
        durability: Some(Durability::Sync),
        ..unicast_config(1)
    })
    .without_init();
    cluster.start(1);
    init_with(&silent_on_durability(&cluster)).good();
}

#[test]
fn an_unreplicated_node_starts_only_if_its_configuration_accepts_memory() {
    let mut cluster = Nodes::new(ClusterConfig {
        mode: Mode::Unreplicated,
        ..unicast_config(1)
    })
    .without_init();
    cluster.start_by(1, &[], &silent_on_durability(&cluster));
    assert_eq!(cluster.wait_for_exit(1), Some(2));
    assert!(cluster.log(1).contains("durability = \"memory\""));
}

/// Runs a `hovercraft` command and returns its stdout followed by its stderr.
fn said(cluster: &Nodes, command: &[&str]) -> String {
    let path = cluster.path();
    let finished = run(command
        .iter()
        .chain(&["--config", path.to_str().expect("the path is valid UTF-8")]));
    finished.stdout + &finished.stderr
}

/// Counts the nodes waiting for `reason`, including those that `status` lists by reference to
/// another node.
fn waiting(cluster: &Nodes, reason: &str) -> usize {
    let status = said(cluster, &["status"]);
    status.matches(reason).count() + status.matches("for the same reason as").count()
}

const ADVICE: &str = "has never run, create it with `hovercraft cluster init`";

#[test]
fn nodes_without_data_wait_and_say_so_until_an_operator_begins_a_cluster() {
    let mut cluster = Nodes::new(unicast_config(3)).without_init();
    for _ in 0..2 {
        cluster.start_each(1..=3);
        until("all nodes wait", || waiting(&cluster, ADVICE) == 3);
        until("the log has the advice", || cluster.log(1).contains(ADVICE));
        assert!(said(&cluster, &["doctor", "--json", "--watch", "0.1"]).contains(ADVICE));

        assert!(
            cluster
                .cluster(&["wait", "--timeout", "2"])
                .bad(1)
                .contains("cluster init")
        );
        assert!(
            said(&cluster, &["kv", "get", "x", "--timeout", "2"])
                .contains("waiting for their cluster")
        );

        cluster.init(&[]).good();
        assert_eq!(
            kv(&cluster, &["get", "x"]),
            Some(1),
            "the cluster must be empty"
        );
        assert_eq!(kv(&cluster, &["set", "x", "1"]), Some(0));
        assert!(cluster.init(&[]).bad(1).contains("n1 has data"));
        cluster.kill_all();
    }
}

#[test]
fn an_operator_begins_a_cluster_without_a_lost_node() {
    let mut cluster = Nodes::new(unicast_config(3));
    cluster.start_each(2..=3);
    until("both nodes wait", || waiting(&cluster, ADVICE) == 2);
    assert!(
        cluster
            .init(&["--timeout", "2"])
            .bad(1)
            .contains("do not answer, so nothing was changed: n1.")
    );
    assert!(
        cluster
            .init(&["--without", "1,2"])
            .bad(1)
            .contains("no majority")
    );

    cluster.init(&["--without", "1"]).good();
    assert_eq!(kv(&cluster, &["set", "y", "1"]), Some(0));
    cluster.start(1);
    cluster.cluster(&["wait"]).good();
}

/// The file sets only `data_dir`, and the cluster grows from three nodes to five.
#[test]
fn nodes_that_lose_their_disks_while_the_others_pause_return_with_unchanged_options() {
    let scratch = Scratch::new();
    let mut config = ClusterConfig {
        data_dir: Some(scratch.path("data").into()),
        ..unicast_config(5)
    };
    for entry in &mut config.nodes[3..] {
        entry.join = true;
    }
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=5);
    until("all nodes vote", || {
        (1..=5).all(|id| cluster.role(id).as_deref() == Some("voter"))
    });
    cluster.cluster(&["wait"]).good();
    assert_eq!(kv(&cluster, &["set", "x", "1"]), Some(0));

    for id in [2, 3] {
        cluster.signal(id, libc::SIGKILL);
    }
    for id in [1, 4, 5] {
        cluster.signal(id, libc::SIGSTOP);
    }
    for id in [2, 3] {
        cluster.wait_for_exit(id);
        std::fs::remove_dir_all(scratch.path(&format!("data/node-{id}")))
            .expect("the node has had data");
        cluster.start(id);
    }
    until("both nodes wait", || {
        waiting(&cluster, "no node with data is responding") == 2
    });
    assert!(cluster.init(&["--timeout", "1"]).bad(1).contains("n1"));

    for id in [1, 4, 5] {
        cluster.signal(id, libc::SIGCONT);
    }
    cluster.cluster(&["wait"]).good();
    assert_eq!(kv(&cluster, &["get", "x"]), Some(0));
}

#[test]
fn a_waiting_node_continues_with_a_backup_that_is_restored_under_it() {
    let scratch = Scratch::new();
    let mut cluster = Nodes::new(ClusterConfig {
        data_dir: Some(scratch.path("data").into()),
        ..unicast_config(1)
    });

    cluster.start(1);
    assert_eq!(kv(&cluster, &["set", "x", "1"]), Some(0));
    cluster.cluster(&["backup", &scratch.path("backup")]).good();
    cluster.kill_all();
    std::fs::remove_dir_all(scratch.path("data")).expect("the node has had data");

    // Simulate a process that died while creating its first store.
    std::fs::create_dir_all(scratch.path("data/node-1/registers"))
        .expect("the directory can be created");
    std::fs::write(scratch.path("data/node-1/registers/conf"), [b'x'; 58])
        .expect("the file can be written");
    cluster.start(1);
    until("the node waits", || {
        said(&cluster, &["status"]).contains(ADVICE)
    });

    assert!(
        said(&cluster, &["cluster", "restore", &scratch.path("backup")]).contains("restored n1")
    );
    assert!(
        cluster
            .init(&["--timeout", "55"])
            .bad(1)
            .contains("has data")
    );
    cluster.cluster(&["wait"]).good();
    assert_eq!(kv(&cluster, &["get", "x"]), Some(0));
}
