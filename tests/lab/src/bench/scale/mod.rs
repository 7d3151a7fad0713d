//! `cargo lab bench scale`, extended with [`standard`] and [`paper`], which each run several
//! experiments with [`preset`] loads.

mod estimate;
mod paper;
mod preset;
mod published;
mod standard;

use std::process::ExitCode;

use hovercraft_bench::scale::{self, EXAMPLES};
use hovercraft_commands::output::Failure;

use super::HelpOrder;

/// Options that conflict with `--standard` and `--paper`, which choose their own load and report a
/// single datapath.
const PRESET_OPTIONS: [&str; 8] = [
    "workload",
    "request_size",
    "reply_size",
    "service_time",
    "reads",
    "records",
    "value_size",
    "datapath",
];

#[derive(clap::Args, Debug)]
#[group(skip)]
#[command(
    after_help = format!(
        "{EXAMPLES}\n  \
         hovercraft bench scale --standard --out scale                        \
         four loads in one chart\n  \
         hovercraft bench scale --paper 10,13                                 \
         two figures of the paper"
    ),
    list_after("modes", "standard"),
    list_after("standard", "paper")
)]
pub(super) struct Args {
    #[command(flatten)]
    common: scale::Args,
    /// Measure four standard loads, and plot them in one chart.
    ///
    /// The loads are 100 µs and 10 µs operations with 95 % reads, 6 kB replies, and 1 µs writes.
    /// The large replies are limited only by --link, and the others only by --cpu. A gain needs a
    /// limit, so `none` means 100mbit and 15% here.
    #[arg(long, conflicts_with_all = PRESET_OPTIONS)]
    standard: bool,
    /// Reproduce figures 7 to 13 of the HovercRaft paper, separated by commas [default: all].
    ///
    /// Compares the gains with the paper's, and estimates the rates of full-size machines. Implies
    /// --as-in-paper. Figure 10 is limited only by --link, and the others only by --cpu. `none`
    /// means 100mbit and 15% here.
    #[arg(
        long,
        value_name = "FIGURE",
        num_args = 0..=1,
        value_delimiter = ',',
        value_parser = clap::value_parser!(u8).range(7..=13)
    )]
    #[arg(conflicts_with_all = PRESET_OPTIONS, conflicts_with_all = ["standard", "nodes", "modes"])]
    paper: Option<Vec<u8>>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    scale::run(&args.common, &|experiment, events| match &args.paper {
        Some(figures) => paper::run(figures, experiment, events),
        None if args.standard => standard::run(experiment, events),
        None => scale::run_one(experiment, events),
    })
}
