//! `cargo lab bench aging`: checks that clusters don't slow down or grow over time.
//!
//! The clusters share the machine, so run a single workload to see its latency undisturbed. The
//! results are in docs/reference/performance.md#aging.

mod chore;
mod jobs;
mod load;
mod report;
mod subject;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueEnum;
use hovercraft_bench::cgroups::{Controller, Resource};
use hovercraft_bench::progress::{self, ProgressBar};
use hovercraft_bench::system::GroupArgs;
use hovercraft_bench::{json_report, parse_rate, save_report};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::command::parse_duration;
use hovercraft_commands::output::{EXIT_FAILED, Failure, group_digits, say};
use hovercraft_commands::processes::{Event, Events};
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Check;
use r2p2_udp::Clock;
use serde_json::{Value, json};

use self::chore::Chore;
pub(crate) use self::jobs::Jobs;
use self::report::TABLE_HEAD;
use self::subject::Subject;
use self::workload::{STATIC_VALUE_LEN, Shape, Workload};

const NODES: u16 = 3;
/// The time between chores, and the length of the first and last periods that we compare. Short
/// runs use less.
const PERIOD_MAX: Duration = Duration::from_secs(60);
const PERIODS_MIN: u32 = 6;
/// How much longer than `--minutes` a run may take, if its chores are late.
const OVERTIME_MAX: Duration = Duration::from_secs(120);
const SAMPLES_PER_PERIOD: u32 = 6;
/// Samples per workload. Long runs sample less often to stay within this.
const SAMPLES_MAX: u32 = 2000;
/// How often to read the nodes' memory usage.
const WATCH_EVERY: Duration = Duration::from_millis(100);
const CHORES: [Chore; 3] = [Chore::Backup, Chore::Restart, Chore::Replace];

/// Check that queues, caches and watchers don't slow down over time.
///
/// Runs all workloads concurrently, each on its own cluster of three durable nodes, with each
/// node's memory limited by a cgroup. Every minute it takes a backup, restarts a node, or replaces
/// one. Files go to $TMPDIR, which must be on a disk.
///
/// The run fails if a node dies, if an operation gets a wrong reply or none, or if an operation
/// takes over 1.3 times as much CPU time in the last minute as in the first.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exits with code 1 if the run fails. Ctrl-C ends it early and checks the data so \
                  far.\n\nExamples:\n  sudo target/release/lab bench aging --out aging\n  sudo \
                  target/release/lab bench aging --workloads queue --other-mb 4000\n  hovercraft \
                  bench aging --minutes 600 --memory-mib 0    ten hours, without root"
)]
pub(crate) struct Args {
    /// Workloads to run [default: all].
    #[arg(long, value_enum, value_name = "NAME,...", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Duration in minutes, 0.1 to 1000000.
    #[arg(long, value_name = "MINUTES", default_value = "15", value_parser = parse_minutes)]
    minutes: Duration,
    /// Operations per second of each workload, such as 2k.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, default_value = "1k")]
    rate: f64,
    /// Number of rows that each workload keeps, at least 1000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100_000,
        value_parser = clap::value_parser!(u64).range(1000..=1 << 32)
    )]
    rows: u64,
    /// Amount of static data stored alongside each workload, in MB.
    #[arg(long, value_name = "MB", default_value_t = 0)]
    other_mb: u32,
    /// Memory limit per node in MiB, including its page cache, or 0 for none. A limit requires
    /// root.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    memory_mib: u32,
    /// Durability of acknowledged writes: os or sync.
    #[arg(long, value_enum, default_value = "sync", hide_possible_values = true)]
    durability: DurabilityArg,
    /// Write aging.json and aging.svg to this directory, and update them during the run.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object at the end.
    #[arg(long)]
    json: bool,
}

impl Args {
    fn period(&self) -> Duration {
        (self.minutes / PERIODS_MIN).min(PERIOD_MAX)
    }

    fn memory_bytes(&self) -> Option<u64> {
        match self.memory_mib {
            0 => None,
            mib => Some(u64::from(mib) << 20),
        }
    }

    fn describe(&self) -> String {
        let memory = match self.memory_mib {
            0 => "no memory limit".to_owned(),
            mib => format!("{mib} MiB per node"),
        };
        format!(
            "{NODES} nodes per workload, {memory}; {} operations/s on {} rows plus {} MB of static \
             data, for {:.1} minutes",
            group_digits(self.rate as u64),
            group_digits(self.rows),
            self.other_mb,
            self.minutes.as_secs_f64() / 60.0,
        )
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if args.durability == DurabilityArg::Memory {
        return Err(Failure::usage(
            "--durability memory keeps no state on disk; choose os or sync",
        ));
    }

    let mut controller = None;
    if args.memory_bytes().is_some() {
        controller
            .insert(Controller::find(Resource::Memory)?)
            .remove_orphans();
    }

    let mut run = Run {
        args,
        machine: Machine::current(),
        events: Events::listen()?,
        bar: progress::bar("filling"),
        subjects: Vec::new(),
    };
    if !args.json {
        say(format_args!("{}\n{}\n", run.machine, args.describe()));
    }

    if !run.start(controller.as_ref())? || !run.await_fill()? {
        return Ok(ExitCode::from(EXIT_FAILED));
    }
    run.age()?;
    run.conclude()
}

struct Run<'a> {
    args: &'a Args,
    machine: Machine,
    events: Events,
    bar: ProgressBar,
    subjects: Vec<Subject>,
}

