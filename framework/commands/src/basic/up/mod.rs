mod data;
mod front_end;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver};

use hovercraft_config::{ClusterConfig, Durability, FanOut, GatewaySection};
use hovercraft_core::Mode;
use serde_json::json;

use self::data::DataDirectory;
use self::front_end::LocalFrontEnd;
use crate::any_app::AnyApp;
use crate::args::{DurabilityArg, FanOutArg, ModeArg, ServiceArgs};
use crate::catalog::catalog;
use crate::cluster_files::{self, ClusterFiles};
use crate::local::{self, LocalCluster, PortBlock};
use crate::logging;
use crate::naming::{binary_name, short_name};
use crate::output::{Failure, LAST_LINES_TIMEOUT, say, tell};
use crate::processes::{self, Event, Events, NodeCommand, Process, Role};

/// Run a cluster on this machine until Ctrl-C.
///
/// Each node is a separate process. Once the cluster is ready, a line on stdout lists its addresses
/// and process ids. `hovercraft call`, `hovercraft status` and `hovercraft cluster` find it
/// automatically. The data stays on disk, so the same command in the same directory continues where
/// this one stopped.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft up                                3 nodes\n  \
    hovercraft up --nodes 5                      tolerate 2 failed nodes\n  \
    hovercraft up --nodes 9 --mode hovercraft++  offload the leader with an aggregator\n  \
    hovercraft up --gateway                      reject excess requests at a gateway\n  \
    hovercraft up --fresh                        delete the data, and start over\n  \
    hovercraft up --memory                       leave nothing behind\n  \
    hovercraft up --exec ./book                  run the nodes with another binary\n  \
    hovercraft up --dir second                   a second cluster, whose clients need --config:\n  \
    hovercraft status --config second/default.toml")]
