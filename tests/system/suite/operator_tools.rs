//! Operator tooling on real processes: latencies, traces, `doctor` and the watchdog.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::{fs, thread};

use hovercraft_config::{ClusterConfig, Durability, Threads};
use serde_json::Value;
use system_tests::nodes::Nodes;
use system_tests::{HANG, items, program, unicast_config, until};

/// Starts all nodes with these environment variables.
fn start(config: ClusterConfig, variables: &[&str]) -> Nodes {
    let mut cluster = Nodes::new(config);
    let wrapper: Vec<_> = ["env"]
        .iter()
        .chain(variables)
        .map(OsString::from)
        .collect();
    for id in 1..=cluster.config.nodes.len() as u16 {
        cluster.start_by(id, &wrapper, &cluster.path());
    }
    cluster.cluster(&["wait", "--timeout", "60"]).good();
    cluster
}

fn kv(cluster: &Nodes, variables: &[&str], arguments: [&str; 2]) {
    let mut command = Command::new("env");
    command
        .args(variables)
        .arg(program())
        .args(["kv", "--timeout", "60", "--config"])
        .arg(cluster.path());
    let output = command.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn each_operation_is_measured_once_and_its_stages_add_up() {
    for threads in [Threads::One, Threads::Two] {
        let mut config = ClusterConfig {
            threads,
            ..unicast_config(3)
        };
        config.client.direct_reads = true;
        config.timing.tolerate_stalls();
        let cluster = start(config, &[]);
        let sum = |status: &Value, pointer: &str| -> f64 {
            let nodes = items(&status["nodes"]).iter();
            nodes
                .filter_map(|node| node.pointer(pointer)?.as_f64())
                .sum()
        };

        for command in ["incr", "incr", "incr", "get"] {
            kv(&cluster, &[], [command, "x"]);
        }

        let mut status = Value::Null;
        until("all operations are measured", || {
            status = cluster.status();
            let counter = |name: &str| sum(&status, &format!("/counters/applier.{name}"));
            // On a busy machine the client retransmits. Each copy of the read may be executed, and
            // a copy that gets its own log entry or finds the session closed is measured as well.
            let reads = counter("reads_executed");
            let copies = [
                "duplicate_writes",
                "entries_ignored_session_expired",
                "entries_ignored_below_window",
                "retransmissions_answered",
                "retransmissions_unanswered",
            ];
            // So is a copy that waited in a queue until its node told the client to ask another.
            let withdrawn = sum(&status, "/counters/node.reads_withdrawn");
            let copies = withdrawn + copies.into_iter().map(counter).sum::<f64>();
            let extra = sum(&status, "/latency/operation.duration/count") - 3.0 - reads;
            reads > 0.0 && (0.0..=copies).contains(&extra)
        });

        let stages = ["order", "commit", "execute", "reply"].map(|stage| {
            sum(
                &status,
                &format!("/latency/operation.stage_duration.{stage}/sum_us"),
            )
        });
        let rest = sum(&status, "/latency/operation.duration/sum_us") - stages.iter().sum::<f64>();
        // With three nodes, a follower commits an entry as soon as it receives it.
        let times = [stages[0] + stages[1], stages[2], stages[3]];
        assert!(
            rest.abs() < 0.01 && times.iter().all(|time| *time > 0.0),
            "{stages:?}, {rest}"
        );
    }
}

#[test]
fn a_trace_follows_an_operation_through_client_and_nodes() {
    let (variable, exported) = collector();
    let mut config = unicast_config(3);
    config.telemetry.trace_one_in = 1;
    config.timing.tolerate_stalls();
    let cluster = start(config, &[&variable]);
    kv(&cluster, &[&variable], ["incr", "x"]);

    // One span for the client, four per node (itself and three stages), and one for the reply.
    let spans: Vec<Value> = (0..14)
        .map(|_| exported.recv_timeout(HANG).expect("a span arrives"))
        .collect();
    let all = |field: &str| {
        spans
            .iter()
            .map(|span| span[field].as_str().unwrap())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(
        (all("traceId").len(), all("spanId").len()),
        (1, 14),
        "{spans:#?}"
    );
    assert_eq!(
        all("name"),
        [
            "client", "leader", "follower", "order", "commit", "execute", "reply"
        ]
        .into()
    );
    assert_eq!(&all("parentSpanId") - &all("spanId"), [""].into());
}

/// Starts an OTLP collector. Returns the environment variable that points to it, and its spans.
fn collector() -> (String, Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, spans) = mpsc::channel();
    let variable = format!(
        "OTEL_EXPORTER_OTLP_ENDPOINT=http://{}",
        listener.local_addr().unwrap()
    );
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let head: Vec<_> = (&mut reader)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            assert_eq!(head[0], "POST /v1/traces HTTP/1.1");
            let len = head
                .iter()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
                .unwrap();
            let body: Value = serde_json::from_reader(reader.take(len)).unwrap();
            _ = (&stream).write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
            for span in items(&body["resourceSpans"][0]["scopeSpans"][0]["spans"]) {
                _ = sender.send(span.clone());
            }
        }
    });
    (variable, spans)
}

