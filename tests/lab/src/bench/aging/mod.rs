//! `cargo lab bench aging`: whether clusters keep the speed and the size of their first minute.
//! docs/operations/measuring.md defines the figures.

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
use hovercraft_bench::{document, parse_rate, save};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{EXIT_FAILED, Failure, grouped, say};
use hovercraft_commands::processes::{Event, Events};
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Check;
use r2p2_udp::Clock;
use serde_json::{Value, json};

use self::chore::Chore;
pub(crate) use self::jobs::Jobs;
use self::report::TABLE_HEAD;
use self::subject::Subject;
use self::workload::{OTHER_VALUE_LEN, Shape, Workload};

const NODES: u16 = 3;
/// Length of the first and the last period, which are compared, and the time between two chores. A
/// short run has shorter periods.
const PERIOD_MAX: Duration = Duration::from_secs(60);
const PERIODS_MIN: u32 = 6;
const SAMPLES_PER_PERIOD: u32 = 6;
/// Maximum number of samples of one workload. A long run has longer intervals.
const SAMPLES_MAX: u32 = 2000;
/// Interval at which the memory of the nodes is read.
const WATCH_EVERY: Duration = Duration::from_millis(100);
const CHORES: [Chore; 3] = [Chore::Backup, Chore::Restart, Chore::Replace];

/// Check that queues, caches and watchers keep the speed of their first minute.
///
/// Runs each workload on its own cluster of three durable nodes, all at the same time, with a
/// cgroup that limits each node's memory. Every minute it takes a backup, restarts a node, or
/// replaces one. The files are in $TMPDIR, which must be on a disk.
///
/// The run fails if a node dies, if an operation gets a wrong reply or none, or if an operation
/// takes over 1.3 times as much CPU time in the last minute as in the first.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the run fails. Ctrl-C ends it early; the data so far is \
                  judged.\n\nExamples:\n  sudo target/release/lab bench aging --out aging\n  sudo \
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
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1000..=1 << 32))]
    rows: u64,
    /// Data that lies beside each workload and never changes, in MB.
    #[arg(long, value_name = "MB", default_value_t = 0)]
    other_mb: u32,
    /// Memory of each node in MiB, including its page cache; 0 for no limit. A limit needs root.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    memory_mib: u32,
    /// Failures that an acknowledged write survives: os or sync.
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
        (self.memory_mib > 0).then_some(u64::from(self.memory_mib) << 20)
    }

    fn describe(&self) -> String {
        let memory = match self.memory_mib {
            0 => "no limit on memory".to_owned(),
            mib => format!("{mib} MiB per node"),
        };
        format!(
            "{NODES} nodes for each workload, {memory}; {} operations/s on {} rows beside {} MB, \
             for {:.1} minutes",
            grouped(self.rate as u64),
            grouped(self.rows),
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
    let controller = args
        .memory_bytes()
        .map(|_| Controller::find(Resource::Memory))
        .transpose()?;
    controller.iter().for_each(Controller::remove_orphans);

    let mut run = Run {
        args,
        machine: Machine::this(),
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
    /// Starts the clusters. Like the following steps, it returns false if the user interrupts it.
    fn start(&mut self, controller: Option<&Controller>) -> Result<bool, Failure> {
        let args = self.args;
        // A node starts outside its cgroup, and so cannot find this limit by itself.
        let group = GroupArgs::new(ModeArg::Hovercraft, NODES, args.durability)
            .with_memory(args.memory_bytes());
        let other_rows = u64::from(args.other_mb) * 1_000_000 / OTHER_VALUE_LEN as u64;
        let shape = Shape {
            rows: args.rows,
            other_rows,
            rate: args.rate,
        };

        let workloads = if args.workloads.is_empty() {
            Workload::value_variants()
        } else {
            &args.workloads
        };
        for workload in workloads {
            match Subject::start(
                *workload,
                shape,
                group,
                controller.zip(args.memory_bytes()),
                &self.events,
            )? {
                Some(subject) => self.subjects.push(subject),
                None => return Ok(false),
            }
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
            // A node that has fallen behind during the fill would make the first minute look
            // expensive.
            if filled >= 1.0 && self.subjects.iter().all(Subject::is_settled) {
                return Ok(true);
            }
            if !self.watch()? {
                return Ok(false);
            }
        }
    }

    /// Measures until the time is over. The first and the last period have no chores.
    fn age(&mut self) -> Result<(), Failure> {
        let duration = self.args.minutes;
        let period = self.args.period();
        let sample_every = (period / SAMPLES_PER_PERIOD).max(duration / SAMPLES_MAX);
        self.bar.set_name("aging".to_owned());

        let clock = Clock::new();
        let start = clock.now();
        let mut sample_at = Duration::ZERO;
        let mut chores_started = vec![0; self.subjects.len()];
        loop {
            let elapsed = clock.now().since(start);
            self.bar.set_share(elapsed.div_duration_f64(duration));
            if elapsed >= sample_at || elapsed >= duration {
                sample_at += sample_every;
                self.subjects
                    .iter_mut()
                    .for_each(|subject| subject.sample(elapsed));
                if elapsed >= duration {
                    return Ok(());
                }
                if elapsed >= sample_every {
                    self.save(&[])?;
                }
                if elapsed + 2 * period <= duration {
                    self.start_chores(
                        &mut chores_started,
                        elapsed.div_duration_f64(period) as usize,
                    )?;
                }
            }
            if !self.watch()? {
                return Ok(());
            }
        }
    }

    /// Starts the next chore in one of the clusters that have had fewer than `due`. Clusters take
    /// turns, so that they disturb each other less.
    fn start_chores(&mut self, started: &mut [usize], due: usize) -> Result<(), Failure> {
        for (subject, count) in self
            .subjects
            .iter_mut()
            .zip(started)
            .filter(|(_, count)| **count < due)
        {
            let node = (*count + *count / CHORES.len()) as u16 % NODES + 1;
            if subject.start_chore(CHORES[*count % CHORES.len()], node)? {
                *count += 1;
                break;
            }
        }
        Ok(())
    }

    /// Watches the clusters for a moment.
    fn watch(&mut self) -> Result<bool, Failure> {
        self.subjects.iter_mut().try_for_each(Subject::watch)?;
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
            self.subjects
                .iter()
                .for_each(|subject| say(subject.history().row(period)));
            for warning in self
                .subjects
                .iter()
                .filter_map(|subject| subject.history().warning())
            {
                say(format_args!("WARNING {warning}"));
            }
            failed
                .iter()
                .for_each(|check| say(format_args!("FAILED  {}", check.says)));
        }
        Ok(if failed.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(EXIT_FAILED)
        })
    }

    fn document(&self, checks: &[Check]) -> Value {
        let workloads = Vec::from_iter(self.subjects.iter().map(Subject::history));
        document(
            &self.machine,
            json!({ "load": self.args.describe(), "checks": checks, "workloads": workloads }),
        )
    }

    /// Writes the files of `--out`. `checks` is empty until the run has ended.
    fn save(&self, checks: &[Check]) -> Result<(), Failure> {
        let Some(directory) = &self.args.out else {
            return Ok(());
        };
        let histories = Vec::from_iter(self.subjects.iter().map(Subject::history));
        save(
            directory,
            "aging",
            &self.document(checks),
            report::chart(&histories),
        )
    }
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text
        .parse::<f64>()
        .ok()
        .filter(|minutes| (0.1..=1e6).contains(minutes));
    Ok(Duration::from_secs_f64(
        60.0 * minutes.ok_or("expected minutes from 0.1 to 1000000")?,
    ))
}
