//! `cargo lab bench state`: measures a cluster whose state is larger than a node's memory.
//!
//! See docs/operations/measuring.md.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_bench::cgroups::{Cgroup, Controller, Resource};
use hovercraft_bench::failover::wait;
use hovercraft_bench::load::LoadArgs;
use hovercraft_bench::placement::PlacementArgs;
use hovercraft_bench::progress::{self, ProgressBar};
use hovercraft_bench::system::{GroupArgs, System};
use hovercraft_bench::trial::{self, Bench, UNLIMITED_DURATION};
use hovercraft_bench::workload::WorkloadOptions;
use hovercraft_bench::{json_report, parse_rate, parse_seconds};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::local::{self, LocalCluster};
use hovercraft_commands::output::{
    EXIT_FAILED, Failure, format_duration, format_size, group_digits, say, tell,
};
use hovercraft_commands::processes::{Events, Process};
use hovercraft_commands::reports::counter;
use hovercraft_config::ClientOptions;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use hovercraft_measure::arrivals;
use hovercraft_measure::generator::{
    self, Ended, GeneratorError, Observer, Options, Request, Requests,
};
use hovercraft_measure::latencies::Latencies;
use hovercraft_measure::machine::{self, Machine};
use hovercraft_measure::statistics::median;
use hovercraft_measure::verdict::Requirements;
use hovercraft_platform::process;
use r2p2::Instant;
use r2p2_udp::Clock;
use serde_json::{Value, json};

const VALUE_LEN: usize = 1000;
/// Size of a key in the `kv` workload.
const KEY_LEN: usize = 16;
/// Records in the small state, the baseline for restart times.
const SMALL: u64 = 40_000;
/// Records that the `hot writes` measurement writes to.
const HOT: u64 = 10_000;
const CLIENTS: u64 = 64;
/// Writes that each client keeps in flight in a closed loop.
const WINDOW: u64 = 8;
/// How long the load runs before each kill, so that the node has entries to replay.
const BEFORE_KILL: Duration = Duration::from_secs(3);
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between counter readings, and timeout of a status request to a starting node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Measure restarts, writes, disk space and memory with a state that is larger than memory.
///
/// Fills the key-value store on three durable nodes, each with its memory limited by a cgroup.
/// Files go to $TMPDIR, which must be on a disk.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  sudo target/release/lab bench state\n  hovercraft bench state \
                  --size-mb 100 --memory-mib 0 --duration 5"
)]
pub(crate) struct Args {
    /// Size of the state in MB, 40 to 7000, in values of 1000 bytes.
    #[arg(
        long,
        value_name = "MB",
        default_value_t = 4000,
        value_parser = clap::value_parser!(u64).range(40..=7000)
    )]
    size_mb: u64,
    /// Memory limit per node in MiB, including its page cache, or 0 for none. A limit requires
    /// root.
    #[arg(long, value_name = "MIB", default_value_t = 512)]
    memory_mib: u32,
    /// Durability of acknowledged writes: os or sync.
    #[arg(long, value_enum, default_value = "sync", hide_possible_values = true)]
    durability: DurabilityArg,
    /// Duration of each write measurement, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "20")]
    duration: Duration,
    /// Number of kills per state size, 1 to 100.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        value_parser = clap::value_parser!(u16).range(1..=100)
    )]
    kills: u16,
    /// Writes per second while restarts and checkpoints are measured, such as 5k [default: half the
    /// rate of uniform writes].
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<f64>,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if args.durability == DurabilityArg::Memory {
        return Err(Failure::usage(
            "--durability memory keeps no state on disk; choose os or sync",
        ));
    }
    let load = args.load(args.records());
    load.check()?;

    let limit = args.memory_bytes();
    let mut controller = None;
    if limit.is_some() {
        controller
            .insert(Controller::find(Resource::Memory)?)
            .remove_orphans();
    }

    let machine = Machine::current();
    let events = Events::listen()?;
    let bar = progress::bar("");
    let mut run = Run {
        args,
        events: &events,
        clock: Clock::new(),
        bar,
        controller,
        cgroups: Vec::new(),
        figures: Vec::new(),
    };

    // A node starts outside its cgroup, so it can't detect the limit itself.
    let group = GroupArgs::new(ModeArg::Hovercraft, 3, args.durability).with_memory(limit);
    let Some(mut system) =
        System::start(group, load.node_command()?, &args.placement, &load, &events)?
    else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };
    let memory = match limit {
        Some(bytes) => format!("{} per node", format_size(bytes)),
        None => "no memory limit".to_owned(),
    };
    run.print(&format!(
        "{machine}\n{}; {}; {memory}\n",
        system.name,
        load.describe()
    ));

    run.confine(cluster(&mut system).nodes.values(), limit)?;
    let measured = run.with_peak_memory(|run| run.measure(&mut system));
    // Report a dead node first, because it would explain any other failure.
    system.expect_all_alive().and(measured)?;
    system.stop(&events);

    if args.json {
        say(json_report(
            &machine,
            json!({ "load": load.json(), "figures": run.figures }),
        ));
    }
    Ok(ExitCode::SUCCESS)
}

