//! Runs chaos on real processes for a given time and seed: see the `chaos` crate.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chaos::plan::Plan;
use chaos::schedule::Kind;
use chaos::setup::{Datapaths, Network, Overrides, Setup};
use chaos::{SKIPPED, namespaces, run};
use clap::Parser;
use hovercraft_config::{Durability, FanOut};
use hovercraft_core::Mode;
use signal_hook::consts::{SIGINT, SIGTERM};
use system_tests::{program, signal};

/// Runs a cluster of real processes, each in its own network namespace, and injects faults.
/// Processes get kill -9, SIGSTOP, lost data and busy processors. Networks get packet loss, delays
/// and partitions, in one or both directions, for multicast and unicast separately. The aggregator
/// and the gateway get faults too. Operator commands run meanwhile: restarts, leader transfers,
/// node replacements and snapshots. Clients send requests all the time, and their observations are
/// checked.
///
/// Requires iproute2, nftables, util-linux, and either root or unprivileged user namespaces. Ctrl-C
/// ends the faults and checks what happened until then. A second Ctrl-C ends everything at once.
#[derive(Parser, Debug)]
#[command(
    args_override_self = true,
    after_help = "Exit codes: 0 the run passed, 1 a check failed (the directory with logs and \
                  histories is kept and printed), 2 invalid arguments, 77 namespaces, tools or \
                  the permissions for xdp are missing."
)]
struct Args {
    /// Seed for the schedule of faults and for every cluster option that is not given.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Time in minutes after which no new round begins.
    #[arg(long, default_value_t = 5.0)]
    minutes: f64,
    /// Time in seconds during which a round injects faults. Then everything is healed and checked.
    #[arg(long, default_value_t = 12.0)]
    round: f64,
    /// Initial number of members: 3 to 7.
    #[arg(long, value_parser = clap::value_parser!(u16).range(3..=7))]
    nodes: Option<u16>,
    /// Replication mode: hovercraft, hovercraft++ or raft.
    #[arg(long, value_parser = mode)]
    mode: Option<Mode>,
    /// Fan-out: multicast or unicast.
    #[arg(long, value_parser = fan_out)]
    fan_out: Option<FanOut>,
    /// The network between the hosts.
    #[arg(long)]
    network: Option<Network>,
    /// The datapaths of the processes.
    #[arg(long, alias = "datapath")]
    datapaths: Option<Datapaths>,
    /// Whether clients use a gateway: true or false.
    #[arg(long)]
    gateway: Option<bool>,
    /// Durability: memory, os or sync.
    #[arg(long, value_parser = durability)]
    durability: Option<Durability>,
    /// Number of clients.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: Option<u64>,
    /// Operations in flight per client.
    #[arg(long)]
    in_flight: Option<usize>,
    /// Inject only these kinds of faults, in every round: kill, pause, ...
    #[arg(long, value_delimiter = ',', value_parser = Kind::parse)]
    only: Vec<Kind>,
    /// Inject all kinds of faults except these.
    #[arg(long, value_delimiter = ',', value_parser = Kind::parse, conflicts_with = "only")]
    without: Vec<Kind>,
    /// Print the report as one JSON object.
    #[arg(long)]
    json: bool,
    /// Print no progress.
    #[arg(long)]
    quiet: bool,
    /// Keep the directory even if the run passes.
    #[arg(long)]
    keep: bool,
    /// Directory for logs, histories and the nodes' data [default: a temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Path of the `hovercraft` program [default: built from the current sources].
    #[arg(long)]
    program: Option<PathBuf>,
    /// Set when this program restarts itself in its namespaces.
    #[arg(long, hide = true)]
    in_namespaces: bool,
}

fn mode(text: &str) -> Result<Mode, String> {
    let all = [Mode::Hovercraft, Mode::HovercraftPlusPlus, Mode::Raft];
    all.into_iter()
        .find(|mode| mode.name() == text)
        .ok_or_else(|| "expected hovercraft, hovercraft++ or raft".to_owned())
}

fn fan_out(text: &str) -> Result<FanOut, String> {
    match text {
        "multicast" => Ok(FanOut::Auto),
        "unicast" => Ok(FanOut::Unicast),
        _ => Err("expected multicast or unicast".to_owned()),
    }
}

