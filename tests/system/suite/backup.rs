//! Backups of a running cluster, and new clusters restored from them.

use std::path::Path;

use serde_json::json;
use system_tests::{
    Scratch, Up, book, cheapest_disk_durability, run, run_book, run_in, unicast_config,
};

/// Writes the configuration for a durable cluster with fresh ports and its own data directory.
fn write_config(nodes: usize, data: &str, to: &str) {
    let mut config = unicast_config(nodes);
    config.group = 77;
    config.durability = Some(cheapest_disk_durability());
    config.data_dir = Some(data.into());
    std::fs::write(to, config.to_toml()).expect("the file can be written");
}

#[test]
fn a_backup_from_any_node_can_be_restored_as_a_new_cluster() {
    let scratch = Scratch::new();
    let backup = scratch.path("backup");
    let data = scratch.path("data");
    let toml = scratch.path("new.toml");
    for durable in [false, true] {
        let old_data = scratch.path("old");
        let durable = if durable {
            vec!["--data", &old_data]
        } else {
            Vec::new()
        };
        let old = Up::start(&[&["--fan-out", "unicast"][..], &durable].concat());
        for n in 1..=20 {
            old.kv(&["set", &format!("key-{n}"), &"x".repeat(n * 100)])
                .good();
        }

        let leader = old.leader();
        let follower = old
            .ids()
            .into_iter()
            .find(|id| *id != leader)
            .expect("there is a follower")
            .to_string();
        for from in [None, Some(follower)] {
            let arguments = [
                vec!["backup", &backup, "--json"],
                from.iter().flat_map(|id| ["--from", id]).collect(),
            ];
            assert!(old.cluster(&arguments.concat()).json()["bytes"].as_u64() > Some(20_000));
            old.incr("visits");
        }
        let resumed = old.cluster(&["backup", &backup, "--resume"]);
        resumed.good();
        assert!(
            resumed.stderr.contains("no interrupted backup"),
            "{resumed:?}"
        );
        drop(old);

        // Restore to five nodes instead of three, on other ports.
        write_config(5, &data, &toml);
        let made = run(["cluster", "restore", &backup, "--config", &toml, "--trust"]);
        assert!(
            made.good().contains("restored n1, n2, n3, n4, n5"),
            "{made:?}"
        );
        let again = run([
            "cluster", "restore", &backup, "--config", &toml, "--trust", "--id", "2",
        ]);
        assert!(again.bad(1).contains("already has data"), "{again:?}");

        let new = Up::start(&["--config", &toml]);
        assert_eq!(new.kv(&["get", "key-20"]).good().len(), 2000);
        assert_eq!(new.incr("visits"), "3");
        let members = new.members();
        assert_eq!(members["members"].as_array().map(Vec::len), Some(5));
        drop(new);
        for path in [&backup, &data] {
            _ = std::fs::remove_dir_all(path);
        }
    }
}

#[test]
fn a_damaged_backup_is_refused() {
    let scratch = Scratch::new();
    let backup = scratch.path("backup");
    let data = scratch.path("data");
    let toml = scratch.path("new.toml");
    let old = Up::start(&["--fan-out", "unicast"]);
    old.kv(&["set", "key", &"x".repeat(20_000)]).good();
    old.cluster(&["backup", &backup]).good();

    let nowhere = old.cluster(&["backup", &scratch.path("other"), "--from", "9"]);
    assert!(nowhere.bad(1).contains("no such node"), "{nowhere:?}");

    // Concurrent backups would corrupt each other.
    let running = std::fs::File::open(&backup).expect("the directory can be opened");
    running
        .try_lock()
        .expect("the finished backup has released its lock");
    let second = old.cluster(&["backup", &backup]);
    assert!(
        second.bad(1).contains("another process is using"),
        "{second:?}"
    );
    drop(running);

    // The new cluster has its own key, so the restore needs the old one.
    let key = scratch.path("old.key");
    std::fs::copy(old.directory.join("run/key"), &key).expect("the key can be copied");
    drop(old);
    write_config(3, &data, &toml);

    let empty = run([
        "cluster",
        "restore",
        &scratch.path("nothing"),
        "--config",
        &toml,
    ]);
    assert!(empty.bad(2).contains("there is no directory"), "{empty:?}");

    let file = std::fs::read_dir(Path::new(&backup))
        .expect("the backup exists")
        .map(|entry| entry.expect("the directory can be read").path())
        .find(|path| path.extension().is_some_and(|end| end == "snapshot"))
        .expect("it has a snapshot");
    let whole = std::fs::read(&file).expect("the file can be read");
    for at in [0, 50, 5000, 15_000, whole.len() - 1] {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        std::fs::write(&file, damaged).expect("the file can be written");
        let forged = run([
            "cluster", "restore", &backup, "--config", &toml, "--key", &key,
        ]);
        assert!(
            forged.bad(1).contains("is not signed with this key"),
            "{forged:?}"
        );
        let refused = run(["cluster", "restore", &backup, "--config", &toml, "--trust"]);
        let why = refused.bad(1);
        assert!(
            (why.contains("damaged") || why.contains("disk I/O failed"))
                && !why.contains("On restart"),
            "byte {at}: {why}"
        );
        _ = std::fs::remove_dir_all(&data);
    }

    std::fs::write(&file, whole).expect("the file can be written");
    let refused = run(["cluster", "restore", &backup, "--config", &toml]);
    assert!(refused.bad(1).contains("--key"), "{refused:?}");
    run([
        "cluster", "restore", &backup, "--config", &toml, "--key", &key,
    ])
    .good();
}