impl Run<'_> {
    /// Starts the clusters. Like `await_fill` and `watch`, returns `false` if interrupted.
    fn start(&mut self, controller: Option<&Controller>) -> Result<bool, Failure> {
        let args = self.args;
        // A node starts outside its cgroup, so it can't detect the limit itself.
        let group = GroupArgs::new(ModeArg::Hovercraft, NODES, args.durability)
            .with_memory(args.memory_bytes());
        let static_rows = u64::from(args.other_mb) * 1_000_000 / STATIC_VALUE_LEN as u64;
        let shape = Shape {
            rows: args.rows,
            static_rows,
            rate: args.rate,
        };

        let workloads = if args.workloads.is_empty() {
            Workload::value_variants()
        } else {
            &args.workloads
        };
        for workload in workloads {
            let limit = controller.zip(args.memory_bytes());
            let Some(subject) = Subject::start(*workload, shape, group, limit, &self.events)?
            else {
                return Ok(false);
            };
            self.subjects.push(subject);
        }
        Ok(true)
    }

    fn await_fill(&mut self) -> Result<bool, Failure> {
        loop {
            let filled = self
                .subjects
                .iter()
                .map(Subject::filled)
                .fold(1.0, f64::min);
            self.bar.set_share(filled);
            // A node that's still catching up from the fill would inflate the first minute's cost.
            if filled >= 1.0 && self.subjects.iter().all(Subject::is_settled) {
                return Ok(true);
            }
            if !self.watch()? {
                return Ok(false);
            }
        }
    }

    /// Measures until the time is up and each cluster has done each chore. The first and last
    /// periods are free of chores.
    fn age(&mut self) -> Result<(), Failure> {
        let duration = self.args.minutes;
        let period = self.args.period();
        let sample_every = (period / SAMPLES_PER_PERIOD).max(duration / SAMPLES_MAX);
        self.bar.set_name("aging".to_owned());

        let clock = Clock::new();
        let start = clock.now();
        let mut sample_at = Duration::ZERO;
        let mut end = duration;
        let mut chores_started = vec![0; self.subjects.len()];
        let mut has_chores = true;
        loop {
            let elapsed = clock.now().since(start);
            self.bar.set_share(elapsed.div_duration_f64(end));
            if elapsed >= sample_at || elapsed >= end {
                sample_at += sample_every;
                for subject in &mut self.subjects {
                    subject.sample(elapsed);
                }
                if has_chores {
                    // On a slow machine, one chore delays the next. Stopping on time would skip
                    // the last ones, or count their cost as aging.
                    end = (elapsed + period).clamp(duration, duration + OVERTIME_MAX);
                }
                if elapsed >= end {
                    return Ok(());
                }
                if elapsed >= sample_every {
                    self.save(&[])?;
                }
                if elapsed + 2 * period <= duration {
                    let due = elapsed.div_duration_f64(period) as usize;
                    self.start_chores(&mut chores_started, due)?;
                } else if chores_started.iter().any(|count| *count < CHORES.len()) {
                    self.start_chores(&mut chores_started, CHORES.len())?;
                } else if has_chores {
                    has_chores = !self.subjects.iter().all(Subject::is_settled);
                }
            }
            if !self.watch()? {
                return Ok(());
            }
        }
    }

    /// Starts the next chore in one cluster that has had fewer than `due`. Clusters take turns so
    /// that they interfere less with each other.
    fn start_chores(&mut self, started: &mut [usize], due: usize) -> Result<(), Failure> {
        for (subject, count) in self.subjects.iter_mut().zip(started) {
            if *count >= due {
                continue;
            }
            let node = (*count + *count / CHORES.len()) as u16 % NODES + 1;
            if subject.start_chore(CHORES[*count % CHORES.len()], node)? {
                *count += 1;
                break;
            }
        }
        Ok(())
    }

    /// Checks on the clusters, then waits for [`WATCH_EVERY`].
    fn watch(&mut self) -> Result<bool, Failure> {
        for subject in &mut self.subjects {
            subject.watch()?;
        }
        Ok(self.events.wait(WATCH_EVERY) != Some(Event::Stop))
    }

    fn conclude(self) -> Result<ExitCode, Failure> {
        let period = self.args.period();
        let mut checks = Vec::new();
        for subject in &self.subjects {
            checks.extend(subject.history().checks(period));
            let passed = subject.is_settled();
            let says = if passed {
                "all nodes are ready"
            } else {
                "a backup, restart or join has not finished"
            };
            checks.push(Check {
                name: "chores",
                passed,
                says: format!("{}: {says}", subject.history().workload()),
            });
        }
        self.save(&checks)?;

        self.bar.clear();
        let failed = Vec::from_iter(checks.iter().filter(|check| !check.passed));
        if self.args.json {
            say(self.document(&checks));
        } else {
            say(TABLE_HEAD);
            for subject in &self.subjects {
                say(subject.history().row(period));
            }
            for subject in &self.subjects {
                if let Some(warning) = subject.history().warning() {
                    say(format_args!("WARNING {warning}"));
                }
            }
            for check in &failed {
                say(format_args!("FAILED  {}", check.says));
            }
        }

        if !failed.is_empty() {
            return Ok(ExitCode::from(EXIT_FAILED));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn document(&self, checks: &[Check]) -> Value {
        let workloads = Vec::from_iter(self.subjects.iter().map(Subject::history));
        json_report(
            &self.machine,
            json!({ "load": self.args.describe(), "checks": checks, "workloads": workloads }),
        )
    }

    /// Writes the `--out` files. `checks` is empty until the run is over.
    fn save(&self, checks: &[Check]) -> Result<(), Failure> {
        let Some(directory) = &self.args.out else {
            return Ok(());
        };
        let histories = Vec::from_iter(self.subjects.iter().map(Subject::history));
        save_report(
            directory,
            "aging",
            &self.document(checks),
            report::chart(&histories),
        )
    }
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_secs(6)..=Duration::from_hours(10_000);
    parse_duration(text, Duration::from_mins(1), allowed)
}
