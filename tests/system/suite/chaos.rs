//! Short chaos runs on real processes. For longer ones, use
//! `cargo run -p system-tests --bin chaos`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Output, Stdio};

use ::chaos::SKIPPED;
use serde_json::Value;
use system_tests::{Scratch, items, program, signal, until};

#[test]
#[ignore = "second tier"]
fn short_run_in_memory_with_multicast_aggregator_and_gateway() {
    let cluster = [
        "--durability",
        "memory",
        "--fan-out",
        "multicast",
        "--mode",
        "hovercraft++",
        "--gateway",
        "true",
    ];
    let faults = [
        "--seed",
        "2",
        "--network",
        "vxlan",
        "--only",
        "kill,pause,loss,move,aggregator,gateway",
    ];
    short_run(
        "namespaces",
        &[&faults[..], &cluster[..], &["--datapaths", "mixed"]].concat(),
    );
}

#[test]
#[ignore = "second tier"]
fn short_run_on_disk_with_unicast() {
    let cluster = [
        "--durability",
        "os",
        "--fan-out",
        "unicast",
        "--mode",
        "raft",
        "--datapaths",
        "linux",
    ];
    short_run(
        "namespaces",
        &[&["--seed", "3", "--network", "nat"], &cluster[..]].concat(),
    );
}

#[test]
#[ignore = "second tier"]
fn short_run_with_xdp_uses_the_rings_and_suffers_the_network_faults() {
    let cluster = [
        "--datapaths",
        "xdp",
        "--network",
        "bridge",
        "--fan-out",
        "multicast",
        "--mode",
        "hovercraft++",
    ];
    let faults = [
        "--seed",
        "4",
        "--gateway",
        "true",
        "--only",
        "kill,loss,partition,slow,aggregator,gateway",
    ];
    let Some(report) = short_run("xdp", &[&cluster[..], &faults[..]].concat()) else {
        return;
    };

    let count = |name: &str| report[name].as_u64().expect("the report has this number");
    assert!(
        count("ring_received_datagrams") > 0 && count("ring_transmitted_datagrams") > 0,
        "{report}"
    );
    assert!(
        count("datagrams_dropped_multicast") + count("datagrams_dropped_unicast") > 0,
        "{report}"
    );
    prerequisites::require!(
        "tbf",
        prerequisites::holds(
            report["delays"] != "none",
            "this kernel cannot delay frames"
        )
    );
    assert!(count("frames_delayed") > 0, "{report}");
}

/// The run ends once cuts have landed in every kind of moment, and fails if they never do.
#[test]
#[ignore = "second tier"]
fn power_cuts_with_sync_lose_nothing_and_need_no_repair() {
    let arguments = ["--power-cuts", "12", "--minutes", "10"];
    let Some(report) = short_run(emulated_disk::PREREQUISITE, &arguments) else {
        return;
    };
    assert!(report["rows_verified"].as_u64() > Some(0), "{report}");
    assert_eq!(report["tables_verified"], 3, "{report}");
}

/// Returns the report of a passing run, or `None` if `prerequisite` is missing.
fn short_run(prerequisite: &str, arguments: &[&str]) -> Option<Value> {
    let scratch = Scratch::new();
    let directory = scratch.path("run");
    let mut chaos = start(&directory, &["--minutes", "0.2", "--round", "8", "--json"]);
    chaos.args(arguments);
    let output = finish_or_skip(prerequisite, chaos.spawn().expect("chaos can be started"))?;

    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(0),
        "{}\n{said}",
        String::from_utf8_lossy(&output.stdout)
    );

    let report: Value =
        serde_json::from_slice(&output.stdout).expect("the output is one JSON object");
    for counted in [
        "rounds",
        "faults_injected",
        "acknowledged_writes",
        "acknowledged_increments",
        "keys_read_again",
    ] {
        assert!(report[counted].as_u64() > Some(0), "{counted}: {report}");
    }
    assert_eq!(report["equal_states"], report["rounds"]);
    assert_eq!(report["violations"], serde_json::json!([]));

    assert!(
        !fs::exists(&directory).expect("the path can be checked"),
        "a run that passes leaves no files"
    );
    assert_eq!(processes(&directory), 0);
    Some(report)
}

#[test]
#[ignore = "second tier"]
fn ctrl_c_ends_the_faults_and_checks_the_history() {
    let scratch = Scratch::new();
    let directory = scratch.path("run");
    let child = start(&directory, &["--minutes", "60", "--round", "600", "--json"])
        .spawn()
        .expect("chaos can be started");
    if began(&directory, &child) {
        signal(child.id(), libc::SIGINT);
    }

    let Some(output) = finish(child) else { return };
    let report = report_of(&output, 0);
    assert_eq!(
        (&report["rounds"], &report["passed"]),
        (&1.into(), &true.into())
    );
    assert_eq!(processes(&directory), 0);
}

#[test]
#[ignore = "second tier"]
fn killing_chaos_ends_all_its_processes() {
    let scratch = Scratch::new();
    let directory = scratch.path("run");
    let child = start(&directory, &["--minutes", "60", "--quiet"])
        .spawn()
        .expect("chaos can be started");
    if began(&directory, &child) {
        signal(child.id(), libc::SIGKILL);
    }
    _ = finish(child);
    until("all processes have exited", || processes(&directory) == 0);
}

