//! `hovercraft up`: runs a cluster of separate processes on this machine, in the foreground.

mod front_end;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver};

use hovercraft_config::{ClusterConfig, Durability, FanOut, GatewaySection};
use serde_json::json;

use self::front_end::LocalFrontEnd;
use crate::any_app::AnyApp;
use crate::args::{DurabilityArg, FanOutArg, ModeArg, ServiceArgs};
use crate::local::{self, LocalCluster};
use crate::logging;
use crate::naming::program_name;
use crate::output::{Failure, LAST_LINES_TIMEOUT, say, tell};
use crate::place::{self, ClusterFiles};
use crate::processes::{self, Event, Events, NodeCommand, Process, Role};

/// Start a cluster on this machine, and keep it running until Ctrl-C.
///
/// Each node is a separate process. When the cluster is ready, one line on stdout lists its
/// addresses and processes. `hovercraft call`, `hovercraft status` and `hovercraft cluster` find
/// the cluster without options. Without --data, all state is kept in memory, and everything is
/// removed at the end.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
        hovercraft up                              3 nodes\n  \
        hovercraft up --nodes 5                    tolerates 2 failed nodes\n  \
        hovercraft up --nodes 9 --mode hovercraft++  with an aggregator, to relieve the leader\n  \
        hovercraft up --gateway                    with a gateway that refuses excess requests\n  \
        hovercraft up --data ./data                keeps the data for the next start\n  \
        hovercraft up --exec ./book                with nodes of another program\n  \
        hovercraft up --dir /tmp/second            a second cluster; its clients need --config:\n  \
        hovercraft status --config /tmp/second/default.toml")]
