//! `hovercraft bench compare`: measures modes and cluster sizes under the same load.

mod rows;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{EXIT_FAILED, Failure, Table, pluralize, say, tell};
use hovercraft_commands::processes::Events;
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Requirements;
use r2p2_udp::Provider;
use serde_json::{Value, json};

pub use self::rows::Row;
use super::load::LoadArgs;
use super::placement::PlacementArgs;
use super::progress;
use super::spread::Spread;
use super::system::{GroupArgs, System};
use super::trial::{Bench, Trial};
use crate::chart::{self, Labels};

/// Compare modes and cluster sizes under the same load: throughput, latency, cost per operation.
///
/// The systems take turns over several rounds, so that noise on the machine affects them all alike.
/// Each cell is the median over the rounds. A latency is marked with ~ if every round failed a
/// check.
///
/// Each system is also measured with one client, one operation in flight and everything on a single
/// core, because cross-core wakeups would otherwise dominate the result.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench compare                             three modes \
                  with 3 nodes\n  hovercraft bench compare --nodes 3,5,7 --out bench/nodes\n  \
                  hovercraft bench compare --clients 1 --window 1      latency without queueing"
)]
pub struct Args {
    /// Modes to compare, separated by commas.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values = ["unreplicated", "raft", "hovercraft"]
    )]
    modes: Vec<ModeArg>,
    /// Cluster sizes to compare, separated by commas; each 1 to 9 nodes.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "3",
        value_parser = clap::value_parser!(u16).range(1..=9)
    )]
    pub nodes: Vec<u16>,
    /// Durability levels to compare, separated by commas. An unreplicated node is always in memory.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "sync")]
    durability: Vec<DurabilityArg>,
    /// Also measure each system without authentication and encryption.
    #[arg(long)]
    insecure: bool,
    /// Do not measure each system again with the `portable` datapath.
    #[arg(long)]
    no_portable: bool,
    /// Offered load in operations per second, such as 20k; the same for all systems (open loop).
    #[arg(long, value_name = "RATE", value_parser = super::parse_rate, conflicts_with = "window")]
    rate: Option<f64>,
    /// Operations that each client keeps in flight, 1 to 1024 (closed loop) [default: 4, unless
    /// --rate is given].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1024))]
    window: Option<u64>,
    /// Number of rounds, 1 to 100.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    rounds: u32,
    /// Duration of each single-core run, in seconds; 0 skips them.
    #[arg(long, value_name = "SECONDS", value_parser = super::parse_seconds, default_value = "0.5")]
    one_core: Duration,
    /// Operations and clients.
    #[command(flatten)]
    pub load: LoadArgs,
    /// CPU placement.
    #[command(flatten)]
    pub placement: PlacementArgs,
    /// Also write compare.json, costs.svg and throughput.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Additional measurements to include in a report.
