//! `hovercraft bench`: measures latency, throughput and the cost of an operation.
//!
//! This crate contains the commands, reports and charts. The `release` profile doesn't optimize it,
//! so per-request code belongs in [`hovercraft_measure`].
//!
//! The unpublished `lab` binary builds more subcommands from these modules.

#![forbid(unsafe_code)]

pub mod cgroups;
pub mod chart;
pub mod compare;
pub mod curve;
pub mod datapaths;
pub mod failover;
mod hosted;
pub mod load;
mod network;
pub mod placement;
pub mod progress;
pub mod run;
pub mod scale;
pub mod spread;
pub mod system;
pub mod trial;
pub mod workload;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use hovercraft_commands::command::{SECOND, parse_duration};
use hovercraft_commands::output::{Failure, tell};
use hovercraft_config::trusted;
use hovercraft_measure::machine::Machine;
use serde_json::{Value, json};

use self::chart::ChartError;
use self::workload::{WorkloadOptions, workloads};

/// Measure latency, throughput and the cost per operation.
///
/// Every run is checked statistically: the system must keep up with the offered load and be in a
/// steady state, and the samples must be independent. A run that fails a check is repeated. If it
/// keeps failing, its percentiles are marked with ~ and the report says why. See
/// docs/operations/measuring.md for what each figure means.
#[derive(clap::Args, Debug)]
struct Args<S: Subcommands> {
    #[command(subcommand)]
    command: S,
}

/// A set of `bench` subcommands.
pub trait Subcommands: Subcommand + 'static {
    /// Runs the selected subcommand.
    fn run(&self) -> Result<ExitCode, Failure>;
}

/// The subcommands that work with any service.
#[derive(Subcommand, Debug)]
enum StandardSubcommands {
    Run(run::Args),
    Curve(curve::Args),
    Compare(compare::Args),
    Scale(scale::Args),
    Failover(failover::Args),
}

impl Subcommands for StandardSubcommands {
    fn run(&self) -> Result<ExitCode, Failure> {
        match self {
            Self::Run(args) => run::run(args),
            Self::Curve(args) => curve::run(args),
            Self::Compare(args) => compare::run(args),
            Self::Scale(args) => scale::run(args, &scale::run_one),
            Self::Failover(args) => failover::run(args),
        }
    }
}

/// Returns the `bench` command, which uses the [installed](workload::Workloads::install) workloads.
pub fn command() -> hovercraft_commands::Command {
    command_with::<StandardSubcommands>()
}

/// Returns the `bench` command with `S` in place of the standard subcommands.
pub fn command_with<S: Subcommands>() -> hovercraft_commands::Command {
    let command = hovercraft_commands::Command::new("bench", |args: Args<S>| args.command.run());
    command.adapted(|bench| {
        // Without a workload, `bench` can only report an error.
        let has_workloads = workloads().iter().next().is_some();
        bench
            .hide(!has_workloads)
            .mut_subcommands(hide_unused_options)
    })
}

fn hide_unused_options(mut command: clap::Command) -> clap::Command {
    let options = <WorkloadOptions as clap::Args>::augment_args(clap::Command::new(""));
    let unused: Vec<_> = options
        .get_arguments()
        .filter(|arg| !workloads().has_option(arg.get_id().as_str()))
        .collect();
    let is_unused_flag = |word: &str| {
        word.strip_prefix("--")
            .is_some_and(|long| unused.iter().any(|arg| arg.get_long() == Some(long)))
    };
    if let Some(help) = command.get_after_help().map(ToString::to_string) {
        let lines: Vec<_> = help
            .lines()
            .filter(|line| !line.split(' ').any(is_unused_flag))
            .collect();
        command = command.after_help(lines.join("\n"));
    }

    command.mut_args(|arg| {
        if unused.iter().any(|other| other.get_id() == arg.get_id()) {
            arg.hide(true)
        } else {
            arg
        }
    })
}

/// Wraps `results` in a JSON report with the command line, version and machine.
pub fn json_report(machine: &Machine, results: Value) -> Value {
    json!({
        "command": std::env::args().collect::<Vec<_>>().join(" "),
        "version": env!("CARGO_PKG_VERSION"),
        "machine": machine,
        "results": results,
    })
}

/// Writes `<name>.json`, and `<name>.svg` if the chart could be drawn.
pub fn save_report(
    directory: &Path,
    name: &str,
    document: &Value,
    chart: Result<String, ChartError>,
) -> Result<(), Failure> {
    let json_path = directory.join(format!("{name}.json"));
    write_atomically(&json_path, &format!("{document:#}\n"))?;
    match chart {
        Ok(svg) => write_atomically(&directory.join(format!("{name}.svg")), &svg)?,
        Err(error) => tell(format_args!("cannot draw the chart: {error}")),
    }
    Ok(())
}

/// Creates the output directory up front, so that a bad path fails before a long measurement.
fn create_output_dir(directory: &Path) -> Result<(), Failure> {
    trusted::create_directory(directory)
        .map_err(|error| Failure::new(format!("cannot create {}: {error}", directory.display())))
}

fn write_atomically(path: &Path, text: &str) -> Result<(), Failure> {
    let write_and_rename = || {
        if let Some(directory) = path.parent() {
            trusted::create_directory(directory)?;
        }
        let temporary = path.with_extension("new");
        trusted::write(&temporary, text)?;
        std::fs::rename(&temporary, path)
    };
    write_and_rename()
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}

/// Parses a duration of up to one day, in seconds unless it has a unit.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    parse_duration(text, SECOND, Duration::ZERO..=Duration::from_hours(24))
}

/// Parses a rate in operations per second, such as `500`, `20k` or `1.5M`.
pub fn parse_rate(text: &str) -> Result<f64, String> {
    let (number, multiplier) = if let Some(number) = text.strip_suffix(['k', 'K']) {
        (number, 1e3)
    } else if let Some(number) = text.strip_suffix('M') {
        (number, 1e6)
    } else {
        (text, 1.0)
    };

    let rate = number
        .parse::<f64>()
        .ok()
        .map(|number| number * multiplier)
        .filter(|rate| (1.0..=1e9).contains(rate));
    rate.ok_or_else(|| {
        "expected operations per second from 1 to 1000M, such as 500, 20k or 1.5M".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        <Args<StandardSubcommands> as clap::Args>::augment_args(clap::Command::new("bench"))
            .debug_assert();
    }

    #[test]
    fn rates_and_durations_are_parsed() {
        assert_eq!(parse_rate("500"), Ok(500.0));
        assert_eq!(parse_rate("20k"), Ok(20_000.0));
        assert_eq!(parse_rate("1.5M"), Ok(1_500_000.0));
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        for wrong in ["", "x", "-1", "0", "NaN", "k"] {
            assert!(parse_rate(wrong).is_err(), "{wrong}");
        }
        for wrong in ["", "x", "-1", "NaN", "1e9"] {
            assert!(parse_seconds(wrong).is_err(), "{wrong}");
        }
    }
}
