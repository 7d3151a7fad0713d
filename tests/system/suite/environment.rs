//! Nodes and commands in common but awkward environments: an unread log, a volume that isn't quite
//! empty, a closed terminal.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_config::{ClusterConfig, Durability};
use system_tests::nodes::Nodes;
use system_tests::{Process, Scratch, Up, local_config, program, signal, unicast_config, until};

/// Node 1 logs to a closed pipe, node 2 to a pipe that is never read, and node 3 to a full disk.
/// All three must keep running and count the dropped lines.
#[test]
fn nodes_continue_when_their_log_cannot_be_written() {
    let mut cluster = Nodes::new(unicast_config(3));
    let path = cluster.path();
    let (reader, without_reader) = std::io::pipe().expect("a pipe can be opened");
    drop(reader);
    let (_stopped, unread) = std::io::pipe().expect("a pipe can be opened");
    let full = File::options()
        .write(true)
        .open("/dev/full")
        .expect("the system has this device");

    cluster.start_with(1, &[], &path, without_reader.into(), "info");
    // It takes a verbose log to fill both the pipe and the queue in front of it.
    cluster.start_with(2, &[], &path, unread.into(), "trace");
    cluster.start_with(3, &[], &path, full.into(), "info");
    cluster.cluster(&["wait", "--timeout", "60"]).good();

    for id in 1..=3 {
        cluster.signal(id, libc::SIGHUP);
        cluster
            .cluster(&["transfer", &id.to_string(), "--timeout", "60"])
            .good();
        until("the node has counted lost lines", || {
            cluster.counter(id, "log.lines_dropped") > 0
        });
    }
    for id in 1..=3 {
        assert!(cluster.is_running(id), "node {id} has exited");
    }
    cluster.stop(2);
}

/// `up` must keep its cluster running when its output can't be written, and still stop on request.
#[test]
fn up_continues_without_a_reader() {
    let scratch = Scratch::new();
    let directory = scratch.path("up");
    let full = File::options()
        .write(true)
        .open("/dev/full")
        .expect("the system has this device");
    let (reader, errors) = std::io::pipe().expect("a pipe can be opened");
    drop(reader);

    let mut up = Command::new(program());
    up.args(["up", "--memory", "--dir", &directory])
        .stdin(Stdio::null())
        .stdout(full)
        .stderr(errors);
    let mut up = Process::spawn(&mut up).expect("the process can be started");

    let config = format!("{directory}/default.toml");
    until("the cluster is ready", || {
        system_tests::run(["cluster", "wait", "--config", &config]).code == Some(0)
    });
    until("there is a leader", || {
        let status = system_tests::run(["status", "--json", "--config", &config]);
        status.code == Some(0) && status.json()["leader"].as_u64() > Some(0)
    });

    system_tests::run(["cluster", "transfer", "--timeout=30", "--config", &config]).good();
    assert!(up.status().is_none(), "`up` has exited");
    signal(up.pid(), libc::SIGTERM);
    let code = up.wait().expect("the process can be waited for").code();
    assert_eq!(code, Some(1), "the ready line could not be written");
}

#[test]
fn commands_report_output_that_cannot_be_written() {
    let up = Up::start(&["--nodes", "1"]);
    up.set("x", "1");
    let config = up.config_path();
    let config = config.to_str().expect("the path is valid UTF-8");
    for arguments in [
        &["kv", "--timeout=30", "--config", config, "get", "x"][..],
        &["status", "--timeout=30", "--config", config],
        &["--version"],
        &["kv", "--help"],
    ] {
        let full = File::options()
            .write(true)
            .open("/dev/full")
            .expect("the system has this device");
        let output = Command::new(program())
            .args(arguments)
            .stdout(full)
            .output()
            .expect("the process can be started");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {said}");
        assert!(
            said.contains("cannot write to standard output: No space left"),
            "{arguments:?}: {said}"
        );
    }
}

/// Each data directory looks like a freshly formatted volume, and the backup path has no slash.
#[test]
fn a_fresh_volume_and_a_bare_name_are_accepted() {
    let mut cluster = Nodes::new(ClusterConfig {
        durability: Some(Durability::Sync),
        ..unicast_config(3)
    });
    for id in 1..=3 {
        let volume = cluster.directory().join(format!("data/node-{id}"));
        fs::create_dir_all(volume.join("lost+found")).expect("the directory can be created");
        fs::create_dir_all(volume.join(".snapshot")).expect("the directory can be created");
        cluster.start(id);
    }
    cluster.cluster(&["wait", "--timeout", "60"]).good();

    let mut backup = Command::new(program());
    backup
        .args(["cluster", "backup", "monday", "--config", "cluster.toml"])
        .current_dir(cluster.directory());
    let output = backup.output().expect("the process can be started");
    assert!(output.status.success(), "{output:?}");
    assert!(cluster.directory().join("monday").is_dir());
}

/// A node is ready only once it fully participates, and idle connections don't block other probes.
#[test]
fn readiness_is_reported_over_http() {
    let mut config = unicast_config(3);
    let address = local_config(1).nodes[0].peers;
    config.nodes[0].metrics = Some(address);
    let mut cluster = Nodes::new(config);
    let ask = |path: &str| {
        let mut stream = TcpStream::connect(address).ok()?;
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .ok()?;
        write!(stream, "GET /{path} HTTP/1.1\r\n\r\n").ok()?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply).ok()?;
        reply.split(' ').nth(1).map(str::to_owned)
    };

    cluster.start(1);
    until("the node answers", || {
        ask("livez").as_deref() == Some("200")
    });
    let _idle: Vec<_> = (0..30)
        .map(|_| TcpStream::connect(address).expect("the node listens"))
        .collect();
    assert_eq!(
        ask("readyz").as_deref(),
        Some("503"),
        "a single node has no leader"
    );

    cluster.start_each(2..=3);
    until("the node is ready", || {
        ask("readyz").as_deref() == Some("200")
    });
}
