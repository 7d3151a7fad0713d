//! `hovercraft bench soak`: whether a cluster remains stable under a constant load.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_bench::measure::arrivals::Process;
use hovercraft_bench::measure::chart::{self, Labels, Line};
use hovercraft_bench::measure::generator::{self, GeneratorError, Observer, Options, Report, Target};
use hovercraft_bench::measure::load::Pace;
use hovercraft_bench::measure::machine::{self, Machine};
use hovercraft_bench::measure::verdict::{self, Check, Demands};
use hovercraft_bench::system::GroupArgs;
use hovercraft_bench::trial::marked;
use hovercraft_bench::workload::{Part, Workload, WorkloadOptions, workloads};
use hovercraft_bench::{document, parse_rate, save};
use hovercraft_core::NodeId;
use hovercraft_platform::process;
use hovercraft_program::catalog::missing_requests;
use hovercraft_program::local::LocalCluster;
use hovercraft_program::output::{EXIT_FAILED, Failure, grouped, say};
use hovercraft_program::place::ClusterFiles;
use hovercraft_program::processes::{Events, NodeCommand};
use hovercraft_program::status::counter;
use hovercraft_runtime::client::ClientOptions;
use r2p2::Instant;
use r2p2_udp::Clock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::growth::growth;

/// Maximum number of samples of a run. `SAMPLE_MIN` is the shortest interval between two.
const SAMPLES_MAX: u32 = 1000;
const SAMPLE_MIN: Duration = Duration::from_secs(2);
/// Maximum number of progress lines that a run prints. `LINE_MIN` is the shortest interval between
/// two. The files of `--out` are written at the same times.
const LINES_MAX: u32 = 100;
const LINE_MIN: Duration = Duration::from_secs(10);
/// Number of logical clients. Every sample uses new ones, as real clients come and go.
const CLIENTS: usize = 8;
/// Timeout of an operation, which then counts as lost. It is longer than any recovery of a cluster.
const GIVE_UP: Duration = Duration::from_secs(10);
/// Time between two progress checks above which this program counts as having been suspended,
/// rather than slow.
const STOPPED: Duration = Duration::from_secs(1);
/// Minimum amount that a node must write in the second half of the run, as a multiple of its disk
/// usage. With less, growth is normal and proves nothing.
const ROUNDS_MIN: f64 = 5.0;
/// Maximum growth of memory and disk usage in the second half of the run, as a share of their size.
const GROWTH_MAX: f64 = 0.1;

/// Check under constant load, for minutes or days, that memory and disk usage stay bounded and
/// nothing is lost.
///
/// The nodes keep their data in the system's temporary directory (set TMPDIR to change it). They
/// take snapshots frequently, so that the log is truncated again and again.
///
/// The run fails if an operation got a wrong reply, or none within 10 s. It fails if memory or disk
/// usage of a node grows by more than 10 % in the second half; growth is the median slope between
/// the maxima of its eighths. It also fails if too little was written to decide: 20000 writes/s
/// need ten minutes, 2000 writes/s an hour. Time during which this program itself is stopped
/// (SIGSTOP, a suspended machine) does not count.
#[derive(clap::Args, Debug)]
#[command(
    mut_arg("durability", |durability| durability.default_value("os")),
    mut_arg("snapshot_mib", |snapshot_mib| snapshot_mib.default_value("32")),
    after_help = "Exit code 1 if the run fails. Ctrl-C ends it early; the data so far is judged.\n\nExamples:\n  \
        hovercraft bench soak\n  \
        hovercraft bench soak --rate 2k --minutes 600 --out soak    ten hours\n  \
        hovercraft bench soak --judge soak/soak.json"
)]
pub(crate) struct Args {
    /// Duration in minutes, 0.1 to 1000000.
    #[arg(long, value_name = "MINUTES", default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Offered load in writes per second, such as 2k.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, default_value = "20k")]
    rate: f64,
    /// Size of a value in bytes, 0 to 60000.
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    value_size: u32,
    #[command(flatten)]
    group: GroupArgs,
    /// Write soak.json and soak.svg to this directory, and update them during the run.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Start nothing; judge this soak.json of a run that is still going on or was killed.
    #[arg(long, value_name = "FILE", conflicts_with = "out")]
    judge: Option<PathBuf>,
    /// Print the result as one JSON object at the end.
    #[arg(long)]
    json: bool,
}

