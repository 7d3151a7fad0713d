//! `hovercraft bench`: measures latency, throughput and the cost of an operation.
//!
//! This crate has the commands, their reports and their charts. The `release` profile does not
//! optimise it, so code that runs for each request belongs in [`hovercraft_measure`].
//!
//! The project's unpublished `lab` binary builds further subcommands and options from these
//! modules.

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
mod spread;
pub mod system;
pub mod trial;
pub mod workload;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use hovercraft_commands::output::{Failure, tell};
use hovercraft_config::trusted;
use hovercraft_measure::machine::Machine;
use serde_json::{Value, json};

use self::chart::ChartError;
use self::workload::{WorkloadOptions, workloads};

/// Measure latency, throughput and the cost per operation.
///
/// Each run undergoes statistical checks: the system kept up with the offered load, was in a steady
/// state, and the samples are independent. A run that fails a check is repeated. If it keeps
/// failing, its percentiles are marked as uncertain with ~, and the report gives the reasons.
/// docs/operations/measuring.md explains every figure.
#[derive(clap::Args, Debug)]
struct Args<S: Subcommands> {
    #[command(subcommand)]
    command: S,
}

/// A set of subcommands of `bench`.
pub trait Subcommands: Subcommand + 'static {
    /// Runs the subcommand that the command line has chosen.
    fn run(&self) -> Result<ExitCode, Failure>;
}

/// The subcommands that work with any service.
#[derive(Subcommand, Debug)]
enum Standard {
    Run(run::Args),
    Curve(curve::Args),
    Compare(compare::Args),
    Scale(scale::Args),
    Failover(failover::Args),
}

impl Subcommands for Standard {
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
    command_with::<Standard>()
}

/// Returns the `bench` command with the subcommands `S` in place of the standard ones.
pub fn command_with<S: Subcommands>() -> hovercraft_commands::Command {
    // Without a workload, `bench` explains that if it is used, but is not advertised.
    hovercraft_commands::Command::new("bench", |args: Args<S>| args.command.run()).adapted(
        |bench| {
            bench
                .hide(workloads().iter().next().is_none())
                .mut_subcommands(hide_unread)
        },
    )
}

/// Hides the options that no workload of this program reads, and the examples that use them.
fn hide_unread(mut command: clap::Command) -> clap::Command {
    let options = <WorkloadOptions as clap::Args>::augment_args(clap::Command::new(""));
    let unread: Vec<_> = options
        .get_arguments()
        .filter(|arg| !workloads().has_option(arg.get_id().as_str()))
        .collect();
    let is_unread = |word: &str| {
        word.starts_with("--") && unread.iter().any(|arg| arg.get_long() == Some(&word[2..]))
    };
    if let Some(help) = command.get_after_help().map(ToString::to_string) {
        let lines: Vec<_> = help
            .lines()
            .filter(|line| !line.split(' ').any(is_unread))
            .collect();
        command = command.after_help(lines.join("\n"));
    }
    command.mut_args(|arg| {
        if unread.iter().any(|other| other.get_id() == arg.get_id()) {
            arg.hide(true)
        } else {
            arg
        }
    })
}

/// JSON document of a `bench` command: command line, version and machine, then `results`.
pub fn document(machine: &Machine, results: Value) -> Value {
    json!({
        "command": std::env::args().collect::<Vec<_>>().join(" "),
        "version": env!("CARGO_PKG_VERSION"),
        "machine": machine,
        "results": results,
    })
}

/// Writes a result as `<name>.json`, and its chart as `<name>.svg` if that could be drawn.
pub fn save(
    directory: &Path,
    name: &str,
    document: &Value,
    chart: Result<String, ChartError>,
) -> Result<(), Failure> {
    write(
        &directory.join(format!("{name}.json")),
        &format!("{document:#}\n"),
    )?;
    match chart {
        Ok(svg) => write(&directory.join(format!("{name}.svg")), &svg)?,
        Err(error) => tell(format_args!("cannot draw the chart: {error}")),
    }
    Ok(())
}

/// Creates the directory for a result, so that a wrong path is reported before a long measurement.
fn prepare(directory: &Path) -> Result<(), Failure> {
    trusted::create_directory(directory)
        .map_err(|error| Failure::new(format!("cannot create {}: {error}", directory.display())))
}

/// Writes a file, and creates its directory if needed. The file is replaced atomically: a
/// concurrent reader sees either the old or the new content.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let write = || {
        if let Some(directory) = path.parent() {
            trusted::create_directory(directory)?;
        }
        let new = path.with_extension("new");
        trusted::write(&new, text)?;
        std::fs::rename(&new, path)
    };
    write().map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}

/// Parses a duration in seconds, such as `0.5` or `5`; at most one day.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse::<f64>()
        .ok()
        .filter(|seconds| (0.0..=86_400.0).contains(seconds));
    Ok(Duration::from_secs_f64(seconds.ok_or(
        "expected seconds from 0 to 86400, such as 5 or 0.5",
    )?))
}

/// Parses a rate in operations per second, such as `500`, `20k` or `1.5M`.
pub fn parse_rate(text: &str) -> Result<f64, String> {
    let (number, unit) = match text.strip_suffix(['k', 'K']) {
        Some(number) => (number, 1e3),
        None => text
            .strip_suffix('M')
            .map_or((text, 1.0), |number| (number, 1e6)),
    };
    let rate = number
        .parse::<f64>()
        .ok()
        .map(|number| number * unit)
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
        <Args<Standard> as clap::Args>::augment_args(clap::Command::new("bench")).debug_assert();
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
