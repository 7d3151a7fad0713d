//! `hovercraft redis bench`: compares local clusters with plain Redis.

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
use hovercraft_platform::process::{children, cpu_time};
use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The serial fraction in Amdahl's law that gives the HovercRaft paper's 4x speedup on 7 nodes.
const PAPER_SERIAL_SHARE: f64 = 1.0 / 8.0;

/// Compare clusters with plain Redis, and with Redis using two replicas and `WAIT 1`.
///
/// The workloads are SET and YCSB A to F. Costs are CPU time per operation. A node's cost includes
/// its Redis server, and the total includes the front end. All systems sync each write to disk
/// before they reply, unless you pass --memory.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Cluster sizes to measure.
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
    /// Number of connections for scans, which measure capacity and so must keep all nodes busy.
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
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "2",
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    duration: u64,
    /// Keep all data only in memory.
    #[arg(long)]
    memory: bool,
    /// Plot the YCSB-E results in this SVG file.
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

/// Measures every system, prints the results table and, if requested, plots the speedup.
fn compare(args: &Args, directory: &Path) -> Result<()> {
    say(
        "| system | workload | operations/s | busiest node, µs | front end, µs | all, µs \
         |\n|---|---|---|---|---|---|",
    );

    let baseline = System::start_redis(0, args, directory)?.measure("Redis", args)?;
    System::start_redis(2, args, directory)?.measure("Redis, WAIT 1", args)?;

    let new_line = |name: &str| Line {
        name: name.to_owned(),
        points: vec![(1.0, 1.0)],
    };
    let mut throughput = new_line("throughput, all on this machine");
    let mut capacity = new_line("capacity, from the cost at the busiest node");
    let mut paper = new_line("the paper: Amdahl's law, fitted to 4x at 7 nodes");
    for nodes in [3.0, 5.0, 7.0] {
        let speedup = nodes / (1.0 + (nodes - 1.0) * PAPER_SERIAL_SHARE);
        paper.points.push((nodes, speedup));
    }

    for &nodes in &args.nodes {
        let scans = System::start_cluster(nodes, args, directory)?
            .measure(&format!("{nodes} nodes"), args)?;
        throughput
            .points
            .push((nodes.into(), scans.ops_per_second / baseline.ops_per_second));
        let speedup = baseline.busiest_node_cpu_us_per_op / scans.busiest_node_cpu_us_per_op;
        capacity.points.push((nodes.into(), speedup));
    }

    if let Some(path) = &args.chart {
        let labels = Labels {
            title: "YCSB-E",
            x: "nodes",
            y: "relative to one Redis",
        };
        let lines = [throughput, capacity, paper];
        hovercraft_config::trusted::write(path, chart::lines(labels, &lines, None)?)?;
    }
    Ok(())
}

/// Returns `redis-KIND` if it's installed, and `valkey-KIND` otherwise.
fn executable(kind: &str) -> String {
    let name = format!("redis-{kind}");
    if Command::new(&name).arg("--version").output().is_ok() {
        name
    } else {
        format!("valkey-{kind}")
    }
}

#[derive(Default)]
struct ScanResults {
    ops_per_second: f64,
    busiest_node_cpu_us_per_op: f64,
}

struct Child {
    process: Process,
    /// Kept open so that the process can keep writing.
    _stdout: ChildStdout,
}

struct Reading {
    answered: u64,
    /// Indexed like [`System::pid_groups`].
    cpu_times: Vec<Duration>,
}

/// A set of servers, which are stopped on drop.
#[derive(Default)]
struct System {
    children: Vec<Child>,
    port: u16,
    /// Pids whose CPU time is added up: first the front end (empty for plain Redis), then each
    /// node.
    pid_groups: Vec<Vec<u32>>,
    /// Taken at the start and end of a measurement.
    readings: Vec<Reading>,
}

impl System {
    /// Starts a plain Redis server and its replicas.
    fn start_redis(replicas: usize, args: &Args, directory: &Path) -> Result<Self> {
        let mut system = Self::default();
        system.pid_groups.push(Vec::new());

        for number in 0..=replicas {
            let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
            let mut command = Command::new(executable("server"));
            command.current_dir(directory).args([
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--port",
                &port.to_string(),
            ]);
            command.args(["--dbfilename", &format!("{number}.rdb")]);
            if !args.memory {
                command.args(["--appendonly", "yes", "--appendfsync", "always"]);
                command.args(["--appenddirname", &format!("{replicas}-{number}")]);
            }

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
            system
                .pid_groups
                .push(vec![system.children[number].process.pid()]);
        }
        Ok(system)
    }

