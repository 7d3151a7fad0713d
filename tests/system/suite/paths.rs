//! Paths that a shell has left unexpanded.

use std::fs;
use std::process::Command;

use hovercraft_config::ClusterConfig;
use system_tests::{Finished, Scratch, finish, program, unicast_config};

fn run_in(directory: &Scratch, line: &str) -> Finished {
    let mut command = Command::new(program());
    command
        .args(line.split(' '))
        .current_dir(directory.path(""));
    finish(command, b"")
}

#[test]
fn no_command_creates_a_path_that_was_not_expanded() {
    let scratch = Scratch::new();
    for (line, cause) in [
        ("up --data=~/data", "starts with `~`"),
        ("up --dir=$HOME/run", "`$` variable"),
        ("key new ~/cluster.key", "starts with `~`"),
        ("cluster backup s3://bucket/backup", "is a URL"),
        ("new shelf --path=~/shelf", "starts with `~`"),
        ("bench compare --out=${OUT}", "`$` variable"),
    ] {
        assert!(run_in(&scratch, line).bad(2).contains(cause), "{line}");
    }
    assert_eq!(fs::read_dir(scratch.path("")).unwrap().count(), 0);
}

#[test]
fn a_data_dir_with_a_tilde_is_accepted_only_where_it_exists() {
    let scratch = Scratch::new();
    let config = ClusterConfig {
        data_dir: Some("~/data".into()),
        ..unicast_config(1)
    };
    fs::write(scratch.path("cluster.toml"), config.to_toml()).unwrap();
    let refused = run_in(&scratch, "node --id 1 --config cluster.toml");
    assert!(refused.bad(2).contains("`data_dir`: `~/data` starts with"));

    fs::create_dir_all(scratch.path("~/data")).unwrap();
    let doctor = run_in(&scratch, "doctor --before-start --config cluster.toml");
    let full = fs::canonicalize(scratch.path("~/data")).unwrap();
    assert!(doctor.stdout.contains(full.to_str().unwrap()), "{doctor:?}");
}
