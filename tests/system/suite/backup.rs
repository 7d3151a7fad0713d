//! Backups of a running cluster, and new clusters restored from them.

use std::path::Path;

use hovercraft_config::Durability;
use system_tests::{Scratch, Up, run, unicast_config};

/// Writes the configuration of a durable cluster with this number of nodes, on other ports and with
/// another data directory.
fn write_config(nodes: usize, data: &str, to: &str) {
    let mut config = unicast_config(nodes);
    (config.group, config.durability, config.data_dir) = (77, Some(Durability::Os), Some(data.into()));
    std::fs::write(to, config.to_toml()).expect("the file can be written");
}

#[test]
fn a_backup_from_any_node_can_be_restored_as_a_new_cluster() {
    let scratch = Scratch::new();
    let (backup, data, toml) = (scratch.path("backup"), scratch.path("data"), scratch.path("new.toml"));
    for durable in [false, true] {
        let old_data = scratch.path("old");
        let durable = if durable { vec!["--data", &old_data] } else { Vec::new() };
        let old = Up::start(&[&["--fan-out", "unicast"][..], &durable].concat());
        for n in 1..=20 {
            old.kv(&["set", &format!("key-{n}"), &"x".repeat(n * 100)]).good();
        }
        let leader = old.leader();
        let follower = old.ids().into_iter().find(|id| *id != leader).expect("there is a follower").to_string();
        for from in [None, Some(follower)] {
            let arguments = [vec!["backup", &backup, "--json"], from.iter().flat_map(|id| ["--from", id]).collect()];
            assert!(old.cluster(&arguments.concat()).json()["bytes"].as_u64() > Some(20_000));
            old.incr("visits");
        }
        old.cluster(&["backup", &backup]).good();
        drop(old);

        // Restore to five nodes instead of three, on other ports.
        write_config(5, &data, &toml);
        let made = run(["cluster", "restore", &backup, "--config", &toml, "--trust"]);
        assert!(made.good().contains("restored n1, n2, n3, n4, n5"), "{made:?}");
        let again = run(["cluster", "restore", &backup, "--config", &toml, "--trust", "--id", "2"]);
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
    let (backup, data, toml) = (scratch.path("backup"), scratch.path("data"), scratch.path("new.toml"));
    let old = Up::start(&["--fan-out", "unicast"]);
    old.kv(&["set", "key", &"x".repeat(20_000)]).good();
    old.cluster(&["backup", &backup]).good();
    let nowhere = old.cluster(&["backup", &scratch.path("other"), "--from", "9"]);
    assert!(nowhere.bad(1).contains("no such node"), "{nowhere:?}");
    // Two backups at once would damage each other.
    let running = std::fs::File::open(&backup).expect("the directory can be opened");
    running.try_lock().expect("the finished backup has released its lock");
    let second = old.cluster(&["backup", &backup]);
    assert!(second.bad(1).contains("another process is using"), "{second:?}");
    drop(running);
    // The new cluster has a key of its own, so the old one has to be named.
    let key = scratch.path("old.key");
    std::fs::copy(old.directory.join("run/key"), &key).expect("the key can be copied");
    drop(old);
    write_config(3, &data, &toml);
    let empty = run(["cluster", "restore", &scratch.path("nothing"), "--config", &toml]);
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
        let forged = run(["cluster", "restore", &backup, "--config", &toml, "--key", &key]);
        assert!(forged.bad(1).contains("is not signed with this key"), "{forged:?}");
        let refused = run(["cluster", "restore", &backup, "--config", &toml, "--trust"]);
        let why = refused.bad(1);
        assert!(why.contains("damaged") || why.contains("disk fails"), "byte {at}: {why}");
        _ = std::fs::remove_dir_all(&data);
    }
    std::fs::write(&file, whole).expect("the file can be written");
    let refused = run(["cluster", "restore", &backup, "--config", &toml]);
    assert!(refused.bad(1).contains("--key"), "{refused:?}");
    run(["cluster", "restore", &backup, "--config", &toml, "--key", &key]).good();
}