impl Args {
    const fn records(&self) -> u64 {
        self.size_mb * 1_000_000 / VALUE_LEN as u64
    }

    fn memory_bytes(&self) -> Option<u64> {
        match self.memory_mib {
            0 => None,
            mib => Some(u64::from(mib) << 20),
        }
    }

    fn load(&self, records: u64) -> LoadArgs {
        let mut operations = WorkloadOptions::DEFAULT.with_value_size(VALUE_LEN);
        operations.records = records;
        LoadArgs {
            workload: Some("kv".to_owned()),
            operations,
            as_in_paper: false,
            clients: CLIENTS,
            load_threads: 1,
            arrivals: arrivals::Process::Poisson,
            warm_up: self.duration / 4,
            duration: self.duration,
            timeout: Duration::from_secs(10),
            seed: 1,
        }
    }
}

/// Must outlive the nodes, so that their cgroups can be removed.
struct Run<'a> {
    args: &'a Args,
    events: &'a Events,
    clock: Clock,
    bar: ProgressBar,
    controller: Option<Controller>,
    /// One per node, in order. Empty without a memory limit.
    cgroups: Vec<Cgroup>,
    figures: Vec<Value>,
}

/// Median times from a kill until the node is useful again, in ms.
struct RestartTimes {
    votes: f64,
    answers: f64,
}

/// What an open-loop load achieved.
struct LoadResult {
    writes: Vec<Write>,
    /// Answered writes per second.
    rate: f64,
    note: String,
}