pub(crate) struct Args {
    /// Number of nodes, from 1 to 9. Three tolerate one failure, five tolerate two, and so on
    /// [default: as many as the data belongs to; otherwise 3, or 1 if unreplicated].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Replication mode [default: hovercraft, or unreplicated for a single node with --memory].
    #[arg(long, value_enum)]
    mode: Option<ModeArg>,
    #[command(flatten)]
    service: ServiceArgs,
    /// Run the nodes with another command, such as `./book`. Any `{config}` and `{id}` in it are
    /// replaced with the configuration file and the node id. If it has neither,
    /// `node --config FILE --id ID` is appended.
    #[arg(long, value_name = "COMMAND", value_parser = NodeCommand::parse, conflicts_with = "app")]
    exec: Option<NodeCommand>,
    /// Directory for the running cluster's configuration and logs [default: in the system's
    /// temporary directory].
    #[arg(long, value_name = "DIRECTORY")]
    dir: Option<PathBuf>,
    /// Directory for the nodes' data. Any existing data is reused [default: NAME-data, named after
    /// this binary, in --dir or else in the working directory; NAME-SERVICE-data for another of its
    /// services, and NAME-exec-data with --exec].
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// Delete the data of earlier runs first.
    #[arg(long)]
    fresh: bool,
    /// Keep the data only in memory, and lose it on exit.
    #[arg(long, conflicts_with_all = ["data", "fresh", "durability"])]
    memory: bool,
    /// Which failures an acknowledged write survives [default: sync].
    #[arg(long, value_enum, value_parser = DurabilityArg::on_disk_parser())]
    durability: Option<DurabilityArg>,
    /// Use this configuration instead of generating one. If it sets neither `data_dir` nor
    /// `durability`, the options for the data apply.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["nodes", "mode", "fan_out", "gateway", "drop"]
    )]
    config: Option<PathBuf>,
    /// How a request reaches all nodes [default: multicast if it works on this machine, otherwise
    /// unicast].
    #[arg(long, value_enum)]
    fan_out: Option<FanOutArg>,
    /// Put a gateway in front of the nodes, to reject requests beyond their capacity.
    #[arg(long)]
    gateway: bool,
    /// Fraction of received datagrams that each node drops, such as 1% or 0.01.
    #[arg(
        long,
        value_name = "SHARE",
        value_parser = crate::command::parse_share,
        default_value = "0"
    )]
    drop: f64,
    /// Print the ready line as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start_output();
    let events = Events::listen()?;
    let given_config = (args.config.as_ref().map(ClusterConfig::load))
        .transpose()
        .map_err(Failure::usage)?;
    let builtin_app = if args.exec.is_none() {
        Some(args.service.app()?)
    } else {
        None
    };
    let needs_data_directory = needs_data_directory(args, given_config.as_ref())?;

    let directory = args
        .dir
        .clone()
        .unwrap_or_else(cluster_files::default_directory);
    let files = ClusterFiles::acquire(&directory)?;
    // Declared before the cluster, so that the lock outlasts the nodes.
    let data = match &args.data {
        _ if !needs_data_directory => None,
        Some(path) => Some(DataDirectory::open(path, true)?),
        None => Some(DataDirectory::open(
            &default_data(args, builtin_app),
            false,
        )?),
    };

    let (mut config, ports) = match given_config {
        Some(config) => (config, None),
        None => {
            let kept_data = data.as_ref().filter(|_| !args.fresh);
            let (config, ports) = generate_config(args, kept_data.and_then(DataDirectory::nodes))?;
            (config, Some(ports))
        }
    };
    if let Some(data) = &data {
        config.data_dir = Some(data.path().to_owned());
        config.durability = args.durability.map(Durability::from);
    } else if args.memory {
        config.durability = Some(Durability::Memory);
    }
    if let Some(app) = builtin_app {
        (app.configure)(&mut config);
    }

    // Don't delete anything for a cluster that can't start.
    local::validate(&config)?;
    if let Some(data) = &data {
        if args.fresh {
            data.clear()?;
        }
        data.prepare_for(config.nodes.len())?;
    }
    let earlier_data = data.as_ref().filter(|data| data.has_data());

    // The gateway only uses this port for UDP, so it's free for TCP.
    let front_end_port = ports.as_ref().map_or(0, |ports| ports.gateway().port());
    for warning in config.warnings() {
        tell(format_args!("note: {warning}"));
    }

    let node_command = match &args.exec {
        Some(command) => command.clone(),
        None => NodeCommand::ThisBinary(&args.service.app()?.name),
    };
    let mut cluster = LocalCluster::start(config, ports, files, node_command)?;
    let leader = cluster
        .wait_ready(&events)
        .map_err(|failure| match earlier_data {
            Some(data) => data.suggest_fresh(failure),
            None => failure,
        })?;
    let Some(leader) = leader else {
        return Ok(stop(&mut cluster, &events));
    };

    let mut front_end = builtin_app
        .and_then(|app| app.front_end)
        .map(|kind| LocalFrontEnd::start(kind, front_end_port, &cluster.files))
        .transpose()?;
    if let Some(front_end) = &mut front_end
        && !front_end.wait_ready(&events)?
    {
        return Ok(stop(&mut cluster, &events));
    }

    let line = ready_line(&cluster, leader, builtin_app, front_end.as_ref(), args);
    let printed = say_in_background(line)?;

    loop {
        match events.next() {
            Event::Stop => {
                // A node may have died just before the signal.
                report_dead_nodes(&mut cluster);
                let code = stop(&mut cluster, &events);
                _ = printed.recv_timeout(LAST_LINES_TIMEOUT);
                return Ok(code);
            }
            Event::Child => {
                // The nodes keep working without a gateway or aggregator.
                if let Err(failure) = restart_killed_roles(&mut cluster) {
                    tell(failure);
                }
                if let Some(front_end) = &mut front_end
                    && let Err(failure) = front_end.replace_if_killed(&cluster.files)
                {
                    tell(failure);
                }
                let running_nodes = report_dead_nodes(&mut cluster);
                if running_nodes == 0 {
                    return Err(all_nodes_dead_failure(&cluster.config));
                }
            }
        }
    }
}

