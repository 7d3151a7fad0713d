//! `hovercraft bench run`: one load on one system.

use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_commands::output::{EXIT_FAILED, Failure, Table, group_digits, say};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Requirements;
use r2p2::Address;
use serde_json::json;

use super::load::LoadArgs;
use super::placement::PlacementArgs;
use super::progress;
use super::system::{Costs, GroupArgs, System, Traffic};
use super::trial::{Bench, Trial, UNCERTAIN_FOOTNOTE, format_latency};

/// Measure one system under one load: latency, throughput and cost per operation.
///
/// Starts a local cluster, unless --config or --server points to a running system. With --rate, the
/// load is open-loop: operations are sent on schedule however slow the replies are, and latency is
/// measured from the time they were due. With --window, it's closed-loop: each client keeps that
/// many operations in flight.
#[derive(clap::Args, Debug)]
#[command(
    // Long enough for several checkpoints.
    mut_arg("duration", |duration| duration.default_value("10")),
    after_help = "Exit code 1 if the result is not usable.\n\nExamples:\n  hovercraft bench run \
                  --rate 20k                       3 nodes, Poisson arrivals\n  hovercraft bench \
                  run --window 8 --mode raft           closed loop, 8 operations per client\n  \
                  hovercraft bench run --window 1 --clients 1 --pin 0   one client, everything on \
                  one core\n  hovercraft bench run --config cluster.toml            a running \
                  cluster"
)]
pub struct Args {
    /// Offered load in operations per second, such as 20k (open loop).
    #[arg(long, value_name = "RATE", value_parser = super::parse_rate, conflicts_with = "window")]
    rate: Option<f64>,
    /// Operations that each client keeps in flight, 1 to 1024 (closed loop) [default: 4, unless
    /// --rate is given].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1024))]
    window: Option<u64>,
    #[command(flatten)]
    group: GroupArgs,
    /// Measure the running cluster with this configuration. CPU times are available only for
    /// clusters started by `bench`.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["mode", "nodes", "durability", "server"]
    )]
    config: Option<PathBuf>,
    /// Measure any R2P2 server that understands the workload's requests, without sessions.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with_all = ["mode", "nodes", "durability"])]
    server: Option<Address>,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Maximum attempts, 1 to 100; a run that fails a check is repeated.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    attempts: u32,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs `bench run`.
pub fn run(args: &Args) -> Result<ExitCode, Failure> {
    args.load.check()?;
    let machine = Machine::current();
    let events = Events::listen()?;
    let system = if let Some(server) = args.server {
        System::r2p2_server(server, args.load.timeout)
    } else if let Some(config) = &args.config {
        System::from_config_file(config, &args.load)?
    } else {
        let service = args.load.node_command()?;
        match System::start(args.group, service, &args.placement, &args.load, &events)? {
            Some(system) => system,
            None => return Ok(ExitCode::from(EXIT_FAILED)),
        }
    };

    let bench = Bench {
        load: &args.load,
        placement: &args.placement,
        events: &events,
        demands: Requirements::default(),
    };

    let pace = args.load.pace(args.rate, args.window);
    let bar = progress::bar(system.name.clone());
    bench.preload(&system, &bar)?;
    let trial = bench.run(&system, pace, args.attempts, &bar)?;
    bar.clear();
    system.stop(&events);

    if args.json {
        let results = json!({
            "load": args.load.json(),
            "placement": args.placement.describe(),
            "run": trial,
        });
        say(super::json_report(&machine, results));
    } else {
        say(format_args!("{machine}"));
        say(format_args!(
            "{}; {}",
            args.load.describe(),
            args.placement.describe()
        ));
        print_trial(&trial);
    }

    Ok(if trial.usable {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(EXIT_FAILED)
    })
}