/// One interval of the run, and the resource usage of the nodes at its end.
#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    /// End of the interval, in seconds since the load began.
    at_s: f64,
    /// Replies per second.
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    /// Whether the two percentiles passed the checks of `bench run`.
    usable: bool,
    /// Operations that were due and have no reply that confirms their execution.
    lost: u64,
    /// Seconds for which this program was suspended during the interval. If that is above 0, the
    /// interval's lost operations do not count.
    stopped_s: f64,
    /// The highest term that a leader reported; 0 without a leader.
    term: u64,
    nodes: Vec<NodeSample>,
}

#[derive(Debug, Serialize, Deserialize)]
struct NodeSample {
    node: u16,
    memory: u64,
    disk: u64,
    /// Snapshots taken since the node started; each truncates the log. 0 if the node did not
    /// answer.
    snapshots: u64,
}

/// Accessor of one value of a node.
type NodeMetric = fn(&NodeSample) -> u64;

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if let Some(path) = &args.judge {
        let samples = read(path)?;
        return Ok(tell_checks(&judge(&samples, args.group.snapshot_mib)));
    }
    let (app, workload) = workloads().iter().next().ok_or_else(|| missing_requests("bench soak"))?;
    let machine = Machine::this();
    let events = Events::listen()?;
    let files = ClusterFiles::temporary()?;
    let (mut config, ports) = args.group.config(None, &files)?;
    // The run may take hours and share the machine, so idle threads do not spin.
    config.spin_us = 0;
    let mut cluster = LocalCluster::start(config, Some(ports), files, NodeCommand::Own(&app.name))?;
    if cluster.wait_ready(&events)?.is_none() {
        return Ok(ExitCode::from(EXIT_FAILED));
    }
    let mut soak = Soak { args, workload, machine, samples: Vec::new() };
    let ended = soak.load(&mut cluster, &events);
    cluster.stop(&events);
    ended?;
    let checks = judge(&soak.samples, args.group.snapshot_mib);
    soak.write(&checks)?;
    if !args.json {
        return Ok(tell_checks(&checks));
    }
    say(soak.document(&checks));
    Ok(exit_code(&checks))
}

/// Reads the samples of a `soak.json`.
fn read(path: &Path) -> Result<Vec<Sample>, Failure> {
    let cannot = |why: String| Failure::usage(format!("cannot read the samples in {}: {why}", path.display()));
    let text = hovercraft_runtime::trusted::read_to_string(path).map_err(|error| cannot(error.to_string()))?;
    let mut document: Value = serde_json::from_str(&text).map_err(|error| cannot(error.to_string()))?;
    let samples = document.pointer_mut("/results/samples").map(Value::take).unwrap_or_default();
    serde_json::from_value(samples).map_err(|error| cannot(error.to_string()))
}

fn tell_checks(checks: &[Check]) -> ExitCode {
    for check in checks {
        say(format_args!("{}  {:<8} {}", if check.passed { "ok    " } else { "FAILED" }, check.name, check.says));
    }
    exit_code(checks)
}

fn exit_code(checks: &[Check]) -> ExitCode {
    if checks.iter().all(|check| check.passed) { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILED) }
}

struct Soak<'a> {
    args: &'a Args,
    workload: &'static dyn Workload,
    machine: Machine,
    samples: Vec<Sample>,
}

