//! Starts a cluster in which each process has its own host on a [`Network`].

use std::path::Path;

use hovercraft_commands::args::ModeArg;
use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::place::ClusterFiles;
use hovercraft_commands::processes::NodeCommand;
use hovercraft_config::{ClusterConfig, LocalPorts, keys};
use hovercraft_measure::machine::installed;
use r2p2::Address;

use crate::datapaths::Datapaths;
use crate::network::{self, Hosts, Network};
use crate::placement::PlacementArgs;
use crate::system::GroupArgs;

/// Fails if a tool for the network is missing.
pub(crate) fn check_tools(link_mbit: Option<u32>) -> Result<(), Failure> {
    let shaper = link_mbit.map(|_| ("tc", "iproute2"));
    let mut tools = [("ip", "iproute2"), ("nsenter", "util-linux")]
        .into_iter()
        .chain(shaper);
    tools
        .find(|(tool, _)| !installed(tool))
        .map_or(Ok(()), |(tool, package)| {
            Err(Failure::new(format!("`{tool}` is not on the PATH"))
                .todo(format!("Install the package {package}.")))
        })
}

/// Builds the network for a cluster, and moves this thread to the host of the load.
pub(crate) fn network(
    group: GroupArgs,
    datapaths: &Datapaths,
    link_mbit: Option<u32>,
) -> Result<Network, Failure> {
    let hosts = Hosts {
        nodes: group.nodes() as u16,
        has_aggregator: group.mode == ModeArg::HovercraftPlusPlus,
    };
    Network::new(hosts, link_mbit, &datapaths.clients()?)
}

/// Starts the processes of a cluster that runs `service`. It does not wait until they are ready.
pub(crate) fn start(
    network: &Network,
    group: GroupArgs,
    datapaths: &Datapaths,
    service: &str,
    placement: &PlacementArgs,
) -> Result<LocalCluster, Failure> {
    let files = ClusterFiles::temporary()?;
    let mut config = config(group, placement, &files)?;
    datapaths.config_value().clone_into(&mut config.datapath);

    let node = node_command(service, network, &files.runtime_dir())?;
    network.on_aggregator_host(|| {
        placement.on_node_cores(|| LocalCluster::start(config, None, files, node))?
    })
}

/// Creates a key, and returns the configuration of a cluster whose nodes are on the [`Network`].
fn config(
    group: GroupArgs,
    placement: &PlacementArgs,
    files: &ClusterFiles,
) -> Result<ClusterConfig, Failure> {
    let mut config = ClusterConfig::local(group.nodes(), &LocalPorts::default());
    group.apply(&mut config, files);
    for entry in &mut config.nodes {
        let at = |local: Address| Address::v4(network::address(entry.id), local.port());
        entry.requests = at(entry.requests);
        entry.peers = at(entry.peers);
        entry.group_requests = None;
    }
    config.aggregator.address = Address::v4(network::AGGREGATOR, config.aggregator.address.port());
    config.interface = network::INTERFACE.to_owned();
    config.fan_out = placement.fan_out.map(Into::into).unwrap_or_default();
    config.spin_us = placement.spin().as_micros() as u64;
    config.realtime = placement.realtime;
    if !config.insecure {
        let key = files.runtime_dir().join("key");
        keys::create_cluster(&key)
            .map_err(|error| Failure::new(format!("cannot create a key: {error}")))?;
        config.key_file = Some(key);
    }
    Ok(config)
}

/// Returns the command that runs a node of this program in its namespace. Commands of nodes differ
/// only in the id, so each namespace gets a link in `directory` that is named after the id.
fn node_command(
    service: &str,
    network: &Network,
    directory: &Path,
) -> Result<NodeCommand, Failure> {
    let link = |id: &str| directory.join(format!("net-{id}"));
    for (id, namespace) in network.namespaces() {
        let link = link(&id.to_string());
        std::os::unix::fs::symlink(namespace, &link)
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", link.display())))?;
    }
    let namespace = format!("--net={}", link("{id}").display());
    let program = format!("/proc/{}/exe", std::process::id());
    let words = [
        "nsenter", &namespace, "--", &program, "node", "--id", "{id}", "--config", "{config}",
        "--app", service,
    ];
    Ok(NodeCommand::Other(words.map(str::to_owned).into()))
}
