//! `hovercraft bench failover`: how long clients get no reply when the leader or the aggregator
//! fails.

mod distribution;
mod group;
mod increments;
mod kind;
mod phases;
mod repetition;
mod report;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_commands::output::{EXIT_FAILED, Failure, say};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use r2p2_udp::Clock;
use serde_json::json;

use self::group::Group;
pub use self::group::wait;
use self::increments::Load;
use self::kind::Kind;
use self::repetition::Plan;
use self::report::Row;
use super::datapaths::Datapaths;
use super::placement::PlacementArgs;
use super::system::GroupArgs;
use super::{hosted, progress};

/// Measure how long clients get no reply when the leader fails, over many repetitions.
///
/// Starts a cluster on this machine and puts a constant load on it. Each repetition kills, stops,
/// pauses or shuts down the leader, or kills the aggregator. Before the next one, every node votes
/// again and has caught up. If the service has a counter, all operations increment it, and its
/// value shows whether an increment was lost or executed twice.
///
/// Linux frees the memory of a killed process on one of the cores that the other nodes need, which
/// takes 0.1 ms per MiB. Nodes on separate machines would not notice. Therefore nodes keep their
/// logs short here (--snapshot-mib).
#[derive(clap::Args, Debug)]
#[command(mut_arg("snapshot_mib", |snapshot_mib| snapshot_mib.default_value("4")))]
#[command(
    after_help = "Columns of the tables, in ms:\n  answered      from the fault to the first \
                  reply to an operation sent after it\n  silence       longest time without any \
                  reply\n  before        longest time without any reply before the fault: the \
                  normal value on this machine\n  slowest       slowest operation of each \
                  repetition\n  of which      phases of `answered`, as reported by the new \
                  leader\n\nA false alarm is an election without a reason, for example after a \
                  short pause of the leader.\n\nFollowers remember a `pause`, and wait three \
                  times as long for the next `silence`. Use\n--kinds silence to measure a silence \
                  on machines that do not stall.\n\nCtrl-C ends the benchmark and prints the \
                  results so far.\n\nExit code 1 if an increment was lost or executed twice, or \
                  if the cluster did not answer again.\n\nExamples:\n  hovercraft bench \
                  failover\n  hovercraft bench failover --kinds crash --repetitions 100 --rate \
                  20k --out bench/failover\n  hovercraft bench failover --mode hovercraft++ \
                  --nodes 5"
)]
pub struct Args {
    /// Faults to inject, separated by commas [default: all that are possible in the mode].
    #[arg(long, value_enum, value_delimiter = ',')]
    kinds: Vec<Kind>,
    /// Number of repetitions of each fault, 1 to 100000.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    repetitions: u64,
    /// Offered load in operations per second, such as 10k.
    #[arg(long, value_name = "RATE", value_parser = super::parse_rate, default_value = "10k")]
    rate: f64,
    /// Duration of the fault `pause`, in ms, 1 to 10000.
    #[arg(long, value_name = "MS", default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pause_ms: u64,
    #[command(flatten)]
    group: GroupArgs,
    /// Use this datapath, and give each process its own network namespace; needs root.
    ///
    /// Clients use the datapath of the nodes, unless their own follows a colon: xdp:linux.
    #[arg(long, value_name = "NODES[:CLIENTS]", conflicts_with = "portable")]
    datapath: Option<Datapaths>,
    /// Cores of the nodes and of the load.
    #[command(flatten)]
    placement: PlacementArgs,
    /// Also write failover.json and failover.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs `bench failover`.
pub fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mode = args.group.mode;
    if args.group.nodes() < 3 {
        return Err(
            Failure::usage("fewer than 3 nodes cannot survive the failure of one")
                .todo("Use --nodes 3 or more."),
        );
    }
    let kinds: Vec<Kind> = if args.kinds.is_empty() {
        Kind::all(mode).collect()
    } else {
        args.kinds.clone()
    };
    if kinds.iter().any(|kind| !kind.happens_in(mode)) {
        return Err(Failure::usage("only mode hovercraft++ has an aggregator")
            .todo("Add --mode hovercraft++, or remove `aggregator` from --kinds."));
    }
    if let Some(datapaths) = &args.datapath {
        check_datapaths(datapaths)?;
    }
    let machine = Machine::this();
    let events = Events::listen()?;
    let clock = Clock::new();
    let load = Load::of_program()?;
    let mut group = Group::start(
        args.group,
        args.datapath.as_ref(),
        load.service(),
        &args.placement,
        &events,
        clock,
    )?;
    let name = group.name();
    let plan = Plan {
        load,
        clock,
        rate: args.rate,
        pause: Duration::from_millis(args.pause_ms),
        placement: &args.placement,
    };
    let bar = progress::bar(name.clone());
    bar.set_length(args.repetitions * kinds.len() as u64);

