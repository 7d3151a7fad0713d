//! The metrics of real processes are complete and pass `promtool`.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use hovercraft_config::{ClusterConfig, FanOut, GatewaySection, LocalPorts};
use hovercraft_control::roles;
use hovercraft_core::Mode;
use r2p2::Address;
use serde_json::Value;
use system_tests::nodes::Nodes;
use system_tests::{HANG, items, until};

/// Node gauges that aren't among the counters in its status report.
const NODE_GAUGES: usize = 28;
/// Samples per histogram: its buckets, sum and count.
const HISTOGRAM_SAMPLES: usize = 26;

#[test]
fn metrics_are_complete_and_pass_promtool() {
    let ports = LocalPorts::free(1).expect("there are free ports");
    let mut config = ClusterConfig::local(1, &ports);
    config.fan_out = FanOut::Unicast;
    config.mode = Mode::HovercraftPlusPlus;
    let [node, gateway, aggregator] = free_tcp_ports();
    config.nodes[0].metrics = Some(node);
    config.aggregator.metrics = Some(aggregator);
    config.gateway = Some(GatewaySection {
        address: ports.gateway(),
        metrics: Some(gateway),
        ..GatewaySection::default()
    });
    let mut cluster = Nodes::new(config);
    cluster.start(1);

    let _gateway = roles::gateway(&cluster.config).expect("the gateway can be started");
    let _aggregator =
        roles::aggregator(&[cluster.config.clone()]).expect("the aggregator can be started");
    until("the node leads", || cluster.status()["leader"] == 1);

    let status = cluster.status();
    let len = |value: &Value| value.as_object().map_or(0, serde_json::Map::len);
    let histograms = len(&status["nodes"][0]["latency"]) * HISTOGRAM_SAMPLES;
    let counters = &status["nodes"][0]["counters"];
    assert!(
        exported(counters) < len(counters),
        "the status also has the internal counters: {counters}"
    );
    let mut expected = vec![("node", node, exported(counters) + NODE_GAUGES + histograms)];

    for role in items(&status["roles"]) {
        let (name, at) = if role["role"] == "gateway" {
            ("gateway", gateway)
        } else {
            ("aggregator", aggregator)
        };
        expected.push((
            name,
            at,
            exported(&role["counters"]) + exported(&role["gauges"]),
        ));
    }
    assert_eq!(expected.len(), 3, "{status}");

    for (name, at, values) in expected {
        let text = try_metrics(at).expect("the process serves its metrics");
        let samples = text.lines().filter(|line| !line.starts_with('#')).count();
        assert_eq!(
            samples, values,
            "the {name} does not serve the values of its status that docs/reference/metrics.md \
             lists:\n{text}"
        );
        check(name, &text);
    }
}

/// Counts the status `values` that are documented in docs/reference/metrics.md.
fn exported(values: &Value) -> usize {
    let page = include_str!("../../../docs/reference/metrics.md");
    let is_exported = |name: &&String| {
        let name = name.split('.').take(2).collect::<Vec<_>>().join("_");
        page.lines()
            .filter_map(|row| row.strip_prefix("| `hovercraft_")?.split_once('`'))
            .any(|(metric, cells)| {
                let rest = name.strip_prefix(
                    metric
                        .trim_end_matches("_total")
                        .trim_end_matches("_seconds"),
                );
                rest.is_some_and(|rest| {
                    matches!(rest, "" | "_us")
                        || (rest.starts_with('_') && cells.contains("reason |"))
                })
            })
    };
    values
        .as_object()
        .map_or(0, |values| values.keys().filter(is_exported).count())
}

/// Returns addresses whose ports were free a moment ago.
pub(crate) fn free_tcp_ports<const N: usize>() -> [Address; N] {
    let listeners =
        [(); N].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free"));
    listeners.map(|listener| {
        let port = listener
            .local_addr()
            .expect("the socket has an address")
            .port();
        Address::v4(Ipv4Addr::LOCALHOST, port)
    })
}

pub(crate) fn try_metrics(at: Address) -> io::Result<String> {
    let mut stream = TcpStream::connect(at)?;
    stream.set_read_timeout(Some(HANG))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n")?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    match reply.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200 ") => Ok(body.to_owned()),
        _ => Err(io::Error::other(reply)),
    }
}

/// Returns whether `promtool` is installed, and reports a partial skip if not.
pub(crate) fn has_promtool() -> bool {
    let trial = prerequisites::runs("promtool --version");
    prerequisites::check(
        "promtool",
        trial.map_err(|why| format!("{why}; the rest of the test runs")),
    )
    .is_some()
}

/// Checks metrics with `promtool`, if it is installed.
pub(crate) fn check(name: &str, metrics: &str) {
    if !has_promtool() {
        return;
    }
    let mut command = Command::new("promtool");
    command
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut promtool = command.spawn().expect("promtool starts");
    let mut input = promtool.stdin.take().expect("the stream is piped");
    input
        .write_all(metrics.as_bytes())
        .expect("promtool reads the metrics");
    drop(input);
    let output = promtool
        .wait_with_output()
        .expect("promtool can be waited for");
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && complaints.is_empty(),
        "{name}: {complaints}\n{metrics}"
    );
}

/// Requests from another local user, because a process's own user needs no token.
#[cfg(target_os = "linux")]
pub(crate) mod another_user {
    use std::io::{self, Write};
    use std::net::TcpStream;

    use r2p2::Address;

    const NOBODY: u32 = 65_534;

    /// Only root can change its user. Anyone else sends the requests as themselves.
    pub(crate) fn is_available() -> bool {
        let own_user = set_fs_user(NOBODY);
        set_fs_user(own_user) != own_user
    }

    /// Returns the HTTP status of `path`.
    pub(crate) fn get(at: Address, path: &str, token: &str) -> io::Result<u16> {
        let own_user = set_fs_user(NOBODY);
        let stream = TcpStream::connect(at);
        set_fs_user(own_user);

        let mut stream = stream?;
        let token = token.trim();
        write!(
            stream,
            "GET /{path} HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n"
        )?;
        let reply = io::read_to_string(stream)?;
        let status = reply.split(' ').nth(1).and_then(|code| code.parse().ok());
        status.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Sets the owner of the sockets that this thread creates, and returns the previous one.
    fn set_fs_user(user: u32) -> u32 {
        // SAFETY: The call takes no pointers, and affects only this thread.
        unsafe { libc::setfsuid(user) as u32 }
    }
}