fn durability(text: &str) -> Result<Durability, String> {
    let all = [Durability::Memory, Durability::Os, Durability::Sync];
    all.into_iter()
        .find(|durability| durability.name() == text)
        .ok_or_else(|| "expected memory, os or sync".to_owned())
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Err(error) = hovercraft_platform::require_linux("chaos") {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    if let (Some(network), Some(datapaths)) = (args.network, args.datapaths)
        && !network.supports(datapaths)
    {
        eprintln!(
            "chaos: xdp needs native XDP, which a VXLAN device does not have; choose another \
             --network"
        );
        return ExitCode::from(2);
    }
    let done = if args.in_namespaces {
        inside(args)
    } else {
        outside(&args)
    };
    done.unwrap_or_else(|error| {
        eprintln!("chaos: {error}");
        ExitCode::FAILURE
    })
}

/// Restarts this program in namespaces of its own, and waits for it.
fn outside(args: &Args) -> io::Result<ExitCode> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let path = std::env::join_paths(folders).map_err(io::Error::other)?;
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var("PATH", path) };
    let words = match namespaces::namespace_command() {
        Ok(words) => words,
        Err(why) => {
            eprintln!("chaos skipped: {why}");
            return Ok(ExitCode::from(SKIPPED));
        }
    };
    if args.datapaths.is_some_and(Datapaths::has_xdp)
        && let Err(why) = namespaces::check_xdp()
    {
        eprintln!("chaos skipped: a trial of the xdp datapath has failed: {why}");
        return Ok(ExitCode::from(SKIPPED));
    }
    let stop = Arc::new(AtomicBool::new(false));
    for number in [SIGINT, SIGTERM] {
        signal_hook::flag::register(number, Arc::clone(&stop))?;
    }
    let program = args.program.clone().unwrap_or_else(|| program().to_owned());
    let is_fresh = args.dir.as_ref().is_none_or(|wanted| !wanted.exists());
    let directory = run::make_directory(args.dir.as_deref())?;
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1));
    command.arg("--in-namespaces").args([
        "--dir".into(),
        OsString::from(&directory),
        "--program".into(),
        fs::canonicalize(program)?.into(),
    ]);
    // If this process is killed, so is the process that owns the namespaces, and with it everything
    // inside them.
    // The child does not receive Ctrl-C itself; this process forwards each one exactly once.
    let (mut child, _tether) = hovercraft_platform::child::spawn(command.process_group(0))?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if stop.swap(false, Ordering::Relaxed) {
            for pid in children(child.id()) {
                signal(pid, SIGINT);
            }
        }
        wait_a_moment();
    };
    let passed = status.success();
    if passed && !args.keep {
        if is_fresh {
            fs::remove_dir_all(&directory)?;
        }
    } else {
        eprintln!(
            "chaos: logs, histories and data are in {}",
            directory.display()
        );
    }
    Ok(status
        .code()
        .map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)))
}

fn wait_a_moment() {
    let (_keep, nothing) = std::sync::mpsc::channel::<()>();
    _ = nothing.recv_timeout(Duration::from_millis(20));
}

fn children(pid: u32) -> Vec<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

/// Executes the run. This is the first process of a PID namespace.
fn inside(args: Args) -> io::Result<ExitCode> {
    let stop = Arc::new(AtomicBool::new(false));
    for number in [SIGINT, SIGTERM] {
        // A second signal ends this process, and with it all others in the namespace.
        signal_hook::flag::register_conditional_shutdown(number, 130, Arc::clone(&stop))?;
        signal_hook::flag::register(number, Arc::clone(&stop))?;
    }
    let Args {
        seed,
        nodes,
        mode,
        fan_out,
        network,
        datapaths,
        gateway,
        durability,
        clients,
        in_flight,
        ..
    } = args;
    let setup = Setup::draw(
        seed,
        Overrides {
            nodes,
            mode,
            fan_out,
            network,
            datapaths,
            gateway,
            durability,
            clients,
            in_flight,
        },
    );
    let always = !args.only.is_empty();
    let wanted = if always {
        args.only
    } else {
        Kind::ALL.to_vec()
    };
    let is_left = |kind: &Kind| !args.without.contains(kind) && kind.happens_to(&setup);
    let kinds: Vec<Kind> = wanted.into_iter().filter(is_left).collect();
    if kinds.is_empty() {
        return Err(io::Error::other(format!(
            "none of the selected faults applies to this cluster: {setup}"
        )));
    }
    let of = |seconds: f64| Duration::try_from_secs_f64(seconds).map_err(io::Error::other);
    let plan = Plan {
        setup,
        length: of(args.minutes * 60.0)?,
        round: of(args.round)?,
        kinds,
        always,
        program: args.program.unwrap_or_default(),
        directory: args.dir.unwrap_or_default(),
        verbose: !args.quiet,
    };
    let report = run::run(plan, &stop)?;
    match args.json {
        true => println!("{}", report.to_json()),
        false => println!("{report}"),
    }
    Ok(if report.passed() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
