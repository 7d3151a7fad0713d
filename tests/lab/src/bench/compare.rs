//! `cargo lab bench compare`: the standard comparison, plus the machine's baseline costs.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_bench::compare::{self, Extras};
use hovercraft_bench::parse_seconds;
use hovercraft_commands::output::{EXIT_FAILED, Failure};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use serde_json::json;

use super::{HelpOrder, floor};

/// Compare modes and cluster sizes under the same load: throughput, latency, cost per operation.
///
/// The systems take turns over several rounds, so that noise on the machine affects them all. Each
/// cell is the median of the rounds. The run also measures the machine's floor (see
/// `hovercraft bench floor`), and prints CPU times as multiples of it.
///
/// Each system also serves one client with one operation in flight, all on a single core, because
/// cross-core wake-ups would otherwise dominate the result.
#[derive(clap::Args, Debug)]
#[group(skip)]
#[command(list_after("rounds", "floor"))]
pub(super) struct Args {
    #[command(flatten)]
    common: compare::Args,
    /// Duration of each floor measurement, in seconds; 0 skips them.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "1")]
    floor: Duration,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let compare::Args {
        nodes,
        load,
        placement,
        ..
    } = &args.common;
    load.check()?;

    let machine = Machine::current();
    let events = Events::listen()?;
    let floors = if args.floor.is_zero() {
        Vec::new()
    } else {
        floor::measure_all(
            placement,
            load.operations.request_size.max(32),
            args.floor,
            nodes,
        )?
    };
    let Some(rows) = compare::measure(&args.common, &events)? else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };

    let echo = floors
        .iter()
        .rfind(|floor| floor.name.starts_with("echo"))
        .map(|floor| floor.receiver_us);
    let mut extras = Extras {
        json: vec![("floors", json!(floors))],
        before: None,
        baselines: vec![("echo", echo)],
    };
    if !floors.is_empty() {
        extras.before = Some(floor::table(&floors));
    }
    compare::report(&args.common, &machine, &rows, extras)
}
