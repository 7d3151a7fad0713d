//! Continuous backup, the audit trail and point-in-time recovery. Recoveries run the commands in
//! docs/operations/undo.md.

#[cfg(target_os = "linux")]
mod lifetime;
mod object_storage;
mod revocations;
pub(crate) mod site;

use std::fs;
use std::path::{Path, PathBuf};

use hovercraft_config::ClusterConfig;
use serde_json::{Value, json};
use system_tests::load::Load;
use system_tests::{run, unicast_config, until};

use self::site::{Build, Incident, Site, block, entry, parse_writes};
use crate::metrics::{check, free_tcp_ports, try_metrics};

/// The account used in undo.md.
const ADA: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";
const EVE: &str = "00000000-0000-0000-0000-000000000002";
const LATE: &str = "00000000-0000-0000-0000-000000000003";

#[test]
fn a_bad_write_to_the_ledger_is_undone_as_the_runbook_says() {
    let statement = |account: &str| json!({ "Statement": { "account": account, "after": null } });
    let untouched =
        |balance: u64| json!({ "Statement": { "Ok": { "balance": balance, "transfers": [] } } });
    let open =
        |account: &str, amount: u32| json!({ "Open": { "account": account, "amount": amount } });
    let opened = json!({ "Open": { "Ok": null } });
    let captured = json!({ "Capture": { "Ok": null } });
    let mut site = Site::start(Build::Ledger, 3);
    site.start_archiver();

    assert_eq!(site.call(open(ADA, 100)), opened);
    let killed = site.kill_leader();
    assert_eq!(site.call(open(EVE, 0)), opened);
    site.kill_archiver();
    let held = site.call(json!({ "Hold": { "account": ADA, "amount": 30 } }));
    let hold = &held["Hold"]["Ok"];
    site.start_node(killed);
    site.start_archiver();
    site.nodes.cluster(&["wait"]).good();

    assert_eq!(
        site.call(json!({ "Capture": { "hold": hold, "to": EVE } })),
        captured
    );
    assert_eq!(site.call(open(LATE, 5)), opened);
    let revoked = site.revoke("mallory")[0];
    site.flush();

    let since = site.writes(ADA)[0]["time"].as_str().unwrap().to_owned();
    let mut incident = Incident {
        since,
        ..Incident::default()
    };
    let found = parse_writes(&site.follow(&incident.block("Find the write", 0)));
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0]["request"]["Capture"]["to"], EVE);
    assert_eq!(found[0]["reply"], captured);
    incident.bad_entry = entry(&found[0]);

    let replayed = site.follow(&incident.block("Replay to just before it", 0));
    assert!(
        has_number(&replayed, revoked),
        "the later revocation is not named: {replayed}"
    );
    let fetched = site.follow(&incident.block("Fetch what was lost", 0));
    assert_eq!(
        serde_json::from_str::<Value>(&fetched).unwrap(),
        untouched(70)
    );
    assert_eq!(site.call(statement(EVE))["Statement"]["Ok"]["balance"], 30);

    let lost = site.roll_back(&incident);
    let lost: Vec<&Value> = lost.iter().map(|write| &write["request"]).collect();
    assert_eq!(lost, [&found[0]["request"], &open(LATE, 5)]);
    assert_eq!(site.call(statement(EVE)), untouched(0));
    assert_eq!(
        site.call(statement(LATE)),
        json!({ "Statement": { "Err": "NoAccount" } })
    );
    assert!(site.revoke("another").contains(&revoked));

    // The hold is back, and the archive follows the new cluster.
    assert_eq!(
        site.call(json!({ "Capture": { "hold": hold, "to": ADA } })),
        captured
    );
    site.stop_archiver();
    assert!(
        site.replay("end", "ambiguous", &[])
            .stderr
            .contains("--cluster")
    );
    site.replay("end", "new", &["--latest"]).good();
    assert_eq!(
        site.read("new", statement(ADA))["Statement"]["Ok"]["balance"],
        100
    );
    site.replay(
        "end",
        "old",
        &["--cluster", found[0]["cluster"].as_str().unwrap()],
    )
    .good();
    assert_eq!(site.read("old", statement(LATE)), untouched(5));
}