fn print_trial(trial: &Trial) {
    say(format_args!(
        "{}: {}, attempt {}",
        trial.system, trial.pace, trial.attempts
    ));
    say("");
    say(format_args!(
        "throughput   {} operations/s",
        group_digits(trial.rate as u64)
    ));
    print_latency(trial);

    say(format_args!(
        "outcomes     {} answered, {} timed out, {} refused, {} failed, {} not sent",
        group_digits(trial.answered),
        trial.timed_out,
        trial.refused,
        trial.failed,
        trial.overrun
    ));
    say(format_args!(
        "clients      {} retransmissions, {} DROP replies, {} datagrams lost in socket buffers, \
         {:.2} µs of CPU time per operation",
        trial.client.retransmissions,
        trial.client.drops,
        or_unknown(trial.client.kernel_drops),
        trial.load_us
    ));

    let replies: Vec<_> = trial
        .replies
        .iter()
        .map(|(node, share)| format!("{node} {:.0} %", share * 100.0))
        .collect();
    say(format_args!("replies      {}", replies.join(", ")));
    if let Some(costs) = &trial.costs {
        print_costs(costs);
    }
    say("");
    for check in &trial.verdict.checks {
        say(format_args!(
            "{}  {:<13} {}",
            if check.passed { "ok    " } else { "FAILED" },
            check.name,
            check.says
        ));
    }
    say(if trial.usable {
        "USABLE".to_owned()
    } else {
        format!("UNUSABLE: {}", trial.reasons.join("; "))
    });
}

fn print_latency(trial: &Trial) {
    if trial.latency.count == 0 {
        say("latency      unknown: no operation was answered");
        return;
    }

    let mut table = Table::new(&["latency, µs", "p50", "p90", "p99", "p99.9", "longest"]);
    for (name, latency) in [
        ("from due time", &trial.latency),
        ("from submission", &trial.latency_from_sent),
    ] {
        let values = [
            latency.p50_us,
            latency.p90_us,
            latency.p99_us,
            latency.p999_us,
            latency.max_us,
        ];
        let cells = values.map(|us| format_latency(us, 1, !trial.usable));
        table.row([name.to_owned()].into_iter().chain(cells));
    }

    // The confidence intervals are valid only if the checks passed.
    if trial.usable {
        let interval = |quantile| match trial.verdict.interval(quantile) {
            Some(interval) => format!("{:.1} to {:.1}", interval.low_us, interval.high_us),
            None => "-".to_owned(),
        };
        table.row([
            "95 % CI".to_owned(),
            interval(0.5),
            String::new(),
            interval(0.99),
            interval(0.999),
        ]);
    }

    say(table);
    if !trial.usable {
        say(UNCERTAIN_FOOTNOTE);
    }
}

fn print_costs(costs: &Costs) {
    let format_us = |us: Option<f64>| us.map_or_else(|| "-".to_owned(), |us| format!("{us:.2} µs"));
    say(format_args!(
        "cost         CPU time per operation: leader {}, busiest node {}, aggregator {}, total {}",
        format_us(costs.leader_us),
        format_us(costs.busiest_us),
        format_us(costs.aggregator_us),
        format_us(costs.all_us)
    ));

    let format_number = |number: Option<f64>| {
        number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
    };
    say(format_args!(
        "batches      {} requests per batch; {} Appends and {} acknowledgements per operation",
        format_number(costs.batch),
        format_number(costs.appends),
        format_number(costs.acks)
    ));

    let mut table = Table::new(&[
        "per operation",
        "µs",
        "packets in",
        "out",
        "bytes in",
        "out",
        "sleeps",
        "lost in buffers",
    ]);
    for node in &costs.nodes {
        let cell = |value: fn(&Traffic) -> f64, digits: usize| match &node.traffic {
            Some(traffic) => format!("{:.digits$}", value(traffic)),
            None => "?".to_owned(),
        };
        table.row([
            format!("n{}{}", node.node, if node.leads { " leader" } else { "" }),
            node.us
                .map_or_else(|| "?".to_owned(), |us| format!("{us:.2}")),
            cell(|traffic| traffic.packets_in, 2),
            cell(|traffic| traffic.packets_out, 2),
            cell(|traffic| traffic.bytes_in, 0),
            cell(|traffic| traffic.bytes_out, 0),
            cell(|traffic| traffic.sleeps, 3),
            or_unknown(node.traffic.and_then(|traffic| traffic.kernel_drops)),
        ]);
    }
    say(table);
}

fn or_unknown(count: Option<u64>) -> String {
    count.map_or_else(|| "?".to_owned(), |count| count.to_string())
}
