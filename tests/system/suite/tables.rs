//! The tables of `kv` on real disks. See docs/guide/tables.md.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use hovercraft_platform::lock::DirectoryLock;
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{
    Finished, Scratch, cheapest_disk_durability, finish, program, run, unicast_config, until,
};

/// Starts three nodes that checkpoint about every 100 entries, under a checked load.
fn start() -> (Nodes, Load) {
    let mut config = unicast_config(3);
    config.durability = Some(cheapest_disk_durability());
    config.limits.snapshot_bytes = 320_000;
    config.client.operation_timeout_ms = 600_000;
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);
    let load = Load::pipelined(&cluster.config.client_options(), 3, 4);
    (cluster, load)
}

fn kv(cluster: &Nodes, arguments: &[&str]) -> Finished {
    run([
        &[
            "kv",
            "--timeout=60",
            "--config",
            &cluster.path().to_string_lossy(),
        ],
        arguments,
    ]
    .concat())
}

/// Lists a node's snapshot files with the given extension.
fn files(cluster: &Nodes, id: u16, extension: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(
        cluster
            .directory()
            .join(format!("data/node-{id}/snapshots")),
    )
    .expect("the node has started");
    let paths = all.map(|file| file.expect("the directory can be read").path());
    paths
        .filter(|path| path.extension().is_some_and(|end| end == extension))
        .collect()
}

/// Writes enough for node 1 to delete its first WAL segment.
fn outlast_wal(cluster: &Nodes) {
    // 144 MB exceeds a 64 MiB segment plus the 64 MiB that a node retains.
    cluster.write_bulk(24);
    let first = cluster.directory().join("data/node-1/segment-0000000001");
    until("node 1 has removed its first segment", || !first.exists());
}

#[test]
fn tables_backups_and_locks_work_on_a_network_share() {
    let scratch = Scratch::new();
    let library = scratch.path("network_share.so");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o", &library])
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/suite/network_share.c"
        ))
        .status();
    assert!(compiled.is_ok_and(|status| status.success()));
    let on_share = || {
        let mut command = Command::new(program());
        command.env("LD_PRELOAD", &library);
        command
    };

    let mut config = unicast_config(1);
    config.durability = Some(cheapest_disk_durability());
    let mut cluster = Nodes::new(config);
    cluster.start_program(1, on_share(), &[]);
    kv(&cluster, &["set", "key", "value"]).good();
    cluster.cluster(&["snapshot"]).good();
    until("the node has a checkpoint", || {
        cluster.counter(1, "node.checkpoints_saved") > 0
    });

    // The scrubber verifies the checksums of the tables' files.
    cluster.stop(1);
    cluster.start_program(1, on_share(), &[]);
    until("the tables are scrubbed", || {
        cluster.counter(1, "node.scrub_passes") > 0
    });
    assert_eq!(kv(&cluster, &["get", "key"]).good().trim(), "value");

    let backups = scratch.path("backups");
    let back_up = || {
        let mut command = on_share();
        command.args(["cluster", "backup", &backups, "--config"]);
        command.arg(cluster.path());
        finish(command, b"")
    };
    back_up().good();
    let _held = DirectoryLock::exclusive(fs::File::open(&backups).unwrap()).unwrap();
    assert!(back_up().bad(1).contains("another process is using"));
}

#[test]
fn a_restart_needs_no_snapshot_and_a_damaged_page_is_replaced_by_a_peer() {
    let (mut cluster, load) = start();
    let value = "precious ".repeat(2000);
    kv(&cluster, &["set", "cold", &value]).good();
    outlast_wal(&cluster);
    cluster.stop(1);
    assert_eq!(files(&cluster, 1, "snapshot"), [] as [PathBuf; 0]);

    // No request reads this value, so only a scrub can find the damage.
    let tables = files(&cluster, 1, "tables")
        .pop()
        .expect("the node has a checkpoint");
    for path in fs::read_dir(tables)
        .expect("it exists")
        .map(|file| file.expect("it can be read").path())
    {
        let bytes = fs::read(&path).expect("it exists");
        let file = fs::File::options().write(true).open(&path);
        for (at, _) in bytes
            .windows(8)
            .enumerate()
            .filter(|(_, word)| word == b"precious")
        {
            file.as_ref()
                .expect("it exists")
                .write_all_at(b"P", at as u64)
                .expect("it can be written");
        }
    }

    cluster.start(1);
    let counters = ["node.snapshots_received", "node.checkpoints_saved"];
    until("node 1 has new tables", || {
        assert!(
            cluster.is_running(1),
            "node 1 has exited: {:?}",
            cluster.log(1).lines().last()
        );
        counters.iter().all(|name| cluster.counter(1, name) > 0)
    });
    assert!(
        cluster.log(1).contains("does not match its checksum"),
        "{}",
        cluster.log(1)
    );

    // With node 3 down, a majority needs node 1, whose state must match node 2's.
    cluster.kill_all();
    cluster.start_each(1..=2);
    load.answered(200);
    load.finish();
    assert_eq!(kv(&cluster, &["get", "cold"]).good(), value);
    assert!((1..=2).all(|id| cluster.counter(id, "node.states_diverged") == 0));
}

#[test]
#[ignore = "second tier"]
fn a_node_whose_file_was_deleted_fetches_the_tables_under_load() {
    let (mut cluster, load) = start();
    outlast_wal(&cluster);
    cluster.stop(1);
    for path in files(&cluster, 1, "tables") {
        fs::remove_dir_all(path).expect("it exists");
    }
    let config = cluster.path().to_string_lossy().into_owned();
    let findings = run(["doctor", "--before-start", "--id", "1", "--config", &config]).stdout;
    assert!(
        findings.contains("n1 cannot read the snapshot or table file"),
        "{findings}"
    );

    cluster.start(1);
    until("node 1 has new tables", || {
        cluster.counter(1, "node.checkpoints_saved") > 0
    });
    assert!(cluster.counter(1, "node.snapshots_received") > 0);
    cluster.stop(2);
    load.answered(200);
    load.finish();
}

#[test]
fn the_quota_refuses_growth_and_survives_a_restart() {
    let (mut cluster, load) = start();
    load.finish();
    kv(&cluster, &["set", "key", "value"]).good();
    assert!(
        kv(&cluster, &["quota", "0"])
            .good()
            .ends_with(" of 0 bytes")
    );

    cluster.kill_all();
    cluster.start_each(1..=3);
    assert!(
        kv(&cluster, &["set", "key", "longer value"])
            .bad(1)
            .contains("cluster quota")
    );
    kv(&cluster, &["del", "key"]).good();
}
