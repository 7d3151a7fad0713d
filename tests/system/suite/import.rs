//! `call --lines`, against a service that notices every missing or repeated row.

use std::fs;
use std::ops::RangeInclusive;
use std::process::{Child, Command, Stdio};

use hovercraft_config::ClusterConfig;
use serde_json::{Value, json};
use system_tests::{Finished, Scratch, Up, finish, run, signal, unicast_config, until};

/// A cluster, and a file to import into it.
struct Fixture {
    up: Up,
    scratch: Scratch,
    config: String,
}

fn register() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "register");
    command
}

fn rows(ids: RangeInclusive<u64>) -> String {
    ids.map(|id| format!("{{\"id\": {id}, \"name\": \"row {id}\"}}\n"))
        .collect()
}

#[track_caller]
fn assert_fails(command: &Finished, parts: &[&str]) {
    for part in parts {
        assert!(command.bad(1).contains(part), "no {part:?} in {command:?}");
    }
}

impl Fixture {
    /// The request limit is low, so that a small file has many batches.
    fn new(nodes: usize) -> Self {
        let scratch = Scratch::new();
        let mut config = unicast_config(nodes);
        config.limits.request_max = 1000;
        let key_file = scratch.path("cluster.key");
        run(["key", "new", &key_file]).good();
        config.key_file = Some(key_file.into());
        config.insecure = false;

        let path = scratch.path("cluster.toml");
        fs::write(&path, config.to_toml()).unwrap();
        Self {
            up: Up::start_program(register(), &["--config", &path]),
            scratch,
            config: path,
        }
    }

    fn write(&self, lines: impl AsRef<[u8]>) {
        fs::write(self.scratch.path("rows.jsonl"), lines).unwrap();
    }

    fn record_path(&self) -> String {
        self.scratch.path("rows.jsonl.progress")
    }

    fn call(&self, arguments: &[&str]) -> Command {
        let mut command = register();
        command.current_dir(self.scratch.path(""));
        command.arg("call").args(arguments);
        command.args(["--timeout=30", "--config", &self.config]);
        command
    }

    fn import(&self, arguments: &[&str]) -> Finished {
        finish(
            self.call(&[arguments, &["--lines=rows.jsonl"]].concat()),
            b"",
        )
    }

    /// Starts an import, and waits until the service has more than `received` rows.
    fn start_import(&self, received: u64) -> Child {
        let mut command = self.call(&["add_all", "--lines=rows.jsonl"]);
        let child = command.stderr(Stdio::null()).spawn().unwrap();
        until("the import advances", || self.received() > received);
        child
    }

    /// Returns how many rows the service has, after checking that each came in its turn.
    #[track_caller]
    fn received(&self) -> u64 {
        let counts = finish(self.call(&["counts"]), b"").json();
        assert_eq!(counts[1], 0, "rows are missing or repeated");
        counts[0].as_u64().unwrap()
    }

    fn record(&self) -> Value {
        serde_json::from_slice(&fs::read(self.record_path()).unwrap()).unwrap()
    }

    /// Imports the whole file, then rewrites its record as if the process had been killed before
    /// the only batch was acknowledged, `age_s` ago.
    fn import_without_acknowledgement(&self, age_s: u64) {
        self.import(&["add_all"]).good();
        let mut record = self.record();
        let sent_us = r2p2_udp::wall_time() - age_s * 1_000_000;
        record["in_doubt"] = json!({"end": record["done"], "sent_us": sent_us, "owner": 1});
        record["done"] = json!({"lines": 0, "digest": 0});
        fs::write(self.record_path(), record.to_string()).unwrap();
    }

    fn change_config(&mut self, change: impl FnOnce(&mut ClusterConfig)) {
        let mut config = self.up.config();
        change(&mut config);
        self.config = self.scratch.path("changed.toml");
        fs::write(&self.config, config.to_toml()).unwrap();
    }
}