#[test]
fn doctor_finds_what_would_keep_a_node_from_starting() {
    let cluster = Nodes::new(ClusterConfig {
        durability: Some(Durability::Sync),
        ..unicast_config(1)
    });
    let problems = |open_files: u32, severity: &str| -> BTreeSet<String> {
        let script = format!(
            "ulimit -Sn {open_files}; exec \"$0\" doctor --before-start --json --config \"$1\""
        );
        let output = Command::new("sh")
            .args(["-c", &script])
            .arg(program())
            .arg(cluster.path())
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).expect("`doctor` prints JSON");
        let found = items(&report["machine"])
            .iter()
            .filter(|finding| finding["severity"] == severity);
        found
            .map(|finding| finding["check"].as_str().unwrap().to_owned())
            .collect()
    };

    assert_eq!(problems(512, "critical"), BTreeSet::new());
    assert_eq!(
        [511, 512].map(|files| problems(files, "warning").contains("limits")),
        [true, false]
    );

    let _squatter = UdpSocket::bind(cluster.config.nodes[0].requests).unwrap();
    fs::set_permissions(
        cluster.config.key_file.as_ref().unwrap(),
        fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    fs::write(cluster.config.data_dir.as_ref().unwrap(), "not a directory").unwrap();
    assert_eq!(
        Vec::from_iter(problems(512, "critical")),
        ["disk", "keys", "ports"]
    );
}

#[test]
fn a_node_without_a_majority_feeds_the_watchdog_but_is_not_ready() {
    let mut cluster = Nodes::new(unicast_config(3));
    let path = cluster.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(HANG)).unwrap();
    let script = format!(
        "NOTIFY_SOCKET={} WATCHDOG_USEC=40000 WATCHDOG_PID=$$ exec \"$0\" \"$@\"",
        path.display()
    );
    cluster.start_by(
        1,
        &["sh", "-c", &script].map(OsString::from),
        &cluster.path(),
    );
    let next = || {
        let mut message = [0; 256];
        let len = systemd
            .recv(&mut message)
            .expect("the node notifies systemd");
        String::from_utf8_lossy(&message[..len]).into_owned()
    };

    let alone: BTreeSet<String> = (0..9).map(|_| next()).collect();
    assert!(
        alone.contains("WATCHDOG=1\n") && !alone.contains("READY=1\n"),
        "{alone:?}"
    );

    cluster.start(2);
    cluster.init(&["--without", "3"]).good();
    until("the node is ready", || {
        (0..50).any(|_| next() == "READY=1\n")
    });
    assert_eq!(next(), "WATCHDOG=1\n");
}
