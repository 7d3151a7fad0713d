//! This build opens what release 0.1 stored for each kind of service. The samples come from
//! `tests/fixtures/samples/make-services`, and each has that release's replies to some reads.

use std::process::Command;
use std::{env, fs};

use hovercraft_config::Durability;
use hovercraft_locks::Locks;
use serde_json::{Value, json};
use system_tests::{Finished, Scratch, Up, finish, program, root, unicast_config, until};

use crate::samples::unpack;

/// The data directories of a node after SIGTERM and after SIGKILL.
const DATA_DIRECTORIES: [&str; 2] = ["stopped", "killed"];

struct Sample {
    service: &'static str,
    scratch: Scratch,
}

impl Sample {
    fn new(service: &'static str) -> Self {
        let file = format!("tests/fixtures/samples/0.1/{service}.tar.gz");
        let scratch = unpack(&root().join(file));
        let sample = Self { service, scratch };
        sample.configure("stopped");
        sample
    }

    fn configure(&self, data: &str) {
        let mut config = unicast_config(1);
        config.durability = Some(Durability::Sync);
        config.data_dir = Some(self.scratch.path(data).into());
        config.key_file = Some(self.scratch.path("cluster.key").into());
        fs::write(self.scratch.path("cluster.toml"), config.to_toml()).unwrap();
    }

    /// Returns the service's binary, and the option that selects the service if it needs one.
    fn program(&self) -> (Command, Option<String>) {
        let (binary, app) = match self.service {
            "depot" | "vaults" => (program().with_file_name("jobs"), None),
            "sqlite" => (program().with_file_name("sqlite-under-test"), None),
            bundled => (program().to_owned(), Some(format!("--app={bundled}"))),
        };
        let mut command = Command::new(binary);
        command
            .env("JOBS_PROGRAM", self.service)
            .current_dir(self.scratch.path(""));
        (command, app)
    }

    fn cluster(&self, arguments: &[&str]) -> Finished {
        let (mut command, _) = self.program();
        command.arg("cluster").args(arguments);
        command.arg("--config=cluster.toml");
        finish(command, b"")
    }

    fn call(&self, arguments: &[&str]) -> Value {
        let (mut command, app) = self.program();
        command.arg("call").args(app).args(arguments);
        command.args(["--config=cluster.toml", "--timeout=30"]);
        finish(command, b"").json()
    }

    /// Starts a node, and waits until it has left the format of the sample.
    fn start(&self, data: &str) -> Up {
        self.configure(data);
        let (command, app) = self.program();
        let config = self.scratch.path("cluster.toml");
        let mut arguments = vec!["--config", &config];
        arguments.extend(app.as_deref());

        let node = Up::start_program(command, &arguments);
        until("the cluster has switched formats", || {
            node.cluster(&["upgrade", "--json"]).json()["active_format"] != 1
        });
        node
    }

    /// Repeats the reads that release 0.1 answered, with `options` for `call`.
    fn assert_same_answers(&self, source: &str, options: &[&str]) {
        let answers = fs::read_to_string(self.scratch.path("answers.tsv")).unwrap();
        assert!(!answers.is_empty());
        for line in answers.lines() {
            let (request, reply) = line.split_once('\t').unwrap();
            assert_eq!(
                self.call(&[options, &[request]].concat()),
                serde_json::from_str::<Value>(reply).unwrap(),
                "`{request}` on `{source}`"
            );
        }
    }

    /// Starts a node on each data directory, compares its data, and calls `check`.
    fn open_data_directories(&self, check: impl Fn(&Up)) {
        for data in DATA_DIRECTORIES {
            let node = self.start(data);
            self.assert_same_answers(data, &[]);
            check(&node);
        }
    }

    /// Replays the archive, and returns the directories of the sample's backup and the new one.
    fn backups(&self) -> [&'static str; 2] {
        self.cluster(&["replay", "archive", "--until=end", "--out=replayed"])
            .good();
        ["backup", "replayed"]
    }

    fn restore(&self, backup: &str) -> Up {
        let data = format!("restored-{backup}");
        self.configure(&data);
        self.cluster(&["restore", backup]).good();
        self.start(&data)
    }

    /// Like [`Self::open_data_directories`], for the backup and the archive.
    fn restore_backups(&self, check: impl Fn(&Up)) {
        for backup in self.backups() {
            let node = self.restore(backup);
            self.assert_same_answers(backup, &[]);
            check(&node);
        }
    }

    fn record(&self) -> Finished {
        let (mut command, app) = self.program();
        command.arg("record").args(app);
        finish(command, b"")
    }
}

fn wait_for_expiry(node: &Up) {
    until("the key with a short TTL has expired", || {
        node.kv(&["get", "~brief"]).stderr.contains("no value")
    });
}

#[test]
fn kv_continues_from_its_data_directories() {
    Sample::new("kv").open_data_directories(wait_for_expiry);
}

#[test]
fn kv_is_restored_from_its_backup_and_archive() {
    Sample::new("kv").restore_backups(wait_for_expiry);
}

#[test]
fn locks_keep_their_holders_and_queues() {
    Sample::new("locks").open_data_directories(|_| {});
}