impl Run<'_> {
    fn measure(&mut self, system: &mut System) -> Result<(), Failure> {
        let records = self.args.records();
        self.fill(system, SMALL)?;
        let rate = self.writes(system, "40 MB: uniform writes", SMALL)?;
        let small = self.restarts(
            system,
            "40 MB: restart",
            SMALL,
            self.args.rate.unwrap_or(rate / 2.0),
        )?;

        self.fill(system, records)?;
        self.writes(system, "hot writes", HOT)?;
        let before = written(cluster(system));
        let rate = self.writes(system, "uniform writes", records)?;
        let rate = self.args.rate.unwrap_or(rate / 2.0);
        self.checkpoints(system, rate)?;
        let after = written(cluster(system));
        let kilobytes = (after.bytes - before.bytes) / (after.writes - before.writes) / 1e3;
        self.figure(
            "written per uniform write",
            kilobytes,
            "kB",
            "by one node, including its WAL",
        );

        let large = self.restarts(system, "restart", records, rate)?;
        self.figure(
            "restart, votes, against 40 MB",
            large.votes / small.votes,
            "x",
            "",
        );
        self.figure(
            "restart, answers, against 40 MB",
            large.answers / small.answers,
            "x",
            "",
        );
        self.disk(cluster(system));
        Ok(())
    }

    /// Writes the first `records` records in order.
    fn fill(&mut self, system: &System, records: u64) -> Result<(), Failure> {
        let name = format!("fill to {} MB", records * VALUE_LEN as u64 / 1_000_000);
        let start = self.clock.now();
        self.bar.set_name(name.clone());
        self.bench(&self.args.load(records))
            .preload(system, &self.bar)?;

        let time = self.clock.now().since(start);
        let rate = records as f64 / time.as_secs_f64();
        self.figure(&name, rate, "/s", &format!("in {}", format_duration(time)));
        Ok(())
    }

    /// Measures a closed loop, and returns its writes per second.
    fn writes(&mut self, system: &mut System, name: &str, records: u64) -> Result<f64, Failure> {
        let load = self.args.load(records);
        self.bar.set_name(name.to_owned());
        let trial = self
            .bench(&load)
            .run(system, load.pace(None, Some(WINDOW)), 1, &self.bar)?;
        system.expect_all_alive()?;

        let p99 = trial.latency.p99_us / 1e3;
        let longest = trial.latency.max_us / 1e3;
        let note = format!(
            "p99 {p99:.0} ms, longest {longest:.0} ms; {} timed out, {} not executed, {} failed",
            trial.timed_out, trial.refused, trial.failed
        );
        self.figure(name, trial.rate, "/s", &note);
        if trial.rate == 0.0 {
            return Err(Failure::new(format!(
                "{name}: no write was answered: {}",
                trial.reasons.join("; ")
            )));
        }
        Ok(trial.rate)
    }

    /// Kills and restarts the nodes in turn, under load.
    fn restarts(
        &mut self,
        system: &mut System,
        name: &str,
        records: u64,
        rate: f64,
    ) -> Result<RestartTimes, Failure> {
        let mut until_vote = Vec::new();
        let mut until_answer = Vec::new();
        let load = self.under_load(system, records, rate, |cluster| {
            let ids: Vec<u16> = cluster.nodes.keys().copied().collect();
            let options = ClientOptions {
                timeout: POLL_INTERVAL,
                ..cluster.client_options()
            };
            for (kill, (index, &id)) in (0..self.args.kills).zip(ids.iter().enumerate().cycle()) {
                self.progress(name, f64::from(kill) / f64::from(self.args.kills));
                wait(self.events, self.clock, BEFORE_KILL)?;

                let killed = self.clock.now();
                if let Some(node) = cluster.nodes.get_mut(&id) {
                    node.kill();
                }
                self.args
                    .placement
                    .on_node_cores(|| cluster.start_missing_nodes())??;
                if let Some(cgroup) = self.cgroups.get(index) {
                    cgroup.add_process(cluster.nodes[&id].pid())?;
                }

                let mut voted = None;
                let answered = self.until_restarted(&format!("n{id}"), killed, || {
                    cluster.expect_all_alive("during a restart")?;
                    let Some(Ok(report)) = local::query_statuses(&options, &[id]).pop() else {
                        return Ok(Some("it reports no status".to_owned()));
                    };
                    if report.leader != 0 && report.not_ready.is_none() {
                        voted.get_or_insert(self.millis_since(killed));
                    }
                    Ok(report.unready())
                })?;
                until_vote.push(voted.unwrap_or(answered));
                until_answer.push(answered);
            }
            Ok(())
        })?;

        let votes = self.median(&format!("{name}, votes"), &until_vote);
        let answers = self.median(&format!("{name}, answers"), &until_answer);
        self.figure(&format!("{name}, load"), load.rate, "/s", &load.note);
        Ok(RestartTimes { votes, answers })
    }

    /// Polls until `unready` returns `None`, and returns the time since the kill in ms.
    fn until_restarted(
        &self,
        name: &str,
        killed: Instant,
        mut unready: impl FnMut() -> Result<Option<String>, Failure>,
    ) -> Result<f64, Failure> {
        while let Some(reason) = unready()? {
            if self.clock.now().since(killed) > RESTART_TIMEOUT {
                return Err(Failure::new(format!(
                    "{name} is not ready {RESTART_TIMEOUT:?} after its restart: {reason}"
                )));
            }
            wait(self.events, self.clock, POLL_INTERVAL / 4)?;
        }
        Ok(self.millis_since(killed))
    }

    /// Compares the p99 write latency during and between checkpoints.
    fn checkpoints(&mut self, system: &mut System, rate: f64) -> Result<(), Failure> {
        let mut busy = Vec::new();
        let duration = self.args.duration;
        let load = self.under_load(system, self.args.records(), rate, |cluster| {
            let start = self.clock.now();
            let mut polled_at = start;
            let mut before = checkpoint_progress(cluster);
            while polled_at < start + duration {
                self.progress(
                    "checkpoints",
                    polled_at.since(start).div_duration_f64(duration),
                );
                wait(self.events, self.clock, POLL_INTERVAL)?;

                let from = std::mem::replace(&mut polled_at, self.clock.now());
                let now = checkpoint_progress(cluster);
                let has_advanced = now
                    .iter()
                    .any(|(node, count)| before.get(node).is_some_and(|before| before < count));
                if has_advanced {
                    busy.push(from..self.clock.now());
                }
                before.extend(now);
            }
            Ok(())
        })?;

        let mut during = Latencies::default();
        let mut between = Latencies::default();
        for write in &load.writes {
            if write.overlaps(&busy) {
                during.record(write.latency());
            } else {
                between.record(write.latency());
            }
        }

        let during = self.p99("p99 during checkpoints", &during);
        let between = self.p99("p99 between checkpoints", &between);
        self.figure("p99 during against between", during / between, "x", "");
        self.figure("checkpoints, load", load.rate, "/s", &load.note);
        Ok(())
    }

    /// Calls `work` under an open loop of uniform writes.
    fn under_load(
        &self,
        system: &mut System,
        records: u64,
        rate: f64,
        work: impl FnOnce(&mut LocalCluster) -> Result<(), Failure>,
    ) -> Result<LoadResult, Failure> {
        // Use a new seed, because the closed loop's keys are still in the page cache.
        let load = LoadArgs {
            seed: self.clock.now().as_nanos(),
            ..self.args.load(records)
        };
        let options = load.generator_options(
            system.target.clone(),
            load.pace(Some(rate), None),
            &self.args.placement,
        );
        let options = Options {
            clock: self.clock,
            warm_up: Duration::ZERO,
            duration: UNLIMITED_DURATION,
            ..options
        };

        let (_, workload) = load.workload()?;
        let (ended, writes) = mpsc::channel();
        let stop = AtomicBool::new(false);
        let requests = |part| -> Box<dyn Requests> {
            Box::new(Recorded {
                requests: workload.requests(&load.operations, load.part(part)),
                ended: ended.clone(),
            })
        };
        let start = self.clock.now();
        std::thread::scope(|scope| {
            let generator = scope.spawn(|| generator::run(&options, &requests, &mut Until(&stop)));
            let result = work(cluster(system));
            stop.store(true, Ordering::Relaxed);
            let generated = generator
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result?;
            ignore_stop(generated)
        })?;

        let writes: Vec<Write> = writes.try_iter().collect();
        let answered = writes.iter().filter(|write| write.is_answered).count();
        let longest = writes.iter().map(Write::latency).max().unwrap_or_default();
        let note = format!(
            "{rate:.0} offered, longest {}, {} unanswered",
            format_duration(longest),
            writes.len() - answered
        );
        Ok(LoadResult {
            writes,
            rate: answered as f64 / self.clock.now().since(start).as_secs_f64(),
            note,
        })
    }

    fn disk(&mut self, cluster: &LocalCluster) {
        let mut tables = 0;
        let mut wal = 0;
        for id in cluster.nodes.keys() {
            let Ok(directory) = cluster.config.node_dir(NodeId(*id)) else {
                continue;
            };
            let files = std::fs::read_dir(directory.join("snapshots"))
                .into_iter()
                .flatten()
                .flatten();
            let files =
                files.filter(|file| file.path().extension().is_some_and(|it| it == "tables"));
            let taken: u64 = files.map(|file| machine::disk_usage(&file.path())).sum();
            tables = tables.max(taken);
            wal = wal.max(machine::disk_usage(&directory).saturating_sub(taken));
        }

        let data = self.args.records() * (KEY_LEN + VALUE_LEN) as u64;
        let note = format!("{} for {}", format_size(tables), format_size(data));
        self.figure(
            "disk, tables against data",
            tables as f64 / data as f64,
            "x",
            &note,
        );
        self.figure("disk, journal", mib(wal), "MiB", "");
    }

    /// Moves each process into its own cgroup, if there is a memory limit.
    fn confine<'p>(
        &mut self,
        processes: impl Iterator<Item = &'p Process>,
        limit: Option<u64>,
    ) -> Result<(), Failure> {
        if let Some(controller) = &self.controller {
            self.cgroups = processes
                .map(|process| controller.limit_memory(process.pid(), limit))
                .collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    /// Calls `work`, and reports the peak memory of any child process even if it fails.
    fn with_peak_memory(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (working, ended) = mpsc::channel::<()>();
        let sampler = std::thread::spawn(move || {
            let mut peak = 0;
            while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                let children = process::children(std::process::id()).into_iter();
                peak = children
                    .filter_map(|pid| process::anonymous_memory(pid).ok())
                    .fold(peak, u64::max);
            }
            peak
        });
        let result = work(self);
        drop(working);

        let anonymous = sampler.join().map_or(f64::NAN, mib);
        self.figure("memory, anonymous", anonymous, "MiB", "peak");
        let total = self.cgroups.iter().filter_map(Cgroup::peak_memory).max();
        self.figure(
            "memory, total",
            total.map_or(f64::NAN, mib),
            "MiB",
            "peak, with page cache",
        );
        result
    }

    fn bench<'b>(&'b self, load: &'b LoadArgs) -> Bench<'b> {
        Bench {
            load,
            placement: &self.args.placement,
            events: self.events,
            demands: Requirements::default(),
        }
    }

    fn millis_since(&self, earlier: Instant) -> f64 {
        self.clock.now().since(earlier).as_secs_f64() * 1e3
    }

    fn progress(&self, name: &str, share: f64) {
        self.bar.set_name(name.to_owned());
        self.bar.set_share(share);
        self.bar.set_message("");
    }

    /// Reports and returns the median of `times`, in ms.
    fn median(&mut self, name: &str, times: &[f64]) -> f64 {
        let ms = median(times);
        self.figure(name, ms, "ms", &format!("median of {times:.0?}"));
        ms
    }

    /// Reports and returns the p99 in ms, or NaN if there are too few samples.
    fn p99(&mut self, name: &str, latencies: &Latencies) -> f64 {
        let ms = if latencies.count() < 100 {
            f64::NAN
        } else {
            latencies.quantile(0.99).as_secs_f64() * 1e3
        };
        self.figure(
            name,
            ms,
            "ms",
            &format!("{} writes", group_digits(latencies.count())),
        );
        ms
    }

    /// Prints a figure and keeps it for the JSON document. NaN means that it couldn't be measured.
    fn figure(&mut self, name: &str, value: f64, unit: &str, note: &str) {
        let number = match value {
            _ if value.is_nan() => "-".to_owned(),
            100.0.. => group_digits(value as u64),
            _ => format!("{value:.2}"),
        };
        self.print(format!("{name:<32}{number:>9} {unit:<4} {note}").trim_end());
        self.figures
            .push(json!({ "name": name, "value": value, "unit": unit, "note": note }));
    }

    /// Prints a line, to stderr if stdout is reserved for JSON.
    fn print(&self, line: &str) {
        self.bar.clear();
        if self.args.json {
            tell(line)
        } else {
            say(line)
        }
    }
}