pub(crate) struct Args {
    /// Number of nodes, 1 to 9: 3 tolerate one failure, 5 two, 7 three, 9 four [default: 3; 1 if
    /// unreplicated].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Replication mode [default: hovercraft; unreplicated for a single node without --data].
    #[arg(long, value_enum)]
    mode: Option<ModeArg>,
    #[command(flatten)]
    service: ServiceArgs,
    /// Start the nodes with another program, such as `./book`. `{config}` and `{id}` in the command
    /// stand for the configuration and the id of a node; without them, the arguments
    /// `node --config FILE --id ID` are added.
    #[arg(long, value_name = "COMMAND", value_parser = NodeCommand::parse, conflicts_with = "app")]
    exec: Option<NodeCommand>,
    /// Directory for the configuration and the logs while the cluster runs [default: one in the
    /// system's temporary directory].
    #[arg(long, value_name = "DIRECTORY")]
    dir: Option<PathBuf>,
    /// Directory for the nodes' data; existing data there is used again [default: keep all data in
    /// memory].
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// Failures that an acknowledged write survives, with --data [default: sync].
    #[arg(long, value_enum, requires = "data", value_parser = DurabilityArg::on_disk())]
    durability: Option<DurabilityArg>,
    /// Start the nodes of this configuration, instead of generating one.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["nodes", "mode", "fan_out", "gateway", "drop", "data", "durability"])]
    config: Option<PathBuf>,
    /// How a request reaches all nodes [default: multicast if it works on this machine, else
    /// unicast].
    #[arg(long, value_enum)]
    fan_out: Option<FanOutArg>,
    /// Start a gateway in front of the nodes: it refuses requests that exceed their capacity.
    #[arg(long)]
    gateway: bool,
    /// Share of received datagrams that every node discards on purpose, such as 1% or 0.01.
    #[arg(long, value_name = "SHARE", value_parser = crate::command::parse_share, default_value = "0")]
    drop: f64,
    /// Print the ready line as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start_output();
    let events = Events::listen()?;
    let (mut config, ports) = match &args.config {
        Some(path) => (ClusterConfig::load(path).map_err(Failure::usage)?, None),
        None => {
            let nodes = usize::from(args.nodes.unwrap_or(
                if args.mode == Some(ModeArg::Unreplicated) {
                    1
                } else {
                    3
                },
            ));
            let (mut config, ports, note) =
                local::new_config(nodes, args.fan_out.map(FanOut::from))?;
            if let Some(note) = note {
                tell(format_args!("note: {note}"));
            }
            // A single node without a data directory needs no log.
            let bare = nodes == 1 && args.data.is_none();
            let default = if bare {
                ModeArg::Unreplicated
            } else {
                ModeArg::Hovercraft
            };
            config.mode = args.mode.unwrap_or(default).into();
            if let Some(data) = &args.data {
                let data = std::path::absolute(data).map_err(|error| {
                    Failure::usage(format!(
                        "cannot resolve the path of the data directory {}: {error}",
                        data.display()
                    ))
                })?;
                config.durability = args.durability.map(Durability::from);
                config.data_dir = Some(data);
            }
            if args.gateway {
                config.gateway = Some(GatewaySection {
                    address: ports.gateway(),
                    ..GatewaySection::default()
                });
            }
            config.faults.loss = args.drop;
            (config, Some(ports))
        }
    };
    let own = if args.exec.is_none() {
        Some(args.service.app()?)
    } else {
        None
    };
    if let Some(app) = own {
        (app.configure)(&mut config);
    }
    // The gateway uses this number only for UDP.
    let front_end_port = ports.as_ref().map_or(0, |ports| ports.gateway().port());
    for warning in config.warnings() {
        tell(format_args!("note: {warning}"));
    }
    let directory = args.dir.clone().unwrap_or_else(place::default_directory);
    let files = ClusterFiles::take(&directory)?;
    let node = match &args.exec {
        Some(other) => other.clone(),
        None => NodeCommand::Own(&args.service.app()?.name),
    };
    let mut cluster = LocalCluster::start(config, ports, files, node)?;
    let Some(leader) = cluster.wait_ready(&events)? else {
        return Ok(stop(&mut cluster, &events));
    };
    let start = |kind| LocalFrontEnd::start(kind, front_end_port, &cluster.files);
    let mut front_end = own.and_then(|app| app.front_end).map(start).transpose()?;
    if let Some(front_end) = &mut front_end
        && !front_end.wait_ready(&events)?
    {
        return Ok(stop(&mut cluster, &events));
    }
    let said = say_aside(ready_line(&cluster, leader, own, front_end.as_ref(), args))?;

    loop {
        match events.next() {
            Event::Stop => {
                // A node may have died just before.
                report_dead(&mut cluster);
                let code = stop(&mut cluster, &events);
                _ = said.recv_timeout(LAST_LINES_TIMEOUT);
                return Ok(code);
            }
            Event::Child => {
                // The nodes go on without a gateway or an aggregator.
                if let Err(failure) = replace_roles(&mut cluster) {
                    tell(failure);
                }
                if let Some(front_end) = &mut front_end {
                    front_end
                        .replace_if_killed(&cluster.files)
                        .unwrap_or_else(tell);
                }
                if report_dead(&mut cluster) == 0 {
                    let failure = Failure::new("all nodes are dead");
                    return Err(match &cluster.config.data_dir {
                        None => failure
                            .means("The state of the cluster was in memory and is lost.")
                            .todo("Start a new cluster."),
                        Some(data) => failure
                            .means(format!(
                                "All acknowledged writes are in {}.",
                                data.display()
                            ))
                            .todo("Start it again to continue with this data."),
                    });
                }
            }
        }
    }
}

/// Prints a line to stdout on another thread, so that a reader that has stopped reading cannot
/// block the caller. The returned channel closes when the line is written.
fn say_aside(line: String) -> Result<Receiver<()>, Failure> {
    let (done, said) = mpsc::channel();
    let write = move || {
        say(line);
        drop(done);
    };
    let thread = std::thread::Builder::new()
        .name("stdout".to_owned())
        .spawn(write);
    thread
        .map(|_| said)
        .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))
}

