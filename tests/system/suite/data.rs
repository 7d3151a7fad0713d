//! The `data` command, alarms and `cluster log --effects`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use system_tests::{Finished, Scratch, Up, finish, run, signal, unicast_config, until};

const HOUR: &str = "3600000";

struct Desk {
    _up: Up,
    scratch: Scratch,
}

fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "desk");
    command
}

fn lines(text: &str) -> Vec<Value> {
    let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
    lines.collect()
}

impl Desk {
    fn start() -> Self {
        let scratch = Scratch::new();
        let mut config = unicast_config(3);
        let key_file = scratch.path("cluster.key");
        run(["key", "new", &key_file]).good();
        config.key_file = Some(key_file.into());
        config.insecure = false;

        let path = scratch.path("cluster.toml");
        fs::write(&path, config.to_toml()).unwrap();
        fs::create_dir(scratch.path("tmp")).unwrap();
        Self {
            _up: Up::start_program(program(), &["--config", &path]),
            scratch,
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = program();
        command.current_dir(self.scratch.path(""));
        command.env("TMPDIR", self.scratch.path("tmp"));
        command.args(arguments);
        command.args(["--config", "cluster.toml"]);
        command
    }

    fn run(&self, arguments: &[&str]) -> Finished {
        finish(self.command(arguments), b"")
    }

    fn offer(&self, id: &str, text: &str, millis: &str) {
        let arguments = ["call", "offer", "X", id, text, millis, "--timeout=30"];
        self.run(&arguments).good();
    }

    /// Returns the value at `pointer` in each line of a scan.
    fn scan(&self, arguments: &[&str], pointer: &str) -> Vec<Value> {
        let scan = self.run(&[&["data", "scan", "--timeout=30"], arguments].concat());
        let lines = lines(scan.good());
        Vec::from_iter(lines.iter().map(|it| it.pointer(pointer).unwrap().clone()))
    }
}

#[test]
fn rows_are_shown_and_exported_from_a_cluster_and_from_a_backup() {
    let desk = Desk::start();
    // Together, these need more than one reply.
    let long = "x".repeat(15_000);
    for id in ["1", "2", "3", "4", "5"] {
        desk.offer(id, &long, HOUR);
    }
    desk.run(&["cluster", "backup", "monday"]).good();
    // In our own messages, this binary's name replaces `hovercraft`.
    let complaint = "a \"complaint\" about hovercraft status\n";
    desk.offer("6", complaint, HOUR);

    let list = desk.run(&["data", "--json", "--timeout=30"]).json();
    let names = Vec::from_iter(
        list["tables"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| &it["name"]),
    );
    assert_eq!(names, ["offers", "expiries", "expired"]);
    assert_eq!(list["tables"][0]["rows"], 6);
    assert_eq!(
        list["fields"],
        json!([{ "name": "offered", "type": "u64" }])
    );

    let get = ["data", "get", "offers", r#"["X", 6]"#, "--timeout=30"];
    assert_eq!(desk.run(&get).json()["row"]["text"], complaint);
    let in_backup = desk.run(&[&get[..], &["--backup", "monday"]].concat());
    assert!(in_backup.bad(1).contains("no row with this key"));

    assert_eq!(desk.scan(&["offers"], "/key/1"), [1, 2, 3, 4, 5, 6]);
    assert_eq!(
        desk.scan(&["offers", "--backup=monday"], "/key/1"),
        [1, 2, 3, 4, 5]
    );
    let range = ["offers", "--from", r#"["X",2]"#, "--limit=2"];
    assert_eq!(desk.scan(&range, "/key/1"), [2, 3]);

    for (arguments, count) in [(&["now"][..], 6), (&["then", "--backup=monday"], 5)] {
        desk.run(&[&["data", "export"], arguments].concat()).good();
        let path = |name| desk.scratch.path(&format!("{}/{name}", arguments[0]));
        let read = |name| lines(&fs::read_to_string(path(name)).unwrap());
        assert_eq!(read("offers.jsonl").len(), count);
        assert_eq!(read("offers.jsonl")[0]["row"]["text"], long);
        assert!(
            read("expiries.jsonl")[0]["row"]
                .as_str()
                .unwrap()
                .ends_with('Z')
        );
        assert_eq!(read("state.json")[0]["offered"], count);

        let mode = |name| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(""), mode("offers.jsonl")), (0o700, 0o600));
        assert_eq!(fs::read_dir(path("")).unwrap().count(), 4);
    }
    assert_eq!(fs::read_dir(desk.scratch.path("tmp")).unwrap().count(), 0);
    assert!(
        desk.run(&["data", "export", "now"])
            .bad(2)
            .contains("already exists")
    );
}

#[test]
fn kv_is_exported_with_ttls_and_without_expired_values() {
    let up = Up::start(&[]);
    up.set("plain", "1");
    up.kv(&["set", "lasting", "2", "--ttl", "3600"]).good();
    up.kv(&["set", "gone", "3", "--ttl", "0.001"]).good();
    until("the value has expired", || {
        up.kv(&["get", "gone"]).code == Some(1)
    });

    let scratch = Scratch::new();
    let config = up.config_path();
    run([
        "data",
        "export",
        &scratch.path("out"),
        "--config",
        config.to_str().unwrap(),
    ])
    .good();
    let rows = lines(&fs::read_to_string(scratch.path("out/pairs.jsonl")).unwrap());
    let [lasting, plain] = &rows[..] else {
        panic!("{rows:?}");
    };
    assert_eq!(
        *plain,
        json!({ "key": "plain", "row": { "value": "1", "ttl": null } })
    );
    assert!((1..3600).contains(&lasting["row"]["ttl"]["secs"].as_u64().unwrap()));
}

#[test]
fn an_alarm_that_panics_blocks_no_other_and_the_audit_trail_names_each_one_that_rang() {
    let desk = Desk::start();
    let mut archiver = desk.command(&["cluster", "backup", "archive", "--follow"]);
    let mut archiver = archiver
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    until("there is a base", || {
        desk.run(&["cluster", "log", "archive"]).code == Some(0)
    });

    desk.offer("1", "poison", "0");
    desk.offer("2", "fine", "0");
    desk.run(&["call", "remind", "4711", "--timeout=30"]).good();
    desk.offer("3", "fine", "300");
    until("the others have rung", || {
        desk.scan(&["expired"], "/row") == [2, 3]
    });
    assert_eq!(desk.scan(&["offers"], "/key/1"), [1]);

    let log = |options: &[&str]| {
        let log = desk.run(&[&["cluster", "log", "archive", "--until=end"], options].concat());
        lines(log.good())
    };
    let with_effect = |log: &[Value], effect| {
        Vec::from_iter(log.iter().filter(|it| it["effect"] == effect).cloned())
    };
    until("the archive has them", || {
        let alarms = with_effect(&log(&["--effects"]), "alarms");
        alarms.iter().any(|it| it["alarms"][0]["key"][1] == 3)
    });
    signal(archiver.id(), libc::SIGTERM);
    archiver.wait().unwrap();

    let trail = log(&["--effects"]);
    let alarms = with_effect(&trail, "alarms");
    let is_failure = |it: &&Value| it["error"].is_string() || it["failed_alarm"].is_object();
    let (failed, rung): (Vec<_>, Vec<_>) = alarms.iter().partition(is_failure);
    assert!(failed.iter().any(|it| it["failed_alarm"]["key"][1] == 1));
    assert!(
        rung.iter().all(|it| it["alarms"][0].is_object()),
        "{rung:?}"
    );
    let rung = rung.iter().flat_map(|it| it["alarms"].as_array().unwrap());
    assert_eq!(Vec::from_iter(rung.map(|it| it["key"][1].clone())), [2, 3]);
    assert!(
        alarms
            .iter()
            .any(|it| it["events"][0]["event"] == "expired 2")
    );
    assert_eq!(with_effect(&trail, "timer")[0]["timer"], 4711);

    let write = &with_effect(&trail, "wrote")[0];
    let event = json!({ "client": write["client"], "event": "offered 1" });
    assert_eq!(write["events"], json!([event]));
    assert_eq!(
        with_effect(&trail, "session_opened")[0]["client"],
        write["client"]
    );

    let plain = log(&[]);
    assert!(with_effect(&plain, "alarms").is_empty());
    assert!(plain.iter().all(|it| it["events"].is_null()));
}