#[test]
fn a_backup_with_tables_answers_reads_without_a_cluster() {
    let scratch = Scratch::new();
    let directory = scratch.path("backup");
    let key = scratch.path("old.key");
    let up = Up::start(&["--fan-out", "unicast"]);
    let back_up = |value: &str| {
        up.kv(&["set", "greeting", value]).good();
        up.cluster(&["backup", &directory, "--json"]).json()["file"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let monday = back_up("hello");
    let tuesday = back_up("goodbye");
    std::fs::copy(up.directory.join("run/key"), &key).unwrap();
    drop(up);

    let temporary = Scratch::new();
    let temporary = temporary.path("");
    let call = |backup: &str, options: &[&str], request: &str| {
        run_in(
            Path::new(&temporary),
            [&["call", "--backup", backup, request], options].concat(),
        )
    };
    let get = r#"{"Get": {"key": "greeting"}}"#;
    assert_eq!(
        call(&monday, &["--key", &key], get).json(),
        json!({ "Value": "hello" })
    );
    assert_eq!(
        call(&directory, &["--key", &key], get).json(),
        json!({ "Value": "goodbye" })
    );
    call(&monday, &["--trust"], get).good();

    assert!(call(&monday, &[], get).bad(1).contains("--key"));
    let insecure = scratch.path("insecure.toml");
    std::fs::write(&insecure, "insecure = true").unwrap();
    assert!(
        call(&monday, &["--config", &insecure], get)
            .bad(1)
            .contains("--trust")
    );
    assert!(
        call(&scratch.path("nothing"), &["--trust"], get)
            .bad(2)
            .contains("there is no backup")
    );
    let set = r#"{"Set": {"key": "greeting", "value": "hi"}}"#;
    assert!(
        call(&monday, &["--trust"], set)
            .bad(2)
            .contains("only answers the reads")
    );

    let mut damaged = std::fs::read(&tuesday).unwrap();
    let value_at = damaged
        .windows(7)
        .position(|word| word == b"goodbye")
        .unwrap();
    damaged[value_at] ^= 1;
    std::fs::write(&tuesday, damaged).unwrap();
    assert!(
        call(&tuesday, &["--key", &key], get)
            .bad(1)
            .contains("is not signed with this key")
    );
    assert!(call(&tuesday, &["--trust"], get).bad(1).contains(&tuesday));

    assert_eq!(
        std::fs::read_dir(&temporary).unwrap().count(),
        0,
        "a copy of the tables was left behind"
    );
}

#[test]
fn a_backup_of_a_typed_service_is_read_only_by_its_own_binary() {
    let scratch = Scratch::new();
    let temporary = scratch.path("");
    let backup = scratch.path("backup");
    let up = Up::start(&["--fan-out", "unicast", "--exec", book().to_str().unwrap()]);
    let config = up.config_path().to_string_lossy().into_owned();
    let call = |arguments: &[&str]| {
        run_book(
            Path::new(&temporary),
            [&["call", "--timeout=30", "--config", &config], arguments].concat(),
        )
    };

    call(&["add", "bolt", "3"]).good();
    up.cluster(&["backup", &backup]).good();
    call(&["take", "bolt", "2"]).good();
    assert_eq!(
        call(&["--backup", &backup, "show"]).json(),
        json!({ "bolt": 3 })
    );
    assert_eq!(call(&["show"]).json(), json!({ "bolt": 1 }));

    let foreign = run([
        "call",
        "--backup",
        &backup,
        "--config",
        &config,
        r#"{"Get": {"key": "bolt"}}"#,
    ]);
    assert!(foreign.bad(1).contains("book"), "{foreign:?}");
}
