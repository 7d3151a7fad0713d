//! `hovercraft redis bench`: compares clusters with plain Redis, on this machine.

use std::error::Error;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use hovercraft::command::say;
use hovercraft_bench::chart::{self, Labels, Line};
use hovercraft_bundled::workloads::redis::{LIBRARY, Load, Workload, fill};
use hovercraft_commands::processes::Process;
use hovercraft_measure::generator::Observer;
use hovercraft_measure::operations::Ycsb;
use hovercraft_measure::tcp::closed_loop;
use hovercraft_platform::process::{children, processor_time};
use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The serial fraction in Amdahl's law: the share of the work that every node repeats. With this
/// value, 7 nodes have 4 times the throughput of one node, as in the HovercRaft paper.
const PAPER_SERIAL_SHARE: f64 = 1.0 / 8.0;

/// Compare clusters with plain Redis, and with Redis that has two replicas and `WAIT 1`.
///
/// The workloads are SET and YCSB A to F. Costs are processor time per operation. A node includes
/// its Redis server, and the sum includes the front end.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Sizes of the clusters.
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        default_value = "3,5,7"
    )]
    nodes: Vec<u8>,
    /// Number of connections, each with one operation in flight.
    #[arg(long, value_name = "N", default_value = "50")]
    clients: usize,
    /// Number of connections for scans, which measure capacity. They have to keep all nodes busy.
    #[arg(long, value_name = "N", default_value = "500")]
    scan_clients: usize,
    /// The workloads to run.
    #[arg(
        long,
        value_name = "NAME,…",
        value_delimiter = ',',
        default_value = "a,b,c,d,e,f,range,set"
    )]
    workloads: Vec<Workload>,
    /// Duration of each measurement.
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Draw the results for YCSB-E into this SVG file.
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<()> {
    if args.chart.is_some() && !args.workloads.contains(&Workload::E) {
        return Err("the chart shows YCSB-E; add `e` to --workloads".into());
    }
    let directory =
        std::env::temp_dir().join(format!("hovercraft-redis-bench-{}", std::process::id()));
    hovercraft_config::trusted::create_directory(&directory)?;
    let result = compare(args, &directory);
    _ = fs::remove_dir_all(&directory);
    result
}

fn compare(args: &Args, directory: &Path) -> Result<()> {
    say(
        "| system | workload | operations/s | busiest node, µs | front end, µs | all, µs \
         |\n|---|---|---|---|---|---|",
    );
    let (rate, cost) = System::redis(0, directory)?.measure("Redis", args)?;
    System::redis(2, directory)?.measure("Redis, WAIT 1", args)?;
    let mut lines = [
        "throughput, all on this machine",
        "capacity, from the cost at the busiest node",
        "the paper: Amdahl's law through its 4 times at 7 nodes",
    ]
    .map(|name| Line {
        name: name.to_owned(),
        points: vec![(1.0, 1.0)],
    });
    lines[2].points.extend(
        [3.0, 5.0, 7.0].map(|nodes| (nodes, nodes / (1.0 + (nodes - 1.0) * PAPER_SERIAL_SHARE))),
    );
    for &nodes in &args.nodes {
        let (own_rate, own_cost) =
            System::cluster(nodes, directory)?.measure(&format!("{nodes} nodes"), args)?;
        lines[0].points.push((nodes.into(), own_rate / rate));
        lines[1].points.push((nodes.into(), cost / own_cost));
    }
    if let Some(path) = &args.chart {
        let labels = Labels {
            title: "YCSB-E",
            x: "nodes",
            y: "relative to one Redis",
        };
        hovercraft_config::trusted::write(path, chart::lines(labels, &lines, None)?)?;
    }
    Ok(())
}

/// Returns the program name `redis-KIND` if that program is installed, and otherwise `valkey-KIND`.
fn program(kind: &str) -> String {
    let name = format!("redis-{kind}");
    if Command::new(&name).arg("--version").output().is_ok() {
        name
    } else {
        format!("valkey-{kind}")
    }
}

/// Running servers. They are stopped when this is dropped.
#[derive(Default)]
struct System {
    /// Each child process with its standard output, which stays open so that the process can keep
    /// writing.
    children: Vec<(Process, ChildStdout)>,
    port: u16,
    /// Ids of the server processes, in groups whose processor time is measured together. The first
    /// group is the front end (the proxy for Redis clients), and is empty for plain Redis. One
    /// group per node follows.
    groups: Vec<Vec<u32>>,
    /// Samples at the start and at the end of a measurement: (number of answered operations,
    /// processor time of each process group).
    readings: Vec<(u64, Vec<Duration>)>,
}

