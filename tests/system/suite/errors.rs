//! User-facing errors must say what happened and what to do.

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;

use hovercraft_config::ClusterConfig;
use system_tests::{Finished, Up, fresh_directory, local_config, run, run_in, signal};

/// A temporary directory with a configuration file, deleted on drop.
struct Configured {
    directory: PathBuf,
}

impl Configured {
    fn new(change: impl FnOnce(&mut ClusterConfig)) -> Self {
        let directory = fresh_directory();
        fs::create_dir(&directory).expect("the directory can be created");
        let mut config = local_config(3);
        config.runtime_dir = Some(directory.join("run"));
        change(&mut config);
        fs::write(directory.join("cluster.toml"), config.to_toml())
            .expect("the file can be written");
        Self { directory }
    }

    fn with_text(text: &str) -> Self {
        let this = Self::new(|_| {});
        fs::write(this.directory.join("cluster.toml"), text).expect("the file can be written");
        this
    }

    fn path(&self) -> String {
        self.directory
            .join("cluster.toml")
            .to_string_lossy()
            .into_owned()
    }

    fn node(&self, id: &str) -> Finished {
        run(["node", "--config", &self.path(), "--id", id])
    }
}

impl Drop for Configured {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.directory);
    }
}

#[test]
fn a_misspelled_configuration_key_is_named_with_a_suggestion() {
    let typo = Configured::with_text("fanout = \"unicast\"\n");
    for finished in [
        typo.node("1"),
        run(["up", "--config", &typo.path()]),
        run(["kv", "--config", &typo.path(), "get", "a"]),
    ] {
        let why = finished.bad(2);
        assert!(
            why.contains("fanout") && why.contains("did you mean `fan_out`"),
            "{why}"
        );
    }
    let typo = Configured::with_text("[limits]\nrequest_max = \"big\"\n");
    assert!(typo.node("1").bad(2).contains("request_max"));
}

#[test]
fn invalid_addresses_and_unknown_nodes_are_refused() {
    let wrong = Configured::new(|config| {
        config.request_group = "10.0.0.1:7000".parse().expect("the address is valid")
    });
    assert!(wrong.node("1").bad(2).contains("request_group"));

    let open = Configured::new(|config| {
        config.nodes[0].peers = "192.0.2.1:7000".parse().expect("the address is valid")
    });
    assert!(open.node("1").bad(2).contains("hovercraft key new"));

    let missing = Configured::new(|_| {});
    let why = missing.node("9");
    assert!(why.bad(2).contains('9'), "{why:?}");
    assert_eq!(missing.node("0").code, Some(2));
}

#[test]
fn an_unknown_interface_is_named() {
    let wrong = Configured::new(|config| {
        config.interface = "nosuch0".into();
        config.insecure = true;
    });
    let finished = wrong.node("1");
    assert!(
        finished.code == Some(1) || finished.code == Some(2),
        "{finished:?}"
    );
    assert!(
        finished.stderr.contains("nosuch0") && finished.stderr.contains("choose"),
        "{finished:?}"
    );
}

#[test]
fn a_port_in_use_is_named() {
    let mut taken = None;
    let config = Configured::new(|config| {
        config.fan_out = hovercraft_config::FanOut::Unicast;
        taken = Some(UdpSocket::bind(config.nodes[1].requests).expect("the port is free"));
    });
    let finished = config.node("2");
    let why = finished.bad(1);
    assert!(
        why.contains("already in use") && why.contains("ss -ulnp"),
        "{why}"
    );
    assert!(
        why.contains("`advertise`") && why.contains("`requests`"),
        "{why}"
    );

    // `up` prints the same error and stops the other nodes.
    let directory = fresh_directory();
    let directory = directory.to_string_lossy();
    let finished = run([
        "up",
        "--memory",
        "--config",
        &config.path(),
        "--dir",
        &directory,
    ]);
    assert!(finished.bad(1).contains("already in use"), "{finished:?}");
    assert_eq!(finished.stdout, "");
    assert!(
        !fs::exists(&*directory).expect("the path can be checked"),
        "some files were not removed"
    );
}

#[test]
fn commands_without_a_running_cluster_suggest_up() {
    let nowhere = fresh_directory();
    fs::create_dir(&nowhere).expect("the directory can be created");
    for args in [&["kv", "get", "a"][..], &["status"]] {
        let finished = run_in(&nowhere, args);
        let why = finished.bad(1);
        assert!(
            why.contains("no cluster is running") && why.contains("hovercraft up"),
            "{why}"
        );
    }
    fs::remove_dir_all(nowhere).expect("the directory can be removed");

    let finished = run(["kv", "--config", "/nonexistent/cluster.toml", "get", "a"]);
    assert!(finished.bad(2).contains("/nonexistent/cluster.toml"));
}

#[test]
fn commands_without_a_reply_suggest_status() {
    let config = Configured::new(|_| {});
    let finished = run([
        "kv",
        "--config",
        &config.path(),
        "--timeout",
        "0.3",
        "set",
        "a",
        "1",
    ]);
    let why = finished.bad(1);
    assert!(
        why.contains("300ms") && why.contains("hovercraft status"),
        "{why}"
    );

    let finished = run(["status", "--config", &config.path(), "--timeout", "0.3"]);
    assert_eq!(finished.code, Some(1));
    assert_eq!(
        finished.stdout.matches("unreachable").count(),
        3,
        "{finished:?}"
    );
    assert!(
        finished
            .stdout
            .contains("the cluster is not serving: no node answers"),
        "{finished:?}"
    );
}

#[test]
fn a_directory_holds_only_one_running_cluster() {
    let up = Up::start(&[]);
    let directory = up.directory.to_string_lossy().into_owned();
    let finished = run(["up", "--dir", &directory]);
    let why = finished.bad(1);
    assert!(
        why.contains("already running") && why.contains("--dir"),
        "{why}"
    );

    // The running cluster is not affected.
    up.set("a", "1");
    signal(up.own_pid(), libc::SIGINT);
    assert_eq!(up.wait_for_exit().0.code(), Some(0));
}

#[test]
fn invalid_arguments_end_with_exit_code_2() {
    for args in [
        &["bench"][..],
        &["kv"],
        &["kv", "frobnicate"],
        &["kv", "cas", "a", "b"],
        &["kv", "--timeout", "0", "get", "a"],
        &["up", "--nodes", "10"],
        &["up", "--drop", "1.5"],
        &["up", "--app", "nosuch"],
        &["node", "--id", "1"],
    ] {
        assert!(!run(args).bad(2).is_empty(), "{args:?}");
    }
    let wrong_hex = Configured::new(|_| {});
    let finished = run(["kv", "--config", &wrong_hex.path(), "--hex", "get", "0g"]);
    assert!(finished.bad(2).contains("hexadecimal"));
}

#[test]
fn the_help_begins_with_the_commands_to_try() {
    let help = run(["--help"]);
    let list = help.good().lines().skip_while(|line| *line != "Try:");
    // More deeply indented lines continue a description.
    let names = list
        .filter(|line| !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next());
    assert_eq!(
        names.take(9).collect::<Vec<_>>().join(" "),
        "Try: demo up kv lock redis call Develop: new",
        "{help:?}"
    );
}

#[test]
fn all_commands_have_help_with_examples() {
    for command in [
        &["--help"][..],
        &["demo", "--help"],
        &["up", "--help"],
        &["node", "--help"],
        &["kv", "--help"],
        &["status", "--help"],
    ] {
        let finished = run(command);
        assert!(finished.good().contains("Examples:"), "{command:?}");
    }
}