/// Whether `up` has to provide the directory, because nothing else says where the data lives.
fn needs_data_directory(args: &Args, config: Option<&ClusterConfig>) -> Result<bool, Failure> {
    if let Some(config) = config.filter(|config| config.has_chosen_storage()) {
        let is_contradicted = args.data.is_some()
            || args.fresh
            || args.durability.is_some()
            || (args.memory && config.durability() != Durability::Memory);
        if is_contradicted {
            return Err(Failure::usage(
                "--data, --fresh, --memory and --durability do not apply to a configuration that \
                 sets `data_dir` or `durability`",
            )
            .todo("Omit the option, or remove those keys from the file."));
        }
        return Ok(false);
    }

    let mode = config
        .map(|config| config.mode)
        .or(args.mode.map(Mode::from));
    if mode == Some(Mode::Unreplicated) && !args.memory {
        return Err(
            Failure::usage("mode unreplicated has no log, so it cannot keep its data")
                .todo("Add --memory to accept that, or use a single node in another mode."),
        );
    }
    Ok(!args.memory)
}

/// Each service gets its own directory, and so does a second cluster in `--dir`.
fn default_data(args: &Args, builtin_app: Option<&AnyApp>) -> PathBuf {
    let binary = short_name();
    let name = match builtin_app {
        Some(app) if catalog().default_app() == Some(&app.name) => format!("{binary}-data"),
        Some(app) => format!("{binary}-{}-data", app.name),
        None => format!("{binary}-exec-data"),
    };
    args.dir.clone().unwrap_or_default().join(name)
}

fn generate_config(
    args: &Args,
    stored_nodes: Option<usize>,
) -> Result<(ClusterConfig, PortBlock), Failure> {
    let nodes = match args.nodes {
        Some(nodes) => usize::from(nodes),
        None if args.mode == Some(ModeArg::Unreplicated) => 1,
        None => stored_nodes.unwrap_or(3),
    };
    let (mut config, ports, note) = local::new_config(nodes, args.fan_out.map(FanOut::from))?;
    if let Some(note) = note {
        tell(format_args!("note: {note}"));
    }

    // A single node without a data directory doesn't need a log.
    let default_mode = if nodes == 1 && args.memory {
        ModeArg::Unreplicated
    } else {
        ModeArg::Hovercraft
    };
    config.mode = args.mode.unwrap_or(default_mode).into();

    if args.gateway {
        config.gateway = Some(GatewaySection {
            address: ports.gateway(),
            ..GatewaySection::default()
        });
    }
    config.faults.loss = args.drop;
    Ok((config, ports))
}

/// Returns the directory that holds the data, or `None` if it's only in memory.
fn stored_in(config: &ClusterConfig) -> Option<&Path> {
    let directory = config.data_dir.as_deref();
    directory.filter(|_| config.durability() != Durability::Memory)
}

fn all_nodes_dead_failure(config: &ClusterConfig) -> Failure {
    let failure = Failure::new("all nodes are dead");
    match stored_in(config) {
        None => failure
            .means("The cluster's state was in memory and is lost.")
            .todo("Start a new cluster."),
        Some(data) => failure
            .means(format!(
                "All acknowledged writes are in {}.",
                data.display()
            ))
            .todo("Start the cluster again to continue with this data."),
    }
}

/// Prints from another thread, so that a stalled reader can't block the caller. The returned
/// channel closes once the line is written.
fn say_in_background(line: String) -> Result<Receiver<()>, Failure> {
    let (done, printed) = mpsc::channel();
    let write = move || {
        say(line);
        drop(done);
    };

    std::thread::Builder::new()
        .name("stdout".to_owned())
        .spawn(write)
        .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?;
    Ok(printed)
}