impl Soak<'_> {
    /// Runs the load until the time is over or this program is asked to end.
    fn load(&mut self, cluster: &mut LocalCluster, events: &Events) -> Result<(), Failure> {
        let every = (self.args.minutes / SAMPLES_MAX).max(SAMPLE_MIN);
        let line = (self.args.minutes / LINES_MAX).max(LINE_MIN);
        if !self.args.json {
            say(format_args!("{}\n{}", self.machine, self.describe()));
        }
        let clock = Clock::new();
        let start = clock.now();
        let mut next_line = start + line;
        while clock.now() < start + self.args.minutes {
            let mut watch = Watch { events, clock, last: clock.now(), stopped: Duration::ZERO };
            let client = ClientOptions { give_up: GIVE_UP, ..cluster.client_options() };
            let pace = Pace::Open { process: Process::Poisson, rate: self.args.rate };
            let seed = self.samples.len() as u64;
            let options =
                Options { clock, seed, ..Options::new(Target::Cluster(Box::new(client)), pace, CLIENTS, every) };
            let writes = WorkloadOptions::DEFAULT.with_value_size(self.args.value_size as usize);
            let part = Part { number: 0, parts: 1, clients: CLIENTS as u64, seed };
            let requests = |_| self.workload.requests(&writes, part);
            let report = match generator::run(&options, &requests, &mut watch) {
                Ok(report) => report,
                Err(GeneratorError::GivenUp) => return Ok(()),
                Err(error) => return Err(Failure::new(format!("the load generator failed: {error}"))),
            };
            cluster.expect_all_alive("under load")?;
            let now = clock.now();
            self.samples.push(sample(cluster, &report, now.since(start), watch.stopped));
            if now >= next_line {
                next_line = now + line;
                self.tell_line();
                self.write(&[])?;
            }
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let Args { group, rate, value_size, .. } = self.args;
        format!(
            "{} nodes, {} writes of {value_size} B per second, a snapshot every {} MiB, for {} minutes",
            group.nodes(),
            grouped(*rate as u64),
            group.snapshot_mib,
            (self.args.minutes.as_secs_f64() / 6.0).round() / 10.0
        )
    }

    fn tell_line(&self) {
        let Some(last) = self.samples.last().filter(|_| !self.args.json) else { return };
        let mib = |of: NodeMetric| {
            let all: Vec<_> = last.nodes.iter().map(|node| (of(node) >> 20).to_string()).collect();
            all.join("/")
        };
        let p99 = marked(last.p99_us, 0, !last.usable);
        let latency = if last.rate > 0.0 { format!("p99 {p99} µs, ") } else { String::new() };
        say(format_args!(
            "{:>7.1} min  {} writes/s, {latency}memory {} MiB, disk {} MiB, {} snapshots, {} leader changes, {} lost",
            last.at_s / 60.0,
            grouped(last.rate as u64),
            mib(|node| node.memory),
            mib(|node| node.disk),
            last.nodes.iter().map(|node| node.snapshots).sum::<u64>(),
            leader_changes(&self.samples),
            lost(&self.samples),
        ));
    }

    fn document(&self, checks: &[Check]) -> Value {
        let results = json!({ "load": self.describe(), "checks": checks, "samples": self.samples });
        document(&self.machine, results)
    }

    /// Writes the files if --out is given. `checks` is empty while the run goes on.
    fn write(&self, checks: &[Check]) -> Result<(), Failure> {
        let Some(directory) = &self.args.out else { return Ok(()) };
        save(directory, "soak", &self.document(checks), self.chart())
    }

    fn chart(&self) -> Result<String, chart::ChartError> {
        let line = |name: &str, at: usize, amount: NodeMetric| {
            let points = self.samples.iter().filter_map(|sample| {
                Some((sample.at_s / 60.0, amount(sample.nodes.get(at)?) as f64 / f64::from(1 << 20)))
            });
            Line { name: format!("{name} of n{}", at + 1), points: points.collect() }
        };
        let nodes = self.args.group.nodes();
        let memory = (0..nodes).map(|at| line("memory", at, |node| node.memory));
        let disk = (0..nodes).map(|at| line("disk", at, |node| node.disk));
        let labels = Labels { title: &self.describe(), x: "minutes", y: "MiB" };
        chart::amounts(labels, &memory.chain(disk).collect::<Vec<_>>())
    }
}

/// Number of samples with a higher term than the previous sample. Intervals in which this program
/// was suspended do not count, nor does the interval after each, because the suspension may have
/// caused the election.
fn leader_changes(samples: &[Sample]) -> usize {
    let changed = |pair: &&[Sample]| pair[1].term > pair[0].term && pair[0].stopped_s + pair[1].stopped_s == 0.0;
    samples.windows(2).filter(changed).count()
}

fn lost(samples: &[Sample]) -> u64 {
    samples.iter().filter(|sample| sample.stopped_s == 0.0).map(|sample| sample.lost).sum()
}

fn judge(samples: &[Sample], snapshot_mib: u16) -> Vec<Check> {
    let half = &samples[samples.len() / 2..];
    let lost = lost(samples);
    let mut checks = vec![Check {
        name: "answers",
        passed: lost == 0 && !half.is_empty(),
        says: format!("{lost} operations without a confirmation, {} leader changes", leader_changes(samples)),
    }];
    let of_node = |at: usize, amount: NodeMetric| -> Vec<(f64, f64)> {
        half.iter().filter_map(|sample| Some((sample.at_s, amount(sample.nodes.get(at)?) as f64))).collect()
    };
    let nodes = 0..half.first().map_or(0, |sample| sample.nodes.len());
    let rounds = |at| {
        let (disk, taken) = (of_node(at, |node| node.disk), of_node(at, |node| node.snapshots));
        let taken = taken.last().map_or(0.0, |last| last.1) - taken.first().map_or(0.0, |first| first.1);
        let most = disk.iter().map(|(_, disk)| *disk).fold(1.0, f64::max);
        taken * f64::from(snapshot_mib) * f64::from(1 << 20) / most
    };
    let fewest = nodes.clone().map(rounds).reduce(f64::min).unwrap_or(0.0);
    checks.push(Check {
        name: "log",
        passed: fewest >= ROUNDS_MIN,
        says: format!(
            "in the second half, the nodes wrote {fewest:.1} times as much as their disk usage; at least {ROUNDS_MIN} are \
             needed to detect growth"
        ),
    });
    let amounts: [(_, NodeMetric); 2] = [("memory", |node| node.memory), ("disk", |node| node.disk)];
    for (name, amount) in amounts {
        let grown = nodes.clone().map(|at| growth(&of_node(at, amount))).fold(0.0, f64::max);
        checks.push(Check {
            name,
            passed: grown <= GROWTH_MAX,
            says: format!("grew by {:.1} % in the second half, limit {:.0} %", grown * 100.0, GROWTH_MAX * 100.0),
        });
    }
    checks
}

