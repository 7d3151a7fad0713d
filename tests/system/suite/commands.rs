//! Operator commands report the truth, even while leaders and members change.

use std::fs;
use std::path::Path;

use hovercraft_config::{ClusterConfig, Durability};
use system_tests::nodes::{Nodes, number};
use system_tests::{Finished, Up, items, run, run_with_input, unicast_config, until};

fn config(nodes: usize, durability: Durability) -> ClusterConfig {
    ClusterConfig {
        durability: Some(durability),
        ..unicast_config(nodes)
    }
}

fn start_all(cluster: &mut Nodes) {
    cluster.start_each(1..=cluster.config.nodes.len() as u16);
    cluster.cluster(&["wait", "--timeout", "55"]).good();
}

fn with_config(path: &Path, arguments: &[&str]) -> Finished {
    run(arguments
        .iter()
        .copied()
        .chain(["--config", path.to_str().unwrap()]))
}

fn kv(cluster: &Nodes, arguments: &[&str]) -> String {
    with_config(
        &cluster.path(),
        &[&["kv", "--timeout", "55"], arguments].concat(),
    )
    .good()
    .to_owned()
}

fn roles(members: &serde_json::Value) -> Vec<&str> {
    items(&members["members"])
        .iter()
        .map(|member| member["role"].as_str().unwrap())
        .collect()
}

#[test]
fn a_client_of_another_service_is_refused_and_changes_nothing() {
    let call = |up: &Up, app: &str, request: &[u8]| {
        let config = up.config_path();
        run_with_input(
            [
                "call",
                "--timeout",
                "55",
                "--app",
                app,
                "--config",
                config.to_str().unwrap(),
                "-",
            ],
            request,
        )
    };
    let counter = Up::start(&["--app", "counter"]);
    let store = Up::start(&[]);
    // The counter would decode these two bytes as `Add(5)`.
    for refused in [
        call(&counter, "kv", b"\x01\x05"),
        counter.kv(&["set", "a", "1"]),
        call(&store, "counter", b"Get"),
    ] {
        let message = refused.bad(1);
        assert!(
            ["not executed", "`counter`", "`kv`"]
                .iter()
                .all(|part| message.contains(part)),
            "{message}"
        );
    }

    assert_eq!(call(&counter, "counter", b"Get").good().trim(), "0");
    assert!(
        call(&store, "kv", b"\xff")
            .bad(1)
            .contains("not a valid key-value request")
    );
}

