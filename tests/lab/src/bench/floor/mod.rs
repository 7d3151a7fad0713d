//! `cargo lab bench floor`: the cost of the machine and datapath without any protocol.

mod stations;

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_bench::placement::PlacementArgs;
use hovercraft_bench::progress;
use hovercraft_bench::{json_report, parse_seconds};
use hovercraft_commands::local;
use hovercraft_commands::output::{Failure, Table, group_digits, say};
use hovercraft_config::{ClusterConfig, FanOut};
use hovercraft_measure::machine::Machine;
use hovercraft_multicast::fan_out::Group;
use serde_json::json;

use self::stations::{Floor, FloorError, Setting};

const RECEIVERS: [u16; 3] = [1, 3, 7];
/// Datagrams in flight. Only a fraction of what a socket buffer holds.
const WINDOW: usize = 1024;

/// Measure the floor: the cost of an echo, a fan-out and a forwarder on this machine.
///
/// No protocol or service is involved, but system calls are batched as in a node. CPU times are per
/// datagram sent.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench floor\n  hovercraft bench floor --pin 0 \
                  --receivers 3,5"
)]
pub(crate) struct Args {
    /// Size of every datagram in bytes, 8 to 1472.
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 32,
        value_parser = clap::value_parser!(u64).range(8..=1472)
    )]
    size: u64,
    /// Duration of each measurement, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "1")]
    duration: Duration,
    /// Comma-separated numbers of receivers, each 1 to 9.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_values_t = RECEIVERS,
        value_parser = clap::value_parser!(u16).range(1..=9)
    )]
    receivers: Vec<u16>,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let machine = Machine::current();
    let floors = measure_all(
        &args.placement,
        args.size as usize,
        args.duration,
        &args.receivers,
    )?;

    if args.json {
        say(json_report(
            &machine,
            json!({ "placement": args.placement.describe(), "floors": floors }),
        ));
    } else {
        say(format_args!("{machine}"));
        say(format_args!("{}", args.placement.describe()));
        say(table(&floors));
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn measure_all(
    placement: &PlacementArgs,
    size: usize,
    duration: Duration,
    receivers: &[u16],
) -> Result<Vec<Floor>, Failure> {
    let setting = |window| Setting {
        size,
        window,
        duration,
        nodes: placement.node_cores(),
        load: placement.load_cores(),
        spin: placement.spin(),
        runs: false,
    };

    let bar = progress::bar("floor");
    let steps = 3 + 3 * receivers.len() as u64;
    bar.set_length(steps);

    let mut floors = Vec::new();
    let mut keep = |floor: Result<Floor, FloorError>| {
        let floor =
            floor.map_err(|error| Failure::new(format!("cannot measure the floor: {error}")))?;
        floors.push(floor);
        bar.inc();
        Ok::<(), Failure>(())
    };

    keep(stations::echo(&setting(1)))?;
    keep(stations::echo(&setting(64)))?;
    for &count in receivers {
        for fan_out in [FanOut::Auto, FanOut::Unicast] {
            let (config, _ports, note) = local::new_config(usize::from(count), None)?;
            if fan_out == FanOut::Auto && note.is_some() {
                // Multicast doesn't work here. Starting a cluster prints the note, so we needn't.
                continue;
            }

            let (group, addresses) = group_of(&ClusterConfig { fan_out, ..config });
            let name = match fan_out {
                FanOut::Auto => format!("multicast to {count}"),
                FanOut::Unicast => format!("unicast to {count}"),
            };
            keep(stations::one_way(
                &setting(WINDOW),
                &name,
                &group,
                &addresses,
                1,
            ))?;
            if fan_out == FanOut::Auto {
                let setting = Setting {
                    runs: true,
                    ..setting(WINDOW)
                };
                keep(stations::one_way(
                    &setting,
                    &format!("{name} in runs"),
                    &group,
                    &addresses,
                    1,
                ))?;
            }
        }
    }
    keep(stations::forwarder(&setting(WINDOW)))?;

    bar.clear();
    Ok(floors)
}

/// Returns the group that clients send requests to, and each node's address in it.
fn group_of(config: &ClusterConfig) -> (Group, Vec<r2p2::Address>) {
    let addresses = config
        .nodes
        .iter()
        .filter_map(|node| node.group_requests)
        .collect();
    (config.client_options().group, addresses)
}

pub(crate) fn table(floors: &[Floor]) -> Table {
    let mut table = Table::new(&[
        "floor",
        "per second",
        "sender µs",
        "receiver µs",
        "p50 µs",
        "p99 µs",
        "lost",
    ]);
    let us = |us: Option<f64>| us.map_or_else(String::new, |us| format!("{us:.1}"));
    for floor in floors {
        table.row([
            floor.name.clone(),
            group_digits(floor.rate as u64),
            format!("{:.2}", floor.sender_us),
            format!("{:.2}", floor.receiver_us),
            us(floor.p50_us),
            us(floor.p99_us),
            floor.lost.to_string(),
        ]);
    }
    table
}