impl System {
    fn redis(replicas: usize, directory: &Path) -> Result<Self> {
        let mut system = Self::default();
        system.groups.push(Vec::new());
        for number in 0..=replicas {
            let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
            let mut command = Command::new(program("server"));
            command.current_dir(directory).args([
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--port",
                &port.to_string(),
            ]);
            command.args(["--dbfilename", &format!("{number}.rdb")]);
            if number == 0 {
                system.port = port;
                system.spawn(
                    command.args(["--repl-diskless-sync-delay", "0"]),
                    "Ready to accept",
                )?;
            } else {
                system.spawn(
                    command.args(["--replicaof", "127.0.0.1", &system.port.to_string()]),
                    "with success",
                )?;
            }
            system.groups.push(vec![system.children[number].0.pid()]);
        }
        Ok(system)
    }

    fn cluster(nodes: u8, directory: &Path) -> Result<Self> {
        let mut system = Self::default();
        let mut up = Command::new(std::env::current_exe()?);
        up.args([
            "up",
            "--app",
            "redis",
            "--json",
            "--nodes",
            &nodes.to_string(),
            "--dir",
        ])
        .arg(directory.join("up"));
        let ready: Value = serde_json::from_str(&system.spawn(&mut up, "ready")?)?;
        system.port = ready["front_end"]["address"]
            .as_str()
            .unwrap_or_default()
            .parse::<SocketAddr>()?
            .port();
        for process in [&ready["front_end"]]
            .into_iter()
            .chain(ready["nodes"].as_array().into_iter().flatten())
        {
            let pid = serde_json::from_value(process["pid"].clone())?;
            system.groups.push([vec![pid], children(pid)].concat());
        }
        Ok(system)
    }

    /// Starts a process, and returns its first line that contains `ready`.
    fn spawn(&mut self, command: &mut Command, ready: &str) -> Result<String> {
        let name = command.get_program().display().to_string();
        let mut process = Process::spawn(command.stdout(Stdio::piped()))
            .map_err(|error| format!("cannot start {name}: {error}"))?;
        let mut output = process.take_stdout().expect("the output is piped");
        let lines = BufReader::new(&mut output).lines();
        let line = lines
            .map_while(std::io::Result::ok)
            .find(|line| line.contains(ready));
        self.children.push((process, output));
        Ok(line.ok_or(format!("{name} ended at its start"))?)
    }

    /// Runs each workload, and prints a table row for it. For YCSB-E, returns the operations per
    /// second and the busiest node's processor time per operation in µs.
    fn measure(&mut self, name: &str, args: &Args) -> Result<(f64, f64)> {
        let waits = self.children.len() > 1;
        let port = self.port.to_string();
        self.spawn(
            Command::new(program("cli")).args(["-p", &port, "function", "load", LIBRARY]),
            "ycsb",
        )?;
        self.spawn(
            Command::new(program("cli"))
                .args(["-p", &port])
                .args(fill().split(' ')),
            "filled",
        )?;
        let address = SocketAddr::from(([127, 0, 0, 1], self.port)).into();
        let mut scans = (0.0, 0.0);
        for (at, &workload) in args.workloads.iter().enumerate() {
            let clients = if workload.ycsb() == Some(Ycsb::E) {
                args.scan_clients
            } else {
                args.clients
            };
            let duration = Duration::from_secs(args.duration);
            let mut load = Load::new(workload, waits);
            // Replicas need up to a second to get the records.
            let warm_up = if at == 0 {
                Duration::from_secs(2)
            } else {
                duration / 4
            };
            let report = closed_loop(&[address], clients, warm_up, duration, &mut load, self)?;
            let [(before, start), (after, end)] = &std::mem::take(&mut self.readings)[..] else {
                return Err("the run ended before the measurement was complete".into());
            };
            let cost = |(end, start): (&Duration, &Duration)| {
                end.saturating_sub(*start).as_micros() as f64 / (after - before) as f64
            };
            let costs: Vec<_> = end.iter().zip(start).map(cost).collect();
            let rate = report.answered / args.duration;
            let busiest = costs[1..].iter().copied().fold(0.0, f64::max);
            say(format!(
                "| {name} | {} | {rate} | {busiest:.1} | {:.1} | {:.1} |",
                workload.name(),
                costs[0],
                costs.iter().sum::<f64>()
            ));
            if workload == Workload::E {
                scans = (rate as f64, busiest);
            }
        }
        Ok(scans)
    }
}

impl Observer for System {
    fn begins(&mut self, answered: u64) {
        let used = |group: &Vec<u32>| {
            group
                .iter()
                .filter_map(|pid| processor_time(*pid).ok())
                .sum()
        };
        self.readings
            .push((answered, self.groups.iter().map(used).collect()));
    }

    fn ends(&mut self, answered: u64) {
        self.begins(answered);
    }
}