/// The line that reports a ready cluster, and how to use it.
fn ready_line(
    cluster: &LocalCluster,
    leader: u16,
    own: Option<&AnyApp>,
    front_end: Option<&LocalFrontEnd>,
    args: &Args,
) -> String {
    let config = cluster.files.config();
    let mode = cluster.config.mode.name();
    let service = cluster.ask(&[leader]).pop().map(|status| status.service);
    let app = own
        .map(|app| app.name.clone())
        .or(service)
        .unwrap_or_default();
    let address = |id| {
        cluster
            .config
            .entry(hovercraft_core::NodeId(id))
            .map_or_else(String::new, |entry| entry.requests.to_string())
    };
    if args.json {
        let node = |(&id, node): (&u16, &Process)| json!({ "id": id, "pid": node.pid(), "requests": address(id) });
        return json!({
            "ready": true,
            "mode": mode,
            "app": app,
            "leader": leader,
            "config": config,
            "aggregator": cluster.aggregator.as_ref().map(Process::pid),
            "gateway": cluster.gateway.as_ref().map(Process::pid),
            "front_end": front_end.map(|it| json!({ "pid": it.process.pid(), "address": it.address.to_string() })),
            "nodes": cluster.nodes.iter().map(node).collect::<Vec<_>>(),
        })
        .to_string();
    }
    let node = |(&id, node): (&u16, &Process)| format!("n{id} {} pid {}", address(id), node.pid());
    let mut nodes: Vec<_> = cluster.nodes.iter().map(node).collect();
    if let (Some(process), Some(address)) = (&cluster.aggregator, cluster.config.aggregator()) {
        nodes.push(format!("aggregator {address} pid {}", process.pid()));
    }
    if let (Some(process), Some(gateway)) = (&cluster.gateway, &cluster.config.gateway) {
        nodes.push(format!("gateway {} pid {}", gateway.address, process.pid()));
    }
    let option = match &args.dir {
        Some(_) => format!(" --config {}", config.display()),
        None => String::new(),
    };
    let try_this = own.map_or_else(|| "status".to_owned(), AnyApp::suggest);
    let try_this = front_end.map_or_else(
        || format!("{} {try_this}{option}", program_name()),
        LocalFrontEnd::client,
    );
    nodes.extend(front_end.map(|it| format!("front end {} pid {}", it.address, it.process.pid())));
    format!(
        "ready: {app} in mode {mode}, leader n{leader}; {}; try `{try_this}`, stop with Ctrl-C",
        nodes.join(", ")
    )
}

/// Restarts the aggregator or the gateway if it was killed.
fn replace_roles(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let roles = cluster
        .processes()
        .filter(|(role, _)| !matches!(role, Role::Node(_)));
    let killed: Vec<_> = roles
        .filter_map(|(role, process)| process.needs_replacement(role).then_some(role))
        .collect();
    cluster.start_roles_among(&killed)
}

/// Prints which nodes have died. Returns the number of running nodes.
fn report_dead(cluster: &mut LocalCluster) -> usize {
    let dead: Vec<_> = cluster
        .nodes
        .iter_mut()
        .filter_map(|(id, node)| Some((*id, node.just_ended()?)))
        .collect();
    let alive = cluster.nodes.values().filter(|node| node.alive()).count();
    for (id, status) in dead {
        let node = &cluster.nodes[&id];
        let note = local::majority_note(alive, cluster.nodes.len());
        tell(format_args!(
            "node {id} (pid {}) {}; {note}",
            node.pid(),
            processes::describe(status)
        ));
        if status.code().is_some_and(|code| code != 0) {
            tell(format_args!(
                "the log of node {id} ends with:\n{}",
                node.log_tail()
            ));
        }
    }
    alive
}

fn stop(cluster: &mut LocalCluster, events: &Events) -> ExitCode {
    for role in cluster.stop(events) {
        tell(format_args!("{role} did not stop in time and was killed"));
    }
    ExitCode::SUCCESS
}
