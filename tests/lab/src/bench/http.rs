//! `cargo lab bench http`: the `http` command under `wrk`, against a bare hyper server.

use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::output::{Failure, pluralize, say};
use hovercraft_commands::processes::{Events, Process};
use hovercraft_measure::machine::is_installed;
use hovercraft_platform::child;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use super::rounds::{self, Answers, KvCluster, RoundsArgs, Sample, VALUE};
use super::servers::Scratch;

/// How long a request may take, in seconds.
const TIMEOUT: &str = "10";

/// The script for `wrk`, without its list of `bodies`. If no request fails, it prints [`Answers`].
const SCRIPT: &str = r#"
local requests, number = {}, 0
function init()
    for index, body in ipairs(bodies) do
        requests[index] = wrk.format("POST", nil, nil, body)
    end
end
function request()
    number = number % #requests + 1
    return requests[number]
end
function done(summary, latency)
    for _, count in pairs(summary.errors) do
        if count > 0 then return end
    end
    print(string.format('{"writes": %d, "seconds": %f, "p50_us": %d, "p99_us": %d}',
        summary.requests, summary.duration / 1e6, latency:percentile(50), latency:percentile(99)))
end
"#;

/// Compare `http` in front of three nodes with a bare hyper server. Needs wrk.
///
/// Each connection posts one write to the key-value store at a time. The bare server reads the same
/// requests and returns a constant, which shows what HTTP alone costs. wrk only runs for whole
/// seconds, so times are rounded up.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench http\n  hovercraft bench http --connections 1"
)]
pub(super) struct Args {
    /// Number of connections, 1 to 1000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    connections: u16,
    #[command(flatten)]
    rounds: RoundsArgs,
}

#[derive(Clone, Copy)]
enum Server {
    Bare,
    FrontEnd,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if !is_installed("wrk") {
        return Err(Failure::new("`wrk` is not on the PATH").todo("Install the wrk package."));
    }
    let scratch = Scratch::new()?;
    let script = scratch.path().join("writes.lua");
    let bodies: Vec<_> = rounds::keys()
        .map(|key| format!(r#"'{{"Set":{{"key":"{key}","value":"{VALUE}"}}}}'"#))
        .collect();
    let text = format!("local bodies = {{{}}}{SCRIPT}", bodies.join(",\n"));
    std::fs::write(&script, text)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", script.display())))?;

    let servers = [
        ("bare hyper", Server::Bare),
        ("http, N = 3", Server::FrontEnd),
    ];
    let load = pluralize(args.connections.into(), "connection");
    args.rounds
        .compare(&load, "HTTP server", &servers, |server, events| {
            measure(args, server, &script, events)
        })
}

fn measure(args: &Args, server: Server, script: &Path, events: &Events) -> Result<Sample, Failure> {
    let mut command = child::current_exe_command();
    let cluster = match server {
        Server::Bare => {
            command.args(["bench", "bare-http"]);
            None
        }
        Server::FrontEnd => {
            let cluster = KvCluster::start(3, args.rounds.durability, true, events)?;
            command.args(["http", "--app", "kv", "--listen", "127.0.0.1:0"]);
            command.args(["--timeout", TIMEOUT, "--config"]);
            command.arg(cluster.config_file());
            Some(cluster)
        }
    };
    let (process, url) = start(&mut command)?;

    let nodes = cluster.as_ref().map(KvCluster::pids).unwrap_or_default();
    let load = |duration| wrk(&url, script, args.connections, duration);
    args.rounds
        .measure(Some(process.pid()), &nodes, cluster.as_ref(), load)
}

/// Starts a server, and returns it with its URL once it's listening.
fn start(command: &mut Command) -> Result<(Process, String), Failure> {
    let failure = |error: io::Error| Failure::new(format!("cannot start a server: {error}"));
    let mut process = Process::spawn(command.stdout(Stdio::piped())).map_err(failure)?;
    let mut stdout = BufReader::new(process.take_stdout().expect("stdout is a pipe"));
    let mut line = String::new();
    stdout.read_line(&mut line).map_err(failure)?;

    match line.trim_end().strip_prefix("listening on ") {
        Some(url) => Ok((process, url.to_owned())),
        None => Err(Failure::new(format!(
            "the HTTP server printed {line:?} instead of its address"
        ))),
    }
}

fn wrk(url: &str, script: &Path, connections: u16, duration: Duration) -> Result<Answers, Failure> {
    let output = Command::new("wrk")
        .args(["--threads", "1", "--timeout", TIMEOUT])
        .arg(format!("--connections={connections}"))
        .arg(format!("--duration={}", duration.as_secs_f64().ceil()))
        .arg("--script")
        .arg(script)
        .arg(format!("{url}/call"))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| Failure::new(format!("cannot start wrk: {error}")))?;

    let printed = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(printed.lines().last().unwrap_or_default()).map_err(|_| {
        Failure::new("not all of wrk's requests succeeded")
            .means(format!("It printed:\n{}", printed.trim_end()))
    })
}

/// Runs the bare server until it's killed. It has the same runtime as `http`.
pub(super) fn serve_bare() -> Result<ExitCode, Failure> {
    let runtime = Runtime::new().map_err(Failure::new)?;
    runtime.block_on(accept_forever()).map_err(Failure::new)
}

async fn accept_forever() -> io::Result<ExitCode> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    say(format_args!("listening on http://{address}"));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let http = http1::Builder::new();
        tokio::spawn(http.serve_connection(TokioIo::new(stream), service_fn(answer)));
    }
}

async fn answer(request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    request.into_body().collect().await?;
    Ok(Response::new(Full::new(Bytes::from_static(b"\"Stored\""))))
}