#[test]
fn wait_returns_only_when_restarted_nodes_in_memory_have_their_votes() {
    let mut cluster = Nodes::new(config(3, Durability::Memory));
    start_all(&mut cluster);
    kv(&cluster, &["set", "a", "1"]);
    for id in [1, 2, 3, 1, 2, 3] {
        cluster.stop(id);
        cluster.start(id);
        assert_eq!(
            roles(
                &cluster
                    .cluster(&["wait", "--json", "--timeout", "55"])
                    .json()
            ),
            ["voter"; 3]
        );
    }
    assert_eq!(kv(&cluster, &["get", "a"]), "1");

    let invalid = cluster.cluster(&["set", "limits.sessions_max=0", "--json"]);
    assert!(
        invalid.code == Some(2) && invalid.stdout.starts_with(r#"{"error":"#),
        "{invalid:?}"
    );

    cluster.stop(3);
    let refused = cluster.cluster(&["can-stop", "1", "--timeout", "2"]);
    assert!(
        refused.code == Some(1) && refused.stdout.starts_with("n1 cannot stop"),
        "{refused:?}"
    );
    assert_eq!(
        cluster.cluster(&["can-stop", "3", "--timeout", "55"]).code,
        Some(0)
    );
}

#[test]
fn commands_outlast_the_leader_and_the_nodes_of_their_configuration() {
    let mut cluster = Nodes::new(config(3, Durability::Os));
    start_all(&mut cluster);
    let backup = cluster.directory().join("backup");
    for command in [
        &["backup", backup.to_str().unwrap()][..],
        &["set", "limits.sessions_max=77"],
        &["transfer"],
    ] {
        // When the command starts, the followers still point to the frozen leader.
        let leader = cluster.members()["leader"].as_u64().unwrap() as u16;
        cluster.signal(leader, libc::SIGSTOP);
        cluster.cluster(command).good();
        cluster.signal(leader, libc::SIGCONT);
        cluster.cluster(&["wait", "--timeout", "55"]).good();
    }

    let only_first = cluster.directory().join("first.toml");
    let nodes = cluster.config.nodes[..1].to_vec();
    fs::write(
        &only_first,
        ClusterConfig {
            nodes,
            ..cluster.config.clone()
        }
        .to_toml(),
    )
    .unwrap();

    cluster.cluster(&["transfer", "1"]).good();
    let removal = with_config(&only_first, &["cluster", "remove", "1", "--timeout", "55"]);
    assert!(removal.good().starts_with("n1 is removed"));
    let members = cluster
        .cluster(&["wait", "--json", "--timeout", "55"])
        .json();
    assert_eq!(
        items(&members["members"])
            .iter()
            .map(number)
            .collect::<Vec<_>>(),
        [2, 3]
    );
}

#[test]
fn restore_chooses_no_timeline_by_itself_and_writes_nothing_that_cannot_be_loaded() {
    let mut cluster = Nodes::new(config(1, Durability::Os));
    let path = cluster.path();
    let data = cluster.config.data_dir.clone().unwrap();
    let backups = cluster
        .directory()
        .join("backups")
        .to_str()
        .unwrap()
        .to_owned();
    let restore =
        |arguments: &[&str]| with_config(&path, &[&["cluster", "restore"], arguments].concat());
    let back_up = |cluster: &Nodes, value: &str, times| {
        for _ in 0..times {
            kv(cluster, &["set", "day", value]);
        }
        cluster.cluster(&["backup", &backups, "--json"]).json()["file"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let lose_data = |cluster: &mut Nodes| {
        cluster.kill_all();
        fs::remove_dir_all(&data).unwrap();
    };

    start_all(&mut cluster);
    let monday = back_up(&cluster, "monday", 1);
    let accident = back_up(&cluster, "accident", 8);
    lose_data(&mut cluster);

    assert!(
        restore(&[&backups, "--app", "locks"])
            .bad(1)
            .contains("cannot load the backup")
            && !data.exists()
    );
    assert!(restore(&[&backups]).good().contains(&accident));

    lose_data(&mut cluster);
    restore(&[&monday]).good();
    start_all(&mut cluster);
    let wednesday = back_up(&cluster, "wednesday", 1);
    lose_data(&mut cluster);

    let refused = restore(&[&backups]);
    assert!(
        refused.bad(1).contains(&accident) && refused.stderr.contains(&wednesday) && !data.exists()
    );
    restore(&[&backups, "--latest"]).good();
    start_all(&mut cluster);
    assert_eq!(kv(&cluster, &["get", "day"]), "wednesday");
}

#[test]
fn a_value_that_has_expired_since_the_backup_stays_expired_after_a_restore() {
    const STEP: &str = "advanced log time";

    let mut cluster = Nodes::new(config(1, Durability::Os));
    let path = cluster.path();
    let backup = cluster.directory().join("backup");
    let backup = backup.to_str().unwrap();
    let token = || with_config(&path, &["kv", "--timeout", "55", "get", "token"]);

    start_all(&mut cluster);
    kv(&cluster, &["set", "--ttl", "3600", "pass", "valid"]);
    kv(&cluster, &["set", "--ttl", "5", "token", "valid"]);
    cluster.cluster(&["backup", backup]).good();
    until("the token has expired", || {
        !token().stdout.contains("valid")
    });
    let expired = token();
    assert!(!cluster.log(1).contains(STEP));

    cluster.kill_all();
    fs::remove_dir_all(cluster.config.data_dir.as_ref().unwrap()).unwrap();
    let restored = with_config(&path, &["cluster", "restore", backup]);
    assert!(
        restored.good().contains("log time will advance by about"),
        "{restored:?}"
    );

    start_all(&mut cluster);
    assert_eq!(token().stdout, expired.stdout);
    assert_eq!(kv(&cluster, &["get", "pass"]), "valid");
    until("the leader has logged the step", || {
        cluster.log(1).contains(STEP)
    });
}

#[test]
fn doctor_reads_the_data_of_a_node_as_its_start_does_and_changes_nothing() {
    fn files(path: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
        let Ok(entries) = fs::read_dir(path) else {
            return vec![(path.to_owned(), fs::read(path).unwrap())];
        };
        entries
            .flat_map(|entry| files(&entry.unwrap().path()))
            .collect()
    }

    let mut cluster = Nodes::new(config(1, Durability::Os));
    start_all(&mut cluster);
    kv(&cluster, &["set", "a", "1"]);
    cluster
        .cluster(&[
            "backup",
            cluster.directory().join("backup").to_str().unwrap(),
        ])
        .good();
    cluster.kill_all();

    let critical = |path: &Path, options: &[&str]| -> Vec<String> {
        let output = with_config(
            path,
            &[&["doctor", "--before-start", "--json"], options].concat(),
        );
        let report: serde_json::Value =
            serde_json::from_str(&output.stdout).expect("`doctor` prints JSON");
        let found = items(&report["machine"])
            .iter()
            .filter(|finding| finding["severity"] == "critical");
        found
            .map(|finding| finding["check"].as_str().unwrap().to_owned())
            .collect()
    };

    let path = cluster.path();
    let data = cluster.config.data_dir.clone().unwrap();
    let before = files(&data);
    assert_eq!(critical(&path, &[]), [""; 0]);
    assert_eq!(critical(&path, &["--app", "locks"]), ["service"]);
    assert!(files(&data) == before, "no file has changed");

    let other = cluster.directory().join("other.toml");
    fs::write(
        &other,
        ClusterConfig {
            group: 99,
            ..cluster.config.clone()
        }
        .to_toml(),
    )
    .unwrap();
    assert_eq!(
        critical(&other, &[]),
        ["disk"],
        "the data belongs to another group"
    );

    let key = cluster.config.key_file.clone().unwrap();
    let client_key = cluster.directory().join("client.key");
    run([
        "key",
        "client",
        "alice",
        "--cluster",
        key.to_str().unwrap(),
        "--out",
        client_key.to_str().unwrap(),
    ])
    .good();
    fs::write(
        &other,
        ClusterConfig {
            key_file: Some(client_key),
            ..cluster.config.clone()
        }
        .to_toml(),
    )
    .unwrap();
    assert_eq!(
        critical(&other, &[]),
        ["keys"],
        "a node needs the key of the cluster"
    );

    let (segment, _) = before
        .iter()
        .find(|(path, _)| path.to_string_lossy().contains("segment-"))
        .unwrap();
    fs::write(segment, "damaged").unwrap();
    assert_eq!(critical(&path, &[]), ["disk"]);
}