    let begin = clock.now();
    let mut all = Vec::new();
    let mut while_healing = 0;
    group.heal()?;
    group.elections();
    // The faults alternate, so that a disturbance of the machine affects all of them.
    for number in 0..args.repetitions * kinds.len() as u64 {
        let kind = kinds[(number % kinds.len() as u64) as usize];
        bar.set_message(kind.name());
        let outcome = group.heal().and_then(|leader| {
            while_healing += group.elections();
            plan.carry_out(&mut group, leader, kind, number)
        });
        match outcome {
            Ok(repetition) => all.push(repetition),
            // The results so far may have taken hours, so an interrupted run still reports them.
            Err(failure) if failure.what() == group::INTERRUPTED && !all.is_empty() => break,
            Err(failure) => return Err(failure),
        }
        bar.inc();
    }
    bar.clear();
    let hours = clock.now().since(begin).as_secs_f64() / 3600.0;
    let rings = group.verify_rings()?;
    group.cluster.stop(&events);

    let rows: Vec<Row> = kinds.iter().map(|kind| Row::new(*kind, &all)).collect();
    let false_alarms = while_healing + rows.iter().map(|row| row.false_alarms).sum::<u64>();
    let is_good = all
        .iter()
        .all(|it| it.outage.is_some() && (it.lost, it.doubled) == (0, 0));
    let document = super::document(
        &machine,
        json!({
            "system": name,
            "rate_ops_s": args.rate,
            "pause_ms": args.pause_ms,
            "placement": args.placement.describe(),
            "rings": rings,
            "good": is_good,
            "kinds": rows,
            "hours": hours,
            "false_alarms": false_alarms,
            "false_alarms_while_healing": while_healing,
            "repetitions": all,
        }),
    );
    if let Some(directory) = &args.out {
        let title = format!("{name}, {:.0} operations/s", args.rate);
        super::save(
            directory,
            "failover",
            &document,
            report::chart(&title, &rows),
        )?;
    }
    if args.json {
        say(document);
    } else {
        say(format_args!("{machine}"));
        say(format_args!(
            "{name}; {:.0} operations/s; {}",
            args.rate,
            args.placement.describe()
        ));
        say(report::table(&rows));
        if let Some(parts) = report::parts(&rows) {
            say(parts);
        }
        say(format_args!(
            "false alarms: {false_alarms} in {hours:.2} hours"
        ));
        if let Some(rings) = rings {
            say(format_args!(
                "rings: {:.1} % of the datagrams that the nodes received, {:.1} % of those they \
                 sent",
                rings.received * 100.0,
                rings.transmitted * 100.0
            ));
        }
        if load.counts() {
            say(report::increments_summary(&all));
        }
    }
    Ok(if is_good {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(EXIT_FAILED)
    })
}

/// Fails if a datapath does not exist, or if this process cannot build the network of namespaces.
fn check_datapaths(datapaths: &Datapaths) -> Result<(), Failure> {
    hovercraft_platform::require_linux("--datapath").map_err(Failure::usage)?;
    datapaths.servers()?;
    datapaths.clients()?;
    if hovercraft_platform::process::own_uid() != 0 {
        return Err(Failure::new("--datapath needs root")
            .means("It gives each process a network namespace, and removes them afterwards.")
            .todo("Run the command with sudo, or leave out --datapath."));
    }
    hosted::check_tools(None)
}