#[test]
fn the_loss_of_all_nodes_loses_no_archived_write() {
    let mut site = Site::start(Build::Kv, 3);
    site.start_archiver();
    for _ in 0..3 {
        increment(&site);
    }
    site.flush();
    // This write may or may not reach the archive.
    increment(&site);

    site.nodes.kill_all();
    site.kill_archiver();
    fs::remove_dir_all(site.nodes.config.data_dir.as_ref().unwrap()).unwrap();

    let archived = site.writes("visits").len();
    assert!((3..=4).contains(&archived), "{archived}");
    let replayed = site.follow(&block("undo.md", "All nodes are lost", 0));
    assert!(
        has_number(&replayed, site.ranges()[0]["last"].as_u64().unwrap()),
        "{replayed}"
    );
    site.follow_on_each_node(&block("undo.md", "All nodes are lost", 1));
    site.follow_on_each_node(&block("undo.md", "3. Start the nodes", 0));
    site.follow(&block("undo.md", "5. Start the archiver", 0));
    assert_eq!(increment(&site), archived + 1);
}

#[test]
fn bad_input_is_named_and_leaves_no_backup() {
    let mut other = Site::start(Build::Kv, 1);
    other.start_archiver();
    increment(&other);
    other.stop_archiver();
    let foreign = fs::read(segments(&other).pop().unwrap()).unwrap();
    drop(other);

    let mut site = Site::start(Build::Kv, 1);
    for _ in 0..3 {
        site.start_archiver();
        increment(&site);
        site.stop_archiver();
    }
    let middle = segments(&site).into_iter().nth_back(1).unwrap();
    let reachable = first_entry(&middle) - 1;
    let intact = fs::read(&middle).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;

    for content in [&damaged[..], &intact[..intact.len() - 1], &[], &foreign] {
        fs::write(&middle, content).unwrap();
        for options in [&[][..], &["--trust"]] {
            let error = failed_replay(&site, "end", options);
            assert!(
                error.contains(name(&middle)) && has_number(&error, reachable),
                "{error}"
            );
        }
    }
    fs::remove_file(&middle).unwrap();
    let error = failed_replay(&site, "end", &[]);
    assert!(has_number(&error, reachable), "{error}");
    site.replay(&reachable.to_string(), "reachable", &[]).good();
    fs::write(&middle, intact).unwrap();

    for uncovered in ["2001-01-01T00:00:00Z", "2200-01-01T00:00:00Z", "999999"] {
        failed_replay(&site, uncovered, &[]);
    }

    // With only an operator's key, the archiver writes intact but unsigned files.
    let signed = segments(&site).len();
    site.start_archiver_with(&operator_config(&site), &[]);
    increment(&site);
    site.stop_archiver();
    let forged = &segments(&site)[signed];
    let error = failed_replay(&site, "end", &[]);
    assert!(
        error.contains(name(forged)) && has_number(&error, first_entry(forged) - 1),
        "{error}"
    );
    site.replay("end", "trusted", &["--trust"]).good();
    let visits = site.run(&[
        "call",
        "--backup",
        "trusted",
        "--trust",
        &get("visits").to_string(),
    ]);
    assert_eq!(visits.json(), json!({ "Value": "4" }));
}

#[test]
#[ignore = "second tier"]
fn an_existing_backup_is_continued_by_one_archiver_only() {
    let mut site = Site::start(Build::Kv, 3);
    increment(&site);
    site.run(&["cluster", "backup", "archive"]).good();
    increment(&site);
    increment(&site);

    site.start_archiver();
    for options in [&["--follow"][..], &[]] {
        let refused = site.run(&[&["cluster", "backup", "archive"], options].concat());
        assert!(
            refused.bad(1).contains("another process is using"),
            "{refused:?}"
        );
    }
    let files = segments(&site).len();
    increment(&site);
    until("a file is written without a signal", || {
        segments(&site).len() > files
    });
    site.stop_archiver();
    assert!(!site.archiver_log().contains("base backup written"));

    let writes = site.writes("visits");
    assert_eq!(writes.len(), 3, "{writes:?}");
    site.replay(&entry(&writes[0]).to_string(), "by-entry", &[])
        .good();
    assert_eq!(
        site.read("by-entry", get("visits")),
        json!({ "Value": "2" })
    );
    site.replay(writes[1]["time"].as_str().unwrap(), "by-time", &[])
        .good();
    assert_eq!(site.read("by-time", get("visits")), json!({ "Value": "3" }));
}

