//! `cargo lab bench state`: restarts, writes, disk space and memory with a state that is larger
//! than the memory of a node. docs/operations/measuring.md defines the figures.

use std::collections::BTreeMap;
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
use hovercraft_bench::trial::{self, Bench, ENDLESS};
use hovercraft_bench::workload::WorkloadOptions;
use hovercraft_bench::{document, parse_rate, parse_seconds};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::local::{self, LocalCluster};
use hovercraft_commands::output::{
    EXIT_FAILED, Failure, grouped, say, short_bytes, short_time, tell,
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
use hovercraft_measure::verdict::Demands;
use hovercraft_platform::process;
use r2p2::Instant;
use r2p2_udp::Clock;
use serde_json::{Value, json};

/// Size of a value in bytes.
const VALUE_LEN: usize = 1000;
/// Size of a key of the workload `kv` in bytes.
const KEY_LEN: usize = 16;
/// Number of records in the small state, whose restarts are compared with those of the large one.
const SMALL: u64 = 40_000;
/// Number of records in the small key set that the `hot writes` measurement writes to.
const HOT: u64 = 10_000;
/// Number of clients.
const CLIENTS: u64 = 64;
/// Writes that each client keeps in flight in a closed loop.
const WINDOW: u64 = 8;
/// Duration of the steady load before each kill, so that the node has entries to execute again.
const BEFORE_KILL: Duration = Duration::from_secs(3);
/// Time limit for a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a status request to a starting node, and interval between two readings of counters.
const PACE: Duration = Duration::from_millis(20);

/// Measure restarts, writes, disk space and memory with a state that is larger than memory.
///
/// Fills the key-value store of three durable nodes, whose memory a cgroup limits. Prints each
/// figure with its goal. The files are in $TMPDIR, which must be on a disk.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  sudo target/release/lab bench state\n  hovercraft bench state \
                  --size-mb 100 --memory-mib 0 --duration 5"
)]
pub(crate) struct Args {
    /// Size of the state in MB, 40 to 7000, in values of 1000 bytes.
    #[arg(long, value_name = "MB", default_value_t = 4000, value_parser = clap::value_parser!(u64).range(40..=7000))]
    size_mb: u64,
    /// Memory of each node in MiB, including its page cache; 0 for no limit. A limit needs root.
    #[arg(long, value_name = "MIB", default_value_t = 512)]
    memory_mib: u32,
    /// Failures that an acknowledged write survives: os or sync.
    #[arg(long, value_enum, default_value = "sync", hide_possible_values = true)]
    durability: DurabilityArg,
    /// Duration of each measurement of writes, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "20")]
    duration: Duration,
    /// Number of kills for each size of the state, 1 to 100.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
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
    let controller = (args.memory_mib > 0)
        .then(|| Controller::find(Resource::Memory))
        .transpose()?;
    controller.iter().for_each(Controller::remove_orphans);
    let machine = Machine::this();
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
    let limit = (args.memory_mib > 0).then_some(u64::from(args.memory_mib) << 20);
    // A node starts outside its cgroup, and so cannot find this limit by itself.
    let group = GroupArgs::new(ModeArg::Hovercraft, 3, args.durability).with_memory(limit);
    let Some(mut system) = System::start(group, load.service()?, &args.placement, &load, &events)?
    else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };
    let memory = limit.map_or_else(
        || "no limit on memory".to_owned(),
        |it| format!("{} per node", short_bytes(it)),
    );
    run.print(&format!(
        "{machine}\n{}; {}; {memory}\n",
        system.name,
        load.describe()
    ));
    run.confine(cluster(&mut system).nodes.values(), limit)?;
    let measured = run.with_memory(|run| run.hovercraft(&mut system));
    // The death of a node explains any other failure.
    system.expect_all_alive().and(measured)?;
    system.stop(&events);
    if args.json {
        say(document(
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

    /// Returns the options for a load that writes to `records` records.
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

/// A measurement in progress. It outlives the processes, so that their cgroups can be removed.
struct Run<'a> {
    args: &'a Args,
    events: &'a Events,
    clock: Clock,
    bar: ProgressBar,
    controller: Option<Controller>,
    /// The cgroup of each node, in their order; empty without a limit on memory.
    cgroups: Vec<Cgroup>,
    figures: Vec<Value>,
}

impl Run<'_> {
    fn hovercraft(&mut self, system: &mut System) -> Result<(), Failure> {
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
        let [bytes, writes] = written(cluster(system));
        let kilobytes = (bytes - before[0]) / (writes - before[1]) / 1e3;
        self.figure(
            "written per uniform write",
            kilobytes,
            "kB",
            Some(8.0),
            "by one node, with its journal",
        );
        let large = self.restarts(system, "restart", records, rate)?;
        self.figure(
            "restart, votes, against 40 MB",
            large[0] / small[0],
            "x",
            Some(2.0),
            "",
        );
        self.figure(
            "restart, answers, against 40 MB",
            large[1] / small[1],
            "x",
            Some(2.0),
            "",
        );
        self.disk(cluster(system));
        Ok(())
    }

    /// Writes the first `records` records in order.
    fn fill(&mut self, system: &System, records: u64) -> Result<(), Failure> {
        let name = format!("fill to {} MB", records * VALUE_LEN as u64 / 1_000_000);
        let began = self.clock.now();
        self.bar.set_name(name.clone());
        self.bench(&self.args.load(records))
            .fill(system, &self.bar)?;
        let time = self.clock.now().since(began);
        self.figure(
            &name,
            records as f64 / time.as_secs_f64(),
            "/s",
            None,
            &format!("in {}", short_time(time)),
        );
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
        self.figure(name, trial.rate, "/s", None, &note);
        if trial.rate == 0.0 {
            return Err(Failure::new(format!(
                "{name}: no write was answered: {}",
                trial.reasons.join("; ")
            )));
        }
        Ok(trial.rate)
    }

    /// Kills and restarts the nodes in turn. Returns the median times until a node votes and until
    /// it answers, in ms.
    fn restarts(
        &mut self,
        system: &mut System,
        name: &str,
        records: u64,
        rate: f64,
    ) -> Result<[f64; 2], Failure> {
        let mut times = [Vec::new(), Vec::new()];
        let (_, load) = self.under_load(system, records, rate, |cluster| {
            let ids: Vec<u16> = cluster.nodes.keys().copied().collect();
            let options = ClientOptions {
                timeout: PACE,
                ..cluster.client_options()
            };
            for (kill, (place, &id)) in (0..self.args.kills).zip(ids.iter().enumerate().cycle()) {
                self.progress(name, f64::from(kill) / f64::from(self.args.kills));
                wait(self.events, self.clock, BEFORE_KILL)?;
                let killed = self.clock.now();
                cluster.nodes.entry(id).and_modify(Process::kill);
                self.args
                    .placement
                    .on_node_cores(|| cluster.start_missing())??;
                self.cgroups
                    .get(place)
                    .map_or(Ok(()), |cgroup| cgroup.add(cluster.nodes[&id].pid()))?;
                let mut voted = None;
                let answered = self.until_restarted(&format!("n{id}"), killed, || {
                    cluster.expect_all_alive("during a restart")?;
                    let Some(Ok(report)) = local::ask_all(&options, &[id]).pop() else {
                        return Ok(Some("it reports no status".to_owned()));
                    };
                    if report.leader != 0 && report.not_ready.is_none() {
                        voted.get_or_insert(self.millis_since(killed));
                    }
                    Ok(report.unready())
                })?;
                times[0].push(voted.unwrap_or(answered));
                times[1].push(answered);
            }
            Ok(())
        })?;
        let votes = self.median(&format!("{name}, votes"), &times[0], Some(200.0));
        let replies = self.median(&format!("{name}, answers"), &times[1], Some(1000.0));
        self.figure(&format!("{name}, load"), load.0, "/s", None, &load.1);
        Ok([votes, replies])
    }

    /// Calls `unready` until it returns no reason. Returns the time since the kill in ms.
    fn until_restarted(
        &self,
        name: &str,
        killed: Instant,
        mut unready: impl FnMut() -> Result<Option<String>, Failure>,
    ) -> Result<f64, Failure> {
        while let Some(why) = unready()? {
            if self.clock.now().since(killed) > RESTART_TIMEOUT {
                return Err(Failure::new(format!(
                    "{name} is not ready {RESTART_TIMEOUT:?} after its restart: {why}"
                )));
            }
            wait(self.events, self.clock, PACE / 4)?;
        }
        Ok(self.millis_since(killed))
    }

    /// Compares the p99 of writes during checkpoints with that of the other writes.
    fn checkpoints(&mut self, system: &mut System, rate: f64) -> Result<(), Failure> {
        let mut busy = Vec::new();
        let duration = self.args.duration;
        let (writes, load) = self.under_load(system, self.args.records(), rate, |cluster| {
            let written = |report: &StatusReport| {
                (
                    report.node,
                    counter(report, "tables.bytes_written")
                        + counter(report, "node.checkpoints_saved"),
                )
            };
            let began = self.clock.now();
            let (mut asked, mut before) = (
                began,
                cluster
                    .reports()
                    .iter()
                    .map(written)
                    .collect::<BTreeMap<_, _>>(),
            );
            while asked < began + duration {
                self.progress("checkpoints", asked.since(began).div_duration_f64(duration));
                wait(self.events, self.clock, PACE)?;
                let from = std::mem::replace(&mut asked, self.clock.now());
                let now: BTreeMap<_, _> = cluster.reports().iter().map(written).collect();
                if now
                    .iter()
                    .any(|(node, count)| before.get(node).is_some_and(|before| before < count))
                {
                    busy.push((from, self.clock.now()));
                }
                before.extend(now);
            }
            Ok(())
        })?;
        let [between, during] = split(&writes, &busy);
        let mut p99 = |name, of: &Latencies| {
            let ms = if of.count() < 100 {
                f64::NAN
            } else {
                of.quantile(0.99).as_secs_f64() * 1e3
            };
            self.figure(
                name,
                ms,
                "ms",
                None,
                &format!("{} writes", grouped(of.count())),
            );
            ms
        };
        let ratio =
            p99("p99 during checkpoints", &during) / p99("p99 between checkpoints", &between);
        self.figure("p99 during against between", ratio, "x", Some(3.0), "");
        self.figure("checkpoints, load", load.0, "/s", None, &load.1);
        Ok(())
    }

    /// Calls `work` under an open loop of uniform writes. Returns the writes that have ended, and
    /// (answered writes per second, a note for the report).
    fn under_load(
        &self,
        system: &mut System,
        records: u64,
        rate: f64,
        work: impl FnOnce(&mut LocalCluster) -> Result<(), Failure>,
    ) -> Result<(Vec<Write>, (f64, String)), Failure> {
        // Another seed than in the closed loop, whose keys are still in the page cache.
        let load = LoadArgs {
            seed: self.clock.now().as_nanos(),
            ..self.args.load(records)
        };
        let options = load.options(
            system.target.clone(),
            load.pace(Some(rate), None),
            &self.args.placement,
        );
        let options = Options {
            clock: self.clock,
            warm_up: Duration::ZERO,
            duration: ENDLESS,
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
        let began = self.clock.now();
        let (worked, loaded) = std::thread::scope(|scope| {
            let loaded = scope.spawn(|| generator::run(&options, &requests, &mut Until(&stop)));
            let worked = work(cluster(system));
            stop.store(true, Ordering::Relaxed);
            (
                worked,
                loaded
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            )
        });
        worked?;
        unless_given_up(loaded)?;
        let writes: Vec<Write> = writes.try_iter().collect();
        let answered = writes.iter().filter(|write| write.is_answered).count();
        let longest = short_time(
            writes
                .iter()
                .map(|write| write.at.since(write.sent))
                .max()
                .unwrap_or_default(),
        );
        let note = format!(
            "{rate:.0} offered, longest {longest}, {} unanswered",
            writes.len() - answered
        );
        Ok((
            writes,
            (
                answered as f64 / self.clock.now().since(began).as_secs_f64(),
                note,
            ),
        ))
    }

    fn disk(&mut self, cluster: &LocalCluster) {
        let mut tables = 0;
        let mut journal = 0;
        for directory in cluster
            .nodes
            .keys()
            .filter_map(|id| cluster.config.node_dir(NodeId(*id)).ok())
        {
            let files = std::fs::read_dir(directory.join("snapshots"))
                .into_iter()
                .flatten()
                .flatten();
            let files =
                files.filter(|file| file.path().extension().is_some_and(|it| it == "tables"));
            let taken: u64 = files.map(|file| machine::disk_taken(&file.path())).sum();
            tables = tables.max(taken);
            journal = journal.max(machine::disk_taken(&directory).saturating_sub(taken));
        }
        let data = self.args.records() * (KEY_LEN + VALUE_LEN) as u64;
        let note = format!("{} for {}", short_bytes(tables), short_bytes(data));
        self.figure(
            "disk, tables against data",
            tables as f64 / data as f64,
            "x",
            Some(2.0),
            &note,
        );
        self.figure("disk, journal", mib(journal), "MiB", None, "");
    }

    /// Gives each process a cgroup with this limit on its memory, unless `--memory-mib` is 0.
    fn confine<'p>(
        &mut self,
        processes: impl Iterator<Item = &'p Process>,
        limit: Option<u64>,
    ) -> Result<(), Failure> {
        if let Some(controller) = &self.controller {
            self.cgroups = processes
                .map(|it| controller.limit_memory(it.pid(), limit))
                .collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    /// Calls `work`, and reports the peak memory of any child process, even if `work` fails.
    fn with_memory(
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
        self.figure(
            "memory, anonymous",
            sampler.join().map_or(f64::NAN, mib),
            "MiB",
            None,
            "peak",
        );
        let total = self.cgroups.iter().filter_map(Cgroup::peak_memory).max();
        self.figure(
            "memory, total",
            total.map_or(f64::NAN, mib),
            "MiB",
            None,
            "peak, with page cache",
        );
        result
    }

    fn bench<'b>(&'b self, load: &'b LoadArgs) -> Bench<'b> {
        Bench {
            load,
            placement: &self.args.placement,
            events: self.events,
            demands: Demands::default(),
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

    /// Reports the median of these times in ms, and returns it.
    fn median(&mut self, name: &str, times: &[f64], goal: Option<f64>) -> f64 {
        self.figure(
            name,
            median(times),
            "ms",
            goal,
            &format!("median of {times:.0?}"),
        );
        median(times)
    }

    /// Prints a figure and keeps it for the JSON document. `goal` is its highest acceptable value,
    /// and NaN stands for a figure that could not be measured.
    fn figure(&mut self, name: &str, value: f64, unit: &str, goal: Option<f64>, note: &str) {
        let is_met = goal.filter(|_| !value.is_nan()).map(|goal| value <= goal);
        let verdict = is_met.map_or("unknown", |is_met| if is_met { "ok" } else { "MISSED" });
        let against = goal.map_or_else(String::new, |goal| {
            format!("{verdict} (goal {goal} {unit})")
        });
        let number = match value {
            _ if value.is_nan() => "-".to_owned(),
            100.0.. => grouped(value as u64),
            _ => format!("{value:.2}"),
        };
        self.print(format!("{name:<32}{number:>9} {unit:<4} {against:<23}{note}").trim_end());
        self.figures
            .push(json!({ "name": name, "value": value, "unit": unit, "goal": goal, "met": is_met, "note": note }));
    }

    /// Prints a line, on stderr if stdout is reserved for JSON.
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

/// The bytes that the first node has written to its disk, and the writes that it has executed.
fn written(cluster: &LocalCluster) -> [f64; 2] {
    let bytes = cluster
        .nodes
        .values()
        .next()
        .and_then(|node| process::written_bytes(node.pid()).ok());
    let writes = cluster
        .reports()
        .first()
        .map(|report| counter(report, "applier.writes_applied"));
    [bytes, writes].map(|count| count.map_or(f64::NAN, |count| count as f64))
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Fails if a load has ended with an error. Being stopped by its [`Until`] observer is not an
/// error.
fn unless_given_up<T>(result: Result<T, GeneratorError>) -> Result<(), Failure> {
    match result {
        Ok(_) | Err(GeneratorError::GivenUp) => Ok(()),
        Err(error) => Err(trial::failure(error)),
    }
}

/// Latencies of the writes that overlap none of the sorted `intervals`, and of the other writes.
fn split(writes: &[Write], intervals: &[(Instant, Instant)]) -> [Latencies; 2] {
    let mut latencies = <[Latencies; 2]>::default();
    for write in writes {
        let next = intervals.get(intervals.partition_point(|(_, end)| *end < write.sent));
        latencies[usize::from(next.is_some_and(|(start, _)| *start <= write.at))]
            .record(write.at.since(write.sent));
    }
    latencies
}

/// A write that has ended.
struct Write {
    sent: Instant,
    at: Instant,
    is_answered: bool,
}

/// A stream of requests that reports the end of each.
struct Recorded {
    requests: Box<dyn Requests>,
    ended: Sender<Write>,
}

impl Requests for Recorded {
    fn draw(&mut self) -> Request {
        self.requests.draw()
    }

    fn ended(
        &mut self,
        &Ended {
            sent, at, result, ..
        }: &Ended<'_>,
    ) {
        _ = self.ended.send(Write {
            sent,
            at,
            is_answered: result.is_ok(),
        });
    }
}

/// An observer that ends a load once its flag is set.
struct Until<'a>(&'a AtomicBool);

impl Observer for Until<'_> {
    fn give_up(&mut self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