/// Formats the line that announces the cluster, with its addresses and process ids.
///
/// `builtin_app` is `None` with `--exec`.
fn ready_line(
    cluster: &LocalCluster,
    leader: u16,
    builtin_app: Option<&AnyApp>,
    front_end: Option<&LocalFrontEnd>,
    args: &Args,
) -> String {
    let config = cluster.files.config();
    let mode = cluster.config.mode.name();
    let service = cluster
        .reports_of(&[leader])
        .pop()
        .map(|status| status.service);
    let app = builtin_app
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
        let node = |(&id, node): (&u16, &Process)| {
            json!({
                "id": id,
                "pid": node.pid(),
                "requests": address(id),
            })
        };
        let front_end = front_end.map(|front_end| {
            json!({
                "pid": front_end.process.pid(),
                "address": front_end.address.to_string(),
            })
        });
        return json!({
            "ready": true,
            "mode": mode,
            "app": app,
            "leader": leader,
            "config": config,
            "data": stored_in(&cluster.config),
            "aggregator": cluster.aggregator.as_ref().map(Process::pid),
            "gateway": cluster.gateway.as_ref().map(Process::pid),
            "front_end": front_end,
            "nodes": cluster.nodes.iter().map(node).collect::<Vec<_>>(),
        })
        .to_string();
    }

    let describe_node =
        |(&id, node): (&u16, &Process)| format!("n{id} {} pid {}", address(id), node.pid());
    let mut processes: Vec<_> = cluster.nodes.iter().map(describe_node).collect();
    if let (Some(process), Some(address)) = (&cluster.aggregator, cluster.config.aggregator()) {
        processes.push(format!("aggregator {address} pid {}", process.pid()));
    }
    if let (Some(process), Some(gateway)) = (&cluster.gateway, &cluster.config.gateway) {
        processes.push(format!("gateway {} pid {}", gateway.address, process.pid()));
    }
    if let Some(LocalFrontEnd {
        address, process, ..
    }) = front_end
    {
        processes.push(format!("front end {address} pid {}", process.pid()));
    }

    let config_option = match &args.dir {
        Some(_) => format!(" --config {}", config.display()),
        None => String::new(),
    };
    let arguments = builtin_app.map_or_else(|| "status".to_owned(), AnyApp::suggested_command);
    let suggestion = match front_end {
        Some(front_end) => front_end.client_command(),
        None => format!(
            "{} {}",
            binary_name(),
            with_option(&arguments, &config_option)
        ),
    };

    let data = match stored_in(&cluster.config) {
        Some(directory) => format!("data in {}", directory.display()),
        None => "data only in memory".to_owned(),
    };
    format!(
        "ready: {app} in mode {mode}, leader n{leader}; {data}; {}; try `{suggestion}`, stop with \
         Ctrl-C",
        processes.join(", ")
    )
}

/// Adds `option`, which starts with a space, before any `--`, because that ends the options.
fn with_option(arguments: &str, option: &str) -> String {
    let (options, rest) = arguments.split_at(arguments.find(" -- ").unwrap_or(arguments.len()));
    format!("{options}{option}{rest}")
}

fn restart_killed_roles(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let mut killed = Vec::new();
    for (role, process) in cluster.processes() {
        if !matches!(role, Role::Node(_)) && process.check_needs_restart(role) {
            killed.push(role);
        }
    }
    cluster.start_roles_among(&killed)
}

/// Restarts or reports nodes that have just died, and returns how many are still running.
fn report_dead_nodes(cluster: &mut LocalCluster) -> usize {
    let mut dead: Vec<_> = cluster
        .nodes
        .iter_mut()
        .filter_map(|(id, node)| Some((*id, node.poll_new_exit()?)))
        .collect();
    dead.retain(|(id, status)| !cluster.restart_if_crashed(*id, *status));
    let alive = cluster
        .nodes
        .values()
        .filter(|node| node.is_alive())
        .count();

    for (id, status) in dead {
        let node = &cluster.nodes[&id];
        let note = local::majority_note(alive, cluster.nodes.len());
        tell(format_args!(
            "node {id} (pid {}) {}; {note}",
            node.pid(),
            processes::describe_exit(status)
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

#[cfg(test)]
mod tests {
    use super::with_option;

    #[test]
    fn an_option_goes_before_the_separator() {
        assert_eq!(with_option("status", " --config a"), "status --config a");
        assert_eq!(
            with_option("lock x -- echo", " --config a"),
            "lock x --config a -- echo"
        );
    }
}
