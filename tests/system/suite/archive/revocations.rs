//! Revoking keys, and keeping them revoked through a rollback.

use std::fs;

use hovercraft_config::keys::client_number;
use serde_json::{Value, json};
use system_tests::{Finished, run};

use super::site::{Build, Site};
use super::take_backup;

fn write_as(config: &str) -> Finished {
    run(["kv", "set", "a", "1", "--timeout=30", "--config", config])
}

/// Replaces the site's only node with one restored from `backup`.
fn restore(site: &mut Site, backup: &str) -> Value {
    site.nodes.kill_all();
    fs::remove_dir_all(site.nodes.config.data_dir.as_ref().unwrap()).unwrap();
    let restored = site.run(&["cluster", "restore", backup, "--json"]).json();
    site.start_node(1);
    site.nodes.cluster(&["wait"]).good();
    restored
}

#[test]
fn only_a_name_that_has_been_used_is_revoked_with_plain_success() {
    let mut site = Site::start(Build::Kv, 1);
    let [alice, unused] = ["alice", "unused"].map(|name| site.issue(name));
    write_as(&alice).good();

    // The session is closed, and the snapshot replaces the entries that had the key.
    take_backup(&site);
    restore(&mut site, "archive");

    let revoke = |arguments: &[&str]| site.run(&[&["cluster", "revoke"], arguments].concat());
    assert!(revoke(&["alcie"]).bad(1).contains("no node that answers"));
    let repeated = revoke(&["alcie", "--json"]);
    repeated.bad(1);
    let repeated: Value = serde_json::from_str(&repeated.stdout).unwrap();
    assert_eq!(repeated["known"], false);
    assert_eq!(repeated["revoked"], json!([client_number("alcie")]));
    revoke(&["alcie", "--undo"]).good();
    assert!(revoke(&["alcie", "--undo"]).bad(1).contains("not revoked"));

    assert_eq!(revoke(&["alice", "--json"]).json()["known"], true);
    revoke(&["unused"]).bad(1);
    for config in [alice, unused] {
        assert!(write_as(&config).bad(1).contains("revoked"));
    }
    revoke(&["--file", "unused.key"]).good();
}

#[test]
fn a_rollback_keeps_later_revocations_except_the_reinstated_ones() {
    let mut site = Site::start(Build::Kv, 1);
    let first = take_backup(&site);
    let index = first["index"].to_string();
    let file = first["file"].as_str().unwrap();
    site.revoke("mallory");
    site.revoke("bob");
    let [mallory, bob] = ["mallory", "bob"].map(client_number);
    take_backup(&site);

    let refused = site.run(&["cluster", "restore", file]);
    assert!(refused.bad(1).contains(&mallory.to_string()), "{refused:?}");
    site.replay(&index, "before", &["--reinstate=7"]).bad(2);
    let options = ["--json", &format!("--reinstate={bob}")];
    let replayed = site.replay(&index, "before", &options).json();
    assert_eq!(replayed["revoked_later"], json!([mallory]));

    // Everything is in the signed file, so a copy of that alone has the revocations.
    let snapshot = replayed["file"].as_str().unwrap();
    assert_eq!(restore(&mut site, snapshot)["revoked"], json!([mallory]));
    let config = |name: &str| site.path(&format!("{name}.toml")).display().to_string();
    assert!(write_as(&config("mallory")).bad(1).contains("revoked"));
    write_as(&config("bob")).good();

    // A second rollback also keeps what the cluster in between has revoked.
    site.revoke("eve");
    take_backup(&site);
    let options = ["--json", "--cluster", first["cluster"].as_str().unwrap()];
    let again = site.replay(&index, "again", &options).json();
    let mut all = [mallory, bob, client_number("eve")];
    all.sort_unstable();
    assert_eq!(again["revoked_later"], json!(all));
}

#[test]
fn a_damaged_last_file_hides_no_earlier_revocation() {
    let mut site = Site::start(Build::Kv, 1);
    site.start_archiver();
    let index = site.ranges()[0]["first"].to_string();
    let revoked = site.revoke("mallory");
    site.flush();
    super::increment(&site);
    site.stop_archiver();

    let cluster = site.ranges()[0]["cluster"].as_str().unwrap().to_owned();
    let files = fs::read_dir(site.path("archive").join(cluster)).unwrap();
    let last = files.map(|file| file.unwrap().path()).max().unwrap();
    fs::write(last, "damaged").unwrap();

    let replayed = site.replay(&index, "before", &["--json"]);
    assert_eq!(replayed.json()["revoked_later"], json!(revoked));
    assert!(replayed.stderr.contains("may be missing"), "{replayed:?}");
}
