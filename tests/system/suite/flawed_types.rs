//! A service whose values don't survive their encoding is refused, or at least keeps its log.

use std::process::Command;

use hovercraft_config::Durability;
use serde_json::json;
use system_tests::nodes::Nodes;
use system_tests::{Finished, Scratch, finish, program, unicast_config, until};

const FIELD: &str = "`Host::port`";

fn build(name: &str) -> Command {
    let mut command = Command::new(program().with_file_name("jobs"));
    command.env("JOBS_PROGRAM", format!("hosts-{name}"));
    command
}

fn run(nodes: &Nodes, name: &str, arguments: &[&str]) -> Finished {
    let mut command = build(name);
    command.args(arguments).arg("--config").arg(nodes.path());
    finish(command, b"")
}

fn start_all(nodes: &mut Nodes, name: &str) {
    for id in 1..=3 {
        nodes.start_program(id, build(name), &[]);
    }
}

fn durable_nodes() -> Nodes {
    let mut config = unicast_config(3);
    config.durability = Some(Durability::Sync);
    Nodes::new(config)
}

#[track_caller]
fn assert_refused(nodes: &mut Nodes, id: u16) {
    assert_ne!(nodes.wait_for_exit(id), Some(0));
    let log = nodes.log(id);
    let error = log.lines().find(|line| line.starts_with("error:"));
    assert!(error.is_some_and(|line| line.contains(FIELD)), "{log}");
}

#[test]
fn a_flawed_build_neither_founds_nor_joins_a_cluster_nor_passes_the_check() {
    let mut nodes = durable_nodes().without_init();
    start_all(&mut nodes, "flawed");
    assert_ne!(nodes.init(&["--timeout", "3"]).code, Some(0));
    for id in 1..=3 {
        assert_refused(&mut nodes, id);
    }

    let mut nodes = durable_nodes();
    start_all(&mut nodes, "plain");
    run(&nodes, "plain", &["call", "add", "a", "443"]).good();
    run(&nodes, "plain", &["call", "add", "b", "1"]).good();
    nodes.cluster(&["wait"]).good();

    let check = run(&nodes, "flawed", &["cluster", "upgrade", "check"]);
    assert!(check.bad(1).contains(FIELD), "{check:?}");
    nodes.stop(3);
    nodes.start_program(3, build("flawed"), &[]);
    assert_refused(&mut nodes, 3);
}

#[test]
fn an_unreadable_state_is_never_saved_and_a_fixed_build_rebuilds_it_from_the_log() {
    let mut nodes = durable_nodes();
    start_all(&mut nodes, "hidden");
    run(&nodes, "hidden", &["call", "add", "a", "443"]).good();

    let scratch = Scratch::new();
    let backup = ["backup", &scratch.path("backup")];
    let failed = nodes.cluster(&backup);
    assert!(
        failed.bad(1).contains("cannot write its state"),
        "{failed:?}"
    );
    until("a node names the field", || {
        (1..=3).any(|id| nodes.log(id).contains(FIELD))
    });
    let doctor = run(&nodes, "hidden", &["doctor"]);
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains("SnapshotFailed"),
        "{doctor:?}"
    );

    nodes.kill_all();
    start_all(&mut nodes, "plain");
    assert_eq!(
        run(&nodes, "plain", &["call", "ports"]).json(),
        json!([443])
    );
    nodes.cluster(&backup).good();
}