    /// Starts a cluster with `hovercraft up`.
    fn start_cluster(nodes: u8, args: &Args, directory: &Path) -> Result<Self> {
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
        .arg(directory.join(format!("up-{nodes}")))
        .args(args.memory.then_some("--memory"));
        let ready: Value = serde_json::from_str(&system.spawn(&mut up, "ready")?)?;

        let front_end = &ready["front_end"];
        let address: SocketAddr = front_end["address"].as_str().unwrap_or_default().parse()?;
        system.port = address.port();

        let nodes = ready["nodes"].as_array().into_iter().flatten();
        for process in [front_end].into_iter().chain(nodes) {
            let pid = serde_json::from_value(process["pid"].clone())?;
            system.pid_groups.push([vec![pid], children(pid)].concat());
        }
        Ok(system)
    }

    /// Spawns a process and returns the first line of its output that contains `ready_marker`.
    fn spawn(&mut self, command: &mut Command, ready_marker: &str) -> Result<String> {
        let name = command.get_program().display().to_string();
        let mut process = Process::spawn(command.stdout(Stdio::piped()))
            .map_err(|error| format!("cannot start {name}: {error}"))?;

        let mut output = process.take_stdout().expect("the output is piped");
        let lines = BufReader::new(&mut output).lines();
        let line = lines
            .map_while(std::io::Result::ok)
            .find(|line| line.contains(ready_marker));
        self.children.push(Child {
            process,
            _stdout: output,
        });
        Ok(line.ok_or(format!("{name} exited during startup"))?)
    }

    /// Runs each workload and prints a table row for it. Returns the results of YCSB-E.
    fn measure(&mut self, name: &str, args: &Args) -> Result<ScanResults> {
        // Only plain Redis with replicas has several children; a cluster is one `up` process.
        let waits_for_replica = self.children.len() > 1;
        let port = self.port.to_string();
        self.spawn(
            Command::new(executable("cli")).args(["-p", &port, "function", "load", LIBRARY]),
            "ycsb",
        )?;
        self.spawn(
            Command::new(executable("cli"))
                .args(["-p", &port])
                .args(fill().split(' ')),
            "filled",
        )?;

        let address = SocketAddr::from(([127, 0, 0, 1], self.port)).into();
        let mut scans = ScanResults::default();
        for (index, &workload) in args.workloads.iter().enumerate() {
            let clients = if workload.ycsb() == Some(Ycsb::E) {
                args.scan_clients
            } else {
                args.clients
            };
            let duration = Duration::from_secs(args.duration);
            let mut load = Load::new(workload, waits_for_replica);
            // The first warm-up is longer, because replicas take up to a second to receive the
            // records.
            let warm_up = if index == 0 {
                Duration::from_secs(2)
            } else {
                duration / 4
            };

            let report = closed_loop(&[address], clients, warm_up, duration, &mut load, self)?;
            let [start, end] = &std::mem::take(&mut self.readings)[..] else {
                return Err("the run ended before the measurement was complete".into());
            };

            let answered = (end.answered - start.answered) as f64;
            let costs: Vec<_> = end
                .cpu_times
                .iter()
                .zip(&start.cpu_times)
                .map(|(end, start)| end.saturating_sub(*start).as_micros() as f64 / answered)
                .collect();
            let rate = report.answered / args.duration;
            let busiest = costs[1..].iter().copied().fold(0.0, f64::max);

            say(format!(
                "| {name} | {} | {rate} | {busiest:.1} | {:.1} | {:.1} |",
                workload.name(),
                costs[0],
                costs.iter().sum::<f64>()
            ));
            if workload == Workload::E {
                scans = ScanResults {
                    ops_per_second: rate as f64,
                    busiest_node_cpu_us_per_op: busiest,
                };
            }
        }
        Ok(scans)
    }
}

impl Observer for System {
    fn measurement_started(&mut self, answered: u64) {
        let cpu_time = |group: &Vec<u32>| group.iter().filter_map(|pid| cpu_time(*pid).ok()).sum();
        let cpu_times = self.pid_groups.iter().map(cpu_time).collect();
        self.readings.push(Reading {
            answered,
            cpu_times,
        });
    }

    fn measurement_ended(&mut self, answered: u64) {
        self.measurement_started(answered);
    }
}
