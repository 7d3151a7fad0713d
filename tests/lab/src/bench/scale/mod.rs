//! `cargo lab bench scale`, extended with the options [`standard`] and [`paper`]. Both run several
//! experiments, each with a [`preset`] load.

mod estimate;
mod paper;
mod preset;
mod published;
mod standard;

use std::process::ExitCode;

use hovercraft_bench::scale::{self, EXAMPLES};
use hovercraft_commands::output::Failure;

use super::HelpOrder;

/// The options that `--standard` and `--paper` set themselves. Their reports have one datapath.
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
    after_help = format!("{EXAMPLES}\n  \
        hovercraft bench scale --standard --out scale                        four loads in one chart\n  \
        hovercraft bench scale --paper 10,13                                 two figures of the paper"),
    list_after("modes", "standard"),
    list_after("standard", "paper")
)]
pub(super) struct Args {
    #[command(flatten)]
    common: scale::Args,
    /// Measure four standard loads, and draw them as lines of one chart.
    ///
    /// They are: operations of 100 µs and of 10 µs with 95 % reads, replies of 6 kB, and writes of
    /// 1 µs. Only --link limits the long replies, and only --cpu the others. Here `none` means
    /// 100mbit and 15%, because a gain needs a limit.
    #[arg(long, conflicts_with_all = PRESET_OPTIONS)]
    standard: bool,
    /// Repeat figures of the HovercRaft paper, 7 to 13, separated by commas [default: all].
    ///
    /// Compares the gains with those in the paper, and estimates the rates of full-size machines.
    /// Implies --as-in-paper. Only --link limits figure 10, and only --cpu the others. Here `none`
    /// means 100mbit and 15%.
    #[arg(long, value_name = "FIGURE", num_args = 0..=1, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(7..=13))]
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