#[derive(Default)]
pub struct Extras {
    /// Extra fields for the JSON results.
    pub json: Vec<(&'static str, Value)>,
    /// A table to print first.
    pub before: Option<Table>,
    /// Named reference CPU times in µs. Each system's CPU time is also shown as a multiple of
    /// these.
    pub baselines: Vec<(&'static str, Option<f64>)>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    args.load.check()?;
    let machine = Machine::current();
    let events = Events::listen()?;
    let Some(rows) = measure(args, &events)? else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };
    report(args, &machine, &rows, Extras::default())
}

/// Measures all systems. Returns `None` if interrupted.
pub fn measure(args: &Args, events: &Events) -> Result<Option<Vec<Row>>, Failure> {
    let pace = args.pace();
    let new_bench = |load, placement| Bench {
        load,
        placement,
        events,
        demands: Requirements::default(),
    };
    let (single_core_load, single_core_placement) = args.single_core_options();
    let mut passes = vec![(new_bench(&args.load, &args.placement), pace)];
    // Pinning needs Linux.
    if !args.one_core.is_zero() && hovercraft_platform::has_linux() {
        passes.push((
            new_bench(&single_core_load, &single_core_placement),
            Pace::Closed { window: 1 },
        ));
    }

    let systems = args.systems();
    // Indexed by system, then by pass: the full load first, the single-core load second.
    let mut trials = vec![<[Vec<Trial>; 2]>::default(); systems.len()];
    let bar = progress::bar("");
    for round in 1..=args.rounds {
        for (group, system_trials) in systems.iter().zip(&mut trials) {
            for ((bench, pace), pass_trials) in passes.iter().zip(system_trials) {
                let service = args.load.node_command()?;
                let Some(system) =
                    System::start(*group, service, bench.placement, bench.load, events)?
                else {
                    return Ok(None);
                };
                bar.set_name(format!("round {round} of {}: {}", args.rounds, system.name));
                bench.preload(&system, &bar)?;
                pass_trials.push(bench.run(&system, *pace, 1, &bar)?);
                system.stop(events);
            }
        }
    }
    bar.clear();

    let rows = trials
        .into_iter()
        .map(|[loaded, single_core]| Row::new(loaded, single_core));
    Ok(Some(rows.collect()))
}

/// Prints the results and writes the `--out` files.
pub fn report(
    args: &Args,
    machine: &Machine,
    rows: &[Row],
    extras: Extras,
) -> Result<ExitCode, Failure> {
    let pace = args.pace();
    let mut results = json!({
        "load": args.load.json(),
        "pace": pace,
        "placement": args.placement.describe(),
        "systems": rows,
    });
    for (name, value) in extras.json {
        results[name] = value;
    }
    let document = super::json_report(machine, results);

    if let Some(directory) = &args.out {
        super::write_atomically(&directory.join("compare.json"), &format!("{document:#}\n"))?;
        for (name, svg) in [
            ("costs.svg", args.costs_chart(rows)),
            ("throughput.svg", args.throughput_chart(rows)),
        ] {
            match svg {
                Ok(svg) => super::write_atomically(&directory.join(name), &svg)?,
                Err(error) => tell(format_args!("cannot draw {name}: {error}")),
            }
        }
    }

    if args.json {
        say(document);
        return Ok(ExitCode::SUCCESS);
    }

    say(format_args!("{machine}"));
    say(format_args!(
        "{}; {pace}; {}; {} of {} s",
        args.load.describe(),
        args.placement.describe(),
        pluralize(args.rounds.into(), "round"),
        args.load.duration.as_secs_f64()
    ));

    let tables = rows::tables(rows, &extras.baselines);
    for table in extras.before.into_iter().chain(tables) {
        say(format_args!("\n{table}"));
    }
    if let Some(doubts) = rows::uncertainty_note(rows) {
        say(format_args!("\n{doubts}"));
    }
    Ok(ExitCode::SUCCESS)
}

impl Args {
    fn pace(&self) -> Pace {
        self.load.pace(self.rate, self.window)
    }

    fn single_core_options(&self) -> (LoadArgs, PlacementArgs) {
        let load = LoadArgs {
            clients: 1,
            load_threads: 1,
            warm_up: self.one_core / 4,
            duration: self.one_core,
            ..self.load.clone()
        };
        (load, self.placement.pinned_to_one_core())
    }

    fn systems(&self) -> Vec<GroupArgs> {
        let mut systems = Vec::new();
        let add_portable = !self.no_portable && Provider::default().name() != Provider::PORTABLE;

        for &mode in &self.modes {
            for &nodes in &self.nodes {
                for &durability in &self.durability {
                    let system = match mode {
                        ModeArg::Unreplicated => GroupArgs::new(mode, 1, DurabilityArg::Memory),
                        _ => GroupArgs::new(mode, nodes, durability),
                    };
                    let mut add = |system| {
                        if !systems.contains(&system) {
                            systems.push(system);
                        }
                    };

                    add(system);
                    if self.insecure {
                        add(GroupArgs {
                            insecure: true,
                            ..system
                        });
                    }
                    if add_portable {
                        add(GroupArgs {
                            portable: true,
                            ..system
                        });
                    }
                }
            }
        }
        systems
    }

    fn costs_chart(&self, rows: &[Row]) -> Result<String, chart::ChartError> {
        let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
        let median_series = |name: &str, value: fn(&Row) -> Option<Spread>| {
            let values = rows.iter().map(|row| Some(value(row)?.median));
            (name.to_owned(), values.collect())
        };
        let series = [
            median_series("leader", |row| row.leader_us),
            median_series("busiest node", |row| row.busiest_us),
            median_series("all nodes", |row| row.all_us),
        ];

        let title = format!("Cost per operation: {}", self.load.describe());
        let labels = Labels {
            title: &title,
            x: "",
            y: "CPU time per operation, µs",
        };
        chart::bars(labels, &names, &series)
    }

    fn throughput_chart(&self, rows: &[Row]) -> Result<String, chart::ChartError> {
        let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
        let series = [(
            "replies".to_owned(),
            rows.iter().map(|row| Some(row.rate.median)).collect(),
        )];

        let title = format!("Throughput: {}", self.load.describe());
        let labels = Labels {
            title: &title,
            x: "",
            y: "replies per second",
        };
        chart::bars(labels, &names, &series)
    }
}
