//! Command line for the `chaos` crate, which injects faults into a cluster of real processes.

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
use clap::builder::ArgPredicate;
use hovercraft_config::{Durability, FanOut};
use hovercraft_core::Mode;
use signal_hook::consts::{SIGINT, SIGTERM};
use system_tests::{program, signal};

/// Runs a cluster of real processes, each in its own network namespace, and injects faults.
/// Processes, including the aggregator and gateway, suffer kill -9, SIGSTOP, data loss and CPU
/// contention. The network suffers packet loss, delays and one-way or two-way partitions,
/// separately for multicast and unicast. Meanwhile, an operator restarts and replaces nodes,
/// transfers leadership and takes snapshots. Clients send requests throughout, and their histories
/// are checked. With --power-cuts, the nodes run on emulated disks that lose power.
///
/// Requires iproute2, nftables, util-linux, and either root or unprivileged user namespaces. Ctrl-C
/// stops injecting faults and checks the run so far. A second Ctrl-C exits immediately.
#[derive(Parser, Debug)]
#[command(
    args_override_self = true,
    after_help = "Exit codes: 0 the run passed, 1 a check failed (the directory with logs and \
                  histories is kept and printed), 2 invalid arguments, 77 namespaces, tools or \
                  the permissions for xdp or emulated disks are missing."
)]
struct Args {
    /// Seed for the fault schedule and for any cluster options not given.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Minutes after which no new round starts. With --power-cuts, the default is 30.
    #[arg(long, default_value_t = 5.0)]
    #[arg(default_value_if("power_cuts", ArgPredicate::IsPresent, "30"))]
    minutes: f64,
    /// Run until this many machines have lost power, some of them during a checkpoint, a merge, a
    /// transfer and a recovery. Injects no other faults unless --only lists them. Requires root.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    power_cuts: Option<u64>,
    /// Seconds of fault injection per round, after which the cluster is healed and checked. With
    /// --power-cuts, the default is 30.
    #[arg(long, default_value_t = 12.0)]
    #[arg(default_value_if("power_cuts", ArgPredicate::IsPresent, "30"))]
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
    /// Inject only these kinds of faults, and in every round: kill, pause, ...
    #[arg(long, value_delimiter = ',', value_parser = Kind::parse)]
    only: Vec<Kind>,
    /// Inject all kinds of faults except these.
    #[arg(long, value_delimiter = ',', value_parser = Kind::parse)]
    #[arg(conflicts_with_all = ["only", "power_cuts"])]
    without: Vec<Kind>,
    /// Print the report as one JSON object.
    #[arg(long)]
    json: bool,
    /// Don't print progress.
    #[arg(long)]
    quiet: bool,
    /// Keep the directory even if the run passes.
    #[arg(long)]
    keep: bool,
    /// Directory for logs, histories and the nodes' data [default: a temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Path of the `hovercraft` binary [default: built from the current sources].
    #[arg(long)]
    program: Option<PathBuf>,
    /// Set when this binary re-executes itself inside the namespaces.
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
            "chaos: xdp needs native XDP, which VXLAN devices don't support; choose another \
             --network"
        );
        return ExitCode::from(2);
    }

    if args.power_cuts.is_some() && args.durability == Some(Durability::Memory) {
        eprintln!("chaos: --power-cuts needs disks; choose --durability sync or os");
        return ExitCode::from(2);
    }

    let result = if args.in_namespaces {
        run_in_namespaces(args)
    } else {
        supervise(&args)
    };
    result.unwrap_or_else(|error| {
        eprintln!("chaos: {error}");
        ExitCode::FAILURE
    })
}

/// Re-executes this binary in new namespaces and waits for it.
fn supervise(args: &Args) -> io::Result<ExitCode> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let path = std::env::join_paths(folders).map_err(io::Error::other)?;
    // SAFETY: no other threads have been spawned yet.
    unsafe { std::env::set_var("PATH", path) };

    let unshare = match namespaces::namespace_command() {
        Ok(unshare) => unshare,
        Err(why) => {
            eprintln!("chaos skipped: {why}");
            return Ok(ExitCode::from(SKIPPED));
        }
    };
    if args.datapaths.is_some_and(Datapaths::has_xdp)
        && let Err(why) = namespaces::check_xdp()
    {
        eprintln!("chaos skipped: the xdp datapath does not work here: {why}");
        return Ok(ExitCode::from(SKIPPED));
    }
    if args.power_cuts.is_some()
        && let Err(why) = emulated_disk::check()
    {
        eprintln!("chaos skipped: {why}");
        return Ok(ExitCode::from(SKIPPED));
    }

    let stop = Arc::new(AtomicBool::new(false));
    for number in [SIGINT, SIGTERM] {
        signal_hook::flag::register(number, Arc::clone(&stop))?;
    }

    let program = args.program.clone().unwrap_or_else(|| program().to_owned());
    let is_fresh = args.dir.as_ref().is_none_or(|wanted| !wanted.exists());
    let directory = run::make_directory(args.dir.as_deref())?;
    let mut command = Command::new(&unshare[0]);
    command
        .args(&unshare[1..])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg("--in-namespaces")
        .arg("--dir")
        .arg(&directory)
        .arg("--program")
        .arg(fs::canonicalize(program)?);

    // The child dies with this process and takes everything in its namespaces with it. It has its
    // own process group, so Ctrl-C reaches it exactly once, forwarded by us.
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

/// Runs as the init process of the PID namespace.
fn run_in_namespaces(args: Args) -> io::Result<ExitCode> {
    let stop = Arc::new(AtomicBool::new(false));
    for number in [SIGINT, SIGTERM] {
        // A second signal terminates this process, and with it the whole namespace.
        signal_hook::flag::register_conditional_shutdown(number, 130, Arc::clone(&stop))?;
        signal_hook::flag::register(number, Arc::clone(&stop))?;
    }

    let overrides = Overrides {
        nodes: args.nodes,
        mode: args.mode,
        fan_out: args.fan_out,
        network: args.network,
        datapaths: args.datapaths,
        gateway: args.gateway,
        durability: args.durability,
        clients: args.clients,
        in_flight: args.in_flight,
        power_cuts: args.power_cuts.unwrap_or(0),
    };
    let setup = Setup::draw(args.seed, overrides);
    let mut wanted = args.only;
    if setup.has_power_cuts() && !wanted.contains(&Kind::PowerCut) {
        wanted.push(Kind::PowerCut);
    }
    let always = !wanted.is_empty();
    if !always {
        wanted = Kind::ALL.to_vec();
    }
    let is_enabled = |kind: &Kind| !args.without.contains(kind) && kind.happens_to(&setup);
    let kinds: Vec<Kind> = wanted.into_iter().filter(is_enabled).collect();
    if kinds.is_empty() {
        return Err(io::Error::other(format!(
            "none of the selected faults applies to this cluster: {setup}"
        )));
    }

    let duration = |seconds: f64| Duration::try_from_secs_f64(seconds).map_err(io::Error::other);
    let plan = Plan {
        setup,
        length: duration(args.minutes * 60.0)?,
        round: duration(args.round)?,
        kinds,
        always,
        program: args.program.unwrap_or_default(),
        directory: args.dir.unwrap_or_default(),
        verbose: !args.quiet,
    };
    let report = run::run(plan, &stop)?;

    if args.json {
        println!("{}", report.to_json());
    } else {
        println!("{report}");
    }
    Ok(if report.passed() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
