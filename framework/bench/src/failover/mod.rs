//! `hovercraft bench failover`: how long clients go unanswered when the leader or aggregator fails.

mod distribution;
mod group;
mod increments;
mod kind;
mod phases;
mod repetition;
mod report;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_commands::output::{EXIT_FAILED, Failure, say};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use r2p2_udp::Clock;
use serde_json::json;

use self::group::Group;
pub use self::group::wait;
use self::increments::Load;
use self::kind::FaultKind;
use self::repetition::{Plan, Repetition};
use self::report::Row;
use super::datapaths::{Datapaths, RingShare};
use super::placement::PlacementArgs;
use super::system::GroupArgs;
use super::{hosted, progress};

/// Measure how long clients go without a reply when the leader fails.
///
/// Starts a local cluster under constant load. Each repetition kills, stops, pauses or shuts down
/// the leader, or kills the aggregator, then waits until every node is a voter again and has caught
/// up. If the service has a counter, every operation increments it, which reveals increments that
/// were lost or executed twice.
///
/// Linux takes 0.1 ms per MiB to free a killed process's memory, on a core that the other nodes
/// need. That wouldn't affect nodes on separate machines, so the logs are kept short here
/// (--snapshot-mib).
#[derive(clap::Args, Debug)]
#[command(mut_arg("snapshot_mib", |snapshot_mib| snapshot_mib.default_value("4")))]
#[command(
    after_help = "Table columns, in ms:\n  answered      from the fault to the first \
                  reply to an operation sent after it\n  silence       longest time without any \
                  reply\n  before        longest time without any reply before the fault: this \
                  machine's baseline\n  slowest       slowest operation of each \
                  repetition\n  of which      phases of `answered`, as reported by the new \
                  leader\n\nA false alarm is an unnecessary election, for example after the \
                  leader pauses briefly.\n\nFollowers remember a `pause`, and wait three \
                  times as long for the next `silence`. Use\n--kinds silence to measure a silence \
                  on machines that do not stall.\n\nCtrl-C stops the benchmark and prints the \
                  results so far.\n\nExit code 1 if an increment was lost or executed twice, or \
                  if the cluster did not answer again.\n\nExamples:\n  hovercraft bench \
                  failover\n  hovercraft bench failover --kinds crash --repetitions 100 --rate \
                  20k --out bench/failover\n  hovercraft bench failover --mode hovercraft++ \
                  --nodes 5"
)]
pub struct Args {
    /// Faults to inject, separated by commas [default: all that apply to the mode].
    #[arg(long, value_enum, value_delimiter = ',')]
    kinds: Vec<FaultKind>,
    /// Number of repetitions of each fault, 1 to 100000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u64).range(1..=100_000)
    )]
    repetitions: u64,
    /// Offered load in operations per second, such as 10k.
    #[arg(long, value_name = "RATE", value_parser = super::parse_rate, default_value = "10k")]
    rate: f64,
    /// Duration of the `pause` fault, in ms, 1 to 10000.
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 15,
        value_parser = clap::value_parser!(u64).range(1..=10_000)
    )]
    pause_ms: u64,
    #[command(flatten)]
    group: GroupArgs,
    /// Use this datapath, and give each process its own network namespace; needs root.
    ///
    /// Clients use the same datapath unless another follows a colon, as in xdp:linux.
    #[arg(long, value_name = "NODES[:CLIENTS]", conflicts_with = "portable")]
    datapath: Option<Datapaths>,
    /// CPU placement.
    #[command(flatten)]
    placement: PlacementArgs,
    /// Also write failover.json and failover.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs `bench failover`.
pub fn run(args: &Args) -> Result<ExitCode, Failure> {
    let kinds = args.kinds()?;
    if args.datapath.is_some() {
        check_namespace_support()?;
    }
    let machine = Machine::current();
    let events = Events::listen()?;
    let clock = Clock::new();
    let load = Load::select()?;
    let mut group = Group::start(
        args.group,
        args.datapath.as_ref(),
        load.service(),
        &args.placement,
        &events,
        clock,
    )?;
    let name = group.name();
    let plan = Plan {
        load,
        clock,
        rate: args.rate,
        pause: Duration::from_millis(args.pause_ms),
        placement: &args.placement,
    };
    let bar = progress::bar(name.clone());
    let total_repetitions = args.repetitions * kinds.len() as u64;
    bar.set_length(total_repetitions);

    let start = clock.now();
    let mut repetitions = Vec::new();
    let mut elections_while_healing = 0;
    group.heal()?;
    // Discard the elections from startup.
    group.take_new_elections();

    // Interleave the faults, so that noise on the machine affects them all alike.
    for number in 0..total_repetitions {
        let kind = kinds[(number % kinds.len() as u64) as usize];
        bar.set_message(kind.name());
        let outcome = group.heal().and_then(|leader| {
            elections_while_healing += group.take_new_elections();
            plan.run(&mut group, leader, kind, number)
        });
        match outcome {
            Ok(repetition) => repetitions.push(repetition),
            // The results so far may have taken hours, so report them even if interrupted.
            Err(failure) if failure.is_interrupted() && !repetitions.is_empty() => break,
            Err(failure) => return Err(failure),
        }
        bar.inc();
    }
    bar.clear();

    let hours = clock.now().since(start).as_secs_f64() / 3600.0;
    let rings = group.verify_rings()?;
    group.cluster.stop(&events);

    let results = Results {
        rows: kinds
            .iter()
            .map(|kind| Row::new(*kind, &repetitions))
            .collect(),
        name,
        load,
        repetitions,
        elections_while_healing,
        hours,
        rings,
    };
    results.report(args, &machine)
}