#[test]
#[ignore = "second tier"]
fn an_archiver_that_finds_an_unusable_file_takes_a_new_base() {
    let mut site = Site::start(Build::Kv, 1);
    for _ in 0..2 {
        site.start_archiver();
        increment(&site);
        site.stop_archiver();
    }
    let is_base = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| extension == "snapshot")
    };
    let bases = |site: &Site| {
        fs::read_dir(site.path("archive"))
            .unwrap()
            .map(|file| file.unwrap().path())
            .filter(is_base)
    };

    fs::write(&segments(&site)[0], b"").unwrap();
    for out in ["after-segment", "after-signature"] {
        failed_replay(&site, "end", &[]);
        site.start_archiver();
        site.await_archiver("base backup written", 1);
        site.stop_archiver();

        site.replay("end", out, &[]).good();
        assert_eq!(site.read(out, get("visits")), json!({ "Value": "2" }));
        fs::remove_file(
            bases(&site)
                .max()
                .unwrap()
                .with_extension("snapshot.signature"),
        )
        .unwrap();
    }
}

#[test]
#[ignore = "second tier"]
fn a_gap_is_reported_and_followed_by_a_new_base() {
    let mut config = unicast_config(1);
    config.limits.snapshot_bytes = 320_000;
    let mut site = Site::with_config(Build::Kv, config);
    site.start_archiver();
    increment(&site);
    site.stop_archiver();

    // 144 MB exceeds a WAL segment plus the 64 MiB that a node retains before its snapshot.
    increment(&site);
    site.nodes.write_bulk(24);
    let oldest = site
        .nodes
        .directory()
        .join("data/node-1/segment-0000000001");
    until("the node has deleted its oldest entries", || {
        !oldest.exists()
    });

    site.start_archiver();
    site.await_archiver("gap in the archive", 1);
    site.await_archiver("base backup written", 1);
    increment(&site);
    site.stop_archiver();

    let ranges = site.ranges();
    assert_eq!(ranges.len(), 2, "{ranges:?}");
    let last_before = ranges[0]["last"].as_u64().unwrap();
    site.replay(&last_before.to_string(), "before", &[]).good();
    assert_eq!(site.read("before", get("visits")), json!({ "Value": "1" }));
    site.replay("end", "after", &[]).good();
    assert_eq!(site.read("after", get("visits")), json!({ "Value": "3" }));

    let error = failed_replay(&site, &(last_before + 1).to_string(), &[]);
    assert!(has_number(&error, last_before), "{error}");
    site.run(&[
        "cluster",
        "log",
        "archive",
        "--since",
        &last_before.to_string(),
    ])
    .bad(1);
}

#[test]
#[ignore = "second tier"]
fn a_replay_of_kv_under_load_reaches_the_hashes_of_the_cluster() {
    let mut config = unicast_config(3);
    config.limits.snapshot_bytes = 320_000;
    config.client.operation_timeout_ms = 600_000;
    let mut site = Site::with_config(Build::Kv, config);
    let load = Load::pipelined(&site.nodes.config.client_options(), 3, 4);
    load.answered(100);

    site.start_archiver();
    let killed = site.kill_leader();
    load.answered(300);
    site.kill_archiver();
    site.start_node(killed);
    site.start_archiver();
    load.answered(1000);
    load.finish();
    site.stop_archiver();

    assert_eq!(site.ranges().len(), 1);
    let replayed = site.replay("end", "end", &["--json"]).json();
    assert!(
        !replayed["verified"].is_null(),
        "no hash was compared: {replayed}"
    );
    let before = site.run(&["kv", "scan", "--timeout=30"]).good().to_owned();
    assert!(!before.is_empty());

    site.nodes.kill_all();
    fs::remove_dir_all(site.nodes.config.data_dir.as_ref().unwrap()).unwrap();
    site.run(&["cluster", "restore", "end"]).good();
    site.follow_on_each_node(&block("undo.md", "3. Start the nodes", 0));
    assert_eq!(site.run(&["kv", "scan", "--timeout=30"]).good(), before);
}

