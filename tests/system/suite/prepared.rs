//! Every command that creates a service runs its `prepare` hook.

use std::process::Command;

use system_tests::{Finished, Scratch, finish, program};

#[test]
fn a_prepared_service_is_recorded_and_replayed() {
    let scratch = Scratch::new();
    assert!(run(&scratch, &["record"]).good().starts_with("recorded "));
    assert!(run(&scratch, &["record"]).good().starts_with("kept "));
}

#[test]
fn record_reports_a_failed_hook() {
    let scratch = Scratch::new();
    let mut command = command(&scratch, &["record"]);
    command.env("JOBS_WITHOUT_ENGINE", "1");
    let failed = finish(command, b"");
    assert!(failed.bad(1).contains("isn't installed"), "{failed:?}");
}

#[test]
fn a_prepared_service_is_simulated() {
    run(&Scratch::new(), &["sim", "run", "--seed", "1"]).good();
}

#[test]
fn a_prepared_service_passes_the_demo() {
    let arguments = ["demo", "--seconds", "3", "--report", "report"];
    run(&Scratch::new(), &arguments).good();
}

fn run(scratch: &Scratch, arguments: &[&str]) -> Finished {
    finish(command(scratch, arguments), b"")
}

fn command(scratch: &Scratch, arguments: &[&str]) -> Command {
    let mut command = Command::new(program().with_file_name("jobs"));
    command
        .args(arguments)
        .env("JOBS_PROGRAM", "prepared")
        .env("TMPDIR", scratch.path(""))
        .current_dir(scratch.path(""));
    command
}