/// Node 2 panics on every start.
#[test]
#[ignore = "second tier"]
fn a_panic_is_reported_and_the_files_are_kept() {
    let scratch = Scratch::new();
    let directory = scratch.path("run");
    let wrapper = wrapper(
        &scratch,
        "case \"$*\" in \"node --id 2 \"*) echo \"thread 'main' panicked at here\" >&2; exit \
         101;; esac",
    );
    let mut chaos = start(
        &directory,
        &["--only", "snapshot", "--json", "--program", &wrapper],
    );
    let Some(output) = finish(chaos.spawn().expect("chaos can be started")) else {
        return;
    };

    let report = report_of(&output, 1);
    let violations = items(&report["violations"]);
    assert!(violations.iter().any(|what| {
        what.as_str()
            .is_some_and(|what| what.contains("n2") && what.contains("panicked"))
    }));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(&directory),
        "the output names the directory"
    );

    for name in [
        "events.log",
        "report.txt",
        "report.json",
        "node-1.log",
        "n1.toml",
        "clients.toml",
    ] {
        assert!(
            fs::exists(format!("{directory}/{name}")).expect("the path can be checked"),
            "{name} is missing"
        );
    }
    assert_eq!(processes(&directory), 0);
}

/// A faulty start script wipes each node and initializes a new cluster, so killing all nodes loses
/// writes.
#[test]
#[ignore = "second tier"]
fn lost_writes_are_reported() {
    let scratch = Scratch::new();
    let directory = scratch.path("run");
    let init = format!(
        "{} cluster init --config \"$5\" --timeout 30 >/dev/null 2>&1",
        program().display()
    );
    let data = "\"$(dirname \"$5\")/data/node-$3\"";
    let wrapper = wrapper(
        &scratch,
        &format!("if [ \"$1\" = node ] && rm -r {data} 2>/dev/null; then ({init} &); fi"),
    );
    let mut chaos = start(
        &directory,
        &[
            "--only",
            "kill-all",
            "--seed",
            "3",
            "--nodes",
            "3",
            "--durability",
            "os",
        ],
    );
    chaos.args([
        "--mode",
        "hovercraft",
        "--minutes",
        "0.01",
        "--round",
        "13",
        "--json",
        "--program",
        &wrapper,
    ]);
    let Some(output) = finish(chaos.spawn().expect("chaos can be started")) else {
        return;
    };

    let report = report_of(&output, 1);
    assert_ne!(report["lost_increments"], "0", "{report}");
    assert!(fs::exists(format!("{directory}/violation-0-0.txt")).expect("the path can be checked"));
}

/// Node 2 doesn't sync its table files. Its peers repair it, so no client ever notices.
#[test]
#[ignore = "second tier"]
fn a_missing_sync_on_one_node_is_reported() {
    prerequisites::require!(emulated_disk::PREREQUISITE, emulated_disk::check());
    let scratch = Scratch::new();
    let library = scratch.path("skip_sync.so");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-DUNSYNCED=\".sst\"", "-o", &library])
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/suite/skip_sync.c"))
        .status();
    assert!(compiled.is_ok_and(|status| status.success()));
    let wrapper = wrapper(
        &scratch,
        &format!("case \"$*\" in \"node --id 2 \"*) export LD_PRELOAD={library};; esac"),
    );
    let mut chaos = start(
        &scratch.path("run"),
        &["--power-cuts", "12", "--json", "--program", &wrapper],
    );
    let Some(output) = finish(chaos.spawn().expect("chaos can be started")) else {
        return;
    };

    let report = report_of(&output, 1);
    let names_a_table_file = |what: &Value| {
        what.as_str()
            .is_some_and(|what| what.starts_with("n2: ") && what.contains(".sst"))
    };
    assert!(
        items(&report["violations"]).iter().any(names_a_table_file),
        "{report}"
    );
    assert_eq!(report["lost_increments"], "0", "{report}");
}

/// Asserts the exit code of a run, and returns its report.
#[track_caller]
fn report_of(output: &Output, code: i32) -> Value {
    assert_eq!(
        output.status.code(),
        Some(code),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).expect("the output is one JSON object")
}

/// Writes a script that runs `first` and then execs the real binary.
fn wrapper(scratch: &Scratch, first: &str) -> String {
    let wrapper = scratch.path("wrapper");
    fs::write(
        &wrapper,
        format!("#!/bin/sh\n{first}\nexec {} \"$@\"\n", program().display()),
    )
    .expect("the script can be written");
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))
        .expect("the script can be made executable");
    wrapper
}

fn start(directory: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    // Later arguments override earlier ones.
    command
        .arg("--program")
        .arg(program())
        .args(["--dir", directory])
        .args(arguments);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Waits for a run to exit. Returns `None` and reports the test as skipped if namespaces are
/// unavailable.
fn finish(child: Child) -> Option<Output> {
    finish_or_skip("namespaces", child)
}

fn finish_or_skip(prerequisite: &str, child: Child) -> Option<Output> {
    let output = child.wait_with_output().expect("the output can be read");
    let is_possible = output.status.code() != Some(SKIPPED.into());
    prerequisites::check(
        prerequisite,
        prerequisites::holds(is_possible, String::from_utf8_lossy(&output.stderr).trim()),
    )?;
    Some(output)
}

/// Waits for the first round to start. Returns false if the run exits instead.
fn began(directory: &str, child: &Child) -> bool {
    let mut began = false;
    until("a round has begun", || {
        let events = fs::read_to_string(format!("{directory}/events.log")).unwrap_or_default();
        began = events.contains("round 0");
        began || !system_tests::alive(child.id())
    });
    began
}

/// Counts the processes whose command line mentions `directory`.
fn processes(directory: &str) -> usize {
    let is_one = |entry: &fs::DirEntry| {
        let words = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&words).contains(directory)
    };
    fs::read_dir("/proc")
        .expect("/proc can be read")
        .flatten()
        .filter(is_one)
        .count()
}
