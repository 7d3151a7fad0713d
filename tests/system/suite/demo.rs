//! Checks everything that the README promises about `hovercraft demo`.

use serde_json::Value;
use system_tests::{Finished, fresh_directory, run};

fn demo(args: &[&str]) -> (Finished, Value) {
    let directory = fresh_directory();
    let report = directory.to_string_lossy().into_owned();
    let mut all = vec!["demo", "--json", "--report", &report];
    if !args.contains(&"--seconds") {
        all.extend(["--seconds", "4"]);
    }
    all.extend(args);
    let finished = run(&all);

    let last = finished.stdout.lines().last().unwrap_or_default();
    let value = serde_json::from_str(last).unwrap_or_else(|error| panic!("{error}: {finished:?}"));
    for file in ["report.html", "report.json"] {
        assert!(directory.join(file).is_file(), "no {file}: {finished:?}");
    }
    std::fs::remove_dir_all(directory).expect("the directory can be removed");
    (finished, value)
}

fn assert_passed(finished: &Finished, value: &Value) {
    assert_eq!(finished.code, Some(0), "{finished:?}");
    assert_eq!(value["linearizable"], true);
    assert_eq!(value["lost_acknowledged"], 0);
    assert_eq!(value["duplicated"], 0);
    assert!(value["operations"].as_u64() > Some(100), "{value}");
    assert!(
        value["bundled"].as_u64() > Some(0),
        "the history has bundles: {value}"
    );
    assert!(value["failover_ms"].as_f64() > Some(0.0), "{value}");
    assert!(
        value["p50_us"].as_u64() <= value["p99_us"].as_u64(),
        "{value}"
    );
    assert_ne!(value["killed"], value["leader_after"]);
}

#[test]
fn demo_passes_and_replaces_a_killed_aggregator() {
    let (finished, value) = demo(&[]);
    assert_passed(&finished, &value);
    assert_eq!(
        (&value["nodes"], &value["mode"]),
        (&3.into(), &"hovercraft++".into())
    );
    for part in [
        "killed the aggregator",
        "started a new aggregator",
        "the leader is using the new aggregator",
        "killed the leader",
    ] {
        assert!(finished.stderr.contains(part), "{part}: {finished:?}");
    }
}

#[test]
fn demo_passes_without_an_aggregator() {
    let (finished, value) = demo(&["--mode", "hovercraft", "--seconds", "3"]);
    assert_passed(&finished, &value);
    assert!(!finished.stderr.contains("aggregator"), "{finished:?}");
}

#[test]
#[ignore = "second tier"]
fn demo_passes_with_losses_and_fetches_missing_bodies() {
    let (finished, value) = demo(&["--drop", "1%"]);
    assert_passed(&finished, &value);
    assert!(value["bodies_fetched"].as_u64() > Some(0), "{value}");
}

#[test]
#[ignore = "second tier"]
fn demo_passes_in_mode_raft() {
    let (finished, value) = demo(&["--mode", "raft", "--seconds", "3"]);
    assert_passed(&finished, &value);
}

#[test]
#[ignore = "second tier"]
fn demo_passes_with_unicast_and_five_nodes() {
    let (finished, value) = demo(&["--nodes", "5", "--fan-out", "unicast", "--seconds", "3"]);
    assert_passed(&finished, &value);
    assert_eq!(value["fan_out"], "unicast");
}

#[test]
fn an_interrupted_demo_leaves_no_files() {
    use std::io::{BufRead, BufReader, Read};
    use std::process::{Command, Stdio};

    let temporary = fresh_directory();
    std::fs::create_dir(&temporary).expect("the directory can be created");
    let mut command = Command::new(system_tests::program());
    command
        .args(["demo", "--seconds", "100"])
        .env("TMPDIR", &temporary)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("the process can be started");

    let mut lines = BufReader::new(child.stdout.take().expect("the stream is piped")).lines();
    let under_load = lines
        .by_ref()
        .map_while(Result::ok)
        .any(|line| line.contains("load:"));
    assert!(under_load);
    let cluster = std::fs::read_dir(&temporary)
        .expect("the directory can be read")
        .count();
    assert_eq!(cluster, 1);

    system_tests::signal(child.id(), libc::SIGINT);
    _ = lines.count();
    let mut complaints = String::new();
    child
        .stderr
        .take()
        .expect("the stream is piped")
        .read_to_string(&mut complaints)
        .expect("the output is text");

    assert_eq!(
        child.wait().expect("the process can be waited for").code(),
        Some(1)
    );
    assert!(complaints.contains("interrupted"), "{complaints}");
    assert_eq!(
        std::fs::read_dir(&temporary)
            .expect("the directory can be read")
            .count(),
        0,
        "some files were not removed"
    );
    std::fs::remove_dir(temporary).expect("the directory can be removed");
}

#[test]
fn invalid_options_are_refused() {
    for args in [
        ["demo", "--nodes", "2"],
        ["demo", "--mode", "unreplicated"],
        ["demo", "--drop", "100%"],
    ] {
        assert!(!run(args).bad(2).is_empty());
    }
}
