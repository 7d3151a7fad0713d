//! `hovercraft bench compare`: measures several modes and cluster sizes in turn under the same
//! load.

mod rows;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{EXIT_FAILED, Failure, Table, counted, say, tell};
use hovercraft_commands::processes::Events;
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Demands;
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
/// The systems take turns for several rounds, so that a disturbance of the machine affects all of
/// them. Each cell is the median of the rounds. A latency begins with ~ if it is uncertain, because
/// every round failed a check.
///
/// Each system also serves one client with one operation in flight, with everything on a single
/// core. With more cores, wake-ups across cores would take longer than everything else and hide it.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench compare                             three modes \
                  with 3 nodes\n  hovercraft bench compare --nodes 3,5,7 --out bench/nodes\n  \
                  hovercraft bench compare --clients 1 --window 1      latency without queueing"
)]
pub struct Args {
    /// Modes to compare, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["unreplicated", "raft", "hovercraft"])]
    modes: Vec<ModeArg>,
    /// Cluster sizes to compare, separated by commas; each 1 to 9 nodes.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "3", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Vec<u16>,
    /// Durabilities to compare, separated by commas: the failures that an acknowledged write
    /// survives.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "memory")]
    durability: Vec<DurabilityArg>,
    /// Also measure each system without authentication and encryption.
    #[arg(long)]
    insecure: bool,
    /// Do not measure each system again with the datapath `portable`.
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
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of the single-core run of each system in each round, in seconds; 0 skips it.
    #[arg(long, value_name = "SECONDS", value_parser = super::parse_seconds, default_value = "0.5")]
    one_core: Duration,
    /// Operations and clients.
    #[command(flatten)]
    pub load: LoadArgs,
    /// Cores of the nodes and of the load.
    #[command(flatten)]
    pub placement: PlacementArgs,
    /// Also write compare.json, costs.svg and throughput.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Measurements that a report shows beside those of the systems.
#[derive(Default)]
pub struct Extras {
    /// Further members of the results in the JSON document.
    pub json: Vec<(&'static str, Value)>,
    /// A table to print before the tables of the compared systems.
    pub before: Option<Table>,
    /// A table to print after the tables of the compared systems.
    pub after: Option<Table>,
    /// Reference processor times, as (name, µs if known). The report shows each system's processor
    /// time as a multiple of each reference.
    pub baselines: Vec<(&'static str, Option<f64>)>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    args.load.check()?;
    let machine = Machine::this();
    let events = Events::listen()?;
    let Some(rows) = measure(args, &events)? else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };
    report(args, &machine, &rows, Extras::default())
}

/// Measures all systems. `None` if this program is asked to end.
pub fn measure(args: &Args, events: &Events) -> Result<Option<Vec<Row>>, Failure> {
    let pace = args.pace();
    let bench = |load, placement| Bench {
        load,
        placement,
        events,
        demands: Demands::default(),
    };
    let (lone_load, lone_place) = args.on_one_core();
    let mut passes = vec![(bench(&args.load, &args.placement), pace)];
    // Only Linux can keep processes on one core.
    if !args.one_core.is_zero() && hovercraft_platform::has_linux() {
        passes.push((bench(&lone_load, &lone_place), Pace::Closed { window: 1 }));
    }
    let systems = args.systems();
    // Per system: the trials under the load, then those with one client on one core.
    let mut trials: Vec<[Vec<Trial>; 2]> = vec![<[Vec<Trial>; 2]>::default(); systems.len()];
    let bar = progress::bar("");
    for round in 1..=args.rounds {
        for (group, trials) in systems.iter().zip(&mut trials) {
            for ((bench, pace), trials) in passes.iter().zip(trials) {
                let service = args.load.service()?;
                let Some(system) =
                    System::start(*group, service, bench.placement, bench.load, events)?
                else {
                    return Ok(None);
                };
                bar.set_name(format!("round {round} of {}: {}", args.rounds, system.name));
                bench.fill(&system, &bar)?;
                trials.push(bench.run(&system, *pace, 1, &bar)?);
                system.stop(events);
            }
        }
    }
    bar.clear();
    Ok(Some(
        trials
            .into_iter()
            .map(|[loaded, lone]| Row::new(loaded, lone))
            .collect(),
    ))
}

/// Prints the results, and writes the files of `--out`.
pub fn report(
    args: &Args,
    machine: &Machine,
    rows: &[Row],
    extras: Extras,
) -> Result<ExitCode, Failure> {
    let pace = args.pace();
    let mut results = json!({ "load": args.load.json(), "pace": pace, "placement": args.placement.describe(), "systems": rows });
    for (name, value) in extras.json {
        results[name] = value;
    }
    let document = super::document(machine, results);
    if let Some(directory) = &args.out {
        super::write(&directory.join("compare.json"), &format!("{document:#}\n"))?;
        for (name, svg) in [
            ("costs.svg", args.costs_chart(rows)),
            ("throughput.svg", args.throughput_chart(rows)),
        ] {
            match svg {
                Ok(svg) => super::write(&directory.join(name), &svg)?,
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
        counted(args.rounds.into(), "round"),
        args.load.duration.as_secs_f64()
    ));
    for table in extras
        .before
        .into_iter()
        .chain(rows::tables(rows, &extras.baselines))
        .chain(extras.after)
    {
        say(format_args!("\n{table}"));
    }
    if let Some(doubts) = rows::doubts(rows) {
        say(format_args!("\n{doubts}"));
    }
    Ok(ExitCode::SUCCESS)
}

impl Args {
    fn pace(&self) -> Pace {
        self.load.pace(self.rate, self.window)
    }

    /// Returns the load and the placement of the single-core run: one client, and every process on
    /// the first core of the nodes.
    fn on_one_core(&self) -> (LoadArgs, PlacementArgs) {
        let load = LoadArgs {
            clients: 1,
            load_threads: 1,
            warm_up: self.one_core / 4,
            duration: self.one_core,
            ..self.load.clone()
        };
        (load, self.placement.on_one_core())
    }

    /// Systems to compare, without duplicates.
    fn systems(&self) -> Vec<GroupArgs> {
        let mut systems = Vec::new();
        let is_portable_extra =
            !self.no_portable && Provider::default().name() != Provider::PORTABLE;
        for &mode in &self.modes {
            for &nodes in &self.nodes {
                for &durability in &self.durability {
                    let nodes = if mode == ModeArg::Unreplicated {
                        1
                    } else {
                        nodes
                    };
                    let system = GroupArgs::new(mode, nodes, durability);
                    let insecure = self.insecure.then_some(GroupArgs {
                        insecure: true,
                        ..system
                    });
                    let portable = is_portable_extra.then_some(GroupArgs {
                        portable: true,
                        ..system
                    });
                    for system in [system].into_iter().chain(insecure).chain(portable) {
                        if !systems.contains(&system) {
                            systems.push(system);
                        }
                    }
                }
            }
        }
        systems
    }

    fn costs_chart(&self, rows: &[Row]) -> Result<String, chart::ChartError> {
        let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
        let of = |name: &str, value: fn(&Row) -> Option<Spread>| {
            (
                name.to_owned(),
                rows.iter()
                    .map(|row| value(row).map(|it| it.median))
                    .collect(),
            )
        };
        let series = [
            of("leader", |row| row.leader_us),
            of("busiest node", |row| row.busiest_us),
            of("all nodes", |row| row.all_us),
        ];
        let title = format!("Cost per operation: {}", self.load.describe());
        chart::bars(
            Labels {
                title: &title,
                x: "",
                y: "processor time per operation, µs",
            },
            &names,
            &series,
        )
    }

    fn throughput_chart(&self, rows: &[Row]) -> Result<String, chart::ChartError> {
        let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
        let series = [(
            "replies".to_owned(),
            rows.iter().map(|row| Some(row.rate.median)).collect(),
        )];
        let title = format!("Throughput: {}", self.load.describe());
        chart::bars(
            Labels {
                title: &title,
                x: "",
                y: "replies per second",
            },
            &names,
            &series,
        )
    }
}