#[test]
fn the_tables_of_a_parallel_service_survive_a_restart_a_restore_and_a_lost_disk() {
    let mut site = Site::with_config(
        Build::Jobs("bank"),
        ClusterConfig {
            workers: Some(2),
            ..unicast_config(3)
        },
    );
    let data = site.nodes.config.data_dir.clone().unwrap();
    // Each account is in its own partition.
    let pay_from_each_account = |site: &Site, total: i64| {
        let balances = [1, 2, 3].map(|from| {
            site.call(json!({ "Transfer": { "from": from, "to": 0, "amount": from } }))
        });
        assert_eq!(balances[2], total);
        assert_eq!(site.call(json!({ "Balance": 3 })), -total / 2);
    };

    pay_from_each_account(&site, 6);
    site.nodes.cluster(&["snapshot"]).good();
    until("all nodes have a checkpoint", || {
        (1..=3).all(|id| site.nodes.counter(id, "node.checkpoints_saved") > 0)
    });
    pay_from_each_account(&site, 12);

    site.nodes.kill_all();
    (1..=3).for_each(|id| site.start_node(id));
    pay_from_each_account(&site, 18);

    site.run(&["cluster", "backup", "backup"]).good();
    site.nodes.kill_all();
    fs::remove_dir_all(&data).unwrap();
    site.run(&["cluster", "restore", "backup"]).good();
    (1..=3).for_each(|id| site.start_node(id));
    pay_from_each_account(&site, 24);

    // The log now starts after the backup, so an empty node needs a snapshot.
    site.nodes.stop(3);
    fs::remove_dir_all(data.join("node-3")).unwrap();
    site.start_node(3);
    until("node 3 votes with the tables of a peer", || {
        site.nodes.counter(3, "node.snapshots_received") > 0
            && site.nodes.role(3).as_deref() == Some("voter")
    });
    pay_from_each_account(&site, 30);
    until("all nodes have the same state", || {
        let status = site.nodes.status();
        let hashes = [0, 1, 2].map(|index| &status["nodes"][index]["state_hash"]);
        !hashes[0].is_null() && hashes.iter().all(|hash| *hash == hashes[0])
    });
}

#[test]
#[ignore = "second tier"]
fn a_parallel_service_is_replayed_to_each_of_its_writes() {
    let mut site = Site::with_config(
        Build::Jobs("bank"),
        ClusterConfig {
            workers: Some(2),
            ..unicast_config(3)
        },
    );
    site.start_archiver();
    let balances: Vec<Value> = (1..=3)
        .map(|from| site.call(json!({ "Transfer": { "from": from, "to": 0, "amount": from } })))
        .collect();
    site.stop_archiver();
    assert!((1..=3).any(|id| site.nodes.counter(id, "applier.requests_on_workers") > 0));

    let writes = site.writes("Transfer");
    assert_eq!(writes.len(), balances.len(), "{writes:?}");
    for (write, balance) in writes.iter().zip(&balances) {
        let until = entry(write).to_string();
        site.replay(&until, &until, &[]).good();
        assert_eq!(&site.read(&until, json!({ "Balance": 0 })), balance);
    }
}