fn sample(cluster: &LocalCluster, report: &Report, elapsed: Duration, stopped: Duration) -> Sample {
    let reports = cluster.reports();
    let snapshots = |report| counter(report, "node.snapshots_taken");
    let nodes = cluster.nodes.iter().map(|(&id, node)| NodeSample {
        node: id,
        memory: process::memory(node.pid()).unwrap_or(0),
        disk: cluster.config.node_dir(NodeId(id)).map_or(0, |directory| machine::disk_taken(&directory)),
        snapshots: reports.iter().find(|report| report.node == u32::from(id)).map_or(0, snapshots),
    });
    let total = &report.measured.total;
    let latency = total.from_due.summary();
    Sample {
        at_s: elapsed.as_secs_f64(),
        rate: report.measured.rate(),
        p50_us: latency.p50_us,
        p99_us: latency.p99_us,
        usable: verdict::judge(&report.measured, &Demands::default()).usable(),
        lost: total.offered - total.answered,
        stopped_s: stopped.as_secs_f64(),
        term: reports.iter().filter(|report| report.role == "leader").map(|report| report.term).max().unwrap_or(0),
        nodes: nodes.collect(),
    }
}

/// Observer that sums the time for which this program was suspended, and ends the load when the
/// program is asked to stop.
struct Watch<'a> {
    events: &'a Events,
    clock: Clock,
    last: Instant,
    stopped: Duration,
}

impl Observer for Watch<'_> {
    fn give_up(&mut self) -> bool {
        let now = self.clock.now();
        let since = now.since(std::mem::replace(&mut self.last, now));
        if since > STOPPED {
            self.stopped += since;
        }
        self.events.take_stop()
    }
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| (0.1..=1e6).contains(minutes));
    Ok(Duration::from_secs_f64(60.0 * minutes.ok_or("expected minutes from 0.1 to 1000000")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One hour in which a node takes `snapshots` snapshots of 32 MiB of log, and its memory grows
    /// by `leak` bytes per second.
    fn samples(snapshots: u64, leak: u64) -> Vec<Sample> {
        let sample = |at: u64| Sample {
            at_s: at as f64 * 6.0,
            rate: 2000.0,
            p50_us: 100.0,
            p99_us: 1000.0,
            usable: true,
            lost: 0,
            stopped_s: 0.0,
            term: 1,
            nodes: vec![NodeSample {
                node: 1,
                memory: 50_000_000 + at * 6 * leak,
                disk: 60_000_000 + at * snapshots % 600 * 50_000,
                snapshots: at * snapshots / 600,
            }],
        };
        (0..600).map(sample).collect()
    }

    fn failed(samples: &[Sample]) -> Vec<&'static str> {
        judge(samples, 32).iter().filter(|check| !check.passed).map(|check| check.name).collect()
    }

    #[test]
    fn growth_and_insufficient_data_fail() {
        assert_eq!(failed(&samples(40, 0)), [""; 0]);
        assert_eq!(failed(&samples(40, 5000)), ["memory"]);
        assert_eq!(failed(&samples(1, 0)), ["log", "disk"]);
        assert_eq!(failed(&[]), ["answers", "log"]);
    }

    #[test]
    fn events_while_this_program_is_stopped_do_not_count() {
        let mut samples = samples(40, 0);
        samples[100].lost = 7;
        assert_eq!(failed(&samples), ["answers"]);
        samples[100].stopped_s = 30.0;
        samples[101..].iter_mut().for_each(|sample| sample.term = 2);
        assert_eq!((failed(&samples), leader_changes(&samples)), (vec![], 0));
        samples[300..].iter_mut().for_each(|sample| sample.term = 3);
        assert_eq!(leader_changes(&samples), 1);
    }
}