fn cluster(system: &mut System) -> &mut LocalCluster {
    system
        .cluster_mut()
        .expect("this command starts its own cluster")
}

/// Returns a number for each node that grows while it writes a checkpoint.
fn checkpoint_progress(cluster: &LocalCluster) -> BTreeMap<u32, u64> {
    let progress = |report: &StatusReport| {
        let bytes = counter(report, "tables.bytes_written");
        (
            report.node,
            bytes + counter(report, "node.checkpoints_saved"),
        )
    };
    cluster.reports().iter().map(progress).collect()
}

/// The first node's totals, or NaN where unknown.
struct Written {
    bytes: f64,
    writes: f64,
}

fn written(cluster: &LocalCluster) -> Written {
    let bytes = cluster
        .nodes
        .values()
        .next()
        .and_then(|node| process::written_bytes(node.pid()).ok());
    let writes = cluster
        .reports()
        .first()
        .map(|report| counter(report, "applier.writes_applied"));
    Written {
        bytes: bytes.map_or(f64::NAN, |bytes| bytes as f64),
        writes: writes.map_or(f64::NAN, |writes| writes as f64),
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Treats being stopped by [`Until`] as success.
fn ignore_stop<T>(result: Result<T, GeneratorError>) -> Result<(), Failure> {
    match result {
        Ok(_) | Err(GeneratorError::Interrupted) => Ok(()),
        Err(error) => Err(trial::generator_failure(error)),
    }
}

/// A completed write.
struct Write {
    sent: Instant,
    completed: Instant,
    is_answered: bool,
}

impl Write {
    fn latency(&self) -> Duration {
        self.completed.since(self.sent)
    }

    /// Whether the write was in flight during any of the sorted `intervals`.
    fn overlaps(&self, intervals: &[Range<Instant>]) -> bool {
        let next = intervals.partition_point(|interval| interval.end < self.sent);
        intervals
            .get(next)
            .is_some_and(|interval| interval.start <= self.completed)
    }
}

/// Wraps a request stream to report each completion.
struct Recorded {
    requests: Box<dyn Requests>,
    ended: Sender<Write>,
}

impl Requests for Recorded {
    fn draw(&mut self) -> Request {
        self.requests.draw()
    }

    fn ended(&mut self, ended: &Ended<'_>) {
        _ = self.ended.send(Write {
            sent: ended.sent,
            completed: ended.at,
            is_answered: ended.result.is_ok(),
        });
    }
}

/// Stops a load once the flag is set.
struct Until<'a>(&'a AtomicBool);

impl Observer for Until<'_> {
    fn should_abort(&mut self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