impl Args {
    /// The faults to inject, checked against the cluster's size and mode.
    fn kinds(&self) -> Result<Vec<FaultKind>, Failure> {
        let mode = self.group.mode;
        if self.group.nodes() < 3 {
            return Err(
                Failure::usage("fewer than 3 nodes cannot survive the failure of one")
                    .todo("Use --nodes 3 or more."),
            );
        }
        if self.kinds.is_empty() {
            return Ok(FaultKind::all(mode).collect());
        }
        if self.kinds.iter().any(|kind| !kind.is_possible_in(mode)) {
            return Err(Failure::usage("only mode hovercraft++ has an aggregator")
                .todo("Add --mode hovercraft++, or remove `aggregator` from --kinds."));
        }
        Ok(self.kinds.clone())
    }
}

struct Results {
    name: String,
    load: Load,
    rows: Vec<Row>,
    repetitions: Vec<Repetition>,
    /// Elections between repetitions, which are all false alarms.
    elections_while_healing: u64,
    hours: f64,
    rings: Option<RingShare>,
}

impl Results {
    /// Prints and saves the results.
    fn report(&self, args: &Args, machine: &Machine) -> Result<ExitCode, Failure> {
        let passed = self.repetitions.iter().all(|repetition| {
            repetition.outage.is_some() && repetition.lost == 0 && repetition.doubled == 0
        });
        let results = json!({
            "system": self.name,
            "rate_ops_s": args.rate,
            "pause_ms": args.pause_ms,
            "placement": args.placement.describe(),
            "rings": self.rings,
            "good": passed,
            "kinds": self.rows,
            "hours": self.hours,
            "false_alarms": self.false_alarms(),
            "false_alarms_while_healing": self.elections_while_healing,
            "repetitions": self.repetitions,
        });
        let document = super::json_report(machine, results);

        if let Some(directory) = &args.out {
            let title = format!("{}, {:.0} operations/s", self.name, args.rate);
            super::save_report(
                directory,
                "failover",
                &document,
                report::chart(&title, &self.rows),
            )?;
        }
        if args.json {
            say(document);
        } else {
            say(format_args!("{machine}"));
            self.print(args);
        }

        Ok(if passed {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(EXIT_FAILED)
        })
    }

    fn print(&self, args: &Args) {
        say(format_args!(
            "{}; {:.0} operations/s; {}",
            self.name,
            args.rate,
            args.placement.describe()
        ));
        say(report::table(&self.rows));
        if let Some(phases) = report::phase_table(&self.rows) {
            say(phases);
        }

        say(format_args!(
            "false alarms: {} in {:.2} hours",
            self.false_alarms(),
            self.hours
        ));
        if let Some(rings) = self.rings {
            say(format_args!(
                "rings: {:.1} % of the datagrams that the nodes received, {:.1} % of those they \
                 sent",
                rings.received * 100.0,
                rings.transmitted * 100.0
            ));
        }
        if self.load.has_counter() {
            say(report::increments_summary(&self.repetitions));
        }
    }

    fn false_alarms(&self) -> u64 {
        self.elections_while_healing + self.rows.iter().map(|row| row.false_alarms).sum::<u64>()
    }
}

fn check_namespace_support() -> Result<(), Failure> {
    hovercraft_platform::require_linux("--datapath").map_err(Failure::usage)?;
    if hovercraft_platform::process::own_uid() != 0 {
        return Err(Failure::new("--datapath needs root")
            .means("It gives each process a network namespace, and removes them afterwards.")
            .todo("Run the command with sudo, or leave out --datapath."));
    }
    hosted::check_tools(None)
}