#[test]
fn lines_arrive_once_although_the_import_and_the_leader_are_killed() {
    const ROWS: u64 = 60_000;
    let fixture = Fixture::new(3);
    fixture.write(rows(1..=ROWS));

    for round in 0..4 {
        let mut import = fixture.start_import(fixture.received() + 500);
        if round == 0 {
            signal(import.id(), libc::SIGSTOP);
            assert_fails(&fixture.import(&["add_all"]), &["another process"]);
        }
        import.kill().unwrap();
        import.wait().unwrap();
    }

    // A polite stop waits for the reply, so the import can be resumed at any later time.
    let mut import = fixture.start_import(fixture.received() + 500);
    signal(import.id(), libc::SIGINT);
    assert_eq!(import.wait().unwrap().code(), Some(1));
    assert_eq!(fixture.record()["in_doubt"], Value::Null);

    let leader = fixture.up.leader();
    let mut import = fixture.start_import(fixture.received());
    fixture.up.kill(leader);
    assert!(import.wait().unwrap().success());
    assert_eq!(fixture.received(), ROWS);

    let again = fixture.import(&["add_all"]);
    again.good();
    assert!(again.stderr.contains("nothing to import"), "{again:?}");
    assert_eq!(fixture.received(), ROWS);
}

#[test]
fn a_failed_batch_is_corrected_and_resumed() {
    let mut fixture = Fixture::new(1);
    let with_line_301 = |line: &str| format!("{}{line}\n{}", rows(1..=300), rows(302..=600));

    fixture.write(with_line_301(r#"{"id": "301", "name": "x"}"#));
    let invalid = fixture.import(&["add_all"]);
    assert_fails(&invalid, &["line 301: invalid item", "`: id: invalid type"]);
    assert_fails(&invalid, &[&format!("up to line {},", fixture.received())]);

    fixture.write(with_line_301(r#"{"id": 301, "name": ""}"#));
    let refused = fixture.import(&["add_all"]);
    assert_fails(&refused, &["row 301 is not welcome"]);
    assert_fails(&refused, &[&format!("lines {} to", fixture.received() + 1)]);

    let long_name = "x".repeat(1000);
    fixture.write(with_line_301(
        &json!({"id": 301, "name": long_name}).to_string(),
    ));
    assert_fails(
        &fixture.import(&["add_all"]),
        &["line 301: ", "request_max"],
    );

    // The same batch must run again, rather than get the error that is stored under its key.
    fixture.write(rows(1..=600));
    finish(fixture.call(&["set_closed", "true"]), b"").good();
    assert_fails(&fixture.import(&["add_all"]), &["not welcome"]);
    finish(fixture.call(&["set_closed", "false"]), b"").good();

    // The cluster's limit counts, even if the client's is higher.
    fixture.change_config(|config| config.limits.request_max = 64 << 10);
    fixture.import(&["add_all"]).good();
    assert_eq!(fixture.received(), 600);
}

#[test]
fn a_batch_in_doubt_is_repeated_only_while_its_key_protects_it() {
    let mut fixture = Fixture::new(1);
    fixture.write(rows(1..=5));
    fixture.import_without_acknowledgement(10);
    let in_doubt = fs::read(fixture.record_path()).unwrap();

    fixture.write(rows(1..=9).replace("row 3", "row three"));
    assert_fails(
        &fixture.import(&["add_all"]),
        &["has changed within the 5 lines"],
    );
    fixture.write(rows(1..=9));
    fixture.import(&["add_all"]).good();
    assert_eq!(fixture.received(), 9);

    fs::write(fixture.record_path(), in_doubt).unwrap();
    let mut key = Command::new(system_tests::program());
    key.current_dir(fixture.scratch.path(""));
    key.args(["key", "client", "alice"]);
    finish(key, b"").good();
    let alice = fixture.scratch.path("alice.key");
    fixture.change_config(|config| config.key_file = Some(alice.into()));
    assert_fails(
        &fixture.import(&["add_all"]),
        &["lines 1 to 5 may", "client key"],
    );
    assert_eq!(fixture.received(), 9);
}

#[test]
fn the_user_settles_a_batch_whose_key_may_be_forgotten() {
    let fixture = Fixture::new(1);
    fixture.write(rows(1..=5));
    fixture.import_without_acknowledgement(119);
    fixture.write(rows(1..=9));
    assert_fails(
        &fixture.import(&["add_all"]),
        &["lines 1 to 5 may", "forgotten", "--from-line 6 if it does"],
    );

    let from_line_6 = ["add_all", "--from-line=6"];
    assert_fails(&fixture.import(&from_line_6), &["has begun"]);
    fs::remove_file(fixture.record_path()).unwrap();
    for _ in 0..2 {
        fixture.import(&from_line_6).good();
        assert_eq!(fixture.received(), 9);
    }
}

#[test]
fn a_record_applies_only_to_its_lines_method_and_cluster() {
    let mut fixture = Fixture::new(1);
    fixture.write(rows(1..=3));
    assert_eq!(fixture.import(&["add"]).good(), "1\n2\n3");
    assert_fails(&fixture.import(&["add_all"]), &["imported with `add`"]);

    for changed in [
        rows(1..=2),
        rows(2..=5),
        rows(1..=5).replace("row 2", "two"),
    ] {
        fixture.write(changed);
        assert_fails(&fixture.import(&["add"]), &["no longer starts with the 3"]);
    }

    // An editor may have changed all this.
    let saved = rows(1..=5).replace('\n', "\r\n \r\n");
    fixture.write(format!("\u{feff}{}", saved.trim_end()));
    assert_eq!(fixture.import(&["add"]).good(), "4\n5");

    let other = Fixture::new(1);
    fixture.config = other.config.clone();
    assert_fails(&fixture.import(&["add"]), &["but this is cluster"]);
    assert_eq!(other.received(), 0);
}

#[test]
fn other_formats_are_named() {
    let fixture = Fixture::new(1);
    let row = rows(1..=1).replace('\n', "");
    let utf16 = format!("\u{feff}{row}");
    let utf16 = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (file, parts) in [
        (utf16, ["line 1:", "UTF-16"]),
        (format!("[{row}]").into_bytes(), ["line 1:", "JSON array"]),
        (format!("[\n{row}\n]").into(), ["line 1:", "JSON array"]),
        ("id,name\n1,ada".into(), ["line 1:", "CSV"]),
        (
            format!("{row}\n\n{row},{row}").into(),
            ["line 3:", "invalid JSON"],
        ),
    ] {
        fixture.write(file);
        assert_fails(&fixture.import(&["add_all"]), &parts);
    }
    assert_eq!(fixture.received(), 0);
    assert!(fixture.import(&["counts"]).bad(2).contains("is a read"));
}

#[test]
fn a_service_without_keys_never_gets_a_line_twice() {
    let up = Up::start(&["--nodes=1"]);
    let scratch = Scratch::new();
    let [file, config] = [
        scratch.path("kv.jsonl"),
        up.config_path().display().to_string(),
    ];
    let import = || {
        run([
            "call",
            "--lines",
            &file,
            "--timeout=30",
            "--config",
            &config,
        ])
    };
    let increment = "{\"Incr\": {\"key\": \"n\", \"delta\": 1}}\n";

    fs::write(&file, increment).unwrap();
    assert_eq!(import().good(), r#"{"Number":1}"#);

    let record_path = format!("{file}.progress");
    let mut record: Value = serde_json::from_slice(&fs::read(&record_path).unwrap()).unwrap();
    record["in_doubt"] = json!({"end": record["done"], "sent_us": r2p2_udp::wall_time()});
    record["done"] = json!({"lines": 0, "digest": 0});
    fs::write(&record_path, record.to_string()).unwrap();
    assert_fails(&import(), &["line 1 may or may not", "takes none"]);
    assert_eq!(up.get("n"), "1");
}