#[test]
fn locks_are_restored_from_their_backup_and_archive() {
    let sample = Sample::new("locks");
    for backup in sample.backups() {
        // A restore ends the sessions of the waiting clients, so we read the backup itself.
        sample.assert_same_answers(backup, &["--backup", backup]);
        let _node = sample.restore(backup);
        assert!(sample.call(&[r#"{"List": {"after": null}}"#])["Locks"].is_array());
    }
}

/// Returns `None` if this machine can't run the sample, which is from Redis 7.0 on x86-64.
fn redis_sample() -> Option<Sample> {
    let version = Command::new("redis-server").arg("--version").output();
    let probe = version.map_err(|error| format!("cannot run `redis-server`: {error}"));
    let version = prerequisites::check("redis", probe)?.stdout;
    let is_same_server = String::from_utf8_lossy(&version).contains(" v=7.0.")
        && cfg!(target_os = "linux")
        && env::consts::ARCH == "x86_64";
    let probe = prerequisites::holds(is_same_server, "nodes refuse another server's data");
    prerequisites::check("redis-7.0-x86-64", probe)?;
    Some(Sample::new("redis"))
}

#[test]
fn redis_continues_from_its_data_directories() {
    if let Some(sample) = redis_sample() {
        sample.open_data_directories(|_| {});
    }
}

#[test]
fn redis_is_restored_from_its_backup_and_archive() {
    if let Some(sample) = redis_sample() {
        sample.restore_backups(|_| {});
    }
}

#[cfg(feature = "sqlite")]
mod sqlite {
    use super::*;

    #[test]
    fn the_database_continues_with_its_idempotency_keys() {
        let Some(sample) = sample() else { return };
        sample.open_data_directories(|_| {
            for (key, id) in [("key-1", 6), ("key-2", 12), ("new", 13)] {
                assert_eq!(insert(&sample, key), id);
            }
        });
    }

    #[test]
    fn the_database_is_restored_from_its_backup_and_archive() {
        let Some(sample) = sample() else { return };
        sample.restore_backups(|_| assert_eq!(insert(&sample, "new"), 13));
    }

    #[test]
    fn the_recording_replays() {
        let Some(sample) = sample() else { return };
        let output = sample.record();
        assert!(output.good().starts_with("kept "), "{output:?}");
    }

    /// Returns `None` if this machine has another version of SQLite than the sample.
    fn sample() -> Option<Sample> {
        let is_same_version = hovercraft_sqlite::name().starts_with("sqlite-3.40.1-");
        let probe = prerequisites::holds(is_same_version, "nodes refuse another SQLite's data");
        prerequisites::check("sqlite-3.40.1", probe)?;
        Some(Sample::new("sqlite"))
    }

    /// Repeats the sample's keyed write, and returns the id of its row.
    fn insert(sample: &Sample, key: &str) -> Value {
        let sql = "INSERT INTO parts (value) VALUES ('once') RETURNING id";
        let request = json!({"Write": [sql, []]}).to_string();
        sample.call(&[&request, "--idempotency-key", key])["Ok"]["rows"][0][0]["Integer"].take()
    }
}

/// Checks that the short timer fires, and that those due in 100 years are still pending.
fn assert_depot_timers(sample: &Sample) {
    until("the timer has fired", || {
        sample.call(&["rung"]) != json!([])
    });
    assert_eq!(sample.call(&["rung"]), json!([7]));
    for id in ["101", "102"] {
        assert_eq!(sample.call(&["cancel", id]), true);
    }
}

#[test]
fn a_typed_service_continues_with_its_timers_and_idempotency_keys() {
    let sample = Sample::new("depot");
    sample.open_data_directories(|_| {
        // Only a restore counts the sample's age, so these keys never expire here.
        for (shelf, deliveries) in [("1", 4), ("2", 8)] {
            let key = format!("--idempotency-key=key-{shelf}");
            let reply = sample.call(&["deliver", "once", shelf, "1", &key]);
            assert_eq!(reply, deliveries);
        }
        assert_eq!(sample.call(&["deliver", "new", "1", "1"]), 9);
        assert_depot_timers(&sample);
    });
}

#[test]
fn a_typed_service_is_restored_from_its_backup_and_archive() {
    let sample = Sample::new("depot");
    sample.restore_backups(|_| assert_depot_timers(&sample));
}

fn assert_vault_timer(sample: &Sample) {
    until("the timer has fired", || {
        sample.call(&["Rung"]) != json!([])
    });
    assert_eq!(sample.call(&["Rung"]), json!([[7, 3]]));
}

#[test]
fn a_parallel_service_continues_with_its_timers_and_idempotency_keys() {
    let sample = Sample::new("vaults");
    sample.open_data_directories(|_| {
        for (amount, total) in [(1, 1), (2, 3)] {
            let transfer = json!({"Transfer": {"from": 10, "to": 11, "amount": amount}});
            let key = format!("--idempotency-key=key-{amount}");
            let reply = sample.call(&[&transfer.to_string(), &key]);
            assert_eq!(reply, json!([[10, -total], [11, total]]));
        }
        assert_vault_timer(&sample);
    });
}

#[test]
fn a_parallel_service_is_restored_from_its_backup_and_archive() {
    let sample = Sample::new("vaults");
    sample.restore_backups(|_| assert_vault_timer(&sample));
}

#[test]
fn the_recordings_replay() {
    for service in ["kv", "depot", "vaults"] {
        let output = Sample::new(service).record();
        assert!(output.good().starts_with("kept "), "{output:?}");
    }

    // `record` only replays the current version, and this service has a newer one.
    let locks = Sample::new("locks");
    locks.record().good();
    hovercraft::check_versions(Locks::default, locks.scratch.path("versions"));
}
