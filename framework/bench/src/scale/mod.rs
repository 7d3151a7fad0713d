//! `hovercraft bench scale`: measures the gain of a cluster over one unreplicated server.
//!
//! An [`Experiment`] runs each system under [`cgroups`](crate::cgroups), [`limit`] identifies the
//! bottleneck, and [`gains`] summarizes the rounds.

mod bypass;
mod comparison;
pub mod cost;
pub mod experiment;
pub mod gains;
pub mod limit;
mod meter;
pub mod resources;
mod testbed;

use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{Failure, say};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use serde_json::Value;

use self::experiment::Experiment;
use self::resources::Resources;
use crate::chart::ChartError;
use crate::datapaths::Datapaths;
use crate::load::LoadArgs;
use crate::placement::PlacementArgs;
use crate::system::GroupArgs;

/// The examples in `--help`.
pub const EXAMPLES: &str = "Examples:\n  hovercraft bench scale --nodes \
                            5                                     the gain of five nodes\n  \
                            hovercraft bench scale --service-time 10 --reads 95% --out scale     \
                            limited by CPU\n  hovercraft bench scale --reply-size 6000 --cpu none \
                            --link 100mbit   limited by links\n  hovercraft bench scale --nodes 3 \
                            --window 1 --datapath linux,xdp     the gain of kernel bypass";

/// Measure how throughput scales with nodes, relative to one unreplicated server. Needs root.
///
/// Each node gets its own network namespace, a share of a core and a rate-limited link, like a
/// small machine. That lets the load saturate the nodes even though everything runs locally. The
/// systems take turns over several rounds, and each figure is the median. All of them keep their
/// data in memory, because the nodes would share one disk, and the server can't use any.
///
/// The result shows each system's bottleneck, and warns if it was the load generator or this
/// machine. The host's network configuration is left untouched.
#[derive(clap::Args, Debug)]
#[command(
    after_help = EXAMPLES,
    mut_arg("clients", |clients| clients.default_value("32")),
    // Spinning would use up a node's CPU quota and make it look busy while idle.
    mut_arg("spin_us", |spin| {
        spin.default_value("0").help(
            "How long an idle thread of a node or of the load polls for work before it blocks, \
             in µs",
        )
    }),
    mut_arg("realtime", |realtime| realtime.hide(true))
)]
pub struct Args {
    /// Cluster sizes, separated by commas; each 1 to 9 nodes.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "3,5,7",
        value_parser = clap::value_parser!(u16).range(1..=9)
    )]
    nodes: Vec<u16>,
    /// Cluster modes, separated by commas. The unreplicated server is always measured.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "hovercraft")]
    modes: Vec<ModeArg>,
    /// Datapaths to compare, separated by commas, such as linux,xdp.
    ///
    /// Every cluster is measured on each datapath, and the unreplicated server on the first.
    /// Clients use the same datapath unless another follows a colon, as in xdp:linux.
    #[arg(
        long,
        value_name = "NODES[:CLIENTS]",
        value_delimiter = ',',
        default_value = "auto"
    )]
    datapath: Vec<Datapaths>,
    #[command(flatten)]
    resources: Resources,
    /// Operations that each client keeps in flight, 1 to 1024.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u64).range(1..=1024)
    )]
    window: u64,
    /// Number of rounds, 1 to 100.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    rounds: u32,
    /// Also write the result as JSON and as an SVG chart to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

/// The output of `bench scale`.
pub struct Report {
    /// The file name, without an extension.
    pub name: &'static str,
    /// Text for the terminal.
    pub text: String,
    /// Results for the JSON report.
    pub json: Value,
    /// The SVG chart.
    pub chart: Result<String, ChartError>,
}

/// Runs the experiment from the command line, or variants of it.
pub type Measure<'a> = dyn Fn(&Experiment, &Events) -> Result<Report, Failure> + 'a;

/// Runs `bench scale`, printing and saving the result of `measure`.
pub fn run(args: &Args, measure: &Measure<'_>) -> Result<ExitCode, Failure> {
    hovercraft_platform::require_linux("`bench scale`").map_err(Failure::usage)?;
    let experiment = args.experiment();
    let machine = Machine::current();
    let events = Events::listen()?;
    if let Some(directory) = &args.out {
        super::create_output_dir(directory)?;
    }

    let Report {
        name,
        text,
        json,
        chart,
    } = measure(&experiment, &events)?;
    let document = super::json_report(&machine, json);

    // The result took minutes, so print it before anything can fail.
    if args.json {
        say(&document);
    } else {
        say(format_args!("{machine}\n{text}"));
    }
    if let Some(directory) = &args.out {
        super::save_report(directory, name, &document, chart)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// A [`Measure`] that runs `experiment` as is.
pub fn run_one(experiment: &Experiment, events: &Events) -> Result<Report, Failure> {
    experiment.check()?;
    let gains = experiment.run(events)?;
    let chart = gains.chart(&experiment.title());
    Ok(Report {
        name: "scale",
        text: experiment.text(&gains),
        json: experiment.json(&gains),
        chart,
    })
}

impl Args {
    fn experiment(&self) -> Experiment {
        let mut datapaths = Vec::new();
        for choice in &self.datapath {
            if !datapaths.contains(choice) {
                datapaths.push(choice.clone());
            }
        }

        Experiment {
            clusters: cluster_combinations(&self.modes, &self.nodes),
            datapaths,
            resources: self.resources,
            load: self.load.clone(),
            pace: self.load.pace(None, Some(self.window)),
            placement: self.placement.clone(),
            rounds: self.rounds,
        }
    }
}

/// Every combination of replicated mode and size, smallest first within a mode.
fn cluster_combinations(modes: &[ModeArg], sizes: &[u16]) -> Vec<GroupArgs> {
    let mut sizes = sizes.to_vec();
    sizes.sort_unstable();

    let mut clusters = Vec::new();
    for &mode in modes.iter().filter(|mode| **mode != ModeArg::Unreplicated) {
        for &nodes in &sizes {
            let cluster = GroupArgs::new(mode, nodes, DurabilityArg::Memory);
            if !clusters.contains(&cluster) {
                clusters.push(cluster);
            }
        }
    }
    clusters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_replicated_cluster_is_measured_once() {
        let modes = [
            ModeArg::Raft,
            ModeArg::Unreplicated,
            ModeArg::Hovercraft,
            ModeArg::Raft,
        ];
        let found: Vec<_> = cluster_combinations(&modes, &[5, 3, 5])
            .iter()
            .map(|it| (it.mode, it.nodes()))
            .collect();
        assert_eq!(
            found,
            [
                (ModeArg::Raft, 3),
                (ModeArg::Raft, 5),
                (ModeArg::Hovercraft, 3),
                (ModeArg::Hovercraft, 5)
            ]
        );
    }
}