#[test]
#[ignore = "second tier"]
fn the_archiver_follows_a_membership_change_and_an_upgrade() {
    let mut config = unicast_config(4);
    config.nodes[3].join = true;
    let mut site = Site::with_config(Build::Jobs("first"), config);
    site.start_archiver();
    site.call(json!({ "Add": ["1", "old members"] }));

    site.start_node(4);
    until("node 4 votes", || {
        site.nodes.role(4).as_deref() == Some("voter")
    });
    site.nodes.cluster(&["wait", "4"]).good();
    site.nodes.cluster(&["transfer", "4"]).good();
    site.nodes.remove(1);
    site.call(json!({ "Add": ["2", "new members"] }));

    site.build = Build::Jobs("migrated");
    for id in 2..=4 {
        site.nodes.stop(id);
        site.start_node(id);
        site.nodes.cluster(&["wait", &id.to_string()]).good();
    }
    // The archiver still runs the old build, but takes a base backup of the new version.
    site.await_archiver("base backup written", 2);
    let jobs = site.call(json!({ "Add": { "priority": 1, "id": "3", "text": "new version" } }));
    assert_eq!(
        jobs,
        json!(["1 new version", "5 old members", "5 new members"])
    );
    until("the old version is needed only for the archive", || {
        site.nodes
            .cluster(&["upgrade"])
            .good()
            .contains("expired from the archive")
    });
    site.stop_archiver();

    assert_eq!(site.ranges().len(), 1);
    site.replay("end", "end", &[]).good();
    assert_eq!(site.read("end", json!("List")), jobs);

    let since = site.ranges()[0]["first"].as_u64().unwrap() + 1;
    let log = site.run(&["cluster", "log", "archive", "--since", &since.to_string()]);
    assert!(log.good().contains(r#""effect":"members""#), "{log:?}");
    let writes = parse_writes(log.good());
    assert_eq!(writes.len(), 3, "{writes:?}");
    site.build = Build::Jobs("first");
    site.replay(&entry(&writes[1]).to_string(), "old", &[])
        .good();
    assert_eq!(
        site.read("old", json!("List")),
        json!(["old members", "new members"])
    );
}

#[test]
#[ignore = "second tier"]
fn the_age_of_the_archive_grows_while_the_cluster_is_unreachable() {
    let [address] = free_tcp_ports();
    let mut site = Site::start(Build::Kv, 1);
    site.start_archiver_with(&site.nodes.path(), &["--metrics", &address.to_string()]);
    let metric = |name: &str| -> f64 {
        let text = try_metrics(address).unwrap();
        let sample = text
            .lines()
            .find(|line| line.starts_with(&format!("hovercraft_archive_{name}{{")));
        sample
            .expect(&text)
            .rsplit(' ')
            .next()
            .unwrap()
            .parse()
            .unwrap()
    };

    until("the metrics show the first base", || {
        metric("has_caught_up") > 0.0 && metric("bases_total") > 0.0
    });
    check("archiver", &try_metrics(address).unwrap());
    let before = metric("last_index");
    increment(&site);
    until("the write is archived", || {
        metric("last_index") > before && metric("age_seconds") < 2.0
    });

    site.nodes.kill_all();
    until("the age has grown", || metric("age_seconds") > 3.0);
    site.start_node(1);
    until("the archive has caught up again", || {
        metric("age_seconds") < 2.0
    });
}

#[test]
#[ignore = "second tier"]
fn bases_are_taken_after_every_configured_node_is_replaced() {
    let mut config = unicast_config(2);
    config.nodes[1].join = true;
    let mut site = Site::with_config(Build::Kv, config);
    let mut outdated = site.nodes.config.clone();
    outdated.nodes.truncate(1);
    let path = site.path("outdated.toml");
    fs::write(&path, outdated.to_toml()).unwrap();
    site.start_archiver_with(&path, &["--keep", "1s"]);

    site.start_node(2);
    until("node 2 votes", || {
        site.nodes.role(2).as_deref() == Some("voter")
    });
    site.nodes.cluster(&["wait", "2"]).good();
    await_next_base(&mut site);
    site.nodes.remove(1);
    // The first may have started before the removal.
    await_next_base(&mut site);
    await_next_base(&mut site);

    site.kill_archiver();
    site.start_archiver_with(&path, &["--keep", "1s"]);
    await_next_base(&mut site);
}

#[test]
#[ignore = "second tier"]
fn a_running_archiver_replaces_the_base_that_a_dropped_key_has_signed() {
    let mut site = Site::start(Build::Kv, 1);
    let key = site.nodes.config.key_file.clone().unwrap();
    site.start_archiver();
    for step in ["add", "use", "drop"] {
        run(["key", "replace", step, "--cluster", key.to_str().unwrap()]).good();
        site.nodes.stop(1);
        site.start_node(1);
        increment(&site);
    }
    site.await_archiver("the archive is up to date", 2);
    site.stop_archiver();
    let log = site.archiver_log();
    assert!(log.contains("keep the old key file"), "{log}");
    assert!(!log.contains("--trust"), "advice for a restore: {log}");
    assert!(!log.contains("cannot be recovered"), "{log}");

    site.replay("end", "end", &[]).good();
    assert_eq!(site.read("end", get("visits")), json!({ "Value": "3" }));
}

#[test]
fn expired_backups_are_deleted_although_the_new_one_fails() {
    let mut site = Site::start(Build::Kv, 1);
    let backups = [(); 2].map(|()| take_backup(&site));
    site.nodes.kill_all();
    let failed = site.run(&["cluster", "backup", "archive", "--keep=1ms", "--timeout=1"]);
    failed.bad(1);
    let deleted = format!(
        "deleted the backup {}",
        backups[0]["file"].as_str().unwrap()
    );
    assert!(failed.stdout.contains(&deleted), "{failed:?}");

    let exists = |backup: Value| site.path(backup["file"].as_str().unwrap()).exists();
    assert_eq!(backups.map(exists), [false, true]);
}

#[test]
fn keep_reports_its_period_and_what_it_deletes() {
    let site = Site::start(Build::Kv, 1);
    let files = [(); 2].map(|()| take_backup(&site)["file"].clone());
    let keep = |period| site.run(&["cluster", "backup", "archive", "--json", "--keep", period]);

    assert!(keep("3m").bad(2).contains("minutes or months"));
    let kept = keep("2w");
    assert!(kept.stderr.contains("keeping the last 14 days"), "{kept:?}");
    assert_eq!(kept.json()["keep_s"], 1_209_600.0);
    assert_eq!(kept.json()["deleted"], json!([]));
    assert_eq!(keep("1ms").json()["deleted"][0], files[0]);
}

#[test]
fn a_number_that_looks_like_a_time_is_refused() {
    let site = Site::start(Build::Kv, 1);
    take_backup(&site);
    let log = |option, point| site.run(&["cluster", "log", "archive", option, point]);

    for (number, time) in [
        ("1800000000", "2027-01-15T08:00:00Z"),
        ("20270105", "2027-01-05T00:00:00Z"),
    ] {
        let replayed = site.replay(number, "out", &[]);
        for refused in [log("--since", number), log("--until", number), replayed] {
            assert!(refused.bad(2).contains(time), "{refused:?}");
        }
    }
    let beyond = log("--since", "999999");
    assert_eq!(beyond.good(), "");
    assert!(beyond.stderr.contains("ends at entry"), "{beyond:?}");
}

#[test]
fn a_time_in_a_gap_is_answered_with_the_entry_before_it() {
    let site = Site::start(Build::Kv, 1);
    let before = take_backup(&site)["index"].clone();
    take_backup(&site);
    take_backup(&site);
    let time = site.ranges()[0]["from"].clone();

    let error = failed_replay(&site, time.as_str().unwrap(), &[]);
    assert!(
        error.contains(&format!("The last reachable entry is {before}.")),
        "{error}"
    );
}

/// Writes, and then takes a one-off backup into the archive.
#[track_caller]
fn take_backup(site: &Site) -> Value {
    increment(site);
    site.run(&["cluster", "backup", "archive", "--json"]).json()
}

#[track_caller]
fn await_next_base(site: &mut Site) {
    let bases = site.archiver_log().matches("base backup written").count();
    increment(site);
    site.await_archiver("base backup written", bases + 1);
}

/// Increments the `visits` counter of `kv`, and returns its new value.
#[track_caller]
fn increment(site: &Site) -> usize {
    site.run(&["kv", "incr", "visits", "--timeout=30"])
        .good()
        .parse()
        .unwrap()
}

fn get(key: &str) -> Value {
    json!({ "Get": { "key": key } })
}

/// Returns the error of a replay that must fail and leave nothing behind.
#[track_caller]
fn failed_replay(site: &Site, until: &str, options: &[&str]) -> String {
    let error = site.replay(until, "failed", options).bad(1).to_owned();
    let left: Vec<_> = fs::read_dir(site.path("failed"))
        .into_iter()
        .flatten()
        .collect();
    assert!(left.is_empty(), "{left:?} remain after: {error}");
    error
}

/// Writes a configuration that uses an operator's key instead of the cluster's.
fn operator_config(site: &Site) -> PathBuf {
    let key = site.path("operator.key");
    let cluster_key = site
        .nodes
        .config
        .key_file
        .as_ref()
        .unwrap()
        .to_str()
        .unwrap();
    run([
        "key",
        "client",
        "operator",
        "--operate",
        "--cluster",
        cluster_key,
        "--out",
        key.to_str().unwrap(),
    ])
    .good();

    let path = site.path("operator.toml");
    fs::write(
        &path,
        ClusterConfig {
            key_file: Some(key),
            ..site.nodes.config.clone()
        }
        .to_toml(),
    )
    .unwrap();
    path
}

/// Returns the segment files of a single-cluster archive, oldest first.
fn segments(site: &Site) -> Vec<PathBuf> {
    let list = |directory: PathBuf| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
    };
    let mut files: Vec<PathBuf> = list(site.path("archive")).flat_map(list).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    files.sort();
    files
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn first_entry(segment: &Path) -> u64 {
    name(segment).split('-').next().unwrap().parse().unwrap()
}

/// Matches `number` as a whole word, so zero-padded numbers in file names don't count.
fn has_number(text: &str, number: u64) -> bool {
    text.split(|letter: char| !letter.is_ascii_alphanumeric())
        .any(|word| word == number.to_string())
}
