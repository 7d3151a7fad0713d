//! Durable nodes keep everything that they acknowledged when they are killed and restarted.

use std::os::unix::fs::FileExt;
use std::path::Path;

use hovercraft_config::{ClusterConfig, Durability};
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{
    Process, Scratch, Up, cheapest_disk_durability, items, run, signal, unicast_config, until,
};

fn start(scratch: &Scratch, more: &[&str]) -> Up {
    Up::start(&[&["--data", &scratch.path("data")], more].concat())
}

fn count(up: &Up, expected: u64) {
    assert_eq!(up.incr("visits"), expected.to_string());
}

#[test]
#[ignore = "second tier"]
fn killing_all_nodes_simultaneously_loses_nothing() {
    for durability in ["sync", cheapest_disk_durability().name()] {
        let scratch = Scratch::new();
        let mut visits = 0;
        for _ in 0..3 {
            let up = start(&scratch, &["--durability", durability]);
            for _ in 0..5 {
                visits += 1;
                count(&up, visits);
            }
            for id in up.ids() {
                up.kill(id);
            }
            let (ended, complaints) = up.wait_for_exit();
            assert_eq!(ended.code(), Some(1));
            assert!(
                complaints.contains("all nodes are dead")
                    && complaints.contains("Start the cluster again"),
                "{complaints}"
            );
        }

        let up = start(&scratch, &["--durability", durability]);
        count(&up, visits + 1);
        signal(up.own_pid(), libc::SIGINT);
        assert_eq!(up.wait_for_exit().0.code(), Some(0));

        let up = start(&scratch, &["--durability", durability]);
        count(&up, visits + 2);
    }
}

#[test]
fn killing_all_nodes_under_load_loses_nothing_with_sync() {
    kill_all_nodes_repeatedly(|config| config.durability = Some(Durability::Sync));
}

#[test]
#[ignore = "second tier"]
fn killing_all_nodes_under_load_loses_nothing_with_os() {
    kill_all_nodes_repeatedly(|config| config.durability = Some(cheapest_disk_durability()));
}

#[test]
#[ignore = "second tier"]
fn killing_all_nodes_between_snapshots_loses_nothing() {
    let mut cluster = kill_all_nodes_repeatedly(|config| {
        config.durability = Some(cheapest_disk_durability());
        // At most 200 entries.
        config.limits.snapshot_bytes = 16_000;
        config.limits.log_entries_max = 4096;
    });
    // The WAL no longer has the earlier entries, so the nodes must have restarted from snapshots.
    cluster.kill_all();
    for id in 1..=3 {
        let snapshots = cluster
            .directory()
            .join(format!("data/node-{id}/snapshots"));
        assert!(
            std::fs::read_dir(&snapshots).is_ok_and(|mut files| files.next().is_some()),
            "{snapshots:?}"
        );
    }
}

/// Repeatedly kills and restarts all nodes under load. The clients' timeout is long enough that no
/// operation may fail.
fn kill_all_nodes_repeatedly(change: impl FnOnce(&mut ClusterConfig)) -> Nodes {
    let mut config = unicast_config(3);
    config.client.operation_timeout_ms = 600_000;
    change(&mut config);
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);
    let load = Load::saturating(&cluster.config.client_options(), 3, 8);

    for round in 0..5 {
        load.answered(200);
        cluster.kill_all();
        // Start the nodes in a different order each time.
        cluster.start_each((0..3).map(|n| (n + round) % 3 + 1));
    }
    load.answered(200);
    let (answered, _) = load.finish();
    assert!(answered >= 6 * 3 * 200, "{answered}");
    cluster
}

/// Starts three nodes under load, and waits until node 1 has applied writes.
fn written_under_load() -> (Nodes, Load) {
    let mut config = unicast_config(3);
    config.durability = Some(cheapest_disk_durability());
    config.client.operation_timeout_ms = 600_000;
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);
    let load = Load::pipelined(&cluster.config.client_options(), 3, 1);
    load.answered(200);
    until("node 1 has executed writes", || {
        cluster.counter(1, "applier.writes_applied") > 0
    });
    (cluster, load)
}

#[test]
#[ignore = "second tier"]
fn a_running_node_replaces_a_damaged_journal_and_starts_again() {
    let (mut cluster, load) = written_under_load();
    let flip = |path: &Path| {
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .expect("the file exists");
        let mut byte = [0];
        file.read_exact_at(&mut byte, 100)
            .expect("the file is long enough");
        file.write_all_at(&[byte[0] ^ 1], 100)
            .expect("the file can be written");
    };

    let data = cluster.directory().join("data/node-1");
    let segment = data.join("segment-0000000001");
    flip(&segment);
    until("the damaged segment is gone", || {
        cluster.counter(1, "node.wal_damaged") > 0 && !segment.exists()
    });

    assert!(
        cluster.counter(1, "node.checkpoints_saved") > 0,
        "a checkpoint has replaced the segment"
    );

    // With node 3 down, there is no majority without node 1.
    cluster.kill_all();
    cluster.start_each(1..=2);
    load.answered(200);
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn a_node_that_has_lost_its_vote_joins_as_a_new_member() {
    let (mut cluster, load) = written_under_load();
    cluster.kill_all();
    let data = cluster.directory().join("data/node-1");
    std::fs::write(data.join("registers/db"), "damaged").expect("the file can be written");

    cluster.start_each([2, 3, 1]);
    until("the damaged data is aside", || {
        data.join("old-copy-of-incarnation-1/segment-0000000001")
            .exists()
    });
    cluster.cluster(&["wait", "--timeout", "55"]).good();
    load.answered(200);
    load.finish();
}

#[test]
fn a_killed_durable_node_rejoins_with_the_same_identity() {
    let scratch = Scratch::new();
    let up = start(&scratch, &[]);
    count(&up, 1);
    let leader = up.leader();
    up.kill(leader);
    count(&up, 2);

    let mut node = Process::spawn(up.node_command(leader).env("RUST_LOG", "error"))
        .expect("the process can be started");
    until("the node has caught up", || {
        assert_eq!(node.status(), None);
        let status = up.status();
        let nodes = items(&status["nodes"]).clone();
        let applied: Vec<_> = nodes.iter().map(|node| node["applied"].as_u64()).collect();
        applied
            .iter()
            .all(|index| index.is_some() && *index == applied[0])
    });

    // With another node down, the restarted one is needed for a majority.
    let other = up
        .ids()
        .into_iter()
        .find(|id| *id != leader)
        .expect("there is another node");
    up.kill(other);
    count(&up, 3);

    signal(node.pid(), libc::SIGTERM);
    assert!(
        node.wait()
            .expect("the process can be waited for")
            .success()
    );
}

#[test]
fn a_data_directory_with_foreign_files_is_refused() {
    let scratch = Scratch::new();
    let path = scratch.path("data");
    let node = Path::new(&path).join("node-1");
    std::fs::create_dir_all(&node).expect("the directory can be created");
    std::fs::write(node.join("letter"), "dear").expect("the file can be written");
    let directory = scratch.path("run");
    let why = run(["up", "--dir", &directory, "--data", &path]);
    let why = why.bad(1);
    assert!(why.contains("contains files but no node data"), "{why}");
}
